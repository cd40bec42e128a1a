//! Exchanges a suspended etcd keyspace (one that rejects all clients) for another one, so that a
//! migration from etcd can start over.
//!
//! Neither keyspace serves clients, so one transaction swaps the names and begins the drop. Unlike
//! a drop and a creation, it never leaves the name unused, so it also works for a built-in
//! keyspace. The *successor* is the keyspace that takes over the name.
//!
//! `Records` is a copy of the cluster's metadata, and a `Transaction` changes it if the given
//! revisions are still current. A keyspace's *owner* is the tenant (a client CA) to which its data
//! belongs. The successor goes to the tenant of its new name, unless `keep_owner` keeps an existing
//! owner.

use holdfast_gateway::api::ApiError;
use holdfast_wire::system::v1::KeyspaceRecord;
use holdfast_wire::v1;

use super::check_replaceable;
use crate::keyspaces::dropping::id_of;
use crate::system_range::layout::{self, Records, Versioned};
use crate::system_range::transaction::Transaction;

/// Returns the transaction that gives the name to `successor`, and drops the keyspace that had it.
/// `successor` must not take part in another replacement. In `request`, `name` is the name to take
/// over, `with` the successor's current name, and `discard_id` the ID that the keyspace to drop
/// must have.
pub(super) fn exchange(
    records: &Records,
    request: &v1::ReplaceKeyspaceRequest,
    successor: &Versioned<KeyspaceRecord>,
) -> Result<Transaction, ApiError> {
    let v1::ReplaceKeyspaceRequest { name, with, discard_id, .. } = request;
    let replaced = records.keyspaces.get(name);
    let replaced = replaced.ok_or_else(|| ApiError::UnknownKeyspace(name.clone()))?;
    let id = id_of(&replaced.value);
    if id != *discard_id {
        let text = format!("keyspace {name:?} has ID {id}, not {discard_id}");
        return Err(ApiError::FailedPrecondition(text));
    }
    check_replaceable(records, name, &replaced.value, suspended(with, &successor.value)?)?;
    suspended(name, &replaced.value)?;
    let dropped = KeyspaceRecord { dropping: true, ..renamed(&replaced.value, with) };
    let mut transaction = Transaction::new(records);
    transaction.put(
        layout::keyspace_key(name),
        replaced.revision,
        &renamed(&records.with_owner(&successor.value, name, request.keep_owner), name),
    );
    transaction.put(layout::keyspace_key(with), successor.revision, &dropped);
    Ok(transaction)
}

/// Returns the settings of a keyspace; fails unless it is a suspended etcd keyspace.
fn suspended<'a>(name: &str, record: &'a KeyspaceRecord) -> Result<&'a v1::Keyspace, ApiError> {
    let is_fit = |one: &&v1::Keyspace| one.suspended && one.kind() == v1::KeyspaceKind::Etcd;
    record.keyspace.as_ref().filter(is_fit).ok_or_else(|| {
        ApiError::FailedPrecondition(format!("keyspace {name:?} is not a suspended etcd keyspace"))
    })
}

/// Returns `record` with a new name. It does not set `original_name`, by which a restore recognizes
/// the keyspaces that it has renamed.
fn renamed(record: &KeyspaceRecord, name: &str) -> KeyspaceRecord {
    let mut next = record.clone();
    name.clone_into(&mut next.keyspace.get_or_insert_default().name);
    next
}

#[cfg(test)]
mod tests {
    use super::super::tests::{begin, records, request};
    use super::super::{ReplacementState, progress};
    use super::*;

    fn keyspace<'a>(records: &'a mut Records, name: &str) -> &'a mut v1::Keyspace {
        records.keyspaces.get_mut(name).unwrap().value.keyspace.as_mut().unwrap()
    }

    #[test]
    fn exchange_needs_two_suspended_etcd_keyspaces_and_is_one_step() {
        let mut records = records();
        let of =
            |discard_id| v1::ReplaceKeyspaceRequest { discard_id, ..request("shop", "copy", 4) };
        assert!(begin(&mut records, &of(3)).unwrap_err().contains("\"copy\" is not a suspended"));
        for name in ["shop", "copy"] {
            keyspace(&mut records, name).set_kind(v1::KeyspaceKind::Etcd);
        }
        assert!(begin(&mut records, &of(3)).unwrap_err().contains("\"shop\" is not a suspended"));
        keyspace(&mut records, "shop").suspended = true;
        assert!(begin(&mut records, &of(5)).unwrap_err().contains("has ID 3, not 5"));
        begin(&mut records, &of(3)).unwrap();
        assert!(matches!(progress(&records, &of(3)), Ok(ReplacementState::Done { .. })));
        assert!(records.keyspaces["copy"].value.dropping);
        let new = keyspace(&mut records, "shop");
        assert!(new.id == 4 && new.name == "shop" && new.suspended && new.original_name.is_empty());
    }
}

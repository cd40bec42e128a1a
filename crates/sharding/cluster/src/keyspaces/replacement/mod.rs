//! Replacement of keyspaces, as in a restore: one keyspace, the *successor*, takes the name of
//! another.
//!
//! A rename alone would be unsafe. Each node routes by its own copy of the cluster map (the list of
//! keyspaces and their shards, or *ranges*), so a node with an old copy would keep writing to the
//! old keyspace. The old ranges are therefore *suspended* first: they reject all clients.
//!
//! For example, a restore has filled `copy`, which is to replace `shop` at revision 700. This file
//! records the request in range 0, which stores the cluster's metadata, and waits. The leader of
//! range 0 executes two idempotent steps (`steps.rs`):
//!
//! 1. **Suspend** the ranges of both keyspaces, and raise the revisions of `copy` above 700. This
//!    waits until neither keyspace has a planned split or an unfinished transaction.
//! 2. **Resume** the ranges of `copy`, and swap the two names in one transaction.
//!
//! The data of `copy` may be older, and contain a lease whose lock has since gone to another
//! client. So step 1 makes all its leases non-renewable. Step 2 first undoes that for each lease
//! that has the same keys in both keyspaces (`leases.rs`).
//!
//! **Cancel** takes the place of step 2, and resumes the ranges that served before, if:
//! * the request has `only_if_empty`, and `shop` is not empty;
//! * a revision is too high to advance past it; or
//! * a recovery from a lost majority finds that `copy` has lost all replicas of a range.
//!
//! A request with `discard_id` lets a migration of data from etcd start over. The old keyspace is
//! then suspended already, so one transaction swaps the names and begins to drop it
//! (`exchange.rs`).
//!
//! Invariants:
//! * At most one keyspace accepts writes under the name, whatever map a node has.
//! * The revisions under the name only grow.
//! * A range ignores the late commands of an earlier step. Every step rewrites the successor's
//!   record in range 0, and its commands carry that record's revision as a fencing token.
//! * The records of both keyspaces in range 0 note the replacement until the end, and no other
//!   change of either keyspace is accepted.

mod exchange;
mod leases;
mod steps;

use std::collections::BTreeMap;

use holdfast_env::lock::Mutex;
use holdfast_gateway::api::ApiError;
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::{KeyspaceRecord, KeyspaceReplacement};
use holdfast_wire::v1;

use super::dropping::{id_of, no_tenant, still_dropping};
use super::{Keyspaces, described, ranges};
use crate::system_range::layout::{self, Records, Versioned};
use crate::system_range::store::{SystemStore, at_revision};
use crate::system_range::transaction::Transaction;
use crate::system_range::{ATTEMPTS_MAX, POLL, TOO_MANY_CONFLICTS};

pub(crate) use steps::cancel_replacement;

/// The reason why each replacement that this node drives has not finished, by successor ID.
#[derive(Debug, Default)]
pub(crate) struct ReplacementProblems(Mutex<BTreeMap<u64, String>>);

impl ReplacementProblems {
    /// Returns the problems for the status of the node.
    pub(crate) fn list(&self) -> Vec<String> {
        self.0.lock().values().cloned().collect()
    }

    /// Forgets the problems of all replacements but those that `is_driven` accepts.
    pub(super) fn retain(&self, is_driven: impl Fn(u64) -> bool) {
        self.0.lock().retain(|id, _| is_driven(*id));
    }
}

/// The state of a request in range 0.
#[derive(Debug, PartialEq)]
enum ReplacementState<'a> {
    /// It has not begun, or was canceled.
    Absent {
        successor: &'a Versioned<KeyspaceRecord>,
    },
    Running,
    Done {
        successor: &'a KeyspaceRecord,
    },
}

impl Keyspaces {
    /// Records that the keyspace `request.with` takes the name `request.name`, and waits until that
    /// is complete and other nodes show it.
    pub(crate) async fn replace(
        &self,
        request: &v1::ReplaceKeyspaceRequest,
        deadline: Deadline,
    ) -> Result<v1::ReplaceKeyspaceResponse, ApiError> {
        // Fails while this node's disk hangs, since its copy of range 0 then does not advance.
        self.check_disk_responds()?;
        let begun_at = self.begin_replacement(request, deadline).await?;
        loop {
            let records = self.context.system_range.load();
            if records.revision >= begun_at {
                match progress(&records, request) {
                    Ok(ReplacementState::Running) => {}
                    Ok(ReplacementState::Done { successor }) => {
                        // Waits briefly until the maps of the connected nodes show the change.
                        self.context.metadata_watcher.await_peer_maps(deadline).await;
                        return Ok(response(&records, request, successor));
                    }
                    Ok(ReplacementState::Absent { .. }) if request.only_if_empty => {
                        return Err(not_empty(&request.name));
                    }
                    // Others have changed the keyspaces again since the replacement finished.
                    Ok(ReplacementState::Absent { .. }) | Err(_) => {
                        let reason = format!(
                            "keyspace {:?} was changed by another request meanwhile; see `holdfast \
                             keyspace list`",
                            request.with
                        );
                        return Err(ApiError::OutcomeUnknown { reason, deadline: false });
                    }
                }
            }
            if deadline.remaining() <= 2 * POLL {
                let reason = still_replacing(&request.name, &request.with);
                return Err(ApiError::OutcomeUnknown { reason, deadline: true });
            }
            holdfast_runtime::sleep(POLL).await;
        }
    }

    /// Records the replacement unless range 0 has it already. Returns a revision of range 0 at
    /// which it had begun.
    async fn begin_replacement(
        &self,
        request: &v1::ReplaceKeyspaceRequest,
        deadline: Deadline,
    ) -> Result<u64, ApiError> {
        let store = self.context.system_range.store()?;
        for _ in 0..ATTEMPTS_MAX {
            let records = self.context.system_range.current_records(true, deadline).await?;
            let ReplacementState::Absent { successor } = progress(&records, request)? else {
                return Ok(records.revision);
            };
            // The successor must not belong to a tenant (a customer with its own CA), whose
            // credentials would be valid for the next keyspace of that name.
            let has_no_tenant = no_tenant(&records, &request.with, " --keep-data")?;
            let mut transaction = start_transaction(&records, request, successor)?;
            transaction.compares.push(has_no_tenant);
            let checked = deadline.limit(check_ranges(&store, &records, request, &successor.value));
            checked.await.map_err(|_| ApiError::Deadline("checking the ranges".into()))??;
            if let Some(revision) =
                self.context.system_range.commit_at(&records, transaction, deadline).await?
            {
                return Ok(revision);
            }
        }
        Err(ApiError::FailedPrecondition(TOO_MANY_CONFLICTS.into()))
    }
}

/// Refuses a replacement that would interrupt clients and then could not finish.
async fn check_ranges(
    store: &SystemStore,
    records: &Records,
    request: &v1::ReplaceKeyspaceRequest,
    successor: &KeyspaceRecord,
) -> Result<(), ApiError> {
    store.floor(ranges::kind_of(successor), request.above)?;
    ranges::probe(store, records, successor).await?;
    if request.discard_id != 0 {
        return Ok(());
    }
    let Some(replaced) = records.keyspaces.get(&request.name) else { return Ok(()) };
    if !request.only_if_empty {
        return ranges::probe(store, records, &replaced.value).await;
    }
    match ranges::probe_emptiness(store, records, &replaced.value).await? {
        true => Ok(()),
        false => Err(not_empty(&request.name)),
    }
}

/// Refuses a change of a keyspace that takes part in a replacement.
pub(super) fn check_not_in_replacement(record: &KeyspaceRecord) -> Result<(), ApiError> {
    if record.replacement.is_none() && record.successor_id == 0 {
        return Ok(());
    }
    Err(busy(record.keyspace.as_ref().map_or("", |keyspace| &keyspace.name)))
}

/// Returns whether a keyspace is suspended, or was before its replacement began.
pub(crate) fn is_out_of_service(record: &KeyspaceRecord) -> bool {
    let is_suspended = record.keyspace.as_ref().is_some_and(|keyspace| keyspace.suspended);
    record.replacement.as_ref().map_or(is_suspended, |replacement| replacement.was_suspended)
}

/// Refuses a name that a replacement is giving to a keyspace.
pub(super) fn check_unreserved(records: &Records, name: &str) -> Result<(), ApiError> {
    let mut running = records.keyspaces.values().filter_map(|r| r.value.replacement.as_ref());
    if running.any(|replacement| replacement.name == name) { Err(busy(name)) } else { Ok(()) }
}

fn progress<'a>(
    records: &'a Records,
    request: &v1::ReplaceKeyspaceRequest,
) -> Result<ReplacementState<'a>, ApiError> {
    let v1::ReplaceKeyspaceRequest { name, with, with_id, .. } = request;
    let usable = |name: &str| {
        records.keyspaces.get(name).filter(|known| !known.value.creating && !known.value.dropping)
    };
    if let Some(named) = usable(name).filter(|named| id_of(&named.value) == *with_id) {
        return Ok(ReplacementState::Done { successor: &named.value });
    }
    let successor = usable(with).ok_or_else(|| ApiError::UnknownKeyspace(with.clone()))?;
    let id = id_of(&successor.value);
    if id != *with_id {
        return Err(ApiError::FailedPrecondition(format!(
            "keyspace {with:?} has ID {id}, not {with_id}; see `holdfast keyspace list`"
        )));
    }
    let is_same = |running: &KeyspaceReplacement| {
        request.discard_id == 0
            && (&running.name, running.only_if_empty) == (name, request.only_if_empty)
    };
    Ok(match successor.value.replacement.as_ref().is_some_and(is_same) {
        true => ReplacementState::Running,
        false => ReplacementState::Absent { successor },
    })
}

/// Returns the transaction that marks both keyspaces, if their records allow the replacement.
fn start_transaction(
    records: &Records,
    request: &v1::ReplaceKeyspaceRequest,
    successor: &Versioned<KeyspaceRecord>,
) -> Result<Transaction, ApiError> {
    let v1::ReplaceKeyspaceRequest { name, with, .. } = request;
    check_not_in_replacement(&successor.value)?;
    check_unreserved(records, name)?;
    if request.discard_id != 0 {
        return exchange::exchange(records, request, successor);
    }
    let mut transaction = Transaction::new(records);
    let mut next = successor.value.clone();
    let keyspace = next.keyspace.get_or_insert_default();
    match records.keyspaces.get(name) {
        Some(replaced) => {
            check_replaceable(records, name, &replaced.value, keyspace)?;
            let marked = KeyspaceRecord { successor_id: keyspace.id, ..replaced.value.clone() };
            transaction.put(layout::keyspace_key(name), replaced.revision, &marked);
        }
        None => transaction.compares.push(at_revision(layout::keyspace_key(name), 0)),
    }
    next.replacement = Some(KeyspaceReplacement {
        name: name.clone(),
        only_if_empty: request.only_if_empty,
        above: request.above,
        keep_owner: request.keep_owner && records.has_owners(),
        was_suspended: std::mem::replace(&mut keyspace.suspended, true),
        ..KeyspaceReplacement::default()
    });
    transaction.put(layout::keyspace_key(with), successor.revision, &next);
    Ok(transaction)
}

fn check_replaceable(
    records: &Records,
    name: &str,
    replaced: &KeyspaceRecord,
    successor: &v1::Keyspace,
) -> Result<(), ApiError> {
    check_not_in_replacement(replaced)?;
    let kind = |keyspace: &v1::Keyspace| match keyspace.kind() {
        v1::KeyspaceKind::Etcd => "an etcd",
        _ => "a native",
    };
    let own_kind = replaced.keyspace.as_ref().map_or("", kind);
    let text = if replaced.dropping {
        still_dropping(records, name)
    } else if replaced.creating {
        format!("keyspace {name:?} is still being created; try again")
    } else if own_kind != kind(successor) {
        format!(
            "{name:?} is {own_kind} keyspace, but {:?} is {} keyspace; the kinds must be equal",
            successor.name,
            kind(successor)
        )
    } else {
        return Ok(());
    };
    Err(ApiError::FailedPrecondition(text))
}

fn response(
    records: &Records,
    request: &v1::ReplaceKeyspaceRequest,
    successor: &KeyspaceRecord,
) -> v1::ReplaceKeyspaceResponse {
    let is_kept = records.keyspaces.get(&request.with).is_some_and(|known| !known.value.dropping);
    v1::ReplaceKeyspaceResponse {
        keyspace: Some(described(records, successor.clone())),
        replaced: if is_kept { request.with.clone() } else { String::new() },
    }
}

fn busy(name: &str) -> ApiError {
    ApiError::FailedPrecondition(format!(
        "keyspace {name:?} is part of a replacement that is in progress; try again when it has \
         finished (`holdfast cluster status` reports if it cannot)"
    ))
}

fn not_empty(name: &str) -> ApiError {
    ApiError::FailedPrecondition(format!(
        "keyspace {name:?} was not replaced, because it is not empty: it has keys, leases, locks \
         or users, or many keys that were deleted recently"
    ))
}

fn still_replacing(name: &str, with: &str) -> String {
    format!(
        "keyspace {name:?} is still being replaced with {with:?}; the cluster continues by itself, \
         and `holdfast cluster status` reports if it cannot"
    )
}

#[cfg(test)]
mod tests {
    use holdfast_wire::system::v1::Cluster;

    use super::*;
    use crate::system_range::transaction::tests::apply;

    /// Returns range 0 with the keyspaces `shop` (ID 3), `copy` (4, suspended) and `more` (5).
    pub(super) fn records() -> Records {
        let mut records = Records { revision: 9, ..Records::default() };
        records.cluster = Some(Versioned { value: Cluster::default(), revision: 1 });
        for (id, name) in (3..).zip(["shop", "copy", "more"]) {
            let suspended = name == "copy";
            let keyspace =
                v1::Keyspace { id, name: name.into(), suspended, ..layout::system_keyspace(3) };
            let value = KeyspaceRecord { keyspace: Some(keyspace), ..KeyspaceRecord::default() };
            records.keyspaces.insert(name.into(), Versioned { value, revision: id });
        }
        records
    }

    pub(super) fn request(name: &str, with: &str, with_id: u64) -> v1::ReplaceKeyspaceRequest {
        let (name, with) = (name.into(), with.into());
        v1::ReplaceKeyspaceRequest { name, with, with_id, ..<_>::default() }
    }

    pub(super) fn begin(
        records: &mut Records,
        request: &v1::ReplaceKeyspaceRequest,
    ) -> Result<(), String> {
        let found = progress(records, request).map_err(|error| error.to_string())?;
        let ReplacementState::Absent { successor } = found else { panic!("{found:?}") };
        let begun =
            start_transaction(records, request, successor).map_err(|error| error.to_string())?;
        apply(records, &begun);
        Ok(())
    }

    #[test]
    fn running_replacement_excludes_all_others_but_its_own_retry() {
        let mut records = records();
        begin(&mut records, &request("shop", "copy", 4)).unwrap();
        assert_eq!(progress(&records, &request("shop", "copy", 4)), Ok(ReplacementState::Running));
        for other in [
            request("shop", "more", 5),
            request("copy", "more", 5),
            request("more", "copy", 4),
            request("more", "shop", 3),
            v1::ReplaceKeyspaceRequest { only_if_empty: true, ..request("shop", "copy", 4) },
        ] {
            let refusal = begin(&mut records, &other).unwrap_err();
            assert!(refusal.contains("in progress"), "{other:?}: {refusal}");
        }
        let is_settled =
            |name: &str| check_not_in_replacement(&records.keyspaces[name].value).is_ok();
        assert_eq!(["shop", "copy", "more"].map(is_settled), [false, false, true]);
    }

    #[test]
    fn unused_name_is_reserved_for_the_keyspace_that_takes_it() {
        let mut records = records();
        begin(&mut records, &request("new", "copy", 4)).unwrap();
        assert!(check_unreserved(&records, "new").is_err());
        assert!(begin(&mut records, &request("new", "more", 5)).is_err());
        assert_eq!(check_unreserved(&records, "other"), Ok(()));
    }

    #[test]
    fn successor_needs_the_given_id_and_the_same_kind() {
        let mut records = records();
        let refusal = begin(&mut records, &request("shop", "copy", 5)).unwrap_err();
        assert!(refusal.contains("has ID 4, not 5"), "{refusal}");
        let copy = records.keyspaces.get_mut("copy").unwrap().value.keyspace.as_mut().unwrap();
        copy.kind = v1::KeyspaceKind::Etcd.into();
        let refusal = begin(&mut records, &request("shop", "copy", 4)).unwrap_err();
        assert!(refusal.contains("the kinds must be equal"), "{refusal}");
    }
}

//! Lists the keys and leases that an operation touches, so that a user's permissions for them can
//! be checked.
//!
//! `EtcdTxn` is a transaction of the etcd API, and `Txn` one of the native API. Each has *compares*
//! (conditions), and *steps* (operations) in two branches, `success` and `failure`. A *lease* is a
//! renewable TTL to which keys and locks can be attached.

use std::collections::BTreeSet;

use holdfast_model::LeaseId;

use crate::command::{EtcdKeys, EtcdOperation, EtcdStep, EtcdTxn, Operation, Txn, TxnOperation};

/// An access that needs a permission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthAccess {
    /// Read keys.
    Read(EtcdKeys),
    /// Write or remove keys.
    Write(EtcdKeys),
    /// Manage users, members and the like: needs the role `root`.
    Admin,
}

/// Calls `visit` with every access that a transaction may make, including nested transactions and
/// both branches, until it refuses one.
///
/// Keys attached to the leases of its puts are not included: the state machine checks those when it
/// applies the command, since only it knows them. Depth and length must have passed
/// [`validate`](crate::validate).
///
/// # Errors
/// The error that `visit` returns.
pub fn etcd_accesses<E>(
    txn: &EtcdTxn,
    visit: &mut dyn FnMut(AuthAccess) -> Result<(), E>,
) -> Result<(), E> {
    for compare in &txn.compares {
        visit(AuthAccess::Read(compare.keys()))?;
    }
    txn.success.iter().chain(&txn.failure).try_for_each(|step| step_accesses(step, visit))
}

fn step_accesses<E>(
    step: &EtcdStep,
    visit: &mut dyn FnMut(AuthAccess) -> Result<(), E>,
) -> Result<(), E> {
    match &step.operation {
        None => Ok(()),
        Some(EtcdOperation::Range(range)) => visit(AuthAccess::Read(range.keys())),
        Some(EtcdOperation::Put(put)) => {
            let key = EtcdKeys::One(put.key.clone());
            visit(AuthAccess::Write(key.clone()))?;
            if put.return_previous { visit(AuthAccess::Read(key)) } else { Ok(()) }
        }
        Some(EtcdOperation::DeleteRange(delete)) => {
            if delete.return_previous {
                visit(AuthAccess::Read(delete.keys()))?;
            }
            visit(AuthAccess::Write(delete.keys()))
        }
        Some(EtcdOperation::Txn(nested)) => etcd_accesses(nested, visit),
    }
}

/// Returns the leases that an operation may end or attach to.
pub fn leases_of(operation: &Operation) -> BTreeSet<LeaseId> {
    let mut leases = BTreeSet::new();
    match operation {
        Operation::Put(put) => add_lease(put.lease, &mut leases),
        Operation::LeaseRevoke(revoke) => add_lease(revoke.id, &mut leases),
        Operation::LockAcquire(acquire) => add_lease(acquire.lease, &mut leases),
        Operation::Txn(txn) => txn_leases(txn, &mut leases),
        // The two steps of two-phase commit that carry this shard's share of a transaction.
        Operation::Prepare(prepare) => txn_leases(&prepare.share.txn, &mut leases),
        Operation::Decide(decide) => txn_leases(&decide.share.txn, &mut leases),
        Operation::Etcd(txn) => etcd_leases(txn, &mut leases),
        Operation::Delete(_)
        | Operation::DeleteRange(_)
        | Operation::Increment(_)
        | Operation::LeaseGrant(_)
        | Operation::Renew(_)
        | Operation::LockKeepAlive(_)
        | Operation::LockRelease(_)
        | Operation::SessionOpen(_)
        | Operation::SessionKeepAlive(_)
        | Operation::SessionClose(_)
        | Operation::Expire(_)
        | Operation::Compact(_)
        | Operation::Configure(_)
        | Operation::EtcdAuth(_)
        | Operation::EtcdAlarm(_)
        // The remaining ones belong to backups, restores, migrations, splits, and the later steps
        // of two-phase commit.
        | Operation::Mark(_)
        | Operation::ReleaseMarks(_)
        | Operation::DigestLeases(_)
        | Operation::ConfirmLeases(_)
        | Operation::Suspend(_)
        | Operation::Resume(_)
        | Operation::Import(_)
        | Operation::Split(_)
        | Operation::Advance(_)
        | Operation::Finish(_)
        | Operation::Resolve(_)
        | Operation::Forget(_)
        | Operation::EndSweep(_)
        | Operation::Repair(_)
        | Operation::Replay(_)
        | Operation::Noop(()) => {}
    }
    leases
}

fn add_lease(id: u64, leases: &mut BTreeSet<LeaseId>) {
    // 0 means none.
    if id != 0 {
        leases.insert(LeaseId(id));
    }
}

fn txn_leases(txn: &Txn, leases: &mut BTreeSet<LeaseId>) {
    for step in txn.success.iter().chain(&txn.failure) {
        match &step.operation {
            Some(TxnOperation::Put(put)) => add_lease(put.lease, leases),
            Some(TxnOperation::Lease(step)) => add_lease(step.lease, leases),
            Some(TxnOperation::Txn(nested)) => txn_leases(nested, leases),
            _ => {}
        }
    }
}

fn etcd_leases(txn: &EtcdTxn, leases: &mut BTreeSet<LeaseId>) {
    for step in txn.success.iter().chain(&txn.failure) {
        match &step.operation {
            Some(EtcdOperation::Put(put)) => add_lease(put.lease, leases),
            Some(EtcdOperation::Txn(nested)) => etcd_leases(nested, leases),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;
    use crate::command::{EtcdCompare, EtcdDelete, EtcdPut, EtcdRange};

    #[test]
    fn both_branches_nested_ones_and_previous_entries_are_visited() {
        let put = |key: &'static str, return_previous| {
            EtcdOperation::Put(EtcdPut { key: key.into(), return_previous, ..EtcdPut::default() })
        };
        let nested = EtcdTxn {
            compares: vec![EtcdCompare { key: "n".into(), ..EtcdCompare::default() }],
            success: vec![put("p", true).into()],
            failure: vec![put("q", false).into()],
            bulk_keys_max: 0,
        };
        let range = EtcdRange { key: "r".into(), range_end: "\0".into(), ..EtcdRange::default() };
        let delete = EtcdDelete { key: "d".into(), range_end: "e".into(), return_previous: true };
        let txn = EtcdTxn {
            compares: vec![EtcdCompare { key: "c".into(), ..EtcdCompare::default() }],
            success: vec![EtcdOperation::Range(range).into(), EtcdStep::default()],
            failure: vec![
                EtcdOperation::DeleteRange(delete).into(),
                EtcdOperation::Txn(nested).into(),
            ],
            bulk_keys_max: 0,
        };
        let mut seen = Vec::new();
        let _ = etcd_accesses::<Infallible>(&txn, &mut |access| {
            seen.push(access);
            Ok(())
        });
        let one = |key: &'static str| EtcdKeys::One(key.into());
        let interval =
            |start: &'static str, end: &'static str| EtcdKeys::Interval(start.into(), end.into());
        let expected = [
            AuthAccess::Read(one("c")),
            AuthAccess::Read(interval("r", "")),
            AuthAccess::Read(interval("d", "e")),
            AuthAccess::Write(interval("d", "e")),
            AuthAccess::Read(one("n")),
            AuthAccess::Write(one("p")),
            AuthAccess::Read(one("p")),
            AuthAccess::Write(one("q")),
        ];
        assert_eq!(seen, expected);
        let first = etcd_accesses(&txn, &mut Err);
        assert_eq!(first, Err(AuthAccess::Read(one("c"))), "the first refusal ends it");
    }
}

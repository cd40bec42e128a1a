//! Estimates how many keys a command (one client request) deletes, to limit the work of applying
//! one log entry.
//!
//! Several commands are batched into each entry. A command of a few bytes can delete 100,000 keys.
//! All commands of the same entry wait for these deletions, and so do the readers of the range
//! (shard). So two revocations of leases with 60,000 keys each should go into separate entries.
//!
//! The estimate is the sum over the command's operations (`items`):
//! * Revoking a lease counts the keys that are `attached` to it. The `Reader` looks them up in the
//!   applied state.
//! * Deleting a key interval counts as many keys as such deletions have removed lately.
//! * An etcd transaction whose limit on deleted keys was raised counts that limit, `bulk_keys_max`.
//! * A step of two-phase commit counts like an interval if this range's steps of the transaction,
//!   its `TxnShare`, delete one. `PreparedParts` holds the prepared shares until `Finish` runs
//!   them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_kv::command::{EtcdOperation, EtcdTxn, Operation, Txn, TxnOperation, TxnShare};
use holdfast_kv::{Command, EtcdResult, Outcome, PreparedParts, Reader, TxnResult};
use holdfast_lsm::Cached;
use holdfast_model::LeaseId;
use holdfast_model::limits::RANGE_DELETE_KEYS_MAX;
use holdfast_runtime::Pool;

/// Maximum number of keys that the commands of one entry remove together, as far as known
/// beforehand; a single command may remove as many alone.
pub(crate) const KEYS_PER_ENTRY_MAX: u64 = RANGE_DELETE_KEYS_MAX as u64;
/// Keys counted at least for a removal by interval. Most remove few keys and should share entries.
const KEYS_OF_INTERVAL_MIN: u64 = KEYS_PER_ENTRY_MAX / 512;

/// The number of keys that removals by interval have removed lately, as an estimate for the next.
#[derive(Clone, Debug)]
pub(crate) struct RangeDeleteEstimate(Arc<AtomicU64>);

impl Default for RangeDeleteEstimate {
    fn default() -> Self {
        Self(Arc::new(AtomicU64::new(KEYS_PER_ENTRY_MAX / 8)))
    }
}

impl RangeDeleteEstimate {
    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Updates the estimate with the outcomes of `command`. A large removal is remembered for a
    /// while.
    pub(crate) fn learn(&self, command: &Command, outcomes: &[Outcome]) {
        for (item, outcome) in command.items.iter().zip(outcomes) {
            let removed = match (&item.operation, outcome) {
                (Some(Operation::DeleteRange(_)), Outcome::Applied(done)) => done.count,
                (_, Outcome::Txn(done)) => removed_by(&done.results),
                (Some(Operation::Etcd(_)), Outcome::Etcd(done)) => removed_by_etcd(&done.results),
                _ => continue,
            };
            let estimate = removed.max(self.get() / 2).max(KEYS_OF_INTERVAL_MIN);
            self.0.store(estimate.min(KEYS_PER_ENTRY_MAX), Ordering::Relaxed);
        }
    }
}

/// Returns about how many keys `command` removes; `None` if it revokes a lease that is
/// not in memory.
pub(crate) fn keys_removed(
    command: &Command,
    reader: &Reader,
    intervals: &RangeDeleteEstimate,
) -> Option<u64> {
    sum(
        command,
        || reader.parts(),
        intervals.get(),
        |lease| match reader.lease_cached(lease) {
            Ok(Cached::Hit(lease)) => Some(lease.map_or(0, |lease| lease.attached)),
            Ok(Cached::NeedsIo) | Err(_) => None,
        },
    )
}

/// Does the work of [`keys_removed`] if leases are not in memory: reads them on a thread of
/// `reads`. Apply need not read them again.
pub(crate) async fn read_keys_removed(
    command: &Command,
    reader: &Reader,
    intervals: &RangeDeleteEstimate,
    reads: &Pool,
) -> u64 {
    let command = command.clone();
    let reader = reader.clone();
    let of_interval = intervals.get();
    let read = move || {
        sum(
            &command,
            || reader.parts(),
            of_interval,
            |lease| match reader.lease(lease) {
                Ok(lease) => Some(lease.map_or(0, |lease| lease.attached)),
                // Apply meets the same error and reports it.
                Err(_) => None,
            },
        )
    };
    // If the pool's queue is full or the read fails, a fixed guess is used.
    reads.try_run(read).await.ok().flatten().unwrap_or(KEYS_PER_ENTRY_MAX / 8)
}

/// Returns the sum over all operations; `None` if `attached` does not know the keys of some lease.
/// `parts` returns the prepared transactions, and `of_interval` is the estimate for one interval.
fn sum(
    command: &Command,
    parts: impl Fn() -> Arc<PreparedParts>,
    of_interval: u64,
    attached: impl Fn(LeaseId) -> Option<u64>,
) -> Option<u64> {
    let operations = command.items.iter().filter_map(|item| item.operation.as_ref());
    let of_share = |share: Option<&TxnShare>| {
        if share.is_some_and(|share| removes_interval(&share.txn)) { of_interval } else { 0 }
    };
    let mut removed = operations.map(|operation| match operation {
        Operation::LeaseRevoke(revoke) => attached(LeaseId(revoke.id)),
        Operation::DeleteRange(_) => Some(of_interval),
        Operation::Txn(txn) if removes_interval(txn) => Some(of_interval),
        Operation::Etcd(txn) if txn.bulk_keys_max > 0 => Some(txn.bulk_keys_max),
        Operation::Etcd(txn) if etcd_removes_interval(txn) => Some(of_interval),
        // The last step of a two-phase commit runs the stored share of its transaction.
        Operation::Finish(finish) => {
            Some(of_share(parts().get(finish.attempt).map(|part| &part.share)))
        }
        other => Some(of_share(other.share())),
    });
    removed.try_fold(0, |sum: u64, keys| Some(sum.saturating_add(keys?)))
}

/// Returns the number of keys that a transaction has removed.
fn removed_by(results: &[TxnResult]) -> u64 {
    let counts = results.iter().map(|result| match result {
        TxnResult::Delete { count, .. } => *count,
        TxnResult::Txn { results, .. } => removed_by(results),
        _ => 0,
    });
    counts.fold(0, u64::saturating_add)
}

/// Returns the number of keys that a transaction of etcd has removed.
fn removed_by_etcd(results: &[EtcdResult]) -> u64 {
    let counts = results.iter().map(|result| match result {
        EtcdResult::DeleteRange { count, .. } => *count,
        EtcdResult::Txn { results, .. } => removed_by_etcd(results),
        _ => 0,
    });
    counts.fold(0, u64::saturating_add)
}

fn removes_interval(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|step| match &step.operation {
        Some(TxnOperation::DeleteRange(_)) => true,
        Some(TxnOperation::Txn(nested)) => removes_interval(nested),
        _ => false,
    })
}

fn etcd_removes_interval(txn: &EtcdTxn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|step| match &step.operation {
        Some(EtcdOperation::DeleteRange(delete)) => !delete.range_end.is_empty(),
        Some(EtcdOperation::Txn(nested)) => etcd_removes_interval(nested),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use holdfast_kv::command::{DeleteRange, EtcdDelete, LeaseRevoke, Put};

    use super::*;

    #[test]
    fn a_revoke_counts_for_what_is_attached_and_an_interval_for_a_part_of_an_entry() {
        let attached = |lease: LeaseId| (lease.0 < 3).then_some(lease.0 * 1_000);
        let revoke = |id| Operation::from(LeaseRevoke { id });
        let keys = |operations: Vec<Operation>| {
            sum(&Command::batch(operations), Arc::default, 500, attached)
        };
        assert_eq!(keys(vec![revoke(1), Put::default().into(), revoke(2)]), Some(3_000));
        assert_eq!(keys(vec![revoke(1), revoke(3)]), None, "it has to be read");
        let delete = |range_end: &'static str| {
            let delete = EtcdDelete { range_end: range_end.into(), ..EtcdDelete::default() };
            let nested = EtcdTxn {
                failure: vec![EtcdOperation::DeleteRange(delete).into()],
                ..EtcdTxn::default()
            };
            let success = vec![EtcdOperation::Txn(nested).into()];
            Operation::from(EtcdTxn { success, ..EtcdTxn::default() })
        };
        assert_eq!(keys(vec![delete("")]), Some(0), "it removes one key");
        let intervals = vec![delete("z"), DeleteRange::default().into()];
        assert_eq!(keys(intervals), Some(1_000));
    }
}

//! Tracks the entries in flight that start a TTL, a lease or a lock, so that a read does not see
//! data that had already expired when it was applied.
//!
//! A lifetime counts from the time with which the leader stamped its entry, in *range time*, the
//! replicated clock of the shard. Expired data stays visible until an `Expire` command removes it,
//! so a read at the leader waits for that command if applied data is overdue. That check misses
//! entries that are not applied yet. For example:
//!
//! 1. At 100 s, the leader proposes a put with a TTL of 5 s. Its process is then paused.
//! 2. At 110 s it continues, and a read finds nothing overdue in the applied state.
//! 3. The put is applied, and the read would return a key that expired at 105 s.
//!
//! So [`UnappliedTtls`] holds 105 s while the put is in flight. The read first waits for the put,
//! and only then checks for overdue data.

use std::sync::Arc;

use holdfast_kv::command::{Txn, TxnOperation, TxnStep};
use holdfast_kv::{Command, Operation};
use holdfast_model::limits::TTL_MIN;
use tokio::sync::watch;

/// Returns the shortest lifetime that a command may start, in milliseconds, if there is one.
/// A renewal does not count: the state already has an earlier expiry of what it renews.
pub(crate) fn shortest_lifetime_ms(command: &Command) -> Option<u64> {
    let of_operation = |operation: &Operation| match operation {
        Operation::Put(put) => ttl(put.ttl_ms),
        Operation::Increment(increment) => ttl(increment.ttl_ms),
        Operation::Txn(txn) => of_transaction(txn),
        // The commit of a cross-range transaction, which runs this range's share of it.
        Operation::Decide(decide) => of_transaction(&decide.share.txn),
        Operation::LeaseGrant(grant) => Some(grant.ttl_ms),
        // These may grant a lock to a waiter, or (`Finish`) run the steps of a prepared
        // transaction. The command does not contain those TTLs, so assume the minimum.
        Operation::LeaseRevoke(_)
        | Operation::LockAcquire(_)
        | Operation::LockRelease(_)
        | Operation::Finish(_)
        | Operation::Expire(_) => Some(TTL_MIN.as_secs() * 1_000),
        // Anything may have expired while the range rejected clients for a restore.
        Operation::Resume(_) => Some(0),
        // None of the others starts a lifetime that a read must wait for: deletions, renewals,
        // client sessions, configuration, etcd requests, backup and restore (`Mark` to `Advance`),
        // splits, and the other steps of two-phase commit (`Prepare` to `Replay`).
        Operation::Delete(_)
        | Operation::DeleteRange(_)
        | Operation::Renew(_)
        | Operation::LockKeepAlive(_)
        | Operation::SessionOpen(_)
        | Operation::SessionKeepAlive(_)
        | Operation::SessionClose(_)
        | Operation::Compact(_)
        | Operation::Configure(_)
        | Operation::Etcd(_)
        | Operation::EtcdAuth(_)
        | Operation::EtcdAlarm(_)
        | Operation::Mark(_)
        | Operation::ReleaseMarks(_)
        | Operation::DigestLeases(_)
        | Operation::ConfirmLeases(_)
        | Operation::Suspend(_)
        | Operation::Import(_)
        | Operation::Advance(_)
        | Operation::Split(_)
        | Operation::Prepare(_)
        | Operation::Resolve(_)
        | Operation::Forget(_)
        | Operation::EndSweep(_)
        | Operation::Repair(_)
        | Operation::Replay(_)
        | Operation::Noop(()) => None,
    };
    command.items.iter().filter_map(|item| item.operation.as_ref()).filter_map(of_operation).min()
}

fn ttl(ttl_ms: u64) -> Option<u64> {
    (ttl_ms != 0).then_some(ttl_ms)
}

fn of_transaction(txn: &Txn) -> Option<u64> {
    let of_step = |step: &TxnStep| match step.operation.as_ref()? {
        TxnOperation::Put(put) => ttl(put.ttl_ms),
        TxnOperation::Increment(increment) => ttl(increment.ttl_ms),
        TxnOperation::Txn(nested) => of_transaction(nested),
        _ => None,
    };
    txn.success.iter().chain(&txn.failure).filter_map(of_step).min()
}

/// For each entry in flight that starts a lifetime, the earliest range time at which anything of it
/// can expire.
#[derive(Debug, Default)]
pub(crate) struct UnappliedTtls(watch::Sender<Vec<u64>>);

/// Keeps an entry in [`UnappliedTtls`] until it is dropped.
pub(crate) struct Pending {
    all: Arc<UnappliedTtls>,
    end_ms: u64,
}

impl UnappliedTtls {
    /// Notes an entry of which nothing expires before range time `end_ms`.
    pub(crate) fn add(self: &Arc<Self>, end_ms: u64) -> Pending {
        self.0.send_modify(|ends| ends.push(end_ms));
        Pending { all: self.clone(), end_ms }
    }

    /// Whether an entry is in flight whose data may have expired before `upto_ms()`.
    pub(crate) fn has_expiring_before(&self, upto_ms: impl FnOnce() -> u64) -> bool {
        let first_ms = self.0.borrow().iter().copied().min();
        first_ms.is_some_and(|first_ms| first_ms < upto_ms())
    }

    /// Waits until no entry is in flight whose data may have expired before `upto_ms()`.
    pub(crate) async fn await_expiring_before(&self, upto_ms: impl FnOnce() -> u64) {
        if self.0.borrow().is_empty() {
            return;
        }
        let upto_ms = upto_ms();
        // The sender lives as long as `self`.
        let _ = self.0.subscribe().wait_for(|ends| ends.iter().all(|end| *end >= upto_ms)).await;
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.all.0.send_modify(|ends| {
            if let Some(at) = ends.iter().position(|end| *end == self.end_ms) {
                ends.swap_remove(at);
            }
        });
    }
}

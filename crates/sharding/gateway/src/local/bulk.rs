//! *Bulk transactions*: etcd transactions that delete more than the default limit of 100,000 keys.
//! An operator can raise that limit for a keyspace.
//!
//! Replicas apply them on a few dedicated *bulk threads*. Every transaction is first proposed with
//! the default limit. If the state machine rejects it, which changes nothing, the leader proposes
//! it again with the limit of the keyspace. So replicas take the limit from the log and not from
//! their cached cluster metadata, which may differ, and only transactions that need a bulk thread
//! wait for one.
//!
//! A *range* is a shard, and `Executor` runs operations on this node's replicas. A range's
//! `apply_version` is the version of the state machine's rules that all of its replicas follow.

use holdfast_kv as kv;
use holdfast_kv::command::BULK_APPLY_VERSION;
use holdfast_model::RangeId;
use holdfast_model::limits::RANGE_DELETE_KEYS_RAISED_MAX;
use holdfast_replica::{BULK_THREADS, Replica};
use holdfast_runtime::Deadline;
use holdfast_runtime::stages::{Stage, during};

use super::Executor;
use crate::keyed_semaphore::KeyedSemaphore;
use crate::types::ApiError;

/// The bulk transactions that this node is about to propose. They wait here, because one that waits
/// for a bulk thread in the log holds up its whole range, including the renewals of leases.
#[derive(Default)]
pub(super) struct BulkQueue {
    /// Acquired first, so that ranges alternate.
    ranges: KeyedSemaphore<RangeId, 1>,
    /// One permit for each bulk thread of the node.
    node: KeyedSemaphore<(), BULK_THREADS>,
}

impl BulkQueue {
    /// Waits for earlier bulk transactions. Keep the result until this one is applied.
    pub(super) async fn acquire(
        &self,
        range: RangeId,
        deadline: Deadline,
    ) -> Result<impl Send, ApiError> {
        let permits = async { (self.ranges.take(range).await, self.node.take(()).await) };
        let late = |_| ApiError::Deadline("waiting for other large transactions".into());
        during(Stage::Admission, deadline.limit(permits)).await.map_err(late)
    }
}

impl Executor {
    /// Returns `command` as a bulk transaction, if its `outcomes` show that it needs a higher limit
    /// of keys, and its keyspace has one.
    pub(super) fn as_bulk(
        &self,
        replica: &Replica,
        command: &kv::Command,
        outcomes: &[kv::Outcome],
    ) -> Option<Box<kv::Command>> {
        let [kv::Outcome::Refused(kv::Refusal::TooManyKeys { limit })] = outcomes else {
            return None;
        };
        let config = replica.reader().range_config()?;
        let raised = self.topology.map.peek().request_limits(config.keyspace).deleted_keys?;
        if raised <= *limit || config.apply_version < BULK_APPLY_VERSION || !is_etcd(command) {
            return None;
        }
        let mut bulk = Box::new(command.clone());
        if let Some(kv::Operation::Etcd(txn)) = &mut bulk.items.first_mut()?.operation {
            txn.bulk_keys_max = raised;
        }
        Some(bulk)
    }

    /// Returns the error for an etcd transaction that exceeds the limit of keys.
    pub(super) fn too_many_keys(&self, replica: &Replica, limit: u64) -> ApiError {
        let mut text = format!("{}; delete them in parts", kv::Refusal::TooManyKeys { limit });
        if limit < RANGE_DELETE_KEYS_RAISED_MAX as u64
            && let Some(name) = self.topology.keyspace_of_range(replica.options().range)
        {
            text = format!("{text}, or run `holdfast keyspace alter {name} --deleted-keys N`");
        }
        ApiError::Invalid(text)
    }
}

/// Whether `command` is a request of the etcd API.
pub(super) fn is_etcd(command: &kv::Command) -> bool {
    matches!(*command.items, [kv::Item { operation: Some(kv::Operation::Etcd(_)), .. }])
}

/// Whether `command` is applied on a bulk thread.
pub(super) fn is_bulk(command: &kv::Command) -> bool {
    let mut operations = command.items.iter().filter_map(|item| item.operation.as_ref());
    operations.any(|operation| matches!(operation, kv::Operation::Etcd(txn) if txn.is_bulk()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn ranges_alternate_in_proposing_two_bulk_transactions_at_a_time() {
        let queue = BulkQueue::default();
        let deadline = Deadline::after(Duration::from_secs(1_000));
        let [first, second, mut same, mut other] =
            [1, 3, 1, 2].map(|range| Box::pin(queue.acquire(RangeId(range), deadline)));
        let (first, _second) = (first.await.unwrap(), second.now_or_never().unwrap());
        assert!(same.as_mut().now_or_never().is_none() && other.as_mut().now_or_never().is_none());
        drop(first);
        assert!(same.as_mut().now_or_never().is_none());
        assert!(other.await.is_ok());
        assert!(same.await.is_ok());
    }
}

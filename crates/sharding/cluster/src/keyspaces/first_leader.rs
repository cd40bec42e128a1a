//! Bootstraps the ranges of a new keyspace through another replica if their first leader fails to.
//!
//! The plan of a keyspace chooses a *first leader* for each range, which bootstraps its Raft group.
//! That replica may have lost its disk before it contacted the others, or its disk may hang.
//! Several replicas may safely bootstrap the same range: all of them begin with the same members,
//! and nothing is committed before a majority has elected one of them.
//!
//! A *range* is a shard. `Records` is a decoded copy of the cluster's metadata. There, the record
//! of a new keyspace lists its *planned* ranges, each with its first leader in `leader_node_id`.
//! The `KeyspaceReconciler` is the background task that completes the creation of keyspaces.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_env::lock::Mutex;
use holdfast_model::{NodeId, RangeId};
use holdfast_wire::system::v1::KeyspaceRecord;
use holdfast_wire::v1;

use super::reconciler::KeyspaceReconciler;
use crate::shared::first_placement::descriptors;
use crate::system_range::layout::{Records, has_published_leader};

/// Time that each first leader has before the next replica bootstraps the range as well.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(5);

/// The keyspaces that wait for the leaders of their ranges.
#[derive(Debug, Default)]
pub(super) struct LeaderlessKeyspaces(Mutex<BTreeMap<u64, Waiting>>);

#[derive(Debug)]
struct Waiting {
    since: Duration,
    /// Number of first leaders that have timed out.
    timeouts: u32,
}

impl LeaderlessKeyspaces {
    /// Returns the number of first leaders of `keyspace` that have timed out, if it has just
    /// increased.
    fn timeouts(&self, keyspace: u64, now: Duration) -> Option<u32> {
        let mut all = self.0.lock();
        let waiting = all.entry(keyspace).or_insert(Waiting { since: now, timeouts: 0 });
        let is_due =
            now.saturating_sub(waiting.since) >= BOOTSTRAP_TIMEOUT * (waiting.timeouts + 1);
        waiting.timeouts += u32::from(is_due);
        is_due.then_some(waiting.timeouts)
    }

    /// Forgets a keyspace that waits no longer.
    pub(super) fn forget(&self, keyspace: u64) {
        self.0.lock().remove(&keyspace);
    }

    /// Forgets all keyspaces, because another node is responsible for them now.
    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }
}

/// Whether a planned range has its record in the cluster's metadata, but no leader yet. A replica
/// must not be created before its record: a drop of the keyspace removes replicas by their records,
/// and would miss it.
fn needs_bootstrap(records: &Records, planned: &v1::Range) -> bool {
    records.ranges.contains_key(&RangeId(planned.id)) && !has_published_leader(records, planned)
}

/// Returns a planned range with its next first leader, after `timeouts` others have timed out.
fn with_next_first_leader(planned: &v1::Range, timeouts: u32) -> v1::Range {
    let nodes = planned.replicas.iter().map(|replica| replica.node_id);
    let first = nodes.clone().position(|node| node == planned.leader_node_id).unwrap_or_default();
    let next = nodes.cycle().nth(first + timeouts as usize);
    v1::Range { leader_node_id: next.unwrap_or_default(), ..planned.clone() }
}

impl KeyspaceReconciler {
    /// Has other replicas bootstrap those ranges of a new keyspace that have been without a leader
    /// for long.
    pub(super) async fn bootstrap_elsewhere(&self, records: &Records, record: &KeyspaceRecord) {
        let Some(keyspace) = &record.keyspace else { return };
        let now = self.context.clock.monotonic();
        let Some(timeouts) = self.leaderless.timeouts(keyspace.id, now) else { return };
        let leaderless = record.planned.iter().filter(|range| needs_bootstrap(records, range));
        let ranges: Vec<_> =
            leaderless.map(|range| with_next_first_leader(range, timeouts)).collect();
        let founders: BTreeSet<_> = ranges.iter().map(|r| NodeId(r.leader_node_id)).collect();
        let (cluster, _) = self.context.own.membership().unwrap_or_default();
        let cluster = Bytes::copy_from_slice(&cluster.to_bytes());
        let requests = founders.into_iter().map(|node| {
            // The creation parameters of the replicas that `node` is to hold.
            let mut replicas = descriptors(&cluster, slice::from_ref(keyspace), &ranges, node);
            replicas.retain(|replica| replica.founder);
            let count = replicas.len();
            async move { (node, count, self.create_on(node, replicas).await) }
        });
        for (node, ranges, result) in join_all(requests).await {
            let keyspace = &keyspace.name;
            match result {
                Ok(()) if timeouts == 1 => tracing::warn!(
                    keyspace,
                    %node,
                    ranges,
                    "new ranges have no leader yet; asked another node to initialize them as well"
                ),
                Ok(()) => tracing::debug!(keyspace, %node, ranges, "another founder was asked"),
                Err(problem) => tracing::debug!(keyspace, %node, problem, "cannot found ranges"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_wire::system::v1::RangeRecord;

    use super::*;
    use crate::system_range::layout::Versioned;

    #[test]
    fn no_replica_is_created_before_its_range_is_written() {
        let planned = v1::Range { id: 7, leader_node_id: 1, ..<_>::default() };
        let mut records = Records::default();
        assert!(!needs_bootstrap(&records, &planned));
        for (leader_node_id, is_needed) in [(0, true), (1, false)] {
            let range = Some(v1::Range { leader_node_id, ..planned.clone() });
            let record = Versioned { value: RangeRecord { range }, revision: 1 };
            records.ranges.insert(RangeId(7), record);
            assert_eq!(needs_bootstrap(&records, &planned), is_needed);
        }
    }

    #[test]
    fn each_replica_gets_its_turn_to_bootstrap_a_range() {
        let replica = |node_id| v1::Replica { id: 1_000 + node_id, node_id, voter: true };
        let replicas = vec![replica(4), replica(7), replica(9)];
        let planned = v1::Range { replicas, leader_node_id: 7, ..v1::Range::default() };
        let leaderless = LeaderlessKeyspaces::default();
        let founder = |seconds| {
            let timeouts = leaderless.timeouts(3, Duration::from_secs(seconds))?;
            Some(with_next_first_leader(&planned, timeouts).leader_node_id)
        };
        let founders = [10, 14, 15, 16, 20, 25].map(founder);
        assert_eq!(founders, [None, None, Some(9), None, Some(4), Some(7)]);
    }
}

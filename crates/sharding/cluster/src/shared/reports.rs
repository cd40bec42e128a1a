//! Builds this node's status report, and gathers those of the other nodes.
//!
//! One node plans the replica moves and range (shard) splits of the whole cluster, but only each
//! node knows its own state. So the planner polls them. A report might say: "I can write 80 GB more
//! (`room_bytes`), am connected to nodes 2 and 3, can receive two more snapshots, and lead range 7,
//! which has 5 GB and whose learner has caught up."
//!
//! A split increases the range's *epoch*, and copies no data: both halves share the old LSM tables.
//! These tables are *foreign* until a half has *rewritten* them without the other's keys. Reports
//! list them, because moves wait for that rewrite.
//!
//! `HostedReplica` is a replica on this node; its `group` holds the IDs of its range and of itself.
//! A *reactor* is a thread that runs replicas. Fields in `_milli` are thousandths.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use holdfast_model::{NodeId, ReplicaId, millis};
use holdfast_placement::split::is_overloaded;
use holdfast_replica::HostedReplica;
use holdfast_wire::peer::v1::{LedRange, NodeReport, ReportRequest, SplitReport};

use super::cluster_view::{FREE_BYTES_UNKNOWN, NodeReports};
use super::rewrites::Rewrites;
use super::samples::Samples;
use super::succession::superseded;
use crate::deps::{RangeLoad, SnapshotSlots, SystemDeps};
use crate::own_node::OwnNode;
use crate::system_range::convert;
use crate::system_range::layout::Records;

/// Makes this node's report, and gathers those of the others.
pub(crate) struct Reporter {
    deps: Arc<SystemDeps>,
    own: Arc<OwnNode>,
    /// Samples of the keys of each range, which show how evenly a split would divide it.
    pub(crate) samples: Samples,
    /// The ages of the rewrites of foreign tables, which limit how long moves wait for them.
    rewrites: Rewrites,
    /// Whether the reports that were gathered last had a range that may be due for a split.
    has_candidates: AtomicBool,
}

impl Reporter {
    pub(crate) fn new(deps: &Arc<SystemDeps>, own: &Arc<OwnNode>) -> Self {
        Self {
            deps: deps.clone(),
            own: own.clone(),
            samples: Samples::default(),
            rewrites: Rewrites::default(),
            has_candidates: AtomicBool::new(false),
        }
    }

    /// Returns the report on this node and the ranges that it leads. Cost: a pass over its
    /// replicas.
    pub(crate) fn own_report(&self) -> NodeReport {
        let connected: BTreeSet<NodeId> = self.deps.transport.connected().into_iter().collect();
        let hosted = self.deps.registry.hosted();
        let leading = hosted.values().filter(|hosted| hosted.leads());
        let SnapshotSlots { incoming, outgoing } = self.deps.transport.free_slots();
        let disk_status = self.deps.registry.disk_status();
        // A replica with a bad sector has stopped if it needed that sector, and then no longer
        // votes.
        let (stopped, unreadable): (Vec<_>, Vec<_>) =
            self.deps.registry.unreadable().into_keys().partition(|group| {
                hosted.get(&group.range).is_some_and(|hosted| hosted.replica.failure().is_some())
            });
        // A *retired* replica was found corrupt, and is permanently out of service.
        let damaged = self.deps.registry.retired().into_iter().chain(stopped);
        let loads = LazyCell::new(|| self.deps.loads.ranges());
        let led = leading.map(|hosted| {
            let load = || loads.get(&hosted.group.range).copied().unwrap_or_default();
            self.led_range(hosted, &connected, load)
        });
        // In this order: a new epoch must not be reported without its foreign tables.
        let led = led.collect();
        let foreign: Vec<&HostedReplica> =
            hosted.values().map(Arc::as_ref).filter(|hosted| has_foreign_tables(hosted)).collect();
        NodeReport {
            room_bytes: reported_free_bytes(disk_status.room_bytes),
            stalled_ms: millis(disk_status.stalled_for),
            damaged_replica_ids: damaged.map(|group| group.replica.0).collect(),
            unreadable_replica_ids: unreadable.iter().map(|group| group.replica.0).collect(),
            led,
            // Before these ranges can split, they must count the size of each half, so that the
            // size quota of their keyspace (a named collection of keys) stays exact.
            counting_range_ids: self.counting_ranges(),
            connected_node_ids: connected.into_iter().map(|node| node.0).collect(),
            free_incoming: incoming,
            free_outgoing: outgoing,
            // The CPU utilization of the least busy reactor.
            idlest_busy_milli: self.deps.loads.idlest_busy_milli(),
            traffic: self.deps.loads.traffic(self.own.id()).as_ref().map(convert::traffic_record),
            foreign_replica_ids: foreign.iter().map(|hosted| hosted.group.replica.0).collect(),
            rewrites: self.rewrites.report(&foreign, self.deps.clock.monotonic()),
        }
    }

    fn led_range(
        &self,
        hosted: &HostedReplica,
        connected: &BTreeSet<NodeId>,
        load: impl FnOnce() -> RangeLoad,
    ) -> LedRange {
        let status = hosted.status(connected);
        let membership = hosted.replica.membership();
        let votes = |id: &ReplicaId| membership.voters.iter().any(|voters| voters.contains(id));
        let learners = membership.members.iter().filter(|(id, _)| !votes(id));
        let caught_up = learners.filter(|(_, node)| !status.behind_node_ids.contains(&node.0));
        // A split that is planned on other members than the current ones could never be applied.
        let is_published = || {
            // The log index of the membership that the cluster's metadata shows. It is *published*
            // if that is the current one.
            let copy =
                self.deps.map.peek().ranges.get(&hosted.group.range).map(|r| r.membership_log.1);
            copy == membership.position.map(|position| position.index.0)
        };
        let config = hosted.range_config().filter(|config| config.may_split && is_published());
        let split = config.map(|config| {
            let load = load();
            SplitReport {
                epoch: config.epoch.0,
                stored_bytes: hosted.stored_bytes(),
                behind_node_ids: status.behind_node_ids.clone(),
                // A split divides keys, locks and leases by their hash. It must not separate a key
                // or lock from its lease, or the keys of a transaction. *Loose* ones are at risk.
                loose_attachments: hosted.replica.reader().loose_attachments(),
                has_loose_transactions: hosted.replica.reader().has_loose_transactions(),
                // The shares of sampled keys and requests that the smaller half would get.
                upper_keys_milli: self.samples.smaller_half_milli(hosted.group.range, config.epoch),
                upper_requests_milli: load.parted_requests_milli,
                // The utilization of the range's reactor, and the range's share of its requests.
                reactor_busy_milli: load.reactor_busy_milli,
                reactor_share_milli: load.reactor_share_milli,
            }
        });
        LedRange {
            range_id: status.range_id,
            term: status.term,
            bytes: status.data_bytes,
            // The data of the other half of a split that a snapshot would also carry.
            excess_bytes: match status.foreign_bytes {
                0 => 0,
                _ => hosted.stored_bytes().saturating_sub(status.data_bytes),
            },
            caught_up_replica_ids: caught_up.map(|(id, _)| id.0).collect(),
            split,
        }
    }

    /// Whether the reports that were gathered last had a range that is large or busy enough to
    /// split by itself. The planner of moves gathers them every second.
    pub(crate) fn has_split_candidates(&self) -> bool {
        self.has_candidates.load(Ordering::Relaxed)
    }

    /// Returns the ranges whose quota would not stay exact on this node if they split now.
    fn counting_ranges(&self) -> Vec<u64> {
        let (hosted, map) = (self.deps.registry.hosted(), self.deps.map.load());
        let counting = hosted.values().filter(|hosted| {
            let keyspace = map.keyspace_with_id(hosted.range.keyspace);
            keyspace.is_some_and(|keyspace| map.has_quota(keyspace))
                && hosted.replica.reader().needs_live_count()
        });
        counting.map(|hosted| hosted.group.range.0).collect()
    }

    /// Requests the report of `node`; `None` if it does not respond.
    pub(crate) async fn report_of(&self, node: NodeId) -> Option<NodeReport> {
        if node == self.own.id() {
            return Some(self.own_report());
        }
        if !self.deps.transport.is_connected(node) {
            return None;
        }
        let request = ReportRequest { cluster_id: self.own.cluster().to_bytes().to_vec().into() };
        self.deps.transport.report(node, request).ok()?.await.ok()
    }

    /// Requests the reports of all nodes in `records`, and records which are unreachable. A node's
    /// old report stays if no new one arrives.
    pub(crate) async fn gather(&self, records: &Records, node_reports: &mut NodeReports) {
        let nodes: Vec<NodeId> = records.nodes.keys().copied().map(NodeId).collect();
        let requests = nodes.iter().copied();
        let requests =
            requests.map(|node| async move { Some((node, self.report_of(node).await?)) });
        let reports = join_all(requests).await;
        // The ages in an old report do not advance, and would delay repairs forever.
        node_reports.reports.values_mut().for_each(|report| report.rewrites.clear());
        node_reports.reports.extend(reports.into_iter().flatten());
        node_reports.forget_removed(records);
        let led = node_reports.reports.values().flat_map(|report| &report.led);
        let has_candidates = led.filter_map(|range| range.split.as_ref()).any(is_candidate);
        self.has_candidates.store(has_candidates, Ordering::Relaxed);
        self.update_downtimes(records, node_reports);
        node_reports.now = self.deps.clock.wall();
        node_reports.dead_after = self.deps.dead_after;
        node_reports.superseded = superseded(records, node_reports);
    }

    /// Records which nodes are unreachable now, and for how long. Sends no request.
    pub(crate) fn update_downtimes(&self, records: &Records, node_reports: &mut NodeReports) {
        let downtime = |node| Some((node, self.deps.transport.unreachable_for(node)?));
        node_reports.downtimes =
            records.nodes.keys().copied().map(NodeId).filter_map(downtime).collect();
    }
}

/// Returns the free disk space that a node reports. One that has just started does not know it yet.
/// If it counted as full, the moves to it would be cancelled.
fn reported_free_bytes(room_bytes: Option<u64>) -> u64 {
    room_bytes.unwrap_or(FREE_BYTES_UNKNOWN)
}

fn has_foreign_tables(hosted: &HostedReplica) -> bool {
    // The tables of a range that has never split need not be examined.
    hosted.range_config().is_some_and(|config| config.epoch.0 > 1) && hosted.foreign_bytes() > 0
}

/// Whether a range may be due for a split. Keys are sampled only in ranges that are large enough.
fn is_candidate(report: &SplitReport) -> bool {
    report.upper_keys_milli.is_some()
        || is_overloaded(report.reactor_busy_milli, report.reactor_share_milli)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_has_not_looked_at_its_disk_yet_does_not_pass_for_a_full_one() {
        assert!(reported_free_bytes(None) > u64::from(u32::MAX));
        assert_eq!([reported_free_bytes(Some(0)), reported_free_bytes(Some(5))], [0, 5]);
    }
}

//! Builds the [`ClusterView`] on which the planners of moves and splits decide, from one copy of
//! the system range (range 0) and the reports of the nodes.
//!
//! A node's *downtime* is the time for which this node has been unable to reach it. `Records` is
//! that copy of range 0, which stores the cluster's metadata. A *report* lists a node's disk space,
//! connections and the ranges (shards) that it leads. A node is *stalled* while its write-ahead log
//! is full. A range is `unbootstrapped` until it has had its first leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_model::{KeyspaceId, NodeId, RangeId, ReplicaId};
use holdfast_placement::{ClusterView, DEAD_AFTER_DEFAULT, Membership, Node, NodeState, Range};
use holdfast_wire::peer::v1::{LedRange, NodeReport};
use holdfast_wire::system::v1::NodeRecord;

use super::succession::predecessors;
use crate::system_range::convert;
use crate::system_range::layout::{Records, has_published_leader};

/// The free disk space, in bytes, that is assumed for a node that has not reported any. It is
/// practically unlimited. The leader of a range asks the node again before it sends a snapshot.
pub(crate) const FREE_BYTES_UNKNOWN: u64 = u64::MAX / 2;

/// The reports and the reachability of all nodes, as this node knows them.
#[derive(Clone, Debug)]
pub(crate) struct NodeReports {
    /// The latest report of each node, this one included. Those of unreachable nodes are old.
    pub(crate) reports: BTreeMap<NodeId, NodeReport>,
    /// The nodes that are unreachable, and for how long.
    pub(crate) downtimes: BTreeMap<NodeId, Duration>,
    /// The unreachable nodes at whose address a new node responds.
    pub(crate) superseded: BTreeSet<NodeId>,
    /// The time, since the Unix epoch.
    pub(crate) now: Duration,
    /// Time for which a node must be unreachable to count as dead.
    pub(crate) dead_after: Duration,
}

impl Default for NodeReports {
    fn default() -> Self {
        Self {
            reports: BTreeMap::new(),
            downtimes: BTreeMap::new(),
            superseded: BTreeSet::new(),
            now: Duration::ZERO,
            dead_after: DEAD_AFTER_DEFAULT,
        }
    }
}

impl NodeReports {
    /// Drops the reports of nodes that were removed. Such a node never counts as unreachable, so
    /// its last report would show other nodes as connected forever.
    pub(super) fn forget_removed(&mut self, records: &Records) {
        let is_member = |record: &NodeRecord| convert::node_state(record) != NodeState::Removed;
        self.reports.retain(|node, _| {
            records.nodes.get(&node.0).is_some_and(|record| is_member(&record.value))
        });
    }

    /// Drops the load measurements, and the statistics that only splits need. They differ in each
    /// report, so an idle cluster would never seem unchanged.
    pub(crate) fn forget_measurements(&mut self) {
        for report in self.reports.values_mut() {
            report.idlest_busy_milli = None;
            report.traffic = None;
            report.led.iter_mut().for_each(|range| range.split = None);
        }
    }

    /// Whether any reachable node is still connected to `node`.
    pub(super) fn is_heard_by_others(&self, node: NodeId) -> bool {
        let reachable = self.reports.iter().filter(|(id, _)| !self.downtimes.contains_key(*id));
        let mut others = reachable.filter(|(id, _)| **id != node);
        others.any(|(_, report)| report.connected_node_ids.contains(&node.0))
    }

    /// Returns the latest leaders of the ranges, with their reports.
    pub(crate) fn leaders(&self) -> BTreeMap<RangeId, (NodeId, &LedRange)> {
        let mut leaders: BTreeMap<RangeId, (NodeId, &LedRange)> = BTreeMap::new();
        for (node, report) in &self.reports {
            for leading in &report.led {
                let known = leaders.entry(RangeId(leading.range_id)).or_insert((*node, leading));
                if leading.term > known.1.term {
                    *known = (*node, leading);
                }
            }
        }
        leaders
    }

    /// Returns for how long each replica has been rewriting the files that it shares with the other
    /// half of a split. Splits and moves wait for that.
    fn rewrites(&self) -> BTreeMap<ReplicaId, Duration> {
        let all = self.reports.values().flat_map(|report| &report.rewrites);
        all.map(|one| (ReplicaId(one.replica_id), Duration::from_millis(one.age_ms))).collect()
    }

    /// Describes a node. `predecessor` is the member whose address it took over with an empty disk.
    fn node(&self, id: NodeId, record: &NodeRecord, predecessor: Option<NodeId>) -> Node {
        let described = record.node.clone().unwrap_or_default();
        let report = self.reports.get(&id);
        let maintained_until = Duration::from_millis(record.maintained_until_ms);
        let downtime = self.downtimes.get(&id).copied().unwrap_or_default();
        // There is no point in waiting for a node at whose address a new one responds.
        let skipped = if self.superseded.contains(&id) { self.dead_after } else { Duration::ZERO };
        Node {
            state: convert::node_state(record),
            has_joined: record.joined_at_ms != 0,
            zone: described.zone,
            weight_milli: described.weight_milli,
            weight_changed_at: (record.weight_changed_at_ms != 0)
                .then(|| Duration::from_millis(record.weight_changed_at_ms)),
            maintained_until: (!maintained_until.is_zero()).then_some(maintained_until),
            unreachable_for: downtime.max(skipped),
            is_heard_by_others: self.is_heard_by_others(id),
            stalled_for: Duration::from_millis(report.map_or(0, |report| report.stalled_ms)),
            room_bytes: report.map_or(FREE_BYTES_UNKNOWN, |report| report.room_bytes),
            predecessor,
        }
    }
}

/// The last known size of each range: one that has no leader now is as large as before.
#[derive(Clone, Debug, Default)]
pub(crate) struct RangeSizes(BTreeMap<RangeId, u64>);

impl RangeSizes {
    /// Adds the sizes that `view` lacks, and keeps those that it has.
    pub(crate) fn complete(&mut self, view: &mut ClusterView) {
        for (id, range) in &mut view.ranges {
            range.bytes = range.bytes.or_else(|| self.0.get(id).copied());
        }
        let ranges = view.ranges.iter();
        self.0 = ranges.filter_map(|(id, range)| Some((*id, range.bytes?))).collect();
    }
}

/// Returns the view of `records` and of the nodes' reports (`node_reports`); `None` before the
/// cluster is bootstrapped. A decision on it is written only if the record `sys/cluster`, which
/// every decision rewrites, is still as in `records`.
pub(crate) fn cluster_view(records: &Records, node_reports: &NodeReports) -> Option<ClusterView> {
    let cluster = &records.cluster.as_ref()?.value;
    let predecessors = predecessors(records);
    let nodes = records.nodes.iter().map(|(id, record)| {
        let id = NodeId(*id);
        (id, node_reports.node(id, &record.value, predecessors.get(&id).copied()))
    });
    Some(ClusterView {
        nodes: nodes.collect(),
        ranges: ranges(records, node_reports),
        unbootstrapped: unbootstrapped(records),
        next_replica: ReplicaId(cluster.next_replica_id),
        dead_after: node_reports.dead_after,
        now: node_reports.now,
    })
}

/// Returns the nodes of each planned range that no leader has published yet.
fn unbootstrapped(records: &Records) -> Vec<Vec<NodeId>> {
    let keyspaces = records.keyspaces.values().map(|record| &record.value);
    let creating = keyspaces.filter(|record| record.creating && !record.dropping);
    let leaderless = creating
        .flat_map(|record| &record.planned)
        .filter(|range| !has_published_leader(records, range));
    leaderless.map(|range| range.replicas.iter().map(|r| NodeId(r.node_id)).collect()).collect()
}

/// Returns the number of replicas of each keyspace that is not being dropped, and whether its
/// ranges are spread. The number may need a pass over all nodes, so it is computed only once.
fn keyspaces(records: &Records) -> BTreeMap<u64, (u32, bool)> {
    let keyspaces = records.keyspaces.values().map(|record| &record.value);
    let settings = keyspaces.filter(|record| !record.dropping).filter_map(|record| {
        let is_spread = records.allows_spreading() && !record.creating;
        Some((record.keyspace.as_ref()?.id, (records.replicas_wanted(record), is_spread)))
    });
    settings.collect()
}

/// Returns the ranges that have been published by a leader and are not being dropped.
fn ranges(records: &Records, node_reports: &NodeReports) -> BTreeMap<RangeId, Range> {
    let keyspaces = keyspaces(records);
    let mut by_range = records.by_range();
    let leaders = node_reports.leaders();
    let reported = |ids: fn(&NodeReport) -> &Vec<u64>| -> BTreeSet<ReplicaId> {
        node_reports.reports.values().flat_map(ids).copied().map(ReplicaId).collect()
    };
    let retired = reported(|report| &report.damaged_replica_ids);
    let unreadable = reported(|report| &report.unreadable_replica_ids);
    let foreign = reported(|report| &report.foreign_replica_ids);
    let rewrites = node_reports.rewrites();
    let traffic = records.traffic();
    let is_pinned = |id: &ReplicaId| records.replicas.get(id).is_some_and(|r| r.value.is_pinned);
    let mut ranges = BTreeMap::new();
    for (id, record) in &records.ranges {
        // A plan has no leader; the one that is elected publishes itself.
        let published = record.value.range.as_ref().filter(|range| range.leader_node_id != 0);
        let Some(published) = published else { continue };
        let Some((wanted, is_spread)) = keyspaces.get(&published.keyspace_id) else { continue };
        let membership = convert::membership(published);
        let members = &membership.members;
        let leading = leaders.get(id);
        let caught_up = leading
            .map(|(_, leading)| leading.caught_up_replica_ids.as_slice())
            .unwrap_or_default();
        let of_range = by_range.remove(id).unwrap_or_default();
        // Newcomers have a record before they are members.
        let known = members.keys().chain(of_range.replicas.keys()).copied();
        // A replica that differs or has a bad sector still votes, and is needed while another
        // member is unreachable or retired. For the same reason, only one of them is replaced at a
        // time.
        let are_fit = members
            .iter()
            .all(|(id, node)| !node_reports.downtimes.contains_key(node) && !retired.contains(id));
        let has_spare = membership.voters.iter().any(|voters| voters.len() > 2);
        let with_bad_sector = members.keys().find(|id| has_spare && unreadable.contains(id));
        let unfit = records.distrusted(*id).filter(|id| known.clone().any(|known| known == *id));
        let unfit = unfit.or(with_bad_sector.copied()).filter(|_| are_fit);
        let (wrong, has_unresolved_divergence) = differing(records, *id, &membership);
        let range = Range {
            keyspace: is_spread.then_some(KeyspaceId(published.keyspace_id)),
            rate: traffic.rates.get(id).copied().unwrap_or_default(),
            is_pinned: members.keys().any(is_pinned),
            replicas_wanted: *wanted as usize,
            leader: leading
                .map(|(node, _)| *node)
                .filter(|node| !node_reports.downtimes.contains_key(node)),
            bytes: leading.map(|(_, leading)| leading.bytes),
            retired: known.filter(|id| retired.contains(id) || unfit == Some(*id)).collect(),
            wrong,
            unreadable: members.keys().copied().filter(|id| unreadable.contains(id)).collect(),
            has_unresolved_divergence,
            is_splitting: records.planned_child(*id).is_some(),
            has_split: published.epoch > 1,
            foreign: members.keys().copied().filter(|id| foreign.contains(id)).collect(),
            rewriting_for: members.keys().filter_map(|id| rewrites.get(id).copied()).max(),
            excess_bytes: leading.map_or(0, |(_, leading)| leading.excess_bytes),
            records: of_range,
            caught_up: caught_up.iter().copied().map(ReplicaId).collect(),
            membership,
        };
        ranges.insert(*id, range);
    }
    ranges
}

/// Returns the members that differed from a majority in the last comparison of the range, and
/// whether members differ without proof of which are wrong.
fn differing(
    records: &Records,
    id: RangeId,
    membership: &Membership,
) -> (BTreeSet<ReplicaId>, bool) {
    let Some(record) = records.divergences.get(&id) else { return (BTreeSet::new(), false) };
    let differing = record.value.replica_ids.iter().copied().map(ReplicaId);
    let differing: BTreeSet<_> =
        differing.filter(|id| membership.members.contains_key(id)).collect();
    // A replica is chosen for replacement only if those that differ are clearly a minority.
    // Replicas that have left since still count, or a doubt would become certainty.
    let is_minority = 2 * record.value.replica_ids.len() < membership.members.len();
    if records.distrusted(id).is_some() && is_minority {
        return (differing, false);
    }
    // Voters that have come since may have their data from one that differs.
    let agreeing = &record.value.agreeing_replica_ids;
    let has_majority = |voters: &BTreeSet<ReplicaId>| {
        2 * voters.iter().filter(|id| agreeing.contains(&id.0)).count() > voters.len()
    };
    let has_unresolved_divergence = !differing.is_empty();
    let wrong =
        if membership.voters.iter().all(has_majority) { differing } else { BTreeSet::new() };
    (wrong, has_unresolved_divergence)
}

#[cfg(test)]
mod tests {
    use holdfast_model::LogIndex;
    use holdfast_placement::{Cause, plan_moves};
    use holdfast_wire::system::v1::{
        Cluster, DivergenceRecord, KeyspaceRecord, RangeRecord, node_record,
    };
    use holdfast_wire::v1;
    use prost::Message;

    use super::*;
    use crate::system_range::layout;

    /// A cluster of `nodes` bootstrapped by an earlier release, with one range on the first three.
    fn records(nodes: u64) -> Records {
        let mut records = Records::default();
        let mut set = |key: &[u8], value: Vec<u8>| records.set(key, Some(&value), 5).unwrap();
        let cluster = Cluster { next_replica_id: 1_003, replication_factor: 3, ..<_>::default() };
        set(layout::CLUSTER, cluster.encode_to_vec());
        for id in 1..=nodes {
            let node = Some(v1::Node { id, weight_milli: 1_000, ..<_>::default() });
            set(&layout::node_key(id), NodeRecord { node, ..<_>::default() }.encode_to_vec());
        }
        let keyspace = Some(v1::Keyspace { id: 1, replication_factor: 3, ..<_>::default() });
        let keyspace = KeyspaceRecord { keyspace, ..<_>::default() };
        set(&layout::keyspace_key("default"), keyspace.encode_to_vec());
        let replica = |id| v1::Replica { id: 999 + id, node_id: id, voter: true };
        let range = v1::Range {
            id: 4,
            keyspace_id: 1,
            membership_index: 1,
            replicas: (1..=3).map(replica).collect(),
            leader_node_id: 1,
            ..<_>::default()
        };
        for (key, value) in layout::replica_records(&range) {
            set(&key, value.to_vec());
        }
        let record = RangeRecord { range: Some(range) };
        set(&layout::range_key(RangeId(4)), record.encode_to_vec());
        records
    }

    /// All nodes answer, and the first leads the range.
    fn node_reports(nodes: u64) -> NodeReports {
        let report = |id| {
            let leading = LedRange { range_id: 4, term: 2, bytes: 10, ..<_>::default() };
            let leading = if id == 1 { vec![leading] } else { Vec::new() };
            let connected_node_ids = (1..=nodes).filter(|other| *other != id).collect();
            let room_bytes = 1 << 40;
            (
                NodeId(id),
                NodeReport { room_bytes, connected_node_ids, led: leading, ..<_>::default() },
            )
        };
        NodeReports { reports: (1..=nodes).map(report).collect(), ..NodeReports::default() }
    }

    #[test]
    fn a_cluster_of_an_earlier_release_is_complete_and_calm() {
        let view = cluster_view(&records(3), &node_reports(3)).unwrap();
        assert!(view.nodes.values().all(|node| node.state == NodeState::Active));
        let range = &view.ranges[&RangeId(4)];
        assert_eq!(
            (range.replicas_wanted, range.bytes, range.leader),
            (3, Some(10), Some(NodeId(1)))
        );
        assert_eq!((range.membership.position, range.records.replicas.len()), (LogIndex(1), 3));
        let plan = plan_moves(&view);
        assert!(plan.decisions.is_empty() && plan.waiting.is_empty(), "{plan:?}");
    }

    #[test]
    fn a_range_without_a_leader_is_as_large_as_before() {
        let (records, mut node_reports, mut sizes) =
            (records(3), node_reports(3), RangeSizes::default());
        let size = |node_reports: &NodeReports, sizes: &mut RangeSizes| {
            let mut view = cluster_view(&records, node_reports).unwrap();
            sizes.complete(&mut view);
            view.ranges[&RangeId(4)].bytes
        };
        assert_eq!(size(&node_reports, &mut sizes), Some(10));
        // The leader's node has restarted, and no other node leads yet.
        node_reports.reports.get_mut(&NodeId(1)).unwrap().led.clear();
        assert_eq!(size(&node_reports, &mut sizes), Some(10));
        assert_eq!(size(&node_reports, &mut sizes), Some(10), "for as long as it takes");
        assert_eq!(
            size(&node_reports, &mut RangeSizes::default()),
            None,
            "a new planner does not know it"
        );
    }

    #[test]
    fn a_node_is_silent_for_the_planner_and_may_still_be_heard_by_others() {
        let mut node_reports = node_reports(4);
        node_reports.downtimes.insert(NodeId(4), Duration::from_secs(400));
        let node = |node_reports: &NodeReports| {
            cluster_view(&records(4), node_reports).unwrap().nodes[&NodeId(4)].clone()
        };
        assert!(node(&node_reports).is_heard_by_others);
        for report in node_reports.reports.values_mut() {
            report.connected_node_ids.retain(|id| *id != 4);
        }
        let lost = node(&node_reports);
        assert_eq!(
            (lost.is_heard_by_others, lost.unreachable_for),
            (false, Duration::from_secs(400))
        );
    }

    #[test]
    fn a_removed_node_does_not_vouch_for_one_that_is_lost() {
        let (mut records, mut node_reports) = (records(4), node_reports(4));
        node_reports.downtimes.insert(NodeId(1), Duration::from_secs(400));
        for (node, report) in &mut node_reports.reports {
            report.connected_node_ids.retain(|id| *id != 1 || *node == NodeId(4));
        }
        let is_heard = |node_reports: &NodeReports, records: &Records| {
            cluster_view(records, node_reports).unwrap().nodes[&NodeId(1)].is_heard_by_others
        };
        node_reports.forget_removed(&records);
        assert!(is_heard(&node_reports, &records), "node 4 answers");
        records.nodes.get_mut(&4).unwrap().value.state = node_record::State::Removed.into();
        node_reports.forget_removed(&records);
        assert!(!is_heard(&node_reports, &records));
    }

    #[test]
    fn a_silent_node_is_replaced_as_early_as_configured() {
        let (records, mut node_reports) = (records(4), node_reports(4));
        node_reports.downtimes.insert(NodeId(3), Duration::from_secs(20));
        for report in node_reports.reports.values_mut() {
            report.connected_node_ids.retain(|id| *id != 3);
        }
        let decisions = |node_reports: &NodeReports| {
            plan_moves(&cluster_view(&records, node_reports).unwrap()).decisions
        };
        assert_eq!(decisions(&node_reports), []);
        node_reports.dead_after = Duration::from_secs(15);
        let decisions = decisions(&node_reports);
        let [holdfast_placement::Decision::Move { planned_move, .. }] = &decisions[..] else {
            panic!("{decisions:?}")
        };
        assert_eq!(
            (planned_move.cause, planned_move.remove.clone()),
            (Cause::Lost, [ReplicaId(1_002)].into())
        );
    }

    #[test]
    fn a_replica_that_differs_is_replaced_as_soon_as_all_members_answer() {
        let (mut records, mut node_reports) = (records(4), node_reports(4));
        let distrusted_replica_id = 1_001;
        let record = DivergenceRecord { distrusted_replica_id, ..<_>::default() }.encode_to_vec();
        records.set(&layout::divergence_key(RangeId(4)), Some(&record), 6).unwrap();
        node_reports.downtimes.insert(NodeId(3), Duration::from_secs(1));
        assert_eq!(plan_moves(&cluster_view(&records, &node_reports).unwrap()).decisions, []);
        node_reports.downtimes.clear();
        let plan = plan_moves(&cluster_view(&records, &node_reports).unwrap());
        let [holdfast_placement::Decision::Move { planned_move, .. }] = &plan.decisions[..] else {
            panic!("{plan:?}")
        };
        assert_eq!(
            (planned_move.cause, planned_move.remove.clone()),
            (Cause::Damaged, [ReplicaId(1_001)].into())
        );
        records.set(&layout::divergence_key(RangeId(4)), None, 7).unwrap();
        let plan = plan_moves(&cluster_view(&records, &node_reports).unwrap());
        assert_eq!(plan.decisions, [], "it was found equal");
    }

    #[test]
    fn a_range_is_in_doubt_until_a_minority_of_its_members_is_known_to_be_wrong() {
        let mut records = records(4);
        let mut differing = |replica_ids: &[u64], distrusted_replica_id| {
            let replica_ids = replica_ids.to_vec();
            let record = DivergenceRecord { replica_ids, distrusted_replica_id, ..<_>::default() };
            let (key, value) = (layout::divergence_key(RangeId(4)), record.encode_to_vec());
            records.set(&key, Some(&value), 6).unwrap();
            let range = cluster_view(&records, &node_reports(4))
                .unwrap()
                .ranges
                .remove(&RangeId(4))
                .unwrap();
            (range.wrong, range.has_unresolved_divergence)
        };
        assert_eq!(differing(&[1_001], 1_001), ([ReplicaId(1_001)].into(), false));
        assert_eq!(differing(&[1_001], 0), (BTreeSet::new(), true));
        assert_eq!(differing(&[1_000, 1_001, 1_002], 1_001), (BTreeSet::new(), true));
        assert_eq!(differing(&[7_777], 7_777), (BTreeSet::new(), false), "it has gone");
        assert_eq!(differing(&[1_001, 7_777], 7_777), (BTreeSet::new(), true));
    }

    #[test]
    fn a_range_in_doubt_gives_up_a_lost_replica_if_most_voters_agreed_and_are_still_there() {
        let (mut records, mut node_reports) = (records(3), node_reports(3));
        records.keyspaces.get_mut("default").unwrap().value.replicas_wanted = 1;
        node_reports.downtimes.insert(NodeId(3), DEAD_AFTER_DEFAULT);
        for report in node_reports.reports.values_mut() {
            report.connected_node_ids.retain(|id| *id != 3);
        }
        for (agreeing_replica_ids, is_given_up) in
            [(vec![1_000, 1_001], true), (vec![1_000, 7_777], false), (vec![], false)]
        {
            let replica_ids = vec![1_002];
            let record = DivergenceRecord { replica_ids, agreeing_replica_ids, ..<_>::default() };
            let (key, value) = (layout::divergence_key(RangeId(4)), record.encode_to_vec());
            records.set(&key, Some(&value), 6).unwrap();
            let plan = plan_moves(&cluster_view(&records, &node_reports).unwrap());
            assert_eq!(!plan.decisions.is_empty(), is_given_up, "{record:?}: {plan:?}");
        }
    }

    #[test]
    fn a_voter_that_differs_or_has_a_bad_sector_goes_only_while_all_others_are_fit() {
        let unfit = |distrusted_replica_id, damaged: &[u64], unreadable: &[u64]| {
            let (mut records, mut node_reports) = (records(3), node_reports(3));
            let record = DivergenceRecord { distrusted_replica_id, ..<_>::default() };
            let (key, value) = (layout::divergence_key(RangeId(4)), record.encode_to_vec());
            records.set(&key, Some(&value), 6).unwrap();
            let report = node_reports.reports.get_mut(&NodeId(2)).unwrap();
            report.damaged_replica_ids = damaged.to_vec();
            report.unreadable_replica_ids = unreadable.to_vec();
            let range =
                cluster_view(&records, &node_reports).unwrap().ranges.remove(&RangeId(4)).unwrap();
            range.retired.iter().map(|id| id.0).collect::<Vec<_>>()
        };
        assert_eq!(unfit(1_000, &[1_002], &[]), [1_002]);
        assert_eq!(unfit(0, &[1_002], &[1_000]), [1_002]);
        assert_eq!(unfit(0, &[], &[1_001, 1_002]), [1_001]);
        assert_eq!(unfit(1_002, &[], &[1_001]), [1_002]);
        assert_eq!(unfit(7_777, &[], &[1_001]), [1_001], "the one that differed has gone");
    }

    #[test]
    fn a_damaged_replica_is_replaced_on_a_free_node_and_planned_or_dropped_ranges_are_left_out() {
        let (mut records, mut node_reports) = (records(4), node_reports(4));
        node_reports.reports.get_mut(&NodeId(2)).unwrap().damaged_replica_ids = vec![1_001, 77];
        let plan = plan_moves(&cluster_view(&records, &node_reports).unwrap());
        let [holdfast_placement::Decision::Move { planned_move, .. }] = &plan.decisions[..] else {
            panic!("{plan:?}")
        };
        assert_eq!(planned_move.cause, Cause::Damaged);
        assert_eq!(planned_move.add, [(ReplicaId(1_003), NodeId(4))].into());
        let draining = node_record::State::Draining.into();
        records.nodes.get_mut(&4).unwrap().value.state = draining;
        assert_eq!(
            cluster_view(&records, &node_reports).unwrap().nodes[&NodeId(4)].state,
            NodeState::Draining
        );
        records.keyspaces.get_mut("default").unwrap().value.dropping = true;
        assert!(cluster_view(&records, &node_reports).unwrap().ranges.is_empty());
    }
}

//! A synthetic cluster that carries out planned moves at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_model::{KeyspaceId, LogIndex, NodeId, RangeId, ReplicaId};
use holdfast_placement::{
    ClusterView, DEAD_AFTER_DEFAULT, Decision, Membership, Node, NodeState, Plan, PlannedMove,
    Range, RangeRecords, Reason, ReplicaRecord, initial_nodes, plan_moves,
};
use holdfast_ring::{Ring, RingNode};

pub const GIB: u64 = 1 << 30;

/// More rounds than any test needs to become calm.
const ROUNDS_MAX: usize = 2_000;

/// A range with these members, and defaults for everything else.
pub fn range_with(members: Membership) -> Range {
    Range { membership: members, ..Range::default() }
}

/// A node in `zone` that takes replicas.
pub fn node(zone: &str, weight_milli: u32) -> Node {
    Node {
        state: NodeState::Active,
        zone: zone.into(),
        weight_milli,
        weight_changed_at: None,
        maintained_until: None,
        unreachable_for: Duration::ZERO,
        is_heard_by_others: false,
        stalled_for: Duration::ZERO,
        predecessor: None,
        has_joined: false,
        room_bytes: u64::MAX / 2,
    }
}

#[derive(Clone, Debug)]
pub struct Cluster {
    pub view: ClusterView,
    /// Replicas that were copied to another node.
    pub copied: usize,
}

impl Cluster {
    /// A cluster of nodes 1, 2, … without ranges.
    pub fn new(nodes: impl IntoIterator<Item = Node>) -> Self {
        let nodes = (1..).map(NodeId).zip(nodes).collect();
        let view = ClusterView {
            nodes,
            ranges: BTreeMap::new(),
            unbootstrapped: Vec::new(),
            next_replica: ReplicaId(1_000),
            dead_after: DEAD_AFTER_DEFAULT,
            now: Duration::from_secs(1_000_000),
        };
        Self { view, copied: 0 }
    }

    fn ring(&self) -> Ring {
        let ring_node = |(id, node): (&NodeId, &Node)| RingNode {
            id: *id,
            zone: node.zone.clone(),
            weight_milli: node.weight_milli,
        };
        Ring::new(&self.view.nodes.iter().map(ring_node).collect::<Vec<_>>())
    }

    /// Bootstraps range 0 where the ring wants it.
    pub fn with_system_range(mut self, replicas: u32) -> Self {
        let id = RangeId(0);
        let placement = self.ring().place(&[(id, replicas)]);
        self.found(id, &placement[&id], replicas as usize, 0);
        self
    }

    /// Bootstraps `count` more ranges where the ring wants them.
    pub fn with_ranges(mut self, count: u64, replicas: usize, bytes: impl Fn(u64) -> u64) -> Self {
        let first = self.view.ranges.keys().last().map_or(1, |last| last.0 + 1);
        let wanted = u32::try_from(replicas).unwrap();
        let old = self.view.ranges.iter();
        let old = old.map(|(id, range)| (*id, u32::try_from(range.replicas_wanted).unwrap()));
        let new = (first..first + count).map(|id| (RangeId(id), wanted));
        let placement = self.ring().place(&old.chain(new).collect::<Vec<_>>());
        for id in (first..first + count).map(RangeId) {
            self.found(id, &placement[&id], replicas, bytes(id.0));
        }
        self
    }

    /// Creates a keyspace of `count` empty ranges. It has the ID of its first range.
    pub fn create(&mut self, count: u64, replicas: usize) {
        let first = self.view.ranges.keys().last().map_or(1, |last| last.0 + 1);
        let ranges: Vec<_> = (first..first + count).map(|id| (RangeId(id), replicas)).collect();
        for (id, nodes) in initial_nodes(&self.view, &ranges) {
            self.found(id, &nodes, replicas, 0);
            self.range_mut(id.0).keyspace = Some(KeyspaceId(first));
        }
    }

    /// Bootstraps a range with voters on `nodes`.
    pub fn found(&mut self, id: RangeId, nodes: &[NodeId], replicas: usize, bytes: u64) {
        let mut members = BTreeMap::new();
        for node in nodes {
            members.insert(self.view.next_replica, *node);
            self.view.next_replica.0 += 1;
        }
        let voters = vec![members.keys().copied().collect()];
        let record = |node| ReplicaRecord { range: id, node, planned_on: None, removed_at: None };
        let replicas_of = members.iter().map(|(id, node)| (*id, record(*node))).collect();
        let range = Range {
            replicas_wanted: replicas,
            membership: Membership { position: LogIndex(1), voters, members },
            records: RangeRecords { planned_move: None, replicas: replicas_of },
            leader: None,
            bytes: Some(bytes),
            ..Range::default()
        };
        self.view.ranges.insert(id, range);
        self.lead(id);
    }

    /// Lets the range be led by one of its voters, not always by the first.
    fn lead(&mut self, id: RangeId) {
        let range = self.view.ranges.get_mut(&id).unwrap();
        let index = id.0 as usize % range.membership.voters[0].len();
        let leader = range.membership.voters[0].iter().nth(index).unwrap();
        range.leader = Some(range.membership.members[leader]);
    }

    pub fn range(&self, id: u64) -> &Range {
        &self.view.ranges[&RangeId(id)]
    }

    pub fn range_mut(&mut self, id: u64) -> &mut Range {
        self.view.ranges.get_mut(&RangeId(id)).unwrap()
    }

    pub fn node_mut(&mut self, id: u64) -> &mut Node {
        self.view.nodes.get_mut(&NodeId(id)).unwrap()
    }

    /// Changes the weight of a node.
    pub fn weigh(&mut self, id: u64, weight_milli: u32) {
        let now = self.view.now;
        let node = self.node_mut(id);
        (node.weight_milli, node.weight_changed_at) = (weight_milli, Some(now));
    }

    /// Returns the nodes of the range's voters.
    pub fn hosts(&self, id: u64) -> BTreeSet<u64> {
        let membership = &self.range(id).membership;
        membership.voters[0].iter().map(|replica| membership.members[replica].0).collect()
    }

    /// Returns the number of replicas on each node.
    pub fn loads(&self) -> BTreeMap<NodeId, usize> {
        let mut loads: BTreeMap<_, _> = self.view.nodes.keys().map(|id| (*id, 0)).collect();
        let members = self.view.ranges.values().flat_map(|range| range.membership.members.values());
        members.for_each(|node| *loads.get_mut(node).unwrap() += 1);
        loads
    }

    /// Lets the planner decide, and writes all of it.
    pub fn decide(&mut self) -> Plan {
        let plan = plan_moves(&self.view);
        self.write(&plan.decisions);
        plan
    }

    /// Writes decisions of the planner.
    pub fn write(&mut self, decisions: &[Decision]) {
        for decision in decisions.iter().cloned() {
            match decision {
                Decision::Move { range, planned_move, records } => {
                    self.check_zones(range, &planned_move);
                    let last = planned_move.add.keys().last().map_or(0, |id| id.0 + 1);
                    let next = &mut self.view.next_replica;
                    *next = ReplicaId(next.0.max(last));
                    let range = self.view.ranges.get_mut(&range).unwrap();
                    let before = range.records.planned_move.replace(planned_move.clone());
                    // The range's leader removes newcomers that are no longer planned.
                    let newcomers = before.iter().flat_map(|before| before.add.keys());
                    for id in newcomers.filter(|id| !planned_move.add.contains_key(*id)) {
                        range.membership.members.remove(id);
                        range.records.replicas.remove(id);
                    }
                    range.records.replicas.extend(records);
                }
                Decision::Withdraw { range, .. } => self.withdraw(range),
                Decision::Forget(replica) => {
                    let ranges = self.view.ranges.values_mut();
                    ranges.for_each(|range| range.records.replicas.retain(|id, _| *id != replica));
                }
            }
        }
    }

    /// Removes a planned move and everything it has left.
    fn withdraw(&mut self, id: RangeId) {
        let range = self.view.ranges.get_mut(&id).unwrap();
        let planned_move = range.records.planned_move.take().unwrap();
        range.membership.members.retain(|id, _| !planned_move.add.contains_key(id));
        range.records.replicas.retain(|id, _| !planned_move.add.contains_key(id));
        range.membership.position.0 += 1;
    }

    /// Carries out the planned move of a range, as its leader and the nodes would.
    pub fn fulfil(&mut self, id: RangeId) {
        let range = self.view.ranges.get_mut(&id).unwrap();
        let Some(planned_move) = range.records.planned_move.clone() else { return };
        let is_new = |id: &&ReplicaId| !range.membership.members.contains_key(id);
        self.copied += planned_move.add.keys().filter(is_new).count();
        range.membership.position.0 += 1;
        range.membership.members.extend(&planned_move.add);
        let mut voters = range.membership.voters[0].clone();
        voters.extend(planned_move.add.keys());
        voters.retain(|id| !planned_move.remove.contains(id));
        if range.membership.voters[0].len() == 1 && voters.len() == 2 {
            range.caught_up.extend(voters);
            return;
        }
        range.membership.members.retain(|id, _| voters.contains(id));
        range.records.replicas.retain(|id, _| voters.contains(id));
        range.membership.voters = vec![voters];
        range.records.planned_move = None;
        range.retired.retain(|id| !planned_move.remove.contains(id));
        self.lead(id);
    }

    /// Checks that the range does not lose a zone that any node could keep.
    fn check_zones(&self, id: RangeId, planned_move: &PlannedMove) {
        let range = &self.view.ranges[&id];
        let before = self.hosts(id.0);
        let removed = planned_move.remove.iter().map(|replica| range.membership.members[replica].0);
        let removed: BTreeSet<u64> = removed.collect();
        let mut after: BTreeSet<u64> = before.difference(&removed).copied().collect();
        after.extend(planned_move.add.values().map(|node| node.0));
        let zone = |node: &u64| self.view.nodes[&NodeId(*node)].zone.as_str();
        let zones = |nodes: &BTreeSet<u64>| nodes.iter().map(zone).collect::<BTreeSet<_>>();
        if after.len() < before.len() || zones(&after).len() >= zones(&before).len() {
            return;
        }
        let takes = |(id, node): &(&NodeId, &Node)| {
            let is_free = range.records.replicas.values().all(|record| record.node != **id);
            let is_well = node.weight_milli > 0 && node.unreachable_for.is_zero();
            node.state == NodeState::Active && is_well && is_free
        };
        let mut takers = self.view.nodes.iter().filter(takes);
        let is_better = |(id, _): (&NodeId, &Node)| !zones(&after).contains(zone(&id.0));
        assert!(!takers.any(is_better), "{id} goes from {before:?} to {after:?}");
    }

    /// Lets the planner decide and the nodes follow until nothing is left to do. Time passes only
    /// while balance waits for it.
    pub fn settle(&mut self) -> Plan {
        for _ in 0..ROUNDS_MAX {
            let ids: Vec<RangeId> = self.view.ranges.keys().copied().collect();
            ids.into_iter().for_each(|id| self.fulfil(id));
            let plan = self.decide();
            if plan.decisions.is_empty() {
                match plan.waiting.values().find_map(pause) {
                    Some(left) => self.view.now += left,
                    None => return plan,
                }
            }
        }
        panic!("the cluster never becomes calm: {:?}", plan_moves(&self.view));
    }
}

/// Returns the time that balance still waits for.
fn pause(reason: &Reason) -> Option<Duration> {
    match reason {
        Reason::WeightsMayChange(left) => Some(*left),
        _ => None,
    }
}

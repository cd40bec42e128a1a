//! The wanted leaders: spread evenly, on the most preferred healthy replica if there is a choice.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_model::{ClusterMap, NodeDescriptor, NodeId, RangeDescriptor, RangeId, ReplicaRole};
use holdfast_ring::{Placement, Ring, RingNode};

/// Leaders are moved only after the healthy nodes and the members of the range have not changed for
/// this long: a node that has just come back is still catching up, and nodes may briefly disagree.
pub(super) const SETTLED: Duration = Duration::from_secs(5);

/// The wanted leaders. A range whose members change is left alone, and counts for the others as it
/// was before.
#[derive(Debug, Default)]
pub(super) struct Targets {
    healthy: BTreeSet<NodeId>,
    nodes: Vec<RingNode>,
    /// Time at which both count as stable.
    settled_at: Duration,
    /// The entry that set the members of each range.
    memberships: BTreeMap<RangeId, (u64, u64)>,
    /// Ranges that came, went or got other members, and the time at which they count as stable.
    unsettled: BTreeMap<RangeId, Duration>,
    /// The placement that `targets` was computed from.
    placement: Placement,
    targets: BTreeMap<RangeId, NodeId>,
}

impl Targets {
    /// Returns the wanted leaders of the ranges that were stable for [`SETTLED`]; none before the
    /// healthy nodes were.
    pub(super) fn update(
        &mut self,
        map: &ClusterMap,
        healthy: BTreeSet<NodeId>,
        now: Duration,
    ) -> &BTreeMap<RangeId, NodeId> {
        let nodes = ring_nodes(map);
        if healthy != self.healthy || nodes != self.nodes {
            (self.healthy, self.nodes) = (healthy, nodes);
            self.settled_at = now + SETTLED;
            self.targets.clear();
        }
        self.note_changes(map, now);
        let has_news = self.unsettled.values().any(|settled_at| *settled_at <= now);
        if now >= self.settled_at && (has_news || self.targets.is_empty()) {
            self.unsettled.retain(|_, settled_at| *settled_at > now);
            self.compute(map);
        }
        &self.targets
    }

    fn note_changes(&mut self, map: &ClusterMap, now: Duration) {
        let ranges = map.ranges.values();
        let memberships = ranges.map(|range| (range.id, range.membership_log)).collect();
        let before = std::mem::replace(&mut self.memberships, memberships);
        for range in before.keys().chain(self.memberships.keys()) {
            if before.get(range) != self.memberships.get(range) {
                self.unsettled.insert(*range, now + SETTLED);
                self.targets.remove(range);
            }
        }
    }

    fn compute(&mut self, map: &ClusterMap) {
        let mut before = std::mem::replace(&mut self.placement, placement(map));
        for range in self.unsettled.keys() {
            self.placement.remove(range);
            self.placement.extend(before.remove_entry(range));
        }
        self.targets = holdfast_ring::leaders(&self.placement, &self.healthy);
        self.targets.retain(|range, _| !self.unsettled.contains_key(range));
    }
}

/// Returns each range's nodes with voters, most preferred first.
///
/// The founders of a range have their ids in this order. Once its members have changed, the ring
/// decides, since the id of a newcomer says only when it came.
pub(super) fn placement(map: &ClusterMap) -> Placement {
    let ring = LazyCell::new(|| Ring::new(&ring_nodes(map)));
    let of_range = |range: &RangeDescriptor| {
        let voters = range.replicas.iter().filter(|r| r.role == ReplicaRole::Voter);
        let mut voters: Vec<_> = voters.map(|r| (r.id, r.node)).collect();
        voters.sort_unstable();
        let mut nodes: Vec<NodeId> = voters.into_iter().map(|(_, node)| node).collect();
        let (_, index) = range.membership_log;
        if index > 0 {
            let all = ring.place(&[(range.id, u32::MAX)]).remove(&range.id).unwrap_or_default();
            let place = |node: &NodeId| all.iter().position(|other| other == node);
            nodes.sort_by_key(|node| place(node).unwrap_or(usize::MAX));
        }
        (range.id, nodes)
    };
    map.ranges.values().map(of_range).collect()
}

fn ring_nodes(map: &ClusterMap) -> Vec<RingNode> {
    let node = |node: &NodeDescriptor| RingNode {
        id: node.id,
        zone: node.zone.clone(),
        weight_milli: node.weight_milli,
    };
    map.nodes.values().map(node).collect()
}

#[cfg(test)]
mod tests {
    use holdfast_model::{
        ClusterId, KeyspaceId, RangeEpoch, ReplicaDescriptor, ReplicaId, Revision, Span,
    };

    use super::*;

    fn map() -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId(1), Revision(1));
        for (i, span) in Span::split_ring(8).into_iter().enumerate() {
            let replica = |n: u64| ReplicaDescriptor {
                id: ReplicaId(1000 + 3 * i as u64 + n),
                node: NodeId(1 + (i as u64 + n) % 3),
                role: ReplicaRole::Voter,
            };
            map.put_range(RangeDescriptor {
                id: RangeId(i as u64),
                keyspace: KeyspaceId(1),
                span,
                epoch: RangeEpoch(1),
                membership_log: (1, 1),
                replicas: (0..3).map(replica).collect(),
                leader: None,
            });
        }
        map
    }

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn nothing_is_wanted_until_the_nodes_have_settled() {
        let mut targets = Targets::default();
        let map = map();
        let second = Duration::from_secs(1);
        assert!(targets.update(&map, nodes(&[1, 2, 3]), second).is_empty());
        assert!(targets.update(&map, nodes(&[1, 2, 3]), 5 * second).is_empty());
        assert_eq!(targets.update(&map, nodes(&[1, 2, 3]), 6 * second).len(), 8);
        assert!(targets.update(&map, nodes(&[1, 2]), 7 * second).is_empty());
        let wanted = targets.update(&map, nodes(&[1, 2]), 20 * second);
        assert!(wanted.values().all(|node| node.0 != 3), "{wanted:?}");
    }

    #[test]
    fn wanted_leaders_are_spread_within_one() {
        let mut targets = Targets::default();
        let map = map();
        targets.update(&map, nodes(&[1, 2, 3]), Duration::ZERO);
        let wanted = targets.update(&map, nodes(&[1, 2, 3]), Duration::from_secs(60));
        let mut led = BTreeMap::new();
        for node in wanted.values() {
            *led.entry(*node).or_insert(0) += 1;
        }
        assert!(led.values().all(|n| (2..=3).contains(n)), "{led:?}");
    }

    #[test]
    fn a_range_that_moves_is_left_alone_and_the_others_are_not() {
        let mut targets = Targets::default();
        let mut map = map();
        let mut wanted = |map: &ClusterMap, second| {
            let now = Duration::from_secs(second);
            targets.update(map, nodes(&[1, 2, 3]), now).clone()
        };
        wanted(&map, 0);
        let before = wanted(&map, 60);
        let mut moved = map.ranges[&RangeId(3)].clone();
        (moved.replicas[0].id, moved.replicas[0].node) = (ReplicaId(2_000), NodeId(4));
        moved.membership_log = (1, 9);
        map.put_range(moved);
        let during = wanted(&map, 61);
        assert_eq!(during.len(), 7);
        assert!(during.iter().all(|(range, node)| before[range] == *node), "{before:?} {during:?}");
        assert_eq!(wanted(&map, 65), during);
        assert_eq!(wanted(&map, 66).len(), 8);
    }

    #[test]
    fn a_newcomer_is_preferred_where_the_ring_says_so() {
        let mut map = map();
        for id in [1, 2, 3].map(NodeId) {
            let (address, zone) = (String::new(), String::new());
            let node = NodeDescriptor {
                id,
                client_address: address.clone(),
                peer_address: address.clone(),
                http_address: address,
                zone,
                weight_milli: 1_000,
            };
            map.nodes.insert(id, node);
        }
        let wanted = Ring::new(&ring_nodes(&map)).place(&[(RangeId(0), 3)]);
        let preferred = wanted[&RangeId(0)].clone();
        let reversed: Vec<_> = preferred.iter().rev().copied().collect();
        let mut range = map.ranges[&RangeId(0)].clone();
        for (replica, node) in range.replicas.iter_mut().zip(&reversed) {
            replica.node = *node;
        }
        for (index, order) in [(0, reversed), (7, preferred)] {
            range.membership_log = (2, index);
            map.ranges.insert(range.id, range.clone());
            assert_eq!(placement(&map)[&range.id], order, "index {index}");
        }
    }
}

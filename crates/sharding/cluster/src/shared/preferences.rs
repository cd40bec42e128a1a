//! The order in which the voters of a range are preferred as its leader.

use std::cell::LazyCell;
use std::time::Duration;

use holdfast_model::{ClusterMap, NodeDescriptor, NodeId, RangeDescriptor, ReplicaRole};
use holdfast_ring::{Placement, Ring, RingNode};

/// Leaders are moved only after the healthy nodes and the members of the range have not changed for
/// this long: a node that has just come back is still catching up, and nodes may briefly disagree.
pub(crate) const SETTLED: Duration = Duration::from_secs(5);

/// Returns each range's nodes with voters, most preferred first.
///
/// The founders of a range have their ids in this order. Once its members have changed, the ring
/// decides, since the id of a newcomer says only when it came.
pub(crate) fn leader_preferences(map: &ClusterMap) -> Placement {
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

pub(crate) fn ring_nodes(map: &ClusterMap) -> Vec<RingNode> {
    let node = |node: &NodeDescriptor| RingNode {
        id: node.id,
        zone: node.zone.clone(),
        weight_milli: node.weight_milli,
    };
    map.nodes.values().map(node).collect()
}

//! Computes the desired leader of each range, from the order in which its voters are preferred.
//!
//! Every node computes the same result from the *cluster map* (the list of nodes and ranges), so
//! leader balancing needs no coordination.
//!
//! A `Placement` lists the nodes of each range (shard), the preferred leader first. The
//! `LeaderRanking` orders nodes by their faults, such as a slow or full disk, and by the operator's
//! preferences. `Records` is this node's copy of the cluster's metadata.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use holdfast_model::{ClusterMap, NodeDescriptor, NodeId, RangeDescriptor, RangeId, ReplicaRole};
use holdfast_placement::Traffic;
use holdfast_ring::{Keyspaces, Placement, Ring, RingNode, leaders, leaders_by_keyspace};

use super::ranking::LeaderRanking;
use crate::system_range::layout::Records;

/// Leaders are moved only after the healthy nodes and the members of the range have not changed for
/// this long: a node that has just come back is still catching up, and nodes may briefly disagree.
pub(crate) const STABLE_PERIOD: Duration = Duration::from_secs(5);

/// The rule by which every node computes the same wanted leaders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum LeaderRule {
    /// Equal numbers of leaders per node over all ranges. Nodes before cluster version 6 know only
    /// this rule.
    #[default]
    Totals,
    /// Equal numbers of leaders per node in each keyspace, unless the request rates (`Traffic`)
    /// would then be very uneven.
    Spread(Arc<Traffic>),
}

impl LeaderRule {
    pub(crate) fn of(records: &Records) -> Self {
        if records.allows_spreading() { Self::Spread(records.traffic()) } else { Self::Totals }
    }

    /// Returns the wanted leaders, given the [`eligible`] voters of each range.
    pub(crate) fn leaders(
        &self,
        map: &ClusterMap,
        placement: &Placement,
    ) -> BTreeMap<RangeId, NodeId> {
        let healthy: &BTreeSet<NodeId> = &placement.values().flatten().copied().collect();
        let Self::Spread(traffic) = self else { return leaders(placement, healthy) };
        let mut leaders = leaders_by_keyspace(placement, &keyspaces(map), healthy);
        // Moves leaders to nodes with markedly lower request rates.
        traffic.balance_leaders(&mut leaders, placement, healthy);
        leaders
    }
}

/// Returns the voters that should lead each range, most preferred first.
pub(crate) fn eligible(map: &ClusterMap, ranking: &LeaderRanking) -> Placement {
    let mut placement = leader_preferences(map);
    for voters in placement.values_mut() {
        let best = ranking.best(&voters.iter().copied().collect());
        voters.retain(|node| best.contains(node));
    }
    placement
}

pub(crate) fn keyspaces(map: &ClusterMap) -> Keyspaces {
    map.ranges.values().map(|range| (range.id, range.keyspace)).collect()
}

/// Returns each range's nodes with voters, most preferred first.
///
/// The initial replicas of a range have ascending ids in this order. Once its members have changed,
/// the order comes from consistent hashing of the range's ID onto the nodes (`Ring`), since the id
/// of a new replica only says when it was added.
pub(crate) fn leader_preferences(map: &ClusterMap) -> Placement {
    let ring = LazyCell::new(|| Ring::new(&ring_nodes(map)));
    let of_range = |range: &RangeDescriptor| {
        let voters = range.replicas.iter().filter(|r| r.role == ReplicaRole::Voter);
        let mut voters: Vec<_> = voters.map(|r| (r.id, r.node)).collect();
        voters.sort_unstable();
        let mut nodes: Vec<NodeId> = voters.into_iter().map(|(_, node)| node).collect();
        let (_, index) = range.membership_log;
        if index > 0 {
            // The membership is no longer the initial one.
            // Requests unlimited replicas, to get all nodes in the order in which the ring prefers
            // them.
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

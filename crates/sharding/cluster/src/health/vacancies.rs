//! The voters that ranges lack, as far as a node that has just started must wait for them.
//!
//! A node that is merely down is no reason to wait: its own probe fails. But no probe fails for a
//! node whose volume was replaced, so the node that takes its place has to.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_health::voters;
use holdfast_model::{ClusterMap, NodeId, RangeDescriptor, RangeId};
use holdfast_placement::NodeState;

use crate::moves::{possible, wanted};
use crate::system_range::convert;
use crate::system_range::layout::Records;

/// The number of voters with which a range survives the stop of one node.
const VOTERS_SAFE: usize = 3;

/// One node's view of the vacancies.
pub(super) struct Vacancies {
    own: NodeId,
    /// The other nodes at this node's peer address. One may have a higher ID, if it ran while this
    /// node's volume was not mounted.
    predecessors: BTreeSet<NodeId>,
    /// The unreachable nodes, if this one is new: it may replace one of them at another address.
    unreachable: BTreeSet<NodeId>,
    /// The number of machines that accept replicas, whether or not this node reaches them.
    takers: usize,
    /// The replication factors, by keyspace.
    wanted: BTreeMap<u64, usize>,
}

impl Vacancies {
    /// Returns the view of node `own`. A newcomer has not been ready since it joined.
    pub(super) fn new(
        map: &ClusterMap,
        records: &Records,
        own: NodeId,
        connected: &[NodeId],
        is_newcomer: bool,
    ) -> Self {
        let is_reached = |node: &NodeId| *node == own || connected.contains(node);
        let away = || map.nodes.keys().copied().filter(|node| !is_reached(node));
        let address = |node| map.nodes.get(&node).map(|one| one.peer_address.to_lowercase());
        let takes = |node: &NodeId| {
            let state = records.nodes.get(&node.0).map(|one| convert::node_state(&one.value));
            records.allows_moves() && matches!(state, Some(NodeState::Joining | NodeState::Active))
        };
        let weighted = map.nodes.values().filter(|node| node.weight_milli > 0).map(|node| node.id);
        let takers: BTreeSet<_> = weighted.filter(takes).map(address).collect();
        let may_replace = is_newcomer && takers.contains(&address(own));
        Self {
            own,
            predecessors: away().filter(|n| address(*n) == address(own)).collect(),
            unreachable: away().filter(|_| may_replace).collect(),
            takers: takers.len(),
            wanted: wanted(records),
        }
    }

    /// Describes a voter of `range` on a node that this one replaces.
    pub(super) fn lost(&self, range: &RangeDescriptor) -> Option<String> {
        let NodeId(node) = voters(range).find(|node| {
            self.predecessors.contains(node)
                || self.unreachable.contains(node) && !self.votes_in(range)
        })?;
        Some(format!("range {} has not replaced its replica on node {node} yet", range.id.0))
    }

    /// Describes the voters that `range` can gain and needs to survive a stop, unless it has one on
    /// this node.
    pub(super) fn missing(&self, range: &RangeDescriptor) -> Option<String> {
        let wanted = match range.id {
            RangeId(0) => VOTERS_SAFE,
            _ => VOTERS_SAFE.min(*self.wanted.get(&range.keyspace.0)?),
        };
        let present = voters(range).count();
        let due = possible(present, wanted, self.takers);
        (present < due && !self.votes_in(range))
            .then(|| format!("range {} has {present} of {due} voters", range.id.0))
    }

    fn votes_in(&self, range: &RangeDescriptor) -> bool {
        voters(range).any(|node| node == self.own)
    }
}

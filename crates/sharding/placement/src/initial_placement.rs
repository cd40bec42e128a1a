//! Chooses the initial nodes of new ranges (shards), such that no balancing is needed afterwards.
//!
//! `NodeLoads` has the load of every node, and `KeyspaceSpread` counts the new replicas on each, to
//! distribute them evenly. A node `stays` if it is active and not leaving.

use std::collections::BTreeMap;

use holdfast_model::{NodeId, RangeId};

use crate::choice::{any_node, candidates, least_loaded};
use crate::loads::NodeLoads;
use crate::spread::KeyspaceSpread;
use crate::vote::majority;
use crate::{ClusterView, Node, Range};

/// Returns the nodes of the first voters of new, empty ranges, each given with its number of
/// replicas.
///
/// An unreachable node gets replicas if the range has a quorum without it. A node that is full,
/// counts as lost, or has taken over the address of a member that is not removed yet gets replicas
/// only if the others are too few.
///
/// The new ranges are spread evenly among themselves. The existing load of the nodes only breaks
/// ties.
///
/// If only two nodes can hold a replica, a range begins with two voters, so that acknowledged data
/// is on two disks. It is unavailable while either node is down.
///
/// A range without any node is left out.
pub fn initial_nodes(
    view: &ClusterView,
    ranges: &[(RangeId, usize)],
) -> BTreeMap<RangeId, Vec<NodeId>> {
    // Three sets of candidates: `preferred` nodes, `all` that stay, and the `reachable` ones.
    let mut preferred = NodeLoads::new(view);
    // A node's *predecessor* is a member whose address it has taken, and that is not removed yet.
    preferred.nodes.iter_mut().for_each(|load| load.takes_replicas &= load.has_no_predecessor());
    let only = |takes: fn(&Node) -> bool| {
        let mut loads = preferred.clone();
        for load in &mut loads.nodes {
            load.takes_replicas = view.nodes.get(&load.id).is_some_and(takes);
        }
        loads
    };
    let mut reachable = only(|node| node.stays() && node.is_replicating());
    let mut all = only(Node::stays);
    // As a last resort, a full disk does not exclude a node.
    all.nodes.iter_mut().for_each(|load| load.free_bytes = u64::MAX);
    let recipients = all.nodes.iter().filter(|load| load.takes_replicas).count();
    let replicas = ranges.iter().map(|(_, wanted)| recipients.min(*wanted)).sum();
    let mut spread = KeyspaceSpread::new(view.nodes.len(), replicas, 0.0);
    let mut initial_nodes = BTreeMap::new();
    for (id, wanted) in ranges {
        let mut nodes = Vec::new();
        fill(&mut nodes, &preferred, &spread, *id, *wanted);
        fill(&mut nodes, &all, &spread, *id, *wanted);
        let is_reachable =
            |node: &&NodeId| preferred.get(**node).is_some_and(|load| load.is_replicating);
        if nodes.iter().filter(is_reachable).count() < majority(nodes.len()) {
            nodes.clear();
            fill(&mut nodes, &reachable, &spread, *id, *wanted);
        }
        for loads in [&mut preferred, &mut reachable, &mut all] {
            nodes.iter().for_each(|node| loads.add(*node, &Range::default()));
        }
        nodes
            .iter()
            .filter_map(|node| preferred.get(*node))
            .for_each(|load| spread.account(load, 1.0));
        if !nodes.is_empty() {
            initial_nodes.insert(*id, nodes);
        }
    }
    initial_nodes
}

/// Adds nodes for a new range until there are `wanted` or no more, the reachable ones first.
fn fill(
    nodes: &mut Vec<NodeId>,
    loads: &NodeLoads,
    spread: &KeyspaceSpread,
    id: RangeId,
    wanted: usize,
) {
    let empty = Range::default();
    while nodes.len() < wanted {
        let mut found = candidates(loads, &empty, nodes, any_node).unwrap_or_default();
        let is_any_reachable = found.iter().any(|load| load.is_replicating);
        found.retain(|load| load.is_replicating || !is_any_reachable);
        // Keep the nodes with priority: those in the zones that lack the most replicas come first.
        spread.keep_highest_priority(&mut found);
        let Some(node) = least_loaded(loads, id, &empty, found.into_iter()) else { return };
        nodes.push(node);
    }
}

//! The first nodes of new ranges, chosen so that balance has nothing to do.

use std::collections::BTreeMap;

use holdfast_model::{NodeId, RangeId};

use crate::choice::{any_node, candidates, least_loaded};
use crate::loads::Loads;
use crate::spread::Spread;
use crate::vote::majority;
use crate::{ClusterView, Node, Range};

/// Returns the nodes of the first voters of new, empty ranges, each given with its number of
/// replicas. A silent node gets replicas if the range can begin without it, and one that is full,
/// counts as lost or is a successor only if the others are too few.
///
/// The ranges are spread over the nodes as one keyspace. Other load decides among equal nodes.
///
/// If only two nodes can hold a replica, a range begins with two voters: acknowledged data is on
/// two disks. It stands still while either node is away.
///
/// A range without any node is left out.
pub fn homes(view: &ClusterView, ranges: &[(RangeId, usize)]) -> BTreeMap<RangeId, Vec<NodeId>> {
    let mut usual = Loads::new(view);
    usual.nodes.iter_mut().for_each(|load| load.takes_replicas &= load.is_settled());
    let only = |takes: fn(&Node) -> bool| {
        let mut loads = usual.clone();
        for load in &mut loads.nodes {
            load.takes_replicas = view.nodes.get(&load.id).is_some_and(takes);
        }
        loads
    };
    let mut answering = only(|node| node.stays() && node.syncs());
    let mut all = only(Node::stays);
    all.nodes.iter_mut().for_each(|load| load.room = u64::MAX);
    let takers = all.nodes.iter().filter(|load| load.takes_replicas).count();
    let replicas = ranges.iter().map(|(_, wanted)| takers.min(*wanted)).sum();
    let mut spread = Spread::new(view.nodes.len(), replicas, 0.0);
    let mut homes = BTreeMap::new();
    for (id, wanted) in ranges {
        let mut nodes = Vec::new();
        fill(&mut nodes, &usual, &spread, *id, *wanted);
        fill(&mut nodes, &all, &spread, *id, *wanted);
        let answers = |node: &&NodeId| usual.get(**node).is_some_and(|load| load.syncs);
        if nodes.iter().filter(answers).count() < majority(nodes.len()) {
            nodes.clear();
            fill(&mut nodes, &answering, &spread, *id, *wanted);
        }
        for loads in [&mut usual, &mut answering, &mut all] {
            nodes.iter().for_each(|node| loads.add(*node, &Range::default()));
        }
        nodes.iter().filter_map(|node| usual.get(*node)).for_each(|load| spread.carry(load, 1.0));
        if !nodes.is_empty() {
            homes.insert(*id, nodes);
        }
    }
    homes
}

/// Adds nodes for a new range until there are `wanted` or no more, those that answer first.
fn fill(nodes: &mut Vec<NodeId>, loads: &Loads, spread: &Spread, id: RangeId, wanted: usize) {
    let empty = Range::default();
    while nodes.len() < wanted {
        let mut found = candidates(loads, &empty, nodes, any_node).unwrap_or_default();
        let is_any_answering = found.iter().any(|load| load.syncs);
        found.retain(|load| load.syncs || !is_any_answering);
        spread.keep_first(&mut found);
        let Some(node) = least_loaded(loads, id, &empty, found.into_iter()) else { return };
        nodes.push(node);
    }
}

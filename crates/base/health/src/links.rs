//! Describes network partitions: which running nodes cannot reach each other.

use std::collections::BTreeMap;

use holdfast_model::NodeId;

use crate::assessment::{NodeHealth, Presence};
use crate::words;

/// Returns a sentence for each group of nodes that cannot reach the same other nodes. Nodes that
/// are down are left out, because no node reaches them.
pub(crate) fn describe(nodes: &BTreeMap<NodeId, NodeHealth>) -> Vec<String> {
    let is_up = |id: &&NodeId| nodes.get(id).is_some_and(|node| node.presence != Presence::Down);
    let mut groups: BTreeMap<Vec<u64>, Vec<u64>> = BTreeMap::new();
    for (id, node) in nodes {
        let targets: Vec<u64> = node.unreachable.iter().filter(is_up).map(|node| node.0).collect();
        if !targets.is_empty() {
            groups.entry(targets).or_default().push(id.0);
        }
    }
    let sentence = |(targets, sources): (&Vec<u64>, &Vec<u64>)| {
        let (from, to) = (words::nodes(sources), words::nodes(targets));
        if groups.get(sources) != Some(targets) {
            return Some(format!("{from} cannot reach {to}"));
        }
        (sources < targets).then(|| format!("{from} and {to} cannot reach each other"))
    };
    groups.iter().filter_map(sentence).collect()
}

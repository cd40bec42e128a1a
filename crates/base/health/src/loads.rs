//! The load of each keyspace on the cluster, computed from two samples of each node's counters.
//!
//! CPU time is summed over the nodes. Memory and disk space run out on each node separately, so the
//! other figures are those of the node where they are highest.

use std::collections::BTreeMap;

use holdfast_model::NodeId;
use holdfast_wire::v1::{KeyspaceUsage, NodeUsage};
use serde::Serialize;

/// The loads of the keyspaces. The field names of this and of [`Load`] appear in JSON documents.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Loads {
    /// By name; the empty name has the work of no keyspace. An unused keyspace may be absent.
    pub keyspaces: BTreeMap<String, Load>,
    /// The nodes that are not included.
    pub missing_nodes: Vec<u64>,
}

/// The resources that one keyspace uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Load {
    /// CPU time per second, in thousandths of a core.
    pub cpu_millicores: u64,
    /// The memory that its requests, responses and events hold.
    pub memory_bytes: u64,
    /// The data and history that its replicas retain.
    pub retained_bytes: u64,
    /// The share of the time in which some of its work waited for CPU time.
    pub cpu_wait_percent: u64,
    /// The same for memory.
    pub memory_wait_percent: u64,
    /// The same for its rate limit.
    pub rate_wait_percent: u64,
}

impl Loads {
    /// Combines an earlier and a later sample of each node. A node is missing if it has no samples,
    /// or its clock has not advanced between them.
    pub fn of<'a>(nodes: impl IntoIterator<Item = (NodeId, Option<[&'a NodeUsage; 2]>)>) -> Self {
        let mut loads = Self::default();
        for (node, samples) in nodes {
            match samples {
                Some([first, last]) if first.monotonic_us < last.monotonic_us => {
                    loads.add_node(first, last);
                }
                _ => loads.missing_nodes.push(node.0),
            }
        }
        loads
    }

    fn add_node(&mut self, first: &NodeUsage, last: &NodeUsage) {
        let interval_us = last.monotonic_us - first.monotonic_us;
        let earlier: BTreeMap<_, _> =
            first.keyspaces.iter().map(|usage| (&usage.keyspace, usage)).collect();
        for now in &last.keyspaces {
            let rate = |counter: fn(&KeyspaceUsage) -> u64, scale: u64| {
                let before = earlier.get(&now.keyspace).map_or(0, |before| counter(before));
                // A counter that has fallen has restarted at 0, with its node or its keyspace.
                let growth_us = counter(now).checked_sub(before).unwrap_or(counter(now));
                growth_us.saturating_mul(scale).saturating_add(interval_us / 2) / interval_us
            };
            let percent = |counter| rate(counter, 100).min(100);
            let load = self.keyspaces.entry(now.keyspace.clone()).or_default();
            *load = Load {
                cpu_millicores: load.cpu_millicores.saturating_add(rate(|it| it.cpu_us, 1_000)),
                memory_bytes: load.memory_bytes.max(now.memory_bytes),
                retained_bytes: load.retained_bytes.max(now.retained_bytes),
                cpu_wait_percent: load.cpu_wait_percent.max(percent(|it| it.cpu_wait_us)),
                memory_wait_percent: load.memory_wait_percent.max(percent(|it| it.memory_wait_us)),
                rate_wait_percent: load.rate_wait_percent.max(percent(|it| it.rate_wait_us)),
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a sample of the keyspace `blue`, whose figures are multiples of `base`.
    fn sample(second: u64, base: u64) -> NodeUsage {
        let usage = KeyspaceUsage {
            keyspace: "blue".into(),
            cpu_us: base * 100_000,
            memory_bytes: base,
            retained_bytes: base * 2,
            cpu_wait_us: base * 10_000,
            memory_wait_us: base * 20_000,
            rate_wait_us: base * 30_000,
        };
        NodeUsage { monotonic_us: second * 1_000_000, keyspaces: vec![usage] }
    }

    fn loads(nodes: &[Option<[NodeUsage; 2]>]) -> Loads {
        let samples = nodes.iter().map(|node| node.as_ref().map(|samples| samples.each_ref()));
        Loads::of((1..).map(NodeId).zip(samples))
    }

    #[test]
    fn cpu_time_is_summed_and_other_figures_are_the_highest() {
        let nodes = [[sample(10, 100), sample(12, 120)], [sample(70, 500), sample(71, 504)]];
        let expected = Load {
            cpu_millicores: 1_400,
            memory_bytes: 504,
            retained_bytes: 1_008,
            cpu_wait_percent: 10,
            memory_wait_percent: 20,
            rate_wait_percent: 30,
        };
        assert_eq!(loads(&nodes.map(Some)).keyspaces["blue"], expected);
    }

    #[test]
    fn new_and_restarted_counters_count_from_zero() {
        let unused = NodeUsage { keyspaces: Vec::new(), ..sample(1, 0) };
        let nodes = [[unused, sample(2, 3)], [sample(1, 900), sample(2, 2)]];
        assert_eq!(loads(&nodes.map(Some)).keyspaces["blue"].cpu_millicores, 500);
    }

    #[test]
    fn node_without_an_interval_is_missing() {
        let nodes = [None, Some([sample(5, 1), sample(5, 1)]), Some([sample(9, 1), sample(2, 7)])];
        assert_eq!(loads(&nodes), Loads { missing_nodes: vec![1, 2, 3], ..Loads::default() });
    }
}

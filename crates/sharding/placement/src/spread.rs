//! Measures how evenly the replicas of one keyspace are spread over the nodes.
//!
//! Hashing gives the ranges (shards) of a keyspace similar loads, while two keyspaces can differ by
//! any factor. Equal numbers of replicas therefore mean little unless each keyspace is spread by
//! itself.
//!
//! A node's *share* is its fair number of the keyspace's replicas. With a share of 10, it may have
//! 8 to 12. Each replica that it has or lacks beyond that counts as *misplaced*.
//!
//! A `NodeLoad` describes one node. Its `share` field is the fraction of the total load that the
//! node should have, and it is *ready* if it can receive a snapshot now. A move takes a replica
//! from a *donor* to a *recipient*.

use std::collections::BTreeMap;

use crate::loads::NodeLoad;

/// The fraction of its share by which a node may deviate, rounded to whole replicas.
const TOLERANCE: f64 = 0.2;

/// The replicas of one keyspace.
#[derive(Clone, Debug)]
pub(crate) struct KeyspaceSpread {
    /// Their number on each node, by [`NodeLoad::index`].
    held: Vec<f64>,
    total: f64,
    /// The bytes of the average range.
    pub range_bytes: f64,
}

impl KeyspaceSpread {
    /// Returns a keyspace of `replicas` replicas, none of which is on any of the `nodes` yet.
    pub fn new(nodes: usize, replicas: usize, range_bytes: f64) -> Self {
        Self { held: vec![0.0; nodes], total: replicas as f64, range_bytes }
    }

    /// Records that a node gets (`sign` 1) or loses (−1) a replica.
    pub fn account(&mut self, node: &NodeLoad, sign: f64) {
        self.held[node.index] += sign;
    }

    /// Returns the pairs of a donor above its share and a ready recipient below its own, between
    /// which a move leaves fewer replicas misplaced. The most uneven come first. `nodes` begin with
    /// the emptiest.
    pub fn uneven_pairs<'a>(&self, nodes: &[&'a NodeLoad]) -> Vec<(&'a NodeLoad, &'a NodeLoad)> {
        let fullness = |node: &NodeLoad| self.held[node.index] / self.share(node);
        let mut nodes: Vec<_> = nodes.iter().map(|node| (fullness(node), *node)).collect();
        nodes.sort_by(|a, b| a.0.total_cmp(&b.0));
        let donors = nodes.iter().rev().take_while(|(fullness, _)| *fullness > 1.0);
        let donors: Vec<_> = donors.map(|(_, node)| (self.change(node, -1.0), *node)).collect();
        let mut pairs = Vec::new();
        for (_, recipient) in
            nodes.iter().filter(|(fullness, node)| *fullness < 1.0 && node.is_ready())
        {
            let taken = self.change(recipient, 1.0);
            let helpful = donors.iter().filter(|(given, _)| given + taken < 0.0);
            pairs.extend(helpful.map(|(_, donor)| (*donor, *recipient)));
        }
        pairs
    }

    /// Returns how the number of misplaced replicas changes if a node gets (`sign` 1) or loses (−1)
    /// one. These are the replicas that it has or lacks beyond the [`TOLERANCE`].
    pub fn change(&self, node: &NodeLoad, sign: f64) -> f64 {
        let share = self.share(node);
        let least = (share * (1.0 - TOLERANCE)).round().min(share.floor());
        let most = (share * (1.0 + TOLERANCE)).round().max(share.ceil());
        let misplaced = |held: f64| (held - held.clamp(least, most)).abs();
        let held = self.held[node.index];
        misplaced(held + sign) - misplaced(held)
    }

    /// Keeps those of `nodes` that have priority for the next replica of a new keyspace. The zones
    /// that lack the most come first, since each range can give them only one replica.
    pub fn keep_highest_priority(&self, nodes: &mut Vec<&NodeLoad>) {
        let mut lacking: BTreeMap<usize, f64> = BTreeMap::new();
        for node in &*nodes {
            let lack = self.share(node).floor() - self.held[node.index];
            *lacking.entry(node.zone).or_default() += lack.max(0.0);
        }
        let most = lacking.values().copied().fold(0.0, f64::max);
        nodes.retain(|node| lacking[&node.zone] >= most);
        let first = nodes.iter().map(|node| self.rank(node)).fold(f64::INFINITY, f64::min);
        nodes.retain(|node| self.rank(node) <= first);
    }

    /// Returns the priority of a node, the lowest first. It is 0 for all nodes whose share the
    /// replica would round up, so that their other load can decide.
    fn rank(&self, node: &NodeLoad) -> f64 {
        let share = self.share(node);
        let held = self.held[node.index];
        ((held - share.floor()).min(0.0) + (held + 1.0 - share.ceil()).max(0.0)) / share
    }

    /// Returns a positive share, rounded to thousandths so that a whole number is exactly one.
    fn share(&self, node: &NodeLoad) -> f64 {
        (self.total * node.share * 1_000.0).round().max(1.0) / 1_000.0
    }
}

//! Judges the availability of ranges (shards) as one node sees it, from its own connections and
//! from what its peers report about theirs. A range is available if a leader reaches a majority of
//! voters that can append to their logs.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::NodeId;
use holdfast_wire::v1::Availability;

use crate::words::count;

/// The connections and disks of all nodes, as far as one node knows them.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The node whose view this is.
    pub own: NodeId,
    /// The nodes that each node cannot reach. A node without an entry is assumed to reach all.
    pub unreachable: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// The nodes that cannot append to their logs.
    pub stalled: BTreeSet<NodeId>,
}

impl View {
    /// Whether this node can reach `node`.
    pub fn reaches(&self, node: NodeId) -> bool {
        self.links(self.own, node)
    }

    /// Whether `from` can reach `to`.
    pub(crate) fn links(&self, from: NodeId, to: NodeId) -> bool {
        self.unreachable.get(&from).is_none_or(|unreachable| !unreachable.contains(&to))
    }

    /// Judges a range that `leader` leads. It has two sets of `voters` while its members change,
    /// and then needs a majority of each.
    pub fn led_by(&self, leader: NodeId, voters: &[BTreeSet<NodeId>]) -> Availability {
        self.judge(voters, &|node| self.links(leader, node))
    }

    /// Judges a range that has no running voter on this node, even if `voters` lists one. Each
    /// other voter that this node reaches is assumed to lead in turn, and the best result counts.
    pub fn elsewhere(&self, voters: BTreeSet<NodeId>) -> Availability {
        let sets = [voters];
        let is_linked = |from, to| to != self.own && self.links(from, to);
        let candidates = sets.iter().flatten().filter(|node| is_linked(self.own, **node));
        let judged = candidates.map(|leader| self.judge(&sets, &|node| is_linked(*leader, node)));
        // The variants are ordered from the best to the worst.
        judged.min().unwrap_or(Availability::NoQuorum)
    }

    fn judge(&self, voters: &[BTreeSet<NodeId>], follows: &dyn Fn(NodeId) -> bool) -> Availability {
        let is_majority = |counts: &dyn Fn(NodeId) -> bool| {
            voters
                .iter()
                .all(|set| 2 * set.iter().filter(|node| counts(**node)).count() > set.len())
        };
        if !is_majority(follows) {
            Availability::NoQuorum
        } else if !is_majority(&|node| follows(node) && !self.stalled.contains(&node)) {
            Availability::Stalled
        } else {
            Availability::Writable
        }
    }

    /// Returns why clients should avoid this node, which can serve `served` of all `ranges` in a
    /// cluster of `nodes`.
    ///
    /// A node in contact with at least half the nodes is useful as long as it serves any range:
    /// no other node would do better, and a load balancer must not lose them all. A node in a
    /// minority has to assume that the others serve what it cannot.
    pub fn isolation(&self, nodes: &[NodeId], served: usize, ranges: usize) -> Option<String> {
        let reached = nodes.iter().filter(|node| self.reaches(**node)).count();
        let is_useful = match 2 * reached >= nodes.len() {
            true => served > 0,
            false => 2 * served > ranges,
        };
        (ranges > 0 && !is_useful).then(|| {
            format!(
                "this node is in contact with {reached} of {}, and can serve {served} of {}",
                count(nodes.len(), "node"),
                count(ranges, "range")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// Returns the view of node 1, whose zone of nodes 1 and 2 is cut off from nodes 3, 4 and 5.
    fn cut_off() -> View {
        let unreachable = [1, 2].map(|node| (NodeId(node), set(&[3, 4, 5]))).into();
        View { own: NodeId(1), unreachable, stalled: BTreeSet::new() }
    }

    #[test]
    fn a_leader_needs_a_majority_of_each_set_of_voters() {
        let judged = |voters: &[BTreeSet<NodeId>]| cut_off().led_by(NodeId(2), voters);
        assert_eq!(judged(&[set(&[1, 2, 3])]), Availability::Writable);
        assert_eq!(judged(&[set(&[1, 2, 3, 4])]), Availability::NoQuorum);
        assert_eq!(judged(&[set(&[1, 2, 3]), set(&[2, 3, 4])]), Availability::NoQuorum);
    }

    #[test]
    fn a_voter_that_cannot_append_does_not_count() {
        let view = View { stalled: set(&[1]), ..cut_off() };
        assert_eq!(view.led_by(NodeId(2), &[set(&[1, 2, 3])]), Availability::Stalled);
        let view = View { unreachable: BTreeMap::new(), ..view };
        assert_eq!(view.led_by(NodeId(2), &[set(&[1, 2, 3])]), Availability::Writable);
    }

    #[test]
    fn a_range_elsewhere_needs_a_reachable_voter_with_a_majority() {
        assert_eq!(cut_off().elsewhere(set(&[2])), Availability::Writable);
        assert_eq!(cut_off().elsewhere(set(&[1])), Availability::NoQuorum, "it is not running");
        assert_eq!(cut_off().elsewhere(set(&[1, 2, 3])), Availability::NoQuorum);
        assert_eq!(cut_off().elsewhere(set(&[2, 3, 4])), Availability::NoQuorum);
        assert_eq!(cut_off().elsewhere(set(&[3, 4, 5])), Availability::NoQuorum);
    }

    #[test]
    fn a_node_in_a_minority_is_isolated_unless_it_serves_most_ranges() {
        let nodes: Vec<NodeId> = (1..=5).map(NodeId).collect();
        let expected = "this node is in contact with 2 of 5 nodes, and can serve 1 of 12 ranges";
        assert_eq!(cut_off().isolation(&nodes, 1, 12).as_deref(), Some(expected));
        assert_eq!(cut_off().isolation(&nodes, 7, 12), None);
        let survivor = View { unreachable: [(NodeId(1), set(&[4, 5]))].into(), ..cut_off() };
        assert_eq!(survivor.isolation(&nodes, 1, 12), None);
        assert!(survivor.isolation(&nodes, 0, 12).is_some());
    }

    #[test]
    fn half_of_the_nodes_are_useful_while_they_serve_any_range() {
        let nodes: Vec<NodeId> = (1..=4).map(NodeId).collect();
        assert_eq!(cut_off().isolation(&nodes, 1, 12), None);
    }
}

//! Finds the nodes that are poorly connected, so that others lead their ranges.
//!
//! A leader sends its heartbeats over connections that it opens, and receives forwarded requests
//! over connections that the other nodes open. If only the first kind works, Raft sees no reason to
//! elect another leader, and no other node can serve the range.
//!
//! So every node reports which nodes it cannot reach. A link is broken if either end cannot reach
//! the other, and a node is poorly connected if more of its links are broken than those of some
//! other node. Of three nodes, that gives:
//!
//! | fault | broken links of A, B, C | poorly connected |
//! |---|---|---|
//! | B and C cannot reach A, or A cannot reach them | 2, 1, 1 | A |
//! | A cannot reach B | 1, 1, 0 | A and B |
//! | A is down | 2, 1, 1 | neither B nor C |
//!
//! Nodes notice at different times that another one has failed or is back. Therefore a link counts
//! against a node only after [`BROKEN_MIN`], and for the node that it is compared with from the
//! first moment until [`REMEMBERED`] after its repair.
//!
//! A node of an older version reports no links, and is assumed to reach the same nodes as this one.
//! A leader that only such nodes cannot reach keeps its leaderships.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_env::defect;
use holdfast_model::NodeId;

use super::delays::Delays;
use super::fitness::NodeFitness;
use crate::deps::Reachability;

/// Time for which a link must be broken to count against its ends.
const BROKEN_MIN: Duration = Duration::from_millis(1_500);
/// Time for which a repaired link still keeps its ends from counting as better connected.
const REMEMBERED: Duration = Duration::from_secs(5);
/// A lossy link is often interrupted and recovers. Its grace period, before [`BROKEN_MIN`] begins,
/// is this many times its jitter.
const GRACE_PER_JITTER: u32 = 25;
/// The longest such grace period.
const GRACE_MAX: Duration = Duration::from_secs(10);

/// The two ends of a link, the lower id first.
type Link = [NodeId; 2];

/// The links between nodes, as far as this node knows them.
#[derive(Debug, Default)]
pub(super) struct Links {
    /// The recently broken links, with the first and the last time at which that was seen.
    broken: BTreeMap<Link, (Duration, Duration)>,
    /// The time of the last update.
    now: Duration,
    /// The poorly connected ones of this node and those that it reaches.
    poor: BTreeSet<NodeId>,
}

impl Links {
    /// Updates the links from what node `own` sees at `now`.
    pub(super) fn update(
        &mut self,
        own: NodeId,
        reach: &Reachability,
        delays: &Delays,
        now: Duration,
    ) {
        let before = std::mem::replace(&mut self.now, now);
        for link in broken_links(own, reach) {
            let continued = self.broken.get(&link).filter(|(_, last)| *last == before);
            let grace = (delays.jitter(link) * GRACE_PER_JITTER).min(GRACE_MAX);
            let first = continued.map_or(now + grace, |(first, _)| *first);
            self.broken.insert(link, (first, now));
        }
        self.broken.retain(|_, (_, last)| now.saturating_sub(*last) < REMEMBERED);
        let nodes = || reach.reported.keys().copied().chain([own]);
        let recent = |node| self.broken.keys().filter(|link| link.contains(&node)).count();
        let fewest = nodes().map(recent).min().unwrap_or_default();
        self.poor = nodes().filter(|node| self.cut_from(*node).count() > fewest).collect();
    }

    /// Returns the nodes whose link to `node` is broken, and has been for [`BROKEN_MIN`].
    fn cut_from(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        let lasts = |(first, last): &(Duration, Duration)| {
            *last == self.now && last.saturating_sub(*first) >= BROKEN_MIN
        };
        let lasting = self.broken.iter().filter(move |(_, seen)| lasts(seen));
        let own = lasting.map(|(link, _)| *link).filter(move |link| link.contains(&node));
        own.flatten().filter(move |end| *end != node)
    }
}

/// Returns the links that node `own` knows to be broken. A node that reports nothing is assumed to
/// reach the same nodes as `own`: otherwise it would seem better connected whenever a node is down.
fn broken_links(own: NodeId, reach: &Reachability) -> BTreeSet<Link> {
    let is_known = |node: &NodeId| {
        *node == own || reach.unreachable.contains(node) || reach.reported.contains_key(node)
    };
    let others = reach.reported.iter();
    let others = others.map(|(node, of)| (*node, of.as_ref().unwrap_or(&reach.unreachable)));
    let mut links = BTreeSet::new();
    for (from, unreachable) in others.chain([(own, &reach.unreachable)]) {
        let ends = unreachable.iter().copied().filter(is_known);
        links.extend(ends.map(|to| [from.min(to), from.max(to)]));
    }
    links
}

impl NodeFitness {
    /// Whether `node` has lost more links than another node that could lead its ranges.
    pub(crate) fn is_poorly_connected(&self, node: NodeId) -> bool {
        // `defect!` is a seeded bug that only tests enable: poor connections are ignored.
        self.links.lock().poor.contains(&node) && !defect!(UNREACHABLE_LEADER_STAYS)
    }

    /// Describes the broken links of this node if it is poorly connected.
    pub(crate) fn poor_connection(&self) -> Option<String> {
        let node = self.own.id();
        if !self.is_poorly_connected(node) {
            return None;
        }
        let others: Vec<NodeId> = self.links.lock().cut_from(node).collect();
        let describe = |other: &NodeId| match self.deps.transport.is_connected(*other) {
            true => format!("node {} cannot connect to this node", other.0),
            false => format!("this node cannot connect to node {}", other.0),
        };
        let links: Vec<String> = others.iter().map(describe).collect();
        Some(format!(
            "{}: check the network and the firewall rules for the peer port",
            links.join(", ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(250);

    /// One node's view of a cluster.
    struct Observer {
        own: u64,
        nodes: u64,
        /// A node of an earlier release; 0 = none.
        earlier: u64,
        links: Links,
    }

    impl Observer {
        fn new(own: u64, nodes: u64) -> Self {
            Self { own, nodes, earlier: 0, links: Links::default() }
        }

        /// Lets `ms` pass while the first node of each pair cannot reach the second. Returns the
        /// nodes that counted as poorly connected at any time.
        fn during(&mut self, ms: u128, blocked: &[(u64, u64)]) -> Vec<u64> {
            let of = |node: u64| -> BTreeSet<NodeId> {
                let own = blocked.iter().filter(|(from, _)| *from == node);
                own.map(|(_, to)| NodeId(*to)).collect()
            };
            let unreachable = of(self.own);
            let reached = (1..=self.nodes)
                .filter(|node| *node != self.own && !unreachable.contains(&NodeId(*node)));
            let reported = reached.map(|n| (NodeId(n), (n != self.earlier).then(|| of(n))));
            let reach = Reachability { reported: reported.collect(), unreachable };
            let (mut poor, delays) = (BTreeSet::new(), Delays::new(Duration::ZERO));
            for _ in 0..ms / STEP.as_millis() {
                self.links.update(NodeId(self.own), &reach, &delays, self.links.now + STEP);
                poor.extend(self.links.poor.iter().map(|node| node.0));
            }
            poor.into_iter().collect()
        }
    }

    fn views(blocked: &[(u64, u64)]) -> [Vec<u64>; 3] {
        [1, 2, 3].map(|own| Observer::new(own, 3).during(3_000, blocked))
    }

    #[test]
    fn only_the_node_with_the_fault_is_poorly_connected_in_either_direction() {
        assert_eq!(views(&[(2, 1), (3, 1)]), [vec![1], vec![], vec![]]);
        assert_eq!(views(&[(1, 2), (1, 3)]), [vec![], vec![1], vec![1]]);
    }

    #[test]
    fn both_ends_of_a_single_broken_link_are_poorly_connected() {
        assert_eq!(views(&[(1, 2)]), [vec![1], vec![1, 2], vec![1, 2]]);
        assert_eq!(views(&[(1, 2), (2, 1)]), [vec![1], vec![2], vec![1, 2]]);
    }

    #[test]
    fn a_node_that_fails_and_returns_makes_no_other_poorly_connected() {
        let mut node = Observer::new(1, 3);
        assert!(node.during(1_000, &[(1, 3)]).is_empty(), "node 2 has not noticed yet");
        assert!(node.during(60_000, &[(1, 3), (2, 3)]).is_empty());
        assert!(node.during(3_000, &[(1, 3)]).is_empty(), "node 2 has reconnected first");
        assert!(node.during(60_000, &[]).is_empty());
        assert!(node.links.broken.is_empty());
    }

    #[test]
    fn short_interruptions_do_not_add_up() {
        let mut node = Observer::new(1, 3);
        for _ in 0..20 {
            assert!(node.during(1_000, &[(2, 1), (3, 1)]).is_empty());
            assert!(node.during(250, &[]).is_empty());
        }
    }

    #[test]
    fn a_node_of_an_earlier_release_is_not_better_connected_because_it_reports_nothing() {
        let mut node = Observer { earlier: 2, ..Observer::new(1, 3) };
        assert!(node.during(60_000, &[(1, 3), (2, 3)]).is_empty());
    }

    #[test]
    fn a_node_that_is_down_does_not_hide_a_fault_of_another() {
        let down = [(1, 5), (2, 5), (3, 5), (4, 5)];
        let blocked = [&down[..], &[(2, 1), (3, 1), (4, 1)]].concat();
        assert_eq!(Observer::new(1, 5).during(3_000, &blocked), [1]);
    }
}

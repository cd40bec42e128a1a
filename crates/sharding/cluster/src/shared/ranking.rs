//! Ranks the voters of a range as candidates for its leadership.
//!
//! An [`Obstacle`] is one reason to prefer another leader. Nodes are compared by their worst
//! obstacle, then by the next one, and so on. The voters with the least [`ObstacleSet`] should
//! lead.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::NodeId;

use super::delays::Delays;

/// A reason to prefer another leader, the mildest first.
///
/// The faults are ordered by what a node can still do. A disk that is almost full still writes
/// everything. A node that cannot flush does so until its write-ahead log is full. A poorly
/// connected node serves some clients. A full disk writes only deletions, and one that hangs writes
/// nothing. The first three variants are the operator's choices, and yield to all faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Obstacle {
    /// It is not in the zone that the operator prefers for leaders.
    OutsideZone,
    /// The operator has asked to keep leaders off it.
    Avoided,
    /// Its replicas are being moved to other nodes.
    Draining,
    LowSpace,
    /// By its sync and round-trip times, it would commit much more slowly than another node.
    Slow,
    FailingFlushes,
    PoorConnection,
    FullDisk,
    HungDisk,
}

impl Obstacle {
    /// Whether it is a fault of the node, and not a preference of the operator.
    pub(crate) fn is_fault(self) -> bool {
        self >= Self::LowSpace
    }

    /// Returns the predicate of a sentence about the node.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::OutsideZone => "is outside the preferred zone",
            Self::Avoided => "is avoided by the leader preferences",
            Self::Draining => "is being drained",
            Self::LowSpace | Self::FullDisk => "is low on disk space",
            Self::Slow => "would commit much more slowly than another node",
            Self::FailingFlushes => "cannot flush to its disk; see its log",
            Self::PoorConnection => "has lost its connection to other nodes",
            Self::HungDisk => "has a disk that is not responding",
        }
    }
}

/// The obstacles of a node, the worst first. Less is better.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ObstacleSet(Vec<Obstacle>);

impl ObstacleSet {
    pub(super) fn with(mut self, obstacle: Obstacle, applies: bool) -> Self {
        if applies {
            self.0.insert(self.0.partition_point(|other| *other > obstacle), obstacle);
        }
        self
    }

    pub(crate) fn has(&self, obstacle: Obstacle) -> bool {
        self.0.contains(&obstacle)
    }

    /// Returns the obstacle that makes this set worse than `other`; `None` if it is not.
    pub(crate) fn deciding_obstacle(&self, other: &Self) -> Option<Obstacle> {
        self.0.iter().copied().find(|obstacle| !other.has(*obstacle)).filter(|_| self > other)
    }
}

/// The obstacles of the reachable nodes, at one moment.
#[derive(Clone, Debug)]
pub(crate) struct LeaderRanking {
    /// Without [`Obstacle::Slow`], which depends on the range.
    pub(super) node_obstacles: BTreeMap<NodeId, ObstacleSet>,
    /// The sync and round-trip times that the nodes have published; `None` if no node can be slow.
    pub(super) delays: Option<Delays>,
    /// All nodes of the cluster.
    pub(super) nodes: BTreeSet<NodeId>,
    /// The nodes in the preferred zone.
    pub(super) in_preferred_zone: BTreeSet<NodeId>,
    /// Whether some node runs an older version, which cannot detect slow nodes. A slow node must
    /// then refuse all transfers to it, so it counts as slow in all ranges or in none.
    pub(super) has_mixed_versions: bool,
}

impl LeaderRanking {
    /// Returns the obstacles of `node` as the leader of `voters`; empty if the node is unreachable.
    pub(crate) fn obstacles(&self, node: NodeId, voters: &BTreeSet<NodeId>) -> ObstacleSet {
        let voters = if self.has_mixed_versions { &self.nodes } else { voters };
        let is_slow =
            |delays: &Delays| delays.is_slow(node, voters, self.in_preferred_zone.contains(&node));
        let obstacles = self.node_obstacles.get(&node).cloned().unwrap_or_default();
        obstacles.with(Obstacle::Slow, self.delays.as_ref().is_some_and(is_slow))
    }

    /// Returns the fault that makes `node` a worse leader of `voters` than `other`.
    pub(crate) fn fault(
        &self,
        node: NodeId,
        other: NodeId,
        voters: &BTreeSet<NodeId>,
    ) -> Option<Obstacle> {
        self.obstacles(node, voters)
            .deciding_obstacle(&self.obstacles(other, voters))
            .filter(|o| o.is_fault())
    }

    /// Returns the obstacle that makes `node` a worse leader than the best of `voters`.
    pub(crate) fn obstacle(&self, node: NodeId, voters: &BTreeSet<NodeId>) -> Option<Obstacle> {
        let best = self.best(voters).into_iter().next()?;
        self.obstacles(node, voters).deciding_obstacle(&self.obstacles(best, voters))
    }

    /// Whether `node` has an obstacle, or may have one in some range.
    pub(crate) fn may_have_obstacles(&self, node: NodeId) -> bool {
        self.delays.is_some()
            || self.node_obstacles.get(&node).is_some_and(|obstacles| !obstacles.0.is_empty())
    }

    /// Returns the reachable ones of `voters`, with their obstacles, the best first.
    pub(crate) fn ranked(&self, voters: &BTreeSet<NodeId>) -> Vec<(ObstacleSet, NodeId)> {
        let reachable =
            voters.iter().copied().filter(|node| self.node_obstacles.contains_key(node));
        let mut ranked: Vec<_> =
            reachable.map(|node| (self.obstacles(node, voters), node)).collect();
        ranked.sort_unstable();
        ranked
    }

    /// Returns the same for a range with a voter on every node.
    pub(super) fn all(&self) -> Vec<(ObstacleSet, NodeId)> {
        self.ranked(&self.nodes)
    }

    /// Returns those of `voters` that should lead.
    pub(crate) fn best(&self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let ranked = self.ranked(voters);
        let best = ranked.iter().take_while(|(obstacles, _)| *obstacles == ranked[0].0);
        best.map(|(_, node)| *node).collect()
    }

    /// Returns the nodes that should lead a range with a voter on every node.
    pub(crate) fn best_of_all(&self) -> BTreeSet<NodeId> {
        self.best(&self.nodes)
    }

    /// Returns the ranking that all nodes share, even older ones. If nodes ranked differently, they
    /// would transfer leaders back and forth.
    pub(crate) fn agreed(&self) -> Self {
        Self { delays: self.delays.clone().filter(|_| !self.has_mixed_versions), ..self.clone() }
    }

    /// Creates the ranking of nodes without delays.
    #[cfg(test)]
    pub(crate) fn of(nodes: &[(u64, &[Obstacle])]) -> Self {
        let obstacles =
            |of: &[_]| of.iter().fold(ObstacleSet::default(), |all, one| all.with(*one, true));
        let node_obstacles: BTreeMap<_, _> =
            nodes.iter().map(|n| (NodeId(n.0), obstacles(n.1))).collect();
        let nodes = node_obstacles.keys().copied().collect();
        Self {
            node_obstacles,
            delays: None,
            nodes,
            in_preferred_zone: BTreeSet::new(),
            has_mixed_versions: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_wire::peer::v1 as wire;

    use super::Obstacle::{Avoided, Draining, FullDisk, HungDisk, LowSpace, OutsideZone};
    use super::*;

    fn best(nodes: [&[Obstacle]; 3], voters: &[u64]) -> Vec<u64> {
        let ranking = LeaderRanking::of(&(1..).zip(nodes).collect::<Vec<_>>());
        ranking.best(&voters.iter().copied().map(NodeId).collect()).iter().map(|n| n.0).collect()
    }

    #[test]
    fn the_voters_with_the_mildest_obstacles_lead() {
        assert_eq!(best([&[], &[LowSpace], &[FullDisk]], &[1, 2, 3]), [1]);
        assert_eq!(best([&[], &[LowSpace], &[FullDisk]], &[2, 3]), [2]);
        assert_eq!(best([&[LowSpace, HungDisk], &[FullDisk], &[FullDisk]], &[1, 2, 3]), [2, 3]);
        assert_eq!(best([&[Draining], &[], &[]], &[1, 2, 3]), [2, 3]);
    }

    #[test]
    fn a_preference_yields_to_any_fault_and_to_absence() {
        assert_eq!(best([&[LowSpace], &[OutsideZone], &[Avoided]], &[1, 2, 3]), [2]);
        assert_eq!(best([&[LowSpace], &[], &[Avoided, OutsideZone]], &[1, 3, 4]), [3]);
    }

    #[test]
    fn balancing_ignores_slowness_while_a_node_cannot_see_it() {
        let [one, two, three] = [1, 2, 3].map(NodeId);
        let sync = |sync_ms| wire::Delays { sync_ms, links: Vec::new() };
        let mut delays = Delays::new(Duration::ZERO);
        delays.update([(two, sync(0)), (three, sync(1_000))].into(), Duration::from_secs(60));
        let nodes = LeaderRanking::of(&[(1, &[]), (2, &[]), (3, &[])]);
        let ranking = LeaderRanking { delays: Some(delays), ..nodes };
        assert_eq!(ranking.agreed().best_of_all(), [one, two].into());
        let mixed = LeaderRanking { has_mixed_versions: true, ..ranking };
        assert_eq!(mixed.agreed().best_of_all(), [one, two, three].into());
        assert_eq!(mixed.fault(three, one, &mixed.nodes), Some(Obstacle::Slow));
    }

    #[test]
    fn the_reason_is_the_obstacle_that_the_other_node_lacks() {
        let ranking =
            LeaderRanking::of(&[(1, &[LowSpace]), (2, &[Avoided, LowSpace]), (3, &[FullDisk])]);
        let [one, two, three] = [1, 2, 3].map(NodeId);
        let all = &ranking.nodes;
        assert_eq!([one, two].map(|node| ranking.obstacle(node, all)), [None, Some(Avoided)]);
        assert_eq!([two, three].map(|node| ranking.fault(node, one, all)), [None, Some(FullDisk)]);
        assert_eq!(ranking.fault(one, three, all), None);
    }
}

//! A large cluster on which moves take time, and range 0 takes only some decisions a round.
//! `benches/plan.rs` plays it as well.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_model::{NodeId, RangeId};
use holdfast_placement::{ClusterView, DEAD_AFTER_DEFAULT, Decision, Node, Plan};

use super::cluster::{Cluster, GIB, node};

/// Nodes at first.
pub const NODES: u64 = 50;
/// Zones.
const ZONES: u64 = 5;
/// Ranges of three replicas.
pub const RANGES: u64 = 2_000;

/// The pause of the planner between two rounds.
const ROUND: Duration = Duration::from_secs(1);
/// Moves that fit into one transaction: each writes and compares the record of a move and that of a
/// replica.
const DECISIONS_MAX: usize = 31;
/// More rounds than anything takes.
const ROUNDS_MAX: usize = 10_000;

/// A cluster and the moves under way.
#[derive(Clone, Debug)]
pub struct Fleet {
    pub cluster: Cluster,
    /// Rounds that a move takes.
    rounds_per_move: u32,
    /// Ranges with a planned move, and the rounds that it still takes.
    moving: BTreeMap<RangeId, u32>,
}

/// The work until nothing was left to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Effort {
    pub rounds: usize,
    /// Replicas that were copied.
    pub moves: usize,
}

impl Fleet {
    /// A cluster with zones of equal size.
    pub fn new(rounds_per_move: u32) -> Self {
        Self::with_zones(rounds_per_move, |id| id % ZONES)
    }

    /// A cluster whose ranges, of 1 GiB each, are where the planner bootstraps them. `zone` returns
    /// the zone of each node.
    pub fn with_zones(rounds_per_move: u32, zone: impl Fn(u64) -> u64) -> Self {
        let mut cluster = Cluster::new((1..=NODES).map(|id| in_zone(zone(id))));
        cluster.create(RANGES, 3);
        cluster.view.ranges.values_mut().for_each(|range| range.bytes = Some(GIB));
        Self { cluster, rounds_per_move, moving: BTreeMap::new() }
    }

    /// Silences a node for so long that it counts as lost. Others lead its ranges since.
    pub fn lose(&mut self, id: u64) {
        self.cluster.node_mut(id).unreachable_for = DEAD_AFTER_DEFAULT;
        let ranges = self.cluster.view.ranges.values_mut();
        for range in ranges.filter(|range| range.leader == Some(NodeId(id))) {
            range.leader = range.membership.members.values().copied().find(|node| node.0 != id);
        }
    }

    /// Adds an empty node.
    pub fn join(&mut self, id: u64) {
        let node = Node { has_joined: true, ..in_zone(id % ZONES) };
        self.cluster.view.nodes.insert(NodeId(id), node);
    }

    /// Plays one round with the decisions of `plan`. Returns whether anything is under way.
    pub fn round(&mut self, plan: &mut impl FnMut(&ClusterView) -> Plan) -> bool {
        self.pass_time();
        let mut decisions = plan(&self.cluster.view).decisions;
        decisions.truncate(DECISIONS_MAX);
        self.cluster.write(&decisions);
        for decision in decisions {
            match decision {
                Decision::Move { range, .. } => {
                    self.moving.entry(range).or_insert(self.rounds_per_move);
                }
                Decision::Withdraw { range, .. } => {
                    self.moving.remove(&range);
                }
                Decision::Forget(_) => {}
            }
        }
        !self.moving.is_empty()
    }

    fn pass_time(&mut self) {
        self.cluster.view.now += ROUND;
        let nodes = self.cluster.view.nodes.values_mut();
        let silent = nodes.filter(|node| !node.unreachable_for.is_zero());
        silent.for_each(|node| node.unreachable_for += ROUND);
        self.moving.values_mut().for_each(|rounds| *rounds -= 1);
        let arrived = self.moving.iter().filter(|(_, rounds)| **rounds == 0);
        arrived.for_each(|(id, _)| self.cluster.fulfil(*id));
        self.moving.retain(|_, rounds| *rounds > 0);
    }

    /// Plays rounds until nothing is left to do.
    pub fn settle(&mut self, plan: &mut impl FnMut(&ClusterView) -> Plan) -> Effort {
        let before = self.cluster.copied;
        let rounds = (0..ROUNDS_MAX).take_while(|_| self.round(plan)).count();
        assert!(rounds < ROUNDS_MAX, "the cluster never becomes calm");
        Effort { rounds, moves: self.cluster.copied - before }
    }
}

fn in_zone(zone: u64) -> Node {
    node(&format!("zone {zone}"), 1_000)
}

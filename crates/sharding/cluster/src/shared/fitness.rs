//! Tracks how fit each node is to lead ranges (shards) and to store data, from the state of its
//! disk and its connections.
//!
//! Raft keeps a leader whose disk is full or slow, although another voter would serve clients
//! better. So every node reports its own state, and ranks all nodes. Each reason to prefer another
//! leader is an `Obstacle`. For example, node 1 has a full disk, node 2 is outside the operator's
//! preferred zone, and node 3 has no obstacle. Node 3 ranks first. Node 2 is next, because a fault
//! outweighs a preference.
//!
//! The inputs, in `deps`:
//! * The `registry` holds the local replicas and monitors their disk. A [`Room`] is the level of
//!   free space: `Unspecified` (enough), `Scarce` or `None` (full).
//! * The `transport` has the other nodes' reports: the same disk state, their *delays* (times of
//!   disk syncs and of round trips), and their *reach* (the nodes that each cannot connect to).
//!
//! `system_range` is this node's copy of the cluster's metadata, with the operator's preferences.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::ApiError;
use holdfast_health::{Availability, View};
use holdfast_model::{NodeId, RangeId};
use holdfast_placement::NodeState;
use holdfast_replica::HostedReplica;
use holdfast_wire::peer::v1::Room;
use holdfast_wire::v1::NodeLatencies;

use super::delays::{Delays, OwnDelays};
use super::links::Links;
use super::ranking::{LeaderRanking, Obstacle, ObstacleSet};
use super::voters::{other_voters, voter_nodes};
use crate::deps::SystemDeps;
use crate::own_node::OwnNode;
use crate::system_range::{SystemRange, convert};

/// The state of the disks and connections of all nodes, as far as this node knows it.
pub struct NodeFitness {
    pub(super) deps: Arc<SystemDeps>,
    system_range: Arc<SystemRange>,
    pub(super) own: Arc<OwnNode>,
    // These are locked because the transport reads them from any thread.
    /// The state of the connections between all nodes, to find poorly connected ones.
    pub(super) links: Mutex<Links>,
    /// The delays that this node publishes, and those of all nodes.
    delays: Mutex<(OwnDelays, Delays)>,
}

impl NodeFitness {
    pub(crate) fn new(
        deps: &Arc<SystemDeps>,
        own: &Arc<OwnNode>,
        records: &Arc<SystemRange>,
    ) -> Self {
        Self {
            deps: deps.clone(),
            system_range: records.clone(),
            own: own.clone(),
            links: Mutex::default(),
            delays: Mutex::new((OwnDelays::default(), Delays::new(deps.clock.monotonic()))),
        }
    }

    /// Publishes the delays of this node, and updates what it knows of the other nodes.
    pub(super) fn refresh(&self) {
        let (own, now) = (self.own.id(), self.deps.clock.monotonic());
        let sync = self.deps.registry.sync_time().unwrap_or_default();
        let (round_trips, reach) = (self.deps.transport.round_trips(), self.deps.transport.reach());
        let mut published = self.deps.transport.delays();
        let (own_delays, delays) = &mut *self.delays.lock();
        let own_delays = own_delays.update(sync, &round_trips, now);
        self.deps.transport.publish_delays(own_delays.clone());
        published.insert(own, own_delays);
        delays.update(published, now);
        self.links.lock().update(own, &reach, delays, now);
    }

    /// Returns the current measurements of this node.
    pub(crate) fn latencies(&self) -> NodeLatencies {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX).max(1);
        let mut round_trips = self.deps.transport.round_trips();
        round_trips.retain(|trip| self.deps.transport.is_connected(NodeId(trip.node_id)));
        NodeLatencies { sync_us: self.deps.registry.sync_time().map_or(0, micros), round_trips }
    }

    /// Returns the level of free disk space of `node`, as far as this node knows.
    pub(crate) fn space_level(&self, node: NodeId) -> Room {
        if node == self.own.id() {
            self.deps.registry.space_level()
        } else {
            self.deps.transport.space_level(node)
        }
    }

    /// Returns the faults of `node` that concern all of its ranges, as far as this node knows.
    fn faults(&self, node: NodeId) -> ObstacleSet {
        let (hangs, do_flushes_fail) = if node == self.own.id() {
            let disk_status = self.deps.registry.disk_status();
            // The disk does not respond, or the Raft logs do not advance because the write-ahead
            // log is full. Other nodes get this as one flag, and all must rank this node alike.
            (
                disk_status.does_disk_hang || disk_status.do_logs_stand_still,
                disk_status.do_flushes_fail,
            )
        } else {
            (self.deps.transport.does_disk_hang(node), self.deps.transport.do_flushes_fail(node))
        };
        ObstacleSet::default()
            .with(Obstacle::HungDisk, hangs)
            .with(Obstacle::FullDisk, self.space_level(node) == Room::None)
            .with(Obstacle::PoorConnection, self.is_poorly_connected(node))
            .with(Obstacle::FailingFlushes, do_flushes_fail)
            .with(Obstacle::LowSpace, self.space_level(node) == Room::Scarce)
    }

    /// Ranks the reachable nodes as leaders. Cost: a pass over all nodes.
    pub(crate) fn ranking(&self) -> LeaderRanking {
        let (map, records) = (self.deps.map.load(), self.system_range.load());
        let preferences = records.leader_preferences();
        // The nodes of the zone in which the operator wants the leaders.
        let in_preferred_zone = map.nodes.values().filter(|node| node.zone == preferences.zone);
        let in_preferred_zone: BTreeSet<NodeId> =
            in_preferred_zone.filter(|node| !node.zone.is_empty()).map(|node| node.id).collect();
        let obstacles = |node: NodeId| {
            let state = records.nodes.get(&node.0).map(|known| convert::node_state(&known.value));
            self.faults(node)
                .with(Obstacle::Draining, state == Some(NodeState::Draining))
                .with(Obstacle::Avoided, preferences.avoided_node_ids.contains(&node.0))
                .with(
                    Obstacle::OutsideZone,
                    !in_preferred_zone.is_empty() && !in_preferred_zone.contains(&node),
                )
        };
        let (reachable, published) = (self.reachable(), self.deps.transport.delays());
        let delays = Some(self.delays.lock().1.clone());
        LeaderRanking {
            node_obstacles: reachable.iter().map(|node| (*node, obstacles(*node))).collect(),
            // `defect!` is a seeded bug that only tests enable: slow nodes are not detected.
            delays: delays.filter(|delays| delays.exist() && !defect!(SLOW_NODE_LEADS)),
            nodes: map.nodes.keys().chain(&reachable).copied().collect(),
            // Whether some node runs an older version, which publishes no delays.
            has_mixed_versions: reachable
                .iter()
                .any(|n| *n != self.own.id() && !published.contains_key(n)),
            in_preferred_zone,
        }
    }

    /// Whether this node has to refuse leadership transfers during a rolling upgrade. Nodes of an
    /// older version cannot see some of its faults, such as being slow. They would keep making it a
    /// leader, and it would transfer each leadership away again.
    pub(crate) fn refuses_leaderships(&self) -> bool {
        let ranking = self.ranking();
        let obstacles = ranking.obstacles(self.own.id(), &ranking.nodes);
        // Whether a peer runs a release before 0.3, which does not report unreachable nodes.
        let is_before_0_3 = || self.deps.transport.reach().reported.values().any(Option::is_none);
        let is_unseen = obstacles.has(Obstacle::Slow)
            || (obstacles.has(Obstacle::PoorConnection) || obstacles.has(Obstacle::FailingFlushes))
                && is_before_0_3();
        ranking.has_mixed_versions && is_unseen && !ranking.best_of_all().contains(&self.own.id())
    }

    /// Whether writes that add data are rejected because the disk is full.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.deps.registry.space_level() == Room::None
    }

    /// Returns the reachable nodes, this one included.
    pub(crate) fn reachable(&self) -> BTreeSet<NodeId> {
        self.deps.transport.connected().into_iter().chain([self.own.id()]).collect()
    }

    /// Returns the connections and disks of all nodes, as far as this node knows them.
    pub(crate) fn view(&self) -> View {
        let own = self.own.id();
        let reach = self.deps.transport.reach();
        let disk_status = self.deps.registry.disk_status();
        let hanging =
            reach.reported.keys().filter(|node| self.deps.transport.does_disk_hang(**node));
        let mut stalled: BTreeSet<NodeId> = hanging.copied().collect();
        stalled
            .extend((disk_status.does_disk_hang || disk_status.do_logs_stand_still).then_some(own));
        let reported = reach.reported.into_iter().filter_map(|(node, of)| Some((node, of?)));
        let mut unreachable: BTreeMap<_, _> = reported.collect();
        unreachable.insert(own, reach.unreachable);
        View { own, unreachable, stalled }
    }

    /// Whether a range that is led here has a quorum, and would have none if `successor` led it.
    ///
    /// Such a successor cannot win its election, so a transfer only interrupts the range. A leader
    /// that cannot commit has nothing to lose: even a failed transfer lets a third voter campaign.
    pub(crate) fn would_lose_quorum(&self, hosted: &HostedReplica, successor: NodeId) -> bool {
        let (view, voters) = (self.view(), voter_nodes(hosted));
        let has_quorum = |leader| view.led_by(leader, &voters) == Availability::Writable;
        !view.stalled.contains(&view.own) && has_quorum(view.own) && !has_quorum(successor)
    }

    /// Checks that at least half of the reachable nodes have free disk space.
    pub(crate) fn check_disk_space(&self) -> Result<(), ApiError> {
        let reachable = self.reachable();
        let full = reachable.iter().copied().filter(|node| self.space_level(*node) == Room::None);
        let full: Vec<NodeId> = full.collect();
        if 2 * full.len() > reachable.len() { Err(self.error_for_full(full)) } else { Ok(()) }
    }

    /// Returns the error that lists the voters of `range` whose disks are full. If there is none,
    /// this node's journal has rejected the write, and this node is listed.
    pub fn full_disks(&self, range: RangeId) -> ApiError {
        let hosted = self.deps.registry.hosted();
        let mut voters = hosted.get(&range).map(|hosted| other_voters(hosted)).unwrap_or_default();
        voters.insert(self.own.id());
        voters.retain(|node| self.space_level(*node) == Room::None);
        voters.extend(voters.is_empty().then(|| self.own.id()));
        self.error_for_full(voters.into_iter().collect())
    }

    fn error_for_full(&self, nodes: Vec<NodeId>) -> ApiError {
        let (inodes, bytes) = nodes.into_iter().partition(|node| {
            if *node == self.own.id() {
                return self.deps.registry.disk_status().scarce_inodes.is_some();
            }
            self.deps.transport.lacks_inodes(*node)
        });
        ApiError::DisksFull { bytes, inodes }
    }

    /// Returns a node with a voter of the range whose disk is full or nearly so. A disk that hangs
    /// reports scarce space as well, however much it has.
    pub(crate) fn voter_short_of_space(&self, hosted: &HostedReplica) -> Option<NodeId> {
        let mut voters = other_voters(hosted).into_iter().chain([self.own.id()]);
        let hangs = |node| {
            if node == self.own.id() {
                self.deps.registry.disk_status().does_disk_hang
            } else {
                self.deps.transport.does_disk_hang(node)
            }
        };
        voters.find(|node| match self.space_level(*node) {
            Room::Scarce => !hangs(*node),
            level => level == Room::None,
        })
    }

    /// Whether `node` has less disk space than this node, so that a range is better led here.
    pub(crate) fn has_less_disk_space(&self, node: NodeId) -> bool {
        self.space_level(node) > self.deps.registry.space_level()
            && self.faults(node) > self.faults(self.own.id())
    }

    pub(crate) fn has_disk_space_for(&self, hosted: &HostedReplica) -> bool {
        let membership = hosted.replica.membership();
        let node = |id| membership.members.get(id).copied().unwrap_or_default();
        membership.voters.iter().all(|voters| self.has_disk_space_on(voters.iter().map(node)))
    }

    /// Whether a range with voters on `nodes` has the disk space for writes.
    pub(crate) fn has_disk_space_on(&self, nodes: impl Iterator<Item = NodeId>) -> bool {
        self.has_disk_space_without(nodes, &BTreeSet::new())
    }

    /// Like [`NodeFitness::has_disk_space_on`], if the disks of the nodes `low` count as full.
    pub(crate) fn has_disk_space_without(
        &self,
        nodes: impl Iterator<Item = NodeId>,
        low: &BTreeSet<NodeId>,
    ) -> bool {
        let level = |node| if low.contains(&node) { Room::None } else { self.space_level(node) };
        let voters = nodes.map(|node| (level(node), self.deps.transport.is_away(node)));
        has_majority_with_space(&voters.collect::<Vec<_>>())
    }
}

/// Whether a majority of `voters` has disk space, given the space of each and whether it is
/// unreachable.
fn has_majority_with_space(voters: &[(Room, bool)]) -> bool {
    let has_majority = |count: usize| voters.is_empty() || 2 * count > voters.len();
    let here = voters.iter().filter(|(_, is_away)| !is_away);
    if !has_majority(here.clone().count()) {
        // Nothing can be written at all, and disk space is not the reason.
        return true;
    }
    has_majority(here.filter(|(level, _)| *level != Room::None).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_refused_where_the_quorum_needs_a_full_disk() {
        let (good, full, away) = ((Room::Scarce, false), (Room::None, false), (Room::Scarce, true));
        assert!(has_majority_with_space(&[good, good, full]));
        assert!(has_majority_with_space(&[good, good, away]));
        assert!(!has_majority_with_space(&[good, full, full]));
        assert!(!has_majority_with_space(&[good, full, away]));
        assert!(has_majority_with_space(&[good, away, away]), "there is no quorum");
    }
}

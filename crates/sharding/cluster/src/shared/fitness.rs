//! The fitness of nodes to lead ranges and to store data: their disks and their connections.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_env::Clock;
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::ApiError;
use holdfast_health::{Availability, View};
use holdfast_model::{NodeId, RangeId};
use holdfast_replica::Hosted;
use holdfast_wire::peer::v1::Room;

use super::links::Links;
use super::own_node::OwnNode;
use super::voters::{other_voters, voter_nodes};
use crate::deps::{LocalReplicas, OtherNodes, SystemDeps};

/// The obstacles that keep a node from leading, the worst first. Less is better: a disk that is
/// almost full still writes everything, a node that cannot flush does so until its journal is full,
/// a poorly connected node serves some clients, a full disk writes only removals, and one that
/// hangs writes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Strain {
    does_disk_hang: bool,
    is_disk_full: bool,
    is_poorly_connected: bool,
    do_flushes_fail: bool,
    room: Room,
}

impl Strain {
    fn new(does_disk_hang: bool, is_poorly_connected: bool, room: Room) -> Self {
        let is_disk_full = room == Room::None;
        Self { does_disk_hang, is_disk_full, is_poorly_connected, do_flushes_fail: false, room }
    }
}

/// The state of the disks and connections of all nodes, as far as this node knows it.
pub struct Fitness {
    pub(super) clock: Arc<dyn Clock>,
    pub(super) transport: Arc<dyn OtherNodes>,
    registry: Arc<dyn LocalReplicas>,
    pub(super) own: Arc<OwnNode>,
    /// The broken links between nodes. Locked because the transport asks from any reactor.
    pub(super) links: Mutex<Links>,
}

impl Fitness {
    pub(crate) fn new(deps: &SystemDeps, own: &Arc<OwnNode>) -> Self {
        Self {
            clock: deps.clock.clone(),
            transport: deps.transport.clone(),
            registry: deps.registry.clone(),
            own: own.clone(),
            links: Mutex::default(),
        }
    }

    /// Returns the room on the disk of `node`, as far as this node knows.
    pub(crate) fn room(&self, node: NodeId) -> Room {
        if node == self.own.id() { self.registry.room() } else { self.transport.room(node) }
    }

    /// Returns the obstacles that keep `node` from leading, as far as this node knows.
    pub(crate) fn strain(&self, node: NodeId) -> Strain {
        let hangs = match node == self.own.id() {
            true => self.registry.space().does_disk_hang,
            false => self.transport.does_disk_hang(node),
        };
        let strain = Strain::new(hangs, self.is_poorly_connected(node), self.room(node));
        Strain { do_flushes_fail: self.do_flushes_fail(node), ..strain }
    }

    /// Whether `node` cannot flush its memtables, as far as this node knows.
    pub(crate) fn do_flushes_fail(&self, node: NodeId) -> bool {
        match node == self.own.id() {
            true => self.registry.space().do_flushes_fail,
            false => self.transport.do_flushes_fail(node),
        }
    }

    /// Whether growth is refused because the disk is full.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.registry.room() == Room::None
    }

    /// Returns the nodes that may be given ranges to lead: of those that answer, the ones with the
    /// least [`Strain`].
    pub(crate) fn able_to_lead(&self) -> BTreeSet<NodeId> {
        roomiest(self.answering().into_iter().map(|node| (self.strain(node), node)).collect())
    }

    /// Returns the nodes that answer, this one included.
    pub(crate) fn answering(&self) -> BTreeSet<NodeId> {
        self.transport.connected().into_iter().chain([self.own.id()]).collect()
    }

    /// Returns the connections and disks of all nodes, as far as this node knows them.
    pub(crate) fn view(&self) -> View {
        let own = self.own.id();
        let reach = self.transport.reach();
        let space = self.registry.space();
        let hanging = reach.reported.keys().filter(|node| self.transport.does_disk_hang(**node));
        let mut stalled: BTreeSet<NodeId> = hanging.copied().collect();
        stalled.extend((space.does_disk_hang || space.do_logs_stand_still).then_some(own));
        let reported = reach.reported.into_iter().filter_map(|(node, of)| Some((node, of?)));
        let mut unreachable: BTreeMap<_, _> = reported.collect();
        unreachable.insert(own, reach.unreachable);
        View { own, unreachable, stalled }
    }

    /// Whether a range that is led here has a quorum, and would have none if `successor` led it.
    ///
    /// Such a successor cannot win its election, so a transfer only interrupts the range. A leader
    /// that cannot commit has nothing to lose: even a failed transfer lets a third voter campaign.
    pub(crate) fn would_lose_quorum(&self, hosted: &Hosted, successor: NodeId) -> bool {
        let (view, voters) = (self.view(), voter_nodes(hosted));
        let has_quorum = |leader| view.led_by(leader, &voters) == Availability::Writable;
        !view.stalled.contains(&view.own) && has_quorum(view.own) && !has_quorum(successor)
    }

    /// Checks that at least half of the nodes that answer have room.
    pub(crate) fn check_room(&self) -> Result<(), ApiError> {
        let answering = self.answering();
        let full = answering.iter().copied().filter(|node| self.room(*node) == Room::None);
        let full: Vec<NodeId> = full.collect();
        if 2 * full.len() > answering.len() { Err(ApiError::DisksFull(full)) } else { Ok(()) }
    }

    /// Returns the nodes with a voter of `range` whose disks are full. If there is none, growth was
    /// refused by this node's journal, and this node is returned.
    pub fn full_disks(&self, range: RangeId) -> Vec<NodeId> {
        let hosted = self.registry.hosted();
        let mut voters = hosted.get(&range).map(|hosted| other_voters(hosted)).unwrap_or_default();
        voters.insert(self.own.id());
        voters.retain(|node| self.room(*node) == Room::None);
        if voters.is_empty() { vec![self.own.id()] } else { voters.into_iter().collect() }
    }

    /// Returns a node with a voter of the range whose disk is full or nearly so. A disk that hangs
    /// reports scarce room as well, whatever it has.
    pub(crate) fn voter_short_of_space(&self, hosted: &Hosted) -> Option<NodeId> {
        let mut voters = other_voters(hosted).into_iter().chain([self.own.id()]);
        voters.find(|node| match self.strain(*node) {
            Strain { room: Room::Scarce, does_disk_hang, .. } => !does_disk_hang,
            strain => strain.is_disk_full,
        })
    }

    /// Whether `node` has less room than this node, so that a range is better led here.
    pub(crate) fn has_less_room(&self, node: NodeId) -> bool {
        self.room(node) > self.registry.room() && self.strain(node) > self.strain(self.own.id())
    }

    pub(crate) fn has_room_for(&self, hosted: &Hosted) -> bool {
        let membership = hosted.replica.membership();
        let node = |id| membership.members.get(id).copied().unwrap_or_default();
        membership.voters.iter().all(|voters| self.has_room_on(voters.iter().map(node)))
    }

    /// Whether a range with voters on `nodes` has the disk space for writes.
    pub(crate) fn has_room_on(&self, nodes: impl Iterator<Item = NodeId>) -> bool {
        let voters = nodes.map(|node| (self.room(node), self.transport.is_away(node)));
        has_majority_with_room(&voters.collect::<Vec<_>>())
    }
}

/// Whether a majority of `voters` has room, given the room of each and whether it is away.
fn has_majority_with_room(voters: &[(Room, bool)]) -> bool {
    let has_majority = |count: usize| voters.is_empty() || 2 * count > voters.len();
    let here = voters.iter().filter(|(_, is_away)| !is_away);
    if !has_majority(here.clone().count()) {
        // Nothing can be written at all, and room is not the reason.
        return true;
    }
    has_majority(here.filter(|(room, _)| *room != Room::None).count())
}

/// Returns the nodes with the most room.
pub(crate) fn roomiest<R: Copy + Ord>(nodes: Vec<(R, NodeId)>) -> BTreeSet<NodeId> {
    let best = nodes.iter().map(|(room, _)| *room).min();
    nodes.into_iter().filter(|(room, _)| Some(*room) == best).map(|(_, node)| node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_left_for_a_scarce_one_where_none_is_better() {
        let led_by = |rooms: [Room; 3]| {
            let nodes = rooms.into_iter().zip([1, 2, 3].map(NodeId)).collect();
            roomiest(nodes).into_iter().map(|node| node.0).collect::<Vec<_>>()
        };
        assert_eq!(led_by([Room::Unspecified, Room::Scarce, Room::None]), [1]);
        assert_eq!(led_by([Room::Scarce, Room::Scarce, Room::None]), [1, 2]);
        assert_eq!(led_by([Room::None; 3]), [1, 2, 3]);
    }

    #[test]
    fn a_poorly_connected_node_leads_only_if_the_disks_of_the_others_are_full_or_hang() {
        let poor = Strain::new(false, true, Room::Unspecified);
        assert!(Strain::new(false, false, Room::Scarce) < poor);
        assert!(poor < Strain::new(false, false, Room::None));
        assert!(poor < Strain::new(true, false, Room::Scarce));
    }

    #[test]
    fn growth_is_refused_where_the_quorum_needs_a_full_disk() {
        let (good, full, away) = ((Room::Scarce, false), (Room::None, false), (Room::Scarce, true));
        assert!(has_majority_with_room(&[good, good, full]));
        assert!(has_majority_with_room(&[good, good, away]));
        assert!(!has_majority_with_room(&[good, full, full]));
        assert!(!has_majority_with_room(&[good, full, away]));
        assert!(has_majority_with_room(&[good, away, away]), "there is no quorum");
    }
}

//! Moves leaderships away from disks that are full or hang, and from nodes that are poorly
//! connected: a leader that cannot write or be reached stops its range, a follower stops none.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use holdfast_gateway::api::{ApiError, Usage};
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_replica::{Hosted, MembershipInfo};
use holdfast_wire::peer::v1::Room;

use super::layout::Records;
use super::leaders;
use super::{System, other_voters, convert};

/// Maximum number of leaderships that a node without room hands over at once.
const LEAVING_AT_ONCE: usize = 8;
/// The same for a node that is poorly connected: its ranges are unavailable until they have left.
const UNREACHABLE_LEAVING_AT_ONCE: usize = 128;

/// The obstacles that keep a node from leading, the worst first. Less is better: a disk that is
/// almost full still writes everything, a poorly connected node serves some clients, a full disk
/// writes only removals, and one that hangs writes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Strain {
    does_disk_hang: bool,
    is_disk_full: bool,
    is_poorly_connected: bool,
    room: Room,
}

impl Strain {
    fn new(does_disk_hang: bool, is_poorly_connected: bool, room: Room) -> Self {
        Self { does_disk_hang, is_disk_full: room == Room::None, is_poorly_connected, room }
    }
}

impl System {
    /// Returns the room on the disk of `node`, as far as this node knows.
    pub(super) fn room(&self, node: NodeId) -> Room {
        if node == self.node() { self.registry.room() } else { self.transport.room(node) }
    }

    /// Returns the obstacles that keep `node` from leading, as far as this node knows.
    pub(super) fn strain(&self, node: NodeId) -> Strain {
        let hangs = match node == self.node() {
            true => self.registry.space().does_disk_hang,
            false => self.transport.does_disk_hang(node),
        };
        Strain::new(hangs, self.is_poorly_connected(node), self.room(node))
    }

    /// Whether growth is refused because the disk is full.
    pub(super) fn is_disk_full(&self) -> bool {
        self.registry.room() == Room::None
    }

    /// Returns the nodes that may be given ranges to lead: of those that answer, the ones with the
    /// least [`Strain`].
    pub(super) fn able_to_lead(&self) -> BTreeSet<NodeId> {
        roomiest(self.answering().into_iter().map(|node| (self.strain(node), node)).collect())
    }

    /// Returns the nodes that answer, this one included.
    pub(super) fn answering(&self) -> BTreeSet<NodeId> {
        self.transport.connected().into_iter().chain([self.node()]).collect()
    }

    /// Checks that at least half of the nodes that answer have room.
    pub(super) fn check_room(&self) -> Result<(), ApiError> {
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
        voters.insert(self.node());
        voters.retain(|node| self.room(*node) == Room::None);
        if voters.is_empty() { vec![self.node()] } else { voters.into_iter().collect() }
    }

    /// Whether `node` has less room than this node, so that a range is better led here.
    pub(super) fn has_less_room(&self, node: NodeId) -> bool {
        self.room(node) > self.registry.room() && self.strain(node) > self.strain(self.node())
    }

    /// Refuses growth of led ranges if most of their replicas have no room: the room of this node
    /// alone would let the others' disks fill to the last byte. Also refuses it if their keyspace
    /// has used up its quota.
    pub(super) fn refuse_growth_without_room(&self) {
        self.with_usages(|usages| {
            if usages.values().any(Usage::is_used_up) {
                // Compactions make room without any further change.
                self.rounds.go_on();
            }
            // Followers refuse nothing: one may lead again before the next round.
            for hosted in self.registry.hosted().values() {
                let usage = usages.get(&hosted.range.keyspace);
                let is_used_up = usage.is_some_and(Usage::is_used_up);
                // Refused writes no longer trigger the compactions that remove dead data.
                hosted.want_space(is_used_up);
                let has_room = || !is_used_up && self.has_room_for(hosted);
                hosted.replica.refuse_growth(hosted.leads() && !has_room());
            }
        });
    }

    pub(super) fn has_room_for(&self, hosted: &Hosted) -> bool {
        let membership = hosted.replica.membership();
        let node = |id| membership.members.get(id).copied().unwrap_or_default();
        membership.voters.iter().all(|voters| {
            let voters =
                voters.iter().map(|id| (self.room(node(id)), self.transport.is_away(node(id))));
            has_majority_with_room(&voters.collect::<Vec<_>>())
        })
    }

    /// Hands over the ranges that this node leads if other nodes have less [`Strain`]. Unlike
    /// balancing, this does not wait until nodes have settled: requests are being refused, or wait.
    pub(super) async fn leave_for_room(&self) {
        let able = self.able_to_lead();
        let leads_any = || self.registry.hosted().values().any(|hosted| hosted.leads());
        if able.contains(&self.node()) || !leads_any() {
            return;
        }
        self.rounds.go_on();
        let targets = holdfast_ring::leaders(&leaders::placement(&self.map.load()), &able);
        let mut leaving = Vec::new();
        // A replica that waits for a disk that hangs takes up nothing. Usually it has to save its
        // vote for the next leader, and does not know yet that it was deposed.
        let can_leave = |hosted: &Hosted| hosted.leads() && !hosted.replica.waits_for_disk();
        for (range, hosted) in self.registry.hosted().iter().filter(|(_, h)| can_leave(h)) {
            let staying = self.staying_voters(hosted);
            let target = targets.get(range).copied().filter(|target| staying.contains(target));
            let target = target.or_else(|| self.better_voter(hosted));
            leaving.extend(target.map(|target| (hosted.clone(), target)));
        }
        // Start at a different range each time: the first ones may have no node that can take them.
        let turn = self.clock.monotonic().as_millis() % leaving.len().max(1) as u128;
        leaving.rotate_left(usize::try_from(turn).unwrap_or_default());
        leaving.truncate(match self.is_poorly_connected(self.node()) {
            true => UNREACHABLE_LEAVING_AT_ONCE,
            false => LEAVING_AT_ONCE,
        });
        join_all(leaving.iter().map(|(hosted, target)| self.leave(hosted, *target))).await;
    }

    /// Whether a range that is led here can go to a node with a better disk.
    pub fn is_leaving_for_room(&self, range: RangeId) -> bool {
        let hosted = self.registry.hosted().get(&range).cloned();
        hosted.is_some_and(|hosted| self.better_voter(&hosted).is_some())
    }

    /// Returns the nodes of the other voters, without those that the range is about to lose.
    pub(super) fn staying_voters(&self, hosted: &Hosted) -> BTreeSet<NodeId> {
        let going = going(&self.records.load(), hosted.group.range);
        staying(&hosted.replica.membership(), hosted.group.replica, &going)
    }

    /// Returns the voter with the best disk, if that is better than the one of this node. Used for
    /// ranges without a voter among the best nodes.
    fn better_voter(&self, hosted: &Hosted) -> Option<NodeId> {
        let answering = self.answering();
        let others = self.staying_voters(hosted).into_iter();
        let best = others.filter(|node| answering.contains(node)).min_by_key(|n| self.strain(*n));
        best.filter(|node| self.strain(*node) < self.strain(self.node()))
    }

    /// Hands the range to `target` or, if that node cannot take it, to any other with room.
    async fn leave(&self, hosted: &Hosted, target: NodeId) {
        let range = hosted.group.range;
        let left = match self.give_away(range, target).await {
            Err(_) if !hosted.replica.waits_for_disk() => self.give_away(range, NodeId(0)).await,
            done => done,
        };
        match left {
            Ok(to) if self.is_poorly_connected(self.node()) => {
                tracing::info!(%range, %to, "leadership moved because connections are broken");
            }
            Ok(to) => tracing::info!(%range, %to, "leadership moved because disk space is low"),
            Err(error) => tracing::debug!(%range, %error, "leadership stays without room"),
        }
    }

    /// Returns the nodes to hand a range to, in the order in which they are asked; `None` stands
    /// for the most up-to-date replica. Without a requested node (`to`) the range chooses, unless
    /// the disks of voters differ: then a node with a worse one than this node is asked only if all
    /// others have worse ones.
    pub(super) fn successors(&self, hosted: &Hosted, to: Option<NodeId>) -> Vec<Option<NodeId>> {
        if to.is_some() {
            return vec![to];
        }
        let staying = self.staying_voters(hosted);
        let others = staying.iter().map(|node| (self.strain(*node), *node)).collect();
        let mut asked = by_room(self.strain(self.node()), others);
        // The most up-to-date replica may be one that goes.
        asked.retain(|to| to.is_some() || staying == other_voters(hosted));
        asked
    }
}

/// Returns the replicas that `range` is about to lose, including one whose replacement is not
/// planned yet.
fn going(records: &Records, range: RangeId) -> BTreeSet<ReplicaId> {
    let planned_move =
        records.moves.get(&range).map(|record| convert::planned_move(&record.value));
    let removed = planned_move.into_iter().flat_map(|planned_move| planned_move.remove);
    removed.chain(records.distrusted(range)).collect()
}

/// Returns the nodes of the voters that stay without `own` and those that are `going`: these would
/// hand leadership back at once.
fn staying(
    membership: &MembershipInfo,
    own: ReplicaId,
    going: &BTreeSet<ReplicaId>,
) -> BTreeSet<NodeId> {
    let voters = membership.voters.last().into_iter().flatten();
    let staying = voters.filter(|id| **id != own && !going.contains(*id));
    staying.filter_map(|id| membership.members.get(id).copied()).collect()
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

/// Returns the nodes to ask, in order, to take a range from a node with room `own`; `None` stands
/// for any node.
fn by_room<R: Copy + Ord>(own: R, mut others: Vec<(R, NodeId)>) -> Vec<Option<NodeId>> {
    others.sort_unstable();
    if others.iter().all(|(room, _)| *room == own) {
        return vec![None];
    }
    let has_better = others.iter().any(|(room, _)| *room < own);
    others.retain(|(room, _)| *room < own || !has_better && *room == own);
    if others.is_empty() { vec![None] } else { others.into_iter().map(|o| Some(o.1)).collect() }
}

/// Returns the nodes with the most room.
fn roomiest<R: Copy + Ord>(nodes: Vec<(R, NodeId)>) -> BTreeSet<NodeId> {
    let best = nodes.iter().map(|(room, _)| *room).min();
    nodes.into_iter().filter(|(room, _)| Some(*room) == best).map(|(_, node)| node).collect()
}

#[cfg(test)]
mod tests {
    use holdfast_wire::system::v1::{DivergenceRecord, MoveRecord};

    use super::*;
    use crate::layout::Versioned;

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
    fn a_disk_that_hangs_is_left_for_any_that_does_not_and_gets_nothing_back() {
        let (hangs, [one, two]) = ((true, Room::Scarce), [1, 2].map(NodeId));
        for room in [Room::Unspecified, Room::Scarce, Room::None] {
            let writes = (false, room);
            assert_eq!(roomiest(vec![(hangs, one), (writes, two)]), [two].into(), "{room:?}");
            assert_eq!(by_room(hangs, vec![(writes, two)]), [Some(two)], "{room:?}");
            let asked = by_room(writes, vec![(hangs, one), (writes, two)]);
            assert_eq!(asked, [Some(two)], "{room:?}");
        }
        assert_eq!(by_room(hangs, vec![(hangs, two)]), [None]);
    }

    #[test]
    fn a_poorly_connected_node_leads_only_if_the_disks_of_the_others_are_full_or_hang() {
        let poor = Strain::new(false, true, Room::Unspecified);
        assert!(Strain::new(false, false, Room::Scarce) < poor);
        assert!(poor < Strain::new(false, false, Room::None));
        assert!(poor < Strain::new(true, false, Room::Scarce));
    }

    #[test]
    fn a_range_never_leaves_a_full_disk_for_a_replica_that_goes() {
        let set = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<BTreeSet<_>>();
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let members = (1..=4).map(|id| (ReplicaId(id), NodeId(10 + id))).collect();
        let uniform =
            MembershipInfo { voters: vec![set(&[1, 2, 3])], members, ..MembershipInfo::default() };
        let own = ReplicaId(1);
        assert_eq!(staying(&uniform, own, &set(&[])), nodes(&[12, 13]));
        assert_eq!(staying(&uniform, own, &set(&[2])), nodes(&[13]));
        let joint = MembershipInfo { voters: vec![set(&[1, 2, 3]), set(&[1, 3, 4])], ..uniform };
        assert_eq!(staying(&joint, own, &set(&[])), nodes(&[13, 14]), "the move has ended");
    }

    #[test]
    fn a_replica_that_differs_goes_although_no_move_is_planned_yet() {
        let (range, mut records) = (RangeId(4), Records::default());
        assert_eq!(going(&records, range), BTreeSet::new());
        let value = DivergenceRecord { distrusted_replica_id: 2, ..DivergenceRecord::default() };
        records.divergences.insert(range, Versioned { value, revision: 1 });
        assert_eq!(going(&records, range), [ReplicaId(2)].into());
        let value = MoveRecord { remove_replica_ids: vec![3], ..MoveRecord::default() };
        records.moves.insert(range, Versioned { value, revision: 2 });
        assert_eq!(going(&records, range), [2, 3].map(ReplicaId).into());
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

    #[test]
    fn a_range_leaves_a_full_disk_for_whoever_has_more_room_the_best_first() {
        let [two, three] = [2, 3].map(NodeId);
        let asked =
            |own, rooms: [Room; 2]| by_room(own, rooms.into_iter().zip([two, three]).collect());
        assert_eq!(asked(Room::None, [Room::Scarce, Room::Unspecified]), [Some(three), Some(two)]);
        assert_eq!(asked(Room::None, [Room::None, Room::Scarce]), [Some(three)]);
        assert_eq!(asked(Room::Scarce, [Room::None, Room::Scarce]), [Some(three)]);
        assert_eq!(asked(Room::None, [Room::None; 2]), [None]);
    }
}

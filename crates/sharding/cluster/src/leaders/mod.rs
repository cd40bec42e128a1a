//! Transfers of leadership: on request, for balance, and away from a node that is unfit to lead.
//!
//! This file has what they share: the choice of a successor, and the transfer itself.

mod balance;
mod evacuation;
mod transfer;

use std::collections::BTreeSet;
use std::sync::Arc;

use holdfast_gateway::MapCache;
use holdfast_gateway::api::ApiError;
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_replica::{Error, Hosted, MembershipInfo};

use crate::deps::{LocalReplicas, OtherNodes, SystemDeps};
use crate::shared::Shared;
use crate::shared::fitness::Fitness;
use crate::shared::own_node::OwnNode;
use crate::shared::voters::other_voters;
use crate::system_range::layout::Records;
use crate::system_range::{SystemRange, convert};

pub(crate) use balance::Balancer;
pub(crate) use evacuation::Evacuation;

/// Transfers the leadership of ranges.
pub struct Transfers {
    transport: Arc<dyn OtherNodes>,
    registry: Arc<dyn LocalReplicas>,
    map: Arc<MapCache>,
    own: Arc<OwnNode>,
    system_range: Arc<SystemRange>,
    fitness: Arc<Fitness>,
}

impl Transfers {
    pub(crate) fn new(deps: &SystemDeps, shared: &Shared) -> Self {
        Self {
            transport: deps.transport.clone(),
            registry: deps.registry.clone(),
            map: deps.map.clone(),
            own: shared.own.clone(),
            system_range: shared.system_range.clone(),
            fitness: shared.fitness.clone(),
        }
    }

    /// Hands a range led here to node `to` (0: any), at the request of another node or of this one,
    /// unless its members change, or `to` is poorly connected or has a worse disk.
    pub(crate) async fn hand_over(&self, range: RangeId, to: NodeId) -> Result<NodeId, ApiError> {
        if let Some(hosted) = self.registry.hosted().get(&range) {
            let refused = |why| Err(ApiError::FailedPrecondition(why));
            if self.is_changing(hosted) {
                let why =
                    "is being moved; its leader cannot be changed until the move has finished";
                return refused(format!("range {} {why}", range.0));
            }
            if to.0 != 0 && !hosted.replica.membership().members.values().any(|node| *node == to) {
                return refused(format!("node {} has no replica of range {}", to.0, range.0));
            }
            let is_worse = || self.fitness.strain(to) > self.fitness.strain(self.own.id());
            if self.fitness.is_poorly_connected(to) && is_worse() {
                return refused(format!("node {} has lost its connection to other nodes", to.0));
            }
            if self.fitness.has_less_room(to) {
                return refused(format!("node {} is low on disk space", to.0));
            }
            if self.fitness.do_flushes_fail(to) && is_worse() {
                return refused(format!("node {} cannot flush to its disk; see its log", to.0));
            }
        }
        self.give_away(range, to).await
    }

    /// Hands a range led here to node `to` (0: any), whether or not its members change, and however
    /// little room `to` has.
    pub(crate) async fn give_away(&self, range: RangeId, to: NodeId) -> Result<NodeId, ApiError> {
        let hosted = self.registry.hosted().get(&range).cloned();
        let hosted = hosted.ok_or_else(|| {
            ApiError::NotHere(format!("this node has no replica of range {}", range.0))
        })?;
        let mut ended = ApiError::FailedPrecondition(
            "no other replica is available to take over leadership".to_owned(),
        );
        for to in self.successors(&hosted, (to.0 != 0).then_some(to)) {
            let refusal = if let Some(to) = to.filter(|to| *to != self.own.id())
                && !self.transport.can_lead_more(to).await
            {
                let why = "is unreachable, is about to stop, or is waiting for its disk";
                ApiError::FailedPrecondition(format!("node {} {why}", to.0))
            } else if let Some(to) = to.filter(|to| self.fitness.would_lose_quorum(&hosted, *to)) {
                let why = "cannot reach a quorum of range";
                ApiError::FailedPrecondition(format!("node {} {why} {}", to.0, range.0))
            } else {
                match hosted.replica.transfer_leader(to).await {
                    Ok(leader) => {
                        let host = hosted.replica.membership().members.get(&leader).copied();
                        return Ok(host.unwrap_or_default());
                    }
                    Err(error) => untaken(&error),
                }
            };
            // A replica that was asked before may lead by now.
            if !ended.is_unknown() {
                ended = refusal;
            }
        }
        Err(ended)
    }

    /// Whether the members of a led range change, or are about to. Its leader then hands leadership
    /// over if the change needs it, and balancing leaders would undo that.
    fn is_changing(&self, hosted: &Hosted) -> bool {
        is_changing(&self.system_range.peek(), hosted.group.range, &hosted.replica.membership())
    }

    /// Whether a range that is led here can go to a node with a better disk.
    pub fn is_leaving_for_room(&self, range: RangeId) -> bool {
        let hosted = self.registry.hosted().get(&range).cloned();
        hosted.is_some_and(|hosted| self.better_voter(&hosted).is_some())
    }

    /// Returns the nodes of the other voters, without those that the range is about to lose.
    pub(crate) fn staying_voters(&self, hosted: &Hosted) -> BTreeSet<NodeId> {
        let going = going(&self.system_range.peek(), hosted.group.range);
        staying(&hosted.replica.membership(), hosted.group.replica, &going)
    }

    /// Returns the voter with the best disk, if that is better than the one of this node. Used for
    /// ranges without a voter among the best nodes.
    fn better_voter(&self, hosted: &Hosted) -> Option<NodeId> {
        let answering = self.fitness.answering();
        let others = self.staying_voters(hosted).into_iter();
        let others = others.filter(|node| !self.fitness.would_lose_quorum(hosted, *node));
        let best =
            others.filter(|node| answering.contains(node)).min_by_key(|n| self.fitness.strain(*n));
        best.filter(|node| self.fitness.strain(*node) < self.fitness.strain(self.own.id()))
    }

    /// Returns the nodes to hand a range to, in the order in which they are asked; `None` stands
    /// for the most up-to-date replica. Without a requested node (`to`) the range chooses, unless
    /// the disks of voters differ: then a node with a worse one than this node is asked only if all
    /// others have worse ones. Nor does the range choose if a voter could not win an election.
    fn successors(&self, hosted: &Hosted, to: Option<NodeId>) -> Vec<Option<NodeId>> {
        if to.is_some() {
            return vec![to];
        }
        let staying = self.staying_voters(hosted);
        let others = staying.iter().map(|node| (self.fitness.strain(*node), *node)).collect();
        let mut asked = by_room(self.fitness.strain(self.own.id()), others);
        // The most up-to-date replica may be one that goes.
        asked.retain(|to| to.is_some() || staying == other_voters(hosted));
        // A voter that can be reached may be up to date even if it reaches no other node.
        let mut reachable = Vec::from_iter(&staying & &self.fitness.answering());
        if asked == [None] && reachable.iter().any(|n| self.fitness.would_lose_quorum(hosted, *n)) {
            reachable.sort_by_key(|node| self.fitness.strain(*node));
            return reachable.into_iter().map(Some).collect();
        }
        asked
    }
}

/// Returns the error of an attempt to hand leadership over.
fn untaken(error: &Error) -> ApiError {
    let reason = error.to_string();
    match error {
        // A replica may stop after it has asked its successor.
        Error::Unconfirmed(_) | Error::Stopped(_) => {
            ApiError::OutcomeUnknown { reason, deadline: false }
        }
        _ => ApiError::FailedPrecondition(reason),
    }
}

/// Whether leadership was not handed over because the replica, here or on another node, did not
/// have it.
fn is_not_leader(refusal: &ApiError) -> bool {
    refusal.info() == untaken(&Error::NotLeader { leader: None }).info()
}

/// Whether the members of `range` change, or are about to: no move is planned yet for a while after
/// a member was found to differ.
fn is_changing(records: &Records, range: RangeId, membership: &MembershipInfo) -> bool {
    let is_member = |replica| membership.members.contains_key(&replica);
    records.moves.contains_key(&range)
        || membership.voters.len() > 1
        || records.distrusted(range).is_some_and(is_member)
}

/// Returns the replicas that `range` is about to lose, including one whose replacement is not
/// planned yet.
fn going(records: &Records, range: RangeId) -> BTreeSet<ReplicaId> {
    let planned_move = records.moves.get(&range).map(|record| convert::planned_move(&record.value));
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

#[cfg(test)]
mod tests {
    use holdfast_wire::peer::v1::Room;
    use holdfast_wire::system::v1::{DivergenceRecord, MoveRecord};

    use super::*;
    use crate::shared::fitness::roomiest;
    use crate::system_range::layout::Versioned;

    #[test]
    fn a_leadership_that_may_have_changed_hands_is_not_called_refused() {
        assert!(untaken(&Error::Unconfirmed("the disk does not answer")).is_unknown());
        assert!(untaken(&Error::Stopped("while leadership was handed over".into())).is_unknown());
        assert!(!untaken(&Error::Timeout("no other voter has caught up")).is_unknown());
    }

    #[test]
    fn only_a_replica_that_does_not_lead_refers_to_another() {
        let leader = Some((ReplicaId(1_001), NodeId(2)));
        let refusal = untaken(&Error::NotLeader { leader });
        assert!(is_not_leader(&refusal));
        assert!(is_not_leader(&ApiError::from_info(refusal.info())));
        assert!(!is_not_leader(&untaken(&Error::Timeout("the successor did not take over"))));
    }

    #[test]
    fn a_range_is_left_alone_from_the_finding_that_a_member_differs_until_it_has_gone() {
        let (range, altered) = (RangeId(4), ReplicaId(3));
        let mut membership = MembershipInfo {
            voters: vec![(1..=3).map(ReplicaId).collect()],
            members: (1..=3).map(|id| (ReplicaId(id), NodeId(id))).collect(),
            ..MembershipInfo::default()
        };
        let mut records = Records::default();
        assert!(!is_changing(&records, range, &membership));
        let distrusted_replica_id = altered.0;
        let value = DivergenceRecord { distrusted_replica_id, ..DivergenceRecord::default() };
        records.divergences.insert(range, Versioned { value, revision: 1 });
        assert!(is_changing(&records, range, &membership));
        membership.members.remove(&altered);
        assert!(!is_changing(&records, range, &membership));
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

//! Leader placement: transfers the leadership of ranges on request, for balance, and away from a
//! node that is unfit to lead.
//!
//! Raft elects any up-to-date voter, so leaders would otherwise pile up on some nodes, or stay on a
//! faulty one. There is no central plan. Every node computes the desired leaders from the same
//! cluster map, and transfers only the leaderships that it holds itself.
//!
//! # Terms
//!
//! * A *range* is a shard with its own Raft group, and `HostedReplica` is its replica on this node.
//!   The *cluster map* lists all ranges and their replicas.
//! * An [`Obstacle`] is a reason why a node should rather not lead. It is either the operator's
//!   wish, such as a drain (moving all replicas off it), or a *fault*, such as a full disk or a
//!   poor connection.
//! * The [`LeaderRanking`] orders the voters by their obstacles.
//! * `fitness` tracks the disks and connections of all nodes, and produces that ranking.
//! * A *pin* keeps the balancer from undoing a transfer that an operator requested.
//!
//! # Example
//!
//! Six ranges have voters on a, b and c. Node c restarts, so a and b lead three ranges each. Once c
//! has been healthy for a while, all nodes compute two leaders per node, and a and b transfer the
//! ranges that are assigned elsewhere (`balance`). If the disk of a then fills up, a transfers its
//! leaderships without that delay (`evacuation`).
//!
//! This file has the common part: the choice of a successor, and the transfer itself.

mod balance;
mod evacuation;
mod preferences;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_env::lock::Mutex;
use holdfast_gateway::api::ApiError;
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_replica::{Error, HostedReplica, MembershipInfo};

use crate::shared::Context;
use crate::shared::ranking::{LeaderRanking, Obstacle};
use crate::shared::voters::{all_voters, other_voters};
use crate::system_range::convert;
use crate::system_range::layout::Records;

pub(crate) use balance::Balancer;
pub(crate) use evacuation::Evacuation;

/// Transfers the leadership of ranges.
pub struct LeaderTransfers {
    context: Arc<Context>,
    // Locked because requests arrive on any thread.
    pins: Mutex<BTreeMap<RangeId, preferences::Pin>>,
}

/// The failure of a leadership transfer.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{error}")]
pub(crate) struct TransferError {
    error: ApiError,
    /// Whether the only problem is that the replica does not lead.
    is_not_leader: bool,
}

impl From<ApiError> for TransferError {
    fn from(error: ApiError) -> Self {
        Self { error, is_not_leader: false }
    }
}

impl From<Error> for TransferError {
    fn from(cause: Error) -> Self {
        let reason = cause.to_string();
        let error = match cause {
            // A replica may stop after it has already told its successor to campaign.
            Error::Unconfirmed(_) | Error::Stopped(_) => {
                ApiError::OutcomeUnknown { reason, deadline: false }
            }
            _ => ApiError::FailedPrecondition(reason),
        };
        Self { error, is_not_leader: matches!(cause, Error::NotLeader { .. }) }
    }
}

impl LeaderTransfers {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone(), pins: Mutex::default() }
    }

    /// Transfers the leadership of a range led here to node `to` (0: any). Refuses if the range's
    /// members are changing, or if `to` has a fault for which it would transfer the leadership
    /// back.
    pub(crate) async fn transfer_if_stable(
        &self,
        range: RangeId,
        to: NodeId,
    ) -> Result<NodeId, TransferError> {
        if let Some(hosted) = self.context.registry.hosted().get(&range) {
            let refused = |why| Err(ApiError::FailedPrecondition(why).into());
            if self.is_changing(hosted) {
                let why =
                    "is being moved; its leader cannot be changed until the move has finished";
                return refused(format!("range {} {why}", range.0));
            }
            if to.0 != 0 && !hosted.replica.membership().members.values().any(|node| *node == to) {
                return refused(format!("node {} has no replica of range {}", to.0, range.0));
            }
            let fault = self.context.fitness.ranking().fault(
                to,
                self.context.own.id(),
                &all_voters(hosted),
            );
            if let Some(fault) = fault.filter(|_| to.0 != 0) {
                return refused(format!("node {} {}", to.0, fault.text()));
            }
        }
        self.transfer_to(range, to).await
    }

    /// Transfers the leadership of a range led here to node `to` (0: any), even if the range's
    /// members are changing or `to` has faults.
    pub(crate) async fn transfer_to(
        &self,
        range: RangeId,
        to: NodeId,
    ) -> Result<NodeId, TransferError> {
        let hosted = self.context.registry.hosted().get(&range).cloned();
        let hosted = hosted.ok_or_else(|| {
            ApiError::NotHere(format!("this node has no replica of range {}", range.0))
        })?;
        let mut failure = TransferError::from(ApiError::FailedPrecondition(
            "no other replica is available to take over leadership".to_owned(),
        ));
        for to in self.successors(&hosted, (to.0 != 0).then_some(to)) {
            let refusal = if let Some(to) = to.filter(|to| *to != self.context.own.id())
                && !self.context.transport.can_lead_more(to).await
            {
                let why = "is unreachable, is about to stop, or is waiting for its disk";
                ApiError::FailedPrecondition(format!("node {} {why}", to.0)).into()
            } else if let Some(to) =
                to.filter(|to| self.context.fitness.would_lose_quorum(&hosted, *to))
            {
                let why = "cannot reach a quorum of range";
                ApiError::FailedPrecondition(format!("node {} {why} {}", to.0, range.0)).into()
            } else {
                match hosted.replica.transfer_leader(to).await {
                    Ok(leader) => {
                        let host = hosted.replica.membership().members.get(&leader).copied();
                        return Ok(host.unwrap_or_default());
                    }
                    Err(error) => error.into(),
                }
            };
            // Keep an unknown outcome: a successor that was tried earlier may lead by now.
            if !failure.error.is_unknown() {
                failure = refusal;
            }
        }
        Err(failure)
    }

    /// Whether the members of a led range are changing, or are about to. Its leader then transfers
    /// the leadership if the change requires that, and the balancer would undo the transfer.
    fn is_changing(&self, hosted: &HostedReplica) -> bool {
        is_changing(
            &self.context.system_range.peek(),
            hosted.group.range,
            &hosted.replica.membership(),
        )
    }

    /// Whether a range that is led here can be transferred to a node with a better disk.
    pub fn is_transferring_for_space(&self, range: RangeId) -> bool {
        let hosted = self.context.registry.hosted().get(&range).cloned();
        hosted.is_some_and(|hosted| {
            !self.better_voters(&hosted, &self.context.fitness.ranking()).is_empty()
        })
    }

    /// Returns the nodes of the other voters, without those that the range is about to lose.
    pub(crate) fn staying_voters(&self, hosted: &HostedReplica) -> BTreeSet<NodeId> {
        let leaving = leaving(&self.context.system_range.peek(), hosted.group.range);
        staying(&hosted.replica.membership(), hosted.group.replica, &leaving)
    }

    /// Returns the voters that lack a fault of this node, each with that fault, the best first.
    fn better_voters(
        &self,
        hosted: &HostedReplica,
        ranking: &LeaderRanking,
    ) -> Vec<(NodeId, Obstacle)> {
        let voters = all_voters(hosted);
        let own = ranking.obstacles(self.context.own.id(), &voters);
        let better = ranking.ranked(&voters).into_iter().filter_map(|(obstacles, node)| {
            Some((node, own.deciding_obstacle(&obstacles).filter(|obstacle| obstacle.is_fault())?))
        });
        let can_lead = |node: NodeId| {
            self.staying_voters(hosted).contains(&node)
                && !self.context.fitness.would_lose_quorum(hosted, node)
        };
        better.filter(|(node, _)| can_lead(*node)).collect()
    }

    /// Returns the candidates for the leadership of a range, in the order in which they are tried.
    /// If no node is requested (`to`) and every voter is suitable, the range chooses the most
    /// up-to-date one (`None`). A node that is worse than this one is tried only if all others are
    /// worse too.
    fn successors(&self, hosted: &HostedReplica, to: Option<NodeId>) -> Vec<Option<NodeId>> {
        if to.is_some() {
            return vec![to];
        }
        let (ranking, voters) = (self.context.fitness.ranking(), all_voters(hosted));
        let (own, staying) =
            (ranking.obstacles(self.context.own.id(), &voters), self.staying_voters(hosted));
        let mut others = ranking.ranked(&voters);
        others.retain(|(_, node)| staying.contains(node));
        let Some((best, _)) = others.first().cloned() else {
            return if staying == other_voters(hosted) { vec![None] } else { Vec::new() };
        };
        // A voter that can be reached may be up to date even if it reaches no other node.
        let is_suitable = |(obstacles, node): &(_, NodeId)| {
            *obstacles == best && !self.context.fitness.would_lose_quorum(hosted, *node)
        };
        if staying == other_voters(hosted) && others.iter().all(is_suitable) {
            return vec![None];
        }
        others.retain(|(obstacles, _)| *obstacles <= own || best > own);
        others.into_iter().map(|(_, node)| Some(node)).collect()
    }
}

/// Whether the members of `range` are changing, or are about to. After a consistency check has
/// distrusted a member, it takes a while until its move is planned.
fn is_changing(records: &Records, range: RangeId, membership: &MembershipInfo) -> bool {
    let is_member = |replica| membership.members.contains_key(&replica);
    records.moves.contains_key(&range)
        || membership.voters.len() > 1
        || records.distrusted(range).is_some_and(is_member)
}

/// Returns the replicas that `range` is about to lose, including one whose replacement is not
/// planned yet.
fn leaving(records: &Records, range: RangeId) -> BTreeSet<ReplicaId> {
    let planned_move = records.moves.get(&range).map(|record| convert::planned_move(&record.value));
    let removed = planned_move.into_iter().flat_map(|planned_move| planned_move.remove);
    removed.chain(records.distrusted(range)).collect()
}

/// Returns the nodes of the voters other than `own` and those that are `leaving`, which would
/// transfer the leadership back at once.
fn staying(
    membership: &MembershipInfo,
    own: ReplicaId,
    leaving: &BTreeSet<ReplicaId>,
) -> BTreeSet<NodeId> {
    let voters = membership.voters.last().into_iter().flatten();
    let staying = voters.filter(|id| **id != own && !leaving.contains(*id));
    staying.filter_map(|id| membership.members.get(id).copied()).collect()
}

#[cfg(test)]
mod tests {
    use holdfast_wire::system::v1::{DivergenceRecord, MoveRecord};

    use super::*;
    use crate::system_range::layout::Versioned;

    #[test]
    fn a_leadership_that_may_have_changed_hands_is_not_called_refused() {
        let is_unknown = |cause: Error| TransferError::from(cause).error.is_unknown();
        assert!(is_unknown(Error::Unconfirmed("the disk does not answer")));
        assert!(is_unknown(Error::Stopped("while leadership was handed over".into())));
        assert!(!is_unknown(Error::Timeout("no other voter has caught up")));
    }

    #[test]
    fn only_a_replica_that_does_not_lead_refers_to_another() {
        let leader = Some((ReplicaId(1_001), NodeId(2)));
        assert!(TransferError::from(Error::NotLeader { leader }).is_not_leader);
        assert!(
            !TransferError::from(Error::Timeout("the successor did not take over")).is_not_leader
        );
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
        assert_eq!(leaving(&records, range), BTreeSet::new());
        let value = DivergenceRecord { distrusted_replica_id: 2, ..DivergenceRecord::default() };
        records.divergences.insert(range, Versioned { value, revision: 1 });
        assert_eq!(leaving(&records, range), [ReplicaId(2)].into());
        let value = MoveRecord { remove_replica_ids: vec![3], ..MoveRecord::default() };
        records.moves.insert(range, Versioned { value, revision: 2 });
        assert_eq!(leaving(&records, range), [2, 3].map(ReplicaId).into());
    }
}

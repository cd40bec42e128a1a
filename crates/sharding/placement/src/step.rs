//! Chooses the next step with which the leader of a range (one shard) executes a *move*, a planned
//! change of its replicas.
//!
//! The move, and a *record* for each replica, are stored in another Raft group: range 0, the
//! cluster's metadata. The two groups cannot change atomically, and a leader may act on an outdated
//! plan. So moves and records refer to a Raft membership by its *position*, its index in the
//! range's log. A replica may be added only while the membership that it was *planned on* is
//! current.
//!
//! For example, a move that replaces replica 3 with replica 4 is planned on position 40:
//! 1. The leader adds replica 4 as a learner (row 7 below).
//! 2. It enters a joint membership (row 10), and finishes that at position 43 (row 1).
//! 3. It marks replica 3 as removed: it writes 43 to its record, as *evidence* that the replica has
//!    left (row 5). Until then the record is *active*, and the replica's node must not destroy it.
//! 4. It *ends* the move: it deletes it, and stores the new membership in range 0 (row 9).
//!
//! A *stray* replica has an active record, but is not a member, and no move adds it. It has just
//! been removed, or its move was abandoned. The first row that fits is taken:
//!
//! |    | the leader sees | step |
//! |----|---|---|
//! | 1  | a joint membership whose new voters include the leader | finish it |
//! | 2  | a joint membership whose new voters do not | transfer leadership to one of them |
//! | 3  | a learner that no planned move adds | remove it |
//! | 4  | a stray replica, planned on the current position | fence (see below) |
//! | 5  | a stray replica, planned on an older position | mark it as removed |
//! | 6  | a move planned on a newer position | wait: this leader is deposed or behind |
//! | 7  | a replica to add is no member; the move is planned on this position | add a learner |
//! | 8  | the same, but planned on an older position | end the move |
//! | 9  | those to add are voters, and those to remove have left | end the move: it is done |
//! | 10 | those to add are learners, those to remove are voters | change the voters, once safe |
//! | 11 | anything else | end the move |
//!
//! In row 4, a leader that still sees the abandoned move could yet add the replica. To *fence* is
//! to propose the same voters again. That changes the position, so the replica can never be added.
//!
//! A cached copy of range 0 is enough to execute a planned move, but never to act on its absence.
//! Rows 3 to 5 therefore read the current records first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_env::defect;
use holdfast_model::{LogIndex, NodeId, ReplicaId};

use crate::rule::{Rule, is_enforced};
use crate::{Membership, PlannedMove, RangeRecords, Reason, ReplicaRecord, vote};

/// The leader's knowledge of another member, or of a replica that a move adds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// The duration of the unbroken connection to its node; `None` without one.
    pub connected_for: Option<Duration>,
    /// The last entry it is known to have applied.
    pub applied: LogIndex,
    /// Whether its node has confirmed to this leader that it was created.
    pub is_created: bool,
    /// Whether its node may receive one more snapshot.
    pub has_slot: bool,
    /// Whether its node has disk space for the range.
    pub has_disk_space: bool,
}

/// The view of a replica that leads its range, or believes so.
#[derive(Clone, Copy, Debug)]
pub struct MoveInputs<'a> {
    /// This replica.
    pub replica: ReplicaId,
    /// The last membership in its log.
    pub membership: &'a Membership,
    /// Whether that is committed.
    pub is_committed: bool,
    /// The range's records in this node's copy of range 0, which may be outdated.
    pub copy: &'a RangeRecords,
    /// The same, read linearizably for this call. `None` until a call returns [`MoveStep::Read`].
    pub present: Option<&'a RangeRecords>,
    /// The other replicas, those to add included.
    pub peers: &'a BTreeMap<ReplicaId, Peer>,
    /// The commit index of a second ago. A replica that has applied it counts as caught up.
    pub committed_before: LogIndex,
    /// Whether this node may send one more snapshot.
    pub has_slot: bool,
}

/// A step of a range's leader.
///
/// Each proposal carries the position of the leader's membership as its precondition. Each write to
/// range 0 compares the revision of the record that it changes or deletes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MoveStep {
    /// Nothing is to be done.
    Idle,
    /// Something is to be done, but not now.
    Wait(Reason),
    /// Read the range's records linearizably, then call [`step`] again with them.
    Read,
    /// Propose these voters alone, which ends a joint membership.
    Finish(BTreeSet<ReplicaId>),
    /// Propose the current voters again: it makes every older plan void.
    Fence(BTreeSet<ReplicaId>),
    /// Propose these voters instead of the current ones, through a joint membership.
    ChangeVoters(BTreeSet<ReplicaId>),
    /// Transfer leadership to this replica.
    TransferLeadership(ReplicaId),
    /// Propose the membership without this learner.
    RemoveLearner(ReplicaId),
    /// Create these replicas, empty, on their nodes.
    Create(BTreeMap<ReplicaId, NodeId>),
    /// Propose these replicas as learners, all in one entry.
    AddLearners(BTreeMap<ReplicaId, NodeId>),
    /// Set `removed_at` of the replica's record to the position of the membership.
    MarkRemoved(ReplicaId),
    /// Publish the range's membership and delete the planned move, in one transaction.
    EndMove,
}

/// Returns what the leader of a range does next. Call it again after each step, and whenever one of
/// its inputs may have changed.
pub fn step(leading: &MoveInputs<'_>) -> MoveStep {
    let step = choose(leading);
    assert!(is_safe(leading, &step), "{step:?} breaks an invariant of moves: {leading:?}");
    step
}

/// Whether a step keeps the invariants of this crate. `is_enforced` is false, and `defect!` true,
/// only if a test disables a rule or enables a seeded bug. That rule is then not checked, so that
/// the model checker and the simulation have to notice its consequences.
fn is_safe(leading: &MoveInputs<'_>, step: &MoveStep) -> bool {
    let membership = leading.membership;
    match step {
        MoveStep::AddLearners(_) => {
            let planned_on = leading.copy.planned_move.as_ref().map(|planned| planned.planned_on);
            planned_on == Some(membership.position) || !is_enforced(Rule::Position)
        }
        MoveStep::MarkRemoved(replica) => {
            let record = leading.present.and_then(|present| present.replicas.get(replica));
            let is_outdated = record.is_some_and(|r| r.planned_on < Some(membership.position));
            let is_waived = || {
                !is_enforced(Rule::Fence)
                    || !is_enforced(Rule::Order)
                    || defect!(DEPOSED_LEADER_CONDEMNS)
            };
            !membership.members.contains_key(replica) && (is_outdated || is_waived())
        }
        MoveStep::ChangeVoters(voters) => {
            !membership.is_joint() && (membership.last_voters().len(), voters.len()) != (1, 2)
        }
        MoveStep::Finish(voters) => {
            voters.contains(&leading.replica) || !is_enforced(Rule::TransferLeadership)
        }
        _ => true,
    }
}

fn choose(leading: &MoveInputs<'_>) -> MoveStep {
    if !leading.is_committed {
        return MoveStep::Wait(Reason::Uncommitted);
    }
    if leading.membership.is_joint() {
        return leave_joint(leading);
    }
    if let Some(step) = clean_up(leading) {
        return step;
    }
    leading
        .copy
        .planned_move
        .as_ref()
        .map_or(MoveStep::Idle, |planned_move| execute_move(leading, planned_move))
}

/// Rows 1 and 2.
///
/// A leader outside the new set must not finish it. An only voter campaigns at once, whatever lease
/// it has granted, and the old leader would continue to serve reads.
fn leave_joint(leading: &MoveInputs<'_>) -> MoveStep {
    let new = leading.membership.last_voters();
    if new.contains(&leading.replica) || !is_enforced(Rule::TransferLeadership) {
        return MoveStep::Finish(new.clone());
    }
    vote::transfer_leadership(leading, new)
}

/// Rows 3 to 5: everything that no planned move adds.
fn clean_up(leading: &MoveInputs<'_>) -> Option<MoveStep> {
    let membership = leading.membership;
    let is_named = |replica: ReplicaId| {
        leading.copy.adds(replica) || leading.present.is_some_and(|records| records.adds(replica))
    };
    let learner = membership.learners().find(|id| !is_named(*id));
    let records = leading.present.unwrap_or(leading.copy);
    let stray = records.replicas.iter().find(|(id, record)| {
        let is_member = membership.members.contains_key(id);
        record.is_active() && !is_member && !is_named(**id) && is_older(record, membership.position)
    });
    if learner.is_none() && stray.is_none() {
        return None;
    }
    if leading.present.is_none() {
        return Some(MoveStep::Read);
    }
    if let Some(learner) = learner {
        return Some(MoveStep::RemoveLearner(learner));
    }
    let (replica, record) = stray?;
    if record.planned_on == Some(membership.position) && is_enforced(Rule::Fence) {
        return Some(MoveStep::Fence(membership.last_voters().clone()));
    }
    Some(MoveStep::MarkRemoved(*replica))
}

/// Whether the replica was planned on `position` or an older one. If not, this leader is deposed or
/// behind, and others may have made a voter of it.
fn is_older(record: &ReplicaRecord, position: LogIndex) -> bool {
    record.planned_on <= Some(position)
        || !is_enforced(Rule::Order)
        || defect!(DEPOSED_LEADER_CONDEMNS)
}

/// Rows 6 to 11.
fn execute_move(leading: &MoveInputs<'_>, planned_move: &PlannedMove) -> MoveStep {
    let membership = leading.membership;
    let is_planned_here = membership.position == planned_move.planned_on;
    if membership.position < planned_move.planned_on && is_enforced(Rule::Order) {
        return MoveStep::Wait(Reason::LeaderIsBehind);
    }
    let is_outside = |(id, _): &(&ReplicaId, &NodeId)| !membership.members.contains_key(id);
    let outside: BTreeMap<_, _> =
        planned_move.add.iter().filter(is_outside).map(|(id, node)| (*id, *node)).collect();
    if !outside.is_empty() {
        let may_enter = is_planned_here || !is_enforced(Rule::Position);
        return if may_enter { add_learners(leading, outside) } else { MoveStep::EndMove };
    }
    let adds_learners = planned_move.add.keys().all(|id| membership.is_learner(*id));
    let removes_voters = planned_move.remove.iter().all(|id| membership.is_voter(*id));
    let is_done = planned_move.add.keys().all(|id| membership.is_voter(*id))
        && !planned_move.remove.iter().any(|id| membership.members.contains_key(id));
    if is_done
        || !adds_learners
        || !removes_voters
        || (planned_move.add.is_empty() && !is_planned_here)
    {
        return MoveStep::EndMove;
    }
    vote::change(leading, planned_move)
}

/// Row 7. All new replicas join in one entry, since that entry changes the position.
fn add_learners(leading: &MoveInputs<'_>, newcomers: BTreeMap<ReplicaId, NodeId>) -> MoveStep {
    if !leading.has_slot {
        return MoveStep::Wait(Reason::SourceIsBusy);
    }
    let peer = |id: &ReplicaId| leading.peers.get(id).copied().unwrap_or_default();
    let obstacle = |(id, node): (&ReplicaId, &NodeId)| {
        let peer = peer(id);
        if peer.connected_for.is_none() {
            Some(Reason::Disconnected(*id))
        } else if !peer.has_disk_space {
            Some(Reason::NoSpace(*node))
        } else {
            (!peer.has_slot).then_some(Reason::TargetIsBusy(*node))
        }
    };
    if let Some(obstacle) = newcomers.iter().find_map(obstacle) {
        return MoveStep::Wait(obstacle);
    }
    if newcomers.keys().all(|id| peer(id).is_created) {
        let count = if defect!(LEARNERS_ADDED_SINGLY) { 1 } else { newcomers.len() };
        MoveStep::AddLearners(newcomers.into_iter().take(count).collect())
    } else {
        MoveStep::Create(newcomers)
    }
}

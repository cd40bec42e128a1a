//! The conditions under which a range's leader changes the voters.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_model::ReplicaId;

use crate::rule::{Rule, holds};
use crate::{Leading, MoveStep, PlannedMove, Reason};

/// The connection that newcomers of a single voter must have had before they vote. Two of them are
/// a majority at once, and the old voter alone could not go back.
const CONNECTED_MIN: Duration = Duration::from_secs(60);

/// Returns the number of votes that decide among `voters`.
pub(crate) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Replaces the voters as planned, as soon as nothing speaks against it. Its newcomers are
/// learners, and those it removes vote.
pub(crate) fn change(leading: &Leading<'_>, planned_move: &PlannedMove) -> MoveStep {
    let old = leading.membership.last_voters();
    let staying: BTreeSet<ReplicaId> = old.difference(&planned_move.remove).copied().collect();
    let new: BTreeSet<ReplicaId> = staying.iter().chain(planned_move.add.keys()).copied().collect();
    if new.is_empty() {
        return MoveStep::EndMove;
    }
    if let Some(obstacle) = obstacle(leading, planned_move, old, &staying, &new) {
        return MoveStep::Wait(obstacle);
    }
    if planned_move.remove.contains(&leading.replica) && !staying.is_empty() {
        return hand_over(leading, &staying);
    }
    MoveStep::ChangeVoters(new)
}

fn obstacle(
    leading: &Leading<'_>,
    planned_move: &PlannedMove,
    old: &BTreeSet<ReplicaId>,
    staying: &BTreeSet<ReplicaId>,
    new: &BTreeSet<ReplicaId>,
) -> Option<Reason> {
    let newcomers = || planned_move.add.keys().copied();
    if let Some(obstacle) = newcomers().find_map(|id| lag(leading, id)) {
        return Some(obstacle);
    }
    let answering = staying.iter().filter(|id| lag(leading, **id).is_none()).count();
    let needed = majority(new.len());
    // Without a newcomer, two voters are left that both have to answer.
    let is_asked = new.len() > 2 || planned_move.add.is_empty();
    let is_asked = is_asked && old.len() > 1 && holds(Rule::SilentVoters);
    if is_asked && answering < needed {
        return Some(Reason::VotersAreSilent { answering, needed });
    }
    if old.len() > 1 {
        return None;
    }
    if new.len() == 2 {
        return Some(Reason::ThirdNodeIsMissing);
    }
    let connected_for = |id| leading.peers.get(&id).and_then(|peer| peer.connected_for);
    let is_new = |id: &ReplicaId| connected_for(*id).is_none_or(|time| time < CONNECTED_MIN);
    newcomers().find(is_new).map(Reason::Unproven)
}

/// Returns why `replica` cannot be counted on now, if so.
fn lag(leading: &Leading<'_>, replica: ReplicaId) -> Option<Reason> {
    if replica == leading.replica {
        return None;
    }
    match leading.peers.get(&replica) {
        Some(peer) if peer.connected_for.is_some() || defect!(SILENT_NEWCOMER_VOTES) => {
            (peer.applied < leading.committed_before).then_some(Reason::CatchingUp(replica))
        }
        _ => Some(Reason::Disconnected(replica)),
    }
}

/// Hands leadership to the member of `set` that has applied most.
pub(crate) fn hand_over(leading: &Leading<'_>, set: &BTreeSet<ReplicaId>) -> MoveStep {
    let able = set.iter().copied().filter(|id| lag(leading, *id).is_none());
    let applied = |id: &ReplicaId| leading.peers.get(id).map(|peer| peer.applied);
    let successor = able.filter(|id| *id != leading.replica).max_by_key(applied);
    successor.map_or(MoveStep::Wait(Reason::NoSuccessor), MoveStep::HandOver)
}

//! Decides when the leader of a range (one shard) may change its voters in a replica move.
//!
//! The *newcomers*, the replicas that the move adds, must have caught up as learners. Enough of the
//! remaining voters must respond to form a majority of the new set. A leader that is itself being
//! removed transfers its leadership first.
//!
//! `MoveInputs` is the leader's view of its range: its membership, and the state of its peers. A
//! `MoveStep` is the leader's next action, and a `Reason` explains to operators why the move waits.
//! `committed_before` is the commit index of a second ago: a replica that has applied it counts as
//! caught up.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_model::ReplicaId;

use crate::rule::{Rule, is_enforced};
use crate::{MoveInputs, MoveStep, PlannedMove, Reason};

/// The time for which newcomers must have been connected before they vote, in a range that has a
/// single voter. Two of them are a majority at once, and the old voter alone could not undo the
/// change.
const CONNECTED_MIN: Duration = Duration::from_secs(60);

/// Returns the size of a majority of `voters`.
pub(crate) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Replaces the voters as planned, as soon as that is safe. The move's newcomers must be learners,
/// and the replicas that it removes voters.
pub(crate) fn change(leading: &MoveInputs<'_>, planned_move: &PlannedMove) -> MoveStep {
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
        return transfer_leadership(leading, &staying);
    }
    MoveStep::ChangeVoters(new)
}

/// Returns why the voters cannot change from `old` to `new` now. `staying` are in both sets.
fn obstacle(
    leading: &MoveInputs<'_>,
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
    // The staying voters that respond must be a majority of the new set. Replacing one of two
    // voters is exempt, because only one stays. A move that only removes voters is not: if it
    // leaves two, both must respond. `is_enforced` is true unless a test disables the rule.
    let needs_majority = new.len() > 2 || planned_move.add.is_empty();
    let needs_majority = needs_majority && old.len() > 1 && is_enforced(Rule::ReachableMajority);
    if needs_majority && answering < needed {
        return Some(Reason::VotersAreUnreachable { answering, needed });
    }
    if old.len() > 1 {
        return None;
    }
    if new.len() == 2 {
        // A single voter never becomes two: the loss of either would stop the range.
        return Some(Reason::ThirdNodeIsMissing);
    }
    let connected_for = |id| leading.peers.get(&id).and_then(|peer| peer.connected_for);
    let is_new = |id: &ReplicaId| connected_for(*id).is_none_or(|time| time < CONNECTED_MIN);
    newcomers().find(is_new).map(Reason::RecentlyConnected)
}

/// Returns why `replica` cannot be counted on now, if so.
fn lag(leading: &MoveInputs<'_>, replica: ReplicaId) -> Option<Reason> {
    if replica == leading.replica {
        return None;
    }
    match leading.peers.get(&replica) {
        // `defect!` is a seeded bug that only tests enable: the connection is not checked.
        Some(peer) if peer.connected_for.is_some() || defect!(SILENT_NEWCOMER_VOTES) => {
            (peer.applied < leading.committed_before).then_some(Reason::CatchingUp(replica))
        }
        _ => Some(Reason::Disconnected(replica)),
    }
}

/// Transfers leadership to the member of `set` that has applied most.
pub(crate) fn transfer_leadership(leading: &MoveInputs<'_>, set: &BTreeSet<ReplicaId>) -> MoveStep {
    let able = set.iter().copied().filter(|id| lag(leading, *id).is_none());
    let applied = |id: &ReplicaId| leading.peers.get(id).map(|peer| peer.applied);
    let successor = able.filter(|id| *id != leading.replica).max_by_key(applied);
    successor.map_or(MoveStep::Wait(Reason::NoSuccessor), MoveStep::TransferLeadership)
}

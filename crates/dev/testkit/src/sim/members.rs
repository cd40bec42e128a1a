//! Checks the invariants of the Raft memberships of ranges in a simulated run.
//!
//! The *position* of a membership is its log entry. A membership is *uniform* unless it is a joint
//! one. Range 0, the cluster's metadata, records for a new replica the position on which its
//! addition was *planned*. For a removed replica it records the *evidence*: a position from which
//! that replica is no member.
//!
//! * All replicas know the same members at a position.
//! * A replica enters a range once: one that was removed is never a member again.
//! * A new replica enters by the first change after the position that it was planned on, or never.
//! * A uniform membership was proposed by one of its voters.
//! * One voter never becomes two, and a range of three or more never has fewer than three. The
//!   exception is a damaged replica: if no node is free, it is removed before it is replaced.
//! * No membership contains a replica whose evidence is at or before its position.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use holdfast_model::{LogIndex, RangeId, ReplicaId};
use holdfast_replica::MembershipInfo;

use super::cluster::Violation;

/// Maximum number of memberships kept of each range; the oldest go first.
const KEPT_MAX: usize = 256;

/// The committed memberships of a range, by position.
type Past = BTreeMap<LogIndex, MembershipInfo>;

/// The checker, with all memberships it has seen.
#[derive(Debug, Default)]
pub(super) struct Members {
    past: BTreeMap<RangeId, Past>,
    /// The evidence against replicas.
    removed_at: BTreeMap<ReplicaId, LogIndex>,
    /// The ranges of newcomers, and the positions that they were planned on.
    planned_on: BTreeMap<ReplicaId, (RangeId, LogIndex)>,
    /// Whether any replica was damaged so far.
    pub(super) has_damage: bool,
    /// Whether a recovery may have made replicas the only members of their ranges.
    pub(super) has_recovery: bool,
}

impl Members {
    /// Checks a membership as some replica of `range` knows it.
    pub(super) fn note(
        &mut self,
        range: RangeId,
        membership: &MembershipInfo,
    ) -> Result<(), Violation> {
        let Some(position) = membership.position.filter(|_| membership.committed) else {
            return Ok(());
        };
        let past = self.past.entry(range).or_default();
        match past.get(&position.index) {
            Some(known) if known == membership => return Ok(()),
            Some(known) => {
                return Err(Violation(format!("{range} has {membership:?} and {known:?}")));
            }
            None => past.insert(position.index, membership.clone()),
        };
        if past.len() > KEPT_MAX {
            past.pop_first();
        }
        let voters_min = if self.has_damage { 2 } else { 3 };
        // New replicas also replay the memberships from before a recovery.
        let is_alone = |known: &MembershipInfo| known.voters.iter().all(|set| set.len() == 1);
        let forced = past.values().position(is_alone);
        let since = past.values().skip(forced.filter(|_| self.has_recovery).unwrap_or(0));
        let fault = fault(since, voters_min).or_else(|| self.condemned(membership));
        let fault = fault.or_else(|| self.misplaced(range));
        fault.map_or(Ok(()), |fault| Err(Violation(format!("{range}: {fault}"))))
    }

    /// Checks the evidence that the membership at `removed_at` does not have `replica`.
    pub(super) fn condemn(
        &mut self,
        replica: ReplicaId,
        removed_at: LogIndex,
    ) -> Result<(), Violation> {
        if self.removed_at.insert(replica, removed_at) == Some(removed_at) {
            return Ok(());
        }
        let mut known = self.past.values().flat_map(BTreeMap::values);
        let fault = known.find_map(|membership| self.condemned(membership));
        fault.map_or(Ok(()), |fault| Err(Violation(fault)))
    }

    /// Checks the members of `range` against the plan that `replica` joins them after `planned_on`.
    pub(super) fn plan(
        &mut self,
        range: RangeId,
        replica: ReplicaId,
        planned_on: LogIndex,
    ) -> Result<(), Violation> {
        let plan = (range, planned_on);
        if self.planned_on.insert(replica, plan) == Some(plan) {
            return Ok(());
        }
        self.misplaced(range).map_or(Ok(()), |fault| Err(Violation(format!("{range}: {fault}"))))
    }

    /// Returns the first newcomer that entered `range` at another position than planned.
    fn misplaced(&self, range: RangeId) -> Option<String> {
        let past = self.past.get(&range)?;
        let mut planned = self.planned_on.iter().filter(|(_, (of, _))| *of == range);
        let (replica, (_, planned_on)) = planned.find(|(replica, (_, planned_on))| {
            let is_member =
                |(_, known): (&LogIndex, &MembershipInfo)| known.members.contains_key(*replica);
            let later = past.range((Bound::Excluded(*planned_on), Bound::Unbounded));
            // Once it is missing, it stays so.
            past.range(..=*planned_on).any(is_member)
                || later.map(is_member).skip_while(|is_there| *is_there).any(|is_there| is_there)
        })?;
        Some(format!("{replica} was planned on {planned_on:?} and entered elsewhere: {past:?}"))
    }

    fn condemned(&self, membership: &MembershipInfo) -> Option<String> {
        let position = membership.position?.index;
        let is_condemned = |id: &&ReplicaId| {
            self.removed_at.get(id).is_some_and(|removed_at| *removed_at <= position)
        };
        let replica = membership.members.keys().find(is_condemned)?;
        Some(format!("there is older evidence against {replica} of {membership:?}"))
    }

    /// Returns the newest committed membership that was seen of `range`.
    pub(super) fn last(&self, range: RangeId) -> Option<&MembershipInfo> {
        self.past.get(&range)?.values().next_back()
    }

    /// Returns the last position of each range.
    pub(super) fn positions(&self) -> BTreeMap<RangeId, LogIndex> {
        let last = |(range, past): (&RangeId, &Past)| Some((*range, *past.last_key_value()?.0));
        self.past.iter().filter_map(last).collect()
    }
}

/// Returns what is wrong with the memberships of a range, which keeps at least `voters_min` voters
/// once it has three.
fn fault<'a>(past: impl Iterator<Item = &'a MembershipInfo>, voters_min: usize) -> Option<String> {
    let (mut seen, mut gone) = (BTreeSet::<ReplicaId>::new(), BTreeSet::<ReplicaId>::new());
    let mut before = 0;
    for membership in past {
        let is_member = |id: &ReplicaId| membership.members.contains_key(id);
        if let Some(replica) = gone.iter().find(|id| is_member(id)) {
            return Some(format!("{replica} came back: {membership:?}"));
        }
        gone.extend(seen.iter().copied().filter(|id| !is_member(id)));
        seen.extend(membership.members.keys().copied());
        let [voters] = membership.voters.as_slice() else { continue };
        // No node proposed the first members.
        let proposer = membership.position.filter(|position| position.term.0 > 0);
        if let Some(proposer) = proposer.filter(|position| !voters.contains(&position.leader)) {
            return Some(format!("proposed by {}, which left: {membership:?}", proposer.leader));
        }
        let now = voters.len();
        if (before == 1 && now == 2) || (before >= 3 && now < voters_min) {
            return Some(format!("{before} voters became {now}: {membership:?}"));
        }
        before = now;
    }
    None
}

#[cfg(test)]
mod tests {
    use holdfast_kv::LogPosition;
    use holdfast_model::{NodeId, Term};

    use super::*;

    const RANGE: RangeId = RangeId(7);

    /// Members that `leader` proposed at `index`, all of them voters.
    fn members(index: u64, leader: u64, voters: &[u64]) -> MembershipInfo {
        let (leader, index) = (ReplicaId(leader), LogIndex(index));
        MembershipInfo {
            position: Some(LogPosition { term: Term(1), leader, index }),
            committed: true,
            voters: vec![voters.iter().copied().map(ReplicaId).collect()],
            members: voters.iter().map(|id| (ReplicaId(*id), NodeId(*id))).collect(),
        }
    }

    /// Whether a range may have all of these memberships.
    fn is_right(past: &[MembershipInfo]) -> bool {
        let mut checker = Members::default();
        past.iter().all(|membership| checker.note(RANGE, membership).is_ok())
    }

    #[test]
    fn a_replica_that_left_a_range_never_comes_back_in_whatever_order_it_is_seen() {
        let with = |index| members(index, 1, &[1, 2, 3]);
        let without = members(5, 1, &[1, 2, 4]);
        assert!(is_right(&[with(3), without.clone()]));
        assert!(!is_right(&[with(3), without.clone(), with(8)]));
        assert!(!is_right(&[with(3), with(8), without]));
    }

    #[test]
    fn uniform_members_are_proposed_by_one_of_them_and_joint_ones_by_any() {
        assert!(is_right(&[members(3, 1, &[1, 2, 3]), members(5, 2, &[2, 3, 4])]));
        assert!(!is_right(&[members(3, 1, &[1, 2, 3]), members(5, 1, &[2, 3, 4])]));
        let mut joint = members(5, 1, &[2, 3, 4]);
        joint.voters.push([ReplicaId(1)].into());
        assert!(is_right(&[joint]));
    }

    #[test]
    fn one_voter_becomes_three_and_three_never_become_one() {
        assert!(is_right(&[members(3, 1, &[1]), members(5, 1, &[1, 2, 3])]));
        assert!(!is_right(&[members(3, 1, &[1]), members(5, 1, &[1, 2])]));
        assert!(!is_right(&[members(3, 1, &[1, 2, 3]), members(5, 1, &[1])]));
    }

    #[test]
    fn three_voters_become_two_only_if_a_replica_was_damaged() {
        for has_damage in [false, true] {
            let mut checker = Members { has_damage, ..Members::default() };
            let past: [(u64, &[u64]); 3] = [(3, &[1, 2, 3]), (5, &[1, 2]), (7, &[1, 2, 4])];
            let is_right =
                past.map(|(index, voters)| checker.note(RANGE, &members(index, 1, voters)).is_ok());
            assert_eq!(is_right, [true, has_damage, has_damage]);
        }
    }

    #[test]
    fn a_newcomer_enters_right_after_the_position_it_was_planned_on_or_never() {
        let is_right_if_planned_on = |index| {
            let mut checker = Members::default();
            let mut is_right = checker.plan(RANGE, ReplicaId(4), LogIndex(index)).is_ok();
            for known in [members(3, 1, &[1, 2, 3]), members(5, 1, &[1, 2, 3, 4])] {
                is_right &= checker.note(RANGE, &known).is_ok();
            }
            is_right
        };
        assert_eq!([2, 3, 5].map(is_right_if_planned_on), [false, true, false]);
        let mut checker = Members::default();
        assert!(checker.note(RANGE, &members(3, 1, &[1, 2, 3])).is_ok());
        assert!(checker.plan(RANGE, ReplicaId(4), LogIndex(3)).is_ok());
        assert!(checker.plan(RANGE, ReplicaId(3), LogIndex(3)).is_err(), "it is there already");
    }

    #[test]
    fn evidence_is_against_what_is_no_member_from_then_on() {
        let mut checker = Members::default();
        assert!(checker.note(RANGE, &members(5, 1, &[1, 2, 3])).is_ok());
        assert!(checker.condemn(ReplicaId(4), LogIndex(5)).is_ok());
        assert!(checker.condemn(ReplicaId(3), LogIndex(6)).is_ok());
        assert!(checker.note(RANGE, &members(7, 1, &[1, 2, 3])).is_err());
        assert!(checker.condemn(ReplicaId(2), LogIndex(4)).is_err());
    }
}

//! Statistics of replica moves, for metrics and alerts.
//!
//! A *joint* membership has both the old and the new voters, and needs a majority of each. It
//! should last only a moment, so its age is monitored.
//!
//! A *move* adds and removes replicas of one range (shard). The leader of range 0, which stores the
//! cluster's metadata, plans the moves, and each range's leader executes them.
//!
//! A `Reason` says why one range's move waits. `Records` is a decoded copy of range 0.
//! `Trigger::Round` runs the loop's next step when the node's shared timer next wakes its control
//! loops.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_model::{LogIndex, RangeId, ReplicaId};
use holdfast_placement::Reason;
use holdfast_replica::GroupId;

use super::status::MoveStatus;
use super::waits::MoveWaitReasons;
use crate::control::{ControlLoop, Trigger};
use crate::shared::Context;
use crate::system_range::layout::{Records, is_removed};

/// Shortest pause between two polls of the memberships of the ranges that are led here.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A joint membership that is older needs the attention of an operator.
const JOINT_MAX: Duration = Duration::from_secs(10);

/// Statistics of replica moves on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MoveStats {
    /// Ranges led here that get or lose replicas.
    pub moving: u64,
    /// Ranges led here whose move has to wait, except those that only lack a third node: a single
    /// voter becomes three at once, never two. The leader of range 0 adds all ranges whose move
    /// cannot even begin.
    pub waiting: u64,
    /// Age of the oldest joint membership of a range led here; 0 = there is none.
    pub joint_for: Duration,
    /// Replicas here that range 0 has no record of, or has marked as removed.
    pub unrecorded: u64,
}

/// The ranges with a joint membership: the index of its entry, and when it was first seen.
#[derive(Debug, Default)]
pub(super) struct JointMemberships(BTreeMap<RangeId, (LogIndex, Duration)>);

impl JointMemberships {
    /// Replaces the memberships by the `present` ones. One that was there before keeps its age.
    fn update(&mut self, present: BTreeMap<RangeId, LogIndex>, now: Duration) {
        let since = |range, index| match self.0.get(&range) {
            Some((known, since)) if *known == index => *since,
            _ => now,
        };
        let present = present.into_iter();
        self.0 = present.map(|(range, index)| (range, (index, since(range, index)))).collect();
    }

    fn oldest(&self, now: Duration) -> Option<(RangeId, Duration)> {
        let ages = self.0.iter().map(|(range, (_, since))| (*range, now.saturating_sub(*since)));
        ages.max_by_key(|(_, age)| *age)
    }
}

/// The loop that measures the age of joint memberships.
pub(crate) struct JointMonitor {
    context: Arc<Context>,
    waits: Arc<MoveWaitReasons>,
}

impl JointMonitor {
    pub(crate) fn new(context: &Arc<Context>, waits: &Arc<MoveWaitReasons>) -> Self {
        Self { context: context.clone(), waits: waits.clone() }
    }

    /// Returns the ranges led here with two sets of voters, each with the entry that began it.
    fn joint_memberships(&self) -> BTreeMap<RangeId, LogIndex> {
        let hosted = self.context.registry.hosted();
        let leading = hosted.iter().filter(|(_, hosted)| hosted.leads());
        let joint = leading.filter_map(|(range, hosted)| {
            let membership = hosted.replica.membership();
            let position = membership.position.filter(|_| membership.is_joint())?;
            Some((*range, position.index))
        });
        joint.collect()
    }
}

impl ControlLoop for JointMonitor {
    fn first_trigger(&self) -> Trigger {
        Trigger::Round
    }

    /// Notes since when the ranges that are led here have had two sets of voters.
    async fn step(&mut self) -> Trigger {
        let joint = self.joint_memberships();
        self.waits.joint.lock().update(joint, self.context.clock.monotonic());
        self.context.rounds.sleep_aligned(POLL_INTERVAL).await;
        Trigger::Round
    }
}

impl MoveStatus {
    /// Describes the oldest joint membership if it does not end. Such a range needs majorities of
    /// two sets of voters.
    pub(crate) fn unfinished_change(&self) -> Option<String> {
        let oldest = self.waits.joint.lock().oldest(self.context.clock.monotonic());
        let (range, age) = oldest.filter(|(_, age)| *age > JOINT_MAX)?;
        let seconds = age.as_secs();
        Some(format!(
            "range {} has been in joint consensus (two sets of voters) for {seconds} s",
            range.0
        ))
    }

    /// Returns the statistics of moves. Cost: a pass over all replicas here and the planned moves
    /// of their ranges.
    pub fn move_stats(&self) -> MoveStats {
        let records = self.context.system_range.load();
        let hosted = self.context.registry.hosted();
        // `waits.moving()` says why the moves of the ranges led here wait, and `waits.planned()`
        // why moves cannot begin, which only the leader of range 0 knows.
        // `registry.replicas_with_log()` lists all replicas with a log here, running or not.
        let waiting = self.waits.moving();
        let mut figures = MoveStats {
            waiting: stuck(&records, &self.waits.planned()),
            unrecorded: unrecorded(&records, &self.context.registry.replicas_with_log()),
            ..MoveStats::default()
        };
        for (range, _) in hosted.iter().filter(|(_, hosted)| hosted.leads()) {
            if records.moves.contains_key(range) {
                match waiting.get(range) {
                    Some(Reason::ThirdNodeIsMissing) => {}
                    Some(_) => figures.waiting += 1,
                    None if self.waits.is_failing(*range) => figures.waiting += 1,
                    None => figures.moving += 1,
                }
            }
        }
        let oldest = self.waits.joint.lock().oldest(self.context.clock.monotonic());
        figures.joint_for = oldest.map(|(_, age)| age).unwrap_or_default();
        figures
    }
}

/// Counts the ranges whose move cannot begin, given the `reasons` why they wait. It ignores reasons
/// that pass with time, and those that only mean that there are too few nodes.
fn stuck(records: &Records, reasons: &BTreeMap<RangeId, Reason>) -> u64 {
    use Reason::{
        CleaningUp, Maintained, NodeIsJoining, Queued, Rewriting, Splitting, TooFewNodes,
        WeightsMayChange,
    };
    let stuck = reasons.iter().filter(|(range, reason)| {
        let is_temporary = matches!(
            reason,
            CleaningUp | Maintained(_) | Queued | Rewriting | Splitting | WeightsMayChange(_)
        );
        let has_no_node = matches!(reason, TooFewNodes { .. } | NodeIsJoining(_));
        !is_temporary && !has_no_node && !records.moves.contains_key(*range)
    });
    stuck.count() as u64
}

/// Counts the replicas without an active record; none before the records are known.
fn unrecorded(records: &Records, replicas: &[GroupId]) -> u64 {
    if records.cluster.is_none() {
        return 0;
    }
    let is_active =
        |id: &ReplicaId| records.replicas.get(id).is_some_and(|r| !is_removed(&r.value));
    replicas.iter().filter(|group| !is_active(&group.replica)).count() as u64
}

#[cfg(test)]
mod tests {
    use holdfast_wire::system::v1::{Cluster, MoveRecord, ReplicaRecord, replica_record};

    use super::*;
    use crate::system_range::layout::Versioned;

    #[test]
    fn a_joint_membership_ages_until_another_one_takes_its_place() {
        let (mut joint, second) = (JointMemberships::default(), Duration::from_secs);
        let present = |ranges: &[(u64, u64)]| {
            ranges.iter().map(|(range, index)| (RangeId(*range), LogIndex(*index))).collect()
        };
        assert_eq!(joint.oldest(second(1)), None);
        joint.update(present(&[(4, 7)]), second(1));
        joint.update(present(&[(4, 7), (5, 3)]), second(9));
        assert_eq!(joint.oldest(second(12)), Some((RangeId(4), second(11))));
        joint.update(present(&[(4, 9), (5, 3)]), second(13));
        assert_eq!(joint.oldest(second(13)), Some((RangeId(5), second(4))));
        joint.update(present(&[]), second(14));
        assert_eq!(joint.oldest(second(14)), None);
    }

    #[test]
    fn ranges_whose_move_cannot_begin_count_as_waiting() {
        let mut records = Records::default();
        records.moves.insert(RangeId(1), Versioned { value: MoveRecord::default(), revision: 1 });
        let few = Reason::TooFewNodes { replicas: 3, nodes: 2 };
        let reasons = [Reason::NoSpaceAnywhere, Reason::NoSpaceAnywhere, Reason::Queued, few];
        let reasons = (1..).map(RangeId).zip(reasons).collect();
        assert_eq!(stuck(&records, &reasons), 1, "the move of range 1 is counted elsewhere");
    }

    #[test]
    fn replicas_that_range_0_does_not_want_are_counted_once_it_is_known() {
        let replicas = [1_000, 1_001, 1_002];
        let replicas = replicas.map(|id| GroupId { range: RangeId(4), replica: ReplicaId(id) });
        let mut records = Records::default();
        assert_eq!(unrecorded(&records, &replicas), 0);
        records.cluster = Some(Versioned { value: Cluster::default(), revision: 1 });
        for (id, state) in
            [(1_000, replica_record::State::Active), (1_001, replica_record::State::Removed)]
        {
            let value = ReplicaRecord { state: state.into(), ..ReplicaRecord::default() };
            records.replicas.insert(ReplicaId(id), Versioned { value, revision: 1 });
        }
        assert_eq!(unrecorded(&records, &replicas), 2);
    }
}

//! The moves that this node's planner has recently cancelled, for the operator.
//!
//! A *move* adds and removes replicas of one range (shard). The *planner* writes moves to the
//! cluster's metadata (`Records`), and cancels one with `Decision::Withdraw`.
//!
//! Most cancelled moves are planned again, or leave a reason why the range waits. A move that an
//! operator requested would disappear without a trace. It has the same cause as a balancing move,
//! `Cause::Balance`, so both kinds are kept.

use std::collections::VecDeque;
use std::time::Duration;

use holdfast_model::RangeId;
use holdfast_placement::{Cause, Decision};
use holdfast_wire::v1;

use super::status::describe_move;
use crate::system_range::convert;
use crate::system_range::layout::Records;

/// Time for which a cancelled move is reported.
const REPORTED_FOR: Duration = Duration::from_secs(600);
/// Maximum number of cancelled moves that are kept.
const KEPT_MAX: usize = 64;

/// The cancelled moves, oldest first, each with the monotonic time of its end.
#[derive(Debug, Default)]
pub(super) struct CancelledMoves(VecDeque<(Duration, v1::CancelledMove)>);

impl CancelledMoves {
    /// Records a `decision` that was made on `records` and has been written, if it cancels a move.
    pub(super) fn note(&mut self, records: &Records, decision: &Decision, now: Duration) {
        let Decision::Withdraw { range, reason } = decision else { return };
        let Some(record) = records.moves.get(range) else { return };
        let planned_move = convert::planned_move(&record.value);
        if planned_move.cause != Cause::Balance {
            return;
        }
        self.0.retain(|(_, known)| range_of(known) != Some(*range));
        if self.0.len() == KEPT_MAX {
            self.0.pop_front();
        }
        let planned = Some(describe_move(records, *range, &planned_move));
        self.0.push_back((now, v1::CancelledMove { planned, reason: reason.to_string() }));
    }

    /// Drops the cancelled moves that have expired, and those whose range has another move.
    pub(super) fn forget(&mut self, records: &Records, now: Duration) {
        let is_replaced = |planned: &v1::Move| {
            let range = RangeId(planned.range_id);
            let current = records.moves.get(&range).map(|r| convert::planned_move(&r.value));
            current.is_some_and(|current| current.since.as_millis() != planned.since_ms.into())
        };
        self.0.retain(|(ended, known)| {
            now.saturating_sub(*ended) < REPORTED_FOR
                && !known.planned.as_ref().is_some_and(is_replaced)
        });
    }

    /// Returns the moves that are still reported.
    pub(super) fn list(&mut self, records: &Records, now: Duration) -> Vec<v1::CancelledMove> {
        self.forget(records, now);
        self.0.iter().map(|(_, known)| known.clone()).collect()
    }
}

fn range_of(cancelled: &v1::CancelledMove) -> Option<RangeId> {
    cancelled.planned.as_ref().map(|planned| RangeId(planned.range_id))
}

#[cfg(test)]
mod tests {
    use holdfast_model::{LogIndex, NodeId, ReplicaId};
    use holdfast_placement::{PlannedMove, Reason};

    use super::*;
    use crate::system_range::layout::Versioned;

    const NOW: Duration = Duration::from_secs(7);

    /// Returns records in which `range` moves to node 4.
    fn moving(range: u64, cause: Cause, since_ms: u64) -> Records {
        let planned_move = PlannedMove {
            add: [(ReplicaId(1_002), NodeId(4))].into(),
            remove: [ReplicaId(1_001)].into(),
            planned_on: LogIndex(7),
            cause,
            since: Duration::from_millis(since_ms),
        };
        let value = convert::move_record(&planned_move);
        let moves = [(RangeId(range), Versioned { value, revision: 1 })].into();
        Records { moves, ..Records::default() }
    }

    fn cancel(cancelled: &mut CancelledMoves, range: u64, cause: Cause) {
        let reason = Reason::NoSpace(NodeId(4));
        let decision = Decision::Withdraw { range: RangeId(range), reason };
        cancelled.note(&moving(range, cause, 5), &decision, NOW);
    }

    #[test]
    fn a_cancelled_move_is_reported_with_its_reason_for_a_while() {
        let (mut cancelled, calm) = (CancelledMoves::default(), Records::default());
        cancel(&mut cancelled, 7, Cause::Balance);
        cancel(&mut cancelled, 8, Cause::Drain);
        let listed = cancelled.list(&calm, NOW + REPORTED_FOR / 2);
        let [v1::CancelledMove { planned: Some(planned), reason }] = &listed[..] else {
            panic!("{listed:?}")
        };
        assert_eq!((planned.range_id, planned.add[0].node_id), (7, 4));
        assert_eq!(reason, "node 4 lacks disk space for the range");
        assert_eq!(cancelled.list(&calm, NOW + REPORTED_FOR), []);
    }

    #[test]
    fn a_cancelled_move_is_forgotten_once_its_range_has_another() {
        let mut cancelled = CancelledMoves::default();
        cancel(&mut cancelled, 7, Cause::Balance);
        assert_eq!(cancelled.list(&moving(7, Cause::Balance, 5), NOW).len(), 1, "an old copy");
        cancelled.forget(&moving(7, Cause::Balance, 6), NOW);
        assert_eq!(cancelled.list(&Records::default(), NOW), []);
    }

    #[test]
    fn only_the_latest_cancelled_moves_are_kept() {
        let mut cancelled = CancelledMoves::default();
        (0..100).for_each(|range| cancel(&mut cancelled, range, Cause::Balance));
        let listed = cancelled.list(&Records::default(), NOW);
        assert_eq!(listed.len(), KEPT_MAX);
        assert_eq!(listed.last().and_then(range_of), Some(RangeId(99)));
    }
}

//! The reasons why a change of a range's replicas is delayed, which `cluster status` shows.
//!
//! Such a change of a range (shard) is a *move*. The *planner* decides on moves, on the leader of
//! range 0, which stores the cluster's metadata. Each range's own leader executes its move.
//!
//! A `Reason` is one cause of a delay, such as `Queued`, `NoSuccessor` (no other replica could lead
//! now) or `ThirdNodeIsMissing` (a second replica becomes a voter only together with a third). It
//! `asks_for_a_node` if the remedy is to add one. The *steps* of a move are the leader's actions,
//! such as adding a learner or changing the voters.

use std::collections::BTreeMap;

use holdfast_env::lock::Mutex;
use holdfast_model::RangeId;
use holdfast_placement::Reason;
use holdfast_wire::v1::RangeWait;

use super::cancelled::CancelledMoves;
use super::figures::JointMemberships;

/// The reasons that this node knows. The planner and the task that executes moves each replace
/// their own.
#[derive(Debug, Default)]
pub(crate) struct MoveWaitReasons {
    /// Reasons of the planner; empty on other nodes.
    planned: Mutex<PlannerReasons>,
    /// Reasons why planned moves cannot proceed, for the ranges that this node leads.
    moving: Mutex<BTreeMap<RangeId, Reason>>,
    /// The errors of ranges led here whose steps keep failing.
    failing: Mutex<BTreeMap<RangeId, String>>,
    /// The ranges led here that are in joint consensus, and since when.
    pub(super) joint: Mutex<JointMemberships>,
    /// The moves that were cancelled while this node was the planner.
    pub(super) cancelled: Mutex<CancelledMoves>,
}

/// The reasons of one plan.
#[derive(Clone, Debug, Default)]
struct PlannerReasons {
    reasons: BTreeMap<RangeId, Reason>,
    /// The number of node records when the plan was made. Node records are never deleted.
    nodes: usize,
}

impl MoveWaitReasons {
    pub(super) fn set_planned(&self, reasons: BTreeMap<RangeId, Reason>, nodes: usize) {
        *self.planned.lock() = PlannerReasons { reasons, nodes };
    }

    /// Returns the reasons of the planner; none on other nodes.
    pub(super) fn planned(&self) -> BTreeMap<RangeId, Reason> {
        self.planned.lock().reasons.clone()
    }

    pub(super) fn set_moving(&self, reasons: BTreeMap<RangeId, Reason>) {
        *self.moving.lock() = reasons;
    }

    pub(super) fn set_failing(&self, problems: BTreeMap<RangeId, String>) {
        *self.failing.lock() = problems;
    }

    /// Whether the steps of a range led here keep failing.
    pub(super) fn is_failing(&self, range: RangeId) -> bool {
        self.failing.lock().contains_key(&range)
    }

    /// Returns the ranges led here whose planned move has to wait, and why.
    pub(super) fn moving(&self) -> BTreeMap<RangeId, Reason> {
        self.moving.lock().clone()
    }

    /// Returns one reason for each range, given that range 0 now has records of `nodes` nodes. The
    /// reason of the range's leader takes precedence, since it is more specific. But only a plan
    /// that knows all nodes may report that another node is needed.
    pub(super) fn report(&self, nodes: usize) -> Vec<RangeWait> {
        let PlannerReasons { reasons: mut planned, nodes: known } = self.planned.lock().clone();
        planned.retain(|_, reason| known >= nodes || !reason.asks_for_a_node());
        let moving = self.moving().into_iter().filter(|(_, reason)| !reason.asks_for_a_node());
        let text = |(range, reason): (RangeId, Reason)| (range, reason.to_string());
        let mut reasons: BTreeMap<_, _> = planned.into_iter().map(text).collect();
        reasons.extend(moving.map(text));
        reasons.extend(self.failing.lock().clone());
        let report = |(range, reason): (RangeId, _)| RangeWait {
            range_id: range.0,
            reason,
            is_split: Some(false),
        };
        reasons.into_iter().map(report).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_of_a_ranges_leader_takes_the_place_of_the_planners() {
        let waits = MoveWaitReasons::default();
        let both = [(RangeId(4), Reason::Queued), (RangeId(5), Reason::Queued)];
        waits.set_planned(both.into(), 3);
        waits.set_moving([(RangeId(5), Reason::NoSuccessor)].into());
        waits.set_failing([(RangeId(6), "the disk is full".into())].into());
        let report = waits.report(3).into_iter().map(|wait| (wait.range_id, wait.reason));
        let [queued, no_successor] = [Reason::Queued, Reason::NoSuccessor].map(|r| r.to_string());
        let expected = [(4, queued), (5, no_successor), (6, "the disk is full".into())];
        assert_eq!(report.collect::<Vec<_>>(), expected);
        assert_eq!(waits.moving(), [(RangeId(5), Reason::NoSuccessor)].into());
    }

    #[test]
    fn a_node_is_asked_for_only_by_a_plan_that_knows_all_nodes() {
        let waits = MoveWaitReasons::default();
        let report = |nodes| waits.report(nodes).pop().map(|wait| wait.reason);
        let of_range = |reason| BTreeMap::from([(RangeId(4), reason)]);
        waits.set_moving(of_range(Reason::ThirdNodeIsMissing));
        waits.set_planned(of_range(Reason::ThirdNodeIsMissing), 2);
        assert_eq!(report(2), Some(Reason::ThirdNodeIsMissing.to_string()));
        assert_eq!(report(3), None, "a node has come since the plan");
        waits.set_planned(of_range(Reason::Queued), 3);
        assert_eq!(report(3), Some(Reason::Queued.to_string()));
    }
}

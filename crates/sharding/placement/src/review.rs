//! Reviews a replica move that is already planned, and decides whether to keep, change or withdraw
//! it. This is needed because the cluster can change while a move copies data.
//!
//! For example, a range (shard) has voters on nodes 1, 2 and 3. A move for balance replaces the one
//! on node 1 with a new replica, the *newcomer*, on node 4.
//! * If node 4 fails, leaves or fills up, the newcomer is *unfit*, and the move is withdrawn.
//! * If the replica on node 2 is damaged (`retired`), its repair is more urgent. The move is
//!   changed to replace that replica instead, or is withdrawn if it cannot.
//! * If the move would now lower the range's *margin*, the number of voters and zones that it can
//!   lose without losing its quorum, it is withdrawn. So is a move that is no longer needed.
//!
//! A range with a single voter grows directly to three voters, because with two the loss of either
//! would stop it. So its first newcomer stays a learner until the move is extended to a third node.
//!
//! The `Planner` decides from `view`, the state of the cluster. A move's `Cause` is its purpose,
//! and a lower cause is more urgent. A `Reason` tells the operator why a move waits or is
//! withdrawn. A node is *dead* if it has been unreachable for `dead_after`, and *stalled* if its
//! Raft logs have not advanced for as long.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_model::{NodeId, RangeId, ReplicaId};

use crate::choice::{any_node, choose};
use crate::loads::disk_space_needed;
use crate::plan::Planner;
use crate::vote::majority;
use crate::{Cause, PlannedMove, Range, Reason, liveness};

/// The age at which a planned move is reported.
const SLOW_AFTER: Duration = Duration::from_secs(600);

/// Time after which the published membership shows that a move has begun, unless something stops
/// it.
const BEGUN_AFTER: Duration = Duration::from_secs(10);

/// The verdict on a planned move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Review {
    /// Keep the move, with the reason why it waits if that is to be reported.
    Keep(Option<Reason>),
    Withdraw(Reason),
    Replace(PlannedMove),
    /// A range with one voter and one learner gets its third replica on this node.
    Extend(NodeId),
}

impl Planner<'_> {
    pub fn review(&self, id: RangeId, range: &Range, planned_move: &PlannedMove) -> Review {
        let is_arriving = |id: &ReplicaId| !range.membership.is_voter(*id);
        let mut arriving = planned_move.add.iter().filter(|(newcomer, _)| is_arriving(newcomer));
        if let Some(reason) = arriving.find_map(|(newcomer, host)| {
            self.newcomer_obstacle(id, range, planned_move, *newcomer, *host)
        }) {
            let fewer = self.without_unfit(id, range, planned_move);
            return fewer.map_or(Review::Withdraw(reason), Review::Replace);
        }
        if !planned_move.add.is_empty() && !planned_move.add.keys().any(is_arriving) {
            return Review::Keep(None);
        }
        if self.lowers_margin(id, range, planned_move) {
            return Review::Withdraw(Reason::LowersMargin);
        }
        // Whether the move is still needed.
        let is_still_justified = self.is_still_justified(id, range, planned_move);
        // The voter that most urgently needs replacing, unless this move removes it already.
        let worst_voter =
            self.worst_voter(range).filter(|(_, replica)| !planned_move.remove.contains(replica));
        // A move that only adds voters is finished before any repair, provided that the voters that
        // respond would be a majority of the enlarged set.
        let voters = range.voters().len();
        let can_grow = self.view.living_voters(range) >= majority(voters + planned_move.add.len());
        let grows = (planned_move.remove.is_empty() && voters > 1 && can_grow)
            || (voters == 1 && planned_move.add.len() > 1);
        // A move whose newcomer is on a dead node is not redirected to replace another voter.
        let is_down = planned_move.add.values().any(|host| self.view.is_dead(*host));
        // Whether the move may be changed to replace `worst_voter` instead.
        let is_free = !grows && !is_down;
        if let Some((cause, replica)) = worst_voter
            .filter(|(cause, _)| is_free && (*cause < planned_move.cause || !is_still_justified))
        {
            if !self.can_replace_instead(id, range, planned_move, replica) {
                return Review::Withdraw(Reason::LessUrgent);
            }
            let remove = [replica].into();
            let since = self.view.now;
            return Review::Replace(PlannedMove { remove, cause, since, ..planned_move.clone() });
        }
        if !is_still_justified {
            return Review::Withdraw(Reason::NotNeeded);
        }
        if awaits_third_node(range, planned_move) {
            let third = self.third_node(id, range);
            return third.map_or_else(|reason| Review::Keep(Some(reason)), Review::Extend);
        }
        let age = self.age(planned_move);
        Review::Keep((age >= SLOW_AFTER).then_some(Reason::Slow(age)))
    }

    fn age(&self, planned_move: &PlannedMove) -> Duration {
        self.view.now.saturating_sub(planned_move.since)
    }

    /// Returns why a newcomer will not become a voter.
    fn newcomer_obstacle(
        &self,
        id: RangeId,
        range: &Range,
        planned_move: &PlannedMove,
        newcomer: ReplicaId,
        host: NodeId,
    ) -> Option<Reason> {
        if range.retired.contains(&newcomer) {
            return Some(Reason::NewcomerIsLost(host));
        }
        let node = self.view.nodes.get(&host).filter(|node| !node.is_leaving());
        let Some(node) = node else { return Some(Reason::NewcomerLeaves(host)) };
        if node.is_dead(self.view.dead_after) || node.is_stalled(self.view.dead_after) {
            let is_needed = self.is_needed(id, range, planned_move, newcomer);
            return (!is_needed).then_some(Reason::NewcomerIsLost(host));
        }
        // The clock of the planner that planned the move may have been far ahead.
        let is_new = self.view.now.abs_diff(planned_move.since) < BEGUN_AFTER;
        // The data that has already arrived uses disk space itself.
        let may_arrive = range.membership.is_learner(newcomer) || is_new;
        let needed = if may_arrive { 0 } else { disk_space_needed(range.snapshot_bytes()) };
        // `room_bytes` is the disk space that the node can still use.
        let is_full = node.room_bytes <= needed && !range.caught_up.contains(&newcomer);
        is_full.then_some(Reason::NoSpace(host))
    }

    /// Returns the planned move without unfit newcomers, if the range has a single voter and one of
    /// the others has a part of its data.
    fn without_unfit(
        &self,
        id: RangeId,
        range: &Range,
        planned_move: &PlannedMove,
    ) -> Option<PlannedMove> {
        let is_fit = |(newcomer, host): &(&ReplicaId, &NodeId)| {
            let is_unfit =
                self.newcomer_obstacle(id, range, planned_move, **newcomer, **host).is_some();
            range.membership.is_learner(**newcomer) && !is_unfit
        };
        let fit = planned_move.add.iter().filter(is_fit);
        let add: BTreeMap<_, _> = fit.map(|(newcomer, host)| (*newcomer, *host)).collect();
        let is_alone = range.voters().len() == 1 && planned_move.remove.is_empty();
        (is_alone && !add.is_empty()).then(|| PlannedMove { add, ..planned_move.clone() })
    }

    /// Whether the data of a newcomer on a lost node may still be needed: its range has a single
    /// voter, and no other newcomer has caught up, or no other node could take one. If its node
    /// comes back, it lacks only what was written meanwhile. If two newcomers are lost, only the
    /// first is kept.
    fn is_needed(
        &self,
        id: RangeId,
        range: &Range,
        planned_move: &PlannedMove,
        newcomer: ReplicaId,
    ) -> bool {
        let is_alone = range.voters().len() == 1 && planned_move.remove.is_empty();
        if !is_alone || !range.membership.is_learner(newcomer) {
            return false;
        }
        let is_better = |(other, host): (&ReplicaId, &NodeId)| {
            if self.view.is_dead(*host) {
                *other < newcomer && range.membership.is_learner(*other)
            } else {
                range.caught_up.contains(other)
            }
        };
        // A voter that has to be replaced cannot wait for a node.
        let is_fit = self.worst_voter(range).is_none();
        !planned_move.add.iter().any(is_better) || (is_fit && self.third_node(id, range).is_err())
    }

    /// Whether the reason for the move still holds. A repair whose newcomer is a learner already is
    /// finished in any case, and so are moves for zones and balance.
    fn is_still_justified(&self, id: RangeId, range: &Range, planned_move: &PlannedMove) -> bool {
        let wanted = self.view.voters_wanted(id, range);
        let of_removed =
            || planned_move.remove.iter().filter_map(|id| range.membership.members.get(id));
        match planned_move.cause {
            Cause::Lost => {
                let nodes = &self.view.nodes;
                let is_lost = |node: &crate::Node| liveness::is_lost(self.view, node);
                planned_move.add.keys().any(|id| range.membership.is_learner(*id))
                    || of_removed()
                        .any(|id| nodes.get(id).is_none_or(is_lost) || self.is_stuck(*id))
                    || of_removed().next().is_none()
            }
            Cause::Drain => {
                let is_leaving =
                    |node| self.view.nodes.get(node).is_none_or(crate::Node::is_leaving);
                of_removed().any(is_leaving) || of_removed().next().is_none()
            }
            Cause::Missing => range.voters().len() < wanted,
            Cause::Surplus => range.voters().len() > wanted,
            Cause::Damaged => {
                // A replica that only differs or has a bad sector still votes. It is needed while
                // another one is lost or retired, which can happen before the next review.
                let is_out = |(cause, id): (Cause, ReplicaId)| {
                    cause <= Cause::Lost && !planned_move.remove.contains(&id)
                };
                planned_move.remove.iter().any(|id| range.retired.contains(id))
                    || !(planned_move.add.is_empty() || self.worst_voter(range).is_some_and(is_out))
            }
            Cause::Zones | Cause::Balance => true,
        }
    }

    /// Whether the newcomer of `planned_move` can replace `replica` instead.
    fn can_replace_instead(
        &self,
        id: RangeId,
        range: &Range,
        planned_move: &PlannedMove,
        replica: ReplicaId,
    ) -> bool {
        let mut hosts = planned_move.add.values();
        hosts.len() == 1 && hosts.all(|host| self.may_replace(id, range, replica, *host))
    }

    /// Whether a move that has not changed the voters yet would now lower the margin, because other
    /// voters have failed or zones have changed since it was planned.
    /// So would some repairs once the lost node is back.
    fn lowers_margin(&self, id: RangeId, range: &Range, planned_move: &PlannedMove) -> bool {
        let remove: Vec<ReplicaId> = planned_move.remove.iter().copied().collect();
        let add: Vec<NodeId> = planned_move.add.values().copied().collect();
        let has_changed = remove.iter().any(|replica| !range.voters().contains(replica));
        !has_changed && !self.keeps_margin(id, range, &remove, &add)
    }

    /// Returns the node that lets a voter and its learner become three voters, or why none does.
    fn third_node(&self, id: RangeId, range: &Range) -> Result<NodeId, Reason> {
        let hosts: Vec<NodeId> = range.membership.members.values().copied().collect();
        let is_wanted = self.view.voters_wanted(id, range) > 1;
        match choose(&self.loads, id, range, &hosts, any_node) {
            _ if !is_wanted => Err(Reason::ThirdNodeIsMissing),
            Err(Reason::TooFewNodes { .. } | Reason::NoOtherNode) => {
                Err(Reason::ThirdNodeIsMissing)
            }
            chosen => chosen,
        }
    }
}

/// Whether the range has one voter and one learner, and the planned move adds that one, which waits
/// for a third replica.
fn awaits_third_node(range: &Range, planned_move: &PlannedMove) -> bool {
    range.voters().len() == 1
        && planned_move.remove.is_empty()
        && planned_move.add.len() == 1
        && range.membership.learners().eq(planned_move.add.keys().copied())
}

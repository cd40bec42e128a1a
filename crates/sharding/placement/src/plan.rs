//! The *planner*, which decides the replica moves of all ranges (shards), most urgent first.
//!
//! A *move* lists the replicas that one range should gain and lose. Each new replica needs a
//! snapshot, and a node receives only two at a time, so moves compete. For example, range 7 has
//! lost a voter, and range 9 would only move for balance. If both need node 4, which can receive
//! one more snapshot, range 7 gets its move first.
//!
//! The planner runs on the leader of range 0, which stores the cluster's metadata. It reads a
//! *view*, a snapshot of the nodes and ranges, and returns writes to range 0. Each range's own
//! leader then executes its move. One pass does the following:
//! 1. It keeps, changes or withdraws the moves that are already planned.
//! 2. It plans a move for each `RequiredChange`, such as a repair, in the order of `cause`.
//! 3. It balances the remaining ranges over the nodes.
//! 4. It deletes obsolete *records*. Range 0 has one for each replica, with its node and whether it
//!    was removed.
//!
//! No move may lower the *margin* of a range, the voters and zones that it can lose without losing
//! its quorum, below its target. A range's `membership` is the one that its leader last stored in
//! range 0, and `position` is its log index.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::{NodeId, RangeId, ReplicaId};

use crate::choice::{any_node, choose};
use crate::loads::{NodeLoad, NodeLoads, SNAPSHOTS_MAX};
use crate::need::RequiredChange;
use crate::review::Review;
use crate::shortage::refine_reason;
use crate::{Cause, ClusterView, NodeState, PlannedMove, Range, Reason, ReplicaRecord, liveness};

/// A change of the records of range 0. It is written only if the records that it changes or deletes
/// are still as in the view. A planned move also requires that the record `sys/cluster`, which
/// allocates ids, is unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Write the planned move, replacing the current one if there is one, and the records. All this
    /// is one transaction, which also allocates the replica ids.
    Move {
        range: RangeId,
        /// Its planned move.
        planned_move: PlannedMove,
        /// Records that do not exist yet: those of new replicas, and of initial replicas to remove
        /// that were created without one.
        records: BTreeMap<ReplicaId, ReplicaRecord>,
    },
    /// Delete the planned move. The range's leader cleans up.
    Withdraw {
        range: RangeId,
        /// The reason to delete it.
        reason: Reason,
    },
    /// Delete the record of a replica whose node was removed.
    Forget(ReplicaId),
}

/// The planner's decisions, and the reasons why other ranges have to wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The decisions, most urgent first. The caller may carry out the first few and plan again.
    pub decisions: Vec<Decision>,
    /// The ranges that should move and cannot now.
    pub waiting: BTreeMap<RangeId, Reason>,
}

/// Returns what the planner decides on `view`. Cost: proportional to ranges times nodes.
pub fn plan_moves(view: &ClusterView) -> Plan {
    let mut planner = Planner::new(view);
    let mut needs: Vec<(RangeId, &Range, RequiredChange)> = Vec::new();
    let mut stable = Vec::new();
    for (id, range) in &view.ranges {
        if let Some(planned_move) = &range.records.planned_move {
            planner.revise(*id, range, planned_move);
        } else if let Some(need) = planner.need(*id, range) {
            needs.push((*id, range, need));
        } else if let Some(reason) = planner.waits_for_a_node(range) {
            planner.plan.waiting.insert(*id, reason);
        } else if range.is_splitting || !range.foreign.is_empty() {
            // It is splitting, or some members (`foreign`) still share files with the other half of
            // a split. Do not balance it: a snapshot would include that half as well.
        } else if range.is_clean() && !range.has_unresolved_divergence {
            // No learner or other non-voting replica is left from an earlier move, and there is no
            // unresolved difference between replicas.
            stable.push(*id);
        }
    }
    // Range 0 comes first among equals, because all other decisions depend on it.
    needs.sort_by_key(|(id, _, need)| (need.cause, *id));
    for (id, range, need) in needs {
        if let Err(reason) = planner.plan_for_need(id, range, &need) {
            // If the range lacks a node, `refine_reason` points to one that is joining or has
            // failed.
            planner.plan.waiting.insert(id, refine_reason(view, range, reason));
        }
    }
    planner.balance(&stable);
    planner.delete_obsolete_records();
    assert!(are_independent(&planner.plan.decisions), "two decisions concern the same range");
    planner.plan
}

/// Whether each range has at most one decision, so that the caller can stop after any of them.
fn are_independent(decisions: &[Decision]) -> bool {
    let mut ranges = BTreeSet::new();
    decisions.iter().all(|decision| match decision {
        Decision::Move { range, .. } | Decision::Withdraw { range, .. } => ranges.insert(*range),
        Decision::Forget(_) => true,
    })
}

/// A plan in progress, with the nodes' loads (such as their replica counts) as they will be after
/// its moves.
pub(crate) struct Planner<'a> {
    pub view: &'a ClusterView,
    pub loads: NodeLoads,
    /// Whether the planner can reach a majority of the nodes.
    most_reachable: bool,
    /// Unreachable nodes whose replicas are replaced now.
    pub replaced: BTreeSet<NodeId>,
    next_replica: ReplicaId,
    plan: Plan,
}

impl<'a> Planner<'a> {
    pub fn new(view: &'a ClusterView) -> Self {
        let loads = NodeLoads::new(view);
        let most_reachable = liveness::most_reachable(view);
        let replaced = liveness::replaced(view, &loads, most_reachable);
        let next_replica = view.next_replica;
        Self { view, loads, most_reachable, replaced, next_replica, plan: Plan::default() }
    }

    /// Deletes the records of removed replicas on nodes that have left permanently.
    fn delete_obsolete_records(&mut self) {
        let is_removed = |node: &NodeId| {
            self.view.nodes.get(node).is_some_and(|node| node.state == NodeState::Removed)
        };
        let records = self.view.ranges.values().flat_map(|range| &range.records.replicas);
        let gone = records.filter(|(_, record)| !record.is_active() && is_removed(&record.node));
        self.plan.decisions.extend(gone.map(|(id, _)| Decision::Forget(*id)));
    }

    /// Keeps, changes or withdraws a planned move.
    fn revise(&mut self, id: RangeId, range: &Range, planned_move: &PlannedMove) {
        match self.review(id, range, planned_move) {
            Review::Keep(reason) => {
                let reason = reason.map(|reason| refine_reason(self.view, range, reason));
                self.plan.waiting.extend(reason.map(|reason| (id, reason)));
            }
            Review::Withdraw(reason) => {
                self.plan.decisions.push(Decision::Withdraw { range: id, reason });
            }
            Review::Replace(planned_move) => self.decide(id, range, planned_move),
            // A range with one voter and one learner gets its third replica, on `node`.
            Review::Extend(node) => {
                let mut planned_move = planned_move.clone();
                planned_move.add.insert(self.allocate_id(), node);
                planned_move.planned_on = range.membership.position;
                planned_move.since = self.view.now;
                self.loads.add(node, range);
                self.decide(id, range, planned_move);
            }
        }
    }

    /// Returns why a range with an unreachable voter is not repaired now.
    fn waits_for_a_node(&self, range: &Range) -> Option<Reason> {
        let mut hosts = range.membership.members.values();
        hosts.find_map(|node| liveness::reason_to_wait(self.view, *node, self.most_reachable))
    }

    /// Plans the move that the range needs.
    fn plan_for_need(
        &mut self,
        id: RangeId,
        range: &Range,
        need: &RequiredChange,
    ) -> Result<(), Reason> {
        if !range.is_clean() {
            return Err(Reason::CleaningUp);
        }
        if range.is_splitting && need.cause > Cause::Missing {
            return Err(Reason::Splitting);
        }
        let drops_replica = need.add < need.remove.len() || need.cause == Cause::Zones;
        if drops_replica && self.may_have_sole_correct_replica(range) {
            return Err(Reason::ReplicasDiffer);
        }
        if !self.view.has_majority(range) {
            let mut hosts = range.nodes_without(&[]).into_iter();
            let stalled = hosts.find(|host| self.view.is_stalled(*host));
            return Err(stalled.map_or(Reason::NoMajority, Reason::Stalled));
        }
        let add = match self.newcomers(id, range, need) {
            Err(_) if need.cause == Cause::Damaged && self.has_no_other_node(range) => Vec::new(),
            Err(
                reason @ (Reason::TooFewNodes { .. }
                | Reason::NoOtherNode
                | Reason::NoSpaceAnywhere),
            ) => {
                let mut hosts =
                    need.remove.iter().filter_map(|id| range.membership.members.get(id));
                let stuck = hosts.find(|host| self.is_stuck(**host));
                return Err(stuck.map_or(reason, |host| Reason::Stalled(*host)));
            }
            found => found?,
        };
        self.plan_move(id, range, need.cause, &need.remove, &add);
        Ok(())
    }

    /// Whether any replica may be the only correct one. Those that differ from a majority count as
    /// wrong once all of them are lost, because they can never be compared again.
    fn may_have_sole_correct_replica(&self, range: &Range) -> bool {
        let is_lost = |id: &ReplicaId| {
            let node = self.view.node_of(range, *id);
            self.most_reachable && node.is_some_and(|node| liveness::is_lost(self.view, node))
        };
        range.has_unresolved_divergence
            && (range.wrong.is_empty() || !range.wrong.iter().all(is_lost))
    }

    /// Whether the only node for a new replica is that of the damaged one, which has to destroy its
    /// own first. The range tolerates no fewer failures without the damaged replica.
    fn has_no_other_node(&self, range: &Range) -> bool {
        let hosts = range.nodes_without(&[]);
        let mut others = self.loads.nodes.iter().filter(|load| !hosts.contains(&load.id));
        range.voters().len() > 1
            && !others.any(|load| load.takes_replicas && load.has_disk_space(range))
    }

    /// Returns the nodes of the new replicas, with which `range` keeps its margin. A move for zones
    /// must also spread the range more evenly, or the next move would undo it.
    fn newcomers(
        &self,
        id: RangeId,
        range: &Range,
        need: &RequiredChange,
    ) -> Result<Vec<NodeId>, Reason> {
        let staying = range.nodes_without(&need.remove);
        let crowding = self.loads.crowding(&range.nodes_without(&[]));
        let spreads =
            |add: &[NodeId]| self.loads.crowding(&[&staying[..], add].concat()) < crowding;
        let suits = |add: &[NodeId]| {
            self.keeps_margin(id, range, &need.remove, add)
                && (need.cause != Cause::Zones || spreads(add))
        };
        let mut chosen = self.choose_several(id, range, need, any_node)?;
        if !suits(&chosen) {
            chosen = match self.choose_several(id, range, need, NodeLoad::has_no_predecessor) {
                Ok(settled) if suits(&settled) => settled,
                Err(reason @ (Reason::Queued | Reason::TargetIsUnreachable(_))) => {
                    return Err(reason);
                }
                _ => return Err(self.margin_obstacle(range, &staying)),
            };
        }
        if !chosen.is_empty() && self.view.awaits_rewrite(range) {
            return Err(Reason::Rewriting);
        }
        let source = range.leader.and_then(|leader| self.loads.get(leader));
        let is_busy = source.is_some_and(|node| node.outgoing + chosen.len() > SNAPSHOTS_MAX);
        if is_busy && !chosen.is_empty() { Err(Reason::Queued) } else { Ok(chosen) }
    }

    /// Chooses the nodes of as many new replicas as needed. Without a second node, it chooses one,
    /// unless that would give a zone half of the voters.
    fn choose_several(
        &self,
        id: RangeId,
        range: &Range,
        need: &RequiredChange,
        may_take: fn(&NodeLoad) -> bool,
    ) -> Result<Vec<NodeId>, Reason> {
        let mut staying = range.nodes_without(&need.remove);
        let (voters, mut chosen) = (staying.len(), Vec::new());
        for _ in 0..need.add {
            match choose(&self.loads, id, range, &staying, may_take) {
                Ok(node) => {
                    staying.push(node);
                    chosen.push(node);
                }
                Err(
                    reason @ (Reason::Queued | Reason::TargetIsUnreachable(_) | Reason::CleaningUp),
                ) => {
                    return Err(reason);
                }
                Err(_) if !chosen.is_empty() && self.view.may_grow(voters, voters + 1) => break,
                Err(reason) => return Err(reason),
            }
        }
        Ok(chosen)
    }

    /// Records why a range that should move has to wait.
    pub fn defer(&mut self, id: RangeId, reason: Reason) {
        self.plan.waiting.insert(id, reason);
    }

    /// Plans that `range` loses the voters `remove` and gets replicas on the nodes `add`.
    pub fn plan_move(
        &mut self,
        id: RangeId,
        range: &Range,
        cause: Cause,
        remove: &[ReplicaId],
        add: &[NodeId],
    ) {
        for node in remove.iter().filter_map(|replica| range.membership.members.get(replica)) {
            self.loads.remove(*node, range);
        }
        add.iter().for_each(|node| self.loads.add(*node, range));
        let planned_move = PlannedMove {
            add: add.iter().map(|node| (self.allocate_id(), *node)).collect(),
            remove: remove.iter().copied().collect(),
            planned_on: range.membership.position,
            cause,
            since: self.view.now,
        };
        self.decide(id, range, planned_move);
    }

    fn allocate_id(&mut self) -> ReplicaId {
        let id = self.next_replica;
        self.next_replica = ReplicaId(id.0 + 1);
        id
    }

    fn decide(&mut self, id: RangeId, range: &Range, planned_move: PlannedMove) {
        self.plan.decisions.push(decision(id, range, planned_move));
    }
}

/// Returns the decision to write `planned_move`, with the records that are missing.
pub(crate) fn decision(id: RangeId, range: &Range, planned_move: PlannedMove) -> Decision {
    let record =
        |node: NodeId, planned_on| ReplicaRecord { range: id, node, planned_on, removed_at: None };
    let founders =
        planned_move.remove.iter().filter_map(|id| range.membership.members.get_key_value(id));
    let founders = founders.map(|(id, node)| (*id, record(*node, None)));
    let newcomers = planned_move.add.iter();
    let newcomers = newcomers.map(|(id, node)| (*id, record(*node, Some(planned_move.planned_on))));
    let mut records: BTreeMap<_, _> = founders.chain(newcomers).collect();
    records.retain(|id, _| !range.records.replicas.contains_key(id));
    Decision::Move { range: id, planned_move, records }
}

//! Determines the most urgent change that the replicas of a range (a shard with its own Raft group)
//! need. The planner of replica moves then chooses the nodes for it.
//!
//! The first of these that applies is chosen:
//! 1. Remove surplus voters, if that keeps the range's *margin*: the number of voters and zones
//!    that it can lose without losing its quorum.
//! 2. Replace a voter that is damaged, lost, or on a *draining* node (one that is being emptied).
//! 3. Add missing voters.
//! 4. Replace a voter to reduce *crowding*, the number of pairs of voters that share a zone.
//!
//! Example: a range should have three voters, and has two in zone A and one in zone B. If one of
//! them is lost, it is replaced. Otherwise one of zone A moves to zone C, if that has a node.
//!
//! The `Planner` has the state of the cluster (`view`), the nodes' loads after the moves planned so
//! far (`loads`), and the unreachable nodes whose replicas are replaced now (`replaced`). A range's
//! `retired` replicas are damaged, `wrong` ones differ from the majority, and `unreadable` ones
//! have a bad sector.

use std::cmp::Reverse;

use holdfast_model::{NodeId, RangeId, ReplicaId};

use crate::choice::{any_node, candidates};
use crate::plan::Planner;
use crate::{Cause, NodeState, Range, liveness};

/// The replicas that a range should get and lose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RequiredChange {
    pub cause: Cause,
    pub remove: Vec<ReplicaId>,
    /// The number of replicas to add.
    pub add: usize,
}

/// Returns how many surplus voters a range drops next. An odd number changes by two where it can:
/// four voters in three zones do not survive the loss of a zone, while three and five do. Three
/// voters never become two, because the loss of either node would stop the range, as with a single
/// voter.
pub(crate) fn surplus(voters: usize, wanted: usize) -> usize {
    match (voters, wanted) {
        (3, 2) => 0,
        _ => voters.saturating_sub(wanted).min(1 + voters % 2),
    }
}

/// Returns how many voters a range gets next: at most two if it has an odd number, and otherwise
/// one. Two voters tolerate no failure, so a single voter always gets two more, even if only two
/// are wanted.
fn missing(voters: usize, wanted: usize) -> usize {
    match (voters, wanted) {
        (1, 2) => 2,
        _ => wanted.saturating_sub(voters).min(1 + voters % 2),
    }
}

impl Planner<'_> {
    /// Returns the most urgent need of `range`, as if no move were planned.
    pub fn need(&self, id: RangeId, range: &Range) -> Option<RequiredChange> {
        let voters = range.voters().len();
        let wanted = self.view.voters_wanted(id, range);
        let worst_voter = self.worst_voter(range).map(|(cause, replica)| match cause {
            Cause::Drain => (cause, self.drainable_voter(id, range).unwrap_or(replica)),
            _ => (cause, replica),
        });
        let shrink = |count| RequiredChange {
            cause: worst_voter.map_or(Cause::Surplus, |(cause, _)| cause),
            remove: self.least_useful(range, count),
            add: 0,
        };
        let counts = (1..=surplus(voters, wanted)).rev().filter(|count| voters - count != 2);
        let shrinking: Vec<RequiredChange> = counts.map(shrink).collect();
        // The largest removal that keeps the range's fault tolerance.
        let safe = shrinking.iter().find(|need| {
            self.keeps_margin(id, range, &need.remove, &[]) && !self.vacates_zone(range, need)
        });
        let replace = |(cause, replica)| RequiredChange { cause, remove: vec![replica], add: 1 };
        let add = missing(voters, wanted);
        let hosts = if add > 0 { self.possible_hosts(range) } else { 0 };
        // With four voters, it may be impossible to replace a draining one and still survive the
        // loss of the same zones. With five it is possible, so add the missing fifth first.
        let grows_first = add == 1 && voters > 3 && hosts >= wanted;
        let worst_voter = worst_voter.filter(|(cause, _)| !grows_first || *cause != Cause::Drain);
        let growth =
            (add > 0).then(|| RequiredChange { cause: Cause::Missing, remove: Vec::new(), add });
        // Either there are nodes for all new voters, or one more does not lower the zone tolerance.
        let can_grow =
            |_: &RequiredChange| hosts >= voters + add || self.view.may_grow(voters, voters + 1);
        (safe.cloned())
            .or_else(|| worst_voter.map(replace))
            .or_else(|| growth.clone().filter(can_grow))
            .or_else(|| Some(replace((Cause::Zones, self.crowded(range)?))))
            // These cannot be executed now, but the planner then reports why.
            .or(growth)
            .or_else(|| shrinking.into_iter().next())
    }

    /// Returns the number of nodes that can keep or take a replica of `range`.
    fn possible_hosts(&self, range: &Range) -> usize {
        let recipients = self.loads.nodes.iter().filter(|load| load.takes_replicas);
        recipients.filter(|load| range.occupies(load.id) || load.has_disk_space(range)).count()
    }

    /// Returns the voter that most urgently has to be replaced, and why.
    pub fn worst_voter(&self, range: &Range) -> Option<(Cause, ReplicaId)> {
        range.voters().iter().filter_map(|id| Some((self.problem(range, *id)?, *id))).min()
    }

    /// Returns a draining voter that some node can replace without lowering the margin. It must not
    /// wait for another one that has no such node.
    fn drainable_voter(&self, id: RangeId, range: &Range) -> Option<ReplicaId> {
        let has_target = |replica: &ReplicaId| {
            let staying = range.nodes_without(&[*replica]);
            let targets = candidates(&self.loads, range, &staying, any_node).unwrap_or_default();
            targets.iter().any(|load| self.keeps_margin(id, range, &[*replica], &[load.id]))
        };
        let voters = range.voters().iter().copied();
        voters.filter(|voter| self.problem(range, *voter) == Some(Cause::Drain)).find(has_target)
    }

    /// Whether the replicas of `host` are replaced because its logs have stopped advancing.
    pub fn is_stuck(&self, host: NodeId) -> bool {
        self.view.nodes.get(&host).is_some_and(|node| liveness::is_stuck(self.view, node))
    }

    fn problem(&self, range: &Range, replica: ReplicaId) -> Option<Cause> {
        let host = range.membership.members.get(&replica)?;
        if range.retired.contains(&replica) {
            return Some(Cause::Damaged);
        }
        let is_removed = self.view.nodes.get(host).is_some_and(|n| n.state == NodeState::Removed);
        if self.replaced.contains(host) || self.is_stuck(*host) || is_removed {
            return Some(Cause::Lost);
        }
        let is_leaving = self.view.nodes.get(host).is_none_or(crate::Node::is_leaving);
        is_leaving.then_some(Cause::Drain)
    }

    /// Whether `need` drains the last voter out of a zone, although another node there could take a
    /// replica, and the remaining voters of the healthy range share zones. It is better to replace
    /// that voter: its data would survive the loss of the other zones.
    fn vacates_zone(&self, range: &Range, need: &RequiredChange) -> bool {
        let (hosts, staying) = (range.nodes_without(&[]), range.nodes_without(&need.remove));
        // `neighbours` counts those of the given nodes that are in the zone of `node`.
        let is_vacated = |node: NodeId| {
            self.loads.neighbours(node, &staying) == 0 && self.loads.neighbours(node, &hosts) > 0
        };
        let recipients = || candidates(&self.loads, range, &staying, any_node).unwrap_or_default();
        need.cause == Cause::Drain
            && range.voters().iter().all(|id| self.counts_toward_margin(range, *id))
            && self.loads.crowding(&staying) > 0
            && recipients().iter().any(|load| is_vacated(load.id))
    }

    /// Returns `count` voters to remove. It prefers, in this order, those that are lost, have wrong
    /// content, have a bad sector, have another problem, do not count toward the margin, are in the
    /// fullest zone, or are on the fullest nodes.
    fn least_useful(&self, range: &Range, count: usize) -> Vec<ReplicaId> {
        let mut chosen = Vec::new();
        while chosen.len() < count {
            let crowding =
                |without: &[ReplicaId]| self.loads.crowding(&range.nodes_without(without));
            let key = |id: &ReplicaId| {
                let with: Vec<_> = chosen.iter().copied().chain([*id]).collect();
                let problem = self.problem(range, *id);
                let downtime = self.view.node_of(range, *id).map(|node| node.unreachable_for);
                let counts = self.counts_toward_margin(range, *id);
                let rank = (problem.is_none(), problem, Reverse(downtime), counts, crowding(&with));
                // A lost replica goes first, because those that stay have to form a majority.
                let is_there = problem != Some(Cause::Lost);
                let is_sound = (!range.wrong.contains(id), !range.unreadable.contains(id));
                ((is_there, is_sound, rank), self.imbalance_change(range, *id))
            };
            let rest = range.voters().iter().copied().filter(|id| !chosen.contains(id));
            let keyed = rest.map(|id| (key(&id), id));
            let least = keyed.min_by(|((a, x), _), ((b, y), _)| a.cmp(b).then(x.total_cmp(y)));
            let Some((_, id)) = least else { break };
            chosen.push(id);
        }
        chosen
    }

    /// Returns the change of the cluster's imbalance if the replica is removed.
    fn imbalance_change(&self, range: &Range, replica: ReplicaId) -> f64 {
        let load = range.membership.members.get(&replica).and_then(|node| self.loads.get(*node));
        load.map_or(0.0, |load| self.loads.change(load, range, -1.0))
    }

    /// Returns a voter in the fullest zone, if a node in a zone with fewer could replace it.
    fn crowded(&self, range: &Range) -> Option<ReplicaId> {
        let crowding = self.loads.crowding(&range.nodes_without(&[]));
        if crowding <= self.loads.crowding_min(range.voters().len()) {
            return None;
        }
        let key = |id: &ReplicaId| {
            let rank = (
                self.loads.crowding(&range.nodes_without(&[*id])),
                self.counts_toward_margin(range, *id),
            );
            (rank, self.imbalance_change(range, *id), *id)
        };
        let keyed = range.voters().iter().map(key);
        let (.., id) = keyed.min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)))?;
        let mut after = range.nodes_without(&[id]);
        after.push(candidates(&self.loads, range, &after, any_node).ok()?.first()?.id);
        (self.loads.crowding(&after) < crowding).then_some(id)
    }
}

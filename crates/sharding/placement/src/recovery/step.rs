//! Chooses the next step of a *recovery*, which rebuilds the ranges (shards) that have permanently
//! lost their Raft majority.
//!
//! One node, the *coordinator*, directs it. It may crash and be replaced, so each of its runs is a
//! numbered *attempt*, and each step follows from fresh *surveys*: the reports of all remaining
//! nodes on their replicas.
//!
//! For example, only nodes 1 and 2 remain of a range's five, and node 1 has the newer log:
//! 1. Both nodes store a *fence*, a record with the attempt and the ranges to *hold*. They drop the
//!    Raft messages of these ranges, and reject the steps of other attempts.
//! 2. The replica on node 1, the *survivor*, is *forced*: it becomes the only member of its range.
//! 3. The replica on node 2 is destroyed.
//! 4. Range 0, which stores the cluster's metadata, is updated to match the rebuilt
//!    range. The nodes are then *released*, and delete their fences.
//!
//! A range is *in need* unless its remaining replicas have a quorum. The first row that fits is
//! taken:
//!
//! |   | the surveys show | step |
//! |---|---|---|
//! | 1 | a node that knows a later attempt | stop: another coordinator has taken over |
//! | 2 | a node that lacks this attempt, or does not hold every range in need | fence all nodes |
//! | 3 | range 0 in need | rows 5 and 6, for range 0 alone |
//! | 4 | nothing, but range 0 was not read before the surveys | read it, and survey again |
//! | 5 | a survivor that is not the only member | force it |
//! | 6 | another replica of a forced range, or any of a range without a survivor | discard it |
//! | 7 | a range without a survivor | create it again |
//! | 8 | nothing else | repair range 0, and release the nodes once nothing is left to repair |
//!
//! A range's `Fate` follows from its remaining replicas (`RangeRemains`). It is `Healthy` (they
//! have a quorum), `Force` (still to be forced), `Forced` (already done), `NoSurvivor`, or
//! `Undecided` (it depends on a replica that is not running). A *decision* is a change of the
//! metadata that also rewrites the cluster's own record, such as a planned move.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_env::defect;
use holdfast_model::{NodeId, RangeId, ReplicaId};

use super::{Fate, RangeRemains, Survivor};
use crate::view::SYSTEM_RANGE;

/// The fence of a remaining node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFence {
    /// The highest attempt that the node knows. It rejects the steps of all others.
    pub attempt: u64,
    /// The ranges that it holds.
    pub held: BTreeSet<RangeId>,
}

/// The knowledge of a coordinator after it has surveyed all remaining nodes.
#[derive(Clone, Copy, Debug)]
pub struct RecoveryView<'a> {
    /// The attempt of this coordinator's last fence; `None` before the first one.
    pub attempt: Option<u64>,
    /// All remaining nodes.
    pub nodes: &'a BTreeMap<NodeId, NodeFence>,
    /// All ranges that should exist. None of them is [`Fate::Undecided`].
    pub ranges: &'a BTreeMap<RangeId, RangeRemains>,
    /// Whether range 0 was read, linearizably, before the surveys were requested.
    pub has_read_system_range: bool,
}

/// A step of a coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryStep {
    /// Another coordinator has taken over.
    Stop,
    /// Store a fence on nodes.
    Fence {
        /// The attempt, which is this coordinator's from now on.
        attempt: u64,
        nodes: BTreeSet<NodeId>,
        /// The ranges to hold.
        held: BTreeSet<RangeId>,
    },
    /// Read range 0 before each further survey.
    Read,
    /// Make these replicas the only members of their ranges.
    Force(Vec<(RangeId, Survivor)>),
    /// Destroy these replicas.
    Discard(Vec<(RangeId, NodeId, ReplicaId)>),
    /// Create these ranges again, each with one empty replica.
    Recreate(Vec<RangeId>),
    /// Write the records of [`repaired_records`](super::repaired_records), provided that no
    /// decision was made since range 0 was read.
    RepairMetadata,
}

/// Returns what the coordinator does next.
pub fn recovery_step(situation: &RecoveryView<'_>) -> RecoveryStep {
    let highest = situation.nodes.values().map(|node| node.attempt).max().unwrap_or(0);
    if situation.attempt.is_some_and(|own| own < highest) {
        return RecoveryStep::Stop;
    }
    let fates: BTreeMap<RangeId, Fate> =
        situation.ranges.iter().map(|(id, remains)| (*id, remains.fate())).collect();
    if let Some(fence) = fence(situation, &fates, highest + 1) {
        return fence;
    }
    let system_range = fates.iter().filter(|(id, _)| **id == SYSTEM_RANGE);
    if let Some(step) = rebuild(situation, &system_range.map(|(id, fate)| (*id, *fate)).collect()) {
        return step;
    }
    if !situation.has_read_system_range {
        return RecoveryStep::Read;
    }
    rebuild(situation, &fates).unwrap_or(RecoveryStep::RepairMetadata)
}

/// Row 2.
fn fence(
    situation: &RecoveryView<'_>,
    fates: &BTreeMap<RangeId, Fate>,
    attempt: u64,
) -> Option<RecoveryStep> {
    let in_need = fates.iter().filter(|(_, fate)| **fate != Fate::Healthy).map(|(id, _)| id);
    let held_before = situation.nodes.values().flat_map(|node| &node.held);
    let held: BTreeSet<RangeId> = in_need.chain(held_before).copied().collect();
    let mut nodes: BTreeSet<NodeId> = situation.nodes.keys().copied().collect();
    // `defect!` is a seeded bug that only tests enable: only the survivors' nodes are fenced.
    if defect!(FORCE_BEFORE_FENCE) && !to_force(fates).is_empty() {
        nodes = to_force(fates).iter().map(|(_, survivor)| survivor.node).collect();
    }
    let is_fenced = |id: &NodeId| {
        let node = situation.nodes.get(id);
        node.is_some_and(|node| Some(node.attempt) == situation.attempt && node.held == held)
    };
    (!nodes.iter().all(is_fenced)).then_some(RecoveryStep::Fence { attempt, nodes, held })
}

/// Rows 5 to 7.
fn rebuild(situation: &RecoveryView<'_>, fates: &BTreeMap<RangeId, Fate>) -> Option<RecoveryStep> {
    let survivors = to_force(fates);
    if !survivors.is_empty() {
        return Some(RecoveryStep::Force(survivors));
    }
    let mut discarded = Vec::new();
    let mut missing = Vec::new();
    for (id, fate) in fates {
        let kept = match fate {
            Fate::Forced(survivor) => Some(survivor.replica),
            Fate::NoSurvivor => None,
            _ => continue,
        };
        let replicas = situation.ranges.get(id).into_iter().flat_map(|range| &range.replicas);
        let others = replicas.filter(|remaining| Some(remaining.replica) != kept);
        discarded.extend(others.map(|remaining| (*id, remaining.node, remaining.replica)));
        missing.extend(kept.is_none().then_some(*id));
    }
    if !discarded.is_empty() {
        return Some(RecoveryStep::Discard(discarded));
    }
    (!missing.is_empty()).then_some(RecoveryStep::Recreate(missing))
}

fn to_force(fates: &BTreeMap<RangeId, Fate>) -> Vec<(RangeId, Survivor)> {
    let survivor = |(id, fate): (&RangeId, &Fate)| match fate {
        Fate::Force { survivor, .. } => Some((*id, *survivor)),
        _ => None,
    };
    fates.iter().filter_map(survivor).collect()
}

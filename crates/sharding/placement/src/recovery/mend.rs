//! Repairs the cluster's metadata at the end of a recovery from a lost majority.
//!
//! Range 0 stores a record for each replica of each range (shard). A recovery bypasses these
//! records: it *forces* a range, by making one remaining replica, the *survivor*, its only member.
//! The records must match the replicas again before the nodes resume normal operation.
//!
//! For example, range 7 had voters on nodes 1, 2 and 3, and a move to node 4 was planned. Nodes 2
//! and 3 are lost, and the replica on node 1 is forced at log index 900. Its `RangeRecords` change:
//! * The records on nodes 2 and 3, and the planned move, are deleted.
//! * The record on node 4 gets `removed_at` 900. This index of a membership without the replica is
//!   called *evidence*, since it proves that the replica was removed.
//! * The record on node 1 is reset. It may have had evidence, or a `planned_on` (the index of the
//!   membership that a new replica may join), from log entries that the survivor never received.
//!
//! If range 0 was forced itself, it may also lack the records of newer replicas, which are added.
//!
//! `RangeRemains` lists the replicas of a range on the remaining nodes. Its `fate` is `Forced` once
//! the survivor is the only member.

use std::collections::BTreeSet;

use holdfast_env::defect;
use holdfast_model::{NodeId, RangeId};

use super::{Fate, RangeRemains};
use crate::{RangeRecords, ReplicaRecord};

/// Returns the records that `range` should have instead of `records`. Repairing them again changes
/// nothing. If `is_rolled_back`, range 0 was forced.
pub fn repaired_records(
    range: RangeId,
    remains: &RangeRemains,
    records: &RangeRecords,
    lost: &BTreeSet<NodeId>,
    is_rolled_back: bool,
) -> RangeRecords {
    let active = |node| ReplicaRecord { range, node, planned_on: None, removed_at: None };
    let mut repaired = records.clone();
    if let Fate::Forced(survivor) = remains.fate() {
        let forced =
            remains.replicas.iter().find(|remaining| remaining.replica == survivor.replica);
        let removed_at = forced.map(|remaining| remaining.membership.position);
        repaired.planned_move = None;
        repaired.replicas.retain(|_, record| !lost.contains(&record.node));
        // Mark all other replicas as removed, so that their nodes reject late requests to create
        // them.
        repaired.replicas.values_mut().for_each(|record| record.removed_at = removed_at);
        repaired.replicas.insert(survivor.replica, active(survivor.node));
        return repaired;
    }
    // No evidence is written here, because the range keeps running while the recovery inspects it.
    // Its leader finds the records of replicas that are not members, and handles them like those of
    // a move that was cancelled.
    for remaining in &remains.replicas {
        repaired.replicas.entry(remaining.replica).or_insert(active(remaining.node));
    }
    // A move that replaces another voter would wait for the lost one forever.
    let mut members =
        remains.replicas.iter().flat_map(|remaining| remaining.membership.members.values());
    if is_rolled_back || members.any(|node| lost.contains(node)) {
        repaired.planned_move = None;
    }
    repaired
}

/// Returns the next ID that range 0 may allocate, given its `counter` and the `highest` ID that any
/// remaining node has stored.
pub fn next_unused(counter: u64, highest: u64) -> u64 {
    // `defect!` is a seeded bug that only tests enable: stored IDs are reused.
    if defect!(IDS_NOT_RAISED) { counter } else { counter.max(highest.saturating_add(1)) }
}

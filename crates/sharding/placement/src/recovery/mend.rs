//! Repairs the cluster's metadata at the end of a recovery from a lost majority.
//!
//! Range 0 stores a record for each replica of each range (shard). A recovery *forces* a range by
//! making one replica, the *survivor*, its only member. Afterwards, range 0 must be *mended* to
//! agree with the remaining replicas, before the nodes resume normal operation.
//!
//! Range 0 can be behind the ranges, if it was forced itself. It can also be ahead of a forced
//! range. It may record that the survivor was removed (*evidence* against it), and refer to log
//! positions that the survivor has yet to reach.
//!
//! A *remnant* is a replica on a remaining node, and `RangeRemains` has those of one range. Their
//! `fate` is what the recovery does with the range; `Forced` means that the survivor is the only
//! member already. `RangeRecords` are the range's replica records and its *planned move*, a pending
//! change of its members. A record's `removed_at` is the evidence: the log index of a membership
//! without that replica. Its `planned_on` is the index of the membership that a new replica may
//! join.

use std::collections::BTreeSet;

use holdfast_env::defect;
use holdfast_model::{NodeId, RangeId};

use super::{Fate, RangeRemains};
use crate::{RangeRecords, ReplicaRecord};

/// Returns the records that `range` should have instead of `records`. Mending them again changes
/// nothing. If `is_rolled_back`, range 0 was forced.
pub fn mended_records(
    range: RangeId,
    remains: &RangeRemains,
    records: &RangeRecords,
    lost: &BTreeSet<NodeId>,
    is_rolled_back: bool,
) -> RangeRecords {
    let active = |node| ReplicaRecord { range, node, planned_on: None, removed_at: None };
    let mut mended = records.clone();
    if let Fate::Forced(survivor) = remains.fate() {
        let forced = remains.replicas.iter().find(|remnant| remnant.replica == survivor.replica);
        let removed_at = forced.map(|remnant| remnant.membership.position);
        mended.planned_move = None;
        mended.replicas.retain(|_, record| !lost.contains(&record.node));
        // Mark all other replicas as removed, so that their nodes reject late requests to create
        // them.
        mended.replicas.values_mut().for_each(|record| record.removed_at = removed_at);
        mended.replicas.insert(survivor.replica, active(survivor.node));
        return mended;
    }
    // No evidence is written here, because the range keeps running while the recovery inspects it.
    // Its leader finds the records of replicas that are not members, and handles them like those of
    // a move that was cancelled.
    for remnant in &remains.replicas {
        mended.replicas.entry(remnant.replica).or_insert(active(remnant.node));
    }
    // A move that replaces another voter would wait for the lost one forever.
    let mut members =
        remains.replicas.iter().flat_map(|remnant| remnant.membership.members.values());
    if is_rolled_back || members.any(|node| lost.contains(node)) {
        mended.planned_move = None;
    }
    mended
}

/// Returns the next ID that range 0 may allocate, given its `counter` and the `highest` ID that any
/// remaining node has stored.
pub fn next_unused(counter: u64, highest: u64) -> u64 {
    // `defect!` is a seeded bug that only tests enable: stored IDs are reused.
    if defect!(IDS_NOT_RAISED) { counter } else { counter.max(highest.saturating_add(1)) }
}

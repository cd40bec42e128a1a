//! Builds the plan of a disaster recovery, which an operator confirms before anything changes, and
//! checks that a recomputed plan loses no more than the confirmed one.
//!
//! The plan has an action for each range (shard) that has lost its majority. For example, nodes 2
//! and 3 are lost. Range 7 still has a replica on node 1, so it is *forced*: its newest remaining
//! replica, the *survivor*, becomes its only member. Range 8 has none, so it is recreated empty,
//! and can then be *filled* from a backup.
//!
//! The action follows from the range's `Fate`:
//! * `Force`: force it, or recreate it if a backup is newer than the survivor. The survivor is
//!   *lossless* if its log certainly has every acknowledged write.
//! * `Forced`: an unfinished recovery has already forced it, so that recovery is finished.
//! * `NoSurvivor`: recreate it.
//! * `Healthy` (it has a quorum) or `Undecided` (a replica that matters is not running): none.
//!
//! The inputs are `Records`, a copy of the cluster's metadata, and `Surveys`, the nodes' reports on
//! their replicas. The `Inventory` lists each range with its keyspace (`listed`) and its remaining
//! replicas (`remains`). A *span* is a range's interval of key hashes.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::{NodeId, RangeId, ReplicaId, Span, millis};
use holdfast_placement::recovery::{EntryId, Fate, Survivor};
use holdfast_wire::v1::{self, BackupComparison, RecoveryAction};

use super::backups;
use super::inventory::Inventory;
use super::surveys::Surveys;
use crate::keyspaces::is_out_of_service;
use crate::system_range::layout::Records;

/// Returns the plan for the state that the surveys show.
pub(super) fn plan(
    records: &Records,
    surveys: &Surveys,
    inventory: &Inventory,
) -> v1::RecoveryPlan {
    let seen = surveys.seen_revisions();
    let unfilled = unfilled(records, surveys);
    let mut ranges = Vec::new();
    for (listed, range, remains) in inventory.ranges() {
        let id = RangeId(range.id);
        let backup = backups::compare(surveys, listed, range, remains);
        let (action, survivor, lossless) = match remains.fate() {
            Fate::NoSurvivor => (RecoveryAction::Recreate, None, false),
            // The range was recreated and awaits its data. It may have to be forced as well, but
            // its survivor does not have that data.
            _ if unfilled.contains(&id) => (RecoveryAction::Fill, None, false),
            Fate::Force { survivor, .. } if backup == BackupComparison::Newer => {
                (RecoveryAction::Recreate, Some(survivor), false)
            }
            Fate::Force { survivor, is_lossless } => {
                // Writes may be lost if the recovery undoes a split of the range (`rejoined`), or
                // may have to drop one whose new range is corrupt.
                let is_in_doubt =
                    listed.rejoined.contains(&id) || listed.with_corrupt_child.contains(&id);
                (RecoveryAction::Force, Some(survivor), is_lossless && !is_in_doubt)
            }
            Fate::Forced(survivor) => (RecoveryAction::Finish, Some(survivor), false),
            Fate::Healthy | Fate::Undecided(_) => continue,
        };
        let survivor = survivor.map(|survivor| described(surveys, survivor));
        // The number of revisions that some node has seen and the survivor has not applied.
        let unapplied = |kept: &v1::Survivor| Some(seen.get(&id)?.saturating_sub(kept.revision));
        ranges.push(v1::RangeRecovery {
            range_id: range.id,
            keyspace: listed.keyspace.name.clone(),
            keyspace_id: listed.keyspace.id,
            start: range.start,
            end: range.end,
            action: action.into(),
            lossless,
            lost_revisions: survivor
                .as_ref()
                .filter(|_| !lossless)
                .and_then(unapplied)
                .unwrap_or(0),
            survivor,
            backup: backup.into(),
        });
    }
    ranges.sort_by_key(|range| range.range_id);
    // The time since any node last heard from a lost one.
    let downtime = surveys.shortest_downtime().map(|(downtime, ..)| downtime).unwrap_or_default();
    v1::RecoveryPlan {
        cluster_id: surveys.best_map().map(|map| map.cluster_id.clone()).unwrap_or_default(),
        lost_node_ids: surveys.lost.iter().map(|node| node.0).collect(),
        silent_ms: millis(downtime),
        range_count: u32::try_from(inventory.remains.len()).unwrap_or(u32::MAX),
        ranges,
        backups: Some(surveys.backups.clone()),
        // Also unfinished while a filled range still has its "unfilled" marker in the metadata.
        // That marker must be deleted before the range is suspended again.
        unfinished: surveys.is_unfinished()
            || records.unfilled.iter().any(|id| !unfilled.contains(id)),
    }
}

/// Returns the recreated ranges that still wait to be filled: no replica has seen them begin to
/// serve clients. Those of a keyspace that was replaced meanwhile must stay suspended (reject all
/// clients), and are left out.
pub(super) fn unfilled(records: &Records, surveys: &Surveys) -> Vec<RangeId> {
    let replicas = surveys.by_range();
    let is_waiting = |id: &RangeId| {
        let newest = replicas.get(id).into_iter().flatten().max_by_key(|(_, r)| r.applied_index);
        newest.is_none_or(|(_, replica)| replica.suspended)
    };
    let keyspaces = records.keyspaces.values().filter(|known| is_out_of_service(&known.value));
    let suspended: BTreeSet<u64> =
        keyspaces.filter_map(|known| Some(known.value.keyspace.as_ref()?.id)).collect();
    let may_serve = |id: &RangeId| {
        let range = records.ranges.get(id).and_then(|known| known.value.range.as_ref());
        range.is_none_or(|range| !suspended.contains(&range.keyspace_id))
    };
    records.unfilled.iter().copied().filter(is_waiting).filter(may_serve).collect()
}

fn described(surveys: &Surveys, survivor: Survivor) -> v1::Survivor {
    let replica = surveys.replica(survivor.node, survivor.replica).cloned().unwrap_or_default();
    let wall_ms = surveys.nodes.get(&survivor.node).map_or(0, |node| node.wall_ms);
    let heard_at_ms = replica.heard_ago_ms.map(|ago| wall_ms.saturating_sub(ago));
    v1::Survivor {
        node_id: survivor.node.0,
        replica_id: survivor.replica.0,
        last_term: survivor.last.term,
        last_leader: survivor.last.leader,
        last_index: survivor.last.index,
        revision: replica.revision,
        kept_until_ms: heard_at_ms.unwrap_or(replica.last_entry_at_ms),
    }
}

/// Whether `now` may lose a node or a write that `confirmed` keeps.
pub(super) fn is_worse(now: &v1::RecoveryPlan, confirmed: &v1::RecoveryPlan) -> bool {
    let fates: BTreeMap<u64, Fate> =
        confirmed.ranges.iter().map(|range| (range.range_id, fate(range))).collect();
    let loses_more = |range: &v1::RangeRecovery| match fates.get(&range.range_id) {
        Some(old) => fate(range).is_worse_than(*old),
        None => {
            fate(range).is_worse_than(Fate::Healthy)
                && !confirmed.ranges.iter().any(|old| includes(old, range))
        }
    };
    // Whether the backup now counts as newer than a survivor that the confirmed plan did not give
    // up. That can follow a split: the backup's revision for a span is that of the whole range,
    // which one of its halves may not reach.
    let is_newly_outdated = |range: &v1::RangeRecovery| {
        range.backup() == BackupComparison::Newer
            && fates.get(&range.range_id) != Some(&Fate::NoSurvivor)
    };
    now.lost_node_ids.iter().any(|node| !confirmed.lost_node_ids.contains(node))
        || now.ranges.iter().any(|range| loses_more(range) || is_newly_outdated(range))
}

/// Returns `range` for the final report. Forcing a range can apply a pending split. The new range
/// then lacks the same writes as its parent, however many of its own replicas remain.
pub(super) fn reported(
    range: &v1::RangeRecovery,
    confirmed: &v1::RecoveryPlan,
) -> v1::RangeRecovery {
    let mut others = confirmed.ranges.iter().filter(|old| old.range_id != range.range_id);
    let lossless = range.lossless && !others.any(|old| includes(old, range));
    v1::RangeRecovery { lossless, ..range.clone() }
}

/// Whether the loss that was `confirmed` for one range includes that of another. Forcing a parent
/// can apply a split, and a range that no node has heard of gets its ID only when it is created.
fn includes(confirmed: &v1::RangeRecovery, part: &v1::RangeRecovery) -> bool {
    let span = |range: &v1::RangeRecovery| Span { start: range.start, end: range.end };
    let is_as_bad = match (fate(confirmed), fate(part)) {
        (Fate::NoSurvivor, _) => true,
        (Fate::Force { survivor: old, is_lossless: false }, Fate::Force { survivor, .. }) => {
            survivor.node == old.node
        }
        _ => false,
    };
    is_as_bad && confirmed.keyspace_id == part.keyspace_id && span(confirmed).covers(span(part))
}

fn fate(range: &v1::RangeRecovery) -> Fate {
    let survivor = range.survivor.as_ref().map(|one| Survivor {
        node: NodeId(one.node_id),
        replica: ReplicaId(one.replica_id),
        last: EntryId { term: one.last_term, leader: one.last_leader, index: one.last_index },
    });
    match (range.action(), survivor) {
        (RecoveryAction::Force, Some(survivor)) => {
            Fate::Force { survivor, is_lossless: range.lossless }
        }
        (RecoveryAction::Recreate | RecoveryAction::Fill, _) => Fate::NoSurvivor,
        // Nothing more is lost.
        _ => Fate::Healthy,
    }
}

/// Checks that the operator has chosen what to do with the ranges that have no survivor.
///
/// # Errors
/// The refusal, with the choices.
pub(super) fn check_survivors(
    plan: &v1::RecoveryPlan,
    choice: v1::WithoutSurvivor,
) -> Result<(), String> {
    let mut missing = plan.ranges.iter().filter(|range| range.action() == RecoveryAction::Recreate);
    let Some(first) = missing.next().filter(|_| choice == v1::WithoutSurvivor::Unspecified) else {
        return Ok(());
    };
    let more = match missing.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Err(format!(
        "no usable replica remains of range {} (keyspace {:?}){more}; add --from STORE to restore \
         the data from the last backup, or --empty to continue without it",
        first.range_id, first.keyspace
    ))
}

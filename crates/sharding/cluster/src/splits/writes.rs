//! Builds the transactions that record the progress of a split in range 0, the shard with the
//! cluster's metadata.
//!
//! A *range* is a shard of a keyspace, and owns a *span* of key hashes. In a split, this *parent*
//! gives the upper half of its span to a new range, its *child*. For example, range 7 owns the
//! hashes 0 to 99, and its *epoch* (split counter) is 1:
//!
//! 1. **Plan.** The split record of range 7 gets the child: range 12, with 50 to 99 and epoch 2.
//!    The new range and replica IDs come from counters in the *cluster's record*. `planned_on`
//!    notes the log index of the parent's current Raft membership.
//! 2. The parent applies the split through its own Raft log, which is not done here.
//! 3. **Publish.** Both halves enter the *cluster map*, the list of ranges by which nodes route
//!    requests, and the split record is deleted.
//!
//! If the parent's membership changes before step 2, the split is *void*: it can never be applied.
//! The child's replicas are then marked as removed.
//!
//! Each transaction is conditional on every record that it was derived from: `put`, `delete` and
//! `require` take the revision that the record must still have, or 0 if it must be absent. So it is
//! safe to build it from an old copy of range 0 (`Records`), on a node that no longer leads, and to
//! send it repeatedly.

use std::collections::BTreeSet;

use holdfast_model::{RangeId, Span, Splits};
use holdfast_placement::split::SplitCause;
use holdfast_wire::system::v1::split_record::Cause;
use holdfast_wire::system::v1::{Cluster, RangeRecord, SplitRecord};
use holdfast_wire::v1;

use crate::shared::splits::{mark_child_removed, void, was_replaced};
use crate::system_range::layout::{self, Records};
use crate::system_range::store::put_step;
use crate::system_range::transaction::{Transaction, revision_of};

/// Adds as many of `splits` to the transaction `all` as fit, from the first on, and returns their
/// number. The caller must commit it conditionally on the cluster's record, so that it fails after
/// a new replica move or a change of a node's state.
pub(super) fn plan(
    records: &Records,
    splits: &[(RangeId, SplitCause)],
    now_ms: u64,
    all: &mut Transaction,
) -> usize {
    let mut compared = BTreeSet::new();
    let mut add = |parent: RangeId, cause: SplitCause| {
        let mut one = plan_one(records, all.cluster.clone(), (parent, cause), now_ms)?;
        let (record, keyspace) =
            records.keyspace_with_id(records.published(parent)?.keyspace_id)?;
        if compared.insert(keyspace.id) {
            one.require(layout::keyspace_key(&keyspace.name), record.revision);
        }
        all.append(one).then_some(())
    };
    splits.iter().map_while(|(parent, cause)| add(*parent, *cause)).count()
}

/// Returns the writes that give `parent` a child with the next IDs of `cluster`.
fn plan_one(
    records: &Records,
    mut cluster: Cluster,
    (parent, cause): (RangeId, SplitCause),
    now_ms: u64,
) -> Option<Transaction> {
    let known = records.ranges.get(&parent)?;
    let range = known.value.range.as_ref()?;
    let (_, upper) = Span::new(range.start, range.end)?.halves()?;
    let replicas = (cluster.next_replica_id..).zip(&range.replicas);
    let child = v1::Range {
        id: cluster.next_range_id,
        keyspace_id: range.keyspace_id,
        start: upper.start,
        end: upper.end,
        epoch: range.epoch + 1,
        replicas: replicas.map(|(id, replica)| v1::Replica { id, ..*replica }).collect(),
        ..v1::Range::default()
    };
    cluster.next_range_id += 1;
    cluster.next_replica_id += child.replicas.len() as u64;
    // Their IDs are new, so these records need no comparison.
    let steps = layout::replica_records(&child).into_iter();
    let steps = steps.map(|(key, value)| put_step(key, value.to_vec())).collect();
    let mut one = Transaction { cluster, compares: Vec::new(), steps };
    let record = SplitRecord {
        epoch: range.epoch,
        planned_on: range.membership_index,
        child: Some(child),
        cause: recorded(cause).into(),
        since_ms: now_ms,
    };
    one.put(layout::split_key(parent), revision_of(records.splits.get(&parent)), &record);
    one.require(layout::range_key(parent), known.revision);
    // These records exist if a consistency check has found that the parent's replicas differ, or if
    // the parent has lost its data and waits for a restore.
    one.require(layout::divergence_key(parent), 0);
    one.require(layout::unfilled_key(parent), 0);
    Some(one)
}

fn recorded(cause: SplitCause) -> Cause {
    match cause {
        SplitCause::Manual => Cause::Manual,
        // The keyspace has fewer ranges than were requested.
        SplitCause::Ranges => Cause::Ranges,
        SplitCause::Size => Cause::Size,
        // The range is too large to spread evenly over the nodes.
        SplitCause::Nodes => Cause::Nodes,
        SplitCause::Load => Cause::Load,
    }
}

/// Whether an operator has asked for the split of this very range.
pub(super) fn is_manual(record: &SplitRecord) -> bool {
    matches!(record.cause(), Cause::Manual | Cause::Unspecified)
}

/// Whether no operator has asked for the split, either by itself or by a number of ranges.
pub(super) fn is_automatic(record: &SplitRecord) -> bool {
    matches!(record.cause(), Cause::Size | Cause::Nodes | Cause::Load)
}

/// Returns the writes that put `child`, as its leader describes it, and the lower half of its
/// parent into the map, and delete the split. `None` if there is no such split, or its keyspace is
/// dropped.
///
/// The parent keeps its published members: they cannot change until the map has the child.
pub(super) fn publish(records: &Records, child: v1::Range) -> Option<Transaction> {
    let id = RangeId(child.id);
    let parent = records.parent_of(id)?;
    let planned = records.planned_child(parent)?;
    let (record, keyspace) = records.keyspace_with_id(child.keyspace_id)?;
    let shape = |range: &v1::Range| (range.start, range.end, range.epoch);
    if record.value.dropping || shape(planned) != shape(&child) {
        return None;
    }
    let known = records.ranges.get(&parent)?;
    let lower = v1::Range { end: child.start, epoch: child.epoch, ..known.value.range.clone()? };
    let mut transaction = Transaction::new(records);
    transaction.require(layout::keyspace_key(&keyspace.name), record.revision);
    transaction.delete(layout::split_key(parent), records.splits.get(&parent)?.revision);
    transaction.put(layout::range_key(parent), known.revision, &RangeRecord { range: Some(lower) });
    transaction.put(layout::range_key(id), 0, &RangeRecord { range: Some(child) });
    Some(transaction)
}

/// Returns the writes that end the planned split of `parent`, which can never be applied. An
/// operator's request stays, and is planned again on the new members. Other causes come back by
/// themselves.
pub(super) fn end_void(records: &Records, parent: RangeId) -> Transaction {
    let mut transaction = Transaction::new(records);
    match records.splits.get(&parent).filter(|known| is_manual(&known.value)) {
        Some(known) => {
            let requested = SplitRecord { child: None, planned_on: 0, ..known.value.clone() };
            transaction.put(layout::split_key(parent), known.revision, &requested);
            mark_child_removed(records, parent, &mut transaction);
        }
        None => void(records, parent, &mut transaction),
    }
    transaction
}

/// Returns the writes that delete the record of `parent` if no leader will ever act on it.
pub(super) fn delete_stale(records: &Records, parent: RangeId) -> Option<Transaction> {
    let known = records.splits.get(&parent)?;
    let mut transaction = Transaction::new(records);
    let range = records.published(parent);
    let is_stale = match &known.value.child {
        // A recovery has published the child.
        Some(child) if records.ranges.contains_key(&RangeId(child.id)) => true,
        Some(child) => {
            // While a keyspace is being dropped, the child may serve and has to be waited for.
            let is_gone = records.keyspace_with_id(child.keyspace_id).is_none();
            mark_child_removed(records, parent, &mut transaction);
            is_gone
        }
        None => {
            let keyspace = range.and_then(|range| records.keyspace_with_id(range.keyspace_id));
            let may_split = keyspace.is_some_and(|(record, keyspace)| {
                !record.value.dropping
                    && !was_replaced(&record.value)
                    && Splits::from(keyspace.splits()).may_split()
            });
            !may_split || range.is_none_or(|range| range.epoch != known.value.epoch)
        }
    };
    transaction.delete(layout::split_key(parent), known.revision);
    is_stale.then_some(transaction)
}

//! Cancels planned splits that can never happen, which are called *void*.
//!
//! Before a range (shard) splits, the cluster's metadata gets a record of the plan, and nodes
//! create empty replicas for the new range. The old range is the *parent*, and the new one the
//! *child*. If the split cannot happen any more, for example because the parent's members have
//! changed, those replicas would wait for their data forever.
//!
//! These functions mark the child's replicas as removed, so that their nodes destroy them. They
//! only add writes to a transaction on the metadata, of which `Records` is a copy.

use holdfast_model::{RangeId, ReplicaId};
use holdfast_wire::system::v1::{KeyspaceRecord, ReplicaRecord, replica_record};
use holdfast_wire::v1;

use crate::system_range::layout::{self, Records};
use crate::system_range::transaction::Transaction;

/// Whether a keyspace (a named set of keys) has lost its name to another one, such as its restored
/// copy. It then has that name in `original_name`, and stays suspended (rejects all clients), so it
/// cannot split.
pub(crate) fn was_replaced(record: &KeyspaceRecord) -> bool {
    let is_set_aside =
        |keyspace: &v1::Keyspace| keyspace.suspended && !keyspace.original_name.is_empty();
    // `replacement` is set while this keyspace is taking another one's name. Its suspension is then
    // only temporary.
    record.replacement.is_none() && record.keyspace.as_ref().is_some_and(is_set_aside)
}

/// Adds the writes that void the split of `parent`, if it has a record: the record is deleted, and
/// the replicas of the child are marked as removed.
///
/// The caller must know that the split can never be applied, or that parent and child are dropped.
pub(crate) fn void(records: &Records, parent: RangeId, transaction: &mut Transaction) {
    if let Some(record) = records.splits.get(&parent) {
        transaction.delete(layout::split_key(parent), record.revision);
        mark_child_removed(records, parent, transaction);
    }
}

/// Adds the writes that mark the replicas of the planned child of `parent` as removed.
pub(crate) fn mark_child_removed(
    records: &Records,
    parent: RangeId,
    transaction: &mut Transaction,
) {
    for replica in records.planned_child(parent).iter().flat_map(|child| &child.replicas) {
        let id = ReplicaId(replica.id);
        // A record that is gone belonged to a replica that is destroyed.
        let active = records.replicas.get(&id).filter(|known| !layout::is_removed(&known.value));
        if let Some(known) = active {
            // A removal normally records the log index of a Raft membership without the replica.
            // This one needs none: as for a dropped keyspace, it holds whatever the range's members
            // are.
            let state = replica_record::State::Removed.into();
            let removed = ReplicaRecord { state, ..known.value };
            transaction.put(layout::replica_key(id), known.revision, &removed);
        }
    }
}

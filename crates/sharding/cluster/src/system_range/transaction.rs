//! Builds the transactions that change the cluster's metadata, which range 0 stores as *records*.
//!
//! A change is computed from `Records`, a copy of range 0 that may be outdated. So its transaction
//! applies only if the records that it uses still have the revisions in that copy.
//!
//! A transaction that is committed as a *decision* also rewrites the *cluster's own record*, which
//! has the next free IDs of nodes, ranges (shards) and replicas. For example, two decisions are
//! computed from the same copy, and both allocate replica ID 1007. The first applies. The second
//! fails, and has to be computed again.
//!
//! The type `Decision` is one source of such changes: the output of the *planner*, which places
//! replicas on nodes.
//! * `Move` writes a *planned move*: the replicas to add to a range and to remove from it.
//! * `Withdraw` deletes a planned move.
//! * `Forget` deletes the record of a replica whose node was removed.

use bytes::Bytes;
use holdfast_kv::command::{Compare, TxnStep};
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use holdfast_model::{RangeId, ReplicaId};
use holdfast_placement::{Decision, PlannedMove, ReplicaRecord};
use holdfast_wire::system::v1::{Cluster, NodeRecord};
use prost::Message;

use super::convert;
use super::layout::{self, Records, Versioned};
use super::store::{at_revision, delete_step, put_step};

/// Maximum number of compares and steps of a transaction. The cluster's own record takes one of
/// each.
const OPERATIONS_MAX: usize = TRANSACTION_OPERATIONS_MAX - 2;

/// The writes of one or more decisions: all or none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transaction {
    /// The next value of the cluster's own record, which every decision rewrites.
    pub(crate) cluster: Cluster,
    /// One comparison for each record that is written or deleted, or must not have changed.
    pub(crate) compares: Vec<Compare>,
    /// The puts and deletes.
    pub(crate) steps: Vec<TxnStep>,
}

/// Returns the revision of a record; 0 if there is none.
pub(crate) fn revision_of<T>(record: Option<&Versioned<T>>) -> u64 {
    record.map_or(0, |record| record.revision)
}

impl Transaction {
    /// Returns a transaction that changes nothing yet.
    pub(crate) fn new(records: &Records) -> Self {
        let cluster = records.cluster.as_ref().map(|cluster| cluster.value.clone());
        Self { cluster: cluster.unwrap_or_default(), ..Self::default() }
    }

    /// Writes a record that is at `revision`; 0 = there is none.
    pub(crate) fn put(&mut self, key: Bytes, revision: u64, record: &impl Message) {
        self.compares.push(at_revision(key.clone(), revision));
        self.steps.push(put_step(key, record.encode_to_vec()));
    }

    /// Deletes a record that is at `revision`.
    pub(crate) fn delete(&mut self, key: Bytes, revision: u64) {
        self.compares.push(at_revision(key.clone(), revision));
        self.steps.push(delete_step(key));
    }

    /// Requires that a record which is not written is still at `revision`; 0 = there is none.
    pub(crate) fn require(&mut self, key: Bytes, revision: u64) {
        self.compares.push(at_revision(key, revision));
    }

    /// Writes the record of a node.
    pub(crate) fn put_node(&mut self, records: &Records, id: u64, record: &NodeRecord) {
        self.put(layout::node_key(id), revision_of(records.nodes.get(&id)), record);
    }

    /// Writes a planned move of replicas, and the records of `replicas`. With `pins`, the added
    /// replicas are pinned: the planner does not move them to balance keyspaces or request load
    /// over the nodes.
    fn put_move(
        &mut self,
        records: &Records,
        range: RangeId,
        planned_move: &PlannedMove,
        replicas: impl Iterator<Item = (ReplicaId, ReplicaRecord)>,
        pins: bool,
    ) {
        let revision = revision_of(records.moves.get(&range));
        self.put(layout::move_key(range), revision, &convert::move_record(planned_move));
        for (id, replica) in replicas {
            let mut record = convert::replica_record(&replica);
            record.is_pinned = pins && planned_move.add.contains_key(&id);
            self.put(layout::replica_key(id), 0, &record);
        }
        let next = planned_move.add.keys().next_back().map_or(0, |last| last.0 + 1);
        self.cluster.next_replica_id = self.cluster.next_replica_id.max(next);
    }

    /// Adds the writes of `other`, which was made of the same records. Returns false, and adds
    /// nothing, if they do not fit or write a record that this one writes: both have to wait for
    /// the result of the first.
    pub(crate) fn append(&mut self, other: Self) -> bool {
        let operations = |transaction: &Self| transaction.compares.len() + transaction.steps.len();
        let is_written = |compare: &Compare| self.compares.iter().any(|own| own.key == compare.key);
        let fits = operations(self) + operations(&other) <= OPERATIONS_MAX;
        if !fits || other.compares.iter().any(is_written) {
            return false;
        }
        let own = &mut self.cluster;
        let new = &other.cluster;
        own.next_replica_id = own.next_replica_id.max(new.next_replica_id);
        own.next_range_id = own.next_range_id.max(new.next_range_id);
        own.next_node_id = own.next_node_id.max(new.next_node_id);
        self.compares.extend(other.compares);
        self.steps.extend(other.steps);
        true
    }

    /// Whether nothing is written.
    pub(crate) fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }
}

/// Returns the writes of a decision that was planned on `records`.
pub(crate) fn transaction_for(records: &Records, decision: &Decision) -> Transaction {
    writes(records, decision, false)
}

/// Returns the same for an operator's decision, whose new replicas are pinned.
pub(crate) fn pinning_transaction_for(records: &Records, decision: &Decision) -> Transaction {
    // Pins exist only from the cluster version that has such balancing.
    writes(records, decision, records.allows_spreading())
}

fn writes(records: &Records, decision: &Decision, pins: bool) -> Transaction {
    let mut transaction = Transaction::new(records);
    match decision {
        Decision::Move { range, planned_move, records: replicas } => {
            let replicas = replicas.iter().map(|(id, replica)| (*id, *replica));
            transaction.put_move(records, *range, planned_move, replicas, pins);
        }
        Decision::Withdraw { range, .. } => {
            if let Some(known) = records.moves.get(range) {
                transaction.delete(layout::move_key(*range), known.revision);
            }
        }
        Decision::Forget(replica) => {
            if let Some(known) = records.replicas.get(replica) {
                transaction.delete(layout::replica_key(*replica), known.revision);
            }
        }
    }
    transaction
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use holdfast_kv::command::TxnOperation;
    use holdfast_model::{LogIndex, NodeId};
    use holdfast_placement::{Cause, Reason};

    use super::*;

    /// Applies a transaction to the records that it was made of.
    pub(crate) fn apply(records: &mut Records, transaction: &Transaction) {
        let revision = records.revision + 1;
        records.revision = revision;
        let cluster = transaction.cluster.encode_to_vec();
        records.set(layout::CLUSTER, Some(&cluster), revision).unwrap();
        for step in &transaction.steps {
            match step.operation.as_ref().unwrap() {
                TxnOperation::Put(put) => records.set(&put.key, Some(&put.value), revision),
                TxnOperation::Delete(delete) => records.set(&delete.key, None, revision),
                other => panic!("{other:?}"),
            }
            .unwrap();
        }
    }

    fn records() -> Records {
        let mut records = Records::default();
        let cluster = Cluster { next_replica_id: 1_003, next_node_id: 5, ..Cluster::default() };
        records.cluster = Some(Versioned { value: cluster, revision: 3 });
        records
    }

    pub(crate) fn planned_move(range: u64, add: u64, remove: u64) -> Decision {
        let (range, planned_on) = (RangeId(range), LogIndex(1));
        let record = ReplicaRecord {
            range,
            node: NodeId(4),
            planned_on: Some(planned_on),
            removed_at: None,
        };
        let planned_move = PlannedMove {
            add: [(ReplicaId(add), NodeId(4))].into(),
            remove: [ReplicaId(remove)].into(),
            planned_on,
            cause: Cause::Lost,
            since: Duration::from_secs(1),
        };
        Decision::Move { range, planned_move, records: [(ReplicaId(add), record)].into() }
    }

    #[test]
    fn a_planned_move_takes_its_ids_and_leaves_the_records_of_its_replicas_behind() {
        let mut records = records();
        let before = records.clone();
        let transaction = transaction_for(&records, &planned_move(7, 1_003, 1_001));
        apply(&mut records, &transaction);
        assert_eq!(records.cluster.as_ref().unwrap().value.next_replica_id, 1_004);
        assert_eq!(records.of_range(RangeId(7)).replicas.len(), 1);
        assert!(records.moves.contains_key(&RangeId(7)));
        let withdrawn = Decision::Withdraw { range: RangeId(7), reason: Reason::NotNeeded };
        let withdrawal = super::transaction_for(&records, &withdrawn);
        apply(&mut records, &withdrawal);
        assert!(records.moves.is_empty(), "the range's leader still needs the replica's record");
        assert_eq!(records.replicas.len(), 1);
        assert!(super::transaction_for(&before, &withdrawn).is_empty());
    }

    #[test]
    fn decisions_are_written_together_until_they_meet_or_the_transaction_is_full() {
        let records = records();
        let mut all = Transaction::new(&records);
        assert!(all.append(transaction_for(&records, &planned_move(1, 1_003, 1_001))));
        assert!(
            !all.append(transaction_for(&records, &planned_move(1, 1_004, 1_002))),
            "the same range"
        );
        let joined = (3..100).take_while(|range| {
            all.append(transaction_for(&records, &planned_move(*range, 1_001 + range, 900)))
        });
        let last = joined.last().unwrap();
        assert!((20..50).contains(&last), "{last}");
        assert_eq!(all.cluster.next_replica_id, 1_002 + last);
        assert!(all.compares.len() + all.steps.len() + 2 <= TRANSACTION_OPERATIONS_MAX);
    }
}

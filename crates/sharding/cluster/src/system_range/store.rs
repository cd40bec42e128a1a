//! The system range (range 0) as a key-value store: read, written and watched through the node's
//! own API.
//!
//! Its requests are routed, forwarded and retried like those of any other keyspace, but under the
//! cluster's own identity.
//!
//! A *revision* is the version number that a write gives to its keys. The *cluster's record*
//! (`sys/cluster`) has the cluster's ID and the next IDs to allocate.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use holdfast_gateway::api::{
    ApiError, ApiStream, BatchWrite, BatchWriteItem, CallContext, Get, Kv, RangeRequest, ReadLevel,
    ReadOptions, Scan, Watch, WatchItem, Write,
};
use holdfast_gateway::auth::Identity;
use holdfast_kv as kv;
use holdfast_kv::command::{
    Compare, CompareTarget, Comparison, Condition, Delete, Put, Txn, TxnOperation, TxnStep,
};
use holdfast_kv::{Operation, Outcome};
use holdfast_model::limits::BATCH_OPERATIONS_MAX;
use holdfast_model::{KeyspaceKind, RangeId, Revision, SYSTEM_KEYSPACE};
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::Cluster;
use prost::Message;

use super::layout::{AUTH, CLUSTER, PREFIX, Records};

/// One access to range 0 takes at most this long.
pub(crate) const ACCESS_TIMEOUT: Duration = Duration::from_secs(5);

/// A client of range 0.
#[derive(Clone)]
pub(crate) struct SystemStore {
    kv: Arc<dyn Kv>,
}

/// A put of `value` under `key` that applies only if `condition` holds.
pub(crate) fn put(key: Bytes, value: Vec<u8>, condition: Option<Condition>) -> Operation {
    Operation::Put(Put { key, value: value.into(), condition, ..Put::default() })
}

/// A delete of `key` that applies only if the key is at `revision`.
pub(crate) fn delete_if(key: Bytes, revision: u64) -> Operation {
    let condition = Some(Condition::IfRevision(revision));
    Operation::Delete(Delete { key, condition, ..Delete::default() })
}

/// A comparison of a key's revision; 0 = it does not exist.
pub(crate) fn at_revision(key: Bytes, revision: u64) -> Compare {
    Compare {
        key,
        end: Bytes::new(),
        comparison: Comparison::Equal.into(),
        target: Some(CompareTarget::Revision(revision)),
    }
}

/// A comparison that holds if a key exists.
pub(crate) fn exists(key: Bytes) -> Compare {
    Compare { comparison: Comparison::Greater.into(), ..at_revision(key, 0) }
}

/// A comparison that holds unless a key was written after `revision`.
pub(crate) fn not_after(key: Bytes, revision: u64) -> Compare {
    Compare { comparison: Comparison::Less.into(), ..at_revision(key, revision + 1) }
}

/// A step of a transaction that stores a value.
pub(crate) fn put_step(key: Bytes, value: Vec<u8>) -> TxnStep {
    let put = Put { key, value: value.into(), ..Put::default() };
    TxnStep { operation: Some(TxnOperation::Put(put)) }
}

/// A step of a transaction that deletes a key.
pub(crate) fn delete_step(key: Bytes) -> TxnStep {
    TxnStep { operation: Some(TxnOperation::Delete(Delete { key, ..Delete::default() })) }
}

/// Makes a transaction a *decision*: it compares and rewrites the cluster's record, so that only
/// one decision can follow from each value of that record.
/// `next` is the record's new value, and `planned_on` the revision at which it was read.
pub(super) fn as_decision(
    (next, planned_on): (&Cluster, u64),
    mut compares: Vec<Compare>,
    mut steps: Vec<TxnStep>,
) -> (Vec<Compare>, Vec<TxnStep>) {
    let key = Bytes::from_static(CLUSTER);
    compares.push(at_revision(key.clone(), planned_on));
    steps.push(put_step(key, next.encode_to_vec()));
    (compares, steps)
}

impl SystemStore {
    pub(crate) fn new(kv: Arc<dyn Kv>) -> Self {
        Self { kv }
    }

    /// Returns the context of one access by the cluster itself.
    pub(crate) fn call(deadline: Deadline) -> CallContext {
        let deadline = deadline.min(Deadline::after(ACCESS_TIMEOUT));
        // Not `direct`: the request may be forwarded to another node.
        CallContext { identity: Identity::system(), deadline, direct: false }
    }

    /// Reads one key, linearizably.
    pub(crate) async fn get(
        &self,
        key: Bytes,
        deadline: Deadline,
    ) -> Result<Option<kv::Entry>, ApiError> {
        let get = Get { keyspace: SYSTEM_KEYSPACE.into(), key, ..Get::default() };
        Ok(self.kv.get(&Self::call(deadline), get).await?.value.entry)
    }

    /// Returns the revision of the range, linearizably.
    pub(crate) async fn newest_revision(&self, deadline: Deadline) -> Result<Revision, ApiError> {
        let key = Bytes::from_static(CLUSTER);
        let get = Get { keyspace: SYSTEM_KEYSPACE.into(), key, ..Get::default() };
        Ok(self.kv.get(&Self::call(deadline), get).await?.header.revision)
    }

    /// Returns the revision of a key, linearizably and without reading its value; 0 if it does not
    /// exist.
    pub(crate) async fn revision(&self, key: Bytes, deadline: Deadline) -> Result<u64, ApiError> {
        let scan = Scan {
            keyspace: SYSTEM_KEYSPACE.into(),
            prefix: key.clone(),
            limit: 1,
            keys_only: true,
            ..Scan::default()
        };
        let call = Self::call(deadline);
        let page = self.kv.scan(&call, scan).next().await.transpose()?;
        let found = page.iter().flat_map(|page| &page.entries).find(|entry| entry.key == key);
        Ok(found.map_or(0, |entry| entry.revision.0))
    }

    /// Carries out independent writes. A condition that does not hold is not an error: another node
    /// was faster, and the watch delivers its change.
    pub(crate) async fn write(
        &self,
        operations: Vec<Operation>,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        for chunk in operations.chunks(BATCH_OPERATIONS_MAX) {
            let items = chunk
                .iter()
                .map(|operation| BatchWriteItem { operation: operation.clone(), seq: 0 })
                .collect();
            let batch = BatchWrite { keyspace: SYSTEM_KEYSPACE.into(), items, session: None };
            let response = self.kv.batch_write(&Self::call(deadline), batch).await?;
            for result in response.value {
                result?;
            }
        }
        Ok(())
    }

    /// Runs `success` if all compares hold; returns whether they did.
    pub(crate) async fn transact(
        &self,
        compares: Vec<Compare>,
        success: Vec<TxnStep>,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        Ok(self.transact_at(compares, success, deadline).await?.is_some())
    }

    /// Does the same, and returns the revision of the transaction if the compares held.
    pub(crate) async fn transact_at(
        &self,
        compares: Vec<Compare>,
        success: Vec<TxnStep>,
        deadline: Deadline,
    ) -> Result<Option<u64>, ApiError> {
        assert_users_are_guarded(&compares, &success);
        let txn = Txn { compares, success, failure: Vec::new() };
        let write = Write {
            keyspace: SYSTEM_KEYSPACE.into(),
            operation: Operation::Txn(txn),
            session: None,
        };
        match self.kv.write(&Self::call(deadline), write).await?.value {
            Outcome::Txn(outcome) => Ok(outcome.succeeded.then_some(outcome.revision.0)),
            other => Err(ApiError::unexpected("transaction", &other)),
        }
    }

    /// Writes a decision, which allocates ids or changes the state of a node. It applies `steps` if
    /// all compares hold and there was no other decision since the cluster's record was read.
    /// `cluster` is the next value of that record, with the revision that was read. Returns whether
    /// the decision was written; if not, plan again.
    pub(crate) async fn decide(
        &self,
        cluster: (&Cluster, u64),
        compares: Vec<Compare>,
        steps: Vec<TxnStep>,
        deadline: Deadline,
    ) -> Result<bool, ApiError> {
        let (compares, steps) = as_decision(cluster, compares, steps);
        self.transact(compares, steps, deadline).await
    }

    /// Carries out an operation of the cluster on any range.
    pub(crate) async fn command_range(
        &self,
        range: RangeId,
        operation: Operation,
        deadline: Deadline,
    ) -> Result<Outcome, ApiError> {
        let request = RangeRequest { range, operation };
        Ok(self.kv.command_range(&Self::call(deadline), request).await?.value)
    }

    /// Returns a revision above `above` and above all that a range has reached by counting.
    pub(crate) fn floor(&self, kind: KeyspaceKind, above: u64) -> Result<u64, ApiError> {
        self.kv.floor(kind, above)
    }

    /// Returns all records, read at `level`, and the revision they reflect.
    pub(crate) async fn records(
        &self,
        level: ReadLevel,
        deadline: Deadline,
    ) -> Result<Records, ApiError> {
        let scan = Scan {
            keyspace: SYSTEM_KEYSPACE.into(),
            prefix: Bytes::from_static(PREFIX),
            read: ReadOptions { level, ..ReadOptions::default() },
            ..Scan::default()
        };
        let call = Self::call(deadline);
        let mut pages = self.kv.scan(&call, scan);
        let mut records = Records::default();
        while let Some(page) = pages.next().await {
            let page = page?;
            if let Some((_, point)) = page.points.iter().find(|(range, _)| *range == RangeId(0)) {
                records.revision = point.revision.0;
            }
            for entry in page.entries {
                records
                    .set(&entry.key, Some(&entry.value), entry.revision.0)
                    .map_err(|e| ApiError::Internal(e.to_string()))?;
            }
        }
        Ok(records)
    }

    /// Watches the changes from revision `from` on.
    pub(crate) fn watch(&self, from: Revision) -> ApiStream<WatchItem> {
        let watch = Watch {
            keyspace: SYSTEM_KEYSPACE.into(),
            key: Bytes::from_static(PREFIX),
            prefix: true,
            from,
            ..Watch::default()
        };
        self.kv.watch(&Self::call(Deadline::after(ACCESS_TIMEOUT)), watch)
    }
}

/// Asserts two invariants of `user_records.rs`: every write to the users compares the revision of
/// `sys/auth`, and that record is never deleted.
fn assert_users_are_guarded(compares: &[Compare], steps: &[TxnStep]) {
    let is_guarded = compares.iter().any(|compare| compare.key == AUTH);
    for step in steps {
        let key = match &step.operation {
            Some(TxnOperation::Put(put)) => &put.key,
            Some(TxnOperation::Delete(delete)) => {
                assert!(delete.key != AUTH, "sys/auth is never deleted");
                &delete.key
            }
            _ => continue,
        };
        assert!(is_guarded || !key.starts_with(AUTH), "a write to the users compares sys/auth");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decision_is_void_once_another_one_was_made() {
        let next = Cluster { next_node_id: 5, ..Cluster::default() };
        let (compares, steps) = as_decision((&next, 7), Vec::new(), Vec::new());
        let key = Bytes::from_static(CLUSTER);
        assert_eq!(compares, [at_revision(key.clone(), 7)]);
        // Even if nothing in it changes, it gets another revision.
        assert_eq!(steps, [put_step(key, next.encode_to_vec())]);
    }
}

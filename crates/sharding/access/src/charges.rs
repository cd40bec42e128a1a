//! The cost of operations and their results for the [rate limit](crate::rates) of a keyspace.
//!
//! Deletes are not rejected because of the rate, but reads are. So a transaction that contains both
//! must be classified. Results are charged by the size of their keys and values.

use holdfast_kv::command::{EtcdOperation, EtcdStep, TxnOperation, TxnStep};
use holdfast_kv::{Entry, EtcdResult, Operation, Outcome, TxnResult};

/// The kinds of steps in one branch of a transaction, including those of nested transactions.
#[derive(Clone, Copy, Default)]
struct Branch {
    reads: bool,
    deletes: bool,
}

impl Branch {
    const READ: Self = Self { reads: true, deletes: false };
    const DELETE: Self = Self { reads: false, deletes: true };

    fn and(self, other: Self) -> Self {
        Self { reads: self.reads || other.reads, deletes: self.deletes || other.deletes }
    }

    fn of(steps: &[TxnStep]) -> Self {
        let kinds = steps.iter().map(|step| match &step.operation {
            Some(TxnOperation::Get(_) | TxnOperation::Range(_)) => Self::READ,
            Some(TxnOperation::Delete(_) | TxnOperation::DeleteRange(_)) => Self::DELETE,
            Some(TxnOperation::Txn(txn)) => Self::of(&txn.success).and(Self::of(&txn.failure)),
            Some(TxnOperation::Put(_) | TxnOperation::Increment(_) | TxnOperation::Lease(_))
            | None => Self::default(),
        });
        kinds.fold(Self::default(), Self::and)
    }

    fn of_etcd(steps: &[EtcdStep]) -> Self {
        let kinds = steps.iter().map(|step| match &step.operation {
            Some(EtcdOperation::Range(_)) => Self::READ,
            Some(EtcdOperation::DeleteRange(_)) => Self::DELETE,
            Some(EtcdOperation::Txn(txn)) => {
                Self::of_etcd(&txn.success).and(Self::of_etcd(&txn.failure))
            }
            Some(EtcdOperation::Put(_)) | None => Self::default(),
        });
        kinds.fold(Self::default(), Self::and)
    }
}

/// Whether an operation is admitted like a read: a transaction that deletes nothing, or that reads
/// in a branch in which it deletes. A conditional delete may read in its other branch.
pub fn is_read(operation: &Operation) -> bool {
    let branches = match operation {
        // It may examine as many keys as a scan.
        Operation::Txn(txn) if txn.compares_digest() => return true,
        Operation::Txn(txn) => [Branch::of(&txn.success), Branch::of(&txn.failure)],
        Operation::Etcd(txn) => [Branch::of_etcd(&txn.success), Branch::of_etcd(&txn.failure)],
        _ => return false,
    };
    branches.iter().all(|branch| !branch.deletes)
        || branches.iter().any(|branch| branch.deletes && branch.reads)
}

/// Whether an operation turned out to be a read: it returns entries and has changed nothing.
pub fn was_read(outcome: &Outcome) -> bool {
    let is_unchanged = match outcome {
        Outcome::ConditionFailed { .. } => true,
        Outcome::Txn(txn) => !txn.changed,
        Outcome::Etcd(txn) => !txn.changed,
        _ => false,
    };
    is_unchanged && bytes_of_outcome(outcome) > 0
}

/// Returns the bytes of the keys and values in an outcome.
pub fn bytes_of_outcome(outcome: &Outcome) -> usize {
    match outcome {
        Outcome::Applied(mutation) => bytes_of_entries(&mutation.previous),
        Outcome::ConditionFailed { current } => bytes_of_entries(current),
        Outcome::Txn(txn) => bytes_of_results(&txn.results),
        Outcome::Etcd(txn) => bytes_of_etcd_results(&txn.results),
        _ => 0,
    }
}

/// Returns the bytes of the keys and values of entries.
pub fn bytes_of_entries<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> usize {
    entries.into_iter().map(|entry| entry.key.len() + entry.value.len()).sum()
}

fn bytes_of_results(results: &[TxnResult]) -> usize {
    let bytes = results.iter().map(|result| match result {
        TxnResult::Get(entry) | TxnResult::Put { previous: entry } => bytes_of_entries(entry),
        TxnResult::Range { entries, .. } | TxnResult::Delete { previous: entries, .. } => {
            bytes_of_entries(entries)
        }
        TxnResult::Increment(_) => 0,
        TxnResult::Txn { results, .. } => bytes_of_results(results),
    });
    bytes.sum()
}

/// Returns the bytes of the keys and values in the results of an etcd transaction.
pub fn bytes_of_etcd_results(results: &[EtcdResult]) -> usize {
    let bytes = results.iter().map(|result| match result {
        EtcdResult::Range { entries, .. } | EtcdResult::DeleteRange { previous: entries, .. } => {
            bytes_of_entries(entries)
        }
        EtcdResult::Put { previous, .. } => bytes_of_entries(previous),
        EtcdResult::Txn { results, .. } => bytes_of_etcd_results(results),
    });
    bytes.sum()
}

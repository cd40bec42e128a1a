//! The transactions of the reference model, as far as the [mix](super::mix) generates them. They
//! compare the digest of an interval, delete or read an interval, and put keys without a lease.

use std::ops::Range;

use bytes::Bytes;
use holdfast_kv::command::{DeleteRange, RangeRead, Txn, TxnOperation, TxnStep};
use holdfast_kv::{Entry, Outcome, TxnOutcome, TxnResult};
use holdfast_model::{KeysDigest, Revision};

use super::model::Model;

impl Model {
    /// Runs a transaction in one revision. Expired keys that it puts are removed before that.
    pub(super) fn transact(&mut self, txn: &Txn) -> Outcome {
        let succeeded = txn.compares.iter().all(|compare| {
            compare.digest() == Some(digest(&self.entries(&compare.key..&compare.end)))
        });
        let steps = txn.branch(succeeded);
        put_keys(steps).for_each(|key| self.remove_if_expired(key));
        let changes = self.changes.len();
        self.revision += 1;
        let results = (0..steps.len()).filter_map(|at| self.step(&steps[at], &steps[at + 1..]));
        let results = results.collect();
        let changed = self.changes.len() > changes;
        self.revision -= u64::from(!changed);
        let revision = Revision(self.revision);
        Outcome::Txn(TxnOutcome { succeeded, revision, changed, results, ..TxnOutcome::default() })
    }

    /// Runs a step that `later` follows. Returns `None` for one that the model does not cover.
    fn step(&mut self, step: &TxnStep, later: &[TxnStep]) -> Option<TxnResult> {
        match step.operation.as_ref()? {
            TxnOperation::Put(put) => {
                self.write(&put.key, put.value.clone(), self.lifetime(put));
                Some(TxnResult::Put { previous: None })
            }
            TxnOperation::DeleteRange(DeleteRange { start, end, .. }) => {
                let mut deleted = self.entries(start..end);
                deleted.retain(|entry| put_keys(later).all(|key| *key != entry.key));
                deleted.iter().for_each(|entry| self.change(&entry.key, None));
                Some(TxnResult::Delete { count: deleted.len() as u64, previous: Vec::new() })
            }
            TxnOperation::Range(RangeRead { start, end, .. }) => {
                Some(TxnResult::Range { entries: self.entries(start..end), more: false })
            }
            _ => None,
        }
    }

    fn entries(&self, interval: Range<&Bytes>) -> Vec<Entry> {
        let keys = self.versions.range::<Bytes, _>(interval).map(|(key, _)| key);
        keys.filter_map(|key| self.visible(key)).cloned().collect()
    }
}

pub(super) fn digest(entries: &[Entry]) -> KeysDigest {
    entries.iter().map(|entry| KeysDigest::of(&entry.key, entry.revision)).sum()
}

fn put_keys(steps: &[TxnStep]) -> impl Iterator<Item = &Bytes> {
    steps.iter().filter_map(|step| match &step.operation {
        Some(TxnOperation::Put(put)) => Some(&put.key),
        _ => None,
    })
}

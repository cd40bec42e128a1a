//! Validates etcd transactions before they are proposed to Raft: their sizes, their nesting, and
//! that no branch writes a key twice.
//!
//! `Limits` has the configured maximum sizes and counts. Its `key` checks a key that is written,
//! and `existing_key` one that is read or deleted, which may predate a lowered limit. `bound`
//! checks an end of an interval. `violation` returns an error with a fixed message.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Invalid, Limits, ValidationResult, at_most, not_empty, violation};
use crate::command::{
    Comparison, ETCD_DEPTH_MAX, EtcdCompare, EtcdOperation, EtcdOrder, EtcdPut, EtcdRange,
    EtcdSort, EtcdStep, EtcdTarget, EtcdTxn,
};

impl Limits {
    pub(super) fn etcd(&self, txn: &EtcdTxn) -> ValidationResult {
        self.etcd_at_depth(txn, 1, self.transaction_operations_max)?;
        Writes::of(&txn.success)?;
        Writes::of(&txn.failure)?;
        Ok(())
    }

    /// Checks one transaction. Its longest list counts as its number of operations; each nested
    /// transaction may use the budget that remains.
    fn etcd_at_depth(&self, txn: &EtcdTxn, depth: usize, budget: usize) -> ValidationResult {
        at_most("transaction nesting depth", ETCD_DEPTH_MAX, depth)?;
        let operations = txn.compares.len().max(txn.success.len()).max(txn.failure.len());
        at_most("number of operations in the transaction", budget, operations)?;
        for compare in &txn.compares {
            self.etcd_compare(compare)?;
        }
        for step in txn.success.iter().chain(&txn.failure) {
            self.etcd_step(step, depth, budget - operations)?;
        }
        Ok(())
    }

    fn etcd_compare(&self, compare: &EtcdCompare) -> ValidationResult {
        self.etcd_keys(&compare.key, &compare.range_end)?;
        if let Some(EtcdTarget::Value(value)) = &compare.target {
            self.value(value)?;
        }
        match (&compare.target, Comparison::try_from(compare.comparison)) {
            (None, _) => violation("compare has no target"),
            (_, Err(_)) => violation("compare operator is unknown"),
            _ => Ok(()),
        }
    }

    fn etcd_step(&self, step: &EtcdStep, depth: usize, budget: usize) -> ValidationResult {
        match &step.operation {
            None => violation("transaction step has no operation"),
            Some(EtcdOperation::Range(range)) => self.etcd_range(range),
            Some(EtcdOperation::Put(put)) => self.etcd_put(put),
            Some(EtcdOperation::DeleteRange(d)) => self.etcd_keys(&d.key, &d.range_end),
            Some(EtcdOperation::Txn(txn)) => self.etcd_at_depth(txn, depth + 1, budget),
        }
    }

    fn etcd_range(&self, range: &EtcdRange) -> ValidationResult {
        self.etcd_keys(&range.key, &range.range_end)?;
        if EtcdOrder::try_from(range.order).is_err() || EtcdSort::try_from(range.sort).is_err() {
            return violation("sort order or sort target is unknown");
        }
        let by_key = range.is_in_scan_order() && range.sort == i32::from(EtcdSort::Key);
        let is_plain = by_key && !range.is_filtered() && !range.count_only;
        // `part_bytes` requests one page of the result.
        if range.part_bytes > 0 && !is_plain {
            return violation("a partial range read cannot be sorted, filtered or counted");
        }
        Ok(())
    }

    fn etcd_put(&self, put: &EtcdPut) -> ValidationResult {
        self.key(&put.key)?;
        self.value(&put.value)?;
        if put.ignore_value && !put.value.is_empty() {
            return violation("a put with ignore_value must not have a value");
        }
        if put.ignore_lease && put.lease != 0 {
            return violation("a put with ignore_lease must not have a lease");
        }
        Ok(())
    }

    fn etcd_keys(&self, key: &Bytes, range_end: &Bytes) -> ValidationResult {
        if range_end.is_empty() {
            return self.existing_key(key);
        }
        not_empty(key)?;
        self.bound(key)?;
        self.bound(range_end)
    }
}

/// The writes of a branch's steps.
#[derive(Default)]
struct Writes<'t> {
    stored: BTreeSet<&'t [u8]>,
    /// Keys that are removed individually.
    removed: BTreeSet<&'t [u8]>,
    /// Removed intervals, none of which touches another: start, and end if there is one.
    cleared: BTreeMap<&'t [u8], Option<&'t [u8]>>,
}

impl<'t> Writes<'t> {
    /// Returns the writes of a branch. Fails if a step stores a key that another step writes.
    fn of(steps: &'t [EtcdStep]) -> Result<Self, Invalid> {
        let mut writes = Self::default();
        for step in steps {
            let added = match &step.operation {
                Some(EtcdOperation::Put(put)) => {
                    Self { stored: BTreeSet::from([put.key.as_ref()]), ..Self::default() }
                }
                Some(EtcdOperation::DeleteRange(delete)) => {
                    let key = delete.key.as_ref();
                    let range_end = delete.range_end.as_ref();
                    let mut added = Self::default();
                    // As in etcd, no end means one key, and a zero byte means no upper bound.
                    match range_end {
                        [] => _ = added.removed.insert(key),
                        [0] => added.clear(key, None),
                        end => added.clear(key, Some(end)),
                    }
                    added
                }
                Some(EtcdOperation::Txn(txn)) => {
                    // Only one of the branches runs, so both may write the same key.
                    let mut either = Self::of(&txn.success)?;
                    either.add(Self::of(&txn.failure)?);
                    either
                }
                Some(EtcdOperation::Range(_)) | None => continue,
            };
            if writes.collides(&added) {
                return Err(Invalid::DuplicateKey);
            }
            writes.add(added);
        }
        Ok(writes)
    }

    /// Cost: a few lookups for each write of `other`, however many writes there are here.
    fn collides(&self, other: &Self) -> bool {
        let is_stored = |key: &&[u8]| self.stored.contains(*key);
        let is_removed = |key: &&[u8]| self.removed.contains(*key) || self.is_cleared(key);
        let has_stored = |(start, end): (&&'t [u8], &Option<&'t [u8]>)| {
            let first = self.stored.range(*start..).next();
            first.is_some_and(|first| end.is_none_or(|end| *first < end))
        };
        other.stored.iter().any(|key| is_stored(key) || is_removed(key))
            || other.removed.iter().any(is_stored)
            || other.cleared.iter().any(has_stored)
    }

    fn is_cleared(&self, key: &[u8]) -> bool {
        let before = self.cleared.range(..=key).next_back();
        before.is_some_and(|(_, end)| end.is_none_or(|end| key < end))
    }

    fn add(&mut self, other: Self) {
        self.stored.extend(other.stored);
        self.removed.extend(other.removed);
        for (start, end) in other.cleared {
            self.clear(start, end);
        }
    }

    /// Adds an interval and merges it with those it touches.
    fn clear(&mut self, mut start: &'t [u8], mut end: Option<&'t [u8]>) {
        if end.is_some_and(|end| end <= start) {
            return;
        }
        let before = self.cleared.range(..=start).next_back();
        if let Some((first, last)) = before.map(|(first, last)| (*first, *last))
            && last.is_none_or(|last| last >= start)
        {
            (start, end) = (first, later(end, last));
        }
        while let Some((first, last)) = self.cleared.range(start..).next().map(|(f, l)| (*f, *l)) {
            if end.is_some_and(|end| first > end) {
                break;
            }
            self.cleared.remove(first);
            end = later(end, last);
        }
        self.cleared.insert(start, end);
    }
}

/// Returns the later of two ends; `None` means no upper bound.
fn later<'t>(a: Option<&'t [u8]>, b: Option<&'t [u8]>) -> Option<&'t [u8]> {
    a.zip(b).map(|(a, b)| a.max(b))
}

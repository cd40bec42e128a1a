//! The positions that an operation refers to, which are checked before it is executed.
//!
//! An operation finds a key outside the span only when it gets there. After a split that is too
//! late: a session would answer a retry without executing it, and an interval within a foreign
//! `{tag}` would look empty.

use holdfast_model::{LeaseId, Span, hashed_part, position};

use super::Applier;
use crate::Refusal;
use crate::command::{Operation, RangeRead, SPLITS_APPLY_VERSION, Txn, TxnOperation};
use crate::loose::{are_separable, eighth};

/// The relation of an operation to a span.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Reach {
    /// Whether it refers to a position inside the span.
    pub has_own: bool,
    /// Whether it refers to one outside.
    pub has_foreign: bool,
    /// Whether it has an interval whose keys may be anywhere on the ring.
    pub has_wide_interval: bool,
}

/// The eighths of the ring that contain the single keys of a transaction.
///
/// A keyspace of eight ranges accepts a transaction that also reads a `{tag}` of another eighth,
/// and returns no keys for it. One that may split does the same with any number of ranges, so
/// that no split changes the result. The default excludes nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyEighths(u8);

impl KeyEighths {
    /// Returns the eighths of the keys in all branches of `txn`. Cost: one hash per key.
    pub fn of(txn: &Txn) -> Self {
        let compared = txn.compares.iter().filter(|compare| compare.end.is_empty());
        let mut bits = compared.fold(0, |bits, compare| bits | eighth_bit(&compare.key));
        for step in txn.success.iter().chain(&txn.failure) {
            bits |= match &step.operation {
                Some(TxnOperation::Get(get)) => eighth_bit(&get.key),
                Some(TxnOperation::Put(put)) => eighth_bit(&put.key),
                Some(TxnOperation::Delete(delete)) => eighth_bit(&delete.key),
                Some(TxnOperation::Increment(increment)) => eighth_bit(&increment.key),
                Some(TxnOperation::Txn(nested)) => Self::of(nested).0,
                Some(TxnOperation::Range(_) | TxnOperation::DeleteRange(_)) | None => 0,
            };
        }
        Self(bits)
    }

    /// Whether the transaction has keys, and `read` lies within a `{tag}` of another eighth.
    pub fn excludes(self, read: &RangeRead) -> bool {
        self.0 != 0
            && has_one_position(&read.start, &read.end)
            && self.0 & eighth_bit(&read.start) == 0
    }
}

fn eighth_bit(key: &[u8]) -> u8 {
    1 << eighth(position(key))
}

impl Applier<'_> {
    /// Whether the range has split, or was created by a split.
    pub(super) fn has_narrowed(&self) -> bool {
        self.config.is_some_and(|config| {
            config.epoch.0 > 1 && config.apply_version >= SPLITS_APPLY_VERSION
        })
    }

    /// Returns the relation of `operation` to the range's span.
    pub(super) fn reach(&self, operation: &Operation) -> Reach {
        let span = self.config.map_or(Span::ALL, |config| config.span);
        let mut survey = Survey::new(span);
        survey.operation(operation);
        survey.reach
    }

    /// Records that `txn` has run, if a split could separate its keys.
    pub(super) fn mark_if_loose(&mut self, txn: &Txn, eighths: KeyEighths) {
        let mut survey = Survey { lacks_keys: eighths.0 == 0, ..Survey::new(Span::ALL) };
        survey.txn(txn, eighths);
        if let Some(position) = survey.first.filter(|_| survey.is_loose) {
            self.work.loose.mark_transaction(position);
        }
    }

    /// Returns the refusal for something that the range does not own at its current epoch.
    pub(super) fn wrong_span(&self) -> Refusal {
        Refusal::WrongSpan { epoch: self.config.map(|config| config.epoch).unwrap_or_default() }
    }
}

/// A walk over an operation.
struct Survey {
    span: Span,
    reach: Reach,
    /// Whether the operation has no single key. Gateways then require the starts of all its
    /// intervals to share a range.
    lacks_keys: bool,
    /// The first position that it has met.
    first: Option<u64>,
    /// Whether a split could separate another position from that one.
    is_loose: bool,
}

impl Survey {
    fn new(span: Span) -> Self {
        Self { span, reach: Reach::default(), lacks_keys: false, first: None, is_loose: false }
    }

    /// The lease that a key or lock is to be attached to does not count: if it is foreign, no
    /// other range could serve the operation either. A renewal is answered lease by lease.
    fn operation(&mut self, operation: &Operation) {
        match operation {
            Operation::Put(put) => self.key(&put.key),
            Operation::Delete(delete) => self.key(&delete.key),
            Operation::Increment(increment) => self.key(&increment.key),
            Operation::DeleteRange(delete) => self.interval(&delete.start, &delete.end),
            Operation::Txn(txn) => self.txn(txn, KeyEighths::of(txn)),
            Operation::LeaseGrant(grant) => self.position(LeaseId(grant.id).position()),
            Operation::LeaseRevoke(revoke) => self.position(LeaseId(revoke.id).position()),
            Operation::LockAcquire(acquire) => self.key(&acquire.name),
            Operation::LockKeepAlive(keep) => self.key(&keep.name),
            Operation::LockRelease(release) => self.key(&release.name),
            _ => {}
        }
    }

    fn txn(&mut self, txn: &Txn, eighths: KeyEighths) {
        for compare in &txn.compares {
            match compare.end.is_empty() {
                true => self.key(&compare.key),
                false => self.interval(&compare.key, &compare.end),
            }
        }
        for step in txn.success.iter().chain(&txn.failure) {
            match &step.operation {
                Some(TxnOperation::Get(get)) => self.key(&get.key),
                Some(TxnOperation::Put(put)) => self.key(&put.key),
                Some(TxnOperation::Delete(delete)) => self.key(&delete.key),
                Some(TxnOperation::Increment(increment)) => self.key(&increment.key),
                Some(TxnOperation::Range(range)) if eighths.excludes(range) => {}
                Some(TxnOperation::Range(range)) => self.interval(&range.start, &range.end),
                Some(TxnOperation::DeleteRange(range)) => self.interval(&range.start, &range.end),
                Some(TxnOperation::Txn(nested)) => self.txn(nested, eighths),
                None => {}
            }
        }
    }

    fn interval(&mut self, start: &[u8], end: &[u8]) {
        match self.lacks_keys || has_one_position(start, end) {
            true => self.key(start),
            false => self.reach.has_wide_interval = true,
        }
    }

    fn key(&mut self, key: &[u8]) {
        self.position(position(key));
    }

    fn position(&mut self, position: u64) {
        let is_own = self.span.contains(position);
        self.reach.has_own |= is_own;
        self.reach.has_foreign |= !is_own;
        self.is_loose |= are_separable(*self.first.get_or_insert(position), position);
    }
}

/// Whether all keys of `[start, end)` begin with the same text up to the end of a `{tag}`.
fn has_one_position(start: &[u8], end: &[u8]) -> bool {
    let tag = hashed_part(start);
    let open = start.iter().position(|byte| *byte == b'{').filter(|_| tag.len() < start.len());
    let Some(before_close) = open.and_then(|open| start.get(..=open + tag.len())) else {
        return false;
    };
    // `~` follows `}`, so it ends the interval of all keys with the tag.
    matches!(end.strip_prefix(before_close), Some([b'}', ..] | [b'~']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_has_one_position_only_within_a_complete_tag() {
        for (start, end) in [("{a}", "{a~"), ("x{a}/", "x{a}0"), ("{a}1", "{a}2{b}")] {
            assert!(has_one_position(start.as_bytes(), end.as_bytes()), "{start}..{end}");
        }
        for (start, end) in
            [("{a}", ""), ("{a}", "{a~0"), ("{a}", "{b}"), ("{a", "{b"), ("{}", "{~"), ("a", "b")]
        {
            assert!(!has_one_position(start.as_bytes(), end.as_bytes()), "{start}..{end}");
        }
    }
}

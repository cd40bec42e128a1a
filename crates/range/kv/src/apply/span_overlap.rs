//! Determines, before an operation runs, whether its keys belong to this range (one shard).
//!
//! Keys are hashed to *positions* on a ring, and a range owns one interval of them, its *span*.
//! Anything outside is *foreign*. If a key contains a `{tag}`, only the tag is hashed. So the
//! interval from `{u1}a` to `{u1}z` has one position, whereas that from `a` to `z` is *wide*: its
//! keys can be in any range. The range's *epoch* starts at 1, and increases with each split.
//!
//! Execution notices a foreign key only when it reaches that key, which is not enough after a
//! split. If `{u1}` has moved to the other half, a read of its interval would appear empty here,
//! and a retried write would get its stored result without being executed.
//!
//! During an upgrade from a release without transactions across ranges, a range treats some
//! interval reads as empty (see `legacy_txn.rs`). `KeyEighths::excludes` identifies those reads,
//! which never count as foreign. Its default value excludes none.

use holdfast_model::{LeaseId, Span, position};

use super::{Applier, KeyEighths};
use crate::Refusal;
use crate::command::{Operation, SPLITS_APPLY_VERSION, Txn, TxnOperation, TxnShare, tag_position};
use crate::split_hazards::are_separable;

/// The location of an operation's keys relative to a span.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SpanOverlap {
    /// Whether it refers to a position inside the span.
    pub has_own: bool,
    /// Whether it refers to one outside.
    pub has_foreign: bool,
    /// Whether it has an interval whose keys may be anywhere on the ring.
    pub has_wide_interval: bool,
}

// `Applier` is the state of the range while log entries are applied.
impl Applier<'_> {
    /// Whether the range has split, or was created by a split.
    pub(super) fn has_split_before(&self) -> bool {
        self.config.is_some_and(|config| {
            config.epoch.0 > 1 && config.apply_version >= SPLITS_APPLY_VERSION
        })
    }

    /// Returns the relation of `operation` to the range's span.
    pub(super) fn span_overlap(&self, operation: &Operation) -> SpanOverlap {
        let span = self.config.map_or(Span::ALL, |config| config.span);
        let mut visitor = PositionVisitor::new(span);
        match operation {
            // The rules of the earlier release apply.
            Operation::Txn(txn) if !self.allows_cross_range() => {
                visitor.txn(txn, KeyEighths::of(txn))
            }
            operation => visitor.operation(operation),
        }
        visitor.overlap
    }

    /// Returns the relation of `share`, this range's portion of a transaction across ranges, to its
    /// span.
    pub(super) fn span_overlap_of_share(&self, share: &TxnShare) -> SpanOverlap {
        let mut visitor = PositionVisitor::new(self.buffer.span);
        visitor.txn(&share.txn, KeyEighths::default());
        visitor.overlap
    }

    /// Returns the refusal for something that the range does not own at its current epoch.
    pub(super) fn wrong_span(&self) -> Refusal {
        Refusal::WrongSpan { epoch: self.config.map(|config| config.epoch).unwrap_or_default() }
    }
}

/// Visits the positions of an operation, and classifies them.
pub(super) struct PositionVisitor {
    pub span: Span,
    pub overlap: SpanOverlap,
    /// Whether the operation has only intervals, and no single key. Each interval then counts at
    /// the position of its start, because the request was routed by that.
    pub has_only_intervals: bool,
    /// The first position that was visited.
    pub first: Option<u64>,
    /// Whether a split could separate another position from that one.
    pub is_separable: bool,
}

impl PositionVisitor {
    pub fn new(span: Span) -> Self {
        Self {
            span,
            overlap: SpanOverlap::default(),
            has_only_intervals: false,
            first: None,
            is_separable: false,
        }
    }

    /// Visits the keys, lock names and lease IDs of `operation`. The lease that a key or lock is to
    /// be attached to does not count, since the range of the key still has the session. A
    /// renewal does not count, because each of its leases gets a separate result.
    fn operation(&mut self, operation: &Operation) {
        match operation {
            Operation::Put(put) => self.key(&put.key),
            Operation::Delete(delete) => self.key(&delete.key),
            Operation::Increment(increment) => self.key(&increment.key),
            Operation::DeleteRange(delete) => self.interval(&delete.start, &delete.end),
            Operation::Txn(txn) => self.txn(txn, KeyEighths::default()),
            Operation::LeaseGrant(grant) => self.position(LeaseId(grant.id).position()),
            Operation::LeaseRevoke(revoke) => self.position(LeaseId(revoke.id).position()),
            Operation::LockAcquire(acquire) => self.key(&acquire.name),
            Operation::LockKeepAlive(keep) => self.key(&keep.name),
            Operation::LockRelease(release) => self.key(&release.name),
            _ => {}
        }
    }

    pub fn txn(&mut self, txn: &Txn, eighths: KeyEighths) {
        for compare in &txn.compares {
            if compare.is_of_interval() {
                self.interval(&compare.key, &compare.end)
            } else {
                self.key(&compare.key)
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
                Some(TxnOperation::Lease(step)) => self.position(step.position()),
                None => {}
            }
        }
    }

    fn interval(&mut self, start: &[u8], end: &[u8]) {
        if self.has_only_intervals || tag_position(start, end).is_some() {
            self.key(start)
        } else {
            self.overlap.has_wide_interval = true
        }
    }

    fn key(&mut self, key: &[u8]) {
        self.position(position(key));
    }

    fn position(&mut self, position: u64) {
        let is_own = self.span.contains(position);
        self.overlap.has_own |= is_own;
        self.overlap.has_foreign |= !is_own;
        self.is_separable |= are_separable(*self.first.get_or_insert(position), position);
    }
}

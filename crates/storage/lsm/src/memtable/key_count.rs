//! A memtable's contribution to a count of keys.
//!
//! A record has the *count delta* +1 if it creates its key, −1 if it deletes it, and 0 otherwise.
//! The count deltas of all memtables and tables add up to the number of live keys (`table/sum.rs`).
//! That fails if the writer did not state whether a key existed, so that its record has no count
//! delta. It also fails if a key is *foreign*: a split has moved it out of the *span*, the share of
//! the keys that this shard owns.
//!
//! *Data* is the column family of client keys. The *insertion log* lists a skip list's nodes in the
//! order in which they were inserted. A `range` is an interval of keys, and `seq_max` is the
//! highest revision that counts.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::memtable::Memtable;
use crate::read::{Direction, KeyRange};
use crate::types::{Batch, Family};

/// A step along the skip list costs about as much as this many along the insertion log, whose nodes
/// are prefetched.
const STEP_COST: usize = 8;

/// The reasons why the count deltas of a memtable may not add up to its keys. They are set before
/// readers can see the batch that causes them.
#[derive(Default)]
pub(super) struct CountBlockers {
    has_unknown_delta: AtomicBool,
    has_foreign: AtomicBool,
}

impl CountBlockers {
    pub(super) fn note_unknown_delta(&self) {
        self.has_unknown_delta.store(true, Ordering::Relaxed);
    }
}

impl Memtable {
    /// Whether all its changes of data have a count delta. A range tombstone has none, since it
    /// deletes an unknown number of keys.
    pub(crate) fn has_count_deltas(&self) -> bool {
        !self.count_blockers.has_unknown_delta.load(Ordering::Relaxed)
            && self.range_tombstones[Family::Data.index()].is_empty()
    }

    /// Whether [`Memtable::sum`] may be part of a count.
    pub(crate) fn can_count(&self) -> bool {
        self.has_count_deltas() && !self.count_blockers.has_foreign.load(Ordering::Relaxed)
    }

    /// Notes whether it holds a data key outside a new span. Cost: a walk over all its data.
    pub(crate) fn note_span(&self, owns: &dyn Fn(&[u8]) -> bool) {
        let mut cursor = self.forward(Family::Data, None);
        while cursor.entry().is_some_and(|entry| owns(entry.key)) {
            cursor.next();
        }
        self.count_blockers.has_foreign.fetch_or(cursor.entry().is_some(), Ordering::Relaxed);
    }

    /// Notes whether a batch that was inserted has a data key outside the span.
    pub(crate) fn note_batch(&self, batch: &Batch, owns: &dyn Fn(&[u8]) -> bool) {
        let mut data = batch.operations().iter().filter(|o| o.family == Family::Data);
        self.count_blockers.has_foreign.fetch_or(data.any(|o| !owns(&o.key)), Ordering::Relaxed);
    }

    /// Returns the sum of the count deltas of the data in `range` up to `seq_max`.
    ///
    /// Cost: the records in the range, or about twice the creations and deletions of all keys if
    /// that is less. So neither a narrow range nor a long history is expensive.
    pub(crate) fn sum(&self, range: &KeyRange, seq_max: u64) -> i64 {
        let list = self.list(Family::Data);
        if let Some(keys) = self.sum_in_order(range, seq_max, list.count_changes_len() / STEP_COST)
        {
            return keys;
        }
        let mut count_changes = list.count_changes(seq_max);
        let mut keys = 0;
        while let Some(entry) = count_changes.entry() {
            if range.contains(entry.key) {
                keys += i64::from(entry.count_delta());
            }
            count_changes.next();
        }
        keys
    }

    /// Returns the same sum; `None` if the range has at least `records_max` records.
    fn sum_in_order(&self, range: &KeyRange, seq_max: u64, records_max: usize) -> Option<i64> {
        let mut cursor = self.forward(Family::Data, range.lower.as_deref().map(|k| (k, u64::MAX)));
        let mut keys = 0;
        for _ in 0..records_max {
            let entry = cursor.entry().filter(|e| !range.is_passed(e.key, Direction::Forward));
            let Some(entry) = entry else { return Some(keys) };
            if entry.seq <= seq_max {
                keys += i64::from(entry.count_delta());
            }
            cursor.next();
        }
        None
    }
}

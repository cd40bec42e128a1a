//! Tracks what a memtable's tombstones cost scans. Scans can skip runs of deleted keys (*gaps*)
//! only in tables, so a memtable with many tombstones is flushed early.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::memtable::{BULK_DELETIONS_MIN, DELETIONS_MIN, Memtable};
use crate::types::{Batch, Family};

/// Counts of the tombstones of a memtable that scans may have to step over.
pub(super) struct Tombstones {
    /// The number of tombstones that were written.
    written: AtomicU64,
    /// The number of tombstones that makes an idle memtable worth a flush.
    flush_threshold: u64,
    /// Times that scans have stepped over one of them.
    steps: AtomicU64,
}

impl Tombstones {
    /// Creates the counters of the memtable that follows `before`. After a mass deletion, the
    /// threshold is lower. Its last few tombstones may be in this memtable, and until they are
    /// flushed, their keys look live in the tables and cut the gap into pieces.
    pub(super) fn after(before: Option<&Memtable>) -> Self {
        let before = before.map_or(0, |before| before.tombstones.written.load(Ordering::Relaxed));
        // `DELETIONS_MIN` is the normal threshold, and `BULK_DELETIONS_MIN` is much lower.
        let flush_threshold =
            if before >= DELETIONS_MIN { BULK_DELETIONS_MIN } else { DELETIONS_MIN };
        Self { written: AtomicU64::new(0), flush_threshold, steps: AtomicU64::new(0) }
    }

    /// Counts the tombstones of a write batch, in the column families that clients can list.
    pub(super) fn count(&self, batch: &Batch) {
        let is_listed = |family| matches!(family, Family::Data | Family::Lease | Family::Lock);
        let all = batch.operations().iter();
        let written = all.filter(|o| o.value.is_none() && is_listed(o.family)).count();
        if written > 0 {
            self.written.fetch_add(written as u64, Ordering::Relaxed);
        }
    }
}

impl Memtable {
    /// Whether it has so many tombstones that it should be flushed once it is idle.
    pub(crate) fn has_many_tombstones(&self) -> bool {
        self.tombstones.written.load(Ordering::Relaxed) >= self.tombstones.flush_threshold
    }

    /// Returns how often scans have stepped over one of its tombstones.
    pub(crate) fn tombstone_steps(&self) -> u64 {
        self.tombstones.steps.load(Ordering::Relaxed)
    }

    pub(crate) fn count_tombstone_steps(&self, steps: u64) {
        self.tombstones.steps.fetch_add(steps, Ordering::Relaxed);
    }
}

//! The cost of a memtable's tombstones for scans, which can skip only those of tables.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::memtable::{BULK_MIN, DELETIONS_MIN, Memtable};
use crate::types::{Batch, Family};

/// The tombstones of a memtable that may be in the way of scans.
pub(super) struct Tombstones {
    written: AtomicU64,
    /// The number of them that makes a quiet memtable worth a flush.
    many: u64,
    steps: AtomicU64,
}

impl Tombstones {
    /// The last few deletions of a large number count as many: if they are scattered, their keys
    /// cut the gap of all others into short pieces.
    pub(super) fn after(before: Option<&Memtable>) -> Self {
        let before = before.map_or(0, |before| before.tombstones.written.load(Ordering::Relaxed));
        let many = if before >= DELETIONS_MIN { BULK_MIN } else { DELETIONS_MIN };
        Self { written: AtomicU64::new(0), many, steps: AtomicU64::new(0) }
    }

    /// Counts those of a batch, in the families that clients can list.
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
    /// Whether it has so many tombstones that it should be flushed once it is quiet.
    pub(crate) fn has_many_tombstones(&self) -> bool {
        self.tombstones.written.load(Ordering::Relaxed) >= self.tombstones.many
    }

    /// Returns how often scans have stepped over one of its tombstones.
    pub(crate) fn tombstone_steps(&self) -> u64 {
        self.tombstones.steps.load(Ordering::Relaxed)
    }

    pub(crate) fn count_tombstone_steps(&self, steps: u64) {
        self.tombstones.steps.fetch_add(steps, Ordering::Relaxed);
    }
}

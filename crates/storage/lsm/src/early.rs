//! Decides when to seal a memtable (make it immutable, to be flushed) before it is full, which
//! frees its memory, and when level 0 is due for compaction.
//!
//! Besides its key and value, a record takes about a hundred bytes in a memtable, but only a few in
//! a table. A large memtable pays off only in a large tree: the smaller the tables of level 0 are,
//! the more often the data below is rewritten for the same writes. So the memtable's size follows
//! the size of the data. Blob files, which hold large values, count as well: they are not
//! rewritten, but each flush leaves one.
//!
//! More tables in level 0 would make up for smaller ones, but a read has to search each. That
//! matters little while there are no reads, or the row cache (of each key's newest record) serves
//! them all. After four unread memtables in a row, memtables are therefore *reduced* to as little
//! as a third, except in trees that are mostly blob files. Their tables have a lower *weight*, and
//! level 0 is compacted by total weight, so compactions do not become more frequent. Example: if
//! level 0 is due at 4 tables, it collects 12 tables of weight 1/3.
//!
//! A read, a lack of space, an exhausted quota or a restart restores the full weights. A pause in
//! writes does not, or each burst would end in a compaction. Reduced memtables have a price. Reads
//! of past changes (for watches) and lookups of leases search more tables. Internal records, of
//! which a flush keeps only the newest per key, are flushed more often.
//!
//! The node's memory budget may keep memtables small in a large tree, too. Level 0 then also
//! collects more tables, despite point reads: a read only checks one more filter per table, whereas
//! writes would recompress the next level again and again. A scan or a lack of space ends that.
//!
//! A memtable is also sealed when it is *quiet*: after 10 to 20 s with almost no writes.
//!
//! A `Version` is the tree's set of table and blob files at one moment, and a `TreeState` adds
//! the memtables. `rotate` seals the active memtable and begins another. The tree is *behind* while
//! a memtable waits for its flush, or level 0 for a compaction.
//!
//! Invariants:
//! * A memtable is sealed early only while neither flushes nor compactions are behind. So it causes
//!   a write stall only if its flush takes longer than writers need to fill the next one.
//! * Level 0 is due before it has so many tables that writes stall.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::jobs::level0_merge_bytes;
use crate::options::EngineOptions;
use crate::tree::{Tree, TreeState};
use crate::version::Version;

/// The weight in level 0 of a table whose memtable was not reduced.
pub(crate) const LEVEL0_FULL_WEIGHT: u64 = 1_000;

/// Smallest memtable that is sealed while it is written to, bytes.
const BUSY_BYTES_MIN: u64 = 16 << 20;
/// Such a memtable has at least 1 / this of the bytes of all data, unless it is reduced.
const BUSY_DIVISOR: u64 = 4;
/// Up to this many reduced memtables replace one of the usual size.
pub(crate) const REDUCTION_MAX: u64 = 3;
/// Smallest memtable that is sealed because it is quiet, bytes. Smaller ones would make many tiny
/// tables and free little.
const QUIET_BYTES_MIN: u64 = 2 << 20;
/// A quiet memtable that is sealed has at least one in this many of the bytes of all data.
const QUIET_DIVISOR: u64 = 8;

/// Unless writes are close to stalling, level 0 waits until it has one in this many of the bytes
/// that its compaction would rewrite in the next level.
const MERGED_DIVISOR: u64 = 3;
/// It does not wait if those are fewer than this, bytes.
const MERGED_BYTES_MIN: u64 = 64 << 20;

/// Bytes of the memtables that were sealed since the last read of a memtable or of level 0.
#[derive(Debug, Default)]
pub(crate) struct UnreadBytes(AtomicU64);

impl UnreadBytes {
    /// Counts a memtable of `bytes` that is sealed.
    pub(crate) fn count_sealed(&self, bytes: u64) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Starts again from zero if the active memtable or level 0 of `state` was read.
    pub(crate) fn notice_reads(&self, state: &TreeState) {
        if state.active.is_read() || is_level0_read(&state.version) {
            self.0.store(0, Ordering::Relaxed);
        }
    }

    fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Tree {
    /// Seals the active memtable of `state`, which has `bytes` and is not full, if that is
    /// worthwhile after a write. The caller holds the lock `writer`.
    pub(crate) fn seal_early(&self, state: &TreeState, bytes: u64) {
        let version = &state.version;
        let sizes = SealSizes::of(version.bytes(), version.blobs().live_bytes(), &self.options);
        self.unread.notice_reads(state);
        // A read makes level 0 due whatever its weight. So memtables are reduced only after a whole
        // level 0 has gone unread: frequent reads then never find reduced tables, and rare reads
        // cause few compactions.
        let level0_bytes = sizes.usual.saturating_mul(self.options.level0_tables as u64);
        let is_unread = self.unread.bytes() >= level0_bytes;
        let threshold = if is_unread { sizes.reduced } else { sizes.usual };
        if bytes < threshold || is_behind(state, &self.options) {
            return;
        }
        state
            .active
            .set_level0_weight(LEVEL0_FULL_WEIGHT.min(bytes * LEVEL0_FULL_WEIGHT / sizes.usual));
        self.rotate();
    }

    /// Seals the quiet active memtable of `state`, if that is worthwhile. The caller holds
    /// `writer`.
    pub(crate) fn seal_quiet(&self, state: &TreeState) {
        let is_large = state.active.bytes() >= quiet_bytes(state.version.data_bytes());
        if (is_large || state.active.has_many_tombstones()) && !is_behind(state, &self.options) {
            self.rotate();
        }
    }
}

/// Gives all tables of level 0 their full weight, and marks them *urgent*: their compaction does
/// not wait until they are large relative to the next level.
pub(crate) fn restore_level0_weights(version: &Version) {
    for table in version.level(0).iter() {
        table.set_level0_weight(LEVEL0_FULL_WEIGHT);
        table.set_urgent();
    }
}

/// Whether level 0 has to be compacted. The result can change to `true` for the same version.
pub(crate) fn is_level0_due(version: &Version, options: &EngineOptions) -> bool {
    version.level(0).len() >= options.level0_tables
        && level0_score_milli(version, options) >= LEVEL0_FULL_WEIGHT
}

/// Returns the weight of level 0, in thousandths of that at which it is due.
pub(crate) fn level0_score_milli(version: &Version, options: &EngineOptions) -> u64 {
    let tables = version.level(0);
    // Writes continue during the compaction, and their tables must not cause a write stall.
    let is_crowded = tables.len() >= options.level0_tables.midpoint(options.level0_tables_slow);
    let level0_weight = if is_crowded || is_level0_read(version) {
        LEVEL0_FULL_WEIGHT * tables.len() as u64
    } else {
        tables.iter().map(|table| table.level0_weight()).sum()
    };
    let milli = level0_weight / options.level0_tables as u64;
    if is_crowded || milli < LEVEL0_FULL_WEIGHT || tables.iter().any(|table| table.is_urgent()) {
        return milli;
    }
    let is_early = is_merge_early(version.level_bytes(0), level0_merge_bytes(version, options));
    if is_early { LEVEL0_FULL_WEIGHT - 1 } else { milli }
}

/// Whether a level 0 of `bytes` is too small to rewrite `merged_bytes` of the next level for it.
fn is_merge_early(bytes: u64, merged_bytes: u64) -> bool {
    // `squeezed!` yields the constant, except in simulations that choose the small value.
    merged_bytes >= holdfast_env::squeezed!("merges of level 0", MERGED_BYTES_MIN, 4 << 10)
        && bytes < merged_bytes / MERGED_DIVISOR
}

fn is_level0_read(version: &Version) -> bool {
    version.level(0).iter().any(|table| table.is_read())
}

/// Whether a memtable waits for its flush, or level 0 for a compaction.
pub(crate) fn is_behind(state: &TreeState, options: &EngineOptions) -> bool {
    !state.sealed.is_empty() || is_level0_due(&state.version, options)
}

/// Returns the size at which a quiet memtable is sealed, given `data_bytes` of flushed data.
fn quiet_bytes(data_bytes: u64) -> u64 {
    (data_bytes / QUIET_DIVISOR).max(QUIET_BYTES_MIN)
}

/// The sizes at which a memtable that is being written to is sealed, bytes.
#[derive(Clone, Copy, Debug)]
struct SealSizes {
    usual: u64,
    /// At most `usual`.
    reduced: u64,
}

impl SealSizes {
    fn of(table_bytes: u64, blob_bytes: u64, options: &EngineOptions) -> Self {
        let share = (table_bytes + blob_bytes) / BUSY_DIVISOR;
        let usual = share.max(BUSY_BYTES_MIN).min(options.memtable_bytes);
        // No compaction would merge the short blob files again.
        let parts = if blob_bytes > table_bytes { 1 } else { REDUCTION_MAX };
        Self { usual, reduced: usual.div_ceil(parts).max(BUSY_BYTES_MIN).min(usual) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(table_mib: u64, blob_mib: u64) -> SealSizes {
        SealSizes::of(table_mib << 20, blob_mib << 20, &EngineOptions::default())
    }

    #[test]
    fn memtables_grow_with_the_data() {
        let busy = [0, 64, 200, 1_024].map(|mib| sizes(mib, 0));
        assert_eq!(busy.map(|sizes| sizes.usual >> 20), [16, 16, 50, 64]);
        assert_eq!(busy.map(|sizes| sizes.reduced >> 20), [16, 16, 16, 21]);
        let quiet = [0, 16, 200, 1_024].map(|mib| quiet_bytes(mib << 20) >> 20);
        assert_eq!(quiet, [2, 2, 25, 128]);
    }

    #[test]
    fn level_0_waits_only_beside_a_level_that_is_large_and_much_larger() {
        let is_early = |mib: u64, merged_mib: u64| is_merge_early(mib << 20, merged_mib << 20);
        assert!(is_early(30, 240));
        assert!(!is_early(80, 240) && !is_early(1, 63));
    }

    #[test]
    fn memtables_of_long_values_are_not_cut() {
        assert_eq!(sizes(10, 1_024).reduced, 64 << 20);
    }
}

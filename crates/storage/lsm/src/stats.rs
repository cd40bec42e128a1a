//! Statistics of an engine, and the measure from which callers derive write stalls.
//!
//! An *engine* is the LSM tree of one replica of a range (shard). *Blob files* hold its large
//! values. After a *split* of the range, both halves share the old files until each has rewritten
//! them.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::jobs::debt_bytes;
use crate::limits::LEVELS;
use crate::options::EngineOptions;
use crate::table::{FamilyProperties, Table};
use crate::tree::{Tree, TreeState};

/// Counters of one engine since it was opened.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) flushes: AtomicU64,
    pub(crate) flushed_bytes: AtomicU64,
    pub(crate) compactions: AtomicU64,
    pub(crate) compaction_parts: AtomicU64,
    pub(crate) compacted_bytes_in: AtomicU64,
    pub(crate) compacted_bytes_out: AtomicU64,
    pub(crate) moves: AtomicU64,
    pub(crate) dropped_records: AtomicU64,
    pub(crate) running_jobs: AtomicU64,
    pub(crate) scrubbed_bytes: AtomicU64,
    pub(crate) scrub_rounds: AtomicU64,
}

impl Counters {
    pub(crate) fn add(counter: &AtomicU64, amount: u64) {
        counter.fetch_add(amount, Ordering::Relaxed);
    }
}

/// Sizes and counters of one engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Memory of the active and all sealed memtables, bytes.
    pub memtable_bytes: u64,
    /// Memtables waiting to be flushed.
    pub sealed_memtables: u64,
    /// Tables of each level.
    pub level_tables: [u64; LEVELS],
    /// Bytes of each level.
    pub level_bytes: [u64; LEVELS],
    /// Estimated bytes of the tables whose client data consists only of deletions. Deletions of the
    /// newest revision stay until history is compacted past it.
    pub deletion_bytes: u64,
    /// Records in all tables.
    pub records: u64,
    /// Tombstones and shadowed versions of data keys in all tables.
    pub garbage_records: u64,
    /// Fragments of range tombstones in all tables.
    pub range_tombstones: u64,
    /// Blob files.
    pub blob_files: u64,
    /// Bytes of all blob files.
    pub blob_bytes: u64,
    /// Bytes of blob files that records refer to.
    pub blob_live_bytes: u64,
    /// Bytes of the files and memtables from before the last split, which may hold *foreign*
    /// records, those of the other half. It is 0 once all are rewritten, and for a range that never
    /// split.
    pub foreign_bytes: u64,
    /// The part of [`Stats::foreign_bytes`] that belongs to the engine, estimated: half for each
    /// split since a file was written.
    pub foreign_own_bytes: u64,
    /// Compaction debt: bytes to be rewritten until every level is within its target size.
    pub debt_bytes: u64,
    /// Memory of all filters, bytes.
    pub filter_bytes: u64,
    /// Memory of all indexes, bytes.
    pub index_bytes: u64,
    /// Length of all partitions of filters and indexes, bytes: about the memory they take if all of
    /// them are kept or cached.
    pub partition_bytes: u64,
    /// Times a filter was checked.
    pub filter_checks: u64,
    /// Times a filter saved a search of its table.
    pub filter_useful: u64,
    /// Flushes done.
    pub flushes: u64,
    /// Bytes of tables that flushes wrote.
    pub flushed_bytes: u64,
    /// Compactions done that rewrote tables.
    pub compactions: u64,
    /// Parts of these compactions, each a job of its own.
    pub compaction_parts: u64,
    /// Bytes of tables that compactions read.
    pub compacted_bytes_in: u64,
    /// Bytes of tables that compactions wrote.
    pub compacted_bytes_out: u64,
    /// Tables moved down a level without being rewritten.
    pub moves: u64,
    /// Records that flushes and compactions dropped because no reader needs them any more.
    pub dropped_records: u64,
    /// Bytes read again only to be verified.
    pub scrubbed_bytes: u64,
    /// Times all files were read again and found intact.
    pub scrub_rounds: u64,
    /// Jobs handed out and not yet done or dropped.
    pub running_jobs: u64,
    /// Number of the engine's current directory; grows with every snapshot installed.
    pub generation: u64,
}

impl Stats {
    /// Returns the bytes that the engine holds in memory and on disk.
    pub fn held_bytes(&self) -> u64 {
        self.memtable_bytes + self.level_bytes.iter().sum::<u64>() + self.blob_bytes
    }

    /// Returns [`Stats::held_bytes`] without the estimated share of foreign records, so that both
    /// halves of a split add up to the size of the whole.
    pub fn own_bytes(&self) -> u64 {
        self.held_bytes().saturating_sub(self.foreign_bytes) + self.foreign_own_bytes
    }

    /// Returns the part of [`Stats::own_bytes`] that is on disk.
    pub fn own_file_bytes(&self) -> u64 {
        self.own_bytes().saturating_sub(self.memtable_bytes)
    }

    pub(crate) fn of(tree: &Tree) -> Self {
        let state = tree.state.load();
        let version = &state.version;
        let load = |c: &AtomicU64| c.load(Ordering::Relaxed);
        let counters = &tree.counters;
        let (filter_checks, filter_useful) = tree.context.deletion_queue.counts();
        let blobs = version.blobs();
        let span = tree.span.load();
        let foreign = span.as_ref().map(|span| span.foreign_bytes(&state)).unwrap_or_default();
        let mut stats = Self {
            foreign_bytes: foreign.all,
            foreign_own_bytes: foreign.own,
            blob_files: blobs.iter().count() as u64,
            blob_bytes: blobs.iter().map(|b| b.file.bytes()).sum(),
            blob_live_bytes: blobs.live_bytes(),
            memtable_bytes: state.memtables().map(|m| m.bytes()).sum(),
            sealed_memtables: state.sealed.len() as u64,
            level_tables: std::array::from_fn(|level| version.level(level).len() as u64),
            level_bytes: std::array::from_fn(|level| version.level_bytes(level)),
            debt_bytes: debt_bytes(version, &tree.options),
            filter_checks,
            filter_useful,
            flushes: load(&counters.flushes),
            flushed_bytes: load(&counters.flushed_bytes),
            compactions: load(&counters.compactions),
            compaction_parts: load(&counters.compaction_parts),
            compacted_bytes_in: load(&counters.compacted_bytes_in),
            compacted_bytes_out: load(&counters.compacted_bytes_out),
            moves: load(&counters.moves),
            dropped_records: load(&counters.dropped_records),
            scrubbed_bytes: load(&counters.scrubbed_bytes),
            scrub_rounds: load(&counters.scrub_rounds),
            running_jobs: load(&counters.running_jobs),
            generation: version.generation.number(),
            ..Self::default()
        };
        for table in version.tables() {
            let (filter_bytes, index_bytes) = table.resident_bytes();
            let (checks, useful) = table.filter_counts();
            stats.filter_bytes += filter_bytes;
            stats.index_bytes += index_bytes;
            stats.partition_bytes += table.partition_bytes();
            stats.filter_checks += checks;
            stats.filter_useful += useful;
            stats.deletion_bytes += deletion_bytes(table);
            stats.records += table.properties().records();
            stats.range_tombstones += table.properties().range_tombstones;
            stats.garbage_records += table.properties().garbage;
        }
        stats
    }
}

/// Returns about how many bytes the data of a table takes, if it is nothing but tombstones; else 0.
fn deletion_bytes(table: &Table) -> u64 {
    let families = &table.properties().families;
    let is_deletions =
        |f: &&FamilyProperties| f.family.keeps_versions() && f.tombstones == f.records;
    let deletions: u64 = families.iter().filter(is_deletions).map(|f| f.raw_bytes).sum();
    let all: u64 = families.iter().map(|f| f.raw_bytes).sum();
    let share = u128::from(table.bytes()) * u128::from(deletions) / u128::from(all.max(1));
    u64::try_from(share).unwrap_or(u64::MAX)
}

/// The result of [`overload_milli`] at which writers must stop.
const OVERLOAD_MILLI: u32 = 1_000;
/// Memtables waiting for their flush at which writers should slow down.
const SEALED_SLOW: u64 = 2;
/// Memtables waiting for their flush at which writers should stop.
const SEALED_STOP: u64 = 6;

/// Writers should stop at this many times the tables of level 0 that slow them down.
const LEVEL0_STOP: u64 = 2;
/// Writers should stop at this many times the debt that slows them down.
const DEBT_STOP: u64 = 4;

/// Returns how far flushes and compactions are behind, in thousandths of the point at which writers
/// must stop. Each measure counts as 0 until it slows writers down, then rises evenly; the worst
/// one decides.
pub(crate) fn overload_milli(state: &TreeState, options: &EngineOptions) -> u32 {
    let sealed = state.sealed.len() as u64;
    let level0 = state.version.level(0).len() as u64;
    let debt = debt_bytes(&state.version, options);
    let debt_slow = options.debt_bytes_slow;
    let slow = options.level0_tables_slow as u64;
    let measures = [
        slope_milli(sealed, SEALED_SLOW, SEALED_STOP),
        slope_milli(level0, slow, LEVEL0_STOP.saturating_mul(slow)),
        slope_milli(debt, debt_slow, debt_slow.saturating_mul(DEBT_STOP)),
    ];
    measures.into_iter().max().unwrap_or(0)
}

/// Returns 0 below `slow`, 1,000 from `stop` on, and rises evenly in between; not 0 at `slow`.
fn slope_milli(value: u64, slow: u64, stop: u64) -> u32 {
    if value < slow {
        return 0;
    }
    let above = u128::from(value - slow) + 1;
    let whole = u128::from(stop.saturating_sub(slow)) + 1;
    u32::try_from(above.min(whole) * u128::from(OVERLOAD_MILLI) / whole).unwrap_or(0).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slope_begins_where_writers_should_slow_down_and_ends_where_they_stop() {
        let slope: Vec<u32> = (0..9).map(|sealed| slope_milli(sealed, 2, 6)).collect();
        assert_eq!(slope, [0, 0, 200, 400, 600, 800, 1_000, 1_000, 1_000]);
        assert_eq!(slope_milli(u64::MAX, 1, u64::MAX), 1_000);
        assert_eq!(
            slope_milli(1 << 40, 1 << 40, 1 << 42),
            1,
            "it is never nothing above its start"
        );
        assert_eq!(slope_milli(5, 5, 5), 1_000);
    }
}

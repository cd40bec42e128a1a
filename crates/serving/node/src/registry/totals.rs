//! Sums the statistics of all storage engines of the node, for metrics.
//!
//! The `Registry` has all replicas of this node, and `hosted()` returns the running ones. Each has
//! its own LSM engine.

use holdfast_lsm::{CompactionStyle, Stats};
use holdfast_model::RangeId;

use super::Registry;

#[derive(Clone, Copy, Debug, Default)]
pub struct EngineTotals {
    /// Sums. Counters include removed engines, since a counter that decreases looks like a restart.
    pub stats: Stats,
    /// Size of tables and blob files.
    pub table_bytes: u64,
    /// Engines with tiered compaction.
    pub tiered: u64,
}

impl Registry {
    /// Returns the totals of all engines.
    pub fn engine_totals(&self) -> EngineTotals {
        // Locked throughout, so that no engine is missed or counted twice while it is being
        // removed.
        let removed = self.inner.removed_engine_stats.lock();
        let mut total = EngineTotals { stats: *removed, ..EngineTotals::default() };
        for hosted in self.hosted().values() {
            let stats = hosted.engine.stats();
            let style = hosted.engine.options().compaction_style;
            total.tiered += u64::from(style == CompactionStyle::Tiered);
            total.table_bytes += stats.level_bytes.iter().sum::<u64>() + stats.blob_bytes;
            add_sizes(&mut total.stats, &stats);
            add_counters(&mut total.stats, &stats);
        }
        total
    }

    /// Removes a replica from the running ones. Keeps the counters of its engine, and the revision
    /// and log index that it had reached.
    pub(super) fn remove(&self, range: RangeId) {
        let mut removed = self.inner.removed_engine_stats.lock();
        if let Some(hosted) = self.hosted().get(&range) {
            add_counters(&mut removed, &hosted.engine.stats());
            self.inner.last_points.note(range, hosted.replica.reader().point());
        }
        self.inner.replicas.rcu(|old| {
            let mut next = std::collections::BTreeMap::clone(old);
            next.remove(&range);
            next
        });
    }
}

fn add_sizes(total: &mut Stats, stats: &Stats) {
    total.sealed_memtables += stats.sealed_memtables;
    total.records += stats.records;
    total.garbage_records += stats.garbage_records;
    total.range_tombstones += stats.range_tombstones;
    total.debt_bytes += stats.debt_bytes;
    total.filter_bytes += stats.filter_bytes;
    total.index_bytes += stats.index_bytes;
}

fn add_counters(total: &mut Stats, stats: &Stats) {
    total.filter_checks += stats.filter_checks;
    total.filter_useful += stats.filter_useful;
    total.flushes += stats.flushes;
    total.flushed_bytes += stats.flushed_bytes;
    total.compactions += stats.compactions;
    total.compaction_parts += stats.compaction_parts;
    total.compacted_bytes_in += stats.compacted_bytes_in;
    total.compacted_bytes_out += stats.compacted_bytes_out;
    total.dropped_records += stats.dropped_records;
}

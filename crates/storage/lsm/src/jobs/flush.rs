//! Runs a flush: writes a sealed (immutable) memtable as a table of level 0.
//!
//! Like a compaction, it drops the versions that no reader at the *watermark* (the oldest readable
//! revision) needs. It also drops keys that a split has moved out of the *span*, the share of the
//! keys that this range (shard) owns. The span's *epoch* increases with each split.
//!
//! A memtable is flushed only once the journal (the write-ahead log) is durable up to its last
//! batch. The *floor* is the highest watermark with which history was actually dropped.
//!
//! A *point* is the revision and log index up to which a memtable has data. A record's *stamp* is
//! its sequence number and its position within that revision. A *family* is a column family; only
//! `Data`, that of client data, keeps old versions. A *generation* is the tree's directory; a Raft
//! snapshot replaces it, and the flush then fails.

use std::sync::Arc;

use crate::error::Result;
use crate::jobs::FlushWork;
use crate::jobs::output::{JobOutput, Output};
use crate::jobs::retain::RetentionFilter;
use crate::memtable::Memtable;
use crate::stats::Counters;
use crate::table::{StoredValue, WriteSettings};
use crate::tombstone::FragmentedTombstones;
use crate::tree::{PendingEdit, Tree};
use crate::types::Family;
use crate::version::Version;

pub(crate) fn run(tree: &Tree, work: &FlushWork) -> Result<()> {
    // `defect!` is true only in a test that seeds the bug of flushing too early.
    let is_logged = (tree.durable)() >= work.memtable.end().journal_position
        || holdfast_env::defect!(ENGINE_AHEAD_OF_JOURNAL);
    assert!(is_logged, "a memtable is flushed only after the journal is durable up to its gate");
    // After some flushes, the throttled compactions that follow a split stop waiting.
    tree.context.shared.split_rewrites.note_flush();
    let point = work.memtable.end().point;
    let watermark = tree.watermarks.at(point);
    let span = tree.span_for(point);
    let span_epoch = span.as_ref().map_or(0, |span| span.epoch);
    // `can_wait: false` exempts the flush from waiting for the I/O rate limit.
    let settings = WriteSettings { floor: watermark, span_epoch, can_wait: false };
    // One table, whatever its size: reads would have to search each of several in level 0.
    let mut output = Output::new(tree, &work.generation, 0, u64::MAX, settings);
    // Table format 3 has *summaries*, which count keys. They need to know of each record whether it
    // creates a key, deletes one, or does neither.
    if tree.context.shared.allows_summaries() && work.memtable.has_count_deltas() {
        output.summarize(tree.state.load().version.clone());
    }
    let dropped = write_records(work, RetentionFilter::new(watermark, span), &mut output)?;
    let mut produced = output.finish()?;
    let pending = PendingEdit {
        flushed: Some(work.memtable.clone()),
        removed: Vec::new(),
        added: produced.tables.iter().map(|table| (0, table.clone())).collect(),
        floor: if dropped == 0 { 0 } else { watermark },
    };
    let outcome = tree.commit(&work.generation, pending);
    // The new files are deleted unless the manifest may list them now.
    produced.files.keep_after(&outcome);
    outcome?;
    tree.context.deletion_queue.retire(&work.memtable);
    Counters::add(&tree.counters.flushes, 1);
    Counters::add(&tree.counters.flushed_bytes, produced.bytes);
    Counters::add(&tree.counters.dropped_records, dropped);
    Ok(())
}

/// Writes a memtable without client data as a table that can follow `version` in level 0, but does
/// not add it to the tree: its files are deleted when the result is dropped.
pub(crate) fn write_unlisted(
    tree: &Tree,
    version: &Version,
    memtable: Arc<Memtable>,
) -> Result<JobOutput> {
    let work = FlushWork { generation: version.generation.clone(), memtable };
    let span_epoch = tree.span_for(version.point).map_or(0, |span| span.epoch);
    let settings = WriteSettings { floor: version.floor, span_epoch, can_wait: false };
    let mut output = Output::new(tree, &work.generation, 0, u64::MAX, settings);
    write_records(&work, RetentionFilter::new(version.floor, None), &mut output)?;
    output.finish()
}

/// Writes the records that readers may still need and returns how many were dropped.
///
/// The blocks are added to the block cache unless it is full; a nearly full cache evicts for them.
/// Blocks of client data are added only if the memtable was read, since a bulk load would take
/// memory that no reader uses. The other families are always added, since request threads scan some
/// of them. Tombstones stay in the table, because what they hide may be in any table below.
fn write_records(
    work: &FlushWork,
    mut retention: RetentionFilter,
    output: &mut Output<'_>,
) -> Result<u64> {
    let memtable = &work.memtable;
    let mut dropped = 0;
    for family in Family::ALL {
        // Cuts the range tombstones into fragments that do not overlap. Leaving out a fragment that
        // others hide counts as dropped history.
        let range_tombstones = FragmentedTombstones::of(
            memtable.range_tombstones(family),
            retention.watermark(family),
        );
        retention.set_range_tombstones(&range_tombstones);
        dropped += u64::from(family.keeps_versions() && range_tombstones.has_dropped_fragments());
        output.begin_family(family, range_tombstones);
        let is_warm = (family != Family::Data || memtable.is_read()) && output.has_cache_capacity();
        let mut cursor = memtable.forward(family, None);
        while let Some(entry) = cursor.entry() {
            work.generation.check()?;
            let value = entry.value.as_slice().map_or(StoredValue::Tombstone, StoredValue::Inline);
            let stamp = (entry.seq, entry.ordinal);
            let is_kept = retention.keeps(family, entry.key, stamp, value.is_tombstone(), || true);
            if is_kept {
                output.add(family, entry.key, stamp, value, None)?;
                if is_warm {
                    output.cache_current_block();
                }
            } else {
                dropped += u64::from(family.keeps_versions());
            }
            if family == Family::Data {
                // For key counts: passes on whether the key had a value before this record.
                output.inherit_existed(entry.key, is_kept, Some(entry.existed));
            }
            cursor.next();
        }
        output.end_family()?;
    }
    Ok(dropped)
}

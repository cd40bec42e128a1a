//! Runs a compaction: merges tables into the next level, or moves them if nothing overlaps.
//!
//! A large compaction is divided by key into *parts* (subcompactions), each a job of its own.
//! Versions that no reader at the *watermark* (the oldest readable revision) needs are dropped. So
//! are *foreign* keys, which a split has moved out of the *span*, the share of the keys that this
//! range (shard) owns. The *span epoch* increases with each split, and every table records it. Each
//! *family* (column family) is merged separately.
//!
//! The `Tree` is the state of the LSM tree. Its *generation* is its current directory; a commit
//! fails if a Raft snapshot has replaced that meanwhile. An *edit* atomically adds and removes
//! tables. Its `floor` is the watermark with which its tables were written, or 0 if no version was
//! dropped. *Blobs* are large values in separate files, which are copied only if their file is
//! being collected.

use std::sync::Arc;

use bytes::Bytes;

use crate::error::Result;
use crate::file_writer::Throttle;
use crate::jobs::output::Output;
use crate::jobs::pick::{Input, Plan};
use crate::jobs::retain::RetentionFilter;
use crate::jobs::subcompaction::{KeyInterval, PartResult};
use crate::jobs::{CompactWork, disk_space};
use crate::read::{Direction, KeyRange, Merge, Source};
use crate::stats::Counters;
use crate::table::{LevelSource, StoredValue, Table, TableSource, WriteSettings};
use crate::tombstone::FragmentedTombstones;
use crate::tree::{PendingEdit, Tree};
use crate::types::Family;

/// Runs one part of a compaction; the last part commits the whole compaction.
pub(crate) fn run(tree: &Tree, work: &CompactWork) -> Result<()> {
    let outcome = if work.compaction.plan.is_trivial_move {
        move_down(tree, work)
    } else {
        rewrite(tree, work).and_then(|result| match work.compaction.add(result) {
            Some(results) => commit(tree, work, results),
            None => Ok(()),
        })
    };
    outcome.inspect_err(|error| {
        if error.is_no_space() {
            disk_space::note_failure(tree, &work.generation, &work.compaction.plan);
        }
        work.compaction.fail();
    })
}

fn move_down(tree: &Tree, work: &CompactWork) -> Result<()> {
    let plan = &work.compaction.plan;
    let tables: Vec<_> = plan.tables().cloned().collect();
    let count = tables.len() as u64;
    let level = plan.output_level;
    // Level 0 keeps filters and indexes in memory that deeper levels leave to the cache.
    let reopen = |table: &Arc<Table>| Ok((level, Arc::new(table.at_level(level)?)));
    let pending = PendingEdit {
        flushed: None,
        added: if plan.reads_level0() {
            tables.iter().map(reopen).collect::<Result<_>>()?
        } else {
            tables.iter().map(|table| (level, table.clone())).collect()
        },
        removed: tables,
        floor: 0,
    };
    tree.commit(&work.generation, pending)?;
    // `sometimes!` only records that a simulation has reached this case.
    holdfast_env::sometimes!(TABLE_MOVED);
    Counters::add(&tree.counters.moves, count);
    Ok(())
}

/// Writes the tables of a part.
fn rewrite(tree: &Tree, work: &CompactWork) -> Result<PartResult> {
    let plan = &work.compaction.plan;
    let table_bytes = tree.options.table_bytes;
    // Right after opening, no span is set. The output then takes the oldest epoch of the inputs.
    let inherited = plan.tables().map(|t| t.properties().span_epoch).min().unwrap_or(0);
    let span_epoch = plan.span.as_ref().map_or(0, |span| span.epoch).max(inherited);
    // `can_wait`: unlike a flush, a compaction obeys the I/O rate limit.
    let settings = WriteSettings { floor: plan.watermark, span_epoch, can_wait: true };
    let mut output = Output::new(tree, &work.generation, plan.output_level, table_bytes, settings);
    output.keep_blobs(plan.tables().flat_map(|t| t.blobs()));
    output.reserve_space(
        work.compaction.reserved_bytes(|| disk_space::reserved_bytes(tree, plan.bytes())),
    );
    // A compaction that only drops foreign keys has a lower rate limit.
    if plan.is_split_rewrite {
        output.throttle_as_split_rewrite(work.compaction.start);
    }
    // Table format 3 also stores key counts and a list of the newest keys.
    if plan.writes_summaries {
        output.summarize(plan.below.clone());
    }
    let dropped = merge(plan, work.compaction.part(work.part), &mut output)?;
    Ok(PartResult { produced: output.finish()?, dropped })
}

/// Replaces the tables that were read with those that all parts have written.
fn commit(tree: &Tree, work: &CompactWork, mut results: Vec<PartResult>) -> Result<()> {
    let plan = &work.compaction.plan;
    let dropped = results.iter().map(|result| result.dropped).sum();
    let tables = results.iter().flat_map(|result| &result.produced.tables);
    let pending = PendingEdit {
        flushed: None,
        removed: plan.tables().cloned().collect(),
        added: tables.map(|table| (plan.output_level, table.clone())).collect(),
        // The oldest readable revision rises only if history was dropped.
        floor: if dropped == 0 { 0 } else { plan.watermark },
    };
    let outcome = tree.commit(&work.generation, pending);
    // The new files are kept only if the edit was committed, or may have been.
    results.iter_mut().for_each(|result| result.produced.files.keep_after(&outcome));
    outcome?;
    if plan.is_split_rewrite {
        tree.context.deletion_queue.note_split_rewrite();
    }
    let counters = &tree.counters;
    Counters::add(&counters.compactions, 1);
    Counters::add(&counters.compaction_parts, results.len() as u64);
    Counters::add(&counters.compacted_bytes_in, plan.bytes());
    let bytes_out = results.iter().map(|result| result.produced.bytes).sum();
    Counters::add(&counters.compacted_bytes_out, bytes_out);
    Counters::add(&counters.dropped_records, dropped);
    Ok(())
}

/// Merges the plan's tables within one part and returns how many data records were left out.
fn merge(plan: &Plan, part: &KeyInterval, output: &mut Output<'_>) -> Result<u64> {
    // Tables that were written with this span hold no foreign keys.
    let is_foreign = |epoch| plan.tables().any(|t| t.properties().span_epoch < epoch);
    let span = plan.span.clone().filter(|span| is_foreign(span.epoch));
    let mut retention = RetentionFilter::new(plan.watermark, span);
    let mut dropped = 0;
    for family in Family::ALL {
        let Some(range) = part.range(family) else { continue };
        let range_tombstones = range_tombstones(plan, family, &range, retention.watermark(family));
        retention.set_range_tombstones(&range_tombstones);
        // Range tombstones below the watermark are left out if newer ones cover them. That also
        // counts as dropped history.
        dropped += u64::from(family.keeps_versions() && range_tombstones.has_dropped_fragments());
        let (range_tombstones, obsolete) = drop_obsolete_tombstones(plan, family, range_tombstones);
        dropped += obsolete;
        output.begin_family(family, range_tombstones);
        dropped += merge_family(plan, family, &range, &mut retention, output)?;
        output.end_family()?;
    }
    Ok(dropped)
}

fn merge_family(
    plan: &Plan,
    family: Family,
    range: &KeyRange,
    retention: &mut RetentionFilter,
    output: &mut Output<'_>,
) -> Result<u64> {
    let mut dropped = 0;
    let throttle = output.throttle();
    let mut merge =
        Merge::new(sources(&plan.inputs, family, range, &throttle)?, Direction::Forward);
    while let Some(head) = merge.head() {
        throttle.generation.check()?;
        let key = head.key();
        let seq = head.seq();
        let value = head.stored()?;
        if range.upper.as_ref().is_some_and(|upper| key >= upper.as_ref()) {
            break;
        }
        let older_below = || plan.below.has_below(plan.output_level, family, key);
        let stamp = (seq, head.ordinal());
        let is_kept = retention.keeps(family, key, stamp, value.is_tombstone(), older_below);
        if is_kept {
            let relocated = read_relocated_blob(plan, head, value)?;
            let value = relocated.as_deref().map_or(value, StoredValue::Inline);
            let outlined = match (value, head.table()) {
                (StoredValue::Blob(_), Some(table))
                    if family == Family::Data && output.wants_head(key) =>
                {
                    table.head_of_blob()?
                }
                _ => None,
            };
            output.add(family, key, stamp, value, outlined.as_deref())?;
            if head.is_warm(family) {
                output.cache_current_block();
            }
        } else {
            dropped += u64::from(family.keeps_versions());
        }
        if family == Family::Data {
            output.inherit_existed(key, is_kept, head.existed());
        }
        merge.advance()?;
    }
    Ok(dropped)
}

/// Returns the range tombstones of the plan's tables in `range`, fragmented again.
fn range_tombstones(
    plan: &Plan,
    family: Family,
    range: &KeyRange,
    watermark: u64,
) -> FragmentedTombstones {
    let lower = range.lower.as_ref();
    let upper = range.upper.as_ref();
    let fragments = plan
        .tables()
        .filter_map(|t| t.tombstones(family))
        .flat_map(FragmentedTombstones::fragments);
    let within = fragments.filter_map(|fragment| fragment.within(lower, upper));
    FragmentedTombstones::of(within.collect(), watermark)
}

/// Drops range tombstones that no longer hide anything, and counts those of the data.
fn drop_obsolete_tombstones(
    plan: &Plan,
    family: Family,
    range_tombstones: FragmentedTombstones,
) -> (FragmentedTombstones, u64) {
    let before = range_tombstones.fragments().len();
    let kept = range_tombstones.filtered(|fragment| {
        let is_droppable = !family.keeps_versions() || fragment.seq < plan.watermark;
        !is_droppable
            || plan.below.has_any_below(plan.output_level, family, &fragment.start, &fragment.end)
    });
    let obsolete = if family.keeps_versions() { before - kept.fragments().len() } else { 0 };
    (kept, obsolete as u64)
}

/// Returns the value of a record if its blob file is being collected; `None` if it can stay there.
fn read_relocated_blob(
    plan: &Plan,
    source: &Source,
    value: StoredValue<'_>,
) -> Result<Option<Bytes>> {
    match value {
        StoredValue::Blob(reference) if plan.collected_blobs.contains(&reference.file) => {
            holdfast_env::sometimes!(BLOB_FILE_COLLECTED);
            source.value_bytes()
        }
        _ => Ok(None),
    }
}

/// Returns streams of the tables of `inputs`, newest first.
pub(super) fn sources(
    inputs: &[Input],
    family: Family,
    range: &KeyRange,
    throttle: &Throttle,
) -> Result<Vec<Source>> {
    let mut sources = Vec::new();
    for input in inputs {
        if input.level == 0 {
            for table in input.tables.iter().filter(|t| t.family(family).is_some()) {
                let source = TableSource::for_job(table.clone(), family, range, throttle.clone())?;
                sources.push(Source::Table(source));
            }
        } else {
            let source = LevelSource::for_job(&input.tables, family, range, throttle.clone())?;
            sources.push(Source::Level(source));
        }
    }
    Ok(sources)
}

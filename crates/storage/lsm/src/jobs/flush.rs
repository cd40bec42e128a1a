//! Writes a sealed memtable as a table of level 0.

use std::sync::Arc;

use crate::error::Result;
use crate::jobs::FlushWork;
use crate::jobs::output::{Made, Output};
use crate::jobs::retain::Retain;
use crate::memtable::Memtable;
use crate::stats::Counters;
use crate::table::{Stored, Written};
use crate::tombstone::Fragments;
use crate::tree::{Proposal, Tree};
use crate::types::Family;
use crate::version::Version;

pub(crate) fn run(tree: &Tree, work: &FlushWork) -> Result<()> {
    tree.home.shared.rewrites.note_flush();
    let point = work.memtable.seal().point;
    let watermark = tree.watermarks.at(point);
    let span = tree.span_for(point);
    let span_epoch = span.as_ref().map_or(0, |span| span.epoch);
    let written = Written { floor: watermark, span_epoch, can_wait: false };
    // One table, whatever its size: of several in level 0 each would be searched.
    let mut output = Output::new(tree, &work.generation, 0, u64::MAX, written);
    if tree.home.shared.allows_summaries() && work.memtable.has_weights() {
        output.summarize(tree.state.load().version.clone());
    }
    let dropped = write_out(work, Retain::new(watermark, span), &mut output)?;
    let mut made = output.finish()?;
    let proposal = Proposal {
        flushed: Some(work.memtable.clone()),
        removed: Vec::new(),
        added: made.tables.iter().map(|table| (0, table.clone())).collect(),
        floor: if dropped == 0 { 0 } else { watermark },
    };
    let outcome = tree.commit(&work.generation, proposal);
    made.files.keep_after(&outcome);
    outcome?;
    tree.home.graveyard.retire(&work.memtable);
    Counters::add(&tree.counters.flushes, 1);
    Counters::add(&tree.counters.flushed_bytes, made.bytes);
    Counters::add(&tree.counters.dropped_records, dropped);
    Ok(())
}

/// Writes a memtable without data as a table that can follow `version` in level 0, but does not add
/// it to the tree: its files are deleted with the result.
pub(crate) fn write_aside(tree: &Tree, version: &Version, memtable: Arc<Memtable>) -> Result<Made> {
    let work = FlushWork { generation: version.generation.clone(), memtable };
    let span_epoch = tree.span_for(version.point).map_or(0, |span| span.epoch);
    let written = Written { floor: version.floor, span_epoch, can_wait: false };
    let mut output = Output::new(tree, &work.generation, 0, u64::MAX, written);
    write_out(&work, Retain::new(version.floor, None), &mut output)?;
    output.finish()
}

/// Writes the records that readers may still need and returns how many were left out.
///
/// Blocks go to the cache unless it is full: those of the data only if it was read here, since what
/// is only loaded would take memory that no reader uses; the others always, since a reactor scans
/// some of them. A cache that is nearly full evicts for them. Tombstones stay in the table: what
/// they hide may be in any table below.
fn write_out(work: &FlushWork, mut retain: Retain, output: &mut Output<'_>) -> Result<u64> {
    let memtable = &work.memtable;
    let mut dropped = 0;
    for family in Family::ALL {
        let ranges = Fragments::of(memtable.range_tombstones(family), retain.watermark(family));
        retain.obey(&ranges);
        dropped += u64::from(family.keeps_versions() && ranges.is_thinned());
        output.begin_family(family, ranges);
        let is_warm = (family != Family::Data || memtable.is_read()) && output.has_room_in_cache();
        let mut cursor = memtable.forward(family, None);
        while let Some(entry) = cursor.entry() {
            work.generation.check()?;
            let value = entry.value.as_slice().map_or(Stored::Tombstone, Stored::Inline);
            let stamp = (entry.seq, entry.ordinal);
            let is_kept = retain.keeps(family, entry.key, stamp, value.is_tombstone(), || true);
            if is_kept {
                output.add(family, entry.key, stamp, value, None)?;
                if is_warm {
                    output.keep_warm();
                }
            } else {
                dropped += u64::from(family.keeps_versions());
            }
            if family == Family::Data {
                output.inherit(entry.key, is_kept, Some(entry.existed));
            }
            cursor.next();
        }
        output.end_family()?;
    }
    Ok(dropped)
}

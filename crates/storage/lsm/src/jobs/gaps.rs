//! The background job that finds the *gaps* of tables: key intervals with many deleted keys and no
//! live one, which scans skip (`table/gaps.rs`). Also flushes tombstones so that they become gaps.
//!
//! A search reads a table that has many tombstones. Where several follow each other, it *probes*:
//! it merges the table with the older ones up to the next live key. If the jobs 1 to 900 of a queue
//! are deleted and 901 is live, one probe finds the gap up to 901. Deletions that are scattered
//! among older keys follow each other too, so probes become rarer while they find nothing.
//!
//! A `Version` is the tree's set of tables at one moment, and a *family* is a column family.
//!
//! A `Generation` is the tree's directory and scheduler state. Installing a Raft snapshot replaces
//! it, and `check` then fails. A worker *claims* a job so that no other worker starts it.
//!
//! Invariants:
//! * A table is searched at most once while it is open, and a search writes nothing.
//! * Older tables are searched first, so that a probe can skip their gaps.

use std::sync::Arc;

use bytes::Bytes;

use crate::early::is_behind;
use crate::error::Result;
use crate::file_writer::Throttle;
use crate::generation::{Generation, SchedulerState};
use crate::jobs::compact::sources;
use crate::jobs::level0_merge_bytes;
use crate::jobs::pick::Input;
use crate::limits::LEVELS;
use crate::options::EngineOptions;
use crate::read::{Direction, KeyRange, Merge};
use crate::table::{FamilyProperties, Gap, Gaps, Table, TableSource};
use crate::tombstone::successor;
use crate::tree::{Tree, TreeState};
use crate::types::Family;
use crate::version::Version;

/// Stepping over a tombstone costs about as much as loading this many bytes of a block.
const STEP_BYTES: usize = 128;
/// A probe begins after `keys_min / PROBE_DIVISOR` consecutive tombstones, where `keys_min` is the
/// length of the shortest gap that is worth recording.
const PROBE_DIVISOR: u64 = 8;
/// Maximum number of consecutive tombstones between two probes.
const PROBE_DISTANCE_MAX: u64 = 256;
/// A family of a table is searched if it has more than this many times `keys_min` tombstones.
const SEARCHED_GAPS_MIN: u64 = 8;
/// Fewer tombstones are enough if they are one in this many of the family's records, because they
/// may extend the gaps of older tables.
const SEARCHED_DIVISOR: u64 = 4;

/// The scheduling state of the searches in one tree.
#[derive(Default)]
pub(crate) struct GapSearches {
    pub(super) is_running: bool,
    /// The last version in which no table was left to search.
    complete_at: Option<u64>,
}

/// Claims a search if one is due.
pub(super) fn claim(tree: &Tree, version: &Version, scheduler: &mut SchedulerState) -> bool {
    let searches = &mut scheduler.gap_searches;
    if searches.is_running || searches.complete_at == Some(version.number()) {
        return false;
    }
    searches.is_running = next_table(version, &tree.options).is_some();
    searches.complete_at = (!searches.is_running).then_some(version.number());
    searches.is_running
}

/// Whether the active memtable should be flushed for the sake of scans. That is so once scans have
/// stepped over more of its tombstones than the flush and its share of the next compaction would
/// write bytes. A step takes far longer than writing a byte.
pub(super) fn awaits_flush(tree: &Tree, state: &TreeState) -> bool {
    let (steps, options) = (state.active.tombstone_steps(), &tree.options);
    let merged = || level0_merge_bytes(&state.version, options) / options.level0_tables as u64;
    // `is_behind`: a flush or a compaction of level 0 is already pending.
    steps > 0 && steps >= state.active.bytes() + merged() && !is_behind(state, options)
}

/// Searches one table. After an error, it keeps the gaps found so far: scans do not need them.
pub(super) fn run(tree: &Tree, generation: &Arc<Generation>) -> Result<()> {
    let version = tree.state.load().version.clone();
    generation.check()?;
    let Some((level, table)) = next_table(&version, &tree.options) else { return Ok(()) };
    let (shared, generation) = (tree.context.shared.clone(), generation.clone());
    let search = Search {
        table,
        inputs: with_older(&version, level, table),
        revision: version.point.revision.0,
        version: version.number(),
        keys_min: gap_keys_min(&tree.options),
        throttle: Throttle { shared, generation, can_wait: true, rewrite: None },
    };
    let mut gaps = Gaps::default();
    let outcome =
        families_to_search(table, &tree.options).try_for_each(|f| search.family(f, &mut gaps));
    table.set_gaps(gaps);
    outcome
}

/// Returns the number of keys from which skipping a gap is cheaper than stepping through it.
fn gap_keys_min(options: &EngineOptions) -> u64 {
    (options.block_bytes / STEP_BYTES) as u64
}

/// Returns the oldest table that is left to search, with its level.
fn next_table<'a>(
    version: &'a Version,
    options: &EngineOptions,
) -> Option<(usize, &'a Arc<Table>)> {
    let is_left =
        |t: &&Arc<Table>| t.gaps().is_none() && families_to_search(t, options).next().is_some();
    (0..LEVELS).rev().find_map(|level| Some((level, version.level(level).iter().rfind(is_left)?)))
}

/// Returns the families of `table` that are worth a search.
fn families_to_search<'a>(
    table: &'a Table,
    options: &EngineOptions,
) -> impl Iterator<Item = &'a FamilyProperties> {
    let keys_min = gap_keys_min(options);
    table.properties().families.iter().filter(move |f| {
        let enough = (keys_min * SEARCHED_GAPS_MIN).min(f.records / SEARCHED_DIVISOR);
        f.tombstones > enough.max(keys_min / PROBE_DIVISOR)
    })
}

/// Returns `table` of `level` and all older tables, newest first.
fn with_older(version: &Version, level: usize, table: &Arc<Table>) -> Vec<Input> {
    let rest = version.level(level).iter().skip_while(|other| !Arc::ptr_eq(other, table));
    let own = Input { level, tables: rest.cloned().collect() };
    let whole = |level| Input { level, tables: version.level(level).to_vec() };
    std::iter::once(own).chain((level + 1..LEVELS).map(whole)).collect()
}

struct Search<'a> {
    table: &'a Arc<Table>,
    inputs: Vec<Input>,
    /// No record of the inputs is newer.
    revision: u64,
    version: u64,
    keys_min: u64,
    throttle: Throttle,
}

impl Search<'_> {
    /// Adds the gaps of one family.
    fn family(&self, properties: &FamilyProperties, gaps: &mut Gaps) -> Result<()> {
        let (family, end) = (properties.family, successor(&properties.key_max));
        let range = KeyRange { lower: Some(properties.key_min.clone()), upper: Some(end.clone()) };
        let mut own =
            TableSource::for_job(self.table.clone(), family, &range, self.throttle.clone())?;
        let all = sources(&self.inputs, family, &range, &self.throttle)?;
        let mut all = Merge::new(all, Direction::Forward);
        let distance_min = self.keys_min.div_ceil(PROBE_DIVISOR);
        let (mut distance, mut consecutive, mut key) = (distance_min, 0, Vec::new());
        while own.is_valid() {
            consecutive = if own.stored()?.is_tombstone() { consecutive + 1 } else { 0 };
            if consecutive >= distance {
                let gap = self.probe(&mut all, family, Bytes::copy_from_slice(own.key()), &end)?;
                own.skip_to(&gap.end)?;
                (consecutive, distance) = (0, PROBE_DISTANCE_MAX.min(2 * distance));
                if gap.keys >= self.keys_min {
                    distance = distance_min;
                    gaps.push(gap);
                }
            } else {
                own.key().clone_into(&mut key);
                own.pass_key(&key)?;
            }
        }
        Ok(())
    }

    /// Returns the gap from `start` to the next live key of `all`, or to `end` if that comes first.
    fn probe(&self, all: &mut Merge, family: Family, start: Bytes, end: &Bytes) -> Result<Gap> {
        all.skip_to(&start)?;
        let seq_min = if family.keeps_versions() { self.revision } else { 0 };
        let version_min = self.version;
        let mut gap = Gap { family, start, end: end.clone(), seq_min, version_min, keys: 0 };
        let mut key = Vec::new();
        while let Some(head) = all.head().filter(|head| head.key() < end.as_ref()) {
            if !head.stored()?.is_tombstone() {
                gap.end = Bytes::copy_from_slice(head.key());
                break;
            }
            gap.keys += match all.skip_gap(family, u64::MAX, self.version)? {
                Some(keys) => keys,
                None => all.pass_key(&mut key).map(|_| 1)?,
            };
        }
        Ok(gap)
    }
}

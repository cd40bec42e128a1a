//! Picks the next compaction. In order of priority: a level that is over its target size, a
//! requested defragmentation (manual compaction), dead data, and *foreign* keys, which belong to
//! the other half since a split of the range (shard).
//!
//! Data is *dead* if no reader at the *watermark* (the oldest readable revision) needs it. A record
//! is *shadowed* if its key has a newer one. *Blob files* hold large values. There are two
//! strategies for the sizes of the levels.
//!
//! Leveled: the sizes of the levels follow from the largest one. Each level above it is smaller by
//! the multiplier, up to the first that would be below the base size; level 0 compacts directly
//! into that one. So the last level holds about nine tenths of the data, whatever its amount, and
//! dead versions above it cost little space.
//!
//! Tiered: every level is one *run*, a sorted sequence of tables that do not overlap. Level 0 is
//! merged with the runs after it as long as they are not longer than what was gathered so far, like
//! the carry of a binary counter; the result is stored right above the first longer run. So a
//! record is rewritten when its run has about doubled, and there are at most as many runs as
//! levels.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::blob_map::UsedBlob;
use crate::early::{is_level0_due, level0_score_milli};
use crate::generation::SchedulerState;
use crate::jobs::pick::overlap::{KeyBounds, is_bottommost, overlapping, overlapping_bytes};
use crate::limits::LEVELS;
use crate::options::{CompactionStyle, EngineOptions};
use crate::span::SpanFilter;
use crate::table::{FamilyProperties, Table};
use crate::types::Family;
use crate::version::Version;

mod dead;
mod foreign;
mod overlap;

pub(crate) use dead::{dead_bytes_min, is_merged, rewrite_bytes_per_dead_byte};

/// A table is compacted, even if its level is not too large, if at least one in this many of its
/// records is dead.
const GARBAGE_DIVISOR: u64 = 4;
/// A table with others beneath it, which will be merged down anyway, is rewritten in its level if
/// at least one in this many of its records is shadowed.
const SHADOWED_DIVISOR: u64 = 2;
/// The live values of a blob file are moved to another one if records refer to less than one in
/// this many of its bytes.
const BLOB_LIVE_DIVISOR: u64 = 2;
/// A compaction moves at most this multiple of `compaction_part_bytes` (the size of a
/// subcompaction) out of blob files.
const BLOB_PARTS: u64 = 4;
/// A table is merged down because of its range tombstones if they hide at least one in this many of
/// the bytes to be rewritten.
const HIDDEN_DIVISOR: u64 = 8;
/// Level 0 is compacted because of the tombstones of a table if at least one in this many of its
/// data records is a tombstone.
const LEVEL0_TOMBSTONE_DIVISOR: u64 = 2;
/// These tombstones have to free at least one in this many of the bytes to be rewritten.
const LEVEL0_FREED_DIVISOR: u64 = 64;
/// Tables of level 0 move to another level without a rewrite only if they have, on average, at
/// least one in this many of the bytes of a full table. Tables from memtables that were flushed
/// before they were full (`early.rs`) reach that size, unless their records are tiny or compress
/// very well.
const TRIVIAL_MOVE_DIVISOR: u64 = 8;

/// While a quota or the disk lacks space, a compaction has to free only one in this many of the
/// bytes that it rewrites.
pub(crate) const LOW_SPACE_DIVISOR: u64 = 32;

/// The tables of one level that take part in a compaction.
pub(crate) struct Input {
    pub(crate) level: usize,
    pub(crate) tables: Vec<Arc<Table>>,
}

/// A compaction.
pub(crate) struct Plan {
    /// Newest first.
    pub(crate) inputs: Vec<Input>,
    pub(crate) output_level: usize,
    /// Whether the tables only change their level, because there is nothing to merge.
    pub(crate) is_trivial_move: bool,
    /// Whether it was picked only to drop foreign records after a split.
    pub(crate) is_split_rewrite: bool,
    /// Whether the disk has space only for the estimated output, not for the whole input.
    pub(crate) fits_by_estimate: bool,
    pub(crate) watermark: u64,
    /// The keys that the range owns; all others are foreign.
    pub(crate) span: Option<Arc<SpanFilter>>,
    /// Blob files that are mostly dead; the values in them that the tables refer to are moved.
    pub(crate) collected_blobs: BTreeSet<u64>,
    /// Bytes of these values.
    pub(crate) moved_bytes: u64,
    /// Whether the output has table format 3, which adds key counts and a list of the newest keys.
    pub(crate) writes_summaries: bool,
    /// The set of tables it was picked from, used to look up what is below the output.
    pub(crate) below: Arc<Version>,
}

impl Plan {
    pub(crate) fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.inputs.iter().flat_map(|input| &input.tables)
    }

    /// Bytes of the tables, and of the values that move.
    pub(crate) fn bytes(&self) -> u64 {
        self.tables().map(|t| t.bytes()).sum::<u64>() + self.moved_bytes
    }

    pub(crate) fn reads_level0(&self) -> bool {
        self.inputs.iter().any(|input| input.level == 0)
    }

    /// Reserves the input tables, so that no other compaction picks them.
    pub(crate) fn claim(&self, scheduler: &mut SchedulerState) {
        let is_alone = !(scheduler.is_compacting_level0 && self.reads_level0());
        assert!(is_alone, "one compaction at a time reads from level 0");
        scheduler.is_compacting_level0 |= self.reads_level0();
        for table in self.tables() {
            let is_free = scheduler.tables.insert(table.number());
            assert!(is_free, "a table is read by at most one compaction");
        }
    }

    pub(crate) fn release(&self, scheduler: &mut SchedulerState) {
        if self.reads_level0() {
            scheduler.is_compacting_level0 = false;
        }
        for table in self.tables() {
            let was_claimed = scheduler.tables.remove(&table.number());
            assert!(was_claimed, "tables stay claimed until their compaction has ended");
        }
        // Discards the scheduler's cached "nothing to do" results.
        scheduler.no_compaction_at = None;
        scheduler.no_useful_flush_at = None;
    }
}

/// The maximum size of each level, and the level that level 0 compacts into.
struct Targets {
    base_level: usize,
    bytes: [u64; LEVELS],
}

impl Targets {
    fn of(version: &Version, options: &EngineOptions) -> Self {
        let last = LEVELS - 1;
        let sizes: [u64; LEVELS] = std::array::from_fn(|level| version.level_bytes(level));
        let largest = sizes.iter().skip(1).copied().max().unwrap_or(0);
        let first_used = (1..LEVELS).find(|level| sizes[*level] > 0).unwrap_or(last);
        let multiplier = options.level_multiplier;
        let mut size = largest;
        for _ in first_used..last {
            size /= multiplier;
        }
        let mut base_level = first_used;
        while base_level > 1 && size > options.level_base_bytes {
            base_level -= 1;
            size /= multiplier;
        }
        let mut bytes = [u64::MAX; LEVELS];
        let mut target = size.clamp(1, options.level_base_bytes);
        for slot in bytes.iter_mut().skip(base_level) {
            // An upper level below the base size would be compacted over and over.
            *slot = target.max(options.level_base_bytes);
            target = target.saturating_mul(multiplier);
        }
        Self { base_level, bytes }
    }
}

/// Bytes that have to be rewritten until level 0 is empty and no level is over its size.
pub(crate) fn debt_bytes(version: &Version, options: &EngineOptions) -> u64 {
    let targets = Targets::of(version, options);
    if options.compaction_style == CompactionStyle::Tiered {
        let is_due = is_level0_due(version, options);
        return if is_due { version.level_bytes(0) } else { 0 };
    }
    let level0 = if is_level0_due(version, options) {
        version.level_bytes(0) + version.level_bytes(targets.base_level)
    } else {
        0
    };
    let over = |level: usize| {
        let excess = version.level_bytes(level).saturating_sub(targets.bytes[level]);
        excess.saturating_mul(options.level_multiplier)
    };
    (targets.base_level..LEVELS - 1).map(over).fold(level0, u64::saturating_add)
}

/// Returns the bytes of the base level that a leveled compaction of level 0 would rewrite; 0 for a
/// tiered one, which takes no run that is longer than level 0.
pub(crate) fn level0_merge_bytes(version: &Version, options: &EngineOptions) -> u64 {
    if options.compaction_style == CompactionStyle::Tiered {
        return 0;
    }
    let base = version.level(Targets::of(version, options).base_level);
    KeyBounds::of(version.level(0)).map_or(0, |bounds| overlapping_bytes(base, &bounds))
}

/// Picks the most urgent compaction that touches no claimed table.
pub(crate) fn pick(
    version: &Arc<Version>,
    options: &EngineOptions,
    watermark: u64,
    span: Option<Arc<SpanFilter>>,
    scheduler: &SchedulerState,
) -> Option<Plan> {
    let targets = Targets::of(version, options);
    let dead_blobs = collected_blobs(version, options, scheduler);
    let picker = Picker { version, options, watermark, span, scheduler, targets, dead_blobs };
    picker
        .over_target_size()
        .or_else(|| picker.defragmenting())
        .or_else(|| picker.garbage())
        .or_else(|| picker.foreign())
}

struct Picker<'a> {
    version: &'a Arc<Version>,
    options: &'a EngineOptions,
    watermark: u64,
    span: Option<Arc<SpanFilter>>,
    scheduler: &'a SchedulerState,
    targets: Targets,
    /// See [`collected_blobs`].
    dead_blobs: BTreeMap<u64, usize>,
}

/// Returns the blob files to garbage-collect, each with its rank. Files with the smallest live
/// share come first, and stay first while table after table drops its references to them. So their
/// space is free before that of the next ones is needed.
fn collected_blobs(
    version: &Version,
    options: &EngineOptions,
    scheduler: &SchedulerState,
) -> BTreeMap<u64, usize> {
    // A defragmentation moves values last, when it knows which of them survive.
    let below = scheduler.defragmenting.as_ref().and_then(|goal| goal.blobs_below).unwrap_or(0);
    let is_dead = |used: &&UsedBlob| {
        used.live_bytes.saturating_mul(BLOB_LIVE_DIVISOR) < used.file.value_bytes()
            || (scheduler.lacks_space() || used.file.number() < below) && is_partly_dead(used)
    };
    let fits = |used: &&UsedBlob| used.live_bytes <= space_for_values(scheduler);
    rank_blobs(version, options, version.blobs().iter().filter(is_dead).filter(fits).collect())
}

/// Whether a blob file is worth collecting if space is wanted.
fn is_partly_dead(used: &UsedBlob) -> bool {
    let all = used.file.value_bytes();
    all.saturating_sub(used.live_bytes).saturating_mul(LOW_SPACE_DIVISOR) >= all.max(1)
}

/// Whether `version` has such a file with a number less than `below`.
pub(crate) fn has_dead_blobs(version: &Version, below: u64) -> bool {
    version.blobs().iter().any(|used| used.file.number() < below && is_partly_dead(used))
}

/// Returns the disk space for the values that a compaction moves. A quarter is left to its tables.
fn space_for_values(scheduler: &SchedulerState) -> u64 {
    scheduler.space_limit.map_or(u64::MAX, |limit| limit.bytes_max - limit.bytes_max / 4)
}

/// Returns the first of the `dead` blob files of `version` in the order of [`collected_blobs`].
fn rank_blobs(
    version: &Version,
    options: &EngineOptions,
    mut dead: Vec<&UsedBlob>,
) -> BTreeMap<u64, usize> {
    if dead.is_empty() {
        return BTreeMap::new();
    }
    let live_milli = |used: &UsedBlob| used.live_bytes * 1_000 / used.file.value_bytes().max(1);
    dead.sort_by_key(|used| (live_milli(used), used.file.number()));
    // Every table that refers to one of them is rewritten, so take enough files to justify that.
    let tables = version.tables().filter(|t| !t.blobs().is_empty());
    let bytes_max = tables.map(|t| t.bytes()).sum::<u64>().max(moved_bytes_max(options));
    let live = dead.iter().map(|used| (used.file.number(), used.live_bytes));
    within(live, bytes_max).into_iter().zip(0..).collect()
}

/// Returns the bytes of values that one compaction may move out of blob files; a single file may
/// have more.
fn moved_bytes_max(options: &EngineOptions) -> u64 {
    options.compaction_part_bytes.saturating_mul(BLOB_PARTS)
}

/// Returns the first of `files`, as many as have at most `bytes_max` together, and at least one.
fn within(files: impl Iterator<Item = (u64, u64)>, bytes_max: u64) -> Vec<u64> {
    let mut sum = 0u64;
    let fits = |(number, bytes): (u64, u64)| {
        let is_first = sum == 0;
        sum = sum.saturating_add(bytes);
        (is_first || sum <= bytes_max).then_some(number)
    };
    files.map_while(fits).collect()
}

impl Picker<'_> {
    /// Plans to compact a level that is over its size.
    fn over_target_size(&self) -> Option<Plan> {
        if self.options.compaction_style == CompactionStyle::Tiered {
            return is_level0_due(self.version, self.options).then(|| self.level0()).flatten();
        }
        // Scores are in thousandths; a level is due from a score of one on.
        let mut scores: Vec<(u64, usize)> =
            (0..LEVELS - 1).map(|level| (self.score_milli(level), level)).collect();
        scores.retain(|(score, _)| *score >= 1_000);
        scores.sort_by_key(|(score, level)| (std::cmp::Reverse(*score), *level));
        scores
            .into_iter()
            .find_map(|(_, level)| if level == 0 { self.level0() } else { self.level(level) })
    }

    fn score_milli(&self, level: usize) -> u64 {
        let tables = self.version.level(level);
        if level == 0 {
            return level0_score_milli(self.version, self.options);
        }
        if level < self.targets.base_level {
            return 0;
        }
        let bytes: u64 = tables.iter().filter(|t| self.is_free(t)).map(|t| t.bytes()).sum();
        bytes.saturating_mul(1_000) / self.targets.bytes[level]
    }

    fn is_free(&self, table: &Table) -> bool {
        !self.scheduler.tables.contains(&table.number())
    }

    fn all_free(&self, tables: &[Arc<Table>]) -> bool {
        tables.iter().all(|t| self.is_free(t))
    }

    /// Whether a compaction may read `bytes`: after one has run out of disk space, others must fit.
    fn has_space(&self, bytes: u64) -> bool {
        self.scheduler.space_limit.is_none_or(|limit| bytes <= limit.bytes_max)
    }

    /// Returns the compaction of these tables; `None` if there is no disk space for it.
    fn plan(&self, inputs: Vec<Input>, output_level: usize, is_trivial_move: bool) -> Option<Plan> {
        let below = self.version.clone();
        let watermark = self.watermark;
        let span = self.span.clone();
        let (collected_blobs, moved_bytes) = self.collected(&inputs);
        let plan = Plan {
            inputs,
            output_level,
            is_trivial_move,
            is_split_rewrite: false,
            fits_by_estimate: false,
            watermark,
            span,
            collected_blobs,
            moved_bytes,
            writes_summaries: self.writes_summaries(),
            below,
        };
        if is_trivial_move || self.has_space(plan.bytes()) {
            return Some(plan);
        }
        self.has_space_for_output(&plan).then_some(Plan { fits_by_estimate: true, ..plan })
    }

    /// Whether compactions write key counts. These cannot account for the records that a range
    /// tombstone hides, so they are derived again once it is gone.
    fn writes_summaries(&self) -> bool {
        self.scheduler.allows_summaries && !self.version.has_data_range_tombstones()
    }

    /// Returns the blob files that a compaction of these tables collects, and the bytes of values
    /// it moves.
    fn collected(&self, inputs: &[Input]) -> (BTreeSet<u64>, u64) {
        if self.dead_blobs.is_empty() {
            return <_>::default();
        }
        let mut live: BTreeMap<(usize, u64), u64> = BTreeMap::new();
        let tables = inputs.iter().flat_map(|input| &input.tables);
        for used in tables.flat_map(|t| &t.properties().blobs) {
            if let Some(rank) = self.dead_blobs.get(&used.file) {
                *live.entry((*rank, used.file)).or_default() += used.bytes;
            }
        }
        let files = live.iter().map(|((_, number), bytes)| (*number, *bytes));
        let bytes_max = moved_bytes_max(self.options).min(space_for_values(self.scheduler));
        let collected: BTreeSet<u64> = within(files.clone(), bytes_max).into_iter().collect();
        let moved = files.filter(|(number, _)| collected.contains(number)).map(|f| f.1).sum();
        (collected, moved)
    }

    /// Plans to merge all of level 0 and the runs after it that are not larger than what precedes
    /// them, as far as disk space allows.
    fn tier(&self) -> Option<Plan> {
        let tables = self.version.level(0).to_vec();
        if tables.is_empty() {
            return None;
        }
        let mut gathered = self.version.level_bytes(0);
        let mut inputs = vec![Input { level: 0, tables }];
        let mut output_level = LEVELS - 1;
        for level in 1..LEVELS {
            let run = self.version.level(level);
            let bytes = self.version.level_bytes(level);
            let is_left = bytes > gathered || bytes > 0 && !self.has_space(gathered + bytes);
            // There is no level for another run above level 1.
            if is_left && level > 1 {
                output_level = level - 1;
                break;
            }
            gathered += bytes;
            if !run.is_empty() {
                inputs.push(Input { level, tables: run.to_vec() });
            }
        }
        let is_free = inputs.iter().all(|input| input.level == 0 || self.all_free(&input.tables));
        if is_free { self.plan(inputs, output_level, false) } else { None }
    }

    /// Plans to merge all of level 0 into the base level.
    fn level0(&self) -> Option<Plan> {
        if self.scheduler.is_compacting_level0 {
            return None;
        }
        if self.options.compaction_style == CompactionStyle::Tiered {
            return self.tier();
        }
        let output_level = self.targets.base_level;
        let tables = self.version.level(0).to_vec();
        let bounds = KeyBounds::of(&tables)?;
        let lower = overlapping(self.version.level(output_level), &bounds);
        let is_disjoint = lower.is_empty() && are_disjoint(&tables);
        let same_format = self.options.compression[0] == self.options.compression[output_level];
        // Small tables are merged; if they were moved, they would stay small forever. The mean
        // counts: one small table is no reason to rewrite many long ones.
        let mean_bytes = self.version.level_bytes(0) / tables.len() as u64;
        let are_large = mean_bytes >= self.options.table_bytes / TRIVIAL_MOVE_DIVISOR;
        let must_change = tables.iter().any(|t| self.refers_to_dead(t) || self.is_foreign(t));
        if is_disjoint && same_format && are_large && !must_change {
            let input = Input { level: 0, tables };
            return self.plan(vec![input], output_level, true);
        }
        if !self.all_free(lower) {
            return None;
        }
        let lower = Input { level: output_level, tables: lower.to_vec() };
        self.plan(vec![Input { level: 0, tables }, lower], output_level, false)
    }

    /// Plans to merge the table of `level` that is cheapest to merge into the next one, per byte it
    /// takes away.
    fn level(&self, level: usize) -> Option<Plan> {
        let next = self.version.level(level + 1);
        let cost_milli = |table: &Arc<Table>| {
            let bytes = overlapping_bytes(next, &KeyBounds::of_one(table));
            bytes.saturating_mul(1_000) / table.bytes().max(1)
        };
        let candidate = |table: &&Arc<Table>| {
            self.is_free(table) && self.all_free(overlapping(next, &KeyBounds::of_one(table)))
        };
        let tables = self.version.level(level).iter().filter(candidate);
        let table = tables.min_by_key(|t| (cost_milli(t), t.number()))?;
        self.merge_down(level, table)
    }

    /// Plans to merge `table` of `level` into the next level, unless a table it overlaps there
    /// is claimed.
    fn merge_down(&self, level: usize, table: &Arc<Table>) -> Option<Plan> {
        let lower = overlapping(self.version.level(level + 1), &KeyBounds::of_one(table)).to_vec();
        if !self.all_free(&lower) {
            return None;
        }
        let same_format = self.options.compression[level] == self.options.compression[level + 1];
        let is_trivial_move = lower.is_empty() && same_format;
        let mut inputs = vec![Input { level, tables: vec![table.clone()] }];
        if !is_trivial_move {
            inputs.push(Input { level: level + 1, tables: lower });
        }
        self.plan(inputs, level + 1, is_trivial_move)
    }

    /// Plans to drop dead data that no growing level will ever push out. Otherwise data that is no
    /// longer written to would keep its dead versions forever, and deleted data its space.
    fn garbage(&self) -> Option<Plan> {
        self.deepest(LEVELS - 1, |level, table| self.reclaim(level, table))
            .or_else(|| {
                self.merge_down_where(|level, t| self.range_tombstones_free_enough(level, t))
            })
            .or_else(|| self.obsolete_range_tombstones())
            .or_else(|| self.merge_down_where(|level, t| self.tombstones_free_enough(level, t)))
            .or_else(|| self.surveyed())
            // A mostly dead blob file keeps its space.
            .or_else(|| self.rewrite_where(|t| self.refers_to_dead(t)))
            .or_else(|| self.tombstones_of_level0())
            .or_else(|| self.merge_down_where(|level, t| self.may_hide(level, t)))
            .or_else(|| self.without_sums())
    }

    /// Plans to rewrite a table whose data has no sums: counts have to scan as long as one is left.
    fn without_sums(&self) -> Option<Plan> {
        let lacks_sums = |t: &Table| !t.has_sums() && t.family(Family::Data).is_some();
        self.writes_summaries().then(|| self.rewrite_where(lacks_sums)).flatten()
    }

    /// Whether space is wanted and `table` may hide enough of what it overlaps in the next level.
    /// No statistic counts what a table has overwritten beneath it, and while nothing may grow, no
    /// new data pushes the table down.
    fn may_hide(&self, level: usize, table: &Arc<Table>) -> bool {
        if !self.scheduler.wants_space || level > 0 && self.is_bottommost(level, table) {
            return false;
        }
        let next = if level == 0 { self.targets.base_level } else { level + 1 };
        let overlap_bytes = overlapping_bytes(self.version.level(next), &KeyBounds::of_one(table));
        let tombstones = table.properties().tombstones();
        let deleted = tombstones.saturating_mul(self.version.record_bytes().max(1));
        let hidden = deleted.saturating_add(table.bytes());
        hidden.saturating_mul(LOW_SPACE_DIVISOR) >= overlap_bytes
    }

    /// Returns the first plan that `plan` makes for a free table, from the level `lowest` up to 1.
    fn deepest(
        &self,
        lowest: usize,
        plan: impl Fn(usize, &Arc<Table>) -> Option<Plan>,
    ) -> Option<Plan> {
        (1..=lowest).rev().find_map(|level| {
            let mut free = self.version.level(level).iter().filter(|t| self.is_free(t));
            free.find_map(|table| plan(level, table))
        })
    }

    /// Plans to merge down a table for which `is_due` is true: the data it deletes is beneath it.
    fn merge_down_where(&self, is_due: impl Fn(usize, &Arc<Table>) -> bool) -> Option<Plan> {
        let merged = |level, table: &Arc<Table>| {
            is_due(level, table).then(|| self.merge_down(level, table)).flatten()
        };
        let level0 = || {
            let is_due = self.version.level(0).iter().any(|t| is_due(0, t));
            is_due.then(|| self.level0()).flatten()
        };
        self.deepest(LEVELS - 2, merged).or_else(level0)
    }

    /// Plans to merge level 0 if a table of it is mostly tombstones that hide data from every
    /// reader, and they free enough to pay for the rewriting.
    fn tombstones_of_level0(&self) -> Option<Plan> {
        let level0 = self.version.level(0);
        let is_mostly_tombstones = |table: &&Arc<Table>| {
            let properties = table.properties();
            let records = table.family(Family::Data).map_or(0, |data| data.records);
            properties.tombstones() * LEVEL0_TOMBSTONE_DIVISOR >= records
                && self.has_tombstones_at_watermark(table)
        };
        let due = level0.iter().filter(is_mostly_tombstones);
        let tombstones: u64 = due.map(|table| table.properties().tombstones()).sum();
        if tombstones == 0 {
            return None;
        }
        let base = self.version.level(self.targets.base_level);
        let overlap_bytes =
            KeyBounds::of(level0).map_or(0, |bounds| overlapping_bytes(base, &bounds));
        let freed = tombstones.saturating_mul(self.version.record_bytes().max(1));
        let is_due = freed.saturating_mul(LEVEL0_FREED_DIVISOR)
            >= self.version.level_bytes(0) + overlap_bytes;
        is_due.then(|| self.level0()).flatten()
    }

    /// Whether the tombstones of a table would free so much beneath it that it is worth the
    /// rewriting. Each tombstone is assumed to delete an expired record of average length, as long
    /// as there are expired records.
    fn tombstones_free_enough(&self, level: usize, table: &Arc<Table>) -> bool {
        let tombstones = table.properties().tombstones();
        if !self.has_tombstones_at_watermark(table) {
            return false;
        }
        let clock_ms = self.version.point.clock_ms;
        let bounds = KeyBounds::of_one(table);
        let beneath = (level + 1..LEVELS).flat_map(|b| overlapping(self.version.level(b), &bounds));
        let (mut expired, mut raw, mut records) = (0u64, 0u64, 0u64);
        for properties in beneath.map(|other| other.properties()) {
            expired = expired.saturating_add(properties.expiry.expired_bytes(clock_ms));
            let families = properties.families.iter().filter(|f| f.family.keeps_versions());
            for family in families {
                (raw, records) = (raw + family.raw_bytes, records + family.records);
            }
        }
        let freed = expired.min(tombstones.saturating_mul(raw / records.max(1)));
        let next = if level == 0 { self.targets.base_level } else { level + 1 };
        let rewritten = raw_bytes(table)
            + overlapping(self.version.level(next), &bounds)
                .iter()
                .map(|t| raw_bytes(t))
                .sum::<u64>();
        freed > 0 && freed.saturating_mul(HIDDEN_DIVISOR) >= rewritten
    }

    /// Plans to rewrite a table that has nothing beneath it and holds range tombstones together
    /// with the records they hide, so that both are dropped.
    fn obsolete_range_tombstones(&self) -> Option<Plan> {
        let is_obsolete = |level, table: &Arc<Table>| {
            let properties = table.properties();
            properties.range_tombstones > 0
                && properties.range_tombstones_obsolete_at <= self.watermark
                && self.is_bottommost(level, table)
        };
        (1..LEVELS).find_map(|level| {
            let mut tables = self.version.level(level).iter();
            let table = tables.find(|t| self.is_free(t) && is_obsolete(level, t))?;
            let input = Input { level, tables: vec![table.clone()] };
            self.plan(vec![input], level, false)
        })
    }

    /// Whether a table of `level` hides so much from every reader in the tables beneath that it is
    /// worth the rewriting.
    fn range_tombstones_free_enough(&self, level: usize, table: &Arc<Table>) -> bool {
        let properties = table.properties();
        if properties.range_tombstones == 0
            || properties.range_tombstones_obsolete_at > self.watermark
        {
            return false;
        }
        let beneath = (level + 1..LEVELS).flat_map(|below| self.version.level(below));
        let hidden: u64 = beneath.map(|other| hidden_bytes(table, other)).sum();
        let next = if level == 0 { self.targets.base_level } else { level + 1 };
        let overlap_bytes = overlapping_bytes(self.version.level(next), &KeyBounds::of_one(table));
        hidden > 0 && hidden.saturating_mul(HIDDEN_DIVISOR) >= table.bytes() + overlap_bytes
    }

    fn refers_to_dead(&self, table: &Table) -> bool {
        table.properties().blobs.iter().any(|used| self.dead_blobs.contains_key(&used.file))
    }

    /// Plans to rewrite a table for which `is_due` is true.
    fn rewrite_where(&self, is_due: impl Fn(&Table) -> bool) -> Option<Plan> {
        for level in 1..LEVELS {
            let mut tables = self.version.level(level).iter();
            if let Some(table) = tables.find(|t| self.is_free(t) && is_due(t)) {
                let input = Input { level, tables: vec![table.clone()] };
                return self.plan(vec![input], level, false);
            }
        }
        if self.version.level(0).iter().any(|t| is_due(t)) { self.level0() } else { None }
    }

    /// Plans the compaction that removes the dead records of `table`, if there are many.
    fn reclaim(&self, level: usize, table: &Arc<Table>) -> Option<Plan> {
        let properties = table.properties();
        // Checked first, because checking the levels below costs more: most tables end here.
        if properties.garbage == 0 || !self.is_below_watermark(table) {
            return None;
        }
        let records = properties.records();
        let tombstones = properties.tombstones();
        let shadowed = properties.garbage.saturating_sub(tombstones);
        let is_bottommost = self.is_bottommost(level, table);
        let is_wanted = |dead: u64| {
            self.scheduler.wants_space && dead > 0 && dead * LOW_SPACE_DIVISOR >= records
        };
        let is_due = if is_bottommost {
            properties.garbage * GARBAGE_DIVISOR >= records || is_wanted(properties.garbage)
        } else {
            // Rewriting in the same level keeps tombstones and would be repeated forever: merge
            // them down.
            shadowed * SHADOWED_DIVISOR >= records || is_wanted(shadowed)
        };
        if is_due && self.is_reclaimable(table) {
            let input = Input { level, tables: vec![table.clone()] };
            return self.plan(vec![input], level, false);
        }
        let should_merge_down = !is_bottommost
            && (tombstones * GARBAGE_DIVISOR >= records || is_wanted(tombstones))
            && self.has_tombstones_at_watermark(table)
            && level + 1 < LEVELS;
        should_merge_down.then(|| self.merge_down(level, table)).flatten()
    }

    /// Whether the dead records of the table can be dropped, if nothing older is beneath them. The
    /// change at the watermark itself stays. All others are dropped by one rewriting at that
    /// watermark, which may never advance again.
    fn is_reclaimable(&self, table: &Table) -> bool {
        let properties = table.properties();
        let is_passed = properties.reclaimable_at <= self.watermark;
        let is_new = properties.floor < self.watermark;
        properties.garbage > 0 && (is_passed || (is_new && self.is_below_watermark(table)))
    }

    /// Whether the table has tombstones and all of them hide what is beneath from every reader.
    fn has_tombstones_at_watermark(&self, table: &Table) -> bool {
        table.properties().tombstones() > 0 && self.is_below_watermark(table)
    }

    /// Whether the watermark has reached everything that makes records of the table dead.
    fn is_below_watermark(&self, table: &Table) -> bool {
        table.properties().reclaimable_at <= self.watermark.saturating_add(1)
    }

    fn is_bottommost(&self, level: usize, table: &Arc<Table>) -> bool {
        is_bottommost(self.version, level, table)
    }
}

/// Bytes of keys and values before compression.
fn raw_bytes(table: &Table) -> u64 {
    table.properties().families.iter().map(|f| f.raw_bytes).sum()
}

/// Returns about how many bytes of `other` are covered by range tombstones of `table`.
fn hidden_bytes(table: &Table, other: &Table) -> u64 {
    let families = &other.properties().families;
    let all: u64 = families.iter().map(|f| f.raw_bytes).sum();
    let hidden_of = |f: &FamilyProperties| {
        let tombstones = table.tombstones(f.family);
        let milli = tombstones.map_or(0, |t| t.share_milli(&f.key_min, &f.key_max));
        f.raw_bytes / 1_000 * milli + f.raw_bytes % 1_000 * milli / 1_000
    };
    let hidden: u64 = families.iter().map(hidden_of).sum();
    let share = u128::from(other.bytes()) * u128::from(hidden) / u128::from(all.max(1));
    u64::try_from(share).unwrap_or(u64::MAX)
}

fn are_disjoint(tables: &[Arc<Table>]) -> bool {
    let mut sorted: Vec<_> = tables.iter().collect();
    sorted.sort_by(|a, b| a.smallest().cmp(b.smallest()));
    sorted.windows(2).all(|pair| match pair {
        [a, b] => a.largest() < b.smallest(),
        _ => true,
    })
}

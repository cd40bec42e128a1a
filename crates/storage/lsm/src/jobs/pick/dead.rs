//! Picks the compactions that free dead data: versions that no reader at the *watermark* (the
//! oldest readable revision) needs.
//!
//! A change *hides* the older versions of its key, and merging the two tables drops them. A
//! *survey* estimates by sampling how many bytes each table hides (`jobs/survey.rs`). A
//! *defragmentation* needs no estimate: it merges all changes up to the watermark down.
//!
//! `Picker` holds the inputs of one choice, among them the `Version` (the current set of tables).
//! Its `scheduler` is the state that is kept between choices, such as the last survey and the goal
//! of a requested defragmentation. A `Plan` describes the chosen compaction. To *merge down* a
//! table is to merge it into the next level.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::generation::SchedulerState;
use crate::jobs::pick::overlap::{KeyBounds, is_bottommost, overlapping_bytes};
use crate::jobs::pick::{GARBAGE_DIVISOR, Input, LOW_SPACE_DIVISOR, Picker, Plan};
use crate::limits::LEVELS;
use crate::options::EngineOptions;
use crate::table::Table;
use crate::types::Family;
use crate::version::Version;

/// A job is assumed to cost at least as much as rewriting the size of a full table divided by this.
const JOB_COST_DIVISOR: u64 = 8;

/// Returns the number of bytes that may be rewritten to free one dead byte. It is higher while a
/// quota or the disk lacks space.
pub(crate) fn rewrite_bytes_per_dead_byte(scheduler: &SchedulerState) -> u64 {
    if scheduler.lacks_space() { LOW_SPACE_DIVISOR } else { GARBAGE_DIVISOR }
}

/// Returns the fewest dead bytes that are worth a job.
pub(crate) fn dead_bytes_min(options: &EngineOptions, scheduler: &SchedulerState) -> u64 {
    options.table_bytes / JOB_COST_DIVISOR / rewrite_bytes_per_dead_byte(scheduler)
}

/// Whether no table holds a version that a change up to `watermark` has replaced.
pub(crate) fn is_merged(version: &Version, watermark: u64) -> bool {
    (0..LEVELS).all(|level| {
        let is_left =
            |t| may_hide_below(version, level, t, watermark) || may_hide_own(t, watermark);
        !version.level(level).iter().any(is_left)
    })
}

/// Whether changes in `table` up to `watermark` may hide versions in older tables.
fn may_hide_below(version: &Version, level: usize, table: &Arc<Table>, watermark: u64) -> bool {
    has_changes(table, watermark) && (level == 0 || !is_bottommost(version, level, table))
}

/// Whether `table` may itself hold dead versions or tombstones. `floor` is the watermark that it
/// was written with, and `garbage` counts the records that a later watermark makes dead.
fn may_hide_own(table: &Table, watermark: u64) -> bool {
    let properties = table.properties();
    properties.garbage + properties.range_tombstones > 0
        && properties.floor < watermark
        && has_changes(table, watermark)
}

/// Whether `table` has a change of client data at or below `watermark`.
fn has_changes(table: &Table, watermark: u64) -> bool {
    let mut range_tombstones =
        table.tombstones(Family::Data).into_iter().flat_map(|all| all.fragments());
    table.family(Family::Data).is_some_and(|data| data.seq_min <= watermark)
        || range_tombstones.any(|range| range.seq <= watermark)
}

impl Picker<'_> {
    /// Plans the next step towards [`is_merged`]. It goes from the top down, so that the large
    /// levels are rewritten once.
    pub(super) fn defragmenting(&self) -> Option<Plan> {
        let goal = self.scheduler.defragmenting.as_ref()?.watermark;
        if self.watermark < goal {
            return None;
        }
        let descends = |level, table: &Arc<Table>| may_hide_below(self.version, level, table, goal);
        let tables = |level| self.version.level(level).iter();
        // `level0` plans a compaction of level 0. A table is *free* if no other job uses it.
        match (0..LEVELS).find(|level| tables(*level).any(|t| descends(*level, t))) {
            Some(0) => self.level0(),
            Some(level) => tables(level)
                .filter(|t| self.is_free(t) && descends(level, t))
                .find_map(|t| self.merge_down(level, t)),
            None => self.rewrite_where(|t| may_hide_own(t, goal)),
        }
    }

    /// Plans a compaction that frees enough dead bytes, or moves the changes that hide them down.
    pub(super) fn surveyed(&self) -> Option<Plan> {
        if self.scheduler.surveys.dead.bytes == 0 {
            return None;
        }
        // Tries the tables from the deepest level up, and then level 0, which is merged into
        // `base_level`.
        self.deepest(LEVELS - 1, |level, table| self.surveyed_table(level, table)).or_else(|| {
            let level0 = self.version.level(0);
            let hidden = level0.iter().map(|t| self.hidden(t, |_| true)).sum();
            let base = self.version.level(self.targets.base_level);
            let read =
                self.version.level_bytes(0) + overlapping_bytes(base, &KeyBounds::of(level0)?);
            self.is_worthwhile(hidden, read).then(|| self.level0()).flatten()
        })
    }

    /// Plans to merge `table` down or to rewrite it in its level, if either frees enough.
    fn surveyed_table(&self, level: usize, table: &Arc<Table>) -> Option<Plan> {
        let own = self.hidden(table, |number| number == table.number());
        let below = self.hidden(table, |number| number != table.number());
        let overlap_bytes =
            overlapping_bytes(self.version.level(level + 1), &KeyBounds::of_one(table));
        let descends = below > 0
            && self.is_worthwhile(own + below, table.bytes() + overlap_bytes)
            && !self.is_bottommost(level, table);
        descends.then(|| self.merge_down(level, table)).flatten().or_else(|| {
            let input = Input { level, tables: vec![table.clone()] };
            self.is_worthwhile(own, table.bytes())
                .then(|| self.plan(vec![input], level, false))
                .flatten()
        })
    }

    /// Returns the bytes that `table` hides in the tables whose numbers `is_in` accepts.
    fn hidden(&self, table: &Table, is_in: impl Fn(u64) -> bool) -> u64 {
        let hidden = self.scheduler.surveys.dead.hidden_by(table, self.watermark);
        hidden.filter(|dead| is_in(dead.table)).map(|dead| dead.bytes).sum()
    }

    fn is_worthwhile(&self, dead_bytes: u64, read_bytes: u64) -> bool {
        dead_bytes >= dead_bytes_min(self.options, self.scheduler)
            && dead_bytes.saturating_mul(rewrite_bytes_per_dead_byte(self.scheduler)) >= read_bytes
    }

    /// Whether the output of `plan` fits on the disk, if it drops what the last survey has found
    /// dead.
    pub(super) fn has_space_for_output(&self, plan: &Plan) -> bool {
        let numbers: BTreeSet<u64> = plan.tables().map(|table| table.number()).collect();
        let dead = &self.scheduler.surveys.dead;
        let hidden = plan.tables().flat_map(|table| dead.hidden_by(table, self.watermark));
        let dropped = hidden.filter(|dead| !dead.is_blob && numbers.contains(&dead.table));
        // The estimate is not trusted again at a watermark at which it has proved too low.
        self.scheduler.underestimated_at != Some(self.watermark)
            && self.has_space(plan.bytes().saturating_sub(dropped.map(|dead| dead.bytes).sum()))
    }
}

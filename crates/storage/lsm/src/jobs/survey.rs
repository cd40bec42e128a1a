//! Estimates how many bytes are dead, and which tables have to be merged to free them. A version is
//! *dead* once the *watermark* (the oldest readable revision) has reached a later change of its
//! key.
//!
//! Counts of records cannot show that: one tombstone or small value may hide a megabyte among
//! thousands of small keys. So a *survey* samples each table, weighted by bytes, and looks up a
//! later change of each sample. If 16 of the 64 samples of a 32 MiB table are dead, about 8 MiB
//! are. A survey needs nothing from writers or from the format, so it also works after a restart
//! and for the files of any release.
//!
//! The engine has no timers. Workers *poll* it for jobs a few times a second, so delays are counted
//! in polls. Compactions can use a new watermark only after the next flush.
//!
//! A worker *claims* a survey so that no other worker starts it. To *seal* a memtable is to make it
//! immutable and due for a flush. A `seq` is the revision of a record. The *tree* is the engine's
//! LSM tree, and `state.version` is its current set of tables. A later change *hides* the earlier
//! versions of its key.
//!
//! Invariants:
//! * A table is sampled once while it is open. Surveys stop while tables and watermark are the
//!   same.
//! * A sample that is reported as dead is dead. Merging it with its later change drops it, so the
//!   compactions that surveys cause are finite.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::error::Result;
use crate::file_writer::Throttle;
use crate::generation::{Generation, SchedulerState};
use crate::jobs::pick::{LOW_SPACE_DIVISOR, dead_bytes_min, rewrite_bytes_per_dead_byte};
use crate::jobs::{QUIET_POLLS, UNFLUSHED_WATERMARK_POLLS, count_poll};
use crate::limits::LEVELS;
use crate::table::{Sample, SeqRange, Table};
use crate::tree::{Tree, TreeState};
use crate::types::Family;

/// Scheduler polls between two surveys: a few seconds. While disk space is short, an eighth of
/// that.
const PAUSE_POLLS: usize = 24;
const SHORT_PAUSE_DIVISOR: usize = 8;
/// The pause is one poll longer for this many samples, which bounds the share of CPU time.
const SAMPLES_PER_POLL: usize = 128;
/// A sample represents at least this many data blocks of its table.
const STRIDE_BLOCKS_MIN: u64 = 2;

/// The state of the surveys of one tree.
#[derive(Default)]
pub(crate) struct Surveys {
    /// The result of the last one.
    pub(crate) dead: DeadData,
    pub(super) is_running: bool,
    /// The samples of each table, by its number. A running survey moves them out of this map.
    probes: BTreeMap<u64, Vec<TrackedSample>>,
    /// The tree's version (set of tables) and watermark at the last survey, if it covered all
    /// tables.
    complete_at: Option<(u64, u64)>,
    /// Polls since the last survey, and the number of its samples.
    polls: usize,
    samples: usize,
    /// The last applied and the last durable log entry, each with the number of polls for which it
    /// has not changed while dead data waited for a flush.
    applied: (u64, u32),
    durable: (u64, u32),
}

/// The dead samples of a survey.
#[derive(Default)]
pub(crate) struct DeadData {
    /// By the number of the table that has the later change.
    by_table: BTreeMap<u64, Vec<DeadSample>>,
    /// Bytes of all of them, including those whose later change is in a memtable.
    pub(crate) bytes: u64,
    /// Bytes that can be dropped only after a flush, and the watermark that they need.
    unflushed_bytes: u64,
    unflushed_seq: u64,
}

/// A dead sample.
pub(crate) struct DeadSample {
    /// Number of the table that has it.
    pub(crate) table: u64,
    pub(crate) bytes: u64,
    /// Whether these bytes are in a blob file (a file of large values).
    pub(crate) is_blob: bool,
    /// The revision of the later change.
    since: u64,
}

/// A sample, and what earlier surveys have found out about it.
struct TrackedSample {
    sample: Sample,
    /// Its key has no later change up to this revision.
    live_at: u64,
    change: Option<Change>,
}

/// A later change of the key of a sample.
#[derive(Clone, Copy)]
struct Change {
    seq: u64,
    /// Number of its table; `None` in a memtable.
    table: Option<u64>,
}

impl DeadData {
    /// Returns the samples that changes in `table` hide from all readers at `watermark` or later.
    pub(crate) fn hidden_by(
        &self,
        table: &Table,
        watermark: u64,
    ) -> impl Iterator<Item = &DeadSample> {
        let all = self.by_table.get(&table.number()).into_iter().flatten();
        all.filter(move |dead| dead.since <= watermark)
    }

    /// Adds a sample of `table`. `durable` is the watermark that compactions can use without a
    /// flush.
    fn add(&mut self, table: u64, sample: &Sample, change: Change, durable: u64) {
        assert!(change.seq > sample.seq, "only a later change makes a sample dead");
        let Sample { bytes, is_blob, .. } = *sample;
        self.bytes += bytes;
        if change.seq > durable {
            self.unflushed_bytes += bytes;
            self.unflushed_seq = self.unflushed_seq.max(change.seq);
        }
        if let Some(hiding) = change.table {
            let dead = DeadSample { table, bytes, is_blob, since: change.seq };
            self.by_table.entry(hiding).or_default().push(dead);
        }
    }
}

/// Counts a poll, and claims a survey if one is due.
pub(super) fn claim(tree: &Tree, state: &TreeState, scheduler: &mut SchedulerState) -> bool {
    let watermark = tree.newest_watermark();
    if watermark == 0 || state.version.data_bytes() < dead_bytes_min(&tree.options, scheduler) {
        scheduler.surveys.dead = DeadData::default();
        return false;
    }
    let share = if scheduler.lacks_space() { SHORT_PAUSE_DIVISOR } else { 1 };
    let surveys = &mut scheduler.surveys;
    surveys.polls = surveys.polls.saturating_add(1);
    let is_due = !surveys.is_running
        && surveys.complete_at != Some((state.version.number(), watermark))
        && surveys.polls >= (PAUSE_POLLS + surveys.samples / SAMPLES_PER_POLL) / share;
    surveys.is_running |= is_due;
    is_due
}

/// Whether so much dead data waits for the flush of the active memtable that it should be sealed.
/// With enough space, one that is written to gets some time to fill up by itself.
pub(super) fn awaits_flush(tree: &Tree, state: &TreeState) -> bool {
    let point = state.version.point;
    let mut scheduler = state.version.generation.scheduler.lock();
    let DeadData { unflushed_bytes, unflushed_seq, .. } = scheduler.surveys.dead;
    // A few scattered changes make a table that overlaps all others, and may be merged with them.
    let significant =
        (state.version.bytes() / LOW_SPACE_DIVISOR).min(tree.options.compaction_part_bytes);
    let is_worth = unflushed_bytes >= dead_bytes_min(&tree.options, &scheduler).max(significant)
        && (tree.watermarks.at(point) + 1..=tree.watermarks.newest()).contains(&unflushed_seq)
        && unflushed_bytes.saturating_mul(rewrite_bytes_per_dead_byte(&scheduler))
            >= state.active.bytes();
    is_worth
        && (scheduler.lacks_space()
            || count_poll(&mut scheduler.surveys.applied, tree.published.load().index.0)
                >= QUIET_POLLS
            || count_poll(&mut scheduler.surveys.durable, point.index.0)
                >= UNFLUSHED_WATERMARK_POLLS)
}

/// Runs a survey that was claimed.
pub(super) fn run(tree: &Tree, generation: &Arc<Generation>) -> Result<()> {
    // In this order, the state has all changes up to the watermark.
    let watermark = tree.newest_watermark();
    let state = tree.state.load_full();
    generation.check()?;
    let mut probes = std::mem::take(&mut generation.scheduler.lock().surveys.probes);
    let tables: BTreeSet<u64> = state.version.tables().map(|table| table.number()).collect();
    probes.retain(|number, _| tables.contains(number));
    let survey = Survey { tree, state: &state, watermark, tables };
    let outcome =
        survey.sample(&mut probes).and_then(|all| Ok((all, survey.find_dead(&mut probes)?)));
    let mut scheduler = generation.scheduler.lock();
    (scheduler.no_compaction_at, scheduler.no_useful_flush_at) = (None, None);
    let surveys = &mut scheduler.surveys;
    surveys.samples = probes.values().map(Vec::len).sum();
    (surveys.probes, surveys.polls) = (probes, 0);
    let (is_complete, dead) = outcome?;
    surveys.dead = dead;
    surveys.complete_at = is_complete.then_some((state.version.number(), watermark));
    Ok(())
}

struct Survey<'a> {
    tree: &'a Tree,
    state: &'a TreeState,
    watermark: u64,
    /// The numbers of all tables.
    tables: BTreeSet<u64>,
}

impl Survey<'_> {
    /// Samples the tables that have records below the watermark and no samples yet. Returns false
    /// if some are left, because it has read as much as a part of a compaction.
    fn sample(&self, probes: &mut BTreeMap<u64, Vec<TrackedSample>>) -> Result<bool> {
        let options = &self.tree.options;
        let shared = self.tree.context.shared.clone();
        let generation = self.state.version.generation.clone();
        let throttle = Throttle { shared, generation, can_wait: true, rewrite: None };
        let mut read_bytes = 0;
        for table in self.state.version.tables() {
            let is_old = table.family(Family::Data).is_some_and(|f| f.seq_min < self.watermark);
            if !is_old || probes.contains_key(&table.number()) {
                continue;
            }
            if read_bytes >= options.compaction_part_bytes {
                return Ok(false);
            }
            let stride_min = options.block_bytes as u64 * STRIDE_BLOCKS_MIN;
            let (samples, bytes) = table.samples(stride_min, &throttle)?;
            read_bytes += bytes;
            let probe =
                |sample: Sample| TrackedSample { live_at: sample.seq, sample, change: None };
            probes.insert(table.number(), samples.into_iter().map(probe).collect());
        }
        Ok(true)
    }

    /// Finds the samples that are dead.
    fn find_dead(&self, probes: &mut BTreeMap<u64, Vec<TrackedSample>>) -> Result<DeadData> {
        let version = &self.state.version;
        let durable = self.tree.watermarks.at(version.point);
        let mut dead = DeadData::default();
        for (level, table) in (0..LEVELS).flat_map(|l| version.level(l).iter().map(move |t| (l, t)))
        {
            version.generation.check()?;
            for probe in probes.get_mut(&table.number()).into_iter().flatten() {
                self.update(level, table, probe)?;
                if let Some(change) = probe.change {
                    dead.add(table.number(), &probe.sample, change, durable);
                }
            }
        }
        Ok(dead)
    }

    /// Looks up a later change of a sample of `table`, unless the table with that change is known.
    fn update(&self, level: usize, table: &Table, probe: &mut TrackedSample) -> Result<()> {
        let known_table = probe.change.and_then(|change| change.table);
        if known_table.is_some_and(|t| self.tables.contains(&t)) || probe.live_at >= self.watermark
        {
            return Ok(());
        }
        let seqs = SeqRange { min: probe.live_at + 1, max: self.watermark };
        probe.change = self.nearest_change(level, table, &probe.sample.key, seqs)?;
        if probe.change.is_none() {
            probe.live_at = self.watermark;
        }
        Ok(())
    }

    /// Returns the change of `key` in `seqs` that the fewest merges bring into the table `own`.
    fn nearest_change(
        &self,
        level: usize,
        own: &Table,
        key: &[u8],
        seqs: SeqRange,
    ) -> Result<Option<Change>> {
        let has_history = own.properties().garbage + own.properties().range_tombstones > 0;
        let tables = self.state.version.upward_from(level, key);
        for table in tables.filter(|table| has_history || table.number() != own.number()) {
            if let Some(seq) = table.change_of(key, seqs)? {
                return Ok(Some(Change { seq, table: Some(table.number()) }));
            }
        }
        let changes = self.state.memtables().filter_map(|m| m.last_change(key, seqs.max));
        Ok(changes.filter(|seq| *seq >= seqs.min).min().map(|seq| Change { seq, table: None }))
    }
}

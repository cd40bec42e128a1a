//! The scheduler of background jobs: flushes, compactions and deletions of files.
//!
//! The engine has no threads or timers. The caller's workers *poll* [`next_job`] a few times a
//! second and run what it returns, so delays are counted in polls. A job *claims* its memtable or
//! tables until it is dropped.
//!
//! Terms:
//! * The `Tree` is the LSM tree of one shard. A *generation* is its directory, which a Raft
//!   snapshot replaces.
//! * A memtable is *sealed* when it becomes immutable.
//! * The *watermark* is the oldest revision that must stay readable. Versions that no read at or
//!   after it needs are *dead*. A *survey* estimates their bytes by sampling.
//! * A *gap* is a run of deleted keys that scans can skip.
//!
//! Owns: the choice of what to flush and compact and when; the flushes and compactions.
//! Must never know: threads, queues, timers.
//! Invariants:
//! * A table is read by at most one compaction; memtables are flushed one at a time, in the order
//!   of sealing.
//! * A job that fails or is dropped leaves the tree as it was and deletes what it wrote.
//! * A job of a generation that was replaced changes nothing.
//! Source: O'Neil et al.; RocksDB's dynamic level sizes (Dong et al., CIDR 2017).

mod compact;
mod defragment;
mod disk_space;
mod flush;
mod gaps;
mod output;
mod pick;
mod retain;
mod subcompaction;
mod survey;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(crate) use defragment::DefragmentGoal;
pub use defragment::{DefragmentState, Defragmentation};
pub(crate) use flush::write_unlisted;
pub(crate) use gaps::GapSearches;
pub(crate) use output::JobOutput;
pub(crate) use pick::{debt_bytes, level0_merge_bytes};
pub(crate) use survey::Surveys;

use crate::deletion_queue::Obsolete;
use crate::early::is_level0_due;
use crate::error::{Error, Result};
use crate::generation::{Generation, SchedulerState};
use crate::gradual_deletion::{GradualDeletion, SPLIT_REWRITE_STEP_BYTES};
pub(crate) use crate::jobs::disk_space::SpaceLimit;
use crate::jobs::pick::{LOW_SPACE_DIVISOR, pick};
pub(crate) use crate::jobs::subcompaction::Compaction;
use crate::memtable::Memtable;
use crate::stats::Counters;
use crate::tree::{Tree, TreeState};

/// Polls without a new log entry after which a memtable counts as no longer written to. Several
/// threads poll a few times a second each.
const QUIET_POLLS: u32 = 16;
/// Compactions can use a new watermark only after the next flush. A memtable that is still written
/// to may delay them for this many polls: about a minute.
const UNFLUSHED_WATERMARK_POLLS: u32 = 512;
/// A compaction that is picked because of dead data frees at least one in this many bytes it reads.
const DEAD_DIVISOR: u64 = 4;
/// While a quota or the disk lacks space, a memtable of at least this many bytes is flushed: it is
/// smaller as a table.
const RECLAIM_FLUSH_BYTES_MIN: u64 = 1 << 20;

/// The kind of work of a [`Job`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobKind {
    /// Writes a sealed memtable as a table: frees memory, and space in the write-ahead log.
    Flush,
    /// Merges tables, or a part of them: a large compaction is several jobs. Or estimates what
    /// merges would free, or finds the deleted keys that scans can skip.
    Compaction,
    /// Deletes files that nothing reads any more.
    Cleaning,
}

/// One piece of work; dropping it without running it makes it available again.
#[must_use = "a job does nothing until it is run"]
pub struct Job {
    tree: Arc<Tree>,
    work: Work,
}

enum Work {
    Flush(FlushWork),
    Compact(CompactWork),
    Survey(Arc<Generation>),
    FindGaps(Arc<Generation>),
    Delete(Vec<Obsolete>),
    /// Like `Delete`, but truncates the files in small steps, so that freeing their space does not
    /// stall the disk. They are the inputs of the compactions that drop the other half's keys after
    /// a split.
    DeleteGradually(Vec<Obsolete>),
}

pub(crate) struct FlushWork {
    pub(crate) generation: Arc<Generation>,
    pub(crate) memtable: Arc<Memtable>,
}

pub(crate) struct CompactWork {
    pub(crate) generation: Arc<Generation>,
    pub(crate) compaction: Arc<Compaction>,
    /// The index of the subcompaction (interval of keys) that this job runs.
    pub(crate) part: usize,
    was_run: bool,
}

/// Returns the most urgent work of `tree` that no job has taken yet. `claim` picks a flush (if its
/// flag is true) or a compaction, and `claim_analysis` a survey or a search for gaps.
pub(crate) fn next_job(tree: &Arc<Tree>) -> Option<Job> {
    if tree.context.is_destroyed() {
        return None;
    }
    // Cleaning comes first: it takes milliseconds and frees disk and cache, and under steady
    // writing there is always something to compact.
    let work =
        claim_deletion(tree).or_else(|| claim_gradual_deletion(tree)).or_else(|| claim(tree, true));
    // With nothing else to do, seal a memtable that keeps dead data from being dropped.
    let work = work.or_else(|| if seal_for_space(tree) { claim(tree, true) } else { None });
    work.or_else(|| claim_analysis(tree)).map(|work| Job::new(tree, work))
}

/// Like `next_job`, but without compactions.
pub(crate) fn next_flush(tree: &Arc<Tree>) -> Option<Job> {
    if tree.context.is_destroyed() {
        return None;
    }
    let work = claim_deletion(tree).or_else(|| {
        let generation = tree.state.load().version.generation.clone();
        let mut scheduler = generation.scheduler.lock();
        let state = current(tree, &generation)?;
        claim_flush(tree, &state, &mut scheduler)
    });
    work.map(|work| Job::new(tree, work))
}

/// Like `next_job`, but without flushes.
pub(crate) fn next_compaction(tree: &Arc<Tree>) -> Option<Job> {
    if tree.context.is_destroyed() {
        return None;
    }
    let work = claim_deletion(tree)
        .or_else(|| claim_gradual_deletion(tree))
        .or_else(|| claim(tree, false));
    work.or_else(|| claim_analysis(tree)).map(|work| Job::new(tree, work))
}

fn claim_deletion(tree: &Tree) -> Option<Work> {
    Some(tree.context.deletion_queue.take()).filter(|items| !items.is_empty()).map(Work::Delete)
}

/// Claims the gradual deletion of files. It takes seconds, so the flush worker does not get it.
fn claim_gradual_deletion(tree: &Tree) -> Option<Work> {
    Some(tree.context.deletion_queue.take_split_rewrite_inputs())
        .filter(|items| !items.is_empty())
        .map(Work::DeleteGradually)
}

/// Claims a job that only reads: a survey or a search for gaps.
fn claim_analysis(tree: &Tree) -> Option<Work> {
    let state = tree.state.load();
    let generation = &state.version.generation;
    let mut scheduler = generation.scheduler.lock();
    if survey::claim(tree, &state, &mut scheduler) {
        return Some(Work::Survey(generation.clone()));
    }
    gaps::claim(tree, &state.version, &mut scheduler).then(|| Work::FindGaps(generation.clone()))
}

/// Counts a poll that observed `now`. Returns how many polls in a row observed it before.
fn count_poll<T: PartialEq>(seen: &mut (T, u32), now: T) -> u32 {
    let polls = if seen.0 == now { seen.1.saturating_add(1) } else { 0 };
    *seen = (now, polls);
    polls
}

/// Seals the active memtable if dead data can be dropped only after its flush, because it holds the
/// deletions, or the log entry that set the watermark or split the range. Without writes it would
/// never become full, and nothing beyond the durable point can be dropped. Also seals one whose
/// tombstones slow scans down. Returns whether it was due.
fn seal_for_space(tree: &Tree) -> bool {
    let state = tree.state.load();
    let record_bytes = || state.version.record_bytes();
    let is_due = state.sealed.is_empty()
        && (state.active.is_worth_reclaiming(tree.watermarks.newest(), record_bytes)
            || has_unflushed_split(tree, &state)
            || defragment::awaits_flush(tree, &state)
            || survey::awaits_flush(tree, &state)
            || gaps::awaits_flush(tree, &state)
            || flush_frees_space(tree, &state)
            || compaction_awaits_flush(tree, &state));
    if is_due {
        let _writer = tree.writer.lock();
        tree.rotate();
    }
    is_due
}

/// Whether the log entry of the last split is applied, but not in the tables yet.
fn has_unflushed_split(tree: &Tree, state: &TreeState) -> bool {
    tree.span.load().as_ref().is_some_and(|span| {
        span.is_split()
            && !span.is_applied_at(state.version.point)
            && span.is_applied_at(state.active.end().point)
    })
}

/// Whether space is wanted and a flush would free some. The memtable is smaller as a table, and the
/// flush drops its dead data once it covers the log entry that set the watermark. The watermark may
/// advance several times a second, so such a flush is delayed, and needs a minimum size relative to
/// the tables.
fn flush_frees_space(tree: &Tree, state: &TreeState) -> bool {
    let version = &state.version;
    let mut scheduler = version.generation.scheduler.lock();
    if !scheduler.wants_space || state.active.is_empty() {
        return false;
    }
    count_poll(&mut scheduler.unflushed, version.number());
    let is_watermark_unflushed = tree.watermarks.newest() > tree.watermarks.at(version.point);
    let bytes = state.active.bytes();
    let may_be_worth =
        is_watermark_unflushed && bytes.saturating_mul(LOW_SPACE_DIVISOR) >= version.bytes();
    bytes >= RECLAIM_FLUSH_BYTES_MIN || may_be_worth && scheduler.unflushed.1 >= QUIET_POLLS
}

/// Whether a compaction waits only for the flush of the log entry that set the watermark, and is
/// worth that flush. If writes have stopped, the compaction must read more than the flush would
/// write. If a little is still written, it must free more than that, and must have waited for long;
/// otherwise a busy tree would be flushed all the time.
fn compaction_awaits_flush(tree: &Tree, state: &TreeState) -> bool {
    let version = &state.version;
    let point = state.version.point;
    let newest = tree.watermarks.newest().min(point.revision.0);
    if newest <= tree.watermarks.at(point) {
        return false;
    }
    let mut scheduler = version.generation.scheduler.lock();
    let last = state.active.end().point.index;
    count_poll(&mut scheduler.quiet, last);
    count_poll(&mut scheduler.unflushed_watermark_polls, version.number());
    let is_quiet = scheduler.quiet.1 >= QUIET_POLLS;
    let observed = Some((version.number(), newest));
    if !is_quiet && scheduler.unflushed_watermark_polls.1 < UNFLUSHED_WATERMARK_POLLS
        || scheduler.no_useful_flush_at == observed
    {
        return false;
    }
    scheduler.unflushed_watermark_polls.1 = 0;
    let plan = pick(version, &tree.options, newest, tree.span_for(point), &scheduler);
    let read = plan.map(|plan| plan.bytes());
    let written = state.active.bytes();
    let is_worth = |share| read.is_some_and(|read| read / share >= written);
    scheduler.no_useful_flush_at = if is_worth(1) { None } else { observed };
    is_worth(if is_quiet { 1 } else { DEAD_DIVISOR })
}

/// Claims the flush of the oldest sealed memtable, if the journal is durable far enough for it.
fn claim_flush(tree: &Tree, state: &TreeState, scheduler: &mut SchedulerState) -> Option<Work> {
    if scheduler.is_flushing {
        return None;
    }
    let memtable = state.sealed.last()?;
    // `defect!` is true only if a test enables the seeded bug; here, a flush ahead of the journal.
    let may_flush = (tree.durable)() >= memtable.end().journal_position
        || holdfast_env::defect!(ENGINE_AHEAD_OF_JOURNAL);
    if !may_flush {
        return None;
    }
    scheduler.is_flushing = true;
    let generation = state.version.generation.clone();
    Some(Work::Flush(FlushWork { generation, memtable: memtable.clone() }))
}

/// Returns the state if it still belongs to `generation`, whose scheduler the caller has locked. A
/// job releases its claims after its commit, so a state loaded under the lock includes the commit
/// of every job that has released them.
fn current(tree: &Tree, generation: &Arc<Generation>) -> Option<Arc<TreeState>> {
    let state = tree.state.load_full();
    let is_current =
        !generation.is_invalidated() && Arc::ptr_eq(generation, &state.version.generation);
    is_current.then_some(state)
}

/// Claims a compaction that is due; if `with_flush` is set, a flush goes first.
fn claim(tree: &Arc<Tree>, with_flush: bool) -> Option<Work> {
    let generation = tree.state.load().version.generation.clone();
    disk_space::poll(tree, &generation);
    let mut scheduler = generation.scheduler.lock();
    let state = current(tree, &generation)?;
    if with_flush && let Some(flush) = claim_flush(tree, &state, &mut scheduler) {
        return Some(flush);
    }
    let work = |compaction: &Arc<Compaction>, part| {
        let generation = generation.clone();
        let compaction = compaction.clone();
        Some(Work::Compact(CompactWork { generation, compaction, part, was_run: false }))
    };
    let running =
        scheduler.compactions.iter().find_map(|compaction| Some((compaction, compaction.take()?)));
    if let Some((compaction, part)) = running {
        return work(compaction, part);
    }
    let watermark = tree.watermarks.at(state.version.point);
    let span = tree.span_for(state.version.point);
    let epoch = span.as_ref().map_or(0, |span| span.epoch);
    let is_level0_due = is_level0_due(&state.version, &tree.options);
    let observed = Some((state.version.number(), watermark, epoch, is_level0_due));
    if !scheduler.allows_summaries && tree.context.shared.allows_summaries() {
        (scheduler.allows_summaries, scheduler.no_compaction_at) = (true, None);
    }
    if scheduler.is_disk_low != tree.context.shared.is_disk_low() {
        (scheduler.is_disk_low, scheduler.no_compaction_at) = (!scheduler.is_disk_low, None);
    }
    defragment::finish_if_reached(tree, &state.version, &mut scheduler);
    if scheduler.no_compaction_at == observed {
        return None;
    }
    let Some(plan) = pick(&state.version, &tree.options, watermark, span, &scheduler) else {
        scheduler.no_compaction_at = observed;
        defragment::note_idle(tree, &mut scheduler);
        return None;
    };
    plan.claim(&mut scheduler);
    let part_bytes = tree.options.compaction_part_bytes;
    let shared = tree.context.shared.clone();
    let compaction = Arc::new(Compaction::new(plan, part_bytes, shared));
    let part = compaction.take()?;
    scheduler.compactions.push(compaction.clone());
    work(&compaction, part)
}

impl Job {
    fn new(tree: &Arc<Tree>, work: Work) -> Self {
        Counters::add(&tree.counters.running_jobs, 1);
        Self { tree: tree.clone(), work }
    }

    /// Returns the most urgent of `jobs`, which belong to several owners: the first that is no
    /// compaction, since memory and journal wait for flushes; otherwise the first compaction, and
    /// last of all one that only drops foreign records. The others are available again.
    pub fn most_urgent<T>(jobs: impl IntoIterator<Item = (T, Self)>) -> Option<(T, Self)> {
        let (mut compaction, mut rewrite) = (None, None);
        for (owner, job) in jobs {
            if job.kind() != JobKind::Compaction || holdfast_env::defect!(FLUSH_WAITS_ITS_TURN) {
                return Some((owner, job));
            }
            let can_wait = matches!(&job.work, Work::Compact(work) if work.compaction.can_wait());
            let first = if can_wait { &mut rewrite } else { &mut compaction };
            first.get_or_insert((owner, job));
        }
        compaction.or(rewrite)
    }

    /// Returns the kind of work.
    pub fn kind(&self) -> JobKind {
        match &self.work {
            Work::Flush(_) => JobKind::Flush,
            Work::Compact(_) | Work::Survey(_) | Work::FindGaps(_) => JobKind::Compaction,
            Work::Delete(_) | Work::DeleteGradually(_) => JobKind::Cleaning,
        }
    }

    /// Returns roughly how many bytes it has to read or write; 0 for cleaning, moves and estimates.
    pub fn bytes(&self) -> u64 {
        match &self.work {
            Work::Flush(work) => work.memtable.bytes(),
            Work::Compact(work) if work.compaction.plan.is_trivial_move => 0,
            Work::Compact(work) => work.compaction.part_bytes(),
            Work::Survey(_) | Work::FindGaps(_) | Work::Delete(_) | Work::DeleteGradually(_) => 0,
        }
    }

    /// Does the work. Waits for the disk.
    ///
    /// # Errors
    /// [`Error::NoSpace`]: nothing changed, wait for space before polling for jobs again.
    /// [`Error::Invalidated`]: the engine was destroyed or replaced meanwhile, and nothing is left
    /// to do.
    /// If [`is_fatal`](Error::is_fatal) returns true, the process must stop.
    pub fn run(mut self) -> Result<()> {
        let outcome = match &mut self.work {
            Work::Flush(work) => flush::run(&self.tree, work),
            Work::Compact(work) => {
                work.was_run = true;
                compact::run(&self.tree, work)
            }
            Work::Survey(generation) => survey::run(&self.tree, generation),
            Work::FindGaps(generation) => gaps::run(&self.tree, generation),
            Work::Delete(items) => clean(&self.tree, items),
            Work::DeleteGradually(items) => {
                truncate_gradually(&self.tree, items).and_then(|()| clean(&self.tree, items))
            }
        };
        if let (Err(error), Some(generation)) = (&outcome, self.generation()) {
            defragment::note_failure(&self.tree, &mut generation.scheduler.lock(), error);
        }
        // Its files may have been moved or deleted meanwhile, which looks like a failing disk;
        // nothing depends on them any more.
        outcome.map_err(|error| {
            if !self.is_invalidated() {
                return error;
            }
            holdfast_env::sometimes!(JOB_VOID);
            Error::Invalidated
        })
    }

    fn is_invalidated(&self) -> bool {
        self.generation()
            .map_or_else(|| self.tree.context.is_destroyed(), Generation::is_invalidated)
    }

    fn generation(&self) -> Option<&Generation> {
        match &self.work {
            Work::Flush(work) => Some(&work.generation),
            Work::Compact(work) => Some(&work.generation),
            Work::Survey(generation) | Work::FindGaps(generation) => Some(generation),
            Work::Delete(_) | Work::DeleteGradually(_) => None,
        }
    }
}

/// Frees the space of files step by step. A file for which that fails is left to [`clean`].
fn truncate_gradually(tree: &Tree, items: &[Obsolete]) -> Result<()> {
    let (context, split_rewrites) = (&tree.context, &tree.context.shared.split_rewrites);
    let start = split_rewrites.start();
    for item in items {
        let Obsolete::File(path) = item else { continue };
        let mut gradual_deletion = GradualDeletion::of_file(context.disk.clone(), path.clone());
        while !context.is_destroyed() {
            match gradual_deletion.shrink() {
                Ok(true) => split_rewrites
                    .wait_for(start, SPLIT_REWRITE_STEP_BYTES, &|| context.is_destroyed()),
                Err(error) if error.is_fatal() => return Err(error),
                Ok(false) | Err(_) => break,
            }
        }
    }
    Ok(())
}

/// Deletes all items that can be deleted; the others are retried by a later job.
fn clean(tree: &Tree, items: &mut Vec<Obsolete>) -> Result<()> {
    let mut outcome = Ok(());
    items.retain(|item| {
        let cleared = item.clear(tree.context.disk.as_ref(), &tree.context.shared);
        let is_left = cleared.is_err();
        if !is_left {
            tree.context.deletion_queue.note_deleted(item);
        }
        // No other error may hide one after which the process must stop.
        if is_left && !outcome.as_ref().is_err_and(Error::is_fatal) {
            outcome = cleared;
        }
        is_left
    });
    if outcome.is_err() {
        tree.context.deletion_queue.retry_later(std::mem::take(items));
    }
    outcome
}

impl Drop for Job {
    fn drop(&mut self) {
        self.tree.counters.running_jobs.fetch_sub(1, Ordering::Relaxed);
        match &mut self.work {
            Work::Flush(work) => work.generation.scheduler.lock().is_flushing = false,
            Work::Compact(CompactWork { generation, compaction, part, was_run }) => {
                compaction.release_part(*part, *was_run, generation);
            }
            Work::Survey(generation) => generation.scheduler.lock().surveys.is_running = false,
            Work::FindGaps(generation) => {
                generation.scheduler.lock().gap_searches.is_running = false
            }
            Work::Delete(items) | Work::DeleteGradually(items) => {
                for item in items.drain(..) {
                    self.tree.context.deletion_queue.push(item);
                }
            }
        }
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").field("kind", &self.kind()).finish_non_exhaustive()
    }
}

//! Work that needs the disk, handed out as jobs to the caller's threads.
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
mod flush;
mod gaps;
mod output;
mod pick;
mod retain;
mod room;
mod split;
mod survey;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(crate) use defragment::Goal;
pub use defragment::{DefragmentState, Defragmentation};
pub(crate) use flush::write_aside;
pub(crate) use gaps::GapSearches;
pub(crate) use output::Made;
pub(crate) use pick::{debt_bytes, level0_merge_bytes};
pub(crate) use survey::Surveys;

use crate::early::is_level0_due;
use crate::error::{Error, Result};
use crate::generation::{Claims, Generation};
use crate::graveyard::Grave;
use crate::jobs::pick::{WANTED_SHARE, pick};
pub(crate) use crate::jobs::room::Limit;
pub(crate) use crate::jobs::split::Split;
use crate::memtable::Memtable;
use crate::remains::{REWRITE_STEP_BYTES, Remains};
use crate::stats::Counters;
use crate::tree::{Tree, TreeState};

/// Checks without a new entry after which a memtable counts as no longer written to. Several
/// threads check a few times a second each.
const QUIET_LOOKS: u32 = 16;
/// Checks after which a watermark has waited long enough for a memtable that is still written to:
/// about a minute.
const HELD_BACK_LOOKS: u32 = 512;
/// A compaction that is picked because of dead data frees at least one in this many bytes it reads.
const DEAD_SHARE: u64 = 4;
/// If space is wanted, a memtable from this size on, bytes, is flushed: it is smaller as a table.
const MEMTABLE_LEFT_MAX: u64 = 1 << 20;

/// The kind of work of a [`Job`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JobKind {
    /// Writes a sealed memtable as a table: frees memory and journal.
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
    Clean(Vec<Grave>),
    /// Like `Clean`, in small steps and at the rate of rewrites.
    Free(Vec<Grave>),
}

pub(crate) struct FlushWork {
    pub(crate) generation: Arc<Generation>,
    pub(crate) memtable: Arc<Memtable>,
}

pub(crate) struct CompactWork {
    pub(crate) generation: Arc<Generation>,
    pub(crate) split: Arc<Split>,
    pub(crate) part: usize,
    was_run: bool,
}

/// Returns the most urgent work of `tree` that no job has taken yet.
pub(crate) fn next_job(tree: &Arc<Tree>) -> Option<Job> {
    if tree.home.is_destroyed() {
        return None;
    }
    // Cleaning comes first: it takes milliseconds and frees disk and cache, and under steady
    // writing there is always something to compact.
    let work = cleaning(tree).or_else(|| freeing(tree)).or_else(|| claim(tree, true));
    let work = work.or_else(|| if seal_for_space(tree) { claim(tree, true) } else { None });
    work.or_else(|| surveying(tree)).map(|work| Job::new(tree, work))
}

/// Like `next_job`, but without compactions.
pub(crate) fn next_flush(tree: &Arc<Tree>) -> Option<Job> {
    if tree.home.is_destroyed() {
        return None;
    }
    let work = cleaning(tree).or_else(|| {
        let generation = tree.state.load().version.generation.clone();
        let mut claims = generation.claims.lock();
        let state = current(tree, &generation)?;
        claim_flush(tree, &state, &mut claims)
    });
    work.map(|work| Job::new(tree, work))
}

/// Like `next_job`, but without flushes.
pub(crate) fn next_compaction(tree: &Arc<Tree>) -> Option<Job> {
    if tree.home.is_destroyed() {
        return None;
    }
    let work = cleaning(tree).or_else(|| freeing(tree)).or_else(|| claim(tree, false));
    work.or_else(|| surveying(tree)).map(|work| Job::new(tree, work))
}

fn cleaning(tree: &Tree) -> Option<Work> {
    Some(tree.home.graveyard.take()).filter(|graves| !graves.is_empty()).map(Work::Clean)
}

/// It takes seconds, so a worker that only flushes is not given this work.
fn freeing(tree: &Tree) -> Option<Work> {
    Some(tree.home.graveyard.take_rewritten()).filter(|graves| !graves.is_empty()).map(Work::Free)
}

fn surveying(tree: &Tree) -> Option<Work> {
    let state = tree.state.load();
    let generation = &state.version.generation;
    let mut claims = generation.claims.lock();
    if survey::claim(tree, &state, &mut claims) {
        return Some(Work::Survey(generation.clone()));
    }
    gaps::claim(tree, &state.version, &mut claims).then(|| Work::FindGaps(generation.clone()))
}

/// Counts a look that has found `now`. Returns how many looks in a row have found it before.
fn count_look<T: PartialEq>(seen: &mut (T, u32), now: T) -> u32 {
    let looks = if seen.0 == now { seen.1.saturating_add(1) } else { 0 };
    *seen = (now, looks);
    looks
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
            || holds_split(tree, &state)
            || defragment::awaits_flush(tree, &state)
            || survey::awaits_flush(tree, &state)
            || gaps::awaits_flush(tree, &state)
            || keeps_wanted_space(tree, &state)
            || is_held_back(tree, &state));
    if is_due {
        let _writer = tree.writer.lock();
        tree.rotate();
    }
    is_due
}

/// Whether the log entry of the last split is applied, but not in the tables yet.
fn holds_split(tree: &Tree, state: &TreeState) -> bool {
    tree.span.load().as_ref().is_some_and(|span| {
        span.is_split()
            && !span.is_known_at(state.version.point)
            && span.is_known_at(state.active.seal().point)
    })
}

/// Whether space is wanted and the memtable keeps some: it takes less as a table, and what is dead
/// in it goes with the flush once that covers the entry that set the watermark. History may end
/// several times a second, so such a flush has to wait, and to be worth it beside the tables.
fn keeps_wanted_space(tree: &Tree, state: &TreeState) -> bool {
    let version = &state.version;
    let mut claims = version.generation.claims.lock();
    if !claims.wants_space || state.active.is_empty() {
        return false;
    }
    count_look(&mut claims.unflushed, version.number());
    let is_held_back = tree.watermarks.newest() > tree.watermarks.at(version.point);
    let bytes = state.active.bytes();
    let may_be_worth = is_held_back && bytes.saturating_mul(WANTED_SHARE) >= version.bytes();
    bytes >= MEMTABLE_LEFT_MAX || may_be_worth && claims.unflushed.1 >= QUIET_LOOKS
}

/// Whether a compaction waits only for the flush of the log entry that set the watermark, and is
/// worth that flush. If nothing is written any more that would fill the memtable, the compaction
/// has to read more than the flush would write. If a little is still written, it has to free more
/// than that, and to have waited for long; otherwise a busy tree would be flushed all the time.
fn is_held_back(tree: &Tree, state: &TreeState) -> bool {
    let version = &state.version;
    let point = state.version.point;
    let newest = tree.watermarks.newest().min(point.revision.0);
    if newest <= tree.watermarks.at(point) {
        return false;
    }
    let mut claims = version.generation.claims.lock();
    let last = state.active.seal().point.index;
    count_look(&mut claims.quiet, last);
    count_look(&mut claims.held_back, version.number());
    let is_quiet = claims.quiet.1 >= QUIET_LOOKS;
    let looked_at = Some((version.number(), newest));
    if !is_quiet && claims.held_back.1 < HELD_BACK_LOOKS || claims.free_at == looked_at {
        return false;
    }
    claims.held_back.1 = 0;
    let plan = pick(version, &tree.options, newest, tree.span_for(point), &claims);
    let read = plan.map(|plan| plan.bytes());
    let written = state.active.bytes();
    let is_worth = |share| read.is_some_and(|read| read / share >= written);
    claims.free_at = looked_at.filter(|_| !is_worth(1));
    is_worth(if is_quiet { 1 } else { DEAD_SHARE })
}

/// Claims the flush of the oldest sealed memtable, if its gate is passed.
fn claim_flush(tree: &Tree, state: &TreeState, claims: &mut Claims) -> Option<Work> {
    let memtable = state.sealed.last().filter(|_| !claims.is_flushing)?;
    let may_flush =
        (tree.durable)() >= memtable.seal().gate || holdfast_env::defect!(ENGINE_AHEAD_OF_JOURNAL);
    if !may_flush {
        return None;
    }
    claims.is_flushing = true;
    let generation = state.version.generation.clone();
    Some(Work::Flush(FlushWork { generation, memtable: memtable.clone() }))
}

/// Returns the state if it still belongs to `generation`, whose claims the caller has locked. A job
/// releases its claims after its commit, so a state loaded under the lock shows every commit whose
/// claims are gone.
fn current(tree: &Tree, generation: &Arc<Generation>) -> Option<Arc<TreeState>> {
    let state = tree.state.load_full();
    let is_current = !generation.is_void() && Arc::ptr_eq(generation, &state.version.generation);
    is_current.then_some(state)
}

/// Claims a compaction that is due; if `with_flush` is set, a flush goes first.
fn claim(tree: &Arc<Tree>, with_flush: bool) -> Option<Work> {
    let generation = tree.state.load().version.generation.clone();
    room::look(tree, &generation);
    let mut claims = generation.claims.lock();
    let state = current(tree, &generation)?;
    if with_flush && let Some(flush) = claim_flush(tree, &state, &mut claims) {
        return Some(flush);
    }
    let work = |split: &Arc<Split>, part| {
        let generation = generation.clone();
        let split = split.clone();
        Some(Work::Compact(CompactWork { generation, split, part, was_run: false }))
    };
    let begun = claims.splits.iter().find_map(|split| Some((split, split.take()?)));
    if let Some((split, part)) = begun {
        return work(split, part);
    }
    let watermark = tree.watermarks.at(state.version.point);
    let span = tree.span_for(state.version.point);
    let epoch = span.as_ref().map_or(0, |span| span.epoch);
    let is_level0_due = is_level0_due(&state.version, &tree.options);
    let looked_at = Some((state.version.number(), watermark, epoch, is_level0_due));
    if !claims.allows_summaries && tree.home.shared.allows_summaries() {
        (claims.allows_summaries, claims.idle_at) = (true, None);
    }
    if claims.is_disk_low != tree.home.shared.is_disk_low() {
        (claims.is_disk_low, claims.idle_at) = (!claims.is_disk_low, None);
    }
    defragment::finish_if_reached(tree, &state.version, &mut claims);
    if claims.idle_at == looked_at {
        return None;
    }
    let Some(plan) = pick(&state.version, &tree.options, watermark, span, &claims) else {
        claims.idle_at = looked_at;
        defragment::note_idle(tree, &mut claims);
        return None;
    };
    plan.claim(&mut claims);
    let part_bytes = tree.options.compaction_part_bytes;
    let shared = tree.home.shared.clone();
    let split = Arc::new(Split::new(plan, part_bytes, shared));
    let part = split.take()?;
    claims.splits.push(split.clone());
    work(&split, part)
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
            let can_wait = matches!(&job.work, Work::Compact(work) if work.split.can_wait());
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
            Work::Clean(_) | Work::Free(_) => JobKind::Cleaning,
        }
    }

    /// Returns roughly how many bytes it has to read or write; 0 for cleaning, moves and estimates.
    pub fn bytes(&self) -> u64 {
        match &self.work {
            Work::Flush(work) => work.memtable.bytes(),
            Work::Compact(work) if work.split.plan.is_move => 0,
            Work::Compact(work) => work.split.part_bytes(),
            Work::Survey(_) | Work::FindGaps(_) | Work::Clean(_) | Work::Free(_) => 0,
        }
    }

    /// Does the work. Waits for the disk.
    ///
    /// # Errors
    /// [`Error::NoSpace`]: nothing changed, wait for space before asking for jobs again.
    /// [`Error::Void`]: the engine was destroyed or replaced meanwhile, and nothing is left to do.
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
            Work::Clean(graves) => clean(&self.tree, graves),
            Work::Free(graves) => {
                shorten(&self.tree, graves).and_then(|()| clean(&self.tree, graves))
            }
        };
        if let (Err(error), Some(generation)) = (&outcome, self.generation()) {
            defragment::note_failure(&self.tree, &mut generation.claims.lock(), error);
        }
        // Its files may have been moved or deleted meanwhile, which looks like a failing disk;
        // nothing depends on them any more.
        outcome.map_err(|error| {
            if !self.is_void() {
                return error;
            }
            holdfast_env::sometimes!(JOB_VOID);
            Error::Void
        })
    }

    fn is_void(&self) -> bool {
        self.generation().map_or_else(|| self.tree.home.is_destroyed(), Generation::is_void)
    }

    fn generation(&self) -> Option<&Generation> {
        match &self.work {
            Work::Flush(work) => Some(&work.generation),
            Work::Compact(work) => Some(&work.generation),
            Work::Survey(generation) | Work::FindGaps(generation) => Some(generation),
            Work::Clean(_) | Work::Free(_) => None,
        }
    }
}

/// Frees the space of files step by step. A file for which that fails is left to [`clean`].
fn shorten(tree: &Tree, graves: &[Grave]) -> Result<()> {
    let (home, rewrites) = (&tree.home, &tree.home.shared.rewrites);
    let start = rewrites.start();
    for grave in graves {
        let Grave::File(path) = grave else { continue };
        let mut remains = Remains::of_rewritten(home.disk.clone(), path.clone());
        while !home.is_destroyed() {
            match remains.shrink() {
                Ok(true) => rewrites.wait_for(start, REWRITE_STEP_BYTES, &|| home.is_destroyed()),
                Err(error) if error.is_fatal() => return Err(error),
                Ok(false) | Err(_) => break,
            }
        }
    }
    Ok(())
}

/// Deletes all graves that can be deleted; the others are set aside for a later job.
fn clean(tree: &Tree, graves: &mut Vec<Grave>) -> Result<()> {
    let mut outcome = Ok(());
    graves.retain(|grave| {
        let cleared = grave.clear(tree.home.disk.as_ref(), &tree.home.shared);
        let is_left = cleared.is_err();
        if !is_left {
            tree.home.graveyard.note_cleared(grave);
        }
        // No other error may hide one after which the process must stop.
        if is_left && !outcome.as_ref().is_err_and(Error::is_fatal) {
            outcome = cleared;
        }
        is_left
    });
    if outcome.is_err() {
        tree.home.graveyard.set_aside(std::mem::take(graves));
    }
    outcome
}

impl Drop for Job {
    fn drop(&mut self) {
        self.tree.counters.running_jobs.fetch_sub(1, Ordering::Relaxed);
        match &mut self.work {
            Work::Flush(work) => work.generation.claims.lock().is_flushing = false,
            Work::Compact(CompactWork { generation, split, part, was_run }) => {
                split.leave(*part, *was_run, generation);
            }
            Work::Survey(generation) => generation.claims.lock().surveys.is_running = false,
            Work::FindGaps(generation) => generation.claims.lock().gap_searches.is_running = false,
            Work::Clean(graves) | Work::Free(graves) => {
                for grave in graves.drain(..) {
                    self.tree.home.graveyard.bury(grave);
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

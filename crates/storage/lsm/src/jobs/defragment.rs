//! Defragmentation: a manual compaction that frees the space of all data that is dead at one
//! moment, whatever that costs. Data is *dead* if no reader at the *watermark* (the oldest readable
//! revision) needs it.
//!
//! The goal is a property of the files, not a list of steps. So ordinary jobs contribute to it,
//! later writes cannot prolong it, and a second defragmentation rewrites nothing.
//!
//! The engine has no timers. Workers *poll* it for jobs a few times a second, so delays are counted
//! in polls. A `Version` is the set of tables at one moment, and a `Generation` is their directory,
//! which a Raft snapshot may replace. *Blob files* hold large values. A `Tree` is one LSM tree. A
//! job *stalls* if it fails or lacks disk space.

use std::sync::{Arc, OnceLock};

use holdfast_model::LogIndex;

use crate::deletion_queue::DeletionQueue;
use crate::error::Error;
use crate::generation::{Generation, SchedulerState};
use crate::jobs::pick::{has_dead_blobs, is_merged};
use crate::tree::{Tree, TreeState};
use crate::version::Version;

/// Scheduler polls without enough disk space for any compaction, after which the defragmentation
/// fails: several seconds, in which other engines may free some.
const STALLED_POLLS_MAX: u32 = 64;
/// A failed job counts as this many polls, because a pause follows it.
const POLLS_PER_FAILURE: u32 = 4;

/// The state of a [`Defragmentation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DefragmentState {
    /// Jobs are still to be run, or readers still hold files that were replaced.
    Running,
    /// The dead data is gone, and the files that held it are deleted.
    Done,
    /// It was aborted, because the disk has no space for the data that has to be rewritten.
    NoSpace,
    /// It was aborted for this other reason.
    Failed(String),
}

/// A defragmentation that was begun. Dropping it does not stop the work.
#[derive(Debug)]
pub struct Defragmentation {
    generation: Arc<Generation>,
    deletion_queue: Arc<DeletionQueue>,
    outcome: Outcome,
}

/// The number of files that were obsolete when the goal was reached, or the failure.
type Outcome = Arc<OnceLock<Result<u64, DefragmentState>>>;

/// The goal of the defragmentations that are in progress.
#[derive(Default)]
pub(crate) struct DefragmentGoal {
    pub(crate) watermark: u64,
    /// Set once the tables are merged. Blob files with lower numbers must be freed of dead data;
    /// the others were written after that moment.
    pub(crate) blobs_below: Option<u64>,
    /// The last log entry that has to be in tables.
    index: LogIndex,
    /// The number of the tree's version, and the polls without progress since that version.
    stalled_polls: (u64, u32),
    outcome: Outcome,
}

impl Defragmentation {
    pub(crate) fn begin(tree: &Tree) -> Self {
        let generation = tree.state.load().version.generation.clone();
        let mut scheduler = generation.scheduler.lock();
        // Discards the scheduler's cached "nothing to compact" result.
        scheduler.no_compaction_at = None;
        let goal = scheduler.defragmenting.get_or_insert_default();
        goal.watermark = tree.newest_watermark();
        goal.index = tree.published.load().index;
        goal.blobs_below = None;
        let outcome = goal.outcome.clone();
        drop(scheduler);
        Self { generation, deletion_queue: tree.context.deletion_queue.clone(), outcome }
    }

    /// Returns its state. Never waits for a disk.
    pub fn state(&self) -> DefragmentState {
        match self.outcome.get() {
            Some(Ok(files)) if self.deletion_queue.has_deleted(*files) => DefragmentState::Done,
            Some(Err(failure)) => failure.clone(),
            _ if self.generation.is_invalidated() => {
                DefragmentState::Failed(Error::Invalidated.to_string())
            }
            _ => DefragmentState::Running,
        }
    }
}

impl DefragmentGoal {
    /// Whether the tables contain the goal's log entry, and the entry that set its watermark.
    fn is_flushed(&self, tree: &Tree, version: &Version) -> bool {
        version.point.index >= self.index && tree.watermarks.at(version.point) >= self.watermark
    }
}

/// Whether a defragmentation waits for a flush.
pub(super) fn awaits_flush(tree: &Tree, state: &TreeState) -> bool {
    let scheduler = state.version.generation.scheduler.lock();
    scheduler.defragmenting.as_ref().is_some_and(|goal| !goal.is_flushed(tree, &state.version))
}

/// Finishes the defragmentation if `version` has reached its goal.
pub(super) fn finish_if_reached(tree: &Tree, version: &Version, scheduler: &mut SchedulerState) {
    let is_reached = |goal: &mut DefragmentGoal| {
        // `is_merged`: no table holds a version that a change up to the watermark has replaced.
        if goal.is_flushed(tree, version) && is_merged(version, goal.watermark) {
            goal.blobs_below = goal.blobs_below.or(Some(version.generation.next_file()));
        }
        goal.blobs_below.is_some_and(|below| !has_dead_blobs(version, below))
    };
    if let Some(goal) = scheduler.defragmenting.take_if(is_reached) {
        goal.outcome.get_or_init(|| Ok(tree.context.deletion_queue.obsolete_files()));
    }
}

/// Records that a poll found no compaction. It counts towards the limit if disk space is the cause.
pub(super) fn note_idle(tree: &Tree, scheduler: &mut SchedulerState) {
    if scheduler.space_limit.is_some()
        && tree.context.shared.compacting_bytes() == 0
        && !scheduler.is_flushing
    {
        count_stalled(tree, scheduler, 1, DefragmentState::NoSpace);
    }
}

/// Notes that a flush or a compaction has failed.
pub(super) fn note_failure(tree: &Tree, scheduler: &mut SchedulerState, error: &Error) {
    if error.is_no_space() {
        count_stalled(tree, scheduler, POLLS_PER_FAILURE, DefragmentState::NoSpace);
    } else {
        count_stalled(
            tree,
            scheduler,
            STALLED_POLLS_MAX,
            DefragmentState::Failed(error.to_string()),
        );
    }
}

fn count_stalled(
    tree: &Tree,
    scheduler: &mut SchedulerState,
    stalled_polls: u32,
    failure: DefragmentState,
) {
    let is_aborted = |goal: &mut DefragmentGoal| {
        let version = tree.state.load().version.number();
        let before = if goal.stalled_polls.0 == version { goal.stalled_polls.1 } else { 0 };
        goal.stalled_polls = (version, before + stalled_polls);
        goal.stalled_polls.1 >= STALLED_POLLS_MAX
    };
    if let Some(goal) = scheduler.defragmenting.take_if(is_aborted) {
        goal.outcome.get_or_init(|| Err(failure));
    }
}

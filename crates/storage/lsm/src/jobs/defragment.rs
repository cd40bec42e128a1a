//! Defragmentation: frees the space of all data that is dead at one moment, whatever that costs.
//!
//! Its goal is a property of the files, not a list of steps. So ordinary jobs contribute to it,
//! later writes cannot prolong it, and a second one rewrites nothing.

use std::sync::{Arc, OnceLock};

use holdfast_model::LogIndex;

use crate::error::Error;
use crate::generation::{Claims, Generation};
use crate::graveyard::Graveyard;
use crate::jobs::pick::{has_dead_blobs, is_merged};
use crate::tree::{Tree, TreeState};
use crate::version::Version;

/// Looks for work without enough disk space for any, after which it fails: several seconds, in
/// which other engines may free some.
const SETBACKS_MAX: u32 = 64;
/// A failed job counts as this many looks, because a pause follows it.
const FAILURE_SETBACKS: u32 = 4;

/// The state of a [`Defragmentation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DefragmentState {
    /// Jobs are still to be run, or readers still hold files that were replaced.
    Running,
    /// The dead data is gone, and the files that held it are deleted.
    Done,
    /// It was given up, because the disk has no space for the data that has to be rewritten.
    NoSpace,
    /// It was given up for this other reason.
    Failed(String),
}

/// A defragmentation that was begun. Dropping it does not stop the work.
#[derive(Debug)]
pub struct Defragmentation {
    generation: Arc<Generation>,
    graveyard: Arc<Graveyard>,
    outcome: Outcome,
}

/// The number of files that were obsolete when the goal was reached, or the failure.
type Outcome = Arc<OnceLock<Result<u64, DefragmentState>>>;

/// The goal of the defragmentations that are in progress.
#[derive(Default)]
pub(crate) struct Goal {
    pub(crate) watermark: u64,
    /// Set once the tables are merged: blob files from this number on have only later dead data.
    pub(crate) blobs_below: Option<u64>,
    /// The last log entry that has to be in tables.
    index: LogIndex,
    /// The version, and the setbacks since it came.
    setbacks: (u64, u32),
    outcome: Outcome,
}

impl Defragmentation {
    pub(crate) fn begin(tree: &Tree) -> Self {
        let generation = tree.state.load().version.generation.clone();
        let mut claims = generation.claims.lock();
        claims.idle_at = None;
        let goal = claims.defragmenting.get_or_insert_default();
        goal.watermark = tree.newest_watermark();
        goal.index = tree.published.load().index;
        goal.blobs_below = None;
        let outcome = goal.outcome.clone();
        drop(claims);
        Self { generation, graveyard: tree.home.graveyard.clone(), outcome }
    }

    /// Returns its state. Never waits for a disk.
    pub fn state(&self) -> DefragmentState {
        match self.outcome.get() {
            Some(Ok(files)) if self.graveyard.has_deleted(*files) => DefragmentState::Done,
            Some(Err(failure)) => failure.clone(),
            _ if self.generation.is_void() => DefragmentState::Failed(Error::Void.to_string()),
            _ => DefragmentState::Running,
        }
    }
}

impl Goal {
    fn is_flushed(&self, tree: &Tree, version: &Version) -> bool {
        version.point.index >= self.index && tree.watermarks.at(version.point) >= self.watermark
    }
}

/// Whether a defragmentation waits for a flush.
pub(super) fn awaits_flush(tree: &Tree, state: &TreeState) -> bool {
    let claims = state.version.generation.claims.lock();
    claims.defragmenting.as_ref().is_some_and(|goal| !goal.is_flushed(tree, &state.version))
}

/// Finishes the defragmentation if `version` has reached its goal.
pub(super) fn finish_if_reached(tree: &Tree, version: &Version, claims: &mut Claims) {
    let is_reached = |goal: &mut Goal| {
        if goal.is_flushed(tree, version) && is_merged(version, goal.watermark) {
            goal.blobs_below = goal.blobs_below.or(Some(version.generation.next_file()));
        }
        goal.blobs_below.is_some_and(|below| !has_dead_blobs(version, below))
    };
    if let Some(goal) = claims.defragmenting.take_if(is_reached) {
        goal.outcome.get_or_init(|| Ok(tree.home.graveyard.obsolete_files()));
    }
}

/// Notes that a look has found no compaction, which is a setback if disk space is the reason.
pub(super) fn note_idle(tree: &Tree, claims: &mut Claims) {
    if claims.merge_limit.is_some() && tree.home.shared.merging_bytes() == 0 && !claims.is_flushing
    {
        set_back(tree, claims, 1, DefragmentState::NoSpace);
    }
}

/// Notes that a flush or a compaction has failed.
pub(super) fn note_failure(tree: &Tree, claims: &mut Claims, error: &Error) {
    match error.is_no_space() {
        true => set_back(tree, claims, FAILURE_SETBACKS, DefragmentState::NoSpace),
        false => set_back(tree, claims, SETBACKS_MAX, DefragmentState::Failed(error.to_string())),
    }
}

fn set_back(tree: &Tree, claims: &mut Claims, setbacks: u32, failure: DefragmentState) {
    let is_given_up = |goal: &mut Goal| {
        let version = tree.state.load().version.number();
        let before = if goal.setbacks.0 == version { goal.setbacks.1 } else { 0 };
        goal.setbacks = (version, before + setbacks);
        goal.setbacks.1 >= SETBACKS_MAX
    };
    if let Some(goal) = claims.defragmenting.take_if(is_given_up) {
        goal.outcome.get_or_init(|| Err(failure));
    }
}

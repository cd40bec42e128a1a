//! Divides a compaction by key into *parts* (subcompactions). They may run on several threads at
//! once, and are committed together as one edit of the manifest.
//!
//! Invariants:
//! * A key belongs to one part, with all its versions; range tombstones are cut at the bounds of
//!   a part.
//! * Nothing of a part is visible before all are done; if the compaction fails, finished parts
//!   are deleted.
//! * The input tables are reserved from the first part taken until the last one has ended.
//!
//! Source: RocksDB's subcompactions.

use std::sync::{Arc, OnceLock};

use holdfast_env::sync::Mutex;

use crate::budget::SplitRewriteStart;
use crate::generation::Generation;
use crate::jobs::disk_space::SpaceReservation;
use crate::jobs::output::JobOutput;
use crate::jobs::pick::Plan;
use crate::read::KeyRange;
use crate::shared::Shared;
use crate::table::FamilyKey;
use crate::tombstone::successor;
use crate::types::Family;

/// Maximum number of parts of one compaction.
const PARTS_MAX: u64 = 8;

/// Keys greater than `after`, up to and including `upto`; `None` means no bound.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyInterval {
    after: Option<FamilyKey>,
    upto: Option<FamilyKey>,
}

impl KeyInterval {
    /// Returns its range of keys in a column family; `None` if it has none there.
    pub(crate) fn range(&self, family: Family) -> Option<KeyRange> {
        let mut range = KeyRange::default();
        match &self.after {
            Some(after) if after.family > family => return None,
            Some(after) if after.family == family => range.lower = Some(successor(&after.key)),
            _ => {}
        }
        match &self.upto {
            Some(upto) if upto.family < family => return None,
            Some(upto) if upto.family == family => range.upper = Some(successor(&upto.key)),
            _ => {}
        }
        Some(range)
    }
}

/// The result of one part.
pub(crate) struct PartResult {
    pub(crate) produced: JobOutput,
    /// Number of records that were left out.
    pub(crate) dropped: u64,
}

/// A compaction and the progress of its parts.
pub(crate) struct Compaction {
    pub(crate) plan: Plan,
    /// The moment at which it began, for the rate limit of *rewrites*: the compactions that drop
    /// the other half's keys after a range (shard) has split.
    pub(crate) start: SplitRewriteStart,
    parts: Vec<KeyInterval>,
    progress: Mutex<Progress>,
    /// The disk space for its output, which other jobs must not count on until this is dropped.
    _reservation: SpaceReservation,
    /// The free space that it must leave on the disk, measured when its first part begins.
    reserved_bytes: OnceLock<u64>,
}

#[derive(Default)]
struct Progress {
    /// Parts that no job has taken.
    waiting: Vec<usize>,
    running: usize,
    results: Vec<PartResult>,
    has_failed: bool,
    /// Whether all results were handed out to become one edit.
    is_complete: bool,
}

impl Compaction {
    /// Cuts `plan` into parts that read about `part_bytes` each.
    pub(crate) fn new(plan: Plan, part_bytes: u64, shared: Arc<Shared>) -> Self {
        let parts = parts_of(&plan, part_bytes);
        let waiting = (0..parts.len()).rev().collect();
        let progress = Mutex::new(Progress { waiting, ..Progress::default() });
        let start = shared.split_rewrites.start();
        // A trivial move only assigns tables to another level, and so needs no disk space.
        let reservation =
            SpaceReservation::new(shared, if plan.is_trivial_move { 0 } else { plan.bytes() });
        Self {
            plan,
            start,
            parts,
            progress,
            _reservation: reservation,
            reserved_bytes: OnceLock::new(),
        }
    }

    /// Returns the free space that all parts leave on the disk; the first one measures it.
    pub(crate) fn reserved_bytes(&self, measure: impl FnOnce() -> u64) -> u64 {
        *self.reserved_bytes.get_or_init(measure)
    }

    /// Takes a part that no job has taken yet.
    pub(crate) fn take(&self) -> Option<usize> {
        let mut progress = self.progress.lock();
        let part = progress.waiting.pop()?;
        progress.running += 1;
        Some(part)
    }

    /// Whether the part that was just taken should yield to other compactions. Only the cleanup
    /// after a range split yields, and only before its first part, because the tables would
    /// otherwise stay reserved meanwhile.
    pub(crate) fn can_wait(&self) -> bool {
        self.plan.is_split_rewrite && self.progress.lock().waiting.len() + 1 == self.parts.len()
    }

    pub(crate) fn part(&self, part: usize) -> &KeyInterval {
        &self.parts[part]
    }

    /// Returns about how many bytes one part reads.
    pub(crate) fn part_bytes(&self) -> u64 {
        self.plan.bytes() / self.parts.len() as u64
    }

    /// Adds the result of a part; with the last one, returns all results.
    pub(crate) fn add(&self, result: PartResult) -> Option<Vec<PartResult>> {
        let mut progress = self.progress.lock();
        assert!(!progress.is_complete, "a compaction is committed once, after its last part");
        progress.results.push(result);
        progress.is_complete = progress.results.len() == self.parts.len();
        progress.is_complete.then(|| std::mem::take(&mut progress.results))
    }

    /// Aborts the compaction: its waiting parts will not run.
    pub(crate) fn fail(&self) {
        let mut progress = self.progress.lock();
        progress.has_failed = true;
        progress.waiting.clear();
    }

    /// Keeps the files of the finished parts when the tree is closed. It may be open again
    /// already, and have reused their names.
    pub(crate) fn keep_files(&self) {
        self.progress.lock().results.iter_mut().for_each(|result| result.produced.files.keep());
    }

    /// Releases a part that was taken, and queues it again if it was not run. Releasing the last
    /// one frees the input tables for other compactions.
    pub(crate) fn release_part(
        self: &Arc<Self>,
        part: usize,
        was_run: bool,
        generation: &Generation,
    ) {
        let mut scheduler = generation.scheduler.lock();
        let mut progress = self.progress.lock();
        progress.running -= 1;
        if !was_run && !progress.has_failed {
            progress.waiting.push(part);
        }
        let is_untouched =
            progress.results.is_empty() && progress.waiting.len() == self.parts.len();
        let is_moved = was_run && self.plan.is_trivial_move;
        let is_over = progress.has_failed || progress.is_complete || is_moved || is_untouched;
        if progress.running == 0 && is_over {
            scheduler.compactions.retain(|compaction| !Arc::ptr_eq(compaction, self));
            self.plan.release(&mut scheduler);
        }
    }
}

/// Returns bounds that divide what `plan` reads evenly, as far as the tables' partitions allow.
fn parts_of(plan: &Plan, part_bytes: u64) -> Vec<KeyInterval> {
    let count = (plan.bytes() / part_bytes.max(1)).clamp(1, PARTS_MAX);
    if plan.is_trivial_move || count == 1 {
        return vec![KeyInterval::default()];
    }
    let mut points: Vec<_> = plan.tables().flat_map(|t| t.partition_ends()).collect();
    points.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    let share = points.iter().map(|(_, bytes)| bytes).sum::<u64>() / count;
    let mut parts = vec![KeyInterval::default()];
    let mut gathered = 0;
    let last = points.last().map(|(key, _)| key.clone());
    for (key, bytes) in points {
        gathered += bytes;
        let is_new = Some(&key) != last.as_ref();
        if gathered >= share && is_new && (parts.len() as u64) < count {
            gathered = 0;
            if let Some(before) = parts.last_mut() {
                before.upto = Some(key.clone());
            }
            parts.push(KeyInterval { after: Some(key), upto: None });
        }
    }
    parts
}

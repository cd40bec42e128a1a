//! Limits compactions when disk space is short, so that one that does not fit is not retried again
//! and again.
//!
//! A compaction frees space only when it finishes. Its output size is unknown beforehand: anything
//! from nearly nothing to its whole input. So it is simply tried, but leaves some space for flushes
//! and the write-ahead log. Once a large compaction has run out of space, a compaction starts only
//! if its whole input fits. Smaller ones continue, and tiered compaction leaves out its largest
//! sorted runs. After a while every compaction may be tried again, because much of its input may be
//! *dead* (overwritten or deleted) by then.
//!
//! While the node reports low disk space, the limit covers small compactions too, which would
//! otherwise fill the disk twice a second. Input that sampling has found dead does not count,
//! unless that estimate has proved wrong.
//!
//! Sizes are measured in *parts* of `compaction_part_bytes`. Time is measured in *polls*: calls in
//! which a worker thread asks for a job.
//!
//! A `Tree` is one LSM tree, and its `Generation` is its current directory of tables, with the
//! scheduler's state. A `Plan` is a chosen compaction. The *watermark* is the oldest revision that
//! must stay readable. A *blob file* holds large values.

use std::sync::Arc;

use crate::file_writer::{RESERVE_BYTES, WRITE_BYTES};
use crate::generation::Generation;
use crate::jobs::pick::Plan;
use crate::shared::Shared;
use crate::tree::Tree;

/// A compaction of fewer parts needs little space, and is tried at any time: it may free some.
const LARGE_PARTS: u64 = 2;
/// Scheduler polls to skip, per input part, before retrying a compaction that ran out of disk
/// space. Several threads poll a few times a second each, so 1 GiB waits for about a minute.
const POLLS_PER_PART: u64 = 64;
/// Maximum number of such polls: some minutes. Only a compaction frees the space of dead data.
const POLLS_MAX: u64 = 2_048;
/// A large compaction leaves 1 / this of the bytes that are free when it begins. With a fixed
/// amount, none would run on a disk that has less, and some data would never be freed.
const RESERVED_DIVISOR: u64 = 8;

/// The limit on compactions after one has run out of disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SpaceLimit {
    /// Maximum number of bytes that a compaction may read.
    pub(crate) bytes_max: u64,
    polls_left: u64,
}

impl SpaceLimit {
    /// Returns the limit after a compaction of `bytes` ran out of space; `None` if it was small.
    fn after(bytes: u64, part_bytes: u64) -> Option<Self> {
        let polls_left = (bytes / part_bytes.max(1)).saturating_mul(POLLS_PER_PART).min(POLLS_MAX);
        // The next poll measures the free space.
        is_large(bytes, part_bytes).then_some(Self { bytes_max: u64::MAX, polls_left })
    }

    /// Returns the limit that applies from the next poll on; `None` once it has expired.
    fn after_poll(self, bytes_max: u64) -> Option<Self> {
        let polls_left = self.polls_left.saturating_sub(1);
        (polls_left > 0).then_some(Self { bytes_max, polls_left })
    }
}

fn is_large(bytes: u64, part_bytes: u64) -> bool {
    bytes / part_bytes.max(1) >= LARGE_PARTS
}

/// Limits further compactions after `plan` has run out of disk space.
pub(crate) fn note_failure(tree: &Tree, generation: &Generation, plan: &Plan) {
    let limit = if tree.context.shared.is_disk_low() {
        Some(SpaceLimit { bytes_max: u64::MAX, polls_left: POLLS_MAX })
    } else {
        SpaceLimit::after(plan.bytes(), tree.options.compaction_part_bytes)
    };
    let mut scheduler = generation.scheduler.lock();
    scheduler.space_limit = limit.or(scheduler.space_limit);
    // It was started because its estimated output would fit, and that estimate was too low. Until
    // the watermark advances, the whole input of a compaction has to fit.
    if plan.fits_by_estimate {
        scheduler.underestimated_at = Some(plan.watermark);
    }
}

/// Counts a poll and measures the free space, if there is a limit.
pub(crate) fn poll(tree: &Tree, generation: &Generation) {
    let Some(limit) = generation.scheduler.lock().space_limit else { return };
    // Without the lock, since the disk may hang.
    let next = limit.after_poll(input_bytes_max(tree));
    let mut scheduler = generation.scheduler.lock();
    // A compaction that has failed meanwhile has set another limit.
    if scheduler.space_limit != Some(limit) {
        return;
    }
    scheduler.space_limit = next;
    // Discards the scheduler's cached "nothing to do" results, which depend on the free space.
    (scheduler.no_compaction_at, scheduler.no_useful_flush_at) = (None, None);
}

/// Returns the largest input with which a compaction is certain to fit, bytes.
fn input_bytes_max(tree: &Tree) -> u64 {
    let available = free_bytes(tree).saturating_sub(tree.context.shared.compacting_bytes());
    let available = available - available / RESERVED_DIVISOR;
    if !tree.context.shared.is_disk_low() {
        return available.max(tree.options.compaction_part_bytes.saturating_mul(LARGE_PARTS));
    }
    // A table and a blob file each reserve space ahead, unless they are written in one piece.
    available.saturating_sub(2 * RESERVE_BYTES).max(available.min(WRITE_BYTES as u64))
}

/// Returns the free space that a compaction of `bytes`, which is about to begin, must leave.
pub(crate) fn reserved_bytes(tree: &Tree, bytes: u64) -> u64 {
    let reserve_bytes = tree.context.shared.reserve_bytes();
    if reserve_bytes == 0 || !is_large(bytes, tree.options.compaction_part_bytes) {
        return 0;
    }
    reserve_bytes.min(free_bytes(tree) / RESERVED_DIVISOR)
}

/// Returns the free space on the disk. If it is not known, writing will show whether there is any.
fn free_bytes(tree: &Tree) -> u64 {
    tree.context.disk.space(&tree.dir).map_or(u64::MAX, |space| space.available_bytes)
}

/// The disk space that a compaction in progress may need, which others must not count on.
pub(crate) struct SpaceReservation {
    shared: Arc<Shared>,
    bytes: u64,
}

impl SpaceReservation {
    pub(crate) fn new(shared: Arc<Shared>, bytes: u64) -> Self {
        shared.compaction_begins(bytes);
        Self { shared, bytes }
    }
}

impl Drop for SpaceReservation {
    fn drop(&mut self) {
        self.shared.compaction_ends(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_lasts_the_longer_the_longer_the_merge_and_short_ones_set_none() {
        assert_eq!(SpaceLimit::after(19, 10), None);
        let polls = |bytes| {
            let first = SpaceLimit::after(bytes, 10);
            std::iter::successors(first, |limit| limit.after_poll(7)).count()
        };
        assert_eq!([20, 300, 1_000_000].map(polls), [128, 1_920, 2_048]);
    }
}

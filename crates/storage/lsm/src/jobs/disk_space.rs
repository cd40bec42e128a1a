//! Room for long merges: one that finds none is not begun again and again.
//!
//! A merge frees space only when all of it is done, and how much it writes until then shows only
//! while it runs: next to nothing, or all that it reads. So it is simply tried, but leaves some
//! room to flushes and the journal. Once a long one has found too little, merges must fit by all
//! that they read. Shorter ones go on, and a tiered tree leaves its longest runs out. After a while
//! every merge may be tried again, because much of what it reads may be dead by then.
//!
//! While disk space is low, the limit covers short merges too, which would otherwise fill the disk
//! twice a second. Data that a survey has found dead does not count, unless that has proved wrong.

use std::sync::Arc;

use crate::generation::Generation;
use crate::jobs::pick::Plan;
use crate::shared::Shared;
use crate::sink::{RESERVE_BYTES, WRITE_BYTES};
use crate::tree::Tree;

/// A merge that reads fewer parts takes little room, and is tried at any time: it may free some.
const LONG_PARTS: u64 = 2;
/// Looks for work, for each part of a merge that found no room, until it may be tried again.
/// Several threads look a few times a second each, so 1 GiB waits for about a minute.
const LOOKS_PER_PART: u64 = 64;
/// Maximum number of such looks: some minutes. Dead data gives its space back only with a merge.
const LOOKS_MAX: u64 = 2_048;
/// A long merge leaves one in this many of the bytes that are free when it begins. With a fixed
/// amount, none would be done on a disk that has less, and some data is never freed without one.
const SPARED_SHARE: u64 = 8;

/// The limit on merges after one has run out of disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limit {
    /// Maximum number of bytes that a merge may read.
    pub(crate) bytes_max: u64,
    looks_left: u64,
}

impl Limit {
    /// Returns the limit after a merge of `bytes` has found no room; `None` if it was not long.
    fn after(bytes: u64, part_bytes: u64) -> Option<Self> {
        let looks_left = (bytes / part_bytes.max(1)).saturating_mul(LOOKS_PER_PART).min(LOOKS_MAX);
        // The next look finds out how much room there is.
        is_long(bytes, part_bytes).then_some(Self { bytes_max: u64::MAX, looks_left })
    }

    /// Returns the limit that holds from the next look for work on; `None` once it is over.
    fn after_look(self, bytes_max: u64) -> Option<Self> {
        let looks_left = self.looks_left.saturating_sub(1);
        (looks_left > 0).then_some(Self { bytes_max, looks_left })
    }
}

fn is_long(bytes: u64, part_bytes: u64) -> bool {
    bytes / part_bytes.max(1) >= LONG_PARTS
}

/// Limits further merges after `plan` has run out of disk space.
pub(crate) fn note_failure(tree: &Tree, generation: &Generation, plan: &Plan) {
    let limit = match tree.home.shared.is_disk_low() {
        true => Some(Limit { bytes_max: u64::MAX, looks_left: LOOKS_MAX }),
        false => Limit::after(plan.bytes(), tree.options.compaction_part_bytes),
    };
    let mut claims = generation.claims.lock();
    claims.merge_limit = limit.or(claims.merge_limit);
    if plan.fits_by_estimate {
        claims.misjudged_at = Some(plan.watermark);
    }
}

/// Counts a look for a merge, and measures the room for it, if there is a limit.
pub(crate) fn look(tree: &Tree, generation: &Generation) {
    let Some(limit) = generation.claims.lock().merge_limit else { return };
    // Without the lock, since the disk may not answer.
    let next = limit.after_look(most_read(tree));
    let mut claims = generation.claims.lock();
    // A merge that has failed meanwhile has set another limit.
    if claims.merge_limit != Some(limit) {
        return;
    }
    claims.merge_limit = next;
    // What is due depends on the room.
    (claims.idle_at, claims.free_at) = (None, None);
}

/// Returns the most bytes that a merge may read and still be sure of its room.
fn most_read(tree: &Tree) -> u64 {
    let room = free_bytes(tree).saturating_sub(tree.home.shared.merging_bytes());
    let room = room - room / SPARED_SHARE;
    if !tree.home.shared.is_disk_low() {
        return room.max(tree.options.compaction_part_bytes.saturating_mul(LONG_PARTS));
    }
    // A table and a blob file each reserve space ahead, unless they are written in one piece.
    room.saturating_sub(2 * RESERVE_BYTES).max(room.min(WRITE_BYTES as u64))
}

/// Returns the free space that a merge of `bytes`, which is about to begin, leaves on the disk.
pub(crate) fn spared_bytes(tree: &Tree, bytes: u64) -> u64 {
    let reserve_bytes = tree.home.shared.reserve_bytes();
    if reserve_bytes == 0 || !is_long(bytes, tree.options.compaction_part_bytes) {
        return 0;
    }
    reserve_bytes.min(free_bytes(tree) / SPARED_SHARE)
}

/// Returns the free space on the disk. If it is not known, writing will show whether there is any.
fn free_bytes(tree: &Tree) -> u64 {
    tree.home.disk.space(&tree.dir).map_or(u64::MAX, |space| space.available_bytes)
}

/// The room that a merge under way may need, which others must not count on.
pub(crate) struct Merging {
    shared: Arc<Shared>,
    bytes: u64,
}

impl Merging {
    pub(crate) fn new(shared: Arc<Shared>, bytes: u64) -> Self {
        shared.merge_begins(bytes);
        Self { shared, bytes }
    }
}

impl Drop for Merging {
    fn drop(&mut self) {
        self.shared.merge_ends(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_lasts_the_longer_the_longer_the_merge_and_short_ones_set_none() {
        assert_eq!(Limit::after(19, 10), None);
        let looks = |bytes| {
            let first = Limit::after(bytes, 10);
            std::iter::successors(first, |limit| limit.after_look(7)).count()
        };
        assert_eq!([20, 300, 1_000_000].map(looks), [128, 1_920, 2_048]);
    }
}

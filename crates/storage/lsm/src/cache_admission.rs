//! Decides whether a block that a point lookup has missed enters the block cache.
//!
//! Caching a block means decompressing all of it, copying it, and evicting another one. That is
//! wasted if no further lookup needs the block soon. So a full cache admits a block only at its
//! second miss. A cache with free memory admits every block, so that it warms quickly.
//!
//! Source: the doorkeeper of Einziger et al., TinyLFU.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

/// Blocks of the cache for each miss that is remembered.
const BLOCKS_PER_SLOT: usize = 2;
/// One in this many misses checks whether the cache is full, which locks all its shards. It is also
/// admitted, or two blocks that share a slot and alternate would never be.
const SAMPLE_MISSES: u64 = 64;

/// The recent misses of a cache. Races only change which blocks are cached.
pub(crate) struct CacheAdmission {
    /// The upper half of the hash of the last miss, by the lower half.
    slots: Box<[AtomicU32]>,
    misses: AtomicU64,
    is_full: AtomicBool,
}

impl CacheAdmission {
    /// Creates the state for an empty cache that can hold about this number of `blocks`.
    pub(crate) fn new(blocks: usize) -> Self {
        let slots = (0..=blocks / BLOCKS_PER_SLOT).map(|_| AtomicU32::new(0)).collect();
        Self { slots, misses: AtomicU64::new(0), is_full: AtomicBool::new(false) }
    }

    /// Records a miss of the block with this `hash`, and returns whether to cache the block.
    pub(crate) fn admits(&self, hash: u64, is_full: impl FnOnce() -> bool) -> bool {
        if self.misses.fetch_add(1, Relaxed).is_multiple_of(SAMPLE_MISSES) {
            self.is_full.store(is_full(), Relaxed);
            return true;
        }
        let (slot, tag) = (hash as u32 as usize % self.slots.len(), (hash >> 32) as u32);
        !self.is_full.load(Relaxed) || self.slots[slot].swap(tag, Relaxed) == tag
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_that_alternate_in_one_slot_are_admitted_in_the_end() {
        let admission = CacheAdmission::new(0);
        assert!(admission.admits(1 << 32, || true));
        let mut missing = vec![2 << 32, 3 << 32];
        let rounds = (0..SAMPLE_MISSES).position(|_| {
            missing.retain(|hash| !admission.admits(*hash, || true));
            missing.is_empty()
        });
        assert!(rounds.is_some_and(|rounds| rounds > 2), "{rounds:?}");
    }
}

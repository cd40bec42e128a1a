//! The blocks that a deleted table leaves in the block cache.
//!
//! They would stay there until others evict them, and take as much memory as everything that
//! compactions rewrite, in place of blocks that are read.

use std::sync::OnceLock;

use crate::shared::{BlockKey, Shared};
use crate::table::partition::KeptPartition;
use crate::table::top::Top;

/// The locations of the blocks of a table that is gone.
#[derive(Debug)]
pub(crate) struct Leftover {
    pub(super) opened_as: u64,
    pub(super) top: Top,
    pub(super) kept: Box<[OnceLock<KeptPartition>]>,
}

impl Leftover {
    /// Removes all of them from the cache. Cost: a lookup in the cache for every block of
    /// the table.
    ///
    /// Blocks of a partition that is not in memory are left to be evicted; hardly any are cached.
    pub(crate) fn uncache(&self, shared: &Shared) {
        let key = |offset| BlockKey { opened_as: self.opened_as, offset };
        for part in 0..self.top.len() {
            let Some((handle, _)) = self.top.entry(part) else { continue };
            let kept = self.kept.get(part).and_then(OnceLock::get);
            let kept = kept.map(|kept| kept.partition().clone());
            let cached = || shared.take_partition(&key(handle.offset));
            let Some(partition) = kept.or_else(cached) else { continue };
            for (handle, _) in partition.blocks().filter_map(|number| partition.block(number)) {
                shared.uncache(&key(handle.offset));
            }
        }
    }
}

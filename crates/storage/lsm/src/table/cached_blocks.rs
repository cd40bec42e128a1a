//! Evicts the blocks of a deleted table from the block cache.
//!
//! They would otherwise stay until others evict them. They would take as much memory as everything
//! that compactions rewrite, at the expense of blocks that are read.

use std::sync::OnceLock;

use crate::shared::{BlockKey, Shared};
use crate::table::partition::PinnedPartition;
use crate::table::top_index::TopIndex;

/// The locations of the blocks of a table that is gone.
#[derive(Debug)]
pub(crate) struct CachedBlocks {
    /// The id under which the table's blocks are cached.
    pub(super) cache_id: u64,
    /// The top-level index. It lists the *partitions*, each the index of some data blocks.
    pub(super) top_index: TopIndex,
    /// The partitions that the table kept in memory, outside the cache.
    pub(super) pinned: Box<[OnceLock<PinnedPartition>]>,
}

impl CachedBlocks {
    /// Removes all of them from the cache. Cost: a lookup in the cache for every block of
    /// the table.
    ///
    /// Blocks of a partition that is not in memory are left to be evicted; hardly any are cached.
    pub(crate) fn uncache(&self, shared: &Shared) {
        let key = |offset| BlockKey { cache_id: self.cache_id, offset };
        for partition_number in 0..self.top_index.len() {
            let Some((handle, _)) = self.top_index.entry(partition_number) else { continue };
            let pinned = self.pinned.get(partition_number).and_then(OnceLock::get);
            let pinned = pinned.map(|pinned| pinned.partition().clone());
            let cached = || shared.take_partition(&key(handle.offset));
            let Some(partition) = pinned.or_else(cached) else { continue };
            for (handle, _) in partition.blocks().filter_map(|number| partition.block(number)) {
                shared.uncache(&key(handle.offset));
            }
        }
    }
}

//! Flushes memtables early to bound recovery time: limits the blocks that a node reads after a
//! crash, when it replays its log to rebuild the memtables.
//!
//! A write looks up the version that it replaces, and the caches are empty after a restart. So the
//! replay of a memtable can read a block for every key, which takes far longer than inserting it.
//! The blocks that were read the first time are no measure of that, because the caches were warm.
//! Each memtable therefore counts the lookups that it could not serve itself.
//!
//! The limit is shared by all engines of a node. To meet it, memtables are *sealed*: made immutable
//! and flushed. With many large engines, that would cause tiny flushes, and compactions that
//! rewrite a level for each dozen of them. The limit is then exceeded instead.
//!
//! A `Tree` is the LSM tree of one engine, and `Shared` is the state that all engines of the node
//! share. A *version* is a tree's set of tables at one moment. `Family::Data` is the column family
//! of the clients' keys.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_model::Revision;

use crate::early::{LEVEL0_FULL_WEIGHT, REDUCTION_MAX};
use crate::jobs::level0_merge_bytes;
use crate::limits::LEVELS;
use crate::shared::Shared;
use crate::tree::{Tree, TreeState};
use crate::types::Family;

/// Maximum number of block reads for the replay of all active memtables. With the writes that
/// arrive until a flush has finished, a replay stays below 50,000.
const READS_MAX: u64 = 32_000;
/// Number of lookups on a node after which the limit is checked again.
pub(crate) const LOOKUPS_UNCHECKED_MAX: u64 = 4_000;
/// A Bloom filter lets about one in this many missing keys pass.
const FALSE_POSITIVE_DIVISOR: u64 = 100;
/// A memtable is sealed only if its size is at least 1 / this of the data that a compaction of
/// level 0 merges it with.
const MERGED_DIVISOR: u64 = 64;

/// The lookups that the replay of a memtable would make in tables.
#[derive(Default)]
pub(crate) struct ReplayLookups {
    found: AtomicU64,
    missing: AtomicU64,
}

/// The estimated cost of the replay of an active memtable.
struct ReplayCost {
    /// Block reads if nothing stays cached.
    reads: u64,
    /// Block reads if everything does.
    blocks: u64,
}

impl ReplayCost {
    fn of(state: &TreeState) -> Self {
        let version = &state.version;
        let data = || version.tables().filter_map(|table| table.family(Family::Data));
        let sorted = (1..LEVELS).filter(|level| !version.level(*level).is_empty()).count();
        let filters = (version.level(0).len() + sorted) as u64;
        let lookups = state.active.lookups();
        let missing = lookups.missing.load(Ordering::Relaxed);
        // A missing key costs a read if it has a tombstone, or if a filter gives a false positive.
        let reads = lookups.found.load(Ordering::Relaxed)
            + missing.min(data().map(|f| f.tombstones).sum())
            + missing * filters / FALSE_POSITIVE_DIVISOR;
        Self { reads, blocks: reads.min(data().map(|f| u64::from(f.blocks)).sum()) }
    }
}

/// Counts the lookups of a batch. Each has the revision that it found, or `None` for a missing key.
/// Revisions that the active memtable holds cost no read.
pub(crate) fn count_lookups(tree: &Tree, revisions: &mut dyn Iterator<Item = Option<Revision>>) {
    let state = tree.state.load();
    let sealed = state.newest_sealed_point().revision;
    let (mut found, mut missing) = (0, 0);
    for revision in revisions {
        found += u64::from(revision.is_some_and(|revision| revision <= sealed));
        missing += u64::from(revision.is_none());
    }
    if found + missing > 0 {
        let lookups = state.active.lookups();
        lookups.found.fetch_add(found, Ordering::Relaxed);
        lookups.missing.fetch_add(missing, Ordering::Relaxed);
        tree.context.shared.unchecked_lookups.fetch_add(found + missing, Ordering::Relaxed);
    }
}

/// Seals the memtables whose replay costs most, until the rest is within [`READS_MAX`]. Returns
/// whether it sealed any.
pub(crate) fn limit(shared: &Shared, trees: &[&Tree]) -> bool {
    shared.unchecked_lookups.store(0, Ordering::Relaxed);
    let mut costs: Vec<_> =
        trees.iter().map(|tree| (ReplayCost::of(&tree.state.load()), tree)).collect();
    let bytes = costs.iter().map(|(cost, tree)| cost.blocks * tree.options.block_bytes as u64);
    let stays_cached = bytes.sum::<u64>() <= shared.block_cache_bytes();
    let reads = |cost: &ReplayCost| if stays_cached { cost.blocks } else { cost.reads };
    costs.sort_by_key(|(cost, _)| Reverse(reads(cost)));
    let all: u64 = costs.iter().map(|(cost, _)| reads(cost)).sum();
    // If those that cost most cannot be sealed, sealing the others would gain little.
    let share = READS_MAX / costs.len().max(1) as u64;
    let mut left = all;
    for (cost, tree) in costs {
        if left > READS_MAX && reads(&cost) >= share && seal(tree) {
            left -= reads(&cost);
        }
    }
    left < all
}

/// Seals the active memtable, unless that would slow writers down. Returns whether it did.
fn seal(tree: &Tree) -> bool {
    let Some(_writer) = tree.writer.try_lock() else { return false };
    let (state, options) = (tree.state.load(), &tree.options);
    let is_affordable = state.sealed.is_empty()
        && state.version.level(0).len() + 1 < options.level0_tables_slow
        && state.active.bytes() >= level0_merge_bytes(&state.version, options) / MERGED_DIVISOR;
    if is_affordable {
        // The small table counts as a third of a table towards the threshold for compacting level
        // 0.
        state.active.set_level0_weight(LEVEL0_FULL_WEIGHT.div_ceil(REDUCTION_MAX));
        tree.rotate();
    }
    is_affordable
}

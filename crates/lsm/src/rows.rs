//! The row cache: the newest records of the data keys that were written lately.
//!
//! A block holds all versions of its keys, and each table of level 0 may hold another one. So the
//! blocks of keys that are overwritten take many times the memory of their newest records, and
//! every write looks for the record that it replaces. Rows answer these look-ups, and reads of
//! single keys, with one search in a hash table.
//!
//! Invariants:
//! * A row is the newest record of its key in its set. Only the engine's writer changes rows,
//!   before it publishes the batch. Readers add none: theirs could be outdated by then.
//! * A change that concerns many keys begins another set, in the state that readers load. The rows
//!   of the old set stay until they are evicted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, Bytes};
use holdfast_env::lock::Held;
use holdfast_model::Revision;
use quick_cache::Weighter;
use quick_cache::sync::{Cache, DefaultLifecycle};

use crate::shared::Numbers;
use crate::table::key_hash;
use crate::types::{Batch, Family, Operation, Record};

/// Longest row, bytes of key and value. A block holds few longer records, so it wastes little.
const ROW_BYTES_MAX: usize = 4 << 10;
/// Expected size of a row, bytes; only sizes the cache's tables.
const ROW_BYTES_EXPECTED: u64 = 1 << 10;
/// Bytes that the cache and the allocator need for a row.
const ENTRY_BYTES: u64 = 128;
/// Size of a shard of the cache, bytes. Its table is copied when it grows, while a writer waits.
const SHARD_BYTES: u64 = 1 << 20;
/// Maximum number of shards; they take memory even if they are empty.
const SHARDS_MAX: u64 = 4_096;

/// The name under which an engine keeps its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowSet(u64);

impl RowSet {
    /// Returns the place of the key with this [`key_hash`]. Keys with the same place replace each
    /// other.
    fn place(self, hash: u64) -> u64 {
        hash ^ self.0
    }
}

#[derive(Clone)]
struct Row {
    set: RowSet,
    seq: u64,
    ordinal: u32,
    key_bytes: u32,
    /// The key, followed by the value.
    content: Arc<[u8]>,
}

#[derive(Clone)]
struct ByBytes;

impl Weighter<u64, Row> for ByBytes {
    fn weight(&self, _: &u64, row: &Row) -> u64 {
        row.content.len() as u64 + ENTRY_BYTES
    }
}

/// The rows of all engines of a node.
pub(crate) struct Rows {
    /// `None` if it has no memory.
    cache: Option<Cache<u64, Row, ByBytes, Numbers>>,
    sets: AtomicU64,
}

impl Rows {
    /// Creates a cache of at most `bytes`.
    pub(crate) fn new(bytes: u64) -> Self {
        let cache = || {
            let rows = usize::try_from(bytes / ROW_BYTES_EXPECTED).unwrap_or(usize::MAX);
            let shards = (bytes / SHARD_BYTES).clamp(1, SHARDS_MAX) as usize;
            let mut options = quick_cache::OptionsBuilder::new();
            options.shards(shards).estimated_items_capacity(rows.max(1)).weight_capacity(bytes);
            let options = options.build().expect("both capacities are set");
            Cache::with_options(options, ByBytes, Numbers::default(), DefaultLifecycle::default())
        };
        Self { cache: (bytes > 0).then(cache), sets: AtomicU64::new(0) }
    }

    /// Returns a set without rows.
    pub(crate) fn new_set(&self) -> RowSet {
        RowSet(self.sets.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the memory that the rows hold, bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.cache.as_ref().map_or(0, Cache::weight)
    }

    /// Returns the newest record of `key`, whose [`key_hash`] is `hash`, if it is cached and its
    /// sequence number is at most `seq_max`.
    #[inline]
    pub(crate) fn get(&self, set: RowSet, key: &[u8], hash: u64, seq_max: u64) -> Option<Record> {
        let cache = self.cache.as_ref()?;
        let row = {
            let _held = Held::new();
            cache.get(&set.place(hash))?
        };
        let Row { seq, ordinal, key_bytes, content, .. } = row;
        if row.set != set || seq > seq_max || content.get(..key_bytes as usize)? != key {
            return None;
        }
        let mut value = Bytes::from_owner(content);
        value.advance(key.len());
        Some(Record { seq, ordinal, value })
    }

    /// Brings the rows up to date with a batch that they [`can_follow`]. Keys for which `owns`
    /// returns false get none.
    pub(crate) fn write(&self, set: RowSet, batch: &Batch, owns: impl Fn(&[u8]) -> bool) {
        let Some(cache) = &self.cache else { return };
        let _held = Held::new();
        let mut content = Vec::new();
        for operation in batch.operations().iter().filter(|o| o.family == Family::Data) {
            let Operation { key, seq, ordinal, value, .. } = operation;
            let place = set.place(key_hash(Family::Data, key));
            let is_kept = |value: &&Bytes| key.len() + value.len() <= ROW_BYTES_MAX && owns(key);
            let Some(value) = value.as_ref().filter(is_kept) else {
                cache.remove(&place);
                continue;
            };
            content.clear();
            content.reserve(key.len() + value.len());
            content.extend_from_slice(key);
            content.extend_from_slice(value);
            let (key_bytes, content) = (key.len() as u32, content.as_slice().into());
            cache.insert(place, Row { set, seq: *seq, ordinal: *ordinal, key_bytes, content });
        }
    }
}

/// Whether each change that `batch` makes to the data concerns one key, and is newer than the
/// changes before it and than the `published` revision.
pub(crate) fn can_follow(batch: &Batch, published: Revision) -> bool {
    let seqs = batch.operations().iter().filter(|o| o.family == Family::Data).map(|o| o.seq);
    std::iter::once(published.0.saturating_add(1)).chain(seqs).is_sorted()
        && batch.range_tombstones().iter().all(|(family, _)| *family != Family::Data)
}

/// Whether no change that `batch` makes to the data is newer than `revision`. A row could not tell
/// that a later batch is older than such a change.
pub(crate) fn is_covered(batch: &Batch, revision: Revision) -> bool {
    let single = batch.operations().iter().map(|o| (o.family, o.seq));
    let ranges = batch.range_tombstones().iter().map(|(family, range)| (*family, range.seq));
    single.chain(ranges).all(|(family, seq)| family != Family::Data || seq <= revision.0)
}

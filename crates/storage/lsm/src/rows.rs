//! The row cache: the newest record (*row*) of each client key that was written recently. All
//! engines of a node share it, and each keeps its rows under an id of its own.
//!
//! A block holds all versions of its keys, and each table of level 0 may hold another one. So the
//! blocks of keys that are overwritten take many times the memory of their newest records, and
//! every write looks up the record that it replaces. Rows serve these lookups, and reads of single
//! keys, with one search in a hash table.
//!
//! CLOCK evicts first the rows that were neither read nor replaced since its last pass. A bulk load
//! therefore displaces those of rarely read keys, whose reads then use blocks.
//!
//! Invariants:
//! * A row is the newest record of its key under its id. Only the engine's writer changes rows,
//!   before readers may see the batch. Readers add none: theirs could be outdated by then.
//! * A change that concerns many keys invalidates all rows by switching the engine to a new id. The
//!   rows of the old id stay until they are evicted.

use std::iter::repeat_n;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, BufMut, Bytes};
use holdfast_env::sync::Mutex;
use holdfast_model::Revision;

use crate::prefetch::prefetch;
use crate::row_table::RowTable;
use crate::table::key_hash;
use crate::types::{Batch, Family, Operation, Record};

/// Longest row, bytes of key and value. A block holds few longer records, so it wastes little.
const ROW_BYTES_MAX: usize = 4 << 10;
/// Length of what precedes key and value in a row: id, sequence number (the revision), ordinal (the
/// order of the change within that revision) and key length.
const HEADER_BYTES: usize = 24;
/// Size of a shard of the cache, bytes. Others wait while its table is copied to a larger
/// one, or searched from end to end because a client has chosen keys that collide.
const SHARD_BYTES: u64 = 1 << 20;
/// Maximum number of shards; they take memory even if they are empty.
const SHARDS_MAX: u64 = 4_096;
/// Size of a line of the CPU cache, and the number of them that are loaded ahead for a row.
const LINE_BYTES: usize = 64;
const LINES_AHEAD: usize = 8;

/// The id under which an engine keeps its rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowCacheId(u64);

impl RowCacheId {
    /// Returns a hash of the id. With the plain id, the same key of many engines would fill
    /// adjacent slots.
    fn scattered(self) -> u64 {
        self.0.wrapping_mul(0x9E37_79B9_7F4A_7C15)
    }
}

/// The rows of all engines of a node.
pub(crate) struct RowCache {
    /// Empty if the cache has no memory. Readers lock them, too, since they mark what they use.
    shards: Box<[Mutex<RowTable>]>,
    /// The next unused id.
    next_id: AtomicU64,
}

impl RowCache {
    /// Creates a cache of at most `bytes`.
    pub(crate) fn new(bytes: u64) -> Self {
        let count = (bytes / SHARD_BYTES).clamp(bytes.min(1), SHARDS_MAX);
        let shards = (0..count).map(|_| Mutex::new(RowTable::new(bytes / count))).collect();
        Self { shards, next_id: AtomicU64::new(0) }
    }

    /// Returns an id that has no rows.
    pub(crate) fn new_id(&self) -> RowCacheId {
        RowCacheId(self.next_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the memory that the rows hold, bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.shards.iter().map(|shard| shard.lock().bytes()).sum()
    }

    /// Returns the newest record of `key`, whose [`key_hash`] is `hash`, if it is cached and its
    /// sequence number is at most `seq_max`.
    #[inline]
    pub(crate) fn get(
        &self,
        cache_id: RowCacheId,
        key: &[u8],
        hash: u64,
        seq_max: u64,
    ) -> Option<Record> {
        let (shard, tag) = self.locate(cache_id, hash)?;
        let row = {
            let mut shard = shard.lock();
            let row = shard.get(tag)?;
            // Prefetches the rest of the row during the cache miss on its reference count.
            row.chunks(LINE_BYTES).take(LINES_AHEAD).for_each(|line| prefetch(line.as_ptr()));
            row.clone()
        };
        let mut rest = &row[..];
        let (row_cache_id, seq) = (RowCacheId(rest.get_u64_le()), rest.get_u64_le());
        let (ordinal, key_bytes) = (rest.get_u32_le(), rest.get_u32_le());
        if row_cache_id != cache_id || seq > seq_max || rest.get(..key_bytes as usize)? != key {
            return None;
        }
        let mut value = Bytes::from_owner(row);
        value.advance(HEADER_BYTES + key.len());
        Some(Record { seq, ordinal, value })
    }

    /// Brings the rows up to date with a batch for which [`can_follow`] holds. Keys for which
    /// `owns` returns false belong to another range since a split, and get no row.
    pub(crate) fn write(&self, cache_id: RowCacheId, batch: &Batch, owns: impl Fn(&[u8]) -> bool) {
        if self.shards.is_empty() {
            return;
        }
        for operation in batch.operations().iter().filter(|o| o.family == Family::Data) {
            let Operation { key, seq, ordinal, value, .. } = operation;
            let Some((shard, tag)) = self.locate(cache_id, key_hash(Family::Data, key)) else {
                return;
            };
            let is_kept = |value: &&Bytes| key.len() + value.len() <= ROW_BYTES_MAX && owns(key);
            let Some(value) = value.as_ref().filter(is_kept) else {
                shard.lock().remove(tag);
                continue;
            };
            let mut row: Arc<[u8]> = repeat_n(0, HEADER_BYTES + key.len() + value.len()).collect();
            let mut rest = Arc::make_mut(&mut row);
            rest.put_u64_le(cache_id.0);
            rest.put_u64_le(*seq);
            rest.put_u32_le(*ordinal);
            rest.put_u32_le(key.len() as u32);
            rest.put_slice(key);
            rest.put_slice(value);
            shard.lock().insert(tag, row);
        }
    }

    /// Returns the shard of the key with this [`key_hash`], and its *tag*, the 32-bit hash under
    /// which the shard stores its row. Keys for which both are equal replace each other.
    #[inline]
    fn locate(&self, cache_id: RowCacheId, hash: u64) -> Option<(&Mutex<RowTable>, u32)> {
        let mixed = hash ^ cache_id.scattered();
        let shard = ((mixed >> 32) * self.shards.len() as u64) >> 32;
        Some((self.shards.get(shard as usize)?, mixed as u32))
    }
}

/// Whether each change that `batch` makes to the data concerns one key, and is newer than the
/// changes before it and than `published`, the newest revision that readers can see.
pub(crate) fn can_follow(batch: &Batch, published: Revision) -> bool {
    let seqs = batch.operations().iter().filter(|o| o.family == Family::Data).map(|o| o.seq);
    std::iter::once(published.0.saturating_add(1)).chain(seqs).is_sorted()
        && batch.range_tombstones().iter().all(|(family, _)| *family != Family::Data)
}

/// Whether no change that `batch` makes to the data is newer than `revision`. Otherwise the cache
/// could not detect that a later batch is older than such a change.
pub(crate) fn is_covered(batch: &Batch, revision: Revision) -> bool {
    let single = batch.operations().iter().map(|o| (o.family, o.seq));
    let range_tombstones =
        batch.range_tombstones().iter().map(|(family, range)| (*family, range.seq));
    single.chain(range_tombstones).all(|(family, seq)| family != Family::Data || seq <= revision.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_key_or_set_with_the_same_place_does_not_get_the_row() {
        let rows = RowCache::new(SHARD_BYTES);
        let [cache_id, other] = [rows.new_id(), rows.new_id()];
        let mut batch = Batch::new();
        batch.put(Family::Data, "key".into(), 7, 2, "value".into());
        rows.write(cache_id, &batch, |_| true);
        let hash = key_hash(Family::Data, b"key");
        let found = rows.get(cache_id, b"key", hash, 7).unwrap();
        assert_eq!((found.seq, found.ordinal, found.value), (7, 2, "value".into()));
        assert!(rows.get(cache_id, b"key", hash, 6).is_none());
        for key in ["ke", "kez", "keyv"] {
            assert!(rows.get(cache_id, key.as_bytes(), hash, 7).is_none(), "{key}");
        }
        let colliding = hash ^ cache_id.scattered() ^ other.scattered();
        assert!(rows.get(other, b"key", colliding, 7).is_none());
    }
}

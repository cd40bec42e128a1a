//! The memtable: batches that were applied and are not in tables yet. For each *family* (column
//! family) it has one skip list and the range tombstones.
//!
//! A memtable is *sealed* when it becomes immutable. Its *read point* is the revision and log index
//! of its last batch. The journal (the write-ahead log) must be durable up to that batch before the
//! memtable is flushed. The *watermark* is the oldest revision that must stay readable.
//!
//! Owns: insertion of batches, the read point and journal position of its content, its share of the
//! budget.
//! Must never know: files, when it is flushed.
//! Invariants:
//! * A memtable is sealed only between batches, so it holds whole batches.
//! * Memory is charged to the node's budget as it grows, and released after the last reader.

mod arena;
mod key_count;
mod key_index;
mod log;
mod node;
mod ranges;
mod skiplist;
mod tombstones;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use holdfast_env::sync::Mutex;

pub(crate) use arena::ChunkPool;
use key_count::CountBlockers;
pub(crate) use node::Entry;
use ranges::RangeTombstones;
pub(crate) use skiplist::{Cursor, InsertionCursor, SkipList};
use tombstones::Tombstones;

use crate::early::LEVEL0_FULL_WEIGHT;
use crate::replay::ReplayLookups;
use crate::shared::Shared;
use crate::table::key_hash;
use crate::tombstone::{RangeTombstone, Stamp};
use crate::types::{Batch, Family, ReadPoint, Record};

/// Range tombstones of a family at which a memtable is sealed. Overlapping ones are cut into
/// fragments, and an insert copies up to twice as many fragments.
const RANGE_TOMBSTONES_MAX: usize = 1_024;
/// The same for the family of client data, which keeps old versions of keys, and where the number
/// of fragments grows quadratically.
const DATA_RANGE_TOMBSTONES_MAX: usize = 128;

/// Deletions that make a memtable worth a flush.
const DELETIONS_MIN: u64 = 1_024;
/// Fewer deletions are enough if they free this many bytes.
const DELETED_BYTES_MIN: u64 = 4 << 20;
/// Batches of at least this many deletions are counted separately. If single keys are deleted all
/// the time, the last deletion is always recent, but earlier bulk deletions are not.
const BULK_DELETIONS_MIN: u64 = 16;
/// A range tombstone counts as this many deletions.
const DELETIONS_PER_RANGE_TOMBSTONE: u64 = 64;

/// A count of deletions of one kind.
#[derive(Default)]
struct DeletionCounter {
    amount: AtomicU64,
    /// The newest revision when the last of them was inserted.
    newest: AtomicU64,
}

impl DeletionCounter {
    fn count(&self, amount: u64, point: ReadPoint) {
        self.amount.fetch_add(amount, Ordering::Relaxed);
        self.newest.store(point.revision.0, Ordering::Relaxed);
    }

    /// Returns their number if none is above `watermark`, else 0.
    fn reached(&self, watermark: u64) -> u64 {
        let is_reached = self.newest.load(Ordering::Relaxed) <= watermark;
        if is_reached { self.amount.load(Ordering::Relaxed) } else { 0 }
    }
}

/// The newest state a memtable holds, and the position up to which the journal must be durable
/// before the memtable is flushed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemtableEnd {
    pub(crate) point: ReadPoint,
    pub(crate) journal_position: u64,
}

/// Operations whose index slots and list positions are prefetched before the first of them is
/// inserted, so that their cache misses overlap.
const HASHES_AHEAD: usize = skiplist::SEARCHES_MAX;

/// Maximum number of log entries between two calls of `Memtable::is_quiet` for which a memtable
/// counts as idle.
const QUIET_ENTRIES: u64 = 50;

/// Number of *hits*, reads that found data here, from which a memtable counts as read. Only then
/// does its flush add the client data to the block cache.
const HITS_UNTIL_READ: u64 = 32;

/// Reads that a memtable has served, up to [`HITS_UNTIL_READ`]. Readers on all cores write here at
/// first, so nothing else may share these cache lines.
#[derive(Default)]
#[repr(align(128))]
struct HitCounter(AtomicU64);

impl HitCounter {
    /// Counts roughly: of two counts at the same moment one may be lost.
    #[inline]
    fn count(&self) {
        let hits = self.0.load(Ordering::Relaxed);
        if hits < HITS_UNTIL_READ {
            self.0.store(hits + 1, Ordering::Relaxed);
        }
    }
}

/// A memtable, active or sealed.
pub(crate) struct Memtable {
    /// The lists of the families that have records: a list takes 1 KB, and a shard without keys has
    /// records of only one family.
    lists: [OnceLock<Arc<SkipList>>; Family::COUNT],
    /// The range tombstones of each family.
    range_tombstones: [RangeTombstones; Family::COUNT],
    /// Deletions of client data.
    deletions: DeletionCounter,
    /// Deletions of any family that came in batches of at least `BULK_DELETIONS_MIN`.
    bulk_deletions: DeletionCounter,
    /// Counts of its tombstones, and of the steps that scans take over them.
    tombstones: Tombstones,
    /// Counts of the table lookups that a replay of its writes would repeat after a crash.
    lookups: ReplayLookups,
    hits: HitCounter,
    /// Reasons why keys cannot be counted without a scan.
    count_blockers: CountBlockers,
    end: Mutex<MemtableEnd>,
    /// The last log entry at the last call of [`Memtable::is_quiet`].
    last_checked_index: AtomicU64,
    /// The share that its table will contribute to the threshold for compacting level 0.
    level0_weight: AtomicU64,
    /// Bytes charged to the node's memtable budget so far.
    charged: Mutex<u64>,
    shared: Arc<Shared>,
}

impl Memtable {
    /// Creates an empty memtable that begins at `end` and expects keys like those of `before`.
    pub(crate) fn new(shared: Arc<Shared>, end: MemtableEnd, before: Option<&Self>) -> Self {
        let list = |family: usize| {
            let before = before.and_then(|before| before.lists[family].get());
            let like = |before: &Arc<SkipList>| {
                OnceLock::from(Arc::new(SkipList::new(shared.chunks().clone(), Some(before))))
            };
            before.filter(|before| !before.is_empty()).map_or_else(OnceLock::new, like)
        };
        Self {
            lists: std::array::from_fn(list),
            range_tombstones: Default::default(),
            deletions: DeletionCounter::default(),
            bulk_deletions: DeletionCounter::default(),
            tombstones: Tombstones::after(before),
            lookups: ReplayLookups::default(),
            hits: HitCounter::default(),
            count_blockers: CountBlockers::default(),
            end: Mutex::new(end),
            last_checked_index: AtomicU64::new(0),
            level0_weight: AtomicU64::new(LEVEL0_FULL_WEIGHT),
            charged: Mutex::new(0),
            shared,
        }
    }

    /// Inserts the whole batch. The caller is the engine's one writer.
    ///
    /// # Panics
    /// If a key of [`Family::Data`] is written twice in one revision.
    pub(crate) fn insert(&self, batch: &Batch, end: MemtableEnd) {
        let mut operations = batch.operations();
        while let Some(first) = operations.first() {
            let family = first.family;
            let ahead = operations.iter().take(HASHES_AHEAD);
            let run = ahead.take_while(|o| o.family == family).count();
            let (now, later) = operations.split_at(run);
            let empty = || Arc::new(SkipList::new(self.shared.chunks().clone(), None));
            let list = self.lists[family.index()].get_or_init(empty);
            let mut hashes = [0; HASHES_AHEAD];
            for (hash, o) in hashes.iter_mut().zip(now) {
                *hash = list_hash(key_hash(family, &o.key));
                list.prefetch(*hash);
            }
            let mut writer = list.writer();
            // The other families are written at a few places, which the list remembers.
            if family.keeps_versions() {
                writer.prefetch_positions(now.iter().map(|o| (&o.key[..], o.seq)));
            }
            for (o, hash) in now.iter().zip(hashes) {
                if family.keeps_versions() && o.existed.is_none() {
                    self.count_blockers.note_unknown_delta();
                }
                let value = o.value.as_ref();
                let is_twice = writer.insert(&o.key, hash, o.seq, o.ordinal, value, o.existed);
                assert!(
                    !(is_twice && family.keeps_versions()),
                    "a data key is written at most once per revision"
                );
            }
            operations = later;
        }
        for (family, tombstone) in batch.range_tombstones() {
            self.range_tombstones[family.index()].insert(tombstone);
        }
        self.tombstones.count(batch);
        self.count_deletions(batch, end.point);
        *self.end.lock() = end;
        self.charge();
    }

    fn count_deletions(&self, batch: &Batch, point: ReadPoint) {
        let single = batch.operations().iter().filter(|o| o.value.is_none());
        let amount = single.clone().count() as u64;
        let amount = amount + DELETIONS_PER_RANGE_TOMBSTONE * batch.range_tombstones().len() as u64;
        if amount >= BULK_DELETIONS_MIN {
            self.bulk_deletions.count(amount, point);
        }
        let of_data = single.filter(|o| o.family.keeps_versions()).count() as u64;
        if of_data > 0 {
            self.deletions.count(of_data, point);
        }
    }

    /// Charges the node's budget with the memory allocated since the last call.
    fn charge(&self) {
        let bytes = self.bytes();
        let mut charged = self.charged.lock();
        assert!(bytes >= *charged, "a memtable only grows");
        self.shared.memtable_grew(bytes - *charged);
        *charged = bytes;
    }

    /// Memory held, bytes.
    pub(crate) fn bytes(&self) -> u64 {
        let range_tombstones = self.range_tombstones.iter().map(|r| r.bytes() as u64).sum::<u64>();
        let lists = self.lists.iter().filter_map(OnceLock::get);
        lists.map(|l| l.bytes() as u64).sum::<u64>() + range_tombstones
    }

    pub(crate) fn is_empty(&self) -> bool {
        let mut lists = self.lists.iter().filter_map(OnceLock::get);
        lists.all(|l| l.is_empty()) && self.range_tombstones.iter().all(RangeTombstones::is_empty)
    }

    /// Whether it holds so many range tombstones that it should be sealed.
    pub(crate) fn is_full_of_range_tombstones(&self) -> bool {
        let is_full = |family: &Family| {
            let latest_only = !family.keeps_versions();
            let max = if latest_only { RANGE_TOMBSTONES_MAX } else { DATA_RANGE_TOMBSTONES_MAX };
            self.range_tombstones[family.index()].len() >= max
        };
        Family::ALL.iter().any(is_full)
    }

    /// Whether it holds so many deletions, none above `watermark`, that it should be sealed to
    /// reclaim the deleted data; `record_bytes` returns the average length of a record.
    pub(crate) fn is_worth_reclaiming(
        &self,
        watermark: u64,
        record_bytes: impl FnOnce() -> u64,
    ) -> bool {
        let amount = self.deletions.reached(watermark);
        amount.max(self.bulk_deletions.reached(watermark)) >= DELETIONS_MIN
            || (amount > 0 && amount.saturating_mul(record_bytes()) >= DELETED_BYTES_MIN)
    }

    /// Returns the newest range tombstone over `key` with at most this sequence number.
    #[inline]
    pub(crate) fn covering(&self, family: Family, key: &[u8], seq_max: u64) -> Option<Stamp> {
        self.range_tombstones[family.index()].covering(key, seq_max)
    }

    /// Returns the range tombstones a flush needs: all of the data, else the newest over every key.
    pub(crate) fn range_tombstones(&self, family: Family) -> Vec<RangeTombstone> {
        let range_tombstones = &self.range_tombstones[family.index()];
        if family.keeps_versions() {
            range_tombstones.logged(0, u64::MAX)
        } else {
            range_tombstones.latest()
        }
    }

    /// Returns the range tombstones that readers at `seq_max` need.
    pub(crate) fn visible_range_tombstones(
        &self,
        family: Family,
        seq_max: u64,
    ) -> Vec<RangeTombstone> {
        self.range_tombstones[family.index()].visible(seq_max)
    }

    /// Returns the range tombstones with these sequence numbers, both included, in insertion order.
    pub(crate) fn range_tombstones_between(
        &self,
        family: Family,
        min: u64,
        max: u64,
    ) -> Vec<RangeTombstone> {
        self.range_tombstones[family.index()].logged(min, max)
    }

    pub(crate) fn lookups(&self) -> &ReplayLookups {
        &self.lookups
    }

    pub(crate) fn end(&self) -> MemtableEnd {
        *self.end.lock()
    }

    /// Returns the newest entry of `key`, whose [`key_hash`] is `hash`, with at most this
    /// sequence number.
    #[inline]
    pub(crate) fn get(
        &self,
        family: Family,
        key: &[u8],
        hash: u64,
        seq_max: u64,
    ) -> Option<Entry<'_>> {
        let found = self.lists[family.index()].get()?.get(key, list_hash(hash), seq_max);
        if found.is_some() && family == Family::Data {
            self.hits.count();
        }
        found
    }

    /// Returns the revision of the last change of a data key up to `seq_max`. It does not count as
    /// a read.
    pub(crate) fn last_change(&self, key: &[u8], seq_max: u64) -> Option<u64> {
        let hash = list_hash(key_hash(Family::Data, key));
        let list = self.lists[Family::Data.index()].get();
        let record = list.and_then(|list| list.get(key, hash, seq_max)).map(|entry| entry.seq);
        record.max(self.covering(Family::Data, key, seq_max).map(|(seq, _)| seq))
    }

    /// Returns the list of `family`, or an empty one if there is none: the read point of the caller
    /// covers no record that is inserted later.
    fn list(&self, family: Family) -> &Arc<SkipList> {
        self.lists[family.index()].get().unwrap_or(self.shared.no_records())
    }

    /// Counts a scan that has found data here.
    pub(crate) fn count_scan(&self) {
        self.hits.count();
    }

    /// Whether reads have found data here, which does not happen during a bulk load, or while the
    /// row cache serves all reads.
    pub(crate) fn is_read(&self) -> bool {
        self.hits.0.load(Ordering::Relaxed) >= HITS_UNTIL_READ
    }

    /// Returns the weight that its table will have in level 0: see `early.rs`.
    pub(crate) fn level0_weight(&self) -> u64 {
        self.level0_weight.load(Ordering::Relaxed)
    }

    pub(crate) fn set_level0_weight(&self, level0_weight: u64) {
        self.level0_weight.store(level0_weight, Ordering::Relaxed);
    }

    /// Whether hardly anything was written since the last call, or the start of the log.
    pub(crate) fn is_quiet(&self) -> bool {
        let last = self.end().point.index.0;
        let before = self.last_checked_index.swap(last, Ordering::Relaxed);
        last.saturating_sub(before) <= QUIET_ENTRIES
    }

    /// Returns the entries of `family` with these sequence numbers, both included, in
    /// insertion order.
    pub(crate) fn logged(&self, family: Family, seq_min: u64, seq_max: u64) -> InsertionCursor {
        self.list(family).logged(seq_min, seq_max)
    }

    pub(crate) fn forward(&self, family: Family, from: Option<(&[u8], u64)>) -> Cursor {
        Cursor::forward(self.list(family).clone(), from)
    }

    pub(crate) fn backward(&self, family: Family, before: Option<(&[u8], u64)>) -> Cursor {
        Cursor::backward(self.list(family).clone(), before)
    }
}

/// The half of a key's hash that filters use least.
fn list_hash(hash: u64) -> u32 {
    (hash >> 16) as u32
}

impl fmt::Debug for Memtable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Memtable").field("bytes", &self.bytes()).finish_non_exhaustive()
    }
}

impl Drop for Memtable {
    fn drop(&mut self) {
        self.shared.memtable_freed(*self.charged.get_mut());
    }
}

impl Entry<'_> {
    /// Returns the record; `None` for a tombstone.
    pub(crate) fn to_record(self) -> Option<Record> {
        let value = self.value.to_bytes()?;
        Some(Record { seq: self.seq, ordinal: self.ordinal, value })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::shared::SharedOptions;

    #[test]
    fn families_without_records_have_no_lists_and_read_as_empty() {
        let shared = Arc::new(Shared::new(SharedOptions::default()).unwrap());
        let following = |before: Option<&Memtable>| {
            Memtable::new(shared.clone(), MemtableEnd::default(), before)
        };
        let lists = |memtable: &Memtable| memtable.lists.iter().filter_map(OnceLock::get).count();
        let memtable = following(None);
        assert_eq!((lists(&memtable), memtable.is_empty()), (0, true));
        let mut batch = Batch::new();
        batch.put(Family::Meta, Bytes::from("applied"), 1, 0, Bytes::from("7"));
        memtable.insert(&batch, MemtableEnd::default());
        assert!(memtable.forward(Family::Meta, None).entry().is_some());
        assert!(memtable.forward(Family::Data, None).entry().is_none());
        assert!(memtable.backward(Family::Data, None).entry().is_none());
        assert_eq!((lists(&memtable), memtable.is_empty()), (1, false));
        let next = following(Some(&memtable));
        assert_eq!((lists(&next), next.is_empty()), (1, true), "it expects such records");
        assert_eq!(lists(&following(Some(&next))), 0);
    }
}

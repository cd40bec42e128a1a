//! Resources that all engines of a node share: the memtable budget, the block and row caches,
//! memory for indexes and filters, open files, I/O rate limits and counters.

use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use holdfast_env::lock::Held;
use holdfast_env::{Clock, File};
use quick_cache::Weighter;
use quick_cache::sync::{Cache, DefaultLifecycle};

use crate::budget::{IoBudget, SplitRewriteBudget};
use crate::cache_admission::CacheAdmission;
use crate::error::{Error, Result};
use crate::memtable::{ChunkPool, SkipList};
use crate::replay::LOOKUPS_UNCHECKED_MAX;
use crate::rows::RowCache;
use crate::table::Partition;

/// Expected size of a cached block, bytes; only sizes the cache's tables.
const BLOCK_BYTES_EXPECTED: u64 = 8 << 10;
/// Bytes that the cache itself needs for an entry.
const ENTRY_BYTES: u64 = 64;
/// Longest value in the block cache, bytes. A longer one would evict a thousand blocks from all
/// over the heap and could not use their memory, so that the cache would take up to twice its size.
const BLOCK_CACHE_VALUE_BYTES_MAX: usize = 4 << 20;
/// The cache of longer values has one in this many bytes of the block cache.
const LARGE_VALUES_DIVISOR: u64 = 8;
/// The block cache is full if less than one in this many bytes is free. Its shards fill unevenly.
const FULL_DIVISOR: u64 = 8;
/// One in this many bytes for filters and indexes is reserved for small tables and level 0.
const INDEX_RESERVE_DIVISOR: u64 = 8;

/// Options of [`Shared`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedOptions {
    /// Size of the block cache, bytes. Values above 4 MiB are cached in another eighth of this.
    pub cache_bytes: u64,
    /// The part of `cache_bytes` that holds the newest records of data keys instead of blocks,
    /// bytes. It helps if keys are read before they are written, and adds a copy to each write.
    pub row_cache_bytes: u64,
    /// Memory for filters and indexes that are kept as long as their tables are open, bytes; the
    /// others go through the block cache. Only those of level 0 may exceed it.
    pub index_bytes: u64,
    /// Maximum number of table files held open.
    pub open_files_max: usize,
    /// Memory all memtables of the node should stay under, bytes.
    pub memtable_budget_bytes: u64,
    /// Bytes per second that flushes may write and compactions may read and write, all engines of
    /// the node together; 0 for no limit. Compactions wait for their bytes. Flushes take theirs at
    /// once, and compactions wait for these, too. The journal (the write-ahead log) is not limited.
    pub write_bytes_per_second: u64,
    /// Bytes per second that may be read, written and freed to drop the other half's keys after
    /// range splits, all engines of the node together; 0 for no limit.
    pub rewrite_bytes_per_second: u64,
    /// Free space that flushes and the journal should have at any time, bytes. A long compaction
    /// leaves it on the disk, or an eighth of what was free if that is less; 0 for none.
    pub reserve_bytes: u64,
}

impl Default for SharedOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 256 << 20,
            row_cache_bytes: 0,
            index_bytes: 256 << 20,
            open_files_max: 1_000,
            memtable_budget_bytes: 512 << 20,
            write_bytes_per_second: 0,
            rewrite_bytes_per_second: 0,
            reserve_bytes: 0,
        }
    }
}

impl SharedOptions {
    /// Checks every option against its bounds.
    ///
    /// # Errors
    /// [`Error::Option`] names the first one that is out of its bounds.
    pub fn validate(&self) -> Result<()> {
        let checks = [
            (self.open_files_max >= 8, "open_files_max", "at least 8"),
            (self.row_cache_bytes <= self.cache_bytes, "row_cache_bytes", "at most cache_bytes"),
            (self.memtable_budget_bytes >= 64 << 10, "memtable_budget_bytes", "at least 64 KiB"),
        ];
        let rates = [
            (self.write_bytes_per_second, "write_bytes_per_second"),
            (self.rewrite_bytes_per_second, "rewrite_bytes_per_second"),
        ];
        let rates =
            rates.map(|(rate, name)| (rate == 0 || rate >= 1 << 20, name, "at least 1 MiB, or 0"));
        for (holds, option, reason) in checks.into_iter().chain(rates) {
            if !holds {
                return Err(Error::Option { option, reason });
            }
        }
        Ok(())
    }
}

/// The priority with which a table may pin its filters and indexes in memory.
#[derive(Clone, Copy, Debug)]
pub(crate) enum IndexPriority {
    /// It leaves free the reserve, the part of the memory for small tables and level 0.
    Ordinary,
    /// It may use the reserve. There can be any number of such tables, so the limit applies.
    Preferred,
    /// It may exceed the limit. Writers stop before there are many such tables.
    Always,
}

impl IndexPriority {
    /// Returns the memory that all tables may hold at this priority, if `limit` is configured.
    fn bytes_max(self, limit: u64) -> u64 {
        match self {
            Self::Ordinary => limit - limit / INDEX_RESERVE_DIVISOR,
            Self::Preferred => limit,
            Self::Always => u64::MAX,
        }
    }
}

/// The origin of a cached block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockKey {
    /// The id that its file got when it was opened.
    pub(crate) cache_id: u64,
    pub(crate) offset: u64,
}

impl Hash for BlockKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.cache_id.rotate_left(40) ^ self.offset);
    }
}

/// Hashes the few numbers that identify blocks and files. The result is the same in every run, so
/// that a simulated node evicts the same blocks for the same seed.
#[derive(Default)]
pub(crate) struct NumberHasher(u64);

impl Hasher for NumberHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        const ODD: u128 = 0x9e37_79b9_7f4a_7c15;
        let product = u128::from(self.0 ^ number ^ 0xa076_1d64_78bd_642f) * ODD;
        self.0 = (product >> 64) as u64 ^ product as u64;
    }
}

/// An entry of the block cache.
#[derive(Clone)]
enum Cached {
    /// The content of a data block, or a blob.
    Content(Arc<[u8]>),
    /// The index and Bloom filter of some data blocks.
    Partition(Arc<Partition>),
}

impl Cached {
    fn content(self) -> Option<Arc<[u8]>> {
        match self {
            Self::Content(content) => Some(content),
            Self::Partition(_) => None,
        }
    }
}

#[derive(Clone)]
struct ByteWeighter;

impl Weighter<BlockKey, Cached> for ByteWeighter {
    fn weight(&self, _: &BlockKey, cached: &Cached) -> u64 {
        match cached {
            Cached::Content(content) => content.len() as u64 + ENTRY_BYTES,
            Cached::Partition(partition) => {
                let (filter, index) = partition.bytes();
                (filter + index) as u64
            }
        }
    }
}

type BuildNumberHasher = BuildHasherDefault<NumberHasher>;
// The caches have locks of their own, so code that uses one counts as holding a lock.
type BlockCache = Cache<BlockKey, Cached, ByteWeighter, BuildNumberHasher>;
type FileCache = Cache<u64, Arc<dyn File>, quick_cache::UnitWeighter, BuildNumberHasher>;

/// The shared resources: one per node, handed to every engine.
pub struct Shared {
    options: SharedOptions,
    memtable_bytes: Arc<AtomicU64>,
    chunks: Arc<ChunkPool>,
    /// A list without records, for readers of memtables that have none of some family.
    no_records: Arc<SkipList>,
    budget: Option<IoBudget>,
    pub(crate) split_rewrites: SplitRewriteBudget,
    blocks: BlockCache,
    admission: CacheAdmission,
    /// Values that are too long for the block cache. Without it, each item of a batch and each
    /// watch that needs one would read it again.
    large_values: BlockCache,
    row_cache: RowCache,
    files: FileCache,
    /// Memory of filters and indexes that are kept.
    index_bytes: AtomicU64,
    /// Bytes that the compactions in progress read.
    compacting_bytes: AtomicU64,
    next_id: AtomicU64,
    /// Hits are not counted: one counter for all cores would cost more than a hit.
    blocks_read: AtomicU64,
    /// Lookups in tables for writes, since the cost of a replay was last checked.
    pub(crate) unchecked_lookups: AtomicU64,
    allows_summaries: AtomicBool,
    is_disk_low: AtomicBool,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shared").field("options", &self.options).finish_non_exhaustive()
    }
}

/// Counters of [`Shared`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SharedStats {
    /// Memory all memtables hold, bytes.
    pub memtable_bytes: u64,
    /// Memory pooled for the next memtables, bytes: at most what the current ones leave of their
    /// budget, and only what was needed recently; see [`Shared::trim_memory_pool`].
    pub pooled_bytes: u64,
    /// Memory the block cache and the row cache hold, bytes.
    pub cache_bytes: u64,
    /// Memory of filters and indexes that are kept outside the cache, bytes.
    pub index_bytes: u64,
    /// Blocks read from the disk because they were not in the cache.
    pub blocks_read: u64,
    /// Table files held open.
    pub open_files: u64,
}

/// Creates the cache of large values. It has one shard, since a value has to fit into a shard.
fn large_values(bytes: u64) -> BlockCache {
    let values = usize::try_from(bytes).unwrap_or(usize::MAX) / BLOCK_CACHE_VALUE_BYTES_MAX;
    let mut options = quick_cache::OptionsBuilder::new();
    options.shards(1).estimated_items_capacity(values.max(1)).weight_capacity(bytes);
    let options = options.build().expect("both capacities are set");
    Cache::with_options(
        options,
        ByteWeighter,
        BuildNumberHasher::default(),
        DefaultLifecycle::default(),
    )
}

impl Shared {
    /// Creates the shared resources. Without a clock, flushes and compactions are not limited.
    ///
    /// # Errors
    /// [`Error::Option`] if an option is out of its bounds.
    pub fn new(options: SharedOptions) -> Result<Self> {
        options.validate()?;
        let block_bytes = options.cache_bytes - options.row_cache_bytes;
        let blocks_expected =
            usize::try_from(block_bytes / BLOCK_BYTES_EXPECTED).unwrap_or(usize::MAX);
        let blocks = Cache::with(
            blocks_expected,
            block_bytes,
            ByteWeighter,
            BuildNumberHasher::default(),
            DefaultLifecycle::default(),
        );
        let large_values = large_values(options.cache_bytes / LARGE_VALUES_DIVISOR);
        let files = Cache::with(
            options.open_files_max,
            options.open_files_max as u64,
            quick_cache::UnitWeighter,
            BuildNumberHasher::default(),
            DefaultLifecycle::default(),
        );
        let memtable_bytes = Arc::new(AtomicU64::new(0));
        let chunks =
            Arc::new(ChunkPool::new(options.memtable_budget_bytes, memtable_bytes.clone()));
        Ok(Self {
            row_cache: RowCache::new(options.row_cache_bytes),
            options,
            memtable_bytes,
            no_records: Arc::new(SkipList::new(chunks.clone(), None)),
            chunks,
            budget: None,
            split_rewrites: SplitRewriteBudget::default(),
            blocks,
            admission: CacheAdmission::new(blocks_expected),
            large_values,
            files,
            index_bytes: AtomicU64::new(0),
            compacting_bytes: AtomicU64::new(0),
            next_id: AtomicU64::new(0),
            blocks_read: AtomicU64::new(0),
            unchecked_lookups: AtomicU64::new(0),
            allows_summaries: AtomicBool::new(false),
            is_disk_low: AtomicBool::new(false),
        })
    }

    /// Creates the shared resources with the rate limits of `options`.
    ///
    /// # Errors
    /// As [`Shared::new`].
    pub fn with_clock(options: SharedOptions, clock: Arc<dyn Clock>) -> Result<Self> {
        let mut shared = Self::new(options)?;
        let budget = |rate: u64| (rate > 0).then(|| IoBudget::new(rate, clock.clone()));
        shared.budget = budget(shared.options.write_bytes_per_second);
        shared.split_rewrites =
            SplitRewriteBudget::new(budget(shared.options.rewrite_bytes_per_second));
        Ok(shared)
    }

    /// Ends the limit [`SharedOptions::rewrite_bytes_per_second`], so that running jobs end soon.
    pub fn lift_rewrite_limit(&self) {
        self.split_rewrites.lift();
    }

    /// Lets all engines write version 3 of tables from now on, with the sums and outlines that make
    /// [`Engine::count`](crate::Engine::count) and [`Engine::list`](crate::Engine::list) cheap.
    /// They also rewrite their older tables, when they have nothing else to compact.
    ///
    /// Call it only once every binary that may open these files, or receive them as a snapshot,
    /// reads that version.
    pub fn allow_summaries(&self) {
        self.allows_summaries.store(true, Ordering::Relaxed);
    }

    /// Whether [`Shared::allow_summaries`] was called.
    pub fn allows_summaries(&self) -> bool {
        self.allows_summaries.load(Ordering::Relaxed)
    }

    /// Sets whether disk space is low. All engines then free dead data sooner and rewrite more for
    /// it, and do not repeat a compaction that has run out of space until it fits.
    pub fn set_disk_low(&self, is_low: bool) {
        self.is_disk_low.store(is_low, Ordering::Relaxed);
    }

    pub(crate) fn is_disk_low(&self) -> bool {
        self.is_disk_low.load(Ordering::Relaxed)
    }

    /// Takes `bytes` from the I/O budget. A job that `can_wait` waits for them, unless
    /// `is_invalidated` reports that it was canceled meanwhile.
    pub(crate) fn take_io(&self, bytes: u64, can_wait: bool, is_invalidated: &dyn Fn() -> bool) {
        match &self.budget {
            Some(budget) if can_wait => budget.wait_for(bytes, is_invalidated),
            Some(budget) => budget.charge(bytes),
            None => {}
        }
    }

    /// Returns the current counters.
    pub fn stats(&self) -> SharedStats {
        SharedStats {
            memtable_bytes: self.memtable_bytes(),
            pooled_bytes: self.chunks.bytes(),
            cache_bytes: self.blocks.weight() + self.row_cache.bytes(),
            index_bytes: self.index_bytes.load(Ordering::Relaxed),
            blocks_read: self.blocks_read.load(Ordering::Relaxed),
            open_files: self.files.len() as u64,
        }
    }

    /// Frees the pooled memory that no memtable has needed since the last call. Call it every few
    /// seconds, on a thread that may take a millisecond: under constant writing the memory is then
    /// reused, and after a burst it is released.
    pub fn trim_memory_pool(&self) {
        self.chunks.trim_memory_pool();
    }

    pub(crate) fn chunks(&self) -> &Arc<ChunkPool> {
        &self.chunks
    }

    pub(crate) fn row_cache(&self) -> &RowCache {
        &self.row_cache
    }

    pub(crate) fn no_records(&self) -> &Arc<SkipList> {
        &self.no_records
    }

    /// Returns a cache id that no file of this process has had before.
    pub(crate) fn next_cache_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn cached_content(&self, key: &BlockKey) -> Option<Arc<[u8]>> {
        let _held = Held::new();
        self.blocks.get(key)?.content()
    }

    pub(crate) fn cache_content(&self, key: BlockKey, content: Arc<[u8]>) {
        self.blocks_read.fetch_add(1, Ordering::Relaxed);
        let _held = Held::new();
        self.blocks.insert(key, Cached::Content(content));
    }

    /// Whether to cache a block that a point lookup has read. If not, this counts the read.
    pub(crate) fn admits(&self, key: BlockKey) -> bool {
        let is_full = || {
            let (_held, capacity) = (Held::new(), self.blocks.capacity());
            self.blocks.weight() + BLOCK_BYTES_EXPECTED > capacity - capacity / FULL_DIVISOR
        };
        let admits = self.admission.admits(BuildNumberHasher::default().hash_one(key), is_full);
        if !admits {
            self.blocks_read.fetch_add(1, Ordering::Relaxed);
        }
        admits
    }

    /// Returns a cached block without counting as a use of it.
    pub(crate) fn peek_content(&self, key: &BlockKey) -> Option<Arc<[u8]>> {
        let _held = Held::new();
        self.blocks.peek(key)?.content()
    }

    /// Returns a cached value of a blob file, which is `bytes` long.
    pub(crate) fn cached_blob(&self, key: &BlockKey, bytes: usize) -> Option<Arc<[u8]>> {
        let _held = Held::new();
        self.cache_of_blob(bytes).get(key)?.content()
    }

    /// Does the same without counting as a use of it.
    pub(crate) fn peek_blob(&self, key: &BlockKey, bytes: usize) -> Option<Arc<[u8]>> {
        let _held = Held::new();
        self.cache_of_blob(bytes).peek(key)?.content()
    }

    pub(crate) fn cache_blob(&self, key: BlockKey, value: Arc<[u8]>) {
        self.blocks_read.fetch_add(1, Ordering::Relaxed);
        let _held = Held::new();
        self.cache_of_blob(value.len()).insert(key, Cached::Content(value));
    }

    fn cache_of_blob(&self, bytes: usize) -> &BlockCache {
        if bytes <= BLOCK_CACHE_VALUE_BYTES_MAX { &self.blocks } else { &self.large_values }
    }

    /// Caches the content of a block that was just written.
    pub(crate) fn cache_written(&self, key: BlockKey, content: &[u8]) {
        let _held = Held::new();
        self.blocks.insert(key, Cached::Content(content.into()));
    }

    /// Whether the cache takes a block without evicting another one.
    pub(crate) fn has_cache_capacity(&self) -> bool {
        self.blocks.weight() + BLOCK_BYTES_EXPECTED <= self.blocks.capacity()
    }

    pub(crate) fn cached_partition(&self, key: &BlockKey) -> Option<Arc<Partition>> {
        let _held = Held::new();
        match self.blocks.get(key)? {
            Cached::Partition(partition) => Some(partition),
            Cached::Content(_) => None,
        }
    }

    pub(crate) fn cache_partition(&self, key: BlockKey, partition: Arc<Partition>) {
        self.blocks_read.fetch_add(1, Ordering::Relaxed);
        let _held = Held::new();
        self.blocks.insert(key, Cached::Partition(partition));
    }

    /// Removes a partition from the cache and returns it.
    pub(crate) fn take_partition(&self, key: &BlockKey) -> Option<Arc<Partition>> {
        let _held = Held::new();
        match self.blocks.remove(key)?.1 {
            Cached::Partition(partition) => Some(partition),
            Cached::Content(_) => None,
        }
    }

    /// Evicts a block that no reader will request again.
    pub(crate) fn uncache(&self, key: &BlockKey) {
        let _held = Held::new();
        self.blocks.remove(key);
    }

    /// Whether `bytes` more of filters and indexes may be kept.
    pub(crate) fn has_index_capacity(&self, bytes: u64, priority: IndexPriority) -> bool {
        let kept = self.index_bytes.load(Ordering::Relaxed);
        kept.saturating_add(bytes) <= priority.bytes_max(self.options.index_bytes)
    }

    /// Charges `bytes` of filters and indexes that are to be kept. Returns false and charges
    /// nothing if they exceed the limit.
    pub(crate) fn pin_index(&self, bytes: u64, priority: IndexPriority) -> bool {
        let before = self.index_bytes.fetch_add(bytes, Ordering::Relaxed);
        let fits = before.saturating_add(bytes) <= priority.bytes_max(self.options.index_bytes);
        if !fits {
            self.release_index(bytes);
        }
        fits
    }

    pub(crate) fn release_index(&self, bytes: u64) {
        self.index_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(crate) fn open_file(&self, cache_id: u64) -> Option<Arc<dyn File>> {
        let _held = Held::new();
        self.files.get(&cache_id)
    }

    pub(crate) fn keep_open(&self, cache_id: u64, file: Arc<dyn File>) {
        let _held = Held::new();
        self.files.insert(cache_id, file);
    }

    /// Closes all files that are open and not being read.
    pub(crate) fn close_files(&self) {
        let _held = Held::new();
        self.files.clear();
    }

    /// Closes the file of a table that is gone; its blocks stay cached until they are evicted
    /// or removed.
    pub(crate) fn forget(&self, cache_id: u64) {
        let _held = Held::new();
        self.files.remove(&cache_id);
    }

    /// Returns the free space that long compactions leave on a disk with much of it, bytes.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.options.reserve_bytes
    }

    /// Returns how many bytes the compactions in progress read: they may write as many before they
    /// free any.
    pub(crate) fn compacting_bytes(&self) -> u64 {
        self.compacting_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn compaction_begins(&self, bytes: u64) {
        self.compacting_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn compaction_ends(&self, bytes: u64) {
        self.compacting_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Returns the memory all memtables hold, bytes; a sealed one counts until it is flushed
    /// and unread.
    pub fn memtable_bytes(&self) -> u64 {
        self.memtable_bytes.load(Ordering::Relaxed)
    }

    /// Returns the memory all memtables should stay under, bytes.
    pub fn memtable_budget_bytes(&self) -> u64 {
        self.options.memtable_budget_bytes
    }

    /// Whether some memtable should be sealed, unless enough sealed ones already wait for
    /// their flush.
    pub fn is_over_memtable_budget(&self) -> bool {
        self.memtable_bytes() > self.options.memtable_budget_bytes
    }

    /// Whether [`Engine::limit_replay`](crate::Engine::limit_replay) should be called.
    pub fn is_replay_check_due(&self) -> bool {
        self.unchecked_lookups.load(Ordering::Relaxed) >= LOOKUPS_UNCHECKED_MAX
    }

    pub(crate) fn block_cache_bytes(&self) -> u64 {
        self.options.cache_bytes - self.options.row_cache_bytes
    }

    pub(crate) fn memtable_grew(&self, bytes: u64) {
        self.memtable_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn memtable_freed(&self, bytes: u64) {
        let charged = self.memtable_bytes.fetch_sub(bytes, Ordering::Relaxed);
        assert!(charged >= bytes, "a memtable releases only the memory that it was charged");
    }
}

//! An open table file, and point lookups in it.
//!
//! A lookup searches the top-level index for a *partition* (the index and Bloom filter of some
//! blocks), checks the filter, and reads one data block. The top-level index and the properties
//! stay in memory. Partitions are pinned in memory or cached, and blocks are cached. Each *family*
//! (column family) has its own section of blocks and partitions.
//!
//! A table is an SSTable of the LSM tree. Its *properties* are its statistics, and *blob files*
//! hold its large values.

use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use holdfast_env::File;

use crate::blob::{BlobFile, BlobRef};
use crate::deletion_queue::Obsolete;
use crate::early::LEVEL0_FULL_WEIGHT;
use crate::error::{Error, Result};
use crate::file_writer::Throttle;
use crate::limits::BLOCK_BYTES_MAX;
use crate::shared::{BlockKey, IndexPriority, Shared};
use crate::table::block::Block;
use crate::table::block_lookup::{BlockLookup, BlockQuery};
use crate::table::cached_blocks::CachedBlocks;
use crate::table::file::{FileContext, TableFile};
use crate::table::filter::{Filter, key_hash};
use crate::table::format::{BlockHandle, LazyContent, load_block};
use crate::table::gaps::Gaps;
use crate::table::partition::{Partition, PartitionRef, PinnedPartition};
use crate::table::parts::{
    Section, Sections, TableMetadata, load_partition, missing_is_corrupt, with_scratch,
};
use crate::table::properties::{FamilyKey, FamilyProperties, Properties};
use crate::table::tombstones::TableTombstones;
use crate::table::top_index::TopIndex;
use crate::table::writer::FileDescriptor;
use crate::tombstone::{FragmentedTombstones, RangeTombstone};
use crate::types::{Family, Placeholder, Record};

/// Longest block that a thread which must not wait reads from the page cache, bytes.
const PAGE_CACHE_READ_BYTES_MAX: u32 = 16 << 10;

/// Whether a read may wait for the disk.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadMode {
    /// It may.
    FromDisk,
    /// It may, and the cache admits its blocks at once, because its neighbours are read next.
    InOrder,
    /// It may, but not for large values, which are in blob files: it gets a placeholder for each.
    SkipBlobs(Placeholder),
    /// It may not, but it reads short data blocks that are in the page cache.
    PageCache,
    /// It may not: only what is cached can be read.
    CacheOnly,
}

impl ReadMode {
    pub(crate) fn may_wait(self) -> bool {
        !matches!(self, Self::PageCache | Self::CacheOnly)
    }
}

/// The time at which a table below level 0 reads its index and filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndexLoading {
    /// During `Table::open`, if the node has memory for them.
    Eager,
    /// At their first use, so that opening takes no longer for a table with many keys.
    Lazy,
}

/// The result of looking up a key in a table.
pub(crate) enum Lookup {
    /// The newest record that matches; `None` inside is a tombstone.
    Found(Option<Record>),
    /// The table has no record: search further down.
    Absent,
    /// Something is not cached and the disk must not be waited for. Identifies it if it is a data
    /// block.
    NeedsIo(Option<UncachedBlock>),
}

/// A data block that is not in memory.
pub(crate) struct UncachedBlock {
    pub(crate) table: Arc<Table>,
    pub(crate) handle: BlockHandle,
}

/// A function that returns the blob file with a number, for a table that refers to it.
pub(crate) type BlobFileLookup<'a> = &'a dyn Fn(u64) -> Option<Arc<BlobFile>>;

/// An open table file.
pub(crate) struct Table {
    descriptor: FileDescriptor,
    file: Arc<TableFile>,
    context: FileContext,
    /// The id under which its blocks and the open file are cached.
    cache_id: u64,
    top_index: TopIndex,
    /// The pinned partitions, one slot for each; the others go through the cache.
    pinned: Box<[OnceLock<PinnedPartition>]>,
    /// Bytes of the pinned partitions, which are charged to the node's memory budget.
    pinned_bytes: AtomicU64,
    /// The priority for pinning partitions that are loaded after the table was opened.
    priority: IndexPriority,
    sections: Sections,
    properties: Properties,
    tombstones: TableTombstones,
    /// The blob files its records refer to, by their numbers.
    blobs: Vec<Arc<BlobFile>>,
    smallest: FamilyKey,
    largest: FamilyKey,
    /// Runs of deleted keys that scans can skip, once a background job has searched for them.
    gaps: OnceLock<Gaps>,
    counts: ReadStats,
    /// The share that it contributes to the threshold for compacting level 0.
    level0_weight: AtomicU64,
}

/// The position in a table's index at which the lookup of a key continues.
#[derive(Clone, Copy)]
pub(crate) struct KeyPosition<'a> {
    table: &'a Arc<Table>,
    /// The section of its family, and the first partition that may hold it.
    partition_start: Option<(&'a Section, usize)>,
}

impl KeyPosition<'_> {
    pub(crate) fn table(&self) -> &Arc<Table> {
        self.table
    }

    /// Returns the newest record of the key with a sequence number of at most `seq_max`; `key` and
    /// `hash` must be those that the position was found with.
    #[inline]
    pub(crate) fn get(
        &self,
        key: &[u8],
        hash: u64,
        seq_max: u64,
        mode: ReadMode,
    ) -> Result<Lookup> {
        match self.partition_start {
            Some(partition_start) => self.table.get(partition_start, key, hash, seq_max, mode),
            None => Ok(Lookup::Absent),
        }
    }
}

/// Times the filter was checked, and times it saved reading a block. Readers on all cores write
/// here, so nothing else may share these cache lines.
#[derive(Default)]
#[repr(align(128))]
struct ReadStats {
    checks: AtomicU64,
    useful: AtomicU64,
    /// Whether a reader has needed a block of client data since the table was opened.
    is_read: AtomicBool,
    /// Whether it should leave level 0 even at a high cost, because it was scanned or space is
    /// short.
    is_urgent: AtomicBool,
}

impl fmt::Debug for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Table").field("path", &self.path()).finish_non_exhaustive()
    }
}

impl Table {
    /// Opens a file as a table of `level`, and checks the parts that it reads.
    ///
    /// Every read searches the tables of level 0, and they are few, so their partitions are always
    /// pinned; those of other tables if the node has memory for them.
    pub(crate) fn open(
        file: Arc<TableFile>,
        descriptor: FileDescriptor,
        level: usize,
        blobs: BlobFileLookup<'_>,
        indexes: IndexLoading,
    ) -> Result<Self> {
        let context = file.context().clone();
        let path = file.path();
        let handle = file.get()?;
        let metadata = TableMetadata::load(handle.as_ref(), path, &descriptor)?;
        let priority = match level {
            0 => IndexPriority::Always,
            _ if partition_bytes(&metadata.top_index) <= context.resident_index_bytes => {
                IndexPriority::Preferred
            }
            _ => IndexPriority::Ordinary,
        };
        let (pinned, pinned_bytes) = match indexes {
            IndexLoading::Lazy if level > 0 => none_pinned(&metadata),
            _ => pin_partitions(&context.shared, &metadata, handle.as_ref(), path, priority)?,
        };
        let sections = metadata.sections().ok_or_else(|| {
            let offset = metadata.footer.properties.offset;
            Error::corrupt(path, offset, "blocks of families do not add up")
        })?;
        let edge = |f: Option<&FamilyProperties>, max: bool| {
            f.map(|f| FamilyKey {
                family: f.family,
                key: if max { f.key_max.clone() } else { f.key_min.clone() },
            })
        };
        let families = &metadata.properties.families;
        let hidden = metadata.tombstones.bounds();
        let smallest = edge(families.first(), false).into_iter().chain(hidden.clone().map(|b| b.0));
        let largest = edge(families.last(), true).into_iter().chain(hidden.map(|b| b.1));
        let (Some(smallest), Some(largest)) = (smallest.min(), largest.max()) else {
            return Err(Error::corrupt(path, 0, "table is empty"));
        };
        let blobs: Option<Vec<_>> =
            metadata.properties.blobs.iter().map(|used| blobs(used.file)).collect();
        let blobs = blobs.ok_or_else(|| {
            let offset = metadata.footer.properties.offset;
            Error::corrupt(path, offset, "blob file is not in the manifest")
        })?;
        Ok(Self {
            blobs,
            descriptor,
            cache_id: file.cache_id(),
            file,
            context,
            top_index: metadata.top_index,
            pinned,
            pinned_bytes,
            priority,
            sections,
            properties: metadata.properties,
            tombstones: metadata.tombstones,
            smallest,
            largest,
            gaps: OnceLock::new(),
            counts: ReadStats::default(),
            level0_weight: AtomicU64::new(LEVEL0_FULL_WEIGHT),
        })
    }

    /// Opens the same file again as a table of `level`; its cached blocks stay in use.
    pub(crate) fn at_level(&self, level: usize) -> Result<Self> {
        let blobs = |number| self.blobs.iter().find(|b| b.number() == number).cloned();
        let table =
            Self::open(self.file.clone(), self.descriptor, level, &blobs, IndexLoading::Eager)?;
        table.counts.is_read.store(self.is_read(), Ordering::Relaxed);
        Ok(table)
    }

    /// Reads the parts of the file that every opening reads, and discards them.
    pub(crate) fn read_metadata(&self) -> Result<()> {
        TableMetadata::load(self.file()?.as_ref(), self.path(), &self.descriptor).map(drop)
    }

    pub(crate) fn descriptor(&self) -> &FileDescriptor {
        &self.descriptor
    }

    pub(crate) fn number(&self) -> u64 {
        self.descriptor.number
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.descriptor.bytes
    }

    pub(crate) fn path(&self) -> &Path {
        self.file.path()
    }

    pub(crate) fn properties(&self) -> &Properties {
        &self.properties
    }

    /// The range tombstones of `family`.
    #[inline]
    pub(crate) fn tombstones(&self, family: Family) -> Option<&FragmentedTombstones> {
        self.tombstones.family(family)
    }

    /// Returns its gaps (runs of deleted keys); `None` if it has not been searched for them.
    pub(crate) fn gaps(&self) -> Option<&Gaps> {
        self.gaps.get()
    }

    pub(crate) fn set_gaps(&self, gaps: Gaps) {
        assert!(self.gaps.set(gaps).is_ok(), "a table is searched for gaps at most once");
    }

    /// The smallest key it holds or hides.
    pub(crate) fn smallest(&self) -> &FamilyKey {
        &self.smallest
    }

    /// The largest key it holds or may hide.
    pub(crate) fn largest(&self) -> &FamilyKey {
        &self.largest
    }

    /// The blob files its records refer to.
    pub(crate) fn blobs(&self) -> &[Arc<BlobFile>] {
        &self.blobs
    }

    /// Returns the value a record refers to, or its placeholder; `None` if it is not cached and
    /// `mode` forbids disk reads.
    pub(crate) fn blob(&self, reference: BlobRef, mode: ReadMode) -> Result<Option<Bytes>> {
        match mode {
            ReadMode::SkipBlobs(blob_placeholder) => {
                Ok(Some(blob_placeholder(reference.expires_at, reference.raw as usize)))
            }
            _ => self.blob_file(reference)?.read(reference, mode),
        }
    }

    /// Returns the value a record refers to, without filling the cache: for a stream that reads it
    /// only once, at the `throttle` of the job if one reads.
    pub(crate) fn blob_once(
        &self,
        reference: BlobRef,
        throttle: Option<&Throttle>,
    ) -> Result<Bytes> {
        self.blob_file(reference)?.read_once(reference, throttle)
    }

    fn blob_file(&self, reference: BlobRef) -> Result<&BlobFile> {
        let at = self.blobs.binary_search_by_key(&reference.file, |b| b.number());
        let file = at.ok().and_then(|at| self.blobs.get(at));
        let file = file.ok_or_else(|| Error::corrupt(self.path(), 0, "no such blob file"))?;
        Ok(file)
    }

    pub(crate) fn top_index(&self) -> &TopIndex {
        &self.top_index
    }

    /// Memory held by filter and index outside the cache, bytes.
    pub(crate) fn resident_bytes(&self) -> (u64, u64) {
        let mut filter = 0;
        let mut index = self.top_index.bytes() + self.tombstones.bytes();
        for pinned in self.pinned.iter().filter_map(OnceLock::get) {
            let bytes = pinned.partition().bytes();
            (filter, index) = (filter + bytes.0, index + bytes.1);
        }
        (filter as u64, index as u64)
    }

    /// Length of its partitions, bytes.
    pub(crate) fn partition_bytes(&self) -> u64 {
        partition_bytes(&self.top_index)
    }

    /// Returns the end of each partition, and the bytes of the data it describes.
    pub(crate) fn partition_ends(&self) -> Vec<(FamilyKey, u64)> {
        let mut ends = Vec::with_capacity(self.top_index.len());
        for section in self.sections.families.iter().flatten() {
            for (number, partition_number) in section.partitions.clone().enumerate() {
                let key = Bytes::from(section.fence.key(number));
                let (_, data) = self.top_index.blocks(partition_number);
                let end = FamilyKey { family: section.properties.family, key };
                ends.push((end, data.end - data.start));
            }
        }
        ends
    }

    /// Returns how often the filter was checked, and how often it saved reading a block.
    pub(crate) fn filter_counts(&self) -> (u64, u64) {
        let load = |c: &AtomicU64| c.load(Ordering::Relaxed);
        (load(&self.counts.checks), load(&self.counts.useful))
    }

    /// Returns its weight in level 0: see `early.rs`. It is not stored, so a table that is opened
    /// has its full weight.
    pub(crate) fn level0_weight(&self) -> u64 {
        self.level0_weight.load(Ordering::Relaxed)
    }

    pub(crate) fn set_level0_weight(&self, level0_weight: u64) {
        self.level0_weight.store(level0_weight, Ordering::Relaxed);
    }

    /// Whether a reader has needed a block of the data since the table was written or opened.
    pub(crate) fn is_read(&self) -> bool {
        self.counts.is_read.load(Ordering::Relaxed)
    }

    /// Records that a reader needs a block of `family`.
    #[inline]
    pub(crate) fn count_read(&self, family: Family) {
        if family == Family::Data && !self.is_read() {
            self.counts.is_read.store(true, Ordering::Relaxed);
        }
    }

    /// Records that a scan needs a block of `family`.
    #[inline]
    pub(crate) fn count_scan(&self, family: Family) {
        self.count_read(family);
        if family == Family::Data && !self.is_urgent() {
            self.set_urgent();
        }
    }

    /// Whether it should leave level 0 even at a high cost, because its data was scanned or space
    /// is wanted.
    pub(crate) fn is_urgent(&self) -> bool {
        self.counts.is_urgent.load(Ordering::Relaxed)
    }

    pub(crate) fn set_urgent(&self) {
        self.counts.is_urgent.store(true, Ordering::Relaxed);
    }

    /// Returns the blocks of `family`; empty if it has none.
    pub(crate) fn blocks(&self, family: Family) -> Range<usize> {
        self.section(family).map_or(0..0, |s| s.blocks.clone())
    }

    /// Returns the first block of `family` that may hold `key` or a greater key.
    pub(crate) fn seek(&self, family: Family, key: &[u8]) -> Result<usize> {
        self.section(family).map_or(Ok(0), |section| self.seek_in(section, key))
    }

    /// Whether its indexes store counts of keys (`sum.rs`).
    pub(crate) fn has_sums(&self) -> bool {
        self.top_index.has_sums()
    }

    pub(super) fn outline(&self) -> Option<&Section> {
        self.sections.outline.as_deref()
    }

    /// Like [`Table::seek`], for any section.
    pub(super) fn seek_in(&self, section: &Section, key: &[u8]) -> Result<usize> {
        let partition_number = section.partitions.start + section.fence.seek(key);
        if partition_number >= section.partitions.end {
            return Ok(section.blocks.end);
        }
        Ok(self
            .partition(partition_number, ReadMode::FromDisk)?
            .map_or(section.blocks.end, |p| p.seek(key)))
    }

    /// Returns the statistics of `family`; `None` if the table has no records of it.
    pub(crate) fn family(&self, family: Family) -> Option<&FamilyProperties> {
        self.section(family).map(|s| &s.properties)
    }

    /// Whether `key` is within the bounds of `family`.
    pub(crate) fn may_hold(&self, family: Family, key: &[u8]) -> bool {
        self.family(family).is_some_and(|f| f.key_min.as_ref() <= key && key <= f.key_max.as_ref())
    }

    /// Whether bounds and filter allow that the table has a data key. Waits for the disk.
    pub(super) fn passes_filter(self: &Arc<Self>, key: &[u8]) -> Result<bool> {
        let hash = key_hash(Family::Data, key);
        let Some((section, partition_number)) =
            self.locate_key(Family::Data, key, hash).partition_start
        else {
            return Ok(false);
        };
        if !self.may_hold(Family::Data, key) || partition_number >= section.partitions.end {
            return Ok(false);
        }
        Ok(self
            .partition(partition_number, ReadMode::FromDisk)?
            .is_some_and(|p| p.filter().may_contain(hash)))
    }

    /// Whether the table may have a record or a range tombstone for `key`.
    #[inline]
    pub(crate) fn may_have_record_or_tombstone(&self, family: Family, key: &[u8]) -> bool {
        self.may_hold(family, key) || self.tombstones.family(family).is_some()
    }

    /// Returns the largest key of `family` that has a record here or may be hidden.
    pub(crate) fn largest_of(&self, family: Family) -> Option<Bytes> {
        let hidden = self.tombstones.family(family).and_then(|t| t.fragments().last());
        let hidden = hidden.map(RangeTombstone::largest);
        self.family(family).map(|f| f.key_max.clone()).max(hidden)
    }

    fn section(&self, family: Family) -> Option<&Section> {
        self.sections.families.get(family.index())?.as_ref()
    }

    /// Marks the file to be deleted when the last version that names it is gone.
    pub(crate) fn mark_obsolete(&self) {
        self.file.mark_obsolete();
    }

    /// Finds the partition of `key` and prefetches its filter. A read that searches several tables
    /// does this for all of them first, so that the cache misses overlap.
    #[inline]
    pub(crate) fn locate_key(
        self: &Arc<Self>,
        family: Family,
        key: &[u8],
        hash: u64,
    ) -> KeyPosition<'_> {
        let partition_start = self.section(family).map(|section| {
            let first = section.partitions.start + section.fence.seek(key);
            if let Some(pinned) = self.pinned_at(first) {
                pinned.filter().prefetch(hash);
            }
            (section, first)
        });
        KeyPosition { table: self, partition_start }
    }

    /// Returns the newest record of `key` with a sequence number of at most `seq_max`, searching
    /// the `section` from its partition `first` on.
    fn get(
        self: &Arc<Self>,
        (section, first): (&Section, usize),
        key: &[u8],
        hash: u64,
        seq_max: u64,
        mode: ReadMode,
    ) -> Result<Lookup> {
        if seq_max < section.properties.seq_min {
            return Ok(Lookup::Absent);
        }
        let candidates = first..section.partitions.end;
        let pinned = if candidates.is_empty() { None } else { self.pinned_at(first) };
        if pinned.is_some_and(|pinned| self.rules_out(pinned.filter(), hash)) {
            return Ok(Lookup::Absent);
        }
        // Versions of one key may span several partitions; every other search ends in its first.
        for partition_number in candidates {
            let Some(partition) = self.partition(partition_number, mode)? else {
                return Ok(Lookup::NeedsIo(None));
            };
            if partition_number == first
                && pinned.is_none()
                && self.rules_out(partition.filter(), hash)
            {
                return Ok(Lookup::Absent);
            }
            let family = section.properties.family;
            self.count_read(family);
            // In other families, apply reads the neighbours of the records that were prefetched.
            let is_selective = family == Family::Data && !matches!(mode, ReadMode::InOrder);
            match self.search(&partition, BlockQuery { key, seq_max, mode, is_selective })? {
                PartitionSearch::Decided(lookup) => return Ok(lookup),
                PartitionSearch::Continues => {}
            }
        }
        Ok(Lookup::Absent)
    }

    /// Whether a filter rules out every key with this hash.
    #[inline]
    fn rules_out(&self, filter: &Filter, hash: u64) -> bool {
        count_one(&self.counts.checks);
        let rules_out = !filter.may_contain(hash);
        if rules_out {
            count_one(&self.counts.useful);
        }
        rules_out
    }

    /// Returns a partition if it is pinned.
    #[inline]
    fn pinned_at(&self, partition_number: usize) -> Option<&PinnedPartition> {
        self.pinned.get(partition_number).and_then(OnceLock::get)
    }

    /// Searches the blocks of one partition.
    fn search(
        self: &Arc<Self>,
        partition: &Partition,
        query: BlockQuery<'_>,
    ) -> Result<PartitionSearch> {
        let BlockQuery { key, seq_max, mode, .. } = query;
        let decided = |lookup| Ok(PartitionSearch::Decided(lookup));
        for number in partition.seek(key)..partition.blocks().end {
            let Some((handle, seqs)) = partition.block(number) else { break };
            if seqs.0 <= seq_max {
                match self.find_in_block(handle, query)? {
                    None => {
                        let block = UncachedBlock { table: self.clone(), handle };
                        return decided(Lookup::NeedsIo(Some(block)));
                    }
                    Some(BlockLookup::End) => {}
                    Some(BlockLookup::Absent) => return decided(Lookup::Absent),
                    Some(BlockLookup::Found(record)) => return decided(Lookup::Found(record)),
                    Some(BlockLookup::InBlob(record, reference)) => {
                        let found = |value| Lookup::Found(Some(Record { value, ..record }));
                        let value = self.blob(reference, mode)?;
                        return decided(value.map_or(Lookup::NeedsIo(None), found));
                    }
                }
            }
            if !partition.ends_in(number, key) {
                return decided(Lookup::Absent);
            }
        }
        Ok(PartitionSearch::Continues)
    }

    /// Returns the partition; `None` if it is not cached and `mode` forbids disk reads.
    #[inline]
    pub(crate) fn partition(
        &self,
        partition_number: usize,
        mode: ReadMode,
    ) -> Result<Option<PartitionRef<'_>>> {
        if let Some(pinned) = self.pinned_at(partition_number) {
            return Ok(Some(PartitionRef::Pinned(pinned.partition())));
        }
        self.partition_cached(partition_number, mode)
    }

    fn partition_cached(
        &self,
        partition_number: usize,
        mode: ReadMode,
    ) -> Result<Option<PartitionRef<'_>>> {
        let Some((handle, _)) = self.top_index.entry(partition_number) else {
            return Err(Error::corrupt(self.path(), 0, "table has no such partition"));
        };
        let key = self.block_key(handle);
        if let Some(partition) = self.context.shared.cached_partition(&key) {
            return Ok(Some(PartitionRef::Cached(partition)));
        }
        if !mode.may_wait() {
            return Ok(None);
        }
        let partition = self.read_partition(partition_number)?;
        if !self.pin(partition_number, &partition) {
            self.context.shared.cache_partition(key, partition.clone());
        }
        Ok(Some(PartitionRef::Cached(partition)))
    }

    /// Pins a partition for as long as the table is open, if the node has memory for it.
    fn pin(&self, partition_number: usize, partition: &Arc<Partition>) -> bool {
        let bytes = partition.bytes();
        let bytes = (bytes.0 + bytes.1) as u64;
        let Some(slot) = self.pinned.get(partition_number) else { return false };
        if !self.context.shared.pin_index(bytes, self.priority) {
            return false;
        }
        if slot.set(PinnedPartition::new(partition.clone())).is_ok() {
            self.pinned_bytes.fetch_add(bytes, Ordering::Relaxed);
        } else {
            self.context.shared.release_index(bytes);
        }
        true
    }

    /// Returns a partition without filling the cache: for a caller that reads everything, and
    /// only once.
    pub(crate) fn partition_once(&self, partition_number: usize) -> Result<Arc<Partition>> {
        match self.pinned_at(partition_number) {
            Some(pinned) => Ok(pinned.partition().clone()),
            None => self.read_partition(partition_number),
        }
    }

    fn read_partition(&self, partition_number: usize) -> Result<Arc<Partition>> {
        let file = self.file()?;
        let loaded = load_partition(
            file.as_ref(),
            self.path(),
            &self.descriptor,
            &self.top_index,
            partition_number,
        );
        self.context.check_destroyed(loaded)
    }

    /// Returns a data block and caches it; `None` if it is not cached and `mode` forbids the read.
    #[inline]
    pub(crate) fn block(&self, handle: BlockHandle, mode: ReadMode) -> Result<Option<Block>> {
        match self.context.shared.cached_content(&self.block_key(handle)) {
            Some(content) => self.decode(content, handle).map(Some),
            None => self.read_uncached(handle, mode),
        }
    }

    fn read_uncached(&self, handle: BlockHandle, mode: ReadMode) -> Result<Option<Block>> {
        let Some(bytes) = self.readable_bytes(handle, mode)? else { return Ok(None) };
        with_scratch(bytes, |stored, scratch| {
            if !self.read_stored(handle, stored, mode)? {
                return Ok(None);
            }
            self.check_destroyed(self.cache_stored(handle, stored, scratch)).map(Some)
        })
    }

    /// Returns the stored length of a data block, unless `mode` forbids reading it.
    pub(super) fn readable_bytes(
        &self,
        handle: BlockHandle,
        mode: ReadMode,
    ) -> Result<Option<usize>> {
        match mode {
            ReadMode::CacheOnly => Ok(None),
            ReadMode::PageCache if handle.bytes > PAGE_CACHE_READ_BYTES_MAX => Ok(None),
            _ if handle.bytes as usize > BLOCK_BYTES_MAX => {
                Err(Error::corrupt(self.path(), handle.offset, "block is too long"))
            }
            _ => Ok(Some(handle.bytes as usize)),
        }
    }

    /// Fills `stored` with a data block. Returns false if that would wait, which `mode` forbids.
    pub(super) fn read_stored(
        &self,
        handle: BlockHandle,
        stored: &mut [u8],
        mode: ReadMode,
    ) -> Result<bool> {
        if mode.may_wait() {
            return self.read_raw(handle.offset, stored).map(|()| true);
        }
        let file = self.context.shared.open_file(self.cache_id);
        Ok(file.is_some_and(|file| file.read_from_page_cache(stored, handle.offset)))
    }

    /// Whether the cache admits a block that a point lookup has missed.
    pub(super) fn admits(&self, handle: BlockHandle) -> bool {
        self.context.shared.admits(self.block_key(handle))
    }

    fn block_key(&self, handle: BlockHandle) -> BlockKey {
        BlockKey { cache_id: self.cache_id, offset: handle.offset }
    }

    /// Reads data blocks that follow each other into the cache, with one read.
    pub(crate) fn load_blocks(&self, handles: &[BlockHandle]) -> Result<()> {
        let (Some(first), Some(last)) = (handles.first(), handles.last()) else { return Ok(()) };
        let bytes = usize::try_from(last.end() - first.offset).unwrap_or(0);
        with_scratch(bytes, |stored, scratch| {
            self.read_raw(first.offset, stored)?;
            handles.iter().try_for_each(|handle| {
                let from = usize::try_from(handle.offset - first.offset).unwrap_or(usize::MAX);
                let stored = stored.get(from..from.saturating_add(handle.bytes as usize));
                self.cache_stored(*handle, stored.unwrap_or_default(), scratch).map(drop)
            })
        })
    }

    /// Verifies a data block as it is stored in the file, and caches its content.
    pub(super) fn cache_stored(
        &self,
        handle: BlockHandle,
        stored: &[u8],
        scratch: &mut Vec<u8>,
    ) -> Result<Block> {
        let block = self.block_from(handle, stored, scratch)?;
        self.context.shared.cache_content(self.block_key(handle), block.content().clone());
        Ok(block)
    }

    /// Verifies a data block as it is stored in the file, without decompressing it.
    pub(super) fn verify<'a>(
        &self,
        handle: BlockHandle,
        stored: &'a [u8],
        scratch: &'a mut Vec<u8>,
    ) -> Result<LazyContent<'a>> {
        LazyContent::verify(stored, self.descriptor.unique_id, handle.offset, scratch)
            .map_err(|what| Error::corrupt(self.path(), handle.offset, what))
    }

    /// Replaces an error that is due to the deletion of the engine.
    pub(super) fn check_destroyed<T>(&self, result: Result<T>) -> Result<T> {
        self.context.check_destroyed(result)
    }

    /// Returns a data block if it is cached, for a compaction: this does not count as a use of it.
    pub(crate) fn peek_block(&self, handle: BlockHandle) -> Result<Option<Block>> {
        let content = self.context.shared.peek_content(&self.block_key(handle));
        content.map(|content| self.decode(content, handle)).transpose()
    }

    /// Decodes a data block from `stored`, its bytes as in the file; leaves the cache alone.
    pub(crate) fn block_from(
        &self,
        handle: BlockHandle,
        stored: &[u8],
        scratch: &mut Vec<u8>,
    ) -> Result<Block> {
        let content = load_block(stored, self.descriptor.unique_id, handle.offset, scratch)
            .map_err(|what| Error::corrupt(self.path(), handle.offset, what))?;
        self.decode(content.into(), handle)
    }

    #[inline]
    fn decode(&self, content: Arc<[u8]>, handle: BlockHandle) -> Result<Block> {
        Block::new(content).map_err(|what| Error::corrupt(self.path(), handle.offset, what))
    }

    /// Fills `buffer` with the file's bytes at `offset`, without verifying them.
    pub(crate) fn read_raw(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let read = self.file()?.read_exact_at(buffer, offset);
        self.context.check_destroyed(read.map_err(|e| missing_is_corrupt(e, self.path(), "read")))
    }

    /// Returns the error for a block that cannot be decoded.
    pub(crate) fn damaged(&self, handle: BlockHandle) -> Error {
        Error::corrupt(self.path(), handle.offset, "block is malformed")
    }

    fn file(&self) -> Result<Arc<dyn File>> {
        self.file.get()
    }
}

/// Length of all partitions, bytes.
fn partition_bytes(top_index: &TopIndex) -> u64 {
    (0..top_index.len())
        .filter_map(|partition_number| top_index.entry(partition_number))
        .map(|(h, _)| u64::from(h.bytes))
        .sum()
}

/// A slot for every partition, filled if all of them can be pinned; and the bytes charged for them.
type Pinned = (Box<[OnceLock<PinnedPartition>]>, AtomicU64);

fn pin_partitions(
    shared: &Shared,
    metadata: &TableMetadata,
    file: &dyn File,
    path: &Path,
    priority: IndexPriority,
) -> Result<Pinned> {
    if !shared.has_index_capacity(partition_bytes(&metadata.top_index), priority) {
        return Ok(none_pinned(metadata));
    }
    let partitions = metadata.partitions(file, path)?;
    let bytes = partitions.iter().map(|p| (p.bytes().0 + p.bytes().1) as u64).sum();
    if !shared.pin_index(bytes, priority) {
        return Ok(none_pinned(metadata));
    }
    let pinned = partitions.into_iter().map(PinnedPartition::new);
    Ok((pinned.map(OnceLock::from).collect(), AtomicU64::new(bytes)))
}

fn none_pinned(metadata: &TableMetadata) -> Pinned {
    ((0..metadata.top_index.len()).map(|_| OnceLock::new()).collect(), AtomicU64::new(0))
}

/// Counts roughly: of two counts at the same moment one may be lost. An atomic addition would cost
/// more than the filter check that it counts.
#[inline]
fn count_one(counter: &AtomicU64) {
    counter.store(counter.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
}

impl Drop for Table {
    fn drop(&mut self) {
        self.context.shared.release_index(*self.pinned_bytes.get_mut());
        let (checks, useful) = self.filter_counts();
        self.context.deletion_queue.add_filter_counts(checks, useful);
        if self.file.is_obsolete() {
            let top_index = std::mem::take(&mut self.top_index);
            let pinned = std::mem::take(&mut self.pinned);
            let leftover = CachedBlocks { cache_id: self.cache_id, top_index, pinned };
            self.context.deletion_queue.push(Obsolete::Cached(leftover));
        }
    }
}

/// The result of searching the blocks of a partition.
enum PartitionSearch {
    Decided(Lookup),
    /// Versions of the key may follow in the next partition.
    Continues,
}

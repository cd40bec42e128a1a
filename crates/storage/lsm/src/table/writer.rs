//! Writes one table file from records in order; the layout is in `mod.rs`.
//!
//! Terms:
//! * A *family* is a column family. Each gets its own blocks.
//! * A *partition* is the index and Bloom filter of some consecutive blocks.
//! * A record's `existed` bit says whether its key had a value before. Its *count delta* is +1 if
//!   it creates the key, −1 if it deletes it, and otherwise 0.
//! * *Sums* are the total count deltas of blocks, by which keys are counted without a scan. Tables
//!   have them from format 3 on.
//! * The *outline* is an optional section for fast listing. It has the newest record of each key,
//!   with only the first bytes of its value.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::Disk;

use crate::checksum::UniqueId;
use crate::error::Result;
use crate::file_writer::{FileWriter, Throttle};
use crate::limits::BLOCK_BYTES_MAX;
use crate::options::Compression;
use crate::shared::{BlockKey, Shared};
use crate::table::backoff::CompressionBackoff;
use crate::table::block::StoredValue;
use crate::table::builder::BlockBuilder;
use crate::table::filter::key_hash;
use crate::table::format::{BlockHandle, FOOTER_BYTES, Footer, TRAILER_BYTES, VERSION_WITH_SUMS};
use crate::table::history::HistorySplitter;
use crate::table::index::separator;
use crate::table::outline::OutlineBuilder;
use crate::table::partition::{BuiltPartition, PartitionBuilder};
use crate::table::properties::{FamilyProperties, Properties};
use crate::table::sum::KeyCountSum;
use crate::table::tombstones::TableTombstones;
use crate::table::top_index::TopIndexBuilder;
use crate::tombstone::{FragmentedTombstones, RangeTombstone, Stamp};
use crate::types::Family;

/// A partition is closed when it describes this many bytes of blocks: offsets in it have 32 bits.
const PARTITION_DATA_BYTES: u64 = 1 << 30;
const _: () = assert!(PARTITION_DATA_BYTES + 2 * (BLOCK_BYTES_MAX as u64) < 1 << 32);

/// Options of a table file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriterOptions {
    pub(crate) block_bytes: usize,
    pub(crate) restart_interval: usize,
    pub(crate) bloom_bits_per_key: usize,
    pub(crate) partition_bytes: usize,
    pub(crate) compression: Compression,
    /// Whether the table has sums, and may have an outline. The caller then sets the `existed` bit
    /// of each data record.
    pub(crate) has_sums: bool,
}

/// The retention settings with which a job writes its tables, and whether the job can wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteSettings {
    /// The watermark: the oldest revision that had to stay readable.
    pub(crate) floor: u64,
    /// The epoch of the range (shard), which increases with each split; 0 if none was set.
    pub(crate) span_epoch: u64,
    /// Whether the writer can wait for its share of the I/O budget.
    pub(crate) can_wait: bool,
}

/// The manifest's entry for a table or blob file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileDescriptor {
    pub(crate) number: u64,
    pub(crate) bytes: u64,
    /// A random id of the file, which seeds its checksums.
    pub(crate) unique_id: UniqueId,
    /// Checksum of the whole file.
    pub(crate) checksum: u64,
}

/// The index entry of a block, with its last key in place of the separator.
struct PendingIndexEntry {
    handle: BlockHandle,
    seqs: (u64, u64),
    sum: Option<KeyCountSum>,
    last_key: Vec<u8>,
}

/// Writes a table file from records sorted by family, key, then sequence number descending.
pub(crate) struct TableWriter {
    /// The buffered output file.
    file_writer: FileWriter,
    options: WriterOptions,
    block: BlockBuilder,
    /// Skips the compression of blocks while it does not pay off.
    backoff: CompressionBackoff,
    /// The id under which its blocks are cached, also once the table is opened.
    cache_id: u64,
    shared: Arc<Shared>,
    /// Whether the block that is being built goes to the cache, too.
    is_warm: bool,
    /// Whether that block has the newest version of any key.
    has_newest: bool,
    partition: PartitionBuilder,
    /// Complete partitions, each with the end of the data it describes; written after all data.
    partitions: Vec<(BuiltPartition, u64)>,
    /// A finished block whose separator waits for the next key.
    pending_entry: Option<PendingIndexEntry>,
    /// Finished blocks of the family or outline that is being written.
    section_blocks: u32,
    /// Whether the records that are being added count towards the sums.
    is_counted: bool,
    /// Decides when the newest version of a key gets a block of its own.
    history: HistorySplitter,
    /// `None` if the table gets no outline.
    outline: Option<OutlineBuilder>,
    properties: Properties,
    /// Range tombstones, fragmented and in order.
    range_tombstones: Vec<(Family, Vec<RangeTombstone>)>,
    last_key: Vec<u8>,
    last_seq: u64,
}

impl TableWriter {
    /// Creates the file; nothing refers to it before its descriptor is in a manifest.
    pub(crate) fn create(
        disk: &dyn Disk,
        path: &Path,
        number: u64,
        unique_id: UniqueId,
        options: WriterOptions,
        throttle: Throttle,
    ) -> Result<Self> {
        let shared = throttle.shared.clone();
        Ok(Self {
            cache_id: shared.next_cache_id(),
            shared,
            is_warm: false,
            has_newest: false,
            file_writer: FileWriter::create(disk, path, number, unique_id, throttle)?,
            options,
            block: BlockBuilder::new(options.restart_interval),
            backoff: CompressionBackoff::default(),
            partition: PartitionBuilder::default(),
            partitions: Vec::new(),
            pending_entry: None,
            section_blocks: 0,
            is_counted: false,
            history: HistorySplitter::new(options.block_bytes),
            outline: options.has_sums.then(OutlineBuilder::default),
            properties: Properties::default(),
            range_tombstones: Vec::new(),
            last_key: Vec::new(),
            last_seq: 0,
        })
    }

    /// Adds the next record.
    ///
    /// # Panics
    /// If the record does not sort after the last one.
    pub(crate) fn add(
        &mut self,
        family: Family,
        key: &[u8],
        seq: u64,
        ordinal: u32,
        value: StoredValue<'_>,
    ) -> Result<()> {
        let same_family = self.properties.families.last().is_some_and(|f| f.family == family);
        let same_key = same_family && self.last_key == key;
        if same_family {
            assert!(
                self.last_key.as_slice() < key || (same_key && seq < self.last_seq),
                "records of a table are sorted"
            );
        } else {
            self.begin_family(family, key)?;
        }
        let record_bytes = BlockBuilder::record_bytes(key, value);
        if self.is_counted && self.history.splits_before(same_key, record_bytes) {
            self.finish_block()?;
        }
        self.finish_block_if_full(key, seq, value)?;
        if !same_key || self.partition.has_no_keys() {
            self.partition.add_key(key_hash(family, key));
        }
        self.block.add(key, seq, ordinal, value);
        self.has_newest |= !same_key;
        self.count(same_key, key, seq, value);
        self.last_key.clear();
        self.last_key.extend_from_slice(key);
        self.last_seq = seq;
        Ok(())
    }

    /// Sets the `existed` bit of the last record.
    #[inline]
    pub(crate) fn set_existed(&mut self, existed: bool) {
        self.block.set_existed(existed);
    }

    /// Whether [`TableWriter::outline`] still has an effect.
    #[inline]
    pub(crate) fn has_outline(&self) -> bool {
        self.outline.is_some()
    }

    /// Adds the last record, which is the newest one of a data key, to the outline, with `head` as
    /// its value. Call it for all keys or for none.
    pub(crate) fn outline(&mut self, key: &[u8], stamp: Stamp, head: StoredValue<'_>) {
        let data_bytes = self.data_bytes();
        self.outline.take_if(|outline| !outline.is_worth_continuing(data_bytes));
        if let Some(outline) = &mut self.outline {
            outline.add(key, stamp, head);
        }
    }

    /// Bytes of the keys and values of the data so far.
    fn data_bytes(&self) -> u64 {
        let data = self.properties.families.first().filter(|f| f.family == Family::Data);
        data.map_or(0, |data| data.raw_bytes)
    }

    /// Finishes the block if this record does not fit into it.
    #[inline]
    fn finish_block_if_full(&mut self, key: &[u8], seq: u64, value: StoredValue<'_>) -> Result<()> {
        let full = self.block.bytes() + BlockBuilder::record_bytes(key, value)
            > self.options.block_bytes
            && !self.block.is_empty();
        if full || !self.block.fits(seq) {
            self.finish_block()?;
        }
        self.close_entry(Some(key));
        Ok(())
    }

    /// Ends the blocks and partitions of a family or of the outline; returns the number of blocks.
    fn end_section(&mut self) -> Result<u32> {
        self.finish_block()?;
        self.close_entry(None);
        self.finish_partition();
        self.is_counted = false;
        Ok(std::mem::take(&mut self.section_blocks))
    }

    fn write_outline(&mut self) -> Result<()> {
        let data_bytes = self.data_bytes();
        let outline = self.outline.take().filter(|outline| outline.is_worth_writing(data_bytes));
        let Some(outline) = outline else { return Ok(()) };
        self.backoff = CompressionBackoff::default();
        for (key, (seq, ordinal), head) in outline.records() {
            self.finish_block_if_full(key, seq, head)?;
            self.block.add(key, seq, ordinal, head);
        }
        self.properties.outline_blocks = self.end_section()?;
        Ok(())
    }

    fn begin_family(&mut self, family: Family, key: &[u8]) -> Result<()> {
        self.end_family()?;
        self.is_counted = self.options.has_sums && family == Family::Data;
        let last = self.properties.families.last();
        assert!(last.is_none_or(|f| f.family < family), "families of a table are sorted");
        self.properties.families.push(FamilyProperties {
            family,
            blocks: 0,
            records: 0,
            tombstones: 0,
            raw_bytes: 0,
            seq_min: u64::MAX,
            seq_max: 0,
            key_min: Bytes::copy_from_slice(key),
            key_max: Bytes::new(),
        });
        Ok(())
    }

    fn end_family(&mut self) -> Result<()> {
        let blocks = self.end_section()?;
        if let Some(family) = self.properties.families.last_mut() {
            family.blocks = blocks;
            family.key_max = Bytes::copy_from_slice(&self.last_key);
        }
        Ok(())
    }

    fn count(&mut self, same_key: bool, key: &[u8], seq: u64, value: StoredValue<'_>) {
        if let StoredValue::Blob(reference) = value {
            self.properties.count_blob(reference.file, u64::from(reference.handle.bytes));
        }
        let Some(family) = self.properties.families.last_mut() else { return };
        family.records += 1;
        family.tombstones += u64::from(value.is_tombstone());
        family.raw_bytes += (key.len() + value.len()) as u64;
        family.seq_min = family.seq_min.min(seq);
        family.seq_max = family.seq_max.max(seq);
        // A shadowed version can be dropped when the watermark reaches the record that shadows it,
        // a tombstone when the watermark is above it.
        let reclaimable_at = match (same_key, value.is_tombstone()) {
            (true, _) => self.last_seq,
            (false, true) => seq + 1,
            (false, false) => return,
        };
        if family.family.keeps_versions() {
            self.properties.garbage += 1;
            self.properties.reclaimable_at = self.properties.reclaimable_at.max(reclaimable_at);
        }
    }

    /// Counts a record with this many bytes of key and value that expires at range time `at_ms`.
    pub(crate) fn count_expiry(&mut self, at_ms: u64, bytes: usize) {
        self.properties.expiry.add(at_ms, bytes as u64);
    }

    /// Adds a fragment of a range tombstone. Fragments must come sorted by family and in their own
    /// order, whatever records are added in between.
    pub(crate) fn add_range_tombstone(&mut self, family: Family, fragment: RangeTombstone) {
        self.properties.count_range_tombstone(family, fragment.seq);
        match self.range_tombstones.last_mut() {
            Some((last, fragments)) if *last == family => fragments.push(fragment),
            _ => self.range_tombstones.push((family, vec![fragment])),
        }
    }

    /// Returns the bytes of the file so far, the block being built included.
    pub(crate) fn bytes(&self) -> u64 {
        self.file_writer.position() + self.block.bytes() as u64
    }

    /// Returns the id under which its blocks are cached.
    pub(crate) fn cache_id(&self) -> u64 {
        self.cache_id
    }

    /// Puts the block of the last record into the cache when it is complete, unless it has only old
    /// versions, which few readers need.
    pub(crate) fn cache_current_block(&mut self) {
        self.is_warm |= self.has_newest;
    }

    fn finish_block(&mut self) -> Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        self.close_entry(None);
        let content = self.block.finish();
        let compression = self.backoff.compression(self.options.compression);
        let handle = self.file_writer.append_block(content, compression);
        let saved = content.len() + TRAILER_BYTES - handle.bytes as usize;
        self.backoff.count(content.len(), saved);
        if std::mem::take(&mut self.is_warm) {
            let key = BlockKey { cache_id: self.cache_id, offset: handle.offset };
            self.shared.cache_written(key, content);
        }
        let last_key = self.block.last_key().to_vec();
        let sum = if self.is_counted { self.block.sum() } else { KeyCountSum::default() };
        let sum = self.options.has_sums.then_some(sum);
        self.pending_entry =
            Some(PendingIndexEntry { handle, seqs: self.block.seq_bounds(), sum, last_key });
        self.block.clear();
        self.has_newest = false;
        self.section_blocks += 1;
        self.file_writer.write_if_full()
    }

    /// Gives the last finished block its separator, now that the next key is known.
    fn close_entry(&mut self, next: Option<&[u8]>) {
        let Some(PendingIndexEntry { handle, seqs, sum, last_key }) = self.pending_entry.take()
        else {
            return;
        };
        let separator = next.map_or(last_key.as_slice(), |next| separator(&last_key, next));
        self.partition.add_block(handle, seqs, sum, separator);
        let bytes = self.partition.bytes(self.options.bloom_bits_per_key);
        if bytes >= self.options.partition_bytes
            || self.partition.data_bytes() >= PARTITION_DATA_BYTES
        {
            self.finish_partition();
        }
    }

    fn finish_partition(&mut self) {
        let data_end = self.file_writer.position();
        let partition = self.partition.finish(self.options.bloom_bits_per_key);
        self.partitions.extend(partition.map(|partition| (partition, data_end)));
    }

    /// Writes the rest and syncs the file; the caller syncs the directory.
    pub(crate) fn finish(mut self, settings: WriteSettings) -> Result<FileDescriptor> {
        self.end_family()?;
        self.write_outline()?;
        self.properties.floor = settings.floor;
        self.properties.span_epoch = settings.span_epoch;
        let mut top_index = TopIndexBuilder::default();
        let mut file_writer = self.file_writer;
        for (partition, data_end) in self.partitions {
            let handle = file_writer.append_block(&partition.content, Compression::None);
            top_index.push(&partition, handle, data_end);
            file_writer.write_if_full()?;
        }
        let top_index = file_writer.append_block(&top_index.encode(), Compression::None);
        let tombstones = append_tombstones(&mut file_writer, self.range_tombstones);
        let properties = file_writer.append_block(&self.properties.encode(), Compression::None);
        let unique_id = file_writer.unique_id();
        let file_bytes = properties.end() + FOOTER_BYTES as u64;
        let version = match (self.options.has_sums, self.block.has_own_bases()) {
            (true, _) => VERSION_WITH_SUMS,
            (false, true) => 2,
            (false, false) => 1,
        };
        let footer = Footer { top_index, tombstones, properties, file_bytes, unique_id, version };
        file_writer.append(&footer.encode());
        assert_eq!(
            file_writer.position(),
            file_bytes,
            "the footer directly follows the last block"
        );
        file_writer.finish()
    }
}

/// Writes the block of range tombstones, if there are any.
fn append_tombstones(
    file_writer: &mut FileWriter,
    range_tombstones: Vec<(Family, Vec<RangeTombstone>)>,
) -> BlockHandle {
    let cut = |(family, fragments)| {
        let fragments =
            FragmentedTombstones::from_sorted(fragments).expect("pieces come cut and in order");
        (family, fragments)
    };
    let tombstones = TableTombstones::of(range_tombstones.into_iter().map(cut).collect());
    if tombstones.is_empty() {
        return BlockHandle { offset: file_writer.position(), bytes: 0 };
    }
    file_writer.append_block(&tombstones.encode(), Compression::None)
}

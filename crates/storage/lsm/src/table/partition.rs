//! A partition of a table's index and Bloom filter: it covers a run of data blocks, and is loaded
//! and cached as a whole.
//!
//! ```text
//! content of a partition block:
//!   0  filter_bytes  u32
//!   4  filter        of every key in these blocks   (`filter.rs`)
//!   …  index         of these blocks                (`index.rs`)
//! ```
//! The blocks of a partition belong to one column family. If the versions of a key continue in the
//! next partition, the key is in the filters of both.
//!
//! A table is an SSTable of the LSM tree. For each block, the index has its location, and its
//! lowest and highest sequence number. It may also have a *sum*: the keys that the block creates
//! minus those that it deletes, so that keys can be counted without reading blocks.

use std::ops::{Deref, Range};
use std::sync::Arc;

use crate::codec::{Decoder, Encode};
use crate::table::fence::FencePointers;
use crate::table::filter::Filter;
use crate::table::format::BlockHandle;
use crate::table::index::{Index, IndexBuilder};
use crate::table::sum::KeyCountSum;

/// A partition in memory.
#[derive(Debug)]
pub(crate) struct Partition {
    /// Number of its first block in the table.
    first: usize,
    filter: Filter,
    /// The separator of each block: a key between its last key and the next block's first.
    fence: FencePointers,
    index: Index,
}

impl Partition {
    /// Parses a partition's content. Its blocks begin with number `first` of the table and follow
    /// each other in `data`.
    pub(crate) fn decode(
        content: &[u8],
        first: usize,
        data: Range<u64>,
        has_sums: bool,
    ) -> Result<Self, &'static str> {
        let mut decoder = Decoder::new(content);
        let mut split = || {
            let bytes = decoder.u32()? as usize;
            Some((decoder.bytes(bytes)?, decoder.rest()))
        };
        let (filter, index) = split().ok_or("partition is truncated")?;
        let filter = Filter::decode(filter)?;
        let (index, separators) = Index::decode(index, data, has_sums)?;
        let fence = FencePointers::new(&separators, 0..separators.len());
        Ok(Self { first, filter, fence, index })
    }

    /// Memory held by filter and index, bytes.
    pub(crate) fn bytes(&self) -> (usize, usize) {
        (self.filter.bytes(), self.index.bytes() + self.fence.bytes() + size_of::<Self>())
    }

    /// Numbers of its blocks in the table.
    pub(crate) fn blocks(&self) -> Range<usize> {
        self.first..self.first + self.index.len()
    }

    pub(crate) fn filter(&self) -> &Filter {
        &self.filter
    }

    /// Returns the location and the sequence bounds of the block with this number in the table.
    pub(crate) fn block(&self, number: usize) -> Option<(BlockHandle, (u64, u64))> {
        self.index.entry(number.checked_sub(self.first)?)
    }

    /// Returns the creations minus the deletions in the block with this number in the table.
    pub(crate) fn sum(&self, number: usize) -> KeyCountSum {
        self.index.sum(number.wrapping_sub(self.first))
    }

    /// Whether the separator of the block with this number is `key`: then versions of the key may
    /// follow in the next block.
    pub(crate) fn ends_in(&self, number: usize, key: &[u8]) -> bool {
        self.fence.is_key(number - self.first, key)
    }

    /// Returns the number of the first block that may hold `key` or a greater key.
    #[inline]
    pub(crate) fn seek(&self, key: &[u8]) -> usize {
        self.first + self.fence.seek(key)
    }
}

/// A partition that is pinned in memory while its table is open. Its filter is stored beside it:
/// for a missing key nothing else is read, and each further pointer would be a cache miss.
#[derive(Clone, Debug)]
pub(crate) struct PinnedPartition {
    filter: Filter,
    partition: Arc<Partition>,
}

impl PinnedPartition {
    pub(crate) fn new(partition: Arc<Partition>) -> Self {
        Self { filter: partition.filter.clone(), partition }
    }

    #[inline]
    pub(crate) fn filter(&self) -> &Filter {
        &self.filter
    }

    pub(crate) fn partition(&self) -> &Arc<Partition> {
        &self.partition
    }
}

/// A partition somewhere in memory.
pub(crate) enum PartitionRef<'a> {
    /// Pinned while its table is open.
    Pinned(&'a Arc<Partition>),
    /// Read through the cache.
    Cached(Arc<Partition>),
}

impl Deref for PartitionRef<'_> {
    type Target = Partition;

    fn deref(&self) -> &Partition {
        match self {
            Self::Pinned(partition) => partition,
            Self::Cached(partition) => partition,
        }
    }
}

impl PartitionRef<'_> {
    /// Returns the partition for as long as the caller needs it.
    pub(crate) fn into_owned(self) -> Arc<Partition> {
        match self {
            Self::Pinned(partition) => partition.clone(),
            Self::Cached(partition) => partition,
        }
    }
}

/// A partition being written.
#[derive(Default)]
pub(crate) struct PartitionBuilder {
    index: IndexBuilder,
    hashes: Vec<u64>,
    seqs: Option<(u64, u64)>,
    /// Creations minus deletions of keys, if the table stores such counts.
    sum: Option<KeyCountSum>,
}

impl PartitionBuilder {
    /// Adds a key of a block that is added later.
    pub(crate) fn add_key(&mut self, hash: u64) {
        self.hashes.push(hash);
    }

    /// Whether no key was added yet.
    pub(crate) fn has_no_keys(&self) -> bool {
        self.hashes.is_empty()
    }

    /// Adds a block whose keys were added.
    pub(crate) fn add_block(
        &mut self,
        handle: BlockHandle,
        seqs: (u64, u64),
        sum: Option<KeyCountSum>,
        separator: &[u8],
    ) {
        self.index.push(handle, seqs, sum, separator);
        if let Some(sum) = sum {
            self.sum.get_or_insert_default().add(sum);
        }
        let (min, max) = self.seqs.unwrap_or(seqs);
        self.seqs = Some((min.min(seqs.0), max.max(seqs.1)));
    }

    /// Bytes of the blocks added.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.index.data_bytes()
    }

    /// Returns roughly how much memory the partition will take, bytes.
    pub(crate) fn bytes(&self, bits_per_key: usize) -> usize {
        self.index.bytes() + self.hashes.len() * bits_per_key / 8
    }

    /// Returns the complete partition and empties the builder; `None` if it has no blocks.
    pub(crate) fn finish(&mut self, bits_per_key: usize) -> Option<BuiltPartition> {
        let Self { index, hashes, seqs, sum } = std::mem::take(self);
        let seqs = seqs?;
        let filter = Filter::build(&hashes, bits_per_key).encode();
        let mut content = Vec::with_capacity(4 + filter.len() + index.content().len());
        content.put_u32(u32::try_from(filter.len()).expect("a filter is below 4 GiB"));
        content.extend_from_slice(&filter);
        content.extend_from_slice(index.content());
        let separator = index.last_separator().to_vec();
        Some(BuiltPartition { content, seqs, sum, separator, blocks: index.len() })
    }
}

/// A partition that is ready to be written.
pub(crate) struct BuiltPartition {
    pub(crate) content: Vec<u8>,
    pub(crate) seqs: (u64, u64),
    pub(crate) sum: Option<KeyCountSum>,
    pub(crate) separator: Vec<u8>,
    pub(crate) blocks: usize,
}

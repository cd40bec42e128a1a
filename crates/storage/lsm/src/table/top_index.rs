//! The top-level index of a table, which is always in memory. It has an entry for each *partition*,
//! the index and filter of a run of data blocks.
//!
//! ```text
//! content of the top-level index block:
//!   0  count  u32
//!   4  for every partition, in file order:
//!        blocks      u32   data blocks it describes
//!        data_bytes  u64   bytes of these, stored
//!   …  an index whose blocks are the partitions   (`index.rs`)
//! ```
//!
//! For each partition, the index has its location, the lowest and highest sequence number of its
//! records, and a *separator*: a key at or after its last key, and before the next partition's
//! first. Its *sum* is the number of records that create a key minus those that delete one, so that
//! live keys can be counted without reading blocks.

use std::ops::Range;

use crate::codec::{Decoder, Encode};
use crate::table::fence::PackedKeys;
use crate::table::format::BlockHandle;
use crate::table::index::{Index, IndexBuilder};
use crate::table::partition::BuiltPartition;
use crate::table::sum::KeyCountSum;

/// The top-level index of an open table.
#[derive(Debug, Default)]
pub(crate) struct TopIndex {
    index: Index,
    /// Number and offset of the first block of every partition; then the ends of the last one.
    starts: Vec<(usize, u64)>,
    has_sums: bool,
}

impl TopIndex {
    /// Number of partitions.
    pub(crate) fn len(&self) -> usize {
        self.index.len()
    }

    /// Memory held, bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.index.bytes() + self.starts.len() * size_of::<(usize, u64)>()
    }

    /// Returns the location and the sequence bounds of a partition.
    pub(crate) fn entry(&self, partition_number: usize) -> Option<(BlockHandle, (u64, u64))> {
        self.index.entry(partition_number)
    }

    /// Whether the table stores counts of keys (*sums*) in its indexes, as format 3 does.
    pub(crate) fn has_sums(&self) -> bool {
        self.has_sums
    }

    /// Returns the creations minus the deletions in a partition.
    pub(crate) fn sum(&self, partition_number: usize) -> KeyCountSum {
        self.index.sum(partition_number)
    }

    /// Returns the numbers of the blocks that a partition describes, and their range in the file.
    pub(crate) fn blocks(&self, partition_number: usize) -> (Range<usize>, Range<u64>) {
        match self.starts.get(partition_number..partition_number + 2) {
            Some([start, end]) => (start.0..end.0, start.1..end.1),
            _ => (0..0, 0..0),
        }
    }

    /// Returns the partition that describes the block with this number.
    pub(crate) fn partition_of(&self, block: usize) -> usize {
        self.starts.partition_point(|start| start.0 <= block).saturating_sub(1)
    }

    /// Decodes the top-level index of a table, and the separators of its partitions. The partitions
    /// begin where the data ends, and end at `end`.
    pub(crate) fn decode(
        content: &[u8],
        end: u64,
        has_sums: bool,
    ) -> Result<(Self, PackedKeys), &'static str> {
        const TRUNCATED: &str = "top-level index is truncated";
        let mut decoder = Decoder::new(content);
        let mut starts = vec![(0, 0)];
        let mut at = (0usize, 0u64);
        // The vector grows as fields are found, so a wrong count allocates nothing.
        for _ in 0..decoder.u32().ok_or(TRUNCATED)? {
            let blocks = decoder.u32().ok_or(TRUNCATED)? as usize;
            let bytes = decoder.u64().ok_or(TRUNCATED)?;
            at = (at.0 + blocks, at.1.checked_add(bytes).ok_or(TRUNCATED)?);
            starts.push(at);
        }
        let (index, separators) = Index::decode(decoder.rest(), at.1..end, has_sums)?;
        // A table that has only range tombstones has no partitions.
        if index.len() + 1 != starts.len() {
            return Err("top-level index has the wrong number of partitions");
        }
        Ok((Self { index, starts, has_sums }, separators))
    }
}

/// The top-level index of a table being written.
#[derive(Debug, Default)]
pub(crate) struct TopIndexBuilder {
    index: IndexBuilder,
    /// Blocks and bytes of data of each partition.
    partitions: Vec<(usize, u64)>,
    data_end: u64,
}

impl TopIndexBuilder {
    /// Adds a partition stored at `handle` whose data ends at `data_end`.
    pub(crate) fn push(&mut self, partition: &BuiltPartition, handle: BlockHandle, data_end: u64) {
        self.partitions.push((partition.blocks, data_end - self.data_end));
        self.data_end = data_end;
        self.index.push(handle, partition.seqs, partition.sum, &partition.separator);
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out =
            Vec::with_capacity(4 + 12 * self.partitions.len() + self.index.content().len());
        out.put_u32(u32::try_from(self.partitions.len()).expect("partitions are few"));
        for (blocks, data_bytes) in &self.partitions {
            out.put_u32(u32::try_from(*blocks).expect("blocks are few"));
            out.put_u64(*data_bytes);
        }
        out.extend_from_slice(self.index.content());
        out
    }
}

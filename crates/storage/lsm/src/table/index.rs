//! An index of blocks: their locations, and the bounds of their keys and sequence numbers.
//!
//! ```text
//! content of an index, for every block in file order:
//!   0  bytes      u32   stored, trailer included; blocks follow each other without a gap
//!   4  seq_min    u64
//!  12  seq_max    u64
//!  20  only from version 3 on (`sum.rs`):
//!        keys            i32   creations minus deletions of data
//!        last_delta_seq  u64   the newest of them; 0 if there are none
//!   …  separator  u16 length, then bytes: at or after the block's last key, before the first
//!                       key of the next block of the family
//! ```
//! A table's index has two levels in this format: a *partition* indexes data blocks, and the
//! top-level index lists the partitions.
//!
//! The *sum* of a block (`keys`) lets a count skip it: it is the number of its records that create
//! a key, minus those that delete one. `last_delta_seq` is the sequence number of the newest such
//! record, so the sum is valid for reads from there on. A *family* is a column family.

use std::ops::Range;

use crate::codec::{Decoder, Encode};
use crate::limits::KEY_BYTES_MAX;
use crate::table::builder::shared_prefix;
use crate::table::fence::PackedKeys;
use crate::table::format::BlockHandle;
use crate::table::sum::KeyCountSum;

/// Memory that an index takes for one block besides its separator.
const ENTRY_BYTES: usize = size_of::<IndexEntry>() + size_of::<u64>() + size_of::<u32>();

/// The entry of one block.
#[derive(Clone, Copy, Debug)]
struct IndexEntry {
    seq_min: u64,
    seq_max: u64,
    /// The offset of its end, counted from the start of the first block.
    end: u32,
    /// Keys that the block creates, minus those that it deletes.
    keys: i32,
}

const _: () = assert!(size_of::<IndexEntry>() == 24);

/// An index in memory, without the separators of its blocks.
#[derive(Debug, Default)]
pub(crate) struct Index {
    /// The offset of the first block.
    start: u64,
    entries: Box<[IndexEntry]>,
    /// For each block, the sequence number of its newest creation or deletion; empty if all are 0.
    /// Kept apart because point reads do not need it.
    last_delta_seq: Box<[u64]>,
}

impl Index {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Memory held, bytes.
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&*self.entries) + size_of_val(&*self.last_delta_seq)
    }

    /// Returns the location of a block and the bounds of its sequence numbers.
    #[inline]
    pub(crate) fn entry(&self, block: usize) -> Option<(BlockHandle, (u64, u64))> {
        let IndexEntry { seq_min, seq_max, end, .. } = *self.entries.get(block)?;
        let before = block.checked_sub(1).and_then(|before| self.entries.get(before));
        let begin = before.map_or(0, |before| before.end);
        let handle = BlockHandle { offset: self.start + u64::from(begin), bytes: end - begin };
        Some((handle, (seq_min, seq_max)))
    }

    /// Returns the creations minus the deletions in a block.
    pub(crate) fn sum(&self, block: usize) -> KeyCountSum {
        let keys = self.entries.get(block).map_or(0, |entry| entry.keys);
        KeyCountSum { keys, last_delta_seq: self.last_delta_seq.get(block).copied().unwrap_or(0) }
    }

    /// Decodes an index whose blocks fill `extent`, and their separators.
    pub(crate) fn decode(
        content: &[u8],
        extent: Range<u64>,
        has_sums: bool,
    ) -> Result<(Self, PackedKeys), &'static str> {
        let mut decoder = Decoder::new(content);
        let (mut entries, mut separators) = (Vec::new(), PackedKeys::default());
        let mut last_delta_seq = Vec::new();
        let mut end = 0u32;
        while !decoder.is_empty() {
            let mut fields = || {
                let bytes = decoder.u32()?;
                let seqs = (decoder.u64()?, decoder.u64()?);
                let sum = if has_sums {
                    KeyCountSum::decode(&mut decoder)?
                } else {
                    KeyCountSum::default()
                };
                let length = usize::from(decoder.u16()?);
                Some((bytes, seqs, sum, decoder.bytes(length)?))
            };
            let (bytes, (seq_min, seq_max), sum, separator) =
                fields().ok_or("index is truncated")?;
            if separator.len() > KEY_BYTES_MAX {
                return Err("index separator is too long");
            }
            end = end.checked_add(bytes).ok_or("index spans too much")?;
            entries.push(IndexEntry { seq_min, seq_max, end, keys: sum.keys });
            last_delta_seq.push(sum.last_delta_seq);
            separators.push(separator);
        }
        if extent.start.checked_add(u64::from(end)) != Some(extent.end) {
            return Err("index does not cover the blocks");
        }
        if last_delta_seq.iter().all(|seq| *seq == 0) {
            last_delta_seq.clear();
        }
        let (entries, last_delta_seq) = (entries.into(), last_delta_seq.into());
        Ok((Self { start: extent.start, entries, last_delta_seq }, separators))
    }
}

/// An index being written.
#[derive(Debug, Default)]
pub(crate) struct IndexBuilder {
    content: Vec<u8>,
    last: Vec<u8>,
    blocks: usize,
    data_bytes: u64,
}

impl IndexBuilder {
    /// Adds a block that directly follows the one before. Either all blocks have a `sum` or none.
    pub(crate) fn push(
        &mut self,
        handle: BlockHandle,
        seqs: (u64, u64),
        sum: Option<KeyCountSum>,
        separator: &[u8],
    ) {
        self.content.put_u32(handle.bytes);
        self.content.put_u64(seqs.0);
        self.content.put_u64(seqs.1);
        if let Some(sum) = sum {
            sum.encode(&mut self.content);
        }
        self.content.put_u16(u16::try_from(separator.len()).expect("keys are at most 16 KiB"));
        self.content.extend_from_slice(separator);
        self.last.clear();
        self.last.extend_from_slice(separator);
        self.blocks += 1;
        self.data_bytes += u64::from(handle.bytes);
    }

    pub(crate) fn len(&self) -> usize {
        self.blocks
    }

    /// Returns the bytes of all blocks, as stored.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.data_bytes
    }

    /// Returns roughly how much memory the index will take, with its separators.
    pub(crate) fn bytes(&self) -> usize {
        self.content.len() + self.blocks * ENTRY_BYTES / 2
    }

    /// Returns the separator of the last block.
    pub(crate) fn last_separator(&self) -> &[u8] {
        &self.last
    }

    pub(crate) fn content(&self) -> &[u8] {
        &self.content
    }
}

/// Returns a short key at or after `last` and before `next`; `last` itself if nothing is shorter.
pub(crate) fn separator<'a>(last: &'a [u8], next: &'a [u8]) -> &'a [u8] {
    assert!(last <= next, "blocks are in key order");
    let shared = shared_prefix(last, next);
    // The shared part and one byte more of `next` are above `last`, and below `next` if
    // bytes follow.
    match next.get(..shared + 1) {
        Some(short) if short.len() < next.len() && short.len() < last.len() => short,
        _ => last,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn separator_lies_between_its_neighbours_and_is_short() {
        let cases: [(&str, &str, &str); 5] = [
            ("abcdef", "abzzzz", "abz"),
            ("abc", "abc", "abc"),
            ("abc", "abcd", "abc"),
            ("a", "b", "a"),
            ("apple", "b", "apple"),
        ];
        for (last, next, expected) in cases {
            let found = separator(last.as_bytes(), next.as_bytes());
            assert_eq!(found, expected.as_bytes());
            assert!(found >= last.as_bytes() && (found < next.as_bytes() || last == next));
        }
    }

    #[test]
    fn index_is_read_as_it_was_written_and_one_with_a_gap_is_refused() {
        let mut builder = IndexBuilder::default();
        builder.push(BlockHandle { offset: 7, bytes: 100 }, (1, 2), None, b"m");
        builder.push(BlockHandle { offset: 107, bytes: 50 }, (3, 4), None, b"z");
        let content = builder.content();
        let (index, separators) = Index::decode(content, 7..157, false).unwrap();
        assert_eq!((index.len(), separators.len(), separators.get(1)), (2, 2, &b"z"[..]));
        assert_eq!(index.entry(0), Some((BlockHandle { offset: 7, bytes: 100 }, (1, 2))));
        assert_eq!(index.entry(1), Some((BlockHandle { offset: 107, bytes: 50 }, (3, 4))));
        assert_eq!(index.entry(2), None);
        assert!(Index::decode(content, 7..158, false).is_err());
        assert!(Index::decode(content, 8..157, false).is_err());
        assert!(Index::decode(&content[..content.len() - 1], 7..157, false).is_err());
    }
}

//! The format of a table's data block, and the search in it.
//!
//! Keys are prefix-compressed, except at *restart points*, where a key is stored whole. Everything
//! a search needs is at the front, so that it touches few cache lines and usually one page: four
//! bytes (the *head*) of every restart key, then the offsets of the restarts, then all keys. The
//! values follow, and only reads that need one touch them. A search first goes through the heads of
//! the restart keys, then through the records of one interval.
//!
//! A hash index in the block was the alternative. It would replace the search among the heads,
//! which takes one cache line that is loaded anyway, and cost a byte per record.
//!
//! `seq` is a record's sequence number, and `ordinal` its position among the records of that
//! number. "Version" means the version of the table format.
//!
//! ```text
//! header:
//!    0  base_seq    u64
//!    8  keys_bytes  u32   bytes of all keys
//!   12  restarts    u32   records whose key is whole (`shared` is 0); at least one
//!   16  common      u16   bytes these keys have in common
//!   18  bits_bytes  u16   bytes of `existed`; 0 before version 3
//! heads, for every restart:
//!       head        u32   the four bytes of its key after the common ones, the first byte in the
//!                         most significant position, padded with zeros
//! offsets, for every restart, u16 each if the content is at most 65,535 bytes long, else u32:
//!       key_offset        offset of the record, counted from the first record
//!       value_offset      offset of its value, counted from the first value
//! keys, for every record:
//!       own base          only from version 2 on, and only if the record is too far from
//!                         `base_seq`: the byte 3, then a u64 that replaces `base_seq` for it
//!    0  control     u8    bits 0–1: bytes of `value_bytes` (0: 1, 1: 2, 2: 4)
//!                         bits 2–3: bytes of `seq` less one
//!                         bits 4–5: bytes of `ordinal` (0: none, it is 0; 1: 1, 2: 2, 3: 4)
//!                         bit 6: `shared` and `unshared` are u16, else u8
//!                         bit 7: no value: a tombstone if `value_bytes` is 0, else a reference
//!                         (`blob.rs`)
//!    1  shared            bytes of the key it has in common with the record before it
//!    …  unshared          bytes of the key that follow here
//!    …  value_bytes
//!    …  seq               difference to the base, 2n for n ≥ 0 and −2n − 1 below
//!    …  ordinal
//!    …  key bytes
//! values, one after another in the order of the records
//! existed, a bit for every record from the lowest bit of the first byte on: whether its key had a
//!       value before (`sum.rs`); zero bytes at the end are left out
//! ```

use std::cmp::Ordering;
use std::ops::{Deref, Range};
use std::sync::Arc;

use bytes::Bytes;

use crate::blob::{BlobRef, REFERENCE_BYTES};
use crate::codec::Decoder;
use crate::table::builder::shared_prefix;

/// Bytes of the header.
pub(crate) const HEADER_BYTES: usize = 20;
/// Offset of `bits_bytes` in the header.
const BITS_BYTES_OFFSET: usize = 18;
/// Bytes of the head of a restart key.
pub(crate) const RESTART_HEAD_BYTES: usize = 4;
/// Longest content whose restart offsets have 16 bits, bytes.
pub(crate) const NARROW_BYTES_MAX: usize = 0xffff;
/// Maximum number of bytes of a record in front of its key.
pub(crate) const FIXED_BYTES_MAX: usize = 17;
/// Minimum number of bytes of a record.
const RECORD_BYTES_MIN: usize = 5;
/// Bit of the control byte: lengths of the key have 16 bits.
pub(crate) const WIDE_KEY: u8 = 1 << 6;
/// Bit of the control byte: the block holds no value for the record.
pub(crate) const NO_VALUE: u8 = 1 << 7;

/// Precedes a record's own base. It is not a valid control byte.
pub(crate) const OWN_BASE: u8 = 3;

/// The value of a record as it is stored in a table.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StoredValue<'a> {
    Tombstone,
    Inline(&'a [u8]),
    Blob(BlobRef),
}

impl StoredValue<'_> {
    pub(crate) fn is_tombstone(&self) -> bool {
        matches!(self, Self::Tombstone)
    }

    /// Returns the length of the value, wherever it is stored.
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Tombstone => 0,
            Self::Inline(value) => value.len(),
            Self::Blob(reference) => reference.raw as usize,
        }
    }
}

/// A data block in memory: its content, and the offsets of its parts.
#[derive(Clone, Debug)]
pub(crate) struct Block<C = Arc<[u8]>> {
    content: C,
    base_seq: u64,
    keys_start: usize,
    keys_end: usize,
    restarts: usize,
    common: usize,
}

/// The offsets at which a record and its value begin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) key: usize,
    pub(crate) value: usize,
}

/// One record of a block, its key relative to the record before it.
#[derive(Clone, Debug)]
pub(crate) struct ParsedRecord {
    /// Bytes that its key has in common with the previous key. `key` locates the rest.
    pub(crate) shared: usize,
    pub(crate) key: Range<usize>,
    pub(crate) value: Range<usize>,
    pub(crate) is_tombstone: bool,
    /// Whether the value is a reference to a blob.
    pub(crate) is_reference: bool,
    pub(crate) seq: u64,
    pub(crate) ordinal: u32,
}

impl ParsedRecord {
    /// Returns the position of the next record.
    pub(crate) fn next(&self) -> Position {
        Position { key: self.key.end, value: self.value.end }
    }
}

/// The result of a search in a block.
pub(crate) enum BlockSearch {
    /// The record wanted.
    Record(ParsedRecord),
    /// The table does not have the record: a greater key was met.
    Absent,
    /// The block ended before the search was decided.
    End,
}

impl Block {
    /// Returns the content.
    #[inline]
    pub(crate) fn content(&self) -> &Arc<[u8]> {
        &self.content
    }

    /// Returns the content as a buffer that shares the block's memory.
    pub(crate) fn into_bytes(self) -> Bytes {
        Bytes::from_owner(self.content)
    }
}

impl<C: Deref<Target = [u8]>> Block<C> {
    /// Parses the header of a block's content.
    #[inline]
    pub(crate) fn new(content: C) -> Result<Self, &'static str> {
        const TRUNCATED: &str = "block is truncated";
        let mut decoder = Decoder::new(&content);
        let base_seq = decoder.u64().ok_or(TRUNCATED)?;
        let keys_bytes = decoder.u32().ok_or(TRUNCATED)? as usize;
        let restarts = decoder.u32().ok_or(TRUNCATED)? as usize;
        let common = usize::from(decoder.u16().ok_or(TRUNCATED)?);
        let restart_bytes = RESTART_HEAD_BYTES + 2 * offset_bytes(content.len());
        let keys_start = HEADER_BYTES.saturating_add(restarts.saturating_mul(restart_bytes));
        let keys_end = keys_start.saturating_add(keys_bytes);
        if restarts == 0 || keys_bytes < RECORD_BYTES_MIN || keys_end > content.len() {
            return Err("block is malformed");
        }
        Ok(Self { content, base_seq, keys_start, keys_end, restarts, common })
    }

    /// Returns the offset at which the keys end. A search uses nothing after it.
    pub(crate) fn keys_end(&self) -> usize {
        self.keys_end
    }

    /// Whether `position` is past the last record.
    #[inline]
    pub(crate) fn is_end(&self, position: Position) -> bool {
        position.key >= self.keys_end
    }

    /// Returns the `existed` bit of the record with this number in the block.
    #[inline]
    pub(crate) fn existed(&self, number: usize) -> bool {
        let bits = || {
            let bytes = u16::from_le_bytes(*self.content.get(BITS_BYTES_OFFSET..)?.first_chunk()?);
            self.content.get(self.content.len().checked_sub(usize::from(bytes))?..)
        };
        bits()
            .and_then(|bits| bits.get(number / 8))
            .is_some_and(|byte| byte >> (number % 8) & 1 == 1)
    }

    /// Number of restarts; at least one.
    pub(crate) fn restarts(&self) -> usize {
        self.restarts
    }

    #[inline]
    pub(crate) fn slice(&self, range: Range<usize>) -> &[u8] {
        self.content.get(range).unwrap_or_default()
    }

    /// Returns the value of a record; `None` if its reference is damaged.
    #[inline]
    pub(crate) fn stored(&self, record: &ParsedRecord) -> Option<StoredValue<'_>> {
        let bytes = self.slice(record.value.clone());
        Some(match (record.is_tombstone, record.is_reference) {
            (true, _) => StoredValue::Tombstone,
            (_, true) => StoredValue::Blob(BlobRef::decode(bytes)?),
            _ => StoredValue::Inline(bytes),
        })
    }

    /// Returns the record at `position`; `None` if the block is damaged.
    #[inline(always)]
    pub(crate) fn parse(&self, mut position: Position) -> Option<ParsedRecord> {
        let mut rest = self.content.get(position.key..)?;
        let mut base_seq = self.base_seq;
        if let [OWN_BASE, after @ ..] = rest {
            let (base, record) = after.split_first_chunk()?;
            base_seq = u64::from_le_bytes(*base);
            position.key += rest.len() - record.len();
            rest = record;
        }
        let last;
        let fixed = if let Some(fixed) = rest.first_chunk() {
            fixed
        } else {
            last = self.last_fixed(position.key);
            &last
        };
        self.parse_fixed(fixed, position, base_seq)
    }

    #[inline(always)]
    fn parse_fixed(
        &self,
        fixed: &[u8; FIXED_BYTES_MAX],
        position: Position,
        base_seq: u64,
    ) -> Option<ParsedRecord> {
        let control = fixed[0];
        if control & 3 == 3 {
            return None;
        }
        let key_width = 1 + usize::from(control & WIDE_KEY != 0);
        let value_width = 1 << (control & 3);
        let seq_width = 1 + usize::from(control >> 2 & 3);
        let ordinal_width = (1 << (control >> 4 & 3)) >> 1;
        let seq_at = 1 + 2 * key_width + value_width;
        let mut lengths = Fields::of(fixed.get(1..)?)?;
        let shared = lengths.take(key_width) as usize;
        let unshared = lengths.take(key_width) as usize;
        let value_bytes = lengths.take(value_width) as usize;
        let mut numbers = Fields::of(fixed.get(seq_at..)?)?;
        let zigzag = numbers.take(seq_width);
        let ordinal = numbers.take(ordinal_width);
        let key_start = position.key + seq_at + seq_width + ordinal_width;
        let key_end = key_start + unshared;
        let value_end = position.value.checked_add(value_bytes)?;
        let has_no_value = control & NO_VALUE != 0;
        let is_reference = has_no_value && value_bytes == REFERENCE_BYTES;
        let is_tombstone = has_no_value && value_bytes == 0;
        if key_end > self.keys_end
            || value_end > self.content.len()
            || has_no_value != (is_reference || is_tombstone)
        {
            return None;
        }
        let delta = i64::from(zigzag >> 1) ^ -i64::from(zigzag & 1);
        Some(ParsedRecord {
            shared,
            key: key_start..key_end,
            value: position.value..value_end,
            is_tombstone,
            is_reference,
            seq: base_seq.wrapping_add_signed(delta),
            ordinal,
        })
    }

    /// Returns the bytes before the key of a record near the end of the content, padded with zeros.
    #[cold]
    fn last_fixed(&self, at: usize) -> [u8; FIXED_BYTES_MAX] {
        let mut fixed = [0; FIXED_BYTES_MAX];
        for (to, from) in fixed.iter_mut().zip(self.content.get(at..).unwrap_or_default()) {
            *to = *from;
        }
        fixed
    }

    /// Returns the position of the record of a restart.
    #[inline]
    pub(crate) fn restart(&self, index: usize) -> Option<Position> {
        let width = offset_bytes(self.content.len());
        let offsets = HEADER_BYTES + RESTART_HEAD_BYTES * self.restarts;
        let entry = self.content.get(offsets + 2 * width * index..self.keys_start)?;
        let (key, value) = match width {
            2 => {
                let [a, b, c, d] = *entry.first_chunk()?;
                (u16::from_le_bytes([a, b]).into(), u16::from_le_bytes([c, d]).into())
            }
            _ => {
                let [a, b, c, d, e, f, g, h] = *entry.first_chunk()?;
                (u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h]))
            }
        };
        Some(Position {
            key: self.keys_start + key as usize,
            value: self.keys_end + value as usize,
        })
    }

    /// Returns the last restart whose record is before (`key`, `seq`), else the first.
    pub(crate) fn seek_restart(&self, key: &[u8], seq: u64) -> Option<usize> {
        let first = self.slice(self.parse(self.restart(0)?)?.key);
        let (start, rest) = key.split_at(key.len().min(self.common));
        match start.cmp(first.get(..self.common)?) {
            Ordering::Less => Some(0),
            Ordering::Greater => Some(self.restarts - 1),
            Ordering::Equal => self.search_restart(rest, key, seq),
        }
    }

    /// Like [`Block::seek_restart`], for a key that begins with the common bytes of the restart
    /// keys; `rest` is the part after them. Any other key is smaller or larger than all keys of the
    /// block, and the result is an arbitrary restart.
    #[inline]
    fn search_restart(&self, rest: &[u8], key: &[u8], seq: u64) -> Option<usize> {
        let heads = self.content.get(HEADER_BYTES..self.keys_start)?.as_chunks().0;
        let heads = heads.get(..self.restarts)?;
        let wanted = restart_head(rest);
        let low = heads.partition_point(|head| u32::from_le_bytes(*head) < wanted);
        let mut before = low;
        // Equal heads: versions of one key, or keys that differ only after these bytes.
        while heads.get(before).is_some_and(|head| u32::from_le_bytes(*head) == wanted) {
            let record = self.parse(self.restart(before)?)?;
            let order = self.slice(record.key).cmp(key).then_with(|| seq.cmp(&record.seq));
            if order != Ordering::Less {
                break;
            }
            before += 1;
        }
        Some(before.saturating_sub(1))
    }

    /// Finds the first record of `key` with a sequence number of at most `seq_max`.
    ///
    /// Keys are not rebuilt: to skip the records before the target, it is enough to know how many
    /// bytes of the target the last key matched. Returns `None` if the block is damaged.
    pub(crate) fn find(&self, key: &[u8], seq_max: u64) -> Option<BlockSearch> {
        let rest = key.get(self.common..).unwrap_or_default();
        let mut position = self.restart(self.search_restart(rest, key, seq_max)?)?;
        let mut matched = 0;
        while !self.is_end(position) {
            let record = self.parse(position)?;
            position = record.next();
            if record.shared == 0 {
                // This includes every restart record, whatever it has in common with the
                // one before.
                matched = 0;
            }
            match record.shared.cmp(&matched) {
                // Differs from the target at the same byte as the record before it: still smaller.
                Ordering::Greater => continue,
                // Differs from the last key within the matched bytes, upwards: beyond the target.
                Ordering::Less => return Some(BlockSearch::Absent),
                Ordering::Equal => {}
            }
            let suffix = self.slice(record.key.clone());
            let wanted = key.get(matched..)?;
            match suffix.cmp(wanted) {
                Ordering::Less => matched += shared_prefix(suffix, wanted),
                Ordering::Greater => return Some(BlockSearch::Absent),
                Ordering::Equal if record.seq <= seq_max => {
                    return Some(BlockSearch::Record(record));
                }
                Ordering::Equal => matched = key.len(),
            }
        }
        Some(BlockSearch::End)
    }
}

/// Returns the bytes of each of the two offsets of a restart.
pub(crate) fn offset_bytes(content_bytes: usize) -> usize {
    if content_bytes <= NARROW_BYTES_MAX { 2 } else { 4 }
}

/// Returns the first four bytes as a number that compares like them.
#[inline]
pub(crate) fn restart_head(bytes: &[u8]) -> u32 {
    match bytes.first_chunk() {
        Some(first) => u32::from_be_bytes(*first),
        None => {
            let mut padded = [0; RESTART_HEAD_BYTES];
            for (to, from) in padded.iter_mut().zip(bytes) {
                *to = *from;
            }
            u32::from_be_bytes(padded)
        }
    }
}

/// Fields of up to four bytes, one after another, together at most eight.
struct Fields(u64);

impl Fields {
    #[inline]
    fn of(bytes: &[u8]) -> Option<Self> {
        Some(Self(u64::from_le_bytes(*bytes.first_chunk()?)))
    }

    #[inline]
    fn take(&mut self, width: usize) -> u32 {
        let bits = 8 * width;
        let field = self.0 & ((1 << bits) - 1);
        self.0 >>= bits;
        field as u32
    }
}

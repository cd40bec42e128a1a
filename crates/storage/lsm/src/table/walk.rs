//! Iterates over the records of one data block, in either direction.
//!
//! Keys are prefix-compressed, so they can be decoded only forward from a restart point. Going
//! backward therefore decodes one *interval* between restart points at a time.

use std::cell::OnceCell;
use std::ops::Range;

use bytes::Bytes;

use crate::prefetch::prefetch;
use crate::table::block::{Block, ParsedRecord, Position, StoredValue};

/// Most keys differ from the previous one in at most this many bytes.
const SHORT_BYTES: usize = 16;
/// The distance at which keys and values are prefetched, bytes.
const PREFETCH_BYTES: usize = 128;

/// A position at a record of a block, with its whole key. The methods that move return `None` if
/// the block is damaged, and otherwise whether they found a record.
pub(crate) struct BlockCursor {
    block: Option<Block>,
    /// The block's content as a buffer, created when the first value is shared.
    bytes: OnceCell<Bytes>,
    key: Vec<u8>,
    record: Option<ParsedRecord>,
    /// Going forward: the position of the next record.
    next: Position,
    /// Going forward: the number of records read since the block was entered.
    steps: usize,
    /// Going backward: the records of the current interval that come before this one, with their
    /// keys in `keys`; and the number of intervals not visited yet.
    before: Vec<(Range<usize>, ParsedRecord)>,
    keys: Vec<u8>,
    intervals: usize,
}

impl BlockCursor {
    /// Creates a walk that has no block yet.
    pub(crate) fn new() -> Self {
        Self {
            block: None,
            bytes: OnceCell::new(),
            key: Vec::new(),
            record: None,
            next: Position::default(),
            steps: 0,
            before: Vec::new(),
            keys: Vec::new(),
            intervals: 0,
        }
    }

    /// Enters `block` before its first record; with `from`, maybe later, but not after the first
    /// record at or after `from`.
    pub(crate) fn enter_forward(&mut self, block: Block, from: Option<&[u8]>) -> Option<()> {
        let restart = from.map_or(Some(0), |key| block.seek_restart(key, u64::MAX))?;
        self.key.clear();
        (self.next, self.steps) = (block.restart(restart)?, 0);
        (self.block, self.bytes) = (Some(block), OnceCell::new());
        Some(())
    }

    /// Enters `block` after its last record; with `before`, maybe earlier, but not in front of the
    /// last record that precedes `before`.
    pub(crate) fn enter_backward(&mut self, block: Block, before: Option<&[u8]>) -> Option<()> {
        let last = block.restarts() - 1;
        self.intervals = 1 + before.map_or(Some(last), |key| block.seek_restart(key, u64::MAX))?;
        self.before.clear();
        (self.block, self.bytes) = (Some(block), OnceCell::new());
        Some(())
    }

    /// Leaves the block; then there is no current record.
    pub(crate) fn leave(&mut self) {
        (self.block, self.bytes) = (None, OnceCell::new());
        (self.record, self.intervals) = (None, 0);
        self.before.clear();
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        &self.key
    }

    #[inline]
    pub(crate) fn record(&self) -> Option<&ParsedRecord> {
        self.record.as_ref()
    }

    /// Returns whether the next older version of the record's key, in any table, has a value. Live
    /// keys are counted from this stored bit. The block must have been entered forward before its
    /// first record.
    #[inline]
    pub(crate) fn existed(&self) -> bool {
        self.block.as_ref().is_some_and(|block| block.existed(self.steps.wrapping_sub(1)))
    }

    /// The value as it is stored: a tombstone, inline bytes, or a reference into a blob file.
    /// `None` if there is no record or that reference is damaged.
    #[inline]
    pub(crate) fn stored(&self) -> Option<StoredValue<'_>> {
        let (record, block) = (self.record.as_ref()?, self.block.as_ref()?);
        block.stored(record)
    }

    /// Returns the stored value, which shares the block's memory; empty for a tombstone.
    pub(crate) fn share(&self) -> Bytes {
        let (Some(record), Some(block)) = (&self.record, &self.block) else { return Bytes::new() };
        let bytes = self.bytes.get_or_init(|| block.clone().into_bytes());
        bytes.slice(record.value.clone())
    }

    /// Moves to the next record.
    #[inline(always)]
    pub(crate) fn forward(&mut self) -> Option<bool> {
        let Some(block) = &self.block else { return Some(false) };
        if block.is_end(self.next) {
            return Some(false);
        }
        let record = block.parse(self.next)?;
        if record.shared > self.key.len() {
            return None;
        }
        self.key.truncate(record.shared);
        for ahead in [record.key.end, record.value.end] {
            prefetch(block.content().as_ptr().wrapping_add(ahead + PREFETCH_BYTES));
        }
        let length = record.key.len();
        match block.content().get(record.key.start..).and_then(<[u8]>::first_chunk::<SHORT_BYTES>) {
            // A copy of a fixed length needs no call.
            Some(short) if length <= SHORT_BYTES => {
                self.key.extend_from_slice(short);
                self.key.truncate(record.shared + length);
            }
            _ => self.key.extend_from_slice(block.slice(record.key.clone())),
        }
        (self.next, self.steps) = (record.next(), self.steps + 1);
        self.record = Some(record);
        Some(true)
    }

    /// Moves to the previous record.
    pub(crate) fn backward(&mut self) -> Option<bool> {
        while self.before.is_empty() {
            let Some(interval) = self.intervals.checked_sub(1) else { return Some(false) };
            self.intervals = interval;
            self.decode_interval(interval)?;
        }
        let Some((key, record)) = self.before.pop() else { return Some(false) };
        self.key.clear();
        self.key.extend_from_slice(self.keys.get(key)?);
        self.record = Some(record);
        Some(true)
    }

    /// Rebuilds the keys of one interval between restarts.
    fn decode_interval(&mut self, interval: usize) -> Option<()> {
        let Some(block) = &self.block else { return Some(()) };
        let mut position = block.restart(interval)?;
        let end =
            if interval + 1 < block.restarts() { Some(block.restart(interval + 1)?) } else { None };
        self.keys.clear();
        let mut last = 0..0;
        while !block.is_end(position) && Some(position) != end {
            let record = block.parse(position)?;
            position = record.next();
            if record.shared > last.len() {
                return None;
            }
            let start = self.keys.len();
            self.keys.extend_from_within(last.start..last.start + record.shared);
            self.keys.extend_from_slice(block.slice(record.key.clone()));
            last = start..self.keys.len();
            self.before.push((last.clone(), record));
        }
        Some(())
    }
}

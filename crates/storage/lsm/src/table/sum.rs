//! Counts the live keys of an interval without visiting them.
//!
//! Every data record has a bit, `existed`: whether the next older record of its key, in any table,
//! has a value. The *count delta* of a record is +1 if it creates its key, −1 if it deletes it, and
//! 0 otherwise. The deltas of a key up to a revision add up to 1 if it is live then, and to 0 if it
//! is not. So a count is a sum over records in any order: tables need not be merged, and the sums
//! of blocks and *partitions* (runs of blocks) can be stored in the indexes.
//!
//! Example: "create `a`, update `a`, create `b`, delete `a`" adds up to 1 + 0 + 1 − 1 = 1 key.
//!
//! A number of live keys per block would not do, because a block does not know what hides its keys.
//!
//! The state machine supplies the bit, since it has read the previous version anyway. When a
//! compaction drops versions, the survivor takes the bit of the oldest one. A key's version number
//! cannot replace the bit, because compactions drop creations. Replicas compact at different times,
//! so the bit is part of no hash. Rewriting an older table derives it from the next older version.

use std::ops::Range;

use crate::codec::{Decoder, Encode};
use crate::error::Result;
use crate::read::{KeyRange, ReadProgress};
use crate::table::format::BlockHandle;
use crate::table::reader::{ReadMode, Table};
use crate::table::walk::BlockCursor;
use crate::types::Family;

/// Returns the count delta of a record.
#[inline]
pub(crate) fn count_delta(has_value: bool, existed: bool) -> i32 {
    i32::from(has_value) - i32::from(existed)
}

/// The count deltas of a block or a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyCountSum {
    /// Creations minus deletions.
    pub(crate) keys: i32,
    /// The sequence number from which on readers see all of them; 0 if there are none.
    pub(crate) last_delta_seq: u64,
}

impl KeyCountSum {
    /// Returns the sum of one record.
    #[inline]
    pub(crate) fn of(count_delta: i32, seq: u64) -> Self {
        Self { keys: count_delta, last_delta_seq: if count_delta == 0 { 0 } else { seq.max(1) } }
    }

    #[inline]
    pub(crate) fn add(&mut self, other: Self) {
        self.keys = self.keys.wrapping_add(other.keys);
        self.last_delta_seq = self.last_delta_seq.max(other.last_delta_seq);
    }

    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.put_u32(self.keys.cast_unsigned());
        out.put_u64(self.last_delta_seq);
    }

    pub(crate) fn decode(decoder: &mut Decoder<'_>) -> Option<Self> {
        Some(Self { keys: decoder.u32()?.cast_signed(), last_delta_seq: decoder.u64()? })
    }
}

/// The records whose count deltas are added up.
pub(crate) struct KeyCounter<'a> {
    pub(crate) range: &'a KeyRange,
    pub(crate) seq_max: u64,
    /// Counts the records read, and checks whether the read was canceled.
    pub(crate) progress: &'a mut ReadProgress,
}

impl KeyCounter<'_> {
    /// Returns the sum of the count deltas in a table that has sums.
    ///
    /// Cost: the blocks at both ends of the range, and those with a count delta after `seq_max`.
    pub(crate) fn table(&mut self, table: &Table) -> Result<i64> {
        let Some(data) = table.family(Family::Data).filter(|data| data.seq_min <= self.seq_max)
        else {
            return Ok(0);
        };
        let mut blocks = table.blocks(Family::Data);
        // The blocks that have only keys of the range.
        let mut inner = blocks.clone();
        if let Some(lower) = self.range.lower.as_ref().filter(|lower| **lower > data.key_min) {
            blocks.start = table.seek(Family::Data, lower)?;
            inner.start = blocks.start + 1;
        }
        if let Some(upper) = self.range.upper.as_ref().filter(|upper| **upper <= data.key_max) {
            inner.end = table.seek(Family::Data, upper)?;
            blocks.end = blocks.end.min(inner.end + 1);
        }
        let mut keys = 0;
        // The top-level index lists the partitions with their sums.
        let mut partition_number = table.top_index().partition_of(blocks.start);
        while !blocks.is_empty() && partition_number < table.top_index().len() {
            let (described, _) = table.top_index().blocks(partition_number);
            let end = described.end.min(blocks.end);
            let is_inner = inner.start <= described.start && described.end <= inner.end;
            keys += match self.stored(table.top_index().sum(partition_number), is_inner) {
                Some(keys) => keys,
                None => self.partition(table, partition_number, blocks.start..end, &inner)?,
            };
            (blocks.start, partition_number) = (end, partition_number + 1);
        }
        Ok(keys)
    }

    /// Returns a stored sum if it is the result for its block or partition.
    fn stored(&self, sum: KeyCountSum, is_inner: bool) -> Option<i64> {
        let applies = sum.last_delta_seq == 0 || is_inner && sum.last_delta_seq <= self.seq_max;
        applies.then_some(i64::from(sum.keys))
    }

    fn partition(
        &mut self,
        table: &Table,
        partition_number: usize,
        blocks: Range<usize>,
        inner: &Range<usize>,
    ) -> Result<i64> {
        let Some(partition) = table.partition(partition_number, ReadMode::FromDisk)? else {
            return Ok(0);
        };
        let mut keys = 0;
        for number in blocks {
            let Some((handle, (seq_min, _))) = partition.block(number) else { break };
            keys += match self.stored(partition.sum(number), inner.contains(&number)) {
                Some(keys) => keys,
                None if seq_min > self.seq_max => 0,
                None => self.block(table, handle)?,
            };
        }
        Ok(keys)
    }

    fn block(&mut self, table: &Table, handle: BlockHandle) -> Result<i64> {
        let damaged = || table.damaged(handle);
        let block = table.block(handle, ReadMode::FromDisk)?.ok_or_else(damaged)?;
        let mut walk = BlockCursor::new();
        walk.enter_forward(block, None).ok_or_else(damaged)?;
        let mut keys = 0;
        while walk.forward().ok_or_else(damaged)? {
            self.progress.count()?;
            let Some(record) = walk.record() else { break };
            let count_delta = count_delta(!record.is_tombstone, walk.existed());
            if count_delta != 0 && record.seq <= self.seq_max && self.range.contains(walk.key()) {
                keys += i64::from(count_delta);
            }
        }
        Ok(keys)
    }
}

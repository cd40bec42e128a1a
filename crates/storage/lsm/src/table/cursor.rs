//! The iterator over the records of one column family in one table, for scans and compactions.
//!
//! It loads blocks through the block cache, or bypasses the cache and reads ahead. It can also read
//! the table's *outline*: the newest record of each key, with only the head (first bytes) of its
//! value. It seeks the near end of its key range, the *edge*; the caller checks the far end.
//!
//! The iterator, [`TableSource`], is called a *stream*. A block's *separator* is its key in the
//! index: a key between its last one and the next block's first.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::Result;
use crate::file_writer::Throttle;
use crate::read::{Direction, KeyRange, STEPS_BEFORE_SEEK};
use crate::table::block::{Block, StoredValue};
use crate::table::filter::key_hash;
use crate::table::format::BlockHandle;
use crate::table::gaps::Gap;
use crate::table::partition::Partition;
use crate::table::reader::{Lookup, ReadMode, Table};
use crate::table::walk::BlockCursor;
use crate::tombstone::successor;
use crate::types::Family;

/// Maximum number of bytes read at once by a stream that bypasses the cache.
const READ_AHEAD_BYTES: u64 = 256 << 10;
/// After a seek, the read-ahead is halved this many times. It doubles again with each read.
const SKIP_HALVINGS: u32 = 6;

/// The sequence numbers that a stream returns, both ends included.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeqRange {
    pub(crate) min: u64,
    pub(crate) max: u64,
}

impl SeqRange {
    /// Every sequence number.
    pub(crate) const ALL: Self = Self { min: 0, max: u64::MAX };

    /// Every sequence number up to `max`.
    pub(crate) fn to(max: u64) -> Self {
        Self { min: 0, max }
    }

    fn is_all(self) -> bool {
        (self.min, self.max) == (0, u64::MAX)
    }

    fn contains(self, seq: u64) -> bool {
        self.min <= seq && seq <= self.max
    }

    pub(crate) fn overlaps(self, min: u64, max: u64) -> bool {
        self.min <= max && min <= self.max
    }
}

/// The way in which a stream gets its blocks.
enum BlockLoading {
    /// Through the cache.
    Cached,
    /// Bypassing the cache, many at once: for a caller that reads everything, and only once.
    ReadAhead(ReadAhead),
}

/// The read-ahead buffer of a stream that bypasses the cache.
#[derive(Default)]
struct ReadAhead {
    /// The rate limit, if a background job reads.
    throttle: Option<Throttle>,
    buffer: Vec<u8>,
    /// Offset of the buffer in the file.
    start: u64,
    /// The number of times that [`READ_AHEAD_BYTES`] is halved for the next read.
    halvings: u32,
    scratch: Vec<u8>,
}

impl ReadAhead {
    fn holds(&self, handle: BlockHandle) -> bool {
        let end = self.start + self.buffer.len() as u64;
        (self.start..end).contains(&handle.offset) && handle.end() <= end
    }
}

/// The section of a table that a stream reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SectionKind {
    Family(Family),
    Outline,
}

/// The stream of one table.
pub(crate) struct TableSource {
    table: Arc<Table>,
    content: SectionKind,
    direction: Direction,
    /// Only blocks that may have these sequence numbers are read.
    seqs: SeqRange,
    /// Only records with these sequence numbers are returned.
    visible: SeqRange,
    loading: BlockLoading,
    /// Blocks not visited yet; taken from the front going forward, from the back going backward.
    blocks: Range<usize>,
    /// The partition (a piece of the table's index) that lists the current block.
    partition: Option<Arc<Partition>>,
    /// The location of the current block in the file.
    handle: BlockHandle,
    /// Whether the current block was in the cache.
    is_warm: bool,
    /// The position within the current block.
    walk: BlockCursor,
    /// The key at which the first block is entered. Later blocks are read from their start or end.
    edge: Option<Bytes>,
}

impl TableSource {
    /// Creates a stream of the records of `family` in `range`; the reader checks the far end.
    pub(crate) fn new(
        table: Arc<Table>,
        family: Family,
        range: &KeyRange,
        direction: Direction,
        seqs: SeqRange,
    ) -> Result<Self> {
        table.count_scan(family);
        let mut blocks = table.blocks(family);
        let edge = match direction {
            Direction::Forward => range.lower.clone(),
            Direction::Backward => range.upper.clone(),
        };
        match (direction, &edge) {
            (Direction::Forward, Some(lower)) => blocks.start = table.seek(family, lower)?,
            (Direction::Backward, Some(upper)) => {
                // The block whose separator reaches `upper` may still hold keys below it.
                blocks.end = blocks.end.min(table.seek(family, upper)? + 1);
            }
            _ => {}
        }
        let content = SectionKind::Family(family);
        Self::at(table, content, direction, seqs, BlockLoading::Cached, blocks).entered(edge)
    }

    /// Creates a forward stream with at least the newest version up to `seq_max` of each data key
    /// in `range`; the reader checks the far end. It reads the outline if that has these versions.
    pub(crate) fn newest(table: Arc<Table>, range: &KeyRange, seq_max: u64) -> Result<Self> {
        if table.outline().is_some_and(|outline| outline.properties.seq_max <= seq_max) {
            table.count_scan(Family::Data);
            return Self::outline(table, range.lower.clone());
        }
        Self::new(table, Family::Data, range, Direction::Forward, SeqRange::to(seq_max))
    }

    /// Creates a forward stream of the outline from `lower` on; it is empty without an outline.
    fn outline(table: Arc<Table>, lower: Option<Bytes>) -> Result<Self> {
        let mut blocks = table.outline().map_or(0..0, |outline| outline.blocks.clone());
        if let (Some(outline), Some(lower)) = (table.outline(), &lower) {
            blocks.start = table.seek_in(outline, lower)?;
        }
        let (forward, all) = (Direction::Forward, SeqRange::ALL);
        Self::at(table, SectionKind::Outline, forward, all, BlockLoading::Cached, blocks)
            .entered(lower)
    }

    /// Creates a forward stream of the records of `family` in `range` for a background job. It
    /// bypasses the cache and reads large pieces, limited by `throttle`; the reader checks the far
    /// end.
    pub(crate) fn for_job(
        table: Arc<Table>,
        family: Family,
        range: &KeyRange,
        throttle: Throttle,
    ) -> Result<Self> {
        let blocks = blocks_within(&table, family, range)?;
        let loading =
            BlockLoading::ReadAhead(ReadAhead { throttle: Some(throttle), ..ReadAhead::default() });
        let content = SectionKind::Family(family);
        let source = Self::at(table, content, Direction::Forward, SeqRange::ALL, loading, blocks);
        // From the first record of the block on, since `existed` goes by the number of a record.
        let mut source = source.entered(None)?;
        if let Some(lower) = &range.lower {
            source.pass(lower)?;
        }
        Ok(source)
    }

    /// Creates a stream of the records of `family` with these sequence numbers, read past
    /// the cache.
    pub(crate) fn once(table: Arc<Table>, family: Family, seqs: SeqRange) -> Result<Self> {
        let blocks = table.blocks(family);
        let loading = BlockLoading::ReadAhead(ReadAhead::default());
        let content = SectionKind::Family(family);
        Self::at(table, content, Direction::Forward, seqs, loading, blocks).entered(None)
    }

    /// Creates a stream of all records of the data blocks of `range` that may have these sequence
    /// numbers, bypassing the cache; the reader checks the far end and the sequence numbers.
    pub(crate) fn blocks(
        table: Arc<Table>,
        range: &KeyRange,
        direction: Direction,
        seqs: SeqRange,
    ) -> Result<Self> {
        let blocks = blocks_within(&table, Family::Data, range)?;
        let edge = match direction {
            Direction::Forward => range.lower.clone(),
            Direction::Backward => range.upper.clone(),
        };
        let loading = BlockLoading::ReadAhead(ReadAhead::default());
        let content = SectionKind::Family(Family::Data);
        let source = Self::at(table, content, direction, seqs, loading, blocks);
        Self { visible: SeqRange::ALL, ..source }.entered(edge)
    }

    fn at(
        table: Arc<Table>,
        content: SectionKind,
        direction: Direction,
        seqs: SeqRange,
        loading: BlockLoading,
        blocks: Range<usize>,
    ) -> Self {
        let (partition, handle, walk) = (None, BlockHandle::default(), BlockCursor::new());
        let is_warm = false;
        Self {
            table,
            content,
            direction,
            seqs,
            visible: seqs,
            loading,
            blocks,
            partition,
            handle,
            is_warm,
            walk,
            edge: None,
        }
    }

    fn entered(mut self, edge: Option<Bytes>) -> Result<Self> {
        self.enter(edge)?;
        Ok(self)
    }

    /// Moves to the first record of the remaining blocks that is not outside the near `edge`.
    fn enter(&mut self, edge: Option<Bytes>) -> Result<()> {
        self.edge.clone_from(&edge);
        self.advance()?;
        edge.map_or(Ok(()), |edge| self.pass(&edge))
    }

    /// Moves to the next key if this is an outline whose block has one. Otherwise it returns false
    /// and changes nothing, even if the block is damaged.
    #[inline(always)]
    pub(crate) fn step_in_outline(&mut self) -> bool {
        self.is_outline() && self.walk.forward() == Some(true)
    }

    /// Moves a forward stream past all versions of `key`, which is its current key.
    #[inline]
    pub(crate) fn pass_key(&mut self, key: &[u8]) -> Result<()> {
        if self.is_outline() {
            return self.advance();
        }
        for _ in 0..STEPS_BEFORE_SEEK {
            self.advance()?;
            if !self.is_valid() || self.key() != key {
                return Ok(());
            }
        }
        self.skip_to(&successor(key))
    }

    /// Moves the near end of the range to `edge`, unless the stream is there already.
    pub(crate) fn skip_to(&mut self, edge: &Bytes) -> Result<()> {
        if !self.is_before(edge) {
            return Ok(());
        }
        // This may be the current block again.
        let (block, section) = match (self.content, self.table.outline()) {
            (SectionKind::Family(family), _) => {
                (self.table.seek(family, edge)?, self.table.blocks(family))
            }
            (SectionKind::Outline, Some(outline)) => {
                (self.table.seek_in(outline, edge)?, outline.blocks.clone())
            }
            (SectionKind::Outline, None) => return Ok(()),
        };
        match self.direction {
            Direction::Forward => self.blocks.start = block,
            Direction::Backward => self.blocks.end = section.end.min(block + 1),
        }
        if let BlockLoading::ReadAhead(ahead) = &mut self.loading {
            ahead.halvings = SKIP_HALVINGS;
        }
        self.walk.leave();
        self.enter(Some(edge.clone()))
    }

    /// Whether it has a record, and that is outside a range whose near end is `edge`.
    pub(super) fn is_before(&self, edge: &[u8]) -> bool {
        self.is_valid() && self.direction.is_before(self.key(), edge)
    }

    /// Returns the gap of the table that contains the current key for a reader at `seq_max`.
    pub(crate) fn gap(&self, family: Family, seq_max: u64) -> Option<&Gap> {
        self.table.gaps()?.around(family, self.key(), seq_max)
    }

    /// Skips records outside the near end of the range.
    fn pass(&mut self, edge: &[u8]) -> Result<()> {
        while self.is_before(edge) {
            self.advance()?;
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn is_valid(&self) -> bool {
        self.walk.record().is_some()
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        self.walk.key()
    }

    #[inline]
    pub(crate) fn seq(&self) -> u64 {
        self.walk.record().map_or(0, |r| r.seq)
    }

    #[inline]
    pub(crate) fn ordinal(&self) -> u32 {
        self.walk.record().map_or(0, |r| r.ordinal)
    }

    /// Whether the record, which is of `family`, is in a block that may have been read recently: a
    /// stream that bypasses the cache found the block there. Data counts only if readers have used
    /// the table; it would otherwise stay cached forever, with all versions that are merged into
    /// it.
    pub(crate) fn is_warm(&self, family: Family) -> bool {
        self.is_warm && (family != Family::Data || self.table.is_read())
    }

    /// Whether it reads an outline, which does not hold the values.
    #[inline]
    pub(crate) fn is_outline(&self) -> bool {
        self.content == SectionKind::Outline
    }

    /// Returns the `existed` bit of a record of [`TableSource::for_job`], if the table has such
    /// bits.
    #[inline]
    pub(crate) fn existed(&self) -> Option<bool> {
        self.table.has_sums().then(|| self.walk.existed())
    }

    /// Returns at least the head of a data value in a blob file, if the outline has it. In a table
    /// without sums, which is rewritten only once, it reads the value instead.
    pub(crate) fn head_of_blob(&self) -> Result<Option<Bytes>> {
        if !self.table.has_sums() {
            return self.value_bytes();
        }
        let outline = Self::outline(self.table.clone(), Some(Bytes::copy_from_slice(self.key())))?;
        let is_same =
            outline.is_valid() && (outline.key(), outline.seq()) == (self.key(), self.seq());
        let has_head = is_same && matches!(outline.stored()?, StoredValue::Inline(_));
        Ok(has_head.then(|| outline.walk.share()))
    }

    /// Returns the value as it is stored. An outline stores only its head.
    #[inline]
    pub(crate) fn stored(&self) -> Result<StoredValue<'_>> {
        self.walk.stored().ok_or_else(|| self.table.damaged(self.handle))
    }

    /// Returns the value wherever it is stored; `None` for a tombstone. Waits for the disk.
    pub(crate) fn value_bytes(&self) -> Result<Option<Bytes>> {
        Ok(match self.stored()? {
            StoredValue::Tombstone => None,
            StoredValue::Inline(_) if self.is_outline() => Some(self.look_up_value()?),
            StoredValue::Inline(_) => Some(self.walk.share()),
            StoredValue::Blob(reference) => match &self.loading {
                BlockLoading::Cached => self.table.blob(reference, ReadMode::FromDisk)?,
                BlockLoading::ReadAhead(ahead) => {
                    Some(self.table.blob_once(reference, ahead.throttle.as_ref())?)
                }
            },
        })
    }

    /// Returns the value of the data record that the current record of the outline stands for.
    fn look_up_value(&self) -> Result<Bytes> {
        let (key, seq) = (self.key(), self.seq());
        let hash = key_hash(Family::Data, key);
        match self.table.locate_key(Family::Data, key, hash).get(
            key,
            hash,
            seq,
            ReadMode::InOrder,
        )? {
            Lookup::Found(Some(record)) if record.seq == seq => Ok(record.value),
            _ => Err(self.table.damaged(self.handle)),
        }
    }

    /// Moves to the next visible record, or past the end.
    pub(crate) fn advance(&mut self) -> Result<()> {
        loop {
            let moved = match self.direction {
                Direction::Forward => self.walk.forward(),
                Direction::Backward => self.walk.backward(),
            };
            let moved = moved.ok_or_else(|| self.table.damaged(self.handle))?;
            if !moved && !self.next_block()? {
                self.walk.leave();
                return Ok(());
            }
            if moved && self.walk.record().is_some_and(|r| self.visible.contains(r.seq)) {
                return Ok(());
            }
        }
    }

    /// Enters the next block that can hold visible records; false if there is none.
    fn next_block(&mut self) -> Result<bool> {
        while let Some(number) = self.take_number() {
            let edge = self.edge.take();
            let Some((handle, (min, max))) = self.locate(number)? else { continue };
            if !self.seqs.overlaps(min, max) {
                continue;
            }
            self.handle = handle;
            let block = self.load(number, handle)?;
            let entered = match self.direction {
                Direction::Forward => self.walk.enter_forward(block, edge.as_deref()),
                Direction::Backward => self.walk.enter_backward(block, edge.as_deref()),
            };
            entered.ok_or_else(|| self.table.damaged(handle))?;
            return Ok(true);
        }
        Ok(false)
    }

    fn take_number(&mut self) -> Option<usize> {
        match self.direction {
            Direction::Forward => self.blocks.next(),
            Direction::Backward => self.blocks.next_back(),
        }
    }

    /// Returns the location and the sequence bounds of a block. `None` if its whole partition holds
    /// nothing visible: then the rest of the partition is skipped, too, without being read.
    fn locate(&mut self, number: usize) -> Result<Option<(BlockHandle, (u64, u64))>> {
        if let Some(partition) = &self.partition
            && partition.blocks().contains(&number)
        {
            return Ok(partition.block(number));
        }
        let partition_number = self.table.top_index().partition_of(number);
        let bounds =
            self.table.top_index().entry(partition_number).map_or((0, u64::MAX), |(_, seqs)| seqs);
        if !self.seqs.overlaps(bounds.0, bounds.1) {
            let (blocks, _) = self.table.top_index().blocks(partition_number);
            match self.direction {
                Direction::Forward => self.blocks.start = blocks.end.min(self.blocks.end),
                Direction::Backward => self.blocks.end = blocks.start.max(self.blocks.start),
            }
            return Ok(None);
        }
        let partition = match self.loading {
            BlockLoading::Cached => {
                match self.table.partition(partition_number, ReadMode::FromDisk)? {
                    Some(partition) => partition.into_owned(),
                    None => return Ok(None),
                }
            }
            BlockLoading::ReadAhead(_) => self.table.partition_once(partition_number)?,
        };
        let located = partition.block(number);
        self.partition = Some(partition);
        Ok(located)
    }

    fn load(&mut self, number: usize, handle: BlockHandle) -> Result<Block> {
        let BlockLoading::ReadAhead(ahead) = &self.loading else {
            let block = self.table.block(handle, ReadMode::FromDisk)?;
            return block.ok_or_else(|| self.table.damaged(handle));
        };
        let cached = self.table.peek_block(handle)?;
        self.is_warm = cached.is_some();
        if let Some(block) = cached {
            return Ok(block);
        }
        let bytes_max = READ_AHEAD_BYTES >> ahead.halvings;
        let end = (!ahead.holds(handle)).then(|| self.read_ahead_end(number, handle, bytes_max));
        let BlockLoading::ReadAhead(ahead) = &mut self.loading else {
            return Err(self.table.damaged(handle));
        };
        if let Some(end) = end {
            ahead.buffer.resize(usize::try_from(end - handle.offset).unwrap_or(0), 0);
            if let Some(throttle) = &ahead.throttle {
                throttle.take(ahead.buffer.len() as u64)?;
            }
            self.table.read_raw(handle.offset, &mut ahead.buffer)?;
            (ahead.start, ahead.halvings) = (handle.offset, ahead.halvings.saturating_sub(1));
        }
        let from = usize::try_from(handle.offset - ahead.start).unwrap_or(usize::MAX);
        let stored = ahead.buffer.get(from..from.saturating_add(handle.bytes as usize));
        self.table.block_from(handle, stored.unwrap_or_default(), &mut ahead.scratch)
    }
}

impl TableSource {
    /// Returns the end of the read-ahead for the block `number` at `handle`: the blocks that follow
    /// it, as far as they will be needed.
    fn read_ahead_end(&self, number: usize, handle: BlockHandle, bytes_max: u64) -> u64 {
        let limit = handle.offset + bytes_max;
        if self.seqs.is_all() {
            let partition_number = self.table.top_index().partition_of(self.blocks.end.max(1) - 1);
            return self
                .table
                .top_index()
                .blocks(partition_number)
                .1
                .end
                .min(limit)
                .max(handle.end());
        }
        let mut end = handle.end();
        let Some(partition) = &self.partition else { return end };
        for (next, (min, max)) in (number + 1..self.blocks.end).map_while(|n| partition.block(n)) {
            if next.offset != end || next.end() > limit || !self.seqs.overlaps(min, max) {
                break;
            }
            end = next.end();
        }
        end
    }
}

/// Returns the blocks of `family` that may hold keys of `range`.
fn blocks_within(table: &Table, family: Family, range: &KeyRange) -> Result<Range<usize>> {
    let mut blocks = table.blocks(family);
    if let Some(lower) = &range.lower {
        blocks.start = table.seek(family, lower)?;
    }
    if let Some(upper) = &range.upper {
        blocks.end = blocks.end.min(table.seek(family, upper)? + 1);
    }
    Ok(blocks)
}

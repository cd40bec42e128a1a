//! The iterator over a sorted level, whose tables do not overlap: it opens one table after another.
//!
//! It reads one column family. A `TableSource` is the iterator over a single table, and a
//! `SeqRange` selects sequence numbers.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::Result;
use crate::file_writer::Throttle;
use crate::read::{Direction, KeyRange};
use crate::table::cursor::{SeqRange, TableSource};
use crate::table::properties::FamilyProperties;
use crate::table::reader::Table;
use crate::types::Family;

/// Ways to open the tables of a level.
enum SourceKind {
    /// Through the block cache.
    Cached,
    /// Through the block cache; all but the newest version of each key may be left out.
    Newest,
    /// With read-ahead instead of the cache, and rate-limited: for a background job.
    ForJob(Throttle),
    /// With read-ahead instead of the cache: for a caller that reads everything once.
    Once,
    /// Bypassing the cache, and returning all records of the blocks that may match.
    Blocks,
}

/// A stream over tables that do not overlap, opened one after another.
pub(crate) struct LevelSource {
    tables: Arc<[Arc<Table>]>,
    /// Tables not visited yet; taken from the front going forward, from the back going backward.
    waiting: Range<usize>,
    current: Option<TableSource>,
    family: Family,
    range: KeyRange,
    direction: Direction,
    seqs: SeqRange,
    kind: SourceKind,
}

impl LevelSource {
    /// Creates a stream of the records of `family` in `range` of `tables`, which are in key order.
    pub(crate) fn new(
        tables: &Arc<[Arc<Table>]>,
        family: Family,
        range: &KeyRange,
        direction: Direction,
        seqs: SeqRange,
    ) -> Result<Self> {
        Self::within(tables, family, range, direction, seqs, SourceKind::Cached)
    }

    /// Creates a forward stream with at least the newest version up to `seq_max` of each client key
    /// in `range`. `tables` are in key order.
    pub(crate) fn newest(
        tables: &Arc<[Arc<Table>]>,
        range: &KeyRange,
        seq_max: u64,
    ) -> Result<Self> {
        let seqs = SeqRange::to(seq_max);
        Self::within(tables, Family::Data, range, Direction::Forward, seqs, SourceKind::Newest)
    }

    /// Creates an uncached stream of all records of the blocks that may have client keys in `range`
    /// and `seqs`; the reader filters them. `tables` are in key order.
    pub(crate) fn blocks(
        tables: &Arc<[Arc<Table>]>,
        range: &KeyRange,
        direction: Direction,
        seqs: SeqRange,
    ) -> Result<Self> {
        Self::within(tables, Family::Data, range, direction, seqs, SourceKind::Blocks)
    }

    fn within(
        tables: &Arc<[Arc<Table>]>,
        family: Family,
        range: &KeyRange,
        direction: Direction,
        seqs: SeqRange,
        kind: SourceKind,
    ) -> Result<Self> {
        let is_before = |t: &Arc<Table>| {
            let lower = range.lower.as_deref().unwrap_or_default();
            (t.largest().family, t.largest().key.as_ref()) < (family, lower)
        };
        let is_within = |t: &Arc<Table>| match range.upper.as_deref() {
            Some(upper) => (t.smallest().family, t.smallest().key.as_ref()) < (family, upper),
            None => t.smallest().family <= family,
        };
        let waiting = tables.partition_point(is_before)..tables.partition_point(is_within);
        let mut source = Self {
            tables: tables.clone(),
            waiting,
            current: None,
            family,
            range: range.clone(),
            direction,
            seqs,
            kind,
        };
        source.open_next_table()?;
        Ok(source)
    }

    /// Creates a forward stream of the records of `family` in `range` for a background job. It
    /// bypasses the cache and reads large pieces, limited by `throttle`; the reader checks the far
    /// end.
    pub(crate) fn for_job(
        tables: &[Arc<Table>],
        family: Family,
        range: &KeyRange,
        throttle: Throttle,
    ) -> Result<Self> {
        let kind = SourceKind::ForJob(throttle);
        Self::uncached(tables.into(), family, range.clone(), SeqRange::ALL, kind)
    }

    /// Creates a stream of the records of `family` with these sequence numbers, read past
    /// the cache.
    pub(crate) fn once(tables: &Arc<[Arc<Table>]>, family: Family, seqs: SeqRange) -> Result<Self> {
        Self::uncached(tables.clone(), family, KeyRange::default(), seqs, SourceKind::Once)
    }

    fn uncached(
        tables: Arc<[Arc<Table>]>,
        family: Family,
        range: KeyRange,
        seqs: SeqRange,
        kind: SourceKind,
    ) -> Result<Self> {
        let waiting = 0..tables.len();
        let direction = Direction::Forward;
        let current = None;
        let mut source = Self { tables, waiting, current, family, range, direction, seqs, kind };
        source.open_next_table()?;
        Ok(source)
    }

    /// Returns the table stream that has the current record, if any is left.
    #[inline]
    pub(crate) fn current(&self) -> Option<&TableSource> {
        self.current.as_ref()
    }

    /// The same, for a step that stays within the table.
    #[inline]
    pub(crate) fn current_mut(&mut self) -> Option<&mut TableSource> {
        self.current.as_mut()
    }

    pub(crate) fn advance(&mut self) -> Result<()> {
        if let Some(current) = &mut self.current {
            current.advance()?;
        }
        self.open_next_table()
    }

    /// Moves a forward stream past all versions of `key`, which is its current key. They are in one
    /// table.
    pub(crate) fn pass_key(&mut self, key: &[u8]) -> Result<()> {
        if let Some(current) = &mut self.current {
            current.pass_key(key)?;
        }
        self.open_next_table()
    }

    /// Like [`TableSource::skip_to`]. It does not open the tables in between.
    pub(crate) fn skip_to(&mut self, edge: &Bytes) -> Result<()> {
        while let Some(current) = self.current.as_mut().filter(|c| c.is_before(edge)) {
            current.skip_to(edge)?;
            match self.direction {
                Direction::Forward => self.range.lower = Some(edge.clone()),
                Direction::Backward => self.range.upper = Some(edge.clone()),
            }
            self.open_next_table()?;
        }
        Ok(())
    }

    fn open_next_table(&mut self) -> Result<()> {
        while self.current.as_ref().is_none_or(|c| !c.is_valid()) {
            let next = match self.direction {
                Direction::Forward => self.waiting.next(),
                Direction::Backward => self.waiting.next_back(),
            };
            let Some(table) = next.and_then(|number| self.tables.get(number)) else {
                self.current = None;
                return Ok(());
            };
            if !table.family(self.family).is_some_and(|f| self.may_match(f)) {
                continue;
            }
            let table = table.clone();
            let family = self.family;
            let range = &self.range;
            self.current = Some(match &self.kind {
                SourceKind::Cached => {
                    TableSource::new(table, family, range, self.direction, self.seqs)?
                }
                SourceKind::Newest => TableSource::newest(table, range, self.seqs.max)?,
                SourceKind::ForJob(throttle) => {
                    TableSource::for_job(table, family, range, throttle.clone())?
                }
                SourceKind::Once => TableSource::once(table, family, self.seqs)?,
                SourceKind::Blocks => TableSource::blocks(table, range, self.direction, self.seqs)?,
            });
        }
        Ok(())
    }

    /// Whether a table with these properties can hold records that the stream returns.
    fn may_match(&self, family: &FamilyProperties) -> bool {
        self.range.touches(family) && self.seqs.overlaps(family.seq_min, family.seq_max)
    }
}

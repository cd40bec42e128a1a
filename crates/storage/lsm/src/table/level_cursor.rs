//! The stream of the records of a level, whose tables do not overlap.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::Result;
use crate::read::{Direction, KeyRange};
use crate::sink::Pace;
use crate::table::cursor::{SeqRange, TableSource};
use crate::table::properties::FamilyProperties;
use crate::table::reader::Table;
use crate::types::Family;

/// Ways to open the tables of a level.
enum Opening {
    /// [`TableSource::new`]
    Cached,
    /// [`TableSource::newest`]
    Newest,
    /// [`TableSource::whole`]
    Whole(Pace),
    /// [`TableSource::once`]
    Once,
    /// [`TableSource::blocks`]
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
    opening: Opening,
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
        Self::within(tables, family, range, direction, seqs, Opening::Cached)
    }

    /// Creates a stream like [`TableSource::newest`] over `tables`, which are in key order.
    pub(crate) fn newest(
        tables: &Arc<[Arc<Table>]>,
        range: &KeyRange,
        seq_max: u64,
    ) -> Result<Self> {
        let seqs = SeqRange::to(seq_max);
        Self::within(tables, Family::Data, range, Direction::Forward, seqs, Opening::Newest)
    }

    /// Creates a stream like [`TableSource::blocks`] over `tables`, which are in key order.
    pub(crate) fn blocks(
        tables: &Arc<[Arc<Table>]>,
        range: &KeyRange,
        direction: Direction,
        seqs: SeqRange,
    ) -> Result<Self> {
        Self::within(tables, Family::Data, range, direction, seqs, Opening::Blocks)
    }

    fn within(
        tables: &Arc<[Arc<Table>]>,
        family: Family,
        range: &KeyRange,
        direction: Direction,
        seqs: SeqRange,
        opening: Opening,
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
            opening,
        };
        source.settle()?;
        Ok(source)
    }

    /// Creates a forward stream of the records of `family` in `range`, read past the cache in large
    /// pieces at the `pace` of a job; the reader checks the far end.
    pub(crate) fn whole(
        tables: &[Arc<Table>],
        family: Family,
        range: &KeyRange,
        pace: Pace,
    ) -> Result<Self> {
        let opening = Opening::Whole(pace);
        Self::past_cache(tables.into(), family, range.clone(), SeqRange::ALL, opening)
    }

    /// Creates a stream of the records of `family` with these sequence numbers, read past
    /// the cache.
    pub(crate) fn once(tables: &Arc<[Arc<Table>]>, family: Family, seqs: SeqRange) -> Result<Self> {
        Self::past_cache(tables.clone(), family, KeyRange::default(), seqs, Opening::Once)
    }

    fn past_cache(
        tables: Arc<[Arc<Table>]>,
        family: Family,
        range: KeyRange,
        seqs: SeqRange,
        opening: Opening,
    ) -> Result<Self> {
        let waiting = 0..tables.len();
        let direction = Direction::Forward;
        let current = None;
        let mut source = Self { tables, waiting, current, family, range, direction, seqs, opening };
        source.settle()?;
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
        self.settle()
    }

    /// Moves a forward stream past all versions of `key`, which is its current key. They are in one
    /// table.
    pub(crate) fn pass_key(&mut self, key: &[u8]) -> Result<()> {
        if let Some(current) = &mut self.current {
            current.pass_key(key)?;
        }
        self.settle()
    }

    /// Like [`TableSource::skip_to`]. It does not open the tables in between.
    pub(crate) fn skip_to(&mut self, edge: &Bytes) -> Result<()> {
        while let Some(current) = self.current.as_mut().filter(|c| c.is_before(edge)) {
            current.skip_to(edge)?;
            match self.direction {
                Direction::Forward => self.range.lower = Some(edge.clone()),
                Direction::Backward => self.range.upper = Some(edge.clone()),
            }
            self.settle()?;
        }
        Ok(())
    }

    fn settle(&mut self) -> Result<()> {
        while self.current.as_ref().is_none_or(|c| !c.is_valid()) {
            let next = match self.direction {
                Direction::Forward => self.waiting.next(),
                Direction::Backward => self.waiting.next_back(),
            };
            let Some(table) = next.and_then(|number| self.tables.get(number)) else {
                self.current = None;
                return Ok(());
            };
            if !table.family(self.family).is_some_and(|f| self.concerns(f)) {
                continue;
            }
            let table = table.clone();
            let family = self.family;
            let range = &self.range;
            self.current = Some(match &self.opening {
                Opening::Cached => {
                    TableSource::new(table, family, range, self.direction, self.seqs)?
                }
                Opening::Newest => TableSource::newest(table, range, self.seqs.max)?,
                Opening::Whole(pace) => TableSource::whole(table, family, range, pace.clone())?,
                Opening::Once => TableSource::once(table, family, self.seqs)?,
                Opening::Blocks => TableSource::blocks(table, range, self.direction, self.seqs)?,
            });
        }
        Ok(())
    }

    /// Whether a table with these properties can hold records that the stream returns.
    fn concerns(&self, family: &FamilyProperties) -> bool {
        self.range.touches(family) && self.seqs.overlaps(family.seq_min, family.seq_max)
    }
}

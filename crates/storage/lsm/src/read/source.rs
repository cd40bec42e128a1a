//! A sorted stream (iterator) of the records of one column family, from a memtable, a table or a
//! level. Scans and compactions merge several of them.
//!
//! Forward streams are sorted by key ascending, then sequence number descending; backward ones are
//! in exactly the reverse order. A record's *ordinal* is its position among the records of its
//! sequence number.

use bytes::Bytes;

use crate::error::Result;
use crate::memtable::{Cursor, Entry, InsertionCursor};
use crate::table::{LevelSource, StoredValue, TableSource};
use crate::tombstone::successor;
use crate::types::Family;

/// Versions of a key that a stream steps over before it seeks the next key instead.
pub(crate) const STEPS_BEFORE_SEEK: usize = 8;

/// The direction of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Forward,
    Backward,
}

impl Direction {
    /// Whether a stream meets `key` before a range that it enters at `edge`, which is the inclusive
    /// lower or the exclusive upper bound.
    #[inline]
    pub(crate) fn is_before(self, key: &[u8], edge: &[u8]) -> bool {
        (key < edge) == (self == Self::Forward)
    }
}

/// A stream of records; `key` and the other accessors may be called only while it is valid.
pub(crate) enum Source {
    Memory(MemorySource),
    /// A memtable's records in the order of insertion: for readers that do not merge.
    InsertionCursor(InsertionCursor),
    Table(TableSource),
    Level(LevelSource),
}

impl Source {
    #[inline]
    pub(crate) fn is_valid(&self) -> bool {
        self.table().map_or_else(|| self.entry().is_some(), TableSource::is_valid)
    }

    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        self.table().map_or_else(|| self.entry().map_or(&[][..], |e| e.key), TableSource::key)
    }

    #[inline]
    pub(crate) fn seq(&self) -> u64 {
        self.table().map_or_else(|| self.entry().map_or(0, |e| e.seq), TableSource::seq)
    }

    #[inline]
    pub(crate) fn ordinal(&self) -> u32 {
        self.table().map_or_else(|| self.entry().map_or(0, |e| e.ordinal), TableSource::ordinal)
    }

    /// Returns the record if it is in a memtable. Not inlined, to keep the code for tables short.
    #[inline(never)]
    fn entry(&self) -> Option<Entry<'_>> {
        match self {
            Self::Memory(s) => s.entry(),
            Self::InsertionCursor(s) => s.entry(),
            Self::Table(_) | Self::Level(_) => None,
        }
    }

    /// Whether the key was live before the record, if that is known. Tables store this bit for
    /// counting keys. Only for the streams of flushes and compactions.
    #[inline]
    pub(crate) fn existed(&self) -> Option<bool> {
        self.table().and_then(TableSource::existed)
    }

    /// Returns the stream of the table that has the record, if it is in a table.
    #[inline]
    pub(crate) fn table(&self) -> Option<&TableSource> {
        match self {
            Self::Memory(_) | Self::InsertionCursor(_) => None,
            Self::Table(s) => Some(s),
            Self::Level(s) => s.current(),
        }
    }

    /// Whether the block of the record, which is of `family`, was read recently, as far as is
    /// known.
    pub(crate) fn is_warm(&self, family: Family) -> bool {
        self.table().is_some_and(|s| s.is_warm(family))
    }

    /// Returns the value as it is stored, without a copy. If the stream reads a table's *outline*,
    /// a compact copy of its keys for listing them, this is only the first bytes of the value.
    #[inline]
    pub(crate) fn stored(&self) -> Result<StoredValue<'_>> {
        if let Some(table) = self.table() {
            return table.stored();
        }
        Ok(self
            .entry()
            .and_then(|e| e.value.as_slice())
            .map_or(StoredValue::Tombstone, StoredValue::Inline))
    }

    /// Returns the value as a buffer of its own; `None` for a tombstone. Waits for the disk if the
    /// value is in a blob file, where large values are stored.
    pub(crate) fn value_bytes(&self) -> Result<Option<Bytes>> {
        match self.table() {
            Some(table) => table.value_bytes(),
            None => Ok(self.entry().and_then(|e| e.value.to_bytes())),
        }
    }

    pub(crate) fn advance(&mut self) -> Result<()> {
        match self {
            Self::Memory(s) => {
                s.advance();
                Ok(())
            }
            Self::InsertionCursor(s) => {
                s.next();
                Ok(())
            }
            Self::Table(s) => s.advance(),
            Self::Level(s) => s.advance(),
        }
    }

    /// Moves a sorted stream past the keys that it meets [before](Direction::is_before) `edge`.
    pub(crate) fn skip_to(&mut self, edge: &Bytes) -> Result<()> {
        match self {
            Self::Memory(s) => s.skip_to(edge),
            Self::InsertionCursor(_) => unreachable!("a log is not merged"),
            Self::Table(s) => s.skip_to(edge)?,
            Self::Level(s) => s.skip_to(edge)?,
        }
        Ok(())
    }

    /// Moves a forward stream past all versions of its current key, which it may copy into `key`.
    /// Returns whether it has a further record.
    #[inline(always)]
    pub(crate) fn pass_key(&mut self, key: &mut Vec<u8>) -> Result<bool> {
        let table = match self {
            Self::Memory(_) | Self::InsertionCursor(_) => None,
            Self::Table(s) => Some(s),
            Self::Level(s) => s.current_mut(),
        };
        // An outline has one record per key, so a single step is enough there.
        if table.is_some_and(TableSource::step_in_outline) {
            return Ok(true);
        }
        self.pass_versions(key)?;
        Ok(self.is_valid())
    }

    #[inline(never)]
    fn pass_versions(&mut self, key: &mut Vec<u8>) -> Result<()> {
        key.clear();
        key.extend_from_slice(self.key());
        match self {
            Self::Memory(s) => {
                s.pass_key(key);
                Ok(())
            }
            Self::InsertionCursor(_) => self.advance(),
            Self::Table(s) => s.pass_key(key),
            Self::Level(s) => s.pass_key(key),
        }
    }
}

/// A memtable's records up to a sequence number.
pub(crate) struct MemorySource {
    cursor: Cursor,
    direction: Direction,
    seq_max: u64,
}

impl MemorySource {
    pub(crate) fn new(cursor: Cursor, direction: Direction, seq_max: u64) -> Self {
        let mut source = Self { cursor, direction, seq_max };
        source.skip_invisible();
        source
    }

    fn entry(&self) -> Option<Entry<'_>> {
        self.cursor.entry()
    }

    fn advance(&mut self) {
        self.step();
        self.skip_invisible();
    }

    fn pass_key(&mut self, key: &[u8]) {
        let has_passed = (0..STEPS_BEFORE_SEEK).any(|_| {
            self.cursor.next();
            self.entry().is_none_or(|e| e.key != key)
        });
        if !has_passed {
            self.cursor.seek(&successor(key));
        }
        self.skip_invisible();
    }

    fn skip_to(&mut self, edge: &[u8]) {
        if self.entry().is_some_and(|e| self.direction.is_before(e.key, edge)) {
            match self.direction {
                Direction::Forward => self.cursor.seek(edge),
                Direction::Backward => self.cursor.seek_before(edge),
            }
            self.skip_invisible();
        }
    }

    fn step(&mut self) {
        match self.direction {
            Direction::Forward => self.cursor.next(),
            Direction::Backward => self.cursor.previous(),
        }
    }

    fn skip_invisible(&mut self) {
        while self.entry().is_some_and(|e| e.seq > self.seq_max) {
            self.step();
        }
    }
}

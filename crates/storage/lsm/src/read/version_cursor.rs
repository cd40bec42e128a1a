//! A cursor over all versions of many keys, by key and then by revision, both ascending. Backups
//! read with it.
//!
//! Memtables and tables have the versions of a key in descending order. Most keys have few, so the
//! cursor collects them on its way forward and returns them in reverse. A key with too many is read
//! by a second merge that runs backward, and the first one then seeks past it.
//!
//! Invariants:
//! * The work and memory of each step are bounded, however many versions a key has.
//! * A position consists of a key and a revision, so it is valid in any engine with the same data.
//! * No block or large value enters a cache, and no table counts as read from.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_model::Revision;

use crate::error::Result;
use crate::read::changes::owned_value;
use crate::read::merge::Merge;
use crate::read::scan::{IsWanted, KeyRange, ReadProgress};
use crate::read::source::{Direction, MemorySource, Source};
use crate::table::SeqRange;
use crate::tree::TreeState;
use crate::types::{Change, Family};

/// Maximum number of records of one key that are read on the way forward.
const RUN_RECORDS_MAX: usize = 1_024;
/// Bytes of values of one key after which no more are collected on the way forward.
const RUN_BYTES_MAX: usize = 1 << 20;

/// A position in the order of a [`VersionCursor`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionPosition {
    /// The first key that is left. It need not exist.
    pub key: Bytes,
    /// The versions of `key` up to this revision are done; 0 if none is.
    pub after: Revision,
}

/// The versions that a [`VersionCursor`] returns.
#[derive(Clone, Debug)]
pub struct VersionQuery {
    /// The position at which it begins.
    pub from: VersionPosition,
    /// The last key.
    pub end: Bound<Bytes>,
    /// Versions after this revision are returned, tombstones included.
    pub since: Revision,
    /// Versions up to this revision are returned. It must be visible to readers, and at least
    /// `since`.
    pub upto: Revision,
    /// Whether each key's newest version at or before `since` is returned too, unless it is a
    /// tombstone. Without it, tables and blocks that have nothing after `since` are not read.
    pub with_base: bool,
}

/// The next step of a cursor.
enum Phase {
    /// Seeks its position.
    Seek,
    /// Goes forward from key to key.
    Keys(Merge),
    /// Goes through the versions of one key, the oldest first.
    Versions(Merge),
    /// Nothing is left.
    End,
}

/// A cursor over the versions of [`Family::Data`], the keys of clients. Owns the memtables and
/// tables it began with, so flushes and compactions do not disturb it. Drop it after an error.
pub struct VersionCursor<'a> {
    /// The memtables and tables that it reads.
    state: Arc<TreeState>,
    /// Returns whether the versions of a key are wanted.
    selects: &'a dyn Fn(&[u8]) -> bool,
    /// The exclusive end of the keys. The next three fields are those of `VersionQuery`.
    upper: Option<Bytes>,
    since: u64,
    upto: u64,
    with_base: bool,
    /// The position after the versions in `run`.
    key: Vec<u8>,
    after: u64,
    /// Versions of one key that are ready to be returned, the next one last.
    run: Vec<Change>,
    phase: Phase,
    /// Counts the records examined, and checks whether the read was canceled.
    passed: ReadProgress,
    /// The cursor pauses after it has examined this many records.
    records_max: usize,
    /// Whether the position has moved. Until then the cursor does not pause.
    has_moved: bool,
}

impl<'a> VersionCursor<'a> {
    pub(crate) fn new(
        state: Arc<TreeState>,
        query: VersionQuery,
        selects: &'a dyn Fn(&[u8]) -> bool,
        records_max: usize,
    ) -> Self {
        let VersionQuery { from, end, since, upto, with_base } = query;
        let is_empty = since >= upto && !with_base;
        Self {
            state,
            selects,
            upper: KeyRange::new((Bound::Unbounded, end)).upper,
            since: since.0,
            upto: upto.0,
            with_base,
            key: from.key.to_vec(),
            after: from.after.0,
            run: Vec::new(),
            phase: if is_empty { Phase::End } else { Phase::Seek },
            passed: ReadProgress::default(),
            records_max,
            has_moved: false,
        }
    }

    /// Makes the cursor fail with [`Error::Canceled`](crate::Error::Canceled) soon after
    /// `is_wanted` returns false.
    #[must_use]
    pub fn while_wanted(mut self, is_wanted: Option<IsWanted>) -> Self {
        self.passed.is_wanted = is_wanted;
        self
    }

    /// Returns the number of records examined so far.
    pub fn passed(&self) -> usize {
        self.passed.records
    }

    /// Returns the position from which another cursor continues; `None` if nothing is left.
    pub fn position(&self) -> Option<VersionPosition> {
        match (self.run.last(), &self.phase) {
            (Some(Change { key, revision, .. }), _) => {
                Some(VersionPosition { key: key.clone(), after: Revision(revision.0 - 1) })
            }
            (None, Phase::End) => None,
            (None, _) => {
                Some(VersionPosition { key: self.key.clone().into(), after: Revision(self.after) })
            }
        }
    }

    /// Returns the next version. `None` means the end, or that the cursor has examined as many
    /// records as it may: see [`VersionCursor::position`]. Waits for the disk.
    ///
    /// # Errors
    /// Environment and corruption errors; [`Error::Canceled`](crate::Error::Canceled).
    pub fn next_version(&mut self) -> Result<Option<Change>> {
        loop {
            if let Some(change) = self.run.pop() {
                self.has_moved = true;
                return Ok(Some(change));
            }
            if self.has_moved && self.passed.records >= self.records_max {
                return Ok(None);
            }
            self.phase = match std::mem::replace(&mut self.phase, Phase::End) {
                Phase::Seek => self.seek()?,
                Phase::Keys(merge) => self.collect_key(merge)?,
                Phase::Versions(merge) => self.collect_version(merge)?,
                Phase::End => return Ok(None),
            };
        }
    }

    fn seek(&mut self) -> Result<Phase> {
        if self.is_past_end(&self.key) {
            return Ok(Phase::End);
        }
        if self.after > 0 {
            return self.enter_key();
        }
        let range = KeyRange { lower: Some(self.key.clone().into()), upper: self.upper.clone() };
        let min = if self.with_base { 0 } else { self.since + 1 };
        let merge = self.merge(&range, Direction::Forward, SeqRange { min, max: self.upto })?;
        Ok(Phase::Keys(merge))
    }

    /// Reads the records of the next key, and collects its versions in `run`.
    fn collect_key(&mut self, mut merge: Merge) -> Result<Phase> {
        let Some(head) = merge.head().filter(|head| !self.is_past_end(head.key())) else {
            return Ok(Phase::End);
        };
        self.key.clear();
        self.key.extend_from_slice(head.key());
        let mut is_complete = !(self.selects)(&self.key);
        let mut records = 0;
        let mut bytes = 0;
        while let Some(head) = merge.head().filter(|head| head.key() == self.key) {
            self.passed.count()?;
            records += 1;
            let seq = head.seq();
            is_complete |= seq <= self.since && !self.with_base;
            if is_complete && records > RUN_RECORDS_MAX {
                self.leave_key();
                return Ok(Phase::Seek);
            }
            if !is_complete && (records > RUN_RECORDS_MAX || bytes >= RUN_BYTES_MAX) {
                self.run.clear();
                return self.enter_key();
            }
            let is_new = self.run.last().is_none_or(|newer| newer.revision.0 > seq);
            if !is_complete && seq <= self.upto && is_new {
                let change = change(head)?;
                bytes += change.value.as_ref().map_or(0, Bytes::len);
                is_complete = seq <= self.since;
                if !is_complete || change.value.is_some() {
                    self.run.push(change);
                }
            }
            merge.advance()?;
        }
        self.leave_key();
        Ok(Phase::Keys(merge))
    }

    /// Begins to read the key of the position version by version, and collects its base if that is
    /// still due.
    fn enter_key(&mut self) -> Result<Phase> {
        if !(self.selects)(&self.key) {
            self.leave_key();
            return Ok(Phase::Seek);
        }
        let key = Bytes::copy_from_slice(&self.key);
        let range = KeyRange::new((Bound::Included(key.clone()), Bound::Included(key)));
        if self.with_base && self.after == 0 {
            let mut merge = self.merge(&range, Direction::Forward, SeqRange::to(self.since))?;
            while let Some(head) = merge.head().filter(|head| head.key() == self.key) {
                self.passed.count()?;
                if head.seq() <= self.since {
                    self.run.extend(Some(change(head)?).filter(|base| base.value.is_some()));
                    break;
                }
                merge.advance()?;
            }
        }
        self.after = self.after.max(self.since);
        let seqs = SeqRange { min: self.after.saturating_add(1), max: self.upto };
        Ok(Phase::Versions(self.merge(&range, Direction::Backward, seqs)?))
    }

    /// Collects the next version of the key of the position.
    fn collect_version(&mut self, mut merge: Merge) -> Result<Phase> {
        let is_left =
            |head: &&Source, cursor: &Self| head.key() == cursor.key && head.seq() <= cursor.upto;
        while let Some(head) = merge.head().filter(|head| is_left(head, self)) {
            self.passed.count()?;
            if head.seq() > self.after {
                self.after = head.seq();
                self.run.push(change(head)?);
                merge.advance()?;
                return Ok(Phase::Versions(merge));
            }
            merge.advance()?;
        }
        self.leave_key();
        Ok(Phase::Seek)
    }

    /// Moves the position to the smallest possible next key.
    fn leave_key(&mut self) {
        self.key.push(0);
        self.after = 0;
        self.has_moved = true;
    }

    fn is_past_end(&self, key: &[u8]) -> bool {
        self.upper.as_ref().is_some_and(|upper| key >= upper.as_ref())
    }

    /// Returns a merge that has at least the records of `range` in `seqs`. It leaves out only whole
    /// memtables, tables and blocks, so that every record that is examined is also counted.
    fn merge(&self, range: &KeyRange, direction: Direction, seqs: SeqRange) -> Result<Merge> {
        let key = range.lower.as_deref().unwrap_or_default();
        let mut sources = Vec::new();
        for memtable in self.state.memtables().filter(|m| m.end().point.revision.0 >= seqs.min) {
            let cursor = match direction {
                Direction::Forward => memtable.forward(Family::Data, Some((key, seqs.max))),
                Direction::Backward => memtable.backward(Family::Data, Some((key, seqs.min - 1))),
            };
            sources.push(Source::Memory(MemorySource::new(cursor, direction, u64::MAX)));
        }
        self.state.version.block_sources(range, direction, seqs, &mut sources)?;
        Ok(Merge::new(sources, direction))
    }
}

fn change(source: &Source) -> Result<Change> {
    Ok(Change {
        revision: Revision(source.seq()),
        ordinal: source.ordinal(),
        key: Bytes::copy_from_slice(source.key()),
        value: owned_value(source)?,
    })
}

//! A range scan: iterates over the live records of a key range, in either direction.
//!
//! It merges the streams of all memtables and tables, and returns the newest visible version of
//! each key. It skips *gaps*, known runs of deleted keys. A *list* is a scan that may read the
//! *outline* of a table: the newest record of each key, with only the head (first bytes) of its
//! value.
//!
//! A `Source` is the stream of one memtable or of tables, and `Merge` combines them in key order. A
//! *family* is a column family.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use crate::engine::search;
use crate::error::{Error, Result};
use crate::read::list::ListScan;
use crate::read::merge::Merge;
use crate::read::source::{Direction, STEPS_BEFORE_SEEK, Source};
use crate::table::{FamilyProperties, Lookup, ReadMode, StoredValue, key_hash};
use crate::tombstone::{FragmentedTombstones, successor};
use crate::tree::TreeState;
use crate::types::{Family, Record};

/// A scan reports its steps over tombstones to the active memtable, which is flushed early if they
/// become expensive. It reports them in units of this many; fewer cost less than the rest of a
/// request.
const STEPS_REPORTED: u64 = 256;

/// A function that returns whether the caller still waits for a read.
pub type IsWanted = Arc<dyn Fn() -> bool + Send + Sync>;

/// Keys from `lower` (inclusive) to `upper` (exclusive).
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyRange {
    pub(crate) lower: Option<Bytes>,
    pub(crate) upper: Option<Bytes>,
}

impl KeyRange {
    pub(crate) fn new((lower, upper): (Bound<Bytes>, Bound<Bytes>)) -> Self {
        let lower = match lower {
            Bound::Unbounded => None,
            Bound::Included(key) => Some(key),
            Bound::Excluded(key) => Some(successor(&key)),
        };
        let upper = match upper {
            Bound::Unbounded => None,
            Bound::Included(key) => Some(successor(&key)),
            Bound::Excluded(key) => Some(key),
        };
        Self { lower, upper }
    }

    /// Whether no key is in it.
    pub(crate) fn is_empty(&self) -> bool {
        let lower = self.lower.as_deref().unwrap_or_default();
        self.upper.as_deref().is_some_and(|upper| upper <= lower)
    }

    #[inline]
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        !self.is_passed(key, Direction::Forward) && !self.is_passed(key, Direction::Backward)
    }

    /// Whether a table's column family with these bounds can hold keys of the range.
    pub(crate) fn touches(&self, family: &FamilyProperties) -> bool {
        self.lower.as_ref().is_none_or(|l| *l <= family.key_max)
            && self.upper.as_ref().is_none_or(|u| family.key_min < *u)
    }

    /// Whether `key` is past the end that a stream in `direction` runs towards.
    #[inline]
    pub(crate) fn is_passed(&self, key: &[u8], direction: Direction) -> bool {
        match direction {
            Direction::Forward => self.upper.as_ref().is_some_and(|u| key >= u.as_ref()),
            Direction::Backward => self.lower.as_ref().is_some_and(|l| key < l.as_ref()),
        }
    }
}

/// Counts the records read, and periodically checks whether the read was canceled.
#[derive(Default)]
pub(crate) struct ReadProgress {
    pub(super) records: usize,
    pub(super) is_wanted: Option<IsWanted>,
}

impl ReadProgress {
    pub(crate) fn count(&mut self) -> Result<()> {
        self.add(1)
    }

    #[inline]
    fn add(&mut self, records: usize) -> Result<()> {
        self.records += records;
        let is_due = self.records % Scan::RECORDS_PER_CANCEL_CHECK < records;
        match &self.is_wanted {
            Some(is_wanted) if is_due && !is_wanted() => Err(Error::Canceled),
            _ => Ok(()),
        }
    }
}

/// Iterates over live records. Owns the memtables and tables it began with, so flushes and
/// compactions do not disturb it. Ends after the first error.
pub struct Scan {
    merge: Merge,
    family: Family,
    /// Records with higher sequence numbers are invisible.
    seq_max: u64,
    range: KeyRange,
    direction: Direction,
    /// A buffer for the key that is being passed.
    key: Vec<u8>,
    failed: bool,
    passed: ReadProgress,
    /// Steps over tombstones of the active memtable.
    tombstone_steps: u64,
    /// Range tombstones that apply to the scan; usually none.
    range_tombstones: FragmentedTombstones,
    /// Set for a list, whose sources may be outlines.
    list: Option<ListScan>,
    /// Keeps the tables and memtables alive.
    state: Arc<TreeState>,
}

impl Scan {
    /// Records read between two checks whether the result is still wanted.
    pub const RECORDS_PER_CANCEL_CHECK: usize = 1_024;

    /// Creates a scan of `sources`, which are the streams of `state`, newest first.
    pub(crate) fn new(
        state: Arc<TreeState>,
        sources: Vec<Source>,
        (family, seq_max): (Family, u64),
        range: KeyRange,
        direction: Direction,
    ) -> Self {
        let merge = Merge::new(sources, direction);
        let range_tombstones = state.range_tombstones(family, &range, seq_max);
        Self {
            merge,
            family,
            seq_max,
            tombstone_steps: 0,
            range,
            direction,
            key: Vec::new(),
            failed: false,
            passed: ReadProgress::default(),
            range_tombstones,
            list: None,
            state,
        }
    }

    /// Makes the scan a list.
    pub(crate) fn listing(mut self, list: ListScan) -> Self {
        self.list = Some(list);
        self
    }

    /// Makes the scan fail with [`Error::Canceled`] soon after `is_wanted` returns false, even if
    /// it finds no live records.
    #[must_use]
    pub fn while_wanted(mut self, is_wanted: Option<IsWanted>) -> Self {
        self.passed.is_wanted = is_wanted;
        self
    }

    /// Returns the number of records read so far, hidden ones included: the cost of the scan. Going
    /// forward, the older versions of a key in one table or memtable count as one.
    pub fn passed(&self) -> usize {
        self.passed.records
    }

    /// Implements [`Engine::visit_keys`](crate::Engine::visit_keys), for forward scans only.
    pub(crate) fn visit_keys(
        mut self,
        blobs_know_expiry: bool,
        expires_at: fn(&[u8]) -> Option<u64>,
        mut visit: impl FnMut(&[u8], Option<u64>) -> bool,
    ) -> Result<()> {
        while let Some(head) = self.merge.head() {
            let key = head.key();
            if self.range.is_passed(key, self.direction) {
                break;
            }
            let is_hidden =
                self.range_tombstones.hides(key, (head.seq(), head.ordinal()), u64::MAX);
            let expiry = match head.stored()? {
                _ if is_hidden => None,
                StoredValue::Tombstone => None,
                StoredValue::Inline(value) => Some(expires_at(value)),
                StoredValue::Blob(reference) if blobs_know_expiry => Some(reference.expires_at),
                StoredValue::Blob(_) => head.value_bytes()?.map(|value| expires_at(&value)),
            };
            if expiry.is_some_and(|expiry| !visit(key, expiry)) {
                break;
            }
            self.pass_key(expiry.is_some())?;
        }
        Ok(())
    }

    /// Visits the live keys of a list in order until `visit` returns false, each with its sequence
    /// number and at least the head of its value (see [`HeadBytes`](crate::HeadBytes)). Reads a
    /// value only if no outline has its head.
    ///
    /// # Panics
    /// On a scan that is no list.
    ///
    /// # Errors
    /// As the iterator.
    pub fn visit_heads(mut self, mut visit: impl FnMut(Bytes, u64, &[u8]) -> bool) -> Result<()> {
        let Some(mut list) = self.list.take() else { panic!("only a list has heads") };
        while let Some(head) = self.merge.head() {
            let (key, seq) = (head.key(), head.seq());
            if self.range.is_passed(key, self.direction) {
                break;
            }
            let is_hidden = self.range_tombstones.hides(key, (seq, head.ordinal()), u64::MAX);
            let stored = head.stored()?;
            let is_live = !stored.is_tombstone();
            let continues = match stored {
                _ if is_hidden => true,
                StoredValue::Tombstone => true,
                StoredValue::Inline(value) => visit(list.copy(key), seq, value),
                StoredValue::Blob(_) => {
                    head.value_bytes()?.is_none_or(|value| visit(list.copy(key), seq, &value))
                }
            };
            if !continues {
                break;
            }
            self.pass_key(is_live)?;
        }
        Ok(())
    }

    /// Visits the live keys in order, each with the length of its value, until `visit` returns
    /// false; the next call continues after that key. Returns false once there are no more keys.
    /// Reads no blob value.
    ///
    /// # Panics
    /// On a scan that runs backward, and on a list.
    ///
    /// # Errors
    /// As the iterator.
    pub fn visit_lengths(&mut self, mut visit: impl FnMut(&[u8], usize) -> bool) -> Result<bool> {
        assert_eq!(
            self.direction,
            Direction::Forward,
            "only a forward scan meets new versions first"
        );
        assert!(self.list.is_none(), "an outline does not know the lengths of values");
        let mut continues = true;
        while continues && let Some(head) = self.merge.head() {
            let key = head.key();
            if self.range.is_passed(key, self.direction) {
                return Ok(false);
            }
            let is_hidden =
                self.range_tombstones.hides(key, (head.seq(), head.ordinal()), u64::MAX);
            let bytes = match head.stored()? {
                _ if is_hidden => None,
                StoredValue::Tombstone => None,
                StoredValue::Inline(value) => Some(value.len()),
                StoredValue::Blob(reference) => Some(reference.raw as usize),
            };
            continues = bytes.is_none_or(|bytes| visit(key, bytes));
            self.pass_key(bytes.is_some())?;
        }
        Ok(!continues)
    }

    fn forward(&mut self) -> Result<Option<(Bytes, Record)>> {
        while let Some(head) = self.merge.head() {
            if self.range.is_passed(head.key(), self.direction) {
                return Ok(None);
            }
            let found = record(head, &self.range_tombstones, self.list.as_mut())?;
            self.pass_key(found.is_some())?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// Moves forward past all versions of the key at the head, or past its gap.
    #[inline]
    fn pass_key(&mut self, is_live: bool) -> Result<()> {
        if !is_live && self.skip_gap()? {
            return self.passed.count();
        }
        self.passed.add(self.merge.pass_key(&mut self.key)?)
    }

    /// Skips the gap of the deleted record at the head. Returns false if it is in none.
    fn skip_gap(&mut self) -> Result<bool> {
        if self.merge.is_head_newest() {
            self.tombstone_steps += 1;
            if self.tombstone_steps.is_multiple_of(STEPS_REPORTED) {
                self.state.active.count_tombstone_steps(STEPS_REPORTED);
            }
        }
        Ok(self.merge.skip_gap(self.family, self.seq_max, self.state.version.number())?.is_some())
    }

    fn backward(&mut self) -> Result<Option<(Bytes, Record)>> {
        while let Some(head) = self.merge.head() {
            if self.range.is_passed(head.key(), self.direction) {
                return Ok(None);
            }
            let key = Bytes::copy_from_slice(head.key());
            let newest = self.pass_key_backward(key)?;
            if newest.is_some() {
                return Ok(newest);
            }
        }
        Ok(None)
    }

    /// Moves backward past all versions of `key`, and returns the newest one, which comes last.
    fn pass_key_backward(&mut self, key: Bytes) -> Result<Option<(Bytes, Record)>> {
        let mut newest = None;
        for _ in 0..STEPS_BEFORE_SEEK {
            let Some(head) = self.merge.head().filter(|head| head.key() == key) else {
                return Ok(newest);
            };
            self.passed.count()?;
            newest = record(head, &self.range_tombstones, None)?;
            if newest.is_some() || !self.skip_gap()? {
                self.merge.advance()?;
            }
        }
        self.merge.skip_to(&key)?;
        let hash = key_hash(self.family, &key);
        Ok(match search(&self.state, self.family, &key, hash, self.seq_max, ReadMode::FromDisk)? {
            Lookup::Found(newest) => newest.map(|record| (key, record)),
            Lookup::Absent | Lookup::NeedsIo(_) => None,
        })
    }
}

/// Returns the current record of a source; `None` if it is a tombstone or one of `range_tombstones`
/// hides it.
#[inline]
fn record(
    source: &Source,
    range_tombstones: &FragmentedTombstones,
    list: Option<&mut ListScan>,
) -> Result<Option<(Bytes, Record)>> {
    let (seq, ordinal) = (source.seq(), source.ordinal());
    if range_tombstones.hides(source.key(), (seq, ordinal), u64::MAX) {
        return Ok(None);
    }
    let found = match list {
        Some(list) => list.take(source)?,
        None => source.value_bytes()?.map(|value| (Bytes::copy_from_slice(source.key()), value)),
    };
    Ok(found.map(|(key, value)| (key, Record { seq, ordinal, value })))
}

impl Iterator for Scan {
    type Item = Result<(Bytes, Record)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let next = match self.direction {
            Direction::Forward => self.forward(),
            Direction::Backward => self.backward(),
        };
        self.failed = !matches!(next, Ok(Some(_)));
        next.transpose()
    }
}

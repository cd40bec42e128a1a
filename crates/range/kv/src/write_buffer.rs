//! The write buffer of one `apply` call: the state of the engine (the LSM tree), overlaid with the
//! changes of the log entries applied so far.
//!
//! Reads see those changes, so a later command observes an earlier one of the same batch. A
//! transaction takes a savepoint, and rolls back to it if a step is refused. At the end, the buffer
//! becomes one engine batch and a list of watch events.
//!
//! Keys are in the engine's `data` column family, and have versions. The *internal* families hold
//! leases, locks, sessions, the expiry index and metadata, without versions. A *run* is a bulk
//! deletion: very many keys in one revision, stored as one write with a compact list of them. A
//! record is *foreign* if it belongs to another range (shard) since a split.
//!
//! Owns: reads that see earlier changes of the same `apply` call, savepoints, the final batch.
//! Must never know: the meaning of an operation.
//! Invariants:
//! * Nothing reaches the engine before [`WriteBuffer::into_batch`]; one call makes one batch.
//! * A read returns the same whether the record is in the engine, was prefetched, or was changed
//!   earlier in the call.
//! * An interval that [`WriteBuffer::delete_range`] has deleted contains only records that were set
//!   afterwards, and none of the engine's.
//! * Reads of internal families never return a foreign record. For `data`, the caller checks that.
//! * A run hides its keys in the engine, and also the records that attach them to leases.
//! * After [`WriteBuffer::roll_back`] every read returns the same as at the savepoint.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::{Batch, Engine, Family, IsWanted, Placeholder, ReadPoint, Record, Scan};
use holdfast_model::limits::RANGE_DELETE_KEYS_MAX;
use holdfast_model::{LeaseId, Revision, Span};
use prost::Message;
use smallvec::SmallVec;

use crate::arena::Arena;
use crate::empty_interval::EmptyInterval;
use crate::entry::{HEADER_BYTES_MAX, unread_record};
use crate::foreign::is_owned;
use crate::key_map::KeyMap;
use crate::live::record_lengths;
use crate::prefetch::Prefetched;
use crate::records::{
    Attachment, ExpiryClass, ExpiryEntry, ExpiryFloors, attachment_from_key, attachment_key,
    decode_record, family_name, lease_from_key,
};
use crate::split_hazards::SplitHazards;
use crate::tally::{SignedSize, Tally};
use crate::{Entry, Error, Event, EventKind, KeyRun, Previous, Result};

/// Longest previous value kept in memory for watchers while its key is changed, bytes. A longer one
/// is read on demand; otherwise a request of a few hundred bytes that changes many keys would load
/// gigabytes into memory.
pub(crate) const VALUE_HELD_BYTES_MAX: usize = 32 << 10;
/// Maximum number of bytes of all such values together: a short request may change a thousand keys,
/// and one call may apply many requests.
const HELD_BYTES_MAX: usize = 8 << 20;

/// Bytes with which a deletion counts in the history, besides its key.
const TOMBSTONE_BYTES: usize = 8;

/// A stored version of a key, perhaps without its value.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    /// The value is empty unless `has_value`.
    pub entry: Entry,
    pub has_value: bool,
    /// Length of the value, even if it is left out.
    pub value_bytes: usize,
}

impl Version {
    /// The version with its value.
    pub fn with_value(entry: Entry) -> Self {
        let value_bytes = entry.value.len();
        Self { entry, has_value: true, value_bytes }
    }

    /// The version without its value.
    pub fn without_value(entry: Entry) -> Self {
        let value_bytes = entry.value.len();
        Self { entry: Entry { value: Bytes::new(), ..entry }, has_value: false, value_bytes }
    }

    /// Returns the version as the previous one in the event of the write that replaces it.
    pub fn into_previous(self) -> Previous {
        // `OnDemand`: it is read from the engine if a watcher asks for it.
        if self.has_value { Previous::Loaded(Some(self.entry)) } else { Previous::OnDemand }
    }
}

/// Longest value or record that is copied out of the block it was read from, bytes. A slice would
/// keep the whole block in memory.
const COPIED_BYTES_MAX: usize = (2 << 10) + HEADER_BYTES_MAX;

/// Returns a value or record without a reference to the block that contains it, if it is short.
pub(crate) fn detached(value: Bytes) -> Bytes {
    if value.len() <= COPIED_BYTES_MAX { Bytes::copy_from_slice(&value) } else { value }
}

/// A budget for values in memory, bytes.
pub(crate) struct ByteBudget(AtomicUsize);

impl ByteBudget {
    pub fn new(bytes: usize) -> Self {
        Self(AtomicUsize::new(bytes))
    }

    /// Takes `bytes` from the budget; returns false and takes nothing if less is left.
    pub fn try_take(&self, bytes: usize) -> bool {
        let less = |left: usize| left.checked_sub(bytes);
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }

    /// Uses up the budget.
    pub fn exhaust(&self) {
        self.0.store(0, Ordering::Relaxed);
    }

    pub fn is_exhausted(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }
}

/// A budget for values that only watchers may need.
pub(crate) struct ValueBudget(ByteBudget);

impl Default for ValueBudget {
    fn default() -> Self {
        Self(ByteBudget::new(HELD_BYTES_MAX))
    }
}

impl ValueBudget {
    /// Returns the version, with its value if that is short and the budget allows it.
    pub fn keep(&self, entry: Entry) -> Version {
        let mut version = self.keep_detached(entry);
        version.entry.value = detached(version.entry.value);
        version
    }

    /// Does the same for an entry whose value is [`detached`] already.
    pub fn keep_detached(&self, entry: Entry) -> Version {
        let is_short = entry.value.len() <= VALUE_HELD_BYTES_MAX;
        if is_short && self.0.try_take(entry.value.len()) {
            Version::with_value(entry)
        } else {
            Version::without_value(entry)
        }
    }

    /// Returns the previous version for an event, on demand if the budget does not allow its value.
    fn previous(&self, previous: Previous) -> Previous {
        match previous {
            Previous::Loaded(Some(entry)) if !self.0.try_take(entry.value.len()) => {
                Previous::OnDemand
            }
            previous => previous,
        }
    }
}

/// The lengths of records at `start_point` that scans have seen, so that deletions need not look
/// them up again. It holds at most the keys of one deletion: one call may apply a thousand commands
/// that only compare keys, and all of these would take gigabytes.
#[derive(Default)]
struct RecordLengths(KeyMap<usize>);

impl RecordLengths {
    fn note(&mut self, key: &Bytes, record_bytes: usize) {
        if self.0.len() < RANGE_DELETE_KEYS_MAX {
            self.0.insert(key.clone(), record_bytes);
        }
    }

    fn get(&self, key: &Bytes) -> Option<usize> {
        self.0.get(key).copied()
    }
}

/// The metadata of a write.
#[derive(Clone, Copy)]
struct WriteInfo {
    ordinal: u32,
    /// Whether it was imported, and so has no event.
    is_imported: bool,
    /// Whether the key's newest version before it is a put, expired or not. The engine counts keys
    /// by it, and never corrects it.
    existed: bool,
    /// The preceding write of the same key in this call, apart from runs.
    before: Option<usize>,
}

/// The engine's version of a key that a run deletes; all 0 if this call had replaced it.
#[derive(Clone, Copy, Default)]
pub(crate) struct DeletedVersion {
    pub record_bytes: usize,
    pub lease: LeaseId,
}

/// A write that deletes many keys.
struct BulkDelete {
    /// Its index among the writes.
    at: usize,
    revision: Revision,
    keys: KeyRun,
    /// One for each key.
    removed: Vec<DeletedVersion>,
}

/// The written keys in order, for scans. It may have keys whose writes were rolled back.
#[derive(Default)]
struct SortedKeys {
    keys: BTreeSet<Bytes>,
    /// The number of writes that it covers. The next scan adds the others.
    writes: usize,
}

/// Returns the version that a write leaves.
fn live(write: &Event) -> Option<&Entry> {
    (write.kind == EventKind::Put).then_some(&write.entry)
}

/// The keys from `start` up to `end` in an internal family.
struct Interval {
    family: Family,
    start: Bytes,
    end: Bytes,
}

impl Interval {
    fn contains(&self, family: Family, key: &Bytes) -> bool {
        self.family == family && self.start <= *key && *key < self.end
    }
}

/// A record to restore when a savepoint is rolled back.
struct Undo {
    family: Family,
    key: Bytes,
    overlaid: Option<Option<Bytes>>,
}

/// A state to roll back to.
pub(crate) struct Savepoint {
    writes: usize,
    deleted_ranges: usize,
    revision: Revision,
    split_hazards: SplitHazards,
}

/// The engine's state overlaid with the changes of one `apply` call.
pub(crate) struct WriteBuffer<'a> {
    engine: &'a Engine,
    /// The engine's read point when the call began.
    start_point: ReadPoint,
    /// The newest revision, including changes of this call.
    pub revision: Revision,
    /// Range time of the entry being applied.
    pub clock_ms: u64,
    /// The key hashes that the range owns; records outside are foreign.
    pub span: Span,
    /// The leases and transactions that a split could break.
    pub split_hazards: SplitHazards,
    /// The expiry index has no live entries before these times, except foreign ones.
    pub floors: ExpiryFloors,
    /// An interval known to be empty, which scans skip.
    pub known_empty: EmptyInterval,
    /// The earliest entry that this call put into the expiry index, even if it was rolled back.
    pub earliest_due_ms: u64,
    /// As `earliest_due_ms`, for leases, locks and sessions only.
    pub earliest_urgent_ms: u64,
    /// Number of entries removed from the expiry index; each leaves a tombstone for a while.
    pub expiry_removals: u64,
    /// Whether one of those was the entry of a key.
    pub has_key_expiry_removals: bool,
    /// Memory for keys and records that are set.
    pub arena: Arena,
    /// The newest version of keys at `start_point`.
    fetched: KeyMap<Option<Version>>,
    /// Budget in `fetched` for values that were not prefetched.
    held: ValueBudget,
    /// Budget for the previous values in events.
    held_in_events: ValueBudget,
    /// Records of internal families at `start_point`.
    records: BTreeMap<(Family, Bytes), Option<Bytes>>,
    /// The changes of keys. They end up as the events of the call, without being moved.
    writes: Vec<Event>,
    /// One for each of `writes`.
    infos: SmallVec<[WriteInfo; 1]>,
    /// The last write of each key, apart from runs.
    latest: KeyMap<usize>,
    runs: Vec<BulkDelete>,
    sorted: RefCell<SortedKeys>,
    internal: BTreeMap<(Family, Bytes), Option<Bytes>>,
    /// Intervals of internal families whose stored records are deleted.
    deleted_ranges: Vec<Interval>,
    undo: Option<Vec<Undo>>,
    /// The last entry whose value was loaded on demand. Many items may need the same long value,
    /// and each needs it more than once.
    last_loaded: RefCell<Option<Entry>>,
    /// `None` if live data is not counted.
    scanned: Option<RefCell<RecordLengths>>,
    /// Ends scans of the engine early; see [`WriteBuffer::limit_scans`].
    scan_limit: Option<IsWanted>,
}

impl<'a> WriteBuffer<'a> {
    /// Returns the state at `start_point` (revision 1 if nothing was ever applied), with the
    /// prefetched records `known`. `counts` is whether [`WriteBuffer::count_changes`] has to count
    /// live data.
    pub fn new(
        engine: &'a Engine,
        start_point: ReadPoint,
        known: Prefetched,
        floors: ExpiryFloors,
        known_empty: EmptyInterval,
        counts: bool,
    ) -> Self {
        // Most keys are prefetched because they are written.
        let keys = known.data.len();
        let mut latest = KeyMap::default();
        latest.reserve(keys);
        Self {
            engine,
            start_point,
            revision: start_point.revision.max(Revision(1)),
            clock_ms: start_point.clock_ms,
            span: Span::ALL,
            split_hazards: SplitHazards::default(),
            floors,
            known_empty,
            earliest_due_ms: u64::MAX,
            earliest_urgent_ms: u64::MAX,
            expiry_removals: 0,
            has_key_expiry_removals: false,
            arena: Arena::default(),
            fetched: known.data,
            held: ValueBudget::default(),
            held_in_events: ValueBudget::default(),
            records: known.records,
            writes: Vec::with_capacity(keys),
            infos: SmallVec::with_capacity(keys),
            latest,
            runs: Vec::new(),
            sorted: RefCell::default(),
            internal: BTreeMap::new(),
            deleted_ranges: Vec::new(),
            undo: None,
            last_loaded: RefCell::default(),
            scanned: counts.then(RefCell::default),
            scan_limit: None,
        }
    }

    /// Returns the last write of `key` in this call.
    fn last_write(&self, key: &Bytes) -> Option<&Event> {
        self.write_upto(key, Revision(u64::MAX))
    }

    /// Returns the last write of `key` in this call that is not after `revision`.
    #[inline]
    fn write_upto(&self, key: &Bytes, revision: Revision) -> Option<&Event> {
        let mut own = self.latest.get(key).copied();
        while let Some(later) = own.filter(|at| self.writes[*at].entry.revision > revision) {
            own = self.infos[later].before;
        }
        let run = self.runs.iter().rfind(|run| run.revision <= revision && run.keys.contains(key));
        self.writes.get(own.max(run.map(|run| run.at))?)
    }

    /// Whether this call has written `key`, other than in a run.
    pub fn has_own_write(&self, key: &Bytes) -> bool {
        self.latest.contains_key(key)
    }

    /// Returns the newest versions of those of `keys` that exist, in the order of `keys`, for their
    /// removal: values may be missing, and entries with long ones unread ([`Entry::is_unread`]).
    pub fn entries_to_delete(&self, keys: &[Bytes]) -> Result<Vec<Entry>> {
        let is_unknown =
            |key: &&Bytes| !self.latest.contains_key(key) && !self.fetched.contains_key(key);
        let unknown = keys.iter().filter(is_unknown).cloned().collect();
        // Never added to `fetched`, whose versions later writes rely on.
        let stored: KeyMap<Option<Version>> = newest_of(
            self.engine,
            unknown,
            self.start_point,
            Some(unread_record),
            Version::without_value,
        )?
        .into();
        let newest = |key: &Bytes| match self.last_write(key) {
            Some(write) => live(write).cloned(),
            None => {
                let known = self.fetched.get(key).or_else(|| stored.get(key));
                known.and_then(Option::as_ref).map(|version| version.entry.clone())
            }
        };
        Ok(keys.iter().filter_map(newest).collect())
    }

    /// Returns the newest version of `key`, expired or not; [`WriteBuffer::load_value`] reads its
    /// value.
    pub fn newest(&mut self, key: &Bytes) -> Result<Option<Version>> {
        if let Some(write) = self.last_write(key) {
            return Ok(live(write).cloned().map(Version::with_value));
        }
        if let Some(known) = self.fetched.get(key) {
            return Ok(known.clone());
        }
        let record = self.engine.get(Family::Data, key, self.start_point)?;
        let entry = record.map(|r| decode(key.clone(), r)).transpose()?;
        let version = entry.map(|entry| self.held.keep(entry));
        self.fetched.insert(key.clone(), version.clone());
        Ok(version)
    }

    /// Returns the entry of a version from [`WriteBuffer::newest`], with its value.
    pub fn load_value(&self, version: &Version) -> Result<Entry> {
        if version.has_value {
            return Ok(version.entry.clone());
        }
        // A version written by this call is whole, so this one is stored in the engine.
        let Entry { key, revision, .. } = &version.entry;
        let mut last_loaded = self.last_loaded.borrow_mut();
        let is_requested = |entry: &&Entry| entry.revision == *revision && entry.key == *key;
        if let Some(entry) = last_loaded.as_ref().filter(is_requested) {
            return Ok(entry.clone());
        }
        let record = self.engine.get(Family::Data, key, self.start_point)?;
        let missing = Error::MalformedRecord { family: "data", what: "version has no record" };
        let entry = decode(key.clone(), record.ok_or(missing)?)?;
        *last_loaded = Some(entry.clone());
        Ok(entry)
    }

    /// Returns the version of `key` at `revision`, which must not be compacted.
    pub fn get_at(&self, key: &Bytes, revision: Revision) -> Result<Option<Entry>> {
        if let Some(write) = self.write_upto(key, revision) {
            return Ok(live(write).cloned());
        }
        let point = self.start_point.at_revision(self.start_point.revision.min(revision));
        let record = self.engine.get(Family::Data, key, point)?;
        record.map(|r| decode(key.clone(), r)).transpose()
    }

    /// Visits the keys of `[start, end)` at `revision` in order, until `visit` returns
    /// [`Visit::Stop`].
    pub fn scan(
        &self,
        start: &Bytes,
        end: &Bytes,
        revision: Revision,
        mut visit: impl FnMut(Entry) -> Result<Visit>,
    ) -> Result<()> {
        if !end.is_empty() && start >= end {
            return Ok(());
        }
        let overlay = self.overlay(start, end, revision);
        let hides = |run: &&BulkDelete| run.revision <= revision && run.keys.overlaps(start, end);
        let runs: Vec<&BulkDelete> = self.runs.iter().filter(hides).collect();
        let point = self.start_point.at_revision(self.start_point.revision.min(revision));
        let stored = self.stored(Family::Data, start, end, point)?;
        let scanned = self.scanned.as_ref().filter(|_| point.revision == self.start_point.revision);
        merge(stored, overlay, |key, value| {
            if matches!(value, Merged::Stored(_)) && runs.iter().any(|run| run.keys.contains(&key))
            {
                return Ok(Visit::Continue);
            }
            visit(match value {
                Merged::Stored(record) => {
                    if let Some(scanned) = scanned {
                        scanned.borrow_mut().note(&key, record.value.len());
                    }
                    decode(key, record)?
                }
                Merged::Overlaid(entry) => entry,
            })
        })
    }

    /// Returns the versions at `revision` of those keys of `[start, end)` that have own writes.
    fn overlay(
        &self,
        start: &Bytes,
        end: &Bytes,
        revision: Revision,
    ) -> BTreeMap<Bytes, Option<Entry>> {
        let sorted = &mut *self.sorted.borrow_mut();
        let unsorted = self.writes.iter().skip(sorted.writes);
        sorted.keys.extend(unsorted.map(|write| write.entry.key.clone()));
        sorted.writes = self.writes.len();
        let version =
            |key: &Bytes| Some((key.clone(), live(self.write_upto(key, revision)?).cloned()));
        sorted.keys.range::<Bytes, _>(interval(start, end)).filter_map(version).collect()
    }

    /// Returns the engine's live records of `[start, end)`.
    fn stored(&self, family: Family, start: &Bytes, end: &Bytes, at: ReadPoint) -> Result<Scan> {
        let scan = self.engine.scan(family, interval(start, end), at, false)?;
        Ok(scan.while_wanted(self.scan_limit.clone()))
    }

    /// Makes scans fail with [`Error::Canceled`] once they have read about `records_max` records
    /// together, deleted ones included. That differs between replicas, so it must not affect the
    /// state.
    pub fn limit_scans(&mut self, records_max: Option<usize>) {
        self.scan_limit = records_max.map(|records_max| -> IsWanted {
            let left = ByteBudget::new(records_max);
            Arc::new(move || left.try_take(Scan::RECORDS_PER_CANCEL_CHECK))
        });
    }

    /// Whether `key`, which does not exist, was deleted at or after `revision`. Deletions before
    /// this call are examined only with `checks_engine`; `revision` must not be compacted then.
    pub fn is_deleted_since(
        &self,
        key: &Bytes,
        revision: Revision,
        checks_engine: bool,
    ) -> Result<bool> {
        if let Some(write) = self.last_write(key) {
            return Ok(write.entry.revision >= revision);
        }
        if !checks_engine || revision > self.start_point.revision {
            return Ok(false);
        }
        let newest = self.engine.versions(key, self.start_point, 1, 1)?;
        Ok(newest.first().is_some_and(|deletion| deletion.revision >= revision))
    }

    /// Returns the revision of the first change of `key` after `after`, which must not be
    /// compacted. Cost: a binary search, since the engine lists the newest versions first.
    pub fn next_change(&self, key: &Bytes, after: Revision) -> Result<Option<Revision>> {
        let (mut low, mut high, mut next) = (after.0, self.start_point.revision.0, None);
        // The key has no version in `(after, low]`, and none between `high` and `next`.
        while low < high {
            let probe = high - (high - low) / 2;
            let found =
                self.engine.versions(key, self.start_point.at_revision(Revision(probe)), 1, 1)?;
            match found.first().map(|change| change.revision).filter(|found| *found > after) {
                Some(revision) => (high, next) = (revision.0 - 1, Some(revision)),
                None => low = probe,
            }
        }
        let has_key = |write: &&Event| {
            write.run.as_ref().map_or(write.entry.key == *key, |run| run.contains(key))
        };
        let mut unstored = self.writes.iter().filter(has_key).map(|write| write.entry.revision);
        Ok(next.or_else(|| unstored.find(|revision| *revision > after)))
    }

    /// Records a version under its own revision, without an event. It must be newer than all
    /// versions of its key. `existed` is whether [`WriteBuffer::newest`] finds the key.
    pub fn import(&mut self, kind: EventKind, entry: Entry, ordinal: u32, existed: bool) {
        self.revision = self.revision.max(entry.revision);
        let info = WriteInfo { ordinal, is_imported: true, existed, before: None };
        self.push(Event { kind, entry, previous: Previous::OnDemand, run: None }, info);
    }

    /// Records one change of a key under `entry.revision`. A removal needs only the key and
    /// revision of `entry`. `existed` is whether [`WriteBuffer::newest`] finds the key.
    pub fn write(
        &mut self,
        kind: EventKind,
        entry: Entry,
        ordinal: u32,
        previous: Previous,
        existed: bool,
    ) {
        assert!(
            entry.revision > self.start_point.revision,
            "a change is newer than what is applied"
        );
        let previous = self.held_in_events.previous(previous);
        let info = WriteInfo { ordinal, is_imported: false, existed, before: None };
        self.push(Event { kind, entry, previous, run: None }, info);
    }

    /// Records the deletion of existing keys, and of the attachments that `removed` names. Their
    /// ordinals count up from `ordinal`.
    pub fn delete_run(
        &mut self,
        keys: KeyRun,
        removed: Vec<DeletedVersion>,
        revision: Revision,
        ordinal: u32,
    ) {
        assert!(revision > self.start_point.revision, "a change is newer than what is applied");
        let Some(write) = Event::of_run(keys.clone(), revision) else { return };
        self.runs.push(BulkDelete { at: self.writes.len(), revision, keys, removed });
        self.writes.push(write);
        self.infos.push(WriteInfo { ordinal, is_imported: false, existed: true, before: None });
    }

    #[inline]
    fn push(&mut self, write: Event, info: WriteInfo) {
        if crate::audit::checks_invariants() {
            let is_own = is_owned(self.span, Family::Data, &write.entry.key);
            assert!(is_own, "no key outside the span is written");
        }
        if write.kind == EventKind::Put {
            self.known_empty.note_put(&write.entry.key);
        }
        let before = self.latest.insert(write.entry.key.clone(), self.writes.len());
        self.writes.push(write);
        self.infos.push(WriteInfo { before, ..info });
    }

    /// Adds the changes of this call within the span to `tally`, if they are counted. Reads the
    /// lengths of removed records that nothing has looked up yet.
    pub fn count_changes(&self, tally: &mut Tally) -> Result<()> {
        let Some(scanned) = self.scanned.as_ref().map(RefCell::borrow) else { return Ok(()) };
        let mut unknown = Vec::new();
        let version_bytes = |write: &Event| {
            let record = live(write).map(|entry| entry.record_bytes(entry.value.len()));
            write.entry.key.len() + record.unwrap_or(TOMBSTONE_BYTES)
        };
        let mut written_bytes: usize =
            self.writes.iter().filter(|write| write.run.is_none()).map(version_bytes).sum();
        for (key, removed) in self.removed_by_runs().filter(|(_, old)| old.record_bytes > 0) {
            written_bytes += key.len() + TOMBSTONE_BYTES;
            tally.add(self.span, &key, SignedSize::removed(&key, removed.record_bytes));
        }
        for (at, (write, info)) in self.writes.iter().zip(&self.infos).enumerate() {
            if info.before.is_some() || write.run.is_some() {
                continue;
            }
            let key = &write.entry.key;
            match (self.fetched.get(key), scanned.get(key)) {
                _ if self.runs.iter().any(|run| run.at < at && run.keys.contains(key)) => {}
                (Some(Some(old)), _) => {
                    let bytes = old.entry.record_bytes(old.value_bytes);
                    tally.add(self.span, key, SignedSize::removed(key, bytes));
                }
                (Some(None), _) => {}
                (None, Some(bytes)) => tally.add(self.span, key, SignedSize::removed(key, bytes)),
                (None, None) => unknown.push(key.clone()),
            }
            let newest = self.last_write(key);
            if let Some(entry) = newest.and_then(live) {
                tally.add(
                    self.span,
                    key,
                    SignedSize::added(key, entry.record_bytes(entry.value.len())),
                );
            }
        }
        if !unknown.is_empty() {
            let lengths = record_lengths(self.engine, &unknown, self.start_point)?;
            for (key, bytes) in unknown.iter().zip(lengths) {
                if let Some(bytes) = bytes {
                    tally.add(self.span, key, SignedSize::removed(key, bytes));
                }
            }
        }
        tally.finish_batch(self.start_point.revision, self.revision, written_bytes as u64);
        self.count_leases(tally)
    }

    /// Adds the leases that this call has granted or revoked to `tally`.
    fn count_leases(&self, tally: &mut Tally) -> Result<()> {
        let changed = self.internal.iter().filter(|((family, _), _)| *family == Family::Lease);
        for (id, record) in changed {
            let (lease, false) = lease_from_key(&id.1)? else { continue };
            let existed = match self.records.get(id) {
                Some(known) => known.is_some(),
                None => self.engine.get(Family::Lease, &id.1, self.start_point)?.is_some(),
            };
            tally.add_lease(self.span, lease, i64::from(record.is_some()) - i64::from(existed));
        }
        Ok(())
    }

    fn removed_by_runs(&self) -> impl Iterator<Item = (Bytes, &DeletedVersion)> {
        self.runs.iter().flat_map(|run| run.keys.keys().zip(&run.removed))
    }

    /// Whether the changes of the entry at `index` may be in the engine: it precedes this call.
    pub fn is_stored(&self, index: u64) -> bool {
        index <= self.start_point.index.0
    }

    /// Returns the revision of the first deletion or expiry that this call made after `revision`.
    pub fn first_deletion_after(&self, revision: Revision) -> Option<Revision> {
        let later = self.writes.iter().rev().take_while(|write| write.entry.revision > revision);
        later.filter(|write| write.kind != EventKind::Put).map(|write| write.entry.revision).min()
    }

    /// Whether `key` was changed under `revision`.
    pub fn is_written(&self, key: &Bytes, revision: Revision) -> bool {
        let write = self.last_write(key);
        write.is_some_and(|write| write.entry.revision == revision)
    }

    /// Returns the record of `key` in an internal family.
    pub fn record<M: Message + Default>(&self, family: Family, key: &Bytes) -> Result<Option<M>> {
        self.raw(family, key)?.map(|value| decode_record(family_name(family), value)).transpose()
    }

    /// Whether `key` has a record in an internal family, even an empty one.
    pub fn has_record(&self, family: Family, key: &Bytes) -> Result<bool> {
        Ok(self.raw(family, key)?.is_some())
    }

    fn raw(&self, family: Family, key: &Bytes) -> Result<Option<Bytes>> {
        if !is_owned(self.span, family, key) {
            return Ok(None);
        }
        if let Some(value) = self.internal.get(&(family, key.clone())) {
            return Ok(value.clone());
        }
        if self.is_range_deleted(family, key) {
            return Ok(None);
        }
        if let Some(known) = self.records.get(&(family, key.clone())) {
            return Ok(known.clone());
        }
        Ok(self.engine.get(family, key, self.start_point)?.map(|record| record.value))
    }

    /// Sets or removes a record of an internal family.
    pub fn set(&mut self, family: Family, key: Bytes, value: Option<Bytes>) {
        if let Some(undo) = &mut self.undo {
            let overlaid = self.internal.get(&(family, key.clone())).cloned();
            undo.push(Undo { family, key: key.clone(), overlaid });
        }
        self.internal.insert((family, key), value);
    }

    /// Removes all records of `[start, end)` in an internal family. It leaves a single range
    /// tombstone, which costs more than the tombstone of one record, so it is for many records.
    pub fn delete_range(&mut self, family: Family, start: Bytes, end: Bytes) {
        if start >= end {
            return;
        }
        let set = self.internal.range((family, start.clone())..(family, end.clone()));
        let set: Vec<Bytes> = set.map(|((_, key), _)| key.clone()).collect();
        for key in set {
            self.set(family, key, None);
        }
        self.deleted_ranges.push(Interval { family, start, end });
    }

    fn is_range_deleted(&self, family: Family, key: &Bytes) -> bool {
        let detaches = |run: &BulkDelete| match attachment_from_key(key) {
            Ok(Attachment::Key(key)) => run.keys.contains(&key),
            _ => false,
        };
        self.deleted_ranges.iter().any(|interval| interval.contains(family, key))
            || family == Family::Lease && self.runs.iter().any(detaches)
    }

    /// Returns at most `limit` records of `[start, end)` in an internal family, in key order.
    pub fn records(
        &self,
        family: Family,
        interval: (Bytes, Bytes),
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>> {
        let mut all = Vec::new();
        if limit > 0 {
            self.visit_records(family, interval, |key, value| {
                all.push((key, value));
                Ok(if all.len() < limit { Visit::Continue } else { Visit::Stop })
            })?;
        }
        Ok(all)
    }

    /// Visits the records of `[start, end)` in an internal family in key order, until `visit`
    /// returns [`Visit::Stop`].
    pub fn visit_records(
        &self,
        family: Family,
        (start, end): (Bytes, Bytes),
        mut visit: impl FnMut(Bytes, Bytes) -> Result<Visit>,
    ) -> Result<()> {
        if start >= end {
            return Ok(());
        }
        let overlay: BTreeMap<Bytes, Option<Bytes>> = self
            .internal
            .range((family, start.clone())..(family, end.clone()))
            .map(|((_, key), value)| (key.clone(), value.clone()))
            .collect();
        let stored = self.stored(family, &start, &end, self.start_point)?;
        let is_left = |found: &holdfast_lsm::Result<(Bytes, Record)>| {
            found.as_ref().map_or(true, |(key, _)| !self.is_range_deleted(family, key))
        };
        merge(stored.filter(is_left), overlay, |key, found| {
            // `defect!` is true only if a test enables a seeded bug, in which expiry counts foreign
            // index entries toward its limit.
            let is_visited = is_owned(self.span, family, &key)
                || family == Family::Expiry && defect!(FOREIGN_ENTRY_COUNTED);
            match found {
                _ if !is_visited => Ok(Visit::Continue),
                Merged::Stored(record) => visit(key, record.value),
                Merged::Overlaid(value) => visit(key, value),
            }
        })
    }

    /// Returns at most `limit` entries of a class of the expiry index that are due before `to_ms`,
    /// in order, each with the lease its key is attached to.
    pub fn due_entries(
        &self,
        class: ExpiryClass,
        to_ms: u64,
        limit: usize,
    ) -> Result<Vec<(ExpiryEntry, LeaseId)>> {
        let interval = class.interval(self.floors.of(class), to_ms);
        let records = self.records(Family::Expiry, interval, limit)?;
        records
            .iter()
            .map(|(key, value)| Ok((ExpiryEntry::from_key(key)?, ExpiryEntry::lease(value)?)))
            .collect()
    }

    /// Adds `due` to the expiry index; `lease` is the one its key is attached to.
    pub fn add_expiry(&mut self, due: &ExpiryEntry, lease: LeaseId) {
        let class = due.class();
        self.floors.set(class, self.floors.of(class).min(due.at_ms));
        self.earliest_due_ms = self.earliest_due_ms.min(due.at_ms);
        if class == ExpiryClass::Urgent {
            self.earliest_urgent_ms = self.earliest_urgent_ms.min(due.at_ms);
        }
        self.set(Family::Expiry, due.key(), Some(ExpiryEntry::value(lease)));
    }

    /// Removes `due` from the expiry index.
    pub fn remove_expiry(&mut self, due: &ExpiryEntry) {
        self.expiry_removals += 1;
        self.has_key_expiry_removals |= due.class() == ExpiryClass::Keys;
        self.set(Family::Expiry, due.key(), None);
    }

    /// Begins a section that can be rolled back. Sections do not nest.
    pub fn savepoint(&mut self) -> Savepoint {
        assert!(self.undo.is_none(), "savepoints do not nest");
        self.undo = Some(Vec::new());
        let writes = self.writes.len();
        let deleted_ranges = self.deleted_ranges.len();
        Savepoint {
            writes,
            deleted_ranges,
            revision: self.revision,
            split_hazards: self.split_hazards,
        }
    }

    /// Ends a section and keeps its changes.
    pub fn release_savepoint(&mut self, _savepoint: Savepoint) {
        self.undo = None;
    }

    /// Ends a section and undoes its changes.
    pub fn roll_back(&mut self, savepoint: Savepoint) {
        self.revision = savepoint.revision;
        self.split_hazards = savepoint.split_hazards;
        // Removed keys are visible again.
        self.known_empty = EmptyInterval::default();
        self.deleted_ranges.truncate(savepoint.deleted_ranges);
        self.runs.retain(|run| run.at < savepoint.writes);
        let sorted = self.sorted.get_mut();
        sorted.writes = sorted.writes.min(savepoint.writes);
        while self.writes.len() > savepoint.writes {
            let Some((write, info)) = self.writes.pop().zip(self.infos.pop()) else { break };
            match info.before {
                _ if write.run.is_some() => None,
                Some(before) => self.latest.insert(write.entry.key, before),
                None => self.latest.remove(&write.entry.key),
            };
        }
        for undo in self.undo.take().into_iter().flatten().rev() {
            match undo.overlaid {
                Some(value) => self.internal.insert((undo.family, undo.key), value),
                None => self.internal.remove(&(undo.family, undo.key)),
            };
        }
    }

    /// Returns the engine batch of all changes, with internal records numbered by `index`,
    /// and their events.
    pub fn into_batch(mut self, index: u64) -> (Batch, Vec<Event>) {
        assert!(self.undo.is_none(), "changes that may be rolled back are never stored");
        let removed = self.runs.iter().flat_map(|run| &run.removed);
        let of_runs: usize = removed.map(|old| 1 + usize::from(old.lease.0 != 0)).sum();
        let mut batch = Batch::with_capacity(self.writes.len() + of_runs + self.internal.len());
        self.arena.reserve(self.writes.iter().filter_map(live).map(Entry::record_bytes_max));
        for (write, &WriteInfo { ordinal, existed, .. }) in self.writes.iter().zip(&self.infos) {
            let Entry { key, revision, .. } = &write.entry;
            if let Some(run) = &write.run {
                for (key, ordinal) in run.keys().zip(ordinal..) {
                    batch.change(key, revision.0, ordinal, None, existed);
                }
                continue;
            }
            let record = live(write)
                .map(|live| self.arena.alloc(live.record_bytes_max(), |to| live.encode(to)));
            batch.change(key.clone(), revision.0, ordinal, record, existed);
        }
        // A key may have been attached again since. That record follows, and wins.
        for (key, removed) in self.removed_by_runs().filter(|(_, old)| old.lease.0 != 0) {
            let attachment = attachment_key(removed.lease, &Attachment::Key(key));
            batch.delete(Family::Lease, attachment, index, 0);
        }
        // A range tombstone does not hide records of the same index and ordinal.
        for Interval { family, start, end } in &self.deleted_ranges {
            batch.delete_range(*family, start.clone(), end.clone(), index, 0);
        }
        let deleted_ranges = &self.deleted_ranges;
        for ((family, key), value) in self.internal {
            match value {
                Some(value) => batch.put(family, key, index, 0, value),
                None if deleted_ranges.iter().any(|interval| interval.contains(family, &key)) => {}
                None => batch.delete(family, key, index, 0),
            }
        }
        if self.infos.iter().any(|info| info.is_imported) {
            let mut infos = self.infos.iter();
            self.writes.retain(|_| infos.next().is_some_and(|info| !info.is_imported));
        }
        (batch, self.writes)
    }
}

/// Whether to continue a visit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visit {
    Continue,
    Stop,
}

/// A value found by a merge.
enum Merged<T> {
    Stored(Record),
    Overlaid(T),
}

/// Visits stored and overlaid keys in order; the overlay wins, and a `None` in it hides
/// a stored key.
fn merge<T>(
    stored: impl Iterator<Item = holdfast_lsm::Result<(Bytes, Record)>>,
    overlay: BTreeMap<Bytes, Option<T>>,
    mut visit: impl FnMut(Bytes, Merged<T>) -> Result<Visit>,
) -> Result<()> {
    let mut overlay = overlay.into_iter().peekable();
    for found in stored {
        let (key, record) = found?;
        let mut replaced = false;
        while let Some((over, value)) = overlay.next_if(|(over, _)| *over <= key) {
            replaced |= over == key;
            if let Some(value) = value
                && visit(over, Merged::Overlaid(value))? == Visit::Stop
            {
                return Ok(());
            }
        }
        if !replaced && visit(key, Merged::Stored(record))? == Visit::Stop {
            return Ok(());
        }
    }
    for (over, value) in overlay {
        if let Some(value) = value
            && visit(over, Merged::Overlaid(value))? == Visit::Stop
        {
            return Ok(());
        }
    }
    Ok(())
}

/// Returns the bounds of `[start, end)`; an empty end means no upper bound.
pub(crate) fn interval(start: &Bytes, end: &Bytes) -> (Bound<Bytes>, Bound<Bytes>) {
    let upper = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end.clone()) };
    (Bound::Included(start.clone()), upper)
}

/// Reads the newest versions of `keys`. `keep` may drop the value of each before the
/// next one is read. With a `placeholder`, long values are not read.
pub(crate) fn newest_of(
    engine: &Engine,
    keys: Vec<Bytes>,
    at: ReadPoint,
    placeholder: Option<Placeholder>,
    keep: impl Fn(Entry) -> Version,
) -> Result<Vec<(Bytes, Option<Version>)>> {
    let slices: Vec<&[u8]> = keys.iter().map(Bytes::as_ref).collect();
    let version = |record: Record| decode(Bytes::new(), record).map(&keep);
    let found = engine.multi_get_with(Family::Data, &slices, at, placeholder, version)?;
    let named = |(key, found): (Bytes, Option<Result<Version>>)| {
        let mut version = found.transpose()?;
        if let Some(version) = &mut version {
            version.entry.key = key.clone();
        }
        Ok((key, version))
    };
    keys.into_iter().zip(found).map(named).collect()
}

/// Decodes a record of the `data` family.
pub(crate) fn decode(key: Bytes, record: Record) -> Result<Entry> {
    Entry::decode(key, Revision(record.seq), record.value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(value: Bytes) -> Entry {
        Entry { value, ..Entry::default() }
    }

    #[test]
    fn those_who_share_room_hold_no_more_than_one() {
        let held = ValueBudget::default();
        let value = Bytes::from(vec![7; VALUE_HELD_BYTES_MAX]);
        let parts = (0..1_000).map(|_| held.keep(entry(value.clone())));
        let bytes: usize = parts.map(|version| version.entry.value.len()).sum();
        assert_eq!(bytes, HELD_BYTES_MAX);
    }

    #[test]
    fn scans_of_many_keys_keep_no_more_lengths_than_one_deletion_needs() {
        let key = |number: usize| Bytes::from(number.to_string());
        let mut lengths = RecordLengths::default();
        for number in 0..=2 * RANGE_DELETE_KEYS_MAX {
            lengths.note(&key(number), number);
        }
        let (first, last) = (lengths.get(&key(7)), lengths.get(&key(RANGE_DELETE_KEYS_MAX)));
        assert_eq!((first, last), (Some(7), None), "what is missing is looked up");
        assert_eq!(lengths.0.len(), RANGE_DELETE_KEYS_MAX);
    }

    #[test]
    fn a_short_value_that_is_held_frees_its_block() {
        let block = Bytes::from(vec![7; 8 << 10]);
        let kept = ValueBudget::default().keep(entry(block.slice(100..200)));
        assert_eq!(kept.entry.value, block.slice(100..200));
        drop(kept.entry.key);
        assert!(block.is_unique(), "{} bytes are still in use", block.len());
    }
}

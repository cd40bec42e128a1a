//! A compact representation of the watch events of a bulk deletion.
//!
//! An [`Event`] takes over 200 bytes, and every watch has its own copy. That is too much for a
//! deletion of millions of keys. A *run* is the sorted list of the deleted keys in one buffer. It
//! takes 8 bytes besides each key, and all watches share it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_model::Revision;
use holdfast_model::limits::RANGE_DELETE_KEYS_MAX;

use crate::{Event, EventKind, Previous};

/// Maximum number of changes of a revision for which a watch gets one event per key. Beyond it,
/// deletions are *packed*: one event holds a run. Only a keyspace that has raised the default limit
/// of 100,000 deleted keys per request exceeds it.
pub const UNPACKED_EVENTS_MAX: usize = RANGE_DELETE_KEYS_MAX + 5_000;

/// Keys in ascending order. Clones and slices share their memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRun {
    bytes: Bytes,
    /// The offset in `bytes` at which each key ends.
    ends: Arc<Vec<usize>>,
    /// The part of `ends` that belongs to this run.
    indexes: Range<usize>,
}

impl KeyRun {
    /// Returns the number of keys.
    pub fn count(&self) -> usize {
        self.indexes.len()
    }

    /// The memory that the keys count for in the limits of watch buffers, bytes.
    pub fn weight(&self) -> usize {
        let bytes = self.offset(self.indexes.end) - self.offset(self.indexes.start);
        bytes + self.count() * size_of::<usize>()
    }

    /// Returns the keys at these positions, as far as there are any.
    #[must_use]
    pub fn slice(&self, positions: Range<usize>) -> Self {
        let end = positions.end.min(self.count());
        let first = self.indexes.start;
        Self { indexes: first + positions.start.min(end)..first + end, ..self.clone() }
    }

    /// Returns the same keys, copied if they are a small part of the memory that they share. More
    /// than [`UNPACKED_EVENTS_MAX`] stay shared, since copies for many watches would take more.
    #[must_use]
    pub fn detached(&self) -> Self {
        if self.count() > UNPACKED_EVENTS_MAX.min(self.ends.len() / 2) {
            return self.clone();
        }
        let mut copy = RunBuilder::default();
        (0..self.count()).for_each(|position| copy.push(self.key(position)));
        copy.finish()
    }

    /// Returns the number of leading keys for which `is_before` holds, by a binary search.
    pub fn partition_point(&self, is_before: impl Fn(&[u8]) -> bool) -> usize {
        let (mut low, mut high) = (0, self.count());
        while low < high {
            let middle = low.midpoint(high);
            if is_before(self.key(middle)) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Returns the keys, each of which keeps the whole run in memory.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = Bytes> + use<> {
        let run = self.clone();
        self.indexes.clone().map(move |at| run.bytes.slice(run.offset(at)..run.offset(at + 1)))
    }

    /// Whether the interval from its first to its last key overlaps `[start, end)`. An empty end
    /// means no upper bound.
    pub(crate) fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        let Some(last) = self.count().checked_sub(1) else { return false };
        start <= self.key(last) && (end.is_empty() || self.key(0) < end)
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.overlaps(key, &[])
            && self.key(0) <= key
            && self.key(self.partition_point(|other| other < key)) == key
    }

    fn key(&self, position: usize) -> &[u8] {
        let at = self.indexes.start + position;
        &self.bytes[self.offset(at)..self.offset(at + 1)]
    }

    fn offset(&self, index: usize) -> usize {
        index.checked_sub(1).map_or(0, |before| self.ends[before])
    }
}

/// Collects the keys of a run.
#[derive(Default)]
pub(crate) struct RunBuilder {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl RunBuilder {
    /// Whether `key` sorts after all keys so far.
    fn accepts(&self, key: &[u8]) -> bool {
        let last = self.ends.iter().nth_back(1).copied().unwrap_or(0);
        self.ends.is_empty() || self.bytes[last..] < *key
    }

    pub fn push(&mut self, key: &[u8]) {
        assert!(self.accepts(key), "the keys of a run ascend");
        self.bytes.extend_from_slice(key);
        self.ends.push(self.bytes.len());
    }

    pub fn finish(self) -> KeyRun {
        KeyRun { indexes: 0..self.ends.len(), bytes: self.bytes.into(), ends: Arc::new(self.ends) }
    }
}

/// Collects the events of one revision. If there are more than [`UNPACKED_EVENTS_MAX`], it packs
/// the deletions without a previous version into runs.
#[derive(Default)]
pub struct EventPacker {
    events: Vec<Event>,
    count: usize,
    /// The deletions after `events`.
    open: RunBuilder,
    revision: Revision,
}

impl EventPacker {
    /// Appends the event of a single key.
    pub fn push(&mut self, event: Event) {
        self.count += 1;
        if self.count <= UNPACKED_EVENTS_MAX {
            // Most revisions have one event, for which a growing list would allocate four.
            self.events.reserve_exact(usize::from(self.count == 1));
            return self.events.push(event);
        }
        if self.count == UNPACKED_EVENTS_MAX + 1 {
            self.revision = event.entry.revision;
            std::mem::take(&mut self.events).into_iter().for_each(|earlier| self.pack(earlier));
        }
        self.pack(event);
    }

    /// Returns the events in their order.
    pub fn finish(mut self) -> Vec<Event> {
        self.close_run();
        self.events
    }

    fn pack(&mut self, event: Event) {
        if event.kind == EventKind::Put || matches!(event.previous, Previous::Loaded(Some(_))) {
            self.close_run();
            return self.events.push(event);
        }
        if !self.open.accepts(&event.entry.key) {
            self.close_run();
        }
        self.open.push(&event.entry.key);
    }

    fn close_run(&mut self) {
        if !self.open.ends.is_empty() {
            let run = std::mem::take(&mut self.open).finish();
            self.events.extend(Event::of_run(run, self.revision));
        }
    }
}

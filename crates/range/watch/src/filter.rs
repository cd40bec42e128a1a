//! The filter of a watch: which keys, revisions and kinds of events it delivers.
//!
//! An event usually has one key. To save memory, a deletion of very many keys is instead reported
//! by events with a *run*, a sorted list of the deleted keys, of which the filter selects a slice.

use std::ops::{Bound, Range};

use bytes::Bytes;
use holdfast_kv::{Event, EventKind, KeyRun, Previous, RevisionEvents};
use holdfast_model::Revision;

/// The events that a watch delivers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchFilter {
    /// First key.
    pub start: Bound<Bytes>,
    /// Last key.
    pub end: Bound<Bytes>,
    /// First revision to deliver; `None`: from now on.
    pub from: Option<Revision>,
    /// Whether events carry the previous version.
    pub previous: bool,
    /// Whether writes are left out.
    pub no_puts: bool,
    /// Whether removals are left out.
    pub no_deletes: bool,
}

impl WatchFilter {
    /// Returns a filter for all events of one key, from now on.
    pub fn key(key: Bytes) -> Self {
        Self::range(Bound::Included(key.clone()), Bound::Included(key))
    }

    /// Returns a filter for all events of an interval of keys, from now on.
    pub fn range(start: Bound<Bytes>, end: Bound<Bytes>) -> Self {
        Self { start, end, from: None, previous: false, no_puts: false, no_deletes: false }
    }

    pub(crate) fn single_key(&self) -> Option<&Bytes> {
        match (&self.start, &self.end) {
            (Bound::Included(start), Bound::Included(end)) if start == end => Some(start),
            _ => None,
        }
    }

    pub(crate) fn matches(&self, event: &Event) -> bool {
        let key = &event.entry.key;
        let kind = match event.kind {
            EventKind::Put => !self.no_puts,
            EventKind::Delete => !self.no_deletes,
        };
        match &event.run {
            Some(run) => kind && !self.positions_in(run).is_empty(),
            None => kind && !self.is_before(key) && !self.is_after(key),
        }
    }

    /// Returns the positions of the watched keys in a run.
    fn positions_in(&self, run: &KeyRun) -> Range<usize> {
        let first = run.partition_point(|key| self.is_before(key));
        first..run.partition_point(|key| !self.is_after(key))
    }

    /// Whether `key` sorts before the first watched key.
    pub(crate) fn is_before(&self, key: &[u8]) -> bool {
        match &self.start {
            Bound::Included(start) => *key < **start,
            Bound::Excluded(start) => *key <= **start,
            Bound::Unbounded => false,
        }
    }

    /// Whether `key` sorts after the last watched key.
    pub(crate) fn is_after(&self, key: &[u8]) -> bool {
        match &self.end {
            Bound::Included(end) => *key > **end,
            Bound::Excluded(end) => *key >= **end,
            Bound::Unbounded => false,
        }
    }

    /// Returns the events of a revision that match; `None` if there are none.
    pub(crate) fn select(&self, revision: &RevisionEvents) -> Option<RevisionEvents> {
        let matching = revision.events.iter().filter(|event| self.matches(event));
        // Most revisions have one event, for which a growing list would allocate four.
        let mut events = Vec::with_capacity(matching.clone().count());
        events.extend(matching.filter_map(|event| match &event.run {
            Some(run) => event.slice(self.positions_in(run)),
            None => Some(Event {
                kind: event.kind,
                entry: event.entry.clone(),
                // `OnDemand`: the key's previous version is not attached.
                previous: if self.previous { event.previous.clone() } else { Previous::OnDemand },
                run: None,
            }),
        }));
        (!events.is_empty()).then_some(RevisionEvents { revision: revision.revision, events })
    }
}

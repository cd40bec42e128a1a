//! Watch events: the changes of each revision, in order.
//!
//! An event normally describes one key. A bulk deletion is instead one event with a *run*, a packed
//! list of the deleted keys, which is unpacked when the events are sent.

use std::ops::Range;

use bytes::Bytes;
use holdfast_model::Revision;

use crate::{Entry, KeyRun};

/// All changes of one revision, in the order of its operations. Never split, never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisionEvents {
    pub revision: Revision,
    pub events: Vec<Event>,
}

impl RevisionEvents {
    /// The size of the events in byte budgets, previous entries included.
    pub fn weight(&self) -> usize {
        Event::weight_of(&self.events)
    }

    /// Whether an event stands for a [run](Event::run) of keys.
    pub fn has_runs(&self) -> bool {
        self.events.iter().any(|event| event.run.is_some())
    }

    /// Returns the number of changed keys.
    pub fn count(&self) -> usize {
        self.events.iter().map(Event::count).sum()
    }

    /// Returns an event for each changed key, except for the first `skipped` ones.
    pub fn unpack_from(self, mut skipped: usize) -> impl Iterator<Item = Event> {
        let rest = self.events.into_iter().filter_map(move |event| {
            let first = skipped;
            skipped = skipped.saturating_sub(event.count());
            if first == 0 { Some(event) } else { event.slice(first..usize::MAX) }
        });
        rest.flat_map(Event::unpack)
    }

    /// Returns an event for each changed key.
    pub fn unpack(self) -> impl Iterator<Item = Event> {
        self.events.into_iter().flat_map(Event::unpack)
    }
}

/// The kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was removed: by a client, by expiry or with its lease.
    Delete,
}

/// One change of one key, or the deletion of a run of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub kind: EventKind,
    /// The version that was written; for a removal only `key` and `revision` are set.
    pub entry: Entry,
    /// The version it replaced.
    pub previous: Previous,
    /// The deleted keys if this stands for a bulk deletion; `entry` then has the first of them.
    /// Use [`Event::unpack`] to get their events, a few at a time.
    pub run: Option<Box<KeyRun>>,
}

impl Event {
    /// Returns the deletion of a run; `None` if it is empty.
    pub(crate) fn of_run(run: KeyRun, revision: Revision) -> Option<Self> {
        let first = Self::deletion(run.keys().next()?, revision);
        Some(Self { run: Some(Box::new(run)), ..first })
    }

    fn deletion(key: Bytes, revision: Revision) -> Self {
        let entry = Entry { key, revision, ..Entry::default() };
        Self { kind: EventKind::Delete, entry, previous: Previous::OnDemand, run: None }
    }

    /// Returns the number of keys that it changes.
    pub fn count(&self) -> usize {
        self.run.as_deref().map_or(1, KeyRun::count)
    }

    /// Returns the change of its keys at these positions; `None` if there are none.
    pub fn slice(&self, positions: Range<usize>) -> Option<Self> {
        match &self.run {
            Some(run) => Self::of_run(run.slice(positions), self.entry.revision),
            None => positions.contains(&0).then(|| self.clone()),
        }
    }

    /// Returns an event for each of its keys.
    pub fn unpack(self) -> impl Iterator<Item = Self> {
        let revision = self.entry.revision;
        let mut keys = self.run.as_deref().map(KeyRun::keys);
        let mut single = Some(self);
        std::iter::from_fn(move || match &mut keys {
            Some(keys) => keys.next().map(|key| Self::deletion(key, revision)),
            None => single.take(),
        })
    }

    /// The size of the event in byte budgets.
    pub fn weight(&self) -> usize {
        let previous = match &self.previous {
            Previous::Loaded(Some(entry)) => entry.weight(),
            Previous::Loaded(None) | Previous::OnDemand => 0,
        };
        self.entry.weight() + previous + self.run.as_deref().map_or(0, KeyRun::weight)
    }

    /// The size of all `events` in byte budgets.
    pub fn weight_of(events: &[Self]) -> usize {
        events.iter().map(Self::weight).sum()
    }

    /// Returns each revision with its events; `events` must be in the order of their revisions.
    pub fn by_revision(events: &[Self]) -> impl Iterator<Item = (Revision, &[Self])> {
        let revisions = events.chunk_by(|a, b| a.entry.revision == b.entry.revision);
        revisions.filter_map(|events| Some((events.first()?.entry.revision, events)))
    }
}

/// The version of a key before an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// Known: this version, or none.
    Loaded(Option<Entry>),
    /// Not loaded; `Reader::previous` reads it if a watcher requests it.
    OnDemand,
}

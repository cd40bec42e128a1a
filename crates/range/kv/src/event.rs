//! Watch events: the changes of each revision, in order.

use holdfast_model::Revision;

use crate::Entry;

/// All changes of one revision, in the order of its operations. Never split, never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisionEvents {
    /// The revision.
    pub revision: Revision,
    /// Its changes.
    pub events: Vec<Event>,
}

impl RevisionEvents {
    /// The size of the events in byte budgets, previous entries included.
    pub fn weight(&self) -> usize {
        Event::weight_of(&self.events)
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

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Its kind.
    pub kind: EventKind,
    /// The version that was written; for a removal only `key` and `revision` are set.
    pub entry: Entry,
    /// The version it replaced.
    pub previous: Previous,
}

impl Event {
    /// The size of the event in byte budgets.
    pub fn weight(&self) -> usize {
        let previous = match &self.previous {
            Previous::Loaded(Some(entry)) => entry.weight(),
            Previous::Loaded(None) | Previous::OnDemand => 0,
        };
        self.entry.weight() + previous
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
    /// Not loaded; `Reader::previous` reads it if a watcher asks for it.
    OnDemand,
}

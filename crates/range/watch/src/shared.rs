//! The events of one revision, stored once for all watches that buffer them.
//!
//! A deletion of a hundred thousand keys is one revision. If each watch got its own copy at once, a
//! few hundred watches would take gigabytes of memory, and block the replica's thread for seconds.
//! So each gets a reference to one copy, and extracts its events when it delivers them.
//!
//! The copy is a [`BufferedEvents`], which can omit the *long* values (above 4 KiB) of a *large*
//! revision (512 KiB or more).
//!
//! The *weight* of an event is its size in bytes for memory budgets. Its *previous* version is the
//! key's entry before the change; `Previous::OnDemand` means that it is read only when needed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast_kv::{Event, EventKind, Previous, RevisionEvents};
use holdfast_model::Revision;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::buffered_events::{BufferedEvents, is_large};
use crate::filter::WatchFilter;

/// Maximum number of events that are copied for a watch if they are only a small part of their
/// revision, so that it does not keep the whole revision in memory.
const COPIED_EVENTS_MAX: usize = 64;
/// A small part is at most one in this many events, or bytes.
const COPIED_DIVISOR: usize = 16;

/// Events of one revision. Their bytes count towards the total of all buffers until the
/// last watch has taken them.
#[derive(Debug)]
pub(crate) struct SharedRevision {
    buffered: BufferedEvents,
    bytes: usize,
    /// The total bytes in the buffers of all watches, which include `bytes`.
    total_bytes: Arc<AtomicUsize>,
    /// The permits that a large revision holds in the node's memory budget.
    budget: Option<Arc<OwnedSemaphorePermit>>,
}

impl SharedRevision {
    /// Counts the events in `total_bytes` until it is dropped.
    fn new(
        buffered: BufferedEvents,
        total_bytes: &Arc<AtomicUsize>,
        budget: Option<Arc<OwnedSemaphorePermit>>,
    ) -> Arc<Self> {
        let bytes = buffered.revision.weight();
        total_bytes.fetch_add(bytes, Ordering::AcqRel);
        Arc::new(Self { buffered, bytes, total_bytes: total_bytes.clone(), budget })
    }

    /// Returns a copy of `events` that keeps no memory alive but its own, with the previous
    /// versions only if `previous`. A large revision loses its long values if it does not fit into
    /// `budget`.
    pub(crate) fn detached(
        revision: Revision,
        events: &[Event],
        previous: bool,
        total_bytes: &Arc<AtomicUsize>,
        budget: &Arc<Semaphore>,
    ) -> Arc<Self> {
        let take = || {
            let bytes = u32::try_from(Event::weight_of(events)).unwrap_or(u32::MAX);
            budget.clone().try_acquire_many_owned(bytes)
        };
        let (mut buffered, budget) = match is_large(events).then(take) {
            None => (BufferedEvents::copy(revision, events), None),
            Some(Ok(budget)) => (BufferedEvents::copy(revision, events), Some(Arc::new(budget))),
            Some(Err(_)) => {
                let whole = RevisionEvents { revision, events: events.to_vec() };
                (BufferedEvents::without_long_values(whole).detached(), None)
            }
        };
        if !previous {
            let events = &mut buffered.revision.events;
            events.iter_mut().for_each(|event| event.previous = Previous::OnDemand);
        }
        Self::new(buffered, total_bytes, budget)
    }

    /// Returns a reference to all events. The watch's buffer is charged only the size of an
    /// `Event`, because its filter may match none of them.
    pub(crate) fn whole(self: &Arc<Self>) -> RevisionRef {
        RevisionRef { revision: self.clone(), bytes: size_of::<Event>() }
    }

    /// Returns the events, from which each watch extracts its own.
    pub(crate) fn buffered(&self) -> &BufferedEvents {
        &self.buffered
    }
}

impl Drop for SharedRevision {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// The events of a revision sorted by key, to find those that each of many watches wants.
pub(crate) struct EventsByKey<'a> {
    revision: &'a Arc<SharedRevision>,
    /// Events with their indexes in the revision.
    events: Vec<(usize, &'a Event)>,
    /// Bytes of the events before each of these, and the number of writes among them;
    /// the last item covers all events.
    before: Vec<(usize, usize)>,
}

/// A watch's reference to the events of a revision.
pub(crate) struct RevisionRef {
    /// Events that include all that the watch wants.
    pub(crate) revision: Arc<SharedRevision>,
    /// Bytes that it adds to the watch's own buffer.
    pub(crate) bytes: usize,
}

impl<'a> EventsByKey<'a> {
    /// Sorts the events of `revision`.
    pub(crate) fn new(revision: &'a Arc<SharedRevision>) -> Self {
        let events = &revision.buffered.revision.events;
        let mut events: Vec<_> = events.iter().enumerate().collect();
        events.sort_by(|(_, a), (_, b)| a.entry.key.cmp(&b.entry.key));
        let mut before = vec![(0, 0)];
        let (mut bytes, mut puts) = (0, 0);
        for (_, event) in &events {
            bytes += event.weight();
            puts += usize::from(event.kind == EventKind::Put);
            before.push((bytes, puts));
        }
        Self { revision, events, before }
    }

    /// Returns the events for a watch; `None` if it wants nothing of this revision. Cost: two
    /// searches, and a copy of a few events at most.
    pub(crate) fn select(&self, filter: &WatchFilter) -> Option<RevisionRef> {
        let first = self.events.partition_point(|(_, e)| filter.is_before(&e.entry.key));
        let end = self.events.partition_point(|(_, e)| !filter.is_after(&e.entry.key));
        let events = self.events.get(first..end)?;
        let ((bytes_before, puts_before), (bytes, puts)) =
            (self.before.get(first)?, self.before.get(end)?);
        let bytes = bytes - bytes_before;
        let puts = puts - puts_before;
        let is_wanted = !filter.no_puts && puts > 0 || !filter.no_deletes && events.len() > puts;
        if !is_wanted {
            return None;
        }
        let is_small_part = events.len() <= self.events.len() / COPIED_DIVISOR
            || bytes <= self.revision.bytes / COPIED_DIVISOR;
        let revision = if is_small_part && events.len() <= COPIED_EVENTS_MAX {
            self.copy(events, filter.previous)
        } else {
            self.revision.clone()
        };
        Some(RevisionRef { revision, bytes })
    }

    fn copy(&self, events: &[(usize, &Event)], previous: bool) -> Arc<SharedRevision> {
        let mut events = events.to_vec();
        events.sort_by_key(|(index, _)| *index);
        let copy = |(_, event): (usize, &Event)| {
            if previous {
                event.clone()
            } else {
                Event { previous: Previous::OnDemand, ..event.clone() }
            }
        };
        let SharedRevision { buffered, total_bytes, budget, .. } = &**self.revision;
        let part = buffered.of(events.into_iter().map(copy).collect());
        let budget = budget.clone().filter(|_| is_large(&part.revision.events));
        SharedRevision::new(part, total_bytes, budget)
    }
}

//! The events of one revision, stored once for all watches that buffer them.
//!
//! A deletion of a hundred thousand keys is one revision. If each watch got its own copy at once, a
//! few hundred watches would take gigabytes of memory, and block the replica's thread for seconds.
//! So each gets a *share*, a reference to one copy, and extracts its events when it delivers them.
//!
//! The copy is an [`Outline`], which can omit the *long* values (above 4 KiB) of a *large* revision
//! (512 KiB or more).
//!
//! The *weight* of an event is its size in bytes for memory budgets. Its *previous* version is the
//! key's entry before the change; `Previous::OnDemand` means that it is read only when needed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast_kv::{Event, EventKind, Previous, RevisionEvents};
use holdfast_model::Revision;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::filter::WatchFilter;
use crate::outline::{Outline, is_large};

/// Maximum number of events that are copied for a watch if they are only a small part of their
/// revision, so that it does not keep the whole revision in memory.
const COPIED_EVENTS_MAX: usize = 64;
/// A small part is at most one in this many events, or bytes.
const COPIED_SHARE: usize = 16;

/// Events of one revision. Their bytes count towards the total of all buffers until the
/// last watch has taken them.
#[derive(Debug)]
pub(crate) struct SharedRevision {
    outline: Outline,
    bytes: usize,
    /// The total bytes in the buffers of all watches, which include `bytes`.
    buffered: Arc<AtomicUsize>,
    /// The permits that a large revision holds in the node's memory budget.
    budget: Option<Arc<OwnedSemaphorePermit>>,
}

impl SharedRevision {
    /// Counts the events in `buffered` until it is dropped.
    fn new(
        outline: Outline,
        buffered: &Arc<AtomicUsize>,
        budget: Option<Arc<OwnedSemaphorePermit>>,
    ) -> Arc<Self> {
        let bytes = outline.revision.weight();
        buffered.fetch_add(bytes, Ordering::AcqRel);
        Arc::new(Self { outline, bytes, buffered: buffered.clone(), budget })
    }

    /// Returns a copy of `events` that keeps no memory alive but its own, with the previous
    /// versions only if `previous`. A large revision loses its long values if it does not fit into
    /// `budget`.
    pub(crate) fn detached(
        revision: Revision,
        events: &[Event],
        previous: bool,
        buffered: &Arc<AtomicUsize>,
        budget: &Arc<Semaphore>,
    ) -> Arc<Self> {
        let take = || {
            let bytes = u32::try_from(Event::weight_of(events)).unwrap_or(u32::MAX);
            budget.clone().try_acquire_many_owned(bytes)
        };
        let (mut outline, budget) = match is_large(events).then(take) {
            None => (Outline::copy(revision, events), None),
            Some(Ok(budget)) => (Outline::copy(revision, events), Some(Arc::new(budget))),
            Some(Err(_)) => {
                let whole = RevisionEvents { revision, events: events.to_vec() };
                (Outline::without_long_values(whole).detached(), None)
            }
        };
        if !previous {
            let events = &mut outline.revision.events;
            events.iter_mut().for_each(|event| event.previous = Previous::OnDemand);
        }
        Self::new(outline, buffered, budget)
    }

    /// Returns a share with all events. The watch's buffer is charged only the size of an `Event`,
    /// because its filter may match none of them.
    pub(crate) fn whole(self: &Arc<Self>) -> Share {
        Share { revision: self.clone(), bytes: size_of::<Event>() }
    }

    /// Returns the events, from which each watch extracts its own.
    pub(crate) fn outline(&self) -> &Outline {
        &self.outline
    }
}

impl Drop for SharedRevision {
    fn drop(&mut self) {
        self.buffered.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

/// The events of a revision sorted by key, to find those that each of many watches wants.
pub(crate) struct ByKey<'a> {
    revision: &'a Arc<SharedRevision>,
    /// Events with their indexes in the revision.
    events: Vec<(usize, &'a Event)>,
    /// Bytes of the events before each of these, and the number of writes among them;
    /// the last item covers all events.
    before: Vec<(usize, usize)>,
}

/// The part of a revision that a watch receives.
pub(crate) struct Share {
    /// Events that include all that the watch wants.
    pub(crate) revision: Arc<SharedRevision>,
    /// Bytes that it adds to the watch's own buffer.
    pub(crate) bytes: usize,
}

impl<'a> ByKey<'a> {
    /// Sorts the events of `revision`.
    pub(crate) fn new(revision: &'a Arc<SharedRevision>) -> Self {
        let events = &revision.outline.revision.events;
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

    /// Returns the share of a watch; `None` if it wants nothing of this revision. Cost: two
    /// searches, and a copy of a few events at most.
    pub(crate) fn share(&self, filter: &WatchFilter) -> Option<Share> {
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
        let is_small_part = events.len() <= self.events.len() / COPIED_SHARE
            || bytes <= self.revision.bytes / COPIED_SHARE;
        let revision = if is_small_part && events.len() <= COPIED_EVENTS_MAX {
            self.copy(events, filter.previous)
        } else {
            self.revision.clone()
        };
        Some(Share { revision, bytes })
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
        let SharedRevision { outline, buffered, budget, .. } = &**self.revision;
        let part = outline.of(events.into_iter().map(copy).collect());
        let budget = budget.clone().filter(|_| is_large(&part.revision.events));
        SharedRevision::new(part, buffered, budget)
    }
}

//! The buffered form of a revision's events, which may omit long values.
//!
//! A client can stall for any time, and each of thousands of watches may buffer a revision of 16
//! MiB. But all that data is also in the storage engine. So a large revision is buffered with only
//! its keys and its short values, unless it is new and fits into the node's memory budget. The
//! omitted values are read when the watch can deliver them.
//!
//! A *run* is a bulk deletion, packed into one event with a list of keys. A watch can ask for the
//! *previous* version of each changed key. `Previous::OnDemand` means that it is not loaded yet.
//!
//! Owns: which parts of a revision are buffered, and reading the rest.
//! Must never know: the watches for which the events are buffered.

use bytes::Bytes;
use holdfast_kv::{
    At, Entry, Error, Event, EventKind, Previous, Reader, RevisionEvents, UNPACKED_EVENTS_MAX,
};
use holdfast_model::Revision;

use crate::filter::WatchFilter;

/// Values of this size or more are not copied out of their log entry. That entry holds little else,
/// since this is half the maximum size of an entry with several commands.
pub const ZERO_COPY_BYTES_MIN: usize = 512 << 10;
/// A revision of this size or more is large.
const LARGE_BYTES: usize = ZERO_COPY_BYTES_MIN;
/// Longest value that is never omitted, bytes.
const SHORT_BYTES_MAX: usize = 4 << 10;
/// Maximum size of the previous versions in the events of one revision, bytes: that of a response.
const PREVIOUS_BYTES_MAX: usize = holdfast_model::limits::REQUEST_BYTES_MAX;

/// The events of a revision, perhaps without their long values.
#[derive(Clone, Debug)]
pub(crate) struct BufferedEvents {
    pub(crate) revision: RevisionEvents,
    /// Whether long values were left out; [`BufferedEvents::read`] returns them.
    is_partial: bool,
}

impl BufferedEvents {
    /// Copies a whole revision, so that it does not keep the buffers of its log entry in memory.
    pub(crate) fn copy(revision: Revision, events: &[Event]) -> Self {
        Self { revision: detached(revision, events), is_partial: false }
    }

    /// Leaves out the long values if the revision is large.
    pub(crate) fn without_long_values(mut revision: RevisionEvents) -> Self {
        let mut is_partial = false;
        if is_large(&revision.events) {
            for event in &mut revision.events {
                is_partial |= drop_long_values(event);
            }
        }
        Self { revision, is_partial }
    }

    /// Returns the same revision with only some of its events.
    pub(crate) fn of(&self, events: Vec<Event>) -> Self {
        let is_partial = self.is_partial && events.iter().any(may_lack_value);
        Self { revision: RevisionEvents { revision: self.revision.revision, events }, is_partial }
    }

    /// Returns the events that match `filter`; `None` if there are none.
    pub(crate) fn select(&self, filter: &WatchFilter) -> Option<Self> {
        filter.select(&self.revision).map(|selected| self.of(selected.events))
    }

    /// Returns a deep copy, which does not keep the buffers of a log entry or block in memory.
    pub(crate) fn detached(&self) -> Self {
        Self { revision: detached(self.revision.revision, &self.revision.events), ..*self }
    }

    /// Whether long values were left out, or keys are packed into runs.
    pub(crate) fn is_partial(&self) -> bool {
        self.is_partial || self.revision.has_runs()
    }

    /// Whether nothing has to be read for a watch with this filter.
    pub(crate) fn is_complete(&self, filter: &WatchFilter) -> bool {
        let is_known = |event: &Event| event.previous != Previous::OnDemand;
        !self.is_partial() && (!filter.previous || self.revision.events.iter().all(is_known))
    }

    /// Reads what was left out, and the previous versions if the watch wants them. Runs stay
    /// packed, and without previous versions, if there are too many keys for separate events.
    ///
    /// # Errors
    /// [`Error::Compacted`]: an omitted value belongs to a version that has been compacted since.
    /// Others: those of the engine.
    pub(crate) fn read(
        self,
        reader: &Reader,
        filter: &WatchFilter,
    ) -> holdfast_kv::Result<RevisionEvents> {
        let mut revision = self.revision;
        if revision.has_runs() && revision.count() <= UNPACKED_EVENTS_MAX {
            revision.events = detached(revision.revision, &revision.events).unpack().collect();
        }
        if self.is_partial {
            for event in revision.events.iter_mut().filter(|event| may_lack_value(event)) {
                let key = &event.entry.key;
                let at = event.entry.revision;
                let found = reader.get(key, At::Revision(at))?;
                // Another version is there only if a snapshot has just replaced the state.
                let found = found.filter(|found| found.revision == at);
                event.entry = found.ok_or(Error::ConcurrentChange)?;
            }
        }
        if filter.previous {
            Ok(fill_previous(reader, revision, PREVIOUS_BYTES_MAX)?.0)
        } else {
            Ok(revision)
        }
    }
}

/// Whether a revision is large, so that it is buffered whole only within the memory budget.
pub(crate) fn is_large(events: &[Event]) -> bool {
    Event::weight_of(events) >= LARGE_BYTES
}

/// Drops the long values of an event. Returns whether the value that it wrote was dropped.
fn drop_long_values(event: &mut Event) -> bool {
    if let Previous::Loaded(Some(previous)) = &event.previous
        && previous.value.len() > SHORT_BYTES_MAX
    {
        event.previous = Previous::OnDemand;
    }
    let is_long = event.entry.value.len() > SHORT_BYTES_MAX;
    if is_long {
        event.entry.value = Bytes::new();
    }
    is_long
}

/// Whether the value of an event may have been left out: an empty one is read again, too.
fn may_lack_value(event: &Event) -> bool {
    event.kind == EventKind::Put && event.entry.value.is_empty()
}

/// Reads the previous versions for the events of a revision, and returns whether all of them fit
/// into `bytes_max`. A revision cannot be divided, so the later ones are otherwise left out, as if
/// they were compacted.
pub(crate) fn fill_previous(
    reader: &Reader,
    mut events: RevisionEvents,
    bytes_max: usize,
) -> holdfast_kv::Result<(RevisionEvents, bool)> {
    let mut bytes_left = bytes_max;
    for event in &mut events.events {
        if event.previous == Previous::OnDemand && event.run.is_none() {
            let previous = match bytes_left {
                0 => None,
                _ => reader.previous(event)?,
            };
            let bytes = previous.as_ref().map_or(0, Entry::weight);
            bytes_left = bytes_left.saturating_sub(bytes);
            event.previous = Previous::Loaded(previous.filter(|_| bytes_left > 0));
        }
    }
    Ok((events, bytes_left > 0))
}

/// Copies a revision, so that it keeps no memory alive but its own.
///
/// The events that apply publishes are slices of the entry they came in, or of a block they were
/// read from. An event of a few bytes that waits for its watcher would keep a mebibyte alive.
fn detached(revision: Revision, events: &[Event]) -> RevisionEvents {
    let events = events.iter().map(|event| Event {
        kind: event.kind,
        entry: detached_entry(&event.entry),
        previous: match &event.previous {
            Previous::Loaded(Some(entry)) => Previous::Loaded(Some(detached_entry(entry))),
            other => other.clone(),
        },
        run: event.run.as_ref().map(|run| Box::new(run.detached())),
    });
    RevisionEvents { revision, events: events.collect() }
}

fn detached_entry(entry: &Entry) -> Entry {
    let copy = |bytes: &Bytes| {
        if bytes.len() < ZERO_COPY_BYTES_MIN {
            Bytes::copy_from_slice(bytes)
        } else {
            bytes.clone()
        }
    };
    Entry { key: copy(&entry.key), value: copy(&entry.value), ..entry.clone() }
}

#[cfg(test)]
mod tests {
    use holdfast_model::Revision;

    use super::*;

    fn put(entry: Entry, previous: Previous) -> RevisionEvents {
        let event = Event { kind: EventKind::Put, entry, previous, run: None };
        RevisionEvents { revision: Revision(2), events: vec![event] }
    }

    #[test]
    fn what_waits_for_a_watcher_does_not_keep_the_entry_alive_it_came_in() {
        let entry = Bytes::from(vec![7; 2 * ZERO_COPY_BYTES_MIN]);
        let stored = Entry { key: entry.slice(..3), value: entry.slice(3..99), ..Entry::default() };
        let revision = put(stored.clone(), Previous::Loaded(Some(stored.clone())));
        drop(stored);
        let held = detached(revision.revision, &revision.events);
        assert_eq!(held, revision);
        drop(revision);
        assert!(entry.try_into_mut().is_ok(), "nothing else holds it");
    }

    #[test]
    fn a_few_keys_of_a_run_do_not_keep_the_others_alive() {
        let mut packer = holdfast_kv::EventPacker::default();
        for number in 0..=UNPACKED_EVENTS_MAX {
            let entry = Entry { key: number.to_be_bytes().to_vec().into(), ..Entry::default() };
            packer.push(Event {
                kind: EventKind::Delete,
                entry,
                previous: Previous::OnDemand,
                run: None,
            });
        }
        let few = packer.finish()[0].slice(5..7).unwrap();
        let shared = few.entry.key.clone();
        let held = detached(Revision(2), std::slice::from_ref(&few));
        assert!(held.clone().unpack().eq(few.unpack()));
        assert!(shared.is_unique() && held.has_runs());
    }

    #[test]
    fn only_a_large_revision_waits_without_its_values() {
        let entry = |bytes| Entry { value: vec![7; bytes].into(), ..Entry::default() };
        let filter = WatchFilter::key(Bytes::new());
        let medium = put(entry(LARGE_BYTES / 2), Previous::Loaded(None));
        let buffered = BufferedEvents::without_long_values(medium.clone());
        assert!(buffered.is_complete(&filter) && buffered.revision == medium);
        let buffered =
            BufferedEvents::without_long_values(put(entry(LARGE_BYTES), Previous::Loaded(None)));
        assert!(!buffered.is_complete(&filter) && buffered.revision.weight() < 1_000);
        assert!(buffered.select(&filter).is_some_and(|select| select.is_partial()));
    }
}

//! Compact copies of the events that wait for a watch, and what is left out of them.
//!
//! A watch may wait for as long as its client likes, and each of thousands may wait for a revision
//! of 16 MiB. All of that is in the engine. So of a large revision only an outline waits, its keys
//! and its short values, unless it is live and the node has room for all of it. The rest is read
//! once the watch can deliver it.
//!
//! Owns: what of a revision waits in memory, and reading the rest.
//! Must never know: the watches that the events wait for.

use bytes::Bytes;
use holdfast_kv::{
    At, Entry, Error, Event, EventKind, Previous, Reader, RevisionEvents, UNPACKED_EVENTS_MAX,
};
use holdfast_model::Revision;

use crate::filter::WatchFilter;

/// Values of this size or more are not copied: the log entry they are part of holds little else,
/// since it is half of the most that an entry of several commands has.
pub const HELD_IN_PLACE_BYTES: usize = 512 << 10;
/// A revision of this size or more is large.
const LARGE_BYTES: usize = HELD_IN_PLACE_BYTES;
/// Longest value in an outline, bytes.
const SHORT_BYTES_MAX: usize = 4 << 10;
/// Previous versions delivered with the events of one revision, bytes: as much as one answer.
const PREVIOUS_BYTES_MAX: usize = holdfast_model::limits::REQUEST_BYTES_MAX;

/// The events of a revision, perhaps without their long values.
#[derive(Clone, Debug)]
pub(crate) struct Outline {
    pub(crate) revision: RevisionEvents,
    /// Whether long values were left out; [`Outline::read`] returns them.
    is_bare: bool,
}

impl Outline {
    /// Copies a whole revision, so that it keeps no memory alive but its own.
    pub(crate) fn copy(revision: Revision, events: &[Event]) -> Self {
        Self { revision: detached(revision, events), is_bare: false }
    }

    /// Leaves out the long values if the revision is large.
    pub(crate) fn bare(mut revision: RevisionEvents) -> Self {
        let mut is_bare = false;
        if is_large(&revision.events) {
            for event in &mut revision.events {
                is_bare |= leave_out(event);
            }
        }
        Self { revision, is_bare }
    }

    /// Returns some of the events.
    pub(crate) fn of(&self, events: Vec<Event>) -> Self {
        let is_bare = self.is_bare && events.iter().any(may_lack_value);
        Self { revision: RevisionEvents { revision: self.revision.revision, events }, is_bare }
    }

    /// Returns the events that a watch wants; `None` if it wants nothing.
    pub(crate) fn cut(&self, filter: &WatchFilter) -> Option<Self> {
        filter.cut(&self.revision).map(|cut| self.of(cut.events))
    }

    /// Returns a copy that keeps no memory alive but its own.
    pub(crate) fn detached(&self) -> Self {
        Self { revision: detached(self.revision.revision, &self.revision.events), ..*self }
    }

    /// Whether long values were left out, or keys are packed into runs.
    pub(crate) fn is_bare(&self) -> bool {
        self.is_bare || self.revision.has_runs()
    }

    /// Whether nothing has to be read for a watch with this filter.
    pub(crate) fn is_complete(&self, filter: &WatchFilter) -> bool {
        let is_known = |event: &Event| event.previous != Previous::OnDemand;
        !self.is_bare() && (!filter.previous || self.revision.events.iter().all(is_known))
    }

    /// Reads what was left out, and the previous versions if the watch wants them. Runs stay
    /// packed, and without previous versions, if there are too many keys for separate events.
    ///
    /// # Errors
    /// [`Error::Compacted`]: history has lost a value. Others: those of the engine.
    pub(crate) fn read(
        self,
        reader: &Reader,
        filter: &WatchFilter,
    ) -> holdfast_kv::Result<RevisionEvents> {
        let mut revision = self.revision;
        if revision.has_runs() && revision.count() <= UNPACKED_EVENTS_MAX {
            revision.events = detached(revision.revision, &revision.events).unpack().collect();
        }
        if self.is_bare {
            for event in revision.events.iter_mut().filter(|event| may_lack_value(event)) {
                let key = &event.entry.key;
                let at = event.entry.revision;
                let found = reader.get(key, At::Revision(at))?;
                // Another version is there only if a snapshot has just replaced the state.
                let found = found.filter(|found| found.revision == at);
                event.entry = found.ok_or(Error::Unsettled)?;
            }
        }
        match filter.previous {
            true => Ok(fill_previous(reader, revision, PREVIOUS_BYTES_MAX)?.0),
            false => Ok(revision),
        }
    }
}

/// Whether a revision has so many bytes that few of its kind may wait in memory.
pub(crate) fn is_large(events: &[Event]) -> bool {
    Event::weight_of(events) >= LARGE_BYTES
}

/// Leaves out the long values of an event; returns whether one was written by it.
fn leave_out(event: &mut Event) -> bool {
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

/// Reads the previous versions for the events of a revision; returns whether all of them fit into
/// `bytes_max`. A revision is delivered as a whole, so the later ones are left out otherwise, as if
/// history had lost them.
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
    let copy = |bytes: &Bytes| match bytes.len() < HELD_IN_PLACE_BYTES {
        true => Bytes::copy_from_slice(bytes),
        false => bytes.clone(),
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
        let entry = Bytes::from(vec![7; 2 * HELD_IN_PLACE_BYTES]);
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
        let outline = Outline::bare(medium.clone());
        assert!(outline.is_complete(&filter) && outline.revision == medium);
        let outline = Outline::bare(put(entry(LARGE_BYTES), Previous::Loaded(None)));
        assert!(!outline.is_complete(&filter) && outline.revision.weight() < 1_000);
        assert!(outline.cut(&filter).is_some_and(|cut| cut.is_bare()));
    }
}

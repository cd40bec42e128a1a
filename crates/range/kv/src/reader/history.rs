//! Reads *history*, the old versions of keys back to the compacted revision: the versions of one
//! key, or all changes between two revisions for a watch that catches up.
//!
//! The `Reader` reads the applied state of one *range* (shard), which owns a *span* of key hashes.
//! `At` selects the current or an earlier state, and a `ReadView` is that state, resolved for one
//! read. A *bulk* deletion changes more than `UNPACKED_EVENTS_MAX` (105,000) keys in one revision,
//! which no request can do within the default size limits. Watches get its keys *packed* into
//! lists, instead of one event for each.

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::{Change, Family};
use holdfast_model::Revision;

use super::{At, ReadView, Reader};
use crate::write_buffer::decode;
use crate::{
    Entry, Error, Event, EventKind, EventPacker, Previous, RangeConfig, Result, RevisionEvents,
    UNPACKED_EVENTS_MAX,
};

/// Changes in order, up to a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangesPage {
    /// Whole revisions, ascending; those that touched no key are left out.
    pub revisions: Vec<RevisionEvents>,
    /// All changes up to this revision are included; continue from here.
    pub complete_to: Revision,
}

/// The versions of a key that history has kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versions {
    /// The changes of the key, the newest first. `previous` is not loaded, since it is the next
    /// element.
    pub events: Vec<Event>,
    /// Whether the last one created the key. The key may also have existed earlier, in history that
    /// is compacted.
    pub is_complete: bool,
}

impl Reader {
    /// Returns the newest versions of a key that are not compacted, including deletions. Stops
    /// after `limit` versions, or once they have `bytes_max` bytes.
    ///
    /// # Errors
    /// As [`Reader::get`].
    pub fn versions(
        &self,
        key: &Bytes,
        limit: usize,
        bytes_max: usize,
        at: At,
    ) -> Result<Versions> {
        self.read_at(at, |view| {
            // Fails if the key belongs to another range (shard).
            self.check_owned(view, key)?;
            let compacted = self.compacted();
            // One more than wanted shows whether there are more.
            let found =
                self.engine.versions(key, view.point, limit.saturating_add(1), bytes_max)?;
            let bytes = |change: &Change| key.len() + change.value.as_ref().map_or(0, Bytes::len);
            let is_full = found.iter().map(bytes).sum::<usize>() >= bytes_max;
            let last = found.last().map(|last| last.revision);
            let mut is_truncated = match last.filter(|last| is_full && *last > compacted) {
                Some(last) => self.has_version_before(last, view, key, compacted)?,
                None => false,
            };
            let mut events: Vec<Event> = Vec::new();
            for change in found {
                let is_oldest = change.revision <= compacted;
                // Hide a deletion at or below the compacted revision, because replicas drop it at
                // different times.
                if is_oldest && change.value.is_none() {
                    break;
                }
                if events.len() == limit {
                    is_truncated = true;
                    break;
                }
                events.push(event(change)?);
                if is_oldest {
                    break;
                }
            }
            let created = |last: &Event| last.kind == EventKind::Put && last.entry.version == 1;
            let is_complete = !is_truncated && events.last().is_none_or(created);
            Ok(Versions { events, is_complete })
        })
    }

    /// Whether history has a version of `key` before the one of revision `newer`.
    fn has_version_before(
        &self,
        newer: Revision,
        view: &ReadView,
        key: &Bytes,
        compacted: Revision,
    ) -> Result<bool> {
        let before = view.point.at_revision(Revision(newer.0.saturating_sub(1)));
        let older = self.engine.versions(key, before, 1, 1)?;
        Ok(older.first().is_some_and(|older| older.revision > compacted || older.value.is_some()))
    }

    /// Returns the changes of revisions in `(since, upto]`, for watchers that missed them.
    ///
    /// At most about `bytes_max` bytes, but at least one whole revision if there is one. With
    /// `previous` every event has the previous version, as far as history reaches.
    ///
    /// # Errors
    /// [`Error::Compacted`] if changes after `since` are no longer complete: the watcher
    /// must start over. [`Error::WrongSpan`] if the range split meanwhile.
    pub fn changes(
        &self,
        since: Revision,
        upto: Revision,
        bytes_max: usize,
        previous: bool,
    ) -> Result<ChangesPage> {
        self.with_stable_span(|config| {
            self.read_changes(config, since, upto, bytes_max, usize::MAX, previous)
        })
    }

    /// As [`Reader::changes`] without previous versions, but ends before a bulk deletion of more
    /// than `bytes_max`, even if it is the first revision.
    ///
    /// # Errors
    /// As [`Reader::changes`].
    pub fn changes_before_bulk(
        &self,
        since: Revision,
        upto: Revision,
        bytes_max: usize,
    ) -> Result<ChangesPage> {
        self.with_stable_span(|config| {
            self.read_changes(config, since, upto, bytes_max, UNPACKED_EVENTS_MAX, false)
        })
    }

    fn read_changes(
        &self,
        config: RangeConfig,
        since: Revision,
        upto: Revision,
        bytes_max: usize,
        count_max: usize,
        previous: bool,
    ) -> Result<ChangesPage> {
        // `defect!` is true only if a test enables a seeded bug, in which compacted changes are
        // skipped silently.
        if since.0.saturating_add(1) < self.compacted().0 && !defect!(WATCH_LOSES_COMPACTED) {
            return Err(Error::Compacted { oldest: self.compacted() });
        }
        let newest = self.point().revision;
        let upto = upto.min(newest);
        if since >= upto {
            return Ok(ChangesPage { revisions: Vec::new(), complete_to: since.min(newest) });
        }
        let found = self.engine.changes_within(since, upto, bytes_max, count_max)?;
        let mut page = ChangesPage { revisions: Vec::new(), complete_to: found.complete_to };
        let owned = found.changes.into_iter().filter(|change| config.owns(&change.key));
        let mut changes = owned.peekable();
        while let Some(revision) = changes.peek().map(|first| first.revision) {
            let mut events = EventPacker::default();
            while let Some(change) = changes.next_if(|next| next.revision == revision) {
                let mut event = event(change)?;
                if previous {
                    event.previous = Previous::Loaded(self.read_previous(&event)?);
                }
                events.push(event);
            }
            page.revisions.push(RevisionEvents { revision, events: events.finish() });
        }
        Ok(page)
    }

    /// Returns the version before an event; none if there was none or history no longer has it.
    ///
    /// # Errors
    /// [`Error::WrongSpan`] if the key has left the range since; engine errors.
    pub fn previous(&self, event: &Event) -> Result<Option<Entry>> {
        if let Previous::Loaded(previous) = &event.previous {
            return Ok(previous.clone());
        }
        self.with_stable_span(|config| {
            if config.owns(&event.entry.key) {
                self.read_previous(event)
            } else {
                Err(Error::WrongSpan { epoch: config.epoch })
            }
        })
    }

    fn read_previous(&self, event: &Event) -> Result<Option<Entry>> {
        let key = &event.entry.key;
        let before = Revision(event.entry.revision.0.saturating_sub(1));
        if before < self.compacted() {
            return Ok(None);
        }
        let found = self.engine.get(Family::Data, key, self.point().at_revision(before));
        match found {
            Ok(record) => record.map(|record| decode(key.clone(), record)).transpose(),
            Err(holdfast_lsm::Error::Compacted { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

fn event(change: Change) -> Result<Event> {
    let Change { key, revision, value, .. } = change;
    let (kind, entry) = match value {
        Some(value) => (EventKind::Put, Entry::decode(key, revision, value)?),
        None => (EventKind::Delete, Entry { key, revision, ..Entry::default() }),
    };
    Ok(Event { kind, entry, previous: Previous::OnDemand, run: None })
}

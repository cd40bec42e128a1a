//! Validates an optimistic read across ranges (shards): checks that some keys have not changed
//! since they were read.
//!
//! Such a read takes two rounds. The first reads the keys in each range, and notes its *read
//! point*: its revision, and the time of its replicated clock. The second calls
//! [`Reader::is_unchanged`] in each range. If nothing has changed, all values were current at one
//! moment between the rounds.
//!
//! `At` selects a read point, and a `ReadView` is the state of the range there. A key with a TTL is
//! hidden once the clock passes its expiry, and is removed later. The *expiry index* lists these
//! keys by time.

use std::ops::Bound;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::{Family, ReadPoint};
use holdfast_model::Revision;

use super::{At, ReadView, Reader, newest};
use crate::records::{ExpiryClass, ExpiryEntry, ExpirySubject};
use crate::{Error, Result};

/// Maximum number of bytes of changes that are examined, and likewise of the expiry index.
const EXAMINED_BYTES_MAX: usize = 4 << 20;

/// Single keys and intervals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet {
    pub keys: Vec<Bytes>,
    /// The intervals `[start, end)`; an empty end means no upper bound.
    pub intervals: Vec<(Bytes, Bytes)>,
}

impl KeySet {
    fn contains(&self, key: &Bytes) -> bool {
        let is_around =
            |(start, end): &(Bytes, Bytes)| start <= key && (end.is_empty() || key < end);
        self.keys.contains(key) || self.intervals.iter().any(is_around)
    }
}

impl Reader {
    /// Whether none of `keys` was written, was deleted or has expired between the read point with
    /// `revision` and `clock_ms`, and `at`.
    ///
    /// Returns false if that is unknown: the point is not readable, or the range has had more than
    /// 4 MiB of changes since.
    ///
    /// # Errors
    /// [`Error::WrongSpan`] if the range split meanwhile; engine errors.
    pub fn is_unchanged(
        &self,
        keys: &KeySet,
        revision: Revision,
        clock_ms: u64,
        at: At,
    ) -> Result<bool> {
        let confirmed = self.read_at(at, |view| {
            let since = self.view(At::Point(ReadPoint { revision, clock_ms, ..view.point }))?.point;
            let mut upto = view.point.revision;
            if clock_ms < view.point.clock_ms {
                if self.may_have_expired(keys, since, view)? {
                    return Ok(false);
                }
                // The expiry index has no history, so it lacks a key whose expiry was applied just
                // now. Search the changes for it, up to the revision of the last removal from the
                // index.
                upto =
                    upto.max(Revision(self.shared.expiry_index_valid_from.load(Ordering::SeqCst)));
            }
            Ok(!self.may_have_versions(keys, since, upto)?)
        });
        match confirmed {
            Err(Error::Compacted { .. } | Error::Future { .. }) => Ok(false),
            confirmed => confirmed,
        }
    }

    /// Whether `view` may hide one of `keys` that was visible at `since`, and is not removed yet.
    fn may_have_expired(&self, keys: &KeySet, since: ReadPoint, view: &ReadView) -> Result<bool> {
        let after = |point: ReadPoint| point.clock_ms.saturating_add(1);
        let (first, end) = ExpiryClass::Keys.interval(after(since), after(view.point));
        let bounds = (Bound::Included(first), Bound::Excluded(end));
        let index = self.engine.scan(Family::Expiry, bounds, newest(), false)?;
        let mut bytes = 0;
        // The scan is canceled once the caller no longer waits for the result.
        for found in index.while_wanted(self.is_wanted.clone()) {
            let (due, _) = found?;
            bytes += due.len();
            let ExpirySubject::Key(key) = ExpiryEntry::from_key(&due)?.subject else { continue };
            if bytes > EXAMINED_BYTES_MAX || (keys.contains(&key) && view.config.owns(&key)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether one of `keys` may have a version or a deletion after `since`, up to `upto`.
    fn may_have_versions(&self, keys: &KeySet, since: ReadPoint, upto: Revision) -> Result<bool> {
        let page = self.changes(since.revision, upto, EXAMINED_BYTES_MAX, false)?;
        let events = page.revisions.into_iter().flat_map(crate::RevisionEvents::unpack);
        let mut changed = events.map(|event| event.entry.key).filter(|key| keys.contains(key));
        // `defect!` is true only if a test enables a seeded bug, in which values are compared
        // instead of versions.
        if defect!(READ_COMPARES_VALUES) {
            let value = |key: &_, at| self.get(key, at).ok().flatten().map(|entry| entry.value);
            return Ok(changed.any(|key| value(&key, At::Point(since)) != value(&key, At::Current)));
        }
        Ok(page.complete_to < upto || changed.next().is_some())
    }
}

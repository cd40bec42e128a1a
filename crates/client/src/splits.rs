//! Handles range splits that a response reveals before the cluster map does.
//!
//! A range (shard) owns a *span* of key hashes. In a split, the *parent* keeps the lower half, and
//! a *child* takes the upper half. The map lists the child as *planned* beforehand. A response
//! reveals the split by its *epoch*, a number that increases with each split of a range. The
//! *routes* are the client's lookup tables, which it builds from the map.
//!
//! Nodes route by key, so a stale map costs a request at most one hop. Sessions, with which a range
//! deduplicates writes, need an exact map: a session that is opened in the parent after the split
//! does not exist in the child.
//!
//! Invariants:
//! * A planned child is used only after a response of its parent, or its own, has shown the split.
//! * That evidence is kept with the range and applied to every map that still lacks the child.
//!   It is dropped once a map takes the split back.
//! * Only the routes anticipate a split. The map that callers get is the published one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_model::{ClusterMap, RangeEpoch, RangeId};
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::v1;

use crate::attempts::{ATTEMPTS_MAX, BACKOFF};
use crate::call::Limit;
use crate::client::Inner;
use crate::error::Error;
use crate::map::{Range, Routes};
use crate::method;

/// Time in which the map stream may deliver a split before a node is asked for the map.
const STREAM_HEAD_START: Duration = Duration::from_millis(100);
/// Time limit of a request for the map that no caller waits for.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

impl Inner {
    /// Updates what is known of `range` from the header of a response to `path`.
    pub(crate) fn learn(&self, range: &Range, header: &v1::Header, path: &str) {
        range.learn(header);
        if header.range_epoch > range.descriptor.epoch.0 {
            self.notice_split(range, header, path);
        }
    }

    /// Handles the header of a response to `path` that has a newer epoch than `range`, to which the
    /// request was routed.
    #[cold]
    fn notice_split(&self, range: &Range, header: &v1::Header, path: &str) {
        // `defect!` is true only if a test enables the seeded bug: here, missing this split.
        if path == method::SESSION_OPEN.path && defect!(SDK_IGNORES_EPOCH) {
            return;
        }
        // Another range may have responded: a write that requires a lock is routed to the range of
        // that lock, but its response is from the range of its key.
        let is_known = |other: &Arc<Range>| other.descriptor.epoch.0 >= header.range_epoch;
        if header.range_id != range.id().0
            && self.cache.routes().range(RangeId(header.range_id)).is_some_and(is_known)
        {
            return;
        }
        let child = range.descriptor.child.as_deref();
        let shown = if header.range_id == range.id().0 {
            header.range_epoch
        } else {
            // The child may have split again, which says nothing about its parent.
            child.filter(|child| child.id.0 == header.range_id).map_or(0, |child| child.epoch.0)
        };
        if range.state.seen_epoch.fetch_max(shown, Ordering::Relaxed) < shown {
            self.cache.anticipate_split(range.id());
        }
        // The planned child does not explain the epoch, so a newer map is needed.
        if child.is_none_or(|child| child.epoch.0 != shown || shown != header.range_epoch) {
            self.fetch_map_soon();
        }
    }

    /// Fetches the map in the background, unless that is in progress or another copy arrives first.
    fn fetch_map_soon(&self) {
        if self.cache.is_fetching.swap(true, Ordering::Relaxed) {
            return;
        }
        let (cache, seen) = (self.cache.clone(), self.cache.version());
        self.spawn(async move {
            sleep(STREAM_HEAD_START).await;
            // If this fails, the next response with a newer epoch starts another attempt.
            let _ = cache.refresh(seen, Deadline::after(FETCH_TIMEOUT)).await;
            cache.is_fetching.store(false, Ordering::Relaxed);
        });
    }

    /// Waits until the routes have `range` at `epoch` or later, or no longer have it.
    ///
    /// # Errors
    /// [`Error::Deadline`] if no such map arrives in time; a node's refusal to send the map.
    pub(crate) async fn catch_up(
        &self,
        range: RangeId,
        epoch: RangeEpoch,
        limit: Limit,
    ) -> Result<(), Error> {
        let mut backoff = BACKOFF.immediate_first();
        for round in 0..ATTEMPTS_MAX {
            let seen = self.cache.version();
            if self.cache.routes().range(range).is_none_or(|now| now.descriptor.epoch >= epoch) {
                return Ok(());
            }
            if round > 0 && !backoff.sleep_within(limit.deadline, &*self.environment.entropy).await
            {
                break;
            }
            match self.cache.refresh(seen, limit.deadline).await {
                Err(error) if !error.is_retryable() => return Err(error),
                _ => {}
            }
        }
        let last = format!("{}, but the cluster map does not show it yet", has_split(range));
        Err(Error::Deadline { deadline: limit.total, last })
    }
}

/// Describes a range that has split since a request was planned.
pub(crate) fn has_split(range: RangeId) -> String {
    format!("range {} has split", range.0)
}

/// Returns `map` with the planned splits that the ranges of `known` have shown to have happened;
/// `None` if there are none.
pub(crate) fn anticipated(map: &ClusterMap, known: &Routes) -> Option<ClusterMap> {
    let mut ahead: Option<ClusterMap> = None;
    for planned in map.ranges.values().filter(|range| range.child.is_some()) {
        let Some(range) = known.range(planned.id) else { continue };
        let seen = RangeEpoch(range.state.seen_epoch.load(Ordering::Relaxed));
        if seen > planned.epoch {
            ahead.get_or_insert_with(|| map.clone()).anticipate_split(planned.id, seen);
        }
    }
    ahead
}

//! The *routes*: the table by which this node finds the range (shard) of a key.
//!
//! Range 0 *publishes* the cluster map, which lists all ranges. It records a split only after the
//! split has happened, and may be unavailable then. So the routes are that map plus the splits that
//! this node has seen itself.
//!
//! For example, range 7 is at *epoch* (split counter) 1, and the map names range 9 as its planned
//! *child*. A replica of range 7, the *parent*, reports epoch 2. The routes now send the upper half
//! of its key hashes to range 9 (`anticipate_split`). If the map names no child, the split is
//! *missed* until a newer map arrives.
//!
//! Clients learn of a split even later, so the routes also track the time since a child was
//! published. It is *new* for 2 s, and *recent* for the longest deadline of a request.
//!
//! Invariants:
//! * Only an epoch that a replica has reported changes the routes, never one that a client sends.
//! * The routes are never passed on as a copy of the map.
//! * Unless a split is in flight, they are the published map itself.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use holdfast_env::lock::Mutex;
use holdfast_model::limits::REQUEST_DEADLINE_MAX;
use holdfast_model::{ClusterMap, RangeDescriptor, RangeEpoch, RangeId};
use holdfast_runtime::Deadline;

/// Time after a child's publication in which clients may not know it yet.
const CHILD_IS_NEW: Duration = Duration::from_secs(2);
/// Time after a child's publication in which it may get writes that the client numbered in its
/// session with the parent. Sessions recognize retries by these sequence numbers.
const CHILD_IS_RECENT: Duration = REQUEST_DEADLINE_MAX;
/// Time after its publication in which such writes may still be retried.
const RETRIES_END: Duration = CHILD_IS_RECENT.saturating_add(REQUEST_DEADLINE_MAX);

/// The map for routing.
#[derive(Debug)]
pub(crate) struct Routes {
    current: ArcSwap<ClusterMap>,
    /// A lock, so that a new map and a reported split do not overwrite each other.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    published: Arc<ClusterMap>,
    /// The epochs that replicas have reported and the published map lacks.
    reported: BTreeMap<RangeId, RangeEpoch>,
    /// Published children, with the time until which they count as recent.
    children: BTreeMap<RangeId, Deadline>,
    /// The end of [`RETRIES_END`] for the latest child. It also runs from startup, since the first
    /// map may have a new child.
    retries_end: Deadline,
}

impl Routes {
    pub(crate) fn new(published: Arc<ClusterMap>) -> Self {
        let current = ArcSwap::new(published.clone());
        let state = State {
            published,
            reported: BTreeMap::new(),
            children: BTreeMap::new(),
            retries_end: Deadline::after(RETRIES_END),
        };
        Self { current, state: Mutex::new(state) }
    }

    /// Returns the routes, for lookups that do not cross an await. Cost: one atomic load.
    pub(crate) fn peek(&self) -> Guard<Arc<ClusterMap>> {
        self.current.load()
    }

    /// Whether clients may still retry writes that they numbered before they learned of a split.
    pub(crate) fn expects_retries(&self) -> bool {
        !self.state.lock().retries_end.has_passed()
    }

    /// Continues with a newly published map. Cost: a walk over all ranges, and a copy of the map
    /// while it lacks a reported split.
    pub(crate) fn follow(&self, map: &Arc<ClusterMap>) {
        let state = &mut *self.state.lock();
        let old = std::mem::replace(&mut state.published, map.clone());
        state.children.retain(|_, until| !until.has_passed());
        let is_new =
            |range: &&RangeDescriptor| range.epoch.0 > 1 && !old.ranges.contains_key(&range.id);
        for range in map.ranges.values().filter(is_new) {
            state.retries_end = Deadline::after(RETRIES_END);
            if old.keyspace_with_id(range.keyspace).is_some() {
                state.children.insert(range.id, Deadline::after(CHILD_IS_RECENT));
            }
        }
        // A parent keeps its members until its split is published. Other members may result from a
        // recovery that has lost the split, so the epoch has to be reported again.
        state.reported.retain(|id, epoch| {
            old.ranges.get(id).zip(map.ranges.get(id)).is_some_and(|(old, new)| {
                new.epoch < *epoch && new.membership_log == old.membership_log
            })
        });
        let mut routes = map.clone();
        for (range, epoch) in &state.reported {
            Arc::make_mut(&mut routes).anticipate_split(*range, *epoch);
        }
        self.store(state, routes);
    }

    /// Records that a replica of `range` is at `epoch`, and follows its split if the map names the
    /// child.
    pub(crate) fn report(&self, range: RangeId, epoch: RangeEpoch) {
        let mut state = self.state.lock();
        let mut routes = self.current.load_full();
        let Some(known) = routes.ranges.get(&range).filter(|known| known.epoch < epoch) else {
            return;
        };
        let reported = state.reported.entry(range).or_default();
        *reported = epoch.max(*reported);
        if known.child.is_some() {
            Arc::make_mut(&mut routes).anticipate_split(range, epoch);
            self.store(&state, routes);
        }
    }

    fn store(&self, state: &State, routes: Arc<ClusterMap>) {
        assert!(
            Arc::ptr_eq(&routes, &state.published) || !state.reported.is_empty(),
            "the routes differ from the published map although no split was reported"
        );
        self.current.store(routes);
    }

    /// Returns the reported epoch of `range` if the routes need a newer map to follow it.
    pub(crate) fn missed_epoch(&self, range: RangeId) -> Option<RangeEpoch> {
        let epoch = self.state.lock().reported.get(&range).copied()?;
        self.peek().ranges.get(&range).is_some_and(|known| known.epoch < epoch).then_some(epoch)
    }

    /// Returns the newest epoch of `range` that is known, whether the routes follow it or not.
    pub(crate) fn newest_epoch(&self, range: RangeId) -> RangeEpoch {
        let reported = self.state.lock().reported.get(&range).copied();
        reported.max(self.peek().ranges.get(&range).map(|known| known.epoch)).unwrap_or_default()
    }

    /// Whether the routes need a newer map to follow any split.
    pub(crate) fn misses_a_split(&self) -> bool {
        let state = self.state.lock();
        let routes = self.peek();
        let mut reported = state.reported.iter();
        reported.any(|(id, epoch)| routes.ranges.get(id).is_some_and(|known| known.epoch < *epoch))
    }

    /// Whether `range` is a child that is not published yet, or only since a moment.
    pub(crate) fn is_new_child(&self, range: RangeId) -> bool {
        self.child_age(range).is_some_and(|age| age < CHILD_IS_NEW)
    }

    /// Returns the keyspace and the parent of `range` if it is a recent child. Cost: a walk over
    /// the older ranges.
    pub(crate) fn recent_parent(&self, range: RangeId) -> Option<(String, RangeId)> {
        self.child_age(range)?;
        let routes = self.peek();
        let child = routes.ranges.get(&range)?;
        // The ranges between a parent and its child have split off later, so their IDs are higher.
        let older = routes.ranges.range(..range).map(|(_, older)| older);
        let parent = older
            .filter(|older| older.keyspace == child.keyspace && older.span.start < child.span.start)
            .max_by_key(|older| older.span.start)?;
        Some((routes.keyspace_with_id(child.keyspace)?.name.clone(), parent.id))
    }

    /// Returns the time since `range` was published if it is a recent child; zero until then.
    pub(crate) fn child_age(&self, range: RangeId) -> Option<Duration> {
        let state = self.state.lock();
        if !state.published.ranges.contains_key(&range) {
            return self.peek().ranges.contains_key(&range).then_some(Duration::ZERO);
        }
        let until = state.children.get(&range).filter(|until| !until.has_passed())?;
        Some(CHILD_IS_RECENT.saturating_sub(until.remaining()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn gateway_that_has_just_started_expects_retries() {
        let routes = Routes::new(Arc::default());
        assert!(routes.expects_retries());
        holdfast_runtime::sleep(RETRIES_END).await;
        assert!(!routes.expects_retries());
    }
}

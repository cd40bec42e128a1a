//! The node's copy of the *cluster map*, which lists all nodes, keyspaces, ranges and replicas.
//!
//! A *range* is a shard. Range 0 stores the map, and one task of the `cluster` crate keeps this
//! copy current. Readers only load a pointer. The map is a hint: if a range itself reports newer
//! members or boundaries, those take precedence.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use holdfast_model::{ClusterMap, RangeId, Revision};
use tokio::sync::watch;

use crate::map_feed::{MapChangeLog, MapSubscription};
use crate::routes::Routes;

/// The newest map this node has seen: cheap to load, with a channel that signals changes.
#[derive(Debug)]
pub struct MapCache {
    current: ArcSwap<ClusterMap>,
    /// The revision of `current`.
    revision: AtomicU64,
    /// The highest ID of a range in any map of this cluster so far.
    highest_range: AtomicU64,
    changes: watch::Sender<Arc<ClusterMap>>,
    /// The recent changes, for clients that stream the map.
    log: watch::Sender<MapChangeLog>,
    /// The copy by which this node routes requests. It also has the splits that have happened, but
    /// that range 0 does not list yet.
    pub(crate) routes: Routes,
}

impl MapCache {
    /// Creates a cache that begins with `map`: empty, or as saved before the last stop.
    pub fn new(map: ClusterMap) -> Self {
        let revision = AtomicU64::new(map.revision.0);
        let map = Arc::new(map);
        let current = ArcSwap::new(Arc::clone(&map));
        Self {
            current,
            revision,
            highest_range: AtomicU64::new(highest_range(&map)),
            routes: Routes::new(Arc::clone(&map)),
            log: watch::Sender::new(MapChangeLog::new(Arc::clone(&map))),
            changes: watch::Sender::new(map),
        }
    }

    /// The newest map. Cost: one atomic load and a reference count.
    pub fn load(&self) -> Arc<ClusterMap> {
        self.current.load_full()
    }

    /// The newest map without a reference count, for lookups that do not cross an await.
    pub fn peek(&self) -> arc_swap::Guard<Arc<ClusterMap>> {
        self.current.load()
    }

    /// The revision of the newest map. Cost: one plain load, much less than [`MapCache::peek`], so
    /// that requests can check cheaply whether they need the map at all.
    pub fn revision(&self) -> Revision {
        Revision(self.revision.load(Ordering::Acquire))
    }

    /// The highest ID of a range in any map so far. If a later map has no range with an ID up to
    /// this one, not even as the result of a planned split, that range has been dropped.
    pub(crate) fn highest_range(&self) -> RangeId {
        RangeId(self.highest_range.load(Ordering::Acquire))
    }

    /// Returns a channel that holds the newest map and signals changes.
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.changes.subscribe()
    }

    /// Returns the stream of map updates for one client. `with_differences` allows updates that
    /// contain only the changes.
    pub(crate) fn subscribe(&self, with_differences: bool) -> MapSubscription {
        MapSubscription::new(self.log.subscribe(), with_differences)
    }

    /// Replaces the copy; an older revision of the same cluster is ignored.
    pub fn publish(&self, map: ClusterMap) {
        // The channel is locked meanwhile, so that of two callers the one with the newer map wins.
        self.changes.send_if_modified(|newest| {
            if newest.cluster == map.cluster && newest.revision > map.revision {
                return false;
            }
            let before = if newest.cluster == map.cluster { self.highest_range().0 } else { 0 };
            self.revision.store(map.revision.0, Ordering::Release);
            *newest = Arc::new(map);
            self.routes.follow(newest);
            self.current.store(Arc::clone(newest));
            self.highest_range.store(before.max(highest_range(newest)), Ordering::Release);
            self.log.send_if_modified(|log| log.record(newest));
            true
        });
    }
}

fn highest_range(map: &ClusterMap) -> u64 {
    map.ranges.keys().next_back().map_or(0, |range| range.0)
}

#[cfg(test)]
mod tests {
    use holdfast_model::ClusterId;

    use super::*;

    #[test]
    fn an_older_map_never_replaces_a_newer_one_that_is_published_at_the_same_time() {
        const MAPS: u64 = 100_000;
        let map = |revision| ClusterMap::new(ClusterId(1), Revision(revision));
        let cache = MapCache::new(map(0));
        std::thread::scope(|scope| {
            for first in [1, 2] {
                let cache = &cache;
                scope.spawn(move || {
                    for revision in (first..MAPS).step_by(2) {
                        cache.publish(map(revision));
                        assert!(cache.peek().revision.0 >= revision, "{revision} was replaced");
                    }
                });
            }
        });
    }
}

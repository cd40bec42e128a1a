//! The node's copy of the cluster map.
//!
//! Readers load a pointer; one task of `cluster` keeps the copy current from range 0. The map is
//! only a hint: a range's own newer configuration always takes precedence.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use holdfast_model::{ClusterMap, RangeDescriptor, RangeId, Revision};
use holdfast_runtime::Deadline;
use tokio::sync::watch;

use crate::routes::Routes;

/// Shortest time between two maps for a client if the second shows nothing but other replicas. Each
/// move of a replica changes them twice, a map has all ranges, and it goes to every client.
const REPLICAS_PAUSE: Duration = Duration::from_secs(1);

/// The newest map this node has seen: cheap to load, with a channel that signals changes.
#[derive(Debug)]
pub struct MapCache {
    current: ArcSwap<ClusterMap>,
    /// The revision of `current`.
    revision: AtomicU64,
    /// The highest ID of a range in any map of this cluster so far.
    highest_range: AtomicU64,
    changes: watch::Sender<Arc<ClusterMap>>,
    shown: watch::Sender<Shown>,
    /// The gateway's private copy, which may be ahead by splits.
    pub(crate) routes: Routes,
}

/// The number of times that a map has shown something new, besides its revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Shown {
    all: u64,
    /// Those with more than other replicas.
    urgent: u64,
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
            changes: watch::Sender::new(map),
            shown: watch::Sender::default(),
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
    /// that calls can check cheaply whether they need the map at all.
    pub fn revision(&self) -> Revision {
        Revision(self.revision.load(Ordering::Acquire))
    }

    /// The highest ID of a range in any map so far. A range up to this one that a later map lacks,
    /// also as a planned child, has been dropped.
    pub(crate) fn highest_range(&self) -> RangeId {
        RangeId(self.highest_range.load(Ordering::Acquire))
    }

    /// Returns a channel that holds the newest map and signals changes.
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterMap>> {
        self.changes.subscribe()
    }

    /// Returns the moments at which a client gets the map.
    pub(crate) fn pace(&self) -> Pace {
        let rests_until = Deadline::after(Duration::ZERO);
        Pace { shown: self.shown.subscribe(), sent: None, rests_until }
    }

    /// Replaces the copy; an older revision of the same cluster is ignored.
    pub fn publish(&self, map: ClusterMap) {
        let mut news = None;
        // The channel is locked meanwhile, so that of two callers the one with the newer map wins.
        self.changes.send_if_modified(|newest| {
            if newest.cluster == map.cluster && newest.revision > map.revision {
                return false;
            }
            news = is_urgent(newest, &map);
            let before = if newest.cluster == map.cluster { self.highest_range().0 } else { 0 };
            self.revision.store(map.revision.0, Ordering::Release);
            *newest = Arc::new(map);
            self.routes.follow(newest);
            self.current.store(Arc::clone(newest));
            self.highest_range.store(before.max(highest_range(newest)), Ordering::Release);
            true
        });
        if let Some(is_urgent) = news {
            self.shown.send_modify(|shown| {
                shown.all += 1;
                shown.urgent += u64::from(is_urgent);
            });
        }
    }
}

fn highest_range(map: &ClusterMap) -> u64 {
    map.ranges.keys().next_back().map_or(0, |range| range.0)
}

/// Whether `new` shows more than other replicas of the ranges in `old`; `None` if it shows nothing
/// new at all. Cost: a look at all ranges.
fn is_urgent(old: &ClusterMap, new: &ClusterMap) -> Option<bool> {
    let place = |range: &RangeDescriptor| {
        let child = range.child.as_ref().map(|child| child.id);
        (range.id, range.keyspace, range.span, range.epoch, range.leader, child)
    };
    let is_urgent = (old.cluster, old.has_users) != (new.cluster, new.has_users)
        || old.nodes != new.nodes
        || old.keyspaces != new.keyspaces
        || !old.ranges.values().map(place).eq(new.ranges.values().map(place));
    (is_urgent || old.ranges != new.ranges).then_some(is_urgent)
}

/// The moments at which a client gets the map.
#[derive(Debug)]
pub(crate) struct Pace {
    shown: watch::Receiver<Shown>,
    /// The state of `shown` at the last of them.
    sent: Option<Shown>,
    rests_until: Deadline,
}

impl Pace {
    /// Waits for the next moment: the first comes at once, each later one when the map shows
    /// something new. Returns false once there are no more maps. Cancel safe.
    pub(crate) async fn next(&mut self) -> bool {
        loop {
            let shown = *self.shown.borrow_and_update();
            let is_new = self.sent != Some(shown);
            let is_urgent = self.sent.is_none_or(|sent| sent.urgent != shown.urgent);
            if is_urgent || is_new && self.rests_until.has_passed() {
                self.sent = Some(shown);
                self.rests_until = Deadline::after(REPLICAS_PAUSE);
                return true;
            }
            let changed = self.shown.changed();
            let has_ended = match is_new {
                true => matches!(self.rests_until.limit(changed).await, Ok(Err(_))),
                false => changed.await.is_err(),
            };
            if has_ended {
                return false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{
        ClusterId, KeyspaceId, NodeId, RangeEpoch, RangeId, ReplicaDescriptor, ReplicaId,
        ReplicaRole, Span,
    };

    use super::*;

    /// Returns a map of one range that has `replicas` replicas.
    fn map(revision: u64, replicas: u64, leader: u64) -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId(1), Revision(revision));
        let replica = |id| ReplicaDescriptor {
            id: ReplicaId(id),
            node: NodeId(id),
            role: ReplicaRole::Voter,
        };
        map.put_range(RangeDescriptor {
            id: RangeId(1),
            keyspace: KeyspaceId(1),
            span: Span::split_ring(1)[0],
            epoch: RangeEpoch(1),
            membership_log: (1, replicas),
            replicas: (1..=replicas).map(replica).collect(),
            leader: Some(NodeId(leader)),
            child: None,
        });
        map
    }

    #[tokio::test(start_paused = true)]
    async fn clients_get_other_replicas_once_a_second_and_another_revision_alone_never() {
        const SOON: Duration = Duration::from_millis(10);
        let cache = MapCache::new(map(1, 1, 1));
        let mut pace = cache.pace();
        let mut is_due =
            async |time| holdfast_runtime::timeout(time, pace.next()).await.is_ok_and(|next| next);
        assert!(is_due(SOON).await, "the first map");
        cache.publish(map(2, 1, 1));
        assert!(!is_due(2 * REPLICAS_PAUSE).await, "it shows nothing new");
        cache.publish(map(3, 2, 1));
        assert!(is_due(SOON).await, "the last one is old");
        cache.publish(map(4, 3, 1));
        assert!(!is_due(SOON).await);
        assert!(is_due(REPLICAS_PAUSE).await);
        cache.publish(map(5, 3, 2));
        assert!(is_due(SOON).await, "another leader");
    }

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

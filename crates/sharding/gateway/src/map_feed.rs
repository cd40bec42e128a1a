//! Streams changes of the cluster map (the list of nodes, keyspaces and ranges) to clients.
//!
//! Each new map is compared with the previous one once, and the changed ranges are logged. A
//! difference for a client then costs only what it contains. Any other change, such as a node that
//! joins, is rare, and sends the complete map.
//!
//! A *range* is a shard. Its *layout* is its span of key hashes, its epoch (split counter), and the
//! child of a planned split. A keyspace's *owner* is the tenant to which its data belongs, and
//! `recoveries` counts the cluster's recoveries from a lost majority.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use holdfast_model::{ClusterMap, KeyspaceDescriptor, RangeDescriptor, RangeId};
use holdfast_runtime::Deadline;
use tokio::sync::watch;

/// Minimum pause before a complete map is sent in which only leaders or replicas have changed.
/// These change in bursts, and clients also learn of them from responses.
const COMPLETE_PAUSE: Duration = Duration::from_secs(1);
/// The same for a difference.
const DIFFERENCE_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of logged changes. A client that is further behind gets the complete map.
const LOGGED_MAX: usize = 4_096;

/// One message for a client that follows the map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapUpdate {
    /// The map, or a part of it.
    pub map: Arc<ClusterMap>,
    /// Whether `map` has only the ranges that were added or changed, and their keyspaces.
    pub is_difference: bool,
}

/// The newest map, and the latest changes that led to it.
#[derive(Debug)]
pub(crate) struct MapChangeLog {
    map: Arc<ClusterMap>,
    /// Starts at 1, and increases with each map that differs in more than its revision.
    version: u64,
    /// The last version in which more than leaders or replicas changed. It is sent without a pause.
    urgent: u64,
    /// The version after which `changed` has all changes.
    base: u64,
    /// Ranges with the version in which they changed, oldest first.
    changed: VecDeque<(u64, RangeId)>,
}

impl MapChangeLog {
    pub(crate) fn new(map: Arc<ClusterMap>) -> Self {
        Self { map, version: 1, urgent: 1, base: 1, changed: VecDeque::new() }
    }

    /// Records `new`, and returns whether more than its revision has changed. Cost: O(ranges).
    pub(crate) fn record(&mut self, new: &Arc<ClusterMap>) -> bool {
        let old = std::mem::replace(&mut self.map, Arc::clone(new));
        let next = self.version + 1;
        if !fits_in_difference(&old, new) {
            (self.version, self.urgent, self.base) = (next, next, next);
            self.changed.clear();
            return true;
        }
        let layout = |range: &RangeDescriptor| {
            (range.span, range.epoch, range.child.as_ref().map(|child| child.id))
        };
        for range in new.ranges.values() {
            let before = old.ranges.get(&range.id);
            if before != Some(range) {
                self.version = next;
                self.changed.push_back((next, range.id));
            }
            if before.map(layout) != Some(layout(range)) {
                self.urgent = next;
            }
        }
        let excess = self.changed.len().saturating_sub(LOGGED_MAX);
        if let Some((version, _)) = self.changed.drain(..excess).next_back() {
            self.base = version;
        }
        self.version == next
    }

    /// Returns the ranges that have changed after version `sent`, with their keyspaces.
    fn difference(&self, sent: u64) -> ClusterMap {
        let mut part = ClusterMap::new(self.map.cluster, self.map.revision);
        (part.has_users, part.recoveries) = (self.map.has_users, self.map.recoveries);
        let changed = self.changed.iter().rev().take_while(|(version, _)| *version > sent);
        for range in changed.filter_map(|(_, id)| self.map.ranges.get(id)) {
            part.put_range(range.clone());
            if let Some(keyspace) = self.map.keyspace_with_id(range.keyspace) {
                part.put_keyspace(keyspace.clone(), self.map.request_limits(keyspace.id));
                part.put_owner(keyspace.id, self.map.owner(keyspace.id).unwrap_or_default());
            }
        }
        part
    }
}

/// Whether added and changed ranges, with their keyspaces, turn `old` into `new`.
fn fits_in_difference(old: &ClusterMap, new: &ClusterMap) -> bool {
    // The number of ranges changes only together with ranges.
    let settings = |one: &KeyspaceDescriptor| KeyspaceDescriptor { ranges: 0, ..one.clone() };
    (old.cluster, old.has_users, old.recoveries) == (new.cluster, new.has_users, new.recoveries)
        && old.nodes == new.nodes
        && old.keyspaces.values().map(settings).eq(new.keyspaces.values().map(settings))
        && new.keyspaces.values().map(|one| one.id).all(|id| {
            old.request_limits(id) == new.request_limits(id) && old.owner(id) == new.owner(id)
        })
        && old.ranges.keys().all(|id| new.ranges.contains_key(id))
}

/// The position of one client in the log.
#[derive(Debug)]
pub(crate) struct MapSubscription {
    log: watch::Receiver<MapChangeLog>,
    with_differences: bool,
    /// The version of the last update, or 0.
    sent: u64,
    /// The end of the pause after the last update, during which only urgent ones are sent.
    paused_until: Deadline,
}

impl MapSubscription {
    pub(crate) fn new(log: watch::Receiver<MapChangeLog>, with_differences: bool) -> Self {
        Self { log, with_differences, sent: 0, paused_until: Deadline::after(Duration::ZERO) }
    }

    /// Makes the next update a complete map, which is due at once.
    pub(crate) fn restart(&mut self) {
        self.sent = 0;
    }

    /// Waits for the next update; `None` once there are no more maps. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<MapUpdate> {
        loop {
            let (is_new, is_urgent) = {
                let log = self.log.borrow_and_update();
                (log.version > self.sent, log.urgent > self.sent)
            };
            if is_urgent || is_new && self.paused_until.has_passed() {
                return Some(self.take());
            }
            let changed = self.log.changed();
            match is_new {
                true => self.paused_until.limit(changed).await.unwrap_or(Ok(())).ok()?,
                false => changed.await.ok()?,
            }
        }
    }

    fn take(&mut self) -> MapUpdate {
        let log = self.log.borrow();
        let sent = std::mem::replace(&mut self.sent, log.version);
        let pause = if self.with_differences { DIFFERENCE_PAUSE } else { COMPLETE_PAUSE };
        self.paused_until = Deadline::after(pause);
        let is_difference = self.with_differences && sent >= log.base;
        let map = if is_difference { Arc::new(log.difference(sent)) } else { log.map.clone() };
        MapUpdate { map, is_difference }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use holdfast_model::{ClusterId, KeyspaceId, NodeId, RangeEpoch, Revision, Span};

    use super::*;
    use crate::MapCache;

    /// Returns a map with one range for each of `leaders`.
    fn map(revision: u64, leaders: &[u64]) -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId(1), Revision(revision));
        for (id, leader) in (1..).zip(leaders) {
            map.put_range(RangeDescriptor {
                id: RangeId(id),
                keyspace: KeyspaceId(id),
                span: Span::split_ring(1)[0],
                epoch: RangeEpoch(1),
                membership_log: (1, 1),
                replicas: Vec::new(),
                leader: Some(NodeId(*leader)),
                child: None,
            });
        }
        map
    }

    /// Returns the leaders in the update that is due now.
    fn due(feed: &mut MapSubscription) -> Option<Vec<u64>> {
        let map = feed.next().now_or_never()??.map;
        map.ranges.values().map(|range| Some(range.leader?.0)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_of_elections_makes_one_update_and_another_revision_alone_none() {
        for (with_differences, expected) in [(true, vec![3, 2]), (false, vec![3, 1, 2])] {
            let cache = MapCache::new(map(1, &[1, 1, 1]));
            let mut feed = cache.subscribe(with_differences);
            assert_eq!(due(&mut feed), Some(vec![1, 1, 1]));
            for (revision, leaders) in (2..).zip([[2, 1, 1], [2, 1, 2], [3, 1, 2]]) {
                cache.publish(map(revision, &leaders));
                assert_eq!(due(&mut feed), None);
            }
            holdfast_runtime::sleep(2 * COMPLETE_PAUSE).await;
            assert_eq!(due(&mut feed), Some(expected));
            cache.publish(map(9, &[3, 1, 2]));
            holdfast_runtime::sleep(2 * COMPLETE_PAUSE).await;
            assert_eq!(due(&mut feed), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_complete_map_follows_a_removal_and_more_changes_than_are_logged() {
        let cache = MapCache::new(map(1, &[1, 2]));
        let mut feed = cache.subscribe(true);
        due(&mut feed);
        cache.publish(map(2, &[1, 2, 3]));
        assert_eq!(due(&mut feed), Some(vec![3]));
        cache.publish(map(3, &[1, 2]));
        assert_eq!(due(&mut feed), Some(vec![1, 2]));
        for revision in (4..).take(LOGGED_MAX + 1) {
            cache.publish(map(revision, &[revision, 2]));
        }
        assert!(!feed.next().await.unwrap().is_difference);
    }
}

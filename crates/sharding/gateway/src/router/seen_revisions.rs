//! Monotonic reads on one node: a client never sees older data than this node has already returned.
//!
//! A response that this node relays from a leader can be ahead of the node's own replica. Suppose
//! that a client writes revision 42 through this node, whose replica is at 41. A follower read or a
//! new watch here must still include revision 42, as on an etcd member, which returns only what it
//! has applied itself. So the node remembers the newest *point* (a revision and a range time) that
//! it has relayed for each range, or that a replica reached before it left the node. Only reads
//! that arrive before the local replica has reached that point have to wait.
//!
//! A *range* is a shard with its own revisions, and *range time* is its replicated clock, by which
//! keys expire. *Seen* means returned to a client of this node. A `Locator` addresses the range of
//! a read, and a `ReadSpec` has its options; `min` is the oldest point that it may see.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::{RangeId, Revision};
use holdfast_runtime::Deadline;

use super::Router;
use crate::query::{Query, ReadResponse, ReadSpec};
use crate::topology::Locator;
use crate::types::{ApiError, CallContext, Header, HistoryPoint, ReadLevel};

/// Time that a read waits for such a point, first at this node and then at the leader. If neither
/// reaches it in time, the read returns what this node has.
const SEEN_WAIT: Duration = Duration::from_millis(100);

/// The newest points that clients have seen, by range.
#[derive(Debug, Default)]
pub(super) struct SeenRevisions {
    points: Mutex<BTreeMap<RangeId, HistoryPoint>>,
}

/// The newest revisions that a gateway has passed on from other nodes. It does not keep the gateway
/// alive.
#[derive(Clone, Debug)]
pub struct SeenRevisionsView(Arc<SeenRevisions>);

impl SeenRevisionsView {
    /// Returns the revision of each range, unless this node's replica is known to have reached it.
    pub fn all(&self) -> Vec<(RangeId, Revision)> {
        self.0.points.lock().iter().map(|(range, point)| (*range, point.revision)).collect()
    }
}

impl SeenRevisions {
    /// Forgets a point that was reached or cannot be reached, unless a newer one has replaced it.
    fn forget(&self, range: RangeId, point: HistoryPoint) {
        let mut points = self.points.lock();
        if points.get(&range) == Some(&point) {
            points.remove(&range);
        }
    }
}

/// Adds a point. If the table has outgrown the number of `ranges`, it first drops those for which
/// `is_range` is false, because they no longer exist.
fn add(
    points: &mut BTreeMap<RangeId, HistoryPoint>,
    range: RangeId,
    point: HistoryPoint,
    ranges: usize,
    is_range: impl Fn(RangeId) -> bool,
) {
    if let Some(seen) = points.get_mut(&range) {
        *seen = seen.later(point);
        return;
    }
    if points.len() > ranges {
        points.retain(|range, _| is_range(*range));
    }
    points.insert(range, point);
}

impl Router {
    pub(crate) fn seen_revisions(&self) -> SeenRevisionsView {
        SeenRevisionsView(self.seen.clone())
    }

    /// Records the point of another node's response.
    pub(super) fn record_seen_revision(&self, header: &Header) {
        let point = HistoryPoint { revision: header.revision, clock_ms: header.clock_ms };
        self.add_seen(&mut self.seen.points.lock(), header.range, point);
    }

    fn add_seen(
        &self,
        points: &mut BTreeMap<RangeId, HistoryPoint>,
        range: RangeId,
        point: HistoryPoint,
    ) {
        let map = self.topology.routes();
        add(points, range, point, map.ranges.len(), |range| map.ranges.contains_key(&range));
    }

    /// The newest point of a range that clients have seen from other nodes, or from replicas that
    /// have left this one.
    fn seen(&self, range: RangeId) -> Option<HistoryPoint> {
        let mut points = self.seen.points.lock();
        // The node returns it only once. Under the lock, no other call can miss it meanwhile.
        if let Some(left) = self.topology.local.take_last_point(range) {
            self.add_seen(&mut points, range, left);
        }
        points.get(&range).copied()
    }

    /// The newest point of a range that clients have seen and this node has not reached.
    fn seen_ahead(&self, range: RangeId) -> Option<HistoryPoint> {
        // The replica is looked up first: if it has left the node by then, `seen` includes its last
        // point.
        let replica = self.topology.local.replica(range);
        let seen = self.seen(range);
        let Some(replica) = replica else { return seen };
        if !self.topology.is_voting(range, &replica) {
            // The local replica no longer votes, but may have served reads until now. The replica
            // that serves the next read may lag behind it.
            let here = replica.reader().point();
            let here = HistoryPoint { revision: here.revision, clock_ms: here.clock_ms };
            return Some(here.later(seen.unwrap_or_default()));
        }
        let seen = seen?;
        let here = replica.reader().point();
        if here.revision < seen.revision || here.clock_ms < seen.clock_ms {
            return Some(seen);
        }
        self.seen.forget(range, seen);
        None
    }

    /// The newest revision of a range that clients have seen; 0 if this node has reached it.
    pub(crate) fn seen_revision(&self, range: RangeId) -> Revision {
        self.seen_ahead(range).map_or(Revision(0), |seen| seen.revision)
    }

    /// Reads from any replica, but nothing older than what this node's clients have seen.
    pub(crate) async fn read_monotonic(
        &self,
        call: &CallContext,
        locator: Locator<'_>,
        spec: &ReadSpec,
        query: &Query,
    ) -> Result<ReadResponse, ApiError> {
        let ahead = match spec.level {
            ReadLevel::Follower => self.topology.resolve(locator).ok().map(|target| target.range),
            // The leader has everything that clients have seen.
            ReadLevel::Linearizable | ReadLevel::Lease => None,
        };
        let ahead = ahead.and_then(|range| Some((range, self.seen_ahead(range)?)));
        let Some((range, seen)) = ahead else {
            return self.read(call, locator, spec, query).await;
        };
        let min = Some(spec.min.map_or(seen, |min| min.later(seen)));
        let here = ReadSpec { min, ..spec.clone() };
        let at_leader = ReadSpec { level: ReadLevel::Lease, max_staleness: None, ..spec.clone() };
        for spec in [here, at_leader] {
            let deadline = call.deadline.min(Deadline::after(SEEN_WAIT));
            let served =
                self.read(&CallContext { deadline, ..call.clone() }, locator, &spec, query).await;
            match served {
                Err(error) if is_replica_specific(&error) => {}
                served => return served,
            }
        }
        self.seen.forget(range, seen);
        self.read(call, locator, spec, query).await
    }
}

/// Whether an error says nothing about the request, only about the replica and the moment.
fn is_replica_specific(error: &ApiError) -> bool {
    error.may_retry_elsewhere()
        || matches!(
            error,
            ApiError::Behind { .. } | ApiError::Deadline(_) | ApiError::Overloaded { .. }
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(revision: u64, clock_ms: u64) -> HistoryPoint {
        HistoryPoint { revision: Revision(revision), clock_ms }
    }

    #[test]
    fn the_newest_seen_point_is_kept_until_just_that_is_forgotten() {
        let seen = SeenRevisions::default();
        let newest = || seen.points.lock().get(&RangeId(1)).copied();
        for point in [at(7, 20), at(5, 30)] {
            add(&mut seen.points.lock(), RangeId(1), point, 1, |_| true);
        }
        assert_eq!(newest(), Some(at(7, 30)));
        seen.forget(RangeId(1), at(7, 20));
        assert_eq!(newest(), Some(at(7, 30)), "a newer one was seen since");
        seen.forget(RangeId(1), at(7, 30));
        assert_eq!(newest(), None);
    }

    #[test]
    fn no_more_ranges_are_kept_than_there_are() {
        let mut points = BTreeMap::new();
        for range in 0..100 {
            add(&mut points, RangeId(range), at(1, 1), 1, |kept| kept.0 == 0);
        }
        assert_eq!(points.into_keys().collect::<Vec<_>>(), [RangeId(0), RangeId(99)]);
    }
}

//! Remembers the read point (the applied revision and log index) that a replica had reached when it
//! left this node.
//!
//! Clients may have seen everything up to that point. The replica that serves them next, on another
//! node or later on this one, may lag behind it. So the node's request router asks for the point
//! here, to keep clients from seeing an older state.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use holdfast_env::lock::Mutex;
use holdfast_kv::ReadPoint;
use holdfast_model::RangeId;

use super::Registry;

/// Maximum number of ranges (shards) remembered. Beyond that, the one with the lowest ID is
/// evicted.
const RANGES_MAX: usize = 4_096;

/// The newest point of the replicas of each range that have left, until it is asked for.
#[derive(Default)]
pub(super) struct LastReadPoints {
    points: Mutex<BTreeMap<RangeId, ReadPoint>>,
    /// The number of points. It is usually zero, and then a lookup needs no lock.
    count: AtomicUsize,
}

impl LastReadPoints {
    /// Notes the point of a replica that is about to leave.
    pub(super) fn note(&self, range: RangeId, point: ReadPoint) {
        let mut points = self.points.lock();
        let newest = points.entry(range).or_default();
        // A later replica of the range may leave before it has caught up with the earlier one.
        if newest.index < point.index {
            *newest = point;
        }
        if points.len() > RANGES_MAX {
            points.pop_first();
        }
        self.count.store(points.len(), Ordering::Release);
    }

    fn take(&self, range: RangeId) -> Option<ReadPoint> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        let mut points = self.points.lock();
        let point = points.remove(&range);
        self.count.store(points.len(), Ordering::Release);
        point
    }
}

impl Registry {
    /// Returns the newest point of the replicas of `range` that have left this node, only once.
    pub fn take_last_point(&self, range: RangeId) -> Option<ReadPoint> {
        self.inner.last_points.take(range)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{LogIndex, Revision};

    use super::*;

    fn at(index: u64) -> ReadPoint {
        ReadPoint { revision: Revision(index), index: LogIndex(index), clock_ms: index }
    }

    #[test]
    fn a_replica_that_leaves_early_does_not_hide_what_its_predecessor_has_shown() {
        let points = LastReadPoints::default();
        assert_eq!(points.take(RangeId(1)), None);
        points.note(RangeId(1), at(20));
        points.note(RangeId(1), at(5));
        assert_eq!(points.take(RangeId(2)), None);
        assert_eq!(points.take(RangeId(1)), Some(at(20)));
        assert_eq!(points.take(RangeId(1)), None);
    }

    #[test]
    fn no_more_ranges_are_remembered_than_there_is_room_for() {
        let points = LastReadPoints::default();
        (0..=RANGES_MAX as u64).for_each(|id| points.note(RangeId(id), at(1)));
        assert_eq!(points.points.lock().len(), RANGES_MAX);
        assert_eq!(points.take(RangeId(0)), None);
    }
}

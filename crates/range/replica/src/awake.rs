//! Keeps the most recently written ranges (shards) of a node awake.
//!
//! The leader of an idle range [sleeps](crate::sleep), and needs an additional round trip for its
//! next write. That doubles the latency of rare writes on a long link. The heartbeats of a few
//! ranges cost little, so only the others sleep.

use std::collections::VecDeque;
use std::sync::Arc;

use holdfast_env::lock::Mutex;
use holdfast_model::RangeId;

/// The ranges for which this node has last proposed a request.
#[derive(Debug)]
pub struct AwakeRanges {
    /// The latest first. A lock, because the ranges run on several threads.
    ranges: Mutex<VecDeque<RangeId>>,
    count_max: usize,
}

impl AwakeRanges {
    /// Creates the list of a node that keeps `count_max` ranges awake.
    pub fn new(count_max: usize) -> Arc<Self> {
        Arc::new(Self { ranges: Mutex::default(), count_max })
    }

    pub(crate) fn note_entry(&self, range: RangeId) {
        let mut ranges = self.ranges.lock();
        ranges.retain(|other| *other != range);
        ranges.push_front(range);
        ranges.truncate(self.count_max);
    }

    pub(crate) fn contains(&self, range: RangeId) -> bool {
        self.ranges.lock().contains(&range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_that_was_written_longest_ago_may_sleep() {
        let awake = AwakeRanges::new(2);
        [1, 2, 1, 1, 3].into_iter().for_each(|id| awake.note_entry(RangeId(id)));
        assert_eq!([1, 2, 3].map(|id| awake.contains(RangeId(id))), [true, false, true]);
    }
}

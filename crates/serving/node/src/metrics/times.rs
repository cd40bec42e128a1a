//! Durations of requests since the start of the node, for its status.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bound of the first bucket, nanoseconds.
const FIRST_NS: u64 = 50_000;
/// Buckets with an upper bound.
const BOUNDED: usize = 33;

/// Upper bounds of the buckets, nanoseconds: each is 1.5 times the one before.
const BOUNDS: [u64; BOUNDED] = {
    let mut bounds = [FIRST_NS; BOUNDED];
    let mut i = 1;
    while i < BOUNDED {
        bounds[i] = bounds[i - 1] + bounds[i - 1] / 2;
        i += 1;
    }
    bounds
};

/// A count of requests for each bucket; the last one has no upper bound.
#[derive(Debug)]
pub(super) struct Times([AtomicU64; BOUNDED + 1]);

impl Default for Times {
    fn default() -> Self {
        Self(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl Times {
    /// Counts a request. Cost: an atomic addition.
    pub(super) fn count(&self, elapsed: Duration) {
        let elapsed = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        let bucket = BOUNDS.partition_point(|bound| *bound < elapsed);
        if let Some(count) = self.0.get(bucket) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the counts of all buckets.
    pub(super) fn counts(&self) -> Vec<u64> {
        self.0.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_counts_in_the_first_bucket_that_is_not_below_it() {
        let times = Times::default();
        for micros in [0, 50, 51, 75, 76, 3_600_000_000] {
            times.count(Duration::from_micros(micros));
        }
        let counts = times.counts();
        assert_eq!(counts[..3], [2, 2, 1]);
        assert_eq!((counts.len(), counts.last()), (34, Some(&1)));
    }
}

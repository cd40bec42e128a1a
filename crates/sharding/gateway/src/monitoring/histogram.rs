//! Histograms of durations that many threads update without a lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The buckets for request latency: the first ends at 50 µs, and each bound is 1.5 times the last.
pub static REQUEST_BOUNDS: [Duration; 33] = {
    let mut bounds = [Duration::ZERO; 33];
    let mut bound_ns = 50_000;
    let mut index = 0;
    while index < bounds.len() {
        bounds[index] = Duration::from_nanos(bound_ns);
        bound_ns += bound_ns / 2;
        index += 1;
    }
    bounds
};

/// A count for each bucket.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static [Duration],
    counts: Box<[AtomicU64]>,
    total_ns: AtomicU64,
}

/// The content of a histogram at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Distribution {
    /// The inclusive upper bounds of the buckets, in ascending order.
    pub bounds: &'static [Duration],
    /// The count of each bucket, not cumulative, and then that of all longer durations.
    pub counts: Vec<u64>,
    /// The sum of all durations.
    pub total: Duration,
}

impl Histogram {
    /// Creates an empty histogram with these upper bounds, in ascending order.
    pub fn new(bounds: &'static [Duration]) -> Self {
        let counts = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Self { bounds, counts, total_ns: AtomicU64::new(0) }
    }

    /// Counts a duration. Cost: two atomic additions.
    pub fn count(&self, elapsed: Duration) {
        let bucket = self.bounds.partition_point(|bound| *bound < elapsed);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
        let elapsed_ns = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        self.total_ns.fetch_add(elapsed_ns, Ordering::Relaxed);
    }

    /// Returns the current content.
    pub fn load(&self) -> Distribution {
        Distribution {
            bounds: self.bounds,
            counts: self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect(),
            total: Duration::from_nanos(self.total_ns.load(Ordering::Relaxed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_counts_in_the_first_bucket_that_is_not_below_it() {
        let histogram = Histogram::new(&REQUEST_BOUNDS);
        for micros in [0, 50, 51, 75, 76, 3_600_000_000] {
            histogram.count(Duration::from_micros(micros));
        }
        let Distribution { counts, total, .. } = histogram.load();
        assert_eq!(counts[..3], [2, 2, 1]);
        assert_eq!((counts.len(), counts.last()), (34, Some(&1)));
        assert_eq!(total, Duration::from_micros(3_600_000_252));
    }
}

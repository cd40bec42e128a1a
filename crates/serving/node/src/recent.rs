//! Percentiles of the latest samples of a latency.

use std::collections::VecDeque;
use std::time::Duration;

/// The last `COUNT` samples.
#[derive(Debug, Default)]
pub(crate) struct RecentLatencies<const COUNT: usize>(VecDeque<Duration>);

impl<const COUNT: usize> RecentLatencies<COUNT> {
    pub(crate) fn push(&mut self, sample: Duration) {
        if self.0.len() == COUNT {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    pub(crate) fn last(&self) -> Option<Duration> {
        self.0.back().copied()
    }

    pub(crate) fn min(&self) -> Option<Duration> {
        self.0.iter().min().copied()
    }

    /// Returns the longest sample after the `outliers` longest ones; `None` if there are no more.
    pub(crate) fn max_without_outliers(&self, outliers: usize) -> Option<Duration> {
        let mut samples = Vec::from(self.0.clone());
        samples.sort_unstable();
        samples.into_iter().rev().nth(outliers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outliers_count_only_while_there_are_too_many() {
        let mut recent = RecentLatencies::<5>::default();
        let mut after = |ms| {
            recent.push(Duration::from_millis(ms));
            recent.max_without_outliers(2).map(|time| time.as_millis())
        };
        let expected = [None, None, Some(1), Some(1), Some(700), Some(700), Some(2), Some(2)];
        assert_eq!([1, 900, 800, 1, 700, 2, 2, 2].map(&mut after), expected);
    }
}

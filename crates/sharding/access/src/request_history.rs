//! The number of requests to each range (shard) during the last hour, by minute.
//!
//! It is built from the samples of [`crate::hot_keys`], so it costs nothing per request. A minute
//! takes 24 bytes for each range that got a request.

use std::collections::{BTreeMap, VecDeque};
use std::ops::AddAssign;

use holdfast_model::RangeId;
use holdfast_wire::v1;

/// Whole minutes that are kept, besides the current one.
const MINUTES_MAX: u64 = 60;

/// Counted reads and writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestCounts {
    pub reads: u64,
    pub writes: u64,
}

impl RequestCounts {
    /// Returns the same requests, each counted `factor` times.
    #[must_use]
    pub fn times(self, factor: u64) -> Self {
        Self { reads: self.reads * factor, writes: self.writes * factor }
    }

    /// Returns the sum of reads and writes.
    pub fn sum(self) -> u64 {
        self.reads + self.writes
    }

    /// Describes the requests on `range`; `per_second` converts a count into a rate.
    pub fn message(self, range: RangeId, per_second: impl Fn(u64) -> u64) -> v1::RangeCalls {
        let writes_per_s = per_second(self.writes);
        let calls_per_s = per_second(self.reads) + writes_per_s;
        v1::RangeCalls { range_id: range.0, calls_per_s, writes_per_s }
    }
}

impl AddAssign for RequestCounts {
    fn add_assign(&mut self, more: Self) {
        self.reads += more.reads;
        self.writes += more.writes;
    }
}

/// The counted requests of the last minutes, the oldest first. Minutes without requests are
/// missing.
#[derive(Default)]
pub(crate) struct RequestHistory(VecDeque<(u64, BTreeMap<RangeId, RequestCounts>)>);

impl RequestHistory {
    /// Adds requests of `minute`, which must not be older than the newest one.
    pub fn add(&mut self, minute: u64, calls: &BTreeMap<RangeId, RequestCounts>) {
        while self.0.front().is_some_and(|(oldest, _)| oldest + MINUTES_MAX < minute) {
            self.0.pop_front();
        }
        if calls.is_empty() {
            return;
        }
        if self.0.back().is_none_or(|(newest, _)| *newest != minute) {
            self.0.push_back((minute, BTreeMap::new()));
        }
        let Some((_, sums)) = self.0.back_mut() else { return };
        for (range, calls) in calls {
            *sums.entry(*range).or_default() += *calls;
        }
    }

    /// Returns the whole minutes before the minute `current`, the oldest first.
    pub fn report(&self, current: u64, per_second: impl Fn(u64) -> u64) -> Vec<v1::CallMinute> {
        let minutes = self.0.iter().filter_map(|(minute, calls)| {
            let ago = current.checked_sub(*minute).filter(|ago| (1..=MINUTES_MAX).contains(ago))?;
            let ranges = calls.iter().map(|(range, calls)| calls.message(*range, &per_second));
            let minutes_ago = u32::try_from(ago).unwrap_or(u32::MAX);
            Some(v1::CallMinute { minutes_ago, ranges: ranges.collect() })
        });
        minutes.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: RangeId = RangeId(7);

    fn calls(reads: u64, writes: u64) -> BTreeMap<RangeId, RequestCounts> {
        BTreeMap::from([(RANGE, RequestCounts { reads, writes })])
    }

    fn reported(history: &RequestHistory, current: u64) -> Vec<(u32, u64, u64)> {
        let minutes = history.report(current, |count| count).into_iter();
        let one = |minute: v1::CallMinute| {
            let range = minute.ranges[0];
            (minute.minutes_ago, range.calls_per_s, range.writes_per_s)
        };
        minutes.map(one).collect()
    }

    #[test]
    fn a_minute_is_reported_when_it_is_over_and_for_an_hour() {
        let mut history = RequestHistory::default();
        history.add(100, &calls(1, 2));
        history.add(100, &calls(3, 4));
        assert_eq!(reported(&history, 100), []);
        assert_eq!(reported(&history, 101), [(1, 10, 6)]);
        history.add(105, &calls(5, 0));
        assert_eq!(reported(&history, 160), [(60, 10, 6), (55, 5, 0)]);
        assert_eq!(reported(&history, 161), [(56, 5, 0)]);
    }

    #[test]
    fn old_minutes_take_no_memory() {
        let mut history = RequestHistory::default();
        for minute in 0..1_000 {
            history.add(minute, &calls(1, 0));
        }
        assert_eq!(history.0.len() as u64, MINUTES_MAX + 1);
        history.add(5_000, &BTreeMap::new());
        assert!(history.0.is_empty());
    }
}

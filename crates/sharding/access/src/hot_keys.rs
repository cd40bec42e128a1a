//! The keys that get the most requests at this node, and the load of each range (shard).
//!
//! One request in 64 is sampled at random, and counted in a table of bounded size with the
//! Space-Saving algorithm: a key that finds the table full replaces the one with the lowest count,
//! and inherits that count for the purpose of eviction. So every key that gets more than one in
//! `KEYS_MAX` of the requests is in the table. Rates come from a window that slides over two such
//! tables.
//!
//! The same sample shows how the requests of the last minute are divided among the ranges, and
//! between the halves of each. For that it keeps the *positions* of keys: their hashes, by which
//! they are assigned to ranges.
//! Load-based splits and balancing use the result.
//!
//! Invariants:
//! * A rate contains only requests for that key, not the count of the key that it replaced.
//! * No key is older than two windows, and none takes more than `KEY_BYTES_MAX`.
//! * A request that is not sampled takes no lock.
//!
//! Source: Metwally, Agrawal, El Abbadi, "Efficient Computation of Frequent and Top-k Elements in
//! Data Streams" (2005).

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_model::{RangeId, Span, millis, position, smaller_half_milli};
use holdfast_wire::v1;
use xxhash_rust::xxh3::xxh3_64;

use crate::request_history::{RequestCounts, RequestHistory};

/// One request in 2 to this power is sampled.
const SAMPLING_BITS: u32 = 6;
const CALLS_PER_SAMPLE: u64 = 1 << SAMPLING_BITS;
/// Keys in a table.
const KEYS_MAX: usize = 256;
/// Bytes that are kept of a key.
const KEY_BYTES_MAX: usize = 128;
const WINDOW_MS: u64 = 10_000;
const MINUTE_MS: u64 = 60_000;
/// Samples in a window below which a key is not reported: its rate would be noise.
const SAMPLES_MIN: u64 = 4;
/// Positions that are kept of each range's requests in one window.
const POSITIONS_MAX: usize = 32;
/// Positions below which the estimate of how evenly a split divides the load would be noise.
const POSITIONS_MIN: usize = 32;

/// Spreads the first states of the threads' generators; odd, so that none is 0.
const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

static THREADS: AtomicU64 = AtomicU64::new(1);

thread_local! {
    /// State of the thread's generator; 0 = it was not used yet.
    static RANDOM_STATE: Cell<u64> = const { Cell::new(0) };
}

/// Whether to sample a request: true for one in `CALLS_PER_SAMPLE`, at random.
///
/// The random numbers (xorshift) do not come from the simulated environment: every request draws
/// one, and nothing that a simulated node does depends on them.
#[inline]
pub fn is_sampled() -> bool {
    let mut state = RANDOM_STATE.get();
    if state == 0 {
        state = THREADS.fetch_add(1, Ordering::Relaxed).wrapping_mul(SEED);
    }
    state ^= state << 13;
    state ^= state >> 7;
    state ^= state << 17;
    RANDOM_STATE.set(state);
    state >> (u64::BITS - SAMPLING_BITS) == 0
}

/// The use of a key. If a transaction uses a key in several ways, the last one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyAccess {
    /// A read that is not linearizable, or is part of a write.
    Read,
    LinearizableRead,
    /// A write that is not an increment.
    Write,
    Increment,
}

impl KeyAccess {
    /// One request of this kind.
    fn call(self) -> RequestCounts {
        match self {
            Self::Read | Self::LinearizableRead => RequestCounts { reads: 1, writes: 0 },
            Self::Write | Self::Increment => RequestCounts { reads: 0, writes: 1 },
        }
    }
}

/// Counted requests, by [`KeyAccess`].
type PerAccessKind<T> = [T; 4];

/// The table of a node. It has no `Debug`, since keys must not get into the log.
#[derive(Default)]
pub struct HotKeys {
    /// Number of the current window since the clock's start.
    number: u64,
    current: Window,
    last: Window,
    /// Windows that are over.
    history: RequestHistory,
    /// The requests to each range in the windows of the last minute, by number, the oldest first.
    recent: VecDeque<(u64, BTreeMap<RangeId, Requests>)>,
}

/// The counted requests to one range during one window.
#[derive(Default)]
struct Requests {
    count: u64,
    /// The positions of the latest keys.
    positions: VecDeque<u64>,
}

/// The requests that were counted during one window.
#[derive(Default)]
struct Window {
    counters: Vec<KeyCounter>,
    /// All requests by range, including those on many keys. Bounded by the ranges that the node
    /// hosts.
    ranges: BTreeMap<RangeId, RequestCounts>,
}

struct KeyCounter {
    range: RangeId,
    /// xxh3-64 of the whole key.
    hash: u64,
    /// The beginning of the key.
    key: Bytes,
    /// Length of the whole key.
    key_bytes: usize,
    /// An upper bound of the key's samples: those that were counted, plus the count it inherited.
    upper_bound: u32,
    touches: PerAccessKind<u32>,
}

impl HotKeys {
    /// Counts a request on `range` that began at `now`: on one key, or on many (`None`).
    pub fn count(&mut self, now: Duration, range: RangeId, key: Option<&[u8]>, touch: KeyAccess) {
        self.count_load(now, range, key.map(position));
        *self.current.ranges.entry(range).or_default() += touch.call();
        if let Some(key) = key {
            self.current.count(range, key, touch);
        }
    }

    /// Counts a request at the position `at` only towards the load of `range`.
    pub fn count_load(&mut self, now: Duration, range: RangeId, at: Option<u64>) {
        self.advance(now);
        if self.recent.back().is_none_or(|(number, _)| *number != self.number) {
            self.recent.push_back((self.number, BTreeMap::new()));
        }
        let Some((_, ranges)) = self.recent.back_mut() else { return };
        let requests = ranges.entry(range).or_default();
        requests.count += 1;
        if at.is_some() && requests.positions.len() == POSITIONS_MAX {
            requests.positions.pop_front();
        }
        requests.positions.extend(at);
    }

    /// Returns, for each range of `spans` that got requests in the last minute, their counted
    /// number, and their [`smaller_half_milli`] if the sample is large enough.
    pub fn requests(
        &mut self,
        now: Duration,
        spans: &BTreeMap<RangeId, Span>,
    ) -> BTreeMap<RangeId, (u64, Option<u32>)> {
        self.advance(now);
        let of_range = |(range, span): (&RangeId, &Span)| {
            let windows = self.recent.iter().filter_map(|(_, ranges)| ranges.get(range));
            let count: u64 = windows.clone().map(|requests| requests.count).sum();
            let positions = windows.flat_map(|requests| &requests.positions).copied();
            // The others were counted before a split.
            let own: Vec<u64> = positions.filter(|at| span.contains(*at)).collect();
            let parted = smaller_half_milli(*span, &own).filter(|_| own.len() >= POSITIONS_MIN);
            (count > 0).then_some((*range, (count, parted)))
        };
        spans.iter().filter_map(of_range).collect()
    }

    /// Returns the requests per second of each range that got any in the last minute.
    pub fn rates(&mut self, now: Duration) -> BTreeMap<RangeId, u32> {
        self.advance(now);
        let mut counts: BTreeMap<RangeId, u64> = BTreeMap::new();
        for (range, requests) in self.recent.iter().flat_map(|(_, ranges)| ranges) {
            *counts.entry(*range).or_default() += requests.count * CALLS_PER_SAMPLE;
        }
        let covered_ms = MINUTE_MS + millis(now) % WINDOW_MS;
        let rate = |count: u64| u32::try_from(count * 1_000 / covered_ms).unwrap_or(u32::MAX);
        counts.into_iter().map(|(range, count)| (range, rate(count))).collect()
    }

    /// Returns the keys that get more than one in `KEYS_MAX` of the requests, the hottest first,
    /// and the requests of every range.
    pub fn report(&mut self, now: Duration) -> (Vec<v1::HotKey>, Vec<v1::RangeCalls>) {
        self.advance(now);
        let mut keys: BTreeMap<(RangeId, u64), (&KeyCounter, PerAccessKind<u64>)> = BTreeMap::new();
        let mut ranges: BTreeMap<RangeId, RequestCounts> = BTreeMap::new();
        // The part of the last window that the sliding one still covers.
        let rest = WINDOW_MS - millis(now) % WINDOW_MS;
        for (window, weight) in [(&self.current, WINDOW_MS), (&self.last, rest)] {
            for counter in &window.counters {
                let (_, sums) =
                    keys.entry((counter.range, counter.hash)).or_insert((counter, [0; 4]));
                for (sum, count) in sums.iter_mut().zip(counter.touches) {
                    *sum += u64::from(count) * weight;
                }
            }
            for (range, calls) in &window.ranges {
                *ranges.entry(*range).or_default() += calls.times(weight);
            }
        }
        let all: u64 = ranges.values().map(|calls| calls.sum()).sum();
        let is_hot = |(_, touches): &(&KeyCounter, PerAccessKind<u64>)| {
            let sum: u64 = touches.iter().sum();
            sum >= SAMPLES_MIN * WINDOW_MS && sum.saturating_mul(KEYS_MAX as u64) > all
        };
        let hot = keys.into_values().filter(is_hot);
        let mut hot: Vec<_> = hot.map(|(counter, touches)| counter.message(touches)).collect();
        hot.sort_by_key(|key| Reverse(key.reads_per_s + key.writes_per_s));
        let message = |(range, calls): (RangeId, RequestCounts)| calls.message(range, per_second);
        (hot, ranges.into_iter().map(message).collect())
    }

    /// Returns the requests on each range during the last hour, by minute.
    pub fn minutes(&mut self, now: Duration) -> Vec<v1::CallMinute> {
        self.advance(now);
        let per_second = |count: u64| count * CALLS_PER_SAMPLE * 1_000 / MINUTE_MS;
        self.history.report(millis(now) / MINUTE_MS, per_second)
    }

    /// Advances to the window of `now`. A sample that is late for the last one counts in the
    /// current one.
    fn advance(&mut self, now: Duration) {
        let number = millis(now) / WINDOW_MS;
        if number <= self.number {
            return;
        }
        let current = std::mem::take(&mut self.current);
        self.history.add(self.number * WINDOW_MS / MINUTE_MS, &current.ranges);
        self.last = if number == self.number + 1 { current } else { Window::default() };
        self.number = number;
        self.recent.retain(|(earlier, _)| earlier + MINUTE_MS / WINDOW_MS >= number);
    }
}

impl Window {
    fn count(&mut self, range: RangeId, key: &[u8], touch: KeyAccess) {
        let hash = xxh3_64(key);
        let is_same = |counter: &&mut KeyCounter| counter.hash == hash && counter.range == range;
        if let Some(counter) = self.counters.iter_mut().find(is_same) {
            counter.count(touch);
            return;
        }
        let kept = Bytes::copy_from_slice(beginning(key));
        assert!(
            kept.len() <= KEY_BYTES_MAX && self.counters.len() <= KEYS_MAX,
            "a table is bounded"
        );
        let key_bytes = key.len();
        let mut counter =
            KeyCounter { range, hash, key: kept, key_bytes, upper_bound: 0, touches: [0; 4] };
        counter.count(touch);
        if self.counters.len() < KEYS_MAX {
            self.counters.push(counter);
        } else if let Some(least) =
            self.counters.iter_mut().min_by_key(|counter| counter.upper_bound)
        {
            counter.upper_bound = counter.upper_bound.saturating_add(least.upper_bound);
            *least = counter;
        }
    }
}

impl KeyCounter {
    fn count(&mut self, touch: KeyAccess) {
        self.upper_bound = self.upper_bound.saturating_add(1);
        let count = &mut self.touches[touch as usize];
        *count = count.saturating_add(1);
    }

    /// Describes the key, without the name of its keyspace.
    fn message(&self, touches: PerAccessKind<u64>) -> v1::HotKey {
        let [reads, linearizable_reads, writes, increments] = touches.map(per_second);
        v1::HotKey {
            keyspace: String::new(),
            range_id: self.range.0,
            key: self.key.clone(),
            key_bytes: u32::try_from(self.key_bytes).unwrap_or(u32::MAX),
            key_hash: self.hash,
            reads_per_s: reads + linearizable_reads,
            linearizable_reads_per_s: linearizable_reads,
            writes_per_s: writes + increments,
            increments_per_s: increments,
        }
    }
}

/// Converts counted requests, each times the milliseconds of the window that it weighs, into a
/// rate.
fn per_second(weighted: u64) -> u64 {
    weighted.saturating_mul(CALLS_PER_SAMPLE * 1_000) / (WINDOW_MS * WINDOW_MS)
}

/// Returns what is kept of a key. Text is cut between two characters.
fn beginning(key: &[u8]) -> &[u8] {
    let longest = key.len().min(KEY_BYTES_MAX);
    let is_between = |end: &usize| key.get(*end).is_none_or(|byte| byte & 0xc0 != 0x80);
    let end = (longest.saturating_sub(3)..=longest).rev().find(is_between);
    &key[..end.unwrap_or(longest)]
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANGE: RangeId = RangeId(7);

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn count(keys: &mut HotKeys, ms: u64, times: usize, key: &str, touch: KeyAccess) {
        for _ in 0..times {
            keys.count(at(ms), RANGE, Some(key.as_bytes()), touch);
        }
    }

    /// Returns the reported keys with their reads and writes.
    fn reported(keys: &mut HotKeys, ms: u64) -> Vec<(String, u64, u64)> {
        let name = |key: &v1::HotKey| String::from_utf8_lossy(&key.key).into_owned();
        let hot = keys.report(at(ms)).0.into_iter();
        hot.map(|key| (name(&key), key.reads_per_s, key.writes_per_s)).collect()
    }

    #[test]
    fn about_one_call_in_64_is_counted_and_not_every_64th() {
        let sampled: Vec<usize> = (0..64_000).filter(|_| is_sampled()).collect();
        assert!((800..1_200).contains(&sampled.len()), "{}", sampled.len());
        assert!(sampled.windows(2).any(|two| two[1] - two[0] < 32));
        assert!(sampled.windows(2).any(|two| two[1] - two[0] > 96));
    }

    #[test]
    fn the_hot_key_is_found_among_more_keys_than_the_table_holds() {
        let mut keys = HotKeys::default();
        for n in 0..20_000 {
            count(&mut keys, 1, 1, &format!("cold/{n}"), KeyAccess::Write);
            if n % 10 == 0 {
                count(&mut keys, 1, 1, "hot", KeyAccess::Read);
            }
        }
        assert_eq!(keys.current.counters.len(), KEYS_MAX);
        assert_eq!(reported(&mut keys, 1), [("hot".to_owned(), 2_000 * 64 / 10, 0)]);
        let (calls_per_s, writes_per_s) = (22_000 * 64 / 10, 20_000 * 64 / 10);
        let of_range = v1::RangeCalls { range_id: 7, calls_per_s, writes_per_s };
        assert_eq!(keys.report(at(1)).1, [of_range]);
    }

    #[test]
    fn rates_fade_and_nothing_is_left_two_windows_later() {
        let mut keys = HotKeys::default();
        count(&mut keys, 9_999, 100, "k", KeyAccess::Read);
        for (ms, rate) in [(9_999, 640), (10_000, 640), (15_000, 320), (19_000, 64)] {
            assert_eq!(reported(&mut keys, ms), [("k".to_owned(), rate, 0)], "{ms}");
        }
        assert!(reported(&mut keys, 19_999).is_empty());
        assert!(keys.report(at(20_000)).1.is_empty());
        count(&mut keys, 20_000, 100, "k", KeyAccess::Read);
        assert!(keys.report(at(60_000)).1.is_empty(), "a window was skipped");
    }

    #[test]
    fn whole_minutes_are_kept_with_reads_and_writes_apart() {
        let mut keys = HotKeys::default();
        for window in 0..12 {
            count(&mut keys, window * WINDOW_MS, 10, "k", KeyAccess::Read);
            count(&mut keys, window * WINDOW_MS, 5, "k", KeyAccess::Increment);
        }
        let rates = |minute: &v1::CallMinute| {
            let range = minute.ranges[0];
            (minute.minutes_ago, range.calls_per_s, range.writes_per_s)
        };
        let minutes = keys.minutes(at(119_999));
        assert_eq!(minutes.iter().map(rates).collect::<Vec<_>>(), [(1, 96, 32)]);
        let minutes = keys.minutes(at(120_000));
        assert_eq!(minutes.iter().map(rates).collect::<Vec<_>>(), [(2, 96, 32), (1, 96, 32)]);
    }

    #[test]
    fn a_call_that_is_late_for_its_window_counts_in_the_next() {
        let mut keys = HotKeys::default();
        count(&mut keys, 10_000, 50, "k", KeyAccess::Read);
        count(&mut keys, 9_999, 50, "k", KeyAccess::Read);
        assert_eq!(reported(&mut keys, 10_001), [("k".to_owned(), 640, 0)]);
    }

    #[test]
    fn equal_keys_are_all_reported_and_rare_ones_are_not() {
        let mut keys = HotKeys::default();
        let least = SAMPLES_MIN as usize;
        for (key, times) in [("a", least), ("b", least), ("c", least - 1), ("d", least + 1)] {
            count(&mut keys, 1, times, key, KeyAccess::Write);
        }
        let (less, more) = (4 * 64 / 10, 5 * 64 / 10);
        let mut found = reported(&mut keys, 1);
        found[1..].sort();
        assert_eq!(
            found,
            [("d".to_owned(), 0, more), ("a".to_owned(), 0, less), ("b".to_owned(), 0, less)]
        );
        // Scans bring the requests to 256 times those on "a" and "b".
        let scans = least * KEYS_MAX - 4 * least;
        for _ in 0..scans {
            keys.count(at(1), RANGE, None, KeyAccess::Read);
        }
        assert_eq!(reported(&mut keys, 1), [("d".to_owned(), 0, more)]);
    }

    #[test]
    fn kinds_of_calls_are_told_apart() {
        let mut keys = HotKeys::default();
        let touches =
            [KeyAccess::Read, KeyAccess::LinearizableRead, KeyAccess::Write, KeyAccess::Increment];
        for (times, touch) in (1..).zip(touches) {
            count(&mut keys, 1, times * 10, "k", touch);
        }
        let (hot, _) = keys.report(at(1));
        let rates = |key: &v1::HotKey| {
            let (reads, writes) = (key.reads_per_s, key.writes_per_s);
            (reads, key.linearizable_reads_per_s, writes, key.increments_per_s)
        };
        assert_eq!(hot.iter().map(rates).collect::<Vec<_>>(), [(192, 128, 448, 256)]);
    }

    #[test]
    fn long_keys_are_cut_between_characters_and_not_mixed_up() {
        let mut keys = HotKeys::default();
        let long = format!("{}ü", "x".repeat(KEY_BYTES_MAX - 1));
        for end in ["", "/1", "/2"] {
            count(&mut keys, 1, 10, &format!("{long}{end}"), KeyAccess::Read);
        }
        let (hot, _) = keys.report(at(1));
        assert!(hot.iter().all(|key| key.key == long[..KEY_BYTES_MAX - 1]), "{hot:?}");
        let mut lengths: Vec<_> = hot.iter().map(|key| key.key_bytes).collect();
        lengths.sort_unstable();
        assert_eq!(lengths, [129, 131, 131]);
        assert_eq!(beginning(&[0x80; 300]), [0x80; KEY_BYTES_MAX]);
        assert_eq!(beginning(b""), b"");
        assert_eq!(beginning(&[b'x'; KEY_BYTES_MAX]), [b'x'; KEY_BYTES_MAX]);
    }

    #[test]
    fn requests_of_the_last_minute_show_whether_a_split_would_divide_them() {
        let (spread, hot, rare) = (RangeId(1), RangeId(2), RangeId(3));
        let mut counts = HotKeys::default();
        for number in 0..600 {
            let now = Duration::from_millis(number * 100);
            counts.count(now, spread, Some(format!("key {number}").as_bytes()), KeyAccess::Write);
            counts.count(now, hot, Some(format!("{{tag}}{number}").as_bytes()), KeyAccess::Read);
        }
        let now = Duration::from_secs(60);
        counts.count(now, rare, Some(b"key"), KeyAccess::Read);
        let spans = [spread, hot, rare, RangeId(4)].map(|range| (range, Span::ALL)).into();
        let found = counts.requests(now, &spans);
        assert!(matches!(found[&spread], (600, Some(400..=600))), "{found:?}");
        assert!(matches!(found[&hot], (600, Some(0))), "{found:?}");
        assert_eq!((found[&rare], found.len()), ((1, None), 3));
        assert!(counts.requests(Duration::from_secs(130), &spans).is_empty());
    }
}

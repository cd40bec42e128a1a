//! Throttles Raft snapshot transfers, so that they do not slow down the writes of clients.
//!
//! Snapshots share the disk with the journal, the write-ahead log of all ranges (shards).
//! [`SnapshotThrottle`] samples the latency of the journal's syncs. It first measures a *baseline*
//! at the lowest rate. It then raises the rate step by step, and halves it whenever syncs take 1.5
//! times as long as the baseline.
//!
//! Example: with 64 MiB/s configured, syncs take 1 ms at 8 MiB/s. The rate grows by 4 MiB/s with
//! each sample. At 32 MiB/s, syncs take 2 ms, so the rate drops to 16 MiB/s.
//!
//! Outgoing and incoming snapshots share one [`SnapshotThrottle`]. With two, each would measure its
//! baseline while the other slows the disk, and both rates would keep rising. Backups follow it
//! too, in proportion to their own configured rate.
//!
//! The full configured rate applies in two cases:
//! * The sender's journal is filling up. A snapshot prevents log truncation, and is aborted once
//!   the log is too long. Such a snapshot is *urgent* at both ends, and all others yield to it.
//! * No range has applied a command for 5 s. Range 0 does not count: it stores the cluster's
//!   metadata, including the replica moves that cause the snapshots. The exception does not apply
//!   while a sync takes half a second or longer, because clients may be waiting for it.

use std::time::Duration;

use holdfast_env::TokenBucket;

/// Shortest time between two samples of the sync latency.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Number of syncs that make a sample meaningful. With fewer, it lasts for [`SAMPLE_DURATION_MAX`].
const SYNCS_MIN: u64 = 20;
/// Fewer than [`SYNCS_MIN`] syncs in this time mean that hardly any client waits for the disk.
const SAMPLE_DURATION_MAX: Duration = Duration::from_secs(1);
/// The baseline is measured again after a gap of this length between samples.
const SAMPLE_GAP_MAX: Duration = Duration::from_secs(3);
/// It is also measured again at this age, since the clients' load may have changed.
const BASELINE_AGE_MAX: Duration = Duration::from_secs(20);
/// The lowest rate is the configured one divided by this. A replica must still catch up with
/// clients that write.
const SLOWDOWN_MAX: u64 = 8;
/// The lowest rate is not below this, unless the configured one is.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Number of steps from nothing to the configured rate.
const STEPS: u64 = 16;
/// Syncs must exceed the threshold by this much before the rate is lowered.
const SLACK: Duration = Duration::from_micros(100);
/// A sync that takes this long is slow on any disk.
const SLOW_SYNC: Duration = Duration::from_millis(500);

/// The cumulative sync statistics of a node's journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JournalSyncStats {
    /// Number of syncs.
    pub count: u64,
    /// Sum of their latencies, including the elapsed time of a sync in progress.
    pub took: Duration,
    /// Whether the journal is filling up. Outgoing snapshots prevent its truncation, and are
    /// aborted once it is too long, so slower ones might never finish.
    pub is_filling: bool,
    /// Whether clients have written nothing lately. The syncs then belong to the replica moves, and
    /// slower snapshots would only prolong those.
    pub is_quiet: bool,
}

/// The rate limiters of the snapshots in one direction, outgoing or incoming.
#[derive(Debug, Default)]
pub(super) struct RateLimiters {
    /// Limits all chunks to the configured rate.
    all: TokenBucket,
    /// Limits the chunks that are not urgent to the current, adapted rate.
    adapted: TokenBucket,
}

/// The rate of snapshots, adapted to the syncs of the log.
#[derive(Debug)]
pub(super) struct SnapshotThrottle {
    /// The configured rate.
    bytes_per_second: u64,
    /// The current rate.
    rate: u64,
    /// Time of the last call of [`SnapshotThrottle::adapt`], even if it had too few syncs for a
    /// sample.
    polled_at: Duration,
    /// The end of the last sample, and the totals at that time.
    last_sample: (Duration, JournalSyncStats),
    /// Mean latency of a sync while snapshots run at the lowest rate.
    baseline: Option<Duration>,
    /// Time at which the measurement of the baseline began.
    baseline_at: Duration,
    /// Whether an urgent snapshot has used the full rate since the last sample.
    had_urgent_chunk: bool,
}

impl SnapshotThrottle {
    /// Begins with the configured rate.
    pub(super) fn new(bytes_per_second: u64) -> Self {
        let bytes_per_second = bytes_per_second.max(1);
        Self {
            bytes_per_second,
            rate: bytes_per_second,
            polled_at: Duration::ZERO,
            last_sample: (Duration::ZERO, JournalSyncStats::default()),
            baseline: None,
            baseline_at: Duration::ZERO,
            had_urgent_chunk: false,
        }
    }

    /// Charges `bytes` to `limiters` at `now`, and returns how long the caller must wait.
    /// `log_fills` says whether the sender's journal is filling up, which makes the chunk urgent.
    pub(super) fn charge(
        &mut self,
        limiters: &mut RateLimiters,
        now: Duration,
        bytes: usize,
        log_fills: bool,
    ) -> Duration {
        let wait = charge(&mut limiters.all, now, bytes, self.bytes_per_second);
        if log_fills {
            self.had_urgent_chunk = true;
            return wait;
        }
        wait.max(charge(&mut limiters.adapted, now, bytes, self.rate))
    }

    /// Returns the current rate in percent of the configured one.
    pub(super) fn percent(&self) -> u64 {
        (u128::from(self.rate) * 100).div_ceil(u128::from(self.bytes_per_second)) as u64
    }

    /// Whether this node's journal was filling up at the last sample.
    pub(super) fn is_log_filling(&self) -> bool {
        self.last_sample.1.is_filling
    }

    /// Whether it is time to [`SnapshotThrottle::adapt`] the rate.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        now.saturating_sub(self.polled_at) >= SAMPLE_INTERVAL
    }

    /// Adapts the rate to the journal's syncs since the last sample.
    pub(super) fn adapt(&mut self, now: Duration, syncs: JournalSyncStats) {
        self.polled_at = now;
        let (at, before) = self.last_sample;
        let elapsed = now.saturating_sub(at);
        let count = syncs.count.saturating_sub(before.count);
        if count < SYNCS_MIN && elapsed < SAMPLE_DURATION_MAX {
            return;
        }
        self.last_sample = (now, syncs);
        let lowest = (self.bytes_per_second / SLOWDOWN_MAX).max(BYTES_PER_SECOND_MIN);
        let lowest = lowest.min(self.bytes_per_second);
        let per_second = u128::from(count) * 1_000 / elapsed.as_millis().max(1);
        let took = syncs.took.saturating_sub(before.took);
        let mean = took / u32::try_from(count).unwrap_or(u32::MAX).max(1);
        let is_slow = mean >= SLOW_SYNC;
        // A saturated disk completes only few syncs, however many clients wait for them.
        let is_idle = per_second < u128::from(SYNCS_MIN) && took < elapsed / 4;
        let is_old =
            elapsed >= SAMPLE_GAP_MAX || now.saturating_sub(self.baseline_at) >= BASELINE_AGE_MAX;
        // Clients may have paused during the measurement, which restored the full rate.
        let is_missing = self.baseline.is_none() && self.rate > lowest;
        let had_urgent_chunk = std::mem::take(&mut self.had_urgent_chunk);
        // While clients wait for a late sync, nothing is applied, and they only seem to be quiet.
        if is_idle || (syncs.is_quiet && !is_slow) {
            self.rate = self.bytes_per_second;
        } else if is_old || is_missing || had_urgent_chunk {
            // Measure the baseline. Only urgent snapshots disturb the next sample.
            (self.baseline, self.baseline_at) = (None, now);
            self.rate = lowest;
        } else {
            let baseline = self.baseline.map_or(mean, |known| mean.min(known));
            self.baseline = Some(baseline);
            self.rate = if is_slow || mean > baseline + baseline / 2 + SLACK {
                (self.rate / 2).max(lowest)
            } else {
                (self.rate + self.bytes_per_second / STEPS).min(self.bytes_per_second)
            };
        }
    }
}

/// Charges `bytes` to `bucket` at `rate` bytes per second. Returns the time until the earlier
/// charges are paid off, since there is no burst.
fn charge(bucket: &mut TokenBucket, now: Duration, bytes: usize, rate: u64) -> Duration {
    let wait = bucket.debt(now);
    bucket.charge(now, TokenBucket::cost(bytes as u128, rate.into()));
    wait
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const FULL: u64 = 64 << 20;

    #[test]
    fn chunks_are_spread_over_time_at_the_configured_rate() {
        let (mut throttle, mut limiters) = (SnapshotThrottle::new(1_000), RateLimiters::default());
        let mut charge = |at, bytes| throttle.charge(&mut limiters, at, bytes, false);
        assert_eq!(charge(10 * SECOND, 500), Duration::ZERO);
        assert_eq!(charge(10 * SECOND, 1_000), SECOND / 2);
        assert_eq!(charge(11 * SECOND, 1), SECOND / 2);
        assert_eq!(charge(20 * SECOND, 1), Duration::ZERO);
    }

    /// A log whose syncs take `idle` without snapshots, and longer in proportion to their rate.
    struct Log {
        now: Duration,
        totals: JournalSyncStats,
        idle: Duration,
    }

    impl Log {
        /// Lets a look's time pass, with as many syncs as clients ask for; returns the rate.
        fn pass(&mut self, throttle: &mut SnapshotThrottle, syncs: u32, disturbed: bool) -> u64 {
            self.now += SAMPLE_INTERVAL;
            self.totals.count += u64::from(syncs);
            let share = u32::try_from(throttle.rate * 100 / FULL).unwrap();
            let factor = if disturbed { 100 + 4 * share } else { 100 };
            self.totals.took += self.idle * syncs * factor / 100;
            assert!(throttle.is_due(self.now));
            throttle.adapt(self.now, self.totals);
            throttle.rate
        }
    }

    fn log() -> Log {
        Log { now: 100 * SECOND, totals: JournalSyncStats::default(), idle: SECOND / 1_000 }
    }

    #[test]
    fn snapshots_take_the_configured_rate_if_syncs_do_not_suffer_or_nobody_waits_for_them() {
        let (mut throttle, mut log) = (SnapshotThrottle::new(FULL), log());
        let rates: Vec<u64> = (0..60).map(|_| log.pass(&mut throttle, 100, false)).collect();
        assert_eq!(rates.last(), Some(&FULL));
        let (mut throttle, mut log) = (SnapshotThrottle::new(FULL), self::log());
        let rates: Vec<u64> = (0..60).map(|_| log.pass(&mut throttle, 1, true)).collect();
        assert!(rates.iter().all(|rate| *rate == FULL), "{rates:?}");
    }

    #[test]
    fn snapshots_slow_down_while_they_delay_the_log_but_never_stop() {
        let (mut throttle, mut log) = (SnapshotThrottle::new(FULL), log());
        log.totals.count = 1_000_000;
        let rates: Vec<u64> = (0..400).map(|_| log.pass(&mut throttle, 100, true)).collect();
        let mean = rates.iter().sum::<u64>() / 400;
        assert!((FULL / SLOWDOWN_MAX..FULL / 3).contains(&mean), "{mean}: {rates:?}");
        assert!(rates.iter().all(|rate| *rate >= FULL / SLOWDOWN_MAX), "{rates:?}");
        // Once the clients have gone, nothing holds it back.
        let rates: Vec<u64> = (0..8).map(|_| log.pass(&mut throttle, 0, true)).collect();
        assert_eq!(rates.last(), Some(&FULL));
    }

    #[test]
    fn a_log_with_few_syncs_that_take_most_of_the_time_is_not_idle() {
        let (mut throttle, mut log) = (SnapshotThrottle::new(FULL), log());
        log.idle = SECOND / 16;
        let rates: Vec<u64> = (0..16).map(|_| log.pass(&mut throttle, 2, true)).collect();
        assert!(rates.iter().skip(4).all(|rate| *rate < FULL / 2), "{rates:?}");
    }

    #[test]
    fn undisturbed_syncs_are_measured_beside_few_snapshots_only() {
        let (mut throttle, mut log) = (SnapshotThrottle::new(FULL), log());
        log.totals.count = 1_000_000;
        assert_eq!(log.pass(&mut throttle, 100, true), FULL / SLOWDOWN_MAX);
        // The clients pause before anything is measured.
        let rates: Vec<u64> = (0..4).map(|_| log.pass(&mut throttle, 0, true)).collect();
        assert_eq!(rates.last(), Some(&FULL));
        assert_eq!(log.pass(&mut throttle, 100, true), FULL / SLOWDOWN_MAX);
    }

    #[test]
    fn a_snapshot_for_which_a_log_waits_gives_way_to_nothing_and_others_give_way_to_it() {
        let (mut throttle, mut log) = (SnapshotThrottle::new(FULL), log());
        log.totals.count = 1_000_000;
        assert_eq!(log.pass(&mut throttle, 100, true), FULL / SLOWDOWN_MAX);
        let (now, mut limiters) = (log.now, RateLimiters::default());
        let mut charge = |log_fills| throttle.charge(&mut limiters, now, 1 << 20, log_fills);
        assert_eq!(charge(false), Duration::ZERO);
        assert_eq!(charge(true), SECOND / 64, "a slower one delays it");
        assert_eq!(charge(false), SECOND / 8);
        for _ in 0..8 {
            throttle.charge(&mut limiters, log.now, 1, true);
            assert_eq!(log.pass(&mut throttle, 100, true), FULL / SLOWDOWN_MAX);
        }
        assert_eq!(throttle.baseline, None, "it disturbs all syncs");
    }

    #[test]
    fn clients_that_wait_for_a_sync_that_hangs_are_not_taken_for_quiet_ones() {
        let (mut throttle, mut log) = (SnapshotThrottle::new(FULL), log());
        throttle.adapt(log.now, log.totals);
        log.totals.is_quiet = true;
        for _ in 0..16 {
            log.now += SECOND;
            log.totals.took += SECOND;
            throttle.adapt(log.now, log.totals);
            assert_eq!(throttle.rate, FULL / SLOWDOWN_MAX);
        }
    }

    #[test]
    fn the_syncs_of_moves_slow_nothing_down_while_clients_do_not_write() {
        let (mut throttle, mut log) = (SnapshotThrottle::new(FULL), log());
        log.totals.is_quiet = true;
        let rates: Vec<u64> = (0..16).map(|_| log.pass(&mut throttle, 100, true)).collect();
        assert!(rates.iter().all(|rate| *rate == FULL), "{rates:?}");
        log.totals.is_quiet = false;
        assert_eq!(log.pass(&mut throttle, 100, true), FULL / SLOWDOWN_MAX);
    }

    #[test]
    fn rates_below_the_minimum_stay_as_configured() {
        let (mut throttle, mut log) = (SnapshotThrottle::new(1_000), log());
        log.totals.count = 1_000_000;
        for _ in 0..20 {
            log.now += SAMPLE_INTERVAL;
            log.totals.count += 100;
            log.totals.took += SECOND * 100;
            throttle.adapt(log.now, log.totals);
            assert_eq!(throttle.rate, 1_000);
        }
    }
}

//! The pace of snapshots: at most the configured rate, and less while it delays the log.
//!
//! Snapshots and the log of all ranges share the disk. While clients write, the syncs of the log
//! show how much they suffer: if a sync takes longer than with few snapshots, the rate falls to a
//! fraction of the configured one, and rises again step by step.
//!
//! The snapshots that a node sends and those that it receives share one [`Pace`]. With two of them,
//! each would take syncs that the other delays for undisturbed ones, and both would rise in turn.
//! Backups follow it too, in proportion to their own configured rate.
//!
//! A snapshot holds back the log of its sender, and is given up once that is too long. So once the
//! log fills its space, the snapshot takes the configured rate at both ends, and all others give
//! way to it.
//!
//! The configured rate also applies once no range has applied a command for 5 s, apart from range
//! 0, which records the moves themselves. That does not hold while a sync takes half a second or
//! longer, because clients may be waiting for it.

use std::time::Duration;

use holdfast_env::TokenBucket;

/// Shortest time between two looks at the syncs.
const LOOK: Duration = Duration::from_millis(250);
/// Number of syncs that tell something. With fewer, a look counts only after [`PATIENCE`].
const SYNCS_MIN: u64 = 20;
/// Time in which fewer syncs than [`SYNCS_MIN`] mean that hardly anyone waits for them.
const PATIENCE: Duration = Duration::from_secs(1);
/// A pause after which the duration of undisturbed syncs is measured again.
const REST: Duration = Duration::from_secs(3);
/// It is also measured again after this time: clients may write more than before, or less.
const VALID: Duration = Duration::from_secs(20);
/// The lowest rate, as a part of the configured one. A replica must still catch up with clients
/// that write.
const SLOWEST: u64 = 8;
/// The lowest rate is not below this, unless the configured one is.
const BYTES_PER_SECOND_MIN: u64 = 1 << 20;
/// Number of steps from nothing to the configured rate.
const STEPS: u64 = 16;
/// Longer syncs than undisturbed ones by less than this are no reason to slow down.
const SLACK: Duration = Duration::from_micros(100);
/// A sync that takes this long is late on any disk.
const LATE: Duration = Duration::from_millis(500);

/// The syncs of a node's log so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncTotals {
    /// Number of syncs.
    pub count: u64,
    /// Sum of their durations, with that of the one under way so far.
    pub took: Duration,
    /// Whether the log fills its space. The snapshots that this node sends hold it back, and are
    /// given up once it is too long: slower ones might never end.
    pub is_filling: bool,
    /// Whether clients have written nothing lately. The syncs are those of the moves themselves
    /// then, and slower snapshots would only make the moves longer.
    pub is_quiet: bool,
}

/// The schedule of the snapshots that go in one direction, on the monotonic clock: each chunk books
/// its share of time.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// Limits all chunks to the configured rate.
    all: TokenBucket,
    /// Limits the chunks that hold back no full log to the current, adapted rate.
    adapted: TokenBucket,
}

/// The rate of snapshots, adapted to the syncs of the log.
#[derive(Debug)]
pub(super) struct Pace {
    /// The configured rate.
    bytes_per_second: u64,
    /// The present rate.
    rate: u64,
    /// Time of the last look at the syncs, whether or not it counted.
    asked: Duration,
    /// Time of the last look that counted, and what it saw.
    looked: (Duration, SyncTotals),
    /// Mean duration of a sync that few snapshots disturb.
    undisturbed: Option<Duration>,
    /// Time at which the measurement of this duration began.
    measured: Duration,
    /// Whether a snapshot has taken the configured rate since the last look, whatever it delays.
    is_hurried: bool,
}

impl Pace {
    /// Begins with the configured rate.
    pub(super) fn new(bytes_per_second: u64) -> Self {
        let bytes_per_second = bytes_per_second.max(1);
        Self {
            bytes_per_second,
            rate: bytes_per_second,
            asked: Duration::ZERO,
            looked: (Duration::ZERO, SyncTotals::default()),
            undisturbed: None,
            measured: Duration::ZERO,
            is_hurried: false,
        }
    }

    /// Books `bytes` in `schedule` at `now`; returns how long the caller must wait before it goes
    /// on. `log_fills` says whether the log of the sender fills its space.
    pub(super) fn book(
        &mut self,
        schedule: &mut Schedule,
        now: Duration,
        bytes: usize,
        log_fills: bool,
    ) -> Duration {
        let wait = book(&mut schedule.all, now, bytes, self.bytes_per_second);
        if log_fills {
            self.is_hurried = true;
            return wait;
        }
        wait.max(book(&mut schedule.adapted, now, bytes, self.rate))
    }

    /// Returns the present rate in percent of the configured one.
    pub(super) fn percent(&self) -> u64 {
        (u128::from(self.rate) * 100).div_ceil(u128::from(self.bytes_per_second)) as u64
    }

    /// Whether the log of this node filled its space at the last look.
    pub(super) fn is_log_filling(&self) -> bool {
        self.looked.1.is_filling
    }

    /// Whether it is time to [`Pace::adapt`] the rate.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        now.saturating_sub(self.asked) >= LOOK
    }

    /// Adapts the rate to the syncs of the log since the last look.
    pub(super) fn adapt(&mut self, now: Duration, syncs: SyncTotals) {
        self.asked = now;
        let (at, before) = self.looked;
        let passed = now.saturating_sub(at);
        let count = syncs.count.saturating_sub(before.count);
        if count < SYNCS_MIN && passed < PATIENCE {
            return;
        }
        self.looked = (now, syncs);
        let lowest = (self.bytes_per_second / SLOWEST).max(BYTES_PER_SECOND_MIN);
        let lowest = lowest.min(self.bytes_per_second);
        let per_second = u128::from(count) * 1_000 / passed.as_millis().max(1);
        let took = syncs.took.saturating_sub(before.took);
        let mean = took / u32::try_from(count).unwrap_or(u32::MAX).max(1);
        let is_late = mean >= LATE;
        // A disk that is busy enough lets only few syncs end, however many clients wait for them.
        let is_idle = per_second < u128::from(SYNCS_MIN) && took < passed / 4;
        let is_old = passed >= REST || now.saturating_sub(self.measured) >= VALID;
        // Clients may have paused while it was measured: snapshots are fast again since then.
        let is_missing = self.undisturbed.is_none() && self.rate > lowest;
        let is_hurried = std::mem::take(&mut self.is_hurried);
        // While clients wait for a late sync, nothing is applied, and they only seem to be quiet.
        if is_idle || (syncs.is_quiet && !is_late) {
            self.rate = self.bytes_per_second;
        } else if is_old || is_missing || is_hurried {
            // Hardly anything disturbs the syncs until the next look, unless a log waits.
            (self.undisturbed, self.measured) = (None, now);
            self.rate = lowest;
        } else {
            let undisturbed = self.undisturbed.map_or(mean, |known| mean.min(known));
            self.undisturbed = Some(undisturbed);
            self.rate = if is_late || mean > undisturbed + undisturbed / 2 + SLACK {
                (self.rate / 2).max(lowest)
            } else {
                (self.rate + self.bytes_per_second / STEPS).min(self.bytes_per_second)
            };
        }
    }
}

/// Charges `bytes` to `bucket` at `rate` bytes per second. Returns the time until the earlier
/// charges are paid off, since there is no burst.
fn book(bucket: &mut TokenBucket, now: Duration, bytes: usize, rate: u64) -> Duration {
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
        let (mut pace, mut schedule) = (Pace::new(1_000), Schedule::default());
        let mut book = |at, bytes| pace.book(&mut schedule, at, bytes, false);
        assert_eq!(book(10 * SECOND, 500), Duration::ZERO);
        assert_eq!(book(10 * SECOND, 1_000), SECOND / 2);
        assert_eq!(book(11 * SECOND, 1), SECOND / 2);
        assert_eq!(book(20 * SECOND, 1), Duration::ZERO);
    }

    /// A log whose syncs take `idle` without snapshots, and longer in proportion to their rate.
    struct Log {
        now: Duration,
        totals: SyncTotals,
        idle: Duration,
    }

    impl Log {
        /// Lets a look's time pass, with as many syncs as clients ask for; returns the rate.
        fn pass(&mut self, pace: &mut Pace, syncs: u32, disturbed: bool) -> u64 {
            self.now += LOOK;
            self.totals.count += u64::from(syncs);
            let share = u32::try_from(pace.rate * 100 / FULL).unwrap();
            let factor = if disturbed { 100 + 4 * share } else { 100 };
            self.totals.took += self.idle * syncs * factor / 100;
            assert!(pace.is_due(self.now));
            pace.adapt(self.now, self.totals);
            pace.rate
        }
    }

    fn log() -> Log {
        Log { now: 100 * SECOND, totals: SyncTotals::default(), idle: SECOND / 1_000 }
    }

    #[test]
    fn snapshots_take_the_configured_rate_if_syncs_do_not_suffer_or_nobody_waits_for_them() {
        let (mut pace, mut log) = (Pace::new(FULL), log());
        let rates: Vec<u64> = (0..60).map(|_| log.pass(&mut pace, 100, false)).collect();
        assert_eq!(rates.last(), Some(&FULL));
        let (mut pace, mut log) = (Pace::new(FULL), self::log());
        let rates: Vec<u64> = (0..60).map(|_| log.pass(&mut pace, 1, true)).collect();
        assert!(rates.iter().all(|rate| *rate == FULL), "{rates:?}");
    }

    #[test]
    fn snapshots_slow_down_while_they_delay_the_log_but_never_stop() {
        let (mut pace, mut log) = (Pace::new(FULL), log());
        log.totals.count = 1_000_000;
        let rates: Vec<u64> = (0..400).map(|_| log.pass(&mut pace, 100, true)).collect();
        let mean = rates.iter().sum::<u64>() / 400;
        assert!((FULL / SLOWEST..FULL / 3).contains(&mean), "{mean}: {rates:?}");
        assert!(rates.iter().all(|rate| *rate >= FULL / SLOWEST), "{rates:?}");
        // Once the clients have gone, nothing holds it back.
        let rates: Vec<u64> = (0..8).map(|_| log.pass(&mut pace, 0, true)).collect();
        assert_eq!(rates.last(), Some(&FULL));
    }

    #[test]
    fn a_log_with_few_syncs_that_take_most_of_the_time_is_not_idle() {
        let (mut pace, mut log) = (Pace::new(FULL), log());
        log.idle = SECOND / 16;
        let rates: Vec<u64> = (0..16).map(|_| log.pass(&mut pace, 2, true)).collect();
        assert!(rates.iter().skip(4).all(|rate| *rate < FULL / 2), "{rates:?}");
    }

    #[test]
    fn undisturbed_syncs_are_measured_beside_few_snapshots_only() {
        let (mut pace, mut log) = (Pace::new(FULL), log());
        log.totals.count = 1_000_000;
        assert_eq!(log.pass(&mut pace, 100, true), FULL / SLOWEST);
        // The clients pause before anything is measured.
        let rates: Vec<u64> = (0..4).map(|_| log.pass(&mut pace, 0, true)).collect();
        assert_eq!(rates.last(), Some(&FULL));
        assert_eq!(log.pass(&mut pace, 100, true), FULL / SLOWEST);
    }

    #[test]
    fn a_snapshot_for_which_a_log_waits_gives_way_to_nothing_and_others_give_way_to_it() {
        let (mut pace, mut log) = (Pace::new(FULL), log());
        log.totals.count = 1_000_000;
        assert_eq!(log.pass(&mut pace, 100, true), FULL / SLOWEST);
        let (now, mut schedule) = (log.now, Schedule::default());
        let mut book = |log_fills| pace.book(&mut schedule, now, 1 << 20, log_fills);
        assert_eq!(book(false), Duration::ZERO);
        assert_eq!(book(true), SECOND / 64, "a slower one delays it");
        assert_eq!(book(false), SECOND / 8);
        for _ in 0..8 {
            pace.book(&mut schedule, log.now, 1, true);
            assert_eq!(log.pass(&mut pace, 100, true), FULL / SLOWEST);
        }
        assert_eq!(pace.undisturbed, None, "it disturbs all syncs");
    }

    #[test]
    fn clients_that_wait_for_a_sync_that_hangs_are_not_taken_for_quiet_ones() {
        let (mut pace, mut log) = (Pace::new(FULL), log());
        pace.adapt(log.now, log.totals);
        log.totals.is_quiet = true;
        for _ in 0..16 {
            log.now += SECOND;
            log.totals.took += SECOND;
            pace.adapt(log.now, log.totals);
            assert_eq!(pace.rate, FULL / SLOWEST);
        }
    }

    #[test]
    fn the_syncs_of_moves_slow_nothing_down_while_clients_do_not_write() {
        let (mut pace, mut log) = (Pace::new(FULL), log());
        log.totals.is_quiet = true;
        let rates: Vec<u64> = (0..16).map(|_| log.pass(&mut pace, 100, true)).collect();
        assert!(rates.iter().all(|rate| *rate == FULL), "{rates:?}");
        log.totals.is_quiet = false;
        assert_eq!(log.pass(&mut pace, 100, true), FULL / SLOWEST);
    }

    #[test]
    fn rates_below_the_minimum_stay_as_configured() {
        let (mut pace, mut log) = (Pace::new(1_000), log());
        log.totals.count = 1_000_000;
        for _ in 0..20 {
            log.now += LOOK;
            log.totals.count += 100;
            log.totals.took += SECOND * 100;
            pace.adapt(log.now, log.totals);
            assert_eq!(pace.rate, 1_000);
        }
    }
}

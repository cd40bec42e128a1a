//! The timeouts that limit how long a consistent cut pauses writes. They adapt, so that cuts also
//! succeed in a slow cluster.
//!
//! A *cut* is one revision of each range (shard), which together are the state at one instant. To
//! take one, a coordinator has the leader of each range *close a gate*, that is, pause its writes.
//! The cut is *valid* only if all gates were closed at the same time. A long timeout would stall
//! clients if the coordinator fails, and a short one fails the attempt. There are two:
//!
//! * The *hold* is the time after which a gate opens by itself.
//! * The *drain* is the time for which a leader delays the commits of cross-range transactions,
//!   starting before its gate closes. Those that have already committed can then finish in all
//!   their ranges, so that the cut does not have half of a transaction.
//!
//! Each doubles when it proves too short, and shrinks by 1/32 after a valid cut. For example, if
//! a round trip takes 1 ms but closing all gates takes 100 ms, attempts with holds of 10, 20, 40
//! and 80 ms fail. The one with 160 ms succeeds, and the next cut starts with 155 ms.

use std::time::Duration;

use holdfast_runtime::{Backoff, Deadline};

/// Shortest time after which a gate opens by itself.
const HOLD_MIN: Duration = Duration::from_millis(10);
/// Longest hold, unless an attempt has failed because a gate opened too early.
const FIRST_HOLD_MAX: Duration = Duration::from_secs(1);
/// Longest time for which a cut can hold back writes. It allows for a few commits on slow disks.
pub(super) const HOLD_MAX: Duration = Duration::from_secs(8);
/// Shortest time after which the decisions of transactions continue by themselves.
const DRAIN_MIN: Duration = Duration::from_millis(100);
/// A gate holds for at least this many round trips.
const HOLD_ROUND_TRIPS: u32 = 3;
/// After a valid cut, a hold above [`FIRST_HOLD_MAX`] is capped at this many times the time for
/// which that cut paused writes.
const HOLD_PAUSES: u32 = 4;
/// The time limit of each step (a request from the coordinator to the leaders), which doubles with
/// each failed attempt.
pub(super) const STEP_TIMEOUTS: Backoff =
    Backoff::new(Duration::from_secs(1), Duration::from_secs(8));
/// The delays after failed attempts.
pub(super) const RETRY_DELAYS: Backoff =
    Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
/// Number of attempts that may fail on a split in progress without increasing the retry delay.
/// Frequent attempts keep further splits from beginning, so those in progress can finish.
pub(super) const SPLIT_WAITS_MAX: u32 = 100;
/// Longest time that is reserved for a response to travel back.
const RESPONSE_MAX: Duration = Duration::from_millis(250);
/// Largest backward jump of the wall clock that the timestamps of cuts ignore.
const STEP_BACK_MS_MAX: u64 = 60_000;

/// The time after which gates open by themselves. It carries over from one cut to the next.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CutTimeouts {
    /// The hold that earlier attempts suggest.
    learned: Duration,
    /// The same for decisions, which are held back from the first step.
    drain: Duration,
}

impl CutTimeouts {
    /// Returns the hold for an attempt whose slowest node is `round_trip` away.
    pub(super) fn for_attempt(self, round_trip: Duration) -> Duration {
        let measured = round_trip.saturating_mul(HOLD_ROUND_TRIPS).min(FIRST_HOLD_MAX);
        measured.max(self.learned).clamp(HOLD_MIN, HOLD_MAX)
    }

    /// Notes that gates opened by themselves after `hold`.
    pub(super) fn note_expired(&mut self, hold: Duration) {
        self.learned = hold * 2;
    }

    /// Returns the time for which decisions are held back.
    pub(super) fn for_drain(self) -> Duration {
        self.drain.clamp(DRAIN_MIN, HOLD_MAX)
    }

    /// Notes that a cut had only a part of a transaction.
    pub(super) fn note_undrained(&mut self) {
        self.drain = self.for_drain() * 2;
    }

    /// Notes a valid cut that has `paused` writes. The hold shrinks slowly, so that most cuts need
    /// only one attempt, unless it is far longer than necessary.
    pub(super) fn note_valid(&mut self, paused: Duration) {
        let ample = paused.saturating_mul(HOLD_PAUSES).max(FIRST_HOLD_MAX);
        self.learned = (self.learned * 31 / 32).min(ample);
        self.drain = self.drain * 31 / 32;
    }
}

/// Returns the deadline for work whose result has to reach another process by `deadline`.
pub(super) fn with_response_margin(deadline: Deadline) -> Deadline {
    let remaining = deadline.remaining();
    Deadline::after(remaining.saturating_sub((remaining / 10).min(RESPONSE_MAX)))
}

/// Returns the time of a cut at `wall_ms` that follows one at `last_ms`. It goes back only if the
/// clock was far ahead: all later cuts would otherwise repeat that wrong time.
pub(super) fn cut_time_ms(last_ms: u64, wall_ms: u64) -> u64 {
    if last_ms.saturating_sub(wall_ms) > STEP_BACK_MS_MAX { wall_ms } else { last_ms.max(wall_ms) }
}

/// Returns a duration in microseconds.
pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn hold_is_three_round_trips_within_its_bounds() {
        let holds = [0, 3, 40, 5_000].map(|trip| CutTimeouts::default().for_attempt(ms(trip)));
        assert_eq!(holds, [10, 10, 120, 1_000].map(ms));
    }

    #[test]
    fn hold_grows_until_a_slow_node_fits_and_then_shrinks() {
        let mut hold = CutTimeouts::default();
        let mut tried = Vec::new();
        while hold.for_attempt(ms(1)) < ms(100) {
            tried.push(hold.for_attempt(ms(1)));
            hold.note_expired(hold.for_attempt(ms(1)));
        }
        assert_eq!(tried, [10, 20, 40, 80].map(ms));
        hold.note_valid(ms(100));
        assert_eq!(hold.for_attempt(ms(1)), ms(155));
        (0..100).for_each(|_| hold.note_valid(ms(1)));
        assert_eq!(hold.for_attempt(ms(1)), HOLD_MIN);
    }

    #[test]
    fn long_hold_ends_with_the_slowness_that_caused_it() {
        let mut hold = CutTimeouts::default();
        hold.note_expired(HOLD_MAX);
        let holds = [5_000, 500, 1].map(|paused| {
            hold.note_valid(ms(paused));
            hold.for_attempt(ms(1))
        });
        assert_eq!(holds, [8_000, 2_000, 1_000].map(ms));
    }

    #[test]
    fn few_cuts_of_a_slow_cluster_need_a_second_attempt() {
        let mut hold = CutTimeouts::default();
        let mut failures = 0;
        for _ in 0..200 {
            while hold.for_attempt(ms(1)) < ms(100) {
                hold.note_expired(hold.for_attempt(ms(1)));
                failures += 1;
            }
            hold.note_valid(ms(100));
        }
        assert!(failures <= 20, "{failures}");
    }

    #[test]
    fn time_of_cuts_ignores_a_small_step_back_but_follows_a_corrected_clock() {
        let times = [9_000_001, 8_999_000, 1_000].map(|wall_ms| cut_time_ms(9_000_000, wall_ms));
        assert_eq!(times, [9_000_001, 9_000_000, 1_000]);
    }
}

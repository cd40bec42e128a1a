//! Range time: the clock with which a leader stamps its entries, and by which data expires.
//!
//! Replicas must agree on whether a key has expired, but their clocks differ and can jump. So all
//! of them decide by the stamps. Range time advances with the leader's monotonic clock, and a step
//! of the wall clock changes nothing. The leader *slews* it, by at most a thousandth of the elapsed
//! time, towards the *agreed wall time* (the median of the nodes' clocks), unless it is far behind.
//! Each entry records its *lag*: how far range time was behind the agreed wall time.
//!
//! For example, A stamps a put with a TTL of 10 s at 100 s, and crashes at 104 s. Its messages
//! carried the range time, which B has advanced with its own clock. B is elected a second later and
//! continues from 105 s, even if its wall clock is an hour ahead. The key still has 5 s to live.
//!
//! A new leader does not start at wall time, which is ahead of what the previous leader promised if
//! that leader's clock was slow. It starts from the first of these that it has:
//! 1. The time that it received last or, if it has received none since its process started, the
//!    time that the voters have received.
//! 2. The last entry of its log or, if that is later, the applied range clock plus the time since.
//!    This happens after most of the range's nodes were down together. It adds the downtime only if
//!    that entry records a lag, and the nodes agree on the wall time again.
//! 3. The agreed wall time, in a new range.
//!
//! A *range* is a shard with its own Raft group. Its *applied range clock* is the range time that
//! its state machine has reached. A leader's *promise* is the TTL that it has granted to a key or
//! lease.
//!
//! Invariants:
//! * A leader's clock never goes back, and never starts before the range clock it has applied. Nor
//!   does it start before the entries it has yet to apply: it would stand still until it is there.
//! * Data that got a time to live under one leader does not expire early, by true time, because
//!   another one leads. It may expire late: by as much as the first leader's clock lost meanwhile,
//!   and by as long as the last message was in flight. If most nodes were down together and the
//!   downtime cannot be measured, it expires late by that time as well.
//!
//! The second invariant breaks if a clock stands still and messages are delayed by more than half a
//! second while it does. It also breaks if the agreed wall time jumps ahead while most nodes are
//! down, or just before: that cannot be distinguished from downtime.

use std::time::Duration;

use holdfast_env::defect;
use holdfast_model::Term;

/// The most that slewing adds to or takes from passing time: one part in this many.
const SLEW_DIVISOR: i128 = 1_000;

/// The largest gap to wall time that a clock that is behind makes up for. Data expires early by as
/// much as is made up during its life, so a larger gap stays, and entries record it as their lag.
const CATCH_UP_MAX: Duration = Duration::from_secs(3);

/// The rate, in multiples of elapsed time, at which messages may set the received time back. A
/// message after a gap may just be delayed, whereas messages in close succession show a slow clock.
const SETBACK_FACTOR: u32 = 2;
/// The most that one message sets the received time back, unless drift explains more.
const SETBACK_MAX: Duration = Duration::from_millis(500);
/// The most of its own time that a clock gains on another one, in thousandths: one of them runs
/// 10 % fast, and the other one 10 % slow.
const GAIN_PERMILLE_MAX: i128 = 182;
/// The same gain in thousandths of the slower clock's time, which slewing may slow further.
const LOSS_PERMILLE_MAX: i128 = 224;

/// Range time as received from a leader, continued by this node's own monotonic clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderTime {
    /// The term of that leader.
    term: Term,
    /// Range time at `at`, nanoseconds.
    nanos: i128,
    /// Monotonic time when it was received.
    at: Duration,
    /// The part of `nanos` that the last message did not confirm, and that this node's clock may
    /// have gained on the leader's.
    unconfirmed: i128,
    /// The latest range time that a message carried, nanoseconds.
    sent_nanos: i128,
}

impl LeaderTime {
    /// Range time `clock_ms`, received from the leader of `term` at `monotonic` and sent at most a
    /// little before.
    pub(crate) fn new(term: Term, clock_ms: u64, monotonic: Duration) -> Self {
        let nanos = i128::from(clock_ms) * 1_000_000;
        Self { term, nanos, at: monotonic, unconfirmed: 0, sent_nanos: nanos }
    }

    /// Returns the range time that is known after `newer` was received as well.
    ///
    /// The newer message counts, even if its time is earlier than what the older one has become:
    /// the leader's clock is slow then. But it may also have been sent long ago, because the
    /// network or this process was stalled. So a message sets the time back by at most the greater
    /// of two amounts:
    ///
    /// * The drift that is possible between the sending of the two messages. This cannot wait for
    ///   another message: this one may carry a write with a TTL, and be the leader's last.
    /// * Up to [`SETBACK_MAX`] for a clock that has stopped, but nothing after a gap between
    ///   messages of at least `silence`, the minimum election timeout: if the clock has stopped,
    ///   the next message shows it again.
    ///
    /// The time of a newer leader replaces this one. That leader may have started far behind, after
    /// an outage that this node was not part of, and its promises count from there.
    pub(crate) fn and_then(self, newer: Self, silence: Duration) -> Self {
        if newer.term != self.term {
            return if newer.term > self.term { newer } else { self };
        }
        let passed = newer.at.saturating_sub(self.at);
        let setback = if passed < silence {
            passed.saturating_mul(SETBACK_FACTOR).min(SETBACK_MAX)
        } else {
            Duration::ZERO
        };
        let sent_nanos = self.sent_nanos.max(newer.sent_nanos);
        let drift = (sent_nanos - self.sent_nanos) * LOSS_PERMILLE_MAX / 1_000;
        let kept = newer.nanos.max(self.nanos_at(newer.at) - drift.max(nanos(setback)));
        let gain_max = self.unconfirmed + nanos(passed) * GAIN_PERMILLE_MAX / 1_000;
        let unconfirmed = (gain_max - drift).clamp(0, kept - newer.nanos);
        Self { nanos: kept, unconfirmed, sent_nanos, ..newer }
    }

    /// Returns the safer of two times that voters reported: the newer leader's or, for the same
    /// leader, the earlier one, since expiring late does less harm than expiring early.
    pub(crate) fn or_safer(self, other: Self) -> Self {
        let later = self.at.max(other.at);
        let is_safer = if other.term == self.term {
            other.nanos_at(later) < self.nanos_at(later)
        } else {
            other.term > self.term
        };
        if is_safer { other } else { self }
    }

    /// Returns the time to continue from: this one, unless the voters know a newer leader's time,
    /// `reported`.
    ///
    /// Messages that waited for a stalled process cannot show what its clock has gained on the
    /// leader's since they were sent. A voter that knows an earlier time of that leader shows it.
    pub(crate) fn or_newer(self, reported: Option<Self>) -> Self {
        match reported {
            Some(reported) if reported.term > self.term => reported,
            Some(reported) if reported.term == self.term => {
                let later = self.at.max(reported.at);
                let ahead = self.nanos_at(later) - reported.nanos_at(later);
                Self {
                    nanos: self.nanos - ahead.clamp(0, self.unconfirmed),
                    unconfirmed: 0,
                    ..self
                }
            }
            _ => self,
        }
    }

    /// Returns the same time for the new range that a split creates, whose own Raft terms begin
    /// after 0.
    pub(crate) fn for_child(self) -> Self {
        Self { term: Term(0), ..self }
    }

    /// Returns the term of the leader that sent it.
    pub(crate) fn term(&self) -> Term {
        self.term
    }

    /// Returns the term of the leader that sent it, and range time at `monotonic`, milliseconds.
    pub(crate) fn at_ms(&self, monotonic: Duration) -> (Term, u64) {
        (self.term, millis(self.nanos_at(monotonic)))
    }

    fn nanos_at(&self, monotonic: Duration) -> i128 {
        self.nanos + nanos(monotonic.saturating_sub(self.at))
    }
}

/// The last range time that a replica's log shows, from which a leader that knows the time of no
/// other has to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockOrigin {
    /// The range time, milliseconds; 0 in a new range.
    pub(crate) clock_ms: u64,
    /// A monotonic time by which it was reached.
    pub(crate) reached_at: Duration,
    /// Milliseconds by which it was behind the agreed wall time, if that is known.
    pub(crate) lag_ms: Option<i64>,
}

impl ClockOrigin {
    /// Whether the start depends on wall time.
    pub(crate) fn needs_wall(&self) -> bool {
        self.clock_ms == 0 || self.lag_ms.is_some()
    }
}

/// The running clock of one leadership. Pure: callers pass in the times.
#[derive(Clone, Debug)]
pub(crate) struct RangeTime {
    /// Range time at `seen`, nanoseconds.
    nanos: i128,
    /// Monotonic time when it was last read.
    seen: Duration,
}

impl RangeTime {
    /// Creates the clock of a new leader that knows the time of another one, or led before.
    ///
    /// `clock_ms` is the range clock it has applied.
    pub(crate) fn resume(clock_ms: u64, known: LeaderTime, monotonic: Duration) -> Self {
        let applied = i128::from(clock_ms) * 1_000_000;
        Self { nanos: known.nanos_at(monotonic).max(applied), seen: monotonic }
    }

    /// Creates the clock of a new leader that knows the time of no other.
    ///
    /// `wall` is the agreed wall time; for a new range any wall time will do. Two nodes' estimates
    /// of the agreed time may differ by twice `offset_max`. Without a lag, the distance to wall
    /// time says nothing about the downtime: the range's clock may have started anywhere.
    pub(crate) fn start(
        origin: ClockOrigin,
        monotonic: Duration,
        wall: Option<Duration>,
        offset_max: Duration,
    ) -> Self {
        let behind = match origin.lag_ms {
            Some(lag_ms) => {
                Some(Duration::from_millis(u64::try_from(lag_ms).unwrap_or(0)) + 2 * offset_max)
            }
            // `defect!` is true only if a test enables a seeded bug, in which range time starts at
            // 0 if the leader's wall clock is off.
            None if origin.clock_ms == 0 || defect!(RANGE_TIME_STARTS_AT_ZERO) => Some(offset_max),
            None => None,
        };
        let since = monotonic.saturating_sub(origin.reached_at);
        let ran_on = i128::from(origin.clock_ms) * 1_000_000 + nanos(since);
        let by_wall = wall.zip(behind).map(|(wall, behind)| nanos(wall.saturating_sub(behind)));
        Self { nanos: ran_on.max(by_wall.unwrap_or(0)), seen: monotonic }
    }

    /// Range time now, milliseconds. Never goes back while `monotonic` does not.
    pub(crate) fn now_ms(&mut self, monotonic: Duration, wall: Option<Duration>) -> u64 {
        let passed = nanos(monotonic.saturating_sub(self.seen));
        self.seen = self.seen.max(monotonic);
        let before = self.nanos;
        self.nanos += passed;
        let gap = wall.map(|wall| nanos(wall) - self.nanos);
        if let Some(gap) = gap.filter(|gap| *gap <= nanos(CATCH_UP_MAX)) {
            let slew_max = passed / SLEW_DIVISOR;
            self.nanos += gap.clamp(-slew_max, slew_max);
        }
        assert!(self.nanos >= before, "a leader's clock never goes back");
        millis(self.nanos)
    }

    /// Range time at `monotonic`, milliseconds, as far as it is known without the wall clock.
    pub(crate) fn at_ms(&self, monotonic: Duration) -> u64 {
        millis(self.nanos + nanos(monotonic.saturating_sub(self.seen)))
    }
}

fn millis(nanos: i128) -> u64 {
    u64::try_from(nanos / 1_000_000).unwrap_or(0)
}

fn nanos(duration: Duration) -> i128 {
    i128::try_from(duration.as_nanos()).unwrap_or(i128::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OFFSET: Duration = Duration::from_millis(500);
    const SILENCE: Duration = Duration::from_millis(500);

    fn seconds(s: u64) -> Duration {
        Duration::from_secs(s)
    }

    #[test]
    fn a_voter_takes_back_what_a_fast_clock_gained_while_its_process_was_stalled() {
        let told = |clock_ms, at| LeaderTime::new(Term(1), clock_ms, seconds(at));
        // The leader's clock shows 9 s for 11 s of this one.
        let stalled = told(100_000, 0).and_then(told(104_000, 11), SILENCE);
        let start = |reported| stalled.or_newer(reported).at_ms(seconds(11)).1;
        assert_eq!(start(None), 110_104);
        assert_eq!(start(Some(told(109_000, 11))), 109_000);
        assert_eq!(start(Some(told(112_000, 11))), 110_104);
        // No difference of rates explains more.
        assert_eq!(start(Some(told(50_000, 11))), 108_998);
        let confirmed = stalled.and_then(told(112_000, 12), SILENCE);
        assert_eq!(confirmed.or_newer(Some(told(50_000, 12))).at_ms(seconds(12)).1, 112_000);
    }

    /// Returns a clock that starts at monotonic time `at` from a stamp that was reached just then.
    fn started(clock_ms: u64, lag_ms: Option<i64>, at: u64, wall: Option<u64>) -> RangeTime {
        let origin = ClockOrigin { clock_ms, reached_at: seconds(at), lag_ms };
        RangeTime::start(origin, seconds(at), wall.map(seconds), OFFSET)
    }

    #[test]
    fn a_new_leader_starts_as_far_behind_wall_time_as_the_range_was() {
        for (lag_ms, clock_ms) in [(4_000, 85_000), (0, 89_000), (-9_000, 89_000)] {
            assert_eq!(started(7_000, Some(lag_ms), 1, Some(90)).at_ms(seconds(1)), clock_ms);
        }
    }

    #[test]
    fn a_new_leader_goes_on_from_the_range_clock() {
        let origin = ClockOrigin { clock_ms: 7_000, reached_at: seconds(48), lag_ms: Some(0) };
        let mut time = RangeTime::start(origin, seconds(50), None, OFFSET);
        assert_eq!(time.now_ms(seconds(50), None), 9_000);
        assert_eq!(time.now_ms(seconds(51), None), 10_000);
    }

    #[test]
    fn a_new_leader_never_starts_before_the_range_clock() {
        assert_eq!(started(95_000, Some(0), 1, Some(90)).at_ms(seconds(1)), 95_000);
    }

    #[test]
    fn only_a_new_range_starts_near_wall_time_without_a_lag() {
        assert_eq!(started(0, None, 1, Some(90)).at_ms(seconds(1)), 89_500);
        assert_eq!(started(7_000, None, 1, Some(90)).at_ms(seconds(1)), 7_000);
    }

    fn millis(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Returns range time at `then_ms` after messages of the leader of term 1, given as pairs of
    /// arrival time and range time, milliseconds.
    fn time_at(then_ms: u64, messages: impl IntoIterator<Item = (u64, u64)>) -> u64 {
        let new = |(at_ms, clock_ms)| LeaderTime::new(Term(1), clock_ms, millis(at_ms));
        let known = messages.into_iter().map(new).reduce(|a, b| a.and_then(b, SILENCE)).unwrap();
        RangeTime::resume(0, known, millis(then_ms)).at_ms(millis(then_ms))
    }

    /// Every quarter of a second from `from_ms` to `upto_ms`.
    fn heartbeats(from_ms: u64, upto_ms: u64) -> impl Iterator<Item = u64> {
        (from_ms..=upto_ms).step_by(250)
    }

    #[test]
    fn a_new_leader_goes_on_from_what_the_last_one_said() {
        let messages = heartbeats(0, 10_000).map(|at| (at, 7_000 + at));
        assert_eq!(time_at(12_000, messages), 19_000);
    }

    #[test]
    fn a_new_leader_takes_nothing_for_passed_that_a_slow_clock_has_not_shown() {
        let slow = heartbeats(0, 10_000).map(|at| (at, 7_000 + at * 9 / 10));
        assert_eq!(time_at(10_000, slow), 16_000);
        let frozen = heartbeats(0, 10_000).map(|at| (at, 7_000));
        assert_eq!(time_at(11_000, frozen), 8_000);
        let busy_and_frozen = (0..10_000).map(|at| (at, 7_000));
        assert_eq!(time_at(10_000, busy_and_frozen), 7_001);
    }

    #[test]
    fn a_ttl_that_is_set_between_two_partitions_does_not_expire_early() {
        // The leader's clock runs 10 % slow; those of its successor and the voter run 10 % fast.
        let own = |true_ms: u64| millis(true_ms * 11 / 10);
        let stamp_ms = |true_ms: u64| 7_000 + true_ms * 9 / 10;
        let message = |sent_ms, at_ms| LeaderTime::new(Term(1), stamp_ms(sent_ms), own(at_ms));
        for set_ms in [300, 5_000, 60_000] {
            for delay_ms in [0, 100, 4_000] {
                let voter = message(0, 0);
                let known = voter.and_then(message(set_ms, set_ms + delay_ms), SILENCE);
                let (_, start_ms) = known.or_newer(Some(voter)).at_ms(own(set_ms + 6_000));
                let passed = millis(start_ms - stamp_ms(set_ms));
                let allowed = own(6_000 - delay_ms)..=own(6_000);
                assert!(allowed.contains(&passed), "{set_ms} + {delay_ms} ms: {passed:?}");
            }
        }
    }

    #[test]
    fn a_delayed_message_takes_back_only_what_drift_explains() {
        // No message for five seconds, then all of them at once, in order or not.
        let late: Vec<_> = heartbeats(5_250, 10_000).map(|sent| (10_100, sent)).collect();
        let after = |part: &[(u64, u64)]| {
            let before = heartbeats(0, 5_000).map(|at| (at, at));
            time_at(10_100, before.chain(part.iter().copied()))
        };
        assert_eq!(after(&late[..1]), 10_044);
        assert_eq!(after(&[late[1], late[0], late[1]]), after(&late[..2]));
        assert_eq!(after(&late), 10_000);
        let turned: Vec<_> = late.iter().rev().copied().collect();
        assert_eq!(after(&turned), 10_000);
    }

    #[test]
    fn a_silence_before_a_clock_stands_still_is_made_up_for() {
        let before = heartbeats(0, 5_000).map(|at| (at, at));
        let frozen = heartbeats(10_000, 20_000).map(|at| (at, 5_000));
        assert_eq!(time_at(20_000, before.chain(frozen)), 5_000);
    }

    #[test]
    fn the_time_of_a_deposed_leader_is_ignored() {
        let known = LeaderTime::new(Term(2), 5_000, millis(0));
        assert_eq!(known.and_then(LeaderTime::new(Term(1), 9_000, millis(10)), SILENCE), known);
        let newer = known.and_then(LeaderTime::new(Term(3), 9_000, millis(10)), SILENCE);
        assert_eq!(newer, LeaderTime::new(Term(3), 9_000, millis(10)));
    }

    #[test]
    fn a_new_leader_never_starts_before_what_it_has_applied() {
        let known = LeaderTime::new(Term(1), 5_000, millis(0));
        let mut time = RangeTime::resume(9_000, known, millis(100));
        assert_eq!(time.now_ms(millis(200), None), 9_100);
    }

    #[test]
    fn a_step_of_the_wall_clock_moves_range_time_by_a_thousandth_at_most() {
        let mut time = started(1_000_000, None, 0, None);
        let forward = time.now_ms(seconds(10), Some(seconds(1_012)));
        assert_eq!(forward, 1_010_010);
        let back = time.now_ms(seconds(20), Some(seconds(1)));
        assert_eq!(back, 1_020_000);
    }

    #[test]
    fn a_clock_that_is_far_behind_does_not_run_fast() {
        let (month, wall) = (30 * 86_400, 1_700_000_000);
        let mut time = started(7_000, None, 0, Some(wall));
        assert_eq!(time.now_ms(seconds(month), Some(seconds(wall + month))), 7_000 + month * 1_000);
    }

    #[test]
    fn range_time_never_goes_back() {
        let mut time = started(5_000, None, 10, None);
        let mut last = 0;
        for monotonic in [10, 11, 9, 11, 12] {
            let now = time.now_ms(seconds(monotonic), Some(seconds(0)));
            assert!(now >= last, "{now} after {last}");
            last = now;
        }
    }

    #[test]
    fn the_time_of_a_newer_leader_counts_even_if_it_is_far_behind() {
        let known = LeaderTime::new(Term(2), 3_600_000, millis(0));
        let newer = LeaderTime::new(Term(3), 9_000, millis(60_000));
        assert_eq!(known.and_then(newer, SILENCE), newer);
    }
}

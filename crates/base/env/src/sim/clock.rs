//! Simulated time, which moves only on request.
//!
//! One [`SimTime`] is the true time of a simulated world; every node has a [`SimClock`] that reads
//! it through its own rate and offset, and can be stopped. Wall and monotonic time are kept apart:
//! a jump of the wall clock never moves the monotonic one.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::Clock;

/// One thousand per mille: the rate of a clock that runs with true time.
const RATE_TRUE_PERMILLE: u32 = 1_000;

/// 2026-01-01T00:00:00Z, where simulated wall clocks start.
const WALL_START: Duration = Duration::from_secs(1_767_225_600);

/// The true time of a simulated world, shared by the clocks of its nodes.
#[derive(Debug, Default)]
pub struct SimTime {
    elapsed: Mutex<Duration>,
}

impl SimTime {
    /// Creates a world whose time is zero.
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Lets `duration` pass for all clocks of the world.
    pub fn advance(&self, duration: Duration) {
        *self.elapsed.lock() += duration;
    }

    /// Moves to `elapsed` since the start; an earlier time is ignored, true time never goes back.
    pub fn advance_to(&self, elapsed: Duration) {
        let mut now = self.elapsed.lock();
        *now = elapsed.max(*now);
    }

    /// True time since the start.
    pub fn elapsed(&self) -> Duration {
        *self.elapsed.lock()
    }
}

/// The reading of a clock at its last change, and the settings with which it has run since.
#[derive(Debug)]
struct ClockState {
    /// True time of the last change.
    at: Duration,
    monotonic: Duration,
    wall: Duration,
    rate_permille: u32,
    /// Whether the clock has stopped, and loses the time that passes.
    frozen: bool,
    /// Whether the process is paused. It sees the clock jump ahead when it resumes.
    paused: bool,
}

impl ClockState {
    /// Returns the time that has passed on this clock since the last change.
    fn passed(&self, now: Duration) -> Duration {
        let elapsed = now.saturating_sub(self.at);
        let is_stopped = self.frozen || self.paused;
        if is_stopped { Duration::ZERO } else { scaled(elapsed, self.rate_permille) }
    }

    /// Brings the reading up to `now`, so that a change takes effect from here on.
    fn catch_up(&mut self, now: Duration) {
        if self.paused {
            // The time that passes meanwhile is added in one step.
            return;
        }
        let passed = self.passed(now);
        self.monotonic += passed;
        self.wall += passed;
        self.at = now;
    }
}

fn scaled(duration: Duration, permille: u32) -> Duration {
    let nanoseconds = duration.as_nanos() * u128::from(permille) / u128::from(RATE_TRUE_PERMILLE);
    Duration::new(
        u64::try_from(nanoseconds / 1_000_000_000).unwrap_or(u64::MAX),
        (nanoseconds % 1_000_000_000) as u32,
    )
}

/// A node's clock: true time through a rate, an offset and, at times, a stop.
#[derive(Debug)]
pub struct SimClock {
    time: Arc<SimTime>,
    reading: Mutex<ClockState>,
}

impl Default for SimClock {
    fn default() -> Self {
        Self::new(SimTime::new())
    }
}

impl SimClock {
    /// Creates a correct clock of the world `time`: monotonic from zero, wall from the
    /// start of 2026.
    pub fn new(time: Arc<SimTime>) -> Self {
        let at = time.elapsed();
        let reading = ClockState {
            at,
            monotonic: Duration::ZERO,
            wall: WALL_START + at,
            rate_permille: RATE_TRUE_PERMILLE,
            frozen: false,
            paused: false,
        };
        Self { time, reading: Mutex::new(reading) }
    }

    /// Returns the clock of the same machine after a reboot: monotonic time starts again, while the
    /// wall clock and the rate keep their errors.
    pub fn rebooted(&self) -> Self {
        let clock = Self::new(self.time.clone());
        let wall = self.wall();
        let rate_permille = self.reading.lock().rate_permille;
        clock.change(|reading| (reading.wall, reading.rate_permille) = (wall, rate_permille));
        clock
    }

    /// Lets true time pass, for this clock and all others of the same world.
    pub fn advance(&self, duration: Duration) {
        self.time.advance(duration);
    }

    /// Makes the clock run at `rate_permille` thousandths of true time from now on (1000 = right).
    pub fn set_rate(&self, rate_permille: u32) {
        self.change(|reading| reading.rate_permille = rate_permille);
    }

    /// Moves the wall clock ahead; the monotonic clock does not change.
    pub fn jump_wall_ahead(&self, by: Duration) {
        self.change(|reading| reading.wall += by);
    }

    /// Moves the wall clock back, at most to the epoch; the monotonic clock does not change.
    pub fn jump_wall_back(&self, by: Duration) {
        self.change(|reading| reading.wall = reading.wall.saturating_sub(by));
    }

    /// Stops both clocks, as on a broken machine. This is not a paused process, whose clocks run
    /// on.
    pub fn freeze(&self) {
        self.change(|reading| reading.frozen = true);
    }

    /// Lets both clocks run on from where they stopped; the time that passed meanwhile
    /// is lost to them.
    pub fn thaw(&self) {
        self.change(|reading| reading.frozen = false);
    }

    /// Stops the process that reads the clock, so that it cannot see the clock run.
    pub fn pause(&self) {
        self.change(|reading| reading.paused = true);
    }

    /// Resumes the process. Its clocks have run on meanwhile, so it sees them jump ahead.
    pub fn resume(&self) {
        self.reading.lock().paused = false;
    }

    fn change(&self, change: impl FnOnce(&mut ClockState)) {
        let mut reading = self.reading.lock();
        reading.catch_up(self.time.elapsed());
        change(&mut reading);
    }
}

impl Clock for SimClock {
    fn monotonic(&self) -> Duration {
        let reading = self.reading.lock();
        reading.monotonic + reading.passed(self.time.elapsed())
    }

    fn wall(&self) -> Duration {
        let reading = self.reading.lock();
        reading.wall + reading.passed(self.time.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn time_stands_still_until_it_is_advanced() {
        let clock = SimClock::default();
        assert_eq!(clock.monotonic(), Duration::ZERO);
        assert_eq!(clock.wall(), WALL_START);
        clock.advance(SECOND);
        assert_eq!(clock.monotonic(), SECOND);
        assert_eq!(clock.wall(), WALL_START + SECOND);
    }

    #[test]
    fn clocks_of_one_world_drift_apart_by_their_rates() {
        let time = SimTime::new();
        let (fast, slow) = (SimClock::new(time.clone()), SimClock::new(time.clone()));
        fast.set_rate(1_100);
        slow.set_rate(900);
        time.advance(10 * SECOND);
        assert_eq!(fast.monotonic(), 11 * SECOND);
        assert_eq!(slow.monotonic(), 9 * SECOND);
        fast.set_rate(1_000);
        time.advance(SECOND);
        assert_eq!(fast.monotonic(), 12 * SECOND, "a new rate leaves the past alone");
    }

    #[test]
    fn a_wall_clock_jump_does_not_move_the_monotonic_clock() {
        let clock = SimClock::default();
        clock.advance(SECOND);
        clock.jump_wall_back(3_600 * SECOND);
        assert_eq!(clock.wall(), WALL_START + SECOND - 3_600 * SECOND);
        clock.jump_wall_ahead(7_200 * SECOND);
        assert_eq!(clock.wall(), WALL_START + SECOND + 3_600 * SECOND);
        assert_eq!(clock.monotonic(), SECOND);
    }

    #[test]
    fn a_frozen_clock_loses_the_time_it_stood() {
        let clock = SimClock::default();
        clock.freeze();
        clock.advance(5 * SECOND);
        assert_eq!(clock.monotonic(), Duration::ZERO);
        clock.thaw();
        clock.advance(SECOND);
        assert_eq!(clock.monotonic(), SECOND);
    }

    #[test]
    fn a_paused_process_sees_its_clocks_leap_by_what_it_missed() {
        let clock = SimClock::default();
        clock.advance(SECOND);
        clock.pause();
        clock.advance(5 * SECOND);
        assert_eq!(clock.monotonic(), SECOND);
        clock.set_rate(1_100);
        clock.resume();
        assert_eq!(clock.monotonic(), SECOND + 5 * SECOND * 11 / 10);
        clock.advance(SECOND);
        assert_eq!(clock.monotonic(), SECOND + 6 * SECOND * 11 / 10);
    }

    #[test]
    fn true_time_never_goes_back() {
        let time = SimTime::new();
        time.advance_to(2 * SECOND);
        time.advance_to(SECOND);
        assert_eq!(time.elapsed(), 2 * SECOND);
    }
}

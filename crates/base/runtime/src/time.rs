//! Sleeps, timeouts and deadlines. They use the runtime's time, which is real in production and
//! virtual in a simulation.
//!
//! These timers only decide *when to wake up*. The current time, as for leases and TTLs, comes from
//! `env::Clock`, which a simulated fault may distort; so nothing here returns an instant to
//! compare.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use holdfast_env::Clock;
use tokio::time::{Instant, MissedTickBehavior, Sleep};

/// Longest pause after a step of [`throttled_step`].
const THROTTLE_PAUSE_MAX: Duration = Duration::from_millis(50);

/// Waits for `duration`.
pub async fn sleep(duration: Duration) {
    tokio::time::sleep(duration).await;
}

/// Runs one step of long work on the disk, then leaves the disk to others for as long as the step
/// took, but at most 50 ms. `clock` measures the step.
pub async fn throttled_step<T>(clock: &dyn Clock, step: impl Future<Output = T>) -> T {
    let began = clock.monotonic();
    let done = step.await;
    let took = clock.monotonic().saturating_sub(began);
    sleep(took.min(THROTTLE_PAUSE_MAX)).await;
    done
}

/// A wait that took too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// Waits for `future`, at most for `duration`; then drops it.
///
/// # Errors
/// [`Elapsed`]: whatever the future was doing has stopped at its last await.
pub async fn timeout<T>(duration: Duration, future: impl Future<Output = T>) -> Result<T, Elapsed> {
    tokio::time::timeout(duration, future).await.map_err(|_| Elapsed)
}

/// A timer that is mostly cancelled before it is due, and set again soon.
///
/// It stays registered with the runtime, where postponing it takes neither a lock nor memory. In
/// return, a cancelled alarm may wake its task spuriously once.
#[derive(Debug, Default)]
pub struct Alarm {
    timer: Option<Pin<Box<Sleep>>>,
    is_set: bool,
}

impl Alarm {
    /// Waits until the alarm is due, which unsets it. One that is not set is first set to `wait`
    /// from now.
    pub fn poll(&mut self, context: &mut Context<'_>, wait: impl FnOnce() -> Duration) -> Poll<()> {
        let was_set = std::mem::replace(&mut self.is_set, true);
        let timer = match &mut self.timer {
            Some(timer) if was_set => timer,
            Some(timer) => {
                timer.as_mut().reset(Deadline::after(wait()).0);
                timer
            }
            none => none.insert(Box::pin(tokio::time::sleep(wait()))),
        };
        ready!(timer.as_mut().poll(context));
        self.cancel();
        Poll::Ready(())
    }

    /// Unsets the alarm.
    pub fn cancel(&mut self) {
        self.is_set = false;
    }
}

/// A periodic timer; see [`interval`].
#[derive(Debug)]
pub struct Interval(tokio::time::Interval);

impl Interval {
    /// Waits for the next tick. Cancel safe.
    pub async fn tick(&mut self) {
        self.0.tick().await;
    }

    /// Restarts the period: the next tick comes a whole period from now.
    pub fn reset(&mut self) {
        self.0.reset();
    }
}

/// Returns a timer that ticks every `period`, first a period from now. Missed ticks are not made up
/// for: the next one comes a period after the late one.
///
/// # Panics
/// If `period` is zero.
pub fn interval(period: Duration) -> Interval {
    let mut interval = tokio::time::interval_at(Instant::now() + period, period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    Interval(interval)
}

/// The moment by which a request must be finished, carried through all its steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(Instant);

impl Deadline {
    /// Returns the deadline `duration` from now; a century at most.
    pub fn after(duration: Duration) -> Self {
        Self(Instant::now() + duration.min(Duration::from_secs(100 * 365 * 86_400)))
    }

    /// Returns the time that is left; zero once the deadline has passed.
    pub fn remaining(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }

    /// Whether no time is left.
    pub fn has_passed(self) -> bool {
        self.remaining().is_zero()
    }

    /// The earlier of the two.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        Ord::min(self, other)
    }

    /// Waits until it has passed.
    pub async fn wait(self) {
        tokio::time::sleep_until(self.0).await;
    }

    /// Waits for `future`, at most until the deadline.
    ///
    /// # Errors
    /// [`Elapsed`], as [`timeout`].
    pub async fn limit<T>(self, future: impl Future<Output = T>) -> Result<T, Elapsed> {
        tokio::time::timeout_at(self.0, future).await.map_err(|_| Elapsed)
    }
}

/// Marks a point between a read and the write that depends on it. A simulation may stall the task
/// here for seconds; in production this returns at once.
pub async fn stall_point(name: &'static str) {
    if let Some(hold) = holdfast_env::buggify::hold(name) {
        hold.await;
    }
    if let Some(delay) = holdfast_env::buggify::delay(name) {
        // Boxed, so that the timer does not enlarge the future of every caller.
        Box::pin(sleep(delay)).await;
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::sim::SimClock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_is_as_long_as_the_step_before_it_but_at_most_50_ms() {
        let clock = SimClock::default();
        for (took_ms, pause_ms) in [(20, 20), (700, 50)] {
            let began = Instant::now();
            let step = async { clock.advance(Duration::from_millis(took_ms)) };
            throttled_step(&clock, step).await;
            assert_eq!(began.elapsed(), Duration::from_millis(pause_ms));
        }
    }
}

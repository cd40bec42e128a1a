//! Rounds: the shared signal on which most control loops take a step.
//!
//! A control loop is a background task that repeatedly brings the cluster closer to its desired
//! state. A timer (`shared/rounds.rs`) *polls* the node's state for changes. It begins a round
//! after every poll while there are changes or unfinished work, and only rarely on an idle node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_env::Clock;
use tokio::sync::watch;

/// Interval between two polls. Loops of this crate and the background tasks of replicas wake up at
/// multiples of it, so that an idle node wakes up once for all of them.
pub(crate) const TICK: Duration = Duration::from_millis(250);

/// The rounds of all loops.
pub(crate) struct Rounds {
    clock: Arc<dyn Clock>,
    due: watch::Sender<()>,
    /// Whether a loop has reported unfinished work since the last poll.
    has_unfinished_work: AtomicBool,
}

impl Rounds {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, due: watch::Sender::new(()), has_unfinished_work: AtomicBool::new(false) }
    }

    /// Subscribes one loop to the rounds.
    pub(crate) fn subscribe(&self) -> RoundSubscription {
        RoundSubscription(self.due.subscribe())
    }

    /// Requests further rounds, because unfinished work may become possible without any change that
    /// a poll detects.
    pub(crate) fn request_more(&self) {
        self.has_unfinished_work.store(true, Ordering::Release);
    }

    /// Returns whether a loop has called [`Rounds::request_more`] since the last call.
    pub(crate) fn take_unfinished(&self) -> bool {
        self.has_unfinished_work.swap(false, Ordering::AcqRel)
    }

    /// Begins a round: wakes every loop that waits for one.
    pub(crate) fn begin(&self) {
        self.due.send_replace(());
    }

    /// Sleeps for about `time`, a multiple of [`TICK`], until the node wakes up anyway.
    pub(crate) async fn sleep_aligned(&self, time: Duration) {
        holdfast_runtime::sleep(until_poll(self.clock.monotonic(), time)).await;
    }
}

/// One loop's subscription to the rounds.
#[derive(Debug)]
pub(crate) struct RoundSubscription(watch::Receiver<()>);

impl RoundSubscription {
    /// Waits until a round is due; returns at once if one has become due since the last call.
    /// Cancel safe.
    pub(crate) async fn due(&mut self) {
        if self.0.changed().await.is_err() {
            // The sender was dropped, so the node is stopping and will cancel this loop.
            std::future::pending().await
        }
    }
}

/// Returns the time from `now` to the poll that is closest to `time` from now.
fn until_poll(now: Duration, time: Duration) -> Duration {
    let beyond = now.as_nanos() % TICK.as_nanos();
    let beyond = Duration::from_nanos(u64::try_from(beyond).unwrap_or(0));
    // Never much shorter than `time`, even if the clock stands still.
    if beyond <= TICK / 2 { time.saturating_sub(beyond) } else { time + (TICK - beyond) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_is_busy_misses_no_round() {
        let rounds = Rounds::new(Arc::new(holdfast_env::sim::SimClock::default()));
        let mut following = rounds.subscribe();
        rounds.begin();
        rounds.begin();
        following.due().await;
        let next = holdfast_runtime::timeout(20 * TICK, following.due()).await;
        assert!(next.is_err(), "one round makes up for all that were due");
    }

    #[test]
    fn loops_wake_up_together_and_rest_though_the_clock_stands_still() {
        for time in [TICK, 4 * TICK] {
            for now in [0, 1, 124_999_999, 125_000_001, 249_999_999, 7_777_777_777] {
                let now = Duration::from_nanos(now);
                let wait = until_poll(now, time);
                assert_eq!((now + wait).as_nanos() % TICK.as_nanos(), 0, "{now:?}");
                assert!(wait + TICK / 2 >= time && wait <= time + TICK / 2, "{now:?}: {wait:?}");
            }
        }
    }
}

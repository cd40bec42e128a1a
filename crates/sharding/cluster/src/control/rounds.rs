//! Rounds: the shared signal on which most control loops take a step.
//!
//! `shared/rounds.rs` polls the node's state for changes, and decides when a round begins. One such
//! poll is called a look.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_env::Clock;
use tokio::sync::watch;

/// Interval between two looks. Loops of this crate and the keepers of replicas wake up at multiples
/// of it, so that an idle node wakes up once for all of them.
pub(crate) const LOOK: Duration = Duration::from_millis(250);

/// The rounds of all loops.
pub(crate) struct Rounds {
    clock: Arc<dyn Clock>,
    due: watch::Sender<()>,
    /// Whether something was left to do since the last look.
    goes_on: AtomicBool,
}

impl Rounds {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, due: watch::Sender::new(()), goes_on: AtomicBool::new(false) }
    }

    /// Returns the rounds of one loop.
    pub(crate) fn follow(&self) -> Following {
        Following(self.due.subscribe())
    }

    /// Has further rounds follow, since there is something left to do that may become possible
    /// without a change that a look shows.
    pub(crate) fn go_on(&self) {
        self.goes_on.store(true, Ordering::Release);
    }

    /// Returns whether a loop has called [`Rounds::go_on`] since the last call.
    pub(crate) fn take_unfinished(&self) -> bool {
        self.goes_on.swap(false, Ordering::AcqRel)
    }

    /// Begins a round: wakes every loop that waits for one.
    pub(crate) fn begin(&self) {
        self.due.send_replace(());
    }

    /// Waits for about `time`, a multiple of [`LOOK`], until the node wakes up anyway.
    pub(crate) async fn rest(&self, time: Duration) {
        holdfast_runtime::sleep(until_look(self.clock.monotonic(), time)).await;
    }
}

/// The rounds of one loop.
#[derive(Debug)]
pub(crate) struct Following(watch::Receiver<()>);

impl Following {
    /// Waits until a round is due; returns at once if one has become due since the last call.
    /// Cancel safe.
    pub(crate) async fn due(&mut self) {
        if self.0.changed().await.is_err() {
            // The system part has ended, and its loops with it.
            std::future::pending().await
        }
    }
}

/// Returns the time from `now` to the look that is closest to `time` from now.
fn until_look(now: Duration, time: Duration) -> Duration {
    let beyond = now.as_nanos() % LOOK.as_nanos();
    let beyond = Duration::from_nanos(u64::try_from(beyond).unwrap_or(0));
    // Never much shorter than `time`, even if the clock stands still.
    match beyond <= LOOK / 2 {
        true => time.saturating_sub(beyond),
        false => time + (LOOK - beyond),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_is_busy_misses_no_round() {
        let rounds = Rounds::new(Arc::new(holdfast_env::sim::SimClock::default()));
        let mut following = rounds.follow();
        rounds.begin();
        rounds.begin();
        following.due().await;
        let next = holdfast_runtime::timeout(20 * LOOK, following.due()).await;
        assert!(next.is_err(), "one round makes up for all that were due");
    }

    #[test]
    fn loops_wake_up_together_and_rest_though_the_clock_stands_still() {
        for time in [LOOK, 4 * LOOK] {
            for now in [0, 1, 124_999_999, 125_000_001, 249_999_999, 7_777_777_777] {
                let now = Duration::from_nanos(now);
                let wait = until_look(now, time);
                assert_eq!((now + wait).as_nanos() % LOOK.as_nanos(), 0, "{now:?}");
                assert!(wait + LOOK / 2 >= time && wait <= time + LOOK / 2, "{now:?}: {wait:?}");
            }
        }
    }
}

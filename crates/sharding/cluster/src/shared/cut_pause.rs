//! Pauses the *balancer*, which transfers Raft leaderships to spread them over the nodes, during a
//! consistent cut.
//!
//! A cut captures the state of all ranges (shards) at one instant, for a backup or a snapshot scan.
//! Its coordinator sends a few steps to the leader of each range. A leadership transfer between
//! these steps would make the cut fail and retry.

use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::RangeId;
use holdfast_runtime::Deadline;
use tokio::sync::watch;

/// Longest pause if the coordinator sends no further step. It is shorter than the backoff of a cut
/// that keeps failing, so that such a cut cannot keep leaders from being balanced or from leaving a
/// node.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// Longest wait of a cut for transfers. It leaves the cut most of the pause, and half of the time
/// for which the other nodes hold back the commit decisions of transactions.
const WAIT_MAX: Duration = Duration::from_millis(50);

/// Keeps cuts and the balancer apart.
#[derive(Debug, Default)]
pub(crate) struct CutPause {
    /// The end of the pause. A lock, because the steps of a cut arrive on any thread.
    until: Mutex<Option<Deadline>>,
    /// The ranges whose leadership the balancer is transferring.
    leaving: watch::Sender<Vec<RangeId>>,
}

impl CutPause {
    /// Begins or extends the pause.
    pub(crate) fn begin(&self) {
        *self.until.lock() = Some(Deadline::after(PAUSE_MAX));
    }

    /// Finishes the pause.
    pub(crate) fn finish(&self) {
        *self.until.lock() = None;
    }

    /// Whether this node takes part in a cut now.
    pub(crate) fn is_active(&self) -> bool {
        self.until.lock().is_some_and(|until| !until.has_passed())
    }

    /// Runs the balancer's `transfers` of `ranges`, unless the pause is active.
    pub(crate) async fn transfer(&self, ranges: Vec<RangeId>, transfers: impl Future) {
        // Before the check, so that a cut that begins meanwhile sees the ranges.
        self.leaving.send_replace(ranges);
        if !self.is_active() {
            transfers.await;
        }
        self.leaving.send_replace(Vec::new());
    }

    /// If the balancer is transferring one of `range_ids`, waits for the end of its round.
    pub(crate) async fn await_transfers(&self, range_ids: &[u64], deadline: Deadline) {
        let mut leaving = self.leaving.subscribe();
        let have_left = leaving.wait_for(|all| all.iter().all(|one| !range_ids.contains(&one.0)));
        let _ = deadline.min(Deadline::after(WAIT_MAX)).limit(have_left).await;
    }
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::sleep;

    use super::*;

    /// Returns the time for which a cut of `range` waits while a transfer of range 7 takes `time`.
    async fn wait_of(range: u64, time: Duration) -> Duration {
        let pause = CutPause::default();
        let cut = async {
            let deadline = Deadline::after(10 * PAUSE_MAX);
            pause.begin();
            pause.await_transfers(&[0, range], deadline).await;
            10 * PAUSE_MAX - deadline.remaining()
        };
        tokio::join!(pause.transfer(vec![RangeId(7)], sleep(time)), cut).1
    }

    #[tokio::test(start_paused = true)]
    async fn cut_waits_only_for_transfers_of_its_ranges_and_not_for_long() {
        assert_eq!(wait_of(7, WAIT_MAX / 5).await, WAIT_MAX / 5);
        assert_eq!(wait_of(8, WAIT_MAX / 5).await, Duration::ZERO);
        assert_eq!(wait_of(7, PAUSE_MAX * 5).await, Duration::from_millis(50));
    }

    #[tokio::test(start_paused = true)]
    async fn no_transfer_begins_during_the_pause() {
        let pause = CutPause::default();
        let mut count = 0;
        pause.begin();
        pause.transfer(vec![RangeId(7)], async { count += 1 }).await;
        assert_eq!(count, 0);
        sleep(PAUSE_MAX).await;
        pause.transfer(vec![RangeId(7)], async { count += 1 }).await;
        assert_eq!(count, 1);
    }
}

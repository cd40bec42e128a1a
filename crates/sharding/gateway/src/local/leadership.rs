//! Detects that the range (shard) of a replica on this node has had no Raft leader for a while. The
//! watches and other waiting requests that the replica serves then fail instead of hanging.

use std::time::Duration;

use futures_util::future::pending;
use holdfast_model::RangeId;
use holdfast_replica::Replica;
use holdfast_runtime::Deadline;
use tokio::sync::watch::Receiver;

use crate::types::ApiError;

/// Time that a range may be without a leader before its watches on this node fail. It counts from
/// the moment when the leader has been unreachable for longer than an election takes.
const LEADERLESS_MAX: Duration = Duration::from_secs(1);

/// Tracks whether a range has a leader, as far as its replica on this node knows.
pub(crate) struct Leadership {
    /// Whether the range has a leader that the replica can reach.
    is_led: Receiver<bool>,
    /// The time at which the range will have been without a leader for too long.
    ends: Option<Deadline>,
}

impl Leadership {
    pub fn of(replica: &Replica) -> Self {
        Self { is_led: replica.led_watch(), ends: None }
    }

    /// Returns when the range has had no leader for [`LEADERLESS_MAX`]; the next call waits as long
    /// again. Cancel safe: the time keeps running.
    pub async fn lost(&mut self) {
        loop {
            // If a leader came back between two calls, the time starts again.
            if *self.is_led.borrow() {
                self.ends = None;
            }
            if self.is_led.wait_for(|is_led| !is_led).await.is_err() {
                // The replica is gone, which also ends the streams that it served.
                return pending().await;
            }
            let ends = *self.ends.get_or_insert_with(|| Deadline::after(LEADERLESS_MAX));
            let led_again = async { self.is_led.wait_for(|is_led| *is_led).await.is_ok() };
            match ends.limit(led_again).await {
                Ok(true) => self.ends = None,
                // As above: the first wait does not notice if the last value was `false`.
                Ok(false) => return pending().await,
                Err(_) => {
                    self.ends = None;
                    return;
                }
            }
        }
    }
}

/// The error that ends a stream whose replica is cut off from the others.
pub(crate) fn leader_lost(range: RangeId) -> ApiError {
    ApiError::NoQuorum(format!(
        "this node has had no leader for range {} for several seconds",
        range.0
    ))
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;

    use holdfast_runtime::timeout;

    use super::*;

    #[tokio::test]
    async fn a_replica_that_went_while_it_had_no_leader_keeps_no_thread_busy() {
        let (told, is_led) = tokio::sync::watch::channel(true);
        told.send_replace(false);
        drop(told);
        let mut leadership = Leadership { is_led, ends: None };
        let (mut lost, mut polls) = (pin!(leadership.lost()), 0);
        let counted = poll_fn(|context| {
            polls += 1;
            lost.as_mut().poll(context)
        });
        let ended = timeout(Duration::from_millis(100), counted).await;
        assert!(ended.is_err() && polls < 10, "polled {polls} times");
    }
}

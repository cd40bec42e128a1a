//! The backoff between the routing attempts of one request.
//!
//! A *hint* is the leader that a replica named when it rejected an attempt. One hint after each
//! pause is followed immediately.

use std::time::Duration;

use holdfast_env::Entropy;
use holdfast_runtime::{Backoff, Deadline, sleep};

/// First pause: a leader that just changed is often known a moment later.
const PAUSE_MIN: Duration = Duration::from_millis(4);
/// Longest pause: an election takes several of these, and no node should be asked more often.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Growing pauses with jitter, until a deadline.
#[derive(Debug)]
pub(crate) struct RetryBackoff {
    backoff: Backoff,
    deadline: Deadline,
    /// Whether a hint was followed without delay since the last pause.
    hinted: bool,
    /// The deadline that the first call of [`RetryBackoff::is_within`] has set.
    patience: Option<Deadline>,
}

impl RetryBackoff {
    /// Starts with the shortest pause.
    pub fn new(deadline: Deadline) -> Self {
        Self {
            backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
            deadline,
            hinted: false,
            patience: None,
        }
    }

    /// Whether less than `time` has passed since the first call of this method.
    pub fn is_within(&mut self, time: Duration) -> bool {
        !self.patience.get_or_insert_with(|| Deadline::after(time)).has_passed()
    }

    /// Waits before the next attempt. A leader hint earns one attempt without a pause.
    ///
    /// Returns false at once if the pause would end after the deadline, so that the caller learns
    /// the reason in time.
    pub async fn pause(&mut self, hint: bool, entropy: &dyn Entropy) -> bool {
        if hint && !self.hinted && !self.deadline.has_passed() {
            self.hinted = true;
            return true;
        }
        let jitter = entropy.u64() % 512;
        let pause = self.backoff.peek().mul_f64(0.75 + jitter as f64 / 1024.0);
        if pause >= self.deadline.remaining() {
            return false;
        }
        sleep(pause).await;
        self.backoff.advance();
        self.hinted = false;
        true
    }
}

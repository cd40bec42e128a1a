//! Retries with a time limit, and the measurement of durations.

use std::time::Duration;

use holdfast_runtime::{Deadline, sleep};

use crate::Result;

/// The pause before a request is repeated.
pub const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The time for which a command waits for an unavailable server, unless it runs indefinitely.
pub const RETRY_LIMIT: Duration = Duration::from_secs(30);

/// Repeats `attempt` after transient errors. No attempt starts later than `limit`.
pub async fn with_retries<T>(
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let deadline = Deadline::after(limit);
    loop {
        // Requests are large futures, which would multiply through all callers and fill the stack.
        match Box::pin(attempt()).await {
            Err(error) if error.is_transient() && !deadline.has_passed() => {
                sleep(RETRY_PAUSE).await;
            }
            result => return result,
        }
    }
}

/// Measures time on the clock of the runtime's timers.
#[derive(Clone, Copy)]
pub struct Stopwatch(Deadline);

impl Stopwatch {
    const RANGE: Duration = Duration::from_secs(365 * 86_400);

    pub fn start() -> Self {
        Self(Deadline::after(Self::RANGE))
    }

    pub fn elapsed(self) -> Duration {
        Self::RANGE.saturating_sub(self.0.remaining())
    }
}

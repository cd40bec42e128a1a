//! Waits for conditions, with time limits that do not depend on the speed of the machine.

use std::time::{Duration, Instant};

use anyhow::{Error, Result, anyhow};
use tokio::time::{Sleep, sleep};

use crate::scenario::is_test;

/// Deadline of a request that must succeed: the longest that a node accepts.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// Longest wait of a test for a condition. Tests rely on it being shorter than the default of
/// `cluster.dead_after_ms`.
pub const WAIT_MAX: Duration = Duration::from_secs(180);
/// Number of rounds after which [`in_some_round`] gives up. More would hide frequent failures.
const ROUNDS_MAX: usize = 8;
/// Pause between two attempts. In a test, it grows to a tenth of the wait so far.
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Like `ensure!`, but waits for the condition as [`until`] does.
#[macro_export]
macro_rules! ensure_eventually {
    ($($condition:tt)+) => {
        $crate::until(async || {
            anyhow::ensure!($($condition)+);
            Ok(())
        })
        .await?
    };
}

/// Calls `look` until it succeeds.
///
/// # Errors
/// Returns the last error of `look` once [`WAIT_MAX`] has passed.
pub fn until<T>(look: impl AsyncFnMut() -> Result<T>) -> impl Future<Output = Result<T>> {
    eventually(WAIT_MAX, look)
}

/// Like [`until`], with the `limit` of a campaign. A test waits for at least [`WAIT_MAX`].
///
/// # Errors
/// Returns the last error of `look` once the limit has passed.
pub async fn eventually<T>(limit: Duration, mut look: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match look().await {
            Ok(value) => return Ok(value),
            Err(error) => pause(begun, limit, error)?.await,
        }
    }
}

/// Repeats `round`, with its number, until it returns true.
///
/// This is for a claim about timers, such as that a renewal precedes an expiry. A stall of the
/// machine breaks it in one round, but a defect in all of them.
///
/// # Errors
/// The first error of a round, or that `claim` was false in eight rounds.
pub async fn in_some_round(
    claim: &str,
    mut round: impl AsyncFnMut(usize) -> Result<bool>,
) -> Result<()> {
    for number in 1..=ROUNDS_MAX {
        if round(number).await? {
            return Ok(());
        }
        eprintln!("false in round {number}: {claim}");
        // The pauses grow, so that the rounds outlast a burst of other work.
        sleep(PAUSE_MAX * number as u32).await;
    }
    Err(anyhow!("false in each of {ROUNDS_MAX} rounds: {claim}"))
}

/// Returns `limit` in a campaign, and at least [`WAIT_MAX`] in a test.
pub fn extended(limit: Duration) -> Duration {
    if is_test() { limit.max(WAIT_MAX) } else { limit }
}

/// Returns the pause before the next attempt, or `error` if the time is up.
fn pause(begun: Instant, limit: Duration, error: Error) -> Result<Sleep> {
    let waited = begun.elapsed();
    if waited >= extended(limit) {
        return Err(error.context(format!("still after {waited:.0?}")));
    }
    Ok(sleep(if is_test() { (waited / 10).clamp(PAUSE_MIN, PAUSE_MAX) } else { PAUSE_MIN }))
}

//! Exponential backoff: the delays between attempts, which double while the attempts fail.

use std::time::Duration;

use holdfast_env::Entropy;

use crate::{Deadline, sleep};

/// The delays before the next attempts. It is `Copy`, so a `const` can name a retry policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    next: Duration,
    min: Duration,
    max: Duration,
}

impl Backoff {
    /// Returns delays that start at `min` and double up to `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { next: min, min, max }
    }

    /// Makes the first delay zero; the second is then the shortest.
    #[must_use]
    pub const fn immediate_first(self) -> Self {
        Self { next: Duration::ZERO, ..self }
    }

    /// Returns the next delay without using it up.
    pub fn peek(&self) -> Duration {
        self.next
    }

    /// Returns the next delay, and doubles the one after it.
    pub fn advance(&mut self) -> Duration {
        let delay = self.next;
        self.next = delay.saturating_mul(2).max(self.min).min(self.max);
        delay
    }

    /// Starts again with the shortest delay, as after a success.
    pub fn reset(&mut self) {
        self.next = self.min;
    }

    /// Sleeps for the next delay. If this is cancelled, the delay does not grow.
    pub async fn sleep(&mut self) {
        self.sleep_for(self.next).await;
    }

    /// Like [`Backoff::sleep`], with [`jitter`].
    pub async fn sleep_with_jitter(&mut self, entropy: &dyn Entropy) {
        self.sleep_for(jitter(self.next, entropy)).await;
    }

    /// Like [`Backoff::sleep_with_jitter`], but returns `false` at once if the delay could last
    /// until `deadline`, so that the caller can report its last error in time.
    #[must_use]
    pub async fn sleep_within(&mut self, deadline: Deadline, entropy: &dyn Entropy) -> bool {
        let fits = self.next < deadline.remaining();
        if fits {
            self.sleep_with_jitter(entropy).await;
        }
        fits
    }

    async fn sleep_for(&mut self, delay: Duration) {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        self.advance();
    }
}

/// Returns a random time between half and all of `delay`, so that callers that failed together
/// retry at different times.
pub fn jitter(delay: Duration, entropy: &dyn Entropy) -> Duration {
    if delay.is_zero() {
        return delay;
    }
    let thousandths = u32::try_from(entropy.u64() % 1_000).unwrap_or(0);
    delay / 2 + (delay / 2) * thousandths / 1_000
}

#[cfg(test)]
mod tests {
    use holdfast_env::sim::SimEntropy;

    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(20));

    fn first_five(mut backoff: Backoff) -> [u128; 5] {
        std::array::from_fn(|_| backoff.advance().as_millis())
    }

    #[test]
    fn delays_double_up_to_the_maximum() {
        assert_eq!(first_five(BACKOFF), [4, 8, 16, 20, 20]);
        assert_eq!(first_five(BACKOFF.immediate_first()), [0, 4, 8, 16, 20]);
    }

    #[tokio::test(start_paused = true)]
    async fn delay_that_reaches_the_deadline_is_not_slept() {
        let (mut backoff, entropy) = (BACKOFF, SimEntropy::new(1));
        let deadline = Deadline::after(Duration::from_millis(8));
        assert!(backoff.sleep_within(deadline, &entropy).await);
        let remaining = deadline.remaining();
        assert!(!backoff.sleep_within(deadline, &entropy).await);
        assert_eq!(deadline.remaining(), remaining);
    }
}

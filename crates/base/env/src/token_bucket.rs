//! The token bucket behind every rate limit.
//!
//! The bucket does not count tokens. It stores the time at which it will be full again, and each
//! charge moves that time ahead by its [`cost`](TokenBucket::cost) (the generic cell rate
//! algorithm). So the rate may differ from one charge to the next, and work whose size is known
//! only afterwards can be charged afterwards, which leaves a debt.
//!
//! Example: at 1,000 bytes per second, a charge of 1,500 bytes at 10 s makes the bucket full again
//! at 11.5 s. With a burst of 1 s, the next caller waits until 10.5 s.
//!
//! The bucket reads no clock and never waits. Callers decide whether to wait, reject or skip.

use std::time::Duration;

/// A token bucket, full by default. All times are readings of one monotonic clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TokenBucket {
    full_at: Duration,
}

impl TokenBucket {
    /// Returns the time that `amount` takes at `per_second`; zero for a rate of 0, which means no
    /// limit. The arguments are wide so that callers can scale both by a fraction.
    pub fn cost(amount: u128, per_second: u128) -> Duration {
        let nanos = amount.saturating_mul(1_000_000_000).checked_div(per_second).unwrap_or(0);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Takes `cost` at `now`, on credit if necessary. Time in which the bucket was full is lost.
    pub fn charge(&mut self, now: Duration, cost: Duration) {
        self.full_at = self.full_at.max(now).saturating_add(cost);
    }

    /// Like [`TokenBucket::charge`], but forgives what would raise the debt above `debt_max`. A
    /// larger debt that exists already stays.
    pub fn charge_up_to(&mut self, now: Duration, cost: Duration, debt_max: Duration) {
        self.charge(now, cost.min(debt_max.saturating_sub(self.debt(now))));
    }

    /// Returns the time from `now` until the bucket is full.
    pub fn debt(&self, now: Duration) -> Duration {
        self.full_at.saturating_sub(now)
    }

    /// Returns the time from `now` until a bucket that holds `burst` is no longer overdrawn.
    pub fn wait(&self, now: Duration, burst: Duration) -> Duration {
        self.debt(now).saturating_sub(burst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn debt_beyond_the_burst_is_waited_for() {
        let mut bucket = TokenBucket::default();
        bucket.charge(10 * SECOND, TokenBucket::cost(1_500, 1_000));
        assert_eq!(bucket.debt(10 * SECOND), SECOND * 3 / 2);
        assert_eq!(bucket.wait(10 * SECOND, SECOND), SECOND / 2);
        assert_eq!(bucket.wait(11 * SECOND, SECOND), Duration::ZERO);
    }

    #[test]
    fn idle_time_earns_no_more_than_the_burst() {
        let (mut bucket, now) = (TokenBucket::default(), 3_600 * SECOND);
        bucket.charge(now, 3 * SECOND);
        assert_eq!(bucket.wait(now, SECOND), 2 * SECOND);
    }

    #[test]
    fn limited_charge_neither_exceeds_the_limit_nor_lowers_the_debt() {
        let (mut bucket, now) = (TokenBucket::default(), 10 * SECOND);
        bucket.charge_up_to(now, Duration::MAX, 3 * SECOND);
        assert_eq!(bucket.debt(now), 3 * SECOND);
        bucket.charge_up_to(now, SECOND, SECOND);
        assert_eq!(bucket.debt(now), 3 * SECOND);
    }

    #[test]
    fn cost_is_zero_without_a_rate_and_saturates() {
        assert_eq!(TokenBucket::cost(7, 0), Duration::ZERO);
        assert_eq!(TokenBucket::cost(u128::MAX, 1), Duration::from_nanos(u64::MAX));
    }
}

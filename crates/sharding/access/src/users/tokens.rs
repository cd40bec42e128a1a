//! The expiry of an etcd keyspace's tokens: a token is valid for a TTL after it was issued, and
//! after each use on this node.
//!
//! In etcd, a use on any member extends the life of a simple token. Here a node knows only the uses
//! that it has seen itself, at most two generations of [`USES_MAX`]. If it has seen none, the time
//! of issue counts. Clients authenticate again by themselves.

use std::collections::HashMap;
use std::time::Duration;

use holdfast_env::lock::Mutex;

use super::token::{Claims, Signature};

/// Maximum number of tokens in one generation of uses. When it is full, the older generation is
/// forgotten.
const USES_MAX: usize = 16_384;

/// The last use of each token.
#[derive(Debug)]
pub(super) struct TokenExpiry {
    time_to_live: Duration,
    /// Locked for a lookup and an insertion; every request of a keyspace with users does both.
    uses: Mutex<Uses>,
}

/// Two generations of uses: a token that was not used during the newer one is forgotten with the
/// older one.
#[derive(Debug, Default)]
struct Uses {
    began: Duration,
    newer: HashMap<Signature, Duration>,
    older: HashMap<Signature, Duration>,
}

impl TokenExpiry {
    pub fn new(time_to_live: Duration) -> Self {
        Self { time_to_live, uses: Mutex::default() }
    }

    /// Whether a token is valid at wall time `wall`; if so, records a use at monotonic time `now`.
    pub fn is_alive(
        &self,
        claims: &Claims,
        signature: Signature,
        wall: Duration,
        now: Duration,
    ) -> bool {
        // A token from a clock that was far ahead must not be valid until that time.
        let age = wall.abs_diff(Duration::from_millis(claims.issued_ms));
        let mut uses = self.uses.lock();
        let is_fresh = |last: Duration| now.saturating_sub(last) < self.time_to_live;
        let is_alive = age < self.time_to_live || uses.last(&signature).is_some_and(is_fresh);
        if is_alive {
            uses.record(signature, now, self.time_to_live);
        }
        is_alive
    }
}

impl Uses {
    fn last(&self, signature: &Signature) -> Option<Duration> {
        self.newer.get(signature).or_else(|| self.older.get(signature)).copied()
    }

    fn record(&mut self, signature: Signature, now: Duration, ttl: Duration) {
        if self.newer.len() >= USES_MAX || now.saturating_sub(self.began) >= ttl {
            self.older = std::mem::take(&mut self.newer);
            self.began = now;
        }
        self.newer.insert(signature, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIFE: Duration = Duration::from_secs(300);

    fn statement(issued_ms: u64) -> Claims {
        Claims { user: "u".into(), revision: 1, issued_ms, nonce: 0 }
    }

    fn signature(number: usize) -> Signature {
        let mut signature = [0; 32];
        signature[..8].copy_from_slice(&number.to_le_bytes());
        signature
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_token_lives_on_while_it_is_used_and_ends_when_it_is_not() {
        let tokens = TokenExpiry::new(LIFE);
        let claims = statement(0);
        for now in [0, 299, 598, 800] {
            assert!(tokens.is_alive(&claims, signature(1), at(now), at(now)), "{now}");
        }
        assert!(!tokens.is_alive(&claims, signature(1), at(1_100), at(1_100)));
        assert!(
            !tokens.is_alive(&claims, signature(2), at(300), at(300)),
            "it was never used here"
        );
    }

    #[test]
    fn a_wall_clock_that_jumps_ahead_ends_no_token_in_use() {
        let tokens = TokenExpiry::new(LIFE);
        assert!(tokens.is_alive(&statement(0), signature(1), at(1), at(1)));
        assert!(tokens.is_alive(&statement(0), signature(1), at(10_000), at(2)));
    }

    #[test]
    fn a_token_from_a_clock_that_was_far_ahead_is_refused() {
        let tokens = TokenExpiry::new(LIFE);
        assert!(tokens.is_alive(&statement(11_000), signature(1), at(10), at(1)));
        assert!(!tokens.is_alive(&statement(3_600_000), signature(2), at(10), at(1)));
    }

    #[test]
    fn no_more_uses_are_kept_than_may_be() {
        let tokens = TokenExpiry::new(LIFE);
        for number in 0..3 * USES_MAX {
            assert!(tokens.is_alive(&statement(0), signature(number), at(1), at(1)));
        }
        let uses = tokens.uses.lock();
        assert!(uses.newer.len() <= USES_MAX && uses.older.len() <= USES_MAX);
        drop(uses);
        assert!(!tokens.is_alive(&statement(0), signature(0), at(400), at(2)), "it is forgotten");
    }
}

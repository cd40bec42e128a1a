//! Token lifetimes: a token lives for a while after its issue and after every use on this node.
//!
//! Every use extends the life of etcd's simple tokens, on whichever member. Here a node knows only
//! the uses that it has seen itself, at most two generations of [`USES_MAX`]; if it has seen none,
//! the time of issue counts. Clients authenticate again by themselves.

use std::collections::HashMap;
use std::time::Duration;

use holdfast_env::lock::Mutex;

use super::token::{Seal, Statement};

/// Maximum number of tokens in one generation of uses. When it is full, the older generation is
/// forgotten.
const USES_MAX: usize = 16_384;

/// The last use of each token.
#[derive(Debug)]
pub(super) struct Tokens {
    time_to_live: Duration,
    /// Locked for a lookup and an insertion; every request of a keyspace with users does both.
    uses: Mutex<Uses>,
}

/// Two generations of uses: a token that was not used during the newer one is forgotten with the
/// older one.
#[derive(Debug, Default)]
struct Uses {
    began: Duration,
    newer: HashMap<Seal, Duration>,
    older: HashMap<Seal, Duration>,
}

impl Tokens {
    pub fn new(time_to_live: Duration) -> Self {
        Self { time_to_live, uses: Mutex::default() }
    }

    /// Whether a token is valid at wall time `wall`; if so, records a use at monotonic time `now`.
    pub fn is_alive(&self, said: &Statement, seal: Seal, wall: Duration, now: Duration) -> bool {
        // A token from a clock that was far ahead must not be valid until that time.
        let age = wall.abs_diff(Duration::from_millis(said.issued_ms));
        let mut uses = self.uses.lock();
        let is_fresh = |last: Duration| now.saturating_sub(last) < self.time_to_live;
        let is_alive = age < self.time_to_live || uses.last(&seal).is_some_and(is_fresh);
        if is_alive {
            uses.note(seal, now, self.time_to_live);
        }
        is_alive
    }
}

impl Uses {
    fn last(&self, seal: &Seal) -> Option<Duration> {
        self.newer.get(seal).or_else(|| self.older.get(seal)).copied()
    }

    fn note(&mut self, seal: Seal, now: Duration, lasts: Duration) {
        if self.newer.len() >= USES_MAX || now.saturating_sub(self.began) >= lasts {
            self.older = std::mem::take(&mut self.newer);
            self.began = now;
        }
        self.newer.insert(seal, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIFE: Duration = Duration::from_secs(300);

    fn statement(issued_ms: u64) -> Statement {
        Statement { user: "u".into(), revision: 1, issued_ms, nonce: 0 }
    }

    fn seal(number: usize) -> Seal {
        let mut seal = [0; 32];
        seal[..8].copy_from_slice(&number.to_le_bytes());
        seal
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_token_lives_on_while_it_is_used_and_ends_when_it_is_not() {
        let tokens = Tokens::new(LIFE);
        let said = statement(0);
        for now in [0, 299, 598, 800] {
            assert!(tokens.is_alive(&said, seal(1), at(now), at(now)), "{now}");
        }
        assert!(!tokens.is_alive(&said, seal(1), at(1_100), at(1_100)));
        assert!(!tokens.is_alive(&said, seal(2), at(300), at(300)), "it was never used here");
    }

    #[test]
    fn a_wall_clock_that_jumps_ahead_ends_no_token_in_use() {
        let tokens = Tokens::new(LIFE);
        assert!(tokens.is_alive(&statement(0), seal(1), at(1), at(1)));
        assert!(tokens.is_alive(&statement(0), seal(1), at(10_000), at(2)));
    }

    #[test]
    fn a_token_from_a_clock_that_was_far_ahead_is_refused() {
        let tokens = Tokens::new(LIFE);
        assert!(tokens.is_alive(&statement(11_000), seal(1), at(10), at(1)));
        assert!(!tokens.is_alive(&statement(3_600_000), seal(2), at(10), at(1)));
    }

    #[test]
    fn no_more_uses_are_kept_than_may_be() {
        let tokens = Tokens::new(LIFE);
        for number in 0..3 * USES_MAX {
            assert!(tokens.is_alive(&statement(0), seal(number), at(1), at(1)));
        }
        let uses = tokens.uses.lock();
        assert!(uses.newer.len() <= USES_MAX && uses.older.len() <= USES_MAX);
        drop(uses);
        assert!(!tokens.is_alive(&statement(0), seal(0), at(400), at(2)), "it is forgotten");
    }
}

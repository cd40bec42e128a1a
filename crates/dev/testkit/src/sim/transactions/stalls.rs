//! Injects delays (*stalls*) at named points between the steps of transactions.
//!
//! Most anomalies need other requests to fall between two steps, which are a few milliseconds
//! apart. So these stalls are far more frequent than other ones, and most of them are short.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_env::sim::Random;

/// The percentages of passes at which a point stalls. Each run draws one for each point.
const PERCENTS: [u8; 4] = [0, 0, 5, 30];
/// Substrings of the names of the points at which most anomalies arise, and their percentage in
/// every run.
const CRITICAL: [&str; 3] = ["all votes", "read", "cut"];
const CRITICAL_PERCENT: u8 = 30;
/// The limits of a stall in milliseconds. The last one exceeds an election and the wait for a vote.
const LIMITS_MS: [u64; 8] = [50, 50, 150, 150, 150, 500, 500, 2_500];
/// Substrings by which the names of the points of transactions are recognized.
const WORDS: [&str; 9] = [
    "transaction",
    "coordinator",
    "home",
    "a prepare",
    "a vote",
    "a finish",
    "claim",
    "drained",
    "a lease",
];

/// The stalls of one run.
pub(in crate::sim) struct Stalls {
    random: Random,
    percents: BTreeMap<&'static str, u8>,
}

impl Stalls {
    pub(in crate::sim) fn new(seed: u64) -> Self {
        Self { random: Random::new(seed ^ 0x57_a115), percents: BTreeMap::new() }
    }

    /// Returns the time for which a task stalls at `point`, if it does.
    pub(in crate::sim) fn draw(&mut self, point: &'static str) -> Option<Duration> {
        let Self { random, percents } = self;
        let drawn = || PERCENTS[random.below(PERCENTS.len() as u64) as usize];
        let percent = *percents.entry(point).or_insert_with(drawn);
        let is_critical = CRITICAL.iter().any(|word| point.contains(word));
        let percent = if is_critical { CRITICAL_PERCENT } else { percent };
        let limit_ms = LIMITS_MS[random.below(LIMITS_MS.len() as u64) as usize];
        random.chance(percent).then(|| Duration::from_millis(1 + random.below(limit_ms)))
    }
}

/// Whether a point lies between two steps of a transaction.
pub(in crate::sim) fn is_of_transactions(point: &str) -> bool {
    WORDS.iter().any(|word| point.contains(word))
}

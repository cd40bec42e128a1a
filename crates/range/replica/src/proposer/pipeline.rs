//! Decides when a leader may propose an entry while earlier ones are in flight.
//!
//! An entry has a fixed cost, so on a fast network commands wait for the previous entry and share
//! the next. On a long link that would add half a round trip to a write, on average. There, entries
//! follow each other at an interval instead.
//!
//! For example, a quorum is 24 ms away. An entry may then follow every 2 ms, so that about 12 are
//! in flight.

use std::time::Duration;

use crate::options::ENTRIES_IN_FLIGHT_MAX;

/// Maximum number of entries in flight on a long link.
pub(super) const SPACED_ENTRIES_MAX: usize = 16;
/// Number of entries that a round trip is divided among. The rest of the limit covers the syncs.
const ENTRIES_PER_ROUND_TRIP: u32 = 12;
/// Shortest interval between two entries in flight. A link is long from twice this round trip.
const INTERVAL_MIN: Duration = Duration::from_millis(2);

const _: () = assert!(ENTRIES_IN_FLIGHT_MAX <= SPACED_ENTRIES_MAX);

/// Returns the interval between entries if a quorum is `round_trip` away; `None` on a fast network.
pub(super) fn interval(round_trip: Duration) -> Option<Duration> {
    let interval = (round_trip / ENTRIES_PER_ROUND_TRIP).max(INTERVAL_MIN);
    (round_trip >= 2 * INTERVAL_MIN).then_some(interval)
}

/// Returns the round trip to a quorum, from those to all voters. The leader's own is zero.
pub(super) fn quorum_round_trip(mut round_trips: Vec<Duration>) -> Duration {
    round_trips.sort_unstable();
    round_trips.get(round_trips.len() / 2).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_spaced_only_if_no_quorum_is_near() {
        let interval_ms = |round_trips_ms: &[u64]| {
            let round_trips = round_trips_ms.iter().copied().map(Duration::from_millis).collect();
            interval(quorum_round_trip(round_trips)).map(|it| it.as_millis())
        };
        assert_eq!(interval_ms(&[0]), None);
        assert_eq!(interval_ms(&[80, 0, 3]), None);
        assert_eq!(interval_ms(&[80, 0, 4]), Some(2));
        assert_eq!(interval_ms(&[120, 0, 1, 200]), Some(10));
    }
}

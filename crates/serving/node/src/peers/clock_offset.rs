//! Estimates the wall clock of a peer from handshakes.
//!
//! The peer may have read its clock at any moment between the request and the response, so a
//! reading is uncertain by half of the round-trip time. A response that was delayed for seconds
//! says nothing about the clock, and must not make a correct clock look wrong.

use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::millis;

/// The offset of a peer's wall clock from this node's monotonic clock, measured by one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ClockReading {
    /// The offset, assuming that the peer read its clock halfway through the round trip.
    pub(super) ahead_ms: i64,
    /// The largest error in either direction: half of the round-trip time.
    uncertainty_ms: u64,
    pub(super) round_trip: Duration,
}

impl ClockReading {
    /// Creates the reading of a request that lasted from `before` to `after` by this node's
    /// monotonic clock and returned `wall_ms`.
    pub(super) fn new(before: Duration, after: Duration, wall_ms: u64) -> Self {
        let middle_ms = i64::try_from(((before + after) / 2).as_millis()).unwrap_or(i64::MAX);
        let round_trip = after.saturating_sub(before);
        Self {
            ahead_ms: i64::try_from(wall_ms).unwrap_or(i64::MAX).saturating_sub(middle_ms),
            uncertainty_ms: millis(round_trip / 2),
            round_trip,
        }
    }

    /// Whether it is too uncertain to compare clocks that may differ by `offset_max_ms`.
    fn is_too_uncertain(&self, offset_max_ms: u64) -> bool {
        self.uncertainty_ms > offset_max_ms / 2
    }
}

/// The latest estimate of one node's wall clock.
#[derive(Debug, Default)]
pub(super) struct PeerClockOffset(Mutex<OffsetEstimate>);

#[derive(Debug, Default)]
struct OffsetEstimate {
    /// Its offset from our monotonic clock. Measured this way, a jump of our own wall clock shows
    /// at once, not only at the next comparison.
    ahead_ms: Option<i64>,
    /// Whether it was found to be wrong, and not found to be right since.
    is_wrong: bool,
}

impl PeerClockOffset {
    /// Returns its offset from our monotonic clock; `None` if that is not known.
    pub(super) fn ahead_ms(&self) -> Option<i64> {
        self.0.lock().ahead_ms
    }

    /// Records a reading, while our own wall clock is `own_ms` ahead of our monotonic one and both
    /// may differ by `offset_max_ms`. Returns the difference if it has become certainly too large.
    pub(super) fn note(
        &self,
        reading: ClockReading,
        own_ms: i64,
        offset_max_ms: u64,
    ) -> Option<i64> {
        let mut estimate = self.0.lock();
        if reading.is_too_uncertain(offset_max_ms) {
            // It may still prove that the earlier estimate, itself uncertain, no longer holds.
            let limit_ms = reading.uncertainty_ms.saturating_add(offset_max_ms / 2);
            estimate.ahead_ms =
                estimate.ahead_ms.filter(|a| a.abs_diff(reading.ahead_ms) <= limit_ms);
            return None;
        }
        estimate.ahead_ms = Some(reading.ahead_ms);
        let offset_ms = reading.ahead_ms.saturating_sub(own_ms);
        let was_wrong = estimate.is_wrong;
        if offset_ms.unsigned_abs() <= offset_max_ms {
            estimate.is_wrong = false;
        } else if offset_ms.unsigned_abs() - reading.uncertainty_ms > offset_max_ms {
            estimate.is_wrong = true;
        }
        (estimate.is_wrong && !was_wrong).then_some(offset_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOST_MS: u64 = 500;
    /// The lead of our own wall clock over our monotonic one.
    const OWN_MS: i64 = 1_000_000;

    /// A reading at 10 s of a clock that is `offset_ms` ahead of ours; the call took `took_ms`, of
    /// which the question took `there_ms`.
    fn reading(offset_ms: i64, took_ms: u64, there_ms: u64) -> ClockReading {
        let before = Duration::from_secs(10);
        let told_at = i64::try_from(10_000 + there_ms).unwrap();
        let wall_ms = u64::try_from(told_at + OWN_MS + offset_ms).unwrap();
        ClockReading::new(before, before + Duration::from_millis(took_ms), wall_ms)
    }

    #[test]
    fn an_answer_that_was_held_back_neither_alarms_nor_replaces_what_was_known() {
        let wall = PeerClockOffset::default();
        let held = reading(0, 3_000, 1);
        assert_eq!(held.ahead_ms - OWN_MS, -1_499, "it looks as if the clock were wrong");
        assert_eq!(wall.note(held, OWN_MS, MOST_MS), None);
        assert_eq!(wall.ahead_ms(), None, "nothing is known of it");
        assert_eq!(wall.note(reading(20, 2, 1), OWN_MS, MOST_MS), None);
        assert_eq!(wall.note(held, OWN_MS, MOST_MS), None);
        assert_eq!(wall.ahead_ms(), Some(OWN_MS + 20));
    }

    #[test]
    fn a_vague_reading_that_what_was_known_cannot_explain_makes_it_unknown() {
        let wall = PeerClockOffset::default();
        assert_eq!(wall.note(reading(0, 2, 1), OWN_MS, MOST_MS), None);
        assert_eq!(wall.note(reading(60_000, 3_000, 1), OWN_MS, MOST_MS), None);
        assert_eq!(wall.ahead_ms(), None);
    }

    #[test]
    fn a_wrong_clock_alarms_once_and_again_after_it_was_right() {
        let wall = PeerClockOffset::default();
        let note = |offset_ms| wall.note(reading(offset_ms, 2, 1), OWN_MS, MOST_MS);
        assert_eq!(note(700), Some(700));
        assert_eq!(note(700), None);
        assert_eq!(note(-300), None);
        assert_eq!(note(-700), Some(-700));
        assert_eq!(wall.ahead_ms(), Some(OWN_MS - 700));
    }

    #[test]
    fn a_clock_alarms_only_when_it_is_wrong_at_either_end_of_the_doubt() {
        let wall = PeerClockOffset::default();
        // A difference of 400 ms that looks like 600, and a real one of 600.
        let late = reading(400, 400, 400);
        assert_eq!(late.ahead_ms - OWN_MS, 600);
        assert_eq!(wall.note(late, OWN_MS, MOST_MS), None);
        assert_eq!(wall.note(reading(600, 2, 1), OWN_MS, MOST_MS), Some(600));
    }
}

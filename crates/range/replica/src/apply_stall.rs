//! Measures for how long a replica has applied nothing although entries are waiting, as when its
//! disk hangs.

use std::time::Duration;

use holdfast_env::lock::Mutex;

/// The last progress of a replica.
#[derive(Debug, Default)]
pub(crate) struct ApplyStall(Mutex<LastProgress>);

#[derive(Debug, Default)]
struct LastProgress {
    applied: Option<u64>,
    /// The time at which the replica last applied something, or had nothing to apply.
    at: Duration,
}

impl ApplyStall {
    /// Returns for how long the replica has applied nothing although there is something to apply,
    /// as far as earlier calls have seen it.
    pub(crate) fn stalled_for(
        &self,
        applied: Option<u64>,
        committed: Option<u64>,
        now: Duration,
    ) -> Duration {
        let mut seen = self.0.lock();
        if applied >= committed || applied != seen.applied {
            *seen = LastProgress { applied, at: now };
        }
        now.saturating_sub(seen.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_replica_that_is_behind_and_does_not_get_on_stands_still() {
        let apply_stall = ApplyStall::default();
        let seconds = |applied, committed, at| {
            let now = Duration::from_secs(at);
            apply_stall.stalled_for(Some(applied), Some(committed), now).as_secs()
        };
        assert_eq!(seconds(5, 5, 10), 0, "there is nothing to apply");
        assert_eq!(seconds(5, 9, 12), 2);
        assert_eq!(seconds(6, 9, 13), 0, "it gets on");
        assert_eq!(seconds(6, 12, 20), 7);
        assert_eq!(seconds(12, 12, 21), 0);
    }
}

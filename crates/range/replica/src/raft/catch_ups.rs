//! Retains the log for followers that have just installed a snapshot.
//!
//! While the snapshot was sent, the log after it was kept, and may have grown far beyond what is
//! retained for followers that lag. It is kept until the follower has received it. If it were
//! purged earlier, the follower would need another snapshot, and so on forever.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::ReplicaId;

/// Time without progress after which a follower that receives a snapshot, or catches up after one,
/// no longer has the log retained.
pub(crate) const NO_PROGRESS_MAX: Duration = Duration::from_secs(60);

/// The followers that are catching up after a snapshot, each with its last sampled progress.
#[derive(Debug, Default)]
pub(crate) struct SnapshotCatchUps(Mutex<BTreeMap<ReplicaId, Option<Position>>>);

/// The last index that a follower has matched, and the time (monotonic) at which it got there.
#[derive(Clone, Copy, Debug)]
struct Position {
    matched: u64,
    since: Duration,
}

impl SnapshotCatchUps {
    /// Notes that `follower` has installed a snapshot.
    pub(crate) fn add(&self, follower: ReplicaId) {
        self.0.lock().insert(follower, None);
    }

    /// Whether the log is kept for `follower`.
    pub(crate) fn contains(&self, follower: ReplicaId) -> bool {
        self.0.lock().contains_key(&follower)
    }

    /// Updates the followers at time `now`. `behind` returns the index that a follower has matched,
    /// or `None` if it no longer needs the log retained. Such a follower is forgotten, and so is
    /// one that has made no progress for [`NO_PROGRESS_MAX`].
    pub(crate) fn update(&self, now: Duration, behind: impl Fn(ReplicaId) -> Option<u64>) {
        self.0.lock().retain(|follower, position| {
            let Some(matched) = behind(*follower) else { return false };
            let before = position.filter(|position| position.matched == matched);
            let since = before.map_or(now, |position| position.since);
            *position = Some(Position { matched, since });
            now.saturating_sub(since) < NO_PROGRESS_MAX
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOLLOWER: ReplicaId = ReplicaId(2);

    #[test]
    fn a_restored_follower_keeps_its_claim_while_it_gets_on() {
        let catch_ups = SnapshotCatchUps::default();
        catch_ups.add(FOLLOWER);
        for step in 0..10 {
            catch_ups.update(NO_PROGRESS_MAX / 2 * step, |_| Some(u64::from(step)));
            assert!(catch_ups.contains(FOLLOWER));
        }
        catch_ups.update(NO_PROGRESS_MAX * 5, |_| None);
        assert!(!catch_ups.contains(FOLLOWER), "it has caught up");
    }

    #[test]
    fn a_restored_follower_that_stands_still_loses_its_claim() {
        let catch_ups = SnapshotCatchUps::default();
        catch_ups.add(FOLLOWER);
        let start = Duration::from_secs(1_000);
        catch_ups.update(start, |_| Some(7));
        catch_ups.update(start + NO_PROGRESS_MAX / 2, |_| Some(7));
        assert!(catch_ups.contains(FOLLOWER));
        catch_ups.update(start + NO_PROGRESS_MAX, |_| Some(7));
        assert!(!catch_ups.contains(FOLLOWER));
    }
}

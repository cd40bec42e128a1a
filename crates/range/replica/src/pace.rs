//! Finds the followers that are slow but keep pace with their leader.
//!
//! While clients write, a follower with a slow disk or on a distant node always lacks the latest
//! entries. A move or a split that waited for it to catch up completely would wait forever. A
//! follower therefore also counts as caught up if its lag has stayed below [`LAG_MAX`] for
//! [`STEADY_MIN`]. No safety rule depends on this.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::ReplicaId;

use crate::replica::{Replica, ReplicaState};

/// Time within which a follower that keeps pace has each committed entry. It allows for a few syncs
/// of a second.
pub(crate) const LAG_MAX: Duration = Duration::from_secs(5);
/// Time for which it has to stay that close. One that is still catching up gets closer meanwhile.
const STEADY_MIN: Duration = Duration::from_secs(10);

/// A leader's recent commits, and how its followers have kept up with them.
#[derive(Debug, Default)]
pub(crate) struct PaceTracker(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The commit index at each sample of the last [`LAG_MAX`], oldest first.
    commits: VecDeque<(Duration, u64)>,
    /// The time since which each follower has had the oldest of these commits at every sample.
    close_since: BTreeMap<ReplicaId, Duration>,
}

impl PaceTracker {
    /// Notes the commit index at time `now`, and the index that each follower has `matched`.
    fn sample(
        &self,
        now: Duration,
        committed: u64,
        matched: impl Iterator<Item = (ReplicaId, u64)>,
    ) {
        let State { commits, close_since } = &mut *self.0.lock();
        commits.retain(|(at, _)| now.saturating_sub(*at) <= LAG_MAX);
        commits.push_back((now, committed));
        let due = commits.front().map_or(committed, |(_, index)| *index);
        let close = matched.filter(|(_, index)| *index >= due);
        *close_since = close.map(|(id, _)| (id, *close_since.get(&id).unwrap_or(&now))).collect();
    }

    fn is_kept_by(&self, follower: ReplicaId, now: Duration) -> bool {
        let since = self.0.lock().close_since.get(&follower).copied();
        since.is_some_and(|since| now.saturating_sub(since) >= STEADY_MIN)
    }
}

impl ReplicaState {
    /// Compares the followers with the recent commits. Call it at intervals well below [`LAG_MAX`].
    pub(crate) fn sample_pace(&self) {
        let metrics = self.raft.data_metrics();
        let metrics = openraft::async_runtime::WatchReceiver::borrow_watched(&metrics);
        let committed = metrics.local_committed.map_or(0, |id| id.index);
        let followers = metrics.replication.iter().flatten();
        let matched = followers.filter_map(|(id, matched)| Some((*id, (*matched)?.index)));
        self.network.pace.sample(self.clock.monotonic(), committed, matched);
    }
}

impl Replica {
    /// Whether this replica leads, and `follower` has been at most five seconds behind for the last
    /// ten. It then counts as caught up, however many entries it lacks.
    pub fn keeps_pace(&self, follower: ReplicaId) -> bool {
        self.inner.network.pace.is_kept_by(follower, self.inner.clock.monotonic())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOLLOWER: ReplicaId = ReplicaId(2);

    /// Returns the seconds at which a follower keeps pace with 1,000 commits per second, if at each
    /// second it has matched the commits of the second `reached`.
    fn kept_at(reached: impl Fn(u64) -> u64) -> Vec<u64> {
        let pace = PaceTracker::default();
        let is_kept = |second: &u64| {
            let now = Duration::from_secs(*second);
            pace.sample(now, second * 1_000, [(FOLLOWER, reached(*second) * 1_000)].into_iter());
            pace.is_kept_by(FOLLOWER, now)
        };
        (100..=120).step_by(2).filter(is_kept).collect()
    }

    #[test]
    fn a_follower_keeps_pace_only_while_its_lag_stays_short() {
        assert_eq!(kept_at(|second| second - 3), [114, 116, 118, 120]);
        assert_eq!(kept_at(|second| second - 6), [0; 0]);
        assert_eq!(kept_at(|second| second.min(110)), [110, 112, 114], "it has stopped");
    }
}

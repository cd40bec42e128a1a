//! The end of a replica's log, and how far it is committed, synced and applied.
//!
//! Heartbeats, the check that new entries fit into the log, and replication *sessions* (a leader's
//! streams of appends, one per follower) read these indexes without going through openraft.
//!
//! openraft reports every commit to every follower at once, in a separate request if there are no
//! entries to send. While entries are in flight that request is wasted, because their own requests,
//! or the one after the last of them, report the same commit. A session therefore polls openraft
//! only when there is an entry to send, or when the whole log is committed. If nothing at the
//! follower waits for the commit, the session also waits a moment for the next entry.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use futures_util::task::AtomicWaker;
use holdfast_env::lock::Mutex;
use holdfast_runtime::stages::{Stage, StageClock, Wait};

/// Last appended and last committed index of one replica's log.
#[derive(Default)]
pub(crate) struct LogTail {
    appended: AtomicU64,
    committed: AtomicU64,
    /// Index of the last entry that is durable here.
    synced: AtomicU64,
    /// Index of the last entry that was applied since the replica was opened.
    applied: AtomicU64,
    /// The time that the log spends in each *stage* (admission, sync, replication or apply), for
    /// the latency breakdown of requests.
    stages: Arc<StageClock>,
    /// Index of the last `Split` (the entry that divides a shard) that was appended; 0 if there was
    /// none. It may have been truncated.
    split: AtomicU64,
    /// Index of the last entry when the replica was opened.
    opened: u64,
    /// While `synced` lags behind the log: the durable end of the journal (the node's shared log),
    /// and when that value was first seen.
    lagging: Mutex<Option<(u64, Duration)>>,
    /// Sessions to wake, one for each other replica of the range. The lock is held
    /// while they are woken.
    sessions: Mutex<Vec<Arc<Listener>>>,
}

/// A session as the log sees it.
#[derive(Default)]
struct Listener {
    waker: AtomicWaker,
    /// Whether its follower has reported that it needs no commit index before the next entries.
    can_wait: AtomicBool,
    /// Index that its follower has matched; 0 before the first response.
    matched: AtomicU64,
}

impl LogTail {
    /// Creates the tail of a log that ends at `appended`.
    pub(crate) fn new(appended: u64) -> Arc<Self> {
        let (opened, synced) = (appended, appended.into());
        Arc::new(Self { appended: appended.into(), synced, opened, ..Self::default() })
    }

    /// Notes that the entry at `index` is a `Split`.
    pub(crate) fn split_at(&self, index: u64) {
        self.split.store(index, Ordering::Release);
    }

    /// Whether a `Split` was appended whose commit is not known here.
    pub(crate) fn has_uncommitted_split(&self) -> bool {
        self.split.load(Ordering::Acquire) > self.last_committed()
    }

    /// Returns an index after which the log has no `Split`.
    pub(crate) fn splits_end(&self) -> u64 {
        self.split.load(Ordering::Acquire).max(self.opened).min(self.end())
    }

    /// Notes that the log ends at `index` now; entries may have been added or truncated.
    pub(crate) fn ends_at(&self, index: u64) {
        self.appended.store(index, Ordering::Release);
        self.synced.fetch_min(index, Ordering::AcqRel);
        self.stages.update(|| self.stage());
        self.sessions.lock().iter().for_each(|session| session.waker.wake());
    }

    /// Notes that everything up to `index` is committed.
    pub(crate) fn committed(&self, index: u64) {
        let before = self.committed.fetch_max(index, Ordering::AcqRel);
        assert!(before <= index, "what is committed stays committed");
        self.stages.update(|| self.stage());
        if self.is_fully_committed() {
            // Sessions whose follower can wait are woken by their own timer.
            let sessions = self.sessions.lock();
            let urgent = sessions.iter().filter(|s| !s.can_wait.load(Ordering::Acquire));
            urgent.for_each(|session| session.waker.wake());
        }
    }

    /// Notes that everything up to `index` is durable here.
    pub(crate) fn synced(&self, index: u64) {
        self.synced.store(index, Ordering::Release);
        self.stages.update(|| self.stage());
    }

    /// Notes that everything up to `index` is applied.
    pub(crate) fn applied(&self, index: u64) {
        self.applied.store(index, Ordering::Release);
        self.stages.update(|| self.stage());
    }

    /// Begins to attribute the current request's waiting time to the stages of this log.
    pub(crate) fn wait(&self) -> Wait {
        self.stages.wait(self.stage())
    }

    /// Returns the stage of the oldest entry that is not applied, for which all later entries and
    /// the commands in the queue wait as well. Without such an entry, those commands wait to be
    /// proposed at all (`Admission`).
    fn stage(&self) -> Stage {
        let committed = self.last_committed();
        if self.applied.load(Ordering::Acquire) < committed {
            Stage::Apply
        } else if self.end() <= committed {
            Stage::Admission
        } else if self.synced.load(Ordering::Acquire) <= committed {
            Stage::Sync
        } else {
            Stage::Replication
        }
    }

    /// Returns for how long entries have been unsynced while the journal's durable end, which
    /// `durable` returns, has not moved. It counts from the first call that saw this state.
    pub(crate) fn unsynced_for(&self, durable: impl FnOnce() -> u64, now: Duration) -> Duration {
        let durable = (self.synced.load(Ordering::Acquire) < self.end()).then(durable);
        let mut lagging = self.lagging.lock();
        let since = lagging.filter(|(end, _)| Some(*end) == durable).map_or(now, |(_, at)| at);
        *lagging = durable.map(|end| (end, since));
        now.saturating_sub(since)
    }

    /// Returns the index of the last entry that is known here to be committed.
    pub(crate) fn last_committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    /// Returns the first index that the follower of a session may lack; `None` without sessions.
    pub(crate) fn first_lacking(&self) -> Option<u64> {
        let sessions = self.sessions.lock();
        sessions.iter().map(|session| session.matched.load(Ordering::Relaxed) + 1).min()
    }

    /// Whether no entry is in flight.
    pub(crate) fn is_fully_committed(&self) -> bool {
        self.committed.load(Ordering::Acquire) >= self.end()
    }

    /// Index of the last entry.
    pub(crate) fn end(&self) -> u64 {
        self.appended.load(Ordering::Acquire)
    }
}

/// The subscription of a session, which is woken when the log grows, and when everything in it is
/// committed, unless that can wait.
pub(crate) struct Subscription {
    tail: Arc<LogTail>,
    listener: Arc<Listener>,
}

impl Subscription {
    pub(crate) fn new(tail: Arc<LogTail>) -> Self {
        let listener = Arc::<Listener>::default();
        tail.sessions.lock().push(listener.clone());
        Self { tail, listener }
    }

    /// Notes that the follower needs no entry up to `index` any more.
    pub(crate) fn set_matched(&self, index: u64) {
        self.listener.matched.store(index, Ordering::Relaxed);
    }

    /// Sets whether the follower can wait for commits.
    pub(crate) fn set_can_wait(&self, can_wait: bool) {
        self.listener.can_wait.store(can_wait, Ordering::Release);
    }

    /// Whether the follower can wait for commits.
    pub(crate) fn can_wait(&self) -> bool {
        self.listener.can_wait.load(Ordering::Acquire)
    }

    /// Whether there are entries for a session that has sent everything up to `sent`. If not,
    /// `waker` is called when there are, and when everything is committed and that cannot wait.
    pub(crate) fn has_entries(&self, sent: u64, waker: &Waker) -> bool {
        self.listener.waker.register(waker);
        self.tail.end() > sent
    }

    /// Returns the last committed index if no entry is in flight.
    pub(crate) fn commit_of_whole_log(&self) -> Option<u64> {
        self.tail.is_fully_committed().then(|| self.tail.committed.load(Ordering::Acquire))
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.tail.sessions.lock().retain(|one| !Arc::ptr_eq(one, &self.listener));
    }
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::sleep;
    use holdfast_runtime::stages::{Timed, Timeline};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_for_the_log_is_divided_by_the_progress_of_its_oldest_entry() {
        let tail = LogTail::new(0);
        let steps: [fn(&LogTail, u64); 4] =
            [LogTail::ends_at, LogTail::synced, LogTail::committed, LogTail::applied];
        let request = Box::pin(async {
            let _wait = tail.wait();
            for (ms, step) in (1..).zip(steps) {
                sleep(Duration::from_millis(ms)).await;
                step(&tail, 1);
            }
        });
        let mut timed = Timed::new(Timeline::begin(None), request);
        (&mut timed).await;
        let stages = [Stage::Admission, Stage::Sync, Stage::Replication, Stage::Apply];
        assert_eq!(stages.map(|stage| timed.timeline().times.of(stage).as_millis()), [1, 2, 3, 4]);
    }
}

//! Probes: background read rounds that keep the staleness bound of follower reads small.
//!
//! A follower read is served from local state, and reports a *staleness bound*: the greatest
//! possible age of that state. A *read round*, in which a quorum confirms the leader's commit
//! index, proves such a bound. So a *range* (a shard with its own Raft group) runs rounds
//! periodically while follower reads arrive.
//!
//! A single scan reads every range of a keyspace. If each of a thousand ranges then probed at the
//! full rate, the probes would overload the node. Ranges with few reads therefore share a budget,
//! and their bounds grow with their number. A read that needs a better bound runs a round of its
//! own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_runtime::{Deadline, sleep};
use tokio::sync::Notify;

use crate::replica::{Replica, ReplicaState};

/// Shortest pause between two probes of a range.
const PROBE_EVERY: Duration = Duration::from_millis(250);
/// Time without follower reads after which probes stop.
const PROBE_IDLE: Duration = Duration::from_secs(10);
/// Number of probing ranges up to which all of them probe at the full rate.
const RANGES_AT_FULL_RATE: u32 = 64;
/// Time between any two probes of a node on which more than `RANGES_AT_FULL_RATE` ranges probe.
const CROWDED_GAP: Duration = Duration::from_millis(16);
/// A range with this many reads since its last probe probes again without waiting for the budget.
const FREQUENT_READS: u32 = 16;
/// Time for which reads are expected after a client of this node has sent a request to the leader.
const EXPECTED_FOR: Duration = Duration::from_secs(10);

/// The probes that the ranges of one node share: the number of ranges that probe.
#[derive(Debug, Default)]
pub struct ProbeBudget(AtomicU32);

impl ProbeBudget {
    /// Counts one more range that probes, until the result is dropped.
    pub fn join(&self) -> impl Drop + '_ {
        self.0.fetch_add(1, Ordering::Relaxed);
        Probing(self)
    }

    /// Returns the additional wait of a range with few reads before each of its probes.
    fn wait(&self) -> Duration {
        match self.0.load(Ordering::Relaxed) {
            ..=RANGES_AT_FULL_RATE => Duration::ZERO,
            ranges => (CROWDED_GAP * ranges).saturating_sub(PROBE_EVERY),
        }
    }
}

struct Probing<'a>(&'a ProbeBudget);

impl Drop for Probing<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Probes while follower reads arrive. Ends with the replica.
pub(crate) async fn probe(inner: Arc<ReplicaState>) {
    let reads = &inner.follower_reads;
    loop {
        reads.begun.notified().await;
        let _probing = inner.admission.probes().join();
        while reads.idle_for(inner.clock.monotonic()) < PROBE_IDLE {
            await_budget(&inner).await;
            reads.count.store(0, Ordering::Relaxed);
            if let Err(error) = inner.rounds.join().await {
                tracing::trace!(range = %inner.options.range, %error, "probe failed");
            }
            sleep(PROBE_EVERY).await;
        }
        reads.pause();
    }
}

/// Waits until the budget allows a probe, or reads have become frequent.
async fn await_budget(inner: &ReplicaState) {
    let reads = &inner.follower_reads;
    let allowed_at = Deadline::after(inner.admission.probes().wait());
    while !allowed_at.has_passed() && !reads.are_frequent() {
        sleep(allowed_at.remaining().min(PROBE_EVERY)).await;
    }
}

/// Whether follower reads arrive, so that bounds are worth proving, or may arrive soon.
#[derive(Debug, Default)]
pub(crate) struct FollowerReads {
    /// Notified when they begin to arrive.
    begun: Notify,
    active: AtomicBool,
    last_nanos: AtomicU64,
    /// Reads since the last probe.
    count: AtomicU32,
    expected_until_nanos: AtomicU64,
}

impl FollowerReads {
    /// Records a follower read.
    pub(crate) fn note(&self, now: Duration) {
        let now = u64::try_from(now.as_nanos()).unwrap_or(u64::MAX);
        self.last_nanos.store(now, Ordering::Relaxed);
        if !self.are_frequent() {
            self.count.fetch_add(1, Ordering::Relaxed);
        }
        if !self.active.load(Ordering::Acquire) && !self.active.swap(true, Ordering::AcqRel) {
            self.begun.notify_one();
        }
    }

    /// Whether so many reads have arrived since the last probe that another one adds little.
    fn are_frequent(&self) -> bool {
        self.count.load(Ordering::Relaxed) >= FREQUENT_READS
    }

    /// Expects reads for a while.
    fn expect(&self, now: Duration) {
        let until = u64::try_from((now + EXPECTED_FOR).as_nanos()).unwrap_or(u64::MAX);
        self.expected_until_nanos.store(until, Ordering::Release);
    }

    /// Whether reads arrive, or may arrive soon.
    pub(crate) fn are_expected(&self, now: Duration) -> bool {
        let until = Duration::from_nanos(self.expected_until_nanos.load(Ordering::Acquire));
        now < until || self.active.load(Ordering::Acquire)
    }

    /// Returns the time since the last follower read.
    fn idle_for(&self, now: Duration) -> Duration {
        now.saturating_sub(Duration::from_nanos(self.last_nanos.load(Ordering::Relaxed)))
    }

    /// Marks follower reads as over until the next one arrives.
    fn pause(&self) {
        self.active.store(false, Ordering::Release);
    }
}

impl Replica {
    /// Notes that a request of this node's client is about to be forwarded to the leader. The
    /// client may look for the result here, so this replica learns of commits at once for a while.
    /// Call it before the request is sent.
    pub fn expect_reads(&self) {
        self.inner.follower_reads.expect(self.inner.clock.monotonic());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_depends_only_on_the_ranges_that_probe_now() {
        let budget = ProbeBudget::default();
        let mut probing: Vec<_> = (0..256).map(|_| budget.join()).collect();
        assert_eq!(budget.wait() + PROBE_EVERY, Duration::from_millis(4_096));
        probing.truncate(65);
        assert!(!budget.wait().is_zero());
        probing.truncate(64);
        assert!(budget.wait().is_zero());
    }
}

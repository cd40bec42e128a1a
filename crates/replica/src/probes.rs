//! Probes: read rounds in the background, which prove staleness bounds while follower reads arrive.
//!
//! A single scan reads every range of a keyspace. If each of a thousand ranges then probed at the
//! full rate, the probes would use up the node. So ranges with few reads share a budget, and their
//! bounds grow with their number. A read that needs a better bound runs a round of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_runtime::{Deadline, sleep};
use tokio::sync::Notify;

use crate::replica::{Inner, Replica};

/// Shortest pause between two probes of a range.
const PROBE_EVERY: Duration = Duration::from_millis(250);
/// Time without follower reads after which probes stop.
const PROBE_IDLE: Duration = Duration::from_secs(10);
/// Number of ranges with few reads that a node probes at the full rate.
const RANGES_AT_FULL_RATE: u32 = 64;
/// Time between two probes of a node that has more such ranges.
const CROWDED_GAP: Duration = Duration::from_millis(16);
/// Number of reads since its last probe from which a range does not wait for the budget.
const FREQUENT_READS: u32 = 16;
/// Time for which reads are expected after a client of this node has asked the leader.
const EXPECTED_FOR: Duration = Duration::from_secs(10);

/// The probes that the ranges of one node share: the time up to which they are reserved.
#[derive(Debug, Default)]
pub struct ProbeBudget(Mutex<Duration>);

impl ProbeBudget {
    /// Reserves the next probe at the monotonic time `now`, and returns the wait for it.
    pub fn reserve(&self, now: Duration) -> Duration {
        let mut reserved = self.0.lock();
        let is_crowded = *reserved >= now + PROBE_EVERY;
        let gap = if is_crowded { CROWDED_GAP } else { PROBE_EVERY / RANGES_AT_FULL_RATE };
        *reserved = now.max(*reserved) + gap;
        reserved.saturating_sub(now + PROBE_EVERY)
    }
}

/// Probes while follower reads arrive. Ends with the replica.
pub(crate) async fn probe(inner: Arc<Inner>) {
    let reads = &inner.follower_reads;
    loop {
        reads.begun.notified().await;
        while reads.idle_for(inner.clock.monotonic()) < PROBE_IDLE {
            await_turn(&inner).await;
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
async fn await_turn(inner: &Inner) {
    let reads = &inner.follower_reads;
    if reads.are_frequent() {
        return;
    }
    let turn = Deadline::after(inner.admission.probes().reserve(inner.clock.monotonic()));
    while !turn.has_passed() && !reads.are_frequent() {
        sleep(turn.remaining().min(PROBE_EVERY)).await;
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
    /// Notes that a client of this node has the range's leader do something on another node. The
    /// client may look for the result here, so this replica learns of commits at once for a while.
    /// Call it before the leader is asked.
    pub fn expect_reads(&self) {
        self.inner.follower_reads.expect(self.inner.clock.monotonic());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_probes_beyond_the_budget_wait_and_each_of_them_gets_its_turn() {
        let budget = ProbeBudget::default();
        for round in 1..5 {
            for _ in 0..RANGES_AT_FULL_RATE {
                assert_eq!(budget.reserve(PROBE_EVERY * round), Duration::ZERO);
            }
        }
        let waits: Vec<_> = (0..1_024).map(|_| budget.reserve(Duration::from_secs(60))).collect();
        assert!(waits.is_sorted());
        assert_eq!(waits.last(), Some(&(CROWDED_GAP * (1_024 - RANGES_AT_FULL_RATE))));
    }
}

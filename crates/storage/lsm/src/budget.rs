//! Rate limits for the I/O of compactions, shared by all engines of a node.
//!
//! A burst of compaction fills the device's queue, and every read and every sync of the journal
//! (the write-ahead log) has to wait behind it. A token bucket spreads the burst: compactions wait
//! for their bytes. Flushes are charged at once, on credit if necessary, because memory and journal
//! space are freed only by them.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_env::lock::{Condvar, Mutex};
use holdfast_env::{Clock, TokenBucket};

/// The longest burst: the bucket holds the bytes that may be moved in this time.
const BURST: Duration = Duration::from_millis(100);
/// The longest single wait. The clock is read again afterwards, in case it was frozen.
const WAIT_MAX: Duration = Duration::from_millis(50);
/// Maximum number of waits for one charge, whatever the clock says.
const WAITS_MAX: u32 = 10_000;
/// Number of flushes during a rewrite (see [`SplitRewriteBudget`]) after which it stops waiting.
const FLUSHES_UNTIL_URGENT: u64 = 2;

/// A token bucket for the I/O of compactions and flushes.
pub(crate) struct IoBudget {
    bytes_per_second: u64,
    clock: Arc<dyn Clock>,
    bucket: Mutex<TokenBucket>,
    /// Never signalled; it only lets a thread wait with a timeout.
    timer: Condvar,
}

impl fmt::Debug for IoBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IoBudget").field("bytes_per_second", &self.bytes_per_second).finish()
    }
}

impl IoBudget {
    /// A bucket that fills with `bytes_per_second`, full at first.
    pub(crate) fn new(bytes_per_second: u64, clock: Arc<dyn Clock>) -> Self {
        let mut bucket = TokenBucket::default();
        bucket.charge(clock.monotonic(), Duration::ZERO);
        Self { bytes_per_second, clock, bucket: Mutex::new(bucket), timer: Condvar::new() }
    }

    /// Takes `bytes` at once, on credit if necessary. The charge is dated back to the previous one,
    /// so time in which the bucket was idle pays for it.
    pub(crate) fn charge(&self, bytes: u64) {
        self.bucket.lock().charge(Duration::ZERO, self.cost(bytes));
    }

    /// Waits until the bucket is not overdrawn and takes `bytes`. Returns without taking them if
    /// `is_canceled` reports that the work is no longer needed.
    pub(crate) fn wait_for(&self, bytes: u64, is_canceled: &dyn Fn() -> bool) {
        let mut bucket = self.bucket.lock();
        let mut now = Duration::ZERO;
        for _ in 0..WAITS_MAX {
            if is_canceled() {
                return;
            }
            now = self.clock.monotonic();
            let wait = bucket.wait(now, BURST);
            if wait.is_zero() {
                break;
            }
            self.timer.wait_for(&mut bucket, wait.min(WAIT_MAX));
        }
        bucket.charge(now, self.cost(bytes));
    }

    fn cost(&self, bytes: u64) -> Duration {
        TokenBucket::cost(bytes.into(), self.bytes_per_second.into())
    }
}

/// The rate limit of the compactions that follow the split of a shard. Both halves begin with the
/// same tables, and each drops the other's keys. No writer depends on these *split rewrites*, so
/// they can be slow. But a rewrite occupies a worker, so it stops waiting once flushes may have
/// made other compactions due.
#[derive(Debug, Default)]
pub(crate) struct SplitRewriteBudget {
    budget: Option<IoBudget>,
    /// Number of flushes of all engines, including those that have failed for lack of space.
    flushes: AtomicU64,
    /// Whether the limit was switched off, so that running jobs finish soon.
    is_lifted: AtomicBool,
}

/// The number of flushes before a throttled job began. The job is a rewrite, or the gradual
/// deletion of the files that one has replaced.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SplitRewriteStart(u64);

impl SplitRewriteBudget {
    pub(crate) fn new(budget: Option<IoBudget>) -> Self {
        Self { budget, ..Self::default() }
    }

    pub(crate) fn lift(&self) {
        self.is_lifted.store(true, Ordering::Relaxed);
    }

    pub(crate) fn note_flush(&self) {
        self.flushes.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn start(&self) -> SplitRewriteStart {
        SplitRewriteStart(self.flushes.load(Ordering::Relaxed))
    }

    /// Like [`IoBudget::wait_for`], for the job that began at `start`.
    pub(crate) fn wait_for(
        &self,
        start: SplitRewriteStart,
        bytes: u64,
        is_canceled: &dyn Fn() -> bool,
    ) {
        let is_urgent = || {
            self.flushes.load(Ordering::Relaxed) >= start.0 + FLUSHES_UNTIL_URGENT
                || self.is_lifted.load(Ordering::Relaxed)
        };
        if let Some(budget) = &self.budget {
            budget.wait_for(bytes, &|| is_urgent() || is_canceled());
        }
    }
}

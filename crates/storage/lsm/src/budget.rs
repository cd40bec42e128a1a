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

use holdfast_env::Clock;
use holdfast_env::lock::{Condvar, Mutex};

/// The longest burst: the bucket holds the bytes that may be moved in this time.
const BURST: Duration = Duration::from_millis(100);
/// The longest single wait. The clock is read again afterwards, in case it was frozen.
const WAIT_MAX: Duration = Duration::from_millis(50);
/// Maximum number of waits for one charge, whatever the clock says.
const WAITS_MAX: u32 = 10_000;
/// Number of flushes during a rewrite after which it stops waiting.
const FLUSHES_UNTIL_URGENT: u64 = 2;

/// A token bucket for the I/O of compactions and flushes.
pub(crate) struct IoBudget {
    bytes_per_second: u64,
    clock: Arc<dyn Clock>,
    bucket: Mutex<Bucket>,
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
        let bucket = Bucket::full(bytes_per_second, clock.monotonic());
        Self { bytes_per_second, clock, bucket: Mutex::new(bucket), timer: Condvar::new() }
    }

    /// Takes `bytes` at once, on credit if necessary.
    pub(crate) fn charge(&self, bytes: u64) {
        self.bucket.lock().take(bytes);
    }

    /// Waits until the bucket is not empty and takes `bytes`. Returns without taking them if
    /// `is_canceled` reports that the work is no longer needed.
    pub(crate) fn wait_for(&self, bytes: u64, is_canceled: &dyn Fn() -> bool) {
        let mut bucket = self.bucket.lock();
        for _ in 0..WAITS_MAX {
            if is_canceled() {
                return;
            }
            bucket.fill(self.bytes_per_second, self.clock.monotonic());
            let wait = bucket.wait(self.bytes_per_second);
            if wait.is_zero() {
                break;
            }
            self.timer.wait_for(&mut bucket, wait.min(WAIT_MAX));
        }
        bucket.take(bytes);
    }
}

/// The rate limit of the compactions that drop the other half's keys after a range split. No writer
/// depends on these *rewrites*, so they can be slow. But a rewrite occupies a worker, so it stops
/// waiting once flushes may have made other compactions due.
#[derive(Debug, Default)]
pub(crate) struct RewriteBudget {
    budget: Option<IoBudget>,
    /// Number of flushes of all engines, including those that have failed for lack of space.
    flushes: AtomicU64,
    is_lifted: AtomicBool,
}

/// The start of a compaction or a deletion, as the number of flushes before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RewriteStart(u64);

impl RewriteBudget {
    pub(crate) fn new(budget: Option<IoBudget>) -> Self {
        Self { budget, ..Self::default() }
    }

    pub(crate) fn lift(&self) {
        self.is_lifted.store(true, Ordering::Relaxed);
    }

    pub(crate) fn note_flush(&self) {
        self.flushes.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn start(&self) -> RewriteStart {
        RewriteStart(self.flushes.load(Ordering::Relaxed))
    }

    /// Like [`IoBudget::wait_for`], for the job that began at `start`.
    pub(crate) fn wait_for(&self, start: RewriteStart, bytes: u64, is_canceled: &dyn Fn() -> bool) {
        let is_urgent = || {
            self.flushes.load(Ordering::Relaxed) >= start.0 + FLUSHES_UNTIL_URGENT
                || self.is_lifted.load(Ordering::Relaxed)
        };
        if let Some(budget) = &self.budget {
            budget.wait_for(bytes, &|| is_urgent() || is_canceled());
        }
    }
}

/// The bytes that may be read or written now; negative if some were taken on credit.
#[derive(Debug)]
struct Bucket {
    bytes: i64,
    filled_at: Duration,
}

impl Bucket {
    fn full(bytes_per_second: u64, now: Duration) -> Self {
        Self { bytes: bytes_in(bytes_per_second, BURST), filled_at: now }
    }

    fn fill(&mut self, bytes_per_second: u64, now: Duration) {
        let gained = bytes_in(bytes_per_second, now.saturating_sub(self.filled_at));
        // If the time was too short for a single byte, it counts next time.
        if gained > 0 {
            let full = bytes_in(bytes_per_second, BURST);
            self.bytes = self.bytes.saturating_add(gained).min(full);
            self.filled_at = now;
        }
    }

    /// Returns the time until the bucket is not empty.
    fn wait(&self, bytes_per_second: u64) -> Duration {
        match u64::try_from(self.bytes) {
            Ok(1..) => Duration::ZERO,
            _ => {
                let missing = self.bytes.unsigned_abs() + 1;
                Duration::from_nanos(missing.saturating_mul(1_000_000_000) / bytes_per_second + 1)
            }
        }
    }

    fn take(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_sub_unsigned(bytes);
    }
}

fn bytes_in(bytes_per_second: u64, time: Duration) -> i64 {
    let bytes = u128::from(bytes_per_second) * time.as_nanos() / 1_000_000_000;
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn long_run_keeps_to_the_rate_and_a_burst_to_its_bound() {
        let mut bucket = Bucket::full(10 * MIB, Duration::ZERO);
        let (mut now, mut written) = (Duration::ZERO, 0);
        while now < Duration::from_secs(10) {
            bucket.fill(10 * MIB, now);
            let wait = bucket.wait(10 * MIB);
            if wait.is_zero() {
                bucket.take(MIB / 3);
                written += MIB / 3;
            }
            now += wait;
        }
        let expected = 100 * MIB;
        assert!(written >= expected && written <= expected + 2 * MIB, "{written}");
        bucket.fill(10 * MIB, now + Duration::from_secs(3_600));
        assert_eq!(bucket.bytes, bytes_in(10 * MIB, BURST), "rest is not saved up");
    }

    #[test]
    fn credit_of_a_flush_is_paid_back_before_a_compaction_goes_on() {
        let mut bucket = Bucket::full(10 * MIB, Duration::ZERO);
        bucket.take(21 * MIB);
        assert!(bucket.wait(10 * MIB) >= Duration::from_millis(1_999));
        bucket.fill(10 * MIB, Duration::from_millis(1_900));
        assert!(!bucket.wait(10 * MIB).is_zero());
        bucket.fill(10 * MIB, Duration::from_millis(2_001));
        assert!(bucket.wait(10 * MIB).is_zero());
    }

    #[test]
    fn small_steps_of_time_add_up() {
        let mut bucket = Bucket { bytes: 0, filled_at: Duration::ZERO };
        for step in 1..=1_000 {
            bucket.fill(1_000, Duration::from_micros(100 * step));
        }
        assert_eq!(bucket.bytes, 100);
    }
}

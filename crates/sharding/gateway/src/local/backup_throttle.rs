//! Throttles the pages that a node reads for backups, so that clients keep most of its disk.
//!
//! A *page* is the batch of records that one backup request returns. Its size is known only once it
//! has been read. So a page is charged to a token bucket afterwards, and the next one waits until
//! that debt is paid. Idle time earns no credit.
//!
//! While the node's writes are slow, only a percentage of the rate applies. Pages then shrink too,
//! because a *reactor* (a thread that runs replicas and connections) does nothing else while it
//! sends one.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_env::{Clock, TokenBucket};
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{Deadline, sleep};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::disk::BACKUP_THREADS;
use crate::types::ApiError;

/// The size below which pages do not shrink.
const SHRUNK_BYTES_MIN: u64 = 32 * 1024;
/// Minimum number of pages per second at the full rate, so that none waits for long.
const PAGES_PER_SECOND_MIN: u64 = 4;
/// Time that a caller should wait after it has run out of time in the queue.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// The rate limit that all pages read on a node share.
pub(super) struct BackupThrottle {
    bytes_per_second: u64,
    clock: Arc<dyn Clock>,
    permits: Semaphore,
    /// Shared by all reactors. It allows no burst.
    bucket: Mutex<TokenBucket>,
}

/// A permit to read one page.
pub(super) struct PagePermit<'a> {
    throttle: &'a BackupThrottle,
    began: Duration,
    _permit: SemaphorePermit<'a>,
}

impl BackupThrottle {
    pub(super) fn new(bytes_per_second: u64, clock: Arc<dyn Clock>) -> Self {
        let (permits, bucket) = (Semaphore::new(BACKUP_THREADS), Mutex::default());
        Self { bytes_per_second: bytes_per_second.max(1), clock, permits, bucket }
    }

    /// Returns the size at which a page of `requested` bytes ends, at `percent` of the rate.
    pub(super) fn page_bytes_max(&self, requested: usize, percent: u64) -> usize {
        let full = self.bytes_per_second.div_ceil(PAGES_PER_SECOND_MIN).min(requested as u64);
        let bytes = (full * percent / 100).max(SHRUNK_BYTES_MIN).min(full);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Waits until a page may be read.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`] if that is not before `deadline`.
    pub(super) async fn acquire(&self, deadline: Deadline) -> Result<PagePermit<'_>, ApiError> {
        let limited = |retry_after| ApiError::Overloaded {
            what: format!(
                "this node reads backups at up to {} bytes per second (backup.bytes_per_second)",
                self.bytes_per_second
            ),
            retry_after,
        };
        // Attributes the time from here on to a stage in the log of slow requests.
        let _wait = stages::wait(Stage::Admission);
        let permit = deadline.limit(self.permits.acquire()).await.ok().and_then(Result::ok);
        let permit = permit.ok_or_else(|| limited(RETRY_AFTER))?;
        let debt = self.bucket.lock().debt(self.clock.monotonic());
        if debt > deadline.remaining() {
            return Err(limited(debt));
        }
        if !debt.is_zero() {
            sleep(debt).await;
        }
        Ok(PagePermit { throttle: self, began: self.clock.monotonic(), _permit: permit })
    }
}

impl PagePermit<'_> {
    /// Releases the permit, and charges `bytes` at `percent` of the rate.
    pub(super) fn charge(self, bytes: usize, percent: u64) {
        let rate = u128::from(self.throttle.bytes_per_second) * u128::from(percent.max(1));
        self.throttle
            .bucket
            .lock()
            .charge(self.began, TokenBucket::cost(bytes as u128 * 100, rate));
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::sim::{SimClock, SimTime};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn page_waits_until_all_earlier_ones_are_paid_for() {
        let throttle = BackupThrottle::new(1_000, Arc::new(SimClock::new(SimTime::new())));
        let within = |ms| throttle.acquire(Deadline::after(Duration::from_millis(ms)));
        let (first, second) = (within(1).await.unwrap(), within(1).await.unwrap());
        assert!(within(1).await.is_err(), "only two pages are read at once");
        first.charge(500, 100);
        second.charge(50, 20);
        let wait = within(700).await.err().and_then(|error| error.retry_after());
        assert_eq!(wait, Some(Duration::from_millis(750)));
        assert!(within(800).await.is_ok());
        assert_eq!(throttle.page_bytes_max(1 << 20, 100), 250);
    }

    #[test]
    fn pages_shrink_with_the_rate() {
        let throttle = BackupThrottle::new(64 << 20, Arc::new(SimClock::new(SimTime::new())));
        let kib = [100, 50, 1].map(|percent| throttle.page_bytes_max(256 << 10, percent) >> 10);
        assert_eq!(kib, [256, 128, 32]);
    }
}

//! Distinguishes a slow disk from one that hangs, by timing the replica's writes to its log.
//!
//! openraft's *core*, its main task, awaits votes, truncations, and appends for which the journal
//! (the node's shared log) has no space. Meanwhile it processes no messages. After a second,
//! requests must therefore wait elsewhere or be refused, or they would fill memory.
//!
//! A disk *hangs* if it has finished no sync for 5 s plus twice the latency of its last write, or
//! for 30 s. After a write of 3 s, for example, a follower accepts heartbeats for 11 s without a
//! sync. It then rejects them, so that it supports no leader that cannot commit.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_env::Clock;

use crate::options::DISK_HANG_TIMEOUT;

/// Time after which a waiting core is sent nothing more until it continues.
const LONG_WAIT_MIN: Duration = Duration::from_secs(1);
/// Syncs that a vote may take: two writes in a row, each of which may first wait for a sync that is
/// in progress.
const SYNCS_ALLOWED: u32 = 4;
/// Longest time without a sync for a disk whose last write was slow as well.
const SLOW_DISK_HANG_TIMEOUT: Duration = Duration::from_secs(30);

/// The waits of one replica's core for the disk.
pub(crate) struct DiskWait {
    clock: Arc<dyn Clock>,
    /// The start of the current wait, monotonic nanoseconds; `u64::MAX` while the core does not
    /// wait.
    since_nanos: AtomicU64,
    /// The end of the last wait, likewise; `u64::MAX` before the first one.
    ended_nanos: AtomicU64,
    /// The time that the last vote or entries took to become durable here.
    write_nanos: AtomicU64,
}

impl DiskWait {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let (since_nanos, ended_nanos) = (u64::MAX.into(), u64::MAX.into());
        Arc::new(Self { clock, since_nanos, ended_nanos, write_nanos: 0.into() })
    }

    /// Starts to time a write to the journal. The result must be called when that is durable.
    pub(crate) fn time_write(self: &Arc<Self>) -> impl FnOnce() + use<> {
        let (this, began) = (self.clone(), self.now_nanos());
        move || this.write_nanos.store(this.now_nanos().saturating_sub(began), Ordering::Relaxed)
    }

    /// Returns the time in which a disk like this one syncs its pending entries and then a vote.
    pub(crate) fn sync_allowance(&self) -> Duration {
        (SYNCS_ALLOWED * self.last_write()).min(DISK_HANG_TIMEOUT)
    }

    /// Returns the time without any sync after which this disk hangs, rather than being slow.
    pub(crate) fn hang_timeout(&self) -> Duration {
        (DISK_HANG_TIMEOUT + 2 * self.last_write()).min(SLOW_DISK_HANG_TIMEOUT)
    }

    /// Returns the latency of the last write. It may extend timeouts, but never a leader's
    /// lease, whose safety must not depend on a measurement.
    fn last_write(&self) -> Duration {
        Duration::from_nanos(self.write_nanos.load(Ordering::Relaxed))
    }

    /// Notes that the core waits from now on, until the returned guard is dropped.
    pub(crate) fn begin(&self) -> impl Drop + '_ {
        self.since_nanos.store(self.now_nanos(), Ordering::Release);
        Wait(self)
    }

    /// Whether the core waits, or did so less than `time` ago.
    pub(crate) fn has_waited_within(&self, time: Duration) -> bool {
        self.elapsed(&self.since_nanos).is_some()
            || self.elapsed(&self.ended_nanos).is_some_and(|ago| ago < time)
    }

    /// Whether the core has waited for so long that callers must not wait with it.
    pub(crate) fn is_long(&self) -> bool {
        self.elapsed(&self.since_nanos).is_some_and(|waited| waited >= LONG_WAIT_MIN)
    }

    fn elapsed(&self, nanos: &AtomicU64) -> Option<Duration> {
        let at = nanos.load(Ordering::Acquire);
        (at != u64::MAX).then(|| Duration::from_nanos(self.now_nanos().saturating_sub(at)))
    }

    fn now_nanos(&self) -> u64 {
        u64::try_from(self.clock.monotonic().as_nanos()).unwrap_or(u64::MAX - 1)
    }
}

struct Wait<'a>(&'a DiskWait);

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.0.ended_nanos.store(self.0.now_nanos(), Ordering::Release);
        self.0.since_nanos.store(u64::MAX, Ordering::Release);
    }
}

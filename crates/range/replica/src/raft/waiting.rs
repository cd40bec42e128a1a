//! Whether a replica's core waits for its log, and for how long.
//!
//! openraft's core awaits votes, truncations, and appends that the journal has no room
//! for. Meanwhile it processes no messages. Requests must then wait elsewhere or be
//! refused, or they would fill memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_env::Clock;

/// Time after which a waiting core is sent nothing more until it goes on.
const LONG: Duration = Duration::from_secs(1);

/// The time at which the core of one replica began to wait.
pub(crate) struct Waiting {
    clock: Arc<dyn Clock>,
    /// Monotonic nanoseconds; `u64::MAX` while it does not wait.
    since_nanos: AtomicU64,
}

impl Waiting {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self { clock, since_nanos: AtomicU64::new(u64::MAX) })
    }

    /// Notes that the core waits from now on, until the returned guard is dropped.
    pub(crate) fn begin(&self) -> impl Drop + '_ {
        self.since_nanos.store(self.now_nanos(), Ordering::Release);
        Wait(self)
    }

    /// Whether the core waits. It publishes no new term or role meanwhile.
    pub(crate) fn is_now(&self) -> bool {
        self.since_nanos.load(Ordering::Acquire) != u64::MAX
    }

    /// Whether the core has waited for so long that callers must not wait with it.
    pub(crate) fn is_long(&self) -> bool {
        match self.since_nanos.load(Ordering::Acquire) {
            u64::MAX => false,
            since => Duration::from_nanos(self.now_nanos().saturating_sub(since)) >= LONG,
        }
    }

    fn now_nanos(&self) -> u64 {
        u64::try_from(self.clock.monotonic().as_nanos()).unwrap_or(u64::MAX - 1)
    }
}

struct Wait<'a>(&'a Waiting);

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.0.since_nanos.store(u64::MAX, Ordering::Release);
    }
}

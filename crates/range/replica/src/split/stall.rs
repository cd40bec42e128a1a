//! Records how long a splitting range (one shard) has been trying to *seed* its new half, the
//! *child*, with data, and why it has not succeeded. The replica applies nothing meanwhile, so its
//! node reports a long wait.

use std::time::Duration;

use holdfast_env::lock::Mutex;

use crate::error::Error;
use crate::replica::Replica;
use crate::status::COMMIT_STALL_MAX;

/// The start of the seed in progress, and why it has not finished. Locked, because apply writes it
/// and any thread reads it.
#[derive(Debug, Default)]
pub(crate) struct SeedWait(Mutex<Option<(Duration, String)>>);

/// A seed in progress. Dropping this ends the wait.
pub(super) struct Waiting<'a>(&'a SeedWait);

impl SeedWait {
    pub(super) fn begin(&self, now: Duration) -> Waiting<'_> {
        *self.0.lock() = Some((now, "still waiting for the disk".to_owned()));
        Waiting(self)
    }
}

impl Waiting<'_> {
    /// Records the error of the latest attempt.
    pub(super) fn note(&self, error: &Error) {
        if let Some((_, reason)) = self.0.0.lock().as_mut() {
            *reason = error.to_string();
        }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        *self.0.0.lock() = None;
    }
}

impl Replica {
    /// Returns the reason if this replica has tried for seconds to seed the child of its split. It
    /// applies nothing meanwhile.
    pub fn stalled_seed(&self) -> Option<String> {
        let (since, reason) = self.inner.progress.seed_wait.0.lock().clone()?;
        (self.inner.clock.monotonic().saturating_sub(since) > COMMIT_STALL_MAX).then_some(reason)
    }
}

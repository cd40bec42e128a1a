//! The *tenure* of a lock or lease: the time for which its holder can be sure to hold it.
//!
//! While the machine is suspended, the monotonic clock keeps running, but timers stop. Expiry and
//! renewals therefore follow the clock, so that a holder that wakes up after an hour learns
//! immediately what it has lost.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_model::limits::REQUEST_DEADLINE_MAX;
use holdfast_runtime::sleep;
use tokio::sync::watch;

use crate::client::Client;
use crate::error::Error;

/// A lock or lease is renewed after this fraction of its remaining time.
pub(crate) const RENEWALS_PER_TTL: u32 = 3;
/// Minimum timeout for releasing a lock or lease in the background.
const RELEASE_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// Longest interval between two readings of the clock.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns how long the client tries to release a dropped lock or lease in the background. It
/// blocks other clients until that succeeds or its `ttl` has passed.
pub(crate) fn release_timeout(ttl: Duration) -> Duration {
    ttl.clamp(RELEASE_TIMEOUT_MIN, REQUEST_DEADLINE_MAX)
}

/// Returns the reason for the loss of a tenure whose time has passed.
pub(crate) fn not_renewed() -> Error {
    Error::Unavailable("no renewal succeeded within the TTL".to_owned())
}

/// A period that is renewed in the background until this value is dropped.
#[derive(Debug)]
pub(crate) struct Tenure {
    clock: Arc<dyn Clock>,
    /// Monotonic time at which it ends; zero once it is known to be lost.
    ends: watch::Receiver<Duration>,
    /// Dropping this stops the task that sends the renewals.
    _alive: watch::Sender<()>,
}

impl Tenure {
    /// Runs `renewals`, which reports the end of the tenure after each renewal and returns when
    /// there is nothing left to renew.
    pub(crate) fn begin<F>(
        client: &Client,
        ends: Duration,
        renewals: impl FnOnce(Renewed) -> F,
    ) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let clock = client.inner.environment.clock.clone();
        let (sender, receiver) = watch::channel(ends);
        let (alive, mut dropped) = watch::channel(());
        let sender = Arc::new(sender);
        let renewals = renewals(Renewed { clock: clock.clone(), ends: sender.clone() });
        client.inner.spawn(async move {
            tokio::select! {
                _ = dropped.changed() => {}
                () = renewals => {
                    sender.send_replace(Duration::ZERO);
                }
            }
        });
        Self { clock, ends: receiver, _alive: alive }
    }

    /// Whether the tenure has ended or must be assumed to have ended.
    pub(crate) fn is_over(&self) -> bool {
        *self.ends.borrow() <= self.clock.monotonic()
    }

    /// Returns the time that certainly remains.
    pub(crate) fn left(&self) -> Duration {
        self.ends.borrow().saturating_sub(self.clock.monotonic())
    }

    /// Waits until the tenure has ended or must be assumed to have ended.
    pub(crate) async fn over(&self) {
        // An error means that the task has ended, and the renewals with it.
        let _ = self.ends.clone().wait_for(Duration::is_zero).await;
    }
}

/// Reports renewals to the holder, and provides the clock that they follow.
#[derive(Debug)]
pub(crate) struct Renewed {
    clock: Arc<dyn Clock>,
    ends: Arc<watch::Sender<Duration>>,
}

impl Renewed {
    /// Monotonic time at which the tenure ends.
    pub(crate) fn ends(&self) -> Duration {
        *self.ends.borrow()
    }

    /// Extends the tenure to `ends`; never shortens it.
    pub(crate) fn until(&self, ends: Duration) {
        self.ends.send_modify(|known| *known = ends.max(*known));
    }

    /// Sets the end of the tenure to `ends`, even if that is earlier than before.
    pub(crate) fn ends_at(&self, ends: Duration) {
        self.ends.send_replace(ends);
    }

    /// Returns the remaining time.
    pub(crate) fn left(&self) -> Duration {
        self.ends().saturating_sub(self.clock.monotonic())
    }

    /// Returns the pause after a renewal that failed with `error`, which is `usual` unless the next
    /// one would fail too. Returns `error` if the tenure is lost.
    pub(crate) fn pause_after(&self, error: Error, usual: Duration) -> Result<Duration, Error> {
        let left = self.left();
        match error {
            // The application may replace the token in time.
            Error::Unauthenticated(_) => Ok((left / RENEWALS_PER_TTL).max(usual).min(left)),
            // The request itself is at fault, so no retry can succeed.
            _ if error.is_callers() => Err(error),
            _ => Ok(usual.min(left)),
        }
    }

    /// Waits for `pause`, counting the time for which the machine sleeps.
    pub(crate) async fn wait(&self, pause: Duration) {
        let end = self.clock.monotonic() + pause;
        loop {
            let left = end.saturating_sub(self.clock.monotonic());
            if left.is_zero() {
                return;
            }
            sleep(left.min(CLOCK_POLL_INTERVAL)).await;
        }
    }
}

//! Tracks whether an address leads to the client's cluster, according to its last probe.
//!
//! A probe connects and asks the node for its cluster. It runs in the background, and carries no
//! request of the application, so that no outcome depends on an address that never responds.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_runtime::{Backoff, Deadline};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Longest time for which requests wait for a probe while another node could forward them.
const HEAD_START: Duration = Duration::from_millis(100);
/// The backoff between probes of an unreachable address, while requests would go there.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// The state of one address.
#[derive(Debug, Default)]
pub(crate) struct Reachability {
    /// Whether the cluster has responded at the address, and no request has failed there since.
    is_confirmed: AtomicBool,
    probes: Mutex<Probes>,
    /// Wakes the requests that wait for a probe.
    finished: Notify,
}

#[derive(Debug, Default)]
struct Probes {
    running: Option<Running>,
    /// Set if the last probe has failed.
    failed: Option<Failed>,
}

#[derive(Clone, Copy, Debug)]
struct Running {
    /// The time until which requests wait for this probe before they take another route.
    head_start: Deadline,
    /// A probe that has not finished by then was dropped, together with its runtime.
    limit: Deadline,
}

#[derive(Clone, Copy, Debug)]
struct Failed {
    next_probe: Deadline,
    backoff: Backoff,
}

/// Whether a probe waits for the backoff after a failed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// Wait for the backoff, because requests have another route.
    WhenDue,
    /// Probe at once, because requests have no other route.
    Now,
}

impl Probes {
    fn running(&self) -> Option<Running> {
        self.running.filter(|running| !running.limit.has_passed())
    }

    /// Returns the running probe if it is worth waiting for, because the last one has not failed.
    fn promising(&self) -> Option<Running> {
        self.running().filter(|_| self.failed.is_none())
    }
}

impl Reachability {
    /// Whether the address is known to work. Cost: one plain load.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Relaxed)
    }

    /// Whether the last probe has failed.
    pub(crate) fn has_failed(&self) -> bool {
        !self.is_confirmed() && self.probes.lock().failed.is_some()
    }

    /// Records that the cluster has responded at the address.
    pub(crate) fn confirm(&self) {
        self.probes.lock().failed = None;
        self.is_confirmed.store(true, Ordering::Relaxed);
        self.finished.notify_waiters();
    }

    /// Records that a request has failed at the address.
    pub(crate) fn doubt(&self) {
        self.is_confirmed.store(false, Ordering::Relaxed);
    }

    /// Returns whether the caller has to start a probe, which takes at most `limit`, and to pass
    /// its result to [`Reachability::finish`].
    pub(crate) fn begin(&self, urgency: Urgency, limit: Duration) -> bool {
        if self.is_confirmed() {
            return false;
        }
        let mut probes = self.probes.lock();
        let is_due = probes.failed.is_none_or(|failed| failed.next_probe.has_passed());
        let begins = probes.running().is_none() && (is_due || urgency == Urgency::Now);
        if begins {
            let head_start = Deadline::after(HEAD_START);
            probes.running = Some(Running { head_start, limit: Deadline::after(limit) });
        }
        begins
    }

    /// Records the result of a probe.
    pub(crate) fn finish(&self, is_reached: bool) {
        let mut probes = self.probes.lock();
        probes.running = None;
        probes.failed = (!is_reached).then(|| {
            let mut backoff = probes.failed.map_or(BACKOFF, |failed| failed.backoff);
            let next_probe = Deadline::after(backoff.advance());
            Failed { next_probe, backoff }
        });
        self.is_confirmed.store(is_reached, Ordering::Relaxed);
        drop(probes);
        self.finished.notify_waiters();
    }

    /// Waits for a promising probe, at most for the rest of its head start or a quarter of the time
    /// until `deadline`. Returns whether the address is confirmed.
    pub(crate) async fn wait_briefly(&self, deadline: Deadline) -> bool {
        let promising = self.probes.lock().promising();
        if let Some(running) = promising.filter(|running| !running.head_start.has_passed()) {
            let until = running.head_start.min(Deadline::after(deadline.remaining() / 4));
            // A probe that takes longer continues, and benefits later requests.
            let _ = until.limit(self.wait()).await;
        }
        self.is_confirmed()
    }

    /// Waits until a promising probe has finished. The caller bounds the time.
    pub(crate) async fn wait(&self) {
        let finished = self.finished.notified();
        let is_promising = self.probes.lock().promising().is_some();
        if is_promising && !self.is_confirmed() {
            finished.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    #[tokio::test]
    async fn requests_wait_only_for_a_probe_that_follows_no_failed_one() {
        let address = Reachability::default();
        assert!(address.begin(Urgency::WhenDue, LONG));
        assert!(!address.begin(Urgency::Now, LONG), "one probe at a time");
        assert!(address.wait().now_or_never().is_none());
        address.finish(false);
        assert!(address.has_failed() && address.begin(Urgency::Now, LONG));
        assert_eq!(address.wait_briefly(Deadline::after(LONG)).now_or_never(), Some(false));
        address.finish(true);
        assert!(address.is_confirmed() && !address.begin(Urgency::Now, LONG));
    }

    #[tokio::test]
    async fn a_probe_that_was_dropped_does_not_block_the_next() {
        let address = Reachability::default();
        assert!(address.begin(Urgency::WhenDue, Duration::ZERO));
        assert!(address.begin(Urgency::WhenDue, LONG));
    }
}

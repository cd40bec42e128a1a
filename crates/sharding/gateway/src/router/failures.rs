//! The ranges for which a forwarded request has failed recently.
//!
//! The node that the cluster map lists as leader may be connected, and yet be cut off from its
//! range, hang, or have lost its replica. One attempt there can use up a whole deadline. So after a
//! failure, later requests for the range also try its other hosts.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::RangeId;
use holdfast_runtime::Deadline;

/// Time for which a failure is remembered.
const FAILURE_TTL: Duration = Duration::from_secs(10);

/// The expiry of each range's last failure.
#[derive(Debug, Default)]
pub(super) struct RecentFailures(Mutex<BTreeMap<RangeId, Deadline>>);

/// A request in flight. One that its caller abandons counts as failed.
pub(super) struct Attempt<'a> {
    failures: &'a RecentFailures,
    range: RangeId,
    has_succeeded: bool,
}

impl RecentFailures {
    pub(super) fn attempt(&self, range: RangeId) -> Attempt<'_> {
        Attempt { failures: self, range, has_succeeded: false }
    }

    pub(super) fn contains(&self, range: RangeId) -> bool {
        self.0.lock().get(&range).is_some_and(|until| !until.has_passed())
    }
}

impl Attempt<'_> {
    pub(super) fn finish(mut self, has_succeeded: bool) {
        self.has_succeeded = has_succeeded;
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if self.has_succeeded {
            return;
        }
        let mut ranges = self.failures.0.lock();
        if ranges.insert(self.range, Deadline::after(FAILURE_TTL)).is_none() {
            // This bounds the table.
            let now = Deadline::after(Duration::ZERO);
            ranges.retain(|_, until| *until > now);
        }
    }
}

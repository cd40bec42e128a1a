//! The pause of leader balancing during a cut, which a leadership transfer would invalidate.

use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_runtime::Deadline;

/// Longest pause if the coordinator sends no further step. It is shorter than the backoff of a cut
/// that keeps failing, which must not stop balancing and drains.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The end of the pause. A lock, because the steps of a cut arrive on any reactor.
#[derive(Debug, Default)]
pub(crate) struct CutPause(Mutex<Option<Deadline>>);

impl CutPause {
    /// Begins or extends the pause.
    pub(crate) fn begin(&self) {
        *self.0.lock() = Some(Deadline::after(PAUSE_MAX));
    }

    /// Finishes the pause.
    pub(crate) fn finish(&self) {
        *self.0.lock() = None;
    }

    /// Whether this node takes part in a cut now.
    pub(crate) fn is_active(&self) -> bool {
        self.0.lock().is_some_and(|until| !until.has_passed())
    }
}

//! The registry of the *attempts* (runs of two-phase commit) that this node coordinates.
//!
//! To *decide* is to store the commit decision. A participating range (shard) that has voted may
//! ask for the outcome before there is a decision. It must not be told to abort while the attempt
//! can still commit. This registry, and not a timeout, determines whether it can.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_env::lock::Mutex;
use holdfast_runtime::Deadline;

use crate::types::ApiError;

/// Maximum number of attempts of a node, including those that are finishing or aborting.
const ATTEMPTS_MAX: usize = 16_384;
/// Time that a caller should wait when that limit is reached.
const FULL_RETRY: Duration = Duration::from_millis(100);

/// The attempts of a node, by ID. The lock is needed because every thread coordinates requests.
#[derive(Default)]
pub(crate) struct RunningAttempts(Mutex<BTreeMap<u64, Phase>>);

#[derive(Clone, Copy)]
enum Phase {
    /// The attempt may still decide. It has an expiry only if a test injects that bug.
    Running(Option<Deadline>),
    /// Its coordinator is sending the outcome to the ranges that have voted.
    Ending,
}

/// Keeps an attempt in the registry until this is dropped.
pub(super) struct Registration {
    attempts: Arc<RunningAttempts>,
    id: u64,
}

impl RunningAttempts {
    /// Registers an attempt as running.
    pub(super) fn begin(self: &Arc<Self>, id: u64) -> Result<Registration, ApiError> {
        // Seeded bug, enabled only by tests: the attempt expires although it can still decide.
        let expiry = defect!(ATTEMPT_ENDS_BY_CLOCK).then_some(Duration::from_secs(1));
        let mut attempts = self.0.lock();
        if attempts.len() >= ATTEMPTS_MAX {
            let what = format!("this node coordinates the maximum of {ATTEMPTS_MAX} transactions");
            return Err(ApiError::Overloaded { what, retry_after: FULL_RETRY });
        }
        attempts.insert(id, Phase::Running(expiry.map(Deadline::after)));
        Ok(Registration { attempts: self.clone(), id })
    }

    /// Whether an attempt may still decide.
    pub(super) fn is_running(&self, id: u64) -> bool {
        let phase = self.0.lock().get(&id).copied();
        matches!(phase, Some(Phase::Running(expiry)) if !expiry.is_some_and(Deadline::has_passed))
    }

    /// Whether the coordinator of an attempt is still working on it.
    pub(super) fn contains(&self, id: u64) -> bool {
        self.0.lock().contains_key(&id)
    }
}

impl Registration {
    /// Records that the attempt can no longer decide.
    pub(super) fn stop_running(&self) {
        self.attempts.0.lock().insert(self.id, Phase::Ending);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.attempts.0.lock().remove(&self.id);
    }
}

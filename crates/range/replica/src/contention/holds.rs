//! Pauses transactions across ranges (shards), so that a backup or a split finds none unfinished.
//!
//! Such a transaction uses two-phase commit, and an *attempt* is one run of that, with its own ID.
//! For example, it moves money from `alice` in range 1 to `bob` in range 2:
//! 1. `Prepare`: range 2 locks `bob`, and stores the pending write as a *part*.
//! 2. `Decide`: range 1 writes `alice`, and stores the *decision* that the attempt has committed.
//! 3. `Finish`: range 2 writes `bob`, and deletes its part.
//!
//! A *hold* is a period in which a leader does not propose one of these commands. There are two:
//! * A *cut*, the point in time that a backup reads, must not fall between steps 2 and 3, where
//!   only `alice` has changed. So it holds back new `Decide`s, and waits until the stored decisions
//!   are finished in all their ranges. This is called *draining*.
//! * A split must not divide a range that has a part. So it holds back new `Prepare`s, and waits
//!   until the existing parts are gone.
//!
//! `Contention` is the replica's in-memory list of these holds and of the commands in flight. Each
//! is an `Activity`, and stays listed until its `ActivityGuard` is dropped.

use std::time::Duration;

use holdfast_env::{defect, sometimes};
use holdfast_kv::Reader;
use holdfast_runtime::{Deadline, timeout};

use super::{Activity, ActivityGuard, Contention, State};
use crate::error::Result;
use crate::membership::refused;
use crate::replica::{Replica, ReplicaState};

/// Time for which a split first holds back `Prepare`s. It doubles each time that the split fails.
const SPLIT_HOLD_MIN: Duration = Duration::from_millis(100);
/// The limit of that time. A transaction needs three log commits in a row, which may be on slow
/// disks.
const SPLIT_HOLD_MAX: Duration = Duration::from_secs(15);
/// The limit while a part is older than [`SPLIT_HOLD_MAX`]. That part is stuck, so a long hold
/// would gain nothing.
const STUCK_SPLIT_HOLD_MAX: Duration = Duration::from_secs(1);

/// Holds back the `Decide`s of a range until it is dropped, or its time is up.
pub struct DecisionHold {
    _ticket: ActivityGuard,
}

impl Replica {
    /// Holds back `Decide`s, until the deadline `until` at the latest. All other commands pass.
    pub fn hold_decisions(&self, until: Deadline) -> DecisionHold {
        DecisionHold { _ticket: self.inner.begin(Activity::CutHold(until)) }
    }

    /// Waits until no `Decide` is in flight and all stored decisions are finished, or until
    /// `deadline`.
    pub async fn drain_decisions(&self, deadline: Deadline) {
        let contention = &self.inner.progress.contention;
        let is_drained = |state: &State| {
            !state.activities.values().any(|activity| matches!(activity, Activity::Decide))
                && self.reader().decisions().keys().all(|id| state.finished.contains(id))
        };
        let was_drained = is_drained(&contention.state.lock());
        if !was_drained && deadline.limit(contention.until(is_drained)).await.is_ok() {
            // `sometimes!` records for the simulation that a rare state was reached.
            sometimes!(CUT_DRAINED);
        }
    }

    /// Whether the decision of `attempt` is still stored, and was noted as finished.
    pub fn is_finished(&self, attempt: u64) -> bool {
        self.inner.progress.contention.state.lock().finished.contains(&attempt)
    }

    /// Notes that all parts of the decision of `attempt` have confirmed `Finish`.
    pub fn note_finished(&self, attempt: u64) {
        let contention = &self.inner.progress.contention;
        let mut state = contention.state.lock();
        if self.reader().decisions().contains_key(&attempt) {
            state.finished.insert(attempt);
            contention.changed.notify_waiters();
        }
    }
}

impl ReplicaState {
    /// Holds back `Prepare`s until the result is dropped, and waits until no part is stored or in
    /// flight.
    pub(crate) async fn exclude_parts(&self) -> Result<ActivityGuard> {
        let contention = &self.progress.contention;
        let ticket = self.begin(Activity::Split);
        let failed = std::mem::take(&mut contention.state.lock().failed_split_hold);
        let oldest_ms = self.reader.parts().iter().map(|part| part.clock_ms).min();
        let age_ms = oldest_ms.map_or(0, |ms| self.leadership.now_ms().saturating_sub(ms));
        let is_stuck = Duration::from_millis(age_ms) > SPLIT_HOLD_MAX;
        let hold_max = if is_stuck { STUCK_SPLIT_HOLD_MAX } else { SPLIT_HOLD_MAX };
        let hold = (failed * 2).clamp(SPLIT_HOLD_MIN, hold_max);
        let is_free = |state: &State| state.preparing().count() == 0 && !self.reader.has_parts();
        // `defect!` is true only if a test enables a seeded bug, in which a split does not wait for
        // prepared transactions.
        if !defect!(SPLIT_WHILE_PREPARED) && timeout(hold, contention.until(is_free)).await.is_err()
        {
            contention.state.lock().failed_split_hold = hold;
            return Err(refused("a transaction across ranges has not finished in the range yet"));
        }
        Ok(ticket)
    }

    /// Registers `activity` as in progress until the guard is dropped.
    fn begin(&self, activity: Activity) -> ActivityGuard {
        let contention = &self.progress.contention;
        contention.begin(&mut contention.state.lock(), &self.reader, activity)
    }
}

impl Contention {
    /// Notes that decisions were deleted.
    pub(crate) fn forget(&self, reader: &Reader) {
        let decisions = reader.decisions();
        self.state.lock().finished.retain(|id| decisions.contains_key(id));
        self.changed.notify_waiters();
    }
}

impl State {
    /// Returns the earliest end of the holds on `Decide`s; `None` if there is no hold.
    pub(super) fn cut_hold_end(&self) -> Option<Deadline> {
        let ends = self.activities.values().filter_map(|activity| match activity {
            Activity::CutHold(until) if !until.has_passed() => Some(*until),
            _ => None,
        });
        ends.min()
    }
}

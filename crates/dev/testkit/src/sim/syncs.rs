//! Models the time that a slow simulated disk needs for a sync.
//!
//! A disk operation itself returns at once; time passes only between the steps of a worker. The
//! journal's writer yields between its write and its sync, and waits there, so that nothing is
//! acknowledged early. Any other sync delays the next step of its worker. A job of a pool has no
//! next step, so its syncs take no time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::sim::{Call, Operation, SimTime};
use parking_lot::Mutex;
use tokio::task::{Id, try_id};

use super::disks::is_journal;

/// The syncs of one machine.
#[derive(Debug)]
pub(super) struct Syncs {
    time: Arc<SimTime>,
    // Shared between the machine's tasks and the nemesis, which never run at the same time.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    duration: Duration,
    /// The task that has written to the journal, and has neither synced nor waited since.
    unsynced: Option<Id>,
    /// The task that has waited for its next sync already.
    prepaid: Option<Id>,
    /// The time at which the syncs of each task end.
    busy_until: BTreeMap<Id, Duration>,
}

impl Syncs {
    pub(super) fn new(time: Arc<SimTime>) -> Self {
        Self { time, state: Mutex::default() }
    }

    /// Sets the duration of later syncs.
    pub(super) fn set_duration(&self, duration: Duration) {
        *self.state.lock() = State { duration, ..State::default() };
    }

    /// Whether syncs take time.
    pub(super) fn are_slow(&self) -> bool {
        !self.state.lock().duration.is_zero()
    }

    /// Notes a call of the current task on the disk.
    pub(super) fn note(&self, call: Call<'_>) {
        let state = &mut *self.state.lock();
        let Some(task) = try_id().filter(|_| !state.duration.is_zero()) else { return };
        match call.operation {
            Operation::Write if is_journal(call.path) => state.unsynced = Some(task),
            Operation::Sync | Operation::SyncDir => {
                state.unsynced.take_if(|writer| *writer == task);
                if state.prepaid.take_if(|writer| *writer == task).is_none() {
                    let now = self.time.elapsed();
                    state.busy_until.retain(|_, until| *until > now);
                    *state.busy_until.entry(task).or_insert(now) += state.duration;
                }
            }
            _ => {}
        }
    }

    /// Returns how long the current task must wait before its next step.
    pub(super) fn delay(&self) -> Duration {
        let state = &mut *self.state.lock();
        let Some(task) = try_id() else { return Duration::ZERO };
        let busy_until = state.busy_until.remove(&task).unwrap_or_default();
        let mut delay = busy_until.saturating_sub(self.time.elapsed());
        if state.unsynced.take_if(|writer| *writer == task).is_some() {
            state.prepaid = Some(task);
            delay += state.duration;
        }
        delay
    }
}

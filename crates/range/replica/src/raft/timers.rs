//! The switches of openraft's two timers: a leader's heartbeats, and elections.
//!
//! Several parts of a replica have reasons to stop them, so the switches have this one owner. A
//! replica is *parked*, with both timers stopped, while it is an idle leader, or a follower that
//! hears from its leader. The *boot delay* is the time after a restart in which it must not
//! campaign.
//!
//! Invariant: the election timer runs only after the boot delay, while the replica is not parked
//! and transfers no leadership.

use holdfast_env::lock::Mutex;

use crate::raft::RaftHandle;

/// The timers of one replica.
pub(crate) struct Timers {
    /// openraft's handle of the Raft group.
    raft: RaftHandle,
    /// A lock, since the replica's thread and the node's periodic check both change them: the last
    /// change must also be the last that openraft sees.
    reasons: Mutex<StopReasons>,
}

/// The reasons to stop a timer.
#[derive(Clone, Copy, Default)]
struct StopReasons {
    is_parked: bool,
    is_booted: bool,
    /// Number of leadership transfers in progress.
    transfers: usize,
}

impl StopReasons {
    fn allow_elections(self) -> bool {
        self.is_booted && !self.is_parked && self.transfers == 0
    }
}

impl Timers {
    /// Takes control of the timers of `raft`, which was built with heartbeats and without
    /// elections.
    pub(crate) fn new(raft: RaftHandle) -> Self {
        Self { raft, reasons: Mutex::default() }
    }

    /// Allows elections, because the boot delay is over.
    pub(crate) fn end_boot_delay(&self) {
        self.change(|reasons| reasons.is_booted = true);
    }

    /// Stops both timers.
    pub(crate) fn park(&self) {
        self.change(|reasons| reasons.is_parked = true);
    }

    /// Resumes the timers, unless `stays_parked`, which is evaluated under the lock.
    pub(crate) fn unpark_unless(&self, stays_parked: impl FnOnce() -> bool) {
        self.change(|reasons| reasons.is_parked = reasons.is_parked && stays_parked());
    }

    /// Whether both timers are stopped.
    pub(crate) fn is_parked(&self) -> bool {
        self.reasons.lock().is_parked
    }

    /// Keeps a leader from campaigning until the result is dropped. openraft has a leader campaign
    /// if its successor has not taken over within an election timeout.
    pub(crate) fn hold_for_transfer(&self) -> impl Drop + '_ {
        self.change(|reasons| reasons.transfers += 1);
        TransferHold(self)
    }

    /// Sets only the switches that change, since each one wakes openraft's core.
    fn change(&self, change: impl FnOnce(&mut StopReasons)) {
        let mut reasons = self.reasons.lock();
        let before = *reasons;
        change(&mut reasons);
        if reasons.is_parked != before.is_parked {
            self.raft.runtime_config().tick(!reasons.is_parked);
        }
        if reasons.allow_elections() != before.allow_elections() {
            self.raft.runtime_config().elect(reasons.allow_elections());
        }
    }
}

struct TransferHold<'a>(&'a Timers);

impl Drop for TransferHold<'_> {
    fn drop(&mut self) {
        self.0.change(|reasons| reasons.transfers -= 1);
    }
}

//! Whether a replica can be trusted, and the reason if it ended by itself.
//!
//! Owns: the durable verdict that a replica is damaged; the reason of an unexpected end.
//! Invariants:
//! * A replica whose log or state is found damaged takes no further part from that moment on: no
//!   vote, no acknowledgement, no read.
//! * The verdict outlives the process: the journal keeps it, and discards the log. The only voter
//!   of a range is exempt: no other replica has its writes, and the fault may be temporary.
//! * A bad sector is no such verdict: the read fails, and the cluster replaces the replica.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use holdfast_journal::{GroupId, Journal};
use tokio::sync::Notify;

use crate::deps::{FatalHook, SectorHook};
use crate::membership::votes;
use crate::raft::types::StoredMembership;

/// The reason why a replica ended without being asked to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The finding, for people.
    pub reason: String,
    /// Whether data of the replica is not what was written: it must then be replaced, if its
    /// range has another voter. Otherwise it may continue after a restart.
    pub is_damage: bool,
    /// Whether it has committed entries that its leader lacks. Its node must keep its files, and
    /// retire its log; until then, a restart finds the fork again.
    pub is_fork: bool,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_damage {
            true => write!(f, "corrupt and retired: {}", self.reason),
            false if self.is_fork => write!(f, "forked and retired: {}", self.reason),
            false => write!(f, "stopped: {}", self.reason),
        }
    }
}

/// The health of one replica, checked before everything it does for peers and clients.
pub(crate) struct Health {
    group: GroupId,
    journal: Arc<Journal>,
    fatal: FatalHook,
    bad_sector: SectorHook,
    failure: OnceLock<Failure>,
    is_over: AtomicBool,
    is_stopping: AtomicBool,
    is_only_voter: AtomicBool,
    /// Notified once, when the replica has to end.
    pub(crate) ended: Notify,
}

impl Health {
    pub(crate) fn new(
        group: GroupId,
        journal: Arc<Journal>,
        fatal: FatalHook,
        bad_sector: SectorHook,
    ) -> Arc<Self> {
        Arc::new(Self {
            group,
            journal,
            fatal,
            bad_sector,
            failure: OnceLock::new(),
            is_over: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            is_only_voter: AtomicBool::new(false),
            ended: Notify::new(),
        })
    }

    /// Whether the replica may take part. Cost: one atomic load.
    pub(crate) fn is_good(&self) -> bool {
        !self.is_over.load(Ordering::Acquire)
    }

    /// Returns the reason why it may not.
    pub(crate) fn failure(&self) -> Option<Failure> {
        self.failure.get().cloned()
    }

    /// Notes that the replica is being stopped on request: later errors are no failures.
    pub(crate) fn stopping(&self) {
        self.is_stopping.store(true, Ordering::Release);
    }

    /// Notes the committed membership of the range.
    pub(crate) fn note_membership(&self, committed: &StoredMembership) {
        let is_alone = votes(committed, self.group.replica) == Some(true)
            && committed.membership().voter_ids().count() == 1;
        self.is_only_voter.store(is_alone, Ordering::Release);
    }

    /// Whether it is being stopped.
    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Acquire)
    }

    /// Ends the process, because the disk can no longer be trusted.
    pub(crate) fn untrustworthy_disk(&self, reason: &str) {
        self.fatal.call(reason);
    }

    /// Ends the process or retires the replica if an error of the state machine requires it.
    pub(crate) fn judge(&self, error: &holdfast_kv::Error) {
        match error {
            holdfast_kv::Error::Engine(cause) if cause.is_bad_sector() => {
                (self.bad_sector)(&format!("state machine: {error}"));
            }
            _ => self.judge_as("state machine", error, error.is_fatal(), error.is_corruption()),
        }
    }

    /// Does the same for an error of the journal.
    pub(crate) fn judge_journal(&self, error: &holdfast_journal::Error) {
        self.judge_as("journal", error, error.is_fatal(), error.is_corruption());
    }

    /// Does the same for an error of the engine while a snapshot is sent.
    pub(crate) fn judge_sending(&self, error: &holdfast_lsm::Error) {
        if error.is_bad_sector() {
            (self.bad_sector)(&format!("sending a snapshot: {error}"));
        } else {
            self.judge_as("sending a snapshot", error, error.is_fatal(), error.is_corruption());
        }
    }

    fn judge_as(&self, place: &str, error: &dyn fmt::Display, is_fatal: bool, is_damage: bool) {
        if is_fatal {
            self.untrustworthy_disk(&format!("{place}: {error}"));
        } else if is_damage {
            self.retire(format!("{place}: {error}"));
        }
    }

    /// Retires the replica, because some of its data is not what was written.
    pub(crate) fn retire(&self, reason: String) {
        if !self.is_stopping() {
            if !self.is_only_voter.load(Ordering::Acquire) {
                self.journal.retire_group(self.group);
            }
            self.end(Failure { reason, is_damage: true, is_fork: false });
        }
    }

    /// Ends the replica, which cannot go on although none of its data is damaged.
    pub(crate) fn failed(&self, reason: String) {
        if !self.is_stopping() {
            self.end(Failure { reason, is_damage: false, is_fork: false });
        }
    }

    /// Ends the replica, because its history is not that of its range. The log stays for now: the
    /// engine may not have flushed the last copy of the lost writes.
    pub(crate) fn forked(&self, reason: String) {
        if !self.is_stopping() {
            self.end(Failure { reason, is_damage: false, is_fork: true });
        }
    }

    fn end(&self, failure: Failure) {
        if self.failure.set(failure.clone()).is_ok() {
            let GroupId { range, replica } = self.group;
            tracing::error!(
                %range,
                %replica,
                %failure,
                "replica has failed and was stopped; its range stays available if a majority of \
                 its voters is still running; see `holdfast cluster status`"
            );
            self.is_over.store(true, Ordering::Release);
            self.ended.notify_one();
        }
    }
}

//! Handles the storage errors of a replica, and records why it stopped if it failed.
//!
//! An error has one of three effects. A disk that can no longer be trusted exits the process.
//! Corrupt data *retires* the replica: it stops permanently, and has to be replaced. A bad sector
//! only fails the read, and the cluster replaces the replica.
//!
//! A *range* is the shard that the replica is a copy of. The *journal* is the node's write-ahead
//! log, which holds the Raft logs of all its replicas.
//!
//! Owns: the durable record that a replica is corrupt; the reason for an unexpected stop.
//! Invariants:
//! * From the moment that its log or state is found to be corrupt, a replica casts no vote,
//!   acknowledges nothing and serves no read.
//! * Retirement outlives the process: the journal records it, and discards the log. The only voter
//!   of a range is exempt, because no other replica has its writes and the fault may be temporary.
//! * A bad sector retires no replica.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use holdfast_journal::{GroupId, Journal};
use tokio::sync::Notify;

use crate::deps::{BadSectorHook, FatalHook};
use crate::membership::votes;
use crate::raft::types::StoredMembership;

/// The reason why a replica stopped by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// A description for operators.
    pub reason: String,
    /// Whether data of the replica is not what was written: it must then be replaced, if its
    /// range has another voter. Otherwise it may continue after a restart.
    pub is_damage: bool,
    /// Whether it has *forked*: it has committed entries that its leader lacks, as after the
    /// rollback of a disk. Its node must keep its files, and record the retirement in the journal;
    /// until then, a restart finds the fork again.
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
    /// The node's write-ahead log.
    journal: Arc<Journal>,
    /// Exits the process.
    fatal: FatalHook,
    /// Reports an unreadable sector to the node, so that the replica is replaced.
    bad_sector: BadSectorHook,
    failure: OnceLock<Failure>,
    /// Whether the replica has failed or was retired.
    is_over: AtomicBool,
    is_stopping: AtomicBool,
    is_only_voter: AtomicBool,
    /// Notified once, when the replica has to stop.
    pub(crate) ended: Notify,
}

impl Health {
    pub(crate) fn new(
        group: GroupId,
        journal: Arc<Journal>,
        fatal: FatalHook,
        bad_sector: BadSectorHook,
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
    pub(crate) fn is_healthy(&self) -> bool {
        !self.is_over.load(Ordering::Acquire)
    }

    /// Returns the reason why the replica has failed.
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

    /// Exits the process, because the disk can no longer be trusted.
    pub(crate) fn untrustworthy_disk(&self, reason: &str) {
        self.fatal.call(reason);
    }

    /// Exits the process or retires the replica if an error of the state machine requires it.
    pub(crate) fn handle_error(&self, error: &holdfast_kv::Error) {
        match error {
            holdfast_kv::Error::Engine(cause) if cause.is_bad_sector() => {
                (self.bad_sector)(&format!("state machine: {error}"));
            }
            _ => {
                self.handle_by_kind("state machine", error, error.is_fatal(), error.is_corruption())
            }
        }
    }

    /// Does the same for an error of the journal.
    pub(crate) fn handle_journal_error(&self, error: &holdfast_journal::Error) {
        self.handle_by_kind("journal", error, error.is_fatal(), error.is_corruption());
    }

    /// Does the same for an error of the engine while a snapshot is sent.
    pub(crate) fn handle_snapshot_error(&self, error: &holdfast_lsm::Error) {
        if error.is_bad_sector() {
            (self.bad_sector)(&format!("sending a snapshot: {error}"));
        } else {
            self.handle_by_kind(
                "sending a snapshot",
                error,
                error.is_fatal(),
                error.is_corruption(),
            );
        }
    }

    fn handle_by_kind(
        &self,
        component: &str,
        error: &dyn fmt::Display,
        is_fatal: bool,
        is_damage: bool,
    ) {
        if is_fatal {
            self.untrustworthy_disk(&format!("{component}: {error}"));
        } else if is_damage {
            self.retire(format!("{component}: {error}"));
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

    /// Stops the replica, which cannot continue although none of its data is damaged.
    pub(crate) fn failed(&self, reason: String) {
        if !self.is_stopping() {
            self.end(Failure { reason, is_damage: false, is_fork: false });
        }
    }

    /// Stops the replica, because its history is not that of its range. The log stays for now: the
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

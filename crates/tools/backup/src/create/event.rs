//! The events, progress and result that a backup job reports to its caller.
//!
//! A *schedule* is the cluster's record of a series of backups. One process, the *runner*, creates
//! them. A *chain* is a full backup with its increments, and a *span* is the data of one range
//! (shard). The *store* is the directory or bucket with the backups, and a *tenant* is an etcd
//! keyspace with its own CA.

use std::time::Duration;

use crate::Error;
use crate::format::{KeyId, Manifest, Summary};
use crate::prune::Plan;
use crate::verdict::{GapReport, ResultState};
use crate::verify::Report;

/// Receives the events and the progress of a job. Its methods must not block.
pub trait Observer: Send + Sync {
    fn event(&self, _event: Event) {}
    /// Reports how far the current backup is, after each page.
    fn progress(&self, _progress: Progress) {}
}

impl Observer for () {}

/// Something that an operator should know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The job has determined the name of the schedule that belongs to its store.
    Named(String),
    /// Another process runs the schedule, and this one has requested the backup from it.
    Asked {
        /// The description of that process.
        runner: String,
    },
    /// Another process runs the schedule, and this one waits.
    Standby {
        /// The description of that process.
        runner: String,
    },
    /// This process has begun to run the schedule.
    Running,
    /// A backup has begun.
    Started {
        /// Its ID.
        id: String,
        /// The reason why it is a full backup, or `None` for an increment.
        full_because: Option<String>,
    },
    /// A scheduled backup is complete.
    Created(Box<Created>),
    /// A new full backup was verified, and compared with the incremental backup of the same moment,
    /// if there is one.
    Verified(Report),
    /// Expired chains or leftover objects were deleted.
    Pruned(Plan),
    /// A step of a schedule failed, and will be retried.
    Failed {
        /// The step, such as "back up".
        action: &'static str,
        error: Error,
        /// The time until the next attempt.
        retry_after: Duration,
    },
    /// A condition that needs attention, with the remedy.
    Warning(String),
}

/// The progress of a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The number of spans to read. It grows if a keyspace must be read again.
    pub spans: u64,
    /// The number of those that are done.
    pub spans_done: u64,
    /// The number of key versions (puts and deletions) that were read.
    pub versions: u64,
    /// Their size before compression.
    pub bytes: u64,
}

/// A backup that is complete in its store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    /// The first part of its manifest.
    pub summary: Summary,
    /// The ID of its encryption key, if it is encrypted.
    pub key_id: Option<KeyId>,
    /// Whether the cluster has confirmed it as the last success of the schedule.
    pub is_recorded: bool,
    /// The time that it took.
    pub elapsed: Duration,
    /// The names of its tenants.
    pub tenants: Vec<String>,
    /// The tenants for whose server certificate the backup has no private key.
    pub tenants_without_key: Vec<String>,
    /// The list of the requested data that the backup lacks. It is empty if the backup is complete.
    pub verdict: GapReport,
}

impl Created {
    pub(super) fn of(manifest: &Manifest, is_recorded: bool, elapsed: Duration) -> Self {
        let tenants = manifest.tenants();
        Self {
            summary: manifest.summary.clone(),
            key_id: manifest.key_id,
            is_recorded,
            elapsed,
            tenants: tenants.imported,
            tenants_without_key: tenants.without_key,
            // The gaps that the manifest alone shows, in all keyspaces.
            verdict: ResultState::of_new(manifest).own_gaps(&|_| true),
        }
    }
}

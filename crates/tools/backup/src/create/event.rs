//! The events, the progress and the result of a job.

use std::time::Duration;

use crate::Error;
use crate::format::{KeyId, Manifest, Summary};
use crate::prune::Plan;
use crate::verdict::{State, Verdict};
use crate::verify::Report;

/// Receives the events and the progress of a job. Its methods must not block.
pub trait Observer: Send + Sync {
    /// Reports an event.
    fn event(&self, _event: Event) {}
    /// Reports how far the current backup is, after each page.
    fn progress(&self, _progress: Progress) {}
}

impl Observer for () {}

/// Something that an operator should know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The schedule of the store has this name.
    Named(String),
    /// Another process runs the schedule, and was asked for the backup.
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
    /// A new chain was read back, with the increment of the same cut if there is one.
    Verified(Report),
    /// Expired chains or leftover objects were deleted.
    Pruned(Plan),
    /// A step of a schedule failed, and will be retried.
    Failed {
        /// The step, such as "back up".
        action: &'static str,
        /// The reason.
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
    /// The number of versions that were read.
    pub versions: u64,
    /// Their size before compression.
    pub bytes: u64,
}

/// A backup that is complete in its store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    /// The first part of its manifest.
    pub summary: Summary,
    /// Its key, if it is encrypted.
    pub key_id: Option<KeyId>,
    /// Whether the cluster has confirmed it as the last success of the schedule.
    pub is_recorded: bool,
    /// The time that it took.
    pub elapsed: Duration,
    /// The names of its tenants.
    pub tenants: Vec<String>,
    /// Those for whose server certificate it has no key.
    pub tenants_without_key: Vec<String>,
    /// The data of its scope that it lacks.
    pub verdict: Verdict,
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
            verdict: State::of_new(manifest).own_gaps(&|_| true),
        }
    }
}

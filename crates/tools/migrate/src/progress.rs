//! The progress that a migration between etcd and Holdfast reports. The *copy* is the keyspace that
//! it fills, and the *switch* is the operator's command that stops etcd in a cut-over.
//!
//! The *cut-over* is the last phase of a migration, in which etcd's clients move to the copy. A
//! *snapshot* is etcd's database file, and an *export* writes a keyspace as such a file.

/// The current activity of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Downloading a snapshot from etcd.
    Download,
    /// Checking a snapshot against Holdfast's limits.
    Check,
    /// Importing a snapshot.
    Load {
        /// The number of versions that have been processed.
        done: u64,
        /// The number of versions in the snapshot.
        total: u64,
    },
    /// Comparing the copy with its source.
    Verify,
    /// Importing etcd's changes.
    Follow {
        /// The revision of the copy.
        revision: u64,
        /// The number of revisions that etcd is ahead.
        behind: u64,
    },
    /// Waiting while another command maintains the copy.
    Standby,
    /// Copying the last changes while etcd rejects writes.
    Freeze,
    /// Waiting for the switch, and for etcd to stop.
    Switch,
    /// Waiting for etcd's members to exit, after they have begun to refuse connections.
    Drain,
    /// Reading the keyspace for an export.
    Read,
    /// Writing the snapshot.
    Write,
}

/// The receiver of progress reports.
pub trait Observer {
    /// Reports the current activity. The same kind of step can be reported many times.
    fn step(&self, step: Step);
    /// Reports a problem that the command works around.
    fn warn(&self, text: &str);
}

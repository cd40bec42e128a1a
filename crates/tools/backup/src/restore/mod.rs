//! Restores keyspaces from a backup directory or bucket into a cluster: first a [`plan`], and then
//! its [`run`].
//!
//! Each keyspace is created under a temporary name and is *suspended*, so it rejects clients. Its
//! data is imported from the backup, and read back. Only when the hashes of all keyspaces match
//! those of the backup do they get their final names and accept clients.
//!
//! Terms:
//! * A *cut* is a consistent state that a backup has recorded, and that can be restored.
//! * A *salvage* is a backup of the replicas that remain after the loss of a quorum.
//! * A *range* is a shard. Its *span* is the interval of key hashes that it owns, and its *cursor*
//!   is the position of the last record that it has imported.
//!
//! Invariants:
//! * All progress is stored in the cluster, so any process can continue a restore, and several can
//!   work on it at once. A range accepts an import only at its current cursor.
//! * A restore never suspends a range, and drops only keyspaces that it has created.

mod access;
mod cluster_view;
mod cursor;
mod fill;
mod import;
mod plan;
mod range;
mod run;
mod select;
mod target;
#[cfg(test)]
mod tests;

use std::str::FromStr;

use bytes::Bytes;

use crate::TimeSpec;
use crate::format::backup_time_ms;

pub use cluster_view::is_partial;
pub use plan::{ExistingKeyspace, KeyspacePlan, Plan, Users, plan};
pub use range::{RangeSource, fill_range};
pub use run::{Failure, Outcome, Restored, run};

/// The options of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// The state to restore.
    pub point: Point,
    /// One keyspace, or `None` for all keyspaces and the users.
    pub selection: Option<Selection>,
    /// The number of ranges of each keyspace, except etcd keyspaces, which have one. `None` means
    /// as many as it had. If splits have left it with unequal spans, `None` gives it equal ranges,
    /// each with a span as wide as its widest one, and at most 256.
    pub ranges: Option<u32>,
    /// Whether keyspaces that have data are replaced. They are kept under another name.
    pub replace: bool,
    /// Whether keys get the time that they had left at the cut, counted from their import.
    /// Otherwise they expire when they would have expired.
    pub shift_ttls: bool,
    /// Whether a span is taken from a salvage if that is newer than the backup.
    pub salvage: bool,
    /// Whether the missing or outdated data that [`Plan::verdict`] lists is accepted.
    pub allow_partial: bool,
}

/// One keyspace of a backup, or a part of it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// Its name in the backup.
    pub keyspace: String,
    /// The prefix of the keys, which may be empty.
    pub prefix: Bytes,
    /// Its name after the restore.
    pub name: String,
}

/// A state in the history of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Point {
    /// The last cut.
    #[default]
    Latest,
    /// The last cut at or before a time.
    Time(TimeSpec),
    /// One recorded cut.
    Cut {
        /// The ID of the backup that records it.
        backup: String,
        /// Its time, which identifies it in that backup.
        wall_ms: u64,
    },
    /// A revision of the selected keyspace, which must have one range.
    Revision(u64),
}

impl FromStr for Point {
    type Err = String;

    /// Parses `latest`, the ID of a backup, or a time as [`TimeSpec`] does.
    fn from_str(text: &str) -> Result<Self, String> {
        match backup_time_ms(text.trim()) {
            Some(wall_ms) => Ok(Self::Cut { backup: text.trim().to_owned(), wall_ms }),
            None if text.trim().eq_ignore_ascii_case("latest") => Ok(Self::Latest),
            None => text.parse().map(Self::Time),
        }
    }
}

/// A step of the restore of one keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// It is created under its temporary name.
    Create,
    /// This many versions are merged and imported.
    Import(u64),
    /// This many keys are read back.
    Verify(u64),
    /// It is put into service.
    Replace,
}

/// Receives the progress of a restore.
pub trait Observer: Sync {
    /// Reports that a step begins.
    fn step(&self, _keyspace: &str, _step: Step) {}
    /// Reports that more of the versions or keys of the current step are done.
    fn advanced(&self, _count: u64) {}
}

impl Observer for () {}

//! Errors of the journal (the node's write-ahead log), grouped by who must act on them.
//!
//! A *group* is the Raft log of one replica, and a *segment* is a file of the journal.

use std::io;
use std::path::PathBuf;

use crate::group::GroupId;

/// The crate's result.
pub type Result<T> = std::result::Result<T, Error>;

/// The reason why a journal operation failed.
///
/// *Caller* errors changed nothing and state what to do differently. *Environment* errors come from
/// the disk: [`Error::is_fatal`] reports which of them must stop the process. *Corruption* errors
/// concern bytes that were once durable: the replica that they belong to is *retired*, which means
/// that it stops and must be replaced.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    // Caller.
    /// The group was never created here, or was destroyed.
    #[error("{0} has no log in this journal")]
    UnknownGroup(GroupId),
    /// The group exists already.
    #[error("{0} already has a log in this journal")]
    GroupExists(GroupId),
    /// The journal has as many groups as a mark (the batch that lists them) can hold in a segment
    /// of this size.
    #[error("the journal has reached its limit of {maximum} groups")]
    TooManyGroups {
        /// Groups a journal with these options may hold.
        maximum: usize,
    },
    /// An entry, vote or descriptor (the metadata that a group is created with) is too large.
    #[error("{what} of {bytes} bytes exceeds the limit of {maximum} bytes")]
    TooLarge {
        /// The kind of data: an entry, a vote or a descriptor.
        what: &'static str,
        /// Its size, bytes.
        bytes: usize,
        /// The limit, bytes.
        maximum: usize,
    },
    /// Appended entries do not continue the group's log.
    #[error("the next index of {group} must be {expected}, but is {found}")]
    NotContiguous {
        group: GroupId,
        /// The index that would have continued the log.
        expected: u64,
        /// The index that was given.
        found: u64,
    },
    /// The start of the requested range was purged.
    #[error("the entries of {group} before index {first} have been purged")]
    Purged {
        group: GroupId,
        /// The first index it still holds, or would hold next.
        first: u64,
    },
    /// Options contradict each other.
    #[error("journal option {option} {reason}")]
    Options {
        /// Name of the option.
        option: &'static str,
        /// The reason why it is invalid.
        reason: &'static str,
    },

    // Environment.
    /// No space for entries: nothing was queued. Purge or wait for the writer, then retry.
    #[error("the journal is full and cannot accept {bytes} more bytes of entries")]
    Full {
        /// Size of the rejected data, bytes.
        bytes: u64,
    },
    /// A file operation failed.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    /// An earlier write or sync failed; nothing is accepted any more.
    #[error("the journal is unusable after an earlier failure: {0}")]
    Poisoned(String),

    // Newer.
    /// A newer binary wrote the file. Nothing is damaged, and nothing may be written: start the
    /// newer binary again.
    #[error("{} has format {found}, but this binary reads formats up to {known}", path.display())]
    Newer {
        path: PathBuf,
        /// Version of its format.
        found: u32,
        /// The newest version that can be read.
        known: u32,
    },

    // Corruption.
    /// Records of the group were lost or damaged; it may only be destroyed.
    #[error("the log of {0} is corrupt; the replica must be replaced")]
    GroupRetired(GroupId),
    /// Durable bytes no longer match what was written.
    #[error("{} is corrupt at offset {offset}: expected {what}", path.display())]
    Corrupt {
        /// The segment.
        path: PathBuf,
        /// The offset in it.
        offset: u64,
        /// The content that was expected there.
        what: &'static str,
    },
}

impl Error {
    /// Whether the process must exit: after a failed write or sync the content of the disk is
    /// unknown, and a retry would only hide that.
    pub fn is_fatal(&self) -> bool {
        matches!(self, Self::Io { .. } | Self::Poisoned(_))
    }

    /// Whether durable data was found damaged.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::GroupRetired(_) | Self::Corrupt { .. })
    }

    /// Whether the disk or the journal is out of space, or the process has no file descriptor left.
    /// Such errors are temporary.
    pub fn is_space(&self) -> bool {
        match self {
            Self::Full { .. } => true,
            Self::Io { source, .. } => holdfast_env::is_out_of_space_or_descriptors(source),
            _ => false,
        }
    }
}

/// Adds the file and the operation to an I/O error.
pub(crate) trait IoContext<T> {
    fn at(self, operation: &'static str, path: &std::path::Path) -> Result<T>;
}

impl<T> IoContext<T> for io::Result<T> {
    fn at(self, operation: &'static str, path: &std::path::Path) -> Result<T> {
        self.map_err(|source| Error::Io { operation, path: path.to_path_buf(), source })
    }
}

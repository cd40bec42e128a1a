//! Errors of the engine, sorted by cause: caller, environment, newer format, corruption.

use std::io;
use std::path::{Path, PathBuf};

/// The description of corruption that is a bad sector.
const BAD_SECTOR: &str = "the disk cannot read a part of the file";

/// An error of the engine.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    // Caller: the request does not fit the state; nothing changed.
    /// Versions at the requested revision may be gone; nothing older than `floor` can be read. A
    /// read of the current state should start again with a fresh read point.
    #[error("the revision has been compacted; the oldest available revision is {floor}")]
    Compacted {
        /// The oldest revision that can be read.
        floor: u64,
    },
    /// The journal (the write-ahead log) is not yet durable far enough for the change. Wait and
    /// retry.
    #[error(
        "the journal is durable up to position {durable}, but the change needs {journal_position}"
    )]
    NotDurable {
        /// The position the journal must reach.
        journal_position: u64,
        /// The position it has reached.
        durable: u64,
    },
    /// The memtables hold records that the request needs in tables. Flush them and retry.
    #[error("the engine has records that are not flushed yet")]
    Unflushed,
    /// The read was canceled, because its caller no longer waits for it.
    #[error("the read was canceled")]
    Canceled,
    /// The engine was destroyed, or a snapshot has replaced the files that the job worked on.
    #[error("the engine was destroyed or replaced")]
    Invalidated,
    /// An option is out of its bounds.
    #[error("engine option {option} must be {reason}")]
    Option {
        /// Name of the option.
        option: &'static str,
        /// The bounds it must keep to.
        reason: &'static str,
    },
    /// A file of a snapshot is unknown, or a chunk does not fit it.
    #[error("snapshot has no such chunk: {what}")]
    Chunk {
        /// The request that was rejected.
        what: String,
    },

    // Environment: the operating system reported an error.
    /// The disk is full, or the process has no file descriptor left. The file being written is
    /// deleted; data in memory stays there.
    #[error("not enough disk space, inodes or file descriptors for {path}: {source}")]
    NoSpace {
        /// The file that could not grow.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A file operation failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file it failed on.
        path: PathBuf,
        /// Whether the process must stop: durability is unknown from here on.
        fatal: bool,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Files found when opening could not be made durable, so nothing may rely on them. Restart the
    /// process and open again.
    #[error("existing data in {path} cannot be made durable: {source}")]
    Unsynced {
        /// The file, or the directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// An earlier fatal error left the manifest in an unknown state; nothing more is written.
    #[error("manifest is in an unknown state after an earlier failure")]
    Poisoned,

    // Newer: the files are intact, but this binary cannot read them.
    /// A newer binary wrote the file. Nothing is damaged, and nothing may be written: start the
    /// newer binary again.
    #[error("{path} has format {found}, but this binary reads formats up to {known}")]
    Newer {
        path: PathBuf,
        /// Version of its format.
        found: u32,
        /// The newest version that can be read.
        known: u32,
    },

    // Corruption: the disk does not hold what was written.
    /// A checksum, length or structure is wrong; the replica must be replaced.
    #[error("corrupt {path} at byte {offset}: {what}")]
    Corrupt {
        /// The damaged file.
        path: PathBuf,
        /// The offset of the damage, bytes.
        offset: u64,
        /// The kind of damage.
        what: &'static str,
    },
}

impl Error {
    /// Whether the process must stop: a sync of durable state failed, or the device
    /// did (fsyncgate).
    pub fn is_fatal(&self) -> bool {
        matches!(self, Self::Io { fatal: true, .. } | Self::Unsynced { .. } | Self::Poisoned)
    }

    /// Whether the disk content is damaged: this replica is retired and replaced.
    pub fn is_corruption(&self) -> bool {
        matches!(self, Self::Corrupt { .. })
    }

    /// Whether the damage is a part of a file that the disk cannot read. Unlike other damage, it
    /// may be a temporary fault of the disk.
    pub fn is_bad_sector(&self) -> bool {
        matches!(self, Self::Corrupt { what, .. } if *what == BAD_SECTOR)
    }

    /// Whether the disk is out of space; the operation may be retried once it is not.
    pub fn is_no_space(&self) -> bool {
        matches!(self, Self::NoSpace { .. })
    }

    pub(crate) fn corrupt(path: &Path, offset: u64, what: &'static str) -> Self {
        Self::Corrupt { path: path.to_path_buf(), offset, what }
    }

    /// Returns the error of a file operation that cannot harm the durable state, such as a read or
    /// the write of a new file: fatal only if the device failed.
    pub(crate) fn io(action: &'static str, path: &Path, source: io::Error) -> Self {
        Self::classify(action, path, source, false)
    }

    /// Returns the error of a write or sync that the durable state depends on: always fatal.
    pub(crate) fn fatal_io(action: &'static str, path: &Path, source: io::Error) -> Self {
        Self::classify(action, path, source, true)
    }

    fn classify(action: &'static str, path: &Path, source: io::Error, fatal: bool) -> Self {
        if crate::sector::is_bad(&source) {
            return Self::corrupt(path, 0, BAD_SECTOR);
        }
        let path = path.to_path_buf();
        if !fatal && holdfast_env::is_out_of_space_or_descriptors(&source) {
            return Self::NoSpace { path, source };
        }
        let fatal = fatal || is_device_failure(&source);
        Self::Io { action, path, fatal, source }
    }
}

/// Whether `error` is EIO, which has no `ErrorKind` of its own.
pub(crate) fn is_device_failure(error: &io::Error) -> bool {
    const EIO: i32 = 5;
    error.raw_os_error() == Some(EIO)
}

/// The engine's results.
pub type Result<T> = std::result::Result<T, Error>;

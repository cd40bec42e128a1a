//! The errors of a migration between etcd and Holdfast. The *copy* is the keyspace that it fills.

use std::io;

use holdfast_client::Error as ClusterError;

/// The result of a step of a migration.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why a step has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The input, or the state of etcd or of the keyspace, is not acceptable.
    #[error("{0}")]
    Invalid(String),
    /// A snapshot cannot be read.
    #[error(transparent)]
    Snapshot(#[from] holdfast_etcdfile::Error),
    /// A snapshot cannot be written.
    #[error(transparent)]
    Export(#[from] holdfast_etcdfile::WriteError),
    /// A local file cannot be written or read.
    #[error("cannot use a local file: {0}")]
    Io(io::Error),
    /// No member of etcd has served a request. A retry can succeed.
    #[error("etcd is unavailable: {0}")]
    Unavailable(String),
    /// A request to Holdfast has failed.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// etcd has compacted the revision that was to be read.
    #[error("etcd has compacted the revision that was being read")]
    Compacted,
    /// The watch has missed changes, so the copy must start again from a snapshot.
    #[error("{0}")]
    Gap(String),
    /// Another process has changed the copy.
    #[error("another `holdfast etcd` command has taken over the keyspace")]
    TakenOver,
    /// The copy differs from its source.
    #[error("{0}; run `holdfast etcd abort` to discard the copy, then start again")]
    Mismatch(String),
    /// A step has failed for the given reason.
    #[error("{0}")]
    Failed(String),
    /// A signal has stopped the command.
    #[error("interrupted")]
    Interrupted,
    /// The command has stopped, and has left a known state behind.
    #[error("{state}. The cause: {cause}")]
    Stopped {
        /// A description of the state.
        state: String,
        /// The reason for stopping.
        cause: Box<Error>,
    },
    /// The state of etcd or of the keyspace needs the operator's attention.
    #[error("{0}")]
    Unknown(String),
}

/// The class of an [`Error`], which determines the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The caller must correct something.
    Refused,
    /// A server, the network or a disk has failed.
    Failed,
    /// The outcome is unknown.
    Unknown,
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl Error {
    /// Returns the class of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Invalid(_) | Self::Snapshot(_) => ErrorKind::Refused,
            Self::Cluster(error) if error.is_callers() => ErrorKind::Refused,
            Self::Cluster(error) if error.is_unknown() => ErrorKind::Unknown,
            Self::Unknown(_) => ErrorKind::Unknown,
            Self::Stopped { cause, .. } if cause.kind() == ErrorKind::Refused => ErrorKind::Refused,
            _ => ErrorKind::Failed,
        }
    }

    /// Returns whether the same request can succeed later.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Unavailable(_) => true,
            Self::Cluster(error) => error.is_retryable() || error.is_unknown(),
            _ => false,
        }
    }

    pub(crate) fn with_state(self, state: impl Into<String>) -> Self {
        Self::Stopped { state: state.into(), cause: Box::new(self) }
    }
}

/// Quotes a key or a name for a message, without control characters and with a bounded length.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 120;
    let shown = bytes.get(..SHOWN_BYTES_MAX).unwrap_or(bytes);
    let ellipsis = if shown.len() < bytes.len() { "…" } else { "" };
    format!("\"{}{ellipsis}\"", shown.escape_ascii())
}

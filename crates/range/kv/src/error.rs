//! The errors of the state machine and its reader: first those of the caller, then those of the
//! environment, then corruption.
//!
//! A command that the state does not allow is not an error here, but an outcome; see `Refusal`.
//!
//! The *engine* is the LSM storage engine, and a *family* is one of its column families. An *apply
//! version* is a version of the command semantics. A *read point* is a revision with a time.

use holdfast_model::{LogIndex, RangeEpoch, Revision};

/// An error of the state machine or its reader.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    // The request cannot be served, but nothing is broken.
    /// The revision is compacted; read at `oldest` or later.
    #[error("revision is compacted: the oldest readable revision is {oldest}")]
    Compacted {
        /// The oldest readable revision.
        oldest: Revision,
    },
    /// This replica has not reached the revision or read point; wait for it or try another replica.
    #[error("revision is in the future: the newest revision is {newest}")]
    Future {
        /// The newest revision.
        newest: Revision,
    },
    /// The key belongs to another range (shard); route the request again.
    #[error("key is not in this range at epoch {epoch}")]
    WrongSpan {
        /// The range's epoch, which increases with each split; 0 if it was never configured.
        epoch: RangeEpoch,
    },
    /// The parameters of a read are invalid; report it to the client.
    #[error("{what}")]
    Invalid { what: &'static str },
    /// The state changed during a read of all of it; try again.
    #[error("the state changed while it was being read")]
    ConcurrentChange,
    /// The caller has cancelled the read.
    #[error("the read was canceled")]
    Canceled,
    /// An entry does not continue the log; a bug in the caller.
    #[error("cannot apply entry {given}: expected entry {expected}")]
    OutOfOrder {
        /// The index that continues the log.
        expected: LogIndex,
        /// The index that was given.
        given: LogIndex,
    },

    // The environment failed; the replica stops.
    /// The engine failed.
    #[error("storage engine: {0}")]
    Engine(#[source] holdfast_lsm::Error),
    /// An earlier `apply` failed half-way; open the state machine again.
    #[error("an earlier apply failed; the state machine must be reopened")]
    Poisoned,

    // The log or the state cannot be understood by this build; the replica stops.
    /// An entry needs an apply version this build does not know; upgrade the node.
    #[error(
        "entry needs apply version {needed}, but this build supports only {known}; upgrade the \
         node"
    )]
    UnknownVersion {
        /// The version that the entry needs.
        needed: u32,
        /// The newest version that this build knows.
        known: u32,
    },
    /// An entry holds an operation this build does not know; upgrade the node.
    #[error(
        "entry {index} contains an operation that this build does not support; upgrade the node"
    )]
    UnknownOperation { index: LogIndex },
    /// An entry's payload cannot be decoded.
    #[error("entry {index} cannot be decoded: {source}")]
    MalformedEntry {
        index: LogIndex,
        /// The decoder's error.
        #[source]
        source: prost::DecodeError,
    },
    /// A record of the engine is not as it was written.
    #[error("malformed record in family {family}: {what}")]
    MalformedRecord { family: &'static str, what: &'static str },
}

impl Error {
    /// Whether stored data of this replica is damaged: the replica must be replaced.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::Engine(error) => error.is_corruption(),
            Self::MalformedRecord { .. } => true,
            _ => false,
        }
    }

    /// Whether the process must stop, since the disk can no longer be trusted.
    pub fn is_fatal(&self) -> bool {
        matches!(self, Self::Engine(error) if error.is_fatal())
    }
}

impl From<holdfast_lsm::Error> for Error {
    fn from(error: holdfast_lsm::Error) -> Self {
        match error {
            holdfast_lsm::Error::Canceled => Self::Canceled,
            holdfast_lsm::Error::Compacted { floor } => Self::Compacted { oldest: Revision(floor) },
            other => Self::Engine(other),
        }
    }
}

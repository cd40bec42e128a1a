//! The errors of reading and writing etcd snapshot files.

use std::io;

/// The reason why a snapshot cannot be read. Nothing that was read from it should be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file has another format.
    #[error("the file is not an etcd snapshot; create one with `etcdctl snapshot save`")]
    NotSnapshot,
    /// The file ends too early.
    #[error("the snapshot is truncated after {0} bytes; copy or save it again")]
    Truncated(u64),
    /// The content does not match the final SHA-256.
    #[error("the snapshot does not match its SHA-256; copy or save it again")]
    HashMismatch,
    /// The content violates the format.
    #[error("the snapshot is corrupt: {0}; use another one")]
    Corrupt(String),
    /// The file may be valid, but this release cannot read it.
    #[error("the snapshot is not supported: {0}")]
    Unsupported(String),
    /// The source has failed.
    #[error("cannot read the snapshot: {0}")]
    Io(#[from] io::Error),
}

impl From<holdfast_bolt::Error> for Error {
    fn from(error: holdfast_bolt::Error) -> Self {
        use holdfast_bolt::Error as Bolt;
        match error {
            Bolt::NotBolt => Self::NotSnapshot,
            Bolt::Truncated { given, .. } => Self::Truncated(given),
            Bolt::Corrupt { .. } => Self::Corrupt(error.to_string()),
            Bolt::ValueTooLarge(_) => Self::Unsupported(error.to_string()),
            Bolt::Io(error) => Self::Io(error),
        }
    }
}

/// The reason why a snapshot cannot be written. The output so far must be discarded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// A key cannot be part of the snapshot.
    #[error("cannot write key \"{}\" to the snapshot: {what}", key.escape_ascii())]
    Key { key: bytes::Bytes, what: &'static str },
    /// The number of values differs from the number of keys in the last `Step::Fetch`.
    #[error("the snapshot needs {wanted} values, got {given}")]
    ValueCount {
        /// The number of keys.
        wanted: usize,
        /// The number of values.
        given: usize,
    },
    /// A record does not fit into a bbolt file, such as a user with an empty name.
    #[error("cannot write the snapshot: {0}")]
    Bolt(#[from] holdfast_bolt::WriteError),
}

//! The errors of backups and restores. An *object* is a file in the *store*, the directory or
//! bucket that holds the backups.

use crate::format::KeyId;
use crate::store::StoreError;

/// The result of an operation of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The reason why an operation failed. `object` is the full location of an object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    // Errors of the caller.
    /// The request cannot be carried out as it is. The text includes the remedy.
    #[error("{0}")]
    Invalid(String),
    /// The object is encrypted with a key that was not given.
    #[error("{object} is encrypted with key {needed}, but {}", given_keys(given))]
    WrongKey {
        object: String,
        /// The key that it was written with.
        needed: KeyId,
        /// The keys that were given.
        given: Vec<KeyId>,
    },
    /// A later version of Holdfast wrote the object.
    #[error("{object} has format version {version}; upgrade holdfast to read it")]
    TooNew { object: String, version: u32 },

    // Errors of the environment.
    /// Another process is creating the backups of this schedule.
    #[error("schedule {schedule} is run by {runner}; stop that process, or choose another --name")]
    Busy {
        schedule: String,
        /// The description of the other process.
        runner: String,
    },
    /// The caller cancelled the operation.
    #[error("interrupted")]
    Interrupted,
    /// A change may or may not have been made. The message explains how to check.
    #[error("{0}")]
    Unknown(String),
    /// A request to the cluster failed.
    #[error(transparent)]
    Cluster(#[from] holdfast_client::Error),
    /// A request to the store failed.
    #[error(transparent)]
    Store(#[from] StoreError),

    // Corruption.
    /// An object does not have the content that was written.
    #[error("{object} is corrupt: {problem}")]
    Corrupt {
        object: String,
        /// The fault, with its offset if that is known.
        problem: String,
    },
}

impl Error {
    /// Returns [`Error::Corrupt`].
    pub fn corrupt(object: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Corrupt { object: object.into(), problem: problem.into() }
    }

    /// Returns whether an object is corrupt or missing, so that retrying cannot help.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Store(StoreError::Missing { .. }))
    }
}

fn given_keys(given: &[KeyId]) -> String {
    let given: Vec<String> = given.iter().map(KeyId::to_string).collect();
    let given = match given.as_slice() {
        [] => "no key was given".to_owned(),
        [one] => format!("key {one} was given"),
        several => format!("keys {} were given", several.join(", ")),
    };
    format!("{given}; pass its file with --backup-key")
}

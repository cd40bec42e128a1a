//! The interface of a *store*: a directory or an object storage bucket that holds backups.

mod memory;

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::BoxFuture;

pub use memory::MemoryStore;

/// The future result of a request to a store.
pub type StoreFuture<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// Named objects. A name is a relative path with `/` between its parts.
///
/// A store retries temporary failures itself, for a bounded time.
pub trait Store: Send + Sync + 'static {
    /// Returns the location for messages, without credentials.
    fn location(&self) -> String;

    /// Returns the address of the server, if the location does not determine it.
    fn server(&self) -> Option<String> {
        None
    }

    /// Creates or replaces an object, atomically and durably. After an error the object is either
    /// unchanged or complete.
    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> StoreFuture<'a, ()>;

    /// Returns the bytes of an object in `range`, or fewer if the object ends earlier. The range
    /// bounds the memory that is needed, so it must not be empty or unlimited.
    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> StoreFuture<'a, Bytes>;

    /// Returns the objects and directories directly in `directory`, each sorted by name. The empty
    /// name is the root. A directory that does not exist is empty.
    fn list<'a>(&'a self, directory: &'a str) -> StoreFuture<'a, Listing>;

    /// Deletes an object durably. It is not an error if there is none.
    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()>;
}

/// The content of a directory. Names do not include the directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    pub directories: Vec<String>,
    pub objects: Vec<ObjectInfo>,
}

/// An object in a [`Listing`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectInfo {
    /// Its name in the directory.
    pub name: String,
    /// Its length.
    pub bytes: u64,
}

/// The failure of a request to a store. `object` is the full location of the object or directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The object does not exist.
    #[error("{object} is missing")]
    Missing { object: String },
    /// The store has no space for the object.
    #[error("cannot write {object}: no space is left; free some, or prune old backups")]
    Full { object: String },
    /// The store has no backups of a cluster, although the cluster has recorded one there.
    #[error(
        "{object} has no backups of this cluster, but backup {last} was written there; check that \
         the store is mounted; if it was emptied on purpose, run `holdfast backup create` with \
         --new-store"
    )]
    Emptied {
        /// The location of the store.
        object: String,
        /// The ID of the last backup.
        last: String,
    },
    /// The object exists, but a lifecycle rule has moved it out of reach. The fields are those of
    /// [`StoreError::Failed`].
    #[error("cannot {action} {object}: {reason}")]
    Archived { action: &'static str, object: String, reason: String },
    /// Any other failure.
    #[error("cannot {action} {object}: {reason}")]
    Failed {
        /// One of "read", "write", "list" and "delete".
        action: &'static str,
        /// The location of the object or directory.
        object: String,
        /// The cause, with the remedy if there is one.
        reason: String,
    },
}

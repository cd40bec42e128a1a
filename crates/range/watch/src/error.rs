//! The reasons why a watch on a replica of a range (one shard) cannot start, or is cancelled.

use holdfast_model::{RangeEpoch, Revision};

/// A watch could not start or continue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The requested revision is compacted; `oldest` is the first that can be watched.
    #[error("revision is compacted: the oldest revision that can be watched is {oldest}")]
    Compacted {
        /// The oldest revision a watch may begin with.
        oldest: Revision,
    },
    /// The range has reached its limit of waiters for locks.
    #[error("the range has reached the limit of {limit} waiters for locks")]
    TooMany { limit: usize },
    /// The old versions of keys could not be read from storage; the watch is over. Resume at
    /// `resume`.
    #[error("history cannot be read")]
    Failed {
        /// First revision that was not delivered.
        resume: Revision,
    },
    /// The range rejects clients, because it is being restored or another keyspace has taken the
    /// name of its keyspace. Once it serves again, a watch can resume unless the restore has raised
    /// the revision.
    #[error("range is suspended")]
    Suspended,
    /// The range has split since the watch began. Resume in each half at the same revision.
    #[error("range has split and is now at epoch {epoch}")]
    Split {
        /// The range's current epoch, which increases with each split.
        epoch: RangeEpoch,
    },
    /// The replica is stopping, has stopped or is installing a snapshot; resume elsewhere.
    #[error("replica has stopped")]
    Stopped,
}

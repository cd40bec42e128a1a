//! The errors of a replica: of administrative requests, of proposals and of reads.
//!
//! A *range* is the shard that the replica belongs to, the *journal* is the node's write-ahead log,
//! and the *engine* stores the applied data.

use std::time::Duration;

use holdfast_model::{LogIndex, NodeId, ReplicaId, Revision};

/// A replica could not be opened, or one of its administrative requests failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    // Caller: the request does not fit; nothing changed.
    /// An option is out of its bounds.
    #[error("option {option} is out of range: {reason}")]
    Option {
        option: &'static str,
        /// The values it may have.
        reason: &'static str,
    },
    /// A peer's message names another cluster, range or replica, or cannot be understood.
    #[error("message is not for this replica: {0}")]
    Misdirected(&'static str),
    /// A peer's message cannot be decoded; the stream it came on is to be closed.
    #[error("malformed message: {0}")]
    Malformed(&'static str),
    /// The replica does not lead; ask `leader`.
    #[error("not the leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<(ReplicaId, NodeId)>,
    },
    /// The operation did not finish in time; it may still take effect.
    #[error("timed out: {0}")]
    Timeout(&'static str),
    /// A leadership transfer was started, and this replica has not heard from the chosen voter
    /// since. That voter may have become the leader.
    #[error("timed out: {0}")]
    Unconfirmed(&'static str),
    /// A membership change or a split is refused: the membership is not the one that it was
    /// planned on, or another change is in progress, for example.
    #[error("membership change refused: {0}")]
    Membership(String),

    // Environment.
    /// The journal failed.
    #[error("journal: {0}")]
    Journal(#[source] holdfast_journal::Error),
    /// The engine failed.
    #[error("storage engine: {0}")]
    Engine(#[source] holdfast_lsm::Error),
    /// The state machine failed; the replica stops.
    #[error("state machine: {0}")]
    Machine(#[source] holdfast_kv::Error),
    /// The replica has stopped, or is stopping.
    #[error("replica has stopped: {0}")]
    Stopped(String),

    // Corruption: the replica must be replaced.
    /// Data of this replica in the journal or engine is not what was written.
    #[error("corrupt {what}")]
    Corrupt {
        /// The damaged data.
        what: &'static str,
    },
}

/// Results of administrative requests.
pub type Result<T> = std::result::Result<T, Error>;

/// A command was not executed, or its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not appended here; safe to send to `leader`, or to another node if it is unknown.
    #[error("not the leader")]
    NotLeader {
        /// The current leader, if known; `None` also if this replica leads and its lease has
        /// expired.
        leader: Option<(ReplicaId, NodeId)>,
    },
    /// Not appended: the bytes in flight have reached their bound.
    #[error("overloaded: {budget}; retry after {retry_after:?}")]
    Overloaded {
        /// The budget that is used up.
        budget: &'static str,
        /// Time to wait before the next attempt.
        retry_after: Duration,
    },
    /// Not appended: the disk or the journal's budget is nearly full.
    #[error("disk is full; only deletes are accepted")]
    DiskFull,
    /// Not appended: the disk is slow or hangs, and too much data is waiting to be written to it.
    #[error("too many writes are waiting for the disk; retry after {retry_after:?}")]
    DiskBehind {
        /// Time to wait before the next attempt.
        retry_after: Duration,
    },
    /// Not appended: the log has no entries of that size.
    #[error("a command of {bytes} bytes exceeds the log entry limit of {max} bytes")]
    TooLarge {
        /// The size of the command.
        bytes: usize,
        max: usize,
    },
    /// Not executed: the range rejects clients, as during a restore. Only lease renewals fail with
    /// this error; other commands get it as their outcome.
    #[error("range is suspended")]
    Suspended,
    /// Not appended: the deadline passed first.
    #[error("deadline exceeded before the command was proposed")]
    Deadline,
    /// Not executed: a transaction across ranges kept its keys locked until the deadline.
    #[error("deadline exceeded while waiting for a transaction")]
    Claimed,
    /// Not executed: this attempt of a transaction has to be aborted in favour of another request.
    #[error("the transaction gave way to another request")]
    GaveWay,
    /// Not executed: the command has waited for a transaction's lock, and its caller's
    /// authorization check failed when it was repeated.
    #[error("the request must be authorized again after waiting for a transaction")]
    Outdated,
    /// The command may have been executed, or may still be. Retry only in a client session, which
    /// deduplicates it.
    #[error("outcome unknown: {0}")]
    Unknown(&'static str),
    /// Not appended: the replica is stopping or has stopped.
    #[error("replica has stopped")]
    Stopped,
}

/// A read could not be served. Reads change nothing: all of these may be tried again.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The read needs the leader.
    #[error("not the leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<(ReplicaId, NodeId)>,
    },
    /// The leader reports that the replica was removed from its range: ask another one.
    #[error("not a member of the range")]
    NotMember,
    /// No quorum confirmed the read in time.
    #[error("no quorum: {0}")]
    NoQuorum(String),
    /// The staleness this replica can prove is larger than the request allows.
    #[error("replica is too stale: its staleness bound is {bound:?}")]
    TooStale {
        /// The bound that can be proven; `None` if there is none.
        bound: Option<Duration>,
    },
    /// The replica has not reached the revision or time that the request requires.
    #[error("replica is behind: it has applied revision {revision} at index {index}")]
    Behind {
        /// The revision it has reached.
        revision: Revision,
        /// The log index it has reached.
        index: LogIndex,
    },
    /// The deadline passed first.
    #[error("deadline exceeded")]
    Deadline,
    /// A transaction across ranges kept its keys locked until the deadline.
    #[error("deadline exceeded while waiting for a transaction")]
    Claimed,
    /// The bound on waiting reads of this range is reached.
    #[error("overloaded: too many reads are waiting")]
    Overloaded,
    /// The replica is stopping or has stopped.
    #[error("replica has stopped")]
    Stopped,
}

//! The input and output of the state machine: committed Raft entries, and the effects of applying
//! them.
//!
//! A *read point* identifies a state by its revision, log index and *range time*, the replicated
//! clock that entries carry.
//!
//! A *session* is the record with which a client's retried writes are deduplicated.
//!
//! A *range* is the shard that the state machine belongs to. A transaction across ranges uses
//! two-phase commit: each participant stores its prepared steps as a *part*, and the coordinating
//! range stores the commit *decision*.

use bytes::Bytes;
use holdfast_model::{LogIndex, ReplicaId, Revision, Term};
use smallvec::SmallVec;

use crate::{Event, LockGrant, Outcome, RangeConfig, ReadPoint};

/// One item for each entry of an `apply` call. With many ranges, most calls have one entry.
pub type PerEntry<T> = SmallVec<[T; 1]>;
/// One item for each command of an entry. With many ranges, most entries have one command.
pub type PerCommand<T> = SmallVec<[T; 1]>;

/// The position of an entry in the range's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// Term of the leader that proposed it.
    pub term: Term,
    pub leader: ReplicaId,
    pub index: LogIndex,
}

/// One committed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    pub position: LogPosition,
    pub kind: Kind,
}

/// The content of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// An encoded [`Envelope`](crate::Envelope): a batch of commands with a timestamp.
    Normal(Bytes),
    /// A membership, in an encoding that only the caller understands.
    Membership(Bytes),
    /// Nothing: a leader's first entry.
    Blank,
}

/// The position of a state in the log, with its membership and read point.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The last applied entry; none if nothing was ever applied.
    pub position: Option<LogPosition>,
    /// The last applied membership, with its position.
    pub membership: Option<(LogPosition, Bytes)>,
    /// Its revision, log index and range time.
    pub point: ReadPoint,
}

/// The result of one `apply` call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyResult {
    /// One outcome per item (a single operation), grouped by entry and command (a request), in log
    /// order. Here and in `revisions`, the lists are empty for entries whose clients get their
    /// responses from another replica.
    pub outcomes: PerEntry<PerCommand<Vec<Outcome>>>,
    /// The range's newest revision after each command, per entry. Other commands of the same batch
    /// may have raised it further since.
    pub revisions: PerEntry<PerCommand<Revision>>,
    /// Changes in ascending order of revision; see [`Event::by_revision`]. Revisions that touched
    /// no key (such as a lock's grant) have none.
    pub events: Vec<Event>,
    /// Locks that were granted: wake the callers that wait for them.
    pub grants: Vec<LockGrant>,
    /// The range's configuration, if an entry set it.
    pub config: Option<RangeConfig>,
    /// The compacted revision, if an entry moved it.
    pub compacted: Option<Revision>,
    /// Whether an entry made the range reject all clients, or made its revision jump forward, as a
    /// restore does. All watches must end then, and no events up to `point` may be served from
    /// memory, because a restore emits none.
    pub ends_watches: bool,
    /// Whether an entry split the range. All watches and all waits for locks must end then.
    pub has_split: bool,
    /// Whether an entry prepared a transaction across ranges, and stored its *part*.
    pub has_new_parts: bool,
    /// Whether an entry deleted a part: wake the callers that wait for its locks (*claims*).
    pub has_ended_parts: bool,
    /// Whether an entry stored the commit decision of a transaction across ranges.
    pub has_new_decisions: bool,
    /// Whether an entry deleted a decision.
    pub has_ended_decisions: bool,
    /// The earliest range time at which a key, lease, lock or session may expire because of these
    /// entries; `None` if none can. See [`Reader::next_due_ms`](crate::Reader::next_due_ms).
    pub due_ms: Option<u64>,
    /// The same for leases, locks and sessions only. See
    /// [`Reader::next_urgent_due_ms`](crate::Reader::next_urgent_due_ms).
    pub urgent_due_ms: Option<u64>,
    /// The published read point after the last entry.
    pub point: ReadPoint,
    /// The lag of range time behind wall time; see [`Reader::lag_ms`](crate::Reader::lag_ms).
    pub lag_ms: Option<i64>,
}

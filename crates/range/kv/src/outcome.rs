//! The results that the state machine of a *range* (one shard) returns. A command is a batch of
//! operations, its *items*, and each gets one `Outcome`, which is the same on every replica.
//!
//! For example, a put of `a` "if absent" returns `Applied` with its revision, or `ConditionFailed`
//! with the current entry. If `a` belongs to another range, it returns `Refused`.
//!
//! A transaction across ranges uses two-phase commit, one run of which is an *attempt*. Each range
//! gets a *share* of its compares and steps. The coordinating range stores the commit *decision*.
//! The others store their shares as prepared *parts*, lock (*claim*) their keys, and respond with a
//! *vote*: whether their compares hold and their steps would succeed.
//!
//! Times are in *range time*, a clock that the leader writes into the log entries.

use bytes::Bytes;
use holdfast_model::{LeaseId, RangeEpoch, Revision, Span};

use crate::auth::{AuthRefusal, AuthResponse};
use crate::command::{EtcdAlarmKind, PARTS_BYTES_MAX, PARTS_MAX, RangeReadPoint, Vote};
use crate::{Entry, RangeConfig};

/// The outcome of one item of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A put, delete or increment was applied (a delete also if the key did not exist).
    Applied(Mutation),
    /// The condition of a put or delete did not hold; nothing changed. For an etcd transaction: a
    /// put keeps the value or lease of a key that does not exist.
    ConditionFailed {
        /// The key's current entry; none if the key does not exist.
        current: Option<Entry>,
    },
    /// A transaction ran one of its branches.
    Txn(TxnOutcome),
    /// A part of a transaction was prepared, and this is its vote.
    Voted(Box<Vote>),
    /// The commit decision of an attempt: whether its compares held, or `None` for an abort.
    Resolved(Option<bool>),
    /// An etcd transaction ran.
    Etcd(EtcdOutcome),
    /// A lease was granted or revoked.
    Lease(LeaseOutcome),
    /// The result for each lease of a renewal, in its order.
    Renewed(Vec<Renewal>),
    /// A lock operation was applied.
    Lock(LockOutcome),
    /// A session, with which the range recognizes a client's retries, was opened, kept alive or
    /// closed.
    Session {
        /// Idle range time after which the session ends, milliseconds; 0 after a close.
        idle_max_ms: u64,
    },
    /// Expired keys, leases, locks and sessions were removed.
    Expired {
        /// Number of removed keys, including those of leases.
        keys: u64,
        /// Whether more is due at the same range time.
        more: bool,
    },
    /// The compacted revision was moved.
    Compacted {
        /// The oldest revision that is still readable.
        oldest: Revision,
    },
    /// The requested alarms, or the one that was raised or cleared.
    Alarms(Vec<Alarm>),
    /// An operation on the users of an etcd keyspace was applied.
    EtcdAuth(AuthResponse),
    /// The range's configuration was set.
    Configured(RangeConfig),
    /// The range gave the upper half of its span (its interval of key hashes) to a new range.
    Split {
        /// The epoch of both halves, which increases with each split.
        epoch: RangeEpoch,
    },
    /// The state at a `Mark` command, which can retain the history from this revision on for a
    /// backup, or at `ReleaseMarks`, which ends such a retention.
    Marked {
        /// The range's revision at this command.
        revision: Revision,
        /// Range time at this command, milliseconds.
        clock_ms: u64,
        /// The range's span.
        span: Span,
        /// The IDs of the attempts that have a part in the range.
        parts: Vec<u64>,
        /// The IDs of the attempts whose decision the range stores.
        decisions: Vec<u64>,
        /// Whether the TTL of a key has passed after a part read it. A read at this point hides the
        /// key, although the transaction that relies on it may still commit.
        has_overdue_part: bool,
    },
    /// The state of the range after a command of a restore, which may have been ignored: `Suspend`
    /// (stop serving clients), `Import` (add data), `Advance` (raise the revision) or `Resume`.
    Filled {
        /// Whether the range is suspended: it rejects clients, and accepts imports.
        suspended: bool,
        /// The progress marker that the last import has stored.
        cursor: Bytes,
        /// The range's revision.
        revision: Revision,
        /// Range time, milliseconds.
        clock_ms: u64,
        /// Whether the range is known to have no live keys, leases, locks, users or roles. Only
        /// `Suspend` examines this. It gives up after some 250,000 records of deleted keys, which
        /// replicas drop at different times.
        is_empty: bool,
        /// The revision up to which history is compacted.
        compacted: Revision,
        /// The number of stored parts of transactions. Each may still change the range.
        parts: u64,
    },
    /// A page of leases, by ID.
    LeaseDigests(Vec<LeaseDigest>),
    /// The operation was a no-op.
    Noop,
    /// The state of the range does not allow the item; nothing changed.
    Refused(Refusal),
}

/// A summary of a lease. A restore compares it with the lease's copy in another keyspace, to find
/// out whether it is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseDigest {
    pub id: LeaseId,
    /// A hash of its locks, and of its keys with their revisions; 0 if it has none.
    pub attached: u64,
    /// Whether a restore or a recovery has invalidated it, so that it cannot be renewed.
    pub is_stale: bool,
}

/// An alarm of an etcd keyspace. Sorted by kind, the most severe last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    pub kind: EtcdAlarmKind,
    /// The member it is about.
    pub member: u64,
}

/// The result of a mutation that was applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mutation {
    /// Its revision; the range's current one if nothing changed.
    pub revision: Revision,
    /// Revision at which the key was created; 0 after a delete.
    pub create_revision: Revision,
    /// The key's version count; 0 after a delete.
    pub version: u64,
    /// The previous entry, if requested. For a retry, it is read again, and left out if history no
    /// longer has it.
    pub previous: Option<Entry>,
    /// Number of keys written or removed.
    pub count: u64,
    /// The number after an increment; 0 otherwise.
    pub number: i64,
    /// Whether a range delete reached its limit and left keys; repeat it.
    pub more: bool,
}

/// A transaction that ran.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TxnOutcome {
    /// Whether all compares held.
    pub succeeded: bool,
    /// Its revision; the range's current one if nothing changed.
    pub revision: Revision,
    /// Whether it changed anything.
    pub changed: bool,
    /// One result per step of the branch that ran. Empty for a retry whose results are no longer
    /// available (`results_lost`).
    pub results: Vec<TxnResult>,
    /// Whether this is the outcome of a retry, and history no longer has the data for the results.
    pub results_lost: bool,
    /// Present for a transaction of several ranges, and for each of its shares.
    pub across: Option<Box<CrossRangeDetails>>,
}

/// The details of a transaction across ranges.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CrossRangeDetails {
    /// The revision of each step, or 0 if it changed nothing. Empty for a single share.
    #[prost(uint64, repeated, tag = "1")]
    pub revisions: Vec<u64>,
    /// A point of each range, which includes the changes.
    #[prost(message, repeated, tag = "2")]
    pub points: Vec<RangeReadPoint>,
    /// For a `Decide`, the states on which the shares run, the home's first. A duplicate has those
    /// of the attempt that committed, as far as the session has stored them.
    #[prost(message, repeated, tag = "3")]
    pub bases: Vec<RangeReadPoint>,
    /// Whether the session had a result for this `Decide`. Its own attempt must then be aborted.
    #[prost(bool, tag = "4")]
    pub is_duplicate: bool,
}

impl TxnOutcome {
    /// Returns the revision of a step's change; 0 if it changed nothing.
    pub fn revision_of(&self, step: usize) -> Revision {
        match self.across.as_ref().and_then(|across| across.revisions.get(step)) {
            Some(revision) => Revision(*revision),
            None if self.results.get(step).is_some_and(TxnResult::is_change) => self.revision,
            None => Revision(0),
        }
    }

    /// Returns a point of each range; none for a transaction of one range.
    pub fn points(&self) -> &[RangeReadPoint] {
        self.across.as_ref().map_or(&[], |across| &across.points)
    }
}

/// The result of one step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnResult {
    /// The entry of a get.
    Get(Option<Entry>),
    /// The entries of a range read.
    Range {
        /// In ascending order of keys.
        entries: Vec<Entry>,
        /// Whether the limit truncated the result.
        more: bool,
    },
    /// A value was stored.
    Put {
        /// The replaced entry, if requested.
        previous: Option<Entry>,
    },
    /// Keys were removed, by a delete or a range delete.
    Delete {
        /// Number of removed keys.
        count: u64,
        /// The removed entries, if requested.
        previous: Vec<Entry>,
    },
    /// The number after an increment.
    Increment(i64),
    /// The result of a nested transaction.
    Txn {
        /// Whether its compares held.
        succeeded: bool,
        /// One result per step of the branch that ran.
        results: Vec<TxnResult>,
    },
}

impl TxnResult {
    /// Whether the step changed a key.
    pub fn is_change(&self) -> bool {
        match self {
            Self::Get(_) | Self::Range { .. } => false,
            Self::Put { .. } | Self::Increment(_) => true,
            Self::Delete { count, .. } => *count > 0,
            Self::Txn { results, .. } => results.iter().any(Self::is_change),
        }
    }

    /// Returns the size that counts toward the limit of a transaction's results, bytes.
    pub fn weight(&self) -> usize {
        match self {
            Self::Txn { results, .. } => results.iter().map(Self::weight).sum(),
            _ => self.entries().iter().map(Entry::weight).sum(),
        }
    }

    /// Returns its entries, without those of a nested transaction.
    pub(crate) fn entries(&self) -> &[Entry] {
        match self {
            Self::Get(entry) | Self::Put { previous: entry } => entry.as_slice(),
            Self::Range { entries, .. } | Self::Delete { previous: entries, .. } => entries,
            Self::Increment(_) | Self::Txn { .. } => &[],
        }
    }
}

/// An etcd transaction that ran.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EtcdOutcome {
    /// Whether all compares held.
    pub succeeded: bool,
    /// Its revision; the range's current one if nothing changed.
    pub revision: Revision,
    /// Whether it changed anything.
    pub changed: bool,
    /// One result per step of the branch that ran.
    pub results: Vec<EtcdResult>,
}

/// The result of one step of an etcd transaction. `revision` is the range's newest one after the
/// step, which etcd returns in the header of the step's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EtcdResult {
    /// The entries of a range read.
    Range {
        /// Filtered, sorted and limited; empty if only the count was requested.
        entries: Vec<Entry>,
        /// Whether the limit truncated the result.
        more: bool,
        /// Number of keys in the range, before filters and limit.
        count: u64,
        /// The newest revision after the step.
        revision: Revision,
    },
    /// A value was stored.
    Put {
        /// The replaced entry, if requested.
        previous: Option<Entry>,
        /// The newest revision after the step.
        revision: Revision,
    },
    /// Keys were removed.
    DeleteRange {
        /// Number of removed keys.
        count: u64,
        /// The removed entries in key order, if requested.
        previous: Vec<Entry>,
        /// The newest revision after the step.
        revision: Revision,
    },
    /// The result of a nested transaction.
    Txn {
        /// Whether its compares held.
        succeeded: bool,
        /// One result per step of the branch that ran.
        results: Vec<EtcdResult>,
    },
}

/// A lease after a grant or revoke.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseOutcome {
    pub id: LeaseId,
    /// Its time to live, milliseconds; 0 after a revoke.
    pub ttl_ms: u64,
    /// Range time of its expiry, milliseconds; 0 after a revoke.
    pub expires_at_ms: u64,
    /// Number of keys that a revoke removed.
    pub keys_removed: u64,
    /// Revision of the removal; the range's current one if nothing changed.
    pub revision: Revision,
}

/// The result for one lease of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Renewal {
    pub id: LeaseId,
    /// Its time to live, milliseconds; 0 if it does not exist or has expired.
    pub ttl_ms: u64,
    /// Range time of its expiry, milliseconds; 0 if it does not exist or has expired.
    pub expires_at_ms: u64,
    /// Whether the lease is outside the range's span, for example after a split. It was not
    /// renewed and may well be alive: the caller must get [`Refusal::WrongSpan`] for it.
    pub is_foreign: bool,
}

/// The caller's relation to a lock after its operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockOwnerStatus {
    /// The caller holds the lock.
    Held {
        /// The fencing token: the revision of the grant. It grows with every grant.
        token: Revision,
    },
    /// The caller waits; a grant is announced in `ApplyResult::grants`.
    Waiting {
        /// Number of waiters ahead of it.
        ahead: u64,
    },
    /// The caller neither holds the lock nor waits: another owner holds it, or it was released.
    Absent,
}

/// The lock after an operation on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockOutcome {
    /// The caller's relation to the lock.
    pub standing: LockOwnerStatus,
    /// Range time at which the lock or the queue entry expires without a keep-alive, milliseconds;
    /// 0 if the caller has neither.
    pub expires_at_ms: u64,
    /// For a release: whether it released the lock or left the queue. Otherwise: whether something
    /// changed.
    pub changed: bool,
    /// The lock as it is now.
    pub state: LockState,
}

/// The public state of a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockState {
    /// The holder; empty if the lock is free.
    pub owner: Bytes,
    /// The holder's fencing token; 0 if the lock is free.
    pub token: Revision,
    /// The holder's value.
    pub value: Bytes,
    /// Range time at which it expires without a keep-alive, milliseconds; 0 if the lock is free.
    pub expires_at_ms: u64,
    /// The lease that the holder depends on; id 0 means its own TTL.
    pub lease: LeaseId,
    /// Number of waiters.
    pub waiters: u64,
}

impl LockState {
    /// Whether the lock is held.
    pub fn is_held(&self) -> bool {
        self.token.0 != 0
    }
}

/// A lock that was granted, for waking the waiter that received it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockGrant {
    /// Name of the lock.
    pub name: Bytes,
    /// The [secret](crate::command::lock_secret) of its new holder.
    pub owner: Bytes,
    /// The fencing token.
    pub token: Revision,
    /// Range time at which it expires without a keep-alive, milliseconds.
    pub expires_at_ms: u64,
}

/// The reason why the state of a range refused an item. It is deterministic: every replica refuses
/// the item, with the same reason until the state changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The session was never opened, has ended, or the id was used before.
    #[error("the session has expired; open a new session with a new client id")]
    SessionExpired,
    /// The seq is below the session's watermark; this item executed nothing.
    #[error("the sequence number is below the session's watermark {watermark}")]
    SessionStale {
        /// The session's watermark.
        watermark: u64,
    },
    /// The seq was already used for another payload.
    #[error("the sequence number was already used for a different operation")]
    SessionPayload,
    /// The session has too many unacknowledged operations.
    #[error(
        "the session has reached the limit of {limit} unacknowledged operations; advance its \
         watermark"
    )]
    SessionUnanswered { limit: u64 },
    /// The stored results of all sessions of the range have reached their size limit. Nothing was
    /// executed, but the command's watermark was applied. Try again later.
    #[error(
        "the sessions of the range have reached the limit of {limit} bytes; advance their \
         watermarks"
    )]
    SessionMemory {
        /// The bound, bytes.
        limit: u64,
    },
    /// The range has reached its limit of sessions.
    #[error("the range has reached the limit of {limit} sessions")]
    SessionTableFull { limit: u64 },
    /// The session belongs to another user.
    #[error("the session belongs to another user")]
    SessionOwner,
    /// A key, lease or lock is outside the range's span: refresh the cluster map.
    #[error("the key is not in this range at epoch {epoch}")]
    WrongSpan {
        /// The range's epoch; 0 if it was never configured.
        epoch: RangeEpoch,
    },
    /// A transaction writes a key twice.
    #[error("a transaction writes a key more than once")]
    DuplicateKey,
    /// The value is not a decimal 64-bit number.
    #[error("the value is not a decimal 64-bit number")]
    NotANumber,
    /// The sum does not fit into 64 bits.
    #[error("the number would overflow")]
    Overflow,
    /// The lease does not exist or has expired.
    #[error("the lease does not exist or has expired")]
    LeaseNotFound,
    /// The lease already exists.
    #[error("the lease already exists")]
    LeaseExists,
    /// The lease has as many keys and locks as one revoke can remove.
    #[error("the lease has reached the limit of {limit} keys")]
    LeaseFull { limit: u64 },
    /// A range delete in a transaction would exceed its limit of removed keys.
    #[error("a range delete in a transaction cannot remove more than {limit} keys")]
    TooManyKeys { limit: u64 },
    /// The results of a transaction would exceed their size limit.
    #[error("the results of a transaction are at most {limit} bytes")]
    ResultTooLarge {
        /// The bound, bytes.
        limit: u64,
    },
    /// The lock's queue is full.
    #[error("the lock has reached the limit of {limit} waiters")]
    LockQueueFull { limit: u64 },
    /// The caller neither holds the lock under that token nor waits for it.
    #[error("the lock is not held with this fencing token")]
    LockNotHeld,
    /// A step of a transaction is to keep the expiry of a key that does not exist.
    #[error("a put that keeps the expiry requires the key to exist; compare its existence first")]
    KeyNotFound,
    /// The revision is already compacted.
    #[error("revisions before {oldest} are compacted")]
    Compacted {
        /// The oldest readable revision.
        oldest: Revision,
    },
    /// The revision is in the future.
    #[error("revision is in the future: the newest revision is {newest}")]
    FutureRevision {
        /// The newest revision.
        newest: Revision,
    },
    /// An alarm reports that there is no space: operations that store something are refused until
    /// it is cleared.
    #[error("a no-space alarm is active")]
    NoSpace,
    /// An alarm reports that a replica's data differs from the others': nothing is served until
    /// it is cleared.
    #[error("a corruption alarm is active: the data of a replica is corrupt")]
    Corrupt,
    /// The range is suspended. Nothing was executed, and a session does not store this refusal. An
    /// earlier attempt may or may not have been executed.
    #[error("the range is suspended because its keyspace is being restored or was replaced")]
    Suspended,
    /// An import requires a suspended range.
    #[error("the range is not suspended; suspend it before importing")]
    NotSuspended,
    /// The limit of raised alarms is reached.
    #[error("the limit of {limit} active alarms has been reached")]
    TooManyAlarms { limit: u64 },
    /// The user's permissions or the state of authentication do not allow it.
    #[error(transparent)]
    Auth(#[from] AuthRefusal),
    /// The configuration is older than the range's, or contradicts it.
    #[error("the configuration is outdated or conflicts with the range's epoch {epoch}")]
    StaleConfiguration {
        /// The range's epoch.
        epoch: RangeEpoch,
    },
    /// A transaction has claimed something that the item needs. A session does not store this
    /// refusal, or the next three.
    #[error("a transaction in progress has claimed the key or lease")]
    Claimed {
        /// The ID of the oldest such attempt; 0 if an overdue lease has to end first.
        by: u64,
        /// Whether the item's own attempt must be aborted, since there is no part to wait for.
        /// Otherwise, propose the item again when that part has finished.
        must_abort: bool,
    },
    /// The entry of a `Decide` has another term than its attempt, which is therefore aborted.
    #[error("the leader changed before the transaction was decided")]
    TermEnded,
    /// The sender and the range disagree about whether transactions cross ranges; try again.
    #[error("an upgrade that changes transactions has not reached all nodes and ranges yet")]
    NotReady,
    /// The range cannot store another part; try again later.
    #[error(
        "the range has reached the limit of {PARTS_MAX} transactions in progress, or of \
         {PARTS_BYTES_MAX} bytes for them"
    )]
    TooManyParts,
    /// The range cannot split now.
    #[error("the range cannot split: {0}")]
    Unsplittable(SplitObstacle),
    /// The operation breaks a rule that is checked before proposing.
    #[error("the operation is malformed: {what}")]
    Malformed { what: &'static str },
}

/// The reason why a range refused to split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SplitObstacle {
    /// The split was planned for another epoch; it may have been applied already.
    #[error("the range's epoch has changed since the split was planned")]
    Epoch,
    /// The split was planned for another membership.
    #[error("the range's members have changed since the split was planned")]
    Members,
    /// The range's configuration does not allow splits.
    #[error("the range is not configured to allow splits")]
    NotAllowed,
    /// The halves would be narrower than the positions of one lease.
    #[error("the range's span is too narrow to be divided")]
    TooNarrow,
    /// The range stores a part of a transaction.
    #[error("a transaction across ranges is in progress")]
    PreparedParts,
    /// An automatic split could separate the keys of a transaction that has run.
    #[error("keys that a transaction has used without a common {{tag}} could be separated")]
    LooseTransactions,
    /// Keys or locks could end up in another range than their lease.
    #[error(
        "keys or locks that do not share the {{tag}} of their lease could be separated from it \
         ({count} in total); wait until they are deleted or their leases end"
    )]
    LooseAttachments { count: u64 },
}

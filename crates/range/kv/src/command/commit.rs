//! The log commands of two-phase commit, for transactions whose keys are in several ranges
//! (shards).
//!
//! As in etcd, a transaction has *compares* (conditions) and two *branches* of *steps*
//! (operations): `success` runs if all compares hold, and `failure` otherwise.
//!
//! The range of the first key is the *home*, and its leader is the coordinator. It divides the
//! transaction into one *share* per range. Every other range stores its share as a prepared *part*,
//! and *claims* (locks) its keys. It does not know the branch yet, so it does a dry run of both.
//! For a transfer from `alice` in range 1 to `bob` in range 2:
//!
//! ```text
//! range 2  Prepare  claims `bob`, tries both branches, stores the part, returns a Vote
//! range 1  Decide   writes `alice` and stores the decision: the transaction is committed
//! range 2  Finish   writes `bob` and releases the claim
//! range 1  Forget   deletes the decision
//! ```
//!
//! The *decision* is the commit record, and states the branch. If the coordinator dies, [`Resolve`]
//! looks it up for a waiting part. [`Replay`] rebuilds the results of a part for a client's retry.
//! Ranges are addressed by a *position*, a key hash that they own, so that the address survives a
//! split.
//!
//! `Prepare`, `Decide` and `Replay` must be [planned](super::Command::planned_for) for the epoch
//! (the version of the range's boundaries) at which the shares were divided. Only `Decide` is
//! deduplicated by the client's session. `Finish`, `Resolve` and `Forget` always work, even during
//! an upgrade, and while the range rejects clients for a restore.

use holdfast_model::{LogIndex, Revision, Span};
use prost::Message;

use super::{IntervalDigest, Txn};
use crate::ReadPoint;

/// Maximum number of parts that a range stores.
pub const PARTS_MAX: usize = 1_024;
/// Maximum size of those parts together, bytes.
pub const PARTS_BYTES_MAX: usize = 64 << 20;

/// One attempt to commit a transaction. An older attempt sorts before a younger one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Attempt {
    /// Wall time of the request's first attempt, less any head start, milliseconds.
    #[prost(uint64, tag = "1")]
    pub age_ms: u64,
    /// A random ID.
    #[prost(fixed64, tag = "2")]
    pub id: u64,
    /// The term in which its coordinator leads the home.
    #[prost(uint64, tag = "3")]
    pub term: u64,
}

/// The compares and steps of a transaction that belong to one range.
#[derive(Clone, PartialEq, Message)]
pub struct TxnShare {
    /// The compares and steps. It has no nested transactions, and compares an interval only by its
    /// digest.
    #[prost(message, required, tag = "1")]
    pub txn: Txn,
    /// For each step of `txn.success`, its index in the whole transaction.
    #[prost(uint32, repeated, tag = "2")]
    pub success_steps: Vec<u32>,
    /// The same for `txn.failure`.
    #[prost(uint32, repeated, tag = "3")]
    pub failure_steps: Vec<u32>,
    /// Whether reads of intervals that can span several ranges are only claimed, and return no
    /// entries. The coordinator reads them later.
    #[prost(bool, tag = "4")]
    pub defers_wide_reads: bool,
}

/// Claims the keys of a share and tries both branches. Its outcome is
/// [`Outcome::Voted`](crate::Outcome::Voted). It must be repeated only after a refusal.
#[derive(Clone, PartialEq, Message)]
pub struct Prepare {
    #[prost(message, required, tag = "1")]
    pub attempt: Attempt,
    /// The position of the transaction's first key.
    #[prost(fixed64, tag = "2")]
    pub home: u64,
    /// The range's share.
    #[prost(message, required, tag = "3")]
    pub share: TxnShare,
    /// Whether the leader rejects it instead of proposing it if a compare seems to fail. The
    /// coordinator then checks the compares without claims. Apply ignores this field.
    #[prost(bool, tag = "4")]
    pub may_be_refuted: bool,
}

/// Chooses the branch, runs the home's share, and stores the decision. Its outcome is
/// [`Outcome::Txn`](crate::Outcome::Txn). A refusal or a duplicate aborts the attempt.
#[derive(Clone, PartialEq, Message)]
pub struct Decide {
    #[prost(message, required, tag = "1")]
    pub attempt: Attempt,
    /// The [hash](super::Operation::payload_hash) of the whole transaction.
    #[prost(fixed64, tag = "2")]
    pub payload: u64,
    /// The home's share.
    #[prost(message, required, tag = "3")]
    pub share: TxnShare,
    /// The vote of each part.
    #[prost(message, repeated, tag = "4")]
    pub votes: Vec<Vote>,
    /// Whether an atomic read has found that the compares fail. There are no parts then, and no
    /// decision is stored: the command only checks the guard and records the result in the session.
    /// The votes have the points of that read, the home's first. Requires cluster version 7.
    #[prost(bool, tag = "5")]
    pub is_refuted: bool,
}

/// Runs a branch of a part and deletes the part. Its outcome is
/// [`Outcome::Txn`](crate::Outcome::Txn), or `Noop` for an abort or a missing part.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Finish {
    /// The ID of the attempt.
    #[prost(fixed64, tag = "1")]
    pub attempt: u64,
    /// A position of the part's range.
    #[prost(fixed64, tag = "2")]
    pub position: u64,
    /// Whether all compares held; `None` aborts.
    #[prost(bool, optional, tag = "3")]
    pub branch: Option<bool>,
}

/// Returns a decision as [`Outcome::Resolved`](crate::Outcome::Resolved). It must not be proposed
/// while the attempt is running.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Resolve {
    /// The ID of the attempt.
    #[prost(fixed64, tag = "1")]
    pub attempt: u64,
    /// The position of the transaction's first key.
    #[prost(fixed64, tag = "2")]
    pub home: u64,
    /// Whether it asks the coordinator to abort the attempt instead, because an older request waits
    /// for its claims. Such a request is not proposed, except by earlier releases.
    #[prost(bool, tag = "3")]
    pub is_wound: bool,
}

/// Deletes decisions whose parts have all confirmed [`Finish`].
#[derive(Clone, PartialEq, Message)]
pub struct Forget {
    /// The IDs of the attempts. Unknown ones are ignored.
    #[prost(fixed64, repeated, tag = "1")]
    pub attempts: Vec<u64>,
}

/// Rebuilds the results of a finished share from history, and changes nothing. Its outcome is
/// [`Outcome::Txn`](crate::Outcome::Txn). It cannot distinguish a commit from an abort.
#[derive(Clone, PartialEq, Message)]
pub struct Replay {
    /// The range's share.
    #[prost(message, required, tag = "1")]
    pub share: TxnShare,
    /// Whether all compares held.
    #[prost(bool, tag = "2")]
    pub succeeded: bool,
    /// The state on which the share ran, in this range or in an ancestor.
    #[prost(message, required, tag = "3")]
    pub base: RangeReadPoint,
}

/// The response of a part to [`Prepare`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Vote {
    /// Whether the part's compares hold, apart from those in `digests`.
    #[prost(bool, tag = "1")]
    pub holds: bool,
    /// The dry run of the branch for compares that hold.
    #[prost(message, required, tag = "2")]
    pub success: DryRun,
    /// The dry run of the other branch.
    #[prost(message, required, tag = "3")]
    pub failure: DryRun,
    /// The state on which the part runs.
    #[prost(message, required, tag = "4")]
    pub base: RangeReadPoint,
    /// For each compare of a wide interval, the digest of the range's keys in it.
    #[prost(message, repeated, tag = "5")]
    pub digests: Vec<IntervalDigest>,
}

impl Vote {
    /// Returns the dry run of a branch.
    pub fn dry_run(&self, succeeded: bool) -> &DryRun {
        if succeeded { &self.success } else { &self.failure }
    }
}

/// The result of a dry run of one branch of a share: its use of the transaction's limits, and its
/// error.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DryRun {
    /// The steps that count toward a limit, and the step that was refused.
    #[prost(message, repeated, tag = "1")]
    pub steps: Vec<DryRunStep>,
}

/// One step of a [`DryRun`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct DryRunStep {
    /// Its index in the whole transaction.
    #[prost(uint32, tag = "1")]
    pub step: u32,
    /// The size of its result, bytes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// The number of keys that it removes from an interval.
    #[prost(uint64, tag = "3")]
    pub keys: u64,
    /// The code of its refusal, as sessions store it; 0 if it ran.
    #[prost(uint32, tag = "4")]
    pub refusal: u32,
    /// The limit that the refusal reports.
    #[prost(uint64, tag = "5")]
    pub detail: u64,
}

/// A read point (revision, log index and clock), with the range and the span of key hashes that it
/// belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RangeReadPoint {
    /// The ID of the range.
    #[prost(uint64, tag = "1")]
    pub range: u64,
    /// First position of the span.
    #[prost(fixed64, tag = "2")]
    pub span_start: u64,
    /// First position after the span; 0 means the top of the ring.
    #[prost(fixed64, tag = "3")]
    pub span_end: u64,
    #[prost(uint64, tag = "4")]
    pub revision: u64,
    #[prost(uint64, tag = "5")]
    pub index: u64,
    /// Range time, milliseconds.
    #[prost(uint64, tag = "6")]
    pub clock_ms: u64,
    /// Whether the transaction made this revision.
    #[prost(bool, tag = "7")]
    pub changed: bool,
}

impl RangeReadPoint {
    /// Returns the span.
    pub fn span(&self) -> Span {
        Span { start: self.span_start, end: self.span_end }
    }

    /// Returns the read point.
    pub fn point(&self) -> ReadPoint {
        let Self { revision, index, clock_ms, .. } = *self;
        ReadPoint { revision: Revision(revision), index: LogIndex(index), clock_ms }
    }
}

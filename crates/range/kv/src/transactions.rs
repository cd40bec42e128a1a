//! The state of two-phase commit in one range (shard): its prepared transactions and its commit
//! decisions.
//!
//! A transaction has *compares* (conditions), and two *branches* of *steps* (operations): success,
//! if all compares hold, and failure. Its *share* in a range is the compares and steps for that
//! range's keys. One run of the protocol is an *attempt*, and the range of the first key is its
//! *home*.
//!
//! Example: a transfer from `alice` in range 1, the home, to `bob` in range 2 takes four log
//! commands.
//! 1. `Prepare`: range 2 does a dry run of both branches, and stores its share as a prepared
//!    *part*. The part holds a *claim* (a lock) on `bob`. Leases can be claimed too.
//! 2. `Decide`: range 1 runs its own share, and stores a *decision*, the commit record.
//! 3. `Finish`: range 2 runs the chosen branch, and deletes the part.
//! 4. `Forget`: range 1 deletes the decision.
//!
//! Any other command that needs `bob` meanwhile is refused, and its leader proposes it again later.
//!
//! All parts and decisions are kept in memory, and written through to the engine's `meta` column
//! family. Times are in *range time*, the replicated clock that log entries carry.
//!
//! Invariant: the claims of two stored parts do not conflict.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_lsm::{Engine, Family, ReadPoint};
use holdfast_model::{LeaseId, Revision};
use prost::Message;

use crate::command::{Attempt, PARTS_BYTES_MAX, PARTS_MAX, RangeReadPoint, TxnShare};
use crate::records::{DECISION, PART, RevisionSample, SWEEP, attempt_key, decode_record};
use crate::{Claims, Refusal, Result};

/// Range time for which automatic compaction keeps the revision on which a share ran. The
/// coordinating node may still read key intervals at that revision, or rebuild results that it has
/// lost.
const READ_REVISION_KEPT_MS: u64 = 10_000;
/// Minimum range time between two such revisions that are recorded.
const READ_REVISION_SPACING_MS: u64 = 1_000;

/// A share of a transaction that waits for its decision.
#[derive(Clone, PartialEq, Message)]
pub struct PreparedPart {
    #[prost(message, required, tag = "1")]
    pub attempt: Attempt,
    /// The hash of the transaction's first key, which identifies the home.
    #[prost(fixed64, tag = "2")]
    pub home: u64,
    /// Range time of its `Prepare`, milliseconds.
    #[prost(uint64, tag = "3")]
    pub clock_ms: u64,
    /// Its steps. The compares are not stored.
    #[prost(message, required, tag = "4")]
    pub share: TxnShare,
    #[prost(message, required, tag = "5")]
    pub claims: Claims,
    /// Hashes of the results that `Prepare` got for the failure and the success branch.
    #[prost(fixed64, repeated, tag = "6")]
    pub(crate) result_hashes: Vec<u64>,
}

/// A committed attempt, of which some parts may not have finished. An abort has no record.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Decision {
    /// The ID of the attempt.
    #[prost(fixed64, tag = "1")]
    pub attempt: u64,
    /// Whether all compares held.
    #[prost(bool, tag = "2")]
    pub succeeded: bool,
    /// For each part, a position on the hash ring that its range owns.
    #[prost(fixed64, repeated, tag = "3")]
    pub parts: Vec<u64>,
    /// Range time of its `Decide`, milliseconds.
    #[prost(uint64, tag = "4")]
    pub clock_ms: u64,
}

/// The parts of a range at one moment.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PreparedParts {
    by_attempt: BTreeMap<u64, Arc<PreparedPart>>,
    bytes: usize,
}

/// The state of a range's transactions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transactions {
    pub parts: Arc<PreparedParts>,
    pub decisions: Arc<BTreeMap<u64, Arc<Decision>>>,
    /// The leases whose keys in other ranges have to be examined; see `apply/remote_leases.rs`.
    pub sweeps: Arc<BTreeSet<LeaseId>>,
    /// The revisions on which shares have recently run, ascending. They are only a hint for the
    /// leader, and are not replicated.
    read_revisions: Vec<RevisionSample>,
}

impl PreparedParts {
    /// Returns the parts, by the ID of their attempt.
    pub fn iter(&self) -> impl Iterator<Item = &PreparedPart> {
        self.by_attempt.values().map(Arc::as_ref)
    }

    /// Returns the number of parts.
    pub fn len(&self) -> usize {
        self.by_attempt.len()
    }

    /// Whether there is no part.
    pub fn is_empty(&self) -> bool {
        self.by_attempt.is_empty()
    }

    /// Whether the attempt with this ID has a part.
    pub fn contains(&self, attempt: u64) -> bool {
        self.by_attempt.contains_key(&attempt)
    }

    /// Returns the part of the attempt with this ID.
    pub fn get(&self, attempt: u64) -> Option<&PreparedPart> {
        self.by_attempt.get(&attempt).map(Arc::as_ref)
    }

    /// Returns the parts whose claims conflict with `claims`.
    pub fn conflicting(&self, claims: &Claims) -> impl Iterator<Item = &PreparedPart> {
        self.iter().filter(|part| claims.conflicts(&part.claims))
    }

    /// Returns [`Refusal::Claimed`] if `claims` are not free.
    pub fn refusal(&self, claims: &Claims) -> Option<Refusal> {
        let oldest = self.conflicting(claims).map(|part| part.attempt).min()?;
        Some(Refusal::Claimed { by: oldest.id, must_abort: false })
    }

    /// Whether a part keeps a key alive whose TTL has passed at range time `clock_ms`.
    pub(crate) fn has_overdue(&self, clock_ms: u64) -> bool {
        self.iter().any(|part| part.claims.is_overdue(clock_ms))
    }

    /// Whether a snapshot may keep `Expire` from removing keys at range time `clock_ms`.
    pub fn delay_expiry(&self, clock_ms: u64) -> bool {
        let mut claims = self.iter().flat_map(|part| part.claims.of_snapshot());
        claims.any(|claim| (1..=clock_ms).contains(&claim.due_ms))
    }

    pub(crate) fn has_capacity_for(&self, part: &PreparedPart) -> bool {
        self.len() < PARTS_MAX && self.bytes + part.encoded_len() <= PARTS_BYTES_MAX
    }

    /// Adds a part, unless its attempt has one.
    pub(crate) fn insert(&mut self, part: &Arc<PreparedPart>) {
        self.by_attempt.entry(part.attempt.id).or_insert_with(|| {
            self.bytes += part.encoded_len();
            part.clone()
        });
    }

    pub(crate) fn remove(&mut self, attempt: u64) -> Option<Arc<PreparedPart>> {
        self.by_attempt.remove(&attempt).inspect(|part| self.bytes -= part.encoded_len())
    }

    pub(crate) fn union(&self, other: &Self) -> Self {
        let mut both = self.clone();
        other.by_attempt.values().for_each(|part| both.insert(part));
        both
    }
}

impl Transactions {
    /// Reads the parts and decisions of the engine's state at `point`.
    pub fn load(engine: &Engine, point: ReadPoint) -> Result<Self> {
        let records = |prefix| {
            let bound = |attempt| std::ops::Bound::<Bytes>::Included(attempt_key(prefix, attempt));
            engine.scan(Family::Meta, (bound(0), bound(u64::MAX)), point, false)
        };
        let (mut parts, mut decisions) = (PreparedParts::default(), BTreeMap::new());
        for found in records(PART)? {
            parts.insert(&Arc::new(decode_record("meta", found?.1.value)?));
        }
        for found in records(DECISION)? {
            let decision: Decision = decode_record("meta", found?.1.value)?;
            decisions.insert(decision.attempt, Arc::new(decision));
        }
        let mut sweeps = BTreeSet::new();
        for found in records(SWEEP)? {
            sweeps.insert(LeaseId(decode_record("meta", found?.1.value)?));
        }
        Ok(Self {
            sweeps: Arc::new(sweeps),
            parts: Arc::new(parts),
            decisions: Arc::new(decisions),
            read_revisions: Vec::new(),
        })
    }

    /// Records the revision on which a share runs, so that automatic compaction keeps it for a
    /// while.
    pub fn retain_read_revision(
        &mut self,
        RangeReadPoint { clock_ms, revision, .. }: RangeReadPoint,
    ) {
        self.read_revisions.retain(|sample| is_recent(sample, clock_ms));
        let is_apart = |last: &RevisionSample| {
            clock_ms.saturating_sub(last.clock_ms) >= READ_REVISION_SPACING_MS
        };
        if self.read_revisions.last().is_none_or(is_apart) {
            self.read_revisions.push(RevisionSample { clock_ms, revision });
        }
    }

    /// Returns the oldest revision that a coordinator is likely to read at range time `now_ms`.
    pub fn oldest_retained_revision(&self, now_ms: u64) -> Option<Revision> {
        self.read_revisions
            .iter()
            .find(|sample| is_recent(sample, now_ms))
            .map(|sample| Revision(sample.revision))
    }
}

fn is_recent(sample: &RevisionSample, now_ms: u64) -> bool {
    now_ms.saturating_sub(sample.clock_ms) < READ_REVISION_KEPT_MS + READ_REVISION_SPACING_MS
}

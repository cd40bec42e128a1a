//! The types that the router and the replicas exchange: a read ([`Query`]), its requirements
//! ([`ReadSpec`]) and its result, and the result of a command ([`CommandResult`]).
//!
//! Terms:
//! * A *range* is one shard. Its *epoch* increases with each split.
//! * A *point* is a revision of a range, with the time of the range's replicated clock. A caller's
//!   *read points* are those that it has already seen, so that it reads its own writes.
//! * A *command* is a write request that is proposed to Raft, with one *item* for each operation.
//! * A *claim* is the lock that a transaction across ranges holds on a key.
//! * *Live data* is the newest version of each key.
//! * A `Header` names the range, node and revision of a response.

use std::borrow::Cow;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_model::{LeaseId, RangeEpoch, RangeId};
use holdfast_wire::v1::ErrorCode;

// These queries have the same form on this node and between nodes; `peer.proto` defines them.
pub(crate) use holdfast_wire::peer::v1::{
    ForwardLeases as LeasesQuery, ForwardLocks as LocksQuery, ForwardScan as ScanQuery,
    ForwardVersions as VersionsQuery,
};

use crate::disk::ReadKind;
use crate::memory::ResponseBudget;
use crate::types::{
    ApiError, Header, HistoryPoint, LeaseState, ListedLease, Password, ReadLevel, RequiredRole,
    Staleness,
};

/// The result of one item in the terms of the API: an outcome that is not a refusal, or an error.
pub(crate) type ItemResult = Result<kv::Outcome, ApiError>;

/// Time that a caller should wait before it retries when a range has too many sessions, prepared
/// transactions, or waiters for a lock.
const FULL_RETRY: Duration = Duration::from_millis(100);
/// Keys of a lease that are read together.
pub(crate) const LEASE_KEYS_TOGETHER: usize = 1_000;

/// The result of a command that was executed.
#[derive(Clone, Debug)]
pub(crate) struct CommandResult {
    pub header: Header,
    /// One per item.
    pub items: Vec<ItemResult>,
}

impl CommandResult {
    /// Returns the error if every item belongs to another range. If only some do, because the range
    /// split during a batch, others may have been executed and must not be repeated.
    pub fn misrouted_error(&self) -> Option<&ApiError> {
        let may_retry_elsewhere =
            |item: &ItemResult| item.as_ref().is_err_and(ApiError::may_retry_elsewhere);
        let error = self.items.first().and_then(|item| item.as_ref().err());
        error.filter(|_| self.items.iter().all(may_retry_elsewhere))
    }

    /// Whether nothing was executed because users changed after the command was authorized.
    pub fn is_outdated(&self) -> bool {
        let outdated = Err(ApiError::Auth(kv::AuthRefusal::AuthOldRevision));
        !self.items.is_empty() && self.items.iter().all(|item| *item == outdated)
    }

    /// The outcome of a command of one item, and the header at its revision.
    pub fn single(self) -> Result<(Header, kv::Outcome), ApiError> {
        let missing = || Err(ApiError::BadResult("a command returned no result".into()));
        let outcome = self.items.into_iter().next().unwrap_or_else(missing)?;
        Ok((with_revision(self.header, &outcome), outcome))
    }
}

/// The requirements of a read.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadSpec {
    pub level: ReadLevel,
    pub max_staleness: Option<Duration>,
    /// The point that the replica must have reached.
    pub min: Option<HistoryPoint>,
    /// The range for which `min` was chosen among the read points of the caller, if it has any.
    pub routed_to: Option<RangeId>,
    /// The only epoch at which a replica may respond; 0 = any. The router sets it.
    pub epoch: RangeEpoch,
    /// The point to read at instead of the newest. With a clock of 0 it is an older revision that a
    /// user named, at which expired keys are not hidden.
    pub at: Option<HistoryPoint>,
    /// Bytes that lookups of many keys may still add to their shared response.
    pub size_budget: ResponseBudget,
    /// Whether this belongs to a request that has passed the keyspace's rate limit. It is charged,
    /// but not rejected: the request would have to restart, and would cost as much each time.
    pub passed_rate_limit: bool,
    /// Whether the node that has received the request applies the rate limit, and no other does.
    pub is_charged: bool,
    /// Whether this is one of the reads of a request to several ranges. It waits only for the
    /// claims that exist when it begins.
    pub is_multi_range: bool,
}

impl ReadSpec {
    /// Returns the requirements of an attempt at `range` that is planned for `epoch`.
    pub fn at_range(&self, range: RangeId, epoch: RangeEpoch) -> Cow<'_, Self> {
        let mut spec = Cow::Borrowed(self);
        if epoch != self.epoch {
            spec.to_mut().epoch = epoch;
        }
        if self.routed_to.is_some_and(|first| first != range) {
            // A split has moved the key to a new range, which may never reach a point of the old
            // one. A linearizable read has everything that the caller has seen.
            let spec = spec.to_mut();
            (spec.level, spec.max_staleness, spec.min) = (ReadLevel::Linearizable, None, None);
        }
        spec
    }
}

/// The state that a query reads.
#[derive(Clone, Copy)]
pub(crate) enum ReadAt {
    Newest,
    /// The newest state if it has no claims, or else this point, whose claims have been checked.
    Unclaimed(kv::ReadPoint),
    /// The point that the request specifies.
    Requested(HistoryPoint),
}

/// A read operation on a replica.
#[derive(Clone, Debug)]
pub(crate) enum Query {
    Get(Bytes),
    GetMany(Vec<Bytes>),
    Scan(ScanQuery),
    /// Whether keys are unchanged since a point. It validates a consistent read of several ranges.
    Unchanged(Box<UnchangedQuery>),
    Lease {
        id: LeaseId,
        keys: bool,
    },
    /// The leases after a given ID, in order.
    Leases(LeasesQuery),
    Lock(Bytes),
    /// The held locks after a given name, in order.
    Locks(LocksQuery),
    /// The versions of a key.
    Versions(VersionsQuery),
    /// The size of one page of the live data, from a key on.
    Size(Bytes),
    /// A transaction of the etcd API that only reads.
    Etcd(kv::command::EtcdTxn),
    /// Whether the caller has a role in the keyspace.
    Role(RequiredRole),
    /// A token for the user, if the password is right.
    Authenticate {
        name: String,
        password: Password,
        /// The address that the caller comes from, if it is known.
        address: Option<IpAddr>,
    },
}

impl Query {
    /// The kind of disk read, such as a lookup or a scan, that is needed if the result is not in
    /// memory. It selects the thread pool.
    pub fn read_kind(&self) -> ReadKind {
        match self {
            Self::Scan(_)
            | Self::Unchanged(_)
            | Self::Leases(_)
            | Self::Locks(_)
            | Self::Versions(_)
            | Self::Etcd(_) => ReadKind::Scan,
            // Counts leave the threads for scans to the reads of clients.
            Self::Size(_) => ReadKind::FullScan,
            _ => ReadKind::Lookup,
        }
    }

    /// Whether a suspended range serves it: operators still count, alter and drop its keyspace.
    pub fn ignores_suspension(&self) -> bool {
        matches!(self, Self::Role(_) | Self::Size(_))
    }

    /// Whether the query is about users, not about keys.
    pub fn is_about_users(&self) -> bool {
        matches!(self, Self::Role(_) | Self::Authenticate { .. })
    }
}

/// Converts a number of items to the `limit` of a query.
pub(crate) fn query_limit(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Asks whether `keys` are still as they were at the point `since`.
#[derive(Clone, Debug)]
pub(crate) struct UnchangedQuery {
    pub since: HistoryPoint,
    pub keys: kv::KeySet,
}

/// The result of a query.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum QueryResult {
    Get(Option<kv::Entry>),
    GetMany(Vec<Option<kv::Entry>>),
    Page(Page),
    Unchanged(bool),
    Lease(Option<LeaseState>),
    Leases(Vec<ListedLease>),
    Lock(kv::LockState),
    Locks(Vec<(Bytes, kv::LockState)>),
    Versions(kv::Versions),
    Size(kv::SizePage),
    /// A rejection, of any query, becomes an error before the reply leaves the replica's node.
    Etcd(Result<kv::EtcdOutcome, kv::Refusal>),
    /// The caller has the role.
    Role,
    /// A token; `None` if the password is wrong.
    Token(Option<String>),
}

/// Entries in the order of the scan.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Page {
    pub entries: Vec<kv::Entry>,
    /// The key that the next page begins with (reverse: ends before); `None` = nothing is left.
    pub resume: Option<Bytes>,
    /// Whether the next entry was left out because it is long.
    pub next_is_long: bool,
}

/// The response to a read.
#[derive(Clone, Debug)]
pub(crate) struct ReadResponse {
    pub header: Header,
    /// The current time of the range in milliseconds; 0 from a node of an earlier release.
    pub now_ms: u64,
    pub staleness: Option<Staleness>,
    pub reply: QueryResult,
}

impl ReadResponse {
    /// The point that was read.
    pub fn point(&self) -> HistoryPoint {
        HistoryPoint { revision: self.header.revision, clock_ms: self.header.clock_ms }
    }
}

/// Converts a rejection by the state machine into an error. Other outcomes stay as they are.
pub(crate) fn refusal_to_error(outcome: kv::Outcome) -> ItemResult {
    match outcome {
        kv::Outcome::Refused(refusal) => Err(refused(&refusal)),
        outcome => Ok(outcome),
    }
}

/// Converts a refusal into an error for the caller.
pub(crate) fn refused(refusal: &kv::Refusal) -> ApiError {
    use kv::Refusal as R;
    let text = refusal.to_string();
    match *refusal {
        R::SessionExpired => ApiError::SessionExpired,
        R::SessionStale { watermark } => ApiError::SessionStale { watermark },
        R::SessionUnanswered { .. }
        | R::SessionMemory { .. }
        | R::SessionTableFull { .. }
        | R::TooManyParts
        | R::LockQueueFull { .. } => ApiError::Overloaded { what: text, retry_after: FULL_RETRY },
        R::Claimed { .. } => ApiError::GaveWay,
        R::TermEnded | R::NotReady => ApiError::NotReady(text),
        R::SessionOwner => ApiError::PermissionDenied,
        R::WrongSpan { epoch } => ApiError::wrong_span(epoch, text),
        R::NotANumber | R::Overflow => ApiError::NotANumber(text),
        R::LeaseNotFound => ApiError::LeaseNotFound,
        R::LeaseExists => ApiError::AlreadyExists("the lease".into()),
        R::LeaseFull { .. }
        | R::KeyNotFound
        | R::NotSuspended
        | R::Unsplittable(_)
        | R::StaleConfiguration { .. }
        | R::TooManyAlarms { .. } => ApiError::FailedPrecondition(text),
        R::Auth(refusal) => ApiError::Auth(refusal),
        R::Suspended => ApiError::Suspended,
        R::NoSpace => ApiError::DiskFull,
        R::Corrupt => ApiError::Corrupt,
        R::LockNotHeld => ApiError::LockNotHeld,
        R::Compacted { oldest } => ApiError::Compacted { oldest: oldest.0 },
        R::FutureRevision { newest } => ApiError::FutureRevision { newest: newest.0 },
        R::DuplicateKey => ApiError::DuplicateKey,
        R::SessionPayload => ApiError::SequenceNumberReused,
        R::ResultTooLarge { limit } => ApiError::ResultTooLarge { limit },
        R::TooManyKeys { .. } | R::Malformed { .. } => ApiError::Invalid(text),
    }
}

/// The header of a change, with the revision that it made if the outcome has one. Nodes of an
/// earlier release respond with the revision of the whole batch.
pub(crate) fn with_revision(header: Header, outcome: &kv::Outcome) -> Header {
    let revision = match outcome {
        kv::Outcome::Applied(mutation) => mutation.revision,
        kv::Outcome::Txn(txn) => txn.revision,
        kv::Outcome::Etcd(etcd) => etcd.revision,
        kv::Outcome::Lease(lease) => lease.revision,
        _ => header.revision,
    };
    Header { revision, ..header }
}

/// Extracts the outcome of a lock operation from a response.
pub(crate) fn lock_outcome(
    (header, outcome): (Header, kv::Outcome),
) -> Result<(Header, kv::LockOutcome), ApiError> {
    match outcome {
        kv::Outcome::Lock(lock) => Ok((header, lock)),
        other => Err(ApiError::unexpected("lock", &other)),
    }
}

/// Explains the error of a node of an earlier release, which does not know the query.
pub(crate) fn explain_unsupported_query(what: &str, error: ApiError) -> ApiError {
    match error.info().code() {
        ErrorCode::Malformed => {
            let text = format!("{what} (the range is on a node that runs an older version)");
            ApiError::Unimplemented(text)
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_of_which_an_item_was_carried_out_is_not_sent_again_as_a_whole() {
        let moved = || Err(ApiError::NotHere("the key is not in this range".into()));
        let done = || Ok(kv::Outcome::Applied(kv::Mutation::default()));
        let proposed = |items| CommandResult { header: Header::default(), items };
        assert!(proposed(vec![moved(), moved()]).misrouted_error().is_some());
        assert!(proposed(vec![moved(), done()]).misrouted_error().is_none());
        assert!(proposed(vec![done(), moved()]).misrouted_error().is_none());
        assert!(proposed(vec![Err(ApiError::LeaseNotFound)]).misrouted_error().is_none());
        assert!(proposed(Vec::new()).misrouted_error().is_none());
    }

    #[test]
    fn a_defect_tells_no_values() {
        let entry = kv::Entry { value: "secret".into(), ..kv::Entry::default() };
        let error = ApiError::unexpected("lease", &QueryResult::Get(Some(entry))).to_string();
        assert!(error.ends_with("returned the unexpected result Get"), "{error}");
    }
}

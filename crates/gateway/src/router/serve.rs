//! Operations on a replica of this node, where all calls end, local and forwarded.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_kv as kv;
use holdfast_kv::command::EtcdOperation;
use holdfast_model::limits::{RANGE_DELETE_KEYS_MAX, REQUEST_BYTES_MAX, SCAN_PAGE_BYTES_MAX};
use holdfast_model::{LeaseId, RangeId, Revision};
use holdfast_replica::{ProposeError, ReadError, ReadRequest, Replica};
use holdfast_runtime::Deadline;

use super::Gateway;
use super::allow::is_outdated;
use super::attempt::not_hosted;
use super::disk::Effort;
use super::outcome::{self, ItemResult};
use super::room::Room;
use super::write::with_revision;
use crate::api::{
    ApiError, Header, LeaseState, ListedLease, Password, Point, ReadLevel, RequiredRole, Staleness,
};
use crate::auth::Identity;
use crate::users::Caller;

/// Maximum number of threads that read the keys of one request from the disk at the same time.
const COLD_PARTS_MAX: usize = 8;
/// Keys of a lease that are read together.
pub(super) const LEASE_KEYS_TOGETHER: usize = 1_000;
/// Time that a follower read waits for a revision that it names and this replica has not reached:
/// another node may have returned that revision to the caller, and it will arrive here soon.
const REVISION_WAIT: Duration = Duration::from_millis(100);
/// Maximum number of restarts of a read of the newest state that compaction has overtaken.
const RESTARTS_MAX: usize = 64;
/// Attempts to authorize a call whose keyspace's users keep changing.
const JUDGED_MAX: usize = 3;

/// The result of a command that was carried out.
#[derive(Clone, Debug)]
pub(crate) struct Proposed {
    pub header: Header,
    /// One per item.
    pub items: Vec<ItemResult>,
}

impl Proposed {
    /// Returns the error if every item belongs to another range. If only some do, because the range
    /// was split under a batch, others may have been carried out and must not be repeated.
    pub fn elsewhere(&self) -> Option<&ApiError> {
        let is_elsewhere = |item: &ItemResult| item.as_ref().is_err_and(ApiError::is_elsewhere);
        let error = self.items.first().and_then(|item| item.as_ref().err());
        error.filter(|_| self.items.iter().all(is_elsewhere))
    }

    /// Whether nothing was carried out because users changed after the command was authorized.
    fn is_outdated(&self) -> bool {
        let outdated = Err(ApiError::Auth(kv::AuthRefusal::AuthOldRevision));
        !self.items.is_empty() && self.items.iter().all(|item| *item == outdated)
    }

    /// The outcome of a command of one item, and the header at its revision.
    pub fn single(self) -> Result<(Header, kv::Outcome), ApiError> {
        let missing = || Err(ApiError::BadResult("a command came back without its outcome".into()));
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
    pub min: Option<Point>,
    /// The point to read at instead of the newest. With a clock of 0 it is an older revision that a
    /// user named, at which expired keys are not hidden.
    pub at: Option<Point>,
    /// Bytes that lookups of many keys may still add to their common answer.
    pub room: Room,
    /// Whether this is a part of a call that the keyspace's rate has admitted. It is charged, but
    /// not refused: the call would have to begin again, and would cost as much each time.
    pub is_admitted: bool,
}

/// A read operation on a replica.
#[derive(Clone, Debug)]
pub(crate) enum Query {
    Get(Bytes),
    GetMany(Vec<Bytes>),
    Scan(ScanQuery),
    Lease {
        id: LeaseId,
        keys: bool,
    },
    /// Leases after one, by id.
    Leases {
        after: LeaseId,
        limit: usize,
    },
    Lock(Bytes),
    /// Held locks after one, by name.
    Locks {
        prefix: Bytes,
        after: Bytes,
        limit: usize,
    },
    /// The versions of a key.
    Versions {
        key: Bytes,
        limit: usize,
    },
    /// A transaction that only reads.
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
    /// Effort of the read if memory does not hold the answer.
    fn effort(&self) -> Effort {
        match self {
            Self::Scan(_)
            | Self::Leases { .. }
            | Self::Locks { .. }
            | Self::Versions { .. }
            | Self::Etcd(_) => Effort::Walk,
            _ => Effort::Lookup,
        }
    }

    /// Whether the query is about users, not about keys.
    pub fn is_about_users(&self) -> bool {
        matches!(self, Self::Role(_) | Self::Authenticate { .. })
    }
}

/// Part of a scan.
#[derive(Clone, Debug)]
pub(crate) struct ScanQuery {
    pub start: Bytes,
    /// Empty = to the last key.
    pub end: Bytes,
    pub limit: usize,
    pub bytes_max: usize,
    /// Whether a first entry that is longer than `bytes_max` by itself is left out.
    pub spares_long: bool,
    pub keys_only: bool,
    pub reverse: bool,
}

/// The answer of a replica.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reply {
    Get(Option<kv::Entry>),
    GetMany(Vec<Option<kv::Entry>>),
    Page(Page),
    Lease(Option<LeaseState>),
    Leases(Vec<ListedLease>),
    Lock(kv::LockState),
    Locks(Vec<(Bytes, kv::LockState)>),
    Versions(kv::Versions),
    /// A refusal, of any query, becomes an error before the answer leaves the replica's node.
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
    /// The key the next part begins with (reverse: ends before); `None` = nothing is left.
    pub resume: Option<Bytes>,
    /// Whether the next entry was left out because it is long.
    pub next_is_long: bool,
}

/// An answered read.
#[derive(Clone, Debug)]
pub(crate) struct ReadAnswer {
    pub header: Header,
    /// The current time of the range, milliseconds; 0 if a node of an earlier release answered.
    pub now_ms: u64,
    pub staleness: Option<Staleness>,
    pub reply: Reply,
}

impl ReadAnswer {
    /// The point the answer was formed at.
    pub fn point(&self) -> Point {
        Point { revision: self.header.revision, clock_ms: self.header.clock_ms }
    }
}

/// Authorizes `command` of `who`, stamps it with the user, and proposes it on `replica`.
pub(crate) async fn write(
    gateway: &Gateway,
    replica: &Replica,
    who: &Identity,
    command: &mut kv::Command,
    deadline: Deadline,
) -> Result<Proposed, ApiError> {
    let mut judged = 0;
    let budget = gateway.budget(replica.options().range, who);
    loop {
        gateway.allow_command(replica, who, command, deadline).await?;
        let _admitted = gateway.admit_command(budget.as_ref(), command)?;
        judged += 1;
        let mut proposed = propose_or_renew(gateway, replica, command, deadline).await?;
        if judged >= JUDGED_MAX || !proposed.is_outdated() {
            gateway.count_command(replica.options().range, who, command, &proposed.items);
            if let Some(budget) = &budget {
                gateway.charge_command(budget, command, &mut proposed.items);
            }
            return Ok(proposed);
        }
    }
}

async fn propose_or_renew(
    gateway: &Gateway,
    replica: &Replica,
    command: &kv::Command,
    deadline: Deadline,
) -> Result<Proposed, ApiError> {
    if let Some(leases) = renewals_of(command) {
        return renew(gateway, replica, leases, deadline).await;
    }
    let mut proposed = replica.propose(command, deadline).await;
    let range = replica.options().range;
    if proposed == Err(ProposeError::DiskFull) && gateway.parts.local.has_room_again(range) {
        // A deletion makes room at once, not only when sizes are compared again.
        proposed = replica.propose(command, deadline).await;
    }
    match proposed {
        Ok(committed) => Ok(Proposed {
            header: Header {
                revision: committed.point.revision,
                clock_ms: committed.point.clock_ms,
                term: committed.term,
                epoch: committed.epoch,
                ..gateway.header_of(replica)
            },
            items: committed.outcomes.into_iter().map(outcome::sorted).collect(),
        }),
        Err(error) => Err(proposal_error(gateway, range, error, deadline)),
    }
}

/// The leases of a command that only renews.
fn renewals_of(command: &kv::Command) -> Option<Vec<LeaseId>> {
    match (&command.session, command.items.as_slice()) {
        (None, [kv::Item { operation: Some(kv::Operation::Renew(renew)), .. }]) => {
            Some(renew.leases.iter().copied().map(LeaseId).collect())
        }
        _ => None,
    }
}

/// Renews leases together with other renewals at the same time.
async fn renew(
    gateway: &Gateway,
    replica: &Replica,
    leases: Vec<LeaseId>,
    deadline: Deadline,
) -> Result<Proposed, ApiError> {
    match replica.renew(leases, deadline).await {
        Ok(renewed) => {
            let header = Header {
                revision: renewed.point.revision,
                clock_ms: renewed.point.clock_ms,
                term: renewed.term,
                epoch: renewed.epoch,
                ..gateway.header_of(replica)
            };
            Ok(Proposed { header, items: vec![Ok(kv::Outcome::Renewed(renewed.renewals))] })
        }
        Err(error) => Err(proposal_error(gateway, replica.options().range, error, deadline)),
    }
}

fn proposal_error(
    gateway: &Gateway,
    range: RangeId,
    error: ProposeError,
    deadline: Deadline,
) -> ApiError {
    match error {
        ProposeError::NotLeader { leader: Some((_, node)) } => {
            gateway.not_leader(range, Some(node))
        }
        ProposeError::NotLeader { leader: None } => no_leader(range),
        ProposeError::Overloaded { budget, retry_after } => {
            ApiError::Overloaded { what: budget.to_owned(), retry_after }
        }
        ProposeError::DiskFull => no_growth(gateway, range),
        ProposeError::DiskBehind { retry_after } => disk_behind(gateway, range, retry_after),
        ProposeError::TooLarge { bytes, max } => ApiError::TooLarge {
            what: "bytes of one change".to_owned(),
            limit: max as u64,
            given: bytes as u64,
        },
        ProposeError::Deadline => ApiError::Deadline(format!("range {} is busy", range.0)),
        ProposeError::Unknown(reason) => {
            ApiError::OutcomeUnknown { reason: reason.to_owned(), deadline: deadline.has_passed() }
        }
        ProposeError::Stopped => stopped(range),
    }
}

/// The reason why a range led by this node refuses growth.
fn no_growth(gateway: &Gateway, range: RangeId) -> ApiError {
    if let Some(error) = gateway.quota_used_up(range) {
        return error;
    }
    // Growth is refused only until another node has taken the range over; the call can wait.
    if gateway.parts.local.is_leaving_for_room(range) {
        return ApiError::NotReady(format!(
            "the disk of the leader of range {} is full; another node is taking over",
            range.0
        ));
    }
    ApiError::DisksFull(gateway.parts.local.full_disks(range))
}

/// The reason why a range led by this node takes no writes until its disk has caught up.
fn disk_behind(gateway: &Gateway, range: RangeId, retry_after: Duration) -> ApiError {
    // Another node may lead already: this one learns of it only when its disk answers.
    if gateway.parts.local.is_leaving_for_room(range) {
        return ApiError::NotReady(format!(
            "the disk of the leader of range {} is behind; another node is taking over",
            range.0
        ));
    }
    ApiError::Overloaded { what: "writes that wait for the disk".to_owned(), retry_after }
}

fn no_leader(range: RangeId) -> ApiError {
    ApiError::NoQuorum(format!("range {} has no leader that reaches a quorum", range.0))
}

fn stopped(range: RangeId) -> ApiError {
    ApiError::NotHere(format!("the replica of range {} on this node has stopped", range.0))
}

/// Answers `query` of `who` from `replica`. If `gives_up` returns while the read waits for the
/// leader or for entries, it fails with that error.
pub(crate) async fn read(
    gateway: &Gateway,
    replica: &Replica,
    who: &Identity,
    spec: &ReadSpec,
    query: &Query,
    deadline: Deadline,
    gives_up: impl Future<Output = ApiError>,
) -> Result<ReadAnswer, ApiError> {
    let request = ReadRequest {
        level: spec.level,
        max_staleness: spec.max_staleness,
        min_point: spec.min.map(|point| (point.revision, point.clock_ms)),
        deadline,
    };
    let budget = gateway.budget(replica.options().range, who);
    let _admitted = gateway.admit_query(budget.as_ref(), spec, query)?;
    await_revision(replica, spec, query, deadline).await;
    let permitted = tokio::select! {
        biased;
        permitted = gateway.permission(replica, &request) => permitted,
        error = gives_up => return Err(error),
    };
    let view = match permitted {
        Ok(view) => view,
        Err(error) => return Err(read_error(gateway, replica.options().range, error, spec)),
    };
    if view.reader.is_corrupt() && !query.is_about_users() {
        return Err(ApiError::Corrupt);
    }
    let header = Header { term: view.term, epoch: view.epoch, ..gateway.header_of(replica) };
    let staleness = (spec.level == ReadLevel::Follower)
        .then_some(view.staleness)
        .flatten()
        .map(|bound| Staleness { bound: bound.bound, clock_based: bound.clock_based });
    let range = replica.options().range;
    let answer = judged_answer(gateway, range, view.reader, who, spec, query, deadline).await?;
    let (point, mut reply) = answer;
    if let Reply::Etcd(Err(refusal)) = &reply {
        return Err(outcome::refused(refusal));
    }
    let now_ms = replica.range_time_ms();
    adjust_expiries(&mut reply, point, now_ms);
    gateway.count_query(range, who, spec.level, query, &reply);
    if let Some(budget) = &budget {
        gateway.charge_query(budget, query, &reply);
    }
    let header = Header { revision: point.revision, clock_ms: point.clock_ms, ..header };
    Ok(ReadAnswer { header, now_ms, staleness, reply })
}

/// Adjusts the expiry times of leases and locks; see [`adjusted_expiry`].
fn adjust_expiries(reply: &mut Reply, point: kv::ReadPoint, now_ms: u64) {
    let adjust = |expires_at_ms: &mut u64| {
        *expires_at_ms = adjusted_expiry(*expires_at_ms, point, now_ms);
    };
    match reply {
        Reply::Lease(Some(lease)) => adjust(&mut lease.expires_at_ms),
        Reply::Leases(leases) => {
            leases.iter_mut().for_each(|lease| adjust(&mut lease.expires_at_ms));
        }
        Reply::Lock(lock) if lock.is_held() => adjust(&mut lock.expires_at_ms),
        Reply::Locks(locks) => {
            locks.iter_mut().for_each(|(_, lock)| adjust(&mut lock.expires_at_ms));
        }
        _ => {}
    }
}

/// The expiry time to return beside the clock of `point`, so that their difference is the remaining
/// time at range time `now_ms`. The clock of a read point stands still while nothing is written,
/// and the header cannot carry another one: callers send it back in order to read nothing older.
fn adjusted_expiry(expires_at_ms: u64, point: kv::ReadPoint, now_ms: u64) -> u64 {
    point.clock_ms.saturating_add(expires_at_ms.saturating_sub(now_ms.max(point.clock_ms)))
}

/// Waits a moment for a revision that a follower read names. The read itself finds out whether the
/// revision has arrived.
async fn await_revision(replica: &Replica, spec: &ReadSpec, query: &Query, deadline: Deadline) {
    let named = named_revision(spec, query);
    if spec.level != ReadLevel::Follower || named <= replica.reader().point().revision {
        return;
    }
    let deadline = Deadline::after(REVISION_WAIT.min(deadline.remaining()));
    let request = ReadRequest::new(ReadLevel::Follower, deadline);
    let _ = replica.read(&ReadRequest { min_point: Some((named, 0)), ..request }).await;
}

/// The newest revision that a read names; 0 if it names none.
fn named_revision(spec: &ReadSpec, query: &Query) -> Revision {
    let at = spec.at.map_or(Revision(0), |point| point.revision);
    let Query::Etcd(txn) = query else { return at };
    let steps = txn.success.iter().chain(&txn.failure);
    let ranges = steps.filter_map(|step| match &step.operation {
        Some(EtcdOperation::Range(range)) => u64::try_from(range.revision).ok(),
        _ => None,
    });
    ranges.max().map_or(at, |revision| at.max(Revision(revision)))
}

/// Answers `query` if the users in the state that is read permit it to `who`.
async fn judged_answer(
    gateway: &Gateway,
    range: RangeId,
    reader: kv::Reader,
    who: &Identity,
    spec: &ReadSpec,
    query: &Query,
    deadline: Deadline,
) -> Result<(kv::ReadPoint, Reply), ApiError> {
    if who.is_system() {
        return answer(gateway, reader, spec, query, deadline).await;
    }
    for _ in 0..JUDGED_MAX {
        let auth = reader.auth().map_err(engine_error)?;
        gateway.allow_query(range, &reader, &auth, who, query, deadline).await?;
        let answer = match query {
            Query::Role(_) => (reader.point(), Reply::Role),
            Query::Authenticate { name, password, address } => {
                let caller = Caller { name, address: *address };
                let token = gateway.token_for(&auth, caller, password, deadline).await?;
                (reader.point(), Reply::Token(token))
            }
            query => answer(gateway, reader.clone(), spec, query, deadline).await?,
        };
        let now = reader.auth().map_err(engine_error)?;
        if !is_outdated(&auth, &now) {
            return Ok(answer);
        }
    }
    Err(ApiError::Auth(kv::AuthRefusal::AuthOldRevision))
}

fn read_error(gateway: &Gateway, range: RangeId, error: ReadError, spec: &ReadSpec) -> ApiError {
    match error {
        ReadError::NotLeader { leader: Some((_, node)) } => gateway.not_leader(range, Some(node)),
        ReadError::NotLeader { leader: None } => no_leader(range),
        ReadError::NoQuorum(reason) => {
            ApiError::NoQuorum(format!("range {} cannot confirm the read: {reason}", range.0))
        }
        ReadError::TooStale { bound } => ApiError::TooStale {
            asked: spec.max_staleness.unwrap_or_default(),
            bound: bound.unwrap_or(Duration::MAX),
        },
        ReadError::Behind { revision, .. } => ApiError::Behind { revision: revision.0 },
        ReadError::Deadline => {
            ApiError::Deadline(format!("range {} did not confirm the read", range.0))
        }
        ReadError::Overloaded => ApiError::Overloaded {
            what: format!("reads that wait on range {}", range.0),
            retry_after: Duration::from_millis(20),
        },
        ReadError::NotMember => not_hosted(range),
        ReadError::Stopped => stopped(range),
    }
}

/// Answers `query` at once if memory holds the answer, otherwise on a thread that may wait for the
/// disk. Also returns the point the answer was formed at.
async fn answer(
    gateway: &Gateway,
    reader: kv::Reader,
    spec: &ReadSpec,
    query: &Query,
    deadline: Deadline,
) -> Result<(kv::ReadPoint, Reply), ApiError> {
    let at = spec.at;
    if let Query::Get(key) = query {
        let cached = pinned(&reader, at, |at| reader.get_cached(key, at)).map_err(engine_error)?;
        if let (point, kv::Cached::Answer(entry)) = cached {
            return Ok((point, Reply::Get(entry)));
        }
    }
    if let Query::GetMany(keys) = query {
        for _ in 0..RESTARTS_MAX {
            if let Some(answered) = get_many(gateway, &reader, spec, keys, deadline).await? {
                return Ok(answered);
            }
        }
        return Err(ApiError::NotReady("history was discarded faster than it was read".into()));
    }
    let (query, effort) = (query.clone(), query.effort());
    let read = move |reader: &kv::Reader| pinned(reader, at, |at| look(reader, at, &query));
    gateway.read_disk(effort, deadline, &reader, read).await
}

/// Looks `keys` up in memory and reads those that are only on disk in parts, on several threads at
/// the same time. Returns `None` if the state was compacted meanwhile: start again.
async fn get_many(
    gateway: &Gateway,
    reader: &kv::Reader,
    spec: &ReadSpec,
    keys: &[Bytes],
    deadline: Deadline,
) -> Result<Option<(kv::ReadPoint, Reply)>, ApiError> {
    let look = |at| {
        // Each attempt takes its own room, so that one cut short by a compaction does not count.
        let taken = spec.room.begin();
        let cached = reader.multi_get_cached_within(keys, at, &|bytes| taken.add(bytes))?;
        Ok((at, taken, cached))
    };
    let (point, (at_point, taken, cached)) = pinned(reader, spec.at, look).map_err(engine_error)?;
    let mut found = vec![None; keys.len()];
    let mut cold = Vec::new();
    for ((cached, slot), key) in cached.ok_or_else(too_large)?.into_iter().zip(&mut found).zip(keys)
    {
        match cached {
            kv::Cached::Answer(entry) => *slot = entry,
            kv::Cached::NeedsIo => cold.push((key.clone(), slot)),
        }
    }
    // Keys that are next to each other are read together.
    cold.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    let part_keys = cold.len().div_ceil(COLD_PARTS_MAX).max(1);
    let reads = cold.chunks(part_keys).map(|part| {
        let keys: Vec<Bytes> = part.iter().map(|(key, _)| key.clone()).collect();
        let taken = taken.clone();
        let read = move |reader: &kv::Reader| {
            reader.multi_get_within(&keys, at_point, &|bytes| taken.add(bytes))
        };
        gateway.read_disk(Effort::Lookup, deadline, reader, read)
    });
    let mut entries = Vec::with_capacity(cold.len());
    for read in join_all(reads).await {
        match read {
            Ok(part) => entries.extend(part.ok_or_else(too_large)?),
            Err(ApiError::Compacted { .. }) if spec.at.is_none() => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    for ((_, slot), entry) in cold.into_iter().zip(entries) {
        *slot = entry;
    }
    taken.keep();
    Ok(Some((point, Reply::GetMany(found))))
}

/// Takes room for the answer of another node, as reading the same keys here would have done.
///
/// # Errors
/// [`ApiError::TooLarge`].
pub(super) fn take_room(room: &Room, reply: &Reply) -> Result<(), ApiError> {
    let Reply::GetMany(found) = reply else { return Ok(()) };
    let bytes = found.iter().flatten().map(|entry| entry.key.len() + entry.value.len()).sum();
    let taken = room.begin();
    if !taken.add(bytes) {
        return Err(too_large());
    }
    taken.keep();
    Ok(())
}

/// The error of a batch whose answer has no room for all that it asks for.
pub(super) fn too_large() -> ApiError {
    let what = "bytes of a batch's answer; ask for fewer keys at a time";
    ApiError::too_large(what, REQUEST_BYTES_MAX, REQUEST_BYTES_MAX + 1)
}

/// Runs `read` at one point: the requested one or the newest. If the newest is compacted before it
/// was read, `read` runs again at a newer one.
fn pinned<T>(
    reader: &kv::Reader,
    at: Option<Point>,
    read: impl Fn(kv::At) -> kv::Result<T>,
) -> kv::Result<(kv::ReadPoint, T)> {
    let mut restarts = 0;
    loop {
        let newest = reader.point();
        let (point, at_point) = match at {
            None => (newest, kv::At::Point(newest)),
            Some(Point { revision, clock_ms: 0 }) => (newest, kv::At::Revision(revision)),
            Some(Point { revision, clock_ms }) => {
                let point = kv::ReadPoint { revision, clock_ms, ..newest };
                (point, kv::At::Point(point))
            }
        };
        match read(at_point) {
            Err(kv::Error::Compacted { .. }) if at.is_none() && restarts < RESTARTS_MAX => {
                restarts += 1;
            }
            answer => return answer.map(|answer| (point, answer)),
        }
    }
}

/// Answers `query` from the engine; waits for the disk.
fn look(reader: &kv::Reader, at: kv::At, query: &Query) -> kv::Result<Reply> {
    match query {
        Query::Get(key) => reader.get(key, at).map(Reply::Get),
        Query::GetMany(keys) => reader.multi_get(keys, at).map(Reply::GetMany),
        Query::Scan(scan) => {
            let request = kv::ScanRequest {
                start: scan.start.clone(),
                end: scan.end.clone(),
                limit: scan.limit,
                bytes_max: scan.bytes_max,
                spares_long: scan.spares_long,
                keys_only: scan.keys_only,
                reverse: scan.reverse,
                at,
            };
            let page = reader.scan(&request)?;
            let kv::Page { entries, resume, next_is_long, .. } = page;
            Ok(Reply::Page(Page { entries, resume, next_is_long }))
        }
        Query::Lease { id, keys } => lease(reader, *id, *keys),
        Query::Leases { after, limit } => {
            let listed = |lease: kv::LeaseInfo| ListedLease {
                id: lease.id,
                ttl_ms: lease.ttl_ms,
                expires_at_ms: lease.expires_at_ms,
            };
            let found = reader.leases(*after, *limit)?;
            Ok(Reply::Leases(found.into_iter().map(listed).collect()))
        }
        Query::Lock(name) => reader.lock(name).map(Reply::Lock),
        Query::Locks { prefix, after, limit } => {
            reader.locks(prefix, after, *limit).map(Reply::Locks)
        }
        // With one more value of any length they still fit into a message between nodes.
        Query::Versions { key, limit } => {
            reader.versions(key, *limit, SCAN_PAGE_BYTES_MAX, at).map(Reply::Versions)
        }
        Query::Etcd(txn) => reader.etcd(txn, at).map(Reply::Etcd),
        Query::Role(_) => Ok(Reply::Role),
        // The engine knows no passwords.
        Query::Authenticate { .. } => Ok(Reply::Token(None)),
    }
}

fn lease(reader: &kv::Reader, id: LeaseId, keys: bool) -> kv::Result<Reply> {
    let Some(info) = reader.lease(id)? else { return Ok(Reply::Lease(None)) };
    let (mut found, mut bytes) = (Vec::new(), 0);
    while keys && found.len() < RANGE_DELETE_KEYS_MAX {
        let after = found.last().cloned().unwrap_or_default();
        let page = reader.lease_keys(id, &after, LEASE_KEYS_TOGETHER)?;
        bytes += page.iter().map(Bytes::len).sum::<usize>();
        if bytes > REQUEST_BYTES_MAX {
            let limit = REQUEST_BYTES_MAX as u64;
            return Ok(Reply::Etcd(Err(kv::Refusal::ResultTooLarge { limit })));
        }
        let is_last = page.len() < LEASE_KEYS_TOGETHER;
        found.extend(page);
        if is_last {
            break;
        }
    }
    let ttl_ms = info.ttl_ms;
    let expires_at_ms = info.expires_at_ms;
    Ok(Reply::Lease(Some(LeaseState { ttl_ms, expires_at_ms, keys: found, held: None })))
}

/// Converts an error of the state machine into the error of a read.
pub(crate) fn engine_error(error: kv::Error) -> ApiError {
    match error {
        kv::Error::Compacted { oldest } => ApiError::Compacted { oldest: oldest.0 },
        kv::Error::Future { newest } => ApiError::FutureRevision { newest: newest.0 },
        kv::Error::WrongSpan { .. } => ApiError::NotHere(error.to_string()),
        kv::Error::Unsettled => ApiError::NotReady(error.to_string()),
        kv::Error::GivenUp => ApiError::Deadline(error.to_string()),
        // The replica retires itself; another one may serve what this one has lost.
        damaged if damaged.is_corruption() => ApiError::NotHere(damaged.to_string()),
        other => ApiError::Internal(other.to_string()),
    }
}

impl Gateway {
    /// The header of an answer from `replica`, without its revision and clock.
    pub(crate) fn header_of(&self, replica: &Replica) -> Header {
        let map = self.parts.map.peek();
        let known = replica.leader();
        let range = replica.options().range;
        Header {
            cluster: map.cluster,
            node: self.parts.local.node(),
            range,
            epoch: map.ranges.get(&range).map_or_else(Default::default, |range| range.epoch),
            leader: known.leader.map(|(_, node)| node),
            term: known.term,
            ..Header::default()
        }
    }

    /// A point that names only a revision; `None` for revision 0.
    pub(crate) fn at_revision(revision: Revision) -> Option<Point> {
        (revision.0 != 0).then_some(Point { revision, clock_ms: 0 })
    }
}

#[cfg(test)]
mod tests {
    use holdfast_kv::command::{EtcdPut, EtcdRange, EtcdTxn};

    use super::*;

    #[test]
    fn a_read_names_the_newest_revision_of_its_point_and_its_ranges() {
        let at = |revision| EtcdRange { revision, ..EtcdRange::default() };
        let step = |revision| EtcdOperation::Range(at(revision)).into();
        let put = EtcdOperation::Put(EtcdPut::default()).into();
        let txn =
            |success, failure| Query::Etcd(EtcdTxn { success, failure, ..EtcdTxn::default() });
        let (now, then) = (ReadSpec::default(), Point { revision: Revision(5), clock_ms: 0 });
        let then = ReadSpec { at: Some(then), ..ReadSpec::default() };
        let named = |spec, query| named_revision(spec, &query).0;
        assert_eq!(named(&now, txn(vec![step(3), step(-1)], vec![step(7), put])), 7);
        assert_eq!(named(&now, txn(vec![step(0)], vec![])), 0);
        assert_eq!(named(&then, Query::Get("k".into())), 5);
        assert_eq!(named(&now, Query::Get("k".into())), 0);
    }

    #[test]
    fn what_is_left_of_a_life_shrinks_while_the_clock_of_the_read_point_stands_still() {
        let point = kv::ReadPoint {
            revision: Revision(1),
            index: holdfast_model::LogIndex(1),
            clock_ms: 10_000,
        };
        let left = |now_ms| adjusted_expiry(40_000, point, now_ms) - point.clock_ms;
        assert_eq!(
            [9_000, 10_000, 35_000, 40_000, 41_000].map(left),
            [30_000, 30_000, 5_000, 0, 0]
        );
    }

    #[test]
    fn answers_of_other_nodes_take_room_until_there_is_none() {
        let value = Bytes::from(vec![0; REQUEST_BYTES_MAX / 2]);
        let entry = kv::Entry { key: "k".into(), value, ..kv::Entry::default() };
        let (room, reply) = (Room::default(), Reply::GetMany(vec![None, Some(entry)]));
        assert_eq!(take_room(&room, &reply), Ok(()));
        assert!(matches!(take_room(&room, &reply), Err(ApiError::TooLarge { .. })));
    }

    #[test]
    fn a_batch_of_which_an_item_was_carried_out_is_not_sent_again_as_a_whole() {
        let moved = || Err(ApiError::NotHere("the key is not in this range".into()));
        let done = || Ok(kv::Outcome::Applied(kv::Mutation::default()));
        let proposed = |items| Proposed { header: Header::default(), items };
        assert!(proposed(vec![moved(), moved()]).elsewhere().is_some());
        assert!(proposed(vec![moved(), done()]).elsewhere().is_none());
        assert!(proposed(vec![done(), moved()]).elsewhere().is_none());
        assert!(proposed(vec![Err(ApiError::LeaseNotFound)]).elsewhere().is_none());
        assert!(proposed(Vec::new()).elsewhere().is_none());
    }
}

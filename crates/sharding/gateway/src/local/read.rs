//! Serves a read on this node's replica of a *range* (shard), which may lag or split meanwhile.
//!
//! Take a linearizable get of `alice`. Its `Query` has the key, and its `ReadSpec` the required
//! freshness and perhaps the expected *epoch*, the range's split counter. The `Executor`:
//! 1. Waits until the replica has applied all that the leader had committed (the *confirmation*).
//! 2. Checks the epoch, the permissions, and that the range is not *suspended*
//!    (`check_not_suspended`): a range rejects clients while data is imported into it. At the end
//!    of an import from etcd (`cutover`), the read first waits for the suspension to end.
//! 3. Waits for the rate limit (`budget`) of its keyspace. This comes late, so that only permitted
//!    reads use the limit, and so that a response is charged soon after its admission. A
//!    follower read that has waited repeats step 1, because its staleness bound has aged.
//! 4. Waits while a transaction across ranges has a lock (*claim*) on `alice`.
//! 5. Reads at one *point*, a revision and a time: from the cache, or else on a disk thread.
//! 6. Charges the response to the budget, and repeats the checks of epoch and suspension.
//!
//! A read that another step has paid for (`ReadSpec::is_charged`) bypasses the budget. `stages`
//! times slow requests.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_kv as kv;
use holdfast_kv::command::EtcdOperation;
use holdfast_model::limits::{REQUEST_BYTES_MAX, SCAN_PAGE_BYTES_MAX};
use holdfast_model::{LeaseId, RangeId, Revision};
use holdfast_replica::{ReadError, ReadRequest, ReadView, Replica};
use holdfast_runtime::Deadline;
use holdfast_runtime::stages;

use super::claims::respects_claims;
use super::epochs::{await_epoch, check_epoch};
use super::{AUTHORIZATIONS_MAX, Executor, claim_timeout, cutover, no_leader, stopped};
use crate::auth::Identity;
use crate::disk::{ReadKind, engine_error};
use crate::memory::too_large;
use crate::permissions::is_outdated;
use crate::query::{
    Page, Query, QueryResult, ReadAt, ReadResponse, ReadSpec, VersionsQuery, refused,
};
use crate::topology::not_hosted;
use crate::types::{ApiError, Header, HistoryPoint, LeaseState, ListedLease, ReadLevel, Staleness};
use crate::users::Caller;

/// Maximum number of threads that read the keys of one request from the disk at the same time.
const DISK_READ_THREADS_MAX: usize = 8;
/// Time that a follower read waits for a revision that it names and this replica has not reached:
/// another node may have returned that revision to the caller, and it will arrive here soon.
const REVISION_WAIT: Duration = Duration::from_millis(100);
/// Maximum number of restarts of a read of the newest state that compaction has overtaken.
const RESTARTS_MAX: usize = 64;

/// A read that its replica may serve.
pub(super) struct Confirmed {
    pub view: ReadView,
    /// The header of the response, without its point.
    header: Header,
}

impl Executor {
    /// Serves `query` of the caller `who` from `replica`. If `abort` completes while the read waits
    /// for the leader or for entries, the read fails with that error.
    pub(crate) async fn query(
        &self,
        replica: &Replica,
        who: &Identity,
        spec: &ReadSpec,
        query: &Query,
        deadline: Deadline,
        abort: impl Future<Output = ApiError>,
    ) -> Result<ReadResponse, ApiError> {
        let _attempt = stages::attempt(replica.options().range.0, 0);
        if cutover::refuses(replica, query) {
            Box::pin(cutover::wait(replica, deadline, || false)).await;
        }
        let request = request_of(spec, deadline);
        if spec.epoch.0 != 0 && spec.level == ReadLevel::Follower {
            // At the other levels, the confirmation waits for every committed split.
            await_epoch(replica, spec.epoch, deadline).await;
        }
        await_revision(replica, spec, query, deadline).await;
        let confirmed = tokio::select! {
            biased;
            confirmed = self.await_confirmation(replica, &request) => confirmed,
            error = abort => return Err(error),
        };
        let range = replica.options().range;
        let view = confirmed.map_err(|error| self.read_error(range, error, spec))?;
        let mut confirmed = self.check_confirmed(replica, spec, query, view)?;
        let view = &mut confirmed.view;
        let result = self.serve_authorized(replica, who, spec, query, &request, view).await;
        self.respond(replica, who, (spec, query), &confirmed, result)
    }

    /// Checks that the state which `view` has confirmed may serve `query`.
    pub(super) fn check_confirmed(
        &self,
        replica: &Replica,
        spec: &ReadSpec,
        query: &Query,
        view: ReadView,
    ) -> Result<Confirmed, ApiError> {
        let epoch = check_epoch(replica, spec.epoch)?;
        if view.reader.is_corrupt() && !query.is_about_users() {
            return Err(ApiError::Corrupt);
        }
        check_not_suspended(replica, query)?;
        let header = Header { term: view.term, epoch, ..self.topology.header_of(replica) };
        Ok(Confirmed { view, header })
    }

    /// Returns the response for the `result` of a read, if the range has not changed meanwhile.
    pub(super) fn respond(
        &self,
        replica: &Replica,
        who: &Identity,
        (spec, query): (&ReadSpec, &Query),
        Confirmed { view, header }: &Confirmed,
        result: Result<(kv::ReadPoint, QueryResult), ApiError>,
    ) -> Result<ReadResponse, ApiError> {
        // After a split, the engine may have dropped keys of the upper half during the read.
        check_epoch(replica, header.epoch)?;
        let result = result?;
        // The read may have seen what was imported after a suspension.
        check_not_suspended(replica, query)?;
        let (point, mut reply) = result;
        if let QueryResult::Etcd(Err(refusal)) = &reply {
            return Err(refused(refusal));
        }
        let bound = view.staleness.filter(|_| spec.level == ReadLevel::Follower);
        let staleness = bound.map(|it| Staleness { bound: it.bound, clock_based: it.clock_based });
        let now_ms = replica.range_time_ms();
        adjust_expiries(&mut reply, point, now_ms);
        self.hot_keys.count_query(header.range, who, spec.level, query, &reply);
        let header = Header { revision: point.revision, clock_ms: point.clock_ms, ..*header };
        Ok(ReadResponse { header, now_ms, staleness, reply })
    }

    /// Serves `query` if the users and roles in the state that is read permit it to `who`.
    /// `view` is the confirmation of `request`, and is replaced if that is repeated.
    async fn serve_authorized(
        &self,
        replica: &Replica,
        who: &Identity,
        spec: &ReadSpec,
        query: &Query,
        request: &ReadRequest,
        view: &mut ReadView,
    ) -> Result<(kv::ReadPoint, QueryResult), ApiError> {
        let deadline = request.deadline;
        if who.is_system() {
            return self.serve_after_claims(replica, spec, query, deadline).await;
        }
        let (range, reader) = (replica.options().range, replica.reader());
        let budget = self.rates.budget(range, who).filter(|_| !spec.is_charged);
        for _ in 0..AUTHORIZATIONS_MAX {
            let auth = reader.auth().map_err(engine_error)?;
            self.authorizer.allow_query(range, reader, &auth, who, query, deadline).await?;
            let admitted = match &budget {
                // Boxed, so that the state of a get without a rate limit stays small.
                Some(it) => Box::pin(self.rates.admit_query(it, spec, query, deadline)).await?,
                None => None,
            };
            if admitted.as_ref().is_some_and(|admitted| admitted.has_waited) {
                // The other levels stay linearizable: they were confirmed after the request began.
                if spec.level == ReadLevel::Follower {
                    let confirmed = replica.read(request).await;
                    *view = confirmed.map_err(|error| self.read_error(range, error, spec))?;
                }
                // The caller may have lost its permission meanwhile.
                self.authorizer.allow_query(range, reader, &auth, who, query, deadline).await?;
            }
            let result = match query {
                Query::Role(_) => (reader.point(), QueryResult::Role),
                Query::Authenticate { name, password, address } => {
                    let caller = Caller { range, name, address: *address };
                    let token =
                        self.authorizer.token_for(&auth, caller, password, deadline).await?;
                    (reader.point(), QueryResult::Token(token))
                }
                query => self.serve_after_claims(replica, spec, query, deadline).await?,
            };
            if let Some(budget) = &budget {
                self.rates.charge_query(budget, spec, query, &result.1);
            }
            let now = reader.auth().map_err(engine_error)?;
            if !is_outdated(&auth, &now) {
                self.authorizer.allow_reply(range, &auth, who, &result.1)?;
                return Ok(result);
            }
        }
        Err(ApiError::Auth(kv::AuthRefusal::AuthOldRevision))
    }

    pub(super) fn read_error(&self, range: RangeId, error: ReadError, spec: &ReadSpec) -> ApiError {
        match error {
            ReadError::NotLeader { leader: Some((_, node)) } => {
                self.topology.not_leader(range, Some(node))
            }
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
                what: format!("too many reads are waiting on range {}", range.0),
                retry_after: Duration::from_millis(20),
            },
            ReadError::Claimed => claim_timeout(range),
            ReadError::NotMember => not_hosted(range),
            ReadError::Stopped => stopped(range),
        }
    }

    /// Serves `query` at a point that the claims on its keys allow, and also returns that point.
    async fn serve_after_claims(
        &self,
        replica: &Replica,
        spec: &ReadSpec,
        query: &Query,
        deadline: Deadline,
    ) -> Result<(kv::ReadPoint, QueryResult), ApiError> {
        let reader = replica.reader();
        for _ in 0..RESTARTS_MAX {
            let mut at = spec.at.map_or(ReadAt::Newest, ReadAt::Requested);
            if respects_claims(spec, query) {
                let (mut point, parts) = reader.point_with_parts().map_err(engine_error)?;
                if parts.is_some() {
                    point = Box::pin(self.await_claims(replica, spec, query, deadline)).await?;
                }
                at = ReadAt::Unclaimed(point);
            }
            match self.serve_at(reader, at, spec, query, deadline).await {
                Err(ApiError::Compacted { .. })
                    if matches!(
                        (at, query),
                        (ReadAt::Unclaimed(_), _) | (ReadAt::Newest, Query::GetMany(_))
                    ) => {}
                result => return result,
            }
        }
        Err(ApiError::NotReady("the history was compacted while it was being read".into()))
    }

    /// Serves `query` at once if its result is in memory, and otherwise on a thread that may wait
    /// for the disk. Also returns the point that was read.
    async fn serve_at(
        &self,
        reader: &kv::Reader,
        at: ReadAt,
        spec: &ReadSpec,
        query: &Query,
        deadline: Deadline,
    ) -> Result<(kv::ReadPoint, QueryResult), ApiError> {
        if let Query::Get(key) = query {
            let cached = read_at_one_point(reader, at, |at| reader.get_cached(key, at))
                .map_err(engine_error)?;
            if let (point, kv::Cached::Hit(entry)) = cached {
                return Ok((point, QueryResult::Get(entry)));
            }
        }
        if let Query::GetMany(keys) = query {
            return self.get_many(reader, at, spec, keys, deadline).await;
        }
        let (query, read_kind) = (query.clone(), query.read_kind());
        let read = move |reader: &kv::Reader| {
            read_at_one_point(reader, at, |at| read_engine(reader, at, &query))
        };
        self.disk.read_disk(read_kind, deadline, reader, read).await
    }

    /// Looks `keys` up in memory and reads those that are only on disk in parts, on several threads
    /// at the same time.
    async fn get_many(
        &self,
        reader: &kv::Reader,
        at: ReadAt,
        spec: &ReadSpec,
        keys: &[Bytes],
        deadline: Deadline,
    ) -> Result<(kv::ReadPoint, QueryResult), ApiError> {
        let read_cache = |at| {
            // Each attempt has its own charge, so that one that a compaction interrupts does not
            // count.
            let taken = spec.size_budget.begin();
            let cached = reader.multi_get_cached_within(keys, at, &|bytes| taken.add(bytes))?;
            Ok((at, taken, cached))
        };
        let (point, (at_point, taken, cached)) =
            read_at_one_point(reader, at, read_cache).map_err(engine_error)?;
        let mut found = vec![None; keys.len()];
        let mut cold = Vec::new();
        for ((cached, slot), key) in
            cached.ok_or_else(too_large)?.into_iter().zip(&mut found).zip(keys)
        {
            match cached {
                kv::Cached::Hit(entry) => *slot = entry,
                kv::Cached::NeedsIo => cold.push((key.clone(), slot)),
            }
        }
        // Keys that are next to each other are read together.
        cold.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        let chunk_keys = cold.len().div_ceil(DISK_READ_THREADS_MAX).max(1);
        let reads = cold.chunks(chunk_keys).map(|chunk| {
            let keys: Vec<Bytes> = chunk.iter().map(|(key, _)| key.clone()).collect();
            let taken = taken.clone();
            let read = move |reader: &kv::Reader| {
                reader.multi_get_within(&keys, at_point, &|bytes| taken.add(bytes))
            };
            self.disk.read_disk(ReadKind::Lookup, deadline, reader, read)
        });
        let mut entries = Vec::with_capacity(cold.len());
        for read in join_all(reads).await {
            entries.extend(read?.ok_or_else(too_large)?);
        }
        for ((_, slot), entry) in cold.into_iter().zip(entries) {
            *slot = entry;
        }
        taken.keep();
        Ok((point, QueryResult::GetMany(found)))
    }
}

/// Returns the confirmation that a read needs.
pub(super) fn request_of(spec: &ReadSpec, deadline: Deadline) -> ReadRequest {
    let min_point = spec.min.map(|point| (point.revision, point.clock_ms));
    ReadRequest { level: spec.level, max_staleness: spec.max_staleness, min_point, deadline }
}

/// Refuses a query of a client while the range is suspended.
fn check_not_suspended(replica: &Replica, query: &Query) -> Result<(), ApiError> {
    if cutover::refuses(replica, query) { Err(ApiError::Suspended) } else { Ok(()) }
}

/// Adjusts the expiry times of leases and locks; see [`adjusted_expiry`].
fn adjust_expiries(reply: &mut QueryResult, point: kv::ReadPoint, now_ms: u64) {
    let adjust = |expires_at_ms: &mut u64| {
        *expires_at_ms = adjusted_expiry(*expires_at_ms, point, now_ms);
    };
    match reply {
        QueryResult::Lease(Some(lease)) => adjust(&mut lease.expires_at_ms),
        QueryResult::Leases(leases) => {
            leases.iter_mut().for_each(|lease| adjust(&mut lease.expires_at_ms));
        }
        QueryResult::Lock(lock) if lock.is_held() => adjust(&mut lock.expires_at_ms),
        QueryResult::Locks(locks) => {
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

/// Runs `read` at one point: the requested one or the newest. If the newest is compacted before it
/// was read, `read` runs again at a newer one.
pub(super) fn read_at_one_point<T>(
    reader: &kv::Reader,
    at: ReadAt,
    read: impl Fn(kv::At) -> kv::Result<T>,
) -> kv::Result<(kv::ReadPoint, T)> {
    let mut restarts = 0;
    loop {
        let (newest, may_restart) = match at {
            ReadAt::Unclaimed(unclaimed) => match reader.point_with_parts()? {
                (newest, None) => (newest, true),
                (_, Some(_)) => (unclaimed, false),
            },
            _ => (reader.point(), matches!(at, ReadAt::Newest)),
        };
        let (point, at_point) = match at {
            ReadAt::Newest | ReadAt::Unclaimed(_) => (newest, kv::At::Point(newest)),
            ReadAt::Requested(HistoryPoint { revision, clock_ms: 0 }) => {
                (newest, kv::At::Revision(revision))
            }
            ReadAt::Requested(HistoryPoint { revision, clock_ms }) => {
                let point = kv::ReadPoint { revision, clock_ms, ..newest };
                (point, kv::At::Point(point))
            }
        };
        match read(at_point) {
            Err(kv::Error::Compacted { .. }) if may_restart && restarts < RESTARTS_MAX => {
                restarts += 1;
            }
            result => return result.map(|result| (point, result)),
        }
    }
}

/// Reads `query` from the storage engine. Blocks on the disk.
pub(super) fn read_engine(
    reader: &kv::Reader,
    at: kv::At,
    query: &Query,
) -> kv::Result<QueryResult> {
    match query {
        Query::Get(key) => reader.get(key, at).map(QueryResult::Get),
        Query::GetMany(keys) => reader.multi_get(keys, at).map(QueryResult::GetMany),
        Query::Scan(scan) => {
            let request = kv::ScanRequest {
                start: scan.start.clone(),
                end: scan.end.clone(),
                limit: scan.limit as usize,
                bytes_max: usize::try_from(scan.bytes_max).unwrap_or(usize::MAX),
                spares_long: scan.spares_long,
                keys_only: scan.keys_only,
                reverse: scan.reverse,
                at,
            };
            let page = reader.scan(&request)?;
            let kv::Page { entries, resume, next_is_long, .. } = page;
            Ok(QueryResult::Page(Page { entries, resume, next_is_long }))
        }
        Query::Lease { id, keys } => lease(reader, *id, *keys),
        Query::Leases(page) => {
            let listed = |lease: kv::LeaseInfo| ListedLease {
                id: lease.id,
                ttl_ms: lease.ttl_ms,
                expires_at_ms: lease.expires_at_ms,
            };
            let found = reader.leases(LeaseId(page.after), page.limit as usize)?;
            Ok(QueryResult::Leases(found.into_iter().map(listed).collect()))
        }
        Query::Lock(name) => reader.lock(name).map(QueryResult::Lock),
        Query::Locks(page) => {
            reader.locks(&page.prefix, &page.after, page.limit as usize).map(QueryResult::Locks)
        }
        // With one more value of any length they still fit into a message between nodes.
        Query::Versions(VersionsQuery { key, limit }) => reader
            .versions(key, *limit as usize, SCAN_PAGE_BYTES_MAX, at)
            .map(QueryResult::Versions),
        Query::Size(start) => reader.size(start, at).map(QueryResult::Size),
        Query::Etcd(txn) => reader.etcd(txn, at).map(QueryResult::Etcd),
        Query::Unchanged(check) => {
            let (revision, clock_ms) = (check.since.revision, check.since.clock_ms);
            reader.is_unchanged(&check.keys, revision, clock_ms, at).map(QueryResult::Unchanged)
        }
        Query::Role(_) => Ok(QueryResult::Role),
        // The engine knows no passwords.
        Query::Authenticate { .. } => Ok(QueryResult::Token(None)),
    }
}

fn lease(reader: &kv::Reader, id: LeaseId, keys: bool) -> kv::Result<QueryResult> {
    let lease = match keys {
        true => reader.lease_with_keys(id, REQUEST_BYTES_MAX)?,
        false => reader.lease(id)?.map(|info| (info, Vec::new())),
    };
    let Some((info, found)) = lease else { return Ok(QueryResult::Lease(None)) };
    if found.iter().map(Bytes::len).sum::<usize>() > REQUEST_BYTES_MAX {
        let limit = REQUEST_BYTES_MAX as u64;
        return Ok(QueryResult::Etcd(Err(kv::Refusal::ResultTooLarge { limit })));
    }
    let ttl_ms = info.ttl_ms;
    let expires_at_ms = info.expires_at_ms;
    Ok(QueryResult::Lease(Some(LeaseState { ttl_ms, expires_at_ms, keys: found })))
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
        let (now, then) =
            (ReadSpec::default(), HistoryPoint { revision: Revision(5), clock_ms: 0 });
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
}

//! Converts the reads and commands that one node forwards to another, and their responses, to and
//! from the protobuf messages of the peer protocol.
//!
//! A [`Query`] is the read itself, and a [`ReadSpec`] its requirements. A *point* is a revision
//! with a time: `min` is the one that the replica must have reached, and `at` the one to read at.
//!
//! Less obvious queries and fields:
//! * `Unchanged` asks whether keys are unchanged since a point, to validate a read of several
//!   ranges (shards).
//! * `Role`, called `Rank` in the protocol, asks whether the caller has a role in the keyspace.
//! * `Size` asks for the size of the current data, one page at a time from a given key.
//! * `level`: whether the read is linearizable, relies on the leader's lease, or may use a
//!   follower.
//! * `admitted`: the request has already passed the rate limit, so this read is not rejected by it.
//! * `one_of_many`: the read is part of a request to several ranges.
//! * `epoch` is the range's split counter.
//! * `next_is_long`: the entry after a page was left out because of its size.

use std::time::Duration;

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_model::limits::{LEASES_LISTED_MAX, LOCKS_LISTED_MAX, VERSIONS_LISTED_MAX};
use holdfast_model::{LeaseId, RangeEpoch, Revision};
use holdfast_wire::peer::v1::forward_read::Query as PeerQuery;
use holdfast_wire::peer::v1::{self as peer, ForwardResponse};
use prost::Message;

use super::outcome;
use crate::convert;
use crate::limits::at_most;
use crate::query::{
    CommandResult, Page, Query, QueryResult, ReadResponse, ReadSpec, UnchangedQuery, refused,
};
use crate::types::{ApiError, HistoryPoint, LeaseState, ListedLease, Password, RequiredRole};
use crate::wire_form::{WireForm, structs};

/// Encodes a read for another node.
pub(super) fn read_message(spec: &ReadSpec, query: &Query) -> peer::ForwardRead {
    let min = spec.min.unwrap_or_default();
    let at = spec.at.unwrap_or_default();
    let peer_query = match query {
        Query::Get(key) => PeerQuery::Get(peer::ForwardGet { keys: vec![key.clone()] }),
        Query::GetMany(keys) => PeerQuery::Get(peer::ForwardGet { keys: keys.clone() }),
        Query::Scan(scan) => PeerQuery::Scan(scan.clone()),
        Query::Unchanged(query) => PeerQuery::Unchanged(unchanged_message(query)),
        Query::Lease { id, .. } => PeerQuery::Lease(id.0),
        Query::Leases(leases) => PeerQuery::Leases(*leases),
        Query::Lock(name) => PeerQuery::Lock(name.clone()),
        Query::Locks(locks) => PeerQuery::Locks(locks.clone()),
        Query::Versions(versions) => PeerQuery::Versions(versions.clone()),
        Query::Size(start) => PeerQuery::SizeFrom(start.clone()),
        Query::Etcd(txn) => PeerQuery::Etcd(txn.encode_to_vec().into()),
        Query::Role(RequiredRole::User) => PeerQuery::Rank(peer::ForwardRank::User.into()),
        Query::Role(RequiredRole::Administrator) => {
            PeerQuery::Rank(peer::ForwardRank::Administrator.into())
        }
        Query::Authenticate { name, password, address } => {
            PeerQuery::Authenticate(peer::ForwardPassword {
                name: name.clone(),
                password: password.bytes().clone(),
                address: address.map(|address| address.to_string()).unwrap_or_default(),
            })
        }
    };
    peer::ForwardRead {
        level: convert::level(spec.level).into(),
        max_staleness_ms: spec.max_staleness.map_or(0, millis),
        min_revision: min.revision.0,
        min_clock_ms: min.clock_ms,
        at_revision: at.revision.0,
        at_clock_ms: at.clock_ms,
        lease_keys: matches!(query, Query::Lease { keys: true, .. }),
        admitted: spec.passed_rate_limit,
        charged: spec.is_charged,
        one_of_many: spec.is_multi_range,
        epoch: spec.epoch.0,
        query: Some(peer_query),
    }
}

/// Decodes a read from another node.
pub(super) fn read_from(message: peer::ForwardRead) -> Result<(ReadSpec, Query), ApiError> {
    let point = |revision: u64, clock_ms: u64| {
        let some = revision != 0 || clock_ms != 0;
        some.then_some(HistoryPoint { revision: Revision(revision), clock_ms })
    };
    let bound = message.max_staleness_ms;
    let spec = ReadSpec {
        level: convert::level_from(message.level()),
        max_staleness: (bound != 0).then(|| Duration::from_millis(bound)),
        min: point(message.min_revision, message.min_clock_ms),
        at: point(message.at_revision, message.at_clock_ms),
        passed_rate_limit: message.admitted,
        is_charged: message.charged,
        is_multi_range: message.one_of_many,
        epoch: RangeEpoch(message.epoch),
        ..ReadSpec::default()
    };
    let query = match message.query {
        Some(PeerQuery::Get(get)) => Query::GetMany(get.keys),
        Some(PeerQuery::Scan(scan)) => Query::Scan(scan),
        Some(PeerQuery::Unchanged(peer_query)) => {
            Query::Unchanged(Box::new(unchanged_from(peer_query)))
        }
        Some(PeerQuery::Lease(id)) => Query::Lease { id: LeaseId(id), keys: message.lease_keys },
        Some(PeerQuery::Leases(leases)) => {
            at_most("number of leases to list", LEASES_LISTED_MAX, leases.limit as usize)?;
            Query::Leases(leases)
        }
        Some(PeerQuery::Lock(name)) => Query::Lock(name),
        Some(PeerQuery::Locks(locks)) => {
            at_most("number of locks to list", LOCKS_LISTED_MAX, locks.limit as usize)?;
            Query::Locks(locks)
        }
        Some(PeerQuery::Versions(versions)) => {
            at_most("number of versions to list", VERSIONS_LISTED_MAX, versions.limit as usize)?;
            Query::Versions(versions)
        }
        Some(PeerQuery::SizeFrom(start)) => Query::Size(start),
        Some(PeerQuery::Etcd(bytes)) => Query::Etcd(etcd_from(bytes)?),
        Some(PeerQuery::Rank(role)) => match peer::ForwardRank::try_from(role) {
            Ok(peer::ForwardRank::User) => Query::Role(RequiredRole::User),
            // A role that only a later version knows is treated as the highest.
            _ => Query::Role(RequiredRole::Administrator),
        },
        Some(PeerQuery::Authenticate(peer::ForwardPassword { name, password, address })) => {
            let password = Password::new(password);
            let address = address.parse().ok();
            Query::Authenticate { name, password, address }
        }
        // A page of a backup travels as a read too, but is served before this is called.
        None | Some(PeerQuery::Backup(_)) => {
            return Err(ApiError::Malformed("a forwarded read has no query".into()));
        }
    };
    Ok((spec, query))
}

/// Encodes the response to a forwarded read.
pub(super) fn read_response_message(served: ReadResponse) -> ForwardResponse {
    let mut response = ForwardResponse {
        header: Some(convert::header(&served.header)),
        now_ms: served.now_ms,
        staleness: served.staleness.map(convert::staleness),
        ..ForwardResponse::default()
    };
    match served.reply {
        QueryResult::Get(entry) => response.found = vec![entry.into_wire()],
        QueryResult::GetMany(entries) => response.found = entries.into_wire(),
        QueryResult::Page(page) => {
            response.entries = page.entries.into_wire();
            response.resume_key = page.resume;
            response.next_is_long = page.next_is_long;
        }
        QueryResult::Unchanged(is_unchanged) => response.unchanged = is_unchanged,
        QueryResult::Lease(lease) => {
            response.lease = Some(peer::ForwardLeaseState {
                found: lease.is_some(),
                ttl_ms: lease.as_ref().map_or(0, |lease| lease.ttl_ms),
                expires_at_ms: lease.as_ref().map_or(0, |lease| lease.expires_at_ms),
                keys: lease.map(|lease| lease.keys).unwrap_or_default(),
            });
        }
        QueryResult::Leases(leases) => response.leases = leases.into_wire(),
        QueryResult::Lock(state) => response.lock = Some(state.into_wire()),
        QueryResult::Locks(locks) => response.locks = locks.into_wire(),
        QueryResult::Versions(found) => {
            response.versions = found.events.into_iter().map(convert::event).collect();
            response.versions_complete = found.is_complete;
        }
        QueryResult::Size(kv::SizePage { live, stored_bytes, resume }) => {
            let kv::LiveData { keys, bytes } = live;
            response.size = Some(peer::ForwardSize { keys, bytes, stored_bytes });
            response.resume_key = resume;
        }
        QueryResult::Etcd(Ok(etcd)) => response.etcd = Some(etcd.into_wire()),
        QueryResult::Etcd(Err(refusal)) => response.error = Some(refused(&refusal).info()),
        QueryResult::Role => {}
        QueryResult::Token(token) => response.token = token,
    }
    response
}

/// Decodes the response to a forwarded read.
pub(super) fn served(
    mut response: ForwardResponse,
    query: &Query,
) -> Result<ReadResponse, ApiError> {
    refusal(&mut response)?;
    let header = header(&response);
    let now_ms = response.now_ms;
    let staleness = response.staleness.map(convert::staleness_from);
    let reply = match query {
        Query::Get(_) => QueryResult::Get(required(response.found.into_iter().next(), "a key")?),
        Query::GetMany(keys) if keys.len() == response.found.len() => {
            QueryResult::GetMany(WireForm::from_wire(response.found)?)
        }
        Query::GetMany(_) => return Err(missing_field_error("a key")),
        Query::Scan(_) => QueryResult::Page(Page {
            entries: WireForm::from_wire(response.entries)?,
            resume: response.resume_key,
            next_is_long: response.next_is_long,
        }),
        Query::Unchanged(_) => QueryResult::Unchanged(response.unchanged),
        Query::Lease { .. } => {
            let lease = response.lease.ok_or_else(|| missing_field_error("the lease"))?;
            let peer::ForwardLeaseState { found, ttl_ms, expires_at_ms, keys } = lease;
            let state = LeaseState { ttl_ms, expires_at_ms, keys };
            QueryResult::Lease(found.then_some(state))
        }
        Query::Leases(_) => QueryResult::Leases(WireForm::from_wire(response.leases)?),
        Query::Lock(_) => QueryResult::Lock(required(response.lock, "the lock")?),
        Query::Locks(_) => QueryResult::Locks(WireForm::from_wire(response.locks)?),
        Query::Versions(_) => {
            let events = response.versions.into_iter().map(convert::event_from);
            let events =
                events.collect::<Option<_>>().ok_or_else(|| missing_field_error("a version"))?;
            QueryResult::Versions(kv::Versions { events, is_complete: response.versions_complete })
        }
        Query::Size(_) => {
            let size = response.size.ok_or_else(|| missing_field_error("the size"))?;
            let peer::ForwardSize { keys, bytes, stored_bytes } = size;
            let live = kv::LiveData { keys, bytes };
            QueryResult::Size(kv::SizePage { live, stored_bytes, resume: response.resume_key })
        }
        Query::Etcd(_) => QueryResult::Etcd(Ok(required(response.etcd, "the transaction")?)),
        Query::Role(_) => QueryResult::Role,
        Query::Authenticate { .. } => QueryResult::Token(response.token),
    };
    Ok(ReadResponse { header, now_ms, staleness, reply })
}

structs! {
    ListedLease = peer::ForwardRenewal { id, ttl_ms, expires_at_ms }
}

impl WireForm<peer::ForwardNamedLock> for (Bytes, kv::LockState) {
    fn into_wire(self) -> peer::ForwardNamedLock {
        peer::ForwardNamedLock { name: self.0, state: Some(self.1.into_wire()) }
    }

    fn from_wire(lock: peer::ForwardNamedLock) -> Result<Self, ApiError> {
        Ok((lock.name, WireForm::from_wire(lock.state.unwrap_or_default())?))
    }
}

fn unchanged_message(query: &UnchangedQuery) -> peer::ForwardUnchanged {
    let kv::KeySet { keys, intervals } = query.keys.clone();
    let intervals = intervals.into_iter().map(|(start, end)| peer::ForwardInterval { start, end });
    let HistoryPoint { revision, clock_ms } = query.since;
    peer::ForwardUnchanged { revision: revision.0, clock_ms, keys, intervals: intervals.collect() }
}

fn unchanged_from(message: peer::ForwardUnchanged) -> UnchangedQuery {
    let since = HistoryPoint { revision: Revision(message.revision), clock_ms: message.clock_ms };
    let intervals = message.intervals.into_iter().map(|one| (one.start, one.end)).collect();
    UnchangedQuery { since, keys: kv::KeySet { keys: message.keys, intervals } }
}

/// Decodes the transaction of a forwarded read.
fn etcd_from(bytes: Bytes) -> Result<kv::command::EtcdTxn, ApiError> {
    kv::command::EtcdTxn::decode(bytes).map_err(|error| {
        ApiError::Malformed(format!("cannot decode the forwarded transaction: {error}"))
    })
}

/// Decodes a field that the response to the query must have.
fn required<T: WireForm<M>, M>(field: Option<M>, what: &str) -> Result<T, ApiError> {
    T::from_wire(field.ok_or_else(|| missing_field_error(what))?)
}

fn missing_field_error(what: &str) -> ApiError {
    ApiError::Internal(format!("the response to a forwarded read is missing {what}"))
}

/// Decodes the response to a forwarded command.
pub(super) fn proposed(mut response: ForwardResponse) -> Result<CommandResult, ApiError> {
    refusal(&mut response)?;
    let header = header(&response);
    Ok(CommandResult {
        header,
        items: response.outcomes.into_iter().map(outcome::from_message).collect(),
    })
}

pub(super) fn command_result_message(proposed: CommandResult) -> ForwardResponse {
    ForwardResponse {
        header: Some(convert::header(&proposed.header)),
        outcomes: proposed.items.into_iter().map(outcome::to_message).collect(),
        ..ForwardResponse::default()
    }
}

/// Encodes the error of a wait for a lock. With `is_queued`, its queue entry may remain.
pub(super) fn failed_wait_message(error: &ApiError, is_queued: bool) -> ForwardResponse {
    // A node of an earlier release sees only the error, and asks the next leader as well.
    let outcomes = is_queued.then(peer::ForwardOutcome::default).into_iter().collect();
    ForwardResponse { error: Some(error.info()), outcomes, ..ForwardResponse::default() }
}

/// Whether a wait for a lock that failed at another node may have left its queue entry behind.
pub(super) fn stays_queued(response: &ForwardResponse) -> bool {
    response.error.is_some() && !response.outcomes.is_empty()
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX).max(1)
}

/// Returns the error in another node's response, if any.
fn refusal(response: &mut peer::ForwardResponse) -> Result<(), ApiError> {
    match response.error.take() {
        Some(info) => Err(ApiError::from_info(info)),
        None => Ok(()),
    }
}

/// Returns the header of another node's response.
fn header(response: &peer::ForwardResponse) -> crate::types::Header {
    response.header.as_ref().map(convert::header_from).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Header, ReadLevel};
    use crate::query::{LeasesQuery, LocksQuery, ScanQuery, VersionsQuery};

    #[test]
    fn a_read_asks_the_same_on_the_other_side() {
        let spec = ReadSpec {
            level: ReadLevel::Follower,
            max_staleness: Some(Duration::from_millis(250)),
            min: Some(HistoryPoint { revision: Revision(4), clock_ms: 9 }),
            at: Some(HistoryPoint { revision: Revision(3), clock_ms: 0 }),
            passed_rate_limit: true,
            is_charged: true,
            is_multi_range: true,
            epoch: RangeEpoch(3),
            ..ReadSpec::default()
        };
        let query = Query::Scan(ScanQuery {
            start: "a".into(),
            end: "b".into(),
            limit: 10,
            bytes_max: 1 << 20,
            spares_long: true,
            keys_only: true,
            reverse: true,
        });
        let range = kv::command::EtcdRange { key: "a".into(), limit: 3, ..Default::default() };
        let step = kv::command::EtcdOperation::Range(range).into();
        let txn = kv::command::EtcdTxn { success: vec![step], ..Default::default() };
        let leases = Query::Leases(LeasesQuery { after: 7, limit: 3 });
        let login = |address| {
            let (name, password) = ("anna".to_owned(), Password::new("secret"));
            Query::Authenticate { name, password, address }
        };
        let logins = [None, Some("192.0.2.7"), Some("2001:db8::7")]
            .map(|address| login(address.map(|address| address.parse().unwrap())));
        let roles = [RequiredRole::User, RequiredRole::Administrator].map(Query::Role);
        let locks = Query::Locks(LocksQuery { prefix: "a".into(), after: "ab".into(), limit: 4 });
        let versions = Query::Versions(VersionsQuery { key: "k".into(), limit: 5 });
        let others = [query, Query::Etcd(txn), leases, locks, versions, Query::Size("k".into())];
        let keys = kv::KeySet { keys: vec!["k".into()], intervals: vec![("a".into(), "b".into())] };
        let unchanged = Query::Unchanged(UnchangedQuery { since: spec.min.unwrap(), keys }.into());
        for query in others.into_iter().chain(logins).chain(roles).chain([unchanged]) {
            let (back, peer_query) = read_from(read_message(&spec, &query)).unwrap();
            assert_eq!(format!("{back:?} {peer_query:?}"), format!("{spec:?} {query:?}"));
        }
    }

    #[test]
    fn the_answer_of_another_node_tells_the_present_time_of_the_range() {
        let (header, reply) = (Header::default(), QueryResult::Get(None));
        let there = ReadResponse { header, now_ms: 7, staleness: None, reply };
        let here = served(read_response_message(there), &Query::Get("k".into())).unwrap();
        assert_eq!(here.now_ms, 7);
    }

    #[test]
    fn a_lookup_answer_with_a_missing_key_is_not_taken_for_a_missing_entry() {
        let query = Query::GetMany(vec!["a".into(), "b".into()]);
        let response = ForwardResponse {
            found: vec![peer::ForwardFound::default()],
            ..ForwardResponse::default()
        };
        assert!(served(response, &query).is_err());
    }
}

//! Lists the leases and locks of a keyspace, merged in order over all its ranges.
//!
//! Every range holds its own leases and locks, and returns its next ones up to a limit. If a range
//! may have more than it returned, the merged page ends with its last one, so that nothing is
//! skipped. The rest is left for the next request.
//!
//! A *range* is a shard. It is read linearizably, and yields two responses if it has split
//! meanwhile. The TTLs in a response count from that range's replicated clock, `header.clock_ms`.

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_access::Interval;
use holdfast_model::LeaseId;
use holdfast_model::limits::{LEASES_LISTED_MAX, LOCKS_LISTED_MAX, NAME_BYTES_MAX};

use super::CoordinationService;
use crate::auth::{Keys, Verb};
use crate::limits::at_most;
use crate::lock_owners::shown;
use crate::query::{
    LeasesQuery, LocksQuery, Query, QueryResult, ReadResponse, explain_unsupported_query,
    query_limit,
};
use crate::router::fan_out;
use crate::types::{
    ApiError, ApiResponse, CallContext, LeaseRemaining, ListedLease, ListedLock, ListedLocks,
    LockList,
};

/// Minimum number of locks that are requested from each range.
const RANGE_LOCKS_MIN: usize = 16;
/// Number of ranges whose leases are read concurrently.
const RANGES_AT_ONCE: usize = 16;

impl CoordinationService {
    /// Lists up to `limit` held locks whose names have `prefix` and follow `after`.
    pub(crate) async fn lock_list(
        &self,
        call: &CallContext,
        request: LockList,
    ) -> Result<ApiResponse<ListedLocks>, ApiError> {
        self.admission.check_access(call, &request.keyspace).await?;
        let LockList { keyspace, prefix, after, limit } = request;
        at_most("lock name prefix size in bytes", NAME_BYTES_MAX, prefix.len())?;
        at_most("lock name size in bytes", NAME_BYTES_MAX, after.len())?;
        at_most("number of locks to list", LOCKS_LISTED_MAX, limit)?;
        let Interval { start, end } = Interval::prefix(&prefix);
        self.authorizer.allow(
            call,
            Verb::Lock,
            &keyspace,
            Keys::Interval { start: &start, end: &end },
        )?;
        let ranges = self.topology.ranges_of_prefix(&keyspace, &prefix)?;
        // Each range is asked for twice its even share of the limit.
        let range_limit =
            (2 * limit / ranges.len().max(1)).clamp(RANGE_LOCKS_MIN, LOCKS_LISTED_MAX);

        let query = Query::Locks(LocksQuery { prefix, after, limit: query_limit(range_limit) });
        let reads = ranges.iter().map(|range| self.router.read_in(call, &keyspace, *range, &query));
        let reads: Vec<_> = reads.collect();
        let mut per_range = Vec::with_capacity(ranges.len());
        for served in fan_out(reads).await {
            for served in
                served.map_err(|error| explain_unsupported_query("listing locks", error))?
            {
                per_range.push(locks_of(served)?);
            }
        }
        let mut value = merged(per_range, range_limit, limit);
        // Hides the owners of other users' locks, which are secrets.
        for lock in &mut value.locks {
            lock.state = shown(&lock.name, std::mem::take(&mut lock.state), call.identity.name());
        }
        Ok(ApiResponse { header: self.topology.plain_header(), value })
    }

    /// Lists up to `limit` leases with IDs above `after`, and returns whether more may follow.
    pub(crate) async fn lease_list_of_all(
        &self,
        call: &CallContext,
        keyspace: &str,
        after: LeaseId,
        limit: usize,
    ) -> Result<ApiResponse<(Vec<LeaseRemaining>, bool)>, ApiError> {
        self.admission.check_access(call, keyspace).await?;
        at_most("number of leases to list", LEASES_LISTED_MAX, limit)?;
        self.authorizer.allow(call, Verb::Read, keyspace, Keys::None)?;
        let ranges = self.topology.ranges_of_prefix(keyspace, &[])?;

        let query = Query::Leases(LeasesQuery { after: after.0, limit: query_limit(limit) });
        let (mut leases, mut more) = (Vec::new(), false);
        // Ranges are ordered by the hashes that they own, and the upper bits of a lease's ID are
        // such a hash. So the first ranges have the lowest IDs.
        for ranges in ranges.chunks(RANGES_AT_ONCE) {
            let reads =
                ranges.iter().map(|range| self.router.read_in(call, keyspace, *range, &query));
            let served: Result<Vec<_>, _> = join_all(reads).await.into_iter().collect();
            for ReadResponse { header, reply, .. } in served?.into_iter().flatten() {
                let QueryResult::Leases(listed) = reply else {
                    return Err(ApiError::unexpected("leases", &reply));
                };
                more |= listed.len() >= limit;
                let left = |lease: ListedLease| LeaseRemaining {
                    id: lease.id,
                    ttl_ms: lease.expires_at_ms.saturating_sub(header.clock_ms),
                    granted_ms: lease.ttl_ms,
                };
                leases.extend(listed.into_iter().map(left));
            }
            more |= leases.len() > limit;
            if more {
                break;
            }
        }
        leases.sort_unstable_by_key(|lease| lease.id);
        leases.truncate(limit);
        Ok(ApiResponse { header: self.topology.plain_header(), value: (leases, more) })
    }
}

fn locks_of(served: ReadResponse) -> Result<Vec<ListedLock>, ApiError> {
    let ReadResponse { header, reply, .. } = served;
    let QueryResult::Locks(locks) = reply else {
        return Err(ApiError::unexpected("locks", &reply));
    };
    let listed = |(name, state): (Bytes, holdfast_kv::LockState)| {
        let ttl_ms = state.expires_at_ms.saturating_sub(header.clock_ms);
        ListedLock { name, state, ttl_ms }
    };
    Ok(locks.into_iter().map(listed).collect())
}

/// Merges the responses of all ranges to a request for `range_limit` locks each.
fn merged(per_range: Vec<Vec<ListedLock>>, range_limit: usize, limit: usize) -> ListedLocks {
    // A range that has reached the limit may have more locks after its last one.
    let full = per_range.iter().filter(|locks| locks.len() >= range_limit);
    let complete_up_to = full.filter_map(|locks| locks.last()).map(|lock| lock.name.clone()).min();
    let mut locks: Vec<ListedLock> = per_range.into_iter().flatten().collect();
    locks.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    if let Some(last) = &complete_up_to {
        locks.retain(|lock| lock.name <= *last);
    }
    let more = complete_up_to.is_some() || locks.len() > limit;
    locks.truncate(limit);
    ListedLocks { locks, more }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::sync::atomic::Ordering::Relaxed;

    use holdfast_model::{RangeId, Span};

    use super::*;
    use crate::testing::{Elsewhere, call, gateway_beside};

    #[tokio::test(start_paused = true)]
    async fn leases_are_listed_by_id_and_only_as_many_ranges_are_asked_as_have_the_next_ones() {
        let ids = |span: Span| -> Vec<LeaseId> {
            (1..=5).map(|number| LeaseId::new(span.start, number)).collect()
        };
        let ranges = (1..).map(RangeId).zip(Span::split_ring(64));
        let leases: BTreeMap<_, _> = ranges.map(|(range, span)| (range, ids(span))).collect();
        let all: Vec<LeaseId> = leases.values().flatten().copied().collect();
        let elsewhere = Arc::new(Elsewhere { leases, ..Elsewhere::default() });
        let gateway = gateway_beside(elsewhere.clone(), 64);
        let first = gateway
            .services
            .coordination
            .lease_list_of_all(&call(), "", LeaseId(0), 70)
            .await
            .unwrap();
        assert_eq!(elsewhere.reads.load(Relaxed), RANGES_AT_ONCE);
        let (mut found, mut more) = first.value;
        while more {
            let after = found.last().unwrap().id;
            let next = gateway
                .services
                .coordination
                .lease_list_of_all(&call(), "", after, 70)
                .await
                .unwrap();
            found.extend(next.value.0);
            more = next.value.1;
        }
        assert_eq!(found.iter().map(|lease| lease.id).collect::<Vec<_>>(), all);
    }

    #[test]
    fn nothing_is_told_behind_what_a_range_has_not_told_yet() {
        let listed = |names: &[&'static str]| {
            let lock = |name: &&'static str| ListedLock {
                name: Bytes::from_static(name.as_bytes()),
                state: Default::default(),
                ttl_ms: 0,
            };
            names.iter().map(lock).collect::<Vec<_>>()
        };
        let told = |per_range: &[&[&'static str]], limit| {
            let per_range = per_range.iter().map(|names| listed(names)).collect();
            let ListedLocks { locks, more } = merged(per_range, 3, limit);
            (locks.into_iter().map(|lock| lock.name).collect::<Vec<_>>(), more)
        };
        let names = |names: &[&'static str]| {
            names.iter().map(|name| Bytes::from_static(name.as_bytes())).collect::<Vec<_>>()
        };
        assert_eq!(told(&[&["b", "d"], &["a", "c"]], 9), (names(&["a", "b", "c", "d"]), false));
        assert_eq!(told(&[&["b", "z"], &["a", "c", "e"]], 9), (names(&["a", "b", "c", "e"]), true));
        assert_eq!(told(&[&["b", "d"], &["a", "c"]], 3), (names(&["a", "b", "c"]), true));
        assert_eq!(told(&[&[], &[]], 3), (Vec::new(), false));
    }
}

//! Grants, renews, revokes and reads leases. A *lease* is a renewable TTL that several keys share.
//!
//! A lease is stored in the *range* (shard) of the key that its grant names, but later requests
//! have only its ID. So the ID contains the lease's *position*, the hash that selects a range. For
//! example, a grant for the key `{job7}/owner` gets an ID whose upper 32 bits are those of the hash
//! of `job7`. Its lower 32 bits are pseudo-random, unless the client supplies the ID.
//!
//! Rules:
//! * A grant may omit the key only if its keyspace has a single range, and does not allow splits.
//! * A request may have a *session*: a client ID and a sequence number, under which the range
//!   stores the result. A retry then gets that result instead of a second lease.
//!
//! A range's *span* is the interval of positions that it owns. Its *epoch* starts at 1 and
//! increases with each split. A `Locator` tells the router how to find the range.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{LeaseGrant as GrantCommand, LeaseRevoke, Renew};
use holdfast_model::{LeaseId, RangeId, Span, limits as ceiling, position};
use holdfast_wire::v1::ErrorCode;
use xxhash_rust::xxh3::xxh3_64;

use super::CoordinationService;
use crate::auth::{Keys, Verb};
use crate::limits;
use crate::memory::ReadGate;
use crate::query::{LeasesQuery, Query, QueryResult, ReadSpec, query_limit};
use crate::topology::{Locator, keyspace_of};
use crate::transactions::cause_of;
use crate::types::{
    ApiError, ApiResponse, CallContext, LeaseGrant, LeaseRemaining, LeaseState, ListedLease,
    SessionTag,
};

/// Maximum number of attempts to generate a lease id that does not exist yet.
const LEASE_ID_ATTEMPTS_MAX: usize = 8;
/// The first cluster version in which a lease records the user who granted it.
const OWNERS_VERSION: u32 = 5;

impl CoordinationService {
    pub(crate) async fn lease_grant(
        &self,
        call: &CallContext,
        request: LeaseGrant,
    ) -> Result<ApiResponse<kv::LeaseOutcome>, ApiError> {
        self.admission.check_access(call, &request.keyspace).await?;
        limits::lease_ttl(request.ttl_ms)?;
        let keys = if request.key.is_empty() { Keys::None } else { Keys::One(&request.key) };
        self.authorizer.allow(call, Verb::Write, &request.keyspace, keys)?;
        let at = match self.position_of_lease(&request) {
            Ok(at) => at,
            // The request may be the retry of a grant that was valid earlier. Boxed, because this
            // is rare.
            Err(error) => {
                return Box::pin(self.stored_grant_result(call, &request)).await?.ok_or(error);
            }
        };
        // The owner is recorded once all nodes support that, but not for the client of a tenant (an
        // etcd keyspace with its own CA).
        let has_owner = self.topology.local.common_version() >= OWNERS_VERSION
            && call.identity.tenant().is_none();
        let owner = if has_owner { call.identity.name() } else { "" };
        for attempt in 0..LEASE_ID_ATTEMPTS_MAX {
            let id = match request.id.0 {
                0 => self.generate_lease_id(at, request.session, attempt),
                _ => request.id,
            };
            let owner = Bytes::copy_from_slice(owner.as_bytes());
            let operation = GrantCommand { id: id.0, ttl_ms: request.ttl_ms, owner };
            let locator =
                Locator::Position { keyspace: &request.keyspace, position: id.position() };
            match self.router.execute_operation(call, locator, request.session, operation).await {
                Ok((header, kv::Outcome::Lease(value))) => {
                    return Ok(ApiResponse { header, value });
                }
                Ok((_, other)) => return Err(ApiError::unexpected("lease", &other)),
                Err(ApiError::AlreadyExists(_))
                    if request.id.0 == 0 && request.session.is_none() => {}
                Err(error) => return Err(error),
            }
        }
        Err(ApiError::Internal("no free lease id was found".into()))
    }

    /// Returns the stored result if `request` has no key and is a retry. The first attempt may have
    /// succeeded while the keyspace had one range that could not split. If splits were allowed
    /// since, the retry must still get that lease, and not an error about the missing key.
    async fn stored_grant_result(
        &self,
        call: &CallContext,
        request: &LeaseGrant,
    ) -> Result<Option<ApiResponse<kv::LeaseOutcome>>, ApiError> {
        // Without a key, clients use their session in the range that owns the hash of the empty
        // key.
        let (keyspace, at) = (request.keyspace.as_str(), position(&request.key));
        // The range may once have been the keyspace's only one: it still is, or it has split.
        let was_whole = self
            .topology
            .routes()
            .lookup(keyspace, at)
            .is_ok_and(|range| range.span == Span::ALL || range.epoch.0 > 1);
        let Some(session) = request.session.filter(|_| request.key.is_empty() && was_whole) else {
            return Ok(None);
        };
        let id = match request.id.0 {
            0 => self.generate_lease_id(self.position_without_key(request), Some(session), 0),
            _ => request.id,
        };
        let locator = Locator::Position { keyspace, position: at };
        let grant = GrantCommand::new(id.0, request.ttl_ms).into();
        match self.router.stored_result(call, locator, session, grant).await? {
            Some((header, kv::Outcome::Lease(value))) => Ok(Some(ApiResponse { header, value })),
            Some((_, other)) => Err(ApiError::unexpected("lease", &other)),
            None => Ok(None),
        }
    }

    /// Generates a lease id at position `at`. Inside a session it is derived from the operation's
    /// number, so that a retry asks for the same lease.
    fn generate_lease_id(&self, at: u64, session: Option<SessionTag>, attempt: usize) -> LeaseId {
        let number = match session {
            Some(tag) => {
                let mut bytes = [0; 24];
                let (client, seq) = bytes.split_at_mut(16);
                client.copy_from_slice(&tag.client.to_bytes());
                seq.copy_from_slice(&tag.seq.to_le_bytes());
                xxh3_64(&bytes).wrapping_add(attempt as u64)
            }
            None => self.entropy.u64(),
        };
        // Number 0 at position 0 would be "no lease".
        LeaseId::new(at, (number as u32).max(1))
    }

    /// Returns the position of a new lease. Keys with the same hash tag (`{tag}`) share a position.
    fn position_of_lease(&self, request: &LeaseGrant) -> Result<u64, ApiError> {
        if !request.key.is_empty() {
            self.validator.limits.key(&request.key)?;
            let at = LeaseId::new(position(&request.key), 0).position();
            if request.id.0 != 0 && request.id.position() != at {
                let text =
                    "the upper 32 bits of the lease id must match the hash position of the key";
                return Err(ApiError::Invalid(text.into()));
            }
            return Ok(at);
        }
        let map = self.topology.routes();
        let keyspace = keyspace_of(&map, &request.keyspace)?;
        let ranges = keyspace.ranges;
        if ranges != 1 {
            let text = format!(
                "a lease needs a key to select its range, because the keyspace has {ranges} \
                 ranges"
            );
            return Err(ApiError::Invalid(text));
        }
        if keyspace.splits.may_split() {
            let text = "a lease needs a key to select its range, because the ranges of the \
                        keyspace may split; use one of the keys that will be attached to it";
            return Err(ApiError::Invalid(text.into()));
        }
        Ok(self.position_without_key(request))
    }

    fn position_without_key(&self, request: &LeaseGrant) -> u64 {
        match (request.id.0, request.session) {
            // Half of the ids: those that are also positive as signed numbers.
            (0, None) => self.entropy.u64() >> 1,
            (0, Some(tag)) => xxh3_64(&tag.client.to_bytes()) >> 1,
            _ => request.id.position(),
        }
    }

    /// Renews leases of one range, and returns one result for each.
    pub(crate) async fn lease_renew(
        &self,
        call: &CallContext,
        keyspace: &str,
        ids: &[LeaseId],
    ) -> Result<ApiResponse<Vec<LeaseRemaining>>, ApiError> {
        self.admission.check_access(call, keyspace).await?;
        self.authorizer.allow(call, Verb::Write, keyspace, Keys::None)?;
        let positions = || ids.iter().map(|id| id.position());
        let (low, high) = (positions().min().unwrap_or(0), positions().max().unwrap_or(0));
        let locator = Locator::PositionInterval { keyspace, low, high, checks_epoch: false };
        let renew = || {
            let renew = Renew { leases: ids.iter().map(|id| id.0).collect() };
            self.router.execute_operation(call, locator, None, renew)
        };
        match self.without_stale_keys(call, keyspace, ids, renew).await? {
            (header, kv::Outcome::Renewed(renewals)) if renewals.len() == ids.len() => {
                let remaining = |renewal: kv::Renewal| LeaseRemaining {
                    id: renewal.id,
                    ttl_ms: renewal.expires_at_ms.saturating_sub(header.clock_ms),
                    granted_ms: renewal.ttl_ms,
                };
                Ok(ApiResponse { header, value: renewals.into_iter().map(remaining).collect() })
            }
            (_, other) => Err(ApiError::unexpected("renewal", &other)),
        }
    }

    /// Runs `request`, which needs a permission for every key of the leases `ids`. A lease still
    /// lists the keys of other ranges that have left it, so a denial counts only after a sweep.
    /// Several leases are not swept: after a denial, the caller sends each one separately.
    async fn without_stale_keys<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        call: &CallContext,
        keyspace: &str,
        ids: &[LeaseId],
        request: impl Fn() -> F,
    ) -> Result<T, ApiError> {
        let id = match (request().await, ids) {
            (Err(error), &[id])
                if error.info().code() == ErrorCode::PermissionDenied
                    && self.transactions.allows_remote_leases()
                    && keyspace_of(&self.topology.routes(), keyspace)?.ranges > 1 =>
            {
                id
            }
            (result, _) => return result,
        };
        Box::pin(self.transactions.sweep_now(call, keyspace, id)).await?;
        request().await
    }

    /// Returns the range of a lease, if the caller may know it.
    pub(crate) fn lease_range(
        &self,
        call: &CallContext,
        keyspace: &str,
        id: LeaseId,
    ) -> Option<RangeId> {
        self.authorizer.allow(call, Verb::Write, keyspace, Keys::None).ok()?;
        self.topology.routes().lookup(keyspace, id.position()).ok().map(|range| range.id)
    }

    pub(crate) async fn lease_revoke(
        &self,
        call: &CallContext,
        keyspace: &str,
        id: LeaseId,
        session: Option<SessionTag>,
    ) -> Result<ApiResponse<kv::LeaseOutcome>, ApiError> {
        self.admission.check_access(call, keyspace).await?;
        self.authorizer.allow(call, Verb::Write, keyspace, Keys::None)?;
        let locator = Locator::Position { keyspace, position: id.position() };
        let revoke =
            || self.router.execute_operation(call, locator, session, LeaseRevoke { id: id.0 });
        match self.without_stale_keys(call, keyspace, &[id], revoke).await? {
            // The lease has ended, but remains until its keys in other ranges are deleted.
            (_, kv::Outcome::Lease(ended @ kv::LeaseOutcome { ttl_ms: 1.., .. })) => {
                let swept = Box::pin(self.transactions.sweep_now(call, keyspace, id));
                let (header, stale) = swept.await.map_err(|error| {
                    let (cause, deadline) = (cause_of(&error), call.deadline.has_passed());
                    let reason = format!("the lease has ended, but may still have keys ({cause})");
                    ApiError::OutcomeUnknown { reason, deadline }
                })?;
                let keys_removed = ended.keys_removed.saturating_sub(stale);
                let value = kv::LeaseOutcome {
                    ttl_ms: 0,
                    keys_removed,
                    revision: header.revision,
                    ..ended
                };
                Ok(ApiResponse { header, value })
            }
            (header, kv::Outcome::Lease(value)) => Ok(ApiResponse { header, value }),
            (_, other) => Err(ApiError::unexpected("revoke", &other)),
        }
    }

    pub(crate) async fn lease_get(
        &self,
        call: &CallContext,
        keyspace: &str,
        id: LeaseId,
        keys: bool,
    ) -> Result<ApiResponse<Option<LeaseState>>, ApiError> {
        self.admission.check_access(call, keyspace).await?;
        self.authorizer.allow(call, Verb::Read, keyspace, Keys::None)?;
        let locator = Locator::Position { keyspace, position: id.position() };
        let query = Query::Lease { id, keys };
        let mut spec = ReadSpec::default();
        let mut gate = ReadGate::new(&call.identity, call.deadline);
        loop {
            let read = || self.router.read(call, locator, &spec, &query);
            let served = self.without_stale_keys(call, keyspace, &[id], read).await?;
            let mut value = match served.reply {
                QueryResult::Lease(value) => value,
                other => return Err(ApiError::unexpected("lease", &other)),
            };
            let bytes = value.iter().flat_map(|lease| &lease.keys).map(Bytes::len).sum();
            if gate.admits(bytes) {
                if let Some(lease) = value.as_mut().filter(|lease| !lease.keys.is_empty()) {
                    // A lease still lists the keys of other ranges that have left it.
                    let keyspace = keyspace_of(&self.topology.routes(), keyspace)?.id;
                    let keys = std::mem::take(&mut lease.keys);
                    let bound = self.transactions.bound_keys(call, keyspace, id, keys);
                    lease.keys = Box::pin(bound).await?;
                }
                return Ok(ApiResponse { header: served.header, value });
            }
            drop(value);
            gate.wait(bytes).await?;
            spec.passed_rate_limit = true;
        }
    }

    pub(crate) async fn lease_list(
        &self,
        call: &CallContext,
        keyspace: &str,
        after: LeaseId,
        limit: usize,
    ) -> Result<ApiResponse<Vec<ListedLease>>, ApiError> {
        self.admission.check_access(call, keyspace).await?;
        self.authorizer.allow(call, Verb::Read, keyspace, Keys::None)?;
        limits::at_most("number of leases to list", ceiling::LEASES_LISTED_MAX, limit)?;
        let locator = self.topology.only_range(keyspace)?;
        let query = Query::Leases(LeasesQuery { after: after.0, limit: query_limit(limit) });
        let served = self.router.read(call, locator, &ReadSpec::default(), &query).await?;
        match served.reply {
            QueryResult::Leases(value) => Ok(ApiResponse { header: served.header, value }),
            other => Err(ApiError::unexpected("lease listing", &other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::time::Duration;

    use holdfast_runtime::timeout;

    use super::*;
    use crate::testing::{Elsewhere, call, gateway_beside, with_response};

    #[tokio::test(start_paused = true)]
    async fn many_keys_of_a_lease_wait_until_other_long_answers_were_sent() {
        let lease_keys = vec![Bytes::from(vec![7; 2 << 20])];
        let elsewhere = Elsewhere { lease_keys, ..Elsewhere::default() };
        let gateway = gateway_beside(Arc::new(elsewhere), 1);
        let call = call();
        let look =
            || with_response(gateway.services.coordination.lease_get(&call, "", LeaseId(1), true));
        let first = look().await;
        let mut second = pin!(look());
        assert!(timeout(Duration::from_millis(200), &mut second).await.is_err());
        drop(first);
        let second = second.await.0.unwrap().value.unwrap();
        assert_eq!(second.keys.len(), 1);
    }
}

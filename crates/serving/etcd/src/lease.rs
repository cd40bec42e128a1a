//! etcd's service `Lease`: keys that live as long as a client renews their lease.
//!
//! etcd counts TTLs in seconds and has signed IDs. The gateway, which routes requests to replicas,
//! uses milliseconds and unsigned IDs. `Service::finish_request` counts a result in the metrics.
//! `with_reservation` keeps the memory of a large response reserved until it is sent.
//! `until_leader_lost` fails a stream when the leader is lost, if the client has asked for that.

use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use holdfast_gateway::api::{
    ApiError, ApiResponse, Lease as _, LeaseGrant, LeaseRemaining, Operation, RequiredRole,
    try_hold_response,
};
use holdfast_grpc::in_batches;
use holdfast_model::limits::{LEASE_TTL_MAX, LEASES_LISTED_MAX};
use holdfast_model::{LeaseId, millis};
use holdfast_runtime::account::RequestMemory;
use holdfast_wire::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, lease_server,
};
use tonic::{Request, Response, Status, Streaming, async_trait};

use crate::EtcdError;
use crate::call::{RequestContext, RequestError, Service};
use holdfast_model::limits::RESPONSE_MEMORY_BYTES_MAX;

/// Minimum time to live, to which shorter ones are raised: one and a half election timeouts
/// of etcd's default.
const TTL_MIN: Duration = Duration::from_secs(2);
/// Maximum number of leases in a list.
const LISTED_MAX: usize = 1_000_000;
/// Memory that a lease takes in a list, bytes.
const LISTED_BYTES: usize = 16;
/// Remaining time to live of a lease that does not exist, seconds.
const NO_LEASE: i64 = -1;

#[async_trait]
impl lease_server::Lease for Service {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let LeaseGrantRequest { ttl, id } = request.into_inner();
        let result = self.grant_lease(&context, id, ttl).await;
        self.finish_request(Operation::Lease, None, started, result)
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let result = async {
            let id = lease_id(request.get_ref().id)?;
            let result = self.gateway.revoke(&context.call, &context.keyspace, id, None).await?;
            let header = Some(self.response_builder(&context).header(&result.header));
            Ok(LeaseRevokeResponse { header })
        };
        let result = result.await;
        self.finish_request(Operation::Lease, None, started, result)
    }

    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let context = self.context(&request)?;
        let service = self.clone();
        let renewing = context.clone();
        let renew = move |batch| service.clone().renew_batch(renewing.clone(), batch).boxed();
        let (gateway, caller) = (self.gateway.clone(), context.clone());
        let together = move |a: &LeaseKeepAliveRequest, b: &LeaseKeepAliveRequest| {
            let ids = [a.id, b.id].map(|id| LeaseId(id.cast_unsigned()));
            gateway.renews_together(&caller.call, &caller.keyspace, ids)
        };
        // Consecutive renewals that the gateway can execute together form one batch.
        let responses = in_batches(request.into_inner(), together, renew);
        Ok(Response::new(self.until_leader_lost(&context, until_failed(responses))))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        let result = self.inspect_lease(&context, id, keys).await;
        self.finish_request(Operation::Lease, None, started, result)
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let result = self.list_leases(&context).await;
        self.finish_request(Operation::Lease, None, started, result)
    }
}

impl Service {
    pub(crate) async fn grant_lease(
        &self,
        context: &RequestContext,
        id: i64,
        ttl: i64,
    ) -> Result<LeaseGrantResponse, RequestError> {
        let ttl = Duration::from_secs(u64::try_from(ttl).unwrap_or(0));
        if ttl > LEASE_TTL_MAX {
            return Err(EtcdError::LeaseTtlTooLarge.into());
        }
        let grant = LeaseGrant {
            keyspace: context.keyspace.clone(),
            ttl_ms: millis(ttl.max(TTL_MIN)),
            // A key would select the shard of the lease, but an etcd keyspace has only one.
            key: bytes::Bytes::new(),
            id: LeaseId(id.cast_unsigned()),
            session: None,
        };
        let ApiResponse { header, value } = self.gateway.grant(&context.call, grant).await?;
        Ok(LeaseGrantResponse {
            header: Some(self.response_builder(context).header(&header)),
            id: value.id.0.cast_signed(),
            ttl: seconds(value.ttl_ms),
            error: String::new(),
        })
    }

    /// Renews leases of a stream, with the deadline that a unary request would have.
    async fn renew_batch(
        self,
        mut context: RequestContext,
        batch: Vec<LeaseKeepAliveRequest>,
    ) -> Vec<Result<LeaseKeepAliveResponse, Status>> {
        let started = self.gateway.now();
        context.call.deadline = self.default_deadline();
        // This is read before the renewal, so that no response shows a lease as alive at a revision
        // at which it was revoked.
        let before = self.gateway.keyspace_status(&context.keyspace).header;
        let ids: Result<Vec<_>, _> = batch.iter().map(|request| lease_id(request.id)).collect();
        let results = match ids {
            Ok(ids) => self.gateway.renew_batch(&context.call, &context.keyspace, &ids).await,
            // No lease has this id, but only callers who may know of the keyspace learn that.
            Err(_) => {
                let role = RequiredRole::User;
                let allowed = self.gateway.require(&context.call, &context.keyspace, role).await;
                vec![allowed.and(Err(ApiError::LeaseNotFound)); batch.len()]
            }
        };
        let builder = self.response_builder(&context);
        let responses = batch.iter().zip(results).map(|(request, with_renewed_deadline)| {
            self.gateway.finished(
                Operation::Lease,
                None,
                with_renewed_deadline.as_ref().err(),
                started,
            );
            let (header, ttl) = match with_renewed_deadline {
                Ok(ApiResponse { header, value: LeaseRemaining { ttl_ms: 0, .. } }) => (header, 0),
                Ok(ApiResponse { header, value }) => (header, seconds(value.granted_ms)),
                Err(ApiError::LeaseNotFound) => (self.gateway.plain_header(), 0),
                Err(error) => return Err(crate::error_of(&error)),
            };
            let header = Some(builder.header(&before.unwrap_or(header)));
            Ok(LeaseKeepAliveResponse { header, id: request.id, ttl })
        });
        responses.collect()
    }

    /// Returns the state of a lease.
    async fn inspect_lease(
        &self,
        context: &RequestContext,
        id: i64,
        keys: bool,
    ) -> Result<LeaseTimeToLiveResponse, RequestError> {
        let found = match lease_id(id) {
            Ok(lease) => {
                self.gateway.get_lease(&context.call, &context.keyspace, lease, keys).await?
            }
            Err(_) => {
                self.check_role(context, RequiredRole::User).await?;
                ApiResponse { header: self.header_now(context).await?, value: None }
            }
        };
        let header = Some(self.response_builder(context).header(&found.header));
        let Some(state) = found.value else {
            let none = LeaseTimeToLiveResponse { header, id, ttl: NO_LEASE, ..Default::default() };
            return Ok(none);
        };
        let left_ms = state.expires_at_ms.saturating_sub(found.header.clock_ms);
        let result = LeaseTimeToLiveResponse {
            header,
            id,
            ttl: seconds(left_ms),
            granted_ttl: seconds(state.ttl_ms),
            keys: state.keys,
        };
        Ok(result)
    }

    /// Returns all leases, ordered by the time they expire.
    async fn list_leases(
        &self,
        context: &RequestContext,
    ) -> Result<LeaseLeasesResponse, RequestError> {
        let mut found = Vec::new();
        let mut after = LeaseId(0);
        let mut reservation = None;
        let header = loop {
            let part =
                self.gateway.leases(&context.call, &context.keyspace, after, LEASES_LISTED_MAX);
            let ApiResponse { header, value } = part.await?;
            let is_last = value.len() < LEASES_LISTED_MAX;
            after = value.last().map_or(after, |lease| lease.id);
            found.extend(value.into_iter().map(|lease| (lease.expires_at_ms, lease.id)));
            if is_last || found.len() >= LISTED_MAX {
                break header;
            }
            if reservation.is_none() {
                reservation = Some(
                    self.gateway
                        .reserve_response(RESPONSE_MEMORY_BYTES_MAX, context.call.deadline)
                        .await?,
                );
            }
        };
        // The list cannot be dropped and read again cheaply, so it waits with its reservation.
        let bytes = found.len() * LISTED_BYTES;
        if !try_hold_response(bytes)
            && let Some(memory) = RequestMemory::current()
        {
            let late = |_| ApiError::Deadline("earlier responses have not been read yet".into());
            context.call.deadline.limit(memory.reserve(bytes)).await.map_err(late)?;
        }
        found.sort_unstable();
        let leases = found.into_iter().map(|(_, id)| LeaseStatus { id: id.0.cast_signed() });
        let header = Some(self.response_builder(context).header(&header));
        Ok(LeaseLeasesResponse { header, leases: leases.collect() })
    }
}

/// Returns the items up to the first error, which is the last one.
fn until_failed<T: Send + 'static>(
    items: BoxStream<'static, Result<T, Status>>,
) -> BoxStream<'static, Result<T, Status>> {
    items
        .scan(false, |failed, item| {
            let over = std::mem::replace(failed, item.is_err());
            std::future::ready((!over).then_some(item))
        })
        .boxed()
}

/// Converts an id; no lease has id 0.
fn lease_id(id: i64) -> Result<LeaseId, EtcdError> {
    match id {
        0 => Err(EtcdError::LeaseNotFound),
        id => Ok(LeaseId(id.cast_unsigned())),
    }
}

/// Converts to whole seconds, in which etcd counts times to live.
fn seconds(ms: u64) -> i64 {
    i64::try_from(ms / 1_000).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::stream;

    #[tokio::test]
    async fn nothing_follows_the_first_failure_of_a_stream() {
        let failed = || Err(Status::unavailable("gone"));
        let items = stream::iter([Ok(1), failed(), Ok(2), failed()]).boxed();
        let seen: Vec<_> = until_failed(items).map(|item| item.ok()).collect().await;
        assert_eq!(seen, [Some(1), None]);
    }

    #[test]
    fn lives_are_told_in_whole_seconds_and_ids_keep_their_sign() {
        assert_eq!((seconds(1_999), seconds(2_000), seconds(999)), (1, 2, 0));
        assert_eq!(lease_id(-2).map(|id| id.0), Ok(u64::MAX - 1));
        assert_eq!(lease_id(0), Err(EtcdError::LeaseNotFound));
    }
}

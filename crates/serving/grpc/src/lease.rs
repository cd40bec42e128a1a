//! The gRPC service `Lease`. A lease is a renewable TTL that several keys share.
//!
//! Renewals arrive on a stream. Consecutive ones form a batch if their leases are in the same
//! shard, and the audit log needs no record of each.
//!
//! `Service::call` extracts a request's caller and deadline; its `false` allows forwarding to
//! another node. The *gateway* is the node's request router. `Service::done` counts the result in
//! the metrics; its `None` means that the request has no read level. A `session` identifies a
//! write, so that a retry is not executed twice.

use futures_util::FutureExt;
use futures_util::stream::BoxStream;
use holdfast_gateway::api::{
    ApiError, ApiResponse, CallContext, Lease, LeaseGrant, LeaseRemaining, LeaseState, Operation,
};
use holdfast_gateway::{convert, response_deadline};
use holdfast_model::LeaseId;
use holdfast_wire::v1;
use tonic::{Request, Response, Status, Streaming, async_trait};

use super::{Service, in_batches, messages};

#[async_trait]
impl v1::lease_server::Lease for Service {
    async fn grant(
        &self,
        request: Request<v1::LeaseGrantRequest>,
    ) -> Result<Response<v1::LeaseGrantResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let result = async {
            let v1::LeaseGrantRequest { keyspace, ttl_ms, key, lease_id, session } =
                request.into_inner();
            let session = messages::session(session)?;
            let id = LeaseId(lease_id);
            let grant = LeaseGrant { keyspace, ttl_ms, key, id, session };
            let answer = self.gateway.grant(&call?, grant).await?;
            Ok(v1::LeaseGrantResponse {
                header: Some(convert::header(&answer.header)),
                lease_id: answer.value.id.0,
                ttl_ms: answer.value.ttl_ms,
            })
        };
        let result = result.await;
        self.done(Operation::Lease, None, started, result)
    }

    type KeepAliveStream = BoxStream<'static, Result<v1::LeaseKeepAliveResponse, Status>>;

    async fn keep_alive(
        &self,
        request: Request<Streaming<v1::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::KeepAliveStream>, Status> {
        let call = self.call(&request, false).map_err(|error| error.status())?;
        let (gateway, caller) = (self.gateway.clone(), call.clone());
        // Whether two consecutive renewals may share a batch.
        let together = move |a: &v1::LeaseKeepAliveRequest, b: &v1::LeaseKeepAliveRequest| {
            let ids = [a.lease_id, b.lease_id].map(LeaseId);
            a.keyspace == b.keyspace && gateway.renews_together(&caller, &a.keyspace, ids)
        };
        let service = self.clone();
        let renew = move |batch| service.clone().renew_batch(call.clone(), batch).boxed();
        Ok(Response::new(in_batches(request.into_inner(), together, renew)))
    }

    async fn revoke(
        &self,
        request: Request<v1::LeaseRevokeRequest>,
    ) -> Result<Response<v1::LeaseRevokeResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let result = async {
            let v1::LeaseRevokeRequest { keyspace, lease_id, session } = request.into_inner();
            let id = lease(lease_id)?;
            let session = messages::session(session)?;
            let answer = self.gateway.revoke(&call?, &keyspace, id, session).await?;
            let header = Some(convert::header(&answer.header));
            Ok(v1::LeaseRevokeResponse { header, deleted: answer.value.keys_removed })
        };
        let result = result.await;
        self.done(Operation::Lease, None, started, result)
    }

    async fn time_to_live(
        &self,
        request: Request<v1::LeaseTimeToLiveRequest>,
    ) -> Result<Response<v1::LeaseTimeToLiveResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let result = async {
            let v1::LeaseTimeToLiveRequest { keyspace, lease_id, keys } = request.into_inner();
            let id = lease(lease_id)?;
            // Reads the state of the lease, with its attached keys if `keys` is set.
            self.gateway.get_lease(&call?, &keyspace, id, keys).await
        };
        self.done(Operation::Lease, None, started, result.await.map(state_response))
    }
}

impl Service {
    /// Executes a batch of renewals, with the deadline that a unary request would have.
    async fn renew_batch(
        self,
        mut call: CallContext,
        batch: Vec<v1::LeaseKeepAliveRequest>,
    ) -> Vec<Result<v1::LeaseKeepAliveResponse, Status>> {
        let started = self.gateway.now();
        call.deadline = response_deadline(self.gateway.limits().deadline(None));
        let ids: Result<Vec<_>, _> = batch.iter().map(|request| lease(request.lease_id)).collect();
        let results = match ids {
            Ok(ids) => self.gateway.renew_batch(&call, &batch[0].keyspace, &ids).await,
            Err(error) => vec![Err(error); batch.len()],
        };
        let responses = batch.iter().zip(results).map(|(request, result)| {
            self.gateway.finished(Operation::Lease, None, result.as_ref().err(), started);
            Ok(renewal_response(request.lease_id, result))
        });
        responses.collect()
    }
}

fn renewal_response(
    lease_id: u64,
    result: Result<ApiResponse<LeaseRemaining>, ApiError>,
) -> v1::LeaseKeepAliveResponse {
    match result {
        Ok(ApiResponse { header, value: LeaseRemaining { ttl_ms, .. } }) => {
            let header = Some(convert::header(&header));
            v1::LeaseKeepAliveResponse { header, lease_id, ttl_ms, error: None }
        }
        Err(ApiError::LeaseNotFound) => {
            v1::LeaseKeepAliveResponse { lease_id, ..Default::default() }
        }
        Err(error) => {
            let error = Some(error.info());
            v1::LeaseKeepAliveResponse { lease_id, error, ..Default::default() }
        }
    }
}

fn state_response(answer: ApiResponse<Option<LeaseState>>) -> v1::LeaseTimeToLiveResponse {
    let ApiResponse { header, value } = answer;
    let wire_header = Some(convert::header(&header));
    let Some(state) = value else {
        return v1::LeaseTimeToLiveResponse { header: wire_header, ..Default::default() };
    };
    v1::LeaseTimeToLiveResponse {
        header: wire_header,
        found: true,
        granted_ttl_ms: state.ttl_ms,
        remaining_ttl_ms: state.expires_at_ms.saturating_sub(header.clock_ms),
        keys: state.keys,
    }
}

fn lease(id: u64) -> Result<LeaseId, ApiError> {
    match id {
        0 => Err(ApiError::Invalid("lease id must not be 0".into())),
        id => Ok(LeaseId(id)),
    }
}

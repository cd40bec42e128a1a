//! The gRPC service `Session`.
//!
//! A session is the state with which one range (shard) recognizes a client's retried write, and
//! executes it only once. The client's *watermark* is the lowest sequence number that it may still
//! retry, so the range may forget the results of earlier writes.
//!
//! `Service::call` extracts a request's caller and deadline; its `false` allows forwarding to
//! another node. The gateway routes the request, and `Service::done` counts the result in the
//! metrics.

use holdfast_gateway::api::{
    ApiError, Operation, Session, SessionByKey, SessionInRange, SessionSubject,
};
use holdfast_gateway::convert;
use holdfast_model::{LeaseId, RangeId};
use holdfast_wire::v1;
use tonic::{Request, Response, Status, async_trait};

use super::{Service, messages};

#[async_trait]
impl v1::session_server::Session for Service {
    async fn open(
        &self,
        request: Request<v1::SessionOpenRequest>,
    ) -> Result<Response<v1::SessionOpenResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let result = async {
            let request = request.into_inner();
            let subject = subject_of(&request)?;
            let v1::SessionOpenRequest { keyspace, range_id, client_id, .. } = request;
            // `open_for` finds the range from a key or lease. `open` is given the range's ID.
            let answer = if let Some(subject) = subject {
                let client = messages::client_id(&client_id)?;
                self.gateway.open_for(&call?, SessionByKey { keyspace, subject, client }).await?
            } else {
                let session = session_of(keyspace, range_id, &client_id, 0)?;
                self.gateway.open(&call?, session).await?
            };
            let header = Some(convert::header(&answer.header));
            Ok(v1::SessionOpenResponse { header, idle_max_ms: answer.value })
        };
        let result = result.await;
        self.done(Operation::Session, None, started, result)
    }

    async fn keep_alive(
        &self,
        request: Request<v1::SessionKeepAliveRequest>,
    ) -> Result<Response<v1::SessionKeepAliveResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let result = async {
            let request = request.into_inner();
            let v1::SessionKeepAliveRequest { keyspace, range_id, client_id, watermark } = request;
            let session = session_of(keyspace, range_id, &client_id, watermark)?;
            let answer = Session::keep_alive(&self.gateway, &call?, session).await?;
            let header = Some(convert::header(&answer.header));
            Ok(v1::SessionKeepAliveResponse { header })
        };
        let result = result.await;
        self.done(Operation::Session, None, started, result)
    }

    async fn close(
        &self,
        request: Request<v1::SessionCloseRequest>,
    ) -> Result<Response<v1::SessionCloseResponse>, Status> {
        let started = self.gateway.now();
        let call = self.call(&request, false);
        let result = async {
            let v1::SessionCloseRequest { keyspace, range_id, client_id } = request.into_inner();
            let session = session_of(keyspace, range_id, &client_id, 0)?;
            let answer = self.gateway.close(&call?, session).await?;
            Ok(v1::SessionCloseResponse { header: Some(convert::header(&answer.header)) })
        };
        let result = result.await;
        self.done(Operation::Session, None, started, result)
    }
}

/// Returns the key or lease that selects the range of a session; `None` if it is named by its id.
fn subject_of(request: &v1::SessionOpenRequest) -> Result<Option<SessionSubject>, ApiError> {
    let got = match (request.key.is_empty(), request.lease_id, request.range_id) {
        (false, 0, 0) => return Ok(Some(SessionSubject::Key(request.key.clone()))),
        (true, id @ 1.., 0) => return Ok(Some(SessionSubject::Lease(LeaseId(id)))),
        (true, 0, 1..) => return Ok(None),
        (true, 0, 0) => "none",
        _ => "several",
    };
    Err(ApiError::Invalid(format!(
        "a session needs exactly one of key, lease_id and range_id to select its range, got {got}"
    )))
}

fn session_of(
    keyspace: String,
    range: u64,
    client: &[u8],
    watermark: u64,
) -> Result<SessionInRange, ApiError> {
    if range == 0 {
        let text = "range_id is missing; use header.range_id of the response to Session.Open";
        return Err(ApiError::Invalid(text.into()));
    }
    let client = messages::client_id(client)?;
    Ok(SessionInRange { keyspace, range: RangeId(range), client, watermark })
}

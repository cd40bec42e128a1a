//! The JSON API below `/console/api`, which the console's pages use in the browser.
//!
//! It returns documents that describe the cluster. It also transfers the leadership of a range (a
//! shard), which is the console's only change that the REST API does not offer.

use std::sync::{Arc, OnceLock};

use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use holdfast_gateway::api::{ApiError, CallContext, Gateway};
use holdfast_gateway::audit::Steps;
use holdfast_gateway::{origin, response_deadline};
use holdfast_runtime::net::{ConnectionInfo, Net};
use holdfast_wire::v1::TransferLeaderRequest;
use serde::{Deserialize, Serialize};
use tonic::Code;

use crate::pages;
use crate::view::{Document, View};

/// Maximum size of a request in bytes.
const REQUEST_BYTES_MAX: usize = 4_096;

/// The console of a node: its pages, and what they show.
#[derive(Debug)]
pub struct Console {
    may_write: bool,
    /// The cached state of the cluster.
    view: View,
    /// The node's request router, once the node has started.
    node: OnceLock<Gateway>,
}

/// An error, in the form that the REST API has as well (RFC 9457).
#[derive(Debug, Serialize)]
struct Problem {
    title: &'static str,
    status: u16,
    detail: String,
    /// Whether the change may have happened anyway.
    may_have_happened: bool,
}

/// The body of a request to transfer the leadership of `range` to `node`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct HandOver {
    range: u64,
    node: u64,
}

/// The response to a [`HandOver`] request.
#[derive(Debug, Serialize)]
struct Leader {
    leader: u64,
}

impl Console {
    /// Creates the console of a node that is starting. It reaches the other nodes through `net`,
    /// and offers changes only if `may_write`.
    pub fn new(may_write: bool, net: Arc<dyn Net>) -> Arc<Self> {
        Arc::new(Self { may_write, view: View::new(net), node: OnceLock::new() })
    }

    /// Reports that the node is running. Only the first call has an effect.
    pub fn arrived(&self, gateway: &Gateway) {
        let _ = self.node.set(gateway.clone());
    }

    /// Returns the routes of the pages.
    pub fn router(self: &Arc<Self>) -> Router {
        let api = Router::new()
            .route("/overview", get(overview))
            .route("/ranges", get(ranges))
            .route("/hot-keys", get(hot_keys))
            .route("/leader", post(transfer_leader))
            .with_state(self.clone());
        Router::new()
            .route("/", get(pages::index))
            .route("/console/{name}", get(pages::named))
            .nest("/console/api", api)
    }

    /// Returns the node's gateway, and the caller's identity and deadline. Rejects a request that a
    /// page of another origin has sent.
    fn admit(&self, head: &Parts) -> Result<(&Gateway, CallContext), Problem> {
        let starting = || Problem::of(StatusCode::SERVICE_UNAVAILABLE, "the node is starting");
        let gateway = self.node.get().ok_or_else(starting)?;
        origin::check(&head.headers, &head.uri, |name| gateway.has_name(name))
            .map_err(|foreign| Problem::of(StatusCode::FORBIDDEN, foreign.to_string()))?;
        let authorization = head.headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
        let identity = gateway.caller(head.extensions.get::<ConnectionInfo>(), authorization);
        // The default time limit, less a margin for sending the response.
        let deadline = response_deadline(gateway.limits().deadline(None));
        // `direct: false` allows forwarding to other nodes.
        Ok((gateway, CallContext { identity, deadline, direct: false }))
    }

    async fn document(&self, head: &Parts, document: Document) -> Result<Response, Problem> {
        let (gateway, call) = self.admit(head)?;
        // It shows the whole cluster, so it is for users who may administer it.
        // This checks that permission, and returns the token with which this node queries the
        // others.
        let token = gateway.token_of_node(&call)?;
        let snapshot = self.view.snapshot(gateway, token).await?;
        let kind = (header::CONTENT_TYPE, "application/json");
        let fresh = (header::CACHE_CONTROL, "no-store");
        Ok(([kind, fresh], snapshot.document(document, self.may_write)).into_response())
    }
}

type ApiResult = Result<Response, Problem>;

async fn overview(State(console): State<Arc<Console>>, head: Parts) -> ApiResult {
    console.document(&head, Document::Overview).await
}

/// With the parameter `heat`, the response includes the request rates of the last hour.
async fn ranges(State(console): State<Arc<Console>>, head: Parts) -> ApiResult {
    let query = head.uri.query().unwrap_or_default();
    let with_heat = query.split('&').any(|name| name == "heat");
    let document = if with_heat { Document::Heat } else { Document::Ranges };
    console.document(&head, document).await
}

async fn hot_keys(State(console): State<Arc<Console>>, head: Parts) -> ApiResult {
    console.document(&head, Document::HotKeys).await
}

/// Transfers the leadership of a range to a node.
async fn transfer_leader(
    State(console): State<Arc<Console>>,
    head: Parts,
    body: Body,
) -> ApiResult {
    if !console.may_write {
        let text = "the console is read-only; set `console.write = true` in the configuration to \
                    allow changes";
        return Err(Problem::of(StatusCode::FORBIDDEN, text));
    }
    let (gateway, call) = console.admit(&head)?;
    // Before the body is read. The closure describes a rejected request for the audit log.
    gateway.authenticate_early(&call, None, || Steps::unread("/console/api/leader")).await?;
    let kind = head.headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes);
    if kind != Some(b"application/json") {
        let text = "the content type must be application/json";
        return Err(Problem::of(StatusCode::UNSUPPORTED_MEDIA_TYPE, text));
    }
    let body = to_bytes(body, REQUEST_BYTES_MAX).await.map_err(|_| {
        let text = format!("the body is incomplete or exceeds {REQUEST_BYTES_MAX} bytes");
        Problem::of(StatusCode::PAYLOAD_TOO_LARGE, text)
    })?;
    let transfer: HandOver = serde_json::from_slice(&body)
        .map_err(|error| Problem::of(StatusCode::BAD_REQUEST, error.to_string()))?;
    let request = TransferLeaderRequest { range_id: transfer.range, to_node_id: transfer.node };
    let response = gateway.change(&call, request).await?;
    Ok(Json(Leader { leader: response.leader_node_id }).into_response())
}

impl Problem {
    fn of(status: StatusCode, detail: impl Into<String>) -> Self {
        let title = status.canonical_reason().unwrap_or_default();
        let status = status.as_u16();
        let detail = detail.into();
        Self { title, status, detail, may_have_happened: false }
    }
}

impl From<ApiError> for Problem {
    fn from(error: ApiError) -> Self {
        let status = match error.grpc_code() {
            Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::FailedPrecondition | Code::AlreadyExists => StatusCode::CONFLICT,
            Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { may_have_happened: error.is_unknown(), ..Self::of(status, error.to_string()) }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let kind = [(header::CONTENT_TYPE, "application/problem+json")];
        let challenge = [(header::WWW_AUTHENTICATE, "Bearer")];
        let challenge = (status == StatusCode::UNAUTHORIZED).then_some(challenge);
        (status, kind, challenge, serde_json::to_string(&self).unwrap_or_default()).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_401_states_the_authentication_scheme() {
        let response = |status| Problem::of(status, "refused").into_response();
        assert_eq!(response(StatusCode::UNAUTHORIZED).headers()["www-authenticate"], "Bearer");
        assert!(!response(StatusCode::FORBIDDEN).headers().contains_key("www-authenticate"));
    }
}

//! etcd's plain HTTP endpoints: metrics, health probes, `/version`, and the API as JSON.
//!
//! They are served on the node's HTTP port. They are also served beside gRPC on every client port,
//! for the keyspace of the connection, because JSON clients use the addresses in the member list.
//!
//! A *keyspace* is a named set of keys, which etcd clients see as one etcd cluster. `Reactors` are
//! threads with an async runtime each. `common_routes` are the endpoints of every kind of port, and
//! `member_routes` adds `/metrics`, `/livez` and `/readyz`, as an etcd member has them.

mod json;
mod paths;
mod pieces;
mod probes;
mod read;
mod readiness;
#[cfg(test)]
mod reflected;
mod scrapes;
mod short;
mod write;

use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use holdfast_gateway::api::{ApiError, CallContext, Gateway};
use holdfast_gateway::audit::Steps;
use holdfast_gateway::{Outcome, RequestName, origin};
use holdfast_runtime::account::RequestMemory;
use holdfast_runtime::net::ConnectionInfo;
use holdfast_runtime::request::{Panicked, contain};
use holdfast_runtime::{Deadline, JoinHandle, Reactors, spawn_on};
use holdfast_wire::names::Method;
use serde::Serialize;
use tonic::Status;
use tonic::service::Routes;

use crate::{MetricsPort, Options, Service};

/// The error of a node that is still recovering.
const STARTING: &str = "the node is starting";

/// The shared state of the endpoints. The node counts as unhealthy until
/// [`HttpEndpoints::set_running`] is called.
#[derive(Debug)]
pub struct HttpEndpoints {
    options: Arc<Options>,
    threads: HttpThreads,
    node: OnceLock<RunningNode>,
}

/// A running node: its gateway, which routes requests to replicas, and the gRPC services on it.
#[derive(Debug)]
struct RunningNode {
    gateway: Gateway,
    routes: Routes,
}

/// The keyspace and the caller of a probe or a scrape.
struct ProbeTarget<'a> {
    gateway: &'a Gateway,
    keyspace: &'a str,
    /// Whether the operator has opened the metrics of the keyspace to everyone on this port.
    is_published: bool,
    /// The caller's identity and the deadline.
    call: CallContext,
}

/// The threads for work that may take long, so that neither probes nor replicas wait for it.
/// Each kind starts with its first request. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct HttpThreads {
    json: Arc<OnceLock<Reactors>>,
    metrics: Arc<OnceLock<Reactors>>,
    /// The cached readiness of the node, which is computed on the metrics thread.
    readiness: readiness::Readiness,
}

impl HttpThreads {
    fn json(&self) -> &Reactors {
        self.json.get_or_init(|| Reactors::start_or_current("json"))
    }

    fn metrics(&self) -> &Reactors {
        let start = || Reactors::start("metrics", 1).unwrap_or_else(|_| Reactors::current(1));
        self.metrics.get_or_init(start)
    }
}

/// The extension of a request that was translated from JSON.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FromJson;

/// A request in progress on another thread, which is cancelled when this is dropped.
struct AbortOnDrop<T>(JoinHandle<Result<T, Panicked>>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[derive(Debug, Serialize)]
struct Version {
    etcdserver: String,
    etcdcluster: String,
    storage: String,
}

impl HttpEndpoints {
    /// Creates the endpoints of a node that is starting.
    pub fn new(options: &Options) -> Arc<Self> {
        Self::with(Arc::new(options.clone()), HttpThreads::default())
    }

    fn with(options: Arc<Options>, threads: HttpThreads) -> Arc<Self> {
        Arc::new(Self { options, threads, node: OnceLock::new() })
    }

    /// Returns the endpoints for a client port of a running node.
    pub(crate) fn of(gateway: &Gateway, options: &Arc<Options>, threads: &HttpThreads) -> Routes {
        let pages = Self::with(options.clone(), threads.clone());
        pages.set_running(gateway);
        member_routes().route("/v3/{*method}", post(call)).with_state(pages).into()
    }

    /// Reports that the node is running. Only the first call has an effect.
    pub fn set_running(&self, gateway: &Gateway) {
        let routes = crate::services(gateway, &self.options).prepare();
        let _ = self.node.set(RunningNode { gateway: gateway.clone(), routes });
    }

    /// Returns the routes for the HTTP port, which has its own `/metrics`, `/livez` and `/readyz`.
    pub fn router(self: &Arc<Self>) -> Router {
        let routes = common_routes().route("/metrics/etcd", get(scrapes::of_all));
        routes.route("/v3/{*method}", post(call)).with_state(self.clone())
    }

    /// Returns the routes for a port that serves only metrics and probes.
    pub fn metrics_router(self: &Arc<Self>, port: &MetricsPort) -> Router {
        member_routes().layer(Extension(port.clone())).with_state(self.clone())
    }

    /// Returns the subject of a probe or a scrape.
    fn target<'a>(&'a self, head: &'a Parts) -> Result<ProbeTarget<'a>, &'static str> {
        let gateway = &self.node.get().ok_or(STARTING)?.gateway;
        let connection = head.extensions.get::<ConnectionInfo>();
        let port = head.extensions.get::<MetricsPort>();
        let published = port.and_then(|port| port.keyspace.as_deref());
        // Credentials have no effect on a port without TLS, so there is no reason to send them.
        let token = head.headers.get(header::AUTHORIZATION).filter(|_| port.is_none());
        let identity = gateway.caller(connection, token.map(HeaderValue::as_bytes));
        let deadline = Deadline::after(gateway.limits().deadline(None));
        Ok(ProbeTarget {
            gateway,
            keyspace: published.unwrap_or_else(|| self.options.keyspace_at(connection)),
            is_published: published.is_some(),
            call: CallContext { identity, deadline, direct: false },
        })
    }

    /// Rejects a request without valid credentials before its body is read, if the cluster has
    /// users. Short requests for a stream are left to their service, which reports the error in its
    /// own way: a watch is reported as created and canceled.
    async fn authenticate(
        &self,
        gateway: &Gateway,
        method: &Method,
        head: &Parts,
        body: &mut Body,
    ) -> Result<(), Status> {
        if !gateway.roles().are_enabled() || method.name == "Authenticate" {
            return Ok(());
        }
        if method.returns_stream && short::is_short(body).await {
            return Ok(());
        }
        let mut request = tonic::Request::from_http(json::request_of(method, &head.headers, &[])?);
        *request.extensions_mut() = head.extensions.clone();
        let context = Service::new(gateway.clone(), self.options.clone()).context(&request)?;
        drop(request);
        let steps = || Steps::unread(head.uri.path());
        let checked =
            gateway.authenticate_early(&context.call, Some(&context.keyspace), steps).await;
        checked.map_err(|error| crate::error_of(&error))
    }
}

/// Returns the routes that every kind of port has.
fn common_routes() -> Router<Arc<HttpEndpoints>> {
    Router::new()
        .route("/health", get(probes::health))
        .route("/livez/{check}", get(probes::checks))
        .route("/readyz/{check}", get(probes::checks))
        .route("/version", get(version))
}

/// Returns the routes by which a port looks like an etcd member to monitoring.
fn member_routes() -> Router<Arc<HttpEndpoints>> {
    common_routes()
        .route("/livez", get(probes::checks))
        .route("/readyz", get(probes::checks))
        .route("/metrics", get(scrapes::of_one))
}

async fn version(State(pages): State<Arc<HttpEndpoints>>) -> Response {
    let cluster = pages.options.cluster_version();
    let version = Version {
        etcdserver: pages.options.version.clone(),
        etcdcluster: cluster.clone(),
        storage: cluster,
    };
    ([(header::CACHE_CONTROL, "no-store")], Json(version)).into_response()
}

/// Calls a method of the API with a request in JSON.
async fn call(State(pages): State<Arc<HttpEndpoints>>, request: Request) -> Response {
    let (head, mut body) = request.into_parts();
    let Some(method) = json::method_of(head.uri.path()) else {
        return json::refusal(&Status::not_found("Not Found"));
    };
    let Some(node) = pages.node.get() else {
        return json::refusal(&Status::unavailable(STARTING));
    };
    let has_name = |name: &str| node.gateway.has_name(name);
    if let Err(foreign) = origin::check_posted(&head.headers, &head.uri, has_name) {
        return json::refusal(&foreign.into());
    }
    if let Err(refused) = pages.authenticate(&node.gateway, method, &head, &mut body).await {
        return json::refusal_of(method, &refused);
    }
    // Base64 turns three bytes into four.
    let bytes_max = 2 * pages.options.message_bytes_max();
    let (body, arrival) = match node.gateway.arrivals().read(body, bytes_max).await {
        Ok(read) => read,
        Err(error @ ApiError::TooLarge { .. }) => {
            return (StatusCode::PAYLOAD_TOO_LARGE, error.to_string()).into_response();
        }
        Err(error) => return json::refusal(&crate::error_of(&error)),
    };
    let routes = node.routes.clone();
    let name = RequestName::Path(head.uri.path_and_query().cloned());
    let arrived = node.gateway.arrival(name, &head.headers);
    let response = async move {
        let request = json::request_of(method, &head.headers, &body).map(|mut request| {
            request.extensions_mut().insert(FromJson);
            if let Some(connection) = head.extensions.get::<ConnectionInfo>() {
                request.extensions_mut().insert(connection.clone());
            }
            request
        });
        drop((body, arrival));
        json::respond(routes, method, request, head.extensions.get().cloned()).await
    };
    let response = arrived.serve(Box::pin(response), |it| Outcome::Http(it.status().as_u16()));
    let thread = pages.threads.json().next_handle();
    let mut serving = AbortOnDrop(spawn_on(thread, contain(RequestMemory::inherit(response))));
    match (&mut serving.0).await {
        Ok(Ok(response)) => response,
        Ok(Err(Panicked(id))) => json::refusal(&crate::error_of(&ApiError::Defect(id))),
        Err(_) => {
            let reason = "the node is stopping".to_owned();
            json::refusal(&crate::error_of(&ApiError::OutcomeUnknown { reason, deadline: false }))
        }
    }
}

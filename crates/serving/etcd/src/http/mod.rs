//! The pages that etcd serves over plain HTTP: `/health`, `/version`, and the API as JSON. They are
//! served on the HTTP port and, besides gRPC, on every client port for the keyspace of that port:
//! clients that speak JSON use the addresses in the list of members.

mod json;
mod paths;
mod pieces;
mod read;
#[cfg(test)]
mod reflected;
mod short;
mod write;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use holdfast_gateway::api::{ApiError, Call, Gateway, Get};
use holdfast_gateway::audit::Steps;
use holdfast_gateway::auth::Identity;
use holdfast_gateway::origin;
use holdfast_kv::command::EtcdAlarmKind;
use holdfast_runtime::net::Ends;
use holdfast_runtime::request::{Panicked, contain};
use holdfast_runtime::{Deadline, JoinHandle, Reactors, spawn_on};
use holdfast_wire::names::Method;
use holdfast_wire::v1::Availability;
use serde::Serialize;
use tonic::Status;
use tonic::service::Routes;

use crate::call::read_options;
use crate::maintenance::alarm_name;
use crate::{Options, Service};

/// The key that is read to check that keys can be read; it need not exist.
const HEALTH_KEY: &[u8] = b"health";

/// Answer of a node that is still recovering.
const STARTING: &str = "the node is starting";

/// The pages. The node counts as unhealthy until [`Pages::arrived`] is called.
#[derive(Debug)]
pub struct Pages {
    options: Arc<Options>,
    translator: Translator,
    node: OnceLock<Arrived>,
}

/// A running node: its API, and the services on it.
#[derive(Debug)]
struct Arrived {
    gateway: Gateway,
    routes: Routes,
}

/// Translator between JSON and the API's messages. Clones share its threads.
#[derive(Clone, Debug, Default)]
pub(crate) struct Translator {
    /// The threads that translate, started by the first request in JSON: translation may take long,
    /// and neither the health pages nor the replicas must wait for it.
    thread: Arc<OnceLock<Reactors>>,
}

impl Translator {
    fn thread(&self) -> &Reactors {
        self.thread.get_or_init(|| Reactors::start_or_current("json"))
    }
}

/// The extension of a request that was translated from JSON.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Translated;

/// A JSON request in progress; it ends when this is dropped.
struct Serving(JoinHandle<Result<Response, Panicked>>);

impl Drop for Serving {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The parameters of a health check, as pairs, since `exclude` may occur more than once.
type HealthQuery = Vec<(String, String)>;

#[derive(Debug, Serialize)]
struct Health {
    health: &'static str,
    reason: String,
}

#[derive(Debug, Serialize)]
struct Version {
    etcdserver: String,
    etcdcluster: String,
    storage: String,
}

impl Pages {
    /// Creates the pages of a node that is starting.
    pub fn new(options: &Options) -> Arc<Self> {
        Self::with(Arc::new(options.clone()), Translator::default())
    }

    fn with(options: Arc<Options>, translator: Translator) -> Arc<Self> {
        Arc::new(Self { options, translator, node: OnceLock::new() })
    }

    /// Returns the pages for a client port of a running node.
    pub(crate) fn of(gateway: &Gateway, options: &Arc<Options>, translator: &Translator) -> Routes {
        let pages = Self::with(options.clone(), translator.clone());
        pages.arrived(gateway);
        pages.router().into()
    }

    /// Reports that the node is running. Only the first call has an effect.
    pub fn arrived(&self, gateway: &Gateway) {
        let routes = crate::services(gateway, &self.options).prepare();
        let _ = self.node.set(Arrived { gateway: gateway.clone(), routes });
    }

    /// Returns the routes of the pages.
    pub fn router(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/health", get(health))
            .route("/version", get(version))
            .route("/v3/{*method}", post(call))
            .with_state(self.clone())
    }

    /// Refuses a request without valid credentials by its head alone, if the cluster has users.
    /// Short requests for a stream are left to their service, which has its own form of refusal: a
    /// watch is reported as created and canceled.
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
        let asked = Service::new(gateway.clone(), self.options.clone()).asked(&request)?;
        drop(request);
        let steps = || Steps::unread(head.uri.path());
        let checked = gateway.authenticate_early(&asked.call, Some(&asked.keyspace), steps).await;
        checked.map_err(|error| crate::error_of(&error))
    }

    /// Checks that no alarm is raised, apart from excluded ones, that the node is ready, and that
    /// keys can be read.
    async fn check(&self, asked: &HealthQuery) -> Result<(), String> {
        let has = |name: &str, value: &str| asked.iter().any(|(n, v)| n == name && v == value);
        let serializable = has("serializable", "true");
        let gateway = &self.node.get().ok_or(STARTING)?.gateway;
        let time = gateway.limits().deadline(None);
        // The node asks itself, because clients without a token may ask for its health too.
        let identity = Identity::system();
        let deadline = Deadline::after(time);
        let call = Call { identity, deadline, direct: false };
        let status = gateway.keyspace_status(&self.options.keyspace);
        let node = gateway.known_status();
        let availability = gateway.keyspace_availability(&self.options.keyspace);
        let is_full = node.disk_full
            || availability == Availability::DiskFull
            || status.usage.is_some_and(|usage| usage.is_used_up());
        let own = is_full.then_some(EtcdAlarmKind::NoSpace);
        let alarms = own.into_iter().chain(status.alarms.iter().map(|alarm| alarm.kind));
        let names = alarms.map(alarm_name).collect::<BTreeSet<_>>();
        if let Some(alarm) = names.into_iter().find(|name| !has("exclude", name)) {
            return Err(format!("ALARM {alarm}"));
        }
        if !serializable && !status.has_leader {
            return Err("RAFT NO LEADER".to_owned());
        }
        if !serializable && availability == Availability::Stalled {
            return Err("RAFT STALLED".to_owned());
        }
        if !serializable && !node.unready.is_empty() {
            return Err(format!("NOT READY: {}", node.unready));
        }
        let keyspace = self.options.keyspace.clone();
        let read = read_options(serializable);
        let get = Get { keyspace, key: HEALTH_KEY.into(), read, ..Get::default() };
        match gateway.get(&call, get).await {
            Ok(_) => Ok(()),
            Err(error) => Err(format!("RANGE ERROR:{}", crate::error_of(&error).message())),
        }
    }
}

async fn health(State(pages): State<Arc<Pages>>, Query(asked): Query<HealthQuery>) -> Response {
    match pages.check(&asked).await {
        Ok(()) => Json(Health { health: "true", reason: String::new() }).into_response(),
        Err(reason) => {
            let unhealthy = Json(Health { health: "false", reason });
            (StatusCode::SERVICE_UNAVAILABLE, unhealthy).into_response()
        }
    }
}

async fn version(State(pages): State<Arc<Pages>>) -> Response {
    let cluster = pages.options.cluster_version();
    let version = Version {
        etcdserver: pages.options.version.clone(),
        etcdcluster: cluster.clone(),
        storage: cluster,
    };
    ([(header::CACHE_CONTROL, "no-store")], Json(version)).into_response()
}

/// Calls a method of the API with a request in JSON.
async fn call(State(pages): State<Arc<Pages>>, request: Request) -> Response {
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
    let asked = async move {
        let request = json::request_of(method, &head.headers, &body).map(|mut request| {
            request.extensions_mut().insert(Translated);
            if let Some(ends) = head.extensions.get::<Ends>() {
                request.extensions_mut().insert(ends.clone());
            }
            request
        });
        drop((body, arrival));
        json::ask(routes, method, request, head.extensions.get().cloned()).await
    };
    let thread = pages.translator.thread().next_handle();
    let mut serving = Serving(spawn_on(thread, contain(Box::pin(asked))));
    match (&mut serving.0).await {
        Ok(Ok(response)) => response,
        Ok(Err(Panicked(id))) => json::refusal(&crate::error_of(&ApiError::Defect(id))),
        Err(_) => {
            let reason = "the node is stopping".to_owned();
            json::refusal(&crate::error_of(&ApiError::OutcomeUnknown { reason, deadline: false }))
        }
    }
}

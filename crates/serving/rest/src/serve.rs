//! Serves a REST request: finds its route, checks its origin, reads its body, and runs its handler.
//!
//! The thread of the HTTP port also serves health checks, so long JSON documents are parsed and
//! encoded on a separate thread. A single raw value needs no conversion, and stays on the port's
//! thread.
//!
//! The *gateway* routes requests to replicas, and a [`Problem`] is an error response. The
//! [`Effect`] of a request says whether it writes, and whether it is safe to repeat.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use bytes::Bytes;
use holdfast_gateway::api::{ApiError, Gateway};
use holdfast_gateway::{Outcome, ReceiveReservation, RequestName, limits, origin};
use holdfast_runtime::account::{RequestMemory, SharedLimit};
use holdfast_runtime::request::{Panicked, contain};
use holdfast_runtime::{BoxFuture, JoinHandle, Reactors, spawn_on, stages};

use crate::key_quota::KeyQuota;
use crate::parameters::Parameters;
use crate::problem::{Effect, Problem};
use crate::request::{ApiRequest, accepts_json, effect_of_write, is_json};
use crate::routes::{self, Endpoint};
use crate::{DESCRIPTION, batch, keys, locks, txn, watch, write};

/// Longest body of a request about a lock, bytes.
const LOCK_BODY_BYTES_MAX: usize = 16 * 1_024;

/// The REST API of a node. Until [`Api::arrived`] is called, it responds that the node is starting.
#[derive(Debug)]
pub struct Api {
    gateways: OnceLock<Gateways>,
    /// Limits the number of watches and other requests that wait.
    wait_permits: SharedLimit,
    /// Limits the number of idempotency keys.
    key_quota: Arc<KeyQuota>,
    /// The threads for long documents, started by the first one.
    thread: OnceLock<Reactors>,
}

/// The node's API, for each of the two threads that handle requests.
#[derive(Debug)]
struct Gateways {
    /// For the thread of the HTTP port.
    port: Gateway,
    /// For the thread with long documents. It does not batch reads, since one task may occupy that
    /// thread for a long time.
    documents: Gateway,
}

/// A request in progress on another thread, which is cancelled when this is dropped.
struct Serving(JoinHandle<Result<Result<Response, Problem>, Panicked>>);

impl Drop for Serving {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Api {
    /// Creates the API of a node that is starting. At most `waiting_max` requests, including
    /// watches, may wait at the same time, so that connections remain for other requests.
    pub fn new(waiting_max: usize) -> Arc<Self> {
        let wait_permits = SharedLimit::new(waiting_max);
        let key_quota = Arc::default();
        Arc::new(Self {
            gateways: OnceLock::new(),
            wait_permits,
            key_quota,
            thread: OnceLock::new(),
        })
    }

    /// Reports that the node is running. Only the first call has an effect.
    pub fn arrived(&self, gateway: &Gateway) {
        let port = gateway.for_one_thread();
        let documents = gateway.clone();
        let _ = self.gateways.set(Gateways { port, documents });
    }

    /// Returns the routes of the API.
    pub fn router(self: &Arc<Self>) -> Router {
        Router::new().route("/v1/{*path}", any(serve)).with_state(self.clone())
    }

    /// Serves a request as [`Api::router`] does, without the cost of axum's routing. Meant for
    /// paths that begin with [`KEYS`](crate::KEYS), where nearly all requests go.
    pub fn ask(self: &Arc<Self>, request: Request) -> BoxFuture<'static, Response> {
        Box::pin(serve(State(self.clone()), request))
    }

    async fn respond(&self, request: Request) -> Result<Response, Problem> {
        let (head, body) = request.into_parts();
        // The subject is the key, or the name of the lock, in the path.
        let (route, subject) = routes::find(&head.method, head.uri.path())?;
        if route.endpoint == Endpoint::Describe {
            let kind = HeaderValue::from_static("application/json");
            return Ok(([(header::CONTENT_TYPE, kind)], DESCRIPTION).into_response());
        }
        let starting = || ApiError::NotReady("the node is starting".into());
        let gateways = self.gateways.get();
        let gateways = gateways.ok_or_else(|| Problem::of(&starting(), Effect::None))?;
        let is_long = is_long(route.endpoint, &head.headers);
        let gateway = if is_long { &gateways.documents } else { &gateways.port };
        origin::check(&head.headers, &head.uri, |name| gateway.has_name(name))
            .map_err(|foreign| Problem::foreign(&foreign))?;
        let query = head.uri.query().unwrap_or_default();
        let parameters = Parameters::of(query, route.parameters)?;
        let subject = routes::subject_of(subject, &parameters)?;
        let effect = if route.method == "GET" || route.endpoint == Endpoint::ReadMany {
            Effect::None
        } else {
            effect_of_write(&head.headers)
        };
        // A guard is the condition that a lock is still held. Its header is only for responses.
        write::check_no_guard_header(&head.headers)?;
        if effect != Effect::None && !is_conditional(route.endpoint) {
            write::check_unconditional(&head.headers)?;
        }
        let mut call = ApiRequest::call(gateway, &head, &parameters)?;
        let keyspace = parameters.text("keyspace")?.unwrap_or_default().to_owned();
        let body = match body_bytes_max(route.endpoint, gateway.limits(), &head) {
            0 => Default::default(),
            bytes_max => {
                let target = (route.endpoint, keyspace.as_str(), &subject);
                // Authenticates the caller before the body is read.
                crate::body::admit(gateway, &call, &head, target).await?;
                let body = read_body(gateway, body, bytes_max).await?;
                // The time limit does not include the upload.
                call.deadline = ApiRequest::deadline(gateway, &parameters)?;
                body
            }
        };
        // Starts timing the request, for the log of slow requests.
        let arrived = gateway.arrival(RequestName::Route(route.method, route.path), &head.headers);
        let request = ApiRequest {
            gateway: gateway.clone(),
            call,
            keyspace,
            subject,
            parameters,
            headers: head.headers,
            body,
            effect,
            wait_permits: self.wait_permits.clone(),
            key_quota: self.key_quota.clone(),
        };
        let handled = arrived.serve(Box::pin(handle(route.endpoint, request)), outcome);
        // The request moves to the account of its keyspace once it is authorized.
        let handled = gateway.accounts().unassigned().clone().schedule(handled);
        let defect = |Panicked(id)| Problem::of(&ApiError::Defect(id), effect);
        if is_long {
            return self.on_document_thread(handled, effect).await;
        }
        contain(handled).await.map_err(defect)?
    }

    /// Handles a request on a thread for long documents.
    async fn on_document_thread(
        &self,
        handled: impl Future<Output = Result<Response, Problem>> + Send + Unpin + 'static,
        effect: Effect,
    ) -> Result<Response, Problem> {
        let thread = self.thread.get_or_init(|| Reactors::start_or_current("rest")).next_handle();
        let mut serving = Serving(spawn_on(thread, contain(RequestMemory::inherit(handled))));
        match (&mut serving.0).await {
            Ok(Ok(result)) => result,
            Ok(Err(Panicked(id))) => Err(Problem::of(&ApiError::Defect(id), effect)),
            Err(_) => {
                let reason = "the node is stopping".to_owned();
                let error = match effect {
                    Effect::None => ApiError::NotReady(reason),
                    _ => ApiError::OutcomeUnknown { reason, deadline: false },
                };
                Err(Problem::of(&error, effect))
            }
        }
    }
}

async fn serve(State(api): State<Arc<Api>>, request: Request) -> Response {
    api.respond(request).await.unwrap_or_else(IntoResponse::into_response)
}

async fn handle(endpoint: Endpoint, request: ApiRequest) -> Result<Response, Problem> {
    match endpoint {
        Endpoint::ReadKey => keys::read(request).await,
        Endpoint::WriteKey => write::put(request).await,
        Endpoint::DeleteKey => write::delete(request).await,
        Endpoint::ListKeys => keys::list(request).await,
        Endpoint::Increment => write::increment(request).await,
        Endpoint::Transaction => txn::run(request).await,
        Endpoint::ReadMany => batch::read(request).await,
        Endpoint::WriteMany => batch::write(request).await,
        Endpoint::Watch => {
            stages::waits_by_design();
            watch::open(request).await
        }
        Endpoint::History => keys::history(request).await,
        Endpoint::ListLocks => locks::list(request).await,
        Endpoint::ReadLock => locks::read(request).await,
        Endpoint::AcquireLock => locks::acquire(request).await,
        Endpoint::RenewLock => locks::renew(request).await,
        Endpoint::ReleaseLock => locks::release(request).await,
        Endpoint::ListLeases => locks::leases(request).await,
        Endpoint::Describe => Err(Problem::defect("no handler for the OpenAPI document")),
    }
}

fn outcome(result: &Result<Response, Problem>) -> Outcome {
    Outcome::Http(result.as_ref().map_or_else(Problem::status, Response::status).as_u16())
}

/// Returns whether a request or its response can have a long JSON document as its body.
fn is_long(endpoint: Endpoint, headers: &HeaderMap) -> bool {
    use Endpoint as E;
    match endpoint {
        E::ReadKey => accepts_json(headers),
        E::WriteKey => is_json(headers),
        E::DeleteKey | E::Increment => false,
        E::ReadLock | E::AcquireLock | E::RenewLock | E::ReleaseLock => false,
        _ => true,
    }
}

/// Whether a write can have a condition in its headers.
fn is_conditional(endpoint: Endpoint) -> bool {
    matches!(endpoint, Endpoint::WriteKey | Endpoint::DeleteKey)
}

/// Returns the maximum body size of a route; 0 if it reads no body.
fn body_bytes_max(endpoint: Endpoint, limits: &limits::Limits, head: &Parts) -> usize {
    match endpoint {
        Endpoint::WriteKey if !is_json(&head.headers) => limits.value_bytes_max,
        // Base64 turns three bytes into four, and JSON a control character into six.
        Endpoint::WriteKey => 2 * limits.value_bytes_max + LOCK_BODY_BYTES_MAX,
        Endpoint::Transaction | Endpoint::ReadMany | Endpoint::WriteMany => {
            2 * limits.request_bytes_max
        }
        Endpoint::AcquireLock | Endpoint::RenewLock | Endpoint::ReleaseLock => LOCK_BODY_BYTES_MAX,
        _ => 0,
    }
}

async fn read_body(
    gateway: &Gateway,
    body: Body,
    bytes_max: usize,
) -> Result<(Bytes, Option<ReceiveReservation>), Problem> {
    match gateway.arrivals().read(body, bytes_max).await {
        Ok((body, arrival)) => Ok((body, Some(arrival))),
        Err(error @ ApiError::TooLarge { .. }) => Err(Problem::too_long(&error)),
        Err(error) => Err(Problem::of(&error, Effect::None)),
    }
}

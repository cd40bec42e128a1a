//! The services of the client port, and the routing of each request to its service by path.
//!
//! Nearly all requests are gets and puts, so service `Kv` and its counterparts in other protocols
//! are called directly. The others go through tonic's general router, which matches paths and boxes
//! every service and response once more.
//!
//! A gRPC request uses HTTP/2 and has gRPC's content type. All other requests go to the *pages*,
//! the plain HTTP routes of another protocol, if the port has any. They never reach a gRPC service,
//! because a browser lets any web page post them to any server. The exception is the health
//! service, which also accepts the probes of proxies.
//!
//! A *tenant* is an etcd keyspace with its own CA. A connection with a tenant's certificate may
//! call only some methods.
//!
//! The `Gateway` routes client requests to replicas, and `Stop` signals the node's shutdown. *Other
//! protocols*, such as the etcd and REST APIs, share this port with Holdfast's own gRPC services.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use holdfast_gateway::api::{ApiError, Gateway};
use holdfast_gateway::roles::is_for_tenants;
use holdfast_gateway::{DrainingBody, RequestName};
use holdfast_runtime::Stop;
use holdfast_runtime::account::{Accounts, OverShare};
use holdfast_runtime::net::ConnectionInfo;
use holdfast_wire::v1::kv_server::KvServer;
use http::{Method, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::service::Routes;
use tower_service::Service as Tower;

use super::contained::{ResponseFuture, Serving};
use super::guard::Guard;
use super::reconnect::Reconnect;
use super::shutdown::UntilStop;
use crate::Service;

/// Service `Kv`, in a wrapper that limits the length of request messages.
type Kv = Guard<KvServer<Service>>;

/// The streaming methods of service `Kv`.
const KV_STREAMS: [&str; 2] = ["Scan", "Watch"];

/// Time after which a client may retry a request for whose stream there was no memory.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// A service of another protocol that bypasses tonic's router.
pub trait Direct: Send + Sync {
    /// Its name, `package.Service`.
    fn name(&self) -> &'static str;

    fn dispatch(&mut self, request: Request<Body>) -> ResponseFuture;

    /// Clones the service.
    fn boxed_clone(&self) -> Box<dyn Direct>;
}

impl<S> Direct for S
where
    S: Tower<Request<Body>, Response = Response<Body>, Error = Infallible, Future = ResponseFuture>
        + NamedService
        + Clone
        + Send
        + Sync
        + 'static,
{
    fn name(&self) -> &'static str {
        S::NAME
    }

    fn dispatch(&mut self, request: Request<Body>) -> ResponseFuture {
        self.call(request)
    }

    fn boxed_clone(&self) -> Box<dyn Direct> {
        Box::new(self.clone())
    }
}

/// The services of the client port as one.
pub struct Port {
    gateway: Gateway,
    /// The services that bypass tonic's router.
    direct: Vec<Box<dyn Direct>>,
    /// tonic's router, with all other services.
    others: Routes,
    /// The routes for requests that are not gRPC.
    pages: Option<Routes>,
    /// Shared, because cloning a [`Stop`] takes a lock.
    stop: Arc<Stop>,
}

impl Port {
    pub(crate) fn new(
        gateway: Gateway,
        direct: Vec<Box<dyn Direct>>,
        others: Routes,
        pages: Option<Routes>,
        stop: Stop,
    ) -> Self {
        let others = others.prepare();
        let pages = pages.map(Routes::prepare);
        Self { gateway, direct, others, pages, stop: Arc::new(stop) }
    }

    pub(super) fn accounts(&self) -> &Accounts {
        self.gateway.accounts()
    }

    /// Returns whether the port serves plain HTTP, including HTTP/1.1.
    pub(super) fn has_pages(&self) -> bool {
        self.pages.is_some()
    }

    /// Makes a response end when the node stops.
    fn until_stop<F>(&self, response: F) -> ResponseFuture
    where
        F: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
    {
        let stop = self.stop.clone();
        Box::pin(
            async move { Ok(response.await?.map(|body| Body::new(UntilStop::new(body, stop)))) },
        )
    }
}

impl Clone for Port {
    fn clone(&self) -> Self {
        let direct = self.direct.iter().map(|one| one.boxed_clone()).collect();
        let gateway = self.gateway.clone();
        let others = self.others.clone();
        let pages = self.pages.clone();
        Self { gateway, direct, others, pages, stop: self.stop.clone() }
    }
}

impl std::fmt::Debug for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let direct: Vec<_> = self.direct.iter().map(|one| one.name()).collect();
        f.debug_struct("Port").field("direct", &direct).finish_non_exhaustive()
    }
}

/// Rejects a request because its stream does not fit into the memory of its keyspace.
pub(super) fn refuse_stream<B>(request: &Request<B>, is_watch: bool, over: OverShare) -> Serving {
    let remedy = if is_watch {
        "close watches, put several on one stream, or raise admission.watch_bytes_max"
    } else {
        "send fewer requests at a time, or raise admission.node_bytes_max"
    };
    let what = format!("the open streams would need {over}; {remedy}");
    let response = if is_grpc(request) {
        ApiError::Overloaded { what, retry_after: RETRY_AFTER }.status().into_http()
    } else {
        let mut refused = Response::new(Body::new(format!("{what}\n")));
        *refused.status_mut() = StatusCode::TOO_MANY_REQUESTS;
        refused
    };
    Serving::begin(None, || Box::pin(ready(Ok(response))))
}

/// Whether a request is a gRPC call.
pub(super) fn is_grpc<B>(request: &Request<B>) -> bool {
    const KIND: &[u8] = b"application/grpc";
    let kind = request.headers().get(header::CONTENT_TYPE);
    let kind = kind.and_then(|kind| kind.as_bytes().get(..KIND.len()));
    request.version() >= Version::HTTP_2 && kind.is_some_and(|kind| kind.eq_ignore_ascii_case(KIND))
}

/// Whether a request is the health check of a proxy, which has no body and so no content type.
fn is_probe<B>(request: &Request<B>) -> bool {
    request.version() >= Version::HTTP_2
        && request.method() != Method::POST
        && request.uri().path().starts_with("/grpc.health.v1.")
}

/// Service and method of a path (`/package.Service/Method`).
fn parts_of(path: &str) -> Option<(&str, &str)> {
    path.strip_prefix('/')?.split_once('/')
}

/// The services of a port for one connection.
pub(super) struct Router {
    port: Port,
    ends: ConnectionInfo,
    /// It stores the connection, so its requests need no extension and no box around their body.
    kv: Kv,
    reconnect: Reconnect,
    /// Whether the client has no certificate, and was not asked for a tenant's because the node
    /// knew no tenant. Once it does, the client must connect again.
    precedes_tenants: bool,
}

impl Router {
    /// Returns the services of `port` for the connection that `ends` describes.
    pub(super) fn new(port: Port, ends: ConnectionInfo, reconnect: Reconnect) -> Self {
        let limit = port.gateway.limits().request_bytes_max;
        let service = Service { gateway: port.gateway.clone(), ends: Some(ends.clone()) };
        let kv = KvServer::new(service).max_decoding_message_size(limit);
        let kv = Guard::new(kv, limit, port.gateway.arrivals());
        let precedes_tenants =
            ends.is_encrypted && ends.proven.is_none() && port.gateway.roles().tenants().is_empty();
        Self { port, ends, kv, precedes_tenants, reconnect }
    }

    /// Starts to serve a request. It never waits, since limits and budgets reject excess requests.
    pub(super) fn respond(&mut self, request: Request<Incoming>) -> Serving {
        let roles = self.port.gateway.roles();
        if self.precedes_tenants && roles.are_enabled() && !roles.tenants().is_empty() {
            self.precedes_tenants = false;
            self.reconnect.request();
        }
        if !is_grpc(&request) && !is_probe(&request) {
            // Pages time their requests themselves, on the threads that serve them.
            return Serving::begin(None, || self.page(request)).of_page();
        }
        let name = RequestName::Path(request.uri().path_and_query().cloned());
        let arrived = self.port.gateway.arrival(name, request.headers());
        Serving::begin(Some(arrived), || self.route(request)).on(self.reconnect.clone())
    }

    /// Serves a request that is not gRPC.
    fn page(&mut self, mut request: Request<Incoming>) -> ResponseFuture {
        if let Some(reason) = self.ends.refusal() {
            let mut refused = Response::new(Body::new(format!("{reason}\n")));
            *refused.status_mut() = StatusCode::TOO_MANY_REQUESTS;
            return Box::pin(ready(Ok(refused)));
        }
        if let Some(pages) = &mut self.port.pages {
            request.extensions_mut().insert(self.reconnect.clone());
            let response = pages.call(with_connection(DrainingBody::wrap(request), &self.ends));
            return self.port.until_stop(response);
        }
        let mut refused = Response::new(Body::empty());
        *refused.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        Box::pin(ready(Ok(refused)))
    }

    /// Calls the service in the request's path.
    fn route(&mut self, request: Request<Incoming>) -> ResponseFuture {
        let Self { port, ends, kv, .. } = self;
        let path = request.uri().path();
        if let Some(refusal) = crate::addressed::refusal(&port.gateway, path, request.headers()) {
            return Box::pin(ready(Ok(refusal.into_http())));
        }
        if let Some(refusal) = refusal_of_tenant(&port.gateway, ends, request.uri().path()) {
            return Box::pin(ready(Ok(refusal.into_http())));
        }
        if !port.gateway.roles().serve(request.uri().path()) {
            let refused =
                Status::unimplemented("this method has no access rule and cannot be called");
            return Box::pin(ready(Ok(refused.into_http())));
        }
        if let Some((service, method)) = parts_of(request.uri().path()) {
            if service == Kv::NAME {
                let is_stream = KV_STREAMS.contains(&method);
                let response = kv.call(request);
                return if is_stream { port.until_stop(response) } else { response };
            }
            if let Some(direct) = port.direct.iter_mut().find(|one| one.name() == service) {
                return direct.dispatch(with_connection(request, ends));
            }
        }
        let response = port.others.call(with_connection(request, ends));
        port.until_stop(response)
    }
}

/// Returns an error if the connection exceeds its tenant's limit, or tenants may not call `path`.
fn refusal_of_tenant(gateway: &Gateway, ends: &ConnectionInfo, path: &str) -> Option<Status> {
    if let Some(reason) = ends.refusal() {
        return Some(Status::resource_exhausted(reason));
    }
    let is_refused = ends.tenancy.as_ref()?.is_certified && !is_for_tenants(path);
    is_refused.then(|| gateway.deny(ends, path).status())
}

/// Attaches the connection to a request, for a service that all connections share.
fn with_connection<B>(request: Request<B>, ends: &ConnectionInfo) -> Request<Body>
where
    B: http_body::Body<Data = bytes::Bytes, Error = hyper::Error> + Send + 'static,
{
    let mut request = request.map(Body::new);
    request.extensions_mut().insert(ends.clone());
    request
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn a_path_names_its_service_in_front_of_the_method() {
        assert_eq!(parts_of("/holdfast.v1.Kv/Get"), Some((Kv::NAME, "Get")));
        assert_eq!(parts_of("/holdfast.v1.KvX/Get"), Some(("holdfast.v1.KvX", "Get")));
        for path in ["/holdfast.v1.Kv", "holdfast.v1.Kv/Get", "", "/"] {
            assert_eq!(parts_of(path), None, "{path}");
        }
    }

    #[test]
    fn a_call_has_the_content_type_of_grpc_and_uses_http2() {
        let is_call = |version: Version, kind: Option<&str>| {
            let request = Request::post("/holdfast.v1.Kv/Put").version(version);
            let request =
                kind.into_iter().fold(request, |all, kind| all.header("content-type", kind));
            is_grpc(&request.body(Body::empty()).unwrap())
        };
        for kind in
            ["application/grpc", "application/grpc+proto", "Application/GRPC; charset=utf-8"]
        {
            assert!(is_call(Version::HTTP_2, Some(kind)), "{kind}");
            assert!(!is_call(Version::HTTP_11, Some(kind)), "{kind}");
        }
        for kind in ["", "text/plain", "text/plain; application/grpc", "application/grp"] {
            assert!(!is_call(Version::HTTP_2, Some(kind)), "{kind}");
        }
        assert!(!is_call(Version::HTTP_2, None));
    }

    #[test]
    fn the_streams_of_kv_are_those_its_descriptor_names() {
        let set = FileDescriptorSet::decode(holdfast_wire::v1::DESCRIPTORS).unwrap();
        let services = set.file.iter().flat_map(|file| &file.service);
        let kv = services.filter(|service| service.name() == "Kv").flat_map(|kv| &kv.method);
        let streams = kv.filter(|method| method.server_streaming()).map(|method| method.name());
        assert_eq!(streams.collect::<Vec<_>>(), KV_STREAMS);
    }
}

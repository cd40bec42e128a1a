//! The services of the client port, and the routing of each request to its service by path.
//!
//! Nearly all requests are gets and puts, so service `Kv` and its counterparts in other protocols
//! are called directly. The others go through tonic's general router, which matches paths and boxes
//! every service and answer once more.
//!
//! A call of a service is HTTP/2 and has the content type of gRPC. All other requests go to the
//! pages of another protocol, if there is one, and never to a service: a browser lets any web page
//! post them to any server. Only the health service also takes the probes of proxies.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use holdfast_gateway::api::Gateway;
use holdfast_gateway::roles::is_for_tenants;
use holdfast_gateway::{Lingering, RequestName};
use holdfast_runtime::Stop;
use holdfast_runtime::net::ConnectionInfo;
use holdfast_wire::v1::kv_server::KvServer;
use http::{Method, Request, Response, StatusCode, Version, header};
use hyper::body::Incoming;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::service::Routes;
use tower_service::Service as Tower;

use super::contained::{Answer, Serving};
use super::ending::Ending;
use super::guard::Guard;
use super::reconnect::Reconnect;
use crate::Service;

type Kv = Guard<KvServer<Service>>;

/// Methods of service `Kv` that answer with many messages.
const KV_STREAMS: [&str; 2] = ["Scan", "Watch"];

/// A service of another protocol that is called directly.
pub trait Direct: Send + Sync {
    /// Its name, `package.Service`.
    fn name(&self) -> &'static str;

    /// Calls the service.
    fn ask(&mut self, request: Request<Body>) -> Answer;

    /// Returns another handle of the service.
    fn another(&self) -> Box<dyn Direct>;
}

impl<S> Direct for S
where
    S: Tower<Request<Body>, Response = Response<Body>, Error = Infallible, Future = Answer>
        + NamedService
        + Clone
        + Send
        + Sync
        + 'static,
{
    fn name(&self) -> &'static str {
        S::NAME
    }

    fn ask(&mut self, request: Request<Body>) -> Answer {
        self.call(request)
    }

    fn another(&self) -> Box<dyn Direct> {
        Box::new(self.clone())
    }
}

/// The services of the client port as one.
pub struct Port {
    gateway: Gateway,
    direct: Vec<Box<dyn Direct>>,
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

    /// Whether HTTP/1.1 is answered.
    pub(super) fn has_pages(&self) -> bool {
        self.pages.is_some()
    }

    /// Makes an answer end when the node stops.
    fn until_stop<F>(&self, answer: F) -> Answer
    where
        F: Future<Output = Result<Response<Body>, Infallible>> + Send + 'static,
    {
        let stop = self.stop.clone();
        Box::pin(async move { Ok(answer.await?.map(|body| Body::new(Ending::new(body, stop)))) })
    }
}

impl Clone for Port {
    fn clone(&self) -> Self {
        let direct = self.direct.iter().map(|one| one.another()).collect();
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

/// Whether a request is a gRPC call.
fn is_grpc<B>(request: &Request<B>) -> bool {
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
    /// It knows the connection, so its requests need no extension and no box around their body.
    kv: Kv,
    reconnect: Reconnect,
    /// Whether the client has no certificate, and was not asked for a tenant's because the node
    /// knew no tenant. Once it does, the client must connect again.
    precedes_tenants: bool,
}

impl Router {
    /// Returns the services of `port` for the connection with these `ends`.
    pub(super) fn new(port: Port, ends: ConnectionInfo, reconnect: Reconnect) -> Self {
        let limit = port.gateway.limits().request_bytes_max;
        let service = Service { gateway: port.gateway.clone(), ends: Some(ends.clone()) };
        let kv = KvServer::new(service).max_decoding_message_size(limit);
        let kv = Guard::new(kv, limit, &port.gateway.arrivals().of(Some(&ends)));
        let precedes_tenants =
            ends.is_encrypted && ends.proven.is_none() && port.gateway.roles().tenants().is_empty();
        Self { port, ends, kv, precedes_tenants, reconnect }
    }

    /// Begins to answer a request. It never has to wait: limits and budgets refuse excess requests.
    pub(super) fn answer(&mut self, request: Request<Incoming>) -> Serving {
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

    /// Answers a request that is not gRPC.
    fn page(&mut self, mut request: Request<Incoming>) -> Answer {
        if let Some(reason) = self.ends.refusal() {
            let mut refused = Response::new(Body::new(format!("{reason}\n")));
            *refused.status_mut() = StatusCode::TOO_MANY_REQUESTS;
            return Box::pin(ready(Ok(refused)));
        }
        if let Some(pages) = &mut self.port.pages {
            request.extensions_mut().insert(self.reconnect.clone());
            let answer = pages.call(with_ends(Lingering::wrap(request), &self.ends));
            return self.port.until_stop(answer);
        }
        let mut refused = Response::new(Body::empty());
        *refused.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
        Box::pin(ready(Ok(refused)))
    }

    /// Calls the service that a request names.
    fn route(&mut self, request: Request<Incoming>) -> Answer {
        let Self { port, ends, kv, .. } = self;
        if let Some(refusal) = crate::addressed::refusal(&port.gateway, request.headers()) {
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
                let answer = kv.call(request);
                return if is_stream { port.until_stop(answer) } else { answer };
            }
            if let Some(direct) = port.direct.iter_mut().find(|one| one.name() == service) {
                return direct.ask(with_ends(request, ends));
            }
        }
        let answer = port.others.call(with_ends(request, ends));
        port.until_stop(answer)
    }
}

/// Returns the error for a request on a tenant's connection that no service is to see.
fn refusal_of_tenant(gateway: &Gateway, ends: &ConnectionInfo, path: &str) -> Option<Status> {
    if let Some(reason) = ends.refusal() {
        return Some(Status::resource_exhausted(reason));
    }
    let is_refused = ends.tenancy.as_ref()?.is_certified && !is_for_tenants(path);
    is_refused.then(|| gateway.deny(ends, path).status())
}

/// Returns the request for a service that all connections share.
fn with_ends<B>(request: Request<B>, ends: &ConnectionInfo) -> Request<Body>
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

//! A gRPC server that looks its methods up in a table.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use holdfast_runtime::net::{BoxFuture, Listener, incoming};
use holdfast_wire::{Codec, v1};
use prost::Message;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::metadata::MetadataMap;
use tonic::server::{Grpc, StreamingService};
use tonic::{Request, Response, Status, Streaming};

/// The methods whose clients keep the stream of requests open.
const CLIENT_STREAMS: [&str; 2] = ["Kv/Watch", "Lease/KeepAlive"];

type Served = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;
type Route = Box<dyn Fn(http::Request<Body>) -> Served + Send + Sync>;
type Guard<S> = fn(&S, &str, &MetadataMap) -> Option<Status>;

/// The reaction of a node to a request.
pub enum Answer<R> {
    /// One response.
    One(R),
    /// A stream of responses.
    Many(BoxStream<'static, Result<R, Status>>),
    /// An error.
    Refusal(Status),
    /// No response at all.
    Silence,
}

/// A node whose methods share a state `S`.
pub struct Node<S> {
    state: Arc<S>,
    guard: Guard<S>,
    routes: BTreeMap<&'static str, Route>,
}

impl<S: Send + Sync + 'static> Node<S> {
    /// Returns a node without methods. `guard` sees the method and the metadata of every request
    /// first, and may refuse it.
    pub fn new(state: Arc<S>, guard: Guard<S>) -> Self {
        Self { state, guard, routes: BTreeMap::new() }
    }

    /// Defines the method `name` of `holdfast.v1`, such as `Kv/Get`. Of a stream of requests,
    /// `handler` gets the first. `()` stands for any request, and for an empty response.
    pub fn on<Q, R>(&mut self, name: &'static str, handler: fn(&S, Q) -> Answer<R>)
    where
        Q: Message + Default + 'static,
        R: Message + 'static,
    {
        let state = self.state.clone();
        let route = move |request: http::Request<Body>| -> Served {
            let method = Method { name, state: state.clone(), handler };
            let mut grpc = Grpc::new(Codec::<R, Q>::default());
            Box::pin(async move { Ok(grpc.streaming(method, request).await) })
        };
        self.routes.insert(name, Box::new(route));
    }

    /// Serves the connections of `listener` until the current runtime stops.
    pub fn start(self, listener: Box<dyn Listener>) {
        let server = tonic::transport::Server::builder();
        let router = Router(Arc::new(self));
        holdfast_runtime::spawn(server.serve_with_incoming(router, incoming(listener)));
    }
}

/// Returns the status with which a node reports an error.
pub fn status(code: v1::ErrorCode, message: &str) -> Status {
    let message = message.to_owned();
    holdfast_wire::status_of(v1::ErrorInfo { code: code.into(), message, ..<_>::default() })
}

struct Router<S>(Arc<Node<S>>);

impl<S> Clone for Router<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S> Service<http::Request<Body>> for Router<S> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Served;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Served {
        let Node { state, guard, routes } = &*self.0;
        let name = request.uri().path().trim_start_matches("/holdfast.v1.").to_owned();
        let refusal = guard(state, &name, &MetadataMap::from_headers(request.headers().clone()));
        let status = match (refusal, routes.get(name.as_str())) {
            (None, Some(route)) => return route(request),
            (None, None) => Status::unimplemented(""),
            (Some(refusal), _) => refusal,
        };
        Box::pin(std::future::ready(Ok(status.into_http::<Body>())))
    }
}

/// A method of any kind: on the wire, a single message is a stream of one.
struct Method<S, Q, R> {
    name: &'static str,
    state: Arc<S>,
    handler: fn(&S, Q) -> Answer<R>,
}

impl<S, Q, R> StreamingService<Q> for Method<S, Q, R>
where
    S: Send + Sync + 'static,
    Q: Default + Send + 'static,
    R: Send + 'static,
{
    type Response = R;
    type ResponseStream = BoxStream<'static, Result<R, Status>>;
    type Future = BoxFuture<'static, Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<Q>>) -> Self::Future {
        let (state, handler) = (self.state.clone(), self.handler);
        let stays_open = CLIENT_STREAMS.contains(&self.name);
        let mut requests = request.into_inner();
        Box::pin(async move {
            let first = requests.message().await?.unwrap_or_default();
            if !stays_open {
                requests.trailers().await?;
            }
            let responses = match handler(&state, first) {
                Answer::One(response) => stream::iter([Ok(response)]).boxed(),
                Answer::Many(responses) => responses,
                Answer::Refusal(status) => return Err(status),
                Answer::Silence => std::future::pending().await,
            };
            let responses = responses.inspect(move |_| {
                let _kept_open = &requests;
            });
            Ok(Response::new(responses.boxed()))
        })
    }
}

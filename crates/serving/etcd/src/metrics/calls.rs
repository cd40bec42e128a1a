//! Counts the gRPC calls of a service by keyspace and method, with their status, latency and size.
//!
//! [`MeteredService`] wraps the whole service and works on HTTP frames. So it also sees the
//! requests that are rejected before they are decoded, and the streams that clients abandon. Only
//! authorized callers affect the counters of a keyspace.
//!
//! A *keyspace* appears to its clients as a separate etcd cluster. `Service` is the state that the
//! etcd handlers share, and its `gateway` is the node's request router.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{HeaderMap, Request, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_gateway::monitoring::{Activity, Attribution};
use holdfast_grpc::{Splice, identity, timeout};
use holdfast_wire::names::METHODS;
use http_body::{Frame, SizeHint};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::server::NamedService;
use tonic::{Code, Status};
use tower_service::Service as Tower;

use crate::Service;

type ResponseFuture = BoxFuture<'static, Result<Response<Body>, Infallible>>;
type Polled = Poll<Option<Result<Frame<Bytes>, Status>>>;

/// A service whose calls are counted.
#[derive(Clone, Debug)]
pub(crate) struct MeteredService<S> {
    inner: S,
    /// Each wrapper has its own `Arc`, so that threads share no reference count.
    service: Arc<Service>,
}

/// The body of a request.
pub(crate) struct MeteredRequestBody {
    body: Body,
    /// The counters of the keyspace, if the caller is authorized.
    activity: Option<Arc<Activity>>,
}

/// The body of a response.
struct MeteredResponseBody {
    body: Body,
    /// `None` once the call is counted.
    call: Option<OpenCall>,
}

/// A call in flight. It counts as finished when this is dropped.
struct OpenCall {
    service: Arc<Service>,
    /// The counters of the call's keyspace, and whether the caller is authorized to affect them.
    attribution: Attribution,
    /// The index in [`METHODS`].
    method: usize,
    started: Duration,
    /// The time that the client allows.
    limit: Option<Duration>,
    /// The time at which the only response was ready. A slow reader does not add to the latency.
    responded_at: Option<Duration>,
    code: Option<Code>,
}

impl<S> MeteredService<S> {
    pub(crate) fn new(inner: S, service: Service) -> Self {
        Self { inner, service: Arc::new(service) }
    }
}

impl<S: NamedService> NamedService for MeteredService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Tower<Request<Body>> for MeteredService<S>
where
    S: Tower<
            Request<MeteredRequestBody>,
            Response = Response<Body>,
            Error = Infallible,
            Future = ResponseFuture,
        >,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        let metadata = MetadataMap::from_headers(std::mem::take(request.headers_mut()));
        let call = OpenCall::begin(&self.service, &request, &metadata);
        *request.headers_mut() = metadata.into_headers();
        let activity = call.as_ref().and_then(OpenCall::activity).cloned();
        let future = self.inner.call(request.map(|body| MeteredRequestBody { body, activity }));
        match call {
            Some(call) => Box::pin(call.await_response(future)),
            None => future,
        }
    }
}

impl OpenCall {
    /// Returns `None` if the method or the keyspace does not exist.
    fn begin(
        service: &Arc<Service>,
        request: &Request<Body>,
        metadata: &MetadataMap,
    ) -> Option<Self> {
        let path = request.uri().path().strip_prefix('/')?.rsplit_once('/')?;
        let method = METHODS.iter().position(|one| one.name == path.1 && one.service == path.0)?;
        let gateway = &service.gateway;
        let keyspace = service.keyspace_of(metadata, request.extensions());
        let caller = || identity(gateway, metadata, request.extensions());
        let call = Self {
            attribution: gateway.attribute(keyspace, caller)?,
            service: service.clone(),
            method,
            started: gateway.now(),
            limit: timeout(metadata).ok().flatten(),
            responded_at: None,
            code: None,
        };
        call.count_start();
        Some(call)
    }

    /// Returns the counters, if the caller is authorized.
    fn activity(&self) -> Option<&Arc<Activity>> {
        self.attribution.is_authorized.then_some(&self.attribution.activity)
    }

    fn count_start(&self) {
        if let Some(activity) = self.activity() {
            activity.method(self.method).started.fetch_add(1, Relaxed);
        }
    }

    /// Awaits the response, and records its status.
    async fn await_response(
        mut self,
        future: ResponseFuture,
    ) -> Result<Response<Body>, Infallible> {
        let mut response = future.await?;
        self.code = code_in(response.headers());
        if self.code.is_some() {
            return Ok(response);
        }
        // A unary call that succeeds proves that its caller is authorized. A stream does not, since
        // anyone can open one.
        if !METHODS[self.method].returns_stream {
            self.code = Some(Code::Ok);
            self.responded_at = Some(self.service.gateway.now());
            if !std::mem::replace(&mut self.attribution.is_authorized, true) {
                self.count_start();
            }
        }
        Splice::apply(&mut response);
        Ok(response.map(|body| Body::new(MeteredResponseBody { body, call: Some(self) })))
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let Some(activity) = self.activity() else { return };
        let finished = self.responded_at.unwrap_or_else(|| self.service.gateway.now());
        let elapsed = finished.saturating_sub(self.started);
        let code = match self.code {
            Some(code) => code,
            None if std::thread::panicking() => Code::Internal,
            // The client's timer has started first, so it cancels a call just before the limit.
            None if self.limit.is_some_and(|limit| elapsed >= limit - limit / 10) => {
                Code::DeadlineExceeded
            }
            None => Code::Cancelled,
        };
        let counts = activity.method(self.method);
        counts.handled[code as usize].fetch_add(1, Relaxed);
        counts.latency.count(elapsed);
    }
}

fn code_in(headers: &HeaderMap) -> Option<Code> {
    headers.get(Status::GRPC_STATUS).map(|code| Code::from_bytes(code.as_bytes()))
}

impl http_body::Body for MeteredRequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame
            && let Some((data, activity)) = frame.data_ref().zip(self.activity.as_ref())
        {
            activity.received_bytes.fetch_add(data.len() as u64, Relaxed);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl http_body::Body for MeteredResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let code = match &frame {
            Some(Ok(frame)) => {
                let activity = self.call.as_ref().and_then(OpenCall::activity);
                if let Some((data, activity)) = frame.data_ref().zip(activity) {
                    activity.sent_bytes.fetch_add(data.len() as u64, Relaxed);
                }
                frame.trailers_ref().and_then(code_in)
            }
            Some(Err(status)) => Some(status.code()),
            None => None,
        };
        if let Some(call) = &mut self.call.take_if(|_| code.is_some()) {
            call.code = code;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

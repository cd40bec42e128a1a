//! Catches panics while a request is served: the request fails with INTERNAL, and the node keeps
//! running.
//!
//! Everything between the arrival of a request and the last frame of its response is polled here,
//! so that a panic ends only that request ([`holdfast_runtime::request`]). A write may have been
//! applied by then, and the error says so.
//!
//! `contained` runs a closure and catches its panic, and `Contained` does the same for a future. A
//! `PacedBody` is dropped if it is large and the client stops reading. A `HeldReservation` is the
//! share of the node's memory budget that a response takes.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either};
use holdfast_gateway::api::{ApiError, HeldReservation};
use holdfast_gateway::{Outcome, RequestStart, TimedRequest};
use holdfast_runtime::account::poll_checkpoint;
use holdfast_runtime::request::{Contained, Panicked, RequestId, contained};
use http::{HeaderMap, Response, StatusCode};
use http_body::{Body, Frame, SizeHint};
use tonic::Status;

use super::paced::PacedBody;
use super::reconnect::Reconnect;
use super::splice::Splice;

/// The future of a service's response.
pub(super) type ResponseFuture =
    BoxFuture<'static, Result<Response<tonic::body::Body>, Infallible>>;

/// The same future, which is logged as a slow request if it is timed and takes too long.
type Served = Either<TimedRequest<ResponseFuture>, ResponseFuture>;

/// A response future that turns a panic into an error status.
pub(super) struct Serving {
    request: RequestId,
    response: Result<Contained<Served>, Panicked>,
    /// Whether the client expects plain HTTP, and would mistake gRPC's status 200 for success.
    is_page: bool,
    /// Closes the connection if the response is an error that tells the client to reconnect.
    reconnect: Option<Reconnect>,
}

impl Serving {
    /// Starts a request by calling `service`. If `arrived`, its start time, is given, the request
    /// is timed for the log of slow requests.
    pub(super) fn begin(
        arrived: Option<RequestStart>,
        service: impl FnOnce() -> ResponseFuture,
    ) -> Self {
        let request = RequestId::current_or_new();
        let service = || match arrived {
            Some(arrived) => Either::Left(arrived.serve(service(), outcome)),
            None => Either::Right(service()),
        };
        let response =
            contained(request, service).map(|response| Contained::new(request, response));
        Self { request, response, is_page: false, reconnect: None }
    }

    /// Sets the connection that an error of this request can close.
    pub(super) fn on(self, reconnect: Reconnect) -> Self {
        Self { reconnect: Some(reconnect), ..self }
    }

    /// Marks the request as plain HTTP (a *page*), and not gRPC.
    pub(super) fn of_page(self) -> Self {
        Self { is_page: true, ..self }
    }

    /// Returns a response to this request that consists of `status`.
    pub(super) fn refused(&self, status: Status) -> Response<ResponseBody> {
        let code = match status.code() {
            _ if !self.is_page => StatusCode::OK,
            tonic::Code::Internal => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::GATEWAY_TIMEOUT,
        };
        let mut response =
            status.into_http().map(|body| ResponseBody::new(self.request, body, None));
        *response.status_mut() = code;
        response
    }
}

/// Returns the outcome that the head of a response shows. gRPC sends an error there.
fn outcome(response: &Result<Response<tonic::body::Body>, Infallible>) -> Outcome {
    let status = response.as_ref().ok().and_then(|it| Status::from_header_map(it.headers()));
    Outcome::Grpc(status.map_or(tonic::Code::Ok, |status| status.code()))
}

fn status(panicked: Panicked) -> Status {
    ApiError::Defect(panicked.0).status()
}

impl Future for Serving {
    type Output = Response<ResponseBody>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let request = self.request;
        let response = match &mut self.response {
            Ok(response) => ready!(Pin::new(response).poll(context)),
            Err(panicked) => Err(*panicked),
        };
        Poll::Ready(match response {
            Ok(Ok(mut response)) => {
                // A service encodes a very long message while it is sent, and passes that stream in
                // the response extension `Splice`. It becomes the body here.
                Splice::apply(&mut response);
                // A large response keeps its memory reservation until it has been sent.
                let held = response.extensions_mut().remove::<HeldReservation>();
                let mut response = response.map(|body| ResponseBody::new(request, body, held));
                match self.reconnect.take() {
                    Some(one) if response.body().is_end_stream() => one.inspect(response.headers()),
                    reconnect => response.body_mut().reconnect = reconnect,
                }
                response
            }
            Err(panicked) => self.refused(status(panicked)),
        })
    }
}

/// The body of a response. A panic while it is polled ends it with an error status.
pub(super) struct ResponseBody {
    request: RequestId,
    /// `None` once it has ended.
    body: Option<PacedBody<tonic::body::Body>>,
    /// The polls that need no checkpoint yet. A unary response takes two.
    unchecked_polls: u8,
    reconnect: Option<Reconnect>,
}

impl ResponseBody {
    fn new(request: RequestId, body: tonic::body::Body, held: Option<HeldReservation>) -> Self {
        let held = held.filter(|_| !body.is_end_stream());
        Self {
            request,
            body: Some(PacedBody::new(body, held)),
            unchecked_polls: 2,
            reconnect: None,
        }
    }

    fn end(&mut self) {
        if let Some(body) = self.body.take() {
            // A panic while the body is dropped no longer changes the response.
            let _ = contained(self.request, move || drop(body));
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let request = self.request;
        match self.unchecked_polls.checked_sub(1) {
            Some(polls) => self.unchecked_polls = polls,
            None => ready!(poll_checkpoint(context)),
        }
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        match contained(request, || Pin::new(body).poll_frame(context)) {
            Ok(polled) => {
                // The trailers of a success have only the code.
                if let Poll::Ready(Some(Ok(frame))) = &polled
                    && let Some(trailers) = frame.trailers_ref().filter(|all| all.len() > 1)
                    && let Some(reconnect) = &self.reconnect
                {
                    reconnect.inspect(trailers);
                }
                polled
            }
            Err(panicked) => {
                self.end();
                let mut trailers = HeaderMap::new();
                status(panicked).add_header(&mut trailers)?;
                Poll::Ready(Some(Ok(Frame::trailers(trailers))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, Body::size_hint)
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use holdfast_wire::v1::ErrorCode;
    use tonic::Code;

    use super::*;

    /// Sends a word, then panics.
    struct Breaks(bool);

    impl Body for Breaks {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            assert!(!std::mem::replace(&mut self.0, true), "the second frame");
            Poll::Ready(Some(Ok(Frame::data("word".into()))))
        }
    }

    fn is_defect(status: &Status) {
        let info = holdfast_wire::error_info(status).unwrap();
        assert_eq!((status.code(), info.code()), (Code::Internal, ErrorCode::Internal));
        assert!(info.outcome_unknown && !info.retryable, "{info:?}");
        assert!(info.message.contains("request "), "{info:?}");
    }

    #[tokio::test]
    async fn a_service_that_panics_at_once_or_later_is_answered_with_a_status() {
        let at_once = Serving::begin(None, || panic!("at once"));
        let later = Serving::begin(None, || Box::pin(async { panic!("later") }));
        for serving in [at_once, later] {
            let response = serving.await;
            is_defect(&Status::from_header_map(response.headers()).unwrap());
        }
    }

    #[tokio::test]
    async fn a_page_that_panics_has_an_http_error_status() {
        let response = Serving::begin(None, || panic!("at once")).of_page().await;
        assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    }

    #[tokio::test]
    async fn an_answer_that_breaks_off_ends_with_a_status() {
        let body = tonic::body::Body::new(Breaks(false));
        let serving = Serving::begin(None, || Box::pin(async { Ok(Response::new(body)) }));
        let response = serving.await;
        let mut body = response.into_body();
        let mut next = async || poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
        assert_eq!(next().await.unwrap().unwrap().into_data().unwrap(), "word");
        let trailers = next().await.unwrap().unwrap().into_trailers().unwrap();
        is_defect(&Status::from_header_map(&trailers).unwrap());
        assert!(next().await.is_none());
    }
}

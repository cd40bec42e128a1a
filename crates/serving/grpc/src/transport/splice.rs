//! Messages that are sent while they are still being encoded.
//!
//! tonic encodes a whole message into one buffer. A service with a message that is too long for
//! that puts a [`Splice`] into the extensions of its response, and supplies the bytes itself. If it
//! fails within a message, the response ends there with its status. No client accepts a message
//! that is shorter than the length before it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt};
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::HeldReservation;
use http::{HeaderMap, Response};
use http_body::{Body, Frame};
use tokio::sync::oneshot;
use tonic::Status;

use super::paced::PacedBody;

type Polled = Poll<Option<Result<Frame<Bytes>, Status>>>;

/// One or more gRPC messages with their prefixes, in parts of any size.
pub struct LongMessages {
    parts: Parts,
    /// Their reservation in the node's memory budget.
    held: HeldReservation,
}

/// The messages that are being sent.
struct Sending {
    /// `PacedBody` *paces* the response: it aborts it if the client stops reading.
    parts: PacedBody<Parts>,
    /// Dropped with the messages, which wakes the stream that has inserted them.
    _sent: Option<oneshot::Sender<()>>,
}

/// The extension of a response through which its service sends [`LongMessages`].
#[derive(Clone, Default)]
pub struct Splice {
    /// The lock lets the service and the body of its response share the slot.
    waiting: Arc<Mutex<Option<Sending>>>,
}

struct Parts(BoxStream<'static, Result<Bytes, Status>>);

/// The body of a response with a [`Splice`].
struct Spliced {
    /// The messages that tonic encodes; `None` if they are replaced.
    body: Option<tonic::body::Body>,
    splice: Splice,
    sending: Option<Sending>,
    is_over: bool,
}

impl LongMessages {
    /// Polls each of the `parts` when the client has received the previous one. If the client stops
    /// reading, drops them and releases `held`, their memory reservation.
    pub fn new(parts: BoxStream<'static, Result<Bytes, Status>>, held: HeldReservation) -> Self {
        Self { parts: Parts(parts), held }
    }
}

impl Splice {
    /// Sends `messages` instead of those of `response`. Their memory reservation moves to the
    /// response, so the client's progress is measured on what it receives, which may be their JSON
    /// text.
    pub fn replace<T>(response: &mut tonic::Response<T>, messages: LongMessages) {
        // `Small` passes the parts through unchanged, because the whole response is paced instead.
        let sending = Sending { parts: PacedBody::Small(messages.parts), _sent: None };
        response.extensions_mut().insert(Self { waiting: Arc::new(Mutex::new(Some(sending))) });
        response.extensions_mut().insert(messages.held);
    }

    /// Sends `messages` after those that the stream of the response has yielded. Only that stream
    /// may await this: while it is pending, tonic flushes everything that it has buffered.
    pub async fn insert(&self, messages: LongMessages) {
        let (sent, is_sent) = oneshot::channel();
        let parts = PacedBody::new(messages.parts, Some(messages.held));
        *self.waiting.lock() = Some(Sending { parts, _sent: Some(sent) });
        let _ = is_sent.await;
    }

    /// Puts the extension of `response` into effect, if it has one.
    pub fn apply(response: &mut Response<tonic::body::Body>) {
        let Some(splice) = response.extensions_mut().remove::<Self>() else { return };
        let sending = splice.waiting.lock().take();
        let body = sending.is_none().then(|| std::mem::take(response.body_mut()));
        let spliced = Spliced { body, splice, sending, is_over: false };
        *response.body_mut() = tonic::body::Body::new(spliced);
    }
}

impl Spliced {
    fn finish(&mut self, status: &Status) -> Polled {
        self.is_over = true;
        self.sending = None;
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}

impl Body for Spliced {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let this = self.get_mut();
        while !this.is_over {
            if let Some(messages) = &mut this.sending {
                match ready!(Pin::new(&mut messages.parts).poll_frame(context)) {
                    Some(Ok(frame)) => return Poll::Ready(Some(Ok(frame))),
                    Some(Err(status)) => return this.finish(&status),
                    None => this.sending = None,
                }
            }
            let Some(body) = &mut this.body else { return this.finish(&Status::ok("")) };
            if let Poll::Ready(frame) = Pin::new(body).poll_frame(context) {
                return Poll::Ready(frame);
            }
            this.sending = this.splice.waiting.lock().take();
            if this.sending.is_none() {
                return Poll::Pending;
            }
        }
        Poll::Ready(None)
    }
}

impl Body for Parts {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        loop {
            match ready!(self.0.poll_next_unpin(context)) {
                // Proxies treat a series of empty frames as abuse.
                Some(Ok(part)) if part.is_empty() => {}
                part => return Poll::Ready(part.map(|part| part.map(Frame::data))),
            }
        }
    }
}

//! Messages that are sent while they are still being encoded.
//!
//! tonic encodes a whole message into one buffer. A service with a message that is too long for
//! that puts a [`Splice`] into the extensions of its response, and supplies the bytes itself. If it
//! fails within a message, the response ends there with its status. No client accepts a message
//! that is shorter than the length before it.
//!
//! That buffer also keeps the size of the longest message for as long as its stream is open. So
//! the streams of watches, which are many and mostly idle, are encoded here instead.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::HeldReservation;
use http::{HeaderMap, Response};
use http_body::{Body, Frame};
use prost::Message;
use tokio::sync::oneshot;
use tonic::Status;

use super::paced::PacedBody;

/// The size at which a frame takes no further message.
const FRAME_BYTES: usize = 32 * 1024;
/// Bytes before a message: a flag and a length.
const PREFIX_BYTES: usize = 5;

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

/// The extension of a response that has a stream of encoded messages besides its [`Splice`].
#[derive(Clone)]
struct Encoded(Arc<Mutex<Option<Parts>>>);

struct Parts(BoxStream<'static, Result<Bytes, Status>>);

/// The body of a response with a [`Splice`].
struct Spliced {
    /// The messages between which long ones are inserted; `None` if there is only a long one.
    stream: Option<Parts>,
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

    /// Returns a response that sends `messages`, and holds no buffer while it has none to send.
    pub fn encode<T: Message + 'static>(
        self,
        messages: BoxStream<'static, Result<T, Status>>,
    ) -> tonic::Response<BoxStream<'static, Result<T, Status>>> {
        let mut response = tonic::Response::new(stream::empty().boxed());
        response.extensions_mut().insert(self);
        response.extensions_mut().insert(Encoded(Arc::new(Mutex::new(Some(frames(messages))))));
        response
    }

    /// Sends `messages` after those that the stream of [`Splice::encode`] has yielded. Only that
    /// stream may await this: while it is pending, everything that it has yielded is flushed.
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
        let stream = response.extensions_mut().remove().and_then(|Encoded(it)| it.lock().take());
        let spliced = Spliced { stream, splice, sending, is_over: false };
        *response.body_mut() = tonic::body::Body::new(spliced);
    }
}

/// Encodes the `messages` that are ready together as one frame, each in a buffer of its own.
fn frames<T: Message + 'static>(messages: BoxStream<'static, Result<T, Status>>) -> Parts {
    let (mut messages, mut failure) = (messages.fuse(), None);
    let next = move |context: &mut Context<'_>| {
        let mut frame = Vec::new();
        while frame.len() < FRAME_BYTES && failure.is_none() {
            match messages.poll_next_unpin(context) {
                Poll::Ready(Some(item)) => {
                    failure = item.and_then(|message| append(&message, &mut frame)).err();
                }
                Poll::Pending if frame.is_empty() => return Poll::Pending,
                Poll::Pending | Poll::Ready(None) => break,
            }
        }
        Poll::Ready(if frame.is_empty() { failure.take().map(Err) } else { Some(Ok(frame.into())) })
    };
    Parts(stream::poll_fn(next).boxed())
}

/// Appends `message` with its prefix.
fn append(message: &impl Message, frame: &mut Vec<u8>) -> Result<(), Status> {
    let bytes = message.encoded_len();
    let too_long = |_| Status::out_of_range(format!("response of {bytes} bytes exceeds 4 GiB"));
    let length = u32::try_from(bytes).map_err(too_long)?;
    frame.reserve(PREFIX_BYTES + bytes);
    frame.push(0);
    frame.extend(length.to_be_bytes());
    message.encode_raw(frame);
    Ok(())
}

impl Spliced {
    fn finish(&mut self, status: &Status) -> Polled {
        self.is_over = true;
        (self.sending, self.stream) = (None, None);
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
            let Some(stream) = &mut this.stream else { return this.finish(&Status::ok("")) };
            match Pin::new(stream).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => return Poll::Ready(Some(Ok(frame))),
                Poll::Ready(Some(Err(status))) => return this.finish(&status),
                Poll::Ready(None) => return this.finish(&Status::ok("")),
                Poll::Pending => {}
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

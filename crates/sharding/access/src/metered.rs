//! The body of a response on any port, which charges its frames until they have been written.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use holdfast_runtime::account::{RequestMemory, ResponseFlow, StreamGate};
use http_body::{Body, Frame, SizeHint};

/// The longest frame of a plain HTTP response. HTTP/1.1 copies each frame into a buffer that keeps
/// its size, and the charge ends with that copy.
const PAGE_FRAME_BYTES_MAX: usize = 64 * 1024;

/// A response body whose frames are charged to the keyspace and the connection of its request.
#[derive(Debug)]
pub struct MeteredBody<B> {
    body: B,
    /// `None` for the error by which a request was refused for lack of memory.
    memory: Option<RequestMemory>,
    gate: Option<StreamGate>,
    /// Whether the frames come from another task, which has charged them.
    is_charged: bool,
    frame_bytes_max: usize,
    /// The part of a longer frame that has not been returned yet.
    rest: Option<Bytes>,
}

/// Returns the way in which the gRPC method `name` produces its response.
pub fn flow_of(name: &str) -> ResponseFlow {
    match name {
        "Watch" | "Observe" => ResponseFlow::Events,
        "Scan" | "RangeStream" | "Snapshot" => ResponseFlow::Pages,
        _ => ResponseFlow::Single,
    }
}

impl<B: Body> MeteredBody<B> {
    /// Wraps the body of a gRPC response. A stream has a `gate`.
    pub fn new(body: B, memory: Option<RequestMemory>, gate: Option<StreamGate>) -> Self {
        memory.iter().for_each(RequestMemory::begin_response);
        Self { body, memory, gate, is_charged: false, frame_bytes_max: usize::MAX, rest: None }
    }

    /// Wraps the body of a plain HTTP response. If its length is unknown, it comes from a queue,
    /// and the task that fills the queue must charge it.
    pub fn of_page(body: B, memory: Option<RequestMemory>) -> Self {
        let is_charged = body.size_hint().exact().is_none();
        Self { is_charged, frame_bytes_max: PAGE_FRAME_BYTES_MAX, ..Self::new(body, memory, None) }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for MeteredBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Self { body, memory, gate, is_charged, frame_bytes_max, rest } = self.get_mut();
        if let Some(data) = rest.take() {
            return Poll::Ready(Some(Ok(Frame::data(split(data, *frame_bytes_max, rest)))));
        }
        let Some(memory) = memory else { return Pin::new(body).poll_frame(context) };
        let produce =
            |context: &mut Context<'_>| memory.enter(|| Pin::new(body).poll_frame(context));
        let polled = match gate {
            Some(gate) => gate.poll(context, produce),
            None => produce(context),
        };
        let charge = |data| {
            if *is_charged { memory.track_frame(data) } else { memory.charge_frame(data) }
        };
        polled.map_ok(|frame| frame.map_data(|data| split(charge(data), *frame_bytes_max, rest)))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.rest.is_some() { SizeHint::default() } else { self.body.size_hint() }
    }
}

/// Returns the first `bytes_max` of `data`, and leaves anything further in `rest`.
fn split(mut data: Bytes, bytes_max: usize, rest: &mut Option<Bytes>) -> Bytes {
    *rest = (data.len() > bytes_max).then(|| data.split_off(bytes_max));
    data
}

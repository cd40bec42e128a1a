//! Sends a forwarded operation as a gRPC request of its own, without copying its long values.
//!
//! tonic would copy the whole message into one buffer, in a step that no account pays for. So it
//! encodes an empty message, whose body is then replaced.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{BufMut, Bytes};
use holdfast_model::limits::PEER_MESSAGE_BYTES_MAX;
use holdfast_runtime::Segments;
use holdfast_wire::peer::v1::peer_client::PeerClient;
use holdfast_wire::peer::v1::{ForwardRequest, ForwardResponse};
use hyper::body::Frame;
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;
use tonic::transport::Channel;

/// A channel for one request, which has this body.
struct WithBody(Channel, Segments);

struct SegmentsBody(Segments);

/// Sends `request` through `channel`, and returns its response.
pub(super) async fn send(
    channel: Channel,
    request: ForwardRequest,
) -> Result<ForwardResponse, Status> {
    let mut body = Segments::default();
    // A gRPC message begins with a flag for compression, and its length.
    body.put_u8(0);
    body.put_u32(u32::try_from(request.encoded_len()).unwrap_or(u32::MAX));
    request.encode_raw(&mut body);
    let client = PeerClient::new(WithBody(channel, body));
    let mut client = client.max_decoding_message_size(PEER_MESSAGE_BYTES_MAX);
    Ok(client.forward(ForwardRequest::default()).await?.into_inner())
}

impl Service<Request<Body>> for WithBody {
    type Response = <Channel as Service<Request<Body>>>::Response;
    type Error = <Channel as Service<Request<Body>>>::Error;
    type Future = <Channel as Service<Request<Body>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let body = SegmentsBody(std::mem::take(&mut self.1));
        self.0.call(request.map(|_| Body::new(body)))
    }
}

impl hyper::body::Body for SegmentsBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.next_piece(usize::MAX).map(|piece| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_empty()
    }
}

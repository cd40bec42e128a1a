//! Serves unary gRPC methods (one request, one response) with code that all message types share.
//!
//! tonic's server is generic over both messages, so it would be compiled again for each of about
//! ninety methods. That was half of the machine code of the `grpc` crate. It also treats each
//! message as a stream, which costs a short request more than decoding and encoding do. So tonic
//! reads only requests that are long or do not arrive in one piece, and their types are erased.

mod request;
mod response;

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, StdError, http};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::codec;
use crate::shape::Shape;

/// Bytes before a message: a flag for compression, and its length.
const PREFIX_BYTES: usize = 5;

/// The future of a response, as the traits of the services return it.
pub(crate) type Answer<'a, S> =
    Pin<Box<dyn Future<Output = Result<Response<S>, Status>> + Send + 'a>>;

/// A method of the service `T`.
pub(crate) trait Method<T>: 'static {
    type Request: Message + Default + 'static;
    type Response: Message + Default + 'static;

    /// Calls the method.
    fn call(service: &T, request: Request<Self::Request>) -> Answer<'_, Self::Response>;
}

/// Settings of a server, and of the method that is called.
pub(crate) struct Settings {
    /// The nesting structure of the request's message type, if the number of its fields is limited.
    pub(crate) shape: Option<&'static Shape>,
    pub(crate) max_decoding_message_size: Option<usize>,
    pub(crate) max_encoding_message_size: Option<usize>,
}

/// Serves a request to the method `M`.
pub(crate) fn serve<M, T, B>(
    service: Arc<T>,
    settings: Settings,
    request: http::Request<B>,
) -> BoxFuture<http::Response<Body>, Infallible>
where
    M: Method<T>,
    T: Send + Sync + 'static,
    B: http_body::Body + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    serve_any(service, decode::<M, T>, settings, request)
}

/// Serves a request to the method whose messages `decode` decodes.
#[inline(never)] // Inlining would duplicate it for each method.
fn serve_any<T, B>(
    service: Arc<T>,
    decode: request::Decode<Box<dyn ErasedCall<T>>>,
    settings: Settings,
    request: http::Request<B>,
) -> BoxFuture<http::Response<Body>, Infallible>
where
    T: Send + Sync + 'static,
    B: http_body::Body + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    let (head, body) = request.into_parts();
    let body = request::Frames::new(body);
    let mut metadata = MetadataMap::from_headers(head.headers);
    let extensions = head.extensions;
    Box::pin(async move {
        let call = match request::read(body, &mut metadata, decode, &settings).await {
            Ok(call) => call,
            Err(status) => return Ok(status.into_http()),
        };
        let request = Request::from_parts(metadata, extensions, ());
        let result = call.invoke(&service, request, settings.max_encoding_message_size).await;
        Ok(result.map_or_else(Status::into_http, response::into_http))
    })
}

/// A decoded request with its method, whose types are erased.
trait ErasedCall<T>: Send {
    /// Calls the method, and encodes its response unless that is longer than `bytes_max`. `request`
    /// is the request without its message.
    fn invoke(
        self: Box<Self>,
        service: &T,
        request: Request<()>,
        bytes_max: Option<usize>,
    ) -> Answer<'_, Vec<u8>>;
}

/// A decoded request to the method `M`.
struct Call<M: Method<T>, T>(M::Request);

impl<M: Method<T>, T: Send + Sync + 'static> ErasedCall<T> for Call<M, T> {
    fn invoke(
        self: Box<Self>,
        service: &T,
        request: Request<()>,
        bytes_max: Option<usize>,
    ) -> Answer<'_, Vec<u8>> {
        let future = M::call(service, request.map(|()| self.0));
        Box::pin(async move {
            let (metadata, message, extensions) = future.await?.into_parts();
            let mut encoded = response::prefixed(message.encoded_len(), bytes_max)?;
            message.encode_raw(&mut encoded);
            Ok(Response::from_parts(metadata, encoded, extensions))
        })
    }
}

fn decode<M, T>(
    message: Bytes,
    shape: Option<&'static Shape>,
) -> Result<Box<dyn ErasedCall<T>>, Status>
where
    M: Method<T>,
    T: Send + Sync + 'static,
{
    Ok(Box::new(Call::<M, T>(codec::decode(message, shape)?)))
}

//! Calls with one request and one response, served by the same code whatever their messages are.
//!
//! tonic is generic over both messages: it would be compiled again for each of some ninety methods,
//! which was half of the machine code of `grpc`. It also treats each message as a stream, which
//! costs a short call more than its messages do. So it reads only requests that are long or do not
//! arrive in one piece, and sees them through pointers.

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
    /// The shape of the request, if the number of its fields is limited.
    pub(crate) shape: Option<&'static Shape>,
    pub(crate) max_decoding_message_size: Option<usize>,
    pub(crate) max_encoding_message_size: Option<usize>,
}

/// Serves a call of the method `M`.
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

/// Serves a call of the method whose requests are decoded by `decode`.
#[inline(never)] // It would be there once for each method.
fn serve_any<T, B>(
    service: Arc<T>,
    decode: request::Decode<Box<dyn Asked<T>>>,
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
        let asked = match request::read(body, &mut metadata, decode, &settings).await {
            Ok(asked) => asked,
            Err(status) => return Ok(status.into_http()),
        };
        let request = Request::from_parts(metadata, extensions, ());
        let answer = asked.answer(&service, request, settings.max_encoding_message_size).await;
        Ok(answer.map_or_else(Status::into_http, response::into_http))
    })
}

/// A call whose request is decoded.
trait Asked<T>: Send {
    /// Calls the method, and encodes its response unless that is longer than `bytes_max`. `request`
    /// is the request without its message.
    fn answer(
        self: Box<Self>,
        service: &T,
        request: Request<()>,
        bytes_max: Option<usize>,
    ) -> Answer<'_, Vec<u8>>;
}

/// A call of the method `M`.
struct Call<M: Method<T>, T>(M::Request);

impl<M: Method<T>, T: Send + Sync + 'static> Asked<T> for Call<M, T> {
    fn answer(
        self: Box<Self>,
        service: &T,
        request: Request<()>,
        bytes_max: Option<usize>,
    ) -> Answer<'_, Vec<u8>> {
        let answer = M::call(service, request.map(|()| self.0));
        Box::pin(async move {
            let (metadata, message, extensions) = answer.await?.into_parts();
            let mut encoded = response::prefixed(message.encoded_len(), bytes_max)?;
            message.encode_raw(&mut encoded);
            Ok(Response::from_parts(metadata, encoded, extensions))
        })
    }
}

fn decode<M, T>(message: Bytes, shape: Option<&'static Shape>) -> Result<Box<dyn Asked<T>>, Status>
where
    M: Method<T>,
    T: Send + Sync + 'static,
{
    Ok(Box::new(Call::<M, T>(codec::decode(message, shape)?)))
}

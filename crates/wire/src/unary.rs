//! Calls with one request and one response, served by the same code whatever their messages are.
//!
//! tonic is generic over both messages: it would be compiled again for each of some ninety methods,
//! which was half of the machine code of `grpc`. Here it sees calls only through pointers.

use std::convert::Infallible;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;

use prost::Message;
use tonic::codec::{
    BufferSettings, Codec, DecodeBuf, Decoder, EnabledCompressionEncodings, EncodeBuf, Encoder,
};
use tonic::codegen::{BoxFuture, StdError, http};
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};

use crate::codec;
use crate::shape::Shape;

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
    pub(crate) accept_compression_encodings: EnabledCompressionEncodings,
    pub(crate) send_compression_encodings: EnabledCompressionEncodings,
    pub(crate) max_decoding_message_size: Option<usize>,
    pub(crate) max_encoding_message_size: Option<usize>,
}

/// Serves a call of the method `M`.
pub(crate) fn serve<M, T, B>(
    service: Arc<T>,
    settings: Settings,
    request: http::Request<B>,
) -> BoxFuture<http::Response<tonic::body::Body>, Infallible>
where
    M: Method<T>,
    T: Send + Sync + 'static,
    B: tonic::codegen::Body + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    let codec = Calls { decode: decode::<M, T>, shape: settings.shape };
    serve_any(service, codec, settings, request)
}

/// Serves a call of the method whose requests `codec` decodes.
#[inline(never)] // It would be there once for each method.
fn serve_any<T, B>(
    service: Arc<T>,
    codec: Calls<T>,
    settings: Settings,
    request: http::Request<B>,
) -> BoxFuture<http::Response<tonic::body::Body>, Infallible>
where
    T: Send + Sync + 'static,
    B: tonic::codegen::Body + Send + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    Box::pin(async move {
        let mut grpc = Grpc::new(codec)
            .apply_compression_config(
                settings.accept_compression_encodings,
                settings.send_compression_encodings,
            )
            .apply_max_message_size_config(
                settings.max_decoding_message_size,
                settings.max_encoding_message_size,
            );
        Ok(grpc.unary(Service(service), request).await)
    })
}

/// A call whose request is decoded.
trait Asked<T>: Send {
    /// Calls the method. `request` is the request without its message.
    fn answer(
        self: Box<Self>,
        service: Arc<T>,
        request: Request<()>,
    ) -> Answer<'static, AnyResponse>;
}

/// A call whose response is known.
trait Answered: Send {
    /// Encodes the response.
    fn write_to(&self, buffer: &mut EncodeBuf<'_>);
}

/// A response of any method.
type AnyResponse = Box<dyn Answered>;

/// A call of the method `M`. It has room for both messages, so that a call allocates only once.
struct Call<M: Method<T>, T> {
    request: M::Request,
    response: M::Response,
}

impl<M: Method<T>, T: Send + Sync + 'static> Asked<T> for Call<M, T> {
    fn answer(
        mut self: Box<Self>,
        service: Arc<T>,
        request: Request<()>,
    ) -> Answer<'static, AnyResponse> {
        Box::pin(async move {
            let message = mem::take(&mut self.request);
            let response = M::call(&service, request.map(|()| message)).await?;
            let (metadata, message, extensions) = response.into_parts();
            self.response = message;
            let answered: AnyResponse = self;
            Ok(Response::from_parts(metadata, answered, extensions))
        })
    }
}

impl<M: Method<T>, T: Send + Sync + 'static> Answered for Call<M, T> {
    fn write_to(&self, buffer: &mut EncodeBuf<'_>) {
        codec::encode(&self.response, buffer);
    }
}

/// A call of any method, or the status with which a malformed request is refused.
type Decoded<T> = Result<Box<dyn Asked<T>>, Status>;

fn decode<M, T>(frame: &mut DecodeBuf<'_>, shape: Option<&'static Shape>) -> Decoded<T>
where
    M: Method<T>,
    T: Send + Sync + 'static,
{
    let request: M::Request = codec::decode(frame, shape)?;
    let call: Box<Call<M, T>> = Box::new(Call { request, response: M::Response::default() });
    Ok(call)
}

/// Decodes the requests of one method, and encodes the responses of all.
struct Calls<T> {
    decode: fn(&mut DecodeBuf<'_>, Option<&'static Shape>) -> Decoded<T>,
    shape: Option<&'static Shape>,
}

impl<T: 'static> Codec for Calls<T> {
    type Encode = AnyResponse;
    type Decode = Box<dyn Asked<T>>;
    type Encoder = Responses;
    type Decoder = Self;

    fn encoder(&mut self) -> Responses {
        Responses
    }

    fn decoder(&mut self) -> Self {
        Self { decode: self.decode, shape: self.shape }
    }
}

impl<T: 'static> Decoder for Calls<T> {
    type Item = Box<dyn Asked<T>>;
    type Error = Status;

    fn decode(&mut self, frame: &mut DecodeBuf<'_>) -> Result<Option<Self::Item>, Status> {
        (self.decode)(frame, self.shape).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        codec::settings()
    }
}

/// Encodes responses.
struct Responses;

impl Encoder for Responses {
    type Item = AnyResponse;
    type Error = Status;

    fn encode(&mut self, response: AnyResponse, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        response.write_to(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        codec::settings()
    }
}

/// The service `T`, as tonic calls it.
struct Service<T>(Arc<T>);

impl<T: Send + Sync + 'static> UnaryService<Box<dyn Asked<T>>> for Service<T> {
    type Response = AnyResponse;
    type Future = Answer<'static, AnyResponse>;

    fn call(&mut self, request: Request<Box<dyn Asked<T>>>) -> Self::Future {
        let (metadata, extensions, asked) = request.into_parts();
        asked.answer(self.0.clone(), Request::from_parts(metadata, extensions, ()))
    }
}

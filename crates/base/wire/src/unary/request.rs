//! Reads the request of a unary gRPC method.
//!
//! A short message that arrives in one HTTP/2 frame is decoded directly. For any other body, the
//! frames are put back, and tonic reads it from the beginning and reports what is wrong with it.
//!
//! A `Shape` lists the fields of a message type that are messages themselves. With it, the
//! decoder counts the fields of a request first, and rejects one that would take too much memory
//! once decoded.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use http_body::{Body, Frame};
use tonic::codec::{BufferSettings, DecodeBuf, Decoder};
use tonic::codegen::StdError;
use tonic::codegen::http::{HeaderMap, HeaderName};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Status, Streaming};

use super::{PREFIX_BYTES, Settings};
use crate::codec;
use crate::shape::Shape;
use crate::v1::{ErrorCode, ErrorInfo};

/// Maximum length of a message that is decoded directly: the default size of an HTTP/2 frame.
const SHORT_BYTES_MAX: usize = 16 * 1_024;

/// The header that names the compression of the messages.
static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// Decodes a message, with the limit on fields of the shape.
pub(super) type Decode<R> = fn(Bytes, Option<&'static Shape>) -> Result<R, Status>;

/// The result of reading a body; `None` at its end.
type Next = Option<Result<Frame<Bytes>, Status>>;

/// Reads `body` to its end, and returns its only message. Trailers are added to `metadata`.
pub(super) async fn read<B, R>(
    mut body: Frames<B>,
    metadata: &mut MetadataMap,
    decode: Decode<R>,
    settings: &Settings,
) -> Result<R, Status>
where
    B: Body<Error: Into<StdError>> + Send + 'static,
    R: Send + 'static,
{
    refuse_compression(metadata.as_ref())?;
    let mut first = body.next().await;
    // A copy, since the frame would keep the buffer of the connection in memory.
    let copy =
        single_message(&first, settings.max_decoding_message_size).map(Bytes::copy_from_slice);
    if let Some(copy) = copy {
        let request = decode(copy.slice(PREFIX_BYTES..), settings.shape)?;
        first = Some(Ok(Frame::data(copy)));
        let Some(second) = body.next().await else { return Ok(request) };
        body.ahead.push_front(Some(second));
    }
    body.ahead.push_front(first);
    let decoder = MessageDecoder { decode, shape: settings.shape };
    // Boxed, so that the future stays small for the requests that take the fast path.
    Box::pin(read_stream(body, metadata, decoder, settings.max_decoding_message_size)).await
}

async fn read_stream<B, R>(
    body: Frames<B>,
    metadata: &mut MetadataMap,
    decoder: MessageDecoder<R>,
    bytes_max: Option<usize>,
) -> Result<R, Status>
where
    B: Body<Error: Into<StdError>> + Send + 'static,
    R: Send + 'static,
{
    let mut stream = Streaming::new_request(decoder, body, None, bytes_max);
    let request = stream.message().await?;
    let request = request.ok_or_else(|| not_one("none"))?;
    if stream.message().await?.is_some() {
        return Err(not_one("several"));
    }
    if let Some(trailers) = stream.trailers().await? {
        let headers: &mut HeaderMap = metadata.as_mut();
        headers.extend(trailers.into_headers());
    }
    Ok(request)
}

/// Returns the status of a request that does not consist of exactly one message.
fn not_one(got: &str) -> Status {
    crate::status_of(ErrorInfo {
        code: ErrorCode::Malformed.into(),
        message: format!("a unary request must have exactly one message, got {got}"),
        ..ErrorInfo::default()
    })
}

/// Refuses compressed messages, as gRPC prescribes.
fn refuse_compression(headers: &HeaderMap) -> Result<(), Status> {
    let Some(name) = headers.get(&ENCODING).filter(|name| *name != "identity") else {
        return Ok(());
    };
    let name = String::from_utf8_lossy(name.as_bytes());
    let text = format!("Content is compressed with `{name}` which isn't supported");
    let mut status = Status::unimplemented(text);
    status.metadata_mut().insert("grpc-accept-encoding", MetadataValue::from_static("identity"));
    Err(status)
}

/// Returns the bytes of a frame that consists of exactly one message, short and not compressed.
fn single_message(frame: &Next, bytes_max: Option<usize>) -> Option<&[u8]> {
    let data = frame.as_ref()?.as_ref().ok()?.data_ref()?;
    let ([flag, length @ ..], message) = data.split_first_chunk::<PREFIX_BYTES>()?;
    let is_whole = *flag == 0 && u32::from_be_bytes(*length) as usize == message.len();
    let is_short = message.len() <= bytes_max.unwrap_or(usize::MAX).min(SHORT_BYTES_MAX);
    (is_whole && is_short).then_some(data)
}

/// A body whose frames can be put back.
pub(super) struct Frames<B> {
    body: Pin<Box<B>>,
    /// The frames that were put back.
    ahead: VecDeque<Next>,
}

impl<B: Body<Error: Into<StdError>>> Frames<B> {
    pub(super) fn new(body: B) -> Self {
        Self { body: Box::pin(body), ahead: VecDeque::new() }
    }

    fn next(&mut self) -> impl Future<Output = Next> {
        poll_fn(|context| Pin::new(&mut *self).poll_frame(context))
    }
}

impl<B: Body<Error: Into<StdError>>> Body for Frames<B> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Next> {
        if let Some(next) = self.ahead.pop_front() {
            return Poll::Ready(next);
        }
        Poll::Ready(ready!(self.body.as_mut().poll_frame(context)).map(|frame| match frame {
            Ok(frame) => Ok(frame.map_data(|mut data| data.copy_to_bytes(data.remaining()))),
            Err(error) => Err(Status::from_error(error.into())),
        }))
    }
}

/// Decodes the messages that tonic finds.
struct MessageDecoder<R> {
    decode: Decode<R>,
    shape: Option<&'static Shape>,
}

impl<R> Decoder for MessageDecoder<R> {
    type Item = R;
    type Error = Status;

    fn decode(&mut self, frame: &mut DecodeBuf<'_>) -> Result<Option<R>, Status> {
        // This shares the buffer.
        (self.decode)(frame.copy_to_bytes(frame.remaining()), self.shape).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        codec::settings()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Waker;

    use tonic::Code;

    use super::*;

    const SETTINGS: Settings = Settings {
        shape: None,
        max_decoding_message_size: Some(3),
        max_encoding_message_size: None,
    };

    /// A body whose frames have all arrived.
    struct Arrived(std::vec::IntoIter<Result<Frame<Bytes>, Status>>);

    impl Body for Arrived {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Next> {
            Poll::Ready(self.0.next())
        }
    }

    /// Accepts every message but `bad`.
    fn decode(message: Bytes, _: Option<&'static Shape>) -> Result<Bytes, Status> {
        if message == "bad" { Err(Status::invalid_argument("bad")) } else { Ok(message) }
    }

    fn outcome(
        frames: Vec<Result<Frame<Bytes>, Status>>,
        metadata: &mut MetadataMap,
    ) -> Result<Bytes, Code> {
        let body = Frames::new(Arrived(frames.into_iter()));
        let read = pin!(read(body, metadata, decode, &SETTINGS));
        let polled = read.poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(outcome) = polled else { panic!("nothing has to be waited for") };
        outcome.map_err(|status| status.code())
    }

    fn data(bytes: &[u8]) -> Result<Frame<Bytes>, Status> {
        Ok(Frame::data(Bytes::copy_from_slice(bytes)))
    }

    #[test]
    fn a_request_has_the_same_outcome_however_its_bytes_are_cut() {
        let cases: [(&[u8], Result<&str, Code>); 9] = [
            (b"\0\0\0\0\x03abc", Ok("abc")),
            (b"\0\0\0\0\0", Ok("")),
            (b"\0\0\0\0\x03abc\0\0\0\0\x01d", Err(Code::InvalidArgument)),
            (b"\0\0\0\0\x03bad", Err(Code::InvalidArgument)),
            (b"\0\0\0\0\x03abc\0\0\0\0\x03bad", Err(Code::InvalidArgument)),
            (b"\0\0\0\0\x04abcd", Err(Code::OutOfRange)),
            (b"\x01\0\0\0\x03abc", Err(Code::Internal)),
            (b"\0\0\0\0\x03ab", Err(Code::Internal)),
            (b"\0\0\0\0\x03abc\0", Err(Code::Internal)),
        ];
        for (bytes, expected) in cases {
            for cut in 1..=bytes.len() {
                let found = outcome(bytes.chunks(cut).map(data).collect(), &mut MetadataMap::new());
                assert_eq!(found, expected.map(Bytes::from), "{bytes:?} in pieces of {cut}");
            }
        }
        assert_eq!(outcome(Vec::new(), &mut MetadataMap::new()), Err(Code::InvalidArgument));
    }

    #[test]
    fn what_follows_a_whole_message_counts() {
        let message = || data(b"\0\0\0\0\x03abc");
        let mut metadata = MetadataMap::new();
        let broken = vec![message(), Err(Status::unavailable("reset"))];
        assert_eq!(outcome(broken, &mut metadata), Err(Code::Unavailable));
        assert_eq!(outcome(vec![message(), data(b"")], &mut metadata), Ok("abc".into()));
        let trailers = HeaderMap::from_iter([(HeaderName::from_static("late"), 1.into())]);
        let frames = vec![message(), Ok(Frame::trailers(trailers))];
        assert_eq!(outcome(frames, &mut metadata), Ok("abc".into()));
        assert_eq!(metadata.get("late").unwrap(), "1");
    }

    #[test]
    fn a_call_that_names_a_compression_is_refused() {
        for (name, expected) in [("identity", Ok(Bytes::new())), ("gzip", Err(Code::Unimplemented))]
        {
            let mut metadata = MetadataMap::new();
            metadata.insert("grpc-encoding", MetadataValue::from_static(name));
            assert_eq!(outcome(vec![data(&[0; PREFIX_BYTES])], &mut metadata), expected);
        }
    }
}

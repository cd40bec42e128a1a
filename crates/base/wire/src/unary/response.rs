//! The HTTP response of a successful unary gRPC method: one message, then trailers with status OK.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::Frame;
use tonic::body::Body;
use tonic::codegen::http::{self, HeaderMap, HeaderName, HeaderValue, Version, header};
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Response, Status};

use super::PREFIX_BYTES;

/// Returns the gRPC prefix of a message of `bytes` bytes, in a buffer sized for that message.
pub(super) fn prefixed(bytes: usize, bytes_max: Option<usize>) -> Result<Vec<u8>, Status> {
    let limit = bytes_max.map_or(u32::MAX, |max| u32::try_from(max).unwrap_or(u32::MAX));
    let Some(length) = u32::try_from(bytes).ok().filter(|length| *length <= limit) else {
        let text = format!("response of {bytes} bytes exceeds the limit of {limit} bytes");
        return Err(Status::out_of_range(text));
    };
    let mut buffer = Vec::with_capacity(PREFIX_BYTES + bytes);
    buffer.push(0);
    buffer.extend(length.to_be_bytes());
    Ok(buffer)
}

/// Converts a response whose message is encoded, with its prefix.
pub(super) fn into_http(response: Response<Vec<u8>>) -> http::Response<Body> {
    let (metadata, message, extensions) = response.into_parts();
    let mut response = http::Response::new(Body::new(ResponseBody::Message(message.into())));
    *response.version_mut() = Version::HTTP_2;
    *response.extensions_mut() = extensions;
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// A response body, as the part that it sends next.
enum ResponseBody {
    Message(Bytes),
    Status,
    Nothing,
}

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = match std::mem::replace(&mut *self, Self::Nothing) {
            Self::Message(message) => {
                *self = Self::Status;
                Frame::data(message)
            }
            Self::Status => {
                let mut trailers = HeaderMap::with_capacity(1);
                let name = const { HeaderName::from_static("grpc-status") };
                trailers.insert(name, const { HeaderValue::from_static("0") });
                Frame::trailers(trailers)
            }
            Self::Nothing => return Poll::Ready(None),
        };
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Nothing)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use http_body::Body as _;
    use tonic::Code;

    use super::*;

    #[test]
    fn a_message_may_be_as_long_as_the_limit_and_as_its_prefix_can_say() {
        assert_eq!(prefixed(258, Some(258)).unwrap(), [0, 0, 0, 1, 2]);
        for (bytes, max) in [(259, Some(258)), (1 << 32, None), (1 << 32, Some(usize::MAX))] {
            assert_eq!(prefixed(bytes, max).unwrap_err().code(), Code::OutOfRange);
        }
    }

    #[test]
    fn a_message_is_followed_by_a_good_status_and_the_end() {
        let mut body = into_http(Response::new(vec![0; PREFIX_BYTES])).into_body();
        let mut next = || {
            let is_over = body.is_end_stream();
            let polled = Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop()));
            let Poll::Ready(frame) = polled else { panic!("nothing has to be waited for") };
            assert_eq!(frame.is_none(), is_over);
            frame.map(Result::unwrap)
        };
        assert_eq!(next().unwrap().into_data().unwrap(), [0; PREFIX_BYTES][..]);
        let trailers = next().unwrap().into_trailers().unwrap();
        assert_eq!(Status::from_header_map(&trailers).unwrap().code(), Code::Ok);
        assert!(next().is_none());
    }
}

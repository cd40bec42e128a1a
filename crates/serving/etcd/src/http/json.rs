//! etcd's JSON gateway: the API as JSON over HTTP, at `POST /v3/…`.
//!
//! A request is read completely, translated into protobuf, and passed to the gRPC services in this
//! process, so that none of their logic is written twice. The response is translated back. A
//! streaming method sends one line per message while the client listens. A long response is sent in
//! pieces.

use std::pin::Pin;

use axum::body::Body;
use axum::http::{HeaderMap, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use holdfast_gateway::api::{ApiError, HeldReservation};
use holdfast_gateway::excerpt::Excerpting;
use holdfast_gateway::metered::flow_of;
use holdfast_grpc::{PacedBody, Reconnect, Splice};
use holdfast_runtime::account::{RequestMemory, StreamGate};
use holdfast_runtime::request::{Panicked, contain};
use holdfast_runtime::spawn;
use holdfast_wire::names::{METHODS, Message, Method};
use http_body::Body as _;
use serde::de::DeserializeSeed as _;
use serde_json::{Deserializer, Value, json};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower_service::Service as _;

use super::paths::PATHS;
use super::pieces::JsonPieces;
use super::read::MessageSeed;
use super::write::append;

/// Size of the prefix of a message: a flag and a length.
const PREFIX_BYTES: usize = 5;
/// Maximum number of lines that wait for the client.
const LINES_WAITING_MAX: usize = 4;
/// The longest message that is converted at once, and not in pieces.
const WHOLE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of pieces of a long response that wait for the client.
const PIECES_WAITING_MAX: usize = 1;
/// Headers that are passed on to the services unchanged.
const PASSED_HEADERS: [&str; 3] = ["holdfast-keyspace", "hasleader", "grpc-timeout"];
/// Headers with this prefix are passed on without it.
const METADATA_PREFIX: &str = "grpc-metadata-";
/// The text before and after a message in a line of a stream.
const LINE: (&[u8], &[u8]) = (b"{\"result\":", b"}\n");

/// The text for the client. An error aborts the response, which shows that it is incomplete.
type Text = mpsc::Sender<Result<Bytes, Status>>;

/// Returns the method for a path.
pub(super) fn method_of(path: &str) -> Option<&'static Method> {
    let (_, service, name) = PATHS.iter().find(|(known, ..)| *known == path)?;
    METHODS.iter().find(|method| method.service == *service && method.name == *name)
}

/// Calls `method` with a request from [`request_of`] and returns the response as JSON. `reconnect`
/// closes the client's connection after an error that calls for another node.
pub(super) async fn respond(
    mut routes: Routes,
    method: &Method,
    request: Result<Request<Body>, Status>,
    reconnect: Option<Reconnect>,
) -> Response {
    let request = match request {
        Ok(request) => request,
        Err(status) => return refusal(&status),
    };
    let memory = RequestMemory::current();
    let gate = memory.as_ref().and_then(|memory| StreamGate::new(memory, flow_of(method.name)));
    let Ok(mut response) = routes.call(request).await;
    // A service encodes a very long message while it is sent, and passes that stream in the
    // response extension `Splice`. It becomes the body here.
    Splice::apply(&mut response);
    // A large response has a reservation in the node's memory budget.
    let held = response.extensions_mut().remove::<HeldReservation>();
    let mut reader = MessageReader { reconnect, gate, ..MessageReader::of(response) };
    if method.returns_stream {
        return lines(reader, method.response);
    }
    let length = reader.begin().await.and_then(|length| length.ok_or_else(no_response));
    let body = length.and_then(|length| {
        if held.is_none()
            && length <= WHOLE_BYTES_MAX
            && let Some(message) = reader.take(length)
        {
            return json_of(method.response, message).map(Body::from);
        }
        // What has arrived of the message stays in memory while the pieces are sent.
        memory.inspect(|memory| memory.hold(reader.read.len()));
        Ok(in_pieces(reader, JsonPieces::of(method.response, length), held))
    });
    match body {
        Ok(body) => ([(header::CONTENT_TYPE, "application/json")], body).into_response(),
        Err(status) => refusal(&status),
    }
}

/// Returns a body that keeps its memory reservation `held` until it is sent. A task on this thread
/// writes its pieces, not the thread that serves the connection.
fn in_pieces(mut reader: MessageReader, pieces: JsonPieces, held: Option<HeldReservation>) -> Body {
    let (text, receiver) = mpsc::channel(PIECES_WAITING_MAX);
    let on_panic = text.clone();
    let writing = async move { write_pieces(&mut reader, pieces, &text, None).await };
    let writing = contain(RequestMemory::inherit(Box::pin(writing)));
    spawn(async move {
        if let Err(Panicked(request)) = writing.await {
            // `Defect` is the error for a panic, which `contain` has caught.
            // The client learns from the missing end that the response is incomplete.
            let _ = on_panic.send(Err(crate::error_of(&ApiError::Defect(request)))).await;
        }
    });
    let text = tonic::body::Body::new(Body::from_stream(ReceiverStream::new(receiver)));
    // A `PacedBody` is dropped if it is large and the client stops reading.
    Body::new(PacedBody::new(text, held))
}

/// Writes the message that has begun, while it arrives. Returns whether all of it was written.
/// The pieces are charged to `memory`, unless their message is.
async fn write_pieces(
    reader: &mut MessageReader,
    mut pieces: JsonPieces,
    text: &Text,
    memory: Option<&RequestMemory>,
) -> bool {
    while !pieces.is_done() {
        let piece = reader.piece(&mut pieces).await.map(|piece| charged(memory, piece));
        let has_failed = piece.is_err();
        if text.send(piece).await.is_err() || has_failed {
            return false;
        }
    }
    true
}

/// Charges `text` until it has been written.
fn charged(memory: Option<&RequestMemory>, text: Bytes) -> Bytes {
    match memory {
        Some(memory) => memory.charge_frame(text),
        None => text,
    }
}

fn no_response() -> Status {
    Status::internal("the method returned no response")
}

/// Creates a gRPC request with all messages in `body`.
pub(super) fn request_of(
    method: &Method,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Request<Body>, Status> {
    let mut frames = BytesMut::new();
    for message in messages(method, body)? {
        let length = u32::try_from(message.len());
        let length =
            length.map_err(|_| Status::resource_exhausted("request message is too large"))?;
        frames.reserve(PREFIX_BYTES + message.len());
        frames.put_u8(0);
        frames.put_u32(length);
        frames.put_slice(&message);
    }
    let path = format!("/{}/{}", method.service, method.name);
    let mut request = Request::post(path)
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers");
    for (name, value) in headers {
        let passed = name
            .as_str()
            .strip_prefix(METADATA_PREFIX)
            .or_else(|| PASSED_HEADERS.iter().find(|passed| name.as_str() == **passed).copied());
        if let Some(passed) = passed {
            request = request.header(passed, value);
        }
    }
    // Clients that use gRPC send the token in a header of its own.
    if let Some(token) = headers.get(header::AUTHORIZATION) {
        request = request.header("token", token).header(header::AUTHORIZATION, token);
    }
    let request = request.body(Body::from(frames.freeze()));
    request.map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Parses the messages in `body` and returns them encoded: one, unless the method takes a stream of
/// them. For a single message, an empty body stands for an empty message.
fn messages(method: &Method, body: &[u8]) -> Result<Vec<Vec<u8>>, Status> {
    let bad = |error: serde_json::Error| Status::invalid_argument(error.to_string());
    let mut found = Vec::new();
    let mut text = Deserializer::from_slice(body);
    while text.end().is_err() {
        found.push(MessageSeed(method.request).deserialize(Excerpting(&mut text)).map_err(bad)?);
    }
    if found.is_empty() && !method.takes_stream {
        found.push(Vec::new());
    }
    if found.len() > 1 && !method.takes_stream {
        return Err(Status::invalid_argument("this method accepts only one request message"));
    }
    Ok(found)
}

/// Writes an encoded message as JSON; see [`append`].
fn json_of(message: &Message, encoded: Bytes) -> Result<Vec<u8>, Status> {
    let mut text = Vec::new();
    append(message, encoded, &mut text)?;
    Ok(text)
}

/// Returns one line per message, then one for the error that ended the stream, if any. A task on
/// this thread writes them, not the thread that serves the connection.
fn lines(reader: MessageReader, response: &'static Message) -> Response {
    let (lines, receiver) = mpsc::channel(LINES_WAITING_MAX);
    let on_panic = lines.clone();
    let writing = contain(RequestMemory::inherit(Box::pin(write_lines(reader, response, lines))));
    spawn(async move {
        if let Err(Panicked(request)) = writing.await {
            let line = last_line(&crate::error_of(&ApiError::Defect(request)));
            // This fails if the client has disconnected, which does no harm.
            let _ = on_panic.send(Ok(line)).await;
        }
    });
    let body = Body::from_stream(ReceiverStream::new(receiver));
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

async fn write_lines(mut reader: MessageReader, response: &'static Message, lines: Text) {
    let memory = RequestMemory::current();
    let memory = memory.as_ref();
    loop {
        let next = tokio::select! {
            next = reader.begin() => next,
            () = lines.closed() => return,
        };
        let line = match next {
            Ok(None) => return,
            Ok(Some(length)) => match reader.take(length) {
                Some(message) => line_of(response, message),
                None => {
                    let pieces = JsonPieces::of(response, length);
                    let has_begun = lines.send(Ok(LINE.0.into())).await.is_ok();
                    if !has_begun || !write_pieces(&mut reader, pieces, &lines, memory).await {
                        return;
                    }
                    Ok(LINE.1.into())
                }
            },
            Err(status) => Err(status),
        };
        let is_last = line.is_err();
        let line = charged(memory, line.unwrap_or_else(|status| last_line(&status)));
        if lines.send(Ok(line)).await.is_err() || is_last {
            return;
        }
    }
}

fn line_of(response: &Message, encoded: Bytes) -> Result<Bytes, Status> {
    let mut line = LINE.0.to_vec();
    append(response, encoded, &mut line)?;
    line.extend_from_slice(LINE.1);
    Ok(line.into())
}

/// Returns the line for the error that ends a stream.
fn last_line(status: &Status) -> Bytes {
    format!("{}\n", json!({ "error": error_of(status) })).into()
}

fn error_of(status: &Status) -> Value {
    // Without details: etcd's gateway omits empty fields.
    json!({ "code": i32::from(status.code()), "message": status.message() })
}

/// Returns an error response in the format of etcd's gateway.
pub(super) fn refusal(status: &Status) -> Response {
    let code = StatusCode::from_u16(http_code(status.code())).unwrap_or_default();
    (code, axum::Json(error_of(status))).into_response()
}

/// Returns the error response of `method`, which for a stream is a line.
pub(super) fn refusal_of(method: &Method, status: &Status) -> Response {
    if method.returns_stream {
        ([(header::CONTENT_TYPE, "application/json")], last_line(status)).into_response()
    } else {
        refusal(status)
    }
}

fn http_code(code: Code) -> u16 {
    match code {
        Code::Ok => 200,
        Code::Cancelled => 499,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::DeadlineExceeded => 504,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::PermissionDenied => 403,
        Code::Unauthenticated => 401,
        Code::ResourceExhausted => 429,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
    }
}

/// The messages of a gRPC response.
struct MessageReader {
    body: tonic::body::Body,
    /// Bytes that have arrived and were not returned yet.
    read: Bytes,
    /// The final status of the call, if it is known.
    status: Option<Status>,
    /// The connection that the status can close.
    reconnect: Option<Reconnect>,
    /// Delays the messages of a stream while its earlier lines use up its share of the memory.
    gate: Option<StreamGate>,
}

impl MessageReader {
    fn of(response: axum::http::Response<tonic::body::Body>) -> Self {
        let status = Status::from_header_map(response.headers());
        Self { body: response.into_body(), read: Bytes::new(), status, reconnect: None, gate: None }
    }

    /// Returns the length of the next message; `None` if the call has ended without an error.
    async fn begin(&mut self) -> Result<Option<usize>, Status> {
        while self.read.len() < PREFIX_BYTES {
            if !self.receive().await? {
                return Ok(None);
            }
        }
        let _is_compressed = self.read.get_u8();
        Ok(Some(self.read.get_u32() as usize))
    }

    /// Returns the next piece of the text of the message that has begun.
    async fn piece(&mut self, pieces: &mut JsonPieces) -> Result<Bytes, Status> {
        loop {
            let piece = pieces.next(&mut self.read)?;
            if !piece.is_empty() {
                return Ok(piece.into());
            }
            if !self.receive().await? {
                return Err(Status::internal("the response is truncated"));
            }
        }
    }

    /// Waits for more bytes. Returns false if the call has ended without an error.
    async fn receive(&mut self) -> Result<bool, Status> {
        loop {
            let body = &mut self.body;
            let frame = std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context));
            match StreamGate::pass(self.gate.as_mut(), frame).await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        self.add(data);
                        return Ok(true);
                    }
                    Err(other) => {
                        let trailers = other.into_trailers().unwrap_or_default();
                        self.status = Status::from_header_map(&trailers);
                    }
                },
                Some(Err(status)) => return Err(status),
                None => return self.ended(),
            }
        }
    }

    fn ended(&mut self) -> Result<bool, Status> {
        match self.status.take() {
            Some(status) if status.code() != Code::Ok => {
                self.reconnect.iter().for_each(|one| one.inspect(status.metadata().as_ref()));
                Err(status)
            }
            _ => Ok(false),
        }
    }

    /// Adds a frame. One that begins with a message is not copied.
    fn add(&mut self, frame: Bytes) {
        if self.read.is_empty() {
            self.read = frame;
            return;
        }
        let mut joined = BytesMut::from(std::mem::take(&mut self.read));
        joined.extend_from_slice(&frame);
        self.read = joined.freeze();
    }

    /// Returns the message of `length` that has begun, if all of it has arrived.
    fn take(&mut self, length: usize) -> Option<Bytes> {
        if self.read.len() == length {
            // An empty rest would keep the whole frame in memory.
            return Some(std::mem::take(&mut self.read));
        }
        (self.read.len() > length).then(|| self.read.split_to(length))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::{StreamExt, stream};
    use holdfast_grpc::LongMessages;
    use holdfast_runtime::account::{Account, Accounts, MemoryPool};
    use holdfast_wire::etcd::etcdserverpb::RangeResponse;
    use holdfast_wire::etcd::mvccpb::KeyValue;
    use prost::Message as _;

    use super::*;
    use crate::large::Reply;

    fn method(path: &str) -> &'static Method {
        method_of(path).unwrap()
    }

    #[test]
    fn every_path_has_its_method() {
        for (path, service, name) in PATHS {
            let method = method_of(path).unwrap_or_else(|| panic!("{service}/{name}"));
            assert_eq!((method.service, method.name), (service, name));
        }
        assert!(method_of("/v3/kv/nothing").is_none());
    }

    #[test]
    fn bytes_are_base64_and_long_numbers_text_in_both_directions() {
        let method = method("/v3/kv/put");
        let body = br#"{"key": "Zm9v", "value": "YmFy", "lease": "7", "of a later version": 1}"#;
        let encoded = messages(method, body).unwrap().remove(0).into();
        let expected = r#"{"key":"Zm9v","value":"YmFy","lease":"7"}"#;
        let text = json_of(method.request, encoded).unwrap();
        assert_eq!(String::from_utf8(text).unwrap(), expected);
    }

    #[tokio::test]
    async fn a_message_stays_where_its_frame_is_in_memory() {
        let response = axum::http::Response::new(tonic::body::Body::empty());
        let mut reader = MessageReader::of(response);
        let frame = Bytes::from_static(b"\0\0\0\0\x03abc\0\0\0\0\x02d");
        reader.add(frame.clone());
        assert_eq!(reader.begin().await.unwrap(), Some(3));
        let first = reader.take(3).unwrap();
        assert_eq!((first.as_ref(), first.as_ptr()), (b"abc".as_slice(), frame[5..].as_ptr()));
        assert_eq!(reader.begin().await.unwrap(), Some(2));
        assert_eq!(reader.take(2), None, "the rest of the second one is missing");
        reader.add("e".into());
        assert_eq!(reader.take(2), Some("de".into()));
    }

    /// Returns the text of a range with eight values of 1.5 MB, which holds a byte of `account`.
    async fn long_range(account: &Account) -> axum::body::BodyDataStream {
        let account = account.clone();
        let range = move || async move {
            let kv = KeyValue { value: vec![1; 1_500_000].into(), ..KeyValue::default() };
            let message = RangeResponse { kvs: vec![kv; 8], ..<_>::default() }.encode_to_vec();
            let prefix = [&[0][..], &(message.len() as u32).to_be_bytes()].concat();
            let parts = stream::iter([Ok(prefix.into()), Ok(message.into())]).boxed();
            let held = account.charge(MemoryPool::Assembly).reserve(1).await.into();
            let reply = Reply::<()>::Streamed(LongMessages::new(parts, held)).into_response(drop);
            let mut response = Response::new(Body::empty());
            *response.extensions_mut() = reply.into_parts().2;
            response
        };
        let (routes, method) = (axum::Router::new().fallback(range), method("/v3/kv/range"));
        let request = request_of(method, &HeaderMap::new(), b"");
        respond(routes.into(), method, request, None).await.into_body().into_data_stream()
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_response_is_dropped_only_if_its_client_stops_reading() {
        let account = Accounts::default().of("a");
        let (mut slow, mut bytes) = (long_range(&account).await, 0);
        while let Some(piece) = slow.next().await {
            let length = piece.unwrap().len() as u64;
            bytes += length;
            holdfast_runtime::sleep(Duration::from_millis(length / 5)).await;
        }
        assert!(bytes > 16_000_000, "{bytes} bytes at 5 kB/s");
        drop(slow);

        let mut stalled = long_range(&account).await;
        stalled.next().await.unwrap().unwrap();
        assert_eq!(account.usage().memory_bytes, 1);
        holdfast_runtime::sleep(Duration::from_secs(121)).await;
        assert_eq!(account.usage().memory_bytes, 0);
        assert!(stalled.any(async |piece| piece.is_err()).await);
    }

    #[test]
    fn a_stream_takes_many_messages_and_a_call_one() {
        let body = b"{\"create_request\": {\"key\": \"Zm9v\"}}\n{\"progress_request\": {}}";
        assert_eq!(messages(method("/v3/watch"), body).unwrap().len(), 2);
        let range = method("/v3/kv/range");
        assert!(messages(range, b"{} {}").is_err());
        assert_eq!(messages(range, b"").unwrap().len(), 1);
        for bad in [b"{".as_slice(), b"[]", br#"{"key": 1}"#, br#"{"limit": "x"}"#] {
            assert!(messages(range, bad).is_err(), "{}", String::from_utf8_lossy(bad));
        }
    }
}

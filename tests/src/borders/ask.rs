//! One request to a node, and the requirements on its answer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_wire::v1;
use holdfast_wire::v1::lease_client::LeaseClient;
use prost::Message;
use prost_reflect::{DynamicMessage, Kind, Value};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Status, Streaming};

use super::surroundings::{NEW_LEASE, NEW_NAME, SESSION, Surroundings};
use super::{Question, values};
use crate::PATIENCE;
use crate::{RawCodec, Rpc};

/// TTL of a lease that is granted for a single request.
const LEASE_TTL_MS: u64 = 60_000;
/// Id of a second watch, requested after the one under test: once it is answered, so is the first.
const SENTINEL: u64 = 4_242;

/// The credentials that a request carries.
#[derive(Clone, Debug, Default)]
pub struct Caller {
    /// The authentication token.
    pub token: Option<String>,
    /// The etcd keyspace.
    pub keyspace: Option<String>,
}

impl Caller {
    /// Returns a request that carries the credentials.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        for (name, value) in [("token", &self.token), ("holdfast-keyspace", &self.keyspace)] {
            if let Some(value) = value.as_ref().and_then(|value| value.parse().ok()) {
                request.metadata_mut().insert(name, value);
            }
        }
        request
    }
}

/// The verdict on an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Heard {
    /// The request was executed.
    Answer,
    /// The request was refused with a clear error.
    Refusal,
    /// There was no answer, or one without information.
    Fault(String),
}

/// Sends a request and judges the answer.
pub(super) async fn ask(
    rpc: &Rpc,
    question: &Question,
    caller: &Caller,
    surroundings: &Surroundings,
) -> Heard {
    let message = dressed(rpc, question, caller, surroundings).await;
    let answered = answered(rpc, question, message, caller);
    match tokio::time::timeout(PATIENCE, answered).await {
        Ok(Ok(())) => Heard::Answer,
        Ok(Err(status)) => judged(&status),
        Err(_) => Heard::Fault(format!("no answer within {PATIENCE:?}")),
    }
}

fn judged(status: &Status) -> Heard {
    // If the connection breaks, the client's own transport reports it, with a source.
    let is_broken = std::error::Error::source(status).is_some();
    let is_defect = matches!(status.code(), Code::Internal | Code::DataLoss | Code::Cancelled);
    match is_broken || is_defect || status.message().is_empty() {
        true => Heard::Fault(format!("{:?}: {}", status.code(), status.message())),
        false => Heard::Refusal,
    }
}

/// Returns the message with a lease, a session and a name of its own, if it contains placeholders
/// for them. If the caller may not have them, the answer to its request will show it.
async fn dressed(
    rpc: &Rpc,
    question: &Question,
    caller: &Caller,
    surroundings: &Surroundings,
) -> Bytes {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let message = leased(rpc, question, caller, surroundings).await;
    let mut message = message.unwrap_or_else(|| question.message.to_vec());
    let name = format!("new-name-{number:08}");
    while replace(&mut message, NEW_NAME.as_bytes(), name.as_bytes()) {}
    let mut session = *SESSION;
    session[8..].copy_from_slice(&number.to_be_bytes());
    if replace(&mut message, SESSION, &session) && question.method.name() != "Open" {
        let open = v1::SessionOpenRequest {
            keyspace: surroundings.keyspace.clone(),
            range_id: surroundings.range,
            client_id: Bytes::copy_from_slice(&session),
            ..Default::default()
        };
        let _ = rpc.session().open(caller.request(open)).await;
    }
    message.into()
}

/// Returns the message with a new lease in place of [`NEW_LEASE`]; `None` if it does not contain
/// that, or no lease was granted.
async fn leased(
    rpc: &Rpc,
    question: &Question,
    caller: &Caller,
    surroundings: &Surroundings,
) -> Option<Vec<u8>> {
    let message = question.message.clone();
    let mut message = DynamicMessage::decode(question.method.input(), message).ok()?;
    let is_placeholder = |value: &Value| match value {
        Value::U64(id) => *id == NEW_LEASE,
        Value::I64(id) => id.cast_unsigned() == NEW_LEASE,
        _ => false,
    };
    let found = message.fields().find(|(_, value)| is_placeholder(value));
    let field = found.map(|(field, _)| field)?;
    let (keyspace, ttl_ms) = (surroundings.keyspace.clone(), LEASE_TTL_MS);
    let grant = v1::LeaseGrantRequest { keyspace, ttl_ms, ..Default::default() };
    let granted = LeaseClient::new(rpc.channel()).grant(caller.request(grant)).await.ok()?;
    let id = granted.into_inner().lease_id;
    let is_signed = matches!(field.kind(), Kind::Int64);
    let id = if is_signed { Value::I64(id.cast_signed()) } else { Value::U64(id) };
    message.set_field(&field, id);
    Some(message.encode_to_vec())
}

/// Replaces `old` by `new`, which has the same length; returns whether `old` was found.
fn replace(message: &mut [u8], old: &[u8], new: &[u8]) -> bool {
    let at = message.windows(old.len()).position(|window| window == old);
    let Some(place) = at.and_then(|at| message.get_mut(at..at + old.len())) else { return false };
    place.copy_from_slice(new);
    true
}

async fn answered(
    rpc: &Rpc,
    question: &Question,
    message: Bytes,
    caller: &Caller,
) -> Result<(), Status> {
    let (service, method) = (question.method.parent_service(), &question.method);
    let path = format!("/{}/{}", service.full_name(), method.name());
    let path = PathAndQuery::try_from(path).map_err(|error| Status::unknown(error.to_string()))?;
    let is_watch = method.is_client_streaming() && method.name() == "Watch";
    let (messages, receiver) = mpsc::channel(2);
    let sentinel = is_watch.then(|| sentinel(service.full_name()));
    for message in std::iter::once(message).chain(sentinel) {
        let _ = messages.try_send(message);
    }
    let request = caller.request(ReceiverStream::new(receiver));
    if !is_watch {
        drop(messages);
    }
    let mut client = tonic::client::Grpc::new(rpc.channel()).max_decoding_message_size(64 << 20);
    client.ready().await.map_err(|error| Status::from_error(error.into()))?;
    let answers = client.streaming(request, path, RawCodec).await?.into_inner();
    match is_watch {
        true => until_sentinel(answers, &question.method).await,
        false => first(answers).await,
    }
}

/// A stream may continue indefinitely; its first answer is enough.
async fn first(mut answers: Streaming<Bytes>) -> Result<(), Status> {
    answers.message().await.map(|_| ())
}

/// Returns a request for a watch with the id [`SENTINEL`].
fn sentinel(service: &str) -> Bytes {
    use holdfast_wire::etcd::etcdserverpb as etcd;
    let key = Bytes::from_static(b"sentinel");
    if service.starts_with("holdfast") {
        let create = v1::WatchCreate { watch_id: SENTINEL, key, ..Default::default() };
        let request = Some(v1::watch_request::Request::Create(create));
        return v1::WatchRequest { request }.encode_to_vec().into();
    }
    let watch_id = SENTINEL.cast_signed();
    let create = etcd::WatchCreateRequest { watch_id, key, ..Default::default() };
    let request_union = Some(etcd::watch_request::RequestUnion::CreateRequest(create));
    etcd::WatchRequest { request_union }.encode_to_vec().into()
}

/// Reads until a watch was created or refused, and then a little longer, because watches are opened
/// concurrently.
async fn until_sentinel(
    mut answers: Streaming<Bytes>,
    method: &prost_reflect::MethodDescriptor,
) -> Result<(), Status> {
    const A_MOMENT: Duration = Duration::from_millis(30);
    let mut created = 0;
    let is_native = method.full_name().starts_with("holdfast");
    while created < 2 {
        let next = tokio::time::timeout(PATIENCE, answers.message());
        let next = if created > 0 {
            match tokio::time::timeout(A_MOMENT, next).await {
                Ok(next) => next,
                Err(_) => return Ok(()),
            }
        } else {
            next.await
        };
        let answer = next.map_err(|_| Status::internal("a stream says nothing"))??;
        let answer = answer.ok_or_else(|| Status::internal("a stream has ended by itself"))?;
        let answer = DynamicMessage::decode(method.output(), answer)
            .map_err(|error| Status::internal(error.to_string()))?;
        created += usize::from(values::is_set(&answer, "created"));
        if is_native && let Some(info) = values::message(&answer, "cancel_error") {
            let code = info.get_field_by_name("code").and_then(|code| code.as_enum_number());
            if code == Some(v1::ErrorCode::Internal.into()) {
                return Err(Status::internal(format!("{info:?}")));
            }
        }
    }
    Ok(())
}

//! The checks that a request must pass before its body is read.
//!
//! Authenticating first keeps anonymous clients from using the memory for request bodies. A failure
//! is recorded in the audit log, for which [`Steps`] describes the request: its `Class` (read or
//! write), its method and its keys.

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, header};
use bytes::Bytes;
use holdfast_gateway::api::{CallContext, Gateway};
use holdfast_gateway::audit::{Class, Steps};

use crate::problem::{Effect, Problem};
use crate::routes::Endpoint;

/// Checks that the caller is a user if the cluster has users, and that the body is complete and not
/// encoded. `subject` is the key, or the name of the lock, in the path. A [`Problem`] is an error
/// response.
pub(crate) async fn admit(
    gateway: &Gateway,
    call: &CallContext,
    head: &Parts,
    (endpoint, keyspace, subject): (Endpoint, &str, &Bytes),
) -> Result<(), Problem> {
    let on_subject = |class, method| Steps::Keys(class, method, vec![subject.clone()]);
    let steps = || match endpoint {
        Endpoint::WriteKey => on_subject(Class::Write, "put"),
        Endpoint::AcquireLock => on_subject(Class::Write, "acquire_lock"),
        Endpoint::RenewLock => on_subject(Class::Read, "keep_lock"),
        Endpoint::ReleaseLock => on_subject(Class::Write, "release_lock"),
        _ => Steps::unread(head.uri.path()),
    };
    let authenticated = gateway.authenticate_early(call, Some(keyspace), steps).await;
    // `Effect::None`: the request has changed nothing, so its outcome is not in doubt.
    authenticated.map_err(|error| Problem::of(&error, Effect::None))?;
    check_plain(&head.headers)
}

/// Rejects the headers that change the meaning of a body: ignoring one would store a wrong value.
fn check_plain(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(header::CONTENT_RANGE) {
        return Err(Problem::invalid("Content-Range is not supported; send the whole body"));
    }
    if !has_only(headers, header::TRANSFER_ENCODING, "chunked") {
        return Err(Problem::invalid("Transfer-Encoding other than chunked is not supported"));
    }
    if !has_only(headers, header::CONTENT_ENCODING, "identity") {
        return Err(Problem::encoded());
    }
    Ok(())
}

/// Whether a header lists no other coding than `allowed`.
fn has_only(headers: &HeaderMap, name: HeaderName, allowed: &str) -> bool {
    let values = headers.get_all(name).into_iter();
    let codings = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    codings
        .map(<[u8]>::trim_ascii)
        .all(|coding| coding.is_empty() || coding.eq_ignore_ascii_case(allowed.as_bytes()))
}

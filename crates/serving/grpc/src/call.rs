//! The start and end of every gRPC request.
//!
//! At the start, the request's metadata becomes the gateway's [`CallContext`]: the caller's
//! identity and the deadline. At the end, the result is counted in the metrics and converted for
//! tonic.
//!
//! The *gateway* is the part of a node that routes requests to replicas. `response_deadline` sets
//! the deadline slightly before the caller's, so that an error still arrives in time. A *tenant* is
//! an etcd keyspace with its own CA.

use std::time::Duration;

use holdfast_gateway::api::{ApiError, CallContext, Gateway, Operation, ReadLevel};
use holdfast_gateway::auth::Identity;
use holdfast_gateway::response_deadline;
use holdfast_runtime::net::ConnectionInfo;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName};
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status};

use super::{Reconnect, Service};

/// Metadata keys that can carry a token, in order of precedence.
static TOKEN_HEADERS: [HeaderName; 2] = [HeaderName::from_static("token"), AUTHORIZATION];
/// gRPC's deadline header.
static TIMEOUT_HEADER: HeaderName = HeaderName::from_static("grpc-timeout");
/// Maximum number of digits of the header's number, by gRPC's specification.
const TIMEOUT_DIGITS_MAX: usize = 8;

impl Service {
    /// Builds the [`CallContext`] of a request. A `direct` request is not forwarded to another
    /// node.
    pub(super) fn call<T>(
        &self,
        request: &Request<T>,
        direct: bool,
    ) -> Result<CallContext, ApiError> {
        let requested = timeout(request.metadata())?;
        // `ends` describes the connection, including the client's certificate.
        let ends = self.ends.as_ref().or_else(|| request.extensions().get());
        Ok(CallContext {
            identity: self.gateway.caller(ends, token_header(request.metadata())),
            deadline: response_deadline(self.gateway.limits().deadline(requested)),
            direct,
        })
    }

    /// Builds the [`CallContext`] of a request that waits for as long as its caller does. Neither
    /// the default deadline nor the maximum applies to it.
    pub(super) fn waiting_call<T>(&self, request: &Request<T>) -> Result<CallContext, ApiError> {
        let deadline = response_deadline(timeout(request.metadata())?.unwrap_or(Duration::MAX));
        Ok(CallContext { deadline, ..self.call(request, false)? })
    }

    /// Finishes a unary request: counts it in the metrics and converts its result for gRPC.
    pub(super) fn done<T>(
        &self,
        operation: Operation,
        level: Option<ReadLevel>,
        started: Duration,
        result: Result<T, ApiError>,
    ) -> Result<Response<T>, Status> {
        self.gateway.finished(operation, level, result.as_ref().err(), started);
        result.map(Response::new).map_err(|error| {
            let status = error.status();
            // This node reaches fewer than half of the nodes. Close the connection, since a load
            // balancer moves only new connections to another node.
            let is_unserved = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
            if is_unserved && self.gateway.is_cut_off() { Reconnect::after(status) } else { status }
        })
    }
}

/// Identifies the caller of a gRPC service by the token or API key in its request, or else by the
/// certificate of its connection. Not for `holdfast.v1.Kv`, whose requests carry no
/// [`ConnectionInfo`] extension.
pub fn identity(gateway: &Gateway, metadata: &MetadataMap, extensions: &Extensions) -> Identity {
    gateway.caller(extensions.get::<ConnectionInfo>(), token_header(metadata))
}

/// Returns the header that carries a token.
fn token_header(metadata: &MetadataMap) -> Option<&[u8]> {
    let token_header = TOKEN_HEADERS.iter().find_map(|name| metadata.as_ref().get(name));
    token_header.map(|value| value.as_bytes())
}

/// Returns the time that the caller of a gRPC service allows, if the request states one.
///
/// # Errors
/// [`ApiError::Invalid`]: the header does not have gRPC's format.
pub fn timeout(metadata: &MetadataMap) -> Result<Option<Duration>, ApiError> {
    let Some(value) = metadata.as_ref().get(&TIMEOUT_HEADER) else { return Ok(None) };
    let text = value.to_str().unwrap_or_default();
    let parsed = parse_timeout(text);
    let text = || {
        format!(
            "{TIMEOUT_HEADER} must be up to 8 digits followed by H, M, S, m, u or n, got {text:?}"
        )
    };
    parsed.map(Some).ok_or_else(|| ApiError::Invalid(text()))
}

/// Like [`timeout`], for HTTP headers. Returns `None` also if the header is malformed.
pub(super) fn time_limit(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(headers.get(&TIMEOUT_HEADER)?.to_str().ok()?)
}

fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > TIMEOUT_DIGITS_MAX {
        return None;
    }
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_shown_under_either_key() {
        let token_header = |headers: &[(&'static str, &str)]| {
            let mut metadata = MetadataMap::new();
            for (name, value) in headers {
                metadata.insert(*name, value.parse().unwrap());
            }
            token_header(&metadata).map(<[u8]>::to_vec)
        };
        let one = Some(b"one".to_vec());
        assert_eq!(token_header(&[]), None);
        assert_eq!(token_header(&[("token", "one")]), one);
        assert_eq!(token_header(&[("authorization", "one")]), one);
        assert_eq!(token_header(&[("authorization", "two"), ("token", "one")]), one);
    }

    #[test]
    fn timeouts_are_read_as_grpc_writes_them() {
        let cases = [
            ("1H", Some(3_600_000)),
            ("2M", Some(120_000)),
            ("3S", Some(3_000)),
            ("250m", Some(250)),
            ("99999999u", Some(99_999)),
            ("5000000n", Some(5)),
            ("", None),
            ("m", None),
            ("5", None),
            ("-1S", None),
            ("+1S", None),
            ("1.5S", None),
            ("999999999S", None),
            ("1x", None),
            ("1µ", None),
        ];
        for (text, ms) in cases {
            let parsed = parse_timeout(text).map(|time| time.as_millis());
            assert_eq!(parsed, ms, "{text:?}");
        }
    }
}

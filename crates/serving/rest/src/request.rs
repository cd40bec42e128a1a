//! [`ApiRequest`]: an HTTP request as the handlers receive it, and the parsing of common headers.
//!
//! Handlers fail with a [`Problem`], an error response in `application/problem+json`. Its advice on
//! retries depends on the request's [`Effect`]: whether it writes, and whether it is idempotent.

use std::sync::Arc;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use bytes::Bytes;
use holdfast_gateway::api::{ApiError, CallContext, Gateway, Operation, ReadLevel, ReadOptions};
use holdfast_gateway::{ReceiveReservation, response_deadline};
use holdfast_runtime::Deadline;
use holdfast_runtime::account::{SharedLimit, SharedPermit};
use holdfast_runtime::net::ConnectionInfo;

use crate::key_quota::KeyQuota;
use crate::parameters::Parameters;
use crate::problem::{Effect, Problem};

const JSON: &str = "application/json";
/// The header that identifies a write, so that it is applied once however often it is sent.
const IDEMPOTENCY_HEADER: &str = "idempotency-key";
/// Maximum length of its value.
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// The `Retry-After` of a request that finds all permits for waiting taken.
const PERMIT_RETRY_AFTER: Duration = Duration::from_secs(1);

/// A request to the REST API, with its path and query parsed.
pub(crate) struct ApiRequest {
    /// Routes the request to a replica.
    pub gateway: Gateway,
    /// The caller's identity and the deadline.
    pub call: CallContext,
    /// The keyspace; empty means `default`.
    pub keyspace: String,
    /// The key, or the name of the lock, in the path.
    pub subject: Bytes,
    pub parameters: Parameters,
    pub headers: HeaderMap,
    /// The body, with its reservation in the memory budget for incoming requests.
    pub body: (Bytes, Option<ReceiveReservation>),
    pub effect: Effect,
    /// Limits the number of watches and other requests that wait.
    pub wait_permits: SharedLimit,
    /// The idempotency keys that this node has admitted.
    pub key_quota: Arc<KeyQuota>,
}

/// Rejects a repeated header, since all but one of its values would be ignored.
pub(crate) fn check_not_repeated(headers: &HeaderMap, name: &HeaderName) -> Result<(), Problem> {
    match headers.get_all(name).iter().nth(1) {
        Some(_) => Err(Problem::invalid(format!("{name} must not be repeated"))),
        None => Ok(()),
    }
}

impl ApiRequest {
    /// Returns the identity and the deadline of a request, as the gateway needs them.
    pub fn call(
        gateway: &Gateway,
        head: &Parts,
        parameters: &Parameters,
    ) -> Result<CallContext, Problem> {
        let deadline = Self::deadline(gateway, parameters)?;
        let token = head.headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
        let identity = gateway.caller(head.extensions.get::<ConnectionInfo>(), token);
        // `direct: false` allows forwarding to another node.
        Ok(CallContext { identity, deadline, direct: false })
    }

    /// Returns the deadline of a request with these parameters that begins now.
    pub fn deadline(gateway: &Gateway, parameters: &Parameters) -> Result<Deadline, Problem> {
        // `response_deadline` ends the work slightly early, so that the response arrives in time.
        Ok(response_deadline(gateway.limits().deadline(parameters.duration("timeout")?)))
    }

    /// Takes the body out of the request. Handlers drop it once they have parsed it, so that its
    /// memory is not held while the request is executed or its rejection is delayed.
    pub fn take_body(&mut self) -> (Bytes, Option<ReceiveReservation>) {
        std::mem::take(&mut self.body)
    }

    /// Returns the freshness that a read requires.
    pub fn read_options(&self) -> Result<ReadOptions, Problem> {
        read_options(&self.parameters)
    }

    /// Returns the request's `Idempotency-Key`, if it has one.
    pub fn idempotency_key(&self) -> Result<Option<&[u8]>, Problem> {
        check_not_repeated(&self.headers, &HeaderName::from_static(IDEMPOTENCY_HEADER))?;
        match self.headers.get(IDEMPOTENCY_HEADER).map(|name| name.as_bytes()) {
            Some(name) if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&name.len()) => {
                let text =
                    format!("Idempotency-Key must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes long");
                Err(Problem::invalid(text))
            }
            name => Ok(name),
        }
    }

    /// Takes a permit for a request that waits, and so occupies its connection for a long time.
    pub fn wait_permit(&self) -> Result<SharedPermit, Problem> {
        self.gateway.enter_account(&self.call, &self.keyspace);
        self.wait_permits.try_acquire().ok_or_else(|| {
            let what = "too many watches and waiting requests on this node".to_owned();
            Problem::of(
                &ApiError::Overloaded { what, retry_after: PERMIT_RETRY_AFTER },
                Effect::None,
            )
        })
    }

    /// Counts a finished request in the metrics, and converts its error into a problem.
    pub fn done<T>(
        &self,
        operation: Operation,
        level: Option<ReadLevel>,
        started: Duration,
        result: Result<T, ApiError>,
    ) -> Result<T, Problem> {
        self.gateway.finished(operation, level, result.as_ref().err(), started);
        result.map_err(|error| self.problem(&error))
    }

    /// Converts an error of this request into a problem.
    pub fn problem(&self, error: &ApiError) -> Problem {
        Problem::of(error, self.effect)
    }
}

/// Returns the freshness that the parameters of a read require.
fn read_options(parameters: &Parameters) -> Result<ReadOptions, Problem> {
    let level = match parameters.text("read")? {
        None | Some("linearizable") => ReadLevel::Linearizable,
        Some("lease") => ReadLevel::Lease,
        Some("follower") => ReadLevel::Follower,
        Some(other) => {
            let text = format!("read must be linearizable, lease or follower, got {other:?}");
            return Err(Problem::invalid(text));
        }
    };
    let max_staleness = parameters.duration("max_staleness")?;
    if max_staleness.is_some() && level != ReadLevel::Follower {
        return Err(Problem::invalid("max_staleness requires read=follower"));
    }
    Ok(ReadOptions { level, max_staleness, ..ReadOptions::default() })
}

/// Returns the effect of a request that changes something.
/// With an idempotency key it is applied once, and otherwise each time it is sent.
pub(crate) fn effect_of_write(headers: &HeaderMap) -> Effect {
    if headers.contains_key(IDEMPOTENCY_HEADER) { Effect::Once } else { Effect::Each }
}

/// Whether the body of a request is JSON.
pub(crate) fn is_json(headers: &HeaderMap) -> bool {
    media_types(headers, header::CONTENT_TYPE).any(|(kind, _)| kind.eq_ignore_ascii_case(JSON))
}

/// Whether a client lists JSON as acceptable, and does not prefer raw bytes to it.
pub(crate) fn accepts_json(headers: &HeaderMap) -> bool {
    let weight = |wanted: &str| {
        let mut listed = media_types(headers, header::ACCEPT);
        let found = listed.find(|(kind, _)| kind.eq_ignore_ascii_case(wanted));
        found.map_or(0.0, |(_, parameters)| weight_in(parameters))
    };
    let json = weight(JSON);
    json > 0.0 && json >= weight("application/octet-stream")
}

/// Returns the media types in a header, each with its parameters.
fn media_types(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = (&str, &str)> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(|item| {
        let (kind, parameters) = item.split_once(';').unwrap_or((item, ""));
        (kind.trim(), parameters)
    })
}

/// Returns the parameter `q`, which is 1 by default.
fn weight_in(parameters: &str) -> f32 {
    let mut pairs = parameters.split(';').filter_map(|pair| pair.trim().split_once('='));
    let weight = pairs.find(|(name, _)| name.eq_ignore_ascii_case("q"));
    weight.and_then(|(_, weight)| weight.parse().ok()).unwrap_or(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_recognized_among_others_and_with_parameters() {
        let asks = |value: &str| {
            let headers = [(header::ACCEPT, value.parse().unwrap())].into_iter().collect();
            accepts_json(&headers)
        };
        assert!(asks("application/json") && asks("text/html, Application/JSON; q=0.9"));
        assert!(!asks("*/*") && !asks("application/problem+json"));
        assert!(!asks("application/json;q=0") && !asks("*/*, application/json; Q=0.000"));
        assert!(!asks("application/json;q=0.5, application/octet-stream"));
        assert!(asks("application/json, application/octet-stream;q=0.5"));
    }

    #[test]
    fn a_read_level_is_understood_or_refused_and_only_a_follower_has_an_age() {
        let asks = |query: &str| {
            let parameters = Parameters::of(query, &["read", "max_staleness"]).unwrap();
            let read = read_options(&parameters).ok()?;
            Some((read.level, read.max_staleness))
        };
        assert_eq!(asks(""), Some((ReadLevel::Linearizable, None)));
        assert_eq!(asks("read=linearizable"), Some((ReadLevel::Linearizable, None)));
        assert_eq!(asks("read=lease"), Some((ReadLevel::Lease, None)));
        assert_eq!(asks("read=follower"), Some((ReadLevel::Follower, None)));
        let age = Some(Duration::from_secs(5));
        assert_eq!(asks("read=follower&max_staleness=5s"), Some((ReadLevel::Follower, age)));
        for wrong in ["read=", "read=any", "max_staleness=5s", "read=lease&max_staleness=5s"] {
            assert_eq!(asks(wrong), None, "{wrong}");
        }
    }
}

//! Error responses, in the format `application/problem+json` (RFC 9457).
//!
//! Besides the status and a description, a problem tells the client whether its write may have been
//! applied, and whether it may retry. Both depend on the error and on the request's [`Effect`].

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use holdfast_gateway::api::ApiError;
use holdfast_gateway::origin::OriginError;
use holdfast_kv::AuthRefusal;
use holdfast_model::Revision;
use holdfast_wire::v1::{ErrorCode, ErrorInfo};
use serde::Serialize;
use serde_json::Value;

const PROBLEM: &str = "application/problem+json";
/// Longest detail, bytes. It may repeat a text from the request.
const DETAIL_BYTES_MAX: usize = 1_024;

/// The effect of a request, which determines what its failure means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// It changes nothing.
    None,
    /// It changes something each time it is executed.
    Each,
    /// It changes something once, however often it is sent.
    Once,
}

/// Whether a client may send the same request again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Retry {
    /// It may, and might succeed then.
    Safe,
    /// It would fail again.
    Never,
    /// The change may have happened already, and would happen twice.
    Unknown,
}

/// An error response. It is boxed, since every handler may return one.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Problem(Box<Details>);

#[derive(Clone, Debug, Serialize)]
struct Details {
    #[serde(rename = "type")]
    kind: &'static str,
    title: &'static str,
    status: u16,
    detail: String,
    code: &'static str,
    retry: Retry,
    may_have_happened: bool,
    /// The current revision of a key whose condition failed; none if it does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// The oldest revision that is readable.
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest: Option<u64>,
    /// The lock that another client holds.
    #[serde(skip_serializing_if = "Option::is_none")]
    lock: Option<Value>,
    #[serde(skip)]
    headers: HeaderMap,
}

impl Problem {
    fn new(status: StatusCode, code: &'static str, detail: impl Into<String>) -> Self {
        Self(Box::new(Details {
            kind: "about:blank",
            title: status.canonical_reason().unwrap_or_default(),
            status: status.as_u16(),
            detail: truncated(detail.into()),
            code,
            retry: Retry::Never,
            may_have_happened: false,
            revision: None,
            oldest: None,
            lock: None,
            headers: HeaderMap::new(),
        }))
    }

    /// A request that cannot be understood, or contradicts itself.
    pub fn invalid(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "Invalid", detail)
    }

    /// A response that cannot be built because of a bug in this node.
    pub fn defect(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "Internal", detail)
    }

    /// Converts the error of a request that has `effect`.
    pub fn of(error: &ApiError, effect: Effect) -> Self {
        let info = error.info();
        let may_have_happened = info.outcome_unknown && effect != Effect::None;
        // etcd reports a caller without a token as one with an empty user name.
        let (status, code, detail) = match error {
            ApiError::Auth(AuthRefusal::UserEmpty) => {
                let detail =
                    "the keyspace requires authentication; send `Authorization: Bearer TOKEN`";
                (StatusCode::UNAUTHORIZED, "Unauthenticated", detail.to_owned())
            }
            // Nothing was done, and the next attempt is judged by the new permissions.
            ApiError::Auth(AuthRefusal::AuthOldRevision) => {
                let detail = "the keyspace's users or roles changed during the request; try again";
                (StatusCode::SERVICE_UNAVAILABLE, "Unavailable", detail.to_owned())
            }
            // The `Idempotency-Key` was used for a different write. That error has no code of its
            // own.
            _ if effect == Effect::Once && error.is_sequence_number_reused() => {
                let detail = "the Idempotency-Key was already used for a different request; use a \
                              new one for each write";
                (StatusCode::UNPROCESSABLE_ENTITY, "Invalid", detail.to_owned())
            }
            _ => {
                let (status, code) = kind_of(&info, may_have_happened);
                (status, code, info.message.clone())
            }
        };
        let mut problem = Self::new(status, code, detail);
        problem.0.may_have_happened = may_have_happened;
        problem.0.retry = match (may_have_happened, effect) {
            (true, Effect::Once) => Retry::Safe,
            (true, _) => Retry::Unknown,
            (false, _) if info.retryable || status == StatusCode::SERVICE_UNAVAILABLE => {
                Retry::Safe
            }
            (false, _) => Retry::Never,
        };
        if info.code() == ErrorCode::Compacted {
            problem.0.oldest = Some(info.bound);
        }
        if status == StatusCode::UNAUTHORIZED {
            let scheme = HeaderValue::from_static("Bearer");
            problem.0.headers.insert(header::WWW_AUTHENTICATE, scheme);
        }
        if status == StatusCode::TOO_MANY_REQUESTS || status == StatusCode::SERVICE_UNAVAILABLE {
            let seconds = info.retry_after_ms.div_ceil(1_000).max(1);
            problem.0.headers.insert(header::RETRY_AFTER, seconds.into());
        }
        problem
    }

    /// A body that exceeds the limit of its route.
    pub fn too_long(error: &ApiError) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "TooLarge", error.to_string())
    }

    /// A body with a content coding, such as gzip.
    pub fn encoded() -> Self {
        let text = "Content-Encoding is not supported; send the body without this header";
        let mut problem = Self::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "Invalid", text);
        problem.0.headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        problem
    }

    /// A request that a foreign web page may have caused.
    pub fn foreign(foreign: &OriginError) -> Self {
        let (status, code) = match foreign {
            OriginError::Form => (StatusCode::UNSUPPORTED_MEDIA_TYPE, "Invalid"),
            OriginError::Page | OriginError::Host { .. } | OriginError::Name(_) => {
                (StatusCode::FORBIDDEN, "PermissionDenied")
            }
        };
        Self::new(status, code, foreign.to_string())
    }

    /// A path that has no route.
    pub fn no_route(path: &str) -> Self {
        let text = format!("unknown path {path:?}; see /v1/openapi.json");
        Self::new(StatusCode::NOT_FOUND, "NotFound", text)
    }

    /// A method that the path does not have.
    pub fn no_method(allowed: &str) -> Self {
        let text = format!("method not allowed; this path supports {allowed}");
        let mut problem = Self::new(StatusCode::METHOD_NOT_ALLOWED, "Invalid", text);
        if let Ok(allowed) = HeaderValue::from_str(allowed) {
            problem.0.headers.insert(header::ALLOW, allowed);
        }
        problem
    }

    /// A key that does not exist.
    pub fn no_key() -> Self {
        Self::new(StatusCode::NOT_FOUND, "NotFound", "key not found")
    }

    /// A condition that does not hold, with the current revision of the key; `None` if it does not
    /// exist.
    pub fn condition(current: Option<Revision>) -> Self {
        let text = match current {
            Some(revision) => format!("condition failed: the key is at revision {revision}"),
            None => "condition failed: the key does not exist".to_owned(),
        };
        let mut problem = Self::new(StatusCode::PRECONDITION_FAILED, "ConditionFailed", text);
        problem.0.revision = current.map(|revision| revision.0);
        problem
    }

    /// A retried write with an `Idempotency-Key` that may have been applied earlier, but whose
    /// result is no longer known.
    pub fn forgotten(detail: &str) -> Self {
        let mut problem = Self::new(StatusCode::CONFLICT, "Unknown", detail);
        problem.0.may_have_happened = true;
        problem
    }

    /// A lock that another client holds, in the state `lock`.
    pub fn lock_held(lock: Value) -> Self {
        let text = "another client holds the lock";
        let mut problem = Self::new(StatusCode::CONFLICT, "LockHeld", text);
        (problem.0.lock, problem.0.retry) = (Some(lock), Retry::Safe);
        problem
    }

    /// The same problem with a hint how to avoid it.
    #[must_use]
    pub fn with(mut self, hint: &str) -> Self {
        self.0.detail = format!("{}; {hint}", self.0.detail);
        self
    }

    pub fn is(&self, code: &str) -> bool {
        self.0.code == code
    }

    pub fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.0.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    pub fn json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

impl IntoResponse for Problem {
    fn into_response(mut self) -> Response {
        let (status, mut headers) = (self.status(), std::mem::take(&mut self.0.headers));
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM));
        (status, headers, format!("{}\n", self.json())).into_response()
    }
}

/// Truncates a detail that is too long.
fn truncated(mut detail: String) -> String {
    if detail.len() > DETAIL_BYTES_MAX {
        let cut = (0..=DETAIL_BYTES_MAX).rev().find(|cut| detail.is_char_boundary(*cut));
        detail.truncate(cut.unwrap_or(0));
        detail.push('…');
    }
    detail
}

/// The status of an error, and the name that the SDK gives it.
fn kind_of(info: &ErrorInfo, may_have_happened: bool) -> (StatusCode, &'static str) {
    use ErrorCode as C;
    use StatusCode as S;
    match info.code() {
        C::Corrupt | C::Internal | C::Unspecified => (S::INTERNAL_SERVER_ERROR, "Internal"),
        _ if may_have_happened => (S::GATEWAY_TIMEOUT, "Unknown"),
        C::OutcomeUnknown => (S::GATEWAY_TIMEOUT, "Unknown"),
        C::Invalid | C::Malformed | C::DuplicateKey => (S::BAD_REQUEST, "Invalid"),
        C::TooLarge => (S::BAD_REQUEST, "TooLarge"),
        C::FutureRevision => (S::BAD_REQUEST, "FutureRevision"),
        C::Unauthenticated => (S::UNAUTHORIZED, "Unauthenticated"),
        C::PermissionDenied => (S::FORBIDDEN, "PermissionDenied"),
        C::UnknownKeyspace => (S::NOT_FOUND, "UnknownKeyspace"),
        C::LeaseNotFound => (S::NOT_FOUND, "LeaseNotFound"),
        C::FailedPrecondition | C::SessionStale | C::SessionExpired => {
            (S::CONFLICT, "FailedPrecondition")
        }
        C::AlreadyExists => (S::CONFLICT, "AlreadyExists"),
        C::LockNotHeld => (S::CONFLICT, "LockNotHeld"),
        C::NotANumber => (S::CONFLICT, "NotANumber"),
        C::Compacted => (S::GONE, "Compacted"),
        C::Overloaded => (S::TOO_MANY_REQUESTS, "Overloaded"),
        C::Unimplemented => (S::NOT_IMPLEMENTED, "Unimplemented"),
        C::TooStale => (S::SERVICE_UNAVAILABLE, "TooStale"),
        C::NotLeader | C::Behind | C::NoQuorum | C::NotHere | C::NotReady => {
            (S::SERVICE_UNAVAILABLE, "Unavailable")
        }
        C::Deadline => (S::GATEWAY_TIMEOUT, "Deadline"),
        // A bound is only set if a keyspace's quota is used up.
        C::DiskFull if info.bound > 0 => (S::INSUFFICIENT_STORAGE, "QuotaUsedUp"),
        C::DiskFull => (S::INSUFFICIENT_STORAGE, "DiskFull"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_without_a_token_is_asked_for_one() {
        let problem = Problem::of(&ApiError::Auth(AuthRefusal::UserEmpty), Effect::None);
        assert_eq!(
            (problem.status(), problem.0.code),
            (StatusCode::UNAUTHORIZED, "Unauthenticated")
        );
        assert!(problem.0.headers.contains_key(header::WWW_AUTHENTICATE));
    }

    #[test]
    fn a_request_during_a_change_of_users_may_be_repeated() {
        let outdated = ApiError::Auth(AuthRefusal::AuthOldRevision);
        let problem = Problem::of(&outdated, Effect::Each).0;
        assert_eq!((problem.status, problem.retry), (503, Retry::Safe));
        assert!(!problem.may_have_happened && problem.headers.contains_key("retry-after"));
    }

    #[test]
    fn a_write_without_an_answer_may_be_repeated_only_under_its_key() {
        let unknown = ApiError::OutcomeUnknown { reason: "lost".into(), deadline: false };
        let told = |effect| {
            let problem = *Problem::of(&unknown, effect).0;
            (problem.status, problem.retry, problem.may_have_happened)
        };
        assert_eq!(told(Effect::Each), (504, Retry::Unknown, true));
        assert_eq!(told(Effect::Once), (504, Retry::Safe, true));
        assert!(!told(Effect::None).2);
        let idle = ApiError::NoQuorum("no leader".into());
        let problem = Problem::of(&idle, Effect::Each).0;
        assert_eq!((problem.status, problem.retry), (503, Retry::Safe));
        assert!(!problem.may_have_happened && problem.headers.contains_key("retry-after"));
    }

    #[test]
    fn a_defect_after_a_write_was_executed_leaves_its_outcome_unknown() {
        let panic = ApiError::Defect(holdfast_runtime::request::RequestId::current_or_new());
        for error in [panic, ApiError::unexpected("put", &Some(7))] {
            for error in [ApiError::from_info(error.info()), error] {
                let problem = Problem::of(&error, Effect::Each).0;
                assert_eq!((problem.status, problem.retry), (500, Retry::Unknown), "{error}");
                assert!(problem.may_have_happened && error.info().outcome_unknown);
            }
        }
    }

    #[test]
    fn a_text_of_the_request_is_repeated_only_in_part() {
        for text in ["x", "ä", "\u{1}"] {
            let problem = Problem::invalid(format!("unknown field {}", text.repeat(1 << 20)));
            let detail = &problem.0.detail;
            assert!(detail.starts_with("unknown field") && detail.len() < 1_100, "{text:?}");
        }
        assert_eq!(Problem::invalid("short").0.detail, "short");
    }

    #[test]
    fn a_failed_condition_tells_the_revision_to_try_next() {
        let json: Value =
            serde_json::from_str(&Problem::condition(Some(Revision(7))).json()).unwrap();
        assert_eq!((&json["status"], &json["revision"]), (&412.into(), &7.into()));
        assert_eq!(json["type"], "about:blank");
        assert!(Problem::condition(None).0.revision.is_none());
    }
}

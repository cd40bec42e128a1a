//! Classifies failed requests to an object store, and suggests a remedy for each class.
//!
//! The `object_store` crate has error types for only a few failures, so the others are recognized
//! by their text.

use std::error::Error as _;

use object_store::Error;
use object_store::client::HttpError;

use crate::proxy::Route;

/// The length at which the description of a failure is truncated. It can contain a whole HTML page
/// from a proxy.
const CAUSE_CHARS_MAX: usize = 700;

const FULL: [&str; 3] = ["status code: 507", "StorageFull", "QuotaExceeded"];
const BUSY: [&str; 4] =
    ["status code: 5", "status code: 408", "status code: 429", "RequestTimeout<"];
const ARCHIVED: [&str; 3] = ["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"];
const DENIED: [&str; 4] = ["status code: 401", "status code: 403", "InvalidToken", "invalid_grant"];

/// Texts of permanent failures, each with its remedy.
const REMEDIES: [(&[&str], &str); 6] = [
    (&["NoSuchBucket", "ContainerNotFound"], "create the bucket first"),
    (
        &ARCHIVED,
        "the object is archived; restore it with the provider's tools, such as `aws s3api \
         restore-object`, and exclude the store from the lifecycle rule that archives objects",
    ),
    (
        &["ExpiredToken", "TokenRefreshRequired"],
        "the credentials have expired; renew them in the file of --credentials-file, or restart \
         the command with new ones",
    ),
    (
        &["with Object Lock parameters"],
        "a bucket with Object Lock requires checksums; set AWS_CHECKSUM_ALGORITHM=sha256",
    ),
    (
        &["RetentionPolicyNotMet", "ObjectUnderActiveHold", "BlobImmutable", "by object lock"],
        "the object is locked; release its hold, or make --keep longer than the bucket's retention \
         period",
    ),
    (&["invalid peer certificate"], "check the endpoint, or give the store's CA with --store-ca"),
];

/// The kind of a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    Missing,
    Full,
    /// There was no complete response.
    Unreachable,
    /// The store responded that it cannot serve the request now.
    Unavailable,
    /// The store or a proxy does not permit the request.
    Denied,
    /// Retrying does not help. The text is the remedy.
    Known(&'static str),
    /// Retrying does not help, and no remedy is known.
    Other,
}

impl Failure {
    pub(crate) fn of(error: &Error) -> Self {
        let cause = cause(error);
        if let Some((_, remedy)) = REMEDIES.iter().find(|(texts, _)| contains_any(&cause, texts)) {
            return Self::Known(remedy);
        }
        let mut sources = std::iter::successors(error.source(), |source| (*source).source());
        match error {
            _ if contains_any(&cause, &FULL) => Self::Full,
            Error::NotFound { .. } => Self::Missing,
            _ if contains_any(&cause, &BUSY) => Self::Unavailable,
            _ if contains_any(&cause, &DENIED) => Self::Denied,
            _ if sources.any(|source| source.is::<HttpError>()) => Self::Unreachable,
            _ => Self::Other,
        }
    }

    pub(crate) fn is_temporary(self) -> bool {
        matches!(self, Self::Unreachable | Self::Unavailable)
    }

    /// Returns `cause` with the proxy that the request used, and the remedy.
    pub(crate) fn explain(self, cause: &str, route: Option<&Route>) -> String {
        // The errors of stores are XML, and those of token services are JSON.
        let is_of_store = contains_any(cause, &["<Code>", "\"error\""]);
        let remedy = match (self, route) {
            (Self::Known(remedy), _) => Some(remedy.to_owned()),
            (_, Some(route)) if !is_of_store => Some(route.remedy.clone()),
            (Self::Denied, _) => Some("check the credentials and their permissions".to_owned()),
            _ => None,
        };
        let proxy =
            route.map(|route| format!("the request went through the proxy {}", route.proxy));
        proxy.into_iter().chain(remedy).fold(cause.to_owned(), |text, more| text + "; " + &more)
    }
}

/// Whether the store has responded that the object is archived.
pub(crate) fn is_archived(cause: &str) -> bool {
    contains_any(cause, &ARCHIVED)
}

/// Whether an upload may have failed because the server does not support checksums. A checksum
/// mismatch does not count.
pub(crate) fn may_lack_checksums(error: &Error) -> bool {
    let cause = cause(error).to_lowercase();
    let is_unknown = contains_any(&cause, &["x-amz-checksum", "invalidargument", "notimplemented"]);
    let is_refused = cause.contains("status code: 400") && is_unknown;
    (is_refused || cause.contains("status code: 501"))
        && !contains_any(&cause, &["baddigest", "match"])
}

/// Returns the error to report if the fallback for a failed request has failed too: the first one,
/// unless a retry can help.
pub(crate) fn first_of(first: Error, of_fallback: Error) -> Error {
    if Failure::of(&of_fallback).is_temporary() { of_fallback } else { first }
}

/// Describes an error with all its sources, in one line of bounded length.
pub(crate) fn cause(error: &Error) -> String {
    let mut text = error.to_string();
    for source in std::iter::successors(error.source(), |source| (*source).source()) {
        let more = source.to_string();
        // The text of a `reqwest` error has the URL, which can include a signature.
        if !text.contains(&more) && !source.is::<reqwest::Error>() {
            text = format!("{text}: {more}");
        }
    }
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(CAUSE_CHARS_MAX).collect()
}

fn contains_any(cause: &str, texts: &[&str]) -> bool {
    texts.iter().any(|text| cause.contains(text))
}

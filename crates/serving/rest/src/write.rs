//! The handlers that write one key: put, delete and increment.
//!
//! `If-Match` and `If-None-Match` become the condition of the write. Some requests, such as one
//! with several ETags or with `keep_ttl`, depend on the current entry. They read it first, write on
//! the condition that it is unchanged, and retry otherwise. The parameter `guard` also requires
//! that the caller still holds a lock.
//!
//! A [`Tag`] is an ETag: the revision of a value and, optionally, its *range* (shard). The
//! `subject` of a request is the key in its path, and a [`Problem`] is an error response.

use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use holdfast_gateway::api::{ApiError, ApiResponse, Get, Operation, Write};
use holdfast_gateway::convert;
use holdfast_kv::command::{Compare, Condition, Delete, Increment, Put, Txn};
use holdfast_kv::{self as kv, Entry, Outcome};
use holdfast_model::{LeaseId, RangeId, millis};
use holdfast_wire::v1;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::forms;
use crate::idempotency::session;
use crate::keys::{REVISION, VERSION};
use crate::locks::GUARD;
use crate::parameters::duration;
use crate::problem::Problem;
use crate::request::{ApiRequest, check_not_repeated, is_json};
use crate::tags::{Tag, Tags};

/// Attempts at a write that depends on the entry it replaces.
const ATTEMPTS_MAX: usize = 16;
/// Shortest time to live that can be given, milliseconds.
const TTL_MIN_MS: u64 = holdfast_model::limits::TTL_MIN.as_secs() * 1_000;

/// The condition of a write, from its headers.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Precondition {
    None,
    /// `If-None-Match: *`.
    Absent,
    /// `If-Match`.
    Matches(Tags),
}

impl Precondition {
    fn of(headers: &HeaderMap) -> Result<Self, Problem> {
        check_not_repeated(headers, &header::IF_NONE_MATCH)?;
        let differs = headers.get(header::IF_NONE_MATCH).map(|value| value.to_str().unwrap_or(""));
        match (Tags::required(headers)?, differs) {
            (None, None) => Ok(Self::None),
            (None, Some("*")) => Ok(Self::Absent),
            (None, Some(_)) => Err(Problem::invalid("If-None-Match must be * on a write")),
            (Some(_), Some(_)) => {
                Err(Problem::invalid("If-Match and If-None-Match cannot be combined"))
            }
            (Some(tags), None) => Ok(Self::Matches(tags)),
        }
    }

    /// Returns its tag, if it has exactly one.
    fn single(&self) -> Option<Tag> {
        match self {
            Self::Matches(Tags::Listed(tags)) if tags.len() == 1 => tags.first().copied(),
            _ => None,
        }
    }

    /// Converts it into the condition of a write; `None` if the current entry must be read first.
    fn direct(&self) -> Option<Option<Condition>> {
        match self {
            Self::None => Some(None),
            Self::Absent => Some(Some(Condition::IfAbsent(()))),
            Self::Matches(_) => {
                self.single().map(|tag| Some(Condition::IfRevision(tag.revision.0)))
            }
        }
    }

    /// Returns the only range in which it can hold, if it names one.
    fn range(&self, request: &ApiRequest) -> Option<RangeId> {
        self.single()?.range(request)
    }

    /// Whether it holds for the current entry, which was read in `range`.
    fn holds(&self, request: &ApiRequest, range: RangeId, entry: Option<&Entry>) -> bool {
        match self {
            Self::None => true,
            Self::Absent => entry.is_none(),
            Self::Matches(tags) => {
                entry.is_some_and(|entry| tags.include(request, range, entry.revision))
            }
        }
    }
}

/// Rejects conditional headers on a write that would ignore them.
pub(crate) fn check_unconditional(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH) {
        return Err(Problem::invalid("this write does not support If-Match or If-None-Match"));
    }
    Ok(())
}

/// The body of a put in JSON: an entry as it was read, of which only the value counts.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GivenEntry {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    revision: IgnoredAny,
    create_revision: IgnoredAny,
    version: IgnoredAny,
    lease: IgnoredAny,
    expires_at_ms: IgnoredAny,
    staleness_ms: IgnoredAny,
    staleness_clock_based: IgnoredAny,
}

fn value_of(request: &mut ApiRequest) -> Result<Bytes, Problem> {
    // `_arrival` keeps the body's memory reserved until it is parsed.
    let (body, _arrival) = request.take_body();
    if !is_json(&request.headers) {
        return Ok(body);
    }
    let hint = "to store a JSON document unchanged, send it as application/octet-stream";
    let entry = forms::read::<GivenEntry>(&body).map_err(|problem| problem.with(hint))?;
    let key = forms::bytes_of("key", entry.key, entry.key_base64)?;
    if key.is_some_and(|key| key != request.subject) {
        return Err(Problem::invalid("key in the body does not match the key in the URL"));
    }
    let value = forms::bytes_of("value", entry.value, entry.value_base64)?;
    value.ok_or_else(|| Problem::invalid("value is required").with(hint))
}

/// `PUT /v1/keys/{key}`.
pub(crate) async fn put(mut request: ApiRequest) -> Result<Response, Problem> {
    let parameters = &request.parameters;
    let condition = Precondition::of(&request.headers)?;
    let (ttl_ms, is_initial_ttl) = ttl(&request)?;
    let keeps_ttl = parameters.flag("keep_ttl")?;
    if keeps_ttl && ttl_ms != 0 {
        let name = if is_initial_ttl { "initial_ttl" } else { "ttl" };
        return Err(Problem::invalid(format!("{name} and keep_ttl cannot be combined")));
    }
    let put = Put {
        key: request.subject.clone(),
        value: value_of(&mut request)?,
        ttl_ms,
        is_initial_ttl,
        ..Put::default()
    };
    let range = condition.range(&request);
    let answer = match condition.direct().filter(|_| !keeps_ttl) {
        Some(condition) => {
            write_in(&request, Operation::Put, &request.subject, range, Put { condition, ..put })
                .await?
        }
        None => {
            read_modify_write(&request, Operation::Put, &condition, |current, now_ms| {
                let condition = Some(match current {
                    Some(entry) => Condition::IfRevision(entry.revision.0),
                    None => Condition::IfAbsent(()),
                });
                let put = Put { condition, ..put.clone() };
                match current.filter(|_| keeps_ttl) {
                    Some(entry) => with_ttl_of(entry, now_ms, put).into(),
                    None => put.into(),
                }
            })
            .await?
        }
    };
    match answer.value {
        Outcome::Applied(done) => {
            let tag = Tag::of(&request, &answer.header, done.revision);
            let mut headers = HeaderMap::with_capacity(4);
            headers.insert(header::ETAG, tag.header());
            headers.insert(REVISION, done.revision.0.into());
            headers.insert(VERSION, done.version.into());
            let revision = done.revision;
            let version = done.version;
            let text = format!("{{\"revision\":{revision},\"version\":{version}}}\n");
            let kind = HeaderValue::from_static("application/json");
            Ok((headers, [(header::CONTENT_TYPE, kind)], text).into_response())
        }
        other => Err(refusal(&request, "put", other)),
    }
}

/// Gives a put the lease of `entry`, or what is left of its time to live.
fn with_ttl_of(entry: &Entry, now_ms: u64, put: Put) -> Put {
    if entry.lease != LeaseId(0) {
        return Put { lease: entry.lease.0, ..put };
    }
    match entry.expires_at_ms {
        0 => put,
        end_ms => Put { ttl_ms: end_ms.saturating_sub(now_ms).max(TTL_MIN_MS), ..put },
    }
}

/// `DELETE /v1/keys/{key}`.
pub(crate) async fn delete(request: ApiRequest) -> Result<Response, Problem> {
    let condition = Precondition::of(&request.headers)?;
    let delete = Delete { key: request.subject.clone(), ..Delete::default() };
    let range = condition.range(&request);
    let answer = match condition.direct() {
        Some(condition) => {
            let delete = Delete { condition, ..delete };
            write_in(&request, Operation::Delete, &request.subject, range, delete).await?
        }
        None => {
            read_modify_write(&request, Operation::Delete, &condition, |current, _| {
                let revision = current.map_or(0, |entry| entry.revision.0);
                let condition = Some(Condition::IfRevision(revision));
                Delete { condition, ..delete.clone() }.into()
            })
            .await?
        }
    };
    match answer.value {
        Outcome::Applied(done) => {
            forms::json(&json!({ "deleted": done.count, "revision": done.revision.0 }))
        }
        other => Err(refusal(&request, "delete", other)),
    }
}

/// `POST /v1/increment/{key}`.
pub(crate) async fn increment(request: ApiRequest) -> Result<Response, Problem> {
    let delta = request.parameters.number("by")?.unwrap_or(1);
    let (ttl_ms, is_initial_ttl) = ttl(&request)?;
    let increment = Increment { key: request.subject.clone(), delta, ttl_ms, is_initial_ttl };
    match write(&request, Operation::Increment, &request.subject, increment).await?.value {
        Outcome::Applied(done) => {
            forms::json(&json!({ "value": done.number, "revision": done.revision.0 }))
        }
        other => Err(refusal(&request, "increment", other)),
    }
}

/// Returns the time to live that a request gives, as [`either_ttl`] does.
fn ttl(request: &ApiRequest) -> Result<(u64, bool), Problem> {
    either_ttl(request.parameters.text("ttl")?, request.parameters.text("initial_ttl")?)
}

/// Returns the TTL of a write in milliseconds, 0 if it has none, and whether it applies only if the
/// write creates the key.
pub(crate) fn either_ttl(ttl: Option<&str>, initial: Option<&str>) -> Result<(u64, bool), Problem> {
    match (ttl, initial) {
        (Some(_), Some(_)) => Err(Problem::invalid("ttl and initial_ttl cannot be combined")),
        (Some(text), None) => Ok((ttl_from("ttl", text)?, false)),
        (None, Some(text)) => Ok((ttl_from("initial_ttl", text)?, true)),
        (None, None) => Ok((0, false)),
    }
}

/// Parses a TTL into milliseconds. 0 would mean none, and is rejected like any TTL that is too
/// short.
pub(crate) fn ttl_from(name: &str, text: &str) -> Result<u64, Problem> {
    let time = duration(name, text)?;
    let ttl_ms = millis(time);
    let checked = holdfast_gateway::limits::ttl(ttl_ms);
    checked.map(|()| ttl_ms).map_err(|error| Problem::invalid(error.to_string()))
}

/// Executes one operation on the range of `key`.
pub(crate) async fn write(
    request: &ApiRequest,
    kind: Operation,
    key: &Bytes,
    operation: impl Into<kv::Operation>,
) -> Result<ApiResponse<Outcome>, Problem> {
    write_in(request, kind, key, None, operation).await
}

/// Like [`write`]. If `range` is given and does not hold the key, the operation's condition fails.
async fn write_in(
    request: &ApiRequest,
    kind: Operation,
    key: &Bytes,
    range: Option<RangeId>,
    operation: impl Into<kv::Operation>,
) -> Result<ApiResponse<Outcome>, Problem> {
    let started = request.gateway.now();
    let mut operation = operation.into();
    let mut guard = guard(request)?;
    let session = session(request, &[guard.as_ref().map_or(key, |guard| &guard.key)]).await?;
    if let kv::Operation::Txn(txn) = &mut operation {
        txn.compares.splice(..0, guard.take());
    }
    let write = Write { keyspace: request.keyspace.clone(), operation, session };
    let answer = match (guard, range) {
        (Some(guard), _) => request.gateway.write_guarded(&request.call, write, guard, range).await,
        (None, Some(range)) => request.gateway.write_in_range(&request.call, write, range).await,
        (None, None) => request.gateway.write(&request.call, write).await,
    };
    let is_forgotten = matches!(answer, Err(ApiError::ResultsLost { .. }));
    request.done(kind, None, started, answer).map_err(|problem| {
        if is_forgotten {
            Problem::forgotten("the write already ran, but its result is no longer in the history")
        } else {
            problem
        }
    })
}

/// Rejects a guard in the response header that returned it, which earlier releases would ignore.
pub(crate) fn check_no_guard_header(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(GUARD) {
        return Err(Problem::invalid(
            "Holdfast-Guard is a response header; use the parameter guard",
        ));
    }
    Ok(())
}

/// Returns the guard that a request gives.
fn guard(request: &ApiRequest) -> Result<Option<Compare>, Problem> {
    let Some(text) = request.parameters.text("guard")? else { return Ok(None) };
    let guard = text.parse::<v1::Guard>().map_err(|error| Problem::invalid(error.to_string()))?;
    convert::guard_from(guard).map(Some).map_err(|error| request.problem(&error))
}

/// Reads the current entry, and executes the write that `operation` derives from it. If another
/// client changes the entry in between, both steps are retried.
async fn read_modify_write(
    request: &ApiRequest,
    kind: Operation,
    condition: &Precondition,
    operation: impl Fn(Option<&Entry>, u64) -> kv::Operation,
) -> Result<ApiResponse<Outcome>, Problem> {
    if request.idempotency_key()?.is_some() {
        // A retry by the client would derive a different write.
        let text = "Idempotency-Key cannot be combined with keep_ttl, or with an If-Match that is \
                    not exactly one ETag of this API";
        return Err(Problem::invalid(text));
    }
    let is_guarded = guard(request)?.is_some();
    for _ in 0..ATTEMPTS_MAX {
        let keyspace = request.keyspace.clone();
        let key = request.subject.clone();
        let get = Get { keyspace, key, ..Get::default() };
        let found = request.gateway.get(&request.call, get).await;
        let ApiResponse { header, value } = found.map_err(|error| request.problem(&error))?;
        let current = value.entry.as_ref();
        if !condition.holds(request, header.range, current) {
            if is_guarded {
                // A lost grant is reported before a failed condition.
                write(request, kind, &request.subject, Txn::default()).await?;
            }
            return Err(Problem::condition(current.map(|entry| entry.revision)));
        }
        let now_ms = request.gateway.range_time_ms(&header, value.now_ms);
        let operation = operation(current, now_ms);
        match write_in(request, kind, &request.subject, Some(header.range), operation).await {
            Ok(ApiResponse { value: Outcome::ConditionFailed { .. }, .. }) => {}
            // The entry's lease has expired meanwhile, which deletes the entry.
            Err(problem) if problem.is("LeaseNotFound") => {}
            settled => return settled,
        }
    }
    let reason = format!("the key was modified concurrently in all {ATTEMPTS_MAX} attempts");
    Err(request.problem(&ApiError::NotReady(reason)))
}

/// Returns the problem of an operation that was not applied.
fn refusal(request: &ApiRequest, what: &str, outcome: Outcome) -> Problem {
    match outcome {
        Outcome::ConditionFailed { current } => {
            Problem::condition(current.map(|entry| entry.revision))
        }
        other => request.problem(&ApiError::unexpected(what, &other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn condition(headers: &[(header::HeaderName, &str)]) -> Option<Precondition> {
        let headers = headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap()));
        Precondition::of(&headers.collect()).ok()
    }

    #[test]
    fn a_condition_is_understood_or_refused_and_never_ignored() {
        let (is, is_not) = (header::IF_MATCH, header::IF_NONE_MATCH);
        assert_eq!(condition(&[]), Some(Precondition::None));
        let seventh = Precondition::Matches(Tags::Listed(vec![Tag::bare(7.into())]));
        assert_eq!(condition(&[(is.clone(), "\"7\"")]), Some(seventh));
        assert_eq!(condition(&[(is.clone(), "*")]), Some(Precondition::Matches(Tags::Any)));
        assert_eq!(condition(&[(is_not.clone(), "*")]), Some(Precondition::Absent));
        for tag in ["7", ""] {
            assert_eq!(condition(&[(is.clone(), tag)]), None, "{tag}");
        }
        assert_eq!(condition(&[(is_not.clone(), "\"7\"")]), None);
        assert_eq!(condition(&[(is, "\"7\""), (is_not, "*")]), None);
    }

    #[test]
    fn a_put_that_keeps_the_end_of_a_key_gives_it_what_is_left() {
        let kept = |lease, expires_at_ms, now_ms| {
            let entry = Entry { lease: LeaseId(lease), expires_at_ms, ..Entry::default() };
            let put = with_ttl_of(&entry, now_ms, Put::default());
            (put.lease, put.ttl_ms)
        };
        assert_eq!(kept(0, 90_000, 50_000), (0, 40_000));
        assert_eq!(kept(0, 90_000, 89_999), (0, 1_000));
        assert_eq!(kept(0, 0, 50_000), (0, 0));
        assert_eq!(kept(7, 0, 50_000), (7, 0));
    }
}

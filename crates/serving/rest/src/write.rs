//! Writes of one key, and their conditions.

use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use holdfast_gateway::api::{Answer, ApiError, Get, Operation, Write};
use holdfast_gateway::convert;
use holdfast_kv::command::{Compare, Condition, Delete, Increment, Put, Txn};
use holdfast_kv::{self as kv, Entry, Outcome};
use holdfast_model::{LeaseId, RangeId, millis};
use holdfast_wire::v1;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::asked::{ApiRequest, is_json, once_only};
use crate::forms;
use crate::keys::{REVISION, VERSION};
use crate::locks::GUARD;
use crate::once::session;
use crate::parameters::duration;
use crate::problem::Problem;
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
        once_only(headers, &header::IF_NONE_MATCH)?;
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

    /// The condition that needs no look at the current entry; `None` if one is needed.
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
    fn range(&self, asked: &ApiRequest) -> Option<RangeId> {
        self.single()?.range(asked)
    }

    /// Whether it holds for the current entry, which was read in `range`.
    fn holds(&self, asked: &ApiRequest, range: RangeId, entry: Option<&Entry>) -> bool {
        match self {
            Self::None => true,
            Self::Absent => entry.is_none(),
            Self::Matches(tags) => {
                entry.is_some_and(|entry| tags.include(asked, range, entry.revision))
            }
        }
    }
}

/// Refuses the conditions of a write that would ignore them.
pub(crate) fn check_unconditional(headers: &HeaderMap) -> Result<(), Problem> {
    match headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH) {
        true => Err(Problem::invalid("this write does not support If-Match or If-None-Match")),
        false => Ok(()),
    }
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

fn value_of(asked: &mut ApiRequest) -> Result<Bytes, Problem> {
    let (body, _arrival) = asked.take_body();
    if !is_json(&asked.headers) {
        return Ok(body);
    }
    let hint = "to store a JSON document unchanged, send it as application/octet-stream";
    let entry = forms::read::<GivenEntry>(&body).map_err(|problem| problem.with(hint))?;
    let key = forms::given("key", entry.key, entry.key_base64)?;
    if key.is_some_and(|key| key != asked.subject) {
        return Err(Problem::invalid("key in the body does not match the key in the URL"));
    }
    let value = forms::given("value", entry.value, entry.value_base64)?;
    value.ok_or_else(|| Problem::invalid("value is required").with(hint))
}

/// `PUT /v1/keys/{key}`.
pub(crate) async fn put(mut asked: ApiRequest) -> Result<Response, Problem> {
    let parameters = &asked.parameters;
    let condition = Precondition::of(&asked.headers)?;
    let ttl_ms = ttl(&asked)?;
    let keeps_ttl = parameters.flag("keep_ttl")?;
    if keeps_ttl && ttl_ms != 0 {
        return Err(Problem::invalid("ttl and keep_ttl cannot be combined"));
    }
    let put =
        Put { key: asked.subject.clone(), value: value_of(&mut asked)?, ttl_ms, ..Put::default() };
    let range = condition.range(&asked);
    let answer = match condition.direct().filter(|_| !keeps_ttl) {
        Some(condition) => {
            write_in(&asked, Operation::Put, &asked.subject, range, Put { condition, ..put })
                .await?
        }
        None => {
            replace(&asked, Operation::Put, &condition, |present, now_ms| {
                let condition = Some(match present {
                    Some(entry) => Condition::IfRevision(entry.revision.0),
                    None => Condition::IfAbsent(()),
                });
                let put = Put { condition, ..put.clone() };
                match present.filter(|_| keeps_ttl) {
                    Some(entry) => with_ttl_of(entry, now_ms, put).into(),
                    None => put.into(),
                }
            })
            .await?
        }
    };
    match answer.value {
        Outcome::Applied(done) => {
            let tag = Tag::of(&asked, &answer.header, done.revision);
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
        other => Err(refusal(&asked, "put", other)),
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
pub(crate) async fn delete(asked: ApiRequest) -> Result<Response, Problem> {
    let condition = Precondition::of(&asked.headers)?;
    let delete = Delete { key: asked.subject.clone(), ..Delete::default() };
    let range = condition.range(&asked);
    let answer = match condition.direct() {
        Some(condition) => {
            let delete = Delete { condition, ..delete };
            write_in(&asked, Operation::Delete, &asked.subject, range, delete).await?
        }
        None => {
            replace(&asked, Operation::Delete, &condition, |present, _| {
                let revision = present.map_or(0, |entry| entry.revision.0);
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
        other => Err(refusal(&asked, "delete", other)),
    }
}

/// `POST /v1/increment/{key}`.
pub(crate) async fn increment(asked: ApiRequest) -> Result<Response, Problem> {
    let delta = asked.parameters.number("by")?.unwrap_or(1);
    let increment = Increment { key: asked.subject.clone(), delta, ttl_ms: ttl(&asked)? };
    match write(&asked, Operation::Increment, &asked.subject, increment).await?.value {
        Outcome::Applied(done) => {
            forms::json(&json!({ "value": done.number, "revision": done.revision.0 }))
        }
        other => Err(refusal(&asked, "increment", other)),
    }
}

/// Returns the time to live that a request gives, milliseconds; 0 if it gives none.
fn ttl(asked: &ApiRequest) -> Result<u64, Problem> {
    match asked.parameters.text("ttl")? {
        Some(text) => ttl_from(text),
        None => Ok(0),
    }
}

/// Reads a time to live, milliseconds. 0 would mean none, and is refused like every other that is
/// too short.
pub(crate) fn ttl_from(text: &str) -> Result<u64, Problem> {
    let time = duration("ttl", text)?;
    let ttl_ms = millis(time);
    let checked = holdfast_gateway::limits::ttl(ttl_ms);
    checked.map(|()| ttl_ms).map_err(|error| Problem::invalid(error.to_string()))
}

/// Carries out one operation on the range of `key`.
pub(crate) async fn write(
    asked: &ApiRequest,
    kind: Operation,
    key: &Bytes,
    operation: impl Into<kv::Operation>,
) -> Result<Answer<Outcome>, Problem> {
    write_in(asked, kind, key, None, operation).await
}

/// Does the same. If `range` is given and does not hold the key, the operation's condition fails.
async fn write_in(
    asked: &ApiRequest,
    kind: Operation,
    key: &Bytes,
    range: Option<RangeId>,
    operation: impl Into<kv::Operation>,
) -> Result<Answer<Outcome>, Problem> {
    let started = asked.gateway.now();
    let mut operation = operation.into();
    let mut guard = guard(asked)?;
    let session = session(asked, &[guard.as_ref().map_or(key, |guard| &guard.key)]).await?;
    if let kv::Operation::Txn(txn) = &mut operation {
        txn.compares.splice(..0, guard.take());
    }
    let write = Write { keyspace: asked.keyspace.clone(), operation, session };
    let answer = match (guard, range) {
        (Some(guard), _) => asked.gateway.write_guarded(&asked.call, write, guard, range).await,
        (None, Some(range)) => asked.gateway.write_in_range(&asked.call, write, range).await,
        (None, None) => asked.gateway.write(&asked.call, write).await,
    };
    let is_forgotten = matches!(answer, Err(ApiError::ResultsLost { .. }));
    asked.done(kind, None, started, answer).map_err(|problem| match is_forgotten {
        true => {
            Problem::forgotten("the write already ran, but its result is no longer in the history")
        }
        false => problem,
    })
}

/// Refuses a guard in the header in which it was granted, which earlier releases would ignore.
pub(crate) fn check_no_guard_header(headers: &HeaderMap) -> Result<(), Problem> {
    match headers.contains_key(GUARD) {
        true => {
            Err(Problem::invalid("Holdfast-Guard is a response header; use the parameter guard"))
        }
        false => Ok(()),
    }
}

/// Returns the guard that a request gives.
fn guard(asked: &ApiRequest) -> Result<Option<Compare>, Problem> {
    let Some(text) = asked.parameters.text("guard")? else { return Ok(None) };
    let guard = text.parse::<v1::Guard>().map_err(|error| Problem::invalid(error.to_string()))?;
    convert::guard_from(guard).map(Some).map_err(|error| asked.problem(&error))
}

/// Carries out a write that depends on the current entry. If another client changes the entry
/// between the two, both are repeated.
async fn replace(
    asked: &ApiRequest,
    kind: Operation,
    condition: &Precondition,
    operation: impl Fn(Option<&Entry>, u64) -> kv::Operation,
) -> Result<Answer<Outcome>, Problem> {
    if asked.once()?.is_some() {
        // The second attempt of the client would be another write.
        let text = "Idempotency-Key cannot be combined with keep_ttl, or with an If-Match that is \
                    not exactly one ETag of this API";
        return Err(Problem::invalid(text));
    }
    let is_guarded = guard(asked)?.is_some();
    for _ in 0..ATTEMPTS_MAX {
        let keyspace = asked.keyspace.clone();
        let key = asked.subject.clone();
        let get = Get { keyspace, key, ..Get::default() };
        let found = asked.gateway.get(&asked.call, get).await;
        let Answer { header, value } = found.map_err(|error| asked.problem(&error))?;
        let present = value.entry.as_ref();
        if !condition.holds(asked, header.range, present) {
            if is_guarded {
                // A lost grant is reported before a failed condition.
                write(asked, kind, &asked.subject, Txn::default()).await?;
            }
            return Err(Problem::condition(present.map(|entry| entry.revision)));
        }
        let now_ms = asked.gateway.range_time_ms(&header, value.now_ms);
        let operation = operation(present, now_ms);
        match write_in(asked, kind, &asked.subject, Some(header.range), operation).await {
            Ok(Answer { value: Outcome::ConditionFailed { .. }, .. }) => {}
            // The lease of the entry has ended meanwhile, and the entry ends with it.
            Err(problem) if problem.is("LeaseNotFound") => {}
            settled => return settled,
        }
    }
    let reason = format!("the key was modified concurrently in all {ATTEMPTS_MAX} attempts");
    Err(asked.problem(&ApiError::NotReady(reason)))
}

/// Returns the problem of an operation that was not applied.
fn refusal(asked: &ApiRequest, what: &str, outcome: Outcome) -> Problem {
    match outcome {
        Outcome::ConditionFailed { current } => {
            Problem::condition(current.map(|entry| entry.revision))
        }
        other => asked.problem(&ApiError::unexpected(what, &other)),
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

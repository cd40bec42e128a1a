//! The handlers that read keys: a single key, a page of a listing, and the history of a key.
//!
//! A [`Tag`] is an ETag, which identifies the revision of a value. Expiry times use the replicated
//! clock of a range (shard); `ahead_ms` is the wall clock's lead over that clock, and is added to
//! them for clients. `held` is the reservation of a large response in the node's memory budget, and
//! a [`Problem`] is an error response.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use holdfast_gateway::api::{Get, GetResult, History, Kv, Operation, Scan, ScanPage, Staleness};
use holdfast_kv::{Entry, EventKind, Versions};
use holdfast_model::{Revision, millis};
use serde::Serialize;

use crate::forms::{self, EntryJson};
use crate::problem::Problem;
use crate::request::{ApiRequest, accepts_json};
use crate::tags::{Tag, Tags};
use crate::watch;

/// Header: revision of an entry.
pub(crate) const REVISION: &str = "holdfast-revision";
/// Header: number of writes of a key since it was created.
pub(crate) const VERSION: &str = "holdfast-version";
/// Header: remaining time to live, milliseconds.
const TTL: &str = "holdfast-ttl-ms";
/// Header: maximum age of the result of a follower read, milliseconds.
const STALENESS: &str = "holdfast-staleness-ms";
/// The number of versions in a history without `limit`.
const VERSIONS_DEFAULT: usize = 100;

/// `GET /v1/keys/{key}`.
pub(crate) async fn read(request: ApiRequest) -> Result<Response, Problem> {
    let started = request.gateway.now();
    let read = request.read_options()?;
    let level = Some(read.level);
    let revision = Revision(request.parameters.number("revision")?.unwrap_or(0));
    // The ETags of `If-Match`.
    let required = Tags::required(&request.headers)?;
    let keyspace = request.keyspace.clone();
    // The subject is the key in the path.
    let key = request.subject.clone();
    let get = Get { keyspace, key, read, revision };
    let answer = request.gateway.get(&request.call, get).await;
    // `done` counts the request in the metrics, and converts its error.
    let answer = request.done(Operation::Get, level, started, answer)?;
    let GetResult { entry, now_ms, staleness } = answer.value;
    let Some(entry) = entry else { return Err(Problem::no_key()) };
    let is_current = |tags: Tags| tags.include(&request, answer.header.range, entry.revision);
    if !required.is_none_or(is_current) {
        return Err(Problem::condition(Some(entry.revision)));
    }
    // The current time of the range's clock.
    let now_ms = request.gateway.range_time_ms(&answer.header, now_ms);
    let as_json = accepts_json(&request.headers);
    let tag = Tag::of(&request, &answer.header, entry.revision);
    let mut headers = headers_of(&entry, tag, now_ms, staleness);
    if Tags::parse(&request.headers, header::IF_NONE_MATCH).is_some_and(is_current) {
        return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
    }
    if as_json {
        let ahead_ms = request.gateway.ahead_ms(now_ms);
        let json = EntryJson { staleness, ahead_ms, ..EntryJson::of(&entry) };
        return Ok((headers, forms::json(&json)?).into_response());
    }
    let kind = HeaderValue::from_static("application/octet-stream");
    headers.insert(header::CONTENT_TYPE, kind);
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    let mut response = Response::new(Body::from(entry.value));
    *response.headers_mut() = headers;
    Ok(response)
}

/// Returns the headers of an entry; `now_ms` is the time of its range.
fn headers_of(entry: &Entry, tag: Tag, now_ms: u64, staleness: Option<Staleness>) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(8);
    headers.insert(header::ETAG, tag.header());
    headers.insert(header::VARY, HeaderValue::from_static("accept"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(REVISION, entry.revision.0.into());
    headers.insert(VERSION, entry.version.into());
    if entry.expires_at_ms != 0 {
        headers.insert(TTL, entry.expires_at_ms.saturating_sub(now_ms).into());
    }
    if let Some(staleness) = staleness {
        let bound_ms = millis(staleness.bound);
        headers.insert(STALENESS, bound_ms.into());
    }
    headers
}

/// A page of a listing.
#[derive(Serialize)]
struct Listing<'a> {
    entries: Vec<EntryJson<'a>>,
    /// With a `delimiter`, the common prefixes that are listed in place of their keys, like
    /// directories.
    prefixes: Vec<&'a str>,
    /// The prefixes that are not UTF-8.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    prefixes_base64: Vec<String>,
    /// On the first page, the ID after which a watch delivers exactly the later changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    watch_id: Option<String>,
    /// The value of the parameter `page` for the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// `GET /v1/keys`.
pub(crate) async fn list(request: ApiRequest) -> Result<Response, Problem> {
    let parameters = &request.parameters;
    let keys_only = parameters.flag("keys_only")?;
    let page_keys = limit_of(&request)?.unwrap_or(0);
    let scan = Scan {
        keyspace: request.keyspace.clone(),
        prefix: parameters.bytes("prefix").cloned().unwrap_or_default(),
        delimiter: parameters.bytes("delimiter").cloned().unwrap_or_default(),
        read: request.read_options()?,
        keys_only,
        reverse: parameters.flag("reverse")?,
        snapshot: parameters.flag("snapshot")?,
        resume_token: forms::token_from(parameters.text("page")?)?,
        page_keys,
        ..Scan::default()
    };
    let page = Kv::scan(&request.gateway, &request.call, scan).next().await;
    let page = page.transpose().map_err(|error| request.problem(&error))?;
    let page = page.ok_or_else(|| Problem::defect("the scan returned no page"))?;
    let ahead_ms = request.gateway.ahead_of_entries(&page);
    let ScanPage { entries, prefixes, resume_token, watch_token, .. } = page;
    let json = entries.iter().map(|entry| {
        let ahead_ms = if entry.expires_at_ms == 0 { 0 } else { ahead_ms(entry) };
        EntryJson { keys_only, ahead_ms, ..EntryJson::of(entry) }
    });
    let texts = prefixes.iter().filter_map(|prefix| std::str::from_utf8(prefix).ok());
    let others = prefixes.iter().filter(|prefix| std::str::from_utf8(prefix).is_err());
    forms::json(&Listing {
        entries: json.collect(),
        prefixes: texts.collect(),
        prefixes_base64: others.map(|prefix| forms::encoded(prefix)).collect(),
        watch_id: watch::id_of(&watch_token).map_err(|error| request.problem(&error))?,
        next: forms::token(&resume_token),
    })
}

/// Returns the parameter `limit`, which must be at least 1.
pub(crate) fn limit_of(request: &ApiRequest) -> Result<Option<usize>, Problem> {
    match request.parameters.number("limit")? {
        Some(0) => Err(Problem::invalid("limit must be at least 1")),
        limit => Ok(limit),
    }
}

/// The history of a key.
#[derive(Serialize)]
struct KeyHistory<'a> {
    versions: Vec<Version<'a>>,
    complete: bool,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Version<'a> {
    Stored(EntryJson<'a>),
    Removed { deleted: bool, revision: u64 },
}

/// `GET /v1/history`.
pub(crate) async fn history(request: ApiRequest) -> Result<Response, Problem> {
    let started = request.gateway.now();
    let read = request.read_options()?;
    let level = Some(read.level);
    let key = request.parameters.bytes("key").cloned();
    let key = key.ok_or_else(|| Problem::invalid("key is required"))?;
    let limit = limit_of(&request)?.unwrap_or(VERSIONS_DEFAULT);
    let history = History { keyspace: request.keyspace.clone(), key, limit, read };
    let answer = Kv::history(&request.gateway, &request.call, history).await;
    let answer = request.done(Operation::Get, level, started, answer)?;
    let ahead_ms = request.gateway.ahead_ms(answer.header.clock_ms);
    let Versions { events, is_complete } = answer.value;
    let versions = events.iter().map(|event| match event.kind {
        EventKind::Put => Version::Stored(EntryJson { ahead_ms, ..EntryJson::of(&event.entry) }),
        EventKind::Delete => Version::Removed { deleted: true, revision: event.entry.revision.0 },
    });
    forms::json(&KeyHistory { versions: versions.collect(), complete: is_complete })
}

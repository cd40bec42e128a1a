//! `GET /v1/watch`: the changes to a key or a prefix.
//!
//! With the parameter `wait`, the request is a long poll, which returns one JSON response
//! ([`poll`]). Otherwise it is a stream of server-sent events ([`stream`]). Both read from a
//! [`Source`], a watch of the gateway, and give the client IDs from which it can resume. An ID
//! encodes a [`Cursor`], the position up to which events were delivered.
//!
//! The *gateway* routes the watch to the *ranges* (shards) that hold its keys. Each range has its
//! own revisions and its own replicated clock. `ahead_ms` is the offset that converts expiry times
//! from that clock to wall time. A `Problem` is an error response. A scan returns a *token*, its
//! revision in each range. A *progress report* is an item without events that advances the cursor.

mod cursor;
mod poll;
mod stream;

use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use holdfast_gateway::api::{ApiError, ApiStream, CallContext, Gateway, Header, Watch, WatchItem};
use holdfast_gateway::response_deadline;
use holdfast_kv::{Event, EventKind, Previous};
use holdfast_model::Revision;
use tokio::sync::watch::Receiver;

use crate::forms::EntryJson;
use crate::problem::Problem;
use crate::request::ApiRequest;
use cursor::Cursor;

/// The header with the ID of the last event. A browser sends it when it reconnects, and the
/// response to a long poll has it too.
const LAST_HEADER: &str = "last-event-id";

/// `GET /v1/watch`.
pub(crate) async fn open(request: ApiRequest) -> Result<Response, Problem> {
    let query = WatchQuery::of(&request)?;
    match request.parameters.duration("wait")? {
        Some(wait) => poll::serve(request, query, wait).await,
        None => stream::serve(request, query).await,
    }
}

/// Returns the event ID after which a watch delivers the changes since a scan with this token.
pub(crate) fn id_of(token: &Bytes) -> Result<Option<String>, ApiError> {
    (!token.is_empty()).then(|| Ok(Cursor::of(token)?.id())).transpose()
}

/// The point at which a watch begins.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Start {
    Now,
    /// The first revision wanted, in every range.
    From(Revision),
    /// After what an earlier watch has delivered.
    After(Cursor),
}

/// The parameters of a watch: which changes the client wants, and in which form.
#[derive(Clone, Debug)]
struct WatchQuery {
    key: Bytes,
    is_prefix: bool,
    start: Start,
    keys_only: bool,
    previous: bool,
}

impl WatchQuery {
    fn of(request: &ApiRequest) -> Result<Self, Problem> {
        let parameters = &request.parameters;
        let (key, is_prefix) = match (parameters.bytes("key"), parameters.bytes("prefix")) {
            (Some(_), Some(_)) => {
                return Err(Problem::invalid("key and prefix cannot be combined"));
            }
            (Some(key), None) => (key.clone(), false),
            (None, prefix) => (prefix.cloned().unwrap_or_default(), true),
        };
        let from = parameters.number("from")?.unwrap_or(0);
        // The header takes precedence, since a browser that reconnects repeats its first URL.
        let start = match last_id(&request.headers).or(parameters.text("after")?) {
            Some(id) => {
                let cursor = Cursor::from_id(id);
                let damaged = || Problem::invalid("invalid event ID in Last-Event-ID or `after`");
                Start::After(cursor.ok_or_else(damaged)?)
            }
            None if from != 0 => Start::From(Revision(from)),
            None => Start::Now,
        };
        let keys_only = parameters.flag("keys_only")?;
        let previous = parameters.flag("previous")?;
        Ok(Self { key, is_prefix, start, keys_only, previous })
    }

    /// Returns the JSON form of an event.
    fn shown<'a>(&self, event: &'a Event, ahead_ms: i64) -> EntryJson<'a> {
        let keys_only = self.keys_only;
        let previous = previous_of(event).filter(|_| self.previous);
        EntryJson { keys_only, previous, ahead_ms, ..EntryJson::of(&event.entry) }
    }
}

/// Returns the ID in the header. One that is not text is invalid, which is not the same as none.
fn last_id(headers: &HeaderMap) -> Option<&str> {
    let id = headers.get(LAST_HEADER)?.to_str().unwrap_or("?");
    Some(id).filter(|id| !id.is_empty())
}

fn previous_of(event: &Event) -> Option<&holdfast_kv::Entry> {
    match &event.previous {
        Previous::Loaded(previous) => previous.as_ref(),
        // The replaced entry was not read for this event.
        Previous::OnDemand => None,
    }
}

/// Returns how far the wall clock is ahead of the clock of the range that has sent `header`. The
/// result is 0 if the range has no replica here, since the header does not have the current time.
fn ahead_ms(gateway: &Gateway, header: &Header) -> i64 {
    gateway.ahead_ms(gateway.range_time_ms(header, 0))
}

/// Returns the name of an event. The history does not record why a key was deleted, so a deletion
/// counts as an expiry if the key's TTL has passed by `clock_ms`.
fn name_of(event: &Event, clock_ms: u64) -> &'static str {
    let is_over = previous_of(event).is_some_and(|previous| previous.is_expired(clock_ms));
    match event.kind {
        EventKind::Put => "put",
        EventKind::Delete if is_over => "expire",
        EventKind::Delete => "delete",
    }
}

/// An open watch.
struct Source {
    items: ApiStream<WatchItem>,
    /// An item that was received but not returned yet.
    peeked: Option<Result<WatchItem, ApiError>>,
    /// Everything up to here was delivered.
    cursor: Cursor,
}

impl Source {
    /// Opens the watch that `query` describes, at `start`. Each change of `progress` requests a
    /// progress report from every range of this node.
    async fn open(
        gateway: &Gateway,
        call: &CallContext,
        keyspace: &str,
        query: &WatchQuery,
        start: &Start,
        progress: Option<Receiver<u64>>,
    ) -> Result<Self, ApiError> {
        let time = gateway.limits().deadline(None);
        let call = CallContext { deadline: response_deadline(time), ..call.clone() };
        let (from, resume_token) = match start {
            Start::Now => (Revision(0), Bytes::new()),
            Start::From(revision) => (*revision, Bytes::new()),
            Start::After(cursor) => (Revision(0), cursor.token()?),
        };
        let watch = Watch {
            keyspace: keyspace.to_owned(),
            key: query.key.clone(),
            prefix: query.is_prefix,
            from,
            resume_token,
            // The previous entry shows whether a deleted key had expired.
            previous: true,
            needs_leader: true,
            progress,
            ..Watch::default()
        };
        let mut items = gateway.watch(&call, watch);
        let broken = || ApiError::NotHere("the watch could not be started".into());
        let token = match items.next().await {
            Some(Ok(WatchItem::Created { resume_token, .. })) => resume_token,
            Some(Ok(WatchItem::Canceled { error, .. }) | Err(error)) => return Err(error),
            Some(Ok(_)) | None => return Err(broken()),
        };
        // A watch that cannot begin is cancelled at once.
        let peeked = match items.next().now_or_never() {
            Some(Some(Ok(WatchItem::Canceled { error, .. }) | Err(error))) => return Err(error),
            Some(None) => return Err(broken()),
            Some(peeked) => peeked,
            None => None,
        };
        let mut cursor = Cursor::of(&token)?;
        if let Start::After(earlier) = start {
            cursor.continue_from(earlier);
        }
        Ok(Self { items, peeked, cursor })
    }

    /// Returns the next item. Cancel safe.
    async fn next(&mut self) -> Result<WatchItem, ApiError> {
        let item = match self.peeked.take() {
            Some(item) => Some(item),
            None => self.items.next().await,
        };
        match item {
            Some(Ok(WatchItem::Canceled { error, .. }) | Err(error)) => Err(error),
            Some(Ok(item)) => Ok(item),
            None => Err(ApiError::NotHere("the watch was closed".into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_kv::Entry;

    use super::*;

    #[test]
    fn a_removal_counts_as_expiry_if_the_time_of_the_key_is_over() {
        let event = |kind, expires_at_ms| Event {
            kind,
            entry: Entry::default(),
            previous: Previous::Loaded(Some(Entry { expires_at_ms, ..Entry::default() })),
            run: None,
        };
        assert_eq!(name_of(&event(EventKind::Delete, 500), 500), "expire");
        assert_eq!(name_of(&event(EventKind::Delete, 501), 500), "delete");
        assert_eq!(name_of(&event(EventKind::Delete, 0), 500), "delete");
        assert_eq!(name_of(&event(EventKind::Put, 500), 500), "put");
    }
}

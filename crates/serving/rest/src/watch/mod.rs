//! Watches: as server-sent events while the client listens, or one answer for clients that poll.

mod place;
mod poll;
mod stream;

use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use holdfast_gateway::answer_by;
use holdfast_gateway::api::{ApiError, Call, Gateway, Header, Items, Watch, WatchItem};
use holdfast_kv::{Event, EventKind, Previous};
use holdfast_model::Revision;
use tokio::sync::watch::Receiver;

use crate::asked::ApiRequest;
use crate::forms::EntryJson;
use crate::problem::Problem;
use place::Place;

/// Header with the id of the last event: a browser sends that of the last one it has received, and
/// the answer to a long poll has it too.
const LAST_HEADER: &str = "last-event-id";

/// `GET /v1/watch`.
pub(crate) async fn open(asked: ApiRequest) -> Result<Response, Problem> {
    let question = Question::of(&asked)?;
    match asked.parameters.duration("wait")? {
        Some(wait) => poll::answer(asked, question, wait).await,
        None => stream::answer(asked, question).await,
    }
}

/// Returns the event ID after which a watch delivers the changes since a scan with this token.
pub(crate) fn id_of(token: &Bytes) -> Result<Option<String>, ApiError> {
    (!token.is_empty()).then(|| Ok(Place::of(token)?.id())).transpose()
}

/// The place at which a watch begins.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Start {
    Now,
    /// The first revision wanted, in every range.
    From(Revision),
    /// After what an earlier watch has delivered.
    After(Place),
}

/// The changes that a client wants to see, and how.
#[derive(Clone, Debug)]
struct Question {
    key: Bytes,
    is_prefix: bool,
    start: Start,
    keys_only: bool,
    previous: bool,
}

impl Question {
    fn of(asked: &ApiRequest) -> Result<Self, Problem> {
        let parameters = &asked.parameters;
        let (key, is_prefix) = match (parameters.bytes("key"), parameters.bytes("prefix")) {
            (Some(_), Some(_)) => {
                return Err(Problem::invalid("key and prefix cannot be combined"));
            }
            (Some(key), None) => (key.clone(), false),
            (None, prefix) => (prefix.cloned().unwrap_or_default(), true),
        };
        let from = parameters.number("from")?.unwrap_or(0);
        // A browser that continues repeats the address of its first request.
        let start = match last_id(&asked.headers).or(parameters.text("after")?) {
            Some(id) => {
                let place = Place::from_id(id);
                let damaged = || Problem::invalid("invalid event ID in Last-Event-ID or `after`");
                Start::After(place.ok_or_else(damaged)?)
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

/// Returns the id in the header. One that is not text is damaged, and not the same as none.
fn last_id(headers: &HeaderMap) -> Option<&str> {
    let id = headers.get(LAST_HEADER)?.to_str().unwrap_or("?");
    Some(id).filter(|id| !id.is_empty())
}

fn previous_of(event: &Event) -> Option<&holdfast_kv::Entry> {
    match &event.previous {
        Previous::Loaded(previous) => previous.as_ref(),
        Previous::OnDemand => None,
    }
}

/// Returns the time by which the wall clock is ahead of the range that has sent `header`,
/// milliseconds. It counts as 0 if the range has no replica here: the header has no present time.
fn ahead_ms(gateway: &Gateway, header: &Header) -> i64 {
    gateway.ahead_ms(gateway.range_time_ms(header, 0))
}

/// Returns the name of an event. History does not keep why a key was removed, so a removal counts
/// as expiry if the time of the key is over by `clock_ms`.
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
    items: Items<WatchItem>,
    /// An item that was received and not returned.
    held: Option<Result<WatchItem, ApiError>>,
    /// Everything up to here was delivered.
    place: Place,
}

impl Source {
    /// Opens the watch that `question` asks for, at `start`. Each change of `progress` asks for a
    /// report of every range of this node.
    async fn open(
        gateway: &Gateway,
        call: &Call,
        keyspace: &str,
        question: &Question,
        start: &Start,
        progress: Option<Receiver<u64>>,
    ) -> Result<Self, ApiError> {
        let time = gateway.limits().deadline(None);
        let call = Call { deadline: answer_by(time), ..call.clone() };
        let (from, resume_token) = match start {
            Start::Now => (Revision(0), Bytes::new()),
            Start::From(revision) => (*revision, Bytes::new()),
            Start::After(place) => (Revision(0), place.token()?),
        };
        let watch = Watch {
            keyspace: keyspace.to_owned(),
            key: question.key.clone(),
            prefix: question.is_prefix,
            from,
            resume_token,
            // It tells whether a removed key had expired.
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
        let held = match items.next().now_or_never() {
            Some(Some(Ok(WatchItem::Canceled { error, .. }) | Err(error))) => return Err(error),
            Some(None) => return Err(broken()),
            Some(held) => held,
            None => None,
        };
        let mut place = Place::of(&token)?;
        if let Start::After(earlier) = start {
            place.continue_from(earlier);
        }
        Ok(Self { items, held, place })
    }

    /// Returns the next item. Cancel safe.
    async fn next(&mut self) -> Result<WatchItem, ApiError> {
        let item = match self.held.take() {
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

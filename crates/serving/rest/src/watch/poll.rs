//! A watch as a long poll: one response with the changes since the client's last event ID.
//!
//! The request first catches up. It reads until every range (shard) has sent a progress report,
//! which means that the range has no earlier changes left. If there were none, it waits for the
//! next change.
//!
//! A [`Source`] is the open watch. Its [`Cursor`] records what was delivered from each range's
//! *span* of key hashes, and is encoded as the event ID. A response can end within a revision, so
//! the cursor also counts the delivered events of that revision: `pass` counts one, and `finish`
//! completes the revision. `reach` advances to the position in the watch's resume token.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use holdfast_gateway::api::{ApiError, Header, WatchItem, try_hold_response};
use holdfast_kv::RevisionEvents;
use holdfast_runtime::Deadline;
use holdfast_runtime::account::RequestMemory;
use tokio::sync::watch;

use super::cursor::Cursor;
use super::{LAST_HEADER, Source, Start, WatchQuery, ahead_ms, name_of};
use crate::forms::EntryJson;
use crate::problem::Problem;
use crate::request::ApiRequest;

/// Maximum number of events in a response.
const EVENTS_MAX: usize = 1_000;
/// The size of its events at which a response is full.
const EVENTS_BYTES: usize = 1 << 20;

/// Time allowed for catching up, however short the client's `wait` is. If the response came before
/// a large revision is read, the client would repeat the same request forever. Each range reports
/// when it has caught up, so this time is seldom used up.
const CATCH_UP_MAX: Duration = Duration::from_secs(30);

/// The events of a response, in JSON.
#[derive(Default)]
struct Events {
    text: Vec<u8>,
    count: usize,
    /// Whether changes that have happened may be missing.
    more: bool,
}

impl Events {
    fn is_full(&self) -> bool {
        self.count >= EVENTS_MAX || self.text.len() >= EVENTS_BYTES
    }

    /// Adds the events of one span and advances `cursor` past each, until the response is full.
    /// `next` is the cursor after all of `revisions`. `clock_ms` is the range's clock, and
    /// `ahead_ms` how far the wall clock is ahead of it.
    fn add(
        &mut self,
        query: &WatchQuery,
        cursor: &mut Cursor,
        (revisions, next, clock_ms, ahead_ms): (Vec<RevisionEvents>, Cursor, u64, i64),
    ) -> Result<(), ApiError> {
        // `at` is the index of the span, and a step is one of its events that was not delivered
        // yet.
        let at = cursor.span_of(&revisions, &next).unwrap_or_default();
        for step in cursor.steps(at, revisions) {
            if self.is_full() {
                return Ok(());
            }
            if self.count > 0 {
                self.text.push(b',');
            }
            let event = Some(name_of(&step.event, clock_ms));
            let shown = EntryJson { event, ..query.shown(&step.event, ahead_ms) };
            let written = serde_json::to_writer(&mut self.text, &shown);
            written.map_err(|error| ApiError::Internal(error.to_string()))?;
            self.count += 1;
            cursor.pass(at, &step);
        }
        // Everything fitted, so the span's revision is complete and the cursor can advance to
        // `next`.
        cursor.finish(at);
        cursor.reach(next);
        Ok(())
    }
}

/// Returns all changes from before the request that fit, or else the next ones until `until`.
/// `ahead_ms` returns how far the wall clock is ahead of the range that sends a header.
///
/// # Errors
/// The watch has failed before it returned any event.
async fn next_events(
    source: &mut Source,
    query: &WatchQuery,
    until: Deadline,
    ahead_ms: impl Fn(&Header) -> i64,
) -> Result<Events, ApiError> {
    let catch_up = until.max(Deadline::after(CATCH_UP_MAX));
    let mut reported = BTreeSet::new();
    // A split adds a range that has to report.
    let behind = |cursor: &Cursor| if query.start == Start::Now { 0 } else { cursor.ranges() };
    let mut events = Events::default();
    while !events.is_full() {
        // Changes that are already available go into the same response.
        let item = match events.count {
            _ if reported.len() < behind(&source.cursor) => {
                catch_up.limit(source.next()).await.ok()
            }
            0 => until.limit(source.next()).await.ok(),
            _ => source.next().now_or_never(),
        };
        match item {
            None => break,
            Some(Ok(WatchItem::Events { header, revisions, resume_token })) => {
                let bytes = revisions.iter().map(RevisionEvents::weight).sum::<usize>();
                if !try_hold_response(events.text.len() + bytes) {
                    // The cursor has not passed these events, so the next request gets them.
                    if events.count > 0 || !wait_for_memory(bytes, catch_up).await {
                        return Ok(Events { more: true, ..events });
                    }
                }
                let next = Cursor::of(&resume_token)?;
                let batch = (revisions, next, header.clock_ms, ahead_ms(&header));
                events.add(query, &mut source.cursor, batch)?;
            }
            Some(Ok(WatchItem::Progress { header, resume_token })) => {
                reported.insert(header.range);
                source.cursor.reach(Cursor::of(&resume_token)?);
            }
            Some(Ok(_)) => {}
            // The next request gets this error again.
            Some(Err(_)) if events.count > 0 => break,
            Some(Err(error)) => return Err(error),
        }
    }
    events.more = events.is_full() || reported.len() < behind(&source.cursor);
    Ok(events)
}

/// Waits to hold `bytes` for the response; returns false if `deadline` passes first.
async fn wait_for_memory(bytes: usize, deadline: Deadline) -> bool {
    let Some(memory) = RequestMemory::current() else { return true };
    deadline.limit(memory.reserve(bytes)).await.is_ok()
}

/// Responds with the next changes, or with none after `wait`.
pub(super) async fn serve(
    request: ApiRequest,
    query: WatchQuery,
    wait: Duration,
) -> Result<Response, Problem> {
    // Counts against the node's limit on requests that wait.
    let _permit = request.wait_permit()?;
    let until = Deadline::after(request.gateway.limits().deadline(Some(wait)));
    let gateway = &request.gateway;
    let call = &request.call;
    let keyspace = &request.keyspace;
    // Every range of this node reports once it has delivered all changes so far.
    let (_reports, mut progress) = watch::channel(0);
    progress.mark_changed();
    let start = &query.start;
    let source = Source::open(gateway, call, keyspace, &query, start, Some(progress)).await;
    let mut source = source.map_err(|error| request.problem(&error))?;
    let ahead_ms = |header: &Header| ahead_ms(gateway, header);
    let events = next_events(&mut source, &query, until, ahead_ms).await;
    let events = events.map_err(|error| request.problem(&error))?;
    let id = source.cursor.id();
    let more = if events.more { ",\"more\":true" } else { "" };
    let end = format!("],\"id\":\"{id}\"{more}}}\n");
    let text = [&b"{\"events\":["[..], &events.text, end.as_bytes()].concat();
    let kind = [(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))];
    // A shell reads a header more easily than JSON.
    Ok((kind, [(LAST_HEADER, id)], text).into_response())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::{StreamExt, stream};
    use holdfast_gateway::api::WatchPosition;
    use holdfast_kv::{Entry, Event, EventKind, Previous};
    use holdfast_model::{Revision, Span};
    use holdfast_runtime::sleep;

    use super::*;

    /// Returns the token of a watch of one range that has delivered everything up to `revision`.
    fn token(revision: u64) -> Bytes {
        let reached = vec![(Span::ALL, Revision(revision))];
        WatchPosition { fingerprint: 1, reached, may_split: false }.token().unwrap()
    }

    /// Asks for the changes from revision 5 on, without waiting, of a watch that takes `time` for
    /// its first item. Returns the number of events, and the place behind them.
    async fn ask(time: Duration, item: WatchItem) -> (usize, Cursor) {
        let first = async move {
            sleep(time).await;
            Ok(item)
        };
        let items = stream::once(first).chain(stream::pending()).boxed();
        let mut source = Source { items, peeked: None, cursor: Cursor::of(&token(4)).unwrap() };
        let query = WatchQuery {
            key: Bytes::new(),
            is_prefix: true,
            start: Start::From(Revision(5)),
            keys_only: false,
            previous: false,
        };
        let now = Deadline::after(Duration::ZERO);
        let events = next_events(&mut source, &query, now, |_| 0).await.unwrap();
        (events.count, source.cursor)
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_wait_gets_past_a_revision_that_takes_long_to_read() {
        let entry = Entry { key: "k".into(), ..Entry::default() };
        let event =
            Event { kind: EventKind::Put, entry, previous: Previous::Loaded(None), run: None };
        let revisions = vec![RevisionEvents { revision: Revision(5), events: vec![event] }];
        let header = Header::default();
        let item = WatchItem::Events { header, revisions, resume_token: token(5) };
        let serve = ask(Duration::from_secs(10), item).await;
        assert_eq!(serve, (1, Cursor::of(&token(5)).unwrap()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_wait_is_answered_once_nothing_is_left_to_read() {
        let soon = Deadline::after(Duration::from_secs(1));
        let item = WatchItem::Progress { header: Header::default(), resume_token: token(7) };
        assert_eq!(ask(Duration::ZERO, item).await, (0, Cursor::of(&token(7)).unwrap()));
        assert!(!soon.has_passed());
    }
}

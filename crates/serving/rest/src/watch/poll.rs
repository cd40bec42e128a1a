//! Long poll: the changes since the last answer, or the first ones to come.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use holdfast_gateway::api::{ApiError, Header, WatchItem};
use holdfast_kv::RevisionEvents;
use holdfast_runtime::Deadline;
use tokio::sync::watch;

use super::place::Place;
use super::{LAST_HEADER, Question, Source, Start, ahead_ms, name_of};
use crate::asked::ApiRequest;
use crate::forms::EntryJson;
use crate::problem::Problem;

/// Maximum number of events of an answer.
const EVENTS_MAX: usize = 1_000;
/// Bytes of events after which no more follow in the same answer.
const EVENTS_BYTES: usize = 1 << 20;

/// Longest time for finding changes from before the request, however short the client waits: if the
/// answer came before a large revision is read, the client would ask for the same again, forever.
/// Each range reports once it has none left, so the time is seldom used up.
const LOOK_MAX: Duration = Duration::from_secs(30);

/// The events of an answer, in JSON.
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

    /// Adds the events of one span and moves `place` behind each, until there is no more room.
    fn add(
        &mut self,
        question: &Question,
        place: &mut Place,
        (revisions, next, clock_ms, ahead_ms): (Vec<RevisionEvents>, Place, u64, i64),
    ) -> Result<(), ApiError> {
        let at = place.span_of(&revisions, &next).unwrap_or_default();
        for step in place.steps(at, revisions) {
            if self.is_full() {
                return Ok(());
            }
            if self.count > 0 {
                self.text.push(b',');
            }
            let event = Some(name_of(&step.event, clock_ms));
            let shown = EntryJson { event, ..question.shown(&step.event, ahead_ms) };
            let written = serde_json::to_writer(&mut self.text, &shown);
            written.map_err(|error| ApiError::Internal(error.to_string()))?;
            self.count += 1;
            place.pass(at, &step);
        }
        place.finish(at);
        place.reach(next);
        Ok(())
    }
}

/// Returns all changes from before the request that fit, or else the next ones until `until`.
/// `ahead_ms` returns the time by which the wall clock is ahead of the range that sends a header.
///
/// # Errors
/// The watch cannot go on, and has returned nothing yet.
async fn next_events(
    source: &mut Source,
    question: &Question,
    until: Deadline,
    ahead_ms: impl Fn(&Header) -> i64,
) -> Result<Events, ApiError> {
    let look = until.max(Deadline::after(LOOK_MAX));
    let mut reported = BTreeSet::new();
    // A split adds a range that has to report.
    let behind = |place: &Place| if question.start == Start::Now { 0 } else { place.ranges() };
    let mut events = Events::default();
    while !events.is_full() {
        // Changes that are ready are told together.
        let item = match events.count {
            _ if reported.len() < behind(&source.place) => look.limit(source.next()).await.ok(),
            0 => until.limit(source.next()).await.ok(),
            _ => source.next().now_or_never(),
        };
        match item {
            None => break,
            Some(Ok(WatchItem::Events { header, revisions, resume_token })) => {
                let next = Place::of(&resume_token)?;
                let told = (revisions, next, header.clock_ms, ahead_ms(&header));
                events.add(question, &mut source.place, told)?;
            }
            Some(Ok(WatchItem::Progress { header, resume_token })) => {
                reported.insert(header.range);
                source.place.reach(Place::of(&resume_token)?);
            }
            Some(Ok(_)) => {}
            // The next request meets it again.
            Some(Err(_)) if events.count > 0 => break,
            Some(Err(error)) => return Err(error),
        }
    }
    events.more = events.is_full() || reported.len() < behind(&source.place);
    Ok(events)
}

/// Answers with the next changes, or with none after `wait`.
pub(super) async fn answer(
    asked: ApiRequest,
    question: Question,
    wait: Duration,
) -> Result<Response, Problem> {
    let _place = asked.place()?;
    let until = Deadline::after(asked.gateway.limits().deadline(Some(wait)));
    let gateway = &asked.gateway;
    let call = &asked.call;
    let keyspace = &asked.keyspace;
    // Every range of this node reports once it has delivered all changes so far.
    let (_reports, mut progress) = watch::channel(0);
    progress.mark_changed();
    let start = &question.start;
    let source = Source::open(gateway, call, keyspace, &question, start, Some(progress)).await;
    let mut source = source.map_err(|error| asked.problem(&error))?;
    let ahead_ms = |header: &Header| ahead_ms(gateway, header);
    let events = next_events(&mut source, &question, until, ahead_ms).await;
    let events = events.map_err(|error| asked.problem(&error))?;
    let id = source.place.id();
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
    async fn ask(time: Duration, item: WatchItem) -> (usize, Place) {
        let first = async move {
            sleep(time).await;
            Ok(item)
        };
        let items = stream::once(first).chain(stream::pending()).boxed();
        let mut source = Source { items, held: None, place: Place::of(&token(4)).unwrap() };
        let question = Question {
            key: Bytes::new(),
            is_prefix: true,
            start: Start::From(Revision(5)),
            keys_only: false,
            previous: false,
        };
        let now = Deadline::after(Duration::ZERO);
        let events = next_events(&mut source, &question, now, |_| 0).await.unwrap();
        (events.count, source.place)
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_wait_gets_past_a_revision_that_takes_long_to_read() {
        let entry = Entry { key: "k".into(), ..Entry::default() };
        let event =
            Event { kind: EventKind::Put, entry, previous: Previous::Loaded(None), run: None };
        let revisions = vec![RevisionEvents { revision: Revision(5), events: vec![event] }];
        let header = Header::default();
        let item = WatchItem::Events { header, revisions, resume_token: token(5) };
        let answer = ask(Duration::from_secs(10), item).await;
        assert_eq!(answer, (1, Place::of(&token(5)).unwrap()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_wait_is_answered_once_nothing_is_left_to_read() {
        let soon = Deadline::after(Duration::from_secs(1));
        let item = WatchItem::Progress { header: Header::default(), resume_token: token(7) };
        assert_eq!(ask(Duration::ZERO, item).await, (0, Place::of(&token(7)).unwrap()));
        assert!(!soon.has_passed());
    }
}

//! Server-sent events: a stream that browsers and scripts continue where it broke.
//!
//! The id of each event is the place behind it. After a compaction that the client has missed, the
//! stream says so, and goes on with what happens from then on.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::StreamExt;
use holdfast_gateway::api::{ApiError, Header, Observer, Operation, WatchItem};
use holdfast_kv::RevisionEvents;
use holdfast_runtime::request::{Panicked, contain};
use holdfast_runtime::{interval, spawn};
use serde::Serialize;
use serde_json::json;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use super::place::Place;
use super::{Question, Source, Start, ahead_ms, name_of};
use crate::asked::ApiRequest;
use crate::problem::{Effect, Problem};

/// Pieces of the stream that wait for the client.
const PIECES_WAITING_MAX: usize = 4;
/// Length from which on a piece is passed on, bytes; a single event may be longer.
const PIECE_BYTES: usize = 64 * 1_024;
/// Longest silence of the stream, so that proxies keep it and a client that has left is noticed.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Time after which a browser connects again, milliseconds.
const AGAIN_MS: u64 = 1_000;

/// The client has left.
struct Left;

/// Counts an open watch until it is dropped.
struct Counted(Arc<dyn Observer>);

impl Counted {
    fn new(observer: &Arc<dyn Observer>) -> Self {
        observer.watch_opened();
        Self(observer.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.watch_closed();
    }
}

/// Appends an event. JSON contains no line breaks, so the data are one line.
fn write(text: &mut Vec<u8>, name: &str, place: Option<&Place>, data: &impl Serialize) {
    let begin = text.len();
    text.extend(format!("event: {name}\n").bytes());
    if let Some(place) = place {
        text.extend(format!("id: {}\n", place.id()).bytes());
    }
    text.extend(b"data: ");
    match serde_json::to_writer(&mut *text, data) {
        Ok(()) => text.extend(b"\n\n"),
        // Nothing that is sent here can fail; half an event would be worse than none.
        Err(_) => text.truncate(begin),
    }
}

/// A stream to one client.
struct Feed {
    asked: ApiRequest,
    question: Question,
    source: Source,
    pieces: mpsc::Sender<Bytes>,
    _place: OwnedSemaphorePermit,
    _counted: Counted,
}

/// Opens the stream.
pub(super) async fn answer(asked: ApiRequest, question: Question) -> Result<Response, Problem> {
    let _place = asked.place()?;
    let (source, lost) = match open(&asked, &question, &question.start).await {
        Ok(source) => (source, None),
        Err(error @ (ApiError::Compacted { .. } | ApiError::TokenOfOtherCluster))
            if matches!(question.start, Start::After(_)) =>
        {
            let source = open(&asked, &question, &Start::Now).await;
            (source.map_err(|error| asked.problem(&error))?, Some(error))
        }
        Err(error) => return Err(asked.problem(&error)),
    };
    let (pieces, receiver) = mpsc::channel(PIECES_WAITING_MAX);
    let _counted = Counted::new(asked.gateway.observer());
    let last_word = pieces.clone();
    let feed = Feed { asked, question, source, pieces, _place, _counted };
    let running = contain(Box::pin(feed.run(lost)));
    spawn(async move {
        if let Err(Panicked(id)) = running.await {
            // A client that has left does not get it.
            let _ = last_word.send(closed(&ApiError::Defect(id))).await;
        }
    });
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream")),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    let pieces = ReceiverStream::new(receiver).map(Ok::<_, Infallible>);
    // Nginx would collect the events.
    let unbuffered = [("x-accel-buffering", "no")];
    Ok((headers, unbuffered, Body::from_stream(pieces)).into_response())
}

async fn open(asked: &ApiRequest, question: &Question, start: &Start) -> Result<Source, ApiError> {
    Source::open(&asked.gateway, &asked.call, &asked.keyspace, question, start, None).await
}

/// Returns the last event of a stream that cannot go on.
fn closed(error: &ApiError) -> Bytes {
    let mut text = Vec::new();
    write(&mut text, "closed", None, &Problem::of(error, Effect::None));
    text.into()
}

impl Feed {
    /// Sends events until the client has left or the watch cannot go on; `lost` says that changes
    /// before its beginning are missing.
    async fn run(mut self, lost: Option<ApiError>) {
        let mut text = format!("retry: {AGAIN_MS}\n\n").into_bytes();
        match lost {
            Some(error) => self.write_lost(&mut text, &error),
            None => write(&mut text, "progress", Some(&self.source.place), &json!({})),
        }
        if self.pieces.send(text.into()).await.is_err() {
            return;
        }
        let mut beat = interval(SILENCE_MAX);
        loop {
            let item = tokio::select! {
                item = self.source.next() => item,
                () = self.pieces.closed() => return,
                () = beat.tick() => {
                    // A comment, which clients ignore.
                    if self.pieces.send(Bytes::from_static(b":\n\n")).await.is_err() {
                        return;
                    }
                    continue;
                }
            };
            beat.reset();
            let Err(error) = self.pass_on(item).await else { continue };
            if let Some(error) = error {
                let now = self.asked.gateway.now();
                self.asked.gateway.finished(Operation::Watch, None, Some(&error), now);
                // A client that has left does not get it.
                let _ = self.pieces.send(closed(&error)).await;
            }
            return;
        }
    }

    /// Sends an item.
    ///
    /// # Errors
    /// The error that ends the stream; none if the client has left.
    async fn pass_on(&mut self, item: Result<WatchItem, ApiError>) -> Result<(), Option<ApiError>> {
        let mut text = Vec::new();
        match item {
            Ok(WatchItem::Events { header, revisions, resume_token }) => {
                let next = Place::of(&resume_token).map_err(Some)?;
                return self.tell(revisions, next, &header).await.map_err(|Left| None);
            }
            Ok(WatchItem::Progress { resume_token, .. }) => {
                self.source.place.reach(Place::of(&resume_token).map_err(Some)?);
                write(&mut text, "progress", Some(&self.source.place), &json!({}));
            }
            Ok(_) => return Ok(()),
            Err(error @ ApiError::Compacted { .. }) => {
                let source = open(&self.asked, &self.question, &Start::Now).await;
                self.source = source.map_err(Some)?;
                self.write_lost(&mut text, &error);
            }
            Err(error) => return Err(Some(error)),
        }
        self.pieces.send(text.into()).await.map_err(|_| None)
    }

    /// Says that changes are missing: history was compacted before they could be sent.
    fn write_lost(&self, text: &mut Vec<u8>, error: &ApiError) {
        let problem = Problem::of(error, Effect::None);
        let problem = problem.with("read the keys again; the stream continues with new changes");
        write(text, "compacted", Some(&self.source.place), &problem);
    }

    /// Sends the events of one span, each with the place behind it.
    async fn tell(
        &mut self,
        revisions: Vec<RevisionEvents>,
        next: Place,
        header: &Header,
    ) -> Result<(), Left> {
        let ahead_ms = ahead_ms(&self.asked.gateway, header);
        let place = &mut self.source.place;
        let question = &self.question;
        let at = place.span_of(&revisions, &next).unwrap_or_default();
        let mut text = Vec::new();
        for step in place.steps(at, revisions) {
            place.pass(at, &step);
            let name = name_of(&step.event, header.clock_ms);
            write(&mut text, name, Some(&*place), &question.shown(&step.event, ahead_ms));
            if text.len() >= PIECE_BYTES {
                let piece = std::mem::take(&mut text).into();
                self.pieces.send(piece).await.map_err(|_| Left)?;
            }
        }
        place.finish(at);
        place.reach(next);
        match text.is_empty() {
            true => Ok(()),
            false => self.pieces.send(text.into()).await.map_err(|_| Left),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_has_the_form_that_browsers_read() {
        let mut text = Vec::new();
        write(&mut text, "put", None, &json!({ "value": "a\nb" }));
        write(&mut text, "delete", None, &json!({}));
        let expected = "event: put\ndata: {\"value\":\"a\\nb\"}\n\nevent: delete\ndata: {}\n\n";
        assert_eq!(String::from_utf8(text).unwrap(), expected);
    }
}

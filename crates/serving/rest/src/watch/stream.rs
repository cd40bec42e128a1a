//! A watch as a stream of server-sent events, which browsers and scripts resume after a disconnect.
//!
//! The ID of each event encodes the [`Cursor`] just after it. If history compaction has removed
//! changes that the client has not received, the stream sends a `compacted` event and continues
//! with new changes.
//!
//! A [`Source`] is the open watch, a cursor records what it has delivered, and a [`Problem`] is an
//! error in JSON.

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
use holdfast_runtime::account::SharedPermit;
use holdfast_runtime::account::{RequestMemory, ResponseFlow, StreamGate, checkpoint};
use holdfast_runtime::request::{Panicked, contain};
use holdfast_runtime::{interval, spawn};
use serde::Serialize;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::cursor::Cursor;
use super::{Source, Start, WatchQuery, ahead_ms, name_of};
use crate::problem::{Effect, Problem};
use crate::request::ApiRequest;

/// Maximum number of chunks of the stream that wait for the client.
const CHUNKS_WAITING_MAX: usize = 4;
/// The size at which a chunk is sent; a single event may be longer.
const CHUNK_BYTES: usize = 64 * 1_024;
/// Maximum idle time of the stream, so that proxies keep it open and a disconnect is noticed.
const IDLE_MAX: Duration = Duration::from_secs(15);
/// The time after which a browser reconnects.
const RECONNECT_MS: u64 = 1_000;

/// The error of a send to a client that has gone.
struct Disconnected;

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
fn write(text: &mut Vec<u8>, name: &str, cursor: Option<&Cursor>, data: &impl Serialize) {
    let begin = text.len();
    text.extend(format!("event: {name}\n").bytes());
    if let Some(cursor) = cursor {
        text.extend(format!("id: {}\n", cursor.id()).bytes());
    }
    text.extend(b"data: ");
    match serde_json::to_writer(&mut *text, data) {
        Ok(()) => text.extend(b"\n\n"),
        // Nothing that is sent here can fail; half an event would be worse than none.
        Err(_) => text.truncate(begin),
    }
}

/// The queue of the text that waits for the client, which is charged to the keyspace.
struct Chunks {
    sender: mpsc::Sender<Bytes>,
    memory: Option<RequestMemory>,
}

impl Chunks {
    async fn send(&self, text: Bytes) -> Result<(), Disconnected> {
        let text = match &self.memory {
            Some(memory) => memory.charge_frame(text),
            None => text,
        };
        self.sender.send(text).await.map_err(|_| Disconnected)
    }
}

/// A stream to one client.
struct EventStream {
    request: ApiRequest,
    query: WatchQuery,
    source: Source,
    chunks: Chunks,
    /// One of the node's limited permits for requests that wait.
    _permit: SharedPermit,
    _counted: Counted,
}

/// Opens the stream.
pub(super) async fn serve(request: ApiRequest, query: WatchQuery) -> Result<Response, Problem> {
    let _permit = request.wait_permit()?;
    let (source, lost) = match open(&request, &query, &query.start).await {
        Ok(source) => (source, None),
        Err(error @ (ApiError::Compacted { .. } | ApiError::TokenOfOtherCluster))
            if matches!(query.start, Start::After(_)) =>
        {
            let source = open(&request, &query, &Start::Now).await;
            (source.map_err(|error| request.problem(&error))?, Some(error))
        }
        Err(error) => return Err(request.problem(&error)),
    };
    let (chunks, receiver) = mpsc::channel(CHUNKS_WAITING_MAX);
    let _counted = Counted::new(request.gateway.observer());
    let on_panic = chunks.clone();
    let chunks = Chunks { sender: chunks, memory: RequestMemory::current() };
    let stream = EventStream { request, query, source, chunks, _permit, _counted };
    let running = contain(Box::pin(stream.run(lost)));
    spawn(async move {
        if let Err(Panicked(id)) = running.await {
            // This fails if the client has disconnected, which does no harm.
            let _ = on_panic.send(closed(&ApiError::Defect(id))).await;
        }
    });
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream")),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ];
    let chunks = ReceiverStream::new(receiver).map(Ok::<_, Infallible>);
    // Nginx would otherwise buffer the events.
    let unbuffered = [("x-accel-buffering", "no")];
    Ok((headers, unbuffered, Body::from_stream(chunks)).into_response())
}

async fn open(request: &ApiRequest, query: &WatchQuery, start: &Start) -> Result<Source, ApiError> {
    Source::open(&request.gateway, &request.call, &request.keyspace, query, start, None).await
}

/// Returns the last event of a stream that has failed.
fn closed(error: &ApiError) -> Bytes {
    let mut text = Vec::new();
    // `Effect::None`: the failed request has changed nothing.
    write(&mut text, "closed", None, &Problem::of(error, Effect::None));
    text.into()
}

impl EventStream {
    /// Sends events until the client disconnects or the watch fails. `lost` is the reason why
    /// earlier changes are missing, if any are.
    async fn run(mut self, lost: Option<ApiError>) {
        let mut text = format!("retry: {RECONNECT_MS}\n\n").into_bytes();
        match lost {
            Some(error) => self.write_lost(&mut text, &error),
            None => write(&mut text, "progress", Some(&self.source.cursor), &json!({})),
        }
        if self.chunks.send(text.into()).await.is_err() {
            return;
        }
        let mut heartbeat = interval(IDLE_MAX);
        let memory = self.chunks.memory.as_ref();
        let mut gate = memory.and_then(|memory| StreamGate::new(memory, ResponseFlow::Events));
        loop {
            checkpoint().await;
            let item = tokio::select! {
                item = StreamGate::pass(gate.as_mut(), self.source.next()) => item,
                () = self.chunks.sender.closed() => return,
                () = heartbeat.tick() => {
                    // A comment, which clients ignore.
                    if self.chunks.send(Bytes::from_static(b":\n\n")).await.is_err() {
                        return;
                    }
                    continue;
                }
            };
            heartbeat.reset();
            let Err(error) = self.send_item(item).await else { continue };
            if let Some(error) = error {
                let now = self.request.gateway.now();
                self.request.gateway.finished(Operation::Watch, None, Some(&error), now);
                // This fails if the client has disconnected, which does no harm.
                let _ = self.chunks.send(closed(&error)).await;
            }
            return;
        }
    }

    /// Sends an item.
    ///
    /// # Errors
    /// The error that ends the stream, or `None` if the client has disconnected.
    async fn send_item(
        &mut self,
        item: Result<WatchItem, ApiError>,
    ) -> Result<(), Option<ApiError>> {
        let mut text = Vec::new();
        match item {
            Ok(WatchItem::Events { header, revisions, resume_token }) => {
                let next = Cursor::of(&resume_token).map_err(Some)?;
                return self
                    .send_events(revisions, next, &header)
                    .await
                    .map_err(|Disconnected| None);
            }
            Ok(WatchItem::Progress { resume_token, .. }) => {
                self.source.cursor.reach(Cursor::of(&resume_token).map_err(Some)?);
                write(&mut text, "progress", Some(&self.source.cursor), &json!({}));
            }
            Ok(_) => return Ok(()),
            Err(error @ ApiError::Compacted { .. }) => {
                let source = open(&self.request, &self.query, &Start::Now).await;
                self.source = source.map_err(Some)?;
                self.write_lost(&mut text, &error);
            }
            Err(error) => return Err(Some(error)),
        }
        self.chunks.send(text.into()).await.map_err(|_| None)
    }

    /// Appends the event that reports changes that were compacted before they could be sent.
    fn write_lost(&self, text: &mut Vec<u8>, error: &ApiError) {
        let problem = Problem::of(error, Effect::None);
        let problem = problem.with("read the keys again; the stream continues with new changes");
        write(text, "compacted", Some(&self.source.cursor), &problem);
    }

    /// Sends the events of one span, each with the cursor after it as its ID.
    async fn send_events(
        &mut self,
        revisions: Vec<RevisionEvents>,
        next: Cursor,
        header: &Header,
    ) -> Result<(), Disconnected> {
        let ahead_ms = ahead_ms(&self.request.gateway, header);
        let cursor = &mut self.source.cursor;
        let query = &self.query;
        let at = cursor.span_of(&revisions, &next).unwrap_or_default();
        let mut text = Vec::new();
        for step in cursor.steps(at, revisions) {
            cursor.pass(at, &step);
            let name = name_of(&step.event, header.clock_ms);
            write(&mut text, name, Some(&*cursor), &query.shown(&step.event, ahead_ms));
            if text.len() >= CHUNK_BYTES {
                let chunk = std::mem::take(&mut text).into();
                self.chunks.send(chunk).await?;
            }
        }
        cursor.finish(at);
        cursor.reach(next);
        if text.is_empty() {
            return Ok(());
        }
        self.chunks.send(text.into()).await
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

//! Watch responses with more events or previous versions than a watch holds in memory.
//!
//! The deletion of an interval or the expiry of a lease can remove gigabytes in one revision. The
//! replica then omits the previous versions, and this module reads them at the revision before
//! their event. The keys of such a bulk deletion arrive packed into *runs*, each one event for many
//! keys, and are unpacked a few at a time.
//!
//! The message is never in memory as a whole: a first pass measures its parts, and a second pass
//! produces them while it is sent.
//!
//! A *part* is a group of events encoded at one time. If the client allows *fragments* (etcd's way
//! to divide a watch response), each part is a message of its own. An event's *previous version* is
//! etcd's `prev_kv`, and `previous` says whether the client wants it.

use std::ops::Range;
use std::time::Duration;

use holdfast_gateway::api::{ApiError, Header};
use holdfast_gateway::auth::Identity;
use holdfast_grpc::LongMessages;
use holdfast_kv::{Event as Change, RevisionEvents};
use holdfast_runtime::account::{Charge, RequestMemory};
use holdfast_runtime::request::contain;
use holdfast_runtime::{Deadline, spawn};
use holdfast_wire::etcd::etcdserverpb::WatchResponse;
use holdfast_wire::etcd::mvccpb::Event;
use prost::Message;
use tokio::sync::oneshot;

use super::WORKING_BYTES;
use super::layout::{PART_BYTES, PartSource, ResponseLayout, SizeAndHash, split};
use super::reader::PinnedReader;
use crate::call::{RequestContext, RequestError, Service};
use crate::key_value;

/// Number of the field `WatchResponse.events`.
const WATCH_EVENTS: u32 = 11;
/// Keys of a run that are unpacked at a time.
const UNPACKED_KEYS_MAX: usize = 1_024;

impl Service {
    /// Whether an event lacks a previous version that the history may still have.
    pub(crate) fn lacks_previous(
        &self,
        context: &RequestContext,
        response: &WatchResponse,
    ) -> bool {
        response.events.iter().rfind(|event| lacks_previous(event)).is_some_and(|newest| {
            let oldest = self.gateway.keyspace_status(&context.keyspace).oldest;
            revision_of(newest) > oldest.0.cast_signed()
        })
    }

    /// Returns `response` with all previous versions, in fragments if `fragment_bytes` is given.
    pub(crate) async fn with_all_previous(
        self,
        mut context: RequestContext,
        header: Header,
        mut response: WatchResponse,
        fragment_bytes: Option<usize>,
    ) -> Result<LongMessages, RequestError> {
        // The watch is authorized for these keys, and outlives the token that it was opened with.
        context.call.identity = Identity::system();
        let reader = PinnedReader::new(&self, &context, header, false);
        let held = self.reserve_for_watch(WORKING_BYTES).await?;
        let events = std::mem::take(&mut response.events);
        let part_bytes = part_bytes(&response, fragment_bytes);
        let mut parts = Vec::new();
        for events in events.chunk_by(is_same_revision) {
            for (part, measure) in split(measure(&reader, events).await?.into_iter(), part_bytes) {
                parts.push((PartSource::Events(events[part].to_vec()), measure));
            }
        }
        Ok(messages(&response, parts, fragment_bytes.is_some())?.send(reader, held.into()))
    }

    /// Returns `response` with the events of `revisions`, some of which are packed into runs.
    ///
    /// A separate task prepares it, because a stream is polled only while its client reads, and
    /// would keep its memory meanwhile.
    pub(crate) async fn with_runs(
        self,
        context: RequestContext,
        header: Header,
        response: WatchResponse,
        revisions: Vec<RevisionEvents>,
        previous: bool,
        fragment_bytes: Option<usize>,
    ) -> Result<LongMessages, RequestError> {
        let plan = self.plan_runs(context, header, response, revisions, previous, fragment_bytes);
        let (mut sender, planned) = oneshot::channel();
        spawn(contain(RequestMemory::inherit(Box::pin(async move {
            tokio::select! {
                messages = plan => drop(sender.send(messages)),
                () = sender.closed() => {}
            }
        }))));
        planned.await.map_err(|_| ApiError::Internal("cannot prepare the events".into()))?
    }

    async fn plan_runs(
        self,
        mut context: RequestContext,
        header: Header,
        response: WatchResponse,
        revisions: Vec<RevisionEvents>,
        previous: bool,
        fragment_bytes: Option<usize>,
    ) -> Result<LongMessages, RequestError> {
        context.call.identity = Identity::system();
        let reader = PinnedReader::new(&self, &context, header, false);
        let working_bytes = if previous { WORKING_BYTES } else { PART_BYTES };
        let held = self.reserve_for_watch(working_bytes).await?;
        let part_bytes = part_bytes(&response, fragment_bytes);
        let mut parts = Vec::new();
        for revision in revisions {
            for first in (0..revision.count()).step_by(UNPACKED_KEYS_MAX) {
                let chunk = slice(&revision.events, first..first + UNPACKED_KEYS_MAX);
                let measures = measure_packed(&reader, chunk.clone(), previous).await?;
                for (part, measure) in split(measures.into_iter(), part_bytes) {
                    parts.push((
                        PartSource::Packed { changes: slice(&chunk, part), previous },
                        measure,
                    ));
                }
            }
        }
        Ok(messages(&response, parts, fragment_bytes.is_some())?.send(reader, held.into()))
    }

    /// Waits for the working memory of a response. A watch has no deadline, and only falls behind.
    async fn reserve_for_watch(&self, bytes: usize) -> Result<Charge, ApiError> {
        self.gateway.reserve_response(bytes, Deadline::after(Duration::MAX)).await
    }
}

/// Returns the changes of the keys at these positions, without unpacking runs.
fn slice(changes: &[Change], mut positions: Range<usize>) -> Vec<Change> {
    let mut found = Vec::with_capacity(1);
    for change in changes {
        let count = change.count();
        if positions.start < count.min(positions.end) {
            found.extend(change.slice(positions.clone()));
        }
        positions = positions.start.saturating_sub(count)..positions.end.saturating_sub(count);
    }
    found
}

async fn measure_packed(
    reader: &PinnedReader,
    changes: Vec<Change>,
    previous: bool,
) -> Result<Vec<SizeAndHash>, RequestError> {
    if previous {
        return measure(reader, &unpacked(&changes)).await;
    }
    let of_event = |event| SizeAndHash::of(WATCH_EVENTS, &event);
    let of_all = move || unpacked(&changes).into_iter().map(of_event).collect();
    Ok(reader.gateway().in_background(of_all).await?)
}

/// Returns an event for each key of `changes`.
pub(super) fn unpacked(changes: &[Change]) -> Vec<Event> {
    changes.iter().cloned().flat_map(Change::unpack).map(crate::watch::event).collect()
}

/// Returns the size of the events in one part of `response`.
fn part_bytes(response: &WatchResponse, fragment_bytes: Option<usize>) -> usize {
    let fragment = WatchResponse { fragment: true, ..response.clone() };
    let bytes = fragment_bytes.unwrap_or(usize::MAX).min(PART_BYTES);
    bytes.saturating_sub(fragment.encoded_len() + 1)
}

/// Returns `response` with the events of `parts`: in one message, or in a fragment for each.
fn messages(
    response: &WatchResponse,
    mut parts: Vec<(PartSource, SizeAndHash)>,
    is_fragmented: bool,
) -> Result<ResponseLayout, RequestError> {
    let fragment = WatchResponse { fragment: true, ..response.clone() };
    let last = parts.split_off(if is_fragmented { parts.len().saturating_sub(1) } else { 0 });
    let mut layout = ResponseLayout::default();
    for part in parts {
        layout.append(message(&fragment, vec![part])?);
    }
    layout.append(message(response, last)?);
    Ok(layout)
}

/// Adds the missing previous versions to events of one revision. As in etcd, a version that has
/// been compacted stays missing.
pub(super) async fn with_previous(
    reader: &PinnedReader,
    mut events: Vec<Event>,
) -> Result<Vec<Event>, RequestError> {
    let before = events.first().map_or(0, revision_of) - 1;
    let lacking: Vec<_> = events.iter_mut().filter(|event| lacks_previous(event)).collect();
    let keys: Vec<_> = lacking.iter().flat_map(|one| &one.kv).map(|kv| kv.key.clone()).collect();
    let found = match reader.look_up(&keys, before).await {
        Err(failure) if failure.is_compacted() => Vec::new(),
        found => found?,
    };
    for (event, previous) in lacking.into_iter().zip(found) {
        event.prev_kv = previous.map(key_value);
    }
    Ok(events)
}

/// Measures the events of one revision. The sizes of their previous versions are unknown, so the
/// number of events in a read adapts to those before them.
async fn measure(
    reader: &PinnedReader,
    events: &[Event],
) -> Result<Vec<SizeAndHash>, RequestError> {
    let count_max = reader.gateway().limits().transaction_operations_max;
    let mut measures = Vec::with_capacity(events.len());
    let mut count = 1;
    while measures.len() < events.len() {
        let batch = events[measures.len()..].iter().take(count).cloned().collect();
        match with_previous(reader, batch).await {
            Ok(batch) => {
                let bytes = batch.iter().map(Event::encoded_len).sum::<usize>();
                count = (count * PART_BYTES / bytes.max(1)).clamp(1, count_max.min(2 * count));
                measures.extend(batch.iter().map(|event| SizeAndHash::of(WATCH_EVENTS, event)));
            }
            Err(failure) if failure.is_result_too_large() && count > 1 => count = 1,
            Err(failure) => return Err(failure),
        }
    }
    Ok(measures)
}

fn message(
    head: &WatchResponse,
    parts: Vec<(PartSource, SizeAndHash)>,
) -> Result<ResponseLayout, RequestError> {
    let mut layout = ResponseLayout::of(head);
    for (source, measure) in parts {
        layout.defer(WATCH_EVENTS, source, measure);
    }
    layout.framed()
}

/// Whether an event has no previous version, although it does not create its key.
fn lacks_previous(event: &Event) -> bool {
    event.prev_kv.is_none() && event.kv.as_ref().is_some_and(|kv| kv.version != 1)
}

fn is_same_revision(a: &Event, b: &Event) -> bool {
    revision_of(a) == revision_of(b)
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

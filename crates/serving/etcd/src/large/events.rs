//! Watch responses with more previous versions than a replica delivers with one revision.
//!
//! A deletion of a range or the expiry of a lease can remove gigabytes in one revision. The
//! versions that the replica has left out are read here, at the revision before their event.

use holdfast_gateway::api::Header;
use holdfast_gateway::auth::Identity;
use holdfast_grpc::LongMessages;
use holdfast_wire::etcd::etcdserverpb::WatchResponse;
use holdfast_wire::etcd::mvccpb::Event;
use prost::Message;

use super::WORKING_BYTES;
use super::layout::{Layout, Measure, PART_BYTES, Source, split};
use super::reader::Reader;
use crate::call::{Failure, KeyspaceCall, Service};
use crate::key_value;

/// Number of the field `WatchResponse.events`.
const WATCH_EVENTS: u32 = 11;

impl Service {
    /// Whether an event lacks a previous version that the history may still have.
    pub(crate) fn lacks_previous(&self, asked: &KeyspaceCall, response: &WatchResponse) -> bool {
        response.events.iter().rfind(|event| lacks_previous(event)).is_some_and(|newest| {
            let oldest = self.gateway.keyspace_status(&asked.keyspace).oldest;
            revision_of(newest) > oldest.0.cast_signed()
        })
    }

    /// Returns `response` with all previous versions, in fragments if `fragment_bytes` is given.
    pub(crate) async fn with_all_previous(
        self,
        mut asked: KeyspaceCall,
        header: Header,
        mut response: WatchResponse,
        fragment_bytes: Option<usize>,
    ) -> Result<LongMessages, Failure> {
        // The watch is authorized for these keys, and outlives the token that it was opened with.
        asked.call.identity = Identity::system();
        let reader = Reader::new(&self, &asked, header, false);
        let held = self.gateway.hold_answer(WORKING_BYTES, reader.deadline()).await?;
        let events = std::mem::take(&mut response.events);
        let fragment = WatchResponse { fragment: true, ..response.clone() };
        let part_bytes = fragment_bytes.unwrap_or(usize::MAX).min(PART_BYTES);
        let part_bytes = part_bytes.saturating_sub(fragment.encoded_len() + 1);
        let mut parts = Vec::new();
        for events in events.chunk_by(is_same_revision) {
            for (part, measure) in split(measure(&reader, events).await?.into_iter(), part_bytes) {
                parts.push((Source::Events(events[part].to_vec()), measure));
            }
        }
        let fragments = if fragment_bytes.is_some() { parts.len().saturating_sub(1) } else { 0 };
        let last = parts.split_off(fragments);
        let mut layout = Layout::default();
        for part in parts {
            layout.append(message(&fragment, vec![part])?);
        }
        layout.append(message(&response, last)?);
        Ok(layout.send(reader, held))
    }
}

/// Adds the missing previous versions to events of one revision. As in etcd, a version that has
/// been compacted stays missing.
pub(super) async fn with_previous(
    reader: &Reader,
    mut events: Vec<Event>,
) -> Result<Vec<Event>, Failure> {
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
async fn measure(reader: &Reader, events: &[Event]) -> Result<Vec<Measure>, Failure> {
    let count_max = reader.gateway().limits().transaction_operations_max;
    let mut measures = Vec::with_capacity(events.len());
    let mut count = 1;
    while measures.len() < events.len() {
        let batch = events[measures.len()..].iter().take(count).cloned().collect();
        match with_previous(reader, batch).await {
            Ok(batch) => {
                let bytes = batch.iter().map(Event::encoded_len).sum::<usize>();
                count = (count * PART_BYTES / bytes.max(1)).clamp(1, count_max.min(2 * count));
                measures.extend(batch.iter().map(|event| Measure::of(WATCH_EVENTS, event)));
            }
            Err(failure) if failure.is_result_too_large() && count > 1 => count = 1,
            Err(failure) => return Err(failure),
        }
    }
    Ok(measures)
}

fn message(head: &WatchResponse, parts: Vec<(Source, Measure)>) -> Result<Layout, Failure> {
    let mut layout = Layout::of(head);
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

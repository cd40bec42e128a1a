//! The watch stream of service `Kv`, which multiplexes many watches on one gRPC stream.
//!
//! A [`Multiplexer`] reads the client's requests (create, cancel, progress) and polls the open
//! watches. It has no task and no queue, and runs only when the transport polls for the next
//! response. If the client does not read, its watches are no longer polled, and later catch up from
//! history at the client's pace. So memory stays bounded.
//!
//! The `Gateway` routes requests to *ranges* (shards), and a `CallContext` is the caller's identity
//! and deadline. A watch yields *items*, such as its creation, events, or a *progress* report: the
//! revision up to which everything was delivered.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::AbortHandle;
use futures_util::stream::{self, Abortable, BoxStream, SelectAll};
use holdfast_gateway::api::{
    ApiError, ApiStream, CallContext, Gateway, Observer, Operation, Watch, WatchItem,
};
use holdfast_gateway::{convert, response_deadline};
use holdfast_kv::{RevisionEvents, UNPACKED_EVENTS_MAX};
use holdfast_model::{RangeId, Revision};
use holdfast_runtime::account::checkpoint;
use holdfast_wire::v1::{self, watch_request::Request as RequestKind};
use tokio::sync::watch;
use tonic::{Status, Streaming};

/// Bytes of events in one part of a fragmented response; a single event may be larger.
const PART_BYTES: usize = 1024 * 1024;

type ResponseResult = Result<v1::WatchResponse, Status>;
/// Responses that are built only when they can be sent.
type Responses = Box<dyn Iterator<Item = v1::WatchResponse> + Send>;

/// Serves one watch stream until the client ends it.
pub(super) fn serve(
    gateway: Gateway,
    call: CallContext,
    requests: Streaming<v1::WatchRequest>,
) -> BoxStream<'static, ResponseResult> {
    let multiplexer = Box::new(Multiplexer {
        gateway,
        call,
        requests,
        is_reading: true,
        outgoing: single(None),
        progress: watch::Sender::new(0),
        watches: BTreeMap::new(),
        items: SelectAll::new(),
    });
    let next = |mut multiplexer: Box<Multiplexer>| async move {
        Some((multiplexer.next().await?, multiplexer))
    };
    stream::unfold(multiplexer, next).boxed()
}

/// An item of one watch, with the watch's id.
struct TaggedItem {
    id: u64,
    item: Result<WatchItem, ApiError>,
}

/// An open watch, which ends and is no longer counted when this is dropped.
struct OpenWatch {
    handle: AbortHandle,
    /// Counts the open watches for the metrics.
    observer: Arc<dyn Observer>,
    /// Whether the client can reassemble a response that is sent in parts.
    parts: bool,
}

impl OpenWatch {
    fn new(handle: AbortHandle, observer: Arc<dyn Observer>, parts: bool) -> Self {
        observer.watch_opened();
        Self { handle, observer, parts }
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.handle.abort();
        self.observer.watch_closed();
    }
}

struct Multiplexer {
    gateway: Gateway,
    call: CallContext,
    requests: Streaming<v1::WatchRequest>,
    /// Whether the client may send more requests.
    is_reading: bool,
    /// The rest of the responses to the last request or item.
    outgoing: Responses,
    /// Counts the client's requests for progress; every watch follows it.
    progress: watch::Sender<u64>,
    watches: BTreeMap<u64, OpenWatch>,
    items: SelectAll<BoxStream<'static, TaggedItem>>,
}

impl Multiplexer {
    /// Returns the next response; `None` once there are neither watches nor further requests.
    async fn next(&mut self) -> Option<ResponseResult> {
        loop {
            checkpoint().await;
            if let Some(response) = self.outgoing.next() {
                return Some(Ok(response));
            }
            if !self.is_reading && self.watches.is_empty() {
                return None;
            }
            self.outgoing = tokio::select! {
                request = self.requests.next(), if self.is_reading => match request {
                    Some(Ok(request)) => single(self.on_request(request)),
                    Some(Err(status)) => {
                        // The stream broke or was rejected, so this is its last response.
                        self.is_reading = false;
                        self.watches.clear();
                        return Some(Err(status));
                    }
                    // A client that sends no more requests keeps its watches.
                    None => {
                        self.is_reading = false;
                        single(None)
                    }
                },
                Some(tagged) = self.items.next(), if !self.items.is_empty() => self.on_item(tagged),
                else => return None,
            };
        }
    }

    fn on_request(&mut self, request: v1::WatchRequest) -> Option<v1::WatchResponse> {
        match request.request {
            Some(RequestKind::Create(create)) => self.create(create),
            Some(RequestKind::Cancel(cancel)) => {
                drop(self.watches.remove(&cancel.watch_id)?);
                Some(v1::WatchResponse {
                    watch_id: cancel.watch_id,
                    canceled: true,
                    ..Default::default()
                })
            }
            Some(RequestKind::Progress(_)) => {
                self.progress.send_modify(|count| *count += 1);
                None
            }
            None => {
                let error =
                    ApiError::Invalid("watch request must set create, cancel or progress".into());
                Some(refused(0, &error))
            }
        }
    }

    fn create(&mut self, create: v1::WatchCreate) -> Option<v1::WatchResponse> {
        let id = create.watch_id;
        let limit = self.gateway.limits().watches_per_stream_max;
        if self.watches.contains_key(&id) {
            let error =
                ApiError::Invalid(format!("watch_id {id} is already in use on this stream"));
            return Some(refused(id, &error));
        }
        if self.watches.len() >= limit {
            let error = ApiError::too_large("number of watches on the stream", limit, limit + 1);
            return Some(refused(id, &error));
        }
        let mut call = self.call.clone();
        call.direct = create.direct;
        call.deadline = response_deadline(self.gateway.limits().deadline(None));
        let parts = create.parts;
        let items = self.gateway.watch(&call, watch_of(create, self.progress.subscribe()));
        let (handle, registration) = AbortHandle::new_pair();
        let open = OpenWatch::new(handle, self.gateway.observer().clone(), parts);
        self.watches.insert(id, open);
        self.items.push(with_id(id, Abortable::new(items, registration)));
        None
    }

    /// Returns the responses for an item; none if the client has cancelled its watch.
    fn on_item(&mut self, tagged: TaggedItem) -> Responses {
        let TaggedItem { id, item } = tagged;
        // The cancellation of this watch has been confirmed, and nothing may follow that.
        let Some(parts) = self.watches.get(&id).map(|open| open.parts) else { return single(None) };
        let item = if parts { item } else { item.map(in_one_message) };
        let error = match &item {
            Ok(WatchItem::Canceled { error, .. }) | Err(error) => Some(error),
            Ok(_) => None,
        };
        if let Some(error) = error {
            let now = self.gateway.now();
            self.gateway.finished(Operation::Watch, None, Some(error), now);
            self.watches.remove(&id);
        }
        match item {
            Ok(item) => responses(id, item, if parts { PART_BYTES } else { usize::MAX }),
            Err(error) => single(Some(refused(id, &error))),
        }
    }
}

fn single(response: Option<v1::WatchResponse>) -> Responses {
    Box::new(response.into_iter())
}

/// Cancels a watch at a bulk deletion, which only a response in parts sends in bounded memory.
fn in_one_message(item: WatchItem) -> WatchItem {
    let WatchItem::Events { revisions, .. } = &item else { return item };
    let Some(bulk) = revisions.iter().find(|changes| changes.has_runs()) else { return item };
    let error = ApiError::Invalid(format!(
        "revision {} has {} events, which exceeds the limit of {UNPACKED_EVENTS_MAX} for one \
         message; create the watch with `parts`",
        bulk.revision.0,
        bulk.count()
    ));
    WatchItem::Canceled { error, resume_token: <_>::default() }
}

fn with_id(id: u64, items: Abortable<ApiStream<WatchItem>>) -> BoxStream<'static, TaggedItem> {
    items.map(move |item| TaggedItem { id, item }).boxed()
}

fn watch_of(create: v1::WatchCreate, progress: watch::Receiver<u64>) -> Watch {
    Watch {
        keyspace: create.keyspace,
        // A slice would keep the whole receive buffer in memory while the watch is open.
        key: create.key.to_vec().into(),
        prefix: create.prefix,
        end: None,
        from: Revision(create.from_revision),
        resume_token: create.resume_token,
        previous: create.previous,
        no_puts: create.no_puts,
        no_deletes: create.no_deletes,
        no_tokens: false,
        compact_tokens: true,
        range: RangeId(create.range_id),
        progress: Some(progress),
        needs_leader: true,
    }
}

/// Returns the response for a watch that could not be created: created and cancelled at once.
fn refused(watch_id: u64, error: &ApiError) -> v1::WatchResponse {
    v1::WatchResponse {
        watch_id,
        created: true,
        canceled: true,
        cancel_error: Some(error.info()),
        ..Default::default()
    }
}

/// Returns the response to an item, in parts if its events exceed `part_bytes`. Only the last part
/// has the resume token, so a client that loses one part receives all of them again.
fn responses(watch_id: u64, item: WatchItem, part_bytes: usize) -> Responses {
    let response = v1::WatchResponse { watch_id, ..Default::default() };
    single(Some(match item {
        WatchItem::Created { header, resume_token } => v1::WatchResponse {
            header: Some(convert::header(&header)),
            created: true,
            resume_token,
            ..response
        },
        WatchItem::Events { header, revisions, resume_token } => {
            let is_bulk = revisions.iter().any(RevisionEvents::has_runs);
            let part_bytes = if is_bulk { convert::BULK_PART_BYTES } else { part_bytes };
            let events = revisions.into_iter().flat_map(RevisionEvents::unpack);
            let part = move |(events, more): (_, bool)| v1::WatchResponse {
                header: Some(convert::header(&header)),
                events,
                more,
                resume_token: if more { <_>::default() } else { resume_token.clone() },
                ..response.clone()
            };
            return Box::new(convert::event_parts(events, part_bytes).map(part));
        }
        WatchItem::Progress { header, resume_token } => v1::WatchResponse {
            header: Some(convert::header(&header)),
            progress: true,
            resume_token,
            ..response
        },
        WatchItem::Canceled { error, resume_token } => v1::WatchResponse {
            canceled: true,
            cancel_error: Some(error.info()),
            resume_token,
            ..response
        },
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_too_large_for_a_message_comes_in_parts_and_its_token_last() {
        use holdfast_kv::{Entry, Event, EventKind, Previous};
        let event = |bytes: usize| {
            let entry = Entry { value: vec![0; bytes].into(), ..Default::default() };
            Event { kind: EventKind::Put, entry, previous: Previous::OnDemand, run: None }
        };
        let events = [10, 700 * 1024, 700 * 1024, 3 * PART_BYTES, 10].map(event);
        let item = || WatchItem::Events {
            header: <_>::default(),
            revisions: vec![RevisionEvents { revision: Revision(2), events: events.to_vec() }],
            resume_token: "t".into(),
        };
        let parts: Vec<_> = responses(7, item(), PART_BYTES).collect();
        assert_eq!(responses(7, item(), usize::MAX).count(), 1);
        let events = events.map(convert::event);
        let (last, before) = parts.split_last().unwrap();
        assert_eq!(before.len(), 3);
        assert!(before.iter().all(|part| part.more && part.resume_token.is_empty()));
        assert!(!last.more && last.resume_token == "t");
        assert!(parts.iter().all(|part| part.watch_id == 7));
        assert_eq!(parts.into_iter().flat_map(|part| part.events).collect::<Vec<_>>(), events);
    }
}

//! One watch of an etcd watch stream: the conversion of its request, its opening, and its state.
//!
//! A *progress report* is an item without events, which says that the watch has delivered
//! everything up to a revision. The gateway sends one each time a counter channel is incremented. A
//! watch with `progress_notify` has its own channel; the others share the stream's.
//!
//! The *gateway* is the part of the node that routes requests to replicas.

use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use holdfast_gateway::api::{ApiError, ApiStream, Header, Observer, Watch, WatchItem};
use holdfast_model::Revision;
use holdfast_runtime::{ReadyQueue, ReadyWaker};
use holdfast_wire::etcd::etcdserverpb::WatchCreateRequest;
use holdfast_wire::etcd::etcdserverpb::watch_create_request::FilterType;
use tokio::sync::watch;

use crate::call::{RequestContext, Service};
use crate::{EtcdError, ResponseBuilder};

/// Stands for "every key from here on" as the end of an interval, and for "the first key"
/// as its start.
const ZERO: &[u8] = &[0];

/// A watch as a client requests it.
pub(super) struct RequestedWatch {
    pub id: i64,
    /// Whether the client left the choice of the id to the server.
    pub has_automatic_id: bool,
    /// Whether the client wants periodic progress notifications.
    pub notify: bool,
    /// Whether a large response may be sent in fragments.
    pub fragment: bool,
    /// The request to the gateway.
    watch: Watch,
}

impl RequestedWatch {
    /// Converts a request; the caller chooses the final id.
    ///
    /// # Errors
    /// The reason for the rejection, in etcd's words.
    pub fn of(create: WatchCreateRequest) -> Result<Self, String> {
        let from = u64::try_from(create.start_revision);
        let from = from.map_err(|_| EtcdError::Compacted.to_string())?;
        let has = |kind: FilterType| create.filters.contains(&kind.into());
        let no_puts = has(FilterType::Noput);
        let no_deletes = has(FilterType::Nodelete);
        // Copies, because a slice would keep the whole receive buffer alive with the watch.
        let key = Bytes::copy_from_slice(if create.key.is_empty() { ZERO } else { &create.key });
        let end = match create.range_end {
            end if end.is_empty() => None,
            end if end.as_ref() == ZERO => Some(Bytes::new()),
            end if end <= key => return Err("mvcc: watcher range is empty".to_owned()),
            end => Some(Bytes::copy_from_slice(&end)),
        };
        let watch = Watch {
            key,
            end,
            from: Revision(from),
            previous: create.prev_kv,
            no_puts,
            no_deletes,
            // etcd's clients resume by revision, so items need no resume tokens.
            no_tokens: true,
            ..Watch::default()
        };
        let notify = create.progress_notify;
        let fragment = create.fragment;
        Ok(Self { id: create.watch_id, has_automatic_id: false, notify, fragment, watch })
    }

    /// Returns the revision after which the watch begins if it is created at `now`.
    pub fn begins_after(&self, now: Revision) -> i64 {
        i64::try_from(self.watch.from.0.checked_sub(1).unwrap_or(now.0)).unwrap_or(i64::MAX)
    }
}

/// The result of opening a watch.
pub(super) struct OpenResult {
    pub requested: RequestedWatch,
    /// The node's state when the watch began, and the items from then on.
    pub begun: Result<(Header, WatchChannels), ApiError>,
}

/// The items of a watch, and its own channel for progress requests if it has one.
pub(super) type WatchChannels = (ApiStream<WatchItem>, Option<watch::Sender<u64>>);

/// Opens a watch. It follows the shared channel `progress`, unless it wants its own notifications.
pub(super) fn open(
    service: Service,
    context: RequestContext,
    requested: RequestedWatch,
    progress: watch::Receiver<u64>,
) -> BoxFuture<'static, OpenResult> {
    async move {
        let begun = begin(&service, &context, &requested, progress).await;
        OpenResult { requested, begun }
    }
    .boxed()
}

async fn begin(
    service: &Service,
    context: &RequestContext,
    requested: &RequestedWatch,
    progress: watch::Receiver<u64>,
) -> Result<(Header, WatchChannels), ApiError> {
    let mut call = context.call.clone();
    call.deadline = service.default_deadline();
    let (progress_requests, own) = requested.notify.then(|| watch::channel(0)).unzip();
    let keyspace = context.keyspace.clone();
    let progress = Some(own.unwrap_or(progress));
    let request = Watch { keyspace, progress, ..requested.watch.clone() };
    let is_from_now = request.from.0 == 0;
    let mut items = service.gateway.watch(&call, request);
    let created = items.next().await;
    let header = match created {
        Some(Ok(WatchItem::Created { header, .. })) => header,
        Some(Err(error)) => return Err(error),
        other => return Err(ApiError::unexpected("watch", &other)),
    };
    // For a watch from an earlier or later revision, the response has the current one.
    let header = if is_from_now {
        header
    } else {
        service.header_now(&RequestContext { call, ..context.clone() }).await.unwrap_or(header)
    };
    Ok((header, (items, progress_requests)))
}

/// An item of a watch, with the watch's id.
pub(super) struct TaggedItem {
    pub id: i64,
    pub item: Result<WatchItem, ApiError>,
}

/// An open watch; it ends, and is no longer counted, when this is dropped.
pub(super) struct OpenWatch {
    items: ApiStream<WatchItem>,
    waker: ReadyWaker<i64>,
    /// Builds the headers of its responses.
    pub builder: ResponseBuilder,
    /// The metrics, which count the open watches.
    observer: Arc<dyn Observer>,
    /// Each increment requests a progress report; `None` unless the watch wants periodic
    /// notifications.
    progress_requests: Option<watch::Sender<u64>>,
    /// First revision it wants; progress before it is not reported.
    from: Revision,
    /// Whether a periodic notification is due, and its report was requested.
    is_notification_due: bool,
    /// The revision of its last events or periodic notification, or else the one it began after.
    pub sent: i64,
    /// The revision of its last progress report since its first revision; 0 before that.
    pub reported: i64,
    /// Whether it had no events since the last tick of the progress timer.
    pub is_idle: bool,
    /// Whether its responses may be fragmented.
    pub fragment: bool,
    /// Whether its events carry previous versions.
    pub previous: bool,
}

impl OpenWatch {
    /// Creates a watch that has begun. It is woken only after [`OpenWatch::next_ready`].
    pub fn new(
        requested: &RequestedWatch,
        (items, progress_requests): WatchChannels,
        waker: ReadyWaker<i64>,
        builder: ResponseBuilder,
        observer: Arc<dyn Observer>,
    ) -> Self {
        observer.watch_opened();
        Self {
            items,
            waker,
            builder,
            observer,
            progress_requests,
            from: requested.watch.from,
            is_notification_due: false,
            sent: 0,
            reported: 0,
            is_idle: true,
            fragment: requested.fragment,
            previous: requested.watch.previous,
        }
    }

    /// Returns the next item if it is ready. The watch is queued again when it may have another.
    pub fn next_ready(&mut self, woken: &ReadyQueue<i64>) -> Option<Result<WatchItem, ApiError>> {
        let Poll::Ready(item) = self.items.poll_next_unpin(&mut self.waker.context()) else {
            return None;
        };
        woken.push(&self.waker);
        Some(item.unwrap_or_else(|| Err(ApiError::NotHere("the watch was interrupted".into()))))
    }

    /// Requests a progress report, if the watch has its own channel for that.
    pub fn request_progress(&self) {
        if let Some(progress_requests) = &self.progress_requests {
            progress_requests.send_modify(|count| *count += 1);
        }
    }

    /// Requests a periodic notification, if the watch wants them and was idle since the last tick.
    pub fn tick(&mut self) {
        if self.progress_requests.is_some() && self.is_idle {
            self.is_notification_due = true;
            self.request_progress();
        }
        self.is_idle = true;
    }

    /// Whether `revision` can be reported as its progress: not before its first revision.
    pub fn has_begun_by(&self, revision: Revision) -> bool {
        revision >= self.from
    }

    /// Whether progress up to `revision` is to be reported for this watch alone.
    pub fn take_progress(&mut self, revision: Revision) -> bool {
        std::mem::take(&mut self.is_notification_due) && self.has_begun_by(revision)
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.observer.watch_closed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(key: &'static str, range_end: &'static str) -> WatchCreateRequest {
        let (key, range_end) = (key.into(), range_end.into());
        WatchCreateRequest { key, range_end, ..WatchCreateRequest::default() }
    }

    fn interval(key: &'static str, range_end: &'static str) -> (Bytes, Option<Bytes>) {
        let watch = RequestedWatch::of(request(key, range_end))
            .map(|requested| requested.watch)
            .ok()
            .unwrap();
        (watch.key, watch.end)
    }

    #[test]
    fn a_watch_names_a_key_an_interval_or_everything_from_a_key_on() {
        assert_eq!(interval("a", ""), ("a".into(), None));
        assert_eq!(interval("a", "b"), ("a".into(), Some("b".into())));
        assert_eq!(interval("a", "\0"), ("a".into(), Some(Bytes::new())));
        assert_eq!(interval("", ""), ("\0".into(), None));
        assert_eq!(interval("", "\0"), ("\0".into(), Some(Bytes::new())));
    }

    #[test]
    fn an_empty_interval_and_a_revision_before_time_are_refused_in_etcds_words() {
        let refused = |request| RequestedWatch::of(request).err().unwrap();
        assert_eq!(refused(request("b", "b")), "mvcc: watcher range is empty");
        assert_eq!(refused(request("b", "a")), "mvcc: watcher range is empty");
        let early = WatchCreateRequest { start_revision: -1, ..request("b", "") };
        assert_eq!(refused(early), EtcdError::Compacted.to_string());
    }

    #[test]
    fn filters_are_told_apart() {
        let filters = vec![FilterType::Nodelete.into()];
        let requested =
            RequestedWatch::of(WatchCreateRequest { filters, ..request("a", "") }).ok().unwrap();
        assert!(requested.watch.no_deletes && !requested.watch.no_puts);
    }
}

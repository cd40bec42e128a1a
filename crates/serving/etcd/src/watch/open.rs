//! One watch of a stream: its request, its opening, its state.

use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use holdfast_gateway::api::{ApiError, Header, Items, Observer, Watch, WatchItem};
use holdfast_model::Revision;
use holdfast_runtime::{ReadyQueue, ReadyWaker};
use holdfast_wire::etcd::etcdserverpb::WatchCreateRequest;
use holdfast_wire::etcd::etcdserverpb::watch_create_request::FilterType;
use tokio::sync::watch;

use crate::call::{KeyspaceCall, Service};
use crate::{Answers, EtcdError};

/// Stands for "every key from here on" as the end of an interval, and for "the first key"
/// as its start.
const ZERO: &[u8] = &[0];

/// A watch as a client requests it.
pub(super) struct RequestedWatch {
    pub id: i64,
    /// Whether the client left the choice of the id to the server.
    pub is_numbered_here: bool,
    pub notify: bool,
    pub fragment: bool,
    watch: Watch,
}

impl RequestedWatch {
    /// Converts a request; the caller chooses the final id.
    ///
    /// # Errors
    /// The reason for the refusal, in etcd's words.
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
            // Clients of etcd continue by revision.
            no_tokens: true,
            ..Watch::default()
        };
        let notify = create.progress_notify;
        let fragment = create.fragment;
        Ok(Self { id: create.watch_id, is_numbered_here: false, notify, fragment, watch })
    }

    /// Returns the revision after which the watch begins if it is created at `now`.
    pub fn begins_after(&self, now: Revision) -> i64 {
        i64::try_from(self.watch.from.0.checked_sub(1).unwrap_or(now.0)).unwrap_or(i64::MAX)
    }
}

/// The result of opening a watch.
pub(super) struct Opened {
    pub requested: RequestedWatch,
    /// The node's state when the watch began, and the items from then on.
    pub begun: Result<(Header, Stream), ApiError>,
}

/// The items of a watch, and the channel to ask for its progress if it has its own.
pub(super) type Stream = (Items<WatchItem>, Option<watch::Sender<u64>>);

/// Opens a watch. Unless it wants notifications of its own, `progress` asks for its progress.
pub(super) fn open(
    service: Service,
    asked: KeyspaceCall,
    requested: RequestedWatch,
    progress: watch::Receiver<u64>,
) -> BoxFuture<'static, Opened> {
    async move {
        let begun = begin(&service, &asked, &requested, progress).await;
        Opened { requested, begun }
    }
    .boxed()
}

async fn begin(
    service: &Service,
    asked: &KeyspaceCall,
    requested: &RequestedWatch,
    progress: watch::Receiver<u64>,
) -> Result<(Header, Stream), ApiError> {
    let mut call = asked.call.clone();
    call.deadline = service.deadline_of_one();
    let (ask, own) = requested.notify.then(|| watch::channel(0)).unzip();
    let keyspace = asked.keyspace.clone();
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
    // A watch from an earlier or later revision is answered with the current one.
    let header = match is_from_now {
        true => header,
        false => {
            service.header_now(&KeyspaceCall { call, ..asked.clone() }).await.unwrap_or(header)
        }
    };
    Ok((header, (items, ask)))
}

/// An item of a watch, with the watch's id.
pub(super) struct Given {
    pub id: i64,
    pub item: Result<WatchItem, ApiError>,
}

/// An open watch; it ends, and is no longer counted, when this is dropped.
pub(super) struct OpenWatch {
    items: Items<WatchItem>,
    waker: ReadyWaker<i64>,
    /// Builds the headers of its responses.
    pub answers: Answers,
    observer: Arc<dyn Observer>,
    /// Every change of the value asks the watch for its progress; `None` unless it wants a
    /// progress notification now and then.
    ask: Option<watch::Sender<u64>>,
    /// First revision it wants; progress before it is not reported.
    from: Revision,
    /// Whether it was asked for a progress notification of its own.
    is_asked: bool,
    /// The revision of its last events or periodic notification, or else the one it began after.
    pub sent: i64,
    /// The revision of its last progress report since its first revision; 0 before that.
    pub reported: i64,
    /// Whether it had no events since the last beat.
    pub is_quiet: bool,
    /// Whether its answers may be split.
    pub fragment: bool,
    /// Whether its events carry previous versions.
    pub previous: bool,
}

impl OpenWatch {
    /// Creates a watch that has begun. It is woken only after [`OpenWatch::next_ready`].
    pub fn new(
        requested: &RequestedWatch,
        (items, ask): Stream,
        waker: ReadyWaker<i64>,
        answers: Answers,
        observer: Arc<dyn Observer>,
    ) -> Self {
        observer.watch_opened();
        Self {
            items,
            waker,
            answers,
            observer,
            ask,
            from: requested.watch.from,
            is_asked: false,
            sent: 0,
            reported: 0,
            is_quiet: true,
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

    /// Asks for its progress, if it has its own channel for that.
    pub fn ask(&self) {
        if let Some(ask) = &self.ask {
            ask.send_modify(|count| *count += 1);
        }
    }

    /// Asks for a notification of its own, if it wants them and had no events since the last beat.
    pub fn beat(&mut self) {
        if self.ask.is_some() && self.is_quiet {
            self.is_asked = true;
            self.ask();
        }
        self.is_quiet = true;
    }

    /// Whether `revision` can be reported as its progress: not before its first revision.
    pub fn has_begun_by(&self, revision: Revision) -> bool {
        revision >= self.from
    }

    /// Whether progress up to `revision` is to be reported for this watch alone.
    pub fn take_progress(&mut self, revision: Revision) -> bool {
        std::mem::take(&mut self.is_asked) && self.has_begun_by(revision)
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

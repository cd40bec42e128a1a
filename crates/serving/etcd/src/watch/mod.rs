//! etcd's service `Watch`, which multiplexes many watches on one gRPC stream.
//!
//! A [`Multiplexer`] executes the client's requests (create, cancel, progress) in order, one at a
//! time, while the events of open watches continue. It has no task of its own, and runs only when
//! the transport polls for the next response. So a client that does not read stops its watches, and
//! they later catch up from history at its pace.
//!
//! If only this node can no longer serve a watch, the whole stream ends. Clients then open another
//! stream on another node, and resume where they were.
//!
//! An *item* is one thing that a watch yields, such as a batch of events or a progress report. A
//! progress report says that all events up to a revision were delivered. The *JSON gateway* is
//! etcd's HTTP API.
//!
//! Invariants:
//! * The response that a watch was created precedes all its other responses, and none follows the
//!   response that it has ended.
//! * Watches are reported as created in the order in which they were requested.
//! * A watch that is rejected gets the reason in its creation response.
//! * A progress notification for all watches of a stream is not ahead of any event of any of them.

mod open;
mod progress;
mod response;

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::task::Poll;

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, pending};
use futures_util::stream::{self, BoxStream, SelectAll};
use holdfast_gateway::api::{ApiError, Operation, WatchItem};
use holdfast_grpc::{LongMessages, Splice};
use holdfast_model::KeyspaceId;
use holdfast_runtime::account::checkpoint;
use holdfast_runtime::{Interval, ReadyQueue, interval};
use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use holdfast_wire::etcd::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse, watch_server,
};
use tokio::sync::watch;
use tokio::task::coop::has_budget_remaining;
use tonic::{Code, Request, Response, Status, Streaming, async_trait};

use crate::ResponseBuilder;
use crate::call::{RequestContext, RequestError, Service, VERSION_HEADER};
use crate::http::FromJson;
use open::{OpenResult, OpenWatch, RequestedWatch, TaggedItem, open};
use progress::ProgressRound;
pub(crate) use response::event;
use response::{ended, fragments, refused, with_events};

/// Items that are sent in a row before the stream checks for requests again.
const ITEMS_IN_A_ROW_MAX: usize = 64;
/// Watches that are polled without finding an item before the stream lets other tasks run.
const EMPTY_POLLS_MAX: usize = 1_024;
/// The id in a request that leaves the choice of the watch id to the server.
const AUTOMATIC_ID: i64 = 0;

type ResponseResult = Result<WatchResponse, Status>;
/// The responses of one step of a stream, or the error that ends the stream.
type StepResult = Result<Vec<WatchResponse>, Status>;

#[async_trait]
impl watch_server::Watch for Service {
    type WatchStream = BoxStream<'static, ResponseResult>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let context = self.context(&request)?;
        let splice = Splice::default();
        let multiplexer = Box::new(Multiplexer {
            service: self.clone(),
            context: context.clone(),
            is_json: request.extensions().get::<FromJson>().is_some(),
            is_go_client: request.metadata().contains_key(VERSION_HEADER),
            requests: Some(SelectAll::from_iter([request.into_inner()])),
            opening: None,
            outgoing: VecDeque::new(),
            large_response: None,
            splice: splice.clone(),
            watches: BTreeMap::new(),
            has_begun: false,
            final_status: None,
            woken: ReadyQueue::default(),
            items_in_a_row: 0,
            progress_requests: watch::Sender::new(0),
            next_id: 0,
            round: None,
            progress_timer: interval(self.progress_notify_interval()),
        });
        let responses = stream::unfold(multiplexer, |mut multiplexer| async move {
            let response = multiplexer.next().await?;
            Some((response, multiplexer))
        });
        Ok(splice.encode(self.until_leader_lost(&context, responses.boxed())))
    }
}

/// One stream and its watches.
struct Multiplexer {
    service: Service,
    context: RequestContext,
    /// Whether the request came through the JSON gateway.
    is_json: bool,
    /// Whether this is etcd's Go client. If an open watch is canceled for another reason than
    /// compaction, it closes the channel of the watch without an error.
    is_go_client: bool,
    /// The client's requests; `None` once it has closed its side. `SelectAll` wraps this one stream
    /// so that it is polled only when woken, not three times for each event.
    requests: Option<SelectAll<Streaming<WatchRequest>>>,
    /// The watch that is being opened; requests behind it wait.
    opening: Option<BoxFuture<'static, OpenResult>>,
    /// Responses that the client has not read yet.
    outgoing: VecDeque<ResponseResult>,
    /// A watch and its next response, if that is too large to be held in memory.
    large_response: Option<(i64, BoxFuture<'static, Result<LongMessages, RequestError>>)>,
    /// Sends such a response while it is being encoded.
    splice: Splice,
    watches: BTreeMap<i64, OpenWatch>,
    /// Whether a watch was authorized, so that the caller may know that the keyspace exists.
    has_begun: bool,
    /// The error with which the stream ends when it has nothing left to send.
    final_status: Option<Status>,
    /// The watches that may have an item.
    woken: ReadyQueue<i64>,
    /// Items since the last check for requests.
    items_in_a_row: usize,
    /// Each increment requests a progress report from the watches without periodic notifications.
    /// Those with them have their own channel.
    progress_requests: watch::Sender<u64>,
    /// The next id for a watch whose id the server chooses, unless it is taken.
    next_id: i64,
    /// The progress request for all watches that is in flight.
    round: Option<ProgressRound>,
    /// Timer for the periodic progress notifications of idle watches.
    progress_timer: Interval,
}

impl Multiplexer {
    /// Returns the next response; `None` once there are neither watches nor further requests.
    async fn next(&mut self) -> Option<ResponseResult> {
        loop {
            if let Some(response) = self.outgoing.pop_front() {
                return Some(response);
            }
            if self.requests.is_none() && self.opening.is_none() && self.watches.is_empty() {
                return self.final_status.take().map(Err);
            }
            checkpoint().await;
            match self.step().await {
                Ok(responses) => self.outgoing.extend(responses.into_iter().map(Ok)),
                Err(status) => {
                    // The last item of the stream.
                    (self.requests, self.opening, self.final_status) = (None, None, None);
                    self.watches.clear();
                    self.outgoing.push_back(Err(status));
                }
            }
        }
    }

    async fn step(&mut self) -> StepResult {
        if let Some((id, long)) = self.large_response.take() {
            let messages = match long.await {
                // It exceeds the size of a message. The other watches continue.
                Err(RequestError::Api(error)) if is_invalid(&error) => {
                    return self.failed(id, &error);
                }
                planned => planned?,
            };
            self.splice.insert(messages).await;
        }
        if self.items_in_a_row < ITEMS_IN_A_ROW_MAX
            && let Poll::Ready(Some(tagged)) = next_ready(&self.woken, &mut self.watches)
        {
            self.items_in_a_row += 1;
            return self.on_item(tagged);
        }
        self.items_in_a_row = 0;
        tokio::select! {
            request = next_request(&mut self.requests), if self.opening.is_none() => match request {
                Some(Ok(request)) => Ok(self.on_request(request)),
                Some(Err(status)) => Err(status),
                // A client that has closed its side keeps its watches.
                None => {
                    self.requests = None;
                    Ok(Vec::new())
                }
            },
            opened = opened(&mut self.opening) => {
                self.opening = None;
                self.opened(opened)
            }
            tagged = next_item(&self.woken, &mut self.watches) => self.on_item(tagged),
            () = self.progress_timer.tick() => {
                self.notify_idle();
                Ok(Vec::new())
            }
        }
    }

    fn on_request(&mut self, request: WatchRequest) -> Vec<WatchResponse> {
        assert!(self.opening.is_none(), "watches are created in the order of their requests");
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => match self.requested(create) {
                Ok(requested) => {
                    let (service, context) = (self.service.clone(), self.context.clone());
                    self.opening =
                        Some(open(service, context, requested, self.progress_requests.subscribe()));
                    Vec::new()
                }
                Err(reason) => vec![refused(self.header_now(), reason)],
            },
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => {
                self.begin_round();
                Vec::new()
            }
            // etcd does not respond to unknown requests either.
            None => Vec::new(),
        }
    }

    /// Checks a request for a watch and gives it an id.
    ///
    /// # Errors
    /// The reason for the rejection, in etcd's words if it has any.
    fn requested(&mut self, create: WatchCreateRequest) -> Result<RequestedWatch, String> {
        let id = create.watch_id;
        let mut requested = RequestedWatch::of(create)?;
        requested.has_automatic_id = id == AUTOMATIC_ID;
        requested.id = match id {
            AUTOMATIC_ID => {
                while self.watches.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                self.next_id - 1
            }
            taken if self.watches.contains_key(&taken) => {
                return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
            }
            free => free,
        };
        Ok(requested)
    }

    /// Responds that a watch was created, or that it could not be.
    fn opened(&mut self, opened: OpenResult) -> StepResult {
        let OpenResult { requested, begun } = opened;
        let (header, items) = match begun {
            Ok(begun) => begun,
            Err(error) => return self.refuse(&requested, &error),
        };
        self.has_begun = true;
        let id = requested.id;
        let observer = self.service.gateway.observer().clone();
        let builder = self.service.response_builder(&self.context);
        let mut watch = OpenWatch::new(&requested, items, self.woken.waker(id), builder, observer);
        watch.sent = requested.begins_after(header.revision);
        let first = watch.next_ready(&self.woken);
        if let Some(Ok(WatchItem::Canceled { error, .. }) | Err(error)) = &first
            && !follows_creation(error)
        {
            return self.refuse(&requested, error);
        }
        let is_new = self.watches.insert(id, watch).is_none();
        assert!(is_new, "a watch is created once");
        let header = Some(builder.header(&header));
        let created = WatchResponse { header, watch_id: id, created: true, ..Default::default() };
        self.outgoing.push_back(Ok(created));
        first.map_or(Ok(Vec::new()), |item| self.on_item(TaggedItem { id, item }))
    }

    /// Rejects a watch in its creation response, or ends the stream if another node can serve it.
    fn refuse(&mut self, requested: &RequestedWatch, error: &ApiError) -> StepResult {
        let gateway = &self.service.gateway;
        gateway.finished(Operation::Watch, None, Some(error), gateway.now());
        let status = crate::error_of(error);
        if is_node_error(&status) {
            return Err(status);
        }
        let has_token = self.context.call.identity.token().is_some();
        if has_token && !self.is_json && status.code() == Code::Unauthenticated {
            // jetcd now closes its side and logs in again. If the stream then succeeded, it would
            // tell the application that the watch has completed.
            self.final_status = Some(Status::unavailable(status.message()));
        }
        if error.is_auth_failure() && requested.has_automatic_id {
            // etcd uses no id for a watch that is not allowed. No later id was given, since
            // watches are opened one after another.
            self.next_id = requested.id;
        }
        Ok(vec![refused(self.header_now(), reason_of(error, &status))])
    }

    fn cancel(&mut self, watch_id: i64) -> Vec<WatchResponse> {
        if self.watches.remove(&watch_id).is_none() {
            return Vec::new();
        }
        let header = Some(self.header_now());
        let canceled = true;
        let canceled = WatchResponse { header, watch_id, canceled, ..WatchResponse::default() };
        let rest = self.leave_round(watch_id);
        std::iter::once(canceled).chain(rest).collect()
    }

    /// Returns the responses for an item of a watch.
    fn on_item(&mut self, tagged: TaggedItem) -> StepResult {
        assert!(self.large_response.is_none(), "no response overtakes a long one");
        let TaggedItem { id, item } = tagged;
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(Vec::new()) };
        let builder = watch.builder;
        match item {
            Ok(WatchItem::Created { .. }) => Ok(Vec::new()),
            Ok(WatchItem::Events { header, revisions, .. }) => {
                watch.is_idle = false;
                let sent = builder.header(&header);
                watch.sent = sent.revision;
                let limit = watch.fragment.then(|| self.service.message_bytes_max());
                if revisions.iter().any(holdfast_kv::RevisionEvents::has_runs) {
                    let (service, context) = (self.service.clone(), self.context.clone());
                    let empty = with_events(sent, id, Vec::new());
                    let long =
                        service.with_runs(context, header, empty, revisions, watch.previous, limit);
                    self.large_response = Some((id, Box::pin(long)));
                    return Ok(Vec::new());
                }
                let with_events = with_events(sent, id, revisions);
                if watch.previous && self.service.lacks_previous(&self.context, &with_events) {
                    let (service, context) = (self.service.clone(), self.context.clone());
                    let long = service.with_all_previous(context, header, with_events, limit);
                    self.large_response = Some((id, Box::pin(long)));
                    return Ok(Vec::new());
                }
                let Some(limit) = limit else {
                    // The usual case allocates no list.
                    self.outgoing.push_back(Ok(with_events));
                    return Ok(Vec::new());
                };
                Ok(fragments(with_events, limit))
            }
            Ok(WatchItem::Progress { header, .. }) => {
                let own = watch.take_progress(header.revision);
                let has_begun = watch.has_begun_by(header.revision);
                let header = builder.header(&header);
                if has_begun {
                    watch.reported = header.revision;
                }
                if own {
                    watch.sent = header.revision;
                }
                let own = own.then(|| WatchResponse {
                    header: Some(header),
                    watch_id: id,
                    ..WatchResponse::default()
                });
                let all = self.reached(id, header);
                Ok(own.into_iter().chain(all).collect())
            }
            Ok(WatchItem::Canceled { error, .. }) | Err(error) => self.failed(id, &error),
        }
    }

    /// Ends a watch that cannot continue, or the stream if another node can continue it or the
    /// client would not report the reason.
    fn failed(&mut self, id: i64, error: &ApiError) -> StepResult {
        let gateway = &self.service.gateway;
        gateway.finished(Operation::Watch, None, Some(error), gateway.now());
        self.watches.remove(&id);
        let status = crate::error_of(error);
        if is_node_error(&status) {
            return Err(status);
        }
        // Like etcd's, it has no revision: the watch is behind the current one.
        let header = ResponseHeader { revision: 0, ..self.header_now() };
        let ended = match error {
            ApiError::Compacted { oldest } => ended(header, id, Some(*oldest), String::new()),
            // The client then requests its watches again, and reports those that are rejected.
            _ if self.is_go_client && (error.is_auth_failure() || is_overload(error)) => {
                return Err(Status::unavailable(status.message()));
            }
            // An oversized response concerns only this watch, and the client would close them all.
            _ if self.is_go_client && !is_invalid(error) => {
                return Err(status);
            }
            _ if is_overload(error) => ended(header, id, None, reason_of(error, &status)),
            _ => ended(header, id, None, status.message().to_owned()),
        };
        let rest = self.leave_round(id);
        Ok(std::iter::once(ended).chain(rest).collect())
    }

    /// Returns the current header of the keyspace. Callers that must not know of the keyspace get
    /// that of one which does not exist. The exception is the suspended keyspace of the port:
    /// during a migration from etcd, its ID shows where etcd's addresses lead before anyone can use
    /// the keyspace.
    fn header_now(&self) -> ResponseHeader {
        let gateway = &self.service.gateway;
        let keyspace = &self.context.keyspace;
        let plain = gateway.plain_header();
        if !self.has_begun && gateway.kind_for(&self.context.call, keyspace).is_none() {
            let map = gateway.known_map();
            let shown = map.keyspace(keyspace).ok();
            let shown = shown.filter(|known| known.suspended && !self.context.names_keyspace);
            let id = shown.map_or(KeyspaceId(0), |known| known.id);
            return ResponseBuilder::of(plain.cluster, id).header(&plain);
        }
        let header = gateway.keyspace_status(keyspace).header.unwrap_or(plain);
        self.service.response_builder(&self.context).header(&header)
    }
}

/// Whether an error says nothing about the watch, only about the node that serves it.
fn is_node_error(status: &Status) -> bool {
    status.code() == Code::Unavailable
}

/// Whether a watch that cannot begin is reported as created before it ends with `error`. etcd does
/// that for compacted history, and the header identifies a suspended keyspace.
fn follows_creation(error: &ApiError) -> bool {
    matches!(error, ApiError::Compacted { .. } | ApiError::Suspended)
}

/// Whether this node rejects one watch or its response, so that the others can continue.
fn is_invalid(error: &ApiError) -> bool {
    matches!(error, ApiError::Invalid(_) | ApiError::ResultTooLarge { .. })
}

fn is_overload(error: &ApiError) -> bool {
    error.retry_after().is_some()
}

/// Returns the reason why there is no watch. If the error is about the caller, etcd's clients
/// expect the format in which their transport prints a whole error.
fn reason_of(error: &ApiError, status: &Status) -> String {
    if error.is_auth_failure() {
        format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
    } else if is_overload(error) {
        // etcd's text does not include the limit.
        format!("{}: {}", status.message(), error.info().message)
    } else {
        status.message().to_owned()
    }
}

/// Returns the next item of any watch. Cancel safe.
async fn next_item(woken: &ReadyQueue<i64>, watches: &mut BTreeMap<i64, OpenWatch>) -> TaggedItem {
    poll_fn(|context| {
        woken.register(context);
        match next_ready(woken, watches) {
            Poll::Ready(Some(tagged)) => return Poll::Ready(tagged),
            Poll::Ready(None) => {}
            Poll::Pending => context.waker().wake_by_ref(),
        }
        Poll::Pending
    })
    .await
}

/// Returns an item of the first woken watch that has one; pending if the task has to yield first.
fn next_ready(
    woken: &ReadyQueue<i64>,
    watches: &mut BTreeMap<i64, OpenWatch>,
) -> Poll<Option<TaggedItem>> {
    // Once the task has used its budget, each watch would only wake itself again.
    for _ in (0..EMPTY_POLLS_MAX).take_while(|_| has_budget_remaining()) {
        let Some(id) = woken.pop() else { return Poll::Ready(None) };
        if let Some(item) = watches.get_mut(&id).and_then(|watch| watch.next_ready(woken)) {
            return Poll::Ready(Some(TaggedItem { id, item }));
        }
    }
    Poll::Pending
}

/// Returns the client's next request; waits forever if the client has closed its side.
async fn next_request(
    requests: &mut Option<SelectAll<Streaming<WatchRequest>>>,
) -> Option<Result<WatchRequest, Status>> {
    match requests {
        Some(requests) => requests.next().await,
        None => pending().await,
    }
}

/// Returns the result of opening a watch; waits forever if none is being opened.
async fn opened(opening: &mut Option<BoxFuture<'static, OpenResult>>) -> OpenResult {
    match opening {
        Some(opening) => opening.await,
        None => pending().await,
    }
}

//! Service `Watch`: many watches on one stream.
//!
//! Requests are executed in order, one at a time, while the events of open watches continue. All of
//! it happens while the client takes its answers: a client that does not read stops its watches
//! here, and they fall back to reading history at its own pace.
//! Invariants:
//! * The answer that a watch was created precedes all others about it, and none follows the answer
//!   that it has ended.
//! * Watches are reported as created in the order in which they were requested.
//! * A progress notification for all watches of a stream is not ahead of any event of any of them.
//!
//! If only this node can no longer serve a watch, the whole stream ends instead: clients open
//! another one on another node, and continue where they were.

mod answer;
mod open;
mod progress;

use std::collections::{BTreeMap, VecDeque};

use futures_util::StreamExt;
use futures_util::future::{BoxFuture, pending};
use futures_util::stream::{self, BoxStream, SelectAll};
use holdfast_gateway::api::{ApiError, Operation, WatchItem};
use holdfast_grpc::{LongMessages, Splice};
use holdfast_model::KeyspaceId;
use holdfast_runtime::{Interval, interval};
use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use holdfast_wire::etcd::etcdserverpb::{
    ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse, watch_server,
};
use tonic::{Code, Request, Response, Status, Streaming, async_trait};

use crate::Answers;
use crate::call::{Failure, KeyspaceCall, Service};
use crate::http::Translated;
use answer::{ended, fragments, happened, refused};
use open::{Given, OpenWatch, Opened, RequestedWatch, open};
use progress::Round;

/// Maximum number of watches on a stream. etcd has no limit.
const WATCHES_MAX: usize = 10_000;
/// The id in a request that leaves the choice of the watch id to the server.
const AUTOMATIC_ID: i64 = 0;

type Answer = Result<WatchResponse, Status>;
/// The answers of one step of a stream, or the error that ends the stream.
type Said = Result<Vec<WatchResponse>, Status>;

#[async_trait]
impl watch_server::Watch for Service {
    type WatchStream = BoxStream<'static, Answer>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let asked = self.asked(&request)?;
        let splice = Splice::default();
        let multiplexer = Box::new(Multiplexer {
            service: self.clone(),
            asked: asked.clone(),
            is_json: request.extensions().get::<Translated>().is_some(),
            requests: Some(SelectAll::from_iter([request.into_inner()])),
            opening: None,
            said: VecDeque::new(),
            long: None,
            splice: splice.clone(),
            watches: BTreeMap::new(),
            has_begun: false,
            ending: None,
            items: SelectAll::new(),
            next_id: 0,
            round: None,
            beat: interval(self.progress_notify_interval()),
        });
        let answers = stream::unfold(multiplexer, |mut multiplexer| async move {
            let answer = multiplexer.next().await?;
            Some((answer, multiplexer))
        });
        let mut response = Response::new(self.while_led(&asked, answers.boxed()));
        response.extensions_mut().insert(splice);
        Ok(response)
    }
}

/// One stream and its watches.
struct Multiplexer {
    service: Service,
    asked: KeyspaceCall,
    is_json: bool,
    /// The client's requests; `None` once it only listens. In a set, because that polls only what
    /// was woken: each event has the whole stream polled three times.
    requests: Option<SelectAll<Streaming<WatchRequest>>>,
    /// The watch that is being opened; requests behind it wait.
    opening: Option<BoxFuture<'static, Opened>>,
    /// Answers that the client has not taken yet.
    said: VecDeque<Answer>,
    /// A watch and its next answer, if that is too large to be held in memory.
    long: Option<(i64, BoxFuture<'static, Result<LongMessages, Failure>>)>,
    splice: Splice,
    watches: BTreeMap<i64, OpenWatch>,
    /// Whether a watch was allowed, so that the caller knows of the keyspace.
    has_begun: bool,
    /// The error with which the stream ends when it has nothing left to send.
    ending: Option<Status>,
    items: SelectAll<BoxStream<'static, Given>>,
    /// The next id for a watch whose id the server chooses, unless it is taken.
    next_id: i64,
    /// The request for progress of all watches that is being answered.
    round: Option<Round>,
    /// Timer for the notifications to quiet watches that want to know their progress.
    beat: Interval,
}

impl Multiplexer {
    /// Returns the next answer; `None` once there are neither watches nor further requests.
    async fn next(&mut self) -> Option<Answer> {
        loop {
            if let Some(answer) = self.said.pop_front() {
                return Some(answer);
            }
            if self.requests.is_none() && self.opening.is_none() && self.watches.is_empty() {
                return self.ending.take().map(Err);
            }
            match self.step().await {
                Ok(answers) => self.said.extend(answers.into_iter().map(Ok)),
                Err(status) => {
                    // The last item of the stream.
                    (self.requests, self.opening, self.ending) = (None, None, None);
                    self.watches.clear();
                    return Some(Err(status));
                }
            }
        }
    }

    async fn step(&mut self) -> Said {
        if let Some((id, long)) = self.long.take() {
            let messages = match long.await {
                // It exceeds the size of a message. The other watches continue.
                Err(Failure::Api(error @ ApiError::Invalid(_))) => return self.failed(id, &error),
                planned => planned?,
            };
            self.splice.insert(messages).await;
        }
        tokio::select! {
            request = asked(&mut self.requests), if self.opening.is_none() => match request {
                Some(Ok(request)) => Ok(self.asked_for(request)),
                Some(Err(status)) => Err(status),
                // A client that only listens from here on keeps its watches.
                None => {
                    self.requests = None;
                    Ok(Vec::new())
                }
            },
            opened = opened(&mut self.opening) => {
                self.opening = None;
                self.opened(opened)
            }
            Some(given) = self.items.next(), if !self.items.is_empty() => self.given(given),
            () = self.beat.tick() => {
                self.ask_the_quiet();
                Ok(Vec::new())
            }
        }
    }

    fn asked_for(&mut self, request: WatchRequest) -> Vec<WatchResponse> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => match self.requested(create) {
                Ok(requested) => {
                    self.opening = Some(open(self.service.clone(), self.asked.clone(), requested));
                    Vec::new()
                }
                Err(reason) => vec![refused(self.header_now(), reason)],
            },
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => {
                self.begin_round();
                Vec::new()
            }
            // etcd does not answer unknown requests either.
            None => Vec::new(),
        }
    }

    /// Checks a request for a watch and gives it an id.
    ///
    /// # Errors
    /// The reason for the refusal, in etcd's words if it has any.
    fn requested(&mut self, create: WatchCreateRequest) -> Result<RequestedWatch, String> {
        let id = create.watch_id;
        let mut requested = RequestedWatch::of(create)?;
        if self.watches.len() >= WATCHES_MAX {
            return Err(format!(
                "etcdserver: too many watches on a stream (at most {WATCHES_MAX})"
            ));
        }
        requested.is_numbered_here = id == AUTOMATIC_ID;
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

    /// Returns the answer that a watch was created, or that it could not be.
    fn opened(&mut self, opened: Opened) -> Said {
        let Opened { requested, begun } = opened;
        let (header, items) = match begun {
            Ok(begun) => begun,
            Err(error) => {
                let status = crate::error_of(&error);
                if is_of_this_node(&status) {
                    return Err(status);
                }
                let has_token = self.asked.call.identity.token().is_some();
                if has_token && !self.is_json && status.code() == Code::Unauthenticated {
                    // jetcd now closes its side and logs in again. If the stream then succeeded,
                    // it would tell the application that the watch has completed.
                    self.ending = Some(Status::unavailable(status.message()));
                }
                let reason = reason_of(&error, &status);
                if error.is_about_caller() && requested.is_numbered_here {
                    // etcd uses no id for a watch that is not allowed. No later id was given, since
                    // watches are opened one after another.
                    self.next_id = requested.id;
                }
                return Ok(vec![refused(self.header_now(), reason)]);
            }
        };
        self.has_begun = true;
        let observer = self.service.gateway.observer().clone();
        let (watch, items) = OpenWatch::new(&requested, items, observer);
        self.watches.insert(requested.id, watch);
        self.items.push(items);
        let header = Some(self.service.answers(&self.asked).header(&header));
        let watch_id = requested.id;
        let created = true;
        Ok(vec![WatchResponse { header, watch_id, created, ..WatchResponse::default() }])
    }

    fn cancel(&mut self, watch_id: i64) -> Vec<WatchResponse> {
        if self.watches.remove(&watch_id).is_none() {
            return Vec::new();
        }
        let header = Some(self.header_now());
        let canceled = true;
        let canceled = WatchResponse { header, watch_id, canceled, ..WatchResponse::default() };
        let rest = self.left_round(watch_id);
        std::iter::once(canceled).chain(rest).collect()
    }

    /// Returns the answers for an item of a watch.
    fn given(&mut self, given: Given) -> Said {
        let Given { id, item } = given;
        // The client cancelled the watch: that was answered, and nothing may follow.
        let Some(watch) = self.watches.get_mut(&id) else { return Ok(Vec::new()) };
        let answers = self.service.answers(&self.asked);
        match item {
            Ok(WatchItem::Created { .. }) => Ok(Vec::new()),
            Ok(WatchItem::Events { header, revisions, .. }) => {
                watch.is_quiet = false;
                let happened = happened(answers.header(&header), id, revisions);
                let limit = watch.fragment.then(|| self.service.message_bytes_max());
                if watch.previous && self.service.lacks_previous(&self.asked, &happened) {
                    let (service, asked) = (self.service.clone(), self.asked.clone());
                    let long = service.with_all_previous(asked, header, happened, limit);
                    self.long = Some((id, Box::pin(long)));
                    return Ok(Vec::new());
                }
                Ok(fragments(happened, limit))
            }
            Ok(WatchItem::Progress { header, .. }) => {
                let own = watch.take_progress(header.revision);
                let header = answers.header(&header);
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

    /// Ends a watch that cannot continue, or the stream if another node can continue it.
    fn failed(&mut self, id: i64, error: &ApiError) -> Said {
        let gateway = &self.service.gateway;
        gateway.finished(Operation::Watch, None, Some(error), gateway.now());
        self.watches.remove(&id);
        let status = crate::error_of(error);
        if is_of_this_node(&status) {
            return Err(status);
        }
        // Like etcd's, it has no revision: the watch is behind the current one.
        let header = ResponseHeader { revision: 0, ..self.header_now() };
        let ended = match error {
            ApiError::Compacted { oldest } => ended(header, id, Some(*oldest), String::new()),
            _ => ended(header, id, None, status.message().to_owned()),
        };
        let rest = self.left_round(id);
        Ok(std::iter::once(ended).chain(rest).collect())
    }

    /// Returns the current header of the keyspace. Callers that must not know of the keyspace get
    /// that of one which does not exist. The exception is the suspended keyspace of the port: by
    /// its ID, a cut-over checks where etcd's addresses lead before anyone can use the keyspace.
    fn header_now(&self) -> ResponseHeader {
        let gateway = &self.service.gateway;
        let keyspace = &self.asked.keyspace;
        let plain = gateway.plain_header();
        if !self.has_begun && gateway.kind_for(&self.asked.call, keyspace).is_none() {
            let map = gateway.known_map();
            let shown = map.keyspace(keyspace).ok();
            let shown = shown.filter(|known| known.suspended && !self.asked.names_keyspace);
            let id = shown.map_or(KeyspaceId(0), |known| known.id);
            return Answers::of(plain.cluster, id).header(&plain);
        }
        let header = gateway.keyspace_status(keyspace).header.unwrap_or(plain);
        self.service.answers(&self.asked).header(&header)
    }
}

/// Whether an error says nothing about the watch, only about the node that serves it.
fn is_of_this_node(status: &Status) -> bool {
    status.code() == Code::Unavailable
}

/// Returns the reason why there is no watch. If the error is about the caller, etcd's clients
/// expect the format in which their transport prints a whole error.
fn reason_of(error: &ApiError, status: &Status) -> String {
    match error.is_about_caller() {
        true => format!("rpc error: code = {:?} desc = {}", status.code(), status.message()),
        false => status.message().to_owned(),
    }
}

/// Returns the client's next request; waits forever if the client only listens.
async fn asked(
    requests: &mut Option<SelectAll<Streaming<WatchRequest>>>,
) -> Option<Result<WatchRequest, Status>> {
    match requests {
        Some(requests) => requests.next().await,
        None => pending().await,
    }
}

/// Returns the result of opening a watch; waits forever if none is being opened.
async fn opened(opening: &mut Option<BoxFuture<'static, Opened>>) -> Opened {
    match opening {
        Some(opening) => opening.await,
        None => pending().await,
    }
}

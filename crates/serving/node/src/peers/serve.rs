//! The server side of one stream from a peer: reads frames of requests, and yields frames of
//! responses.
//!
//! [`StreamServer`] is the response stream, and reads the requests itself whenever it is polled. A
//! request that completes at once therefore needs no switch between tasks. It also drives all
//! replication *sessions*, each of which carries the append requests from one leader to one
//! follower. The entries of a frame reach their replicas in one poll, and after a sync their
//! responses are collected in one poll.
//!
//! A large message travels in *pieces*. The *primary stream* is the one stream that a peer always
//! keeps open, and whose pings show that this node is reachable.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, BoxFuture, abortable};
use futures_util::stream::{BoxStream, FuturesUnordered, Stream};
use holdfast_gateway::ForwardHandler;
use holdfast_gateway::api::ApiError;
use holdfast_model::limits::PEER_MESSAGE_BYTES_MAX;
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_runtime::FairStreams;
use holdfast_wire::peer::v1::hello::Class;
use holdfast_wire::peer::v1::message::Body;
use holdfast_wire::peer::v1::{
    AppendRequest, AppendResponse, ForwardRequest, ForwardResponse, Frame, Hello, Message, Piece,
    SessionEnd,
};
use prost::Message as _;
use tokio::sync::mpsc;
use tonic::Status;

use super::credits::SESSION_CREDITS;
use super::inbound::{InboundHandler, Route, busy_refusal};
use super::link::is_primary;
use super::outbox::{Envelope, FRAME_BYTES, FrameBuilder, message_bytes};
use super::pieces::{PIECE_BYTES, Reassembler, ResponseBacklog};
use super::ticker::AlignedTicker;

/// Requests of one stream that may be in progress at once.
const REQUESTS_MAX: usize = 8_192;
/// Requests that each range may have beyond that, so that a busy range cannot keep others out.
const EXTRA_REQUESTS_MAX: usize = REQUESTS_MAX / 32;
/// Size limit of the response to a forwarded operation. The margin is for the fields of its frame.
const RESPONSE_BYTES_MAX: usize = PEER_MESSAGE_BYTES_MAX - 4096;
/// Frames that are read in one poll, before responses are sent.
const FRAMES_PER_POLL: usize = 8;
/// The same on a stream for reads. On a congested link, the next poll comes only after a piece of a
/// large response has been sent, and the small reads that arrive meanwhile must not pile up.
const READ_FRAMES_PER_POLL: usize = 1_024;
/// After this many ping intervals without a frame from the peer, the primary stream stops sending
/// pings. The peer sends a frame at least every second interval. If only its packets are lost,
/// pings would make it believe that its requests arrive.
const UNHEARD_PINGS_MAX: u32 = 4;

type Timer = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The responses of one replication session.
struct SessionResponses {
    /// The IDs of the range, the replicas and the session, which every response carries.
    envelope: Envelope,
    /// `None` once they have ended, since they hold the replica.
    responses: Option<BoxStream<'static, AppendResponse>>,
}

impl Stream for SessionResponses {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Message>> {
        let Some(responses) = &mut self.responses else { return Poll::Ready(None) };
        let body = match responses.poll_next_unpin(context) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Some(response)) => Body::AppendResponse(response),
            Poll::Ready(None) => {
                self.responses = None;
                Body::SessionEnded(SessionEnd::default())
            }
        };
        Poll::Ready(Some(self.envelope.message(body)))
    }
}

/// Replaces a response that is too large for a message with an "outcome unknown" error, so that the
/// stream does not break.
fn limit_size(response: ForwardResponse) -> ForwardResponse {
    let bytes = response.encoded_len();
    if bytes <= RESPONSE_BYTES_MAX {
        return response;
    }
    let reason =
        format!("the response of {bytes} bytes exceeds the size limit for messages between nodes");
    let lost = ApiError::OutcomeUnknown { reason, deadline: false };
    ForwardResponse { error: Some(lost.info()), ..ForwardResponse::default() }
}

/// The requests of one replication session.
struct SessionRequests {
    sender: mpsc::Sender<Box<AppendRequest>>,
    /// The part received of a request that is sent in pieces.
    pieces: Reassembler,
}

/// One stream being served; ends when the caller's half ends or breaks.
pub(super) struct StreamServer<S> {
    frames: S,
    /// Delivers Raft messages to the local replicas.
    inbound: Arc<dyn InboundHandler>,
    /// Executes the client operations that the peer forwards.
    forward: Arc<dyn ForwardHandler>,
    node: NodeId,
    sessions: BTreeMap<u64, SessionRequests>,
    session_responses: FairStreams<SessionResponses>,
    requests: FuturesUnordered<BoxFuture<'static, Message>>,
    /// The range and ID of the requests that were admitted beyond [`REQUESTS_MAX`].
    extra_requests: BTreeSet<(u64, u64)>,
    /// Responses that wait for the next frame.
    ready: VecDeque<Message>,
    /// Whether the stream carries reads, whose large responses are sent in pieces.
    is_for_reads: bool,
    /// The reads among `requests`, which the caller can cancel.
    reads: BTreeMap<u64, AbortHandle>,
    /// The unsent pieces of large responses.
    backlog: ResponseBacklog,
    /// The caller reports how many bytes it has sent, and gets that count back once they have
    /// arrived. This is the count to return next; 0 if none is due.
    arrived_bytes: u64,
    /// The greeting that opens the response stream, until it is sent.
    hello: Option<Hello>,
    /// The interval of pings.
    ping: AlignedTicker,
    ping_timer: Timer,
    has_sent_since_ping: bool,
    /// Ping intervals that have ended since the last frame of the caller.
    unheard_pings: u32,
    /// Whether this is the primary stream, by which the peer detects that this node is reachable.
    /// On the others, one frame may take seconds.
    is_primary: bool,
}

impl<S> StreamServer<S>
where
    S: Stream<Item = Result<Frame, Status>> + Unpin,
{
    /// Serves the `frames` of `node`. The first response frame carries `hello`.
    pub(super) fn new(
        frames: S,
        (inbound, forward): (Arc<dyn InboundHandler>, Arc<dyn ForwardHandler>),
        node: NodeId,
        hello: Hello,
        ping: AlignedTicker,
    ) -> Self {
        Self {
            frames,
            inbound,
            forward,
            node,
            sessions: BTreeMap::new(),
            session_responses: FairStreams::default(),
            requests: FuturesUnordered::new(),
            extra_requests: BTreeSet::new(),
            ready: VecDeque::new(),
            is_for_reads: hello.class() == Class::Read,
            reads: BTreeMap::new(),
            backlog: ResponseBacklog::default(),
            arrived_bytes: 0,
            is_primary: is_primary(hello.from_reactor as usize, hello.class()),
            hello: Some(hello),
            ping,
            ping_timer: ping.tick(),
            has_sent_since_ping: false,
            unheard_pings: 0,
        }
    }

    /// Reads the frames that have arrived; `Ready` once the caller's half is over.
    fn poll_frames(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let frames_max = if self.is_for_reads { READ_FRAMES_PER_POLL } else { FRAMES_PER_POLL };
        for _ in 0..frames_max {
            match Pin::new(&mut self.frames).poll_next(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(Ok(frame))) => {
                    self.unheard_pings = 0;
                    self.arrived_bytes = self.arrived_bytes.max(frame.sent_bytes);
                    frame.messages.into_iter().for_each(|message| self.dispatch(message));
                }
                Poll::Ready(Some(Err(_)) | None) => return Poll::Ready(()),
            }
        }
        // More frames may have arrived, but responses are sent first.
        context.waker().wake_by_ref();
        Poll::Pending
    }

    fn dispatch(&mut self, mut message: Message) {
        let Some(body) = message.body.take() else { return };
        let route = Route {
            range: RangeId(message.range_id),
            from: ReplicaId(message.from_replica),
            to: ReplicaId(message.to_replica),
            node: self.node,
        };
        match body {
            Body::SessionOpen(_) => self.open(route, message),
            Body::Append(request) => self.append(message, request),
            Body::Piece(piece) => self.piece(message, &piece),
            Body::SessionEnd(_) if self.is_for_reads => {
                self.reads.remove(&message.id).iter().for_each(AbortHandle::abort);
            }
            Body::SessionEnd(_) => drop(self.sessions.remove(&message.id)),
            body @ (Body::Heartbeat(_)
            | Body::SharedHeartbeat(_)
            | Body::Confirm(_)
            | Body::Vote(_)
            | Body::Transfer(_)
            | Body::ReadIndex(_)) => {
                self.request(message, |this| this.inbound.handle_request(route, body));
            }
            Body::Forward(request) => self.request(message, |this| this.forward(*request)),
            // Responses are not valid in this direction, and are ignored.
            _ => {}
        }
    }

    fn open(&mut self, route: Route, envelope: Message) {
        match self.inbound.open_session(route, SESSION_CREDITS) {
            Ok(session) => {
                let requests =
                    SessionRequests { sender: session.requests, pieces: Reassembler::default() };
                self.sessions.insert(envelope.id, requests);
                let envelope = Envelope::of(&envelope);
                let responses = Some(session.responses);
                self.session_responses.push(SessionResponses { envelope, responses });
            }
            Err(refusal) => self.end(envelope, refusal.reason),
        }
    }

    fn append(&mut self, envelope: Message, request: Box<AppendRequest>) {
        let Some(session) = self.sessions.get(&envelope.id) else { return };
        let taken = session.sender.try_send(request);
        if let Err(mpsc::error::TrySendError::Full(_)) = taken {
            // The channel can hold all of the session's credits, so the sender broke the protocol.
            self.sessions.remove(&envelope.id);
            self.end(
                envelope,
                "the sender exceeded the flow control limit of the replication session".into(),
            );
        }
    }

    /// Collects the pieces of a request, and processes the request with its last piece.
    fn piece(&mut self, envelope: Message, piece: &Piece) {
        let Some(session) = self.sessions.get_mut(&envelope.id) else { return };
        match session.pieces.add(piece) {
            None => {}
            Some(Ok(Body::Append(request))) => self.append(envelope, request),
            Some(_) => {
                self.sessions.remove(&envelope.id);
                self.end(envelope, "the received fragments do not form a valid request".into());
            }
        }
    }

    fn end(&mut self, envelope: Message, reason: String) {
        let body = Some(Body::SessionEnded(SessionEnd { reason }));
        self.ready.push_back(Message { body, ..envelope });
    }

    fn forward(&self, request: ForwardRequest) -> BoxFuture<'static, Body> {
        let response = self.forward.forward(request);
        Box::pin(async move { Body::ForwardResponse(Box::new(limit_size(response.await))) })
    }

    fn request(
        &mut self,
        envelope: Message,
        serve: impl FnOnce(&Self) -> BoxFuture<'static, Body>,
    ) {
        if self.requests.len() >= REQUESTS_MAX && !self.admit_extra(&envelope) {
            let body = Some(Body::Refusal(busy_refusal("too many requests are in flight")));
            self.ready.push_back(Message { body, ..envelope });
            return;
        }
        let response = serve(self);
        if self.is_for_reads {
            let (response, cancel) = abortable(response);
            self.reads.insert(envelope.id, cancel);
            let response = async move { Message { body: response.await.ok(), ..envelope } };
            return self.requests.push(Box::pin(response));
        }
        self.requests
            .push(Box::pin(async move { Message { body: Some(response.await), ..envelope } }));
    }

    fn admit_extra(&mut self, request: &Message) -> bool {
        let range = request.range_id;
        self.extra_requests.range((range, 0)..=(range, u64::MAX)).count() < EXTRA_REQUESTS_MAX
            && self.extra_requests.insert((range, request.id))
    }

    fn fill(&mut self, context: &mut Context<'_>, frame: &mut FrameBuilder) {
        while let Some(message) = self.ready.pop_front() {
            if let Some(message) = frame.put(message) {
                self.ready.push_front(message);
                return;
            }
        }
        while !frame.is_full() && !self.backlog.is_full() {
            let Poll::Ready(Some(message)) = self.requests.poll_next_unpin(context) else { break };
            self.extra_requests.remove(&(message.range_id, message.id));
            match self.reads.remove(&message.id) {
                Some(_) if message_bytes(&message) > PIECE_BYTES => self.backlog.push(&message),
                _ => self.put(frame, message),
            }
        }
        while !frame.is_full() {
            match Pin::new(&mut self.session_responses).poll_next(context) {
                Poll::Ready(Some(message)) => {
                    if matches!(message.body, Some(Body::SessionEnded(_))) {
                        self.sessions.remove(&message.id);
                    }
                    self.put(frame, message);
                }
                Poll::Ready(None) | Poll::Pending => break,
            }
        }
    }

    fn put(&mut self, frame: &mut FrameBuilder, message: Message) {
        if let Some(message) = frame.put(message) {
            self.ready.push_back(message);
        }
    }

    /// Adds the state of this node's disk to `frame`.
    fn with_disk(&self, frame: Frame) -> Frame {
        let refuses_imports = self.inbound.refuses_imports();
        let frame = Frame { lacks_inodes: self.inbound.lacks_inodes(), refuses_imports, ..frame };
        let room = self.inbound.space_level().into();
        let disk_hangs = self.inbound.does_disk_hang();
        let flushes_fail = self.inbound.do_flushes_fail();
        Frame { room, disk_hangs, flushes_fail, ..frame }
    }

    fn poll_ping(&mut self, context: &mut Context<'_>, frame: &mut FrameBuilder) {
        while self.ping_timer.as_mut().poll(context).is_ready() {
            self.unheard_pings = self.unheard_pings.saturating_add(1);
            let is_unheard = self.is_primary && self.unheard_pings > UNHEARD_PINGS_MAX;
            if !self.has_sent_since_ping && !is_unheard {
                frame.force();
            }
            self.has_sent_since_ping = false;
            self.ping_timer = self.ping.tick();
        }
    }
}

impl<S> Stream for StreamServer<S>
where
    S: Stream<Item = Result<Frame, Status>> + Unpin,
{
    type Item = Result<Frame, Status>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame, Status>>> {
        let this = &mut *self;
        if let Some(hello) = this.hello.take() {
            let frame = Frame { hello: Some(hello.into()), ..Frame::default() };
            return Poll::Ready(Some(Ok(this.with_disk(frame))));
        }
        if this.poll_frames(context).is_ready() {
            return Poll::Ready(None);
        }
        let mut frame =
            FrameBuilder::new(if this.is_for_reads { PIECE_BYTES } else { FRAME_BYTES });
        this.fill(context, &mut frame);
        let piece = this.backlog.next_piece();
        if this.arrived_bytes > 0 || piece.is_some() {
            frame.force();
        }
        this.poll_ping(context, &mut frame);
        match frame.finish() {
            Some(mut frame) => {
                frame.messages.extend(piece);
                this.has_sent_since_ping = true;
                frame.arrived_bytes = std::mem::take(&mut this.arrived_bytes);
                Poll::Ready(Some(Ok(this.with_disk(frame))))
            }
            None => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::{FutureExt, stream};
    use holdfast_wire::peer::v1::{
        ForwardWatchRequest, ForwardWatchResponse, LogId, Refusal, SessionOpen, SnapshotHeader,
        SnapshotOffer,
    };
    use holdfast_wire::v1::ErrorCode;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;
    use crate::peers::{InboundSession, SnapshotSink};

    /// A node whose replicas answer each request at once, with the position before its entries.
    struct Prompt;

    impl InboundHandler for Prompt {
        fn open_session(&self, _: Route, capacity: usize) -> Result<InboundSession, Refusal> {
            let (requests, taken) = mpsc::channel(capacity);
            let response = |request: Box<AppendRequest>| AppendResponse {
                log_id: request.prev,
                ..AppendResponse::default()
            };
            let responses = ReceiverStream::new(taken).map(response).boxed();
            Ok(InboundSession { requests, responses })
        }

        fn handle_request(&self, _: Route, _: Body) -> BoxFuture<'static, Body> {
            Box::pin(pending())
        }

        fn handle_snapshot_offer(
            &self,
            _: NodeId,
            _: SnapshotHeader,
        ) -> BoxFuture<'static, Result<SnapshotOffer, Refusal>> {
            Box::pin(pending())
        }

        fn begin_snapshot(
            &self,
            _: NodeId,
            _: SnapshotHeader,
        ) -> BoxFuture<'static, Result<Box<dyn SnapshotSink>, Refusal>> {
            Box::pin(pending())
        }

        fn journal_end(&self) -> u64 {
            0
        }

        fn peer_lost(&self, _: NodeId) {}

        fn peer_back(&self, _: NodeId) {}
    }

    impl ForwardHandler for Prompt {
        fn status(&self) -> holdfast_wire::v1::StatusResponse {
            Default::default()
        }

        fn forward(&self, _: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
            Box::pin(pending())
        }

        fn watch(&self, _: ForwardWatchRequest) -> BoxStream<'static, ForwardWatchResponse> {
            stream::pending().boxed()
        }
    }

    #[tokio::test]
    async fn entries_of_many_ranges_are_answered_in_the_turn_in_which_they_arrive() {
        const RANGES: u64 = 10;
        let message = |id, body| Message { id, body: Some(body), ..Message::default() };
        let at = |index| Some(LogId { index, ..LogId::default() });
        let append = |id| AppendRequest { prev: at(id), ..AppendRequest::default() };
        let opened = (0..RANGES).map(|id| message(id, Body::SessionOpen(SessionOpen {})));
        let appended = (0..RANGES).map(|id| message(id, Body::Append(append(id).into())));
        let frame = Frame { messages: opened.chain(appended).collect(), ..Frame::default() };
        let frames = stream::iter([Ok(frame)]).chain(stream::pending());
        let (hello, hour) = (Hello::default(), AlignedTicker::new(Duration::from_secs(3_600)));
        let mut serve =
            StreamServer::new(frames, (Arc::new(Prompt), Arc::new(Prompt)), NodeId(2), hello, hour);
        assert!(serve.next().await.unwrap().unwrap().hello.is_some());
        let session_responses = serve.next().now_or_never().expect("no other task has to run");
        let mut session_responses = session_responses.unwrap().unwrap().messages;
        session_responses.sort_by_key(|message| message.id);
        let expected = (0..RANGES).map(|id| {
            let response = AppendResponse { log_id: at(id), ..AppendResponse::default() };
            message(id, Body::AppendResponse(response))
        });
        assert_eq!(session_responses, expected.collect::<Vec<_>>());
    }

    #[tokio::test]
    async fn reads_that_arrived_in_separate_frames_start_in_one_turn() {
        let frames = (0..100).map(|id| {
            let body = Some(Body::Forward(Box::default()));
            let messages = vec![Message { id, body, ..Message::default() }];
            Frame { messages, ..Frame::default() }
        });
        let frames = stream::iter(frames).map(Ok).chain(stream::pending());
        let hello = Hello { class: Class::Read.into(), ..Hello::default() };
        let hour = AlignedTicker::new(Duration::from_secs(3_600));
        let mut serve =
            StreamServer::new(frames, (Arc::new(Prompt), Arc::new(Prompt)), NodeId(2), hello, hour);
        assert!(serve.next().await.unwrap().unwrap().hello.is_some());
        assert!(serve.next().now_or_never().is_none());
        assert_eq!(serve.reads.len(), 100);
    }

    #[test]
    fn an_answer_that_no_message_holds_is_told_to_be_lost() {
        let of = |bytes| ForwardResponse {
            resume_key: Some(Bytes::from(vec![0; bytes])),
            ..ForwardResponse::default()
        };
        assert_eq!(limit_size(of(1_000)), of(1_000));
        let lost = limit_size(of(PEER_MESSAGE_BYTES_MAX)).error.unwrap();
        assert_eq!(lost.code(), ErrorCode::OutcomeUnknown);
    }
}

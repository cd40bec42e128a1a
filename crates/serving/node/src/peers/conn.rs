//! The client side of one stream to a peer: tracks the requests in flight, and delivers each
//! response to its caller by message ID.
//!
//! A stream carries single requests (votes, heartbeats, forwarded client operations) and
//! *sessions*. A session is the ordered sequence of append requests from one leader to one
//! follower. [`PeerStream`] queues messages for the [`Outbox`], which packs them into *frames*, the
//! gRPC messages of the stream. A message that is too large for a frame travels in *pieces*.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_env::Clock;
use holdfast_env::lock::Mutex;
use holdfast_model::{RangeId, ReplicaId, millis};
use holdfast_replica::{PeerAddress, PeerError, SESSION_REQUESTS_MAX, Session};
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::hello::Class;
use holdfast_wire::peer::v1::message::Body;
use holdfast_wire::peer::v1::{AppendResponse, ForwardRequest, Frame, Hello, Message, SessionEnd};
use tokio::sync::{mpsc, oneshot};

use super::credits::{Credits, SESSION_CREDITS};
use super::outbox::{
    Envelope, ForwardQueue, HeartbeatBatch, OUTBOX_ITEMS_MAX, Outbox, OutboxItem, OutboxOptions,
    SessionSender, message_bytes,
};
use super::pieces::Reassembler;
use super::window::CongestionWindow;

/// Limit on the bytes of one keyspace's forwarded operations in a stream's queue. More would only
/// add latency.
const FORWARD_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes that a queued operation counts at least, which limits their number.
const FORWARD_BYTES_MIN: usize = FORWARD_BYTES_MAX / OUTBOX_ITEMS_MAX;

type Reply = Result<Body, PeerError>;
/// The range (shard) of a session, its sending replica and its receiving replica.
type SessionKey = (RangeId, ReplicaId, ReplicaId);

/// Whether a request may wait to share a frame with others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// Goes out at once.
    Immediate,
    /// May wait for other heartbeats.
    Batched,
}

/// One stream that is open or opening. When it breaks, all its requests and sessions fail.
#[derive(Debug)]
pub(super) struct PeerStream {
    /// The kind of traffic: control, replication, forwarded commands or forwarded reads.
    class: Class,
    /// The queue of the outbox.
    items: mpsc::Sender<OutboxItem>,
    heartbeats: HeartbeatBatch,
    next_id: AtomicU64,
    forwards: ForwardQueue,
    /// Bytes of unacknowledged requests, summed over all sessions.
    session_bytes: Arc<AtomicUsize>,
    /// The congestion window, which limits the bytes in flight.
    window: Arc<CongestionWindow>,
    // Reassembles a large response from its pieces. Only the reader of the stream locks it.
    pieces: Mutex<Reassembler>,
    // At most two tasks contend (a caller and the reader of the stream), for one map operation.
    in_flight: Mutex<InFlight>,
}

#[derive(Debug, Default)]
struct InFlight {
    /// The error with which the stream has broken, if it has.
    broken: Option<PeerError>,
    requests: BTreeMap<u64, oneshot::Sender<Reply>>,
    sessions: BTreeMap<u64, SessionReceiver>,
    /// The ID of the current session between each pair of replicas.
    by_key: BTreeMap<SessionKey, u64>,
}

/// The half of a session that receives its responses.
#[derive(Debug)]
struct SessionReceiver {
    key: SessionKey,
    responses: mpsc::Sender<Result<AppendResponse, PeerError>>,
    /// Flow control: each request takes a credit, and its response returns it.
    credits: Arc<Credits>,
}

impl InFlight {
    fn remove_session(&mut self, id: u64) -> Option<SessionReceiver> {
        let session = self.sessions.remove(&id)?;
        if self.by_key.get(&session.key) == Some(&id) {
            self.by_key.remove(&session.key);
        }
        session.credits.cancel();
        Some(session)
    }
}

/// Unregisters a request when its caller drops it. A read is also cancelled at the peer.
#[derive(Debug)]
struct RequestGuard {
    conn: Arc<PeerStream>,
    id: u64,
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let is_in_flight = self.conn.in_flight.lock().requests.remove(&self.id).is_some();
        if is_in_flight && self.conn.class == Class::Read {
            let body = Some(Body::SessionEnd(SessionEnd::default()));
            // If the outbox is full, the read stops at its deadline.
            self.conn
                .enqueue(Message { id: self.id, body, ..Message::default() }, Urgency::Immediate);
        }
    }
}

/// The response to a queued request. Dropping this abandons the request.
#[derive(Debug)]
pub(super) struct PendingResponse {
    reply: oneshot::Receiver<Reply>,
    _guard: RequestGuard,
}

impl PendingResponse {
    /// Waits for the response, at most for `limit`.
    pub(super) async fn wait(self, limit: Duration) -> Reply {
        let Self { reply, _guard } = self;
        match holdfast_runtime::timeout(limit, reply).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) => Err(PeerError::Broken("the stream was closed".into())),
            Err(_) => Err(PeerError::Timeout),
        }
    }
}

impl PeerStream {
    /// Creates a connection and the outbox that sends its frames. `hello` is the stream's first
    /// message.
    pub(super) fn new(
        hello: Hello,
        options: OutboxOptions,
        clock: Arc<dyn Clock>,
    ) -> (Arc<Self>, Outbox) {
        let (items, receiver) = mpsc::channel(OUTBOX_ITEMS_MAX);
        let heartbeats = HeartbeatBatch::default();
        let class = hello.class();
        let window = Arc::new(CongestionWindow::new(clock));
        let outbox = Outbox::new(receiver, heartbeats.clone(), hello, window.clone(), options);
        let conn = Self {
            class,
            items,
            heartbeats,
            next_id: AtomicU64::new(1),
            forwards: outbox.forwards(),
            session_bytes: Arc::default(),
            window,
            pieces: Mutex::default(),
            in_flight: Mutex::new(InFlight::default()),
        };
        (Arc::new(conn), outbox)
    }

    fn envelope(&self, to: &PeerAddress) -> Envelope {
        Envelope {
            range_id: to.range.0,
            from_replica: to.from.0,
            to_replica: to.to.0,
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Begins a session and ends an older one between the same replicas.
    ///
    /// # Errors
    /// [`PeerError::Unreachable`].
    pub(super) fn open_session(&self, to: &PeerAddress) -> Result<Session, PeerError> {
        let (requests_in, requests) = mpsc::channel(SESSION_REQUESTS_MAX);
        // Capacity for the response to every request in flight, and for one error.
        let (responses, responses_out) = mpsc::channel(SESSION_CREDITS + 1);
        let credits = Arc::new(Credits::new(self.session_bytes.clone()));
        let envelope = self.envelope(to);
        let id = envelope.id;
        let key = (to.range, to.from, to.to);
        let mut in_flight = self.in_flight.lock();
        if let Some(error) = &in_flight.broken {
            return Err(error.clone());
        }
        let out = SessionSender::new(envelope, requests, credits.clone(), self.window.clone());
        if self.items.try_send(OutboxItem::Session(out)).is_err() {
            return Err(PeerError::Unreachable("the stream is overloaded".into()));
        }
        if let Some(old) = in_flight.by_key.insert(key, id) {
            in_flight.remove_session(old);
            in_flight.by_key.insert(key, id);
        }
        in_flight.sessions.insert(id, SessionReceiver { key, responses, credits });
        Ok(Session { requests: requests_in, responses: responses_out })
    }

    /// Sends `body` and waits at most `limit` for its response.
    pub(super) fn call(
        self: &Arc<Self>,
        to: &PeerAddress,
        body: Body,
        urgency: Urgency,
        limit: Duration,
    ) -> BoxFuture<'static, Reply> {
        let message = self.envelope(to).message(body);
        match self.send(message, urgency) {
            Ok(pending) => Box::pin(pending.wait(limit)),
            Err(error) => Box::pin(async { Err(error) }),
        }
    }

    /// Forwards a client's operation, whose deadline is `limit` from now.
    ///
    /// # Errors
    /// The operation was certainly not sent.
    pub(super) fn forward(
        self: &Arc<Self>,
        request: ForwardRequest,
        limit: Duration,
    ) -> Result<PendingResponse, PeerError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let range_id = request.range_id;
        let body = Some(Body::Forward(Box::new(request)));
        let message = Message { range_id, id, body, ..Message::default() };
        let pending = self.register(id)?;
        let bytes = message_bytes(&message).max(FORWARD_BYTES_MIN);
        let deadline = Deadline::after(limit);
        let queued = QueuedForward { conn: Arc::downgrade(self), message, limit, deadline };
        let mut forwards = self.forwards.lock();
        let was_empty = forwards.is_empty();
        if self.items.is_closed() || forwards.push(queued, bytes, FORWARD_BYTES_MAX).is_err() {
            return Err(PeerError::Unreachable("the stream is overloaded".into()));
        }
        drop(forwards);
        if was_empty {
            // If the channel is full, the outbox is about to be polled already.
            let _ = self.items.try_send(OutboxItem::Forwards);
        }
        Ok(pending)
    }

    fn send(
        self: &Arc<Self>,
        message: Message,
        urgency: Urgency,
    ) -> Result<PendingResponse, PeerError> {
        let pending = self.register(message.id)?;
        if !self.enqueue(message, urgency) {
            return Err(PeerError::Unreachable("the stream is overloaded".into()));
        }
        Ok(pending)
    }

    /// Registers a caller for the response to message `id`, until the result is dropped.
    fn register(self: &Arc<Self>, id: u64) -> Result<PendingResponse, PeerError> {
        let (sender, reply) = oneshot::channel();
        {
            let mut in_flight = self.in_flight.lock();
            if let Some(error) = in_flight.broken.clone() {
                return Err(error);
            }
            in_flight.requests.insert(id, sender);
        }
        Ok(PendingResponse { reply, _guard: RequestGuard { conn: self.clone(), id } })
    }

    fn enqueue(&self, message: Message, urgency: Urgency) -> bool {
        if urgency == Urgency::Immediate {
            return self.items.try_send(OutboxItem::Message(message)).is_ok();
        }
        let mut heartbeats = self.heartbeats.lock();
        if heartbeats.len() >= OUTBOX_ITEMS_MAX {
            return false;
        }
        heartbeats.push(message);
        // Only the first one needs to start the timer; the others travel with it.
        heartbeats.len() > 1 || self.items.try_send(OutboxItem::HeartbeatBatch).is_ok()
    }

    /// Processes a frame: delivers its responses, and records the bytes that it acknowledges.
    pub(super) fn handle_frame(&self, frame: Frame) {
        if let Some(hello) = frame.hello {
            self.window.set_acknowledging(hello.reads_pieces);
        }
        if frame.arrived_bytes > 0 {
            self.window.arrived(frame.arrived_bytes);
        }
        frame.messages.into_iter().for_each(|message| self.deliver(message));
    }

    /// Delivers a response to its caller, or drops it if the caller has gone.
    pub(super) fn deliver(&self, message: Message) {
        let Some(body) = message.body else { return };
        match body {
            Body::AppendResponse(response) => self.deliver_append(message.id, response),
            Body::SessionEnded(end) => {
                let session = self.in_flight.lock().remove_session(message.id);
                if let Some(session) = session.filter(|_| !end.reason.is_empty()) {
                    // A full channel means that the replica has not even read the earlier
                    // responses.
                    let _ = session.responses.try_send(Err(PeerError::Refused(end.reason)));
                }
            }
            Body::Refusal(refusal) => {
                self.complete(message.id, Err(PeerError::Refused(refusal.reason)));
            }
            Body::Piece(piece) => {
                let Some(whole) = self.pieces.lock().add(&piece) else { return };
                self.complete(message.id, whole.map_err(PeerError::Broken));
            }
            body => self.complete(message.id, Ok(body)),
        }
    }

    fn complete(&self, id: u64, reply: Reply) {
        if let Some(caller) = self.in_flight.lock().requests.remove(&id) {
            // The caller may have gone at this moment.
            let _ = caller.send(reply);
        }
    }

    fn deliver_append(&self, id: u64, response: AppendResponse) {
        let mut in_flight = self.in_flight.lock();
        let Some(session) = in_flight.sessions.get(&id) else { return };
        if session.responses.try_send(Ok(response)).is_ok() {
            session.credits.release();
        } else {
            // The replica has dropped the session or does not read it, so the session ends.
            in_flight.remove_session(id);
        }
    }

    /// Closes the sessions of the ranges that `is_chosen`; their replicas open new ones.
    pub(super) fn close_sessions(&self, is_chosen: impl Fn(RangeId) -> bool) {
        let mut in_flight = self.in_flight.lock();
        let chosen = in_flight.sessions.iter().filter(|(_, session)| is_chosen(session.key.0));
        let ids: Vec<u64> = chosen.map(|(id, _)| *id).collect();
        for id in ids {
            in_flight.remove_session(id);
        }
    }

    /// Returns once the stream has had no request and no session for one `period`. It accepts none
    /// from then on, so closing it leaves no outcome unknown.
    pub(super) async fn close_when_idle(&self, period: Duration) {
        loop {
            let next_id = self.next_id.load(Ordering::Relaxed);
            holdfast_runtime::sleep(period).await;
            let mut in_flight = self.in_flight.lock();
            let is_idle = in_flight.requests.is_empty() && in_flight.sessions.is_empty();
            if is_idle && next_id == self.next_id.load(Ordering::Relaxed) {
                in_flight.broken = Some(PeerError::Broken("the stream was closed".into()));
                return;
            }
        }
    }

    /// Fails all current and future requests and sessions with `error`, because the stream is gone.
    pub(super) fn fail(&self, error: &PeerError) {
        let broken = InFlight { broken: Some(error.clone()), ..InFlight::default() };
        let mut in_flight = std::mem::replace(&mut *self.in_flight.lock(), broken);
        for (_, caller) in std::mem::take(&mut in_flight.requests) {
            let _ = caller.send(Err(error.clone()));
        }
        for (_, session) in std::mem::take(&mut in_flight.sessions) {
            session.credits.cancel();
            let _ = session.responses.try_send(Err(error.clone()));
        }
    }
}

/// A client's operation that waits to be sent.
#[derive(Debug)]
pub(super) struct QueuedForward {
    conn: Weak<PeerStream>,
    message: Message,
    limit: Duration,
    deadline: Deadline,
}

impl QueuedForward {
    /// Returns the message to send, with its deadline updated; `None` if its caller has gone.
    ///
    /// An operation that has spent half of its time in the queue is rejected. Behind so long a
    /// queue, every response would come too late, and the link would carry only useless messages.
    pub(super) fn dequeue(mut self) -> Option<Message> {
        let conn = self.conn.upgrade()?;
        let id = self.message.id;
        if !conn.in_flight.lock().requests.contains_key(&id) {
            return None;
        }
        let left = self.deadline.remaining();
        if left < self.limit / 2 {
            conn.complete(
                id,
                Err(PeerError::Refused("the stream to the node is overloaded".into())),
            );
            return None;
        }
        if let Some(Body::Forward(request)) = &mut self.message.body {
            request.deadline_ms = millis(left);
        }
        Some(self.message)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;
    use holdfast_env::sim::{SimClock, SimTime};
    use holdfast_model::{ClusterId, NodeId};
    use holdfast_wire::peer::v1::forward_request::Work;
    use holdfast_wire::peer::v1::{Frame, Refusal, VoteRequest, VoteResponse};

    use super::*;
    use crate::peers::ticker::AlignedTicker;

    fn address() -> PeerAddress {
        PeerAddress {
            cluster: ClusterId(1),
            range: RangeId(1),
            from: ReplicaId(1000),
            to: ReplicaId(1001),
            node: NodeId(2),
        }
    }

    async fn conn() -> (Arc<PeerStream>, Outbox) {
        let options = OutboxOptions {
            heartbeat_batch: Duration::from_millis(20),
            ping: AlignedTicker::new(Duration::from_secs(3600)),
        };
        let clock = Arc::new(SimClock::new(SimTime::new()));
        let (conn, mut outbox) = PeerStream::new(Hello::default(), options, clock);
        outbox.next().await.unwrap();
        conn.handle_frame(Frame { hello: Some(Box::default()), ..Frame::default() });
        (conn, outbox)
    }

    const LIMIT: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_call_gets_the_answer_with_its_own_number() {
        let (conn, mut outbox) = conn().await;
        let vote = || Body::Vote(VoteRequest::default());
        let first = conn.call(&address(), vote(), Urgency::Immediate, LIMIT);
        let second = conn.call(&address(), vote(), Urgency::Immediate, LIMIT);
        let sent = outbox.next().await.unwrap().messages;
        for (i, message) in sent.into_iter().enumerate() {
            let granted = i == 1;
            let body = VoteResponse { granted, ..VoteResponse::default() };
            conn.deliver(Message { body: Some(Body::VoteResponse(body.into())), ..message });
        }
        for (call, expected) in [(first, false), (second, true)] {
            let Ok(Body::VoteResponse(reply)) = call.await else { panic!("no vote") };
            assert_eq!(reply.granted, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_without_an_answer_times_out_and_is_forgotten() {
        let (conn, _outbox) = conn().await;
        let call =
            conn.call(&address(), Body::Vote(VoteRequest::default()), Urgency::Immediate, LIMIT);
        assert_eq!(call.await, Err(PeerError::Timeout));
        assert!(conn.in_flight.lock().requests.is_empty());
    }

    fn operation(bytes: usize) -> ForwardRequest {
        let work = Some(Work::Command(vec![0; bytes].into()));
        ForwardRequest { work, deadline_ms: 1_000, ..ForwardRequest::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn the_commands_of_a_batch_for_many_ranges_share_a_frame() {
        let (conn, mut outbox) = conn().await;
        let command = |range_id| ForwardRequest { range_id, ..operation(1_000) };
        let _asked: Vec<_> = (0..512).map(|id| conn.forward(command(id), LIMIT).unwrap()).collect();
        let sent = outbox.next().await.unwrap().messages;
        assert!(sent.iter().map(|message| message.range_id).eq(0..512), "{} left", sent.len());
    }

    #[tokio::test(start_paused = true)]
    async fn a_backlog_of_short_commands_leaves_in_many_frames() {
        let (conn, mut outbox) = conn().await;
        let _asked: Vec<_> =
            (0..2_000).map(|_| conn.forward(operation(1), LIMIT).unwrap()).collect();
        let mut left = 2_000;
        while left > 0 {
            let sent = outbox.next().await.unwrap().messages.len();
            assert!(sent <= 640, "{sent} in one frame");
            left -= sent;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_forwarded_operation_that_nobody_waits_for_is_not_sent() {
        let (conn, mut outbox) = conn().await;
        drop(conn.forward(operation(1), LIMIT).unwrap());
        let _asked = conn.forward(operation(2), LIMIT).unwrap();
        holdfast_runtime::sleep(LIMIT / 4).await;
        let sent = outbox.next().await.unwrap().messages;
        let [Message { body: Some(Body::Forward(request)), .. }] = &sent[..] else {
            panic!("{sent:?}")
        };
        assert!((740..=750).contains(&request.deadline_ms), "what is left when it leaves");
    }

    #[tokio::test(start_paused = true)]
    async fn a_forwarded_operation_behind_a_queue_that_is_too_long_is_turned_away() {
        let (conn, mut outbox) = conn().await;
        let mut pending = Vec::new();
        let refused = loop {
            match conn.forward(operation(100_000), LIMIT) {
                Ok(one) => pending.push(one),
                Err(error) => break error,
            }
        };
        assert!(matches!(refused, PeerError::Unreachable(_)));
        assert!((30..50).contains(&pending.len()), "{} wait", pending.len());
        holdfast_runtime::sleep(LIMIT * 2 / 3).await;
        assert_eq!(outbox.next().await, Some(Frame::default()));
        for one in pending {
            assert!(matches!(one.wait(LIMIT).await, Err(PeerError::Refused(_))));
        }
        conn.forward(operation(1), LIMIT).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_reaches_the_caller_with_its_reason() {
        let (conn, mut outbox) = conn().await;
        let call =
            conn.call(&address(), Body::Vote(VoteRequest::default()), Urgency::Immediate, LIMIT);
        let message = outbox.next().await.unwrap().messages.remove(0);
        let refusal = Refusal { reason: "stopping".into(), unknown_replica: false };
        conn.deliver(Message { body: Some(Body::Refusal(refusal)), ..message });
        assert_eq!(call.await, Err(PeerError::Refused("stopping".into())));
    }

    #[tokio::test(start_paused = true)]
    async fn a_broken_stream_fails_everything_that_waits_and_all_that_follows() {
        let (conn, _outbox) = conn().await;
        let mut session = conn.open_session(&address()).unwrap();
        let call =
            conn.call(&address(), Body::Vote(VoteRequest::default()), Urgency::Immediate, LIMIT);
        let error = PeerError::Broken("reset".into());
        conn.fail(&error);
        assert_eq!(call.await, Err(error.clone()));
        assert_eq!(session.responses.recv().await, Some(Err(error.clone())));
        assert_eq!(session.responses.recv().await, None);
        assert!(conn.open_session(&address()).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn answers_give_credit_back_and_the_end_marker_ends_the_session() {
        let (conn, mut outbox) = conn().await;
        let mut session = conn.open_session(&address()).unwrap();
        let mut id = 0;
        for _ in 0..3 * SESSION_CREDITS {
            session.requests.try_send(Box::default()).unwrap();
            let message = outbox.next().await.unwrap().messages.pop().unwrap();
            id = message.id;
            conn.deliver(Message {
                body: Some(Body::AppendResponse(AppendResponse::default())),
                ..message
            });
            assert!(session.responses.recv().await.unwrap().is_ok());
        }
        conn.deliver(Message {
            id,
            body: Some(Body::SessionEnded(SessionEnd::default())),
            ..Message::default()
        });
        assert_eq!(session.responses.recv().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_session_between_the_same_replicas_ends_the_first() {
        let (conn, mut outbox) = conn().await;
        let mut first = conn.open_session(&address()).unwrap();
        let mut second = conn.open_session(&address()).unwrap();
        assert_eq!(first.responses.recv().await, None);
        let bodies: Vec<_> = outbox.next().await.unwrap().messages;
        let ends = bodies.iter().filter(|m| matches!(m.body, Some(Body::SessionEnd(_)))).count();
        assert_eq!((bodies.len(), ends), (3, 1));
        second.requests.try_send(Box::default()).unwrap();
        let message = outbox.next().await.unwrap().messages.remove(0);
        conn.deliver(Message {
            body: Some(Body::AppendResponse(AppendResponse::default())),
            ..message
        });
        assert!(second.responses.recv().await.unwrap().is_ok());
    }
}

//! The sending half of a stream to a peer. It batches all messages that are ready into one frame.
//!
//! There is no batching delay: messages that queue up during one write make up the next frame. Only
//! heartbeats may wait, at most [`OutboxOptions::heartbeat_batch`], and they join any frame that is
//! sent before that.
//!
//! A *session* carries the append requests from one leader to one follower. Sessions are served
//! round-robin. A request larger than a frame is sent in *pieces*, so that other sessions can send
//! in between. All sessions wait while the stream's [`CongestionWindow`] of bytes in flight is
//! full.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use holdfast_env::lock::Mutex;
use holdfast_runtime::FairStreams;
use holdfast_runtime::account::{FairQueue, is_reactor_shared};
use holdfast_wire::peer::v1::forward_request::Work;
use holdfast_wire::peer::v1::message::Body;
use holdfast_wire::peer::v1::{AppendRequest, Frame, Hello, Message, SessionEnd, SessionOpen};
use prost::Message as _;
use tokio::sync::mpsc;

use super::conn::QueuedForward;
use super::credits::{CreditState, Credits};
use super::pieces::Pieces;
use super::ticker::AlignedTicker;
use super::window::CongestionWindow;

/// A frame is closed once it holds this many bytes, or fewer on a slow link; a larger message
/// travels alone.
pub(super) const FRAME_BYTES: usize = 1024 * 1024;
/// Maximum number of single messages that may wait for a stream.
pub(super) const OUTBOX_ITEMS_MAX: usize = 8_192;
/// Number of queued items that a frame takes without yielding to tokio's scheduler. The receiver
/// dispatches several frames in one poll, and together they must stay below its limit of requests
/// in flight.
const EAGER_ITEMS_MAX: usize = 512;
/// Bytes counted for a message besides its payload.
const MESSAGE_OVERHEAD_BYTES: usize = 64;

type Timer = Pin<Box<dyn Future<Output = ()> + Send>>;

fn timer(wait: Duration) -> Timer {
    Box::pin(holdfast_runtime::sleep(wait))
}

/// An entry in the queue of a stream.
#[derive(Debug)]
pub(super) enum OutboxItem {
    /// Goes out at once.
    Message(Message),
    /// Wakes the outbox: the first operation waits in the [`ForwardQueue`].
    Forwards,
    /// Starts the timer: the first heartbeat waits in [`HeartbeatBatch`].
    HeartbeatBatch,
    /// A replication session begins.
    Session(SessionSender),
}

/// Forwarded operations that wait to be sent. Those of different keyspaces alternate.
pub(super) type ForwardQueue = Arc<Mutex<FairQueue<QueuedForward>>>;

/// Heartbeats that wait to share a frame.
pub(super) type HeartbeatBatch = Arc<Mutex<Vec<Message>>>;

/// The ids and addresses that all messages of a session carry. A whole message would take several
/// times as much memory in each session, and a node has sessions for all of its ranges.
#[derive(Clone, Copy, Debug)]
pub(super) struct Envelope {
    pub(super) range_id: u64,
    pub(super) from_replica: u64,
    pub(super) to_replica: u64,
    pub(super) id: u64,
}

impl Envelope {
    /// Returns the envelope of `message`.
    pub(super) fn of(message: &Message) -> Self {
        let Message { range_id, from_replica, to_replica, id, .. } = *message;
        Self { range_id, from_replica, to_replica, id }
    }

    /// Returns a message that carries `body`.
    pub(super) fn message(self, body: Body) -> Message {
        let Self { range_id, from_replica, to_replica, id } = self;
        Message { range_id, from_replica, to_replica, id, body: Some(body) }
    }
}

/// The sending half of one replication session.
#[derive(Debug)]
pub(super) struct SessionSender {
    pub(super) envelope: Envelope,
    pub(super) requests: mpsc::Receiver<Box<AppendRequest>>,
    /// Flow control: each request takes a credit, and its response returns it.
    pub(super) credits: Arc<Credits>,
    pub(super) window: Arc<CongestionWindow>,
    /// The unsent rest of a request that is sent in pieces.
    pub(super) rest: Option<Box<Pieces>>,
    pub(super) has_ended: bool,
}

impl SessionSender {
    /// Creates a session whose messages carry `envelope`.
    pub(super) fn new(
        envelope: Envelope,
        requests: mpsc::Receiver<Box<AppendRequest>>,
        credits: Arc<Credits>,
        window: Arc<CongestionWindow>,
    ) -> Self {
        Self { envelope, requests, credits, window, rest: None, has_ended: false }
    }

    /// Returns the request, or the first piece of it.
    fn request(&mut self, request: Box<AppendRequest>) -> Message {
        let message = self.message(Body::Append(request));
        let bytes = message_bytes(&message);
        self.credits.take(bytes);
        if self.window.needs_pieces(bytes) {
            self.rest = Some(Box::new(Pieces::of(&message)));
        }
        self.next_piece().unwrap_or(message)
    }

    fn next_piece(&mut self) -> Option<Message> {
        let piece = self.rest.as_mut()?.next(self.window.frame_bytes())?;
        self.rest.take_if(|_| piece.last);
        Some(self.message(Body::Piece(piece)))
    }

    fn message(&self, body: Body) -> Message {
        self.envelope.message(body)
    }
}

impl Stream for SessionSender {
    type Item = Message;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Message>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if self.rest.is_some() && !self.credits.is_cancelled() {
            return Poll::Ready(self.next_piece());
        }
        let request = match self.credits.poll_ready(context) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(CreditState::Cancelled) => None,
            Poll::Ready(CreditState::Available) => match self.requests.poll_recv(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(request) => request,
            },
        };
        Poll::Ready(Some(match request {
            Some(request) => self.request(request),
            None => {
                self.has_ended = true;
                self.message(Body::SessionEnd(SessionEnd::default()))
            }
        }))
    }
}

/// The timing of an outbox.
#[derive(Clone, Copy, Debug)]
pub(super) struct OutboxOptions {
    /// Longest wait of a heartbeat for other messages.
    pub(super) heartbeat_batch: Duration,
    /// An empty frame is sent if nothing went out between two ticks.
    pub(super) ping: AlignedTicker,
}

/// The stream of frames that gRPC sends.
pub(super) struct Outbox {
    items: mpsc::Receiver<OutboxItem>,
    heartbeats: HeartbeatBatch,
    forwards: ForwardQueue,
    sessions: FairStreams<SessionSender>,
    /// Messages that did not fit into the last frame.
    ready: VecDeque<Message>,
    hello: Option<Hello>,
    window: Arc<CongestionWindow>,
    heartbeat_timer: Option<Timer>,
    ping_timer: Timer,
    has_sent_since_ping: bool,
    options: OutboxOptions,
}

impl Outbox {
    pub(super) fn new(
        items: mpsc::Receiver<OutboxItem>,
        heartbeats: HeartbeatBatch,
        hello: Hello,
        window: Arc<CongestionWindow>,
        options: OutboxOptions,
    ) -> Self {
        Self {
            items,
            heartbeats,
            forwards: ForwardQueue::default(),
            sessions: FairStreams::default(),
            ready: VecDeque::new(),
            hello: Some(hello),
            window,
            heartbeat_timer: None,
            ping_timer: options.ping.tick(),
            has_sent_since_ping: false,
            options,
        }
    }

    pub(super) fn forwards(&self) -> ForwardQueue {
        self.forwards.clone()
    }

    /// Adds the forwarded operations whose callers still wait.
    fn poll_forwards(&mut self, context: &mut Context<'_>, frame: &mut FrameBuilder) {
        // Keyspaces alternate only in this queue, not in the buffers behind it.
        if is_reactor_shared() && self.window.poll_capacity(context).is_pending() {
            return;
        }
        for _ in 0..EAGER_ITEMS_MAX {
            if frame.is_full() {
                return;
            }
            let Some(forward) = self.forwards.lock().pop() else { return };
            if let Some(message) = forward.dequeue() {
                self.put(frame, message);
            }
        }
        context.waker().wake_by_ref();
    }

    fn poll_items(&mut self, context: &mut Context<'_>, frame: &mut FrameBuilder) -> Poll<()> {
        // Tokio makes a task yield after 128 items, which would split a batch for more ranges.
        let mut eager = 0..EAGER_ITEMS_MAX;
        while !frame.is_full() {
            let next = std::future::poll_fn(|context| self.items.poll_recv(context));
            let item = std::task::ready!(match eager.next() {
                Some(_) => std::pin::pin!(tokio::task::coop::unconstrained(next)).poll(context),
                None => std::pin::pin!(next).poll(context),
            });
            match item {
                Some(OutboxItem::Message(message)) => self.put(frame, message),
                Some(OutboxItem::Forwards) => {}
                Some(OutboxItem::HeartbeatBatch) => {
                    if self.heartbeat_timer.is_none() {
                        self.heartbeat_timer = Some(timer(self.options.heartbeat_batch));
                    }
                }
                Some(OutboxItem::Session(session)) => {
                    let open = session.message(Body::SessionOpen(SessionOpen {}));
                    self.put(frame, open);
                    self.sessions.push(session);
                }
                None => return Poll::Ready(()),
            }
        }
        Poll::Pending
    }

    fn poll_sessions(&mut self, context: &mut Context<'_>, frame: &mut FrameBuilder) {
        if self.sessions.is_empty() || self.window.poll_capacity(context).is_pending() {
            return;
        }
        while !frame.is_full() {
            match Pin::new(&mut self.sessions).poll_next(context) {
                Poll::Ready(Some(message)) => self.put(frame, message),
                Poll::Ready(None) | Poll::Pending => return,
            }
        }
    }

    fn put(&mut self, frame: &mut FrameBuilder, message: Message) {
        if let Some(message) = frame.put(message) {
            self.ready.push_back(message);
        }
    }

    fn poll_timers(&mut self, context: &mut Context<'_>, frame: &mut FrameBuilder) {
        let is_due = match &mut self.heartbeat_timer {
            Some(timer) => timer.as_mut().poll(context).is_ready(),
            None => false,
        };
        if is_due || !frame.is_empty() {
            self.heartbeat_timer = None;
            let waiting = std::mem::take(&mut *self.heartbeats.lock());
            for message in waiting {
                self.put(frame, message);
            }
        }
        while self.ping_timer.as_mut().poll(context).is_ready() {
            frame.is_forced |= !self.has_sent_since_ping;
            self.has_sent_since_ping = false;
            self.ping_timer = self.options.ping.tick();
        }
    }
}

impl Stream for Outbox {
    type Item = Frame;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        let this = &mut *self;
        if let Some(hello) = this.hello.take() {
            return Poll::Ready(Some(Frame { hello: Some(hello.into()), ..Frame::default() }));
        }
        let mut frame = FrameBuilder::new(this.window.frame_bytes());
        while let Some(message) = this.ready.pop_front() {
            if let Some(message) = frame.put(message) {
                this.ready.push_front(message);
                break;
            }
        }
        let is_closed = this.poll_items(context, &mut frame).is_ready();
        this.poll_forwards(context, &mut frame);
        this.poll_sessions(context, &mut frame);
        this.poll_timers(context, &mut frame);
        let bytes = frame.bytes;
        match frame.finish() {
            Some(mut frame) => {
                this.has_sent_since_ping = true;
                frame.sent_bytes = this.window.sent(bytes);
                Poll::Ready(Some(frame))
            }
            None if is_closed => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}

/// A frame that is being filled.
#[derive(Debug)]
pub(super) struct FrameBuilder {
    messages: Vec<Message>,
    bytes: usize,
    bytes_max: usize,
    is_forced: bool,
    has_overflowed: bool,
}

impl FrameBuilder {
    /// Creates a frame that is closed at `bytes_max`.
    pub(super) fn new(bytes_max: usize) -> Self {
        let (messages, bytes) = (Vec::new(), 0);
        Self { messages, bytes, bytes_max, is_forced: false, has_overflowed: false }
    }

    /// Adds `message`, or returns it if it must wait for the next frame.
    pub(super) fn put(&mut self, message: Message) -> Option<Message> {
        let bytes = message_bytes(&message);
        if !self.messages.is_empty() && self.bytes + bytes > self.bytes_max {
            self.has_overflowed = true;
            return Some(message);
        }
        self.bytes += bytes;
        self.messages.push(message);
        None
    }

    /// Whether nothing more should be added.
    pub(super) fn is_full(&self) -> bool {
        self.has_overflowed || self.bytes >= self.bytes_max
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Makes the frame go out even if it is empty.
    pub(super) fn force(&mut self) {
        self.is_forced = true;
    }

    pub(super) fn finish(self) -> Option<Frame> {
        let is_due = self.is_forced || !self.messages.is_empty();
        is_due.then_some(Frame { messages: self.messages, ..Frame::default() })
    }
}

/// Returns the approximate size of a message, for the limits of frames and queues.
pub(super) fn message_bytes(message: &Message) -> usize {
    let payload = match &message.body {
        Some(Body::Append(append)) => {
            let entries = append.entries.iter().map(|e| e.payload.len() + MESSAGE_OVERHEAD_BYTES);
            entries.chain(append.runs.iter().map(|run| run.encoded_len())).sum()
        }
        Some(Body::Heartbeat(heartbeat)) => {
            heartbeat.runs.iter().map(|run| run.encoded_len()).sum()
        }
        Some(Body::Piece(piece)) => piece.bytes.len(),
        Some(Body::Forward(request)) => match &request.work {
            Some(Work::Command(command)) => command.len(),
            _ => request.encoded_len(),
        },
        Some(Body::ForwardResponse(response)) => response.encoded_len(),
        Some(Body::SharedHeartbeat(shared)) => shared.encoded_len(),
        Some(Body::SharedHeartbeatResponse(response)) => response.encoded_len(),
        _ => 0,
    };
    payload + MESSAGE_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::StreamExt;
    use futures_util::future::poll_immediate;
    use holdfast_env::sim::{SimClock, SimTime};
    use holdfast_runtime::Deadline;
    use holdfast_wire::peer::v1::LogEntry;

    use super::*;

    struct Rig {
        items: mpsc::Sender<OutboxItem>,
        heartbeats: HeartbeatBatch,
        outbox: Outbox,
        window: Arc<CongestionWindow>,
    }

    async fn rig() -> Rig {
        let (items, receiver) = mpsc::channel(OUTBOX_ITEMS_MAX);
        let heartbeats = HeartbeatBatch::default();
        let options = OutboxOptions {
            heartbeat_batch: Duration::from_millis(20),
            ping: AlignedTicker::new(Duration::from_millis(250)),
        };
        let window = Arc::new(CongestionWindow::new(Arc::new(SimClock::new(SimTime::new()))));
        window.set_acknowledging(true);
        let (waiting, hello) = (heartbeats.clone(), Hello::default());
        let mut outbox = Outbox::new(receiver, waiting, hello, window.clone(), options);
        assert!(outbox.next().await.unwrap().hello.is_some());
        Rig { items, heartbeats, outbox, window }
    }

    fn numbered(id: u64) -> Message {
        Message { id, ..Message::default() }
    }

    fn append(bytes: usize) -> Box<AppendRequest> {
        let entry = LogEntry { payload: Bytes::from(vec![0; bytes]), log_id: None };
        Box::new(AppendRequest { entries: vec![entry], ..AppendRequest::default() })
    }

    fn session(rig: &Rig) -> (mpsc::Sender<Box<AppendRequest>>, Arc<Credits>) {
        let (sender, requests) = mpsc::channel(SESSION_TEST_CAPACITY);
        let credits = Arc::new(Credits::new(Arc::default()));
        let window = rig.window.clone();
        let out = SessionSender::new(Envelope::of(&numbered(7)), requests, credits.clone(), window);
        rig.items.try_send(OutboxItem::Session(out)).unwrap();
        (sender, credits)
    }

    const SESSION_TEST_CAPACITY: usize = 256;

    #[test]
    fn sessions_and_messages_hold_no_room_for_operations_of_clients() {
        assert!(size_of::<SessionSender>() < 200);
        // Each entry takes four messages, and each is moved several times at both ends.
        assert!(size_of::<Message>() <= 128, "{} bytes", size_of::<Message>());
    }

    #[tokio::test(start_paused = true)]
    async fn everything_that_is_ready_travels_in_one_frame() {
        let mut rig = rig().await;
        let (sender, _) = session(&rig);
        sender.try_send(append(10)).unwrap();
        sender.try_send(append(10)).unwrap();
        rig.items.try_send(OutboxItem::Message(numbered(1))).unwrap();
        let frame = rig.outbox.next().await.unwrap();
        assert_eq!(frame.messages.len(), 4, "open, one message, two appends");
        assert!(poll_immediate(rig.outbox.next()).await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_frame_is_bounded_and_a_large_message_travels_alone_to_who_reads_no_pieces() {
        let mut rig = rig().await;
        rig.window.set_acknowledging(false);
        let (sender, _) = session(&rig);
        sender.try_send(append(10)).unwrap();
        sender.try_send(append(2 * FRAME_BYTES)).unwrap();
        sender.try_send(append(10)).unwrap();
        let sizes = [2, 1, 1];
        for size in sizes {
            assert_eq!(rig.outbox.next().await.unwrap().messages.len(), size);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sessions_get_in_between_the_pieces_of_a_large_request() {
        let mut rig = rig().await;
        let (large, _) = session(&rig);
        let (small, _) = session(&rig);
        large.try_send(append(4 * FRAME_BYTES)).unwrap();
        let mut pieces = Vec::new();
        let mut small_after = None;
        loop {
            let frame = rig.outbox.next().await.unwrap();
            for message in frame.messages {
                match message.body {
                    Some(Body::Piece(piece)) => pieces.push(piece),
                    Some(Body::Append(_)) => small_after = Some(pieces.len()),
                    _ => {}
                }
            }
            if pieces.len() == 2 {
                small.try_send(append(10)).unwrap();
            }
            if pieces.last().is_some_and(|piece| piece.last) {
                break;
            }
            rig.window.arrived(frame.sent_bytes);
        }
        assert!(small_after.is_some_and(|pieces| pieces <= 4), "{small_after:?}");
        let whole: Vec<u8> = pieces.iter().flat_map(|piece| piece.bytes.to_vec()).collect();
        let whole = Message::decode(&*whole).unwrap();
        assert_eq!(whole.body, Some(Body::Append(append(4 * FRAME_BYTES))));
    }

    #[tokio::test(start_paused = true)]
    async fn sessions_wait_while_the_link_has_enough_to_carry() {
        let mut rig = rig().await;
        let (large, _) = session(&rig);
        large.try_send(append(4 * FRAME_BYTES)).unwrap();
        let mut sent_bytes = 0;
        while let Some(frame) = poll_immediate(rig.outbox.next()).await {
            sent_bytes = frame.unwrap().sent_bytes.max(sent_bytes);
        }
        assert!(sent_bytes < FRAME_BYTES as u64, "{sent_bytes} bytes are under way");
        rig.items.try_send(OutboxItem::Message(numbered(1))).unwrap();
        assert_eq!(rig.outbox.next().await.unwrap().messages, [numbered(1)]);
        rig.window.arrived(sent_bytes);
        assert!(poll_immediate(rig.outbox.next()).await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_dropped_session_sends_its_end_marker_once() {
        let mut rig = rig().await;
        let (sender, _) = session(&rig);
        sender.try_send(append(1)).unwrap();
        drop(sender);
        let bodies: Vec<_> =
            rig.outbox.next().await.unwrap().messages.into_iter().map(|m| m.body).collect();
        assert!(matches!(
            bodies.as_slice(),
            [Some(Body::SessionOpen(_)), Some(Body::Append(_)), Some(Body::SessionEnd(_))]
        ));
        assert!(poll_immediate(rig.outbox.next()).await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_session_without_credit_does_not_hold_up_the_others() {
        let mut rig = rig().await;
        let (slow, credits) = session(&rig);
        for _ in 0..SESSION_TEST_CAPACITY {
            slow.try_send(append(1)).unwrap();
        }
        let sent = rig.outbox.next().await.unwrap().messages.len();
        assert_eq!(sent, 1 + super::super::credits::SESSION_CREDITS);
        let (other, _) = session(&rig);
        other.try_send(append(1)).unwrap();
        assert_eq!(rig.outbox.next().await.unwrap().messages.len(), 2);
        credits.release();
        assert_eq!(rig.outbox.next().await.unwrap().messages.len(), 1);
    }

    const HOUR: Duration = Duration::from_secs(3_600);

    /// Time that has passed since `Deadline::after(HOUR)`.
    fn since(deadline: Deadline) -> Duration {
        HOUR - deadline.remaining()
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_wait_for_company_but_not_for_long() {
        let mut rig = rig().await;
        rig.heartbeats.lock().extend([numbered(1), numbered(2)]);
        rig.items.try_send(OutboxItem::HeartbeatBatch).unwrap();
        assert!(poll_immediate(rig.outbox.next()).await.is_none());
        let started = Deadline::after(HOUR);
        assert_eq!(rig.outbox.next().await.unwrap().messages.len(), 2);
        assert!(since(started) <= Duration::from_millis(21));
        rig.heartbeats.lock().push(numbered(3));
        rig.items.try_send(OutboxItem::HeartbeatBatch).unwrap();
        rig.items.try_send(OutboxItem::Message(numbered(4))).unwrap();
        assert_eq!(poll_immediate(rig.outbox.next()).await.unwrap().unwrap().messages.len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_stream_sends_empty_frames() {
        let mut rig = rig().await;
        let started = Deadline::after(HOUR);
        assert_eq!(rig.outbox.next().await, Some(Frame::default()));
        let waited = since(started);
        assert!(waited >= Duration::from_millis(250) && waited < Duration::from_millis(260));
    }
}

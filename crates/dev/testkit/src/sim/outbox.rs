//! The sending half of a connection: its send buffer, and the bytes in flight on a slow link.
//!
//! Turmoil's own network has unlimited bandwidth. On a slow link, bytes therefore wait here until
//! they are due at the receiver. On any other link they pass at once, without a task or a timer.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use holdfast_runtime::{spawn, timeout};
use parking_lot::Mutex;
use tokio::io::AsyncWrite;
use tokio::sync::Notify;
use turmoil::net::tcp::OwnedWriteHalf;

use super::links::{Links, Route};

/// Maximum number of unsent bytes of a connection. A writer waits while there are that many.
const SEND_BUFFER_BYTES: usize = 128 << 10;
/// Resolution of timers. Bytes are sent this much ahead, so that a link does not idle.
const TIMER_STEP: Duration = Duration::from_millis(1);

/// The sending half of a connection. After it is dropped, its remaining bytes are still sent.
pub(super) struct Outbox {
    // Shared with the task that sends, which never runs at the same time.
    state: Arc<Mutex<State>>,
    written: Arc<Notify>,
}

struct State {
    half: OwnedWriteHalf,
    links: Arc<Links>,
    route: Route,
    unsent: BytesMut,
    /// The time from which more may be sent.
    sent_at: Duration,
    /// Bytes with their times of arrival, in the order of the stream.
    in_flight: VecDeque<(Duration, Bytes)>,
    /// Whether a task sends the bytes that wait.
    is_draining: bool,
    writer: Option<Waker>,
}

impl Outbox {
    pub(super) fn new(half: OwnedWriteHalf, links: Arc<Links>, route: Route) -> Self {
        let state = State {
            half,
            links,
            route,
            unsent: BytesMut::new(),
            sent_at: Duration::ZERO,
            in_flight: VecDeque::new(),
            is_draining: false,
            writer: None,
        };
        Self { state: Arc::new(Mutex::new(state)), written: Arc::default() }
    }

    /// Accepts some of `bytes`, unless the send buffer is full.
    pub(super) fn poll_write(
        &self,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.state.lock();
        if !state.is_draining && !state.links.is_slow(state.route) {
            let count = ready!(Pin::new(&mut state.half).poll_write(context, bytes))?;
            state.links.count(state.route, count);
            return Poll::Ready(Ok(count));
        }
        let free_bytes = SEND_BUFFER_BYTES - state.unsent.len();
        if free_bytes == 0 {
            state.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let count = bytes.len().min(free_bytes);
        if state.unsent.is_empty() {
            state.sent_at = state.sent_at.max(now());
        }
        state.unsent.extend_from_slice(&bytes[..count]);
        self.written.notify_one();
        if !std::mem::replace(&mut state.is_draining, true) {
            spawn(drain(self.state.clone(), self.written.clone()));
        }
        Poll::Ready(Ok(count))
    }

    /// Fails if the connection is shut down. As with TCP, it does not wait for the send buffer.
    pub(super) fn poll_flush(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.state.lock().half).poll_flush(context)
    }

    /// Ends the stream after its last byte.
    pub(super) fn poll_shutdown(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.state.lock();
        if state.is_draining {
            state.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        Pin::new(&mut state.half).poll_shutdown(context)
    }
}

fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_default()
}

/// Sends and delivers until nothing is left.
async fn drain(state: Arc<Mutex<State>>, written: Arc<Notify>) {
    loop {
        let Some(pause) = state.lock().advance(now()) else { return };
        // The next step is due after a write, too.
        let _ = timeout(pause, written.notified()).await;
    }
}

impl State {
    /// Does what is due at `now`, and returns the time until more is due, if anything is left.
    fn advance(&mut self, now: Duration) -> Option<Duration> {
        while !self.unsent.is_empty() && self.sent_at <= now + TIMER_STEP {
            let sent = self.links.transmit(self.route, self.unsent.len(), self.sent_at);
            self.links.count(self.route, sent.bytes);
            self.sent_at = sent.sent_at;
            self.in_flight.push_back((sent.arrives_at, self.unsent.split_to(sent.bytes).freeze()));
        }
        while let Some((at, bytes)) = self.in_flight.front_mut().filter(|(at, _)| *at <= now) {
            let mut context = Context::from_waker(Waker::noop());
            match Pin::new(&mut self.half).poll_write(&mut context, bytes) {
                Poll::Ready(Ok(_)) => drop(self.in_flight.pop_front()),
                // The connection was reset, which its reader reports.
                Poll::Ready(Err(_)) => {
                    self.unsent.clear();
                    self.in_flight.clear();
                }
                // The receiver's buffer is full.
                Poll::Pending => *at = now + TIMER_STEP,
            }
        }
        self.writer.take().into_iter().for_each(Waker::wake);
        let sends_at = (!self.unsent.is_empty()).then(|| self.sent_at - TIMER_STEP);
        let next = self.in_flight.front().map(|(at, _)| *at).into_iter().chain(sends_at).min();
        self.is_draining = next.is_some();
        next.map(|next| next.saturating_sub(now))
    }
}

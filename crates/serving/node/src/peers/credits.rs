//! Credit-based flow control for a replication session, which carries the append requests from one
//! leader to one follower.
//!
//! Each request takes a credit, and its response returns the credit. The receiver's queue holds
//! exactly [`SESSION_CREDITS`] requests. A slow replica therefore never blocks the stream that it
//! shares with others: only its own session waits.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use holdfast_env::lock::Mutex;

/// Maximum number of requests in flight in one session.
pub(super) const SESSION_CREDITS: usize = 64;
/// A session sends no further request while this many bytes are in flight. This limits what is sent
/// to a replica whose disk hangs.
const SESSION_BYTES_MAX: usize = 4 * 1024 * 1024;
/// While all sessions of a stream have this many bytes in flight, each is limited to one request. A
/// node whose disk hangs keeps the requests of all its ranges in memory. One request is always
/// allowed, so that no session waits for another one's responses.
const STREAM_BYTES_MAX: usize = 4 * SESSION_BYTES_MAX;

/// The credit of one session, shared by its sending and its receiving side.
#[derive(Debug)]
pub(super) struct Credits {
    // Locked by the sending task, and by the task that reads the responses.
    in_flight: Mutex<InFlight>,
    /// Bytes in flight in all sessions of the stream.
    stream_bytes: Arc<AtomicUsize>,
    is_cancelled: AtomicBool,
    waker: AtomicWaker,
}

/// The sizes of the requests in flight, oldest first. Responses arrive in the same order.
#[derive(Debug, Default)]
struct InFlight {
    requests: VecDeque<usize>,
    bytes: usize,
}

impl InFlight {
    fn has_credit(&self, stream_bytes: usize) -> bool {
        let is_within = self.requests.len() < SESSION_CREDITS && self.bytes < SESSION_BYTES_MAX;
        self.requests.is_empty() || is_within && stream_bytes < STREAM_BYTES_MAX
    }
}

/// Whether a session may send.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CreditState {
    /// One more request may be sent.
    Available,
    /// The session was replaced or its receiver is gone: end it.
    Cancelled,
}

impl Credits {
    /// Creates the credit of a session. All sessions of a stream count their bytes in
    /// `stream_bytes`.
    pub(super) fn new(stream_bytes: Arc<AtomicUsize>) -> Self {
        Self {
            in_flight: Mutex::default(),
            stream_bytes,
            is_cancelled: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        }
    }

    /// Waits until a request may be sent; does not take the credit.
    pub(super) fn poll_ready(&self, context: &mut Context<'_>) -> Poll<CreditState> {
        if let Some(state) = self.state() {
            return Poll::Ready(state);
        }
        self.waker.register(context.waker());
        // A credit may have come back between the check and the registration.
        self.state().map_or(Poll::Pending, Poll::Ready)
    }

    fn state(&self) -> Option<CreditState> {
        if self.is_cancelled() {
            return Some(CreditState::Cancelled);
        }
        let stream_bytes = self.stream_bytes.load(Ordering::Relaxed);
        self.in_flight.lock().has_credit(stream_bytes).then_some(CreditState::Available)
    }

    /// Takes credit for a request of `bytes`. Call it only after [`CreditState::Available`]: since
    /// only one task takes credit, it is still available.
    pub(super) fn take(&self, bytes: usize) {
        let mut in_flight = self.in_flight.lock();
        // The stream's limit is left out: other sessions may have reached it since that check.
        assert!(in_flight.has_credit(0), "credit taken without a grant");
        self.stream_bytes.fetch_add(bytes, Ordering::Relaxed);
        in_flight.requests.push_back(bytes);
        in_flight.bytes += bytes;
    }

    /// Returns the credit of the oldest request, whose response has arrived.
    pub(super) fn release(&self) {
        {
            let mut in_flight = self.in_flight.lock();
            let bytes = in_flight.requests.pop_front().unwrap_or(0);
            in_flight.bytes -= bytes;
            self.stream_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        self.waker.wake();
    }

    /// Whether the session is over for the sending side.
    pub(super) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Acquire)
    }

    /// Ends the session for the sending side.
    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Release);
        self.waker.wake();
    }
}

impl Drop for Credits {
    fn drop(&mut self) {
        self.stream_bytes.fetch_sub(self.in_flight.lock().bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::poll_fn;
    use futures_util::task::noop_waker;

    use super::*;

    #[test]
    fn a_session_stops_at_its_last_credit_and_goes_on_with_the_next_answer() {
        let credits = Credits::new(Arc::default());
        let waker = noop_waker();
        let mut context = Context::from_waker(&waker);
        for _ in 0..SESSION_CREDITS {
            assert_eq!(credits.poll_ready(&mut context), Poll::Ready(CreditState::Available));
            credits.take(1);
        }
        assert_eq!(credits.poll_ready(&mut context), Poll::Pending);
        credits.release();
        assert_eq!(credits.poll_ready(&mut context), Poll::Ready(CreditState::Available));
    }

    #[test]
    fn a_session_stops_behind_large_requests_and_goes_on_when_they_are_answered() {
        let credits = Credits::new(Arc::default());
        let mut context = Context::from_waker(std::task::Waker::noop());
        for _ in 0..2 {
            credits.take(SESSION_BYTES_MAX - 1);
        }
        assert_eq!(credits.poll_ready(&mut context), Poll::Pending);
        credits.release();
        assert_eq!(credits.poll_ready(&mut context), Poll::Ready(CreditState::Available));
    }

    #[test]
    fn sessions_of_a_stream_that_is_not_answered_have_one_request_each_under_way() {
        const REQUEST: usize = SESSION_BYTES_MAX / 16;
        let stream_bytes = Arc::new(AtomicUsize::new(0));
        let mut context = Context::from_waker(std::task::Waker::noop());
        let sessions: Vec<_> = (0..100).map(|_| Credits::new(stream_bytes.clone())).collect();
        for session in &sessions {
            assert_eq!(session.poll_ready(&mut context), Poll::Ready(CreditState::Available));
            while session.poll_ready(&mut context).is_ready() {
                session.take(REQUEST);
            }
        }
        let bytes_max = STREAM_BYTES_MAX + sessions.len() * REQUEST;
        assert!(stream_bytes.load(Ordering::Relaxed) <= bytes_max);
        let last = sessions.last().unwrap();
        last.release();
        assert_eq!(
            last.poll_ready(&mut context),
            Poll::Ready(CreditState::Available),
            "others do not matter"
        );
        drop(sessions);
        assert_eq!(stream_bytes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn a_cancelled_session_wakes_and_ends_without_credit() {
        let credits = Arc::new(Credits::new(Arc::default()));
        (0..SESSION_CREDITS).for_each(|_| credits.take(1));
        let waiter = credits.clone();
        let task =
            holdfast_runtime::spawn(
                async move { poll_fn(|context| waiter.poll_ready(context)).await },
            );
        holdfast_runtime::yield_now().await;
        credits.cancel();
        assert_eq!(task.await.unwrap(), CreditState::Cancelled);
    }
}

//! Credits: the limit on the unanswered requests of a replication session.
//!
//! The receiver has room for exactly that many, so a slow replica never delays the others on the
//! same stream: its session waits for credit while the stream goes on.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;
use holdfast_env::lock::Mutex;

/// Maximum number of unanswered requests of one session.
pub(super) const SESSION_CREDITS: usize = 64;
/// Unanswered bytes after which a session sends no further request. This limits what is sent to a
/// replica whose disk does not answer.
const SESSION_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Unanswered bytes of all sessions of one stream after which each session has only one request in
/// flight: a node whose disk does not answer keeps the requests of all its ranges in memory. No
/// session waits for another one's answers.
const STREAM_BYTES_MAX: usize = 4 * SESSION_BYTES_MAX;

/// The credit of one session, shared by its sending and its receiving side.
#[derive(Debug)]
pub(super) struct Credits {
    // Taken by the sending task, given back by the task that reads the answers.
    unanswered: Mutex<Unanswered>,
    /// Unanswered bytes of all sessions of the stream.
    stream_bytes: Arc<AtomicUsize>,
    is_cancelled: AtomicBool,
    waker: AtomicWaker,
}

/// Requests that wait for their answers, which come in the same order.
#[derive(Debug, Default)]
struct Unanswered {
    requests: VecDeque<usize>,
    bytes: usize,
}

impl Unanswered {
    fn has_credit(&self, stream_bytes: usize) -> bool {
        let is_within = self.requests.len() < SESSION_CREDITS && self.bytes < SESSION_BYTES_MAX;
        self.requests.is_empty() || is_within && stream_bytes < STREAM_BYTES_MAX
    }
}

/// The decision on the sending side's next step.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Grant {
    /// One more request may be sent.
    Go,
    /// The session was replaced or its receiver is gone: end it.
    End,
}

impl Credits {
    /// Creates the credit of a session. All sessions of a stream count their bytes in
    /// `stream_bytes`.
    pub(super) fn new(stream_bytes: Arc<AtomicUsize>) -> Self {
        Self {
            unanswered: Mutex::default(),
            stream_bytes,
            is_cancelled: AtomicBool::new(false),
            waker: AtomicWaker::new(),
        }
    }

    /// Waits until a request may be sent; does not take the credit.
    pub(super) fn poll_ready(&self, context: &mut Context<'_>) -> Poll<Grant> {
        if let Some(grant) = self.look() {
            return Poll::Ready(grant);
        }
        self.waker.register(context.waker());
        // A credit may have come back between the check and the registration.
        self.look().map_or(Poll::Pending, Poll::Ready)
    }

    fn look(&self) -> Option<Grant> {
        if self.is_cancelled() {
            return Some(Grant::End);
        }
        let stream_bytes = self.stream_bytes.load(Ordering::Relaxed);
        self.unanswered.lock().has_credit(stream_bytes).then_some(Grant::Go)
    }

    /// Takes credit for a request of `bytes`. Call it only after [`Grant::Go`]: since only one task
    /// takes credit, the grant still holds.
    pub(super) fn take(&self, bytes: usize) {
        let mut unanswered = self.unanswered.lock();
        // The stream's limit is left out: other sessions may have reached it since the grant.
        assert!(unanswered.has_credit(0), "credit taken without a grant");
        self.stream_bytes.fetch_add(bytes, Ordering::Relaxed);
        unanswered.requests.push_back(bytes);
        unanswered.bytes += bytes;
    }

    /// Gives back the credit of the oldest request, which was answered.
    pub(super) fn give(&self) {
        {
            let mut unanswered = self.unanswered.lock();
            let bytes = unanswered.requests.pop_front().unwrap_or(0);
            unanswered.bytes -= bytes;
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
        self.stream_bytes.fetch_sub(self.unanswered.lock().bytes, Ordering::Relaxed);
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
            assert_eq!(credits.poll_ready(&mut context), Poll::Ready(Grant::Go));
            credits.take(1);
        }
        assert_eq!(credits.poll_ready(&mut context), Poll::Pending);
        credits.give();
        assert_eq!(credits.poll_ready(&mut context), Poll::Ready(Grant::Go));
    }

    #[test]
    fn a_session_stops_behind_large_requests_and_goes_on_when_they_are_answered() {
        let credits = Credits::new(Arc::default());
        let mut context = Context::from_waker(std::task::Waker::noop());
        for _ in 0..2 {
            credits.take(SESSION_BYTES_MAX - 1);
        }
        assert_eq!(credits.poll_ready(&mut context), Poll::Pending);
        credits.give();
        assert_eq!(credits.poll_ready(&mut context), Poll::Ready(Grant::Go));
    }

    #[test]
    fn sessions_of_a_stream_that_is_not_answered_have_one_request_each_under_way() {
        const REQUEST: usize = SESSION_BYTES_MAX / 16;
        let stream_bytes = Arc::new(AtomicUsize::new(0));
        let mut context = Context::from_waker(std::task::Waker::noop());
        let sessions: Vec<_> = (0..100).map(|_| Credits::new(stream_bytes.clone())).collect();
        for session in &sessions {
            assert_eq!(session.poll_ready(&mut context), Poll::Ready(Grant::Go));
            while session.poll_ready(&mut context).is_ready() {
                session.take(REQUEST);
            }
        }
        let bytes_max = STREAM_BYTES_MAX + sessions.len() * REQUEST;
        assert!(stream_bytes.load(Ordering::Relaxed) <= bytes_max);
        let last = sessions.last().unwrap();
        last.give();
        assert_eq!(last.poll_ready(&mut context), Poll::Ready(Grant::Go), "others do not matter");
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
        assert_eq!(task.await.unwrap(), Grant::End);
    }
}

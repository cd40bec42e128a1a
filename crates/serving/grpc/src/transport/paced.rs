//! Sends large responses to clients that may have stopped reading.
//!
//! A large response has a reservation ([`HeldReservation`]) in the node's memory budget, and stays
//! in memory until its last frame has been sent. A client that stops reading could keep both for as
//! long as it keeps its connection. So the response is sent in pieces. HTTP/2 polls for the next
//! piece when the previous one has been sent, and if it does not poll for a minute, the whole
//! response is dropped.
//!
//! Between two pieces, the task yields so that its thread (the reactor) polls its sockets. A fast
//! client would otherwise keep the thread busy with one response for dozens of pieces.

use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::HeldReservation;
use holdfast_runtime::request::contain;
use holdfast_runtime::{sleep, spawn, yield_now};
use http_body::{Body, Frame, SizeHint};
use tonic::Status;

/// Length of a piece.
const PIECE_BYTES: usize = 256 * 1_024;
/// Time that the client may take for a piece.
const PIECE_MAX: Duration = Duration::from_secs(60);

/// A response body that is dropped if it is large and the client stops reading.
pub enum PacedBody<B> {
    /// A response without a memory reservation, which is sent unchanged.
    Small(B),
    /// A response that is sent in pieces.
    Large(Arc<Mutex<Large<B>>>),
}

/// The unsent rest of a large response; empty once the response is aborted.
#[derive(Debug)]
pub struct Large<B> {
    /// `None` also while it is polled for its next frame.
    body: Option<B>,
    /// The unsent rest of the current frame.
    frame: Bytes,
    _held: Option<HeldReservation>,
    /// Whether something was sent since the last check.
    has_progressed: bool,
    is_aborted: bool,
    /// Length of the pieces since the reactor last polled its sockets.
    sent_bytes: usize,
}

impl<B: Send + 'static> PacedBody<B> {
    /// Sends `body`, and releases `held` when it is sent or aborted. Must be called in a runtime.
    pub fn new(body: B, held: Option<HeldReservation>) -> Self {
        if held.is_none() {
            return Self::Small(body);
        }
        let body = Some(body);
        let frame = Bytes::new();
        let large = Large {
            body,
            frame,
            _held: held,
            has_progressed: true,
            is_aborted: false,
            sent_bytes: 0,
        };
        let large = Arc::new(Mutex::new(large));
        // The watchdog drops the response, which may panic.
        spawn(contain(Box::pin(watchdog(Arc::downgrade(&large)))));
        Self::Large(large)
    }
}

/// Aborts a response of which nothing was sent for [`PIECE_MAX`].
async fn watchdog<B>(large: Weak<Mutex<Large<B>>>) {
    loop {
        sleep(PIECE_MAX).await;
        let Some(large) = large.upgrade() else { return };
        let mut large = large.lock();
        if !std::mem::take(&mut large.has_progressed) {
            large.is_aborted = true;
            let rest = (large.body.take(), std::mem::take(&mut large.frame), large._held.take());
            drop(large);
            drop(rest);
            tracing::info!("dropped a large response: the client stopped reading it");
            return;
        }
    }
}

/// Returns the next frame or piece. The body is polled while no lock is held, so that a panic in it
/// ends only the request.
fn poll_large<B>(
    large: &Mutex<Large<B>>,
    context: &mut Context<'_>,
) -> Poll<Option<Result<Frame<Bytes>, Status>>>
where
    B: Body<Data = Bytes, Error = Status> + Unpin,
{
    let mut rest = large.lock();
    rest.has_progressed = true;
    if rest.is_aborted {
        return Poll::Ready(Some(Err(Status::aborted("the client did not read the response"))));
    }
    if rest.sent_bytes >= PIECE_BYTES {
        rest.sent_bytes = 0;
        // The first poll schedules the wake-up, so the future need not be kept.
        ready!(pin!(yield_now()).poll(context));
    }
    if rest.frame.is_empty() {
        let Some(mut body) = rest.body.take() else { return Poll::Ready(None) };
        drop(rest);
        let polled = Pin::new(&mut body).poll_frame(context);
        rest = large.lock();
        rest.body = Some(body);
        match ready!(polled) {
            Some(Ok(frame)) if frame.is_data() => {
                rest.frame = frame.into_data().unwrap_or_default();
            }
            other => return Poll::Ready(other),
        }
    }
    let length = PIECE_BYTES.min(rest.frame.len());
    rest.sent_bytes += length;
    // A copy, since a slice of the frame would keep all of it in memory.
    let piece = Bytes::copy_from_slice(&rest.frame.split_to(length));
    Poll::Ready(Some(Ok(Frame::data(piece))))
}

impl<B> Body for PacedBody<B>
where
    B: Body<Data = Bytes, Error = Status> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.get_mut() {
            Self::Small(body) => Pin::new(body).poll_frame(context),
            Self::Large(large) => poll_large(large, context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Small(body) => body.is_end_stream(),
            Self::Large(large) => {
                let large = large.lock();
                let is_over = |body: &B| body.is_end_stream();
                large.frame.is_empty() && large.body.as_ref().is_some_and(is_over)
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Small(body) => body.size_hint(),
            Self::Large(_) => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use holdfast_runtime::account::{Account, Accounts, MemoryPool};
    use holdfast_runtime::request::survivable;

    async fn next(leaving: &mut PacedBody<tonic::body::Body>) -> Option<Result<Bytes, Status>> {
        let frame = poll_fn(|context| Pin::new(&mut *leaving).poll_frame(context)).await?;
        Some(frame.map(|frame| frame.into_data().unwrap()))
    }

    fn answer(text: &str, account: &Account) -> PacedBody<tonic::body::Body> {
        let body = tonic::body::Body::new(text.to_owned());
        PacedBody::new(body, Some(held(account)))
    }

    fn held(account: &Account) -> HeldReservation {
        let mut charge = account.clone().charge(MemoryPool::Assembly);
        charge.resize(10);
        charge.into()
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_answer_leaves_whole_however_slowly_it_is_read() {
        let account = Accounts::default().of("a");
        let text: String = (0..PIECE_BYTES).map(|at| format!("{at} ")).collect();
        let mut leaving = answer(&text, &account);
        let mut read = Vec::new();
        while let Some(piece) = next(&mut leaving).await {
            let piece = piece.unwrap();
            assert!(piece.len() <= PIECE_BYTES);
            read.extend_from_slice(&piece);
            sleep(PIECE_MAX - Duration::from_secs(1)).await;
        }
        assert!(read == text.as_bytes() && leaving.is_end_stream());
        assert_eq!(account.usage().memory_bytes, 10);
        drop(leaving);
        assert_eq!(account.usage().memory_bytes, 0);
    }

    #[tokio::test]
    async fn other_tasks_run_between_the_pieces_of_a_large_answer() {
        let mut leaving = answer(&"x".repeat(4 * PIECE_BYTES), &Accounts::default().of("a"));
        next(&mut leaving).await.unwrap().unwrap();
        for _ in 0..3 {
            let other = spawn(async {});
            next(&mut leaving).await.unwrap().unwrap();
            assert!(other.is_finished());
        }
    }

    /// A body that keeps a part of its answer in memory, as that of tonic does. The part records
    /// whether the node would have survived a panic when the body was dropped.
    struct Keeps {
        memory: Arc<AtomicBool>,
        has_said: bool,
    }

    impl Drop for Keeps {
        fn drop(&mut self) {
            self.memory.store(survivable().is_some(), Ordering::Relaxed);
        }
    }

    impl Body for Keeps {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            let is_first = !std::mem::replace(&mut self.has_said, true);
            Poll::Ready(is_first.then(|| Ok(Frame::data(vec![1; 10 * PIECE_BYTES].into()))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_is_not_read_gives_back_its_room_and_its_memory() {
        let (account, memory) = (Accounts::default().of("a"), Arc::<AtomicBool>::default());
        let body = tonic::body::Body::new(Keeps { memory: memory.clone(), has_said: false });
        let mut leaving = PacedBody::new(body, Some(held(&account)));
        assert_eq!(next(&mut leaving).await.unwrap().unwrap().len(), PIECE_BYTES);
        assert_eq!(account.usage().memory_bytes, 10);
        sleep(3 * PIECE_MAX).await;
        assert_eq!((account.usage().memory_bytes, Arc::strong_count(&memory)), (0, 1));
        assert!(memory.load(Ordering::Relaxed), "a panic would have ended the node");
        assert_eq!(next(&mut leaving).await.unwrap().unwrap_err().code(), tonic::Code::Aborted);
    }
}

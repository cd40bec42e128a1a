//! Ends streaming responses when the node shuts down.
//!
//! A client port that stops waits for the requests in flight, and a watch never finishes by itself.
//! So, after a short grace period, a response that has nothing to send ends with UNAVAILABLE, and
//! the client continues at another node. Unary responses are not affected: they are either complete
//! or not begun.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use holdfast_runtime::{Stop, sleep};
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use tonic::Status;

/// Time for which streaming responses may continue after the node begins to stop.
const GRACE: Duration = Duration::from_millis(250);

/// A response body that ends when the node stops.
pub(super) struct UntilStop {
    body: tonic::body::Body,
    stop: Arc<Stop>,
    /// Completes when the node has been stopping for [`GRACE`]. It is created on first use, so
    /// never for a unary response. It is a set because a set polls only futures that were woken,
    /// and a busy stream polls often.
    grace: Option<FuturesUnordered<BoxFuture<'static, ()>>>,
    is_over: bool,
}

impl UntilStop {
    pub(super) fn new(body: tonic::body::Body, stop: Arc<Stop>) -> Self {
        Self { body, stop, grace: None, is_over: false }
    }

    fn poll_grace(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let stop = &self.stop;
        let grace = self.grace.get_or_insert_with(|| {
            let stop = stop.clone();
            let ends: BoxFuture<'static, ()> = Box::pin(async move {
                stop.wanted().await;
                sleep(GRACE).await;
            });
            FuturesUnordered::from_iter([ends])
        });
        grace.poll_next_unpin(context).map(|_| ())
    }
}

impl Body for UntilStop {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            return Poll::Ready(frame);
        }
        ready!(self.poll_grace(context));
        self.is_over = true;
        let mut trailers = HeaderMap::new();
        Status::unavailable("the node is stopping; try another node").add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.is_over || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt;
    use holdfast_runtime::Tasks;

    use super::*;

    /// Sends `words`, then nothing forever.
    struct Talk(Vec<&'static str>);

    impl Body for Talk {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            match self.0.pop() {
                Some(word) => Poll::Ready(Some(Ok(Frame::data(word.into())))),
                None => Poll::Pending,
            }
        }
    }

    async fn next(ending: &mut UntilStop) -> Option<Frame<Bytes>> {
        poll_fn(|context| Pin::new(&mut *ending).poll_frame(context)).await.map(Result::unwrap)
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_answer_ends_soon_after_its_node_was_told_to_stop() {
        let tasks = Tasks::new();
        let body = tonic::body::Body::new(Talk(vec!["a"]));
        let mut ending = UntilStop::new(body, Arc::new(tasks.stop_signal()));
        assert_eq!(next(&mut ending).await.unwrap().into_data().unwrap(), "a");
        let silent = holdfast_runtime::timeout(Duration::from_secs(60), next(&mut ending)).await;
        assert!(silent.is_err(), "it ended before its node");
        tasks.ask_to_stop();
        let end = holdfast_runtime::timeout(2 * GRACE, next(&mut ending)).await;
        let trailers = end.expect("it ends soon").unwrap().into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "14");
        assert!(ending.is_end_stream() && next(&mut ending).now_or_never().unwrap().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn what_an_answer_has_to_say_is_said_before_it_ends() {
        let tasks = Tasks::new();
        tasks.ask_to_stop();
        let body = tonic::body::Body::new(Talk(vec!["b", "a"]));
        let mut ending = UntilStop::new(body, Arc::new(tasks.stop_signal()));
        for word in ["a", "b"] {
            sleep(GRACE).await;
            assert_eq!(next(&mut ending).await.unwrap().into_data().unwrap(), word);
        }
        assert!(next(&mut ending).await.unwrap().is_trailers());
    }
}

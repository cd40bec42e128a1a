//! Lingering close for HTTP requests that are rejected before their body has arrived.
//!
//! Closing a connection with unread bytes resets it, and a client that sends its whole request
//! before it reads then gets that reset instead of the response (RFC 9112, section 9.6). So the
//! rest of the body is received and discarded for a limited time, while the response is sent.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use holdfast_runtime::request::contain;
use holdfast_runtime::{Deadline, Handle, spawn, timeout};
use http::{Request, header};
use http_body::{Body, Frame, SizeHint};

/// Longest time for which the rest of a body is discarded.
const DISCARD_MAX: Duration = Duration::from_secs(10);
/// Longest pause in such a body.
const DISCARD_PAUSE_MAX: Duration = Duration::from_secs(2);

/// The body of a request. If it is dropped before its end, a task discards the rest.
#[derive(Debug)]
pub struct DrainingBody<B: Body + Send + Unpin + 'static> {
    /// `None` after its end.
    body: Option<B>,
    /// Whether the client waits for `100 Continue`, which the first read would send.
    awaits_continue: bool,
}

impl<B: Body + Send + Unpin + 'static> DrainingBody<B> {
    /// Wraps the body of `request`.
    pub fn wrap(request: Request<B>) -> Request<Self> {
        let has_body = !request.body().is_end_stream();
        let awaits_continue = has_body && request.headers().contains_key(header::EXPECT);
        request.map(|body| Self { body: Some(body), awaits_continue })
    }
}

impl<B: Body + Send + Unpin + 'static> Body for DrainingBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        self.awaits_continue = false;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(context));
        if frame.is_none() {
            self.body = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), Body::size_hint)
    }
}

impl<B: Body + Send + Unpin + 'static> Drop for DrainingBody<B> {
    fn drop(&mut self) {
        let rest = self.body.take().filter(|body| !self.awaits_continue && !body.is_end_stream());
        // Without a runtime, the connection is gone too.
        if let Some(rest) = rest
            && Handle::try_current().is_ok()
        {
            spawn(contain(Box::pin(discard(rest))));
        }
    }
}

async fn discard<B: Body + Unpin>(mut body: B) {
    let deadline = Deadline::after(DISCARD_MAX);
    while !deadline.has_passed() {
        let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context).map(is_frame));
        if timeout(DISCARD_PAUSE_MAX, frame).await != Ok(true) {
            break;
        }
    }
}

fn is_frame<T, E>(polled: Option<Result<T, E>>) -> bool {
    matches!(polled, Some(Ok(_)))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use bytes::Bytes;
    use holdfast_runtime::sleep;
    use tokio::sync::mpsc;

    use super::*;

    struct Sent(mpsc::Receiver<Bytes>);

    impl Body for Sent {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            self.0.poll_recv(context).map(|data| data.map(|data| Ok(Frame::data(data))))
        }
    }

    /// Returns the number of bytes that a client can send to a refused request, one per `pause`.
    async fn accepted(request: http::request::Builder, pause: Duration) -> u64 {
        let (client, body) = mpsc::channel(1);
        drop(DrainingBody::wrap(request.body(Sent(body)).unwrap()));
        let mut bytes = 0;
        while client.send(Bytes::from_static(b"x")).await.is_ok() {
            bytes += 1;
            sleep(pause).await;
        }
        bytes
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_body_is_discarded_for_a_limited_time() {
        let second = Duration::from_secs(1);
        let endless = accepted(Request::put("/"), second).await;
        assert!(endless.abs_diff(DISCARD_MAX.as_secs()) <= 2, "{endless}");
        assert_eq!(accepted(Request::put("/"), DISCARD_PAUSE_MAX + second).await, 1);
        assert_eq!(accepted(Request::put("/").header("expect", "100-continue"), second).await, 0);
    }
}

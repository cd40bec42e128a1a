//! The socket of a client connection, which tracks whether the client reads its responses.
//!
//! HTTP/2 queues the head of every response, even of an error, until the socket accepts it. A
//! client that only sends would make that queue grow without bound. So no further requests are read
//! once too many have arrived while the socket accepts nothing.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use holdfast_runtime::account::ConnectionMemory;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The requests that are accepted while writes are blocked.
const BLOCKED_REQUESTS_MAX: u64 = 4_096;

/// A socket that applies backpressure to requests.
pub(super) struct Socket<S> {
    stream: S,
    memory: ConnectionMemory,
    /// Whether the last write or flush was pending. The task is woken when it can continue.
    is_blocked: bool,
    /// The number of requests at the last read at which writes were not blocked.
    unblocked_requests: u64,
}

impl<S> Socket<S> {
    pub(super) fn new(stream: S, memory: ConnectionMemory) -> Self {
        Self { stream, memory, is_blocked: false, unblocked_requests: 0 }
    }

    fn is_paused(&self) -> bool {
        self.is_blocked && self.memory.requests() - self.unblocked_requests > BLOCKED_REQUESTS_MAX
    }

    /// Records the result of a write or a flush.
    fn record<T>(&mut self, context: &Context<'_>, polled: Poll<T>) -> Poll<T> {
        if polled.is_ready() && self.is_paused() {
            context.waker().wake_by_ref();
        }
        self.is_blocked = polled.is_pending();
        polled
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_paused() {
            return Poll::Pending;
        }
        if !self.is_blocked {
            self.unblocked_requests = self.memory.requests();
        }
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        if let Poll::Ready(Ok(count)) = written {
            self.memory.record_written(count);
        }
        self.record(context, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        self.record(context, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn requests_are_not_read_while_too_many_responses_wait_for_the_client() {
        let ((mut client, server), memory) = (duplex(2), ConnectionMemory::default());
        let mut socket = Socket::new(server, memory.clone());
        client.write_all(b"ab").await.unwrap();
        assert!(socket.write_all(b"xyz").now_or_never().is_none());
        assert_eq!(socket.read_u8().await.unwrap(), b'a');
        (0..=BLOCKED_REQUESTS_MAX).for_each(|_| drop(memory.begin_request(false)));
        assert!(socket.read_u8().now_or_never().is_none());
        client.read_u8().await.unwrap();
        socket.write_all(b"z").await.unwrap();
        assert_eq!(socket.read_u8().await.unwrap(), b'b');
    }
}

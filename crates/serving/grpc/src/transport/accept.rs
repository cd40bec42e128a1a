//! Accepts the connections of a client port, up to a limit, and spawns a task for each.
//!
//! Incoming bytes pass two filters before the HTTP server reads them: [`Opening`] repairs the first
//! request of old etcd clients, and [`FrameJoiner`] merges small HTTP/2 frames.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::{Stream, StreamExt};
use holdfast_runtime::net::{self, Listener};
use holdfast_runtime::request::{RequestId, contained};
use holdfast_runtime::{Stop, spawn};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::authority::Opening;
use super::connection;
use super::joining::FrameJoiner;
use super::port::Port;

impl Port {
    /// Serves the connections of `listener` until `stop` is requested and the requests in flight
    /// have finished. Each connection takes one of `permits`. While none is free, new connections
    /// are closed.
    pub async fn serve(self, listener: Box<dyn Listener>, permits: Arc<Semaphore>, stop: Stop) {
        // Each connection holds a receiver until it has ended.
        let closing = watch::Sender::new(());
        let accepting = counted(listener, permits, stop.clone()).for_each(|stream| {
            let (port, ends) = (self.clone(), stream.stream.info());
            let mut closing = closing.subscribe();
            spawn(async move { connection::serve(port, stream, ends, closing.changed()).await });
            std::future::ready(())
        });
        stop.or(accepting).await;
        closing.send_replace(());
        closing.closed().await;
    }
}

/// A connection that counts against the limit until it is closed.
#[derive(Debug)]
struct Counted {
    stream: net::Stream,
    /// Set until the beginning of the connection has been read.
    opening: Option<Opening>,
    /// Merges small frames in the bytes that are read.
    joining: FrameJoiner,
    _permit: OwnedSemaphorePermit,
}

impl AsyncRead for Counted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, opening, joining, .. } = &mut *self;
        let before = buffer.filled().len();
        let read = match opening {
            Some(state) => read_opening(state, stream, context, buffer),
            None => Pin::new(stream).poll_read(context, buffer),
        };
        opening.take_if(|state| state.is_over());
        let count = joining.join(&mut buffer.filled_mut()[before..]);
        buffer.set_filled(before + count);
        read
    }
}

/// Reads the beginning of a connection. This parses client input outside any request, so it catches
/// panics itself. A panic closes only this connection.
fn read_opening(
    opening: &mut Opening,
    from: &mut (impl AsyncRead + Unpin),
    context: &mut Context<'_>,
    buffer: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    let read = || opening.poll_read(from, context, buffer);
    contained(RequestId::current_or_new(), read)
        .unwrap_or_else(|panicked| Poll::Ready(Err(io::Error::other(panicked))))
}

impl AsyncWrite for Counted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

/// Returns the connections of `listener`. While all `permits` are taken, new ones are closed at
/// once, so that a client fails instead of hanging. Connections that send nothing are closed after
/// a timeout, or when the node stops.
fn counted(
    listener: Box<dyn Listener>,
    permits: Arc<Semaphore>,
    stop: Stop,
) -> impl Stream<Item = Counted> + Send {
    let admitted = net::accepted(listener).filter_map(move |stream| {
        let permit = permits.clone().try_acquire_owned();
        if permit.is_err() {
            tracing::warn!(
                from = %stream.ends().remote,
                "closed a client connection because listen.connections_max was reached"
            );
        }
        std::future::ready(permit.ok().map(|permit| (stream, permit)))
    });
    // The permits already limit the number of concurrent handshakes.
    net::established(admitted, usize::MAX).map(move |(stream, permit)| {
        let stop = stop.clone();
        let stream = stream.opened_within(async move {
            stop.or(holdfast_runtime::sleep(net::OPENING_MAX)).await;
        });
        let opening = Some(Opening::default());
        Counted { stream, opening, joining: FrameJoiner::default(), _permit: permit }
    })
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    struct Breaks;

    impl AsyncRead for Breaks {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            panic!("at the first byte")
        }
    }

    #[tokio::test]
    async fn a_panic_at_the_beginning_of_a_connection_ends_the_connection_alone() {
        let (mut opening, mut memory) = (Opening::default(), [0; 100]);
        let mut buffer = ReadBuf::new(&mut memory);
        let read = poll_fn(|context| read_opening(&mut opening, &mut Breaks, context, &mut buffer));
        assert!(read.await.unwrap_err().to_string().contains("hit a bug in this node"));
    }
}

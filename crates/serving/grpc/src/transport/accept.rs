//! Accepts the connections of a client port, and spreads them over the *reactors*, the threads that
//! run replicas and connections. Each connection has one task, which begins with its TLS handshake.
//!
//! Incoming bytes pass two filters before the HTTP server reads them: [`Opening`] repairs the first
//! request of old etcd clients, and [`FrameJoiner`] merges small HTTP/2 frames.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use holdfast_runtime::net::{self, Listener};
use holdfast_runtime::request::{RequestId, contained};
use holdfast_runtime::{Assignment, Reactors, Stop, sleep, spawn_on};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use super::authority::Opening;
use super::connection;
use super::joining::FrameJoiner;
use super::limit::{ConnectionLimit, ConnectionPermit};
use super::port::Port;

/// The server of a client port.
#[derive(Debug)]
pub struct Acceptor {
    pub reactors: Reactors,
    /// The services of the port, once for each reactor, so that their state is not contended.
    pub ports: Vec<Arc<Port>>,
    pub limit: Arc<ConnectionLimit>,
    pub stop: Stop,
}

impl Acceptor {
    /// Serves the connections of `listener` until `stop` is requested and the requests in flight
    /// have finished.
    pub async fn serve(self, listener: Box<dyn Listener>) {
        // Each connection holds a receiver until it has ended.
        let closing = watch::Sender::new(());
        // Boxed, so that the stop drops it and closes the listener.
        let accepting = Box::pin(async {
            let mut accepted = pin!(net::accepted(listener));
            let unassigned = self.ports[0].accounts().unassigned();
            // A connection must not inherit this account, or it would always wait for handshakes.
            while let Some(stream) = unassigned.clone().schedule(accepted.next()).await {
                let permit = self.limit.accept(stream.ends().remote.ip()).await;
                self.start(stream, permit, closing.subscribe());
            }
        });
        self.stop.or(accepting).await;
        closing.send_replace(());
        closing.closed().await;
    }

    /// Starts the task of a connection on the reactor that has the fewest.
    fn start(&self, mut stream: net::Stream, permit: ConnectionPermit, closing: Closing) {
        let assignment = self.reactors.assign();
        let reactor = self.reactors.handle(assignment.reactor());
        stream.move_to(reactor);
        let port = self.ports[assignment.reactor()].clone();
        let stop = self.stop.clone();
        spawn_on(reactor, run_connection(port, stream, (permit, assignment), stop, closing));
    }
}

/// Changes when the connections of a port must close gracefully.
type Closing = watch::Receiver<()>;

/// The error of a connection for which the node's limit has no place.
struct Displaced;

/// The task of a connection, which ends early if another connection displaces it.
async fn run_connection(
    port: Arc<Port>,
    stream: net::Stream,
    (mut permit, _assignment): (ConnectionPermit, Assignment),
    stop: Stop,
    closing: Closing,
) {
    let from = stream.ends().remote;
    let displaced = pin!(permit.displaced());
    let serving = pin!(serve(&port, stream, &mut permit, stop, closing));
    if let Either::Left(_) | Either::Right((Err(Displaced), _)) = select(displaced, serving).await {
        tracing::warn!(
            %from,
            "closed a client connection because listen.connections_max was reached"
        );
    }
}

/// Performs the handshake of a connection, and serves it. One that sends nothing is closed after a
/// timeout, or when the node stops.
async fn serve(
    port: &Port,
    stream: net::Stream,
    permit: &mut ConnectionPermit,
    stop: Stop,
    mut closing: Closing,
) -> Result<(), Displaced> {
    // All handshakes together get one share of the reactor. A failed one has logged its reason.
    let handshake = port.accounts().unassigned().clone().schedule(stream.established());
    let Some(Ok(stream)) = stop.or(handshake).await else { return Ok(()) };
    let ends = stream.info();
    if !permit.open(&ends) {
        return Err(Displaced);
    }
    let stream = stream.opened_within(async move {
        stop.or(sleep(net::OPENING_MAX)).await;
    });
    connection::serve(port.clone(), Filtered::new(stream), ends, closing.changed()).await;
    Ok(())
}

/// A connection whose incoming bytes pass the two filters.
#[derive(Debug)]
struct Filtered {
    stream: net::Stream,
    /// Set until the beginning of the connection has been read.
    opening: Option<Opening>,
    /// Merges small frames in the bytes that are read.
    joining: FrameJoiner,
}

impl Filtered {
    fn new(stream: net::Stream) -> Self {
        let opening = Some(Opening::default());
        Self { stream, opening, joining: FrameJoiner::default() }
    }
}

impl AsyncRead for Filtered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, opening, joining } = &mut *self;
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

impl AsyncWrite for Filtered {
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

//! Accepts the connections of a client port, and spreads them over the *reactors*, the threads that
//! run replicas and connections. Each connection has one task, which begins with its TLS handshake.
//!
//! Incoming bytes pass two filters before the HTTP server reads them: [`Opening`] repairs the first
//! request of old etcd clients, and [`FrameJoiner`] merges small HTTP/2 frames.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use holdfast_runtime::account::poll_checkpoint;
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

/// Bytes that a connection transfers before it checks whether other accounts are due to run.
const CHECKPOINT_BYTES: usize = 64 * 1024;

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
            while let Some(stream) = accepted.next().await {
                let permit = self.limit.accept(stream.ends().remote.ip()).await;
                self.start(stream, permit, closing.subscribe());
            }
        });
        self.stop.or(self.ports[0].accounts().unassigned().clone().schedule(accepting)).await;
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
    connection::serve(port.clone(), Counted::new(stream), ends, closing.changed()).await;
    Ok(())
}

/// A connection that counts its bytes, so that a large transfer yields to other accounts.
#[derive(Debug)]
struct Counted {
    stream: net::Stream,
    /// Set until the beginning of the connection has been read.
    opening: Option<Opening>,
    /// Merges small frames in the bytes that are read.
    joining: FrameJoiner,
    /// The bytes read and written since the last checkpoint.
    unchecked_bytes: usize,
}

impl Counted {
    fn new(stream: net::Stream) -> Self {
        let opening = Some(Opening::default());
        Self { stream, opening, joining: FrameJoiner::default(), unchecked_bytes: 0 }
    }

    /// Polls a checkpoint if one is due before a transfer of `bytes`.
    fn poll_transfer(&mut self, context: &mut Context<'_>, bytes: usize) -> Poll<()> {
        if self.unchecked_bytes + bytes > CHECKPOINT_BYTES {
            ready!(poll_checkpoint(context));
            self.unchecked_bytes = 0;
        }
        Poll::Ready(())
    }
}

impl AsyncRead for Counted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_transfer(context, buffer.remaining()));
        let Self { stream, opening, joining, unchecked_bytes } = &mut *self;
        let before = buffer.filled().len();
        let read = match opening {
            Some(state) => read_opening(state, stream, context, buffer),
            None => Pin::new(stream).poll_read(context, buffer),
        };
        opening.take_if(|state| state.is_over());
        *unchecked_bytes += buffer.filled().len() - before;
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
        let bytes = &bytes[..bytes.len().min(CHECKPOINT_BYTES)];
        ready!(self.poll_transfer(context, bytes.len()));
        let count = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.unchecked_bytes += count;
        Poll::Ready(Ok(count))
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

    use futures_util::FutureExt;
    use holdfast_runtime::account::Accounts;
    use holdfast_runtime::net::Ends;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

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

    /// Returns whether `transfer` yields on a reactor, although its transport never waits.
    async fn yields(transfer: fn(Counted) -> holdfast_runtime::BoxFuture<'static, ()>) -> bool {
        let ends = Ends::plain("[::1]:1".parse().unwrap(), "[::1]:2".parse().unwrap());
        let transport = tokio::io::join(tokio::io::repeat(0), tokio::io::sink());
        let transfer = transfer(Counted::new(net::Stream::other(transport, ends)));
        let transfer = tokio::task::unconstrained(transfer);
        let transfer = Accounts::default().unassigned().clone().schedule(transfer);
        let reactors = Reactors::start("test", 1).unwrap();
        spawn_on(reactors.handle(0), async { transfer.now_or_never().is_none() }).await.unwrap()
    }

    #[tokio::test]
    async fn large_transfers_yield_when_their_account_has_no_credit() {
        // Enough to outlast the credit of an account many times.
        const TRANSFERS: usize = 250_000;
        let write = |mut stream: Counted| {
            Box::pin(async move {
                let bytes = vec![0; 1 << 20];
                for _ in 0..TRANSFERS {
                    stream.write_all(&bytes).await.unwrap();
                }
            }) as _
        };
        assert!(yields(write).await);
        let read = |mut stream: Counted| {
            Box::pin(async move {
                let mut bytes = vec![0; 16 * 1024];
                for _ in 0..TRANSFERS {
                    stream.read_exact(&mut bytes).await.unwrap();
                }
            }) as _
        };
        assert!(yields(read).await);
    }
}

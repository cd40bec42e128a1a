//! Implements the `Net` trait of `runtime` on the simulated network of the `turmoil` crate.
//! Connections also obey the machine's *brakes* (which pause its process), its firewall, and the
//! delays of slow links.

use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use holdfast_runtime::net::{BoxFuture, Ends, Listener, Net, Stream};
use holdfast_runtime::sleep;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil::net::tcp::OwnedReadHalf;
use turmoil::net::{TcpListener, TcpStream};

use super::brakes::Brakes;
use super::firewall::Firewall;
use super::links::Links;
use super::outbox::Outbox;
use super::trace::Trace;

/// The network of the simulation that the caller runs in. Listeners accept connections on all
/// addresses.
#[derive(Clone, Debug)]
pub(super) struct SimNet {
    pub(super) brakes: Arc<Brakes>,
    pub(super) firewall: Arc<Firewall>,
    pub(super) links: Arc<Links>,
    pub(super) trace: Trace,
    /// The number of writes to its connections.
    pub(super) writes: Arc<AtomicU64>,
}

struct SimListener {
    listener: TcpListener,
    address: SocketAddr,
    net: SimNet,
}

impl std::fmt::Debug for SimListener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SimListener({})", self.address)
    }
}

/// A connection of a process that may be paused. Data that arrives during a pause waits.
struct Braked {
    inbox: OwnedReadHalf,
    outbox: Outbox,
    net: SimNet,
    /// The other machine, if this one has opened the connection.
    dialed: Option<IpAddr>,
}

impl Braked {
    /// Is ready unless the process is paused or the connection is blocked.
    fn poll_open(&self, context: &mut Context<'_>) -> Poll<()> {
        ready!(self.net.brakes.poll(context));
        self.dialed.map_or(Poll::Ready(()), |to| self.net.firewall.poll(to, context))
    }
}

impl std::fmt::Debug for Braked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Braked({:?})", self.net.brakes)
    }
}

impl AsyncRead for Braked {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_open(context));
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.inbox).poll_read(context, buffer);
        self.net.trace.hear(&buffer.filled()[before..]);
        polled
    }
}

impl AsyncWrite for Braked {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(context));
        let polled = self.outbox.poll_write(context, bytes);
        self.net.writes.fetch_add(u64::from(polled.is_ready()), Ordering::Relaxed);
        polled
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(context));
        self.outbox.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(context));
        self.outbox.poll_shutdown(context)
    }
}

fn stream(stream: TcpStream, net: SimNet, dialed: Option<IpAddr>) -> io::Result<Stream> {
    let (local, peer) = (stream.local_addr()?, stream.peer_addr()?);
    let (inbox, half) = stream.into_split();
    let outbox = Outbox::new(half, net.links.clone(), (local.ip(), peer.ip()));
    Ok(Stream::other(Braked { inbox, outbox, net, dialed }, Ends::plain(local, peer)))
}

impl Net for SimNet {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
            let listener = TcpListener::bind(any).await?;
            let address = listener.local_addr()?;
            let net = self.clone();
            Ok(Box::new(SimListener { listener, address, net }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let address: SocketAddr =
                address.parse().map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
            self.brakes.pass().await;
            poll_fn(|context| self.firewall.poll(address.ip(), context)).await;
            let connected = TcpStream::connect(address).await?;
            let handshake = self.links.handshake((connected.local_addr()?.ip(), address.ip()));
            if !handshake.is_zero() {
                sleep(handshake).await;
            }
            self.brakes.pass().await;
            stream(connected, self.clone(), Some(address.ip()))
        })
    }
}

impl Listener for SimListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async move {
            self.net.brakes.pass().await;
            let (accepted, _) = self.listener.accept().await?;
            self.net.brakes.pass().await;
            stream(accepted, self.net.clone(), None)
        })
    }

    fn local_address(&self) -> SocketAddr {
        self.address
    }
}

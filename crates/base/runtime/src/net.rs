//! The interface to the network, and the adapters that tonic needs to use it.
//!
//! [`Net`] is object safe, so that the same servers and clients can run on a simulated network:
//! [`RealNet`] is the machine's TCP; any other source of [`Stream`]s will do.
//!
//! A *tenant* is a group of clients with a CA and a keyspace of their own.

use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::stream::{self, FuturesUnordered, StreamExt};
use hyper_util::rt::TokioIo;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::account::Transfers;
use crate::byte_stream::ByteStream;
use crate::names::DnsCache;
use crate::tls::{self, Proven, ServerTls, Tenancy};
use crate::write_buffer::WriteBuffer;
use crate::{Affinity, Elapsed, Handle, sleep, spawn, timeout};

pub use crate::address::check_reachable;
pub use crate::byte_stream::Transport;

/// Pause before the next accept after one failed for lack of descriptors or memory.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// A connection on which HTTP/2 has not begun within this time is closed; the same time is allowed
/// for a handshake before.
pub const OPENING_MAX: Duration = Duration::from_secs(10);
/// Maximum number of concurrent TLS handshakes on a port without a limit on its connections.
const HANDSHAKES_MAX: usize = 4_096;
/// Idle time after which TCP keepalive probes are sent.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Interval between keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Time after which a connection is closed because the remote system has not acknowledged, or has
/// accepted none of the bytes that wait for it.
#[cfg(target_os = "linux")]
const USER_TIMEOUT: Duration = Duration::from_secs(120);
/// Length of the preface with which every HTTP/2 connection begins.
const PREFACE_BYTES: usize = 24;
/// Time after which the next address of a name is tried while the previous attempt continues.
const ATTEMPT_DELAY: Duration = Duration::from_millis(200);

/// A boxed future. Object-safe traits return it, and so do functions that other crates await: the
/// body of an `async fn` is compiled again in every crate that awaits it, with all that it awaits.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A network.
pub trait Net: Send + Sync + Debug {
    /// Listens on `address`; port 0 picks a free one.
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>>;

    /// Connects to `address`, `host:port`. There is no time limit: set one.
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>>;
}

/// A bound address.
pub trait Listener: Send + Sync + Debug {
    /// Waits for the next connection. Cancel safe.
    fn accept(&self) -> BoxFuture<'_, io::Result<Stream>>;

    /// Returns the address it listens on, with the port that was picked.
    fn local_address(&self) -> SocketAddr;
}

/// A connection.
///
/// Written bytes may stay here until they are flushed, 16 KiB at most.
#[derive(Debug)]
pub struct Stream {
    /// The underlying byte stream: TCP, TLS or simulated.
    byte_stream: ByteStream,
    /// Bytes that were written and not flushed yet.
    held: WriteBuffer,
    ends: Ends,
    /// The tenant that the TLS handshake has selected.
    tenancy: Option<Arc<Tenancy>>,
    /// Set while the connection must still send the HTTP/2 preface in time.
    opening: Option<PendingPreface>,
    /// Names the thread to which the socket should move.
    affinity: Option<Affinity>,
    /// Each direction has its own checkpoints, so that a paused read does not hold back writes.
    reads: Transfers,
    writes: Transfers,
}

/// The state of a connection on which the HTTP/2 preface has not arrived completely.
struct PendingPreface {
    missing_bytes: usize,
    expiry: BoxFuture<'static, ()>,
}

impl Debug for PendingPreface {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Opening({} bytes missing)", self.missing_bytes)
    }
}

/// The two ends of a connection. Programs that give the SDK a network construct it, so it must not
/// gain fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ends {
    /// Our address.
    pub local: SocketAddr,
    /// The address of the other end.
    pub remote: SocketAddr,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// The identity in the verified certificate of the other end, if it has presented one.
    pub proven: Option<Arc<Proven>>,
}

/// The properties of a connection, which a server passes to services as an extension of each
/// request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionInfo {
    ends: Ends,
    /// The tenant that the server name, the port or the certificate has selected.
    pub tenancy: Option<Arc<Tenancy>>,
}

impl Ends {
    /// The ends of a connection that is not encrypted.
    pub fn plain(local: SocketAddr, remote: SocketAddr) -> Self {
        Self { local, remote, is_encrypted: false, proven: None }
    }
}

impl From<Ends> for ConnectionInfo {
    fn from(ends: Ends) -> Self {
        Self { ends, tenancy: None }
    }
}

impl Deref for ConnectionInfo {
    type Target = Ends;

    fn deref(&self) -> &Ends {
        &self.ends
    }
}

impl ConnectionInfo {
    /// The keyspace that the connection has selected in place of that of its port.
    pub fn keyspace(&self) -> Option<&str> {
        self.tenancy.as_ref().map(|tenancy| &*tenancy.name)
    }

    /// The error for every request, if the connection exceeds the limit of its tenant.
    pub fn refusal(&self) -> Option<&str> {
        self.tenancy.as_ref()?.refusal.as_deref()
    }
}

impl Stream {
    /// Creates a connection over a transport other than the machine's TCP.
    pub fn other(transport: impl Transport + 'static, ends: Ends) -> Self {
        Self::of(ByteStream::Other(Box::new(transport)), ends)
    }

    pub(crate) fn of(byte_stream: ByteStream, ends: Ends) -> Self {
        Self {
            byte_stream,
            held: WriteBuffer::default(),
            ends,
            tenancy: None,
            opening: None,
            affinity: None,
            reads: Transfers::default(),
            writes: Transfers::default(),
        }
    }

    /// Splits a connection on which nothing has been written into its transport and its ends.
    pub(crate) fn into_parts(self) -> (ByteStream, Ends) {
        (self.byte_stream, self.ends)
    }

    /// Performs the TLS handshake of an accepted connection, before which nothing can be read or
    /// written. A connection that needs none is returned as it is. Takes at most [`OPENING_MAX`],
    /// and a second more if the handshake is refused.
    ///
    /// # Errors
    /// The other end has disconnected, or was refused. That has been logged.
    pub fn established(self) -> BoxFuture<'static, io::Result<Self>> {
        Box::pin(async move {
            match self.byte_stream {
                ByteStream::BeforeHandshake(byte_stream, tls) => {
                    let (byte_stream, ends, tenancy) =
                        tls.establish(*byte_stream, self.ends).await?;
                    Ok(Self { byte_stream, ends, tenancy, ..self })
                }
                _ => Ok(self),
            }
        })
    }

    /// Makes the first use of an accepted connection wait for a handshake.
    pub(crate) fn waiting_for(self, tls: ServerTls) -> Self {
        Self { byte_stream: ByteStream::BeforeHandshake(Box::new(self.byte_stream), tls), ..self }
    }

    /// Fails the first read that has to wait once `expiry` has completed, unless the HTTP/2 preface
    /// has arrived by then. A server pings its clients only after the preface. Before it, a client
    /// that sends nothing would occupy a connection slot forever.
    #[must_use]
    pub fn opened_within(mut self, expiry: impl Future<Output = ()> + Send + 'static) -> Self {
        let expiry = Box::pin(expiry);
        self.opening = Some(PendingPreface { missing_bytes: PREFACE_BYTES, expiry });
        self
    }

    /// Moves the socket to the reactor of `affinity`, at the first read after each change.
    #[must_use]
    pub fn following(self, affinity: Affinity) -> Self {
        Self { affinity: Some(affinity), ..self }
    }

    /// Makes `reactor` report the events of the socket. If that fails, for lack of file
    /// descriptors, the previous reactor continues to do so.
    pub fn move_to(&mut self, reactor: &Handle) {
        let _entered = reactor.enter();
        let _ = self.byte_stream.register();
    }

    /// Its two ends.
    pub fn ends(&self) -> Ends {
        self.ends.clone()
    }

    /// Its ends and its tenant.
    pub fn info(&self) -> ConnectionInfo {
        ConnectionInfo { ends: self.ends(), tenancy: self.tenancy.clone() }
    }

    fn tcp(stream: TcpStream) -> io::Result<Self> {
        // Requests are small and served one by one: Nagle's delay would be their latency.
        stream.set_nodelay(true)?;
        // HTTP/2 checks by itself whether the other end is alive, HTTP/1.1 cannot: without this, a
        // watch would keep the connection slot of a vanished client forever.
        sockopt::set_socket_keepalive(&stream, true)?;
        sockopt::set_tcp_keepidle(&stream, KEEPALIVE_IDLE)?;
        sockopt::set_tcp_keepintvl(&stream, KEEPALIVE_INTERVAL)?;
        #[cfg(target_os = "linux")]
        sockopt::set_tcp_user_timeout(&stream, USER_TIMEOUT.as_millis() as u32)?;
        let ends = Ends::plain(stream.local_addr()?, stream.peer_addr()?);
        Ok(Self::of(ByteStream::Tcp(stream), ends))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(reactor) = this.affinity.as_mut().and_then(Affinity::take_move) {
            this.move_to(&reactor);
            // A pending write has to wait for the new registration.
            context.waker().wake_by_ref();
        }
        ready!(this.reads.poll_checkpoint(context));
        let Self { byte_stream, opening, ends, reads, .. } = this;
        let before = buffer.filled().len();
        let read = Pin::new(byte_stream).poll_read(context, buffer);
        let received = buffer.filled().len() - before;
        reads.add(received);
        let Some(waiting) = opening else { return read };
        if let Some(first) = buffer.filled().get(before)
            && waiting.missing_bytes == PREFACE_BYTES
            && !ends.is_encrypted
        {
            tls::log_unexpected_tls(ends.remote, *first);
        }
        waiting.missing_bytes = waiting.missing_bytes.saturating_sub(received);
        if waiting.missing_bytes == 0 {
            *opening = None;
        } else if read.is_pending() && waiting.expiry.as_mut().poll(context).is_ready() {
            *opening = None;
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        read
    }
}

// One slice at a time, on purpose: see `WriteBuffer`.
impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.writes.poll_checkpoint(context));
        let Self { byte_stream, held, writes, .. } = self.get_mut();
        let bytes = &bytes[..bytes.len().min(Transfers::checkpoint_bytes())];
        let count = ready!(held.poll_write(byte_stream, context, bytes))?;
        writes.add(count);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { byte_stream, held, .. } = self.get_mut();
        ready!(held.poll_flush(byte_stream, context))?;
        Pin::new(byte_stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { byte_stream, held, .. } = self.get_mut();
        ready!(held.poll_flush(byte_stream, context))?;
        Pin::new(byte_stream).poll_shutdown(context)
    }
}

impl Connected for Stream {
    type ConnectInfo = ConnectionInfo;

    fn connect_info(&self) -> ConnectionInfo {
        self.info()
    }
}

/// The names that this process has looked up.
static DNS_CACHE: OnceLock<DnsCache> = OnceLock::new();

/// Connects to the first of `addresses` that responds. The attempts start [`ATTEMPT_DELAY`] apart
/// and overlap, so if IPv6 is unreachable, IPv4 is tried within any sensible timeout.
async fn first_of<T, F: Future<Output = io::Result<T>>>(
    addresses: Vec<SocketAddr>,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let mut failed = io::ErrorKind::AddrNotAvailable.into();
    let mut waiting = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    loop {
        let next = waiting.next();
        let is_last = next.is_none();
        attempts.extend(next.map(&connect));
        let delay = if is_last { Duration::MAX } else { ATTEMPT_DELAY };
        match timeout(delay, attempts.next()).await {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(error))) => failed = error,
            Ok(None) => return Err(failed),
            Err(Elapsed) => {}
        }
    }
}

/// The machine's TCP.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealNet;

#[derive(Debug)]
struct RealListener {
    listener: TcpListener,
    address: SocketAddr,
}

impl Net for RealNet {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listener = TcpListener::bind(address).await?;
            let address = listener.local_addr()?;
            Ok(Box::new(RealListener { listener, address }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let addresses = match address.parse() {
                Ok(address) => vec![address],
                Err(_) => DNS_CACHE.get_or_init(DnsCache::of_system).addresses(address).await?,
            };
            Stream::tcp(first_of(addresses, TcpStream::connect::<SocketAddr>).await?)
        })
    }
}

impl Listener for RealListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async move { Stream::tcp(self.listener.accept().await?.0) })
    }

    fn local_address(&self) -> SocketAddr {
        self.address
    }
}

/// Returns the connections that `listener` accepts, some of them [before their handshake].
///
/// Never ends: a connection that broke before it was accepted is skipped, and if the process is out
/// of descriptors it pauses for a moment, since failing would stop the server.
///
/// [before their handshake]: Stream::established
pub fn accepted(listener: Box<dyn Listener>) -> impl futures_util::Stream<Item = Stream> + Send {
    stream::unfold(listener, |listener| async move {
        loop {
            match listener.accept().await {
                Ok(stream) => return Some((stream, listener)),
                Err(error) if is_of_one_connection(&error) => {}
                Err(_) => sleep(ACCEPT_RETRY).await,
            }
        }
    })
}

/// Performs the TLS handshakes of accepted connections, each in a task of its own, so that none
/// delays another; at most `handshakes_max` at once. A connection that fails is dropped; one that
/// needs no handshake passes at once.
pub fn established(
    accepted: impl futures_util::Stream<Item = Stream> + Send,
    handshakes_max: usize,
) -> impl futures_util::Stream<Item = Stream> + Send {
    let begun = accepted.map(|stream| async move {
        match stream.byte_stream {
            ByteStream::BeforeHandshake(..) => {
                // Ends with the port.
                AbortOnDropHandle::new(spawn(stream.established())).await.ok()?.ok()
            }
            _ => Some(stream),
        }
    });
    begun.buffer_unordered(handshakes_max).filter_map(std::future::ready)
}

/// Returns the connections of `listener`, as tonic's `serve_with_incoming` takes them.
/// Each must be opened within [`OPENING_MAX`]. Never ends and never fails.
pub fn incoming(
    listener: Box<dyn Listener>,
) -> impl futures_util::Stream<Item = io::Result<Stream>> + Send {
    let ready = established(accepted(listener), HANDSHAKES_MAX);
    ready.map(|stream| Ok(stream.opened_within(sleep(OPENING_MAX))))
}

fn is_of_one_connection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::NotConnected
            | io::ErrorKind::Interrupted
    )
}

/// Returns a channel to the address in `endpoint`'s URI. It connects through `net` when first used,
/// and again after every break; an attempt takes `connect_max` at most.
pub fn channel(net: Arc<dyn Net>, endpoint: &Endpoint, connect_max: Duration) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| {
        let net = net.clone();
        async move {
            let address = address_of(&uri)?;
            match timeout(connect_max, net.connect(&address)).await {
                Ok(stream) => stream.map(TokioIo::new),
                Err(Elapsed) => Err(io::ErrorKind::TimedOut.into()),
            }
        }
    }))
}

fn address_of(uri: &Uri) -> io::Result<String> {
    let host = uri.host().ok_or(io::ErrorKind::InvalidInput)?;
    let port = uri.port_u16().ok_or(io::ErrorKind::InvalidInput)?;
    Ok(format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_does_not_begin_is_closed_and_one_that_has_begun_is_not() {
        let ends = Ends::plain("[::1]:1".parse().unwrap(), "[::1]:2".parse().unwrap());
        for (bytes, is_closed) in [(0, true), (23, true), (24, false)] {
            let (mut near, far) = tokio::io::duplex(100);
            let mut stream = Stream::other(far, ends.clone()).opened_within(sleep(OPENING_MAX));
            near.write_all(&vec![1; bytes]).await.unwrap();
            stream.read_exact(&mut vec![0; bytes]).await.unwrap();
            let more = timeout(10 * OPENING_MAX, stream.read_u8()).await;
            let is_timed_out =
                more.is_ok_and(|read| read.unwrap_err().kind() == io::ErrorKind::TimedOut);
            assert_eq!(is_timed_out, is_closed, "after {bytes} bytes");
        }
    }

    #[tokio::test]
    async fn accepted_connections_are_closed_when_the_other_end_has_vanished() {
        let listener = RealNet.bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let address = listener.local_address().to_string();
        let _near = RealNet.connect(&address).await.unwrap();
        let accepted = listener.accept().await.unwrap();
        let ByteStream::Tcp(stream) = &accepted.byte_stream else {
            panic!("real connections are TCP")
        };
        assert!(sockopt::socket_keepalive(stream).unwrap());
        assert_eq!(sockopt::tcp_keepidle(stream).unwrap(), KEEPALIVE_IDLE);
        assert_eq!(
            u128::from(sockopt::tcp_user_timeout(stream).unwrap()),
            USER_TIMEOUT.as_millis()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_that_leads_nowhere_does_not_keep_the_others_from_their_turn() {
        let addresses: Vec<SocketAddr> =
            ["[::1]:1", "127.0.0.1:2", "127.0.0.1:3"].map(|a| a.parse().unwrap()).into();
        let began = tokio::time::Instant::now();
        let connected = first_of(addresses.clone(), async |address| match address.port() {
            1 => std::future::pending().await,
            2 => Err(io::ErrorKind::ConnectionRefused.into()),
            port => Ok(port),
        });
        assert_eq!(connected.await.unwrap(), 3);
        assert!(began.elapsed() < 2 * ATTEMPT_DELAY, "{:?}", began.elapsed());
        let refused = first_of(addresses, async |address| {
            Err::<(), _>(io::Error::other(address.port().to_string()))
        });
        assert_eq!(refused.await.unwrap_err().to_string(), "3");
    }
}

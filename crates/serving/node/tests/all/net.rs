//! A network in memory whose connections can be cut, frozen or slow.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_runtime::net::{BoxFuture, Ends, Listener, Net, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// Bytes a connection holds in each direction.
const BUFFER_BYTES: usize = 1 << 20;
/// Bytes of one packet on a slow link.
const PACKET_BYTES: usize = 16 << 10;
/// Packets in transit over one connection of a slow link.
const PACKETS: usize = 1_024;
/// Connections that may wait to be accepted.
const BACKLOG: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Weather {
    Fine,
    /// No bytes move, and no connection breaks.
    Frozen,
    /// Existing connections permanently stop carrying their callers' bytes; new ones work.
    OneWay,
    /// Existing connections work; new ones are refused.
    Full,
    /// All existing connections are broken; new ones are refused.
    Cut,
}

#[derive(Debug)]
pub struct TestNet {
    listeners: Mutex<BTreeMap<SocketAddr, mpsc::Sender<Stream>>>,
    weather: watch::Sender<Weather>,
    attempts: AtomicUsize,
    connections: AtomicUsize,
    slow: Option<Arc<SlowLink>>,
}

/// A link whose connections share its bandwidth, one packet after another.
#[derive(Debug)]
struct SlowLink {
    bytes_per_second: u64,
    way: Duration,
    /// Whether a connection gives the link one packet at a time, and connecting takes the two round
    /// trips of TCP and TLS.
    is_fair: bool,
    began: Instant,
    /// The time at which the link has carried all packets given to it, per direction; nanoseconds.
    free_at: [AtomicU64; 2],
}

impl SlowLink {
    /// Returns the arrival time of a packet that is given to the link now.
    fn carry(&self, direction: usize, bytes: usize) -> Instant {
        let takes = bytes as u64 * 1_000_000_000 / self.bytes_per_second;
        let now = u64::try_from(self.began.elapsed().as_nanos()).unwrap();
        let free_at = self.free_at[direction].load(Ordering::Relaxed).max(now) + takes;
        self.free_at[direction].store(free_at, Ordering::Relaxed);
        self.began + Duration::from_nanos(free_at) + self.way
    }
}

/// Carries bytes of one connection in one direction.
async fn crawl(
    link: Arc<SlowLink>,
    direction: usize,
    mut from: ReadHalf<DuplexStream>,
    mut to: WriteHalf<DuplexStream>,
) {
    let (sender, mut packets) = mpsc::channel::<(Instant, Vec<u8>)>(PACKETS);
    holdfast_runtime::spawn(async move {
        while let Some((arrives, packet)) = packets.recv().await {
            holdfast_runtime::sleep(arrives.duration_since(Instant::now())).await;
            if to.write_all(&packet).await.is_err() {
                return;
            }
        }
    });
    let mut buffer = vec![0; PACKET_BYTES];
    while let Ok(bytes @ 1..) = from.read(&mut buffer).await {
        let packet = (link.carry(direction, bytes), buffer[..bytes].to_vec());
        let leaves = packet.0 - link.way;
        if sender.send(packet).await.is_err() {
            return;
        }
        if link.is_fair {
            holdfast_runtime::sleep(leaves.duration_since(Instant::now())).await;
        }
    }
}

impl TestNet {
    /// Creates a network that carries `bytes_per_second` in each direction, with a delay of `way`.
    pub fn slow(bytes_per_second: u64, way: Duration) -> Arc<Self> {
        Self::with_link(bytes_per_second, way, false)
    }

    /// Like [`TestNet::slow`], but bytes queue in their own connection, and connecting takes time.
    pub fn fair(bytes_per_second: u64, way: Duration) -> Arc<Self> {
        Self::with_link(bytes_per_second, way, true)
    }

    fn with_link(bytes_per_second: u64, way: Duration, is_fair: bool) -> Arc<Self> {
        let (began, free_at) = (Instant::now(), Default::default());
        let link = SlowLink { bytes_per_second, way, is_fair, began, free_at };
        let net = Arc::into_inner(Self::new()).unwrap();
        Arc::new(Self { slow: Some(Arc::new(link)), ..net })
    }

    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            listeners: Mutex::default(),
            weather: watch::Sender::new(Weather::Fine),
            attempts: AtomicUsize::new(0),
            connections: AtomicUsize::new(0),
            slow: None,
        })
    }

    pub fn set(&self, weather: Weather) {
        self.weather.send_replace(weather);
    }

    /// Returns the number of attempts to connect so far, including those that were refused.
    pub fn attempts(&self) -> usize {
        self.attempts.load(Ordering::Relaxed)
    }

    /// Returns the number of connections made so far.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    fn pair(&self, address: SocketAddr) -> (Stream, Stream) {
        let (near, near_end) = tokio::io::duplex(BUFFER_BYTES);
        let (far, far_end) = tokio::io::duplex(BUFFER_BYTES);
        match &self.slow {
            None => {
                holdfast_runtime::spawn(relay(near_end, far_end, self.weather.subscribe()));
            }
            Some(link) => {
                let (from_near, to_near) = tokio::io::split(near_end);
                let (from_far, to_far) = tokio::io::split(far_end);
                holdfast_runtime::spawn(crawl(link.clone(), 0, from_near, to_far));
                holdfast_runtime::spawn(crawl(link.clone(), 1, from_far, to_near));
            }
        }
        let ends = Ends::plain(address, address);
        (Stream::other(near, ends.clone()), Stream::other(far, ends))
    }
}

async fn relay(mut a: DuplexStream, mut b: DuplexStream, mut weather: watch::Receiver<Weather>) {
    let mut copy = Box::pin(tokio::io::copy_bidirectional(&mut a, &mut b));
    loop {
        let now = *weather.borrow_and_update();
        tokio::select! {
            _ = &mut copy, if matches!(now, Weather::Fine | Weather::OneWay | Weather::Full) => {
                return;
            }
            changed = weather.changed() => {
                if changed.is_err() || *weather.borrow() == Weather::Cut {
                    return;
                }
                if *weather.borrow() == Weather::OneWay {
                    break;
                }
            }
        }
    }
    drop(copy);
    let _ = tokio::io::copy(&mut b, &mut a).await;
}

#[derive(Debug)]
struct TestListener {
    address: SocketAddr,
    streams: tokio::sync::Mutex<mpsc::Receiver<Stream>>,
}

impl Listener for TestListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async {
            let stream = self.streams.lock().await.recv().await;
            stream.ok_or_else(|| io::ErrorKind::NotConnected.into())
        })
    }

    fn local_address(&self) -> SocketAddr {
        self.address
    }
}

impl Net for TestNet {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let (sender, streams) = mpsc::channel(BACKLOG);
            self.listeners.lock().insert(address, sender);
            let streams = tokio::sync::Mutex::new(streams);
            Ok(Box::new(TestListener { address, streams }) as Box<dyn Listener>)
        })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        self.attempts.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move {
            let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
            if matches!(*self.weather.borrow(), Weather::Cut | Weather::Full) {
                return Err(refused());
            }
            let address: SocketAddr = address.parse().map_err(|_| refused())?;
            let listener = self.listeners.lock().get(&address).cloned().ok_or_else(refused)?;
            if let Some(link) = self.slow.as_ref().filter(|link| link.is_fair) {
                holdfast_runtime::sleep(4 * link.way).await;
            }
            let (near, far) = self.pair(address);
            listener.send(far).await.map_err(|_| refused())?;
            self.connections.fetch_add(1, Ordering::Relaxed);
            Ok(near)
        })
    }
}

//! A network in memory, and a clock that follows tokio's paused time.
//!
//! Time passes only while all tasks wait, so tests neither sleep nor depend on the machine's speed.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use holdfast_client::Environment;
use holdfast_env::Clock;
use holdfast_runtime::net::{BoxFuture, Ends, Listener, Net, Stream};
use holdfast_runtime::{Deadline, sleep};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The delay in each direction. Without one, a loop of requests would keep time from passing.
const LATENCY: Duration = Duration::from_millis(1);
const BUFFER_BYTES: usize = 256 << 10;
const BACKLOG: usize = 128;
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// The bound addresses of all tests in this process.
static PORTS: Mutex<BTreeMap<String, Port>> = Mutex::new(BTreeMap::new());

struct Port {
    backlog: mpsc::Sender<Stream>,
    /// The tasks that carry the bytes of its connections.
    links: JoinSet<()>,
}

/// Returns the environment of a client in the network `net`.
pub fn environment(net: impl Net + 'static) -> Environment {
    Environment { net: Arc::new(net), clock: Arc::new(PausedClock), ..Environment::default() }
}

/// Returns what `look` finds, as soon as it finds something.
pub async fn until<T>(mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Deadline::after(Duration::from_secs(60));
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(!deadline.has_passed(), "nothing was found in a minute");
        sleep(LATENCY).await;
    }
}

/// Drives `request`, which must not finish, until it `has_arrived`.
pub async fn drive(request: &mut (impl Future + Unpin), has_arrived: impl Fn() -> bool) {
    tokio::select! {
        () = until(|| has_arrived().then_some(())) => {}
        _ = request => panic!("the request has finished"),
    }
}

#[derive(Debug)]
pub struct PausedClock;

impl Clock for PausedClock {
    fn monotonic(&self) -> Duration {
        static END: LazyLock<Deadline> = LazyLock::new(|| Deadline::after(YEAR));
        2 * YEAR - END.remaining()
    }

    fn wall(&self) -> Duration {
        50 * YEAR + self.monotonic()
    }
}

#[derive(Debug)]
pub struct MemoryNet;

impl MemoryNet {
    /// Breaks all connections to `address`, and refuses new ones.
    pub fn close(address: &str) {
        PORTS.lock().remove(address);
    }
}

impl Net for MemoryNet {
    fn bind(&self, mut address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        static NEXT: AtomicU16 = AtomicU16::new(1_024);
        address.set_port(NEXT.fetch_add(1, Ordering::Relaxed));
        let (backlog, waiting) = mpsc::channel(BACKLOG);
        PORTS.lock().insert(address.to_string(), Port { backlog, links: JoinSet::new() });
        let listener: Box<dyn Listener> = Box::new(Bound { address, waiting: waiting.into() });
        Box::pin(std::future::ready(Ok(listener)))
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            sleep(LATENCY).await;
            link(address).ok_or_else(|| io::ErrorKind::ConnectionRefused.into())
        })
    }
}

fn link(address: &str) -> Option<Stream> {
    let mut ports = PORTS.lock();
    let port = ports.get_mut(address)?;
    let address: SocketAddr = address.parse().ok()?;
    let end = || {
        let (outer, inner) = duplex(BUFFER_BYTES);
        (Stream::other(outer, Ends::plain(address, address)), split(inner))
    };
    let (client, (from_client, to_client)) = end();
    let (server, (from_server, to_server)) = end();
    port.backlog.try_send(server).ok()?;
    port.links.spawn(async move {
        tokio::select! {
            _ = carry(from_client, to_server) => {}
            _ = carry(from_server, to_client) => {}
        }
    });
    Some(client)
}

async fn carry(
    mut from: ReadHalf<DuplexStream>,
    mut to: WriteHalf<DuplexStream>,
) -> io::Result<()> {
    let mut bytes: Vec<u8> = Vec::with_capacity(BUFFER_BYTES);
    while from.read_buf(&mut bytes).await? > 0 {
        sleep(LATENCY).await;
        to.write_all(&bytes).await?;
        bytes.clear();
    }
    Ok(())
}

#[derive(Debug)]
struct Bound {
    address: SocketAddr,
    waiting: tokio::sync::Mutex<mpsc::Receiver<Stream>>,
}

impl Listener for Bound {
    fn accept(&self) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async move {
            match self.waiting.lock().await.recv().await {
                Some(stream) => Ok(stream),
                None => std::future::pending().await,
            }
        })
    }

    fn local_address(&self) -> SocketAddr {
        self.address
    }
}

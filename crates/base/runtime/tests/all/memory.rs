//! A network in memory, on which every host name leads to this process.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;

use holdfast_runtime::net::{BoxFuture, Ends, Listener, Net, Stream};
use tokio::sync::mpsc;

/// Bytes that a connection holds in each direction.
const BUFFER_BYTES: usize = 64 << 10;
/// Connections that may wait to be accepted.
const BACKLOG: usize = 1_024;

/// The listeners, by port.
#[derive(Debug, Default)]
pub struct Memory(Mutex<BTreeMap<u16, mpsc::Sender<Stream>>>);

#[derive(Debug)]
struct MemoryListener {
    address: SocketAddr,
    streams: tokio::sync::Mutex<mpsc::Receiver<Stream>>,
}

impl Net for Memory {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        let (sender, streams) = mpsc::channel(BACKLOG);
        self.0.lock().unwrap().insert(address.port(), sender);
        let listener = MemoryListener { address, streams: tokio::sync::Mutex::new(streams) };
        Box::pin(async { Ok(Box::new(listener) as Box<dyn Listener>) })
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let port = address.rsplit_once(':').unwrap().1.parse().unwrap();
            let listener = self.0.lock().unwrap().get(&port).cloned();
            let listener = listener.ok_or(io::ErrorKind::ConnectionRefused)?;
            let (near, far) = tokio::io::duplex(BUFFER_BYTES);
            let end = SocketAddr::from(([127, 0, 0, 1], port));
            let accepted = listener.send(Stream::other(far, Ends::plain(end, end))).await;
            accepted.map_err(|_| io::ErrorKind::ConnectionRefused)?;
            Ok(Stream::other(near, Ends::plain(end, end)))
        })
    }
}

impl Listener for MemoryListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async {
            match self.streams.lock().await.recv().await {
                Some(stream) => Ok(stream),
                None => std::future::pending().await,
            }
        })
    }

    fn local_address(&self) -> SocketAddr {
        self.address
    }
}

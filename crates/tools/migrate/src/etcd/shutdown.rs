//! Detects that a member of etcd is still running although it refuses new connections.
//!
//! After SIGTERM, etcd closes one client port at a time, and gives the streams of each some seconds
//! to finish. It renews leases on them meanwhile. A stream of our own shows when a port is done.
//! The peer port closes last, so it also covers client ports that the member does not advertise.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt};
use holdfast_runtime::net::Net;
use holdfast_runtime::timeout;
use tokio::io::AsyncReadExt;

use super::link::Responses;
use crate::retry::Stopwatch;

/// The time after which a peer port counts as unreachable.
const CONNECT_MAX: Duration = Duration::from_secs(1);
/// The time in which a TCP proxy whose backend is gone closes a connection that it has accepted.
const CLOSE_MAX: Duration = Duration::from_millis(100);

/// Watches the members of the etcd that is being migrated, through open gRPC streams and their peer
/// ports.
pub struct ShutdownMonitor {
    /// By client URL, with the time since their last response.
    streams: RefCell<BTreeMap<String, (Responses, Stopwatch)>>,
    /// The peer URLs that accepted a connection while etcd was running.
    peers: Vec<String>,
}

impl ShutdownMonitor {
    pub async fn new(net: &dyn Net, peers: &[String]) -> Self {
        Self { streams: RefCell::default(), peers: listening(net, peers).await }
    }

    /// Keeps a stream to the member at `url`, unless one is still open.
    pub fn offer(&self, url: &str, stream: Responses) {
        self.forget_closed();
        self.streams.borrow_mut().entry(url.to_owned()).or_insert((stream, Stopwatch::start()));
    }

    /// Returns the URLs at which a member has not exited. A stream counts only if it has responded
    /// within `idle_max`. The peer ports are checked once all streams have closed.
    pub async fn running(&self, net: &dyn Net, idle_max: Duration) -> Vec<String> {
        self.forget_closed();
        self.streams.borrow_mut().retain(|_, (_, idle)| idle.elapsed() < idle_max);
        let open: Vec<String> = self.streams.borrow().keys().cloned().collect();
        if open.is_empty() { listening(net, &self.peers).await } else { open }
    }

    fn forget_closed(&self) {
        self.streams.borrow_mut().retain(|_, (stream, idle)| {
            while let Some(response) = stream.next().now_or_never() {
                let Some(Ok(_)) = response else { return false };
                *idle = Stopwatch::start();
            }
            true
        });
    }
}

/// Returns the URLs that accept a TCP connection, and keep it open. Nothing is sent.
pub async fn listening(net: &dyn Net, urls: &[String]) -> Vec<String> {
    let probes = urls.iter().map(async |url| {
        let (_, authority) = url.split_once("://")?;
        let mut stream = timeout(CONNECT_MAX, net.connect(authority)).await.ok()?.ok()?;
        timeout(CLOSE_MAX, stream.read_u8()).await.is_err().then(|| url.clone())
    });
    join_all(probes).await.into_iter().flatten().collect()
}

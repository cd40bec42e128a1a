//! Nodes that run inside a test's process, on real disks and sockets.
//!
//! Owns: the directory, addresses and common settings of such a node; waiting in real time.
//! Must never know: the API that is tested.
//! Invariants:
//! * No two nodes share an address, in one process or in several.
//! * Only dev-dependencies name this crate.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::real::{RealClock, RealDisk, RealEntropy};
use holdfast_gateway::users::Settings;
use holdfast_node::config::Sources;
use holdfast_node::registry::Environment;
use holdfast_node::versions::NEWEST;
use holdfast_node::{Encryption, Node, Platform};
use holdfast_runtime::net::RealNet;
use holdfast_runtime::{Deadline, Workers, sleep, timeout};
use tempfile::TempDir;

/// Longest wait for anything before the test fails.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// The client port of every node.
pub const CLIENT_PORT: u16 = 17_401;
/// The peer port of every node.
pub const PEER_PORT: u16 = 17_411;
/// Interval between checks of a condition.
const POLL: Duration = Duration::from_millis(20);

/// The address and the directory of a node. They outlast its restarts.
#[derive(Debug)]
pub struct Site {
    /// A loopback address.
    pub host: Ipv4Addr,
    /// The parent of the data directory.
    pub dir: TempDir,
}

impl Site {
    /// Reserves an address, and creates an empty directory.
    pub fn reserve() -> Self {
        Self { host: reserve_host(), dir: tempfile::tempdir().expect("TMPDIR is writable") }
    }

    /// Returns the address of `port`.
    pub fn address(&self, port: u16) -> String {
        format!("{}:{port}", self.host)
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns the node's settings, followed by `more`, in which `HOST` stands for its address.
    pub fn sources(&self, more: &[&str]) -> Sources {
        let mut sets = vec![
            format!("node.data_dir={}", self.data_dir().display()),
            format!("listen.client={}", self.address(CLIENT_PORT)),
            format!("listen.peer={}", self.address(PEER_PORT)),
            "listen.http=".to_owned(),
            "runtime.reactors=1".to_owned(),
        ];
        sets.extend(more.iter().map(|set| set.replace("HOST", &self.host.to_string())));
        Sources { sets, ..Sources::default() }
    }
}

/// Returns a loopback address that is reserved until this process exits, because the peers of a
/// stopped node keep connecting to it. A bound UDP socket is the reservation.
pub fn reserve_host() -> Ipv4Addr {
    for [high, low] in (1..u16::MAX).map(u16::to_be_bytes) {
        let host = Ipv4Addr::new(127, 45, high, low);
        match UdpSocket::bind((host, CLIENT_PORT)) {
            Ok(reservation) => {
                std::mem::forget(reservation);
                return host;
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::AddrInUse, "{host}: {error}"),
        }
    }
    panic!("UDP port {CLIENT_PORT} is in use at every address of 127.45.0.0/16");
}

/// Returns the real environment, without TLS or further APIs, and with cheap password hashes.
pub fn world() -> Platform {
    Platform {
        environment: Environment {
            disk: Arc::new(RealDisk),
            clock: Arc::new(RealClock),
            entropy: Arc::new(RealEntropy),
        },
        net: Arc::new(RealNet),
        encryption: Encryption::default(),
        workers: Workers::Threads,
        fatal: Arc::new(|reason: &str| panic!("fatal: {reason}")),
        adapters: Vec::new(),
        more_ports: Vec::new(),
        users: Settings { bcrypt_cost: 4, ..Settings::default() },
        newest_version: NEWEST,
    }
}

/// Waits until `node` is ready.
pub async fn ready(node: &Node) {
    let deadline = Deadline::after(PATIENCE);
    while let Err(missing) = node.readiness() {
        assert!(!deadline.has_passed(), "{missing}");
        sleep(POLL).await;
    }
}

/// Waits until `holds` returns true.
pub async fn eventually<F: Future<Output = bool>>(what: &str, holds: impl Fn() -> F) {
    let deadline = Deadline::after(PATIENCE);
    while !holds().await {
        assert!(!deadline.has_passed(), "it never came true that {what}");
        sleep(POLL).await;
    }
}

/// Returns the result of `future`, which must not take longer than [`PATIENCE`].
pub async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(PATIENCE, future).await.expect("it took too long")
}

/// Runs a test that races against a TTL or a deadline, on a node from `start`.
///
/// `attempt` multiplies its times by its second argument, and returns `None` if it has lost the
/// race. It is then repeated on a new node with longer times. A panic is never retried.
pub async fn race<N: AsRef<Node>>(
    start: impl AsyncFn() -> N,
    attempt: impl AsyncFn(&N, u64) -> Option<()>,
) {
    for scale in [1, 4, 16] {
        let node = start().await;
        let outcome = attempt(&node, scale).await;
        node.as_ref().shutdown(Duration::from_secs(2)).await;
        if outcome.is_some() {
            return;
        }
    }
    panic!("a TTL or a deadline expired early, however long it was");
}

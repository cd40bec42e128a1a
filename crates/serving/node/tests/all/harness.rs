//! Nodes in this process, each with its own directory and ports, and gRPC clients for them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use holdfast_env::Clock;
use holdfast_env::real::{RealClock, RealDisk, RealEntropy};
use holdfast_gateway::users::Settings;
use holdfast_grpc::ClientPort;
use holdfast_node::config::{Config, Sources};
use holdfast_node::registry::Environment;
use holdfast_node::sealed::{self, Kind};
use holdfast_node::versions::NEWEST;
use holdfast_node::{Encryption, Node, StartError, World};
use holdfast_runtime::net::RealNet;
use holdfast_runtime::{Deadline, Workers, sleep};
use holdfast_wire::v1;
use prost::Message;
use tempfile::TempDir;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// Longest wait for a condition before the test fails.
const PATIENCE: Duration = Duration::from_secs(60);
const CLIENT_PORT: u16 = 17_401;
const PEER_PORT: u16 = 17_411;

/// A node that ends with the test.
pub struct Running {
    pub node: Node,
    host: String,
    seeds: Vec<String>,
    _dir: TempDir,
}

impl Running {
    /// Starts a single node, founded and serving, with eight ranges in `default`.
    pub async fn single() -> Self {
        let running = Self::start(true, &["cluster.splits=never"]).await;
        running.ready().await;
        running
    }

    /// Starts a node that belongs to no cluster.
    pub async fn empty() -> Self {
        Self::start(false, &[]).await
    }

    /// Starts a node that belongs to no cluster and considers its disk full.
    pub async fn full() -> Self {
        let full = "disk.read_only_below_bytes=1000000000000000";
        let good = "disk.recover_above_bytes=2000000000000000";
        Self::start(false, &[full, good]).await
    }

    /// Starts a node that belongs to no cluster, keeps little log and sends snapshots slowly.
    pub async fn forgetful() -> Self {
        let settings = [
            "journal.retention_range_bytes=1048576",
            "engine.memtable_bytes=1048576",
            "peers.snapshot_bytes_per_second=1048576",
        ];
        Self::start(false, &settings).await
    }

    /// Starts a single node with the lowest limits for clients that can be configured.
    pub async fn narrow() -> Self {
        let limits = [
            "limits.key_bytes_max=4096",
            "limits.value_bytes_max=1",
            "limits.request_bytes_max=65536",
            "limits.batch_operations_max=1",
            "limits.transaction_operations_max=1",
            "limits.scan_page_keys_max=1",
            "limits.scan_page_bytes_max=1024",
            "limits.watches_per_stream_max=1",
        ];
        let running = Self::start(true, &limits).await;
        running.ready().await;
        running
    }

    /// Starts nodes that belong to no cluster and have each other as seeds.
    pub async fn seeded(count: usize) -> Vec<Self> {
        let hosts: Vec<String> = (0..count).map(|_| next_host()).collect();
        let seeds: Vec<String> = hosts.iter().map(|host| format!("{host}:{PEER_PORT}")).collect();
        let mut nodes = Vec::new();
        for host in hosts {
            let dir = tempfile::tempdir().unwrap();
            let node = start(dir.path(), &host, &seeds, false, &[], Vec::new()).await;
            nodes.push(Self { node, host, seeds: seeds.clone(), _dir: dir });
        }
        nodes
    }

    /// Starts an empty node that has this one as its seed.
    pub async fn joined(&self) -> Self {
        let (dir, host, seeds) = (tempfile::tempdir().unwrap(), next_host(), [self.peer_address()]);
        let node = start(dir.path(), &host, &seeds, false, &[], Vec::new()).await;
        Self { node, host, seeds: seeds.into(), _dir: dir }
    }

    /// Starts a single node with `count` further ports; returns their addresses too.
    pub async fn with_ports(count: u16) -> (Self, Vec<String>) {
        let (dir, host) = (tempfile::tempdir().unwrap(), next_host());
        let ports = (1..=count).map(|number| format!("{host}:{}", PEER_PORT + number));
        let ports: Vec<String> = ports.collect();
        let port = |address: &String| ClientPort {
            key: "test.listen",
            address: address.clone(),
            advertise: String::new(),
            adapters: Vec::new(),
        };
        let more_ports = ports.iter().map(port).collect();
        let node = start(dir.path(), &host, &[], true, &[], more_ports).await;
        (Self { node, host, seeds: Vec::new(), _dir: dir }, ports)
    }

    /// Starts a node with two reactors that belongs to no cluster and reads `clock`.
    pub async fn on_clock(clock: Arc<dyn Clock>) -> Self {
        let (dir, host) = (tempfile::tempdir().unwrap(), next_host());
        let sets = ["runtime.reactors=2"];
        let node = start_on(clock, dir.path(), &host, &[], false, &sets, Vec::new()).await;
        Self { node: node.unwrap(), host, seeds: Vec::new(), _dir: dir }
    }

    async fn start(single: bool, sets: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let host = next_host();
        let node = start(dir.path(), &host, &[], single, sets, Vec::new()).await;
        Self { node, host, seeds: Vec::new(), _dir: dir }
    }

    /// Returns its peer address.
    pub fn peer_address(&self) -> String {
        format!("{}:{PEER_PORT}", self.host)
    }

    /// Waits until every range here has a leader.
    pub async fn ready(&self) {
        eventually("the node is ready", || async { self.node.readiness().is_ok() }).await;
    }

    pub async fn channel(&self) -> Channel {
        let address = format!("http://{}", self.node.client_address());
        Endpoint::from_shared(address).unwrap().connect().await.unwrap()
    }

    pub async fn kv(&self) -> Kv {
        const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;
        v1::kv_client::KvClient::new(self.channel().await)
            .max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// Stops the node and starts it again.
    pub async fn restarted(self) -> Self {
        let running = self.stopped().await.start(true).await;
        running.ready().await;
        running
    }

    /// Stops the node and keeps its directory for another start.
    pub async fn stopped(self) -> Stopped {
        let Self { node, host, seeds, _dir: dir } = self;
        node.shutdown(Duration::from_secs(2)).await;
        Stopped { host, seeds, dir }
    }

    /// Starts the node again on the same addresses, with its data lost.
    pub async fn wiped(self) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Stopped { dir, ..self.stopped().await }.start(false).await
    }

    pub async fn stop(self) {
        self.node.shutdown(Duration::from_secs(2)).await;
    }
}

/// A node that was stopped and may come back.
pub struct Stopped {
    host: String,
    seeds: Vec<String>,
    dir: TempDir,
}

impl Stopped {
    /// Starts the node without waiting until it is ready; `single` if it is a cluster by itself.
    pub async fn start(self, single: bool) -> Running {
        self.start_with(single, &[]).await
    }

    /// Starts the node with further settings.
    pub async fn start_with(self, single: bool, sets: &[&str]) -> Running {
        let Self { host, seeds, dir } = self;
        let node = start(dir.path(), &host, &seeds, single, sets, Vec::new()).await;
        Running { node, host, seeds, _dir: dir }
    }

    /// Gives the node other addresses.
    pub fn moved(self) -> Self {
        Self { host: next_host(), ..self }
    }

    /// Its data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Returns the message in one of its small files.
    pub fn load<M: Message + Default>(&self, kind: Kind) -> M {
        sealed::load(&RealDisk, &self.data_dir(), kind).unwrap().unwrap()
    }

    /// Replaces one of its small files.
    pub fn store(&self, kind: Kind, message: &impl Message) {
        sealed::store(&RealDisk, &self.data_dir(), kind, message).unwrap();
    }

    /// Returns why the node does not start again.
    pub async fn refusal(&self) -> String {
        let start = try_start(self.dir.path(), &self.host, &self.seeds, false, &[], Vec::new());
        start.await.expect_err("it must not start").to_string()
    }
}

/// A client of the service `Kv`.
pub type Kv = v1::kv_client::KvClient<Channel>;

/// Returns a loopback address that no other node of this or another test process uses.
fn next_host() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    let process = std::process::id() % 250 + 1;
    format!("127.43.{process}.{}", NEXT.fetch_add(1, Ordering::Relaxed))
}

async fn start(
    dir: &Path,
    host: &str,
    seeds: &[String],
    single: bool,
    more: &[&str],
    more_ports: Vec<ClientPort>,
) -> Node {
    try_start(dir, host, seeds, single, more, more_ports).await.unwrap()
}

async fn try_start(
    dir: &Path,
    host: &str,
    seeds: &[String],
    single: bool,
    more: &[&str],
    more_ports: Vec<ClientPort>,
) -> Result<Node, StartError> {
    start_on(Arc::new(RealClock), dir, host, seeds, single, more, more_ports).await
}

async fn start_on(
    clock: Arc<dyn Clock>,
    dir: &Path,
    host: &str,
    seeds: &[String],
    single: bool,
    more: &[&str],
    more_ports: Vec<ClientPort>,
) -> Result<Node, StartError> {
    let mut sets = vec![
        format!("node.data_dir={}", dir.join("data").display()),
        format!("listen.client={host}:{CLIENT_PORT}"),
        format!("listen.peer={host}:{PEER_PORT}"),
        "listen.http=".to_owned(),
        format!("cluster.seeds={seeds:?}"),
        "runtime.reactors=1".to_owned(),
    ];
    sets.extend(more.iter().map(|set| (*set).to_owned()));
    let config = Config::load(&Sources { sets, ..Sources::default() }).unwrap();
    let environment =
        Environment { disk: Arc::new(RealDisk), clock, entropy: Arc::new(RealEntropy) };
    let fatal = Arc::new(|reason: &str| panic!("fatal: {reason}"));
    let world = World {
        environment,
        net: Arc::new(RealNet),
        encryption: Encryption::default(),
        workers: Workers::Threads,
        fatal,
        adapters: Vec::new(),
        more_ports,
        users: Settings { bcrypt_cost: 4, ..Settings::default() },
        newest_version: NEWEST,
    };
    Node::start(config, world, single).await
}

/// Waits until `holds` returns true.
pub async fn eventually<F: Future<Output = bool>>(what: &str, holds: impl Fn() -> F) {
    let deadline = Deadline::after(PATIENCE);
    while !holds().await {
        assert!(!deadline.has_passed(), "it never came true that {what}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// A put of `value` under `key`.
pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> v1::PutRequest {
    v1::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

/// A linearizable get.
pub fn get(key: impl Into<Bytes>) -> v1::GetRequest {
    v1::GetRequest { key: key.into(), ..Default::default() }
}

/// Read options of a level.
pub fn level(level: v1::ReadLevel) -> Option<v1::ReadOptions> {
    Some(v1::ReadOptions { level: level.into(), ..Default::default() })
}

/// Asserts that `status` has `code` and the typed detail `info`; returns the detail.
#[track_caller]
pub fn refused(status: &Status, code: Code, info: v1::ErrorCode) -> v1::ErrorInfo {
    assert_eq!(status.code(), code, "{status:?}");
    let detail = holdfast_wire::error_info(status).expect("every error has a typed detail");
    assert_eq!(detail.code(), info, "{detail:?}");
    assert_eq!(detail.message, status.message());
    detail
}

/// Calls `method` with bytes that need not be a valid message.
pub async fn raw_call(
    channel: Channel,
    method: &'static str,
    body: Bytes,
) -> Result<Bytes, Status> {
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.unwrap();
    let path = http::uri::PathAndQuery::from_static(method);
    let answer = grpc.unary(tonic::Request::new(body), path, RawCodec).await?;
    Ok(answer.into_inner())
}

/// Sends bytes as they are.
#[derive(Clone, Copy, Debug)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

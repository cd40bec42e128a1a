//! Nodes in this process, each with its own directory and ports, and gRPC clients for them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use holdfast_env::Clock;
use holdfast_env::real::RealDisk;
use holdfast_grpc::ClientPort;
use holdfast_node::config::Config;
use holdfast_node::sealed::{self, Kind};
use holdfast_node::{Node, Platform, StartError};
use holdfast_testnode::{PEER_PORT, Site, eventually, ready, reserve_host, world};
use holdfast_wire::v1;
use prost::Message;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// A node that ends with the test.
pub struct Running {
    pub node: Node,
    machine: Stopped,
}

impl AsRef<Node> for Running {
    fn as_ref(&self) -> &Node {
        &self.node
    }
}

impl Running {
    /// Starts a single node, founded and serving, with eight ranges in `default`.
    pub async fn single() -> Self {
        let running = Self::start(true, &["cluster.splits=never"]).await;
        running.ready().await;
        running
    }

    /// Starts a single node like [`Running::single`], and waits until it is at cluster `version`,
    /// beyond which it cannot upgrade.
    pub async fn at_version(version: u32) -> Self {
        let platform = Platform { newest_version: version, ..world() };
        let running = Self::on_platform(platform, &["cluster.splits=never"]).await;
        running.ready().await;
        let has_version = || async { running.node.gateway().version() == version };
        eventually("the cluster has reached its version", has_version).await;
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
        let sites: Vec<Site> = (0..count).map(|_| Site::reserve()).collect();
        let seeds: Vec<String> = sites.iter().map(|site| site.address(PEER_PORT)).collect();
        let mut nodes = Vec::new();
        for site in sites {
            nodes.push(Stopped { site, seeds: seeds.clone() }.start(false).await);
        }
        nodes
    }

    /// Starts an empty node that has this one as its seed.
    pub async fn joined(&self) -> Self {
        Stopped { site: Site::reserve(), seeds: vec![self.peer_address()] }.start(false).await
    }

    /// Starts a single node with `count` further ports; returns their addresses too.
    pub async fn with_ports(count: u16) -> (Self, Vec<String>) {
        let machine = Stopped::empty();
        let ports = (1..=count).map(|number| machine.site.address(PEER_PORT + number));
        let ports: Vec<String> = ports.collect();
        let port = |address: &String| ClientPort {
            key: "test.listen",
            address: address.clone(),
            advertise: String::new(),
            adapters: Vec::new(),
        };
        let more_ports = ports.iter().map(port).collect();
        let node = machine.try_start(Platform { more_ports, ..world() }, true, &[]).await.unwrap();
        (Self { node, machine }, ports)
    }

    /// Starts a node with two reactors that belongs to no cluster and reads `clock`.
    pub async fn on_clock(clock: Arc<dyn Clock>) -> Self {
        let (machine, mut world) = (Stopped::empty(), world());
        world.environment.clock = clock;
        let sets = ["runtime.reactors=2", "raft.awake_ranges=0"];
        let node = machine.try_start(world, false, &sets).await.unwrap();
        Self { node, machine }
    }

    /// Starts a single node on `platform`, with further settings.
    pub async fn on_platform(platform: Platform, sets: &[&str]) -> Self {
        let machine = Stopped::empty();
        let node = machine.try_start(platform, true, sets).await.unwrap();
        Self { node, machine }
    }

    async fn start(single: bool, sets: &[&str]) -> Self {
        Stopped::empty().start_with(single, sets).await
    }

    /// Returns its peer address.
    pub fn peer_address(&self) -> String {
        self.machine.site.address(PEER_PORT)
    }

    /// Waits until every range here has a leader.
    pub async fn ready(&self) {
        ready(&self.node).await;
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
        self.node.shutdown(Duration::from_secs(2)).await;
        self.machine
    }

    /// Starts the node again on the same addresses, with its data lost.
    pub async fn wiped(self) -> Self {
        let mut machine = self.stopped().await;
        machine.site.dir = tempfile::tempdir().unwrap();
        machine.start(false).await
    }

    pub async fn stop(self) {
        self.node.shutdown(Duration::from_secs(2)).await;
    }
}

/// A node that was stopped and may come back.
pub struct Stopped {
    site: Site,
    seeds: Vec<String>,
}

impl Stopped {
    fn empty() -> Self {
        Self { site: Site::reserve(), seeds: Vec::new() }
    }

    /// Starts the node without waiting until it is ready; `single` if it is a cluster by itself.
    pub async fn start(self, single: bool) -> Running {
        self.start_with(single, &[]).await
    }

    /// Starts the node with further settings.
    pub async fn start_with(self, single: bool, sets: &[&str]) -> Running {
        Running { node: self.try_start(world(), single, sets).await.unwrap(), machine: self }
    }

    async fn try_start(
        &self,
        world: Platform,
        single: bool,
        sets: &[&str],
    ) -> Result<Node, StartError> {
        let seeds = format!("cluster.seeds={:?}", self.seeds);
        let sources = self.site.sources(&[&[seeds.as_str()], sets].concat());
        Node::start(Config::load(&sources).unwrap(), world, single).await
    }

    /// Gives the node other addresses.
    pub fn moved(mut self) -> Self {
        self.site.host = reserve_host();
        self
    }

    /// Its data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.site.data_dir()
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
        self.try_start(world(), false, &[]).await.expect_err("it must not start").to_string()
    }
}

/// A client of the service `Kv`.
pub type Kv = v1::kv_client::KvClient<Channel>;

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

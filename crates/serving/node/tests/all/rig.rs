//! Two transports, each with a service and an inbound handler that records what it receives.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use holdfast_cluster::{BootstrapSettings, DigestStream, PeerRequestHandler};
use holdfast_env::lock::Mutex;
use holdfast_env::sim::{SimDisk, SimEntropy};
use holdfast_env::{Clock, Disk};
use holdfast_gateway::ForwardHandler;
use holdfast_model::{ClusterId, NodeId, RangeId, ReplicaId};
use holdfast_node::identity::Identity;
use holdfast_node::peers::{
    InboundHandler, InboundSession, JournalSyncStats, PeerService, Route, SnapshotSink, Transport,
    TransportDeps, TransportOptions,
};
use holdfast_node::versions::{NEWEST, Versions};
use holdfast_replica::PeerAddress;
use holdfast_runtime::net::{Listener, Net};
use holdfast_runtime::{Pool, Reactors, Tasks};
use holdfast_wire::peer::v1 as wire;
use holdfast_wire::peer::v1::message::Body;
use holdfast_wire::v1::MapResponse;
use tokio::sync::{mpsc, watch};

use crate::net::TestNet;

pub const CLUSTER: ClusterId = ClusterId(7);

/// The runtime's clock, which tests can pause, with a wall clock that they can step.
#[derive(Debug)]
struct VirtualClock {
    began: tokio::time::Instant,
    wall_step_ms: Arc<AtomicU64>,
}

impl Clock for VirtualClock {
    fn monotonic(&self) -> Duration {
        self.began.elapsed()
    }

    fn wall(&self) -> Duration {
        let step = Duration::from_millis(self.wall_step_ms.load(Ordering::Relaxed));
        Duration::from_secs(1_700_000_000) + self.began.elapsed() + step
    }
}

/// The syncs of a log at a time after the start of its node.
pub type SyncsAt = fn(Duration) -> JournalSyncStats;

/// The data that a handler has received.
#[derive(Debug, Default)]
pub struct Heard {
    pub snapshot: Mutex<Vec<u8>>,
    pub finished: Mutex<usize>,
    /// The time that it takes to install a snapshot.
    pub installing: Mutex<Duration>,
    /// The position up to which the node reports its journal as durable.
    pub journal_end: AtomicU64,
    /// The frames that the node has sent: each of them reports that position.
    pub frames: AtomicU64,
    /// The range that a client of the node was last served elsewhere.
    pub forwarded: AtomicU64,
    /// Whether the node reports that its disk does not answer.
    pub disk_hangs: AtomicBool,
    /// The syncs of its log; without it, there are none.
    pub syncs: Mutex<Option<SyncsAt>>,
}

pub struct TestHandler {
    pub heard: Arc<Heard>,
    /// Other nodes, and whether they count as present.
    pub present: watch::Sender<BTreeMap<NodeId, bool>>,
    pub began: tokio::time::Instant,
}

impl InboundHandler for TestHandler {
    /// Answers every request with its own previous position, after a turn of the reactor.
    fn open_session(&self, route: Route, capacity: usize) -> Result<InboundSession, wire::Refusal> {
        if route.range.0 >= 100 {
            return Err(holdfast_node::peers::unknown_replica(route));
        }
        type Requests = mpsc::Receiver<Box<wire::AppendRequest>>;
        let (requests, receiver) = mpsc::channel(capacity);
        let responses = stream::unfold(receiver, |mut receiver: Requests| async move {
            let request = receiver.recv().await?;
            holdfast_runtime::yield_now().await;
            let response = wire::AppendResponse { log_id: request.prev, ..Default::default() };
            Some((response, receiver))
        });
        Ok(InboundSession { requests, responses: responses.boxed() })
    }

    fn handle_request(&self, route: Route, body: Body) -> BoxFuture<'static, Body> {
        Box::pin(async move {
            match body {
                Body::Vote(_) if route.range.0 == 99 => std::future::pending().await,
                Body::Vote(_) => Body::VoteResponse(Box::new(wire::VoteResponse {
                    granted: route.range.0.is_multiple_of(2),
                    ..Default::default()
                })),
                Body::Heartbeat(_) => Body::HeartbeatResponse(wire::AppendResponse::default()),
                _ => Body::Refusal(holdfast_node::peers::busy_refusal("not in this test")),
            }
        })
    }

    /// Offers the bytes received before a snapshot broke off, so that they are not sent again.
    fn handle_snapshot_offer(
        &self,
        _: NodeId,
        _: wire::SnapshotHeader,
    ) -> BoxFuture<'static, Result<wire::SnapshotOffer, wire::Refusal>> {
        let bytes = self.heard.snapshot.lock().len() as u64;
        let files = vec![wire::StagedFile { file: "a".into(), bytes }];
        Box::pin(async move { Ok(wire::SnapshotOffer { files }) })
    }

    fn begin_snapshot(
        &self,
        _: NodeId,
        _: wire::SnapshotHeader,
    ) -> BoxFuture<'static, Result<Box<dyn SnapshotSink>, wire::Refusal>> {
        let heard = self.heard.clone();
        Box::pin(async move { Ok(Box::new(Sink(heard)) as Box<dyn SnapshotSink>) })
    }

    fn does_disk_hang(&self) -> bool {
        self.heard.disk_hangs.load(Ordering::Relaxed)
    }

    fn journal_sync_stats(&self) -> JournalSyncStats {
        let syncs = *self.heard.syncs.lock();
        syncs.map(|syncs| syncs(self.began.elapsed())).unwrap_or_default()
    }

    fn on_forward(&self, range: RangeId) {
        self.heard.forwarded.store(range.0, Ordering::Relaxed);
    }

    fn journal_end(&self) -> u64 {
        self.heard.frames.fetch_add(1, Ordering::Relaxed);
        self.heard.journal_end.load(Ordering::Relaxed)
    }

    fn peer_lost(&self, node: NodeId) {
        self.present.send_modify(|present| {
            present.insert(node, false);
        });
    }

    fn peer_back(&self, node: NodeId) {
        self.present.send_modify(|present| {
            present.insert(node, true);
        });
    }
}

/// The file of a snapshot that several nodes may send at once: its chunks come in any order.
pub const SHARED_FILE: &str = "shared";

struct Sink(Arc<Heard>);

impl SnapshotSink for Sink {
    fn write(&mut self, chunk: wire::SnapshotData) -> std::io::Result<()> {
        let mut content = self.0.snapshot.lock();
        if chunk.file != SHARED_FILE && chunk.offset != content.len() as u64 {
            return Err(std::io::ErrorKind::InvalidData.into());
        }
        content.extend_from_slice(&chunk.bytes);
        Ok(())
    }

    fn finish(self: Box<Self>) -> BoxFuture<'static, Result<wire::SnapshotResult, wire::Refusal>> {
        let installing = *self.0.installing.lock();
        Box::pin(async move {
            holdfast_runtime::sleep(installing).await;
            *self.0.finished.lock() += 1;
            let received_bytes = self.0.snapshot.lock().len() as u64;
            Ok(wire::SnapshotResult { vote: None, received_bytes })
        })
    }
}

/// A node that all others know to be removed from the cluster.
pub const REMOVED: NodeId = NodeId(66);

struct Services;

impl PeerRequestHandler for Services {
    fn bootstrap(&self, _: wire::FoundRequest) -> BoxFuture<'static, wire::FoundResponse> {
        Box::pin(async { wire::FoundResponse { refused: true, ..Default::default() } })
    }

    fn join(&self, _: wire::JoinRequest) -> BoxFuture<'static, wire::JoinResponse> {
        Box::pin(async { wire::JoinResponse::default() })
    }

    fn recover(
        &self,
        _: wire::RecoverRequest,
    ) -> BoxFuture<'static, Result<wire::RecoverResponse, String>> {
        Box::pin(async { Ok(wire::RecoverResponse::default()) })
    }

    fn report(&self) -> wire::NodeReport {
        wire::NodeReport::default()
    }

    fn cut_step(&self, _: wire::CutStepRequest) -> BoxFuture<'static, wire::CutStepResponse> {
        Box::pin(async { wire::CutStepResponse::default() })
    }

    fn digest(&self, _: wire::DigestRequest) -> DigestStream {
        futures_util::stream::empty().boxed()
    }

    fn refusal(&self, node: NodeId) -> Option<String> {
        (node == REMOVED).then(|| format!("node {} was removed", node.0))
    }

    fn create_replicas(
        &self,
        _: wire::CreateReplicaRequest,
    ) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn map_revision(&self) -> u64 {
        0
    }

    fn cluster_map(&self) -> MapResponse {
        MapResponse::default()
    }

    fn bootstrap_settings(&self) -> BootstrapSettings {
        BootstrapSettings::default()
    }

    fn can_lead_more(&self) -> bool {
        true
    }

    fn transfer_leadership(
        &self,
        _: wire::TransferLeadershipRequest,
    ) -> BoxFuture<'static, wire::TransferLeadershipResponse> {
        Box::pin(async { wire::TransferLeadershipResponse::default() })
    }
}

impl ForwardHandler for Services {
    fn status(&self) -> holdfast_wire::v1::StatusResponse {
        Default::default()
    }

    /// Never answers for range 99; for other ranges returns the bytes that were sent or requested.
    fn forward(&self, request: wire::ForwardRequest) -> BoxFuture<'static, wire::ForwardResponse> {
        Box::pin(async move {
            if request.range_id == 99 {
                std::future::pending::<()>().await;
            }
            let resume_key = match request.work {
                Some(wire::forward_request::Work::Command(command)) => Some(command),
                Some(wire::forward_request::Work::Read(wire::ForwardRead {
                    query: Some(wire::forward_read::Query::Scan(scan)),
                    ..
                })) => Some(vec![7; usize::try_from(scan.bytes_max).unwrap()].into()),
                _ => None,
            };
            wire::ForwardResponse { resume_key, ..Default::default() }
        })
    }

    /// Sends twenty answers of 256 KiB, unless puts are left out, and nothing more.
    fn watch(
        &self,
        request: wire::ForwardWatchRequest,
    ) -> BoxStream<'static, wire::ForwardWatchResponse> {
        if request.no_puts {
            return futures_util::stream::pending().boxed();
        }
        let value = Bytes::from(vec![1; 256 * 1024]);
        let entry = Some(holdfast_wire::v1::Entry { value, ..Default::default() });
        let events = vec![holdfast_wire::v1::WatchEvent { entry, ..Default::default() }];
        let answer = wire::ForwardWatchResponse { events, ..Default::default() };
        let answers = futures_util::stream::iter(std::iter::repeat_n(answer, 20));
        answers.chain(futures_util::stream::pending()).boxed()
    }
}

/// A node reduced to its transport.
pub struct Side {
    pub transport: Transport,
    pub heard: Arc<Heard>,
    pub present: watch::Receiver<BTreeMap<NodeId, bool>>,
    pub tasks: Tasks,
    /// The milliseconds by which its wall clock was stepped ahead.
    pub wall_step_ms: Arc<AtomicU64>,
}

/// Returns the address that node `id` listens on.
pub fn address(id: u64) -> String {
    format!("10.0.0.{id}:1")
}

/// The properties of a test node.
#[derive(Clone, Copy, Debug)]
pub struct Person {
    pub id: u64,
    pub cluster: ClusterId,
    /// Seed of all randomness, including the store id.
    pub seed: u64,
    /// Earlier starts of its directory.
    pub boots: usize,
    /// The end of its journal when it starts, and the end that it reports from then on.
    pub journal: (u64, u64),
    /// The rate of its snapshots.
    pub snapshot_bytes_per_second: u64,
    pub reactors: usize,
}

impl Person {
    pub fn node(id: u64) -> Self {
        let snapshot_bytes_per_second = options().snapshot_bytes_per_second;
        let journal = (10, 10);
        Self {
            id,
            cluster: CLUSTER,
            seed: id,
            boots: 0,
            journal,
            snapshot_bytes_per_second,
            reactors: 1,
        }
    }
}

pub fn options() -> TransportOptions {
    TransportOptions {
        heartbeat_batch: Duration::from_millis(20),
        ping: Duration::from_millis(250),
        unreachable_after: Duration::from_millis(750),
        clock_offset_max: Duration::from_millis(500),
        connect_timeout: Duration::from_secs(1),
        reconnect_max: Duration::from_secs(1),
        snapshot_bytes_per_second: 1 << 20,
        snapshots_out_max: 2,
        snapshots_in_max: 2,
    }
}

impl Side {
    pub async fn start(net: &Arc<TestNet>, person: Person) -> Self {
        let side = Self::unintroduced(net, person).await;
        side.transport.introduce(&BTreeMap::new(), Duration::ZERO).await;
        side
    }

    /// Starts a node that has not been introduced to any other.
    pub async fn unintroduced(net: &Arc<TestNet>, person: Person) -> Self {
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
        let dir = PathBuf::from("/node");
        disk.create_dir_all(&dir).unwrap();
        let entropy = Arc::new(SimEntropy::new(person.seed));
        let open = || {
            let identity = Identity::open(disk.clone(), &*entropy, dir.clone()).unwrap();
            identity.journal_opened(person.journal.0, true).unwrap();
            identity
        };
        for _ in 0..person.boots {
            open();
        }
        let identity = Arc::new(open());
        identity.join(person.cluster, NodeId(person.id)).unwrap();
        let description =
            holdfast_wire::v1::Node { peer_address: address(person.id), ..Default::default() };
        let wall_step_ms = Arc::<AtomicU64>::default();
        let began = tokio::time::Instant::now();
        let clock = VirtualClock { began, wall_step_ms: wall_step_ms.clone() };
        let deps = TransportDeps {
            net: net.clone(),
            clock: Arc::new(clock),
            entropy,
            identity,
            description,
            reactors: Reactors::current(person.reactors),
            versions: Versions::new(1, NEWEST),
            pool: Pool::inline(),
            identity_pool: Pool::inline(),
        };
        let snapshot_bytes_per_second = person.snapshot_bytes_per_second;
        let options = TransportOptions { snapshot_bytes_per_second, ..options() };
        let transport = Transport::new(options, deps);
        let journal_end = AtomicU64::new(person.journal.1);
        let heard = Arc::new(Heard { journal_end, ..Heard::default() });
        let (present, receiver) = watch::channel(BTreeMap::new());
        transport.set_inbound(Arc::new(TestHandler { heard: heard.clone(), present, began }));
        let tasks = Tasks::new();
        let bound: SocketAddr = address(person.id).parse().unwrap();
        let listener: Arc<dyn Listener> = Arc::from(net.bind(bound).await.unwrap());
        let service = PeerService::new(&transport, Arc::new(Services), Arc::new(Services));
        service.serve(listener, &tasks);
        Self { transport, heard, present: receiver, tasks, wall_step_ms }
    }

    /// Keeps streams open to `others`.
    pub fn know(&self, others: &[u64]) {
        let nodes = others.iter().map(|id| (NodeId(*id), address(*id))).collect();
        self.transport.set_nodes(&nodes);
    }

    /// Waits until `node` counts as present or lost.
    pub async fn until(&mut self, node: u64, is_present: bool) {
        let seen = self.present.wait_for(|p| p.get(&NodeId(node)) == Some(&is_present));
        let limit = Duration::from_secs(30);
        holdfast_runtime::timeout(limit, seen).await.expect("in time").unwrap();
    }
}

/// Starts two nodes that are connected both ways.
pub async fn pair(net: &Arc<TestNet>) -> (Side, Side) {
    pair_of(net, Person::node).await
}

/// Does the same for nodes with these properties.
pub async fn pair_of(net: &Arc<TestNet>, person: impl Fn(u64) -> Person) -> (Side, Side) {
    let mut one = Side::start(net, person(1)).await;
    let mut two = Side::start(net, person(2)).await;
    one.know(&[2]);
    two.know(&[1]);
    one.until(2, true).await;
    two.until(1, true).await;
    (one, two)
}

/// The replica of `range` on node 2, as addressed from node 1.
pub fn replica(range: u64) -> PeerAddress {
    PeerAddress {
        cluster: CLUSTER,
        range: RangeId(range),
        from: ReplicaId(1000 + 2 * range),
        to: ReplicaId(1001 + 2 * range),
        node: NodeId(2),
    }
}

/// An append after the entry at `index`, with a payload of `bytes` bytes.
pub fn append(index: u64, bytes: usize) -> Box<wire::AppendRequest> {
    let entry = wire::LogEntry { log_id: None, payload: Bytes::from(vec![1; bytes]) };
    Box::new(wire::AppendRequest {
        prev: Some(wire::LogId { term: 1, leader: 1, index }),
        entries: vec![entry],
        ..Default::default()
    })
}

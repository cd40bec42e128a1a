//! Three mock nodes on real sockets, which give the answers that a test defines.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use holdfast_client::{Client, ClientBuilder, Environment};
use holdfast_model::{
    ClusterId, ClusterMap, History, KeyspaceDescriptor, KeyspaceId, LeaseId, NodeDescriptor,
    NodeId, RangeDescriptor, RangeEpoch, RangeId, ReplicaDescriptor, ReplicaId, ReplicaRole,
    Revision, Span, position,
};
use holdfast_runtime::net::{BoxFuture, Listener, Net, RealNet, incoming};
use holdfast_runtime::thread;
use holdfast_wire::v1::{self, ErrorCode, ErrorInfo};
use holdfast_wire::{cluster_id, status_of, v1::cluster_server, v1::kv_server, v1::lease_server};
use holdfast_wire::{v1::lock_server, v1::session_server};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tonic::{Request, Response, Status, Streaming};

pub const RANGES: u32 = 4;

/// A call that a node received.
#[derive(Clone, Debug, PartialEq)]
pub enum Call {
    Get(v1::GetRequest),
    Put(v1::PutRequest),
    BatchGet(v1::BatchGetRequest),
    Delete(v1::DeleteRequest),
    BatchWrite(v1::BatchWriteRequest),
    Open(v1::SessionOpenRequest),
    SessionAlive(v1::SessionKeepAliveRequest),
    Close(v1::SessionCloseRequest),
    Acquire(v1::LockAcquireRequest),
    LockAlive(v1::LockKeepAliveRequest),
    Release(v1::LockReleaseRequest),
    LeaseAlive(v1::LeaseKeepAliveRequest),
    Grant(v1::LeaseGrantRequest),
    Revoke(v1::LeaseRevokeRequest),
    Txn(v1::TxnRequest),
    Scan(v1::ScanRequest),
    Watch(v1::WatchCreate),
    Create(v1::CreateKeyspaceRequest),
    Alter(v1::AlterKeyspaceRequest),
}

/// The answer of a node.
pub enum Reply {
    Get(v1::GetResponse),
    Put(v1::PutResponse),
    BatchGet(v1::BatchGetResponse),
    Delete(v1::DeleteResponse),
    BatchWrite(v1::BatchWriteResponse),
    Acquire(v1::LockAcquireResponse),
    LeaseAlive(v1::LeaseKeepAliveResponse),
    Pages(Vec<Result<v1::ScanResponse, Status>>),
    /// As `Pages`, after a delay.
    PagesAfter(Duration, Vec<Result<v1::ScanResponse, Status>>),
    Watched(Vec<Result<v1::WatchResponse, Status>>),
    /// The success of a request that opens or renews a session.
    Session(Option<v1::Header>),
    /// The keyspace that was created or altered.
    Keyspace(v1::Keyspace),
    Refuse(Status),
    /// The usual answer of this kind of call.
    Usual,
    /// No answer at all.
    Silence,
}

type Handler = dyn Fn(u64, &Call, usize) -> Reply + Send + Sync;

/// All calls in order, each with the node that received it.
pub type Log = Arc<Mutex<Vec<(u64, Call)>>>;

/// The token of every request, in order, except for anonymous requests for the cluster id.
type Shown = Arc<Mutex<Vec<Option<String>>>>;

/// The cluster that every request names, in order.
type Named = Arc<Mutex<Vec<Option<ClusterId>>>>;

/// The streams of the map, at all nodes.
#[derive(Default)]
pub struct MapStreams {
    pub opened: AtomicUsize,
    /// Whether they end after their first map.
    pub are_short: AtomicBool,
}

#[derive(Clone)]
struct Node {
    id: u64,
    map: Arc<Mutex<ClusterMap>>,
    late: Arc<Mutex<BTreeMap<u64, ClusterMap>>>,
    map_refusal: Arc<Mutex<Option<Status>>>,
    log: Log,
    shown: Shown,
    named: Named,
    is_silent: Arc<AtomicBool>,
    watch_ended: Arc<Notify>,
    map_streams: Arc<MapStreams>,
    handler: Arc<Handler>,
}

/// The three nodes.
pub struct Cluster {
    pub log: Log,
    shown: Shown,
    pub named: Named,
    pub map: Arc<Mutex<ClusterMap>>,
    /// Outdated maps, by the nodes that still return them.
    pub late: Arc<Mutex<BTreeMap<u64, ClusterMap>>>,
    /// The answer of all nodes to requests for the map, if they refuse them.
    pub map_refusal: Arc<Mutex<Option<Status>>>,
    pub endpoints: Vec<String>,
    is_silent: Arc<AtomicBool>,
    /// Notified when a node drops the stream of a watch.
    pub watch_ended: Arc<Notify>,
    pub map_streams: Arc<MapStreams>,
    /// One runtime per node; dropping it closes all connections of the node.
    servers: Mutex<Vec<Option<Runtime>>>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        (1..=3).for_each(|id| self.kill(id));
    }
}

impl Cluster {
    /// Starts nodes 1, 2 and 3; node 1 leads all ranges. `handler` gets the node's id, the call,
    /// and the number of earlier calls of that kind.
    pub async fn start(
        handler: impl Fn(u64, &Call, usize) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let handler: Arc<Handler> = Arc::new(handler);
        let map = Arc::new(Mutex::new(ClusterMap::new(ClusterId(7), Revision(1))));
        let late: Arc<Mutex<BTreeMap<u64, ClusterMap>>> = Arc::default();
        let (log, shown) = (Log::default(), Shown::default());
        let named = Named::default();
        let (mut endpoints, mut servers) = (Vec::new(), Vec::new());
        let (is_silent, watch_ended) = (Arc::<AtomicBool>::default(), Arc::<Notify>::default());
        let (map_streams, map_refusal) = (Arc::<MapStreams>::default(), Arc::default());
        for id in 1..=3 {
            let node = Node {
                id,
                map: map.clone(),
                late: late.clone(),
                map_refusal: Arc::clone(&map_refusal),
                log: log.clone(),
                shown: shown.clone(),
                named: named.clone(),
                is_silent: is_silent.clone(),
                watch_ended: watch_ended.clone(),
                map_streams: map_streams.clone(),
                handler: handler.clone(),
            };
            let mut builder = Builder::new_multi_thread();
            let runtime = builder.worker_threads(1).enable_all().build().unwrap();
            let (tell, told) = tokio::sync::oneshot::channel();
            runtime.spawn(node.serve(tell));
            endpoints.push(told.await.unwrap());
            servers.push(Some(runtime));
        }
        *map.lock() = whole_map(&endpoints, 1);
        let servers = Mutex::new(servers);
        Self {
            log,
            shown,
            named,
            map,
            late,
            map_refusal,
            endpoints,
            is_silent,
            watch_ended,
            map_streams,
            servers,
        }
    }

    pub fn builder(&self) -> ClientBuilder {
        Client::builder(self.endpoints.clone()).deadline(Duration::from_secs(5))
    }

    pub async fn client(&self) -> Client {
        self.builder().connect().await.unwrap()
    }

    /// Stops node `id` for good; its connections break.
    pub fn kill(&self, id: usize) {
        if let Some(runtime) = self.servers.lock()[id - 1].take() {
            thread("kill", move || drop(runtime)).unwrap().join();
        }
    }

    /// Makes all nodes leave calls about the cluster unanswered.
    pub fn silence(&self) {
        self.is_silent.store(true, Ordering::SeqCst);
    }

    /// Returns what `pick` selects from the calls, each with the node that received it.
    pub fn asked<T>(&self, pick: impl Fn(&Call) -> Option<T>) -> Vec<(u64, T)> {
        let log = self.log.lock();
        log.iter().filter_map(|(node, call)| Some((*node, pick(call)?))).collect()
    }

    /// Returns the tokens of all requests since the last call of this method.
    pub fn take_shown(&self) -> BTreeSet<Option<String>> {
        self.shown.lock().drain(..).collect()
    }

    pub fn puts(&self) -> Vec<(u64, v1::PutRequest)> {
        self.asked(|call| match call {
            Call::Put(put) => Some(put.clone()),
            _ => None,
        })
    }

    pub fn gets(&self) -> Vec<(u64, v1::GetRequest)> {
        self.asked(|call| match call {
            Call::Get(get) => Some(get.clone()),
            _ => None,
        })
    }
}

/// Notifies when it is dropped, with the stream that it is part of.
struct End(Arc<Notify>);

impl Drop for End {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

/// A network that refuses connections while it is shut.
#[derive(Clone, Debug, Default)]
pub struct Gate {
    is_open: Arc<AtomicBool>,
}

impl Gate {
    pub fn shut() -> Self {
        Self::default()
    }

    pub fn open(&self) {
        self.is_open.store(true, Ordering::SeqCst);
    }

    pub fn environment(&self) -> Environment {
        Environment { net: Arc::new(self.clone()), ..Environment::default() }
    }
}

impl Net for Gate {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        RealNet.bind(address)
    }

    fn connect<'a>(
        &'a self,
        address: &'a str,
    ) -> BoxFuture<'a, io::Result<holdfast_runtime::net::Stream>> {
        match self.is_open.load(Ordering::SeqCst) {
            true => RealNet.connect(address),
            false => Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) }),
        }
    }
}

/// A network that takes this long to connect.
#[derive(Debug)]
pub struct Slow(pub Duration);

impl Slow {
    pub fn environment(self) -> Environment {
        Environment { net: Arc::new(self), ..Environment::default() }
    }
}

impl Net for Slow {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        RealNet.bind(address)
    }

    fn connect<'a>(
        &'a self,
        address: &'a str,
    ) -> BoxFuture<'a, io::Result<holdfast_runtime::net::Stream>> {
        Box::pin(async move {
            holdfast_runtime::sleep(self.0).await;
            RealNet.connect(address).await
        })
    }
}

fn whole_map(endpoints: &[String], leader: u64) -> ClusterMap {
    let mut map = ClusterMap::new(ClusterId(7), Revision(2));
    for (id, address) in (1..).zip(endpoints) {
        let node = NodeDescriptor {
            id: NodeId(id),
            client_address: address.clone(),
            peer_address: String::new(),
            http_address: String::new(),
            zone: String::new(),
            weight_milli: 1000,
        };
        map.nodes.insert(node.id, node);
    }
    let space = KeyspaceDescriptor {
        id: KeyspaceId(1),
        name: "default".to_owned(),
        ranges: RANGES,
        replication_factor: 3,
        replication_factor_requested: None,
        original_name: None,
        history: History::default(),
        compaction: Default::default(),
        kind: Default::default(),
        quota_bytes: 0,
        limits: Default::default(),
        suspended: false,
        splits: Default::default(),
        range_bytes: 0,
        ranges_requested: 0,
    };
    map.keyspaces.insert(space.name.clone(), space);
    for (id, span) in (1..).zip(Span::split_ring(RANGES)) {
        let replica = |node| ReplicaDescriptor {
            id: ReplicaId(1000 + id * 10 + node),
            node: NodeId(node),
            role: ReplicaRole::Voter,
        };
        map.put_range(RangeDescriptor {
            id: RangeId(id),
            keyspace: KeyspaceId(1),
            span,
            epoch: RangeEpoch(1),
            membership_log: (1, 1),
            replicas: (1..=3).map(replica).collect(),
            leader: Some(NodeId(leader)),
            child: None,
        });
    }
    map
}

/// A refusal with a typed error.
pub fn refusal(code: ErrorCode, leader: u64) -> Reply {
    Reply::Refuse(status_of(ErrorInfo {
        code: code.into(),
        message: format!("{code:?} for the test"),
        leader_node_id: leader,
        ..Default::default()
    }))
}

/// A refusal that leaves the outcome unknown.
pub fn unknown() -> Reply {
    refusal(ErrorCode::OutcomeUnknown, 0)
}

/// A header of the range `range_id`, led by `leader`.
pub fn header(range_id: u64, leader: u64) -> Option<v1::Header> {
    Some(v1::Header { range_id, leader_node_id: leader, term: 5, ..Default::default() })
}

impl Node {
    async fn serve(self, tell: tokio::sync::oneshot::Sender<String>) {
        // A host of its own: no node of another test takes the port once this one is killed.
        static NEXT: AtomicU16 = AtomicU16::new(1);
        let [high, low] = NEXT.fetch_add(1, Ordering::Relaxed).to_be_bytes();
        let listener = RealNet.bind(([127, 44, high, low], 0).into()).await.unwrap();
        tell.send(listener.local_address().to_string()).unwrap();
        let shown = self.shown.clone();
        let named = self.named.clone();
        let note = move |request: Request<()>| {
            let cluster = request.metadata().get(cluster_id::KEY);
            let cluster = cluster.and_then(|value| cluster_id::parse(value.as_bytes()));
            named.lock().push(cluster);
            let token = request.metadata().get("authorization");
            if token.is_some() || cluster != Some(cluster_id::NO_CLUSTER) {
                shown.lock().push(token.map(|token| token.to_str().unwrap().to_owned()));
            }
            Ok(request)
        };
        let router = tonic::transport::Server::builder()
            .layer(tonic::service::InterceptorLayer::new(note))
            .add_service(kv_server::KvServer::new(self.clone()))
            .add_service(session_server::SessionServer::new(self.clone()))
            .add_service(lease_server::LeaseServer::new(self.clone()))
            .add_service(lock_server::LockServer::new(self.clone()))
            .add_service(cluster_server::ClusterServer::new(self));
        router.serve_with_incoming(incoming(listener)).await.unwrap();
    }

    async fn speak(&self) {
        if self.is_silent.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
    }

    fn told_map(&self) -> v1::MapResponse {
        let late = self.late.lock();
        late.get(&self.id).map_or_else(|| (&*self.map.lock()).into(), Into::into)
    }

    fn take(&self, call: Call) -> Reply {
        let mut log = self.log.lock();
        let kind = std::mem::discriminant(&call);
        let before = log.iter().filter(|(_, c)| std::mem::discriminant(c) == kind).count();
        log.push((self.id, call.clone()));
        drop(log);
        (self.handler)(self.id, &call, before)
    }
}

/// Returns the reply to a unary call.
macro_rules! answer {
    ($node:expr, $call:expr, $kind:ident, $usual:expr) => {
        match $node.take($call) {
            Reply::$kind(answer) => Ok(Response::new(answer)),
            Reply::Usual => Ok(Response::new($usual)),
            Reply::Refuse(status) => Err(status),
            Reply::Silence => std::future::pending().await,
            _ => panic!("the test answers another kind of call"),
        }
    };
}

/// As [`answer`], for calls whose only answer is the usual one.
macro_rules! obey {
    ($node:expr, $call:expr, $usual:expr) => {
        match $node.take($call) {
            Reply::Usual => Ok(Response::new($usual)),
            Reply::Refuse(status) => Err(status),
            Reply::Silence => std::future::pending().await,
            _ => panic!("the test answers another kind of call"),
        }
    };
}

type Answer<T> = Result<Response<T>, Status>;

fn unexpected<T>() -> Answer<T> {
    Err(Status::unimplemented("not part of this test"))
}

#[tonic::async_trait]
impl kv_server::Kv for Node {
    type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Status>>;
    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::WatchResponse, Status>> + Send>>;

    async fn get(&self, request: Request<v1::GetRequest>) -> Answer<v1::GetResponse> {
        answer!(self, Call::Get(request.into_inner()), Get, v1::GetResponse::default())
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Answer<v1::PutResponse> {
        let usual = v1::PutResponse { applied: true, revision: 2, ..Default::default() };
        answer!(self, Call::Put(request.into_inner()), Put, usual)
    }

    async fn batch_write(
        &self,
        request: Request<v1::BatchWriteRequest>,
    ) -> Answer<v1::BatchWriteResponse> {
        let request = request.into_inner();
        let one = v1::BatchWriteResult { applied: true, revision: 2, ..Default::default() };
        let results = request.items.iter().map(|_| one.clone()).collect();
        let usual = v1::BatchWriteResponse { results, ..Default::default() };
        answer!(self, Call::BatchWrite(request), BatchWrite, usual)
    }

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Answer<Self::ScanStream> {
        match self.take(Call::Scan(request.into_inner())) {
            Reply::Pages(pages) => Ok(Response::new(stream::iter(pages).boxed())),
            Reply::PagesAfter(time, pages) => {
                let late = stream::once(holdfast_runtime::sleep(time)).filter_map(async |()| None);
                Ok(Response::new(late.chain(stream::iter(pages)).boxed()))
            }
            Reply::Refuse(status) => Err(status),
            _ => panic!("the test answers another kind of call"),
        }
    }

    async fn watch(
        &self,
        request: Request<Streaming<v1::WatchRequest>>,
    ) -> Answer<Self::WatchStream> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.and_then(|first| first.request);
        let Some(v1::watch_request::Request::Create(create)) = first else {
            return Err(Status::invalid_argument("no create"));
        };
        match self.take(Call::Watch(create)) {
            Reply::Watched(messages) => {
                // The stream stays open after the last message, like that of a real watch.
                let open = stream::iter(messages).chain(stream::pending());
                let open = open.chain(requests.filter_map(|_| std::future::ready(None)));
                let end = End(self.watch_ended.clone());
                let open = open.inspect(move |_| {
                    let _part_of_it = &end;
                });
                Ok(Response::new(Box::pin(open)))
            }
            Reply::Refuse(status) => Err(status),
            _ => panic!("the test answers another kind of call"),
        }
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Answer<v1::DeleteResponse> {
        let usual = v1::DeleteResponse { applied: true, ..Default::default() };
        answer!(self, Call::Delete(request.into_inner()), Delete, usual)
    }

    async fn increment(&self, _: Request<v1::IncrementRequest>) -> Answer<v1::IncrementResponse> {
        unexpected()
    }

    async fn txn(&self, request: Request<v1::TxnRequest>) -> Answer<v1::TxnResponse> {
        let usual = v1::TxnResponse { succeeded: true, revision: 9, ..Default::default() };
        obey!(self, Call::Txn(request.into_inner()), usual)
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Answer<v1::BatchGetResponse> {
        let request = request.into_inner();
        let items = request.keys.iter().map(|_| v1::BatchGetItem::default()).collect();
        let usual = v1::BatchGetResponse { header: None, items };
        answer!(self, Call::BatchGet(request), BatchGet, usual)
    }
}

#[tonic::async_trait]
impl session_server::Session for Node {
    async fn open(
        &self,
        request: Request<v1::SessionOpenRequest>,
    ) -> Answer<v1::SessionOpenResponse> {
        match self.take(Call::Open(request.into_inner())) {
            Reply::Refuse(status) => Err(status),
            Reply::Silence => std::future::pending().await,
            Reply::Session(header) => {
                Ok(Response::new(v1::SessionOpenResponse { header, idle_max_ms: 900_000 }))
            }
            _ => Ok(Response::new(v1::SessionOpenResponse { header: None, idle_max_ms: 900_000 })),
        }
    }

    async fn keep_alive(
        &self,
        request: Request<v1::SessionKeepAliveRequest>,
    ) -> Answer<v1::SessionKeepAliveResponse> {
        match self.take(Call::SessionAlive(request.into_inner())) {
            Reply::Refuse(status) => Err(status),
            Reply::Silence => std::future::pending().await,
            Reply::Session(header) => Ok(Response::new(v1::SessionKeepAliveResponse { header })),
            _ => Ok(Response::new(v1::SessionKeepAliveResponse::default())),
        }
    }

    async fn close(
        &self,
        request: Request<v1::SessionCloseRequest>,
    ) -> Answer<v1::SessionCloseResponse> {
        let _ = self.take(Call::Close(request.into_inner()));
        Ok(Response::new(v1::SessionCloseResponse::default()))
    }
}

#[tonic::async_trait]
impl lock_server::Lock for Node {
    async fn acquire(
        &self,
        request: Request<v1::LockAcquireRequest>,
    ) -> Answer<v1::LockAcquireResponse> {
        let usual =
            v1::LockAcquireResponse { acquired: true, fencing_token: 9, ..Default::default() };
        answer!(self, Call::Acquire(request.into_inner()), Acquire, usual)
    }

    async fn keep_alive(
        &self,
        request: Request<v1::LockKeepAliveRequest>,
    ) -> Answer<v1::LockKeepAliveResponse> {
        let usual = v1::LockKeepAliveResponse { header: None, ttl_ms: 60_000 };
        obey!(self, Call::LockAlive(request.into_inner()), usual)
    }

    async fn release(
        &self,
        request: Request<v1::LockReleaseRequest>,
    ) -> Answer<v1::LockReleaseResponse> {
        let usual = v1::LockReleaseResponse { header: None, released: true };
        obey!(self, Call::Release(request.into_inner()), usual)
    }

    async fn inspect(&self, _: Request<v1::LockInspectRequest>) -> Answer<v1::LockInspectResponse> {
        unexpected()
    }
}

#[tonic::async_trait]
impl lease_server::Lease for Node {
    type KeepAliveStream = BoxStream<'static, Result<v1::LeaseKeepAliveResponse, Status>>;

    async fn keep_alive(
        &self,
        request: Request<Streaming<v1::LeaseKeepAliveRequest>>,
    ) -> Answer<Self::KeepAliveStream> {
        let first = request.into_inner().message().await?.unwrap_or_default();
        match self.take(Call::LeaseAlive(first)) {
            Reply::LeaseAlive(answer) => Ok(Response::new(stream::iter([Ok(answer)]).boxed())),
            Reply::Usual => {
                let answer = v1::LeaseKeepAliveResponse { ttl_ms: 60_000, ..Default::default() };
                Ok(Response::new(stream::iter([Ok(answer)]).boxed()))
            }
            Reply::Silence => Ok(Response::new(stream::pending().boxed())),
            Reply::Refuse(status) => Err(status),
            _ => panic!("the test answers another kind of call"),
        }
    }

    async fn grant(
        &self,
        request: Request<v1::LeaseGrantRequest>,
    ) -> Answer<v1::LeaseGrantResponse> {
        let request = request.into_inner();
        let lease_id = LeaseId::new(position(&request.key), 1).0;
        let usual =
            v1::LeaseGrantResponse { lease_id, ttl_ms: request.ttl_ms, ..Default::default() };
        obey!(self, Call::Grant(request), usual)
    }

    async fn revoke(
        &self,
        request: Request<v1::LeaseRevokeRequest>,
    ) -> Answer<v1::LeaseRevokeResponse> {
        obey!(self, Call::Revoke(request.into_inner()), v1::LeaseRevokeResponse::default())
    }

    async fn time_to_live(
        &self,
        _: Request<v1::LeaseTimeToLiveRequest>,
    ) -> Answer<v1::LeaseTimeToLiveResponse> {
        unexpected()
    }
}

#[tonic::async_trait]
impl cluster_server::Cluster for Node {
    type WatchMapStream = BoxStream<'static, Result<v1::MapResponse, Status>>;
    type CheckStream = BoxStream<'static, Result<v1::CheckResponse, Status>>;

    async fn map(&self, _: Request<v1::MapRequest>) -> Answer<v1::MapResponse> {
        self.speak().await;
        let refusal = self.map_refusal.lock().clone();
        refusal.map_or_else(|| Ok(Response::new(self.told_map())), Err)
    }

    async fn current_map(&self, _: Request<v1::MapRequest>) -> Answer<v1::MapResponse> {
        unexpected()
    }

    async fn watch_map(&self, _: Request<v1::MapRequest>) -> Answer<Self::WatchMapStream> {
        self.map_streams.opened.fetch_add(1, Ordering::SeqCst);
        let now = stream::iter([Ok(self.told_map())]);
        Ok(Response::new(match self.map_streams.are_short.load(Ordering::SeqCst) {
            true => now.boxed(),
            false => now.chain(stream::pending()).boxed(),
        }))
    }

    async fn init(&self, _: Request<v1::InitRequest>) -> Answer<v1::InitResponse> {
        unexpected()
    }

    async fn status(&self, _: Request<v1::StatusRequest>) -> Answer<v1::StatusResponse> {
        let version = "test".to_owned();
        let node_id = self.id;
        Ok(Response::new(v1::StatusResponse { node_id, version, ..Default::default() }))
    }

    async fn state_hash(&self, _: Request<v1::StateHashRequest>) -> Answer<v1::StateHashResponse> {
        unexpected()
    }

    async fn transfer_leader(
        &self,
        _: Request<v1::TransferLeaderRequest>,
    ) -> Answer<v1::TransferLeaderResponse> {
        unexpected()
    }

    async fn create_keyspace(
        &self,
        request: Request<v1::CreateKeyspaceRequest>,
    ) -> Answer<v1::CreateKeyspaceResponse> {
        self.speak().await;
        let Reply::Keyspace(keyspace) = self.take(Call::Create(request.into_inner())) else {
            return unexpected();
        };
        Ok(Response::new(v1::CreateKeyspaceResponse { keyspace: Some(keyspace) }))
    }

    async fn alter_keyspace(
        &self,
        request: Request<v1::AlterKeyspaceRequest>,
    ) -> Answer<v1::AlterKeyspaceResponse> {
        self.speak().await;
        let Reply::Keyspace(keyspace) = self.take(Call::Alter(request.into_inner())) else {
            return unexpected();
        };
        Ok(Response::new(v1::AlterKeyspaceResponse { keyspace: Some(keyspace) }))
    }

    async fn drop_keyspace(
        &self,
        _: Request<v1::DropKeyspaceRequest>,
    ) -> Answer<v1::DropKeyspaceResponse> {
        self.speak().await;
        unexpected()
    }

    type CountKeysStream = tokio_stream::Empty<Result<v1::CountKeysResponse, Status>>;

    async fn count_keys(&self, _: Request<v1::CountKeysRequest>) -> Answer<Self::CountKeysStream> {
        unexpected()
    }

    async fn finalize_upgrade(
        &self,
        _: Request<v1::FinalizeUpgradeRequest>,
    ) -> Answer<v1::FinalizeUpgradeResponse> {
        unexpected()
    }

    async fn moves(&self, _: Request<v1::MovesRequest>) -> Answer<v1::MovesResponse> {
        unexpected()
    }

    async fn hot_keys(&self, _: Request<v1::HotKeysRequest>) -> Answer<v1::HotKeysResponse> {
        unexpected()
    }

    async fn check(&self, _: Request<v1::CheckRequest>) -> Answer<Self::CheckStream> {
        unexpected()
    }

    async fn move_replica(
        &self,
        _: Request<v1::MoveReplicaRequest>,
    ) -> Answer<v1::MoveReplicaResponse> {
        unexpected()
    }

    async fn split_range(
        &self,
        _: Request<v1::SplitRangeRequest>,
    ) -> Answer<v1::SplitRangeResponse> {
        unexpected()
    }

    async fn drain_node(&self, _: Request<v1::DrainNodeRequest>) -> Answer<v1::DrainNodeResponse> {
        unexpected()
    }

    async fn remove_node(
        &self,
        _: Request<v1::RemoveNodeRequest>,
    ) -> Answer<v1::RemoveNodeResponse> {
        unexpected()
    }

    async fn maintain_node(
        &self,
        _: Request<v1::MaintainNodeRequest>,
    ) -> Answer<v1::MaintainNodeResponse> {
        unexpected()
    }

    async fn cut(&self, _: Request<v1::CutRequest>) -> Result<Response<v1::CutResponse>, Status> {
        Err(Status::unimplemented("cut"))
    }

    async fn release_marks(
        &self,
        _: Request<v1::ReleaseMarksRequest>,
    ) -> Result<Response<v1::ReleaseMarksResponse>, Status> {
        Err(Status::unimplemented("release_marks"))
    }

    async fn replace_keyspace(
        &self,
        _: Request<v1::ReplaceKeyspaceRequest>,
    ) -> Result<Response<v1::ReplaceKeyspaceResponse>, Status> {
        Err(Status::unimplemented("replace_keyspace"))
    }
}

//! A mock node that knows its map, grants every lock, accepts batches of writes but for the keys
//! `full` and `doubt`, has a key that expires, deletes every prefix in two steps, and ends when it
//! is asked for a keyspace. Batches with a key that begins with `crowd` are answered only once four
//! sessions have sent some. A whole batch is refused for a key that begins with `huge` or `late`.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_model::{
    ClusterId, ClusterMap, History, KeyspaceDescriptor, KeyspaceId, NodeDescriptor, NodeId,
    RangeDescriptor, RangeEpoch, RangeId, ReplicaDescriptor, ReplicaId, ReplicaRole, Revision,
    Span,
};
use holdfast_runtime::net::{Net, RealNet, incoming};
use holdfast_runtime::tls::{
    ClientAuth, Demands, Files, Keyring, PortRules, Protocol, ServerNet, ServerTls,
};
use holdfast_wire::v1::{
    self, auth_server, cluster_server, kv_server, lock_server, session_server,
};
use tokio::net::TcpSocket;
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Request, Response, Status, Streaming};

type Answer<T> = Result<Response<T>, Status>;
type Answers<T> = std::pin::Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
type Maps = Answers<v1::MapResponse>;
type Batches = Arc<Mutex<Vec<v1::BatchWriteRequest>>>;

#[derive(Clone)]
struct Node {
    map: Arc<ClusterMap>,
    releases: Arc<AtomicUsize>,
    renews: Arc<AtomicBool>,
    joining: Arc<AtomicUsize>,
    /// Whether node 2 keeps a replica although it is being drained.
    keeps: Arc<AtomicBool>,
    /// Whether the move of range 1 was cancelled.
    cancels: Arc<AtomicBool>,
    /// Whether it knows no nodes, like one that has not joined yet.
    is_empty: Arc<AtomicBool>,
    checks: Arc<AtomicUsize>,
    /// The split that was requested last; it never begins.
    split: Arc<Mutex<Option<v1::Split>>>,
    deletions: Arc<AtomicUsize>,
    batches: Batches,
    /// Whether every change ends the node, and not only foundings and new keyspaces.
    dies: Arc<AtomicBool>,
    /// Whether scans state the current time of the ranges.
    tells_time: Arc<AtomicBool>,
    end: SyncSender<()>,
}

/// The mock node; stops when dropped.
pub struct Mock {
    pub address: String,
    releases: Arc<AtomicUsize>,
    renews: Arc<AtomicBool>,
    joining: Arc<AtomicUsize>,
    keeps: Arc<AtomicBool>,
    cancels: Arc<AtomicBool>,
    is_empty: Arc<AtomicBool>,
    batches: Batches,
    dies: Arc<AtomicBool>,
    tells_time: Arc<AtomicBool>,
    end: SyncSender<()>,
}

impl Drop for Mock {
    fn drop(&mut self) {
        let _ = self.end.try_send(());
    }
}

/// Returns a loopback address for one mock, so that no other takes its port once it has ended.
fn own_host() -> Ipv4Addr {
    static NEXT: AtomicU16 = AtomicU16::new(1);
    let [high, low] = NEXT.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    Ipv4Addr::new(127, 43, high, low)
}

/// Returns an address that refuses connections, and the socket that keeps others from using it.
pub fn refusing() -> (String, TcpSocket) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    (socket.local_addr().unwrap().to_string(), socket)
}

impl Mock {
    pub fn start() -> Self {
        Self::with_ranges(1)
    }

    /// Starts a node that leads all ranges of the keyspace `default`.
    pub fn with_ranges(ranges: u32) -> Self {
        Self::serving(Arc::new(RealNet), own_host(), ranges, true, None)
    }

    /// Starts a node that advertises the address of `other` as its own.
    pub fn advertising(other: &Self) -> Self {
        Self::serving(Arc::new(RealNet), own_host(), 1, true, Some(&other.address))
    }

    /// Starts a server that speaks gRPC and is not a client port, like the peer port of a node.
    pub fn for_peers() -> Self {
        Self::serving(Arc::new(RealNet), own_host(), 1, false, None)
    }

    /// Starts a node that shows the certificate in `folder`, and demands one of its clients.
    pub fn encrypted(folder: &Path) -> Self {
        let demands = Demands { hosts: vec!["127.0.0.1".to_owned()], is_node: true };
        let keyring = Keyring::load(Files::of_node(folder), demands).unwrap();
        let protocols = &[Protocol::Http2];
        let rules =
            PortRules { client_auth: ClientAuth::Required, protocols, accepts_plain: false };
        let net = ServerNet::new(Arc::new(RealNet), ServerTls::new(&keyring, rules));
        Self::serving(Arc::new(net), Ipv4Addr::LOCALHOST, 1, true, None)
    }

    fn serving(
        net: Arc<dyn Net>,
        host: Ipv4Addr,
        ranges: u32,
        clients: bool,
        advertised: Option<&str>,
    ) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let listener = runtime.block_on(net.bind((host, 0).into())).unwrap();
        let address = listener.local_address();
        let (end, ended) = sync_channel(1);
        let releases = Arc::new(AtomicUsize::new(0));
        let renews = Arc::new(AtomicBool::new(true));
        let joining = Arc::new(AtomicUsize::new(0));
        let keeps = Arc::new(AtomicBool::new(false));
        let cancels = Arc::new(AtomicBool::new(false));
        let is_empty = Arc::new(AtomicBool::new(false));
        let batches = Batches::default();
        let dies = Arc::new(AtomicBool::new(false));
        let tells_time = Arc::new(AtomicBool::new(true));
        let node = Node {
            map: Arc::new(map_of(address, ranges, advertised)),
            releases: releases.clone(),
            renews: renews.clone(),
            joining: joining.clone(),
            keeps: keeps.clone(),
            cancels: cancels.clone(),
            is_empty: is_empty.clone(),
            checks: Arc::default(),
            split: Arc::default(),
            deletions: Arc::default(),
            batches: batches.clone(),
            dies: dies.clone(),
            tells_time: tells_time.clone(),
            end: end.clone(),
        };
        let mut services = tonic::transport::Server::builder()
            .add_service(lock_server::LockServer::new(node.clone()))
            .add_service(session_server::SessionServer::new(node.clone()));
        if clients {
            services = services
                .add_service(cluster_server::ClusterServer::new(node.clone()))
                .add_service(auth_server::AuthServer::new(node.clone()))
                .add_service(kv_server::KvServer::new(node));
        }
        runtime.spawn(services.serve_with_incoming(incoming(listener)));
        std::thread::spawn(move || {
            let _ = ended.recv();
            // All connections break, as when a process is killed.
            runtime.shutdown_background();
        });
        let address = address.to_string();
        Self {
            address,
            releases,
            renews,
            joining,
            keeps,
            cancels,
            is_empty,
            batches,
            dies,
            tells_time,
            end,
        }
    }

    /// Returns the command `holdfast ARGUMENTS…` with this node as its endpoint.
    pub fn holdfast(&self, arguments: &[&str]) -> Command {
        holdfast(&self.address, arguments)
    }

    /// Ends with the next change of the cluster, before it is answered.
    pub fn die_over_changes(&self) {
        self.dies.store(true, Ordering::SeqCst);
    }

    /// Stops stating the current time of the ranges, like a node of an earlier
    /// release.
    pub fn tell_no_time(&self) {
        self.tells_time.store(false, Ordering::SeqCst);
    }

    /// Refuses to renew locks from now on.
    pub fn refuse_renewals(&self) {
        self.renews.store(false, Ordering::SeqCst);
    }

    /// Shows node 3 as joining in the next `looks` answers about moves.
    pub fn join_after(&self, looks: usize) {
        self.joining.store(looks, Ordering::SeqCst);
    }

    /// Leaves a replica on node 2, however long that is drained.
    pub fn keep_a_replica(&self) {
        self.keeps.store(true, Ordering::SeqCst);
    }

    /// Reports the move of range 1 as cancelled, because its target is full.
    pub fn cancel_the_move(&self) {
        self.cancels.store(true, Ordering::SeqCst);
    }

    /// Lists no nodes and no moves from now on, like a node that has not joined yet.
    pub fn know_no_nodes(&self) {
        self.is_empty.store(true, Ordering::SeqCst);
    }

    /// Returns how many more times node 3 is shown as joining.
    pub fn joining(&self) -> usize {
        self.joining.load(Ordering::SeqCst)
    }

    /// Returns the batches of writes that were received.
    pub fn batches(&self) -> Vec<v1::BatchWriteRequest> {
        self.batches.lock().unwrap().clone()
    }

    /// Returns the number of locks that were released.
    pub fn releases(&self) -> usize {
        self.releases.load(Ordering::SeqCst)
    }
}

pub fn holdfast(endpoints: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    command.env("HOLDFAST_ENDPOINTS", endpoints).args(arguments);
    // No test depends on the certificates and the profile of the user who runs it.
    for name in ["HOLDFAST_CA", "HOLDFAST_CERT", "HOLDFAST_KEY", "HOLDFAST_TOKEN"] {
        command.env_remove(name);
    }
    command.env("XDG_CONFIG_HOME", env!("CARGO_TARGET_TMPDIR"));
    command
}

/// Refuses a request that carries `token`.
fn refuse_token<T>(request: &Request<T>, token: &str, code: v1::ErrorCode) -> Result<(), Status> {
    if request.metadata().get("authorization").is_none_or(|given| given != token) {
        return Ok(());
    }
    let message = format!("{code:?}");
    Err(holdfast_wire::status_of(v1::ErrorInfo { code: code.into(), message, ..<_>::default() }))
}

/// Returns the entry of a key or prefix. That of `active` has characters that a terminal acts on.
fn entry_at(key: &[u8]) -> v1::Entry {
    if key != b"active" {
        return expiring();
    }
    v1::Entry { key: "active".into(), value: "\u{9b}2J\u{7f}\u{202e}".into(), ..<_>::default() }
}

fn map_of(address: SocketAddr, ranges: u32, advertised: Option<&str>) -> ClusterMap {
    // Each mock node is a cluster of its own.
    let mut map = ClusterMap::new(ClusterId(address.port().into()), Revision(2));
    let node = NodeDescriptor {
        id: NodeId(1),
        client_address: advertised.map_or_else(|| address.to_string(), str::to_owned),
        peer_address: String::new(),
        http_address: String::new(),
        zone: String::new(),
        weight_milli: 1000,
    };
    map.nodes.insert(node.id, node);
    let space = KeyspaceDescriptor {
        id: KeyspaceId(1),
        name: "default".to_owned(),
        ranges,
        replication_factor: 1,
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
    let role = ReplicaRole::Voter;
    for (id, span) in (1..).zip(Span::split_ring(ranges)) {
        map.put_range(RangeDescriptor {
            id: RangeId(id),
            keyspace: KeyspaceId(1),
            span,
            epoch: RangeEpoch(1),
            membership_log: (1, 1),
            replicas: vec![ReplicaDescriptor { id: ReplicaId(id), node: NodeId(1), role }],
            leader: Some(NodeId(1)),
            child: None,
        });
    }
    map
}

/// The only key. Its range counts the 100th second, has last written in the 60th, and deletes the
/// key in the 130th.
fn expiring() -> v1::Entry {
    v1::Entry { key: "k".into(), value: "v".into(), expires_at_ms: 130_000, ..<_>::default() }
}

impl Node {
    /// Begins a change of the cluster, which may end the node.
    async fn change(&self) {
        if self.dies.load(Ordering::SeqCst) {
            let _ = self.end.try_send(());
            std::future::pending::<()>().await;
        }
    }
}

fn key_of(item: &v1::BatchWriteItem) -> &[u8] {
    match &item.operation {
        Some(v1::batch_write_item::Operation::Put(put)) => &put.key,
        _ => b"",
    }
}

/// Returns the number of sessions that have sent these batches.
pub fn sessions(batches: &[v1::BatchWriteRequest]) -> usize {
    let ids = batches.iter().filter_map(|batch| Some(&batch.session.as_ref()?.client_id));
    ids.collect::<BTreeSet<_>>().len()
}

/// Returns the answer to an item of a batch: written, unless its key is `full` or `doubt`, or it
/// is the first write of its client and has the key `first`. That of `first-full` is unknown, too,
/// and its repeats find the disk full.
fn answer_to(item: &v1::BatchWriteItem) -> v1::BatchWriteResult {
    let refusal = match key_of(item) {
        b"first" | b"first-full" if item.seq == 1 => {
            Some((Code::Aborted, v1::ErrorCode::OutcomeUnknown))
        }
        b"full" | b"first-full" => Some((Code::ResourceExhausted, v1::ErrorCode::DiskFull)),
        b"doubt" => Some((Code::Aborted, v1::ErrorCode::OutcomeUnknown)),
        _ => None,
    };
    let status = refusal.map(|(grpc_code, code)| {
        let outcome_unknown = code == v1::ErrorCode::OutcomeUnknown;
        let error = v1::ErrorInfo { code: code.into(), outcome_unknown, ..<_>::default() };
        v1::ItemStatus { grpc_code: grpc_code.into(), error: Some(error) }
    });
    v1::BatchWriteResult { applied: status.is_none(), revision: 2, status, ..<_>::default() }
}

/// Returns the move of range 1 from node 1 to node 3.
fn moved() -> v1::Move {
    let replica = |id, node_id| v1::Replica { id, node_id, voter: true };
    v1::Move {
        range_id: 1,
        keyspace: "default".to_owned(),
        add: vec![replica(3, 3)],
        remove: vec![replica(1, 1)],
        cause: "balance".to_owned(),
        since_ms: 1,
        snapshot: Some(v1::SnapshotProgress {
            sent_bytes: 1 << 20,
            total_bytes: 4 << 20,
            bytes_per_second: 1 << 20,
        }),
    }
}

fn unexpected<T>() -> Answer<T> {
    Err(Status::unimplemented("not part of this test"))
}

#[tonic::async_trait]
impl kv_server::Kv for Node {
    type ScanStream = Answers<v1::ScanResponse>;
    type WatchStream = Answers<v1::WatchResponse>;

    async fn batch_write(
        &self,
        request: Request<v1::BatchWriteRequest>,
    ) -> Answer<v1::BatchWriteResponse> {
        let request = request.into_inner();
        let has = |prefix: &[u8]| request.items.iter().any(|item| key_of(item).starts_with(prefix));
        if has(b"huge") {
            return Err(Status::out_of_range("value: at most 1 byte"));
        } else if has(b"late") {
            return Err(Status::unauthenticated("the token has expired"));
        }
        let results = request.items.iter().map(answer_to).collect();
        let waits = has(b"crowd");
        self.batches.lock().unwrap().push(request);
        while waits && sessions(&self.batches.lock().unwrap()) < 4 {
            holdfast_runtime::sleep(Duration::from_millis(5)).await;
        }
        Ok(Response::new(v1::BatchWriteResponse { header: None, results }))
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Answer<v1::GetResponse> {
        let entry = Some(entry_at(&request.get_ref().key));
        Ok(Response::new(v1::GetResponse { found: true, entry, ..<_>::default() }))
    }

    async fn put(&self, _: Request<v1::PutRequest>) -> Answer<v1::PutResponse> {
        unexpected()
    }

    async fn delete(&self, _: Request<v1::DeleteRequest>) -> Answer<v1::DeleteResponse> {
        let more = self.deletions.fetch_add(1, Ordering::SeqCst).is_multiple_of(2);
        Ok(Response::new(v1::DeleteResponse { deleted: 100_000, more, ..<_>::default() }))
    }

    async fn increment(&self, _: Request<v1::IncrementRequest>) -> Answer<v1::IncrementResponse> {
        unexpected()
    }

    async fn txn(&self, _: Request<v1::TxnRequest>) -> Answer<v1::TxnResponse> {
        unexpected()
    }

    async fn batch_get(&self, _: Request<v1::BatchGetRequest>) -> Answer<v1::BatchGetResponse> {
        let entry = Some(expiring());
        let items = vec![v1::BatchGetItem { found: true, entry, ..<_>::default() }];
        Ok(Response::new(v1::BatchGetResponse { header: None, items }))
    }

    /// Scans one range, as if one of the others had no leader.
    async fn scan(&self, request: Request<v1::ScanRequest>) -> Answer<Self::ScanStream> {
        let range_id = match request.get_ref().range_id {
            0 if self.map.ranges.len() > 1 => return Err(Status::unavailable("no leader")),
            range_id => range_id.max(1),
        };
        let points = vec![v1::ReadPoint { revision: 1, clock_ms: 60_000, range_id }];
        let now_ms = self.tells_time.load(Ordering::SeqCst).then_some(100_000);
        let entries = vec![entry_at(&request.get_ref().prefix)];
        let now_ms = now_ms.into_iter().collect();
        let page = v1::ScanResponse { entries, points, now_ms, ..<_>::default() };
        Ok(Response::new(Box::pin(tokio_stream::once(Ok(page)))))
    }

    async fn watch(&self, _: Request<Streaming<v1::WatchRequest>>) -> Answer<Self::WatchStream> {
        unexpected()
    }
}

#[tonic::async_trait]
impl session_server::Session for Node {
    async fn open(&self, _: Request<v1::SessionOpenRequest>) -> Answer<v1::SessionOpenResponse> {
        Ok(Response::new(v1::SessionOpenResponse { header: None, idle_max_ms: 900_000 }))
    }

    async fn keep_alive(
        &self,
        _: Request<v1::SessionKeepAliveRequest>,
    ) -> Answer<v1::SessionKeepAliveResponse> {
        unexpected()
    }

    async fn close(&self, _: Request<v1::SessionCloseRequest>) -> Answer<v1::SessionCloseResponse> {
        Ok(Response::new(v1::SessionCloseResponse::default()))
    }
}

#[tonic::async_trait]
impl lock_server::Lock for Node {
    async fn acquire(&self, _: Request<v1::LockAcquireRequest>) -> Answer<v1::LockAcquireResponse> {
        let granted =
            v1::LockAcquireResponse { acquired: true, fencing_token: 9, ..<_>::default() };
        Ok(Response::new(granted))
    }

    async fn keep_alive(
        &self,
        _: Request<v1::LockKeepAliveRequest>,
    ) -> Answer<v1::LockKeepAliveResponse> {
        if !self.renews.load(Ordering::SeqCst) {
            return Err(Status::unavailable("no renewals"));
        }
        Ok(Response::new(v1::LockKeepAliveResponse { header: None, ttl_ms: 60_000 }))
    }

    async fn release(&self, _: Request<v1::LockReleaseRequest>) -> Answer<v1::LockReleaseResponse> {
        self.releases.fetch_add(1, Ordering::SeqCst);
        Ok(Response::new(v1::LockReleaseResponse { header: None, released: true }))
    }

    async fn inspect(&self, _: Request<v1::LockInspectRequest>) -> Answer<v1::LockInspectResponse> {
        unexpected()
    }
}

#[tonic::async_trait]
impl auth_server::Auth for Node {
    async fn login(&self, _: Request<v1::LoginRequest>) -> Answer<v1::LoginResponse> {
        unexpected()
    }

    async fn whoami(&self, _: Request<v1::WhoamiRequest>) -> Answer<v1::WhoamiResponse> {
        Ok(Response::new(v1::WhoamiResponse::default()))
    }

    async fn list(&self, _: Request<v1::ListUsersRequest>) -> Answer<v1::ListUsersResponse> {
        Ok(Response::new(v1::ListUsersResponse::default()))
    }

    async fn change(&self, _: Request<v1::ChangeUsersRequest>) -> Answer<v1::ChangeUsersResponse> {
        // The method of the mock node itself.
        Node::change(self).await;
        Ok(Response::new(v1::ChangeUsersResponse::default()))
    }

    async fn export(
        &self,
        _: Request<v1::ExportUsersRequest>,
    ) -> Result<Response<v1::ExportUsersResponse>, Status> {
        Err(Status::unimplemented("export"))
    }

    async fn import(
        &self,
        _: Request<v1::ImportUsersRequest>,
    ) -> Result<Response<v1::ImportUsersResponse>, Status> {
        Err(Status::unimplemented("import"))
    }
}

#[tonic::async_trait]
impl cluster_server::Cluster for Node {
    type WatchMapStream = Maps;
    type CheckStream = Answers<v1::CheckResponse>;

    async fn map(&self, request: Request<v1::MapRequest>) -> Answer<v1::MapResponse> {
        refuse_token(&request, "stranger", v1::ErrorCode::Unauthenticated)?;
        Ok(Response::new((&*self.map).into()))
    }

    async fn current_map(&self, _: Request<v1::MapRequest>) -> Answer<v1::MapResponse> {
        Err(Status::unimplemented("like a node of version 0.1.0"))
    }

    async fn watch_map(&self, _: Request<v1::MapRequest>) -> Answer<Maps> {
        let now = tokio_stream::once(Ok((&*self.map).into()));
        Ok(Response::new(Box::pin(now.chain(tokio_stream::pending()))))
    }

    async fn init(&self, _: Request<v1::InitRequest>) -> Answer<v1::InitResponse> {
        let _ = self.end.try_send(());
        std::future::pending().await
    }

    async fn status(&self, request: Request<v1::StatusRequest>) -> Answer<v1::StatusResponse> {
        refuse_token(&request, "expires-after-map", v1::ErrorCode::Unauthenticated)?;
        let leader = v1::ReplicaStatus {
            range_id: 1,
            role: "leader".to_owned(),
            fully_replicated: true,
            ..Default::default()
        };
        let state = "serving".to_owned();
        Ok(Response::new(v1::StatusResponse {
            cluster_id: self.map.cluster.to_bytes().to_vec().into(),
            node_id: 1,
            state,
            replicas: vec![leader],
            cluster_version: 3,
            newest_version: 4,
            ..<_>::default()
        }))
    }

    async fn state_hash(&self, _: Request<v1::StateHashRequest>) -> Answer<v1::StateHashResponse> {
        unexpected()
    }

    async fn transfer_leader(
        &self,
        _: Request<v1::TransferLeaderRequest>,
    ) -> Answer<v1::TransferLeaderResponse> {
        self.change().await;
        Ok(Response::new(v1::TransferLeaderResponse { leader_node_id: 1 }))
    }

    async fn create_keyspace(
        &self,
        _: Request<v1::CreateKeyspaceRequest>,
    ) -> Answer<v1::CreateKeyspaceResponse> {
        let _ = self.end.try_send(());
        std::future::pending().await
    }

    async fn alter_keyspace(
        &self,
        _: Request<v1::AlterKeyspaceRequest>,
    ) -> Answer<v1::AlterKeyspaceResponse> {
        self.change().await;
        let keyspace = self.map.keyspaces.get("default").map(Into::into);
        Ok(Response::new(v1::AlterKeyspaceResponse { keyspace }))
    }

    async fn drop_keyspace(
        &self,
        _: Request<v1::DropKeyspaceRequest>,
    ) -> Answer<v1::DropKeyspaceResponse> {
        self.change().await;
        Ok(Response::new(v1::DropKeyspaceResponse::default()))
    }

    type CountKeysStream = tokio_stream::Empty<Result<v1::CountKeysResponse, Status>>;

    /// Does not know the request, like a node of an earlier release.
    async fn count_keys(&self, _: Request<v1::CountKeysRequest>) -> Answer<Self::CountKeysStream> {
        Err(Status::unimplemented(""))
    }

    async fn finalize_upgrade(
        &self,
        _: Request<v1::FinalizeUpgradeRequest>,
    ) -> Answer<v1::FinalizeUpgradeResponse> {
        self.change().await;
        Ok(Response::new(v1::FinalizeUpgradeResponse { cluster_version: 3 }))
    }

    /// Node 1 gives range 1 to node 3, and node 2 is drained.
    async fn moves(&self, _: Request<v1::MovesRequest>) -> Answer<v1::MovesResponse> {
        if self.is_empty.load(Ordering::SeqCst) {
            return Ok(Response::new(v1::MovesResponse::default()));
        }
        let node = |node_id, state: &str, replicas| v1::NodeStanding {
            node_id,
            state: state.to_owned(),
            replicas,
            ..<_>::default()
        };
        let less = |looks: usize| looks.checked_sub(1);
        let is_joining = self.joining.fetch_update(Ordering::SeqCst, Ordering::SeqCst, less);
        let third = if is_joining.is_ok() { "joining" } else { "active" };
        let left = self.keeps.load(Ordering::SeqCst).into();
        let nodes = vec![node(1, "active", 1), node(2, "draining", left), node(3, third, 1)];
        let reason = "node 3 lacks disk space for the range".to_owned();
        let (moves, cancelled) = match self.cancels.load(Ordering::SeqCst) {
            true => (Vec::new(), vec![v1::CancelledMove { planned: Some(moved()), reason }]),
            false => (vec![moved()], Vec::new()),
        };
        let splits = self.split.lock().unwrap().clone().into_iter().collect();
        Ok(Response::new(v1::MovesResponse { moves, nodes, cancelled, splits }))
    }

    async fn split_range(
        &self,
        request: Request<v1::SplitRangeRequest>,
    ) -> Answer<v1::SplitRangeResponse> {
        self.change().await;
        let v1::SplitRangeRequest { range_id, epoch } = request.into_inner();
        if !self.map.ranges.contains_key(&RangeId(range_id)) {
            let code = v1::ErrorCode::UnknownKeyspace.into();
            let message = format!("range {range_id} does not exist");
            return Err(holdfast_wire::status_of(v1::ErrorInfo {
                code,
                message,
                ..<_>::default()
            }));
        }
        let (keyspace, cause) = ("default".to_owned(), "manual".to_owned());
        let split = Some(v1::Split { range_id, keyspace, epoch, cause, ..<_>::default() });
        self.split.lock().unwrap().clone_from(&split);
        Ok(Response::new(v1::SplitRangeResponse { split }))
    }

    /// Range 1 gets 2,000 calls a second, most of them reads of one key.
    async fn hot_keys(&self, request: Request<v1::HotKeysRequest>) -> Answer<v1::HotKeysResponse> {
        refuse_token(&request, "reader", v1::ErrorCode::PermissionDenied)?;
        let key = v1::HotKey {
            keyspace: "default".to_owned(),
            range_id: 1,
            key: "front\tpage".into(),
            key_bytes: 10,
            reads_per_s: 1_500,
            linearizable_reads_per_s: 1_500,
            writes_per_s: 20,
            ..<_>::default()
        };
        let ranges = vec![v1::RangeCalls { range_id: 1, calls_per_s: 2_000, writes_per_s: 0 }];
        let hot = v1::HotKeysResponse { node_id: 1, keys: vec![key], ranges, ..<_>::default() };
        Ok(Response::new(hot))
    }

    /// Finds the range equal the first time, and later a replica that differs.
    async fn check(&self, _: Request<v1::CheckRequest>) -> Answer<Self::CheckStream> {
        use v1::record_difference::{Change, Kind};
        let record = |name: &'static [u8], change: Change, entry: &str| v1::RecordDifference {
            kind: Kind::Key.into(),
            name: name.into(),
            change: change.into(),
            index_entry: entry.to_owned(),
        };
        let difference = v1::Difference {
            replica_id: 3,
            node_id: 3,
            parts: vec!["leases".to_owned()],
            records: vec![
                record(b"a", Change::Missing, "attachment to lease 7"),
                record(b"\xff\n", Change::Extra, ""),
            ],
            records_complete: true,
            reference_node_id: 1,
            ..<_>::default()
        };
        // As version 0.2.0 reports it.
        let unlisted = v1::Difference { replica_id: 2, node_id: 2, ..<_>::default() };
        let mut result = v1::CheckResult { replicas: 3, ..<_>::default() };
        if self.checks.fetch_add(1, Ordering::SeqCst) > 0 {
            result.differences = vec![difference, unlisted];
            result.consequence = "no replica is replaced: the range is moving".to_owned();
        }
        let progress = v1::CheckResponse { read_bytes: 1, total_bytes: 2, result: None };
        let last = v1::CheckResponse { result: Some(result), ..<_>::default() };
        Ok(Response::new(Box::pin(tokio_stream::iter([Ok(progress), Ok(last)]))))
    }

    async fn move_replica(
        &self,
        _: Request<v1::MoveReplicaRequest>,
    ) -> Answer<v1::MoveReplicaResponse> {
        self.change().await;
        Ok(Response::new(v1::MoveReplicaResponse { wished: Some(moved()) }))
    }

    async fn drain_node(
        &self,
        request: Request<v1::DrainNodeRequest>,
    ) -> Answer<v1::DrainNodeResponse> {
        self.change().await;
        match request.get_ref().node_id {
            2 if self.joining.load(Ordering::SeqCst) == 0 => {
                Ok(Response::new(v1::DrainNodeResponse {}))
            }
            _ => Err(Status::failed_precondition("add a node first")),
        }
    }

    async fn remove_node(
        &self,
        _: Request<v1::RemoveNodeRequest>,
    ) -> Answer<v1::RemoveNodeResponse> {
        self.change().await;
        Ok(Response::new(v1::RemoveNodeResponse {}))
    }

    async fn maintain_node(
        &self,
        _: Request<v1::MaintainNodeRequest>,
    ) -> Answer<v1::MaintainNodeResponse> {
        self.change().await;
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

//! A mock node that knows its map, grants every lock, accepts batches of writes but for the keys
//! `full` and `doubt`, has a key that expires, and deletes every prefix in two steps. Batches with
//! a key that begins with `crowd` are answered only once four sessions have sent some. A whole
//! batch is refused for a key that begins with `huge` or `late`.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use holdfast_mock::Answer::{self, Many, One, Refusal, Silence};
use holdfast_mock::{Node, cluster_map, status};
use holdfast_model::{ClusterId, ClusterMap, RangeId};
use holdfast_runtime::net::{Net, RealNet};
use holdfast_runtime::tls::{
    CertificateRequirements, ClientAuth, Files, Keyring, PortRules, Protocol, ServerNet, ServerTls,
};
use holdfast_wire::v1::{self, ErrorCode};
use tokio::sync::Notify;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::support::{holdfast, run};

/// The mock node; stops when dropped.
pub struct Mock {
    pub address: String,
    member: Arc<Member>,
}

/// The behavior that a test chooses, and the requests that the node has seen.
#[derive(Default)]
pub struct State {
    /// Whether it has no methods for clients, like a peer port.
    pub is_peer_port: bool,
    /// Whether it exits at the next change of the cluster, before it responds.
    pub dies_over_changes: bool,
    pub has_died: bool,
    /// Whether scans omit the current time of the ranges, as in an earlier release.
    pub omits_time: bool,
    pub refuses_renewals: bool,
    /// The number of further responses about moves that show node 3 as joining.
    pub joining: usize,
    /// Whether node 2 keeps a replica although it is being drained.
    pub keeps_a_replica: bool,
    /// Whether the move of range 1 was cancelled, because its target is full.
    pub cancels_the_move: bool,
    /// Whether it lists no nodes and no moves, like a node that has not joined yet.
    pub knows_no_nodes: bool,
    /// The number of locks that were released.
    pub releases: usize,
    is_checked: bool,
    is_deleting: bool,
    /// The split that was requested last; it never begins.
    split: Option<v1::Split>,
    batches: Vec<v1::BatchWriteRequest>,
}

#[derive(Default)]
struct Member {
    map: ClusterMap,
    state: Arc<Mutex<State>>,
    exit: Notify,
}

impl Drop for Mock {
    fn drop(&mut self) {
        self.member.exit.notify_one();
    }
}

/// Returns a loopback address for one mock, so that no other takes its port once it has ended.
fn own_host() -> Ipv4Addr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    Ipv4Addr::new(127, 43, std::process::id() as u8, NEXT.fetch_add(1, Ordering::Relaxed))
}

impl Mock {
    pub fn start() -> Self {
        Self::with_ranges(1)
    }

    /// Starts a node that leads all ranges of the keyspace `default`.
    pub fn with_ranges(ranges: u32) -> Self {
        Self::serving(Arc::new(RealNet), own_host(), ranges, None)
    }

    /// Starts a node that advertises the address of `other` as its own.
    pub fn advertising(other: &Self) -> Self {
        Self::serving(Arc::new(RealNet), own_host(), 1, Some(&other.address))
    }

    /// Starts a node that shows the certificate in `folder`, and demands one of its clients.
    pub fn encrypted(folder: &Path) -> Self {
        let demands =
            CertificateRequirements { hosts: vec!["127.0.0.1".to_owned()], is_node: true };
        let keyring = Keyring::load(Files::of_node(folder), demands).unwrap();
        let protocols = &[Protocol::Http2];
        let rules =
            PortRules { client_auth: ClientAuth::Required, protocols, accepts_plain: false };
        let net = ServerNet::new(Arc::new(RealNet), ServerTls::new(&keyring, rules));
        Self::serving(Arc::new(net), Ipv4Addr::LOCALHOST, 1, None)
    }

    fn serving(net: Arc<dyn Net>, host: Ipv4Addr, ranges: u32, advertised: Option<&str>) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let listener = runtime.block_on(net.bind((host, 0).into())).unwrap();
        let address = listener.local_address();
        // Each mock node is a cluster of its own.
        let cluster = ClusterId((u128::from(host.to_bits()) << 16) | u128::from(address.port()));
        let address = address.to_string();
        let map = cluster_map(cluster, &[advertised.unwrap_or(&address).to_owned()], ranges);
        let member = Arc::new(Member { map, ..Member::default() });
        let served = member.clone();
        // With the runtime, all connections break, as when a process is killed.
        std::thread::spawn(move || {
            let mut node = Node::new(served.clone(), Member::refusal);
            serve_data(&mut node);
            serve_cluster(&mut node);
            runtime.block_on(async {
                node.start(listener);
                served.exit.notified().await;
            });
        });
        Self { address, member }
    }

    /// Returns the command `holdfast ARGUMENTS…` with this node as its endpoint.
    pub fn holdfast(&self, arguments: &[&str]) -> Command {
        holdfast(&self.address, arguments)
    }

    /// Runs `holdfast LINE` with this node as its endpoint.
    pub fn run(&self, line: &str) -> Output {
        run(&self.address, line)
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.member.state()
    }

    /// Returns the batches of writes that were received.
    pub fn batches(&self) -> Vec<v1::BatchWriteRequest> {
        self.state().batches.clone()
    }
}

fn serve_data(node: &mut Node<Member>) {
    node.on("Kv/Get", |_, get: v1::GetRequest| {
        One(v1::GetResponse { found: true, entry: Some(entry_at(&get.key)), ..<_>::default() })
    });
    node.on("Kv/Delete", |member, ()| {
        member.state().is_deleting ^= true;
        let more = member.state().is_deleting;
        One(v1::DeleteResponse { deleted: 100_000, more, ..<_>::default() })
    });
    node.on("Kv/BatchGet", |_, ()| {
        let item = v1::BatchGetItem { found: true, entry: Some(expiring()), ..<_>::default() };
        One(v1::BatchGetResponse { header: None, items: vec![item] })
    });
    node.on("Kv/BatchWrite", Member::batch_write);
    node.on("Kv/Scan", Member::scan);
    node.on("Session/Open", |_, ()| {
        One(v1::SessionOpenResponse { header: None, idle_max_ms: 900_000 })
    });
    node.on("Session/Close", |_, ()| One(()));
    node.on("Lock/Acquire", |_, ()| {
        One(v1::LockAcquireResponse { acquired: true, fencing_token: 9, ..<_>::default() })
    });
    node.on("Lock/KeepAlive", |member, ()| match member.state().refuses_renewals {
        true => Refusal(Status::unavailable("no renewals")),
        false => One(v1::LockKeepAliveResponse { header: None, ttl_ms: 60_000 }),
    });
    node.on("Lock/Release", |member, ()| {
        member.state().releases += 1;
        One(v1::LockReleaseResponse { header: None, released: true })
    });
}

/// Like a node of an earlier release, it lacks `CurrentMap` and `CountKeys`.
fn serve_cluster(node: &mut Node<Member>) {
    node.on("Auth/Whoami", |_, ()| One(()));
    node.on("Auth/List", |_, ()| One(()));
    for name in [
        "Auth/Change",
        "Cluster/Init",
        "Cluster/DropKeyspace",
        "Cluster/RemoveNode",
        "Cluster/MaintainNode",
    ] {
        node.on(name, |member, ()| member.change(()));
    }
    node.on("Cluster/Map", |member, ()| One(v1::MapResponse::from(&member.map)));
    node.on("Cluster/WatchMap", |member, ()| {
        let now = stream::iter([Ok(v1::MapResponse::from(&member.map))]);
        Many(now.chain(stream::pending()).boxed())
    });
    node.on("Cluster/TransferLeader", |member, ()| {
        member.change(v1::TransferLeaderResponse {
            leader_node_id: 1,
            pinned: true,
            ..<_>::default()
        })
    });
    node.on("Cluster/CreateKeyspace", |member, ()| {
        member.change(v1::CreateKeyspaceResponse { keyspace: member.keyspace() })
    });
    node.on("Cluster/AlterKeyspace", |member, ()| {
        member.change(v1::AlterKeyspaceResponse { keyspace: member.keyspace() })
    });
    node.on("Cluster/FinalizeUpgrade", |member, ()| {
        member.change(v1::FinalizeUpgradeResponse { cluster_version: 3 })
    });
    node.on("Cluster/MoveReplica", |member, ()| {
        member.change(v1::MoveReplicaResponse { wished: Some(moved()) })
    });
    node.on("Cluster/DrainNode", |member, drain: v1::DrainNodeRequest| {
        if drain.node_id != 2 || member.state().joining > 0 {
            return Refusal(Status::failed_precondition("add a node first"));
        }
        member.change(())
    });
    node.on("Cluster/SplitRange", Member::split_range);
    node.on("Cluster/Status", |member, ()| One(member.status()));
    node.on("Cluster/Moves", |member, ()| One(member.moves()));
    node.on("Cluster/HotKeys", |_, ()| One(hot_keys()));
    node.on("Cluster/Check", |member, ()| member.check());
}

impl Member {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn refusal(&self, method: &str, metadata: &MetadataMap) -> Option<Status> {
        if self.state().is_peer_port {
            return Some(Status::unimplemented(""));
        }
        let code = match (method, metadata.get("authorization")?.to_str().ok()?) {
            ("Cluster/Map", "stranger") => ErrorCode::Unauthenticated,
            ("Cluster/Status", "expires-after-map") => ErrorCode::Unauthenticated,
            ("Cluster/HotKeys", "reader") => ErrorCode::PermissionDenied,
            _ => return None,
        };
        Some(status(code, "the token is refused"))
    }

    /// Responds to a change of the cluster, unless the node dies over it.
    fn change<R>(&self, response: R) -> Answer<R> {
        if self.state().dies_over_changes {
            self.state().has_died = true;
            self.exit.notify_one();
            return Silence;
        }
        One(response)
    }

    fn keyspace(&self) -> Option<v1::Keyspace> {
        self.map.keyspaces.get("default").map(Into::into)
    }

    fn batch_write(&self, request: v1::BatchWriteRequest) -> Answer<v1::BatchWriteResponse> {
        let has = |prefix: &[u8]| request.items.iter().any(|item| key_of(item).starts_with(prefix));
        if has(b"huge") {
            return Refusal(Status::out_of_range("value: at most 1 byte"));
        } else if has(b"late") {
            return Refusal(Status::unauthenticated("the token has expired"));
        }
        let results = request.items.iter().map(answer_to).collect();
        let waits = has(b"crowd");
        self.state().batches.push(request);
        let state = self.state.clone();
        let is_held = move || waits && sessions(&state.lock().unwrap().batches) < 4;
        let response = async move {
            while is_held() {
                holdfast_runtime::sleep(Duration::from_millis(5)).await;
            }
            Ok(v1::BatchWriteResponse { header: None, results })
        };
        Many(stream::once(response).boxed())
    }

    /// Scans one range, as if one of the others had no leader.
    fn scan(&self, request: v1::ScanRequest) -> Answer<v1::ScanResponse> {
        let range_id = match request.range_id {
            0 if self.map.ranges.len() > 1 => return Refusal(Status::unavailable("no leader")),
            range_id => range_id.max(1),
        };
        let points = vec![v1::ReadPoint { revision: 1, clock_ms: 60_000, range_id }];
        let now_ms = if self.state().omits_time { Vec::new() } else { vec![100_000] };
        let entries = vec![entry_at(&request.prefix)];
        One(v1::ScanResponse { entries, points, now_ms, ..<_>::default() })
    }

    fn status(&self) -> v1::StatusResponse {
        let leader = v1::ReplicaStatus {
            range_id: 1,
            role: "leader".to_owned(),
            fully_replicated: true,
            ..Default::default()
        };
        let state = "serving".to_owned();
        v1::StatusResponse {
            cluster_id: self.map.cluster.to_bytes().to_vec().into(),
            node_id: 1,
            state,
            replicas: vec![leader],
            cluster_version: 3,
            newest_version: 4,
            ..<_>::default()
        }
    }

    /// Node 1 gives range 1 to node 3, and node 2 is drained.
    fn moves(&self) -> v1::MovesResponse {
        let mut state = self.state();
        if state.knows_no_nodes {
            return v1::MovesResponse::default();
        }
        let node = |node_id, state: &str, replicas| v1::NodeStanding {
            node_id,
            state: state.to_owned(),
            replicas,
            ..<_>::default()
        };
        let third = if state.joining > 0 { "joining" } else { "active" };
        state.joining = state.joining.saturating_sub(1);
        let left = state.keeps_a_replica.into();
        let nodes = vec![node(1, "active", 1), node(2, "draining", left), node(3, third, 1)];
        let reason = "node 3 lacks disk space for the range".to_owned();
        let (moves, cancelled) = match state.cancels_the_move {
            true => (Vec::new(), vec![v1::CancelledMove { planned: Some(moved()), reason }]),
            false => (vec![moved()], Vec::new()),
        };
        v1::MovesResponse { moves, nodes, cancelled, splits: state.split.iter().cloned().collect() }
    }

    fn split_range(&self, request: v1::SplitRangeRequest) -> Answer<v1::SplitRangeResponse> {
        let v1::SplitRangeRequest { range_id, epoch } = request;
        if !self.map.ranges.contains_key(&RangeId(range_id)) {
            let message = format!("range {range_id} does not exist");
            return Refusal(status(ErrorCode::UnknownKeyspace, &message));
        }
        let (keyspace, cause) = ("default".to_owned(), "manual".to_owned());
        let split = Some(v1::Split { range_id, keyspace, epoch, cause, ..<_>::default() });
        self.state().split.clone_from(&split);
        self.change(v1::SplitRangeResponse { split })
    }

    /// Finds the range equal the first time, and later a replica that differs.
    fn check(&self) -> Answer<v1::CheckResponse> {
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
        if std::mem::replace(&mut self.state().is_checked, true) {
            result.differences = vec![difference, unlisted];
            result.consequence = "no replica is replaced: the range is moving".to_owned();
        }
        let progress = v1::CheckResponse { read_bytes: 1, total_bytes: 2, result: None };
        let last = v1::CheckResponse { result: Some(result), ..<_>::default() };
        Many(stream::iter([Ok(progress), Ok(last)]).boxed())
    }
}

/// Range 1 gets 2,000 requests a second, most of them reads of one key.
fn hot_keys() -> v1::HotKeysResponse {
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
    v1::HotKeysResponse { node_id: 1, keys: vec![key], ranges, ..<_>::default() }
}

/// Returns the entry of a key or prefix. That of `active` has characters that a terminal acts on.
fn entry_at(key: &[u8]) -> v1::Entry {
    if key != b"active" {
        return expiring();
    }
    v1::Entry { key: "active".into(), value: "\u{9b}2J\u{7f}\u{202e}".into(), ..<_>::default() }
}

/// The only key. Its range counts the 100th second, has last written in the 60th, and deletes the
/// key in the 130th.
fn expiring() -> v1::Entry {
    v1::Entry { key: "k".into(), value: "v".into(), expires_at_ms: 130_000, ..<_>::default() }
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
            Some((Code::Aborted, ErrorCode::OutcomeUnknown))
        }
        b"full" | b"first-full" => Some((Code::ResourceExhausted, ErrorCode::DiskFull)),
        b"doubt" => Some((Code::Aborted, ErrorCode::OutcomeUnknown)),
        _ => None,
    };
    let status = refusal.map(|(grpc_code, code)| {
        let outcome_unknown = code == ErrorCode::OutcomeUnknown;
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

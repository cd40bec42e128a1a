//! Consistent cuts on three nodes: under writes, leadership transfers, and lost nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_env::lock::Mutex;
use holdfast_env::real::RealClock;
use holdfast_model::RangeId;
use holdfast_runtime::{JoinHandle, sleep, spawn};
use holdfast_testnode::{PATIENCE, eventually};
use holdfast_wire::peer::v1::cut_step_request::Step;
use holdfast_wire::peer::v1::peer_client::PeerClient;
use holdfast_wire::peer::v1::{CutClose, CutOpen, CutStepRequest};
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::v1::{self, ErrorCode};
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};

use super::cluster::{cluster_on, three};
use super::harness::{Kv, Running, put, refused};

/// Number of clients that each write one chain.
const CHAINS: usize = 4;
/// Number of cuts in each phase of a test.
const CUTS: usize = 12;

/// The range and revision of the acknowledged writes of one client. Each write began after the one
/// before it was acknowledged.
type Chain = Arc<Mutex<Vec<(u64, u64)>>>;

/// Clients that write chains across the ranges of the default keyspace.
struct Writers {
    chains: Vec<Chain>,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

/// A cut, with the length of each chain before its request and after its response.
struct Taken {
    cut: v1::CutResponse,
    before: Vec<usize>,
    after: Vec<usize>,
}

impl Writers {
    async fn start(nodes: &[Running]) -> Self {
        let mut clients = Vec::new();
        for node in nodes {
            clients.push(node.kv().await);
        }
        let stop = Arc::new(AtomicBool::new(false));
        let chains: Vec<Chain> = (0..CHAINS).map(|_| Chain::default()).collect();
        let write =
            |chain: &Chain| spawn(write_chain(clients.clone(), chain.clone(), stop.clone()));
        Self { tasks: chains.iter().map(write).collect(), chains, stop }
    }

    fn lengths(&self) -> Vec<usize> {
        self.chains.iter().map(|chain| chain.lock().len()).collect()
    }

    /// Takes cuts through each of `nodes` in turn, with new writes between them.
    async fn take_cuts(&self, nodes: &[Running]) -> Vec<Taken> {
        let mut taken = Vec::new();
        for node in nodes.iter().cycle().take(CUTS) {
            let known = self.lengths();
            eventually("writes continue", || async { self.lengths() != known }).await;
            let before = self.lengths();
            let cut = cut(node, v1::CutRequest::default(), PATIENCE).await.unwrap();
            taken.push(Taken { cut, before, after: self.lengths() });
        }
        taken
    }

    /// Stops the clients, and checks that each cut has a prefix of each chain.
    async fn check(self, taken: &[Taken]) {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.unwrap();
        }
        for Taken { cut, before, after } in taken {
            let points = cut.spans.iter().filter_map(|span| span.point);
            let points: BTreeMap<_, _> = points.map(|p| (p.range_id, p.revision)).collect();
            let is_in_cut = |(range, revision): &&(u64, u64)| *revision <= points[range];
            for (index, chain) in self.chains.iter().enumerate() {
                let chain = chain.lock();
                let prefix = chain.iter().take_while(is_in_cut).count();
                assert_eq!(chain.iter().filter(is_in_cut).count(), prefix, "a gap in {cut:?}");
                assert!((before[index]..=after[index] + 1).contains(&prefix), "{cut:?}");
            }
        }
    }
}

async fn write_chain(mut clients: Vec<Kv>, chain: Chain, stop: Arc<AtomicBool>) {
    for number in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let node = number % clients.len();
        if let Ok(written) = clients[node].put(put(format!("key-{}", number % 97), "x")).await {
            let header = written.into_inner().header.unwrap();
            chain.lock().push((header.range_id, header.revision));
        }
    }
}

pub async fn cut(
    node: &Running,
    request: v1::CutRequest,
    timeout: Duration,
) -> Result<v1::CutResponse, Status> {
    let mut request = Request::new(request);
    request.set_timeout(timeout);
    Ok(ClusterClient::new(node.channel().await).cut(request).await?.into_inner())
}

/// Waits until all nodes know that the cluster has the version for cuts.
pub async fn await_cuts(nodes: &[Running]) {
    for node in nodes {
        let is_taken = || async { cut(node, <_>::default(), PATIENCE).await.is_ok() };
        eventually("the node takes cuts", is_taken).await;
    }
}

/// Returns the cuts whose marks each range keeps on its leader; ranges without marks are left out.
pub fn kept_marks(nodes: &[Running]) -> BTreeMap<u64, Vec<u64>> {
    let mut kept = BTreeMap::new();
    for node in nodes {
        for (range, hosted) in node.node.registry().hosted().iter().filter(|(_, h)| h.leads()) {
            let marks = hosted.replica.reader().kept_marks();
            kept.insert(range.0, marks.iter().map(|mark| mark.cut).collect::<Vec<_>>());
        }
    }
    kept.retain(|_, cuts| !cuts.is_empty());
    kept
}

fn of(keyspace: &str) -> v1::CutRequest {
    v1::CutRequest { keyspaces: vec![keyspace.to_owned()], ..<_>::default() }
}

/// Transfers the leadership of one range after another, range 0 included.
async fn transfer_leaders(node: &Running) {
    let mut cluster = ClusterClient::new(node.channel().await);
    for range_id in 0..9 {
        let transfer = v1::TransferLeaderRequest { range_id, to_node_id: 0 };
        // It may be refused while another one is in progress.
        let _ = cluster.transfer_leader(transfer).await;
        sleep(Duration::from_millis(30)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_never_has_a_write_without_an_earlier_one() {
    let (_turn, mut nodes) =
        cluster_on([(); 3].map(|()| Arc::new(RealClock) as Arc<dyn Clock>)).await;
    await_cuts(&nodes).await;
    let writers = Writers::start(&nodes).await;
    let (mut taken, concurrent) =
        tokio::join!(writers.take_cuts(&nodes), writers.take_cuts(&nodes[1..]));
    taken.extend(concurrent);
    taken.extend(tokio::join!(writers.take_cuts(&nodes), transfer_leaders(&nodes[0])).0);

    // The coordinator stops without transferring its leaderships.
    let leads = |node: &Running| node.node.registry().replica(RangeId(0)).unwrap().is_leader();
    let coordinator = nodes.iter().position(leads).unwrap_or_default();
    nodes.remove(coordinator).node.shutdown(Duration::ZERO).await;
    taken.extend(writers.take_cuts(&nodes).await);
    writers.check(&taken).await;

    nodes.remove(0).node.shutdown(Duration::ZERO).await;
    let error = cut(&nodes[0], <_>::default(), Duration::from_secs(2)).await.unwrap_err();
    // It is another range if this node still has the leader lease of range 0.
    assert!(error.message().contains("range "), "{error:?}");
    nodes.remove(0).stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_covers_the_requested_keyspaces_and_keeps_marks_for_its_holder() {
    let (_turn, mut nodes) = three().await;
    await_cuts(&nodes).await;
    let mut cluster = ClusterClient::new(nodes[1].channel().await);
    let name = "lone".to_owned();
    let lone =
        v1::CreateKeyspaceRequest { name, ranges: 2, replication_factor: 1, ..<_>::default() };
    let lone = cluster.create_keyspace(lone).await.unwrap().into_inner().keyspace.unwrap();

    let all = cut(&nodes[2], <_>::default(), PATIENCE).await.unwrap();
    let names: Vec<_> = all.keyspaces.iter().map(|keyspace| keyspace.name.as_str()).collect();
    assert_eq!(names, ["default", "etcd", "lone"]);
    assert_eq!(all.keyspaces[2], lone);
    assert_eq!(all.spans.len(), all.keyspaces.iter().map(|k| k.ranges as usize).sum::<usize>());
    assert!(kept_marks(&nodes).is_empty(), "a cut without a holder keeps nothing");
    let unknown = cut(&nodes[0], of("missing"), PATIENCE).await.unwrap_err();
    assert!(unknown.message().contains("\"missing\" does not exist"), "{unknown:?}");

    let held =
        |retain_cut_id| v1::CutRequest { holder: "main".into(), retain_cut_id, ..of("lone") };
    let first = cut(&nodes[0], held(0), PATIENCE).await.unwrap();
    cut(&nodes[1], held(first.id), PATIENCE).await.unwrap();
    let third = cut(&nodes[2], held(first.id), PATIENCE).await.unwrap();
    let ranges: Vec<u64> = first.spans.iter().map(|span| span.point.unwrap().range_id).collect();
    let in_each_range = |cuts: &[u64]| -> BTreeMap<u64, Vec<u64>> {
        ranges.iter().map(|range| (*range, cuts.to_vec())).collect()
    };
    assert_eq!(kept_marks(&nodes), in_each_range(&[first.id, third.id]));
    let release = v1::ReleaseMarksRequest {
        holder: "main".into(),
        retain_cut_id: third.id,
        ..<_>::default()
    };
    cluster.release_marks(release).await.unwrap();
    assert_eq!(kept_marks(&nodes), in_each_range(&[third.id]));

    let hosts = |node: &Running| node.node.registry().replica(RangeId(ranges[0])).is_some();
    let host = nodes.iter().position(hosts).unwrap();
    check_late_steps(&nodes[host], &all, ranges[0]).await;
    nodes.remove(host).stop().await;
    cut(&nodes[0], of("default"), PATIENCE).await.unwrap();
    let error = cut(&nodes[0], of("lone"), Duration::from_secs(2)).await.unwrap_err();
    refused(&error, Code::Unavailable, ErrorCode::NoQuorum);
    let named = format!("range {} of keyspace \"lone\"", ranges[0]);
    assert!(error.message().contains(&named), "{error:?}");
    for node in nodes {
        node.stop().await;
    }
}

/// Sends steps to the leader of `range` that are repeated, or arrive in the wrong order.
async fn check_late_steps(node: &Running, cut: &v1::CutResponse, range: u64) {
    let address = Endpoint::from_shared(format!("http://{}", node.peer_address())).unwrap();
    let peer = PeerClient::new(address.connect().await.unwrap());
    let succeeds = async |step| {
        let cluster_id = cut.cluster_id.clone();
        let request = CutStepRequest { cluster_id, timeout_ms: 30_000, step: Some(step) };
        !peer.clone().cut(request).await.unwrap().into_inner().ranges.is_empty()
    };
    let close = |cut_id| {
        Step::Close(CutClose {
            cut_id,
            range_ids: vec![range],
            hold_us: 1_000_000,
            ..<_>::default()
        })
    };
    let open = |cut_id| Step::Open(CutOpen { cut_id, mark: true });
    assert!(!succeeds(open(1)).await);
    assert!(!succeeds(close(1)).await, "its open has overtaken it");
    assert!(succeeds(close(2)).await);
    assert!(!succeeds(close(2)).await, "a gate closes once");
    assert!(!succeeds(open(1)).await, "another cut cannot open it");
    // Writes of the range itself could make the gate open by itself on a busy machine.
    succeeds(open(2)).await;
    assert!(!succeeds(open(2)).await);
    assert!(!succeeds(close(2)).await);
}

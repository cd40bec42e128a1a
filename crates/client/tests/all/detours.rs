//! Tests of a client that reaches its cluster only through an endpoint, as behind NAT.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_client::{Client, ClientBuilder, Environment, NodeId, ReadLevel};
use holdfast_runtime::net::{BoxFuture, Listener, Net, Stream};
use holdfast_runtime::{sleep, timeout};
use holdfast_wire::v1;

use crate::mock::{Call, Cluster, Reply, refusal, unknown};
use crate::simulated::{MemoryNet, environment};

/// The endpoint. Only [`Nat`] resolves this name, to node 2; node 1 leads all ranges.
const FORWARDED: &str = "forwarded:1";
/// Two more endpoints: one that leads to node 3, and one whose host drops all packets.
const SECOND: &str = "forwarded:2";
const DEAD: &str = "dead:1";
const LONG: Duration = Duration::from_secs(30);

/// The fate of connections to the advertised addresses.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// They are refused, or the name or the certificate is wrong.
    Fails(io::ErrorKind),
    Dropped,
    /// Something accepts them and never responds.
    Unanswered,
}

const FAULTS: [Fault; 5] = [
    Fault::Fails(io::ErrorKind::ConnectionRefused),
    Fault::Fails(io::ErrorKind::NotFound),
    Fault::Fails(io::ErrorKind::InvalidData),
    Fault::Dropped,
    Fault::Unanswered,
];

#[derive(Debug)]
struct Nat {
    fault: Fault,
    endpoints: Vec<String>,
    mute: String,
    is_lifted: AtomicBool,
}

impl Net for Nat {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        MemoryNet.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        match self.fault {
            _ if address == FORWARDED => MemoryNet.connect(&self.endpoints[1]),
            _ if address == SECOND => MemoryNet.connect(&self.endpoints[2]),
            _ if address == DEAD => Box::pin(std::future::pending()),
            _ if self.is_lifted.load(Ordering::SeqCst) => MemoryNet.connect(address),
            Fault::Fails(kind) => Box::pin(async move { Err(kind.into()) }),
            Fault::Dropped => Box::pin(std::future::pending()),
            Fault::Unanswered => MemoryNet.connect(&self.mute),
        }
    }
}

/// Returns a builder of clients behind NAT, their network, and the port that never responds.
async fn behind(cluster: &Cluster, fault: Fault) -> (ClientBuilder, Arc<Nat>, Box<dyn Listener>) {
    let port = MemoryNet.bind(([127, 0, 0, 1], 0).into()).await.unwrap();
    let mute = port.local_address().to_string();
    let endpoints = cluster.endpoints.clone();
    let nat = Arc::new(Nat { fault, endpoints, mute, is_lifted: AtomicBool::new(false) });
    let environment = Environment { net: nat.clone(), ..environment(MemoryNet) };
    (Client::builder([FORWARDED]).deadline(LONG).environment(environment), nat, port)
}

#[tokio::test(start_paused = true)]
async fn requests_go_through_the_endpoint_without_waiting_for_a_timeout() {
    for fault in FAULTS {
        let cluster = Cluster::start(|_, call, _| match call {
            Call::Scan(_) => Reply::Pages(vec![Ok(v1::ScanResponse::default())]),
            _ => Reply::Usual,
        })
        .await;
        let (builder, _, _port) = behind(&cluster, fault).await;
        // A request that waited for a connection would miss its deadline. Without sessions, one
        // that was sent into the void would have an unknown outcome.
        let builder = builder.connect_timeout(LONG * 10).sessions(false);
        let client = builder.connect().await.unwrap();
        client.put("k", "v").await.unwrap();
        client.get("k").level(ReadLevel::Follower).await.unwrap();
        client.scan("").collect().await.unwrap();
        client.cluster().map().await.unwrap();
        let keys = (0..40).map(|n| format!("key-{n}"));
        assert!(client.fork().batch_get(keys).await.unwrap().iter().all(Result::is_ok));
        assert_eq!(cluster.puts().len(), 1, "{fault:?}");
        assert!(cluster.log.lock().iter().all(|(node, _)| *node == 2), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_is_retried_through_the_endpoint_under_the_same_name() {
    let cluster = Cluster::start(|_, call, before| match call {
        Call::Put(_) if before < 2 => unknown(),
        _ => Reply::Usual,
    })
    .await;
    let (builder, _, _port) = behind(&cluster, Fault::Dropped).await;
    builder.connect().await.unwrap().put("k", "v").await.unwrap();
    let puts = cluster.puts();
    assert!(puts.len() >= 3 && puts[0].1.session.is_some(), "{puts:?}");
    assert!(puts.iter().all(|put| *put == puts[0]), "{puts:?}");
}

#[tokio::test(start_paused = true)]
async fn requests_return_to_the_leader_once_its_address_works() {
    let returns = async |fault| {
        let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
        let (builder, nat, _port) = behind(&cluster, fault).await;
        let client = builder.connect().await.unwrap();
        let served_by = async || {
            client.get("k").await.unwrap();
            cluster.gets().pop().unwrap().0
        };
        assert_eq!(served_by().await, 2, "{fault:?}");
        nat.is_lifted.store(true, Ordering::SeqCst);
        let direct = async {
            while served_by().await != 1 {
                sleep(Duration::from_millis(20)).await;
            }
        };
        assert!(timeout(LONG, direct).await.is_ok(), "{fault:?}");
    };
    futures_util::future::join_all(FAULTS.map(returns)).await;
}

#[tokio::test(start_paused = true)]
async fn the_advertised_addresses_take_over_from_an_endpoint_that_is_gone() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let (builder, nat, _port) = behind(&cluster, FAULTS[0]).await;
    let client = builder.connect().await.unwrap();
    client.put("k", "v").await.unwrap();
    cluster.kill(2);
    nat.is_lifted.store(true, Ordering::SeqCst);
    client.put("k", "w").await.unwrap();
    assert_ne!(cluster.puts().pop().unwrap().0, 2);
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_forwards_to_the_only_replica_if_that_endpoint_is_unreachable() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    cluster.map.lock().ranges.values_mut().for_each(|range| range.replicas.truncate(1));
    cluster.kill(1);
    cluster.client().await.put("k", "v").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_new_keyspace_and_the_status_of_a_node_are_found_through_the_endpoint() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let (builder, _, _port) = behind(&cluster, FAULTS[0]).await;
    let client = builder.connect().await.unwrap();
    cluster.add_keyspace("young");
    client.keyspace("young").put("k", "v").await.unwrap();
    let client = client.with_deadline(Duration::from_secs(3)).unwrap();
    let statuses = client.cluster().statuses().await.unwrap();
    let found = statuses.iter().filter_map(|(id, status)| Some((*id, status.as_ref().ok()?.node)));
    assert_eq!(found.collect::<Vec<_>>(), [(NodeId(2), NodeId(2))]);
}

/// Returns a builder of clients with other `endpoints` in the network `nat`.
fn through(endpoints: [&str; 2], nat: &Arc<Nat>) -> ClientBuilder {
    let environment = Environment { net: nat.clone(), ..environment(MemoryNet) };
    Client::builder(endpoints).deadline(LONG).environment(environment)
}

#[tokio::test(start_paused = true)]
async fn a_scan_leaves_an_endpoint_that_does_not_reach_its_range() {
    let first = std::sync::OnceLock::new();
    let cluster = Cluster::start(move |node, call, _| match call {
        Call::Scan(_) if node == *first.get_or_init(|| node) => Reply::PagesAfter(LONG, Vec::new()),
        Call::Scan(_) => Reply::Pages(vec![Ok(v1::ScanResponse::default())]),
        _ => Reply::Usual,
    })
    .await;
    let (_, nat, _port) = behind(&cluster, FAULTS[0]).await;
    let client = through([FORWARDED, SECOND], &nat).connect().await.unwrap();
    client.scan("{tag}").deadline(Duration::from_secs(5)).collect().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_write_is_not_sent_to_an_endpoint_that_has_never_responded() {
    let cluster = Cluster::start(|_, call, before| match call {
        // The client then avoids the only replica for a moment.
        Call::Put(_) if before == 0 => refusal(v1::ErrorCode::NotReady, 0),
        _ => Reply::Usual,
    })
    .await;
    cluster.map.lock().ranges.values_mut().for_each(|range| range.replicas.truncate(1));
    let (_, nat, _port) = behind(&cluster, FAULTS[0]).await;
    nat.is_lifted.store(true, Ordering::SeqCst);
    let builder = through([DEAD, FORWARDED], &nat).connect_timeout(LONG * 10).sessions(false);
    let client = builder.connect().await.unwrap();
    client.with_deadline(Duration::from_secs(5)).unwrap().put("k", "v").await.unwrap();
}

//! Tests of a client that reaches its cluster only through load balancers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_client::{Client, Environment, Error};
use holdfast_model::ClusterId;
use holdfast_runtime::net::{BoxFuture, Listener, Net, Stream};
use holdfast_runtime::{sleep, timeout};
use holdfast_wire::v1::{self, ErrorCode};

use crate::mock::{Call, Cluster, Reply, refusal};
use crate::simulated::{MemoryNet, environment};

/// Leads connections to node 1 until that has failed, and later ones to node 2.
#[derive(Debug)]
struct Balancer {
    nodes: Vec<String>,
    has_failed: Arc<AtomicBool>,
    /// The number of connections since the failure.
    dials: AtomicUsize,
}

impl Net for Balancer {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        MemoryNet.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        if !address.starts_with("balancer") {
            return Box::pin(async { Err(io::ErrorKind::HostUnreachable.into()) });
        }
        let has_failed = usize::from(self.has_failed.load(SeqCst));
        self.dials.fetch_add(has_failed, SeqCst);
        MemoryNet.connect(&self.nodes[has_failed])
    }
}

fn cut_off() -> Reply {
    refusal(ErrorCode::NoQuorum, 0)
}

/// Returns a client whose connections all lead to node 1, which from now on responds with `fault`.
async fn after_failure(endpoints: &[&str], fault: fn() -> Reply) -> (Client, Arc<Balancer>) {
    let has_failed = Arc::new(AtomicBool::new(false));
    let failed = has_failed.clone();
    let cluster = Cluster::start(move |node, _, _| match node == 1 && failed.load(SeqCst) {
        true => fault(),
        false => Reply::Usual,
    });
    let nodes = cluster.await.endpoints;
    let balancer = Arc::new(Balancer { nodes, has_failed, dials: AtomicUsize::new(0) });
    let environment = Environment { net: balancer.clone(), ..environment(MemoryNet) };
    let builder = Client::builder(endpoints.iter().copied()).environment(environment);
    let client = builder.connect().await.unwrap();
    client.put("k", "v").await.unwrap();
    sleep(Duration::from_secs(5)).await;
    balancer.has_failed.store(true, SeqCst);
    (client, balancer)
}

#[tokio::test(start_paused = true)]
async fn a_write_reaches_another_node_through_one_balancer_or_two() {
    for fault in [cut_off, || Reply::Silence] {
        for endpoints in [&["balancer:1"][..], &["balancer:1", "balancer:2"]] {
            let (client, balancer) = after_failure(endpoints, fault).await;
            client.put("k", "v").await.unwrap();
            assert!(balancer.dials.load(SeqCst) <= endpoints.len(), "{balancer:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_without_time_for_a_retry_moves_the_next_to_another_node() {
    let (client, _) = after_failure(&["balancer:1"], || Reply::Silence).await;
    let get = client.get("k").deadline(Duration::from_millis(100));
    assert!(get.clone().await.is_err());
    sleep(Duration::from_millis(100)).await;
    assert_eq!(get.await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn late_failures_on_the_old_connection_do_not_replace_the_new_one() {
    let (client, balancer) = after_failure(&["balancer:1"], || Reply::Silence).await;
    let get = async |tenths: u32| {
        sleep(Duration::from_millis(100) * tenths).await;
        client.get("k").await.unwrap()
    };
    join_all((0..20).map(get)).await;
    assert_eq!(balancer.dials.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn waits_fail_once_the_only_address_leads_to_another_cluster() {
    let old = Cluster::start(|_, call, _| match call {
        Call::Watch(_) => {
            let resume_token = "start".into();
            let created = v1::WatchResponse { created: true, resume_token, ..<_>::default() };
            Reply::Watched(vec![Ok(created)])
        }
        _ => Reply::Silence,
    })
    .await;
    let new = Cluster::start(|_, _, _| Reply::Usual).await;
    new.map.lock().cluster = ClusterId(8);
    let (client, balancer) = with_other_backend(&old, &new.endpoints[0]).await;
    let mut watch = client.watch("k").start().await.unwrap();
    let mut leaders = client.election("e").observe();
    let lock = client.lock("l").patience(Duration::MAX).acquire();
    let replace = async {
        sleep(Duration::from_secs(3)).await;
        balancer.has_failed.store(true, SeqCst);
        old.kill(1);
    };
    let all = async { tokio::join!(watch.next(), leaders.next(), lock, replace) };
    let (watched, observed, locked, ()) = timeout(Duration::from_secs(30), all).await.unwrap();
    for error in [watched.unwrap_err(), observed.unwrap_err()] {
        assert!(matches!(error, Error::FailedPrecondition(_)), "{error}");
    }
    assert!(locked.unwrap_err().is_unknown(), "its place may be left in the old cluster");
    assert_eq!(*new.log.lock(), []);
}

/// Returns a client of `cluster` whose connections lead to `other` while the balancer has failed.
async fn with_other_backend(cluster: &Cluster, other: &str) -> (Client, Arc<Balancer>) {
    let nodes = vec![cluster.endpoints[0].clone(), other.to_owned()];
    let balancer = Arc::new(Balancer { nodes, has_failed: <_>::default(), dials: <_>::default() });
    let environment = Environment { net: balancer.clone(), ..environment(MemoryNet) };
    (Client::builder(["balancer:1"]).environment(environment).connect().await.unwrap(), balancer)
}

#[tokio::test(start_paused = true)]
async fn a_connection_stays_in_use_while_no_other_can_be_made() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::LockAlive(_), 0) => cut_off(),
        _ => Reply::Usual,
    })
    .await;
    let (client, balancer) = with_other_backend(&cluster, "closed:1").await;
    let lock = client.lock("l").acquire().await.unwrap();
    balancer.has_failed.store(true, SeqCst);
    sleep(Duration::from_secs(30)).await;
    assert!(!lock.is_lost() && balancer.dials.load(SeqCst) > 0, "{balancer:?}");
}

#[tokio::test(start_paused = true)]
async fn a_wait_survives_a_short_contact_with_another_cluster() {
    let own = Cluster::start(|_, _, _| Reply::Usual).await;
    let stray = Cluster::start(|_, _, _| Reply::Usual).await;
    stray.map.lock().cluster = ClusterId(8);
    let (client, balancer) = with_other_backend(&own, &stray.endpoints[0]).await;
    // The first watch opens a connection, and finding another cluster there closes all.
    balancer.has_failed.store(true, SeqCst);
    assert!(client.watch("k").deadline(Duration::from_millis(100)).start().await.is_err());
    let repair = async {
        sleep(Duration::from_secs(1)).await;
        balancer.has_failed.store(false, SeqCst);
    };
    let (locked, ()) = tokio::join!(client.lock("l").acquire(), repair);
    assert_eq!(locked.unwrap().fencing_token(), 9);
}

//! Ranges without requests, on real nodes.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_env::lock::Mutex;
use holdfast_env::real::RealClock;
use holdfast_model::RangeId;
use holdfast_replica::HostedReplica;
use holdfast_runtime::spawn;
use holdfast_testnode::eventually;

use super::cluster::cluster_on;
use super::harness::{Running, get, put};

/// Returns a node's replicas, without that of range 0, which the nodes themselves use.
fn hosted(node: &Running) -> Vec<Arc<HostedReplica>> {
    let hosted = node.node.registry().hosted();
    hosted.values().filter(|hosted| hosted.group.range != RangeId(0)).cloned().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranges_without_requests_sleep_serve_reads_and_wake_for_lost_nodes() {
    let (_turn, mut nodes) = cluster_on([(); 3].map(|()| Arc::new(RealClock) as _)).await;
    for index in 0..24 {
        nodes[0].kv().await.put(put(format!("key-{index}"), "x")).await.unwrap();
    }
    let sleeps = |node: &Running| hosted(node).iter().all(|h| h.replica.status().parked);
    eventually("all ranges sleep", || async { nodes.iter().all(sleeps) }).await;
    for index in 0..24 {
        let node = &nodes[index % 3];
        let found = node.kv().await.get(get(format!("key-{index}"))).await.unwrap().into_inner();
        assert_eq!(found.entry.unwrap().value, "x");
    }
    eventually("all ranges sleep again", || async { nodes.iter().all(sleeps) }).await;
    nodes.remove(2).node.shutdown(Duration::ZERO).await;
    for index in 0..24 {
        eventually("every range is led again", || async {
            nodes[0].kv().await.put(put(format!("key-{index}"), "y")).await.is_ok()
        })
        .await;
    }
    for node in nodes {
        node.stop().await;
    }
}

/// A clock that makes the second reactor of its node hang.
#[derive(Debug, Default)]
struct Trap {
    /// Once this is set, the reactor hangs until the sender is dropped.
    release: Mutex<Option<Receiver<()>>>,
}

impl Clock for Trap {
    fn monotonic(&self) -> Duration {
        let is_second = std::thread::current().name() == Some("reactor-1");
        if is_second && let Some(release) = self.release.lock().take() {
            // A task of its own holds no lock that the rest of the node needs.
            spawn(async move { release.recv() });
        }
        RealClock.monotonic()
    }

    fn wall(&self) -> Duration {
        RealClock.wall()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sleeping_leader_whose_reactor_hangs_is_replaced() {
    let traps: [Arc<Trap>; 3] = Default::default();
    let clocks = traps.iter().cloned().map(|trap| trap as Arc<dyn Clock>);
    let (_turn, nodes) = cluster_on(clocks).await;
    // Ranges with odd numbers are on the second reactor.
    let replica = |node: &Running| node.node.registry().replica(RangeId(1)).unwrap();
    let sleeps = |node: &Running| replica(node).status().parked;
    eventually("the range sleeps", || async { nodes.iter().all(sleeps) }).await;
    let leads = |node: &Running| replica(node).is_leader();
    let old = nodes.iter().position(leads).unwrap();
    let (hangs, release) = sync_channel(0);
    *traps[old].release.lock() = Some(release);
    eventually("another node leads it", || async {
        nodes.iter().enumerate().any(|(index, node)| index != old && leads(node))
    })
    .await;
    drop(hangs);
    for node in nodes {
        node.stop().await;
    }
}

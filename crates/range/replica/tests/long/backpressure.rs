//! Writers are faster than the storage engine.

use std::time::Duration;

use futures_util::future::join_all;
use holdfast_replica::ProposeError;
use holdfast_runtime::{Deadline, sleep};
use tokio::time::Instant;

use crate::cluster::{Cluster, Node, deadline, put};

/// An eighth of a memtable.
const BULK_BYTES: usize = 8 << 10;

fn flush_one(node: &Node) {
    if let Some(job) = node.engine.next_flush() {
        job.run().unwrap();
    }
}

/// Stops the leader's flushes, and writes until its next memtable would stop all writes.
async fn fall_behind(leader: &Node) {
    leader.engine_stalls.send_replace(true);
    while leader.engine.overload_milli() < 800 {
        leader.replica.propose(&put("k", &"v".repeat(BULK_BYTES)), deadline()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn bulk_writers_slow_down_to_the_speed_of_flushes_while_small_writes_pass() {
    let cluster = Cluster::start(1).await;
    let leader = cluster.leader().await;
    leader.engine_stalls.send_replace(true);
    let (end, flushes) = (Deadline::after(Duration::from_secs(12)), 12);
    let flush = async {
        for _ in 0..flushes {
            sleep(Duration::from_secs(1)).await;
            flush_one(leader);
        }
    };
    let write = |bytes: usize, pause: Duration| async move {
        let mut latencies = Vec::new();
        while !end.has_passed() {
            let begun = Instant::now();
            leader.replica.propose(&put("k", &"v".repeat(bytes)), deadline()).await.unwrap();
            latencies.push(begun.elapsed());
            sleep(pause).await;
        }
        latencies
    };
    let bulk = join_all((0..4).map(|_| write(BULK_BYTES, Duration::ZERO)));
    let ((), bulk, small) = tokio::join!(flush, bulk, write(10, Duration::from_millis(100)));
    assert!(bulk.concat().len() * BULK_BYTES >= flushes * (64 << 10), "{bulk:?}");
    assert!(small.iter().all(|latency| latency.as_millis() < 100), "{small:?}");
}

#[tokio::test(start_paused = true)]
async fn delay_ends_at_half_of_the_deadline_or_when_the_engine_has_caught_up() {
    let cluster = Cluster::start(1).await;
    let leader = cluster.leader().await;
    fall_behind(leader).await;
    let (begun, soon) = (Instant::now(), Deadline::after(Duration::from_millis(200)));
    leader.replica.propose(&put("k", &"v".repeat(BULK_BYTES)), soon).await.unwrap();
    assert!((100..150).contains(&begun.elapsed().as_millis()), "{:?}", begun.elapsed());

    let (begun, large) = (Instant::now(), put("k", &"v".repeat(500_000)));
    let catch_up = async {
        sleep(Duration::from_millis(300)).await;
        assert!(leader.replica.status().in_flight_bytes > 500_000, "a delayed command counts");
        leader.engine_stalls.send_replace(false);
    };
    tokio::join!(leader.replica.propose(&large, deadline()), catch_up).0.unwrap();
    assert!((300..600).contains(&begun.elapsed().as_millis()), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn delayed_write_leaves_a_replica_that_no_longer_leads() {
    let cluster = Cluster::start(3).await;
    let (leader, heir) = (cluster.leader().await, cluster.follower().await.id());
    fall_behind(leader).await;
    let (begun, large) = (Instant::now(), put("k", &"v".repeat(500_000)));
    let written = leader.replica.propose(&large, deadline());
    let (written, _) = tokio::join!(written, leader.replica.transfer_leader(Some(heir)));
    assert!(matches!(written, Err(ProposeError::NotLeader { .. })), "{written:?}");
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
}

//! Heartbeats, leases and election timeouts: when they run, and what may override them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_model::{NodeId, ReplicaId};
use holdfast_runtime::{sleep, timeout};
use holdfast_wire::peer::v1 as peer;

use crate::cluster::Cluster;
use crate::elections::vote;

const STRANGER: ReplicaId = ReplicaId(4_711);

fn votes(cluster: &Cluster) -> usize {
    cluster.net.votes.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn leader_keeps_its_lease_without_entries_at_a_round_trip_of_300_ms() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let leader = &cluster.leader().await.replica;
    *cluster.net.delay.lock() = Duration::from_millis(149);
    for step in 0..2_000 {
        sleep(Duration::from_millis(10)).await;
        // A leader refuses a pre-vote exactly as long as it has its lease.
        let response = leader.handle_vote(vote(50, STRANGER, true, false)).await.unwrap();
        assert!(!response.granted, "no lease after {} ms", 10 * step);
    }
}

#[tokio::test(start_paused = true)]
async fn range_falls_asleep_at_a_round_trip_of_300_ms() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    *cluster.net.delay.lock() = Duration::from_millis(149);
    cluster.pass(Duration::from_secs(10)).await;
    let before = cluster.net.heartbeats.load(Ordering::Relaxed);
    cluster.pass(Duration::from_secs(10)).await;
    assert_eq!(cluster.net.heartbeats.load(Ordering::Relaxed), before);
}

#[tokio::test(start_paused = true)]
async fn lost_heartbeat_does_not_make_its_follower_campaign() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let (follower, before) = (cluster.follower().await.id(), votes(&cluster));
    cluster.net.lost_heartbeats.lock().insert(follower);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(votes(&cluster), before);
}

#[tokio::test(start_paused = true)]
async fn sleeping_range_starts_no_election() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let before = votes(&cluster);
    cluster.pass(Duration::from_secs(60)).await;
    assert!(cluster.nodes.values().all(|node| node.replica.is_quiescent()));
    assert_eq!(votes(&cluster), before);
}

#[tokio::test(start_paused = true)]
async fn unparked_replica_does_not_campaign_during_its_boot_delay() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let id = cluster.leader().await.id();
    let (replica, disk) = cluster.crash(id, 0).await;
    for node in cluster.nodes.values() {
        node.replica.park();
    }
    cluster.boot(id, replica, disk).await.unwrap();
    let (restarted, before) = (&cluster.nodes[&id].replica, votes(&cluster));
    restarted.park();
    restarted.unpark();
    sleep(restarted.options().timings.boot_delay() - Duration::from_millis(20)).await;
    assert_eq!(votes(&cluster), before);
    sleep(Duration::from_millis(100)).await;
    assert!(votes(&cluster) > before, "it campaigns afterwards");
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_campaign_while_it_transfers_leadership() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let (leader, successor) = (cluster.leader().await, cluster.follower().await);
    let before = votes(&cluster);
    let lose_requests = async {
        loop {
            cluster.net.lost_transfers.lock().extend([1, 2, 3].map(NodeId));
            sleep(Duration::from_millis(100)).await;
        }
    };
    let transfer = leader.replica.transfer_leader(Some(successor.id()));
    // Longer than an election timeout, but the followers still have their leases.
    let both = timeout(Duration::from_millis(900), async { tokio::join!(lose_requests, transfer) });
    assert!(both.await.is_err());
    assert_eq!(votes(&cluster), before);
}

#[tokio::test(start_paused = true)]
async fn only_a_transfer_from_the_current_leader_overrides_its_lease() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let leader = cluster.leader().await.replica_id();
    let follower = &cluster.follower().await.replica;
    let term = follower.leader().term.0;
    let from = |term, leader: ReplicaId| peer::VoteRequest {
        transfer_from: Some(peer::Vote { term, node: leader.0, committed: true }),
        ..vote(50, STRANGER, false, true)
    };
    for stale in [from(term - 1, leader), from(term, STRANGER), vote(50, STRANGER, false, true)] {
        assert!(!follower.handle_vote(stale).await.unwrap().granted, "{stale:?}");
    }
    assert!(follower.handle_vote(from(term, leader)).await.unwrap().granted);
}

//! The latency, in simulated time, and the safety of reads that are confirmed from published votes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_env::Clock;
use holdfast_env::sim::SimDisk;
use holdfast_model::{NodeId, ReplicaId};
use holdfast_replica::{ReadLevel, ReadRequest};
use holdfast_runtime::{Deadline, sleep};

use crate::cluster::{Cluster, put, read};

const ONE_WAY: Duration = Duration::from_millis(20);

#[tokio::test(start_paused = true)]
async fn read_after_a_write_takes_one_round_trip_at_every_node() {
    for nodes in [3, 5] {
        let cluster = &Cluster::start(nodes).await;
        *cluster.net.delay.lock() = ONE_WAY;
        for (number, node) in (0..).zip(cluster.nodes.values()) {
            sleep(10 * ONE_WAY).await;
            let value = &format!("v{number}");
            cluster.put("k", value).await;
            // Later reads begin while the confirmations of earlier ones are in flight.
            let timed = async |delay_ms| {
                sleep(Duration::from_millis(delay_ms)).await;
                let began = cluster.clock.monotonic();
                let found = read(node, "k", ReadLevel::Linearizable).await;
                assert_eq!(found, Ok(Some(value.clone().into())));
                (cluster.clock.monotonic() - began).div_duration_f64(cluster.net.round_trip())
            };
            let round_trips = join_all((0..40).step_by(3).map(timed)).await;
            assert!(round_trips.iter().all(|it| *it <= 1.2), "node {number}: {round_trips:?}");
        }
        assert_eq!(cluster.net.read_indexes.load(Ordering::Relaxed), 0);
    }
}

/// Cuts the leader off from the voters, has them write, and returns it. Its clock stands still.
async fn depose(cluster: &Cluster) -> NodeId {
    let old = cluster.leader().await.id();
    (1..=3).for_each(|voter| cluster.net.set_link(old, NodeId(voter), false));
    cluster.clocks[&old].freeze();
    cluster.propose_without(old, &put("k", "new")).await;
    old
}

async fn serves_a_read(cluster: &Cluster, node: NodeId) -> bool {
    let request = ReadRequest::new(ReadLevel::Linearizable, Deadline::after(ONE_WAY));
    cluster.nodes[&node].replica.read(&request).await.is_ok()
}

#[tokio::test(start_paused = true)]
async fn voter_of_a_later_leader_does_not_confirm_the_previous_one() {
    let cluster = Cluster::start_on_clocks([100; 3]).await;
    cluster.put("k", "old").await;
    let old = depose(&cluster).await;
    let follower = cluster.nodes.values().find(|node| node.id() != old && !node.is_leader());
    cluster.net.set_link(old, follower.unwrap().id(), true);
    assert!(!serves_a_read(&cluster, old).await, "the read is stale");
}

#[tokio::test(start_paused = true)]
async fn learner_does_not_count_toward_the_majority_of_a_read() {
    let mut cluster = Cluster::start_on_clocks([100; 3]).await;
    let (learner, host) = (ReplicaId(1_004), NodeId(4));
    cluster.boot(host, learner, SimDisk::new()).await.unwrap();
    let leader = cluster.leader().await;
    sleep(10 * ONE_WAY).await;
    let planned_on = leader.replica.membership().position.unwrap();
    leader.replica.add_learner(learner, host, planned_on).await.unwrap();
    cluster.put("k", "old").await;
    assert_eq!(
        read(&cluster.nodes[&host], "k", ReadLevel::Linearizable).await,
        Ok(Some("old".into()))
    );
    for voter in (1..=3).map(NodeId).filter(|voter| *voter != leader.id()) {
        cluster.net.set_link(host, voter, false);
    }
    let old = depose(&cluster).await;
    assert!(!serves_a_read(&cluster, old).await && !serves_a_read(&cluster, host).await);
}

#[tokio::test(start_paused = true)]
async fn voter_that_does_not_respond_gets_few_requests() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let leader = cluster.leader().await;
    cluster.net.deafen(cluster.follower().await.id());
    let before = cluster.net.confirmations.load(Ordering::Relaxed);
    for _ in 0..100 {
        read(leader, "k", ReadLevel::Linearizable).await.unwrap();
    }
    assert_eq!(cluster.net.confirmations.load(Ordering::Relaxed) - before, 100 + 8);
}

#[tokio::test(start_paused = true)]
async fn read_at_a_deposed_leader_does_not_wait_for_a_voter_that_hangs() {
    let cluster = Cluster::start_on_clocks([100; 3]).await;
    cluster.put("k", "old").await;
    let old = depose(&cluster).await;
    let follower = cluster.nodes.values().find(|node| node.id() != old && !node.is_leader());
    cluster.net.deafen(follower.unwrap().id());
    cluster.isolate(old, false);
    let before = cluster.net.urgent_heartbeats.load(Ordering::Relaxed);
    let _ = serves_a_read(&cluster, old).await;
    let rounds = cluster.net.read_indexes.load(Ordering::Relaxed);
    assert!(rounds + cluster.net.urgent_heartbeats.load(Ordering::Relaxed) > before);
}

#[tokio::test(start_paused = true)]
async fn read_at_a_follower_continues_as_soon_as_a_leader_that_hangs_is_replaced() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let (old, follower) = (cluster.leader().await.id(), cluster.follower().await);
    let others = (1..=3).map(NodeId).filter(|id| *id != old);
    // Its heartbeats continue until the confirmation has timed out.
    *cluster.net.slow_confirmations.lock() = 100 * ONE_WAY;
    let replace = async {
        sleep(Duration::from_millis(990)).await;
        *cluster.net.slow_confirmations.lock() = Duration::ZERO;
        *cluster.net.slow_read_index.lock() = Some(1_000 * ONE_WAY);
        sleep(ONE_WAY).await;
        others.for_each(|id| cluster.net.set_link(old, id, false));
        cluster.propose_without(old, &put("k", "v")).await;
        cluster.clock.monotonic()
    };
    let reading = async {
        read(follower, "k", ReadLevel::Linearizable).await.unwrap();
        cluster.clock.monotonic()
    };
    let (replaced_at, read_at) = tokio::join!(replace, reading);
    assert!(read_at <= replaced_at + 3 * ONE_WAY, "{read_at:?}, {replaced_at:?}");
}

#[tokio::test(start_paused = true)]
async fn distant_voter_gets_all_requests_while_the_other_is_unreachable() {
    let cluster = &Cluster::start(3).await;
    cluster.put("k", "v").await;
    let leader = cluster.leader().await;
    *cluster.net.delay.lock() = ONE_WAY;
    cluster.isolate(cluster.follower().await.id(), true);
    let rounds = || cluster.net.urgent_heartbeats.load(Ordering::Relaxed);
    let before = rounds();
    let get = async |delay_ms| {
        sleep(Duration::from_millis(delay_ms)).await;
        read(leader, "k", ReadLevel::Linearizable).await.unwrap()
    };
    join_all((0..40).map(get)).await;
    assert_eq!(rounds(), before);
}

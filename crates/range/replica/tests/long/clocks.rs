//! Range time and staleness bounds under wall clocks that are wrong, or that step.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_kv::command::{DeleteRange, Put, Txn, TxnOperation};
use holdfast_kv::{At, Command};
use holdfast_model::NodeId;
use holdfast_replica::{ReadError, ReadLevel, ReadRequest};
use holdfast_runtime::{Deadline, Workers, sleep, spawn};

use crate::cluster::{Cluster, deadline, put_operation, read};
use crate::net::Walls;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

async fn put_for(cluster: &Cluster, key: &'static str, ttl: Duration) {
    let ttl_ms = u64::try_from(ttl.as_millis()).unwrap();
    let put = Put { key: key.into(), value: "v".into(), ttl_ms, ..Put::default() };
    cluster.propose(&Command::single(put)).await;
}

/// Stops the nodes `ids` together, and starts them after `downtime` with `walls`.
async fn restart(cluster: &mut Cluster, ids: &[u64], downtime: Duration, walls: Walls) {
    let mut images = Vec::new();
    for id in ids.iter().copied().map(NodeId) {
        images.push((id, cluster.crash(id, 0).await));
    }
    sleep(downtime).await;
    *cluster.net.walls.lock() = walls;
    for (id, (replica, disk)) in images {
        cluster.boot(id, replica, disk).await.unwrap();
    }
}

async fn exists(cluster: &Cluster, key: &str) -> bool {
    read(cluster.leader().await, key, ReadLevel::Linearizable).await.unwrap().is_some()
}

/// An earlier release left such a log where the first leader's clock was off.
#[tokio::test(start_paused = true)]
async fn a_range_clock_near_1970_expires_nothing_early() {
    let mut cluster =
        Cluster::start_with_walls(Walls::Behind(Duration::from_secs(1_699_999_000))).await;
    *cluster.net.walls.lock() = Walls::Disagree;
    put_for(&cluster, "k", 60 * SECOND).await;
    assert!(cluster.leader().await.replica.range_time_ms() < 2_000_000);
    restart(&mut cluster, &[1, 2, 3], SECOND, Walls::Agree).await;
    assert!(exists(&cluster, "k").await);
    sleep(10 * SECOND).await;
    // The lag is recorded by now, so this downtime counts.
    restart(&mut cluster, &[1, 2, 3], 20 * SECOND, Walls::Agree).await;
    assert!(exists(&cluster, "k").await);
    sleep(32 * SECOND).await;
    assert!(!exists(&cluster, "k").await);
}

#[tokio::test(start_paused = true)]
async fn downtime_that_was_not_counted_is_not_charged_to_later_keys() {
    let mut cluster = Cluster::start(3).await;
    restart(&mut cluster, &[1, 2, 3], HOUR, Walls::Disagree).await;
    put_for(&cluster, "k", 60 * SECOND).await;
    restart(&mut cluster, &[1, 2, 3], SECOND, Walls::Agree).await;
    assert!(exists(&cluster, "k").await);
}

#[tokio::test(start_paused = true)]
async fn an_only_voter_counts_its_downtime_although_its_node_connects_late() {
    let mut cluster = Cluster::start(1).await;
    put_for(&cluster, "k", 60 * SECOND).await;
    restart(&mut cluster, &[1], HOUR, Walls::Disagree).await;
    sleep(10 * SECOND).await;
    *cluster.net.walls.lock() = Walls::Agree;
    assert!(!exists(&cluster, "k").await);
}

#[tokio::test(start_paused = true)]
async fn a_step_of_all_wall_clocks_in_an_idle_range_is_not_taken_for_downtime() {
    let mut cluster = Cluster::start(3).await;
    put_for(&cluster, "k", 600 * SECOND).await;
    cluster.clock.set_ahead(HOUR);
    sleep(6 * SECOND).await;
    restart(&mut cluster, &[1, 2, 3], SECOND, Walls::Agree).await;
    assert!(exists(&cluster, "k").await);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_outlived_an_outage_continues_the_time_of_the_next_leader() {
    let mut cluster = Cluster::start(3).await;
    cluster.settle().await;
    let survivor = cluster.follower().await.id();
    let others: Vec<_> = (1..=3).filter(|id| NodeId(*id) != survivor).collect();
    cluster.isolate(survivor, true);
    restart(&mut cluster, &others, 120 * SECOND, Walls::Disagree).await;
    put_for(&cluster, "k", 60 * SECOND).await;
    cluster.isolate(survivor, false);
    cluster.settle().await;
    cluster.leader().await.replica.transfer_leader(Some(survivor)).await.unwrap();
    assert!(exists(&cluster, "k").await);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_never_shows_what_expired_before_it_applied_it() {
    let mut cluster = Cluster::start(3).await;
    let (leader, follower) = (cluster.leader().await.id(), cluster.follower().await.id());
    let survivor = (1..=3).map(NodeId).find(|id| ![leader, follower].contains(id)).unwrap();
    put_for(&cluster, "k", SECOND).await;
    cluster.isolate(leader, true);
    cluster.crash(leader, 0).await;
    let (replica, disk) = cluster.crash(follower, 0).await;
    sleep(10 * SECOND).await;
    assert_eq!(cluster.nodes[&survivor].peek("k"), None, "it has not heard of the commit");
    *cluster.net.delay.lock() = Duration::from_millis(20);
    cluster.boot(follower, replica, disk).await.unwrap();
    let reads = (0..40).map(|number| {
        let replica = cluster.nodes[&[survivor, follower][number as usize % 2]].replica.clone();
        spawn(async move {
            // Each retries every 20 ms, so one of them meets every moment of the new term.
            sleep(Duration::from_millis(number)).await;
            let request = ReadRequest::new(ReadLevel::Linearizable, Deadline::after(30 * SECOND));
            replica
                .read(&request)
                .await
                .unwrap()
                .reader
                .get(&"k".into(), At::Current)
                .unwrap()
                .is_some()
        })
    });
    let reads: Vec<_> = reads.collect();
    for read in reads {
        assert!(!read.await.unwrap(), "the key is shown nine seconds after its expiry");
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_that_expired_before_it_was_committed_is_not_shown() {
    let cluster = Cluster::start_on_clocks([100; 3]).await;
    cluster.settle().await;
    let leader = cluster.leader().await;
    *cluster.net.delay.lock() = Duration::from_millis(20);
    let paused = async {
        sleep(Duration::from_millis(10)).await;
        cluster.clocks[&leader.id()].skip(60 * SECOND);
        read(leader, "k", ReadLevel::Linearizable).await
    };
    assert_eq!(tokio::join!(put_for(&cluster, "k", SECOND), paused).1, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn a_follower_does_not_show_a_key_that_expired_before_it_was_committed() {
    for late_ms in (0..500).step_by(20) {
        let cluster = Cluster::start_on_clocks([100; 3]).await;
        cluster.settle().await;
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        // Heartbeats overtake the entry, so the round ends before the commit.
        let slow = cluster.nodes.keys().map(|id| (*id, Duration::from_millis(100)));
        cluster.net.slow_entries.lock().extend(slow);
        let paused = async {
            sleep(Duration::from_millis(10)).await;
            cluster.clocks[&leader.id()].skip(60 * SECOND);
            *cluster.net.slow_read_index.lock() = Some(Duration::from_millis(late_ms));
            read(follower, "k", ReadLevel::Linearizable).await
        };
        assert_eq!(
            tokio::join!(put_for(&cluster, "k", SECOND), paused).1,
            Ok(None),
            "{late_ms} ms"
        );
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_on_a_follower_does_not_wait_for_the_leader_to_apply_what_has_not_expired() {
    let mut cluster = Cluster::start(3).await;
    let keys = (0..2_000).map(|i| put_operation(&format!("k{i}"), "v"));
    cluster.propose(&Command::batch(keys)).await;
    let id = cluster.follower().await.id();
    let (replica, disk) = cluster.crash(id, 100).await;
    cluster.apply_pools.long = Workers::Tasks(Arc::new(|| 10 * SECOND)).pool("long", 1, 4).unwrap();
    cluster.boot(id, replica, disk).await.unwrap();
    sleep(30 * SECOND).await;
    cluster.leader().await.replica.transfer_leader(Some(id)).await.unwrap();
    cluster.put("settled", "v").await;
    assert!(cluster.nodes[&id].is_leader());
    let follower = cluster.follower().await;
    let reading = async {
        sleep(2 * SECOND).await;
        let request = ReadRequest::new(ReadLevel::Linearizable, Deadline::after(SECOND));
        assert_eq!(cluster.nodes[&id].peek("k0"), Some("v".into()), "the leader is still busy");
        follower.replica.read(&request).await.map(|_| follower.peek("k0"))
    };
    let put = TxnOperation::Put(Put { key: "a".into(), ttl_ms: 3_600_000, ..Put::default() });
    let delete = TxnOperation::DeleteRange(DeleteRange { start: "k".into(), ..<_>::default() });
    let delete =
        Command::single(Txn { success: vec![put.into(), delete.into()], ..<_>::default() });
    let deleting = cluster.nodes[&id].replica.propose(&delete, Deadline::after(HOUR));
    let (deleted, found) = tokio::join!(deleting, reading);
    assert_eq!(found, Ok(None), "{deleted:?}");
}

#[tokio::test(start_paused = true)]
async fn a_staleness_bound_holds_after_clocks_were_stepped_back() {
    let mut cluster = Cluster::start(3).await;
    cluster.clock.set_ahead(HOUR);
    restart(&mut cluster, &[1, 2, 3], SECOND, Walls::Agree).await;
    cluster.put("k", "older").await;
    cluster.clock.set_ahead(Duration::ZERO);
    cluster.put("k", "old").await;
    cluster.settle().await;
    let follower = cluster.follower().await.id();
    cluster.isolate(follower, true);
    let written = cluster.clock.monotonic();
    cluster.put("k", "new").await;
    sleep(30 * SECOND).await;
    for _process in 0..2 {
        let replica = &cluster.nodes[&follower].replica;
        let any = ReadRequest::new(ReadLevel::Follower, deadline());
        let found = replica.read(&ReadRequest { max_staleness: Some(SECOND), ..any }).await;
        assert!(matches!(found, Err(ReadError::TooStale { .. })), "an old value is served");
        let bound = replica.read(&any).await.unwrap().staleness.unwrap();
        let age = cluster.clock.monotonic() - written;
        assert!(bound.clock_based && bound.bound >= age, "{bound:?} for {age:?}");
        // A new process has not heard the range's time, nor seen when it applied the value.
        cluster.nodes[&follower].flush().await;
        restart(&mut cluster, &[follower.0], SECOND, Walls::Agree).await;
    }
}

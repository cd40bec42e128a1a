//! Writers are faster than the storage engine.

use std::time::Duration;

use futures_util::future::join_all;
use holdfast_kv::Command;
use holdfast_kv::command::Delete;
use holdfast_replica::{AuthRecheck, ClaimWaitResult, ProposeError};
use holdfast_runtime::{Deadline, sleep};
use tokio::time::Instant;

use crate::cluster::{Cluster, Node, deadline, put};

const MEMTABLE_BYTES: usize = 64 << 10;
const BULK_BYTES: usize = MEMTABLE_BYTES / 8;

fn put_of(bytes: usize) -> Command {
    put("k", &"v".repeat(bytes))
}

/// Stops the leader's flushes, and writes until its next memtable would stop all writes.
pub async fn fall_behind(leader: &Node) {
    leader.engine_stalls.send_replace(true);
    while leader.engine.overload_milli() < 800 {
        leader.replica.propose(&put_of(BULK_BYTES), deadline()).await.unwrap();
    }
    leader.replica.propose(&put_of(1), deadline()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn bulk_writers_slow_down_to_the_speed_of_flushes_while_small_writes_pass() {
    for (writers, time) in [(4, Duration::from_secs(5)), (2, Duration::from_millis(100))] {
        let cluster = Cluster::start(1).await;
        let leader = cluster.leader().await;
        leader.engine_stalls.send_replace(true);
        let (end, flushes) = (Deadline::after(Duration::from_secs(12)), 12);
        let flush = async {
            for _ in 0..flushes {
                sleep(Duration::from_secs(1)).await;
                leader.engine.next_flush().unwrap().run().unwrap();
            }
        };
        let write_bulk = |_| async {
            let mut written = 0;
            while !end.has_passed() {
                match leader.replica.propose(&put_of(BULK_BYTES), Deadline::after(time)).await {
                    Ok(_) => written += BULK_BYTES,
                    Err(ProposeError::Overloaded { retry_after, .. }) if time.as_secs() == 0 => {
                        sleep(retry_after / 10).await;
                    }
                    Err(error) => panic!("{error}"),
                }
            }
            written
        };
        let write_small = async {
            while !end.has_passed() {
                let soon = Deadline::after(Duration::from_millis(200));
                leader.replica.propose(&put_of(10), soon).await.unwrap();
                sleep(Duration::from_millis(100)).await;
            }
        };
        let bulk = join_all((0..writers).map(write_bulk));
        let ((), written, ()) = tokio::join!(flush, bulk, write_small);
        assert!(written.iter().sum::<usize>() >= flushes * MEMTABLE_BYTES, "{written:?}");
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn delay_ends_when_the_engine_has_caught_up_and_the_write_is_authorized_again() {
    let cluster = Cluster::start(1).await;
    let leader = cluster.leader().await;
    fall_behind(leader).await;
    let (begun, large) = (Instant::now(), put_of(900_000));
    let revoked: &AuthRecheck<'static> = &|_| Box::pin(async { false });
    let mut waited = ClaimWaitResult::default();
    let (written, unauthorized, ()) = tokio::join!(
        leader.replica.propose(&large, deadline()),
        leader.replica.propose_items(&large, deadline(), &mut waited, revoked),
        async {
            sleep(Duration::from_millis(300)).await;
            leader.engine_stalls.send_replace(false);
        },
    );
    written.unwrap();
    assert_eq!(unauthorized, Err(ProposeError::Outdated));
    assert!((300..600).contains(&begun.elapsed().as_millis()), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn first_write_after_a_pause_is_not_rejected_for_an_overload_that_is_over() {
    let cluster = Cluster::start(1).await;
    let leader = cluster.leader().await;
    fall_behind(leader).await;
    leader.engine_stalls.send_replace(false);
    sleep(Duration::from_millis(500)).await;
    let soon = Deadline::after(Duration::from_millis(100));
    leader.replica.propose(&put_of(900_000), soon).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn delayed_writes_are_bounded_and_leave_the_budget_to_deletes() {
    let cluster = Cluster::start_tuned(1, |options| options.in_flight_bytes_max = 64 << 10).await;
    let leader = cluster.leader().await;
    fall_behind(leader).await;
    let large = put_of(100_000);
    let beside = async {
        sleep(Duration::from_millis(100)).await;
        let refused = leader.replica.propose(&large, deadline()).await.unwrap_err();
        assert!(refused.to_string().contains("waiting for compactions"), "{refused}");
        let delete = Command::single(Delete { key: "k".into(), ..Delete::default() });
        leader.replica.propose(&delete, deadline()).await.unwrap();
    };
    tokio::select! {
        () = beside => {}
        early = leader.replica.propose(&large, deadline()) => panic!("not delayed: {early:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn delayed_write_leaves_a_replica_that_no_longer_leads() {
    let cluster = Cluster::start(3).await;
    let (leader, heir) = (cluster.leader().await, cluster.follower().await.id());
    fall_behind(leader).await;
    let (begun, large) = (Instant::now(), put_of(500_000));
    let written = leader.replica.propose(&large, deadline());
    let (written, moved) = tokio::join!(written, leader.replica.transfer_leader(Some(heir)));
    moved.unwrap();
    assert!(matches!(written, Err(ProposeError::NotLeader { .. })), "{written:?}");
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
}

//! Guarantees of reads at each level.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use holdfast_env::Clock;
use holdfast_kv::command::Put;
use holdfast_kv::{Command, Operation};
use holdfast_model::NodeId;
use holdfast_replica::{ReadError, ReadLevel, ReadRequest};
use holdfast_runtime::{Deadline, sleep, spawn};

use crate::cluster::{Cluster, deadline, put, read};

#[tokio::test(start_paused = true)]
async fn a_linearizable_read_on_a_follower_sees_what_was_acknowledged_before_it() {
    let cluster = Cluster::start(3).await;
    let follower = cluster.follower().await;
    for i in 0..20 {
        let value = format!("v{i}");
        cluster.put("k", &value).await;
        let seen = read(follower, "k", ReadLevel::Linearizable).await;
        assert_eq!(seen, Ok(Some(value.into())));
    }
    assert!(cluster.net.confirmations.load(Ordering::Relaxed) >= 20);
}

/// Returns a cluster with a follower that gets entries late, though it answers as quickly as ever.
async fn one_learns_late(by: Duration) -> (Cluster, NodeId) {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let late = cluster.follower().await.id();
    cluster.net.slow_entries.lock().insert(late, by);
    (cluster, late)
}

#[tokio::test(start_paused = true)]
async fn reads_that_wait_for_entries_end_when_their_replica_stops() {
    let (cluster, late) = one_learns_late(Duration::from_secs(60)).await;
    let point = cluster.put("k", "w").await.point;
    let replica = &cluster.nodes[&late].replica;
    let linearizable = ReadRequest::new(ReadLevel::Linearizable, deadline());
    let min_point = Some((point.revision, point.clock_ms));
    let at_token = ReadRequest { min_point, ..ReadRequest::new(ReadLevel::Follower, deadline()) };
    let stop = async {
        sleep(Duration::from_millis(100)).await;
        replica.stop().await;
    };
    let (first, second, ()) =
        tokio::join!(replica.read(&linearizable), replica.read(&at_token), stop);
    assert_eq!([first.err(), second.err()], [Some(ReadError::Stopped), Some(ReadError::Stopped)]);
}

#[tokio::test(start_paused = true)]
async fn a_read_on_a_follower_that_learns_of_entries_late_waits_for_them() {
    let (cluster, late) = one_learns_late(Duration::from_millis(50)).await;
    for i in 0..20 {
        let value = format!("v{i}");
        cluster.put("k", &value).await;
        for level in [ReadLevel::Linearizable, ReadLevel::Lease] {
            let seen = read(&cluster.nodes[&late], "k", level).await;
            assert_eq!(seen, Ok(Some(value.clone().into())), "{level:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_never_takes_the_answer_of_a_round_that_began_before_it() {
    for by_round in [false, true] {
        let (cluster, late) = one_learns_late(Duration::from_millis(20)).await;
        cluster.net.refuses_confirmations.store(by_round, Ordering::Relaxed);
        read_beside_other_reads(&cluster, late).await;
    }
}

async fn read_beside_other_reads(cluster: &Cluster, late: NodeId) {
    let follower = &cluster.nodes[&late];
    let ended = Arc::new(AtomicBool::new(false));
    // Other callers read all the time, so that a round is always under way.
    let others: Vec<_> = (0..4)
        .map(|i| {
            let (replica, ended) = (follower.replica.clone(), ended.clone());
            spawn(async move {
                sleep(Duration::from_millis(i)).await;
                while !ended.load(Ordering::Acquire) {
                    let request = ReadRequest::new(ReadLevel::Linearizable, deadline());
                    replica.read(&request).await.map(drop).unwrap();
                }
            })
        })
        .collect();
    for i in 0..200 {
        let value = format!("v{i}");
        cluster.put("k", &value).await;
        let seen = read(follower, "k", ReadLevel::Linearizable).await;
        assert_eq!(seen, Ok(Some(value.into())));
        sleep(Duration::from_millis(i % 5)).await;
    }
    ended.store(true, Ordering::Release);
    for other in others {
        other.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn reads_that_wait_together_share_a_confirmation_or_a_round() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let (net, leader, follower) = (&cluster.net, cluster.leader().await, cluster.follower().await);
    for (node, by_round, requests, most) in [
        (leader, false, &net.confirmations, 2),
        (follower, false, &net.confirmations, 1),
        (leader, true, &net.urgent_heartbeats, 8),
        (follower, true, &net.read_indexes, 3),
    ] {
        net.refuses_confirmations.store(by_round, Ordering::Relaxed);
        let before = requests.load(Ordering::Relaxed);
        let request = ReadRequest::new(ReadLevel::Linearizable, deadline());
        try_join_all((0..100).map(|_| node.replica.read(&request))).await.map(drop).unwrap();
        let sent = requests.load(Ordering::Relaxed) - before;
        assert!((1..=most).contains(&sent), "100 reads took {sent} requests, not {most}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_round_whose_answer_is_late_holds_up_no_read_behind_it() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let follower = cluster.follower().await;
    *cluster.net.slow_read_index.lock() = Some(Duration::from_millis(300));
    let began = cluster.clock.monotonic();
    let late = {
        let replica = follower.replica.clone();
        let request = ReadRequest::new(ReadLevel::Linearizable, deadline());
        spawn(async move { replica.read(&request).await.map(drop) })
    };
    sleep(Duration::from_millis(5)).await;
    assert_eq!(read(follower, "k", ReadLevel::Linearizable).await, Ok(Some("v".into())));
    assert!(cluster.clock.monotonic() - began < Duration::from_millis(100));
    late.await.unwrap().unwrap();
    assert!(cluster.clock.monotonic() - began >= Duration::from_millis(300));
}

#[tokio::test(start_paused = true)]
async fn a_read_does_not_wait_for_heartbeats_that_wait_for_those_of_other_ranges() {
    let cluster = Cluster::start(3).await;
    cluster.net.refuses_confirmations.store(true, Ordering::Relaxed);
    cluster.put("k", "v").await;
    *cluster.net.heartbeat_batch.lock() = Duration::from_millis(100);
    let leader = cluster.leader().await;
    for _ in 0..30 {
        // Heartbeats wait for 100 of each 250 ms, so some of the reads begin meanwhile.
        sleep(Duration::from_millis(287)).await;
        let began = cluster.clock.monotonic();
        assert_eq!(read(leader, "k", ReadLevel::Linearizable).await, Ok(Some("v".into())));
        let waited = cluster.clock.monotonic() - began;
        assert!(waited < Duration::from_millis(20), "{waited:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_over_a_long_distance_costs_no_leader_its_lease() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let leader = cluster.leader().await;
    // An answer takes 300 ms, so the lease of 700 ms needs nearly all of them.
    *cluster.net.delay.lock() = Duration::from_millis(149);
    for i in 0..12 {
        // Long enough for the lease to depend on heartbeats alone. Each read meets the one under
        // way at another point.
        sleep(Duration::from_millis(2_000 + 25 * i)).await;
        let replica = leader.replica.clone();
        let reading = spawn(async move {
            let request = ReadRequest::new(ReadLevel::Linearizable, deadline());
            replica.read(&request).await.map(drop)
        });
        sleep(Duration::from_millis(250)).await;
        leader.replica.propose(&put("k", "w"), deadline()).await.expect("its lease is valid");
        reading.await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn lease_reads_need_no_round_while_the_lease_is_fresh() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let leader = cluster.leader().await;
    let probes = || cluster.net.urgent_heartbeats.load(Ordering::Relaxed);
    let (before, began) = (probes(), cluster.clock.monotonic());
    for _ in 0..50 {
        assert_eq!(read(leader, "k", ReadLevel::Lease).await, Ok(Some("v".into())));
    }
    assert_eq!(probes(), before);
    assert_eq!(cluster.clock.monotonic(), began, "answered without waiting for anything");
}

#[tokio::test(start_paused = true)]
async fn a_lease_read_on_a_follower_is_answered_by_a_quorum_round() {
    let cluster = Cluster::start(3).await;
    let follower = cluster.follower().await;
    for i in 0..5 {
        let value = format!("v{i}");
        cluster.put("k", &value).await;
        assert_eq!(read(follower, "k", ReadLevel::Lease).await, Ok(Some(value.into())));
    }
    assert!(cluster.net.confirmations.load(Ordering::Relaxed) >= 5);
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_never_serves_what_its_successor_has_replaced() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "old").await;
    let old = cluster.leader().await.id();
    cluster.isolate(old, true);
    let watcher = {
        let replica = cluster.nodes[&old].replica.clone();
        spawn(async move {
            // The times at which the cut-off leader still serves.
            let mut served = Vec::new();
            for _ in 0..200 {
                let soon = Deadline::after(Duration::from_millis(5));
                for level in [ReadLevel::Lease, ReadLevel::Linearizable] {
                    if replica.read(&ReadRequest::new(level, soon)).await.is_ok() {
                        served.push(tokio::time::Instant::now());
                    }
                }
                sleep(Duration::from_millis(5)).await;
            }
            served
        })
    };
    cluster.propose_without(old, &put("k", "new")).await;
    let replaced = tokio::time::Instant::now();
    let served = watcher.await.unwrap();
    assert!(!served.is_empty(), "the lease lasted a while");
    assert!(served.iter().all(|moment| *moment < replaced), "{served:?} against {replaced:?}");
}

#[tokio::test(start_paused = true)]
async fn what_ended_while_nobody_led_is_shown_by_no_later_leader() {
    let cluster = Cluster::start(3).await;
    let brief = Put { key: "brief".into(), value: "v".into(), ttl_ms: 1_000, ..Put::default() };
    cluster.propose(&Command::single(Operation::Put(brief))).await;
    cluster.settle().await;
    let old = cluster.leader().await.id();
    let ids: Vec<_> = cluster.nodes.keys().copied().collect();
    ids.iter().for_each(|id| cluster.isolate(*id, true));
    sleep(Duration::from_secs(3)).await;
    let others: Vec<_> = cluster.nodes.values().filter(|node| node.id() != old).collect();
    assert!(others.iter().all(|node| node.peek("brief").is_some()), "no replica could remove it");
    // Reads that wait for the next leader are answered as soon as there is one.
    let levels = [ReadLevel::Lease, ReadLevel::Linearizable];
    let reads = others.iter().flat_map(|node| levels.map(|level| read(node, "brief", level)));
    let reads = futures_util::future::join_all(reads);
    cluster.net.set_link(others[0].id(), others[1].id(), true);
    assert_eq!(reads.await, vec![Ok(None); 4]);
}

#[tokio::test(start_paused = true)]
async fn a_linearizable_read_without_a_quorum_fails_within_its_deadline() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.isolate(leader.id(), true);
    let began = cluster.clock.monotonic();
    let request =
        ReadRequest::new(ReadLevel::Linearizable, Deadline::after(Duration::from_secs(2)));
    let error = leader.replica.read(&request).await.map(drop).unwrap_err();
    assert!(matches!(error, ReadError::NoQuorum(_)), "{error}");
    assert!(cluster.clock.monotonic() - began <= Duration::from_millis(2_100));
}

#[tokio::test(start_paused = true)]
async fn a_follower_proves_its_bound_and_refuses_what_it_cannot_prove() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let follower = cluster.follower().await;
    let bounded = |max: Duration| ReadRequest {
        max_staleness: Some(max),
        ..ReadRequest::new(ReadLevel::Follower, Deadline::after(Duration::from_millis(500)))
    };
    let view = follower.replica.read(&bounded(Duration::from_millis(50))).await.unwrap();
    let bound = view.staleness.unwrap();
    assert!(!bound.clock_based && bound.bound <= Duration::from_millis(50), "{bound:?}");
    cluster.isolate(follower.id(), true);
    sleep(Duration::from_secs(3)).await;
    let error = follower.replica.read(&bounded(Duration::from_secs(1))).await;
    match error.map(drop).unwrap_err() {
        ReadError::TooStale { bound: Some(bound) } => assert!(bound >= Duration::from_secs(3)),
        other => panic!("{other}"),
    }
    let any = ReadRequest::new(ReadLevel::Follower, deadline());
    let view = follower.replica.read(&any).await.unwrap();
    assert!(view.staleness.unwrap().bound >= Duration::from_secs(3));
    assert_eq!(follower.peek("k"), Some("v".into()));
}

/// A follower read that accepts nothing older than `max_ms`.
fn no_older_than(max_ms: u64, wait: Duration) -> ReadRequest {
    let max_staleness = Some(Duration::from_millis(max_ms));
    ReadRequest { max_staleness, ..ReadRequest::new(ReadLevel::Follower, Deadline::after(wait)) }
}

#[tokio::test(start_paused = true)]
async fn the_first_bounded_reads_after_a_long_rest_share_a_probe_and_get_a_fresh_bound() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let follower = cluster.follower().await;
    let any = ReadRequest::new(ReadLevel::Follower, deadline());
    follower.replica.read(&any).await.unwrap();
    sleep(Duration::from_secs(60)).await;
    let asked = || cluster.net.read_indexes.load(Ordering::Relaxed);
    let (before, began) = (asked(), cluster.clock.monotonic());
    sleep(Duration::from_secs(60)).await;
    assert_eq!(asked(), before, "without reads, no replica asks");
    let reads: Vec<_> = (0..100)
        .map(|_| {
            let replica = follower.replica.clone();
            spawn(async move {
                let request = no_older_than(100, Duration::from_secs(1));
                replica.read(&request).await.unwrap().staleness.unwrap()
            })
        })
        .collect();
    for read in reads {
        let bound = read.await.unwrap();
        assert!(!bound.clock_based && bound.bound <= Duration::from_millis(100), "{bound:?}");
    }
    assert!((1..=3).contains(&(asked() - before)), "100 reads asked {} times", asked() - before);
    assert!(cluster.clock.monotonic() - began < Duration::from_millis(60_100));
}

#[tokio::test(start_paused = true)]
async fn a_read_of_any_age_is_answered_at_once_with_the_bound_that_is_known() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let follower = cluster.follower().await;
    follower.replica.read(&no_older_than(100, Duration::from_secs(1))).await.unwrap();
    sleep(Duration::from_secs(60)).await;
    let began = cluster.clock.monotonic();
    let any = ReadRequest::new(ReadLevel::Follower, deadline());
    let bound = follower.replica.read(&any).await.unwrap().staleness.unwrap();
    assert_eq!(cluster.clock.monotonic(), began, "answered without waiting for anything");
    assert!(bound.bound >= Duration::from_secs(40), "probes have rested: {bound:?}");
    sleep(Duration::from_millis(300)).await;
    let bound = follower.replica.read(&any).await.unwrap().staleness.unwrap();
    assert!(bound.bound <= Duration::from_millis(350), "the read has begun the probes: {bound:?}");
}

#[tokio::test(start_paused = true)]
async fn on_a_node_with_many_probes_only_a_range_with_frequent_reads_probes_at_once() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let follower = cluster.follower().await;
    let budget = follower.deps.admission.probes();
    // With these, a turn comes every five seconds.
    let _others: Vec<_> = (0..327).map(|_| budget.join()).collect();
    let probes = || cluster.net.read_indexes.load(Ordering::Relaxed);
    let (before, any) = (probes(), ReadRequest::new(ReadLevel::Follower, deadline()));
    follower.replica.read(&any).await.unwrap();
    sleep(Duration::from_secs(2)).await;
    assert_eq!(probes(), before);
    sleep(Duration::from_millis(3_100)).await;
    assert_eq!(probes(), before + 1, "the turn of the range has come");
    sleep(Duration::from_secs(1)).await;
    for _ in 0..20 {
        follower.replica.read(&any).await.unwrap();
    }
    sleep(Duration::from_millis(300)).await;
    let bound = follower.replica.read(&any).await.unwrap().staleness.unwrap();
    assert!(!bound.clock_based && bound.bound <= Duration::from_millis(350), "{bound:?}");
}

#[tokio::test(start_paused = true)]
async fn a_bounded_read_waits_for_the_next_leader_within_its_deadline() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    cluster.settle().await;
    let leader = cluster.leader().await.id();
    let follower = cluster.follower().await;
    cluster.isolate(leader, true);
    cluster.report_lost(leader);
    sleep(Duration::from_millis(200)).await;
    let bound = follower.replica.read(&no_older_than(100, Duration::from_secs(3))).await;
    let bound = bound.unwrap().staleness.unwrap();
    assert!(bound.bound <= Duration::from_millis(100), "{bound:?}");
}

#[tokio::test(start_paused = true)]
async fn a_bounded_read_that_nobody_can_prove_is_refused_before_its_deadline() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let follower = cluster.follower().await;
    cluster.isolate(follower.id(), true);
    sleep(Duration::from_secs(1)).await;
    for wait in [Duration::from_millis(500), Duration::from_secs(30)] {
        let began = cluster.clock.monotonic();
        let refused = follower.replica.read(&no_older_than(100, wait)).await.map(drop);
        assert!(matches!(refused, Err(ReadError::TooStale { bound: Some(_) })), "{refused:?}");
        let waited = cluster.clock.monotonic() - began;
        assert!(waited <= wait.min(Duration::from_secs(2)), "{waited:?} of {wait:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_bound_holds_what_it_says_while_writes_go_on() {
    let cluster = Cluster::start(3).await;
    cluster.put("n", "0").await;
    let follower = cluster.follower().await;
    let mut acknowledged = vec![(cluster.clock.monotonic(), 0_u64)];
    for i in 1..200_u64 {
        cluster.put("n", &i.to_string()).await;
        acknowledged.push((cluster.clock.monotonic(), i));
        let request = ReadRequest::new(ReadLevel::Follower, deadline());
        let view = follower.replica.read(&request).await.unwrap();
        let seen: u64 = match follower.peek("n") {
            Some(value) => String::from_utf8(value.to_vec()).unwrap().parse().unwrap(),
            None => 0,
        };
        let bound = view.staleness.unwrap().bound;
        let since = cluster.clock.monotonic().saturating_sub(bound);
        let owed = acknowledged.iter().filter(|(at, _)| *at <= since).map(|(_, i)| *i).max();
        assert!(owed.is_none_or(|owed| seen >= owed), "saw {seen}, owed {owed:?} by {bound:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn staleness_bound_includes_the_delay_of_the_read_index() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "old").await;
    cluster.settle().await;
    let follower = cluster.follower().await;
    cluster.net.slow_entries.lock().insert(follower.id(), Duration::from_secs(1));
    *cluster.net.slow_read_index.lock() = Some(Duration::from_millis(200));
    // The write is acknowledged while the response with the read index is in flight.
    let write = async {
        sleep(Duration::from_millis(50)).await;
        cluster.put("k", "new").await;
        cluster.clock.monotonic()
    };
    let (seen, acknowledged) = tokio::join!(read(follower, "k", ReadLevel::Linearizable), write);
    assert_eq!(seen, Ok(Some("old".into())));
    let view = follower.replica.read(&ReadRequest::new(ReadLevel::Follower, deadline())).await;
    let staleness = view.unwrap().staleness.unwrap();
    assert_eq!(follower.peek("k"), Some("old".into()));
    let stale_for = cluster.clock.monotonic() - acknowledged;
    assert!(stale_for >= Duration::from_millis(100), "{stale_for:?}");
    assert!(staleness.bound >= stale_for, "{staleness:?}, but stale for {stale_for:?}");
}

#[tokio::test(start_paused = true)]
async fn before_any_proof_a_bound_rests_on_clocks_and_says_so() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let follower = cluster.follower().await;
    let request = ReadRequest::new(ReadLevel::Follower, deadline());
    let first = follower.replica.read(&request).await.unwrap().staleness.unwrap();
    assert!(first.clock_based);
    sleep(Duration::from_millis(100)).await;
    let later = follower.replica.read(&request).await.unwrap().staleness.unwrap();
    assert!(!later.clock_based, "reads have begun the probes");
}

#[tokio::test(start_paused = true)]
async fn the_first_read_at_a_token_does_not_wait_for_the_next_entry() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "1").await;
    sleep(Duration::from_secs(1)).await;
    let committed = cluster.put("k", "2").await;
    let written = cluster.clock.monotonic();
    let follower = cluster.follower().await;
    let request = ReadRequest {
        min_point: Some((committed.point.revision, committed.point.clock_ms)),
        ..ReadRequest::new(ReadLevel::Follower, deadline())
    };
    follower.replica.read(&request).await.unwrap();
    let waited = cluster.clock.monotonic() - written;
    assert!(waited < Duration::from_millis(20), "{waited:?}");
    assert_eq!(follower.peek("k"), Some("2".into()));
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_clients_ask_the_leader_has_the_results_at_once() {
    let cluster = Cluster::start(3).await;
    let follower = cluster.follower().await;
    for i in 0..5 {
        let value = i.to_string();
        follower.replica.expect_reads();
        cluster.put("k", &value).await;
        sleep(Duration::from_millis(10)).await;
        assert_eq!(follower.peek("k"), Some(value.into()));
        sleep(Duration::from_millis(330)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_is_served_only_where_its_point_is_reached() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "1").await;
    cluster.settle().await;
    let follower = cluster.follower().await;
    cluster.isolate(follower.id(), true);
    let committed = cluster.put("k", "2").await;
    let request = ReadRequest {
        min_point: Some((committed.point.revision, committed.point.clock_ms)),
        ..ReadRequest::new(ReadLevel::Follower, Deadline::after(Duration::from_millis(200)))
    };
    let error = follower.replica.read(&request).await.map(drop).unwrap_err();
    assert!(matches!(error, ReadError::Behind { .. }), "{error}");
    cluster.isolate(follower.id(), false);
    let request = ReadRequest { deadline: Deadline::after(Duration::from_secs(10)), ..request };
    follower.replica.read(&request).await.unwrap();
    assert_eq!(follower.peek("k"), Some("2".into()));
}

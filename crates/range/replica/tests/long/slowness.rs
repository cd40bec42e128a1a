//! Disks and links that are steadily slow: a majority that can commit elects a leader and keeps it.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_kv::command::Put;
use holdfast_kv::{Command, Operation};
use holdfast_model::NodeId;
use holdfast_replica::{ReadLevel, ReadRequest};
use holdfast_runtime::{Deadline, sleep, timeout};

use crate::cluster::{Cluster, SEGMENT_BYTES, configure, put, read};

/// Sync times from half an election timeout to several, milliseconds.
const SYNCS_MS: [u64; 5] = [300, 400, 800, 1_000, 2_000];
/// Longest duration of a scenario.
const PATIENCE: Duration = Duration::from_secs(600);

/// Makes each sync of node `n` take `syncs_ms[n - 1]`.
pub fn slow_down(cluster: &Cluster, syncs_ms: &[u64]) {
    let times = syncs_ms.iter().copied().map(Duration::from_millis);
    *cluster.net.sync_times.lock() = (1..).map(NodeId).zip(times).collect();
}

/// Runs `work` while the nodes tend their replicas and share heartbeats.
pub async fn tended<T>(cluster: &Cluster, work: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        done = work => done,
        () = cluster.pass(PATIENCE) => panic!("the scenario takes more than {PATIENCE:?}"),
    }
}

pub async fn time_to_write(cluster: &Cluster) -> Duration {
    time_to_commit(cluster, &put("k", "v")).await
}

/// Proposes `command` until a leader commits it. Returns the time that this took.
async fn time_to_commit(cluster: &Cluster, command: &Command) -> Duration {
    let began = cluster.clock.monotonic();
    let written = async {
        loop {
            for node in cluster.nodes.values().filter(|node| node.is_leader()) {
                if node.replica.propose(command, Deadline::after(PATIENCE)).await.is_ok() {
                    return;
                }
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    tended(cluster, written).await;
    cluster.clock.monotonic() - began
}

/// Requires that the leader stays, and serves every write and read at the first attempt.
async fn assert_leader_stays(cluster: &Cluster, case: &str) {
    let leader = cluster.leader().await;
    let before = leader.replica.leader();
    let served = async {
        // Without a pause, with one that lets the journal write a mark, and after a sleep.
        for pause_ms in [0, 0, 100, 700, 8_000, 0] {
            sleep(Duration::from_millis(pause_ms)).await;
            let written = leader.replica.propose(&put("k", "w"), Deadline::after(PATIENCE)).await;
            assert!(written.is_ok(), "{case}: {written:?}");
            assert_eq!(read(leader, "k", ReadLevel::Lease).await, Ok(Some("w".into())), "{case}");
        }
    };
    tended(cluster, served).await;
    assert_eq!(leader.replica.leader(), before, "{case}");
}

/// Returns the time within which writes must resume: the timeouts of two elections, and the
/// candidate's vote, the voter's vote, the first entry and the write. Each of these may wait for
/// another sync, and the election may be contested.
fn resumption_max(syncs_ms: &[u64]) -> Duration {
    Duration::from_millis(3_000 + 10 * syncs_ms.iter().max().unwrap())
}

/// Kills the leader of a range with these sync times, and requires that another one serves.
async fn fail_over(syncs_ms: &[u64], is_reported: bool) {
    let case = format!("syncs of {syncs_ms:?} ms, loss reported: {is_reported}");
    let mut cluster = Cluster::start(syncs_ms.len() as u64).await;
    slow_down(&cluster, syncs_ms);
    time_to_write(&cluster).await;
    let old = cluster.leader().await.id();
    cluster.crash(old, 0).await;
    if is_reported {
        cluster.report_lost(old);
    }
    let took = time_to_write(&cluster).await;
    assert!(took < resumption_max(syncs_ms), "{case}: no write for {took:?}");
    assert_leader_stays(&cluster, &case).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn slow_disks_on_all_nodes_elect_a_leader() {
    for sync_ms in SYNCS_MS {
        for is_reported in [true, false] {
            fail_over(&[sync_ms; 3], is_reported).await;
            fail_over(&[sync_ms; 5], is_reported).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slow_disks_on_any_subset_of_nodes_elect_a_leader() {
    for slow in 1..16 {
        let sync_ms = |node: u64| (slow >> node & 1) * (700 + 200 * node);
        let syncs_ms = [0, sync_ms(0), sync_ms(1), sync_ms(2), sync_ms(3)];
        fail_over(&syncs_ms, slow % 3 != 0).await;
        if slow < 4 {
            fail_over(&syncs_ms[..3], true).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn syncs_of_ten_seconds_elect_a_leader_that_commits() {
    let mut cluster = Cluster::start(3).await;
    let old = cluster.leader().await.id();
    slow_down(&cluster, &[10_000; 3]);
    cluster.crash(old, 0).await;
    cluster.report_lost(old);
    let took = time_to_write(&cluster).await;
    assert!(took < resumption_max(&[10_000]), "no write for {took:?}");
}

#[tokio::test(start_paused = true)]
async fn leader_stays_when_all_disks_become_slow() {
    for sync_ms in SYNCS_MS {
        let cluster = Cluster::start(3).await;
        slow_down(&cluster, &[sync_ms; 3]);
        assert_leader_stays(&cluster, &format!("syncs of {sync_ms} ms")).await;
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_disks_bootstrap_a_range_and_restart_it() {
    for sync_ms in SYNCS_MS {
        let mut cluster = Cluster::unfounded(3, |_| {}, BTreeMap::new(), SEGMENT_BYTES).await;
        slow_down(&cluster, &[sync_ms; 3]);
        let voters = cluster.nodes.values().map(|node| (node.replica_id(), node.id())).collect();
        cluster.nodes[&NodeId(1)].replica.initialize(voters).await.unwrap();
        let took = time_to_commit(&cluster, &configure()).await;
        assert!(took < resumption_max(&[sync_ms]), "syncs of {sync_ms} ms: no entry for {took:?}");
        let mut images = Vec::new();
        for id in [1, 2, 3].map(NodeId) {
            images.push((id, cluster.crash(id, 0).await));
        }
        for (id, (replica, disk)) in images {
            cluster.boot(id, replica, disk).await.unwrap();
        }
        let took = time_to_write(&cluster).await;
        assert!(took < resumption_max(&[sync_ms]), "syncs of {sync_ms} ms: no write for {took:?}");
        assert_leader_stays(&cluster, &format!("syncs of {sync_ms} ms")).await;
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn distant_voters_elect_a_leader() {
    for round_trip_ms in [100, 300, 450, 600] {
        for sync_ms in [0, 1_000] {
            let mut cluster = Cluster::start(3).await;
            slow_down(&cluster, &[sync_ms; 3]);
            *cluster.net.delay.lock() = Duration::from_millis(round_trip_ms / 2);
            let old = cluster.leader().await.id();
            cluster.crash(old, 0).await;
            cluster.report_lost(old);
            let case = format!("round trips of {round_trip_ms} ms, syncs of {sync_ms} ms");
            let took = time_to_write(&cluster).await;
            assert!(took < resumption_max(&[sync_ms + round_trip_ms]), "{case}: {took:?}");
            let elected = cluster.leader().await.replica.leader();
            for _ in 0..5 {
                cluster.pass(Duration::from_secs(3)).await;
                time_to_write(&cluster).await;
            }
            assert_eq!(cluster.leader().await.replica.leader(), elected, "{case}");
            cluster.end().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn candidate_whose_disk_hangs_does_not_hold_up_the_others() {
    let mut cluster = Cluster::start(5).await;
    cluster.put("k", "v").await;
    cluster.settle().await;
    let old = cluster.leader().await.id();
    cluster.crash(old, 0).await;
    // It has the first turn.
    cluster.nodes.values().next().unwrap().journal_stalls.send_replace(true);
    cluster.report_lost(old);
    let written = timeout(Duration::from_millis(1_200), time_to_write(&cluster)).await;
    assert!(written.is_ok());
}

#[tokio::test(start_paused = true)]
async fn transfer_under_load_reaches_its_target_on_slow_disks() {
    for (voters, sync_ms) in [(3, 400), (3, 800), (3, 1_500), (5, 1_000)] {
        let cluster = Cluster::start(voters).await;
        slow_down(&cluster, &vec![sync_ms; cluster.nodes.len()]);
        time_to_write(&cluster).await;
        // Of two candidates in a term, the one with the higher id would win.
        for target in [2, 1, 3, 2].map(|id| &cluster.nodes[&NodeId(id)]) {
            let leader = cluster.leader().await;
            let load = async {
                loop {
                    time_to_write(&cluster).await;
                }
            };
            let next = tokio::select! {
                biased;
                never = load => never,
                next = leader.replica.transfer_leader(Some(target.id())) => next,
            };
            let case = format!("{voters} voters, syncs of {sync_ms} ms: {next:?}");
            assert_eq!(next.ok(), Some(target.replica_id()), "{case}");
            time_to_write(&cluster).await;
        }
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn successor_whose_disk_hangs_delays_the_election_for_seconds_only() {
    let cluster = Cluster::start(3).await;
    slow_down(&cluster, &[1_000; 3]);
    time_to_write(&cluster).await;
    cluster.pass(Duration::from_secs(5)).await;
    let (leader, hung) = (cluster.leader().await, cluster.follower().await);
    hung.journal_stalls.send_replace(true);
    let transfer = leader.replica.transfer_leader(Some(hung.id()));
    let (next, took) = tokio::join!(transfer, async {
        sleep(Duration::from_millis(100)).await;
        time_to_write(&cluster).await
    });
    assert_ne!(next.ok(), Some(hung.replica_id()));
    assert!(took < resumption_max(&[1_000]), "no write for {took:?}");
}

/// Requires that one replica serves linearizable reads on slow disks while keys keep expiring.
async fn read_while_keys_expire(is_leader: bool, sync_ms: u64) {
    let cluster = Cluster::start(3).await;
    let expiring = (0..300).map(|n| {
        let key = format!("e{n}").into();
        Operation::Put(Put { key, ttl_ms: 1_000 + 200 * n, ..Put::default() })
    });
    cluster.propose(&Command::batch(expiring)).await;
    slow_down(&cluster, &[sync_ms; 3]);
    let node = if is_leader { cluster.leader().await } else { cluster.follower().await };
    for _ in 0..3 {
        cluster.pass(Duration::from_secs(5)).await;
        let deadline = Deadline::after(Duration::from_secs(10));
        let request = ReadRequest::new(ReadLevel::Linearizable, deadline);
        let served = tended(&cluster, node.replica.read(&request)).await;
        assert!(served.is_ok(), "syncs of {sync_ms} ms: {:?}", served.err());
    }
}

#[tokio::test(start_paused = true)]
async fn reads_succeed_on_slow_disks_while_keys_keep_expiring() {
    read_while_keys_expire(true, 2_000).await;
}

#[tokio::test(start_paused = true)]
async fn a_follower_reads_on_slow_disks_while_keys_keep_expiring() {
    for sync_ms in [800, 1_000, 2_000] {
        read_while_keys_expire(false, sync_ms).await;
    }
}

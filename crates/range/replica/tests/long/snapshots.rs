//! Logs are purged, and followers that need purged entries get a snapshot.

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_env::sim::{Effect, Fault, Operation, SimDisk};
use holdfast_kv::Command;
use holdfast_kv::command::Compact;
use holdfast_model::{LogIndex, NodeId, ReplicaId};
use holdfast_replica::{HubItem, ReadLevel, WatchFilter, WatchStream};
use holdfast_runtime::{sleep, timeout};

use crate::cluster::{Cluster, Node, read};
use crate::damage::{damage_tables, retired};
use crate::net::SNAPSHOT_CHUNK;

/// Writes more than the log retains, flushes, and waits until the leader has purged.
pub async fn write_until_purged(cluster: &Cluster, tag: &str) {
    let value = "x".repeat(8 << 10);
    for i in 0..300 {
        cluster.put(&format!("{tag}{i}"), &value).await;
    }
    let leader = cluster.leader().await;
    leader.flush().await;
    let before = leader.replica.status().purged;
    let purged = async {
        while leader.replica.status().purged <= before {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(20), purged).await.expect("the log is purged");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_away_too_long_catches_up_by_a_snapshot() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("before", "v").await;
    let away = cluster.follower().await.id();
    let (replica, disk) = cluster.crash(away, 0).await;
    write_until_purged(&cluster, "k").await;
    assert_eq!(cluster.net.snapshots.load(Ordering::Relaxed), 0);
    cluster.boot(away, replica, disk).await.unwrap();
    cluster.settle().await;
    assert!(cluster.net.snapshots.load(Ordering::Relaxed) >= 1);
    assert!(cluster.nodes[&away].peek("k299").is_some());
    cluster.put("after", "v").await;
    cluster.settle().await;
    let hash = |id: NodeId| cluster.nodes[&id].replica.reader().state_hash().unwrap();
    assert_eq!(hash(away), hash(cluster.leader().await.id()));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_away_takes_no_turn_of_those_that_wait_for_a_snapshot() {
    let mut cluster = Cluster::start(3).await;
    let away = cluster.follower().await.id();
    let (replica, disk) = cluster.crash(away, 0).await;
    write_until_purged(&cluster, "k").await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.net.snapshot_turns.load(Ordering::Relaxed), 0);
    cluster.boot(away, replica, disk).await.unwrap();
    cluster.settle().await;
    assert!(cluster.net.snapshot_turns.load(Ordering::Relaxed) > 0, "it needed a snapshot");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_waits_for_its_turn_holds_back_no_log() {
    let mut cluster = Cluster::start(3).await;
    let away = cluster.follower().await.id();
    let (replica, disk) = cluster.crash(away, 0).await;
    write_until_purged(&cluster, "k").await;
    cluster.net.stuck_turns.store(true, Ordering::Relaxed);
    cluster.boot(away, replica, disk).await.unwrap();
    let waits = async {
        while cluster.net.snapshot_turns.load(Ordering::Relaxed) == 0 {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(20), waits).await.expect("it needs a snapshot");
    // The snapshot that was taken for it ends here at the latest.
    let last = cluster.leader().await.replica.status().last_log;
    let value = "x".repeat(8 << 10);
    let purged = async {
        while cluster.leader().await.replica.status().purged <= last {
            cluster.put("more", &value).await;
        }
    };
    timeout(Duration::from_secs(60), purged).await.expect("the log after it is purged");
    assert_eq!(cluster.net.snapshots.load(Ordering::Relaxed), 0);
    cluster.net.stuck_turns.store(false, Ordering::Relaxed);
    has_caught_up(&cluster, away).await;
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_is_full_at_the_switch_to_a_snapshot_only_delays_it() {
    let mut cluster = Cluster::start(3).await;
    let away = cluster.follower().await.id();
    let (replica, disk) = cluster.crash(away, 0).await;
    write_until_purged(&cluster, "k").await;
    cluster.isolate(away, true);
    cluster.boot(away, replica, disk).await.unwrap();
    let node = &cluster.nodes[&away];
    let full = Fault::new(Operation::Create, Effect::Enospc);
    let fault = node.disk.inject(full.on(|path| path.ends_with("CURRENT.tmp")).times(3));
    cluster.isolate(away, false);
    has_caught_up(&cluster, away).await;
    assert_eq!(node.disk.fault_struck(fault), 3);
    assert_eq!(node.replica.failure(), None);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_was_installed_survives_a_power_failure() {
    let mut cluster = Cluster::start(3).await;
    let away = cluster.follower().await.id();
    let (replica, disk) = cluster.crash(away, 0).await;
    write_until_purged(&cluster, "k").await;
    cluster.boot(away, replica, disk).await.unwrap();
    cluster.settle().await;
    let (replica, disk) = cluster.crash(away, 0).await;
    cluster.boot(away, replica, disk).await.unwrap();
    cluster.settle().await;
    let node = &cluster.nodes[&away];
    assert_eq!(read(node, "k7", ReadLevel::Linearizable).await.map(|v| v.is_some()), Ok(true));
}

#[tokio::test(start_paused = true)]
async fn a_learner_added_after_a_purge_begins_with_a_snapshot() {
    let mut cluster = Cluster::start(3).await;
    write_until_purged(&cluster, "k").await;
    let (node, replica) = (NodeId(4), ReplicaId(1_004));
    cluster.boot(node, replica, SimDisk::new()).await.unwrap();
    let leader = &cluster.leader().await.replica;
    let planned = leader.membership().position.unwrap();
    leader.add_learner(replica, node, planned).await.unwrap();
    cluster.settle().await;
    assert!(cluster.net.snapshots.load(Ordering::Relaxed) >= 1);
    assert!(cluster.nodes[&node].peek("k0").is_some());
}

#[tokio::test(start_paused = true)]
async fn nothing_is_purged_that_is_not_durable_in_the_engine() {
    let cluster = Cluster::start(3).await;
    // More than the log retains in any case, and more than fits into a memtable.
    let value = "x".repeat(8 << 10);
    let mut purges = 0;
    for i in 0..600 {
        cluster.put(&format!("k{}", i % 4), &value).await;
        sleep(Duration::from_millis(20)).await;
        for node in cluster.nodes.values() {
            let status = node.replica.status();
            purges += u32::from(status.purged.is_some());
            assert!(status.purged.unwrap_or(LogIndex(0)) <= status.durable, "{status:?}");
        }
    }
    assert!(purges > 0, "nothing was purged");
}

#[tokio::test(start_paused = true)]
async fn a_short_log_is_purged_where_the_disk_has_no_room_for_the_journal() {
    let cluster = Cluster::start_on_segments(1, 256 << 10).await;
    let node = cluster.leader().await;
    let in_journal = |path: &Path| path.starts_with("/node/journal");
    node.disk.inject(Fault::new(Operation::Resize, Effect::Enospc).on(in_journal).forever());
    let value = "x".repeat(8 << 10);
    for i in 0..100 {
        if node.journal.is_disk_full() {
            break;
        }
        cluster.put(&format!("k{i}"), &value).await;
    }
    assert!(node.journal.is_disk_full() && node.journal.usage() <= node.journal.limit() / 2);
    assert_eq!(node.replica.status().purged, None);
    node.flush().await;
    let purged = async {
        while node.replica.status().purged.is_none() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(20), purged).await.expect("the log is purged");
}

#[tokio::test(start_paused = true)]
async fn a_watch_goes_on_without_gap_over_a_snapshot() {
    let mut cluster = Cluster::start(3).await;
    let away = cluster.follower().await.id();
    let (replica, disk) = cluster.crash(away, 0).await;
    cluster.boot(away, replica, disk).await.unwrap();
    cluster.settle().await;
    let mut watch = cluster.nodes[&away].replica.watch(WatchFilter::key("k150".into())).unwrap();
    cluster.isolate(away, true);
    write_until_purged(&cluster, "k").await;
    cluster.isolate(away, false);
    cluster.settle().await;
    let item = timeout(Duration::from_secs(5), watch.next()).await.expect("the event comes");
    match item {
        Some(HubItem::Events(events)) => assert_eq!(events.events[0].entry.key, "k150"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_was_quiet_for_long_goes_on_over_a_snapshot() {
    let cluster = Cluster::start(3).await;
    let away = cluster.follower().await.id();
    let mut watch = cluster.nodes[&away].replica.watch(WatchFilter::key("quiet".into())).unwrap();
    let first = cluster.put("quiet", "1").await.point.revision.0;
    assert_eq!(next_revision(&mut watch, first - 1).await, first);
    for i in 0..20 {
        cluster.put(&format!("other{i}"), "v").await;
    }
    cluster.settle().await;
    cluster.isolate(away, true);
    // History reaches back to a revision before the node was cut off, but after its
    // watch's last event.
    let revision = first + 10;
    cluster.propose(&Command::single(Compact { revision })).await;
    let snapshots = cluster.net.snapshots.load(Ordering::Relaxed);
    write_until_purged(&cluster, "k").await;
    cluster.isolate(away, false);
    cluster.settle().await;
    assert!(cluster.net.snapshots.load(Ordering::Relaxed) > snapshots, "it needed a snapshot");
    let last = cluster.put("quiet", "2").await.point.revision.0;
    assert_eq!(next_revision(&mut watch, last - 1).await, last);
}

#[tokio::test(start_paused = true)]
async fn a_watch_tells_nothing_twice_over_a_snapshot() {
    let cluster = Cluster::start(3).await;
    let away = cluster.follower().await.id();
    let everything = WatchFilter::range(Bound::Unbounded, Bound::Unbounded);
    let mut watch = cluster.nodes[&away].replica.watch(everything).unwrap();
    let mut last = 1;
    for i in 0..10 {
        cluster.put(&format!("before{i}"), "v").await;
        last = next_revision(&mut watch, last).await;
    }
    let snapshots = cluster.net.snapshots.load(Ordering::Relaxed);
    cluster.isolate(away, true);
    write_until_purged(&cluster, "k").await;
    cluster.isolate(away, false);
    cluster.settle().await;
    assert!(cluster.net.snapshots.load(Ordering::Relaxed) > snapshots, "it needed a snapshot");
    let newest = cluster.put("after", "v").await.point.revision.0;
    while last < newest {
        last = next_revision(&mut watch, last).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_is_not_captured_if_a_snapshot_came_after_the_question() {
    let cluster = Cluster::start(3).await;
    let away = cluster.follower().await.id();
    cluster.isolate(away, true);
    write_until_purged(&cluster, "k").await;
    let last = cluster.leader().await.replica.reader().point().index;
    let captured = cluster.nodes[&away].replica.capture(LogIndex(last.0 + 50));
    let captured = captured.expect("the entry is not applied yet");
    cluster.isolate(away, false);
    cluster.settle().await;
    assert!(cluster.nodes[&away].replica.snapshots_installed() > 0, "it needed a snapshot");
    for i in 0..60 {
        cluster.put(&format!("after{i}"), "v").await;
    }
    cluster.settle().await;
    assert!(captured.await.is_none(), "it would be a copy of the leader's state");
}

/// Returns the revision of the next events, which follow those of revision `last` without a gap.
async fn next_revision(watch: &mut WatchStream, last: u64) -> u64 {
    let item = timeout(Duration::from_secs(5), watch.next()).await.expect("events come");
    match item {
        Some(HubItem::Events(events)) => {
            assert_eq!(events.revision.0, last + 1);
            events.revision.0
        }
        other => panic!("{other:?}"),
    }
}

/// Returns a cluster with one node that was away and needs a snapshot of some hundred chunks. The
/// transfer breaks off after `percent` of it.
async fn one_needs_a_snapshot(percent: usize) -> (Cluster, NodeId, usize) {
    let mut cluster = Cluster::start(3).await;
    let away = cluster.follower().await.id();
    let (replica, disk) = cluster.crash(away, 0).await;
    // Values that hardly compress, to make the snapshot large.
    for round in 0_u64..4 {
        for i in 0_u64..40 {
            let mut random = (round << 32 | i) + 1;
            let value: String = (0..2_000)
                .map(|_| {
                    random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    char::from(b' ' + u8::try_from((random >> 40) % 90).unwrap())
                })
                .collect();
            cluster.put(&format!("large/{round}/{i}"), &value).await;
        }
    }
    write_until_purged(&cluster, "k").await;
    // Makes everything durable, so that the next attempt sends the same files.
    cluster.leader().await.flush().await;
    sleep(Duration::from_secs(5)).await;
    let total = usize::try_from(cluster.leader().await.engine.pin().bytes()).unwrap();
    assert!(total > 200 * SNAPSHOT_CHUNK, "{total} bytes");
    *cluster.net.breaks_after.lock() = Some(total * percent / 100);
    cluster.boot(away, replica, disk).await.unwrap();
    (cluster, away, total)
}

/// Waits until transfers have broken off `times` times.
async fn broken_off(cluster: &Cluster, times: usize) {
    let broken = async {
        while cluster.net.breaks.load(Ordering::Relaxed) < times {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(20), broken).await.expect("a transfer breaks off");
}

async fn has_caught_up(cluster: &Cluster, away: NodeId) {
    cluster.settle().await;
    let hash = |node: &Node| node.replica.reader().state_hash().unwrap();
    assert_eq!(hash(&cluster.nodes[&away]), hash(cluster.leader().await));
    assert_eq!(cluster.nodes[&away].replica.failure(), None);
}

/// Returns the files of unfinished transfers.
fn staged(disk: &SimDisk) -> Vec<(PathBuf, usize)> {
    let files = disk.files(Path::new("/node")).unwrap().into_iter();
    let is_staged = |path: &PathBuf| path.to_string_lossy().contains(".staging-");
    files.filter(|(path, _)| is_staged(path)).map(|(path, bytes)| (path, bytes.len())).collect()
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_breaks_in_the_middle_is_sent_once() {
    let (cluster, away, total) = one_needs_a_snapshot(20).await;
    for times in 1..4 {
        broken_off(&cluster, times).await;
        *cluster.net.breaks_after.lock() = Some(total / 5);
    }
    broken_off(&cluster, 4).await;
    *cluster.net.breaks_after.lock() = None;
    has_caught_up(&cluster, away).await;
    assert!(cluster.net.snapshots.load(Ordering::Relaxed) >= 5, "it broke off four times");
    let sent = cluster.net.snapshot_bytes.load(Ordering::Relaxed);
    assert!((total..=total + SNAPSHOT_CHUNK).contains(&sent), "{sent} bytes for {total}");
    assert_eq!(staged(&cluster.nodes[&away].disk), [], "nothing is left over");
}

#[tokio::test(start_paused = true)]
async fn a_leader_knows_how_far_a_snapshot_is_until_it_has_arrived() {
    let (cluster, away, total) = one_needs_a_snapshot(50).await;
    *cluster.net.breaks_after.lock() = None;
    let receiver = cluster.nodes[&away].replica.options().replica;
    let leader = &cluster.leader().await.replica;
    let begun = async {
        loop {
            match leader.snapshots_sent().get(&receiver) {
                Some(progress) if progress.sent_bytes > 0 => return *progress,
                _ => sleep(Duration::from_millis(1)).await,
            }
        }
    };
    let progress = timeout(Duration::from_secs(20), begun).await.expect("a snapshot is sent");
    assert_eq!(progress.total_bytes, total as u64);
    assert!(progress.sent_bytes <= progress.total_bytes, "{progress:?}");
    cluster.settle().await;
    let ended = async {
        while !leader.snapshots_sent().is_empty() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(20), ended).await.expect("nothing is sent any more");
}

#[tokio::test(start_paused = true)]
async fn of_a_staged_snapshot_that_was_damaged_only_the_damaged_file_is_sent_again() {
    let (cluster, away, total) = one_needs_a_snapshot(50).await;
    broken_off(&cluster, 1).await;
    let disk = &cluster.nodes[&away].disk;
    let (path, bytes) = staged(disk).into_iter().next().expect("something is staged");
    // The first file is sent first: its beginning has arrived.
    disk.flip_bit(&path, 100, 5).unwrap();
    *cluster.net.breaks_after.lock() = None;
    has_caught_up(&cluster, away).await;
    let sent = cluster.net.snapshot_bytes.load(Ordering::Relaxed);
    assert!(sent > total, "the damage was not noticed");
    assert!(sent <= total + bytes + SNAPSHOT_CHUNK, "{sent} of {total}, {bytes} in that file");
}

#[tokio::test(start_paused = true)]
async fn what_a_crash_leaves_of_a_staged_snapshot_is_sent_again() {
    let (mut cluster, away, total) = one_needs_a_snapshot(50).await;
    broken_off(&cluster, 1).await;
    let (replica, disk) = cluster.crash(away, 100).await;
    assert_ne!(staged(&disk), [], "the crash has left something");
    let before = cluster.net.snapshot_bytes.load(Ordering::Relaxed);
    cluster.boot(away, replica, disk).await.unwrap();
    *cluster.net.breaks_after.lock() = None;
    has_caught_up(&cluster, away).await;
    let sent = cluster.net.snapshot_bytes.load(Ordering::Relaxed) - before;
    assert_eq!(sent, total);
}

#[tokio::test(start_paused = true)]
async fn parts_of_a_snapshot_wait_ten_minutes_for_their_sender_and_are_removed_then() {
    const MINUTE: Duration = Duration::from_secs(60);
    let (cluster, away, _) = one_needs_a_snapshot(50).await;
    broken_off(&cluster, 1).await;
    cluster.isolate(away, true);
    let disk = &cluster.nodes[&away].disk;
    sleep(9 * MINUTE).await;
    assert_ne!(staged(disk), [], "the sender may come back");
    sleep(2 * MINUTE).await;
    assert_eq!(staged(disk), []);
}

#[tokio::test(start_paused = true)]
async fn a_sender_whose_file_is_damaged_is_retired_and_another_sends() {
    let (cluster, away, _) = one_needs_a_snapshot(0).await;
    broken_off(&cluster, 1).await;
    let leader = cluster.leader().await.id();
    assert!(damage_tables(&cluster.nodes[&leader].disk) > 0);
    // Nothing has arrived yet. The third node has files of its own.
    *cluster.net.breaks_after.lock() = None;
    retired(&cluster.nodes[&leader]).await;
    let successor = cluster.leader_among(|id| id != leader).await;
    let target = successor.replica.reader().point().index;
    let caught_up = async {
        while cluster.nodes[&away].replica.reader().point().index < target {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(30), caught_up).await.expect("the successor's snapshot arrives");
    let hash = |node: &Node| node.replica.reader().state_hash().unwrap();
    assert_eq!(hash(&cluster.nodes[&away]), hash(successor));
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_snapshot_continues_although_the_leader_has_newer_files() {
    let (cluster, away, total) = one_needs_a_snapshot(50).await;
    broken_off(&cluster, 1).await;
    cluster.isolate(away, true);
    let value = "y".repeat(8 << 10);
    for i in 0..300 {
        cluster.put(&format!("k{i}"), &value).await;
    }
    cluster.leader().await.flush().await;
    sleep(Duration::from_secs(10)).await;
    *cluster.net.breaks_after.lock() = None;
    cluster.isolate(away, false);
    has_caught_up(&cluster, away).await;
    assert_eq!(cluster.net.snapshot_bytes.load(Ordering::Relaxed), total);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_snapshot_releases_the_log_once_its_receiver_stays_away() {
    let (cluster, away, _) = one_needs_a_snapshot(50).await;
    broken_off(&cluster, 1).await;
    cluster.isolate(away, true);
    sleep(Duration::from_secs(70)).await;
    write_until_purged(&cluster, "later").await;
}

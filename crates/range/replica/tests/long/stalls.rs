//! One node's disk stands still or is full, for longer than any component waits for it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::sim::{Effect, Fault, Operation};
use holdfast_journal::{Entry, GroupId, Journal, LogPosition};
use holdfast_kv::Command;
use holdfast_kv::command::{Delete, DeleteRange};
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_replica::{Error, ProposeError, ReplicaOptions, ReplicationState};
use holdfast_runtime::{Pool, sleep, timeout};

use crate::cluster::{Cluster, deadline, elect_late, put, put_operation};

const FIVE_MINUTES: Duration = Duration::from_secs(300);
/// A little less than one entry can hold.
const LARGE: usize = 1_000_000;

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_stood_still_for_minutes_follows_the_next_one() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let heir = cluster.follower().await.id();
    old.journal_stalls.send_replace(true);
    // It hears from its successor, and saves the vote as soon as its disk allows.
    let _ = timeout(Duration::from_secs(1), old.replica.transfer_leader(Some(heir))).await;
    for i in 0..30 {
        cluster.propose_without(old.id(), &put(&format!("k{i}"), "v")).await;
        sleep(FIVE_MINUTES / 30).await;
    }
    old.journal_stalls.send_replace(false);
    cluster.put("after", "v").await;
    cluster.settle().await;
    assert_eq!(old.replica.failure(), None);
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_hands_over_although_the_first_request_is_lost() {
    let cluster = Cluster::start_tuned(3, elect_late).await;
    cluster.put("k", "v").await;
    let (old, heir) = (cluster.leader().await, cluster.follower().await);
    old.journal_stalls.send_replace(true);
    cluster.net.lost_transfers.lock().insert(heir.id());
    let next = old.replica.transfer_leader(Some(heir.id())).await;
    assert!(heir.is_leader(), "{next:?}");
    assert_eq!(next.ok(), Some(heir.replica_id()));
    // It cannot save its vote, so it cannot step down.
    sleep(Duration::from_secs(1)).await;
    let again = old.replica.transfer_leader(None).await;
    assert!(matches!(again, Err(Error::Timeout("the disk is not responding"))), "{again:?}");
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_disk_stood_still_for_minutes_catches_up() {
    let cluster = Cluster::start(3).await;
    let follower = cluster.follower().await;
    follower.journal_stalls.send_replace(true);
    for i in 0..20 {
        cluster.put(&format!("k{i}"), &"x".repeat(LARGE)).await;
        sleep(FIVE_MINUTES / 20).await;
    }
    follower.journal_stalls.send_replace(false);
    cluster.settle().await;
    assert_eq!(follower.replica.failure(), None);
}

#[tokio::test(start_paused = true)]
async fn follower_that_syncs_nothing_neither_renews_the_lease_nor_becomes_successor() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    cluster.settle().await;
    let leader = cluster.leader().await;
    let mut followers = cluster.nodes.values().filter(|node| node.id() != leader.id());
    let (lost, hanging) = (followers.next().unwrap(), followers.next().unwrap());
    cluster.isolate(lost.id(), true);
    hanging.journal_stalls.send_replace(true);
    let write = put("k", "v");
    let stuck = leader.replica.propose(&write, deadline()).await;
    assert!(matches!(stuck, Err(ProposeError::Unknown(_))), "{stuck:?}");
    let refused = leader.replica.propose(&write, deadline()).await;
    assert!(matches!(refused, Err(ProposeError::NotLeader { .. })), "{refused:?}");
    let transfer = leader.replica.transfer_leader(None).await;
    assert!(matches!(transfer, Err(Error::Timeout(_))), "{transfer:?}");
}

/// Returns a pool whose only thread is busy until the sender is dropped.
fn blocked_pool() -> (Pool, std::sync::mpsc::Sender<()>) {
    let pool = Pool::start("blocked", 1, 16).unwrap();
    let (release, released) = std::sync::mpsc::channel();
    pool.execute(move || _ = released.recv()).unwrap();
    (pool, release)
}

#[tokio::test(start_paused = true)]
async fn follower_whose_apply_stalls_admits_a_bounded_number_of_bytes() {
    let mut cluster = Cluster::start(3).await;
    let id = cluster.follower().await.id();
    let (replica, disk) = cluster.crash(id, 100).await;
    let (long, _release) = blocked_pool();
    cluster.apply_pools.long = long;
    cluster.boot(id, replica, disk).await.unwrap();
    cluster.propose(&Command::batch((0..900).map(|i| put_operation(&format!("{i}"), "v")))).await;
    cluster.settle().await;
    // The deletion of so many keys is applied on the pool.
    let all = DeleteRange { start: "0".into(), end: "a".into(), ..DeleteRange::default() };
    cluster.propose(&Command::single(all)).await;
    for i in 0..30 {
        cluster.put(&format!("k{i}"), &"x".repeat(LARGE)).await;
    }
    sleep(Duration::from_secs(1)).await;
    let follower = &cluster.nodes[&id].replica;
    let unapplied = follower.status().last_log.unwrap().0 - follower.reader().point().index.0;
    assert!((16..=22).contains(&unapplied), "{unapplied} entries of a megabyte");
}

#[tokio::test(start_paused = true)]
async fn a_follower_whose_log_is_full_goes_on_as_soon_as_its_engine_flushes() {
    let cluster = Cluster::start(3).await;
    let follower = cluster.follower().await;
    let state = || {
        follower.replica.periodic_check();
        (follower.replica.replication_state(), *follower.replica.led_watch().borrow())
    };
    follower.engine_stalls.send_replace(true);
    for i in 0..70 {
        cluster.put(&format!("k{i}"), &"x".repeat(LARGE)).await;
        sleep(Duration::from_millis(200)).await;
        state();
    }
    assert_eq!(
        state(),
        (ReplicationState::Stalled, false),
        "it hears from its leader, and falls behind"
    );
    follower.engine_stalls.send_replace(false);
    cluster.settle().await;
    assert_eq!(state(), (ReplicationState::Current, true));
    assert_eq!(follower.replica.failure(), None);
}

/// Fills a journal with the log of a group that is created for it, until about `left` bytes are
/// free. Returns the group.
async fn fill(journal: &Journal, left: u64) -> GroupId {
    let group = GroupId { range: RangeId(77), replica: ReplicaId(7_700) };
    journal.create_group(group, Bytes::new(), Box::new(drop)).unwrap();
    let mut index = 1;
    for bytes in [50_000, 500, 1] {
        // It also refuses entries while many wait to be written.
        let mut refused = 0;
        while refused < 25 {
            let position = LogPosition { term: 1, leader: 1, index };
            let entry = Entry { position, payload: vec![0; bytes].into() };
            let has_space_for = journal.has_space_for(bytes as u64 + left);
            if has_space_for && journal.append(group, vec![entry], Box::new(drop)).is_ok() {
                (index, refused) = (index + 1, 0);
            } else {
                refused += 1;
                sleep(Duration::from_millis(20)).await;
            }
        }
    }
    group
}

fn removal() -> Command {
    Command::single(Delete { key: "k".into(), ..Delete::default() })
}

#[tokio::test(start_paused = true)]
async fn range_0_can_free_space_where_the_log_is_full_for_others() {
    let other: fn(&mut ReplicaOptions) = |_| {};
    let system: fn(&mut ReplicaOptions) = |options| options.range = RangeId(0);
    for (tune, is_system) in [(other, false), (system, true)] {
        let cluster = Cluster::start_with(1, tune, BTreeMap::new(), 256 << 10).await;
        cluster.put("k", "v").await;
        let node = cluster.leader().await;
        fill(&node.journal, 8 << 10).await;
        let answer = node.replica.propose(&removal(), deadline()).await;
        assert_eq!(answer.is_ok(), is_system, "{answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_hangs_is_not_reported_as_full() {
    let segment = 256 << 10;
    let cluster = Cluster::start_on_segments(1, segment).await;
    let node = cluster.leader().await;
    while node.journal.usage() < segment / 4 * 3 {
        cluster.put("k", &"x".repeat(4_000)).await;
    }
    node.journal_stalls.send_replace(true);
    fill(&node.journal, 0).await;
    // Growth is looked up once per entry: this command waits, and the next one is refused.
    let first = node.replica.propose(&put("k", "first"), deadline()).await;
    assert!(first.is_err(), "{first:?}");
    let refused = node.replica.propose(&put("k", "next"), deadline()).await;
    assert!(matches!(refused, Err(ProposeError::DiskBehind { .. })), "{refused:?}");
    assert!(!node.replica.rejects_new_data(), "there is room");
    node.journal_stalls.send_replace(false);
    cluster.put("k", "again").await;
}

#[tokio::test(start_paused = true)]
async fn a_range_that_was_quiet_while_the_log_filled_up_can_still_purge_its_own() {
    can_purge_after_the_log_filled_up(|_| {}).await;
    // It accepts whatever the disk has room for.
    can_purge_after_the_log_filled_up(|options| options.range = RangeId(0)).await;
}

async fn can_purge_after_the_log_filled_up(tune: fn(&mut ReplicaOptions)) {
    let cluster = Cluster::start_with(1, tune, BTreeMap::new(), 256 << 10).await;
    cluster.put("k", "v").await;
    let node = cluster.leader().await;
    let other = fill(&node.journal, 0).await;
    let answer = node.replica.propose(&removal(), deadline()).await;
    assert!(matches!(answer, Err(ProposeError::Deadline)), "{answer:?}");
    assert!(!node.replica.waits_for_disk(), "its core takes up nothing meanwhile");
    node.journal.destroy_group(other, Box::new(drop)).unwrap();
    let has_space_for = async {
        while !node.journal.accepts_writes() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(20), has_space_for).await.expect("the other log is gone");
    cluster.put("k", "again").await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_finds_no_file_descriptor_waits_for_one_to_apply_entries() {
    let cluster = Cluster::start(1).await;
    cluster.put("k", "v").await;
    let node = cluster.leader().await;
    node.flush().await;
    let is_table = |path: &Path| path.extension().is_some_and(|extension| extension == "tbl");
    let lack = |times| {
        let fault = Fault::new(Operation::Metadata, Effect::Emfile).on(is_table).times(times);
        node.disk.inject(fault)
    };
    // For want of a descriptor, the table of "k" is closed when the next one is opened.
    lack(1);
    cluster.put("other", "v").await;
    node.flush().await;
    let lacked = lack(4);
    cluster.put("k", "changed").await;
    assert_eq!(node.disk.fault_struck(lacked), 4, "nothing was read");
    assert_eq!(node.replica.failure(), None);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_needs_more_than_a_segment_holds_catches_up() {
    let cluster = Cluster::start_on_segments(3, 128 << 10).await;
    let away = cluster.follower().await.id();
    cluster.isolate(away, true);
    // Little enough for the log to be kept for it.
    for i in 0..30 {
        cluster.put(&format!("k{i}"), &"x".repeat(5_000)).await;
    }
    cluster.isolate(away, false);
    cluster.settle().await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_takes_long_fills_nobodys_log() {
    let mut cluster = Cluster::start(3).await;
    let away = cluster.follower().await.id();
    let (replica, disk) = cluster.crash(away, 0).await;
    for i in 0..20 {
        cluster.put(&format!("before{i}"), &"x".repeat(LARGE)).await;
        sleep(Duration::from_millis(500)).await;
    }
    cluster.net.stuck_snapshots.store(true, Ordering::Relaxed);
    cluster.boot(away, replica, disk).await.unwrap();
    for i in 0..75 {
        let leader = cluster.leader().await;
        let command = put(&format!("k{i}"), &"x".repeat(LARGE));
        let proposed = leader.replica.propose(&command, deadline()).await;
        assert!(!matches!(proposed, Err(ProposeError::DiskFull)), "after {i} MB");
        sleep(Duration::from_millis(500)).await;
    }
    assert!(cluster.net.snapshots.load(Ordering::Relaxed) > 0, "no snapshot was needed");
    cluster.net.stuck_snapshots.store(false, Ordering::Relaxed);
    cluster.settle().await;
}

/// Returns a cluster whose leader's journal is more than half full, because it keeps the log for a
/// snapshot to the returned node. The snapshot goes on when `stuck_snapshots` is reset.
async fn log_held_by_a_snapshot() -> (Cluster, NodeId) {
    let mut cluster = Cluster::start(3).await;
    let away = cluster.follower().await.id();
    let (replica, disk) = cluster.crash(away, 0).await;
    for i in 0..20 {
        cluster.put(&format!("before{i}"), &"x".repeat(LARGE)).await;
        sleep(Duration::from_millis(500)).await;
    }
    cluster.net.stuck_snapshots.store(true, Ordering::Relaxed);
    cluster.boot(away, replica, disk).await.unwrap();
    let begun = async {
        while cluster.net.snapshots.load(Ordering::Relaxed) == 0 {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(20), begun).await.expect("a snapshot is needed");
    let journal = cluster.leader().await.journal.clone();
    for i in 0.. {
        if journal.usage() > journal.limit() / 2 {
            break;
        }
        cluster.put(&format!("meanwhile{i}"), &"x".repeat(LARGE)).await;
        sleep(Duration::from_millis(100)).await;
    }
    assert!(journal.usage() <= journal.limit() / 4 * 3, "the snapshot may hold the log");
    (cluster, away)
}

#[tokio::test(start_paused = true)]
async fn snapshot_is_retried_with_a_pause_while_the_journal_is_full() {
    let (cluster, _away) = log_held_by_a_snapshot().await;
    let leader = cluster.leader().await;
    cluster.net.contended_permits.store(true, Ordering::Relaxed);
    // The leader cannot purge its log, so its journal stays full.
    leader.engine_stalls.send_replace(true);
    fill(&leader.journal, 0).await;
    let before = cluster.net.snapshot_turns.load(Ordering::Relaxed);
    sleep(Duration::from_secs(2)).await;
    let requests = cluster.net.snapshot_turns.load(Ordering::Relaxed) - before;
    assert!((1..=100).contains(&requests), "{requests} requests for a permit");
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_breaks_before_its_first_byte_is_retried_with_a_pause() {
    let (cluster, _away) = log_held_by_a_snapshot().await;
    cluster.net.contended_permits.store(true, Ordering::Relaxed);
    *cluster.net.breaks_after.lock() = Some(0);
    cluster.net.stuck_snapshots.store(false, Ordering::Relaxed);
    sleep(Duration::from_secs(2)).await;
    let attempts = cluster.net.breaks.load(Ordering::Relaxed);
    assert!((1..=50).contains(&attempts), "{attempts} attempts");
}

#[tokio::test(start_paused = true)]
async fn a_follower_needs_one_snapshot_however_much_was_written_meanwhile() {
    let (cluster, away) = log_held_by_a_snapshot().await;
    // Long enough for the leader to check several times whether the log is worth keeping.
    cluster.net.slow_entries.lock().insert(away, Duration::from_millis(400));
    cluster.net.stuck_snapshots.store(false, Ordering::Relaxed);
    cluster.settle().await;
    assert_eq!(cluster.net.snapshots.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn a_large_value_that_takes_long_to_arrive_is_committed_while_the_log_is_half_full() {
    let (cluster, away) = log_held_by_a_snapshot().await;
    let leader = cluster.leader().await.id();
    let other = cluster.nodes.keys().find(|id| ![leader, away].contains(*id)).unwrap();
    // Longer than the leader waits before it checks whether the log is worth keeping.
    cluster.net.slow_entries.lock().insert(*other, Duration::from_millis(1_500));
    cluster.put("large", &"x".repeat(LARGE)).await;
}

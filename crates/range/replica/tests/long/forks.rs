//! A voter on a rolled-back disk lets a range commit two histories. The witness has the lost one.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_env::sim::SimDisk;
use holdfast_journal::GroupId;
use holdfast_kv::Command;
use holdfast_kv::command::{APPLY_VERSION, Configure};
use holdfast_model::{History, KeyspaceId, NodeId, RangeEpoch, ReplicaId, Span};
use holdfast_replica::ReadLevel;
use holdfast_runtime::sleep;

use crate::cluster::{Cluster, RANGE, deadline, put, read};
use crate::snapshots::write_until_purged;

/// The voter whose disk is rolled back.
const FORGETFUL: NodeId = NodeId(1);
/// The voter that commits the lost history with it.
const WITNESS: NodeId = NodeId(2);
/// The voter that is down meanwhile.
const ABSENT: NodeId = NodeId(3);
const LEARNER: NodeId = NodeId(4);

/// The two histories.
#[derive(Clone, Copy, Debug)]
struct Shape {
    lost_writes: usize,
    kept_writes: usize,
    /// Leadership transfers in the lost history, each of which raises its term.
    lost_transfers: usize,
    /// The leader of the kept history. `FORGETFUL` also wins the first term of the lost one.
    leader: NodeId,
    has_learner: bool,
}

const SHAPE: Shape =
    Shape { lost_writes: 3, kept_writes: 3, lost_transfers: 0, leader: ABSENT, has_learner: false };

/// A cluster in which `FORGETFUL` and `ABSENT` run, and the disks with the lost history.
struct Fork {
    cluster: Cluster,
    witness: SimDisk,
    learner: Option<SimDisk>,
}

fn replica_on(node: NodeId) -> ReplicaId {
    ReplicaId(1_000 + node.0)
}

/// Keeps a replica from campaigning; it still votes.
fn park(cluster: &Cluster, node: NodeId) {
    cluster.nodes[&node].replica.park();
}

async fn boot(cluster: &mut Cluster, node: NodeId, disk: SimDisk) {
    cluster.boot(node, replica_on(node), disk).await.unwrap();
}

/// Starts two voters, of which `leader` is elected.
async fn boot_pair(cluster: &mut Cluster, leader: (NodeId, SimDisk), other: (NodeId, SimDisk)) {
    boot(cluster, other.0, other.1).await;
    // Its boot delay passes while it is alone.
    sleep(Duration::from_secs(5)).await;
    park(cluster, other.0);
    boot(cluster, leader.0, leader.1).await;
    assert_eq!(cluster.leader().await.id(), leader.0);
    cluster.nodes[&other.0].replica.unpark();
}

/// Lets everything become durable, and then stops a node.
async fn stop(cluster: &mut Cluster, node: NodeId) -> SimDisk {
    cluster.nodes[&node].flush().await;
    cluster.crash(node, 100).await.1
}

async fn write(cluster: &Cluster, value: &str, count: usize) {
    for _ in 0..count {
        cluster.put("k", value).await;
    }
    cluster.settle().await;
}

async fn fork(shape: Shape) -> Fork {
    fork_at(shape, APPLY_VERSION).await
}

async fn fork_at(shape: Shape, apply_version: u32) -> Fork {
    let mut cluster = Cluster::start(3).await;
    let config = Configure::new(RANGE, KeyspaceId(1), Span::ALL, RangeEpoch(1), History::Manual);
    cluster.propose(&Command::single(config.with_apply_version(apply_version))).await;
    if shape.has_learner {
        boot(&mut cluster, LEARNER, SimDisk::new()).await;
        let leader = &cluster.leader().await.replica;
        let position = leader.membership().position.unwrap();
        leader.add_learner(replica_on(LEARNER), LEARNER, position).await.unwrap();
    }
    write(&cluster, "common", 1).await;
    let absent = stop(&mut cluster, ABSENT).await;
    let witness = stop(&mut cluster, WITNESS).await;
    let forgetful = stop(&mut cluster, FORGETFUL).await;
    let copy = forgetful.image(100, 7);

    boot_pair(&mut cluster, (FORGETFUL, forgetful), (WITNESS, witness)).await;
    for _ in 0..shape.lost_transfers {
        write(&cluster, "lost", 1).await;
        cluster.leader().await.replica.transfer_leader(None).await.unwrap();
    }
    write(&cluster, "lost", shape.lost_writes).await;
    let learner = if shape.has_learner { Some(stop(&mut cluster, LEARNER).await) } else { None };
    let witness = stop(&mut cluster, WITNESS).await;
    stop(&mut cluster, FORGETFUL).await;

    let (mut leader, mut other) = ((FORGETFUL, copy), (ABSENT, absent));
    if shape.leader == ABSENT {
        std::mem::swap(&mut leader, &mut other);
    }
    boot_pair(&mut cluster, leader, other).await;
    write(&cluster, "kept", shape.kept_writes).await;
    Fork { cluster, witness, learner }
}

fn forked(cluster: &Cluster) -> Vec<NodeId> {
    let failed =
        cluster.nodes.values().filter_map(|node| Some((node.id(), node.replica.failure()?)));
    failed.inspect(|(_, failure)| assert!(failure.is_fork, "{failure}")).map(|(id, _)| id).collect()
}

async fn assert_serves_no_lost_write(cluster: &Cluster, node: NodeId) {
    for level in [ReadLevel::Linearizable, ReadLevel::Lease] {
        let found = read(&cluster.nodes[&node], "k", level).await;
        assert!(found.is_err(), "{level:?} read at {node}: {found:?}");
    }
}

/// Checks that `node` ends without serving a read, keeps its data, and that the range continues.
async fn assert_is_retired(cluster: &Cluster, node: NodeId) {
    assert_serves_no_lost_write(cluster, node).await;
    cluster.pass(Duration::from_secs(10)).await;
    assert_eq!(forked(cluster), [node]);
    assert_eq!(cluster.nodes[&node].peek("k"), Some("lost".into()));
    cluster.put("after", "v").await;
    for sound in [FORGETFUL, ABSENT] {
        let found = read(&cluster.nodes[&sound], "k", ReadLevel::Linearizable).await;
        assert!(found.is_ok_and(|value| value.is_some_and(|value| value != "lost")));
    }
}

#[tokio::test(start_paused = true)]
async fn a_forked_voter_is_retired_whether_its_log_is_shorter_or_longer() {
    for (lost_writes, kept_writes) in [(3, 3), (1, 40), (40, 1)] {
        for is_leader_old in [false, true] {
            let shape = Shape { lost_writes, kept_writes, ..SHAPE };
            let Fork { mut cluster, witness, .. } = fork(shape).await;
            if is_leader_old {
                cluster.net.old.lock().extend([FORGETFUL, ABSENT]);
            }
            boot(&mut cluster, WITNESS, witness).await;
            assert_is_retired(&cluster, WITNESS).await;
            cluster.end().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_fork_with_equal_log_ids_is_detected() {
    for (lost_writes, kept_writes) in [(3, 3), (1, 40), (40, 1)] {
        let shape = Shape { lost_writes, kept_writes, leader: FORGETFUL, ..SHAPE };
        let Fork { mut cluster, witness, .. } = fork(shape).await;
        cluster.net.set_link(WITNESS, FORGETFUL, false);
        boot(&mut cluster, WITNESS, witness).await;
        let last_leader = |node| {
            let group = GroupId { range: RANGE, replica: replica_on(node) };
            let last = cluster.nodes[&node].journal.log_state(group).last.unwrap();
            (last.term, last.leader)
        };
        assert_eq!(last_leader(WITNESS), last_leader(FORGETFUL), "it has won one term twice");
        cluster.net.set_link(WITNESS, FORGETFUL, true);
        assert_is_retired(&cluster, WITNESS).await;
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_fork_in_the_purged_log_is_not_overwritten_by_a_snapshot() {
    for leader in [ABSENT, FORGETFUL] {
        let Fork { mut cluster, witness, .. } = fork(Shape { leader, ..SHAPE }).await;
        // The next leader has nothing left of the run in which the histories part.
        cluster.leader().await.replica.transfer_leader(None).await.unwrap();
        write_until_purged(&cluster, "filler").await;
        boot(&mut cluster, WITNESS, witness).await;
        assert_is_retired(&cluster, WITNESS).await;
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_forked_learner_is_retired() {
    let Fork { mut cluster, learner, .. } = fork(Shape { has_learner: true, ..SHAPE }).await;
    boot(&mut cluster, LEARNER, learner.unwrap()).await;
    assert_is_retired(&cluster, LEARNER).await;
}

#[tokio::test(start_paused = true)]
async fn a_fork_is_detected_in_a_sleeping_range_and_again_after_a_restart() {
    let Fork { mut cluster, mut witness, .. } = fork(SHAPE).await;
    for _ in 0..2 {
        cluster.pass(Duration::from_secs(10)).await;
        assert!(cluster.leader().await.replica.is_quiescent());
        boot(&mut cluster, WITNESS, witness).await;
        cluster.pass(Duration::from_secs(10)).await;
        assert_eq!(forked(&cluster), [WITNESS]);
        witness = cluster.crash(WITNESS, 0).await.1;
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_index_is_not_used_before_the_logs_are_compared() {
    let shape = Shape { lost_writes: 40, leader: FORGETFUL, ..SHAPE };
    let Fork { mut cluster, witness, .. } = fork(shape).await;
    cluster.net.cut_requests(FORGETFUL, WITNESS);
    boot(&mut cluster, WITNESS, witness).await;
    park(&cluster, WITNESS);
    assert_serves_no_lost_write(&cluster, WITNESS).await;
    assert!(cluster.net.read_indexes.load(Ordering::Relaxed) > 0, "it knows the leader");
}

#[tokio::test(start_paused = true)]
async fn a_forked_voter_with_the_newest_log_is_not_elected() {
    let Fork { mut cluster, witness, .. } = fork(Shape { lost_transfers: 4, ..SHAPE }).await;
    let absent = stop(&mut cluster, ABSENT).await;
    park(&cluster, FORGETFUL);
    boot(&mut cluster, WITNESS, witness).await;
    sleep(Duration::from_secs(10)).await;
    assert!(!cluster.nodes[&WITNESS].is_leader());
    assert_eq!(forked(&cluster), []);
    boot(&mut cluster, ABSENT, absent).await;
    assert_is_retired(&cluster, WITNESS).await;
}

#[tokio::test(start_paused = true)]
async fn a_fork_is_reported_even_if_neither_history_has_a_majority() {
    let Fork { mut cluster, witness, .. } = fork(SHAPE).await;
    let absent = stop(&mut cluster, ABSENT).await;
    boot(&mut cluster, WITNESS, witness).await;
    for _ in 0..3 {
        assert_serves_no_lost_write(&cluster, WITNESS).await;
        cluster.pass(Duration::from_secs(10)).await;
    }
    assert_eq!(forked(&cluster), []);
    let conflict = cluster.nodes[&FORGETFUL].replica.history_conflict().unwrap();
    assert!(conflict.contains("node 2") && conflict.contains("cluster recover"), "{conflict}");

    boot(&mut cluster, ABSENT, absent).await;
    assert_is_retired(&cluster, WITNESS).await;
    assert_eq!(cluster.nodes[&FORGETFUL].replica.history_conflict(), None);
}

#[tokio::test(start_paused = true)]
async fn a_stalemate_does_not_retire_the_majority() {
    let Fork { mut cluster, witness, .. } = fork(Shape { lost_transfers: 4, ..SHAPE }).await;
    let absent = stop(&mut cluster, ABSENT).await;
    boot(&mut cluster, WITNESS, witness).await;
    cluster.pass(Duration::from_secs(45)).await;
    boot(&mut cluster, ABSENT, absent).await;
    cluster.pass(Duration::from_secs(20)).await;
    assert_eq!(forked(&cluster), [WITNESS]);
}

#[tokio::test(start_paused = true)]
async fn a_deposed_leader_and_its_uncommitted_entries_are_no_fork() {
    let cluster = Cluster::start(3).await;
    let config = Configure::new(RANGE, KeyspaceId(1), Span::ALL, RangeEpoch(1), History::Manual);
    cluster.propose(&Command::single(config.with_apply_version(APPLY_VERSION))).await;
    for round in 0..5 {
        let old = cluster.leader().await;
        cluster.isolate(old.id(), true);
        let command = put("k", "uncommitted");
        assert!(old.replica.propose(&command, deadline()).await.is_err());
        cluster.propose_without(old.id(), &put("k", &round.to_string())).await;
        cluster.isolate(old.id(), false);
        let found = read(old, "k", ReadLevel::Linearizable).await;
        assert_eq!(found, Ok(Some(round.to_string().into())));
    }
    assert_eq!(forked(&cluster), []);
}

#[tokio::test(start_paused = true)]
async fn a_fork_with_equal_log_ids_is_detected_before_the_upgrade_is_finalized() {
    let shape = Shape { lost_writes: 20, kept_writes: 40, leader: FORGETFUL, ..SHAPE };
    let Fork { mut cluster, witness, .. } = fork_at(shape, APPLY_VERSION - 1).await;
    boot(&mut cluster, WITNESS, witness).await;
    cluster.pass(Duration::from_secs(10)).await;
    assert_eq!(forked(&cluster), [WITNESS]);
}

//! A replica that is made the only member of its range after the others are lost.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_env::sim::SimDisk;
use holdfast_kv::command::Advance;
use holdfast_kv::{Command, LogPosition};
use holdfast_model::{NodeId, ReplicaId, Revision};
use holdfast_replica::{ForcedRecovery, GroupId, ReadLevel, highest_term};
use holdfast_runtime::{sleep, spawn};

use crate::cluster::{Cluster, RANGE, configure, deadline, put, read};

const FLOOR: Revision = Revision(1_700_000_000_000_000);

fn force(term: u64) -> ForcedRecovery {
    ForcedRecovery {
        term,
        commands: vec![Command::single(Advance {
            floor: FLOOR.0,
            order: 0,
            outdates_leases: false,
        })],
    }
}

/// Ends all nodes, and returns the replica and the disk of `survivor`.
async fn lose_all_but(cluster: &mut Cluster, survivor: NodeId) -> (ReplicaId, SimDisk) {
    let others: Vec<NodeId> = cluster.nodes.keys().copied().filter(|id| *id != survivor).collect();
    for other in others {
        cluster.crash(other, 0).await;
    }
    cluster.crash(survivor, 0).await
}

/// Checks that `survivor` is the only member, serves `keys`, and writes above the floor.
async fn assert_alone(cluster: &Cluster, survivor: NodeId, keys: &[&str]) {
    let node = &cluster.nodes[&survivor];
    assert!(cluster.put("after", "v").await.point.revision > FLOOR);
    let membership = node.replica.membership();
    assert_eq!(membership.voters, [BTreeSet::from([node.replica_id()])]);
    assert_eq!((membership.members.len(), membership.committed), (1, true));
    for key in keys {
        assert!(read(node, key, ReadLevel::Linearizable).await.unwrap().is_some(), "{key} is lost");
    }
}

async fn position(cluster: &Cluster) -> LogPosition {
    sleep(Duration::from_millis(200)).await;
    cluster.leader().await.replica.membership().position.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_survivor_keeps_the_entries_that_it_does_not_know_to_be_committed() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("committed", "v").await;
    let leader = cluster.leader().await;
    let (survivor, replica) = (leader.id(), leader.replica.clone());
    cluster.isolate(survivor, true);
    spawn(async move { replica.propose(&put("in doubt", "v"), deadline()).await });
    sleep(Duration::from_millis(100)).await;
    assert_eq!(cluster.nodes[&survivor].peek("in doubt"), None);
    let (replica, disk) = lose_all_but(&mut cluster, survivor).await;
    cluster.boot_forced(survivor, replica, disk, Some(force(9))).await.unwrap();
    let node = &cluster.nodes[&survivor];
    assert_eq!(node.replica.reader().point().revision, FLOOR, "it is advanced before it serves");
    assert_alone(&cluster, survivor, &["committed", "in doubt"]).await;
    assert_eq!(node.replica.membership().position.unwrap().term.0, 9);
}

#[tokio::test(start_paused = true)]
async fn a_learner_can_be_the_survivor_and_takes_a_term_above_its_own() {
    let mut cluster = Cluster::start(3).await;
    let (learner, survivor) = (ReplicaId(1_004), NodeId(4));
    cluster.boot(survivor, learner, SimDisk::new()).await.unwrap();
    let planned_on = position(&cluster).await;
    cluster.leader().await.replica.add_learner(learner, survivor, planned_on).await.unwrap();
    cluster.put("k", "v").await;
    cluster.settle().await;
    let group = GroupId { range: RANGE, replica: learner };
    let term = highest_term(&cluster.nodes[&survivor].journal, group);
    let (replica, disk) = lose_all_but(&mut cluster, survivor).await;
    cluster.boot_forced(survivor, replica, disk, Some(force(0))).await.unwrap();
    assert_alone(&cluster, survivor, &["k"]).await;
    assert!(cluster.nodes[&survivor].replica.membership().position.unwrap().term.0 > term);
}

#[tokio::test(start_paused = true)]
async fn a_survivor_leaves_a_joint_membership_that_was_never_committed() {
    let mut cluster = Cluster::start(3).await;
    let (learner, host) = (ReplicaId(1_004), NodeId(4));
    cluster.boot(host, learner, SimDisk::new()).await.unwrap();
    let planned_on = position(&cluster).await;
    cluster.leader().await.replica.add_learner(learner, host, planned_on).await.unwrap();
    cluster.put("k", "v").await;
    let planned_on = position(&cluster).await;
    let leader = cluster.leader().await;
    let (survivor, replica) = (leader.id(), leader.replica.clone());
    let voters = [leader.replica_id(), cluster.follower().await.replica_id(), learner].into();
    spawn(async move { replica.change_voters(voters, planned_on).await });
    cluster.nodes.keys().for_each(|id| {
        cluster.net.slow_entries.lock().insert(*id, Duration::from_secs(60));
    });
    sleep(Duration::from_millis(400)).await;
    let membership = leader.replica.membership();
    assert!(membership.is_joint() && !membership.committed, "{membership:?}");
    let (replica, disk) = lose_all_but(&mut cluster, survivor).await;
    cluster.boot_forced(survivor, replica, disk, Some(force(9))).await.unwrap();
    assert_alone(&cluster, survivor, &["k"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_power_cut_at_any_write_leaves_a_replica_that_is_forced_or_can_be_forced_again() {
    let mut outcomes = BTreeSet::new();
    for micros in (0..4_000).step_by(500) {
        let mut cluster = Cluster::start(3).await;
        cluster.put("k", "v").await;
        let survivor = cluster.leader().await.id();
        let (replica, disk) = lose_all_but(&mut cluster, survivor).await;
        let image = disk.clone();
        let image = spawn(async move {
            sleep(Duration::from_micros(micros)).await;
            image.image(0, 0)
        });
        cluster.boot_forced(survivor, replica, disk, Some(force(9))).await.unwrap();
        let image = image.await.unwrap();
        cluster.crash(survivor, 0).await;
        cluster.boot(survivor, replica, image).await.unwrap();
        let is_forced = cluster.nodes[&survivor].replica.membership().members.len() == 1;
        outcomes.insert(is_forced);
        if !is_forced {
            sleep(Duration::from_millis(100)).await;
            let (_, disk) = cluster.crash(survivor, 0).await;
            cluster.boot_forced(survivor, replica, disk, Some(force(9))).await.unwrap();
        }
        assert_alone(&cluster, survivor, &["k"]).await;
        cluster.end().await;
    }
    assert_eq!(outcomes.len(), 2, "the cuts are before and after the membership is durable");
}

#[tokio::test(start_paused = true)]
async fn an_empty_replica_begins_configured_and_at_the_floor() {
    let mut cluster = Cluster::start(1).await;
    cluster.crash(NodeId(1), 0).await;
    let mut force = force(9);
    force.commands.insert(0, configure());
    cluster.boot_forced(NodeId(2), ReplicaId(1_002), SimDisk::new(), Some(force)).await.unwrap();
    assert_eq!(cluster.nodes[&NodeId(2)].replica.reader().compacted(), FLOOR);
    assert_alone(&cluster, NodeId(2), &["after"]).await;
    let (replica, disk) = cluster.crash(NodeId(2), 0).await;
    cluster.boot(NodeId(2), replica, disk).await.unwrap();
    assert_alone(&cluster, NodeId(2), &["after"]).await;
}

#[tokio::test(start_paused = true)]
async fn range_time_does_not_go_back_and_a_restart_is_not_mistaken_for_a_leader() {
    let mut cluster = Cluster::start(3).await;
    let before = cluster.put("k", "v").await.point.clock_ms;
    cluster.settle().await;
    let follower = cluster.follower().await;
    let survivor = follower.id();
    assert!(follower.replica.heard_ago().unwrap() < Duration::from_secs(1));
    let (replica, disk) = lose_all_but(&mut cluster, survivor).await;
    sleep(Duration::from_secs(60)).await;
    cluster.boot(survivor, replica, disk).await.unwrap();
    let restarted = &cluster.nodes[&survivor].replica;
    assert_eq!(restarted.heard_ago(), None);
    assert!(restarted.last_command_at_ms().await.unwrap().abs_diff(before) < 1_000);
    let (replica, disk) = cluster.crash(survivor, 0).await;
    cluster.boot_forced(survivor, replica, disk, Some(force(9))).await.unwrap();
    let after = cluster.put("k", "v").await.point.clock_ms;
    assert!((before + 50_000..before + 62_000).contains(&after), "{before} became {after}");
}

#[tokio::test(start_paused = true)]
async fn heartbeats_do_not_make_a_lagging_follower_look_current() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    cluster.settle().await;
    let follower = cluster.follower().await;
    cluster.net.slow_entries.lock().insert(follower.id(), Duration::from_secs(60));
    cluster.put("missed", "v").await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(follower.peek("missed"), None);
    assert_eq!(follower.replica.heard_ago(), None);
    cluster.net.slow_entries.lock().clear();
    sleep(Duration::from_secs(200)).await;
    assert!(follower.peek("missed").is_some() && follower.replica.heard_ago().is_some());
}

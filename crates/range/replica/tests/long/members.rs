//! Changes of a range's members.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_env::sim::SimDisk;
use holdfast_kv::LogPosition;
use holdfast_model::{KeyspaceId, NodeId, RangeDescriptor, RangeEpoch, ReplicaId, Span};
use holdfast_replica::{
    Error, GroupId, HostedReplica, MembershipInfo, ReadError, ReadLevel, Replica, ReplicationState,
};
use holdfast_runtime::{sleep, timeout};
use holdfast_wire::system::v1::ReplicaDescriptor;

use crate::cluster::{Cluster, Node, RANGE, read};

/// Returns the members and the position that set them, once one newer than `before` is committed.
async fn members(replica: &Replica, before: Option<LogPosition>) -> (MembershipInfo, LogPosition) {
    let committed = async {
        loop {
            let info = replica.membership();
            let news = info.position.filter(|position| Some(*position) > before);
            if let Some(position) = news.filter(|_| info.committed) {
                return (info, position);
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(10), committed).await.expect("a membership is committed")
}

fn ids<const N: usize>(ids: [u64; N]) -> BTreeSet<ReplicaId> {
    ids.map(ReplicaId).into()
}

fn is_refused(changed: &Result<(), Error>) -> bool {
    matches!(changed, Err(Error::Membership(_)))
}

/// Returns the replica of `node` as the rest of the node sees it.
fn hosted(node: &Node) -> HostedReplica {
    HostedReplica {
        group: GroupId { range: RANGE, replica: node.replica_id() },
        descriptor: ReplicaDescriptor::default(),
        range: RangeDescriptor {
            id: RANGE,
            keyspace: KeyspaceId(1),
            span: Span::ALL,
            epoch: RangeEpoch(1),
            membership_log: (0, 0),
            replicas: Vec::new(),
            leader: None,
            child: None,
        },
        replica: node.replica.clone(),
        engine: node.engine.clone(),
        journal: node.journal.clone(),
    }
}

#[tokio::test(start_paused = true)]
async fn learners_enter_in_one_entry_and_one_that_never_answers_can_be_removed() {
    let cluster = Cluster::start(3).await;
    let leader = &cluster.leader().await.replica;
    let (_, position) = members(leader, None).await;
    let learners = [(ReplicaId(1_004), NodeId(4)), (ReplicaId(1_005), NodeId(5))];
    leader.add_learners(learners.into(), position).await.unwrap();
    let (info, position) = members(leader, Some(position)).await;
    let known: BTreeSet<_> = info.members.into_keys().collect();
    assert_eq!(known, ids([1_001, 1_002, 1_003, 1_004, 1_005]));
    assert!(is_refused(&leader.remove_learner(ReplicaId(1_003), position).await), "it votes");
    leader.remove_learner(ReplicaId(1_005), position).await.unwrap();
    let (info, _) = members(leader, Some(position)).await;
    let known: BTreeSet<_> = info.members.into_keys().collect();
    assert_eq!(known, ids([1_001, 1_002, 1_003, 1_004]));
}

#[tokio::test(start_paused = true)]
async fn session_to_an_unresponsive_learner_ends_with_its_removal() {
    let mut cluster = Cluster::start(3).await;
    let (learner, node) = (ReplicaId(1_004), NodeId(4));
    cluster.boot(node, learner, SimDisk::new()).await.unwrap();
    let leader = cluster.leader().await;
    let (_, position) = members(&leader.replica, None).await;
    leader.replica.add_learner(learner, node, position).await.unwrap();
    cluster.settle().await;
    cluster.net.deafen(node);
    cluster.put("k", "v").await;
    let open = || cluster.net.sessions.load(Ordering::Relaxed);
    assert_eq!(open(), 3);
    let (_, position) = members(&leader.replica, Some(position)).await;
    leader.replica.remove_learner(learner, position).await.unwrap();
    sleep(Duration::from_millis(500)).await;
    assert_eq!(open(), 2);
}

#[tokio::test(start_paused = true)]
async fn proposing_the_same_voters_again_makes_every_older_plan_void() {
    let cluster = Cluster::start(3).await;
    let leader = &cluster.leader().await.replica;
    let (before, planned_on) = members(leader, None).await;
    let learner = [(ReplicaId(1_004), NodeId(4))];
    leader.add_learners(learner.into(), planned_on).await.unwrap();
    let (with_learner, position) = members(leader, Some(planned_on)).await;
    leader.change_voters(before.voters[0].clone(), position).await.unwrap();
    let (after, fence) = members(leader, Some(position)).await;
    assert!(fence > position);
    assert_eq!((after.voters, after.members), (with_learner.voters, with_learner.members));
    let late = [(ReplicaId(1_005), NodeId(5))];
    assert!(is_refused(&leader.add_learners(late.into(), position).await));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_leaves_hands_over_before_the_voters_change() {
    let cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let (info, position) = members(&old.replica, None).await;
    let staying: BTreeSet<_> =
        info.members.into_keys().filter(|id| *id != old.replica_id()).collect();
    assert!(is_refused(&old.replica.change_voters(staying.clone(), position).await));
    old.replica.transfer_leader(None).await.unwrap();
    let new = &cluster.leader_among(|id| id != old.id()).await.replica;
    // A new leader changes nothing before a quorum has answered it.
    cluster.put("k", "v").await;
    let (_, position) = members(new, None).await;
    let last = new.reader().point().index.0;
    new.change_voters(staying.clone(), position).await.unwrap();
    let (info, changed) = members(new, Some(position)).await;
    assert_eq!(info.voters, [staying]);
    assert_eq!(changed.index.0, last + 2, "a joint membership lies between");
}

#[tokio::test(start_paused = true)]
async fn a_change_that_no_voter_survives_is_finished_by_a_newcomer() {
    let mut cluster = Cluster::start(1).await;
    let (node, replica) = (NodeId(2), ReplicaId(1_002));
    cluster.boot(node, replica, SimDisk::new()).await.unwrap();
    let old = &cluster.leader().await.replica;
    let (_, position) = members(old, None).await;
    old.add_learners([(replica, node)].into(), position).await.unwrap();
    cluster.settle().await;
    let (_, position) = members(old, Some(position)).await;
    old.change_voters(ids([1_002]), position).await.unwrap();
    let (info, position) = members(old, Some(position)).await;
    assert_eq!(info.voters, [ids([1_001]), ids([1_002])]);
    let learners = [(ReplicaId(1_003), NodeId(3))].into();
    assert!(is_refused(&old.add_learners(learners, position).await), "that would finish it");
    assert!(is_refused(&old.finish_joint(position).await), "it leaves");
    assert_eq!(old.transfer_leader(Some(node)).await.unwrap(), replica);
    let new = &cluster.leader_among(|id| id == node).await.replica;
    // It knows that the change has begun, but changes nothing before a quorum has answered it.
    cluster.put("k", "v").await;
    let (info, position) = members(new, None).await;
    assert!(info.is_joint());
    new.finish_joint(position).await.unwrap();
    let (info, _) = members(new, Some(position)).await;
    assert_eq!((info.voters, info.members), (vec![ids([1_002])], [(replica, node)].into()));
    cluster.put("k", "v").await;
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_is_silent_or_seconds_behind_does_not_become_a_voter() {
    let mut cluster = Cluster::start(3).await;
    let (node, replica) = (NodeId(4), ReplicaId(1_004));
    cluster.boot(node, replica, SimDisk::new()).await.unwrap();
    let leader = &cluster.leader().await.replica;
    let (_, position) = members(leader, None).await;
    leader.add_learners([(replica, node)].into(), position).await.unwrap();
    cluster.settle().await;
    sleep(Duration::from_millis(500)).await;
    let (_, position) = members(leader, Some(position)).await;
    let voters = ids([1_001, 1_002, 1_003, 1_004]);
    cluster.isolate(node, true);
    assert!(is_refused(&leader.change_voters(voters.clone(), position).await), "it is silent");
    cluster.isolate(node, false);
    cluster.net.slow_entries.lock().insert(node, Duration::from_secs(3));
    cluster.put("k", "v").await;
    assert!(is_refused(&leader.change_voters(voters.clone(), position).await), "it is behind");
    cluster.net.slow_entries.lock().clear();
    cluster.settle().await;
    leader.change_voters(voters, position).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_a_voter_that_hears_its_leader_answers_for_its_range() {
    let mut cluster = Cluster::start(3).await;
    let (node, replica) = (NodeId(4), ReplicaId(1_004));
    cluster.boot(node, replica, SimDisk::new()).await.unwrap();
    let newcomer = &cluster.nodes[&node];
    let state = || {
        newcomer.replica.periodic_check();
        newcomer.replica.replication_state()
    };
    assert_eq!(state(), ReplicationState::Ineligible, "no leader knows it yet");
    let leader = &cluster.leader().await.replica;
    let (_, position) = members(leader, None).await;
    leader.add_learners([(replica, node)].into(), position).await.unwrap();
    cluster.settle().await;
    sleep(Duration::from_millis(500)).await;
    assert_eq!(state(), ReplicationState::Ineligible, "it is a learner");
    let (info, position) = members(leader, Some(position)).await;
    let (before, with_it) = (info.voters[0].clone(), info.members.into_keys().collect());
    leader.change_voters(with_it, position).await.unwrap();
    sleep(Duration::from_millis(500)).await;
    assert_eq!(state(), ReplicationState::Current);
    let (_, position) = members(leader, Some(position)).await;
    leader.change_voters(before, position).await.unwrap();
    // It does not learn through Raft that it was removed.
    let refused = read(newcomer, "k", ReadLevel::Linearizable).await;
    assert_eq!(refused, Err(ReadError::NotMember));
    sleep(Duration::from_secs(5)).await;
    assert_ne!(state(), ReplicationState::Current);
}

#[tokio::test(start_paused = true)]
async fn a_range_is_not_fully_replicated_before_a_node_that_restarts_has_opened_its_replica() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    // Until the leader knows that the others are level.
    sleep(Duration::from_secs(1)).await;
    let leader = hosted(cluster.leader().await);
    let connected = BTreeSet::from([1, 2, 3].map(NodeId));
    assert!(leader.is_fully_replicated(&connected));
    let restarting = cluster.follower().await.id();
    let (replica, disk) = cluster.crash(restarting, 0).await;
    sleep(Duration::from_secs(5)).await;
    assert!(!leader.is_fully_replicated(&connected), "its node is connected, and nothing more");
    cluster.boot(restarting, replica, disk).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    assert!(leader.is_fully_replicated(&connected));
}

#[tokio::test(start_paused = true)]
async fn a_slow_learner_that_keeps_pace_becomes_a_voter_under_load() {
    let mut cluster = Cluster::start(3).await;
    let (node, replica) = (NodeId(4), ReplicaId(1_004));
    cluster.boot(node, replica, SimDisk::new()).await.unwrap();
    let leader = &cluster.leader().await.replica;
    let (_, position) = members(leader, None).await;
    leader.add_learners([(replica, node)].into(), position).await.unwrap();
    let (_, position) = members(leader, Some(position)).await;
    cluster.settle().await;
    cluster.net.slow_entries.lock().insert(node, Duration::from_secs(2));
    let writes = async {
        loop {
            cluster.put("k", "v").await;
            sleep(Duration::from_millis(4_500)).await;
        }
    };
    let promoted = async {
        sleep(Duration::from_secs(20)).await;
        // The learner has just fallen two seconds behind again.
        let last = leader.status().last_log;
        while leader.status().last_log == last {
            sleep(Duration::from_millis(10)).await;
        }
        sleep(Duration::from_millis(100)).await;
        leader.change_voters(ids([1_001, 1_002, 1_003, 1_004]), position).await
    };
    tokio::select! {
        promoted = promoted => promoted.unwrap(),
        () = writes => {}
    }
}

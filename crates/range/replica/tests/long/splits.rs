//! A range that gives the upper half of its span to a child on the same nodes.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::sim::{self, Effect, Fault};
use holdfast_env::{Clock, Disk};
use holdfast_kv::command::{APPLY_VERSION, Configure, LeaseGrant};
use holdfast_kv::{At, Command, Operation};
use holdfast_model::{
    History, KeyspaceId, LeaseId, NodeId, RangeDescriptor, RangeEpoch, ReplicaDescriptor,
    ReplicaId, ReplicaRole, Span, position,
};
use holdfast_replica::{Error, ForcedRecovery, ReadLevel, ReadRequest, Replica, highest_term};
use holdfast_runtime::{Deadline, JoinHandle, sleep, spawn};
use holdfast_wire::peer::v1 as peer;

use crate::cluster::{Cluster, Node, RANGE, deadline, put};
use crate::contention::{finish, prepare};
use crate::family::{CHILD, child_on};
use crate::net::Walls;

const SECOND: Duration = Duration::from_secs(1);
const UPPER: Span = Span { start: 1 << 63, end: 0 };
const AFTER: RangeEpoch = RangeEpoch(2);

/// Returns the first key with `prefix` in the upper half, or in the lower one.
fn key(prefix: &str, is_upper: bool) -> String {
    let mut keys = (0..).map(|number| format!("{prefix}{number}"));
    keys.find(|key| UPPER.contains(position(key.as_bytes())) == is_upper).unwrap()
}

fn get(replica: &Replica, key: &str) -> Option<Bytes> {
    let found = replica.reader().get(&Bytes::copy_from_slice(key.as_bytes()), At::Current);
    found.unwrap().map(|entry| entry.value)
}

fn epoch(node: &Node) -> RangeEpoch {
    node.replica.reader().range_config().unwrap().epoch
}

fn child(node: &Node) -> Replica {
    node.family.child().unwrap()
}

fn block(node: &Node, is_blocked: bool) {
    node.family.is_blocked.store(is_blocked, Ordering::Relaxed);
}

fn publish(cluster: &Cluster) {
    cluster.nodes.values().for_each(|node| *node.family.published.lock() = Some(AFTER));
}

/// Lets the range split, writes a key in each half, and creates the empty children.
async fn prepared(cluster: Cluster) -> Cluster {
    let config = Configure::new(RANGE, KeyspaceId(1), Span::ALL, RangeEpoch(1), History::Manual);
    let config = config.with_apply_version(APPLY_VERSION).with_may_split(true);
    cluster.propose(&Command::single(config)).await;
    cluster.put(&key("old", true), "upper").await;
    cluster.put(&key("old", false), "lower").await;
    for node in cluster.nodes.values() {
        node.open_child().await;
    }
    cluster
}

async fn three() -> Cluster {
    prepared(Cluster::start(3).await).await
}

/// Begins the split on the leader.
async fn begin_split(cluster: &Cluster) -> JoinHandle<Result<(), Error>> {
    let leader = cluster.leader().await.replica.clone();
    let membership = leader.membership();
    let replicas = membership.members.values().map(|node| ReplicaDescriptor {
        id: child_on(*node).replica,
        node: *node,
        role: ReplicaRole::Voter,
    });
    let child = RangeDescriptor {
        id: CHILD,
        keyspace: KeyspaceId(1),
        span: UPPER,
        epoch: AFTER,
        membership_log: (0, 0),
        replicas: replicas.collect(),
        leader: None,
        child: None,
    };
    let planned_on = membership.position.unwrap();
    spawn(async move { leader.split(&child, RangeEpoch(1), planned_on, false).await })
}

async fn split(cluster: &Cluster) {
    begin_split(cluster).await.await.unwrap().unwrap();
}

/// Waits for `found` to return something.
async fn until<T>(what: &str, found: impl Fn() -> Option<T>) -> T {
    let deadline = Deadline::after(30 * SECOND);
    loop {
        if let Some(found) = found() {
            return found;
        }
        assert!(!deadline.has_passed(), "{what}");
        sleep(Duration::from_millis(1)).await;
    }
}

/// Returns the child's leader once it has committed an entry.
async fn child_leader(cluster: &Cluster) -> Replica {
    let leads = |child: &Replica| child.is_leader() && child.has_committed_since_split();
    until("the child has a leader", || cluster.nodes.values().map(child).find(leads)).await
}

/// Writes to the child, and checks that all its replicas have that and the upper half.
async fn assert_child_is_whole(cluster: &Cluster) {
    let new = key("new", true);
    child_leader(cluster).await.propose(&put(&new, "v"), deadline()).await.unwrap();
    for node in cluster.nodes.values() {
        let has_new = |child: &Replica| !child.is_empty() && get(child, &new).is_some();
        let child = until("the child catches up", || Some(child(node)).filter(has_new)).await;
        assert_eq!(get(&child, &key("old", true)).unwrap(), "upper");
        assert_eq!(child.reader().range_config().unwrap().span, UPPER);
    }
}

fn snapshots(cluster: &Cluster) -> usize {
    cluster.net.snapshots.load(Ordering::Relaxed)
}

/// Has `voter` vote for a candidate with an empty log.
async fn vote(voter: &Replica, term: u64) -> bool {
    let vote = Some(peer::Vote { term, node: 9_999, committed: false });
    let request = peer::VoteRequest { vote, ..peer::VoteRequest::default() };
    voter.handle_vote(request).await.unwrap().granted
}

#[tokio::test(start_paused = true)]
async fn both_halves_accept_writes_within_milliseconds_and_without_a_snapshot() {
    for nodes in [1, 3] {
        let cluster = prepared(Cluster::start(nodes).await).await;
        let (leader, began) = (cluster.leader().await, cluster.clock.monotonic());
        // Writes before and behind it must not share its entry.
        let (before, after) = (put(&key("a", true), "v"), put(&key("b", false), "v"));
        let splitting = begin_split(&cluster).await;
        let late = async {
            holdfast_runtime::yield_now().await;
            cluster.propose(&after).await
        };
        tokio::join!(cluster.propose(&before), late);
        splitting.await.unwrap().unwrap();
        let elected = child_leader(&cluster).await;
        let pause = cluster.clock.monotonic() - began;
        assert!(pause < Duration::from_millis(60), "{pause:?}");
        assert_eq!(elected.options().node, leader.id());
        assert!(get(&elected, &key("a", true)).is_some());
        assert_child_is_whole(&cluster).await;
        assert_eq!(leader.replica.await_epoch(AFTER, deadline()).await, Ok(AFTER));
        assert_eq!(leader.peek(&key("old", false)).unwrap(), "lower");
        assert_eq!(snapshots(&cluster), 0);
        split(&cluster).await;
        assert_eq!(epoch(leader), AFTER, "a repetition changes nothing");
    }
}

#[tokio::test(start_paused = true)]
async fn seeded_children_keep_their_votes_of_a_higher_term() {
    let cluster = three().await;
    for node in cluster.nodes.values() {
        assert!(vote(&child(node), 7).await, "an empty child votes");
    }
    // Until that election has timed out.
    sleep(SECOND).await;
    split(&cluster).await;
    let began = cluster.clock.monotonic();
    assert_eq!(child_leader(&cluster).await.leader().term.0, 8);
    assert!(cluster.clock.monotonic() - began < SECOND / 10, "there is no boot delay");
    assert_child_is_whole(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn empty_children_are_never_bootstrapped() {
    let cluster = three().await;
    let voters: BTreeMap<_, _> = cluster.nodes.keys().map(|n| (child_on(*n).replica, *n)).collect();
    child(cluster.leader().await).initialize(voters).await.unwrap();
    sleep(3 * SECOND).await;
    for node in cluster.nodes.values() {
        assert!(child(node).is_empty());
        assert_eq!(highest_term(&node.journal, child_on(node.id())), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn late_seeds_join_the_leader_that_empty_children_have_elected() {
    let cluster = three().await;
    let leader = cluster.leader().await;
    let followers = || cluster.nodes.values().filter(|node| node.id() != leader.id());
    followers().for_each(|node| block(node, true));
    split(&cluster).await;
    sleep(SECOND / 4).await;
    assert!(child(leader).is_leader() && !child(leader).has_committed_since_split());
    sleep(3 * SECOND).await;
    assert!(followers().all(|node| epoch(node) < AFTER), "the seed comes before the apply");
    followers().for_each(|node| block(node, false));
    assert_child_is_whole(&cluster).await;
    assert_eq!(snapshots(&cluster), 0);
}

#[tokio::test(start_paused = true)]
async fn children_that_are_not_seeded_get_a_snapshot_of_the_seed() {
    let cluster = three().await;
    let leader = cluster.leader().await;
    let followers: Vec<_> = cluster.nodes.values().filter(|n| n.id() != leader.id()).collect();
    followers.iter().for_each(|node| block(node, true));
    followers[0].family.is_skipped.store(true, Ordering::Relaxed);
    split(&cluster).await;
    sleep(8 * SECOND).await;
    assert!(!child(followers[0]).is_empty(), "it has no reason to wait");
    assert!(child(followers[1]).is_empty(), "it waits for its parent");
    assert_child_is_whole(&cluster).await;
    // The late split finds children with data.
    followers.iter().for_each(|node| block(node, false));
    cluster.settle().await;
    assert!(followers.iter().all(|node| get(&child(node), &key("new", true)).is_some()));
}

#[tokio::test(start_paused = true)]
async fn node_opens_its_parent_before_the_child_that_it_still_has_to_seed() {
    let mut cluster = three().await;
    let late = cluster.follower().await.id();
    block(&cluster.nodes[&late], true);
    split(&cluster).await;
    // The journal records the commit with later entries.
    cluster.put(&key("later", false), "v").await;
    cluster.put(&key("later", false), "v").await;
    sleep(SECOND).await;
    let (replica, disk) = cluster.crash(late, 0).await;
    let began = cluster.clock.monotonic();
    cluster.boot(late, replica, disk).await.unwrap();
    assert!(cluster.clock.monotonic() - began < SECOND);
    assert_child_is_whole(&cluster).await;
    assert_eq!(snapshots(&cluster), 0);
}

#[tokio::test(start_paused = true)]
async fn upper_half_survives_power_cuts_throughout_a_split() {
    let mut seen = [false; 2];
    for cut in (1..).step_by(5) {
        let mut cluster = prepared(Cluster::start_on_segments(1, 512 << 10).await).await;
        let id = cluster.leader().await.id();
        let disk = cluster.nodes[&id].disk.clone();
        disk.cut_power_at(Some(disk.counters().mutations + cut));
        drop(begin_split(&cluster).await);
        sleep(SECOND / 10).await;
        let is_cut = disk.is_cut();
        let (replica, disk) = cluster.crash(id, if cut % 2 == 1 { 0 } else { 100 }).await;
        cluster.boot(id, replica, disk).await.unwrap();
        seen[usize::from(child(&cluster.nodes[&id]).is_empty())] = true;
        split(&cluster).await;
        assert_child_is_whole(&cluster).await;
        cluster.end().await;
        if !is_cut {
            break;
        }
    }
    assert_eq!(seen, [true; 2], "power was cut before and after the switch");
}

#[tokio::test(start_paused = true)]
async fn seed_waits_for_disk_space_and_leaves_no_links_behind() {
    let cluster = prepared(Cluster::start(1).await).await;
    let node = cluster.leader().await;
    let is_of_child = |path: &std::path::Path| path.to_string_lossy().contains("child");
    node.disk.inject(Fault::new(sim::Operation::Write, Effect::Enospc).on(is_of_child).forever());
    node.replica.reject_new_data(true);
    let splitting = begin_split(&cluster).await;
    sleep(3 * SECOND).await;
    assert!(epoch(node) < AFTER && node.replica.failure().is_none());
    node.disk.remove_faults();
    splitting.await.unwrap().unwrap();
    assert_child_is_whole(&cluster).await;
    let left = node.disk.list("/node".as_ref()).unwrap();
    assert!(left.iter().all(|path| holdfast_lsm::staged_for(path).is_none()), "{left:?}");
}

#[tokio::test(start_paused = true)]
async fn parent_that_waits_for_a_seed_serves_no_lease_read_and_can_be_stopped() {
    let cluster = three().await;
    let leader = cluster.leader().await;
    block(leader, true);
    let splitting = begin_split(&cluster).await;
    child_leader(&cluster).await.propose(&put(&key("old", true), "new"), deadline()).await.unwrap();
    let request = ReadRequest::new(ReadLevel::Lease, Deadline::after(SECOND));
    assert!(leader.replica.read(&request).await.is_err(), "it would return the old value");
    leader.replica.stop().await;
    sleep(SECOND / 100).await;
    assert!(leader.replica.has_released_engine() && leader.replica.failure().is_none());
    assert!(splitting.await.unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn no_leader_changes_the_members_between_a_split_and_its_publication() {
    let cluster = three().await;
    let (first, next) = (cluster.leader().await, cluster.follower().await);
    let planned_on = first.replica.membership().position.unwrap();
    let add = |node: &Node| {
        let leader = node.replica.clone();
        spawn(async move { leader.add_learner(ReplicaId(1_009), NodeId(9), planned_on).await })
    };
    block(next, true);
    split(&cluster).await;
    assert!(matches!(add(first).await.unwrap(), Err(Error::Membership(_))));
    first.replica.transfer_leader(Some(next.id())).await.unwrap();
    sleep(SECOND / 10).await;
    let adding = add(next);
    sleep(SECOND).await;
    assert_eq!(next.replica.membership().position, Some(planned_on), "the split is not applied");
    block(next, false);
    assert!(matches!(adding.await.unwrap(), Err(Error::Membership(_))));
    publish(&cluster);
    add(next).await.unwrap().unwrap();
    let added = next.replica.membership().position.unwrap();
    assert_eq!(next.replica.applied_membership_index(), Some(added.index));
}

#[tokio::test(start_paused = true)]
async fn snapshot_of_the_parent_waits_for_the_map_and_not_for_an_entry() {
    let mut cluster = three().await;
    let (leader, behind) = (cluster.leader().await.id(), cluster.follower().await.id());
    let other = cluster.nodes.keys().copied().find(|id| ![leader, behind].contains(id)).unwrap();
    let (replica, disk) = cluster.crash(behind, 0).await;
    for _ in 0..12 {
        cluster.put(&key("large", false), &"v".repeat(100 << 10)).await;
    }
    cluster.nodes[&leader].flush().await;
    sleep(3 * SECOND).await;
    split(&cluster).await;
    cluster.nodes[&leader].flush().await;
    cluster.boot(behind, replica, disk).await.unwrap();
    sleep(3 * SECOND).await;
    assert_eq!(snapshots(&cluster), 0);
    cluster.crash(other, 0).await;
    publish(&cluster);
    let reached = cluster.nodes[&behind].replica.await_epoch(AFTER, Deadline::after(20 * SECOND));
    assert_eq!(reached.await, Ok(AFTER));
    assert!(child(&cluster.nodes[&behind]).is_empty(), "its parent has skipped the split");
    cluster.nodes[&behind].family.is_skipped.store(true, Ordering::Relaxed);
    assert_child_is_whole(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn child_continues_the_range_time_of_its_parent_and_renews_its_leases() {
    let hour = 3_600 * SECOND;
    let cluster = prepared(Cluster::start_with_walls(Walls::Behind(hour)).await).await;
    *cluster.net.walls.lock() = Walls::Disagree;
    let leases = vec![LeaseId::new(0, 1), LeaseId::new(UPPER.start, 1)];
    for lease in &leases {
        cluster
            .propose(&Command::single(Operation::LeaseGrant(LeaseGrant::new(lease.0, 60_000))))
            .await;
    }
    let parent = &cluster.leader().await.replica;
    cluster.nodes.values().for_each(|node| block(node, true));
    let splitting = begin_split(&cluster).await;
    sleep(SECOND / 4).await;
    cluster.nodes.values().for_each(|node| block(node, false));
    splitting.await.unwrap().unwrap();
    let renewed = parent.renew(leases.clone(), deadline()).await.unwrap().renewals;
    assert_eq!((renewed[0].is_foreign, renewed[0].ttl_ms), (false, 60_000));
    assert_eq!((renewed[1].is_foreign, renewed[1].ttl_ms), (true, 0));
    let child = child_leader(&cluster).await;
    assert!(child.range_time_ms().abs_diff(parent.range_time_ms()) <= 2);
    let renewed = child.renew(vec![leases[1]], deadline()).await.unwrap().renewals;
    assert_eq!(renewed[0].ttl_ms, 60_000);
}

#[tokio::test(start_paused = true)]
async fn forced_replica_seeds_its_child_before_it_applies_the_split_in_its_log() {
    let mut cluster = three().await;
    let survivor = cluster.follower().await.id();
    block(&cluster.nodes[&survivor], true);
    split(&cluster).await;
    sleep(SECOND / 10).await;
    let others: Vec<_> = cluster.nodes.keys().copied().filter(|id| *id != survivor).collect();
    for other in others {
        cluster.crash(other, 0).await;
    }
    let node = &cluster.nodes[&survivor];
    node.replica.stop().await;
    node.flush().await;
    block(node, false);
    let force = ForcedRecovery { term: 9, commands: Vec::new() };
    let forced = Replica::open_forced(node.replica.options().clone(), node.deps.clone(), force);
    assert_eq!(forced.await.unwrap().reader().range_config().unwrap().epoch, AFTER);
    assert_eq!(get(&child(node), &key("old", true)).unwrap(), "upper");
}

#[tokio::test(start_paused = true)]
async fn survivor_without_a_child_drops_its_split_and_keeps_the_upper_half() {
    let cluster = three().await;
    let node = cluster.leader().await;
    let _splitting = begin_split(&cluster).await;
    cluster.isolate(node.id(), true);
    sleep(SECOND / 10).await;
    node.replica.stop().await;
    node.flush().await;
    let (replica, own) = (&node.replica, child_on(node.id()));
    let lower = Span { start: 0, end: UPPER.start };
    assert!(!replica.drop_childless_split(Span::ALL, |child| child == own).await.unwrap());
    assert!(!replica.drop_childless_split(lower, |_| false).await.unwrap());
    assert!(replica.drop_childless_split(Span::ALL, |_| false).await.unwrap());
    let force = ForcedRecovery { term: 9, commands: Vec::new() };
    let forced = Replica::open_forced(replica.options().clone(), node.deps.clone(), force);
    let forced = forced.await.unwrap();
    assert_eq!(forced.reader().range_config().unwrap().span, Span::ALL);
    assert_eq!(get(&forced, &key("old", true)).unwrap(), "upper");
}

#[tokio::test(start_paused = true)]
async fn split_waits_for_parts_and_prepares_wait_for_the_split() {
    let cluster = three().await;
    let leader = cluster.leader().await;
    cluster.propose(&prepare(1, "a")).await;
    let index = leader.replica.reader().point().index;
    // The part counts as stuck after 15 s.
    for hold_ms in [100, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 1_000, 1_000] {
        let began = cluster.clock.monotonic();
        assert!(matches!(begin_split(&cluster).await.await.unwrap(), Err(Error::Membership(_))));
        assert!((cluster.clock.monotonic() - began).as_millis().abs_diff(hold_ms) < 5);
    }
    assert_eq!(leader.replica.reader().point().index, index, "no split was proposed");
    leader.replica.propose(&prepare(2, "b"), deadline()).await.expect("the hold has ended");

    let split = begin_split(&cluster).await;
    cluster.propose(&finish(1, Some(true))).await;
    let late = prepare(3, "c").planned_for(epoch(leader));
    let (late, ()) = tokio::join!(leader.replica.propose(&late, deadline()), async {
        sleep(SECOND / 20).await;
        assert!(!leader.replica.reader().parts().contains(3), "the `Prepare` waits");
        cluster.propose(&finish(2, None)).await;
        split.await.unwrap().unwrap();
    });
    assert!(!leader.replica.reader().has_parts(), "its plan is outdated: {late:?}");
    assert_eq!(epoch(leader), AFTER);
    cluster.end().await;
}

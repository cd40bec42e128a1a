//! Ranges that have nothing to do: they cost no heartbeats, and keep every promise.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_env::sim::SimDisk;
use holdfast_kv::Command;
use holdfast_kv::command::Put;
use holdfast_model::{NodeId, ReplicaId};
use holdfast_replica::ReadLevel;
use holdfast_runtime::sleep;

use crate::cluster::{Cluster, Node, deadline, put, read};
use crate::elections::serves_nothing_after;

/// Time after which a range without requests sleeps.
const CALM: Duration = Duration::from_secs(4);

/// Whether no replica has ticks, not even the leader.
fn sleeps(cluster: &Cluster) -> bool {
    cluster.nodes.values().all(|node| node.replica.status().parked)
}

/// Returns three nodes whose range sleeps.
async fn sleeping() -> Cluster {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "old").await;
    cluster.pass(CALM).await;
    assert!(sleeps(&cluster));
    cluster
}

fn heartbeats(cluster: &Cluster) -> usize {
    cluster.net.heartbeats.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn a_range_with_nothing_to_do_sends_no_heartbeats_and_keeps_its_leader() {
    let cluster = sleeping().await;
    let (leader, before) = (cluster.leader().await.replica.leader(), heartbeats(&cluster));
    cluster.pass(Duration::from_secs(60)).await;
    assert_eq!(heartbeats(&cluster), before);
    for node in cluster.nodes.values() {
        assert_eq!(node.replica.leader().leader, leader.leader);
        assert_eq!(node.replica.leader().term, leader.term);
        assert!(node.replica.is_led(), "{}", node.id());
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_sleeps_only_once_it_knows_that_the_others_hold_its_log() {
    let cluster = Cluster::start(3).await;
    let (leader, slow) = (cluster.leader().await, cluster.follower().await);
    slow.journal_stalls.send_replace(true);
    cluster.put("k", "v").await;
    cluster.pass(CALM).await;
    assert_eq!(slow.peek("k"), Some("v".into()), "it applies what it has yet to sync");
    assert!(!leader.replica.status().parked, "its answer is due");
    slow.journal_stalls.send_replace(false);
    cluster.pass(CALM).await;
    assert!(sleeps(&cluster));
    let status = leader.replica.status();
    assert!(status.followers.values().all(|matched| *matched == status.last_log), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_range_answers_its_first_request_at_once() {
    let cluster = sleeping().await;
    let levels = [ReadLevel::Linearizable, ReadLevel::Lease, ReadLevel::Follower];
    for node in cluster.nodes.values() {
        for level in levels {
            let began = cluster.clock.monotonic();
            assert_eq!(read(node, "k", level).await, Ok(Some("old".into())), "{level:?}");
            let took = cluster.clock.monotonic() - began;
            assert!(took < Duration::from_millis(50), "{level:?} at {}: {took:?}", node.id());
            // Bounds are proven for a while after a follower read.
            cluster.pass(4 * CALM).await;
            assert!(sleeps(&cluster), "after a read at {level:?}");
        }
    }
    let (leader, began) = (cluster.leader().await, cluster.clock.monotonic());
    leader.replica.propose(&put("k", "new"), deadline()).await.unwrap();
    let took = cluster.clock.monotonic() - began;
    assert!(took < Duration::from_millis(50), "an entry took {took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_linearizable_read_costs_a_sleeping_range_at_most_its_own_round() {
    for (by_round, heartbeats_each) in [(false, 0), (true, 2)] {
        let cluster = sleeping().await;
        cluster.net.refuses_confirmations.store(by_round, Ordering::Relaxed);
        let (leader, before) = (cluster.leader().await.replica.leader(), heartbeats(&cluster));
        for node in cluster.nodes.values().cycle().take(12) {
            assert_eq!(read(node, "k", ReadLevel::Linearizable).await, Ok(Some("old".into())));
            cluster.pass(Duration::from_secs(1)).await;
        }
        assert_eq!(heartbeats(&cluster) - before, 12 * heartbeats_each);
        assert_eq!(cluster.leader().await.replica.leader(), leader);
        assert!(sleeps(&cluster));
    }
}

#[tokio::test(start_paused = true)]
async fn a_range_that_is_kept_awake_needs_no_round_before_a_write() {
    let mut cluster = Cluster::start(3).await;
    cluster.net.awake_ranges.store(1, Ordering::Relaxed);
    for id in (1..=3).map(NodeId) {
        let (replica, disk) = cluster.crash(id, 100).await;
        cluster.boot(id, replica, disk).await.unwrap();
    }
    cluster.pass(2 * CALM).await;
    assert!(sleeps(&cluster), "the entries of a new leader keep the range awake");
    cluster.put("k", "old").await;
    cluster.pass(2 * CALM).await;
    let rounds = || cluster.net.urgent_heartbeats.load(Ordering::Relaxed);
    let before = rounds();
    cluster.put("k", "new").await;
    assert_eq!(rounds(), before);
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_leader_repeats_the_lost_heartbeats_of_a_read() {
    let cluster = sleeping().await;
    let (leader, began) = (cluster.leader().await, cluster.clock.monotonic());
    cluster.net.refuses_confirmations.store(true, Ordering::Relaxed);
    cluster.net.lost_heartbeats.lock().extend(cluster.nodes.keys());
    let reading = async {
        assert_eq!(read(leader, "k", ReadLevel::Linearizable).await, Ok(Some("old".into())));
        cluster.clock.monotonic() - began
    };
    let (took, ()) = futures_util::join!(reading, cluster.pass(CALM));
    assert!(took < Duration::from_millis(900), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn no_linearizable_read_is_stale_after_a_sleeping_leader_was_replaced() {
    let cluster = sleeping().await;
    let old = cluster.leader().await.id();
    cluster.isolate(old, true);
    cluster.report_lost(old);
    serves_nothing_after(&cluster, old, &[ReadLevel::Linearizable]).await;
}

#[tokio::test(start_paused = true)]
async fn a_key_expires_in_a_range_that_sleeps() {
    let cluster = Cluster::start(3).await;
    let with_ttl = Put { key: "k".into(), value: "v".into(), ttl_ms: 20_000, ..Put::default() };
    cluster.propose(&Command::single(with_ttl)).await;
    cluster.pass(Duration::from_millis(19_500)).await;
    assert!(sleeps(&cluster));
    assert!(cluster.nodes.values().all(|node| node.peek("k").is_some()));
    cluster.pass(Duration::from_secs(1)).await;
    assert!(cluster.nodes.values().all(|node| node.peek("k").is_none()));
}

#[tokio::test(start_paused = true)]
async fn no_lease_read_is_stale_after_a_sleeping_leader_was_replaced() {
    let cluster = sleeping().await;
    let old = cluster.leader().await.id();
    cluster.isolate(old, true);
    cluster.report_lost(old);
    serves_nothing_after(&cluster, old, &[ReadLevel::Lease]).await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_does_not_hear_a_sleeping_leader_deposes_nobody() {
    let cluster = sleeping().await;
    let (leader, deaf) = (cluster.leader().await.id(), cluster.follower().await.id());
    let before = cluster.nodes[&leader].replica.leader();
    cluster.net.set_link(leader, deaf, false);
    cluster.nodes[&deaf].replica.peer_lost(leader);
    cluster.pass(Duration::from_secs(10)).await;
    assert_eq!(cluster.nodes[&leader].replica.leader(), before);
    assert!(cluster.nodes[&leader].replica.status().parked, "the others let it sleep");
    cluster.net.set_link(leader, deaf, true);
    cluster.nodes[&deaf].replica.peer_back(leader);
    cluster.pass(2 * CALM).await;
    assert_eq!(cluster.nodes[&leader].replica.leader(), before);
    assert!(sleeps(&cluster));
}

#[tokio::test(start_paused = true)]
async fn a_change_of_members_that_is_given_up_leaves_no_heartbeat_in_a_hurry() {
    let cluster = sleeping().await;
    let leader = cluster.leader().await;
    let planned = leader.replica.membership().position.unwrap();
    // It has woken the range, and waits for a quorum.
    let changing = leader.replica.add_learner(ReplicaId(1_004), NodeId(4), planned);
    assert!(futures_util::future::poll_immediate(changing).await.is_none());
    cluster.pass(Duration::from_millis(500)).await;
    let urgent = || cluster.net.urgent_heartbeats.load(Ordering::Relaxed);
    let before = (urgent(), heartbeats(&cluster));
    cluster.pass(Duration::from_secs(1)).await;
    assert_eq!(urgent(), before.0);
    assert!(heartbeats(&cluster) > before.1, "the range is still awake");
}

/// Lets time pass until a node other than `old` leads.
async fn elected_without(cluster: &Cluster, old: NodeId) -> Duration {
    let began = cluster.clock.monotonic();
    let leads = |node: &Node| node.is_leader() && node.id() != old;
    while !cluster.nodes.values().any(leads) {
        cluster.pass(Duration::from_millis(50)).await;
        assert!(
            cluster.clock.monotonic() - began < Duration::from_secs(20),
            "no other leader is elected"
        );
    }
    cluster.clock.monotonic() - began
}

#[tokio::test(start_paused = true)]
async fn the_place_of_a_sleeping_leader_is_taken_as_soon_as_that_of_any_other() {
    for (is_reported, most_ms) in [(true, 1_200), (false, 2_500)] {
        let mut cluster = sleeping().await;
        let old = cluster.leader().await.id();
        cluster.crash(old, 0).await;
        if is_reported {
            cluster.report_lost(old);
        }
        let took = elected_without(&cluster, old).await;
        assert!(
            took < Duration::from_millis(most_ms),
            "reported: {is_reported}, no leader for {took:?}"
        );
        cluster.put("k", "new").await;
        assert!(!cluster.leader().await.replica.is_quiescent(), "it has just written");
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_that_is_read_after_the_loss_of_its_node_does_not_prevent_a_quick_election() {
    for heard_for in [Duration::from_millis(250), Duration::from_secs(15)] {
        let mut cluster = sleeping().await;
        let old = cluster.leader().await.id();
        cluster.report_lost(old);
        sleep(Duration::from_millis(100)).await;
        cluster.pass(heard_for).await;
        cluster.crash(old, 0).await;
        let took = elected_without(&cluster, old).await;
        assert!(took < Duration::from_millis(800), "after {heard_for:?}, no leader for {took:?}");
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_restarts_wakes_its_leader_and_all_sleep_again() {
    let mut cluster = sleeping().await;
    let (leader, restarting) = (cluster.leader().await.id(), cluster.follower().await.id());
    let before = cluster.nodes[&leader].replica.leader();
    let (replica, disk) = cluster.crash(restarting, 0).await;
    cluster.pass(2 * CALM).await;
    assert!(sleeps(&cluster), "one that is away keeps no range awake");
    let sent = heartbeats(&cluster);
    cluster.boot(restarting, replica, disk).await.unwrap();
    cluster.pass(2 * CALM).await;
    assert!(heartbeats(&cluster) > sent && sleeps(&cluster));
    assert_eq!(cluster.nodes[&leader].replica.leader(), before);
    assert_eq!(cluster.nodes[&restarting].peek("k"), Some("old".into()));
}

#[tokio::test(start_paused = true)]
async fn a_member_of_an_earlier_release_keeps_its_leader_awake_and_in_office() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let leader = cluster.leader().await;
    let (before, old) = (leader.replica.leader(), cluster.follower().await.id());
    cluster.net.old.lock().insert(old);
    cluster.pass(Duration::from_secs(20)).await;
    assert!(!leader.replica.status().parked);
    assert_eq!(cluster.leader().await.replica.leader(), before);
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_range_takes_in_another_replica_and_hands_over_to_it() {
    let mut cluster = Cluster::start(1).await;
    cluster.put("k", "v").await;
    cluster.pass(CALM).await;
    assert!(sleeps(&cluster), "the only replica needs no support");
    let (node, replica) = (NodeId(2), ReplicaId(1_002));
    cluster.boot(node, replica, SimDisk::new()).await.unwrap();
    let leader = cluster.leader().await;
    let planned = leader.replica.membership().position.unwrap();
    leader.replica.add_learner(replica, node, planned).await.unwrap();
    cluster.pass(CALM).await;
    assert!(leader.replica.status().parked, "the learner has everything");
    assert_eq!(cluster.nodes[&node].peek("k"), Some("v".into()));
    let planned = leader.replica.membership().position.unwrap();
    let voters = [leader.replica_id(), replica].into();
    leader.replica.change_voters(voters, planned).await.unwrap();
    cluster.pass(CALM).await;
    assert!(sleeps(&cluster));
    assert_eq!(leader.replica.transfer_leader(Some(node)).await.ok(), Some(replica));
    cluster.put("k", "w").await;
}

#[tokio::test(start_paused = true)]
async fn a_sleeping_range_whose_successor_does_not_take_over_is_led_again() {
    let cluster = sleeping().await;
    let (leader, slow) = (cluster.leader().await, cluster.follower().await);
    let term = leader.replica.leader().term;
    // It answers, and cannot save its vote.
    slow.journal_stalls.send_replace(true);
    let handing_over = leader.replica.transfer_leader(Some(slow.id()));
    let (to, ()) = futures_util::join!(handing_over, cluster.pass(Duration::from_secs(10)));
    assert_ne!(to.ok(), Some(slow.replica_id()));
    let leads = |node: &Node| node.is_leader() && node.replica.leader().term > term;
    assert!(cluster.nodes.values().any(leads));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_slept_in_an_earlier_term_is_not_taken_for_cut_off_when_it_leads_again() {
    let cluster = sleeping().await;
    let first = cluster.leader().await;
    first.replica.transfer_leader(None).await.unwrap();
    cluster.pass(Duration::from_secs(10)).await;
    let second = cluster.leader().await;
    assert_ne!(second.id(), first.id());
    let handing_over = second.replica.transfer_leader(Some(first.id()));
    // It leads for some milliseconds before the first answer arrives.
    let looking = async {
        for _ in 0..100 {
            assert!(!first.is_leader() || first.replica.is_led());
            sleep(Duration::from_millis(1)).await;
        }
    };
    let (to, ()) = futures_util::join!(handing_over, looking);
    assert_eq!(to.ok(), Some(first.replica_id()));
}

#[tokio::test(start_paused = true)]
async fn no_key_expires_early_because_its_range_has_slept() {
    let mut cluster = Cluster::start_on_clocks([100, 110, 110]).await;
    let right = NodeId(1);
    let leader = cluster.leader().await;
    if leader.id() != right {
        leader.replica.transfer_leader(Some(right)).await.unwrap();
    }
    let with_ttl = Put { key: "k".into(), value: "v".into(), ttl_ms: 60_000, ..Put::default() };
    cluster.propose(&Command::single(with_ttl)).await;
    let began = cluster.clock.monotonic();
    cluster.pass(Duration::from_secs(40)).await;
    assert!(sleeps(&cluster) && cluster.nodes[&right].is_leader());
    cluster.crash(right, 0).await;
    cluster.report_lost(right);
    elected_without(&cluster, right).await;
    // The next leader's clock is fast: it may gain a second and a half, but not those of the sleep.
    cluster.pass(Duration::from_millis(56_500) - (cluster.clock.monotonic() - began)).await;
    assert_eq!(read(cluster.leader().await, "k", ReadLevel::Lease).await, Ok(Some("v".into())));
}

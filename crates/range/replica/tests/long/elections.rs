//! Changes of leaders: failover, votes after a restart, transfers, parked tickers.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::Clock;
use holdfast_env::sim::SimDisk;
use holdfast_kv::Command;
use holdfast_kv::command::Put;
use holdfast_model::{NodeId, ReplicaId};
use holdfast_replica::{Error, ReadLevel, ReplicaOptions, ReplicationState, Role};
use holdfast_runtime::{sleep, spawn, timeout};
use holdfast_wire::peer::v1 as peer;

use crate::cluster::{Cluster, deadline, elect_late, put, read};

pub fn vote(term: u64, candidate: ReplicaId, pre_vote: bool, transfer: bool) -> peer::VoteRequest {
    peer::VoteRequest {
        vote: Some(peer::Vote { term, node: candidate.0, committed: false }),
        last_log_id: Some(peer::LogId { term: u64::MAX, leader: u64::MAX, index: u64::MAX }),
        leadership_transfer: transfer,
        pre_vote,
        transfer_from: None,
    }
}

#[tokio::test(start_paused = true)]
async fn after_the_leader_dies_the_others_elect_one_soon_and_lose_nothing() {
    let mut cluster = Cluster::start(3).await;
    for i in 0..20 {
        cluster.put(&format!("k{i}"), "v").await;
    }
    let old = cluster.leader().await.id();
    cluster.crash(old, 0).await;
    let began = cluster.clock.monotonic();
    cluster.report_lost(old);
    cluster.put("after", "v").await;
    let took = cluster.clock.monotonic() - began;
    assert!(took < Duration::from_millis(1_200), "no write for {took:?}");
    let leader = cluster.leader().await;
    assert_eq!(read(leader, "k19", ReadLevel::Linearizable).await, Ok(Some("v".into())));
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_is_saving_its_vote_does_not_depose_the_leader_it_elects() {
    for sync_ms in (10..=140).step_by(10) {
        let mut cluster = Cluster::start(3).await;
        cluster.put("k", "v").await;
        cluster.settle().await;
        let old = cluster.leader().await;
        let (old, term) = (old.id(), old.replica.leader().term.0);
        cluster.crash(old, 0).await;
        cluster.report_lost(old);
        let stall = |is_stalled| {
            for node in cluster.nodes.values() {
                node.journal_stalls.send_replace(is_stalled);
            }
        };
        for _ in 0..2_000 / sync_ms {
            stall(true);
            sleep(Duration::from_millis(sync_ms)).await;
            stall(false);
            sleep(Duration::from_millis(1)).await;
        }
        let elected = cluster.leader().await.replica.leader().term.0;
        assert_eq!(elected, term + 1, "with syncs of {sync_ms} ms");
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn voters_keep_their_turns_however_late_the_last_message_of_the_leader_comes() {
    for late_ms in (0..=120).step_by(10) {
        let mut cluster = Cluster::start(3).await;
        cluster.put("k", "v").await;
        let old = cluster.leader().await.id();
        cluster.report_lost(old);
        sleep(Duration::from_millis(late_ms)).await;
        cluster.put("k", "last").await;
        cluster.crash(old, 0).await;
        // An election takes less time than lies between two turns.
        *cluster.net.delay.lock() = Duration::from_millis(10);
        sleep(Duration::from_secs(2)).await;
        let first = cluster.nodes.values().min_by_key(|node| node.replica_id()).unwrap();
        assert!(first.is_leader(), "the last message came {late_ms} ms after the loss");
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_was_lost_again_and_again_leads_to_one_campaign() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let old = cluster.leader().await.id();
    for _ in 0..100 {
        cluster.nodes.values().for_each(|node| node.replica.peer_back(old));
        cluster.report_lost(old);
        sleep(Duration::from_millis(40)).await;
    }
    cluster.crash(old, 0).await;
    let before = cluster.net.votes.load(Ordering::Relaxed);
    cluster.put("after", "v").await;
    let asked = cluster.net.votes.load(Ordering::Relaxed) - before;
    assert!(asked <= 8, "{asked} requests for votes");
}

#[tokio::test(start_paused = true)]
async fn without_the_hint_an_ordinary_election_takes_the_dead_leaders_place() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let old = cluster.leader().await.id();
    cluster.crash(old, 0).await;
    let began = cluster.clock.monotonic();
    cluster.put("after", "v").await;
    let took = cluster.clock.monotonic() - began;
    assert!(took < Duration::from_millis(2_500), "no write for {took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_heard_but_hears_nobody_is_replaced() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let old = cluster.leader().await.id();
    cluster.net.deafen(old);
    let began = cluster.clock.monotonic();
    cluster.propose_without(old, &put("after", "v")).await;
    let took = cluster.clock.monotonic() - began;
    assert!(took < Duration::from_millis(2_500), "no write for {took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lost_connection_to_a_living_leader_deposes_nobody() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let before = leader.replica.leader();
    for _ in 0..10 {
        cluster.report_lost(leader.id());
        sleep(Duration::from_millis(300)).await;
        for node in cluster.nodes.values() {
            node.replica.peer_back(leader.id());
        }
    }
    assert_eq!(cluster.leader().await.replica.leader(), before);
}

#[tokio::test(start_paused = true)]
async fn a_round_trip_longer_than_a_heartbeat_interval_deposes_no_leader() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let leader = cluster.leader().await;
    let before = leader.replica.leader();
    // An answer takes 300 ms, and a heartbeat is due every 250 ms.
    *cluster.net.delay.lock() = Duration::from_millis(149);
    for _ in 0..10 {
        // Long enough for the lease to depend on heartbeats alone.
        sleep(Duration::from_secs(2)).await;
        leader.replica.propose(&put("k", "w"), deadline()).await.unwrap();
    }
    assert_eq!(leader.replica.leader(), before);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_voter_keeps_its_vote_until_old_leases_have_run_out() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let follower = cluster.follower().await;
    let (id, candidate) = (follower.id(), ReplicaId(4_711));
    let (replica, disk) = cluster.crash(id, 0).await;
    // It is cut off after its restart, so only its own memory could keep the lease.
    for other in [1, 2, 3].map(NodeId) {
        cluster.net.set_link(id, other, false);
    }
    cluster.boot(id, replica, disk).await.unwrap();
    let restarted = &cluster.nodes[&id].replica;
    for pre_vote in [true, false] {
        let refused = restarted.handle_vote(vote(50, candidate, pre_vote, false)).await;
        assert!(matches!(refused, Err(Error::Stopped(_))), "{refused:?}");
    }
    sleep(restarted.options().timings.boot_delay()).await;
    sleep(Duration::from_millis(10)).await;
    let granted = restarted.handle_vote(vote(50, candidate, false, false)).await.unwrap();
    assert!(granted.granted, "{granted:?}");
}

#[tokio::test(start_paused = true)]
async fn a_handing_over_of_leadership_does_not_wait_for_the_boot_delay() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let follower = cluster.follower().await;
    let id = follower.id();
    let next_term = follower.replica.leader().term.0 + 1;
    let (replica, disk) = cluster.crash(id, 0).await;
    cluster.boot(id, replica, disk).await.unwrap();
    let restarted = &cluster.nodes[&id].replica;
    sleep(Duration::from_millis(1)).await;
    let request = vote(next_term, ReplicaId(4_711), false, true);
    let granted = restarted.handle_vote(request).await.unwrap();
    assert!(granted.granted, "{granted:?}");
}

/// Checks that the cut-off leader `old` serves no read once its successor has changed the key.
async fn serves_nothing_after_it_was_replaced(cluster: &Cluster, old: NodeId) {
    serves_nothing_after(cluster, old, &[ReadLevel::Lease, ReadLevel::Linearizable]).await;
}

/// Does the same for reads at `levels` alone.
pub async fn serves_nothing_after(cluster: &Cluster, old: NodeId, levels: &[ReadLevel]) {
    let mut replaced = false;
    for _ in 0..400 {
        let new = cluster.nodes.values().find(|n| n.is_leader() && n.id() != old);
        if let Some(new) = new.filter(|_| !replaced) {
            replaced = new.replica.propose(&put("k", "new"), deadline()).await.is_ok();
        }
        if replaced {
            let soon = holdfast_runtime::Deadline::after(Duration::from_millis(1));
            for level in levels {
                let request = holdfast_replica::ReadRequest::new(*level, soon);
                let served = cluster.nodes[&old].replica.read(&request).await.is_ok();
                assert!(!served, "the old leader serves {level:?} after it was replaced");
            }
        }
        sleep(Duration::from_millis(5)).await;
    }
    assert!(replaced, "the other two went on");
}

#[tokio::test(start_paused = true)]
async fn no_read_is_stale_while_a_voter_restarts_beside_a_cut_off_leader() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("k", "old").await;
    let old = cluster.leader().await.id();
    let restarting = cluster.follower().await.id();
    // The voter that now forgets its lease has just answered the leader.
    let (replica, disk) = cluster.crash(restarting, 0).await;
    cluster.isolate(old, true);
    cluster.net.set_link(old, restarting, false);
    cluster.boot(restarting, replica, disk).await.unwrap();
    cluster.report_lost(old);
    serves_nothing_after_it_was_replaced(&cluster, old).await;
}

/// Returns a cluster whose leader has a slow clock, while those of the other nodes are fast.
async fn led_by_the_slow() -> (Cluster, NodeId) {
    let cluster = Cluster::start_on_clocks([90, 110, 110]).await;
    cluster.put("k", "old").await;
    let slow = NodeId(1);
    let leader = cluster.leader().await;
    if leader.id() != slow {
        leader.replica.transfer_leader(Some(slow)).await.unwrap();
    }
    cluster.put("k", "old").await;
    sleep(Duration::from_secs(2)).await;
    assert!(cluster.nodes[&slow].is_leader());
    (cluster, slow)
}

#[tokio::test(start_paused = true)]
async fn no_read_is_stale_while_the_voter_that_alone_heard_the_leader_restarts() {
    let (mut cluster, slow) = led_by_the_slow().await;
    let [deaf, restarting] = [2, 3].map(NodeId);
    // The deaf voter would vote for any candidate; the leader has its lease from the other one.
    cluster.net.set_link(slow, deaf, false);
    sleep(Duration::from_secs(3)).await;
    assert!(cluster.nodes[&slow].is_leader());
    let (replica, disk) = cluster.crash(restarting, 0).await;
    cluster.net.set_link(slow, restarting, false);
    cluster.boot(restarting, replica, disk).await.unwrap();
    cluster.report_lost(slow);
    serves_nothing_after_it_was_replaced(&cluster, slow).await;
}

#[tokio::test(start_paused = true)]
async fn no_read_is_stale_while_the_leaders_clock_is_slow_and_the_others_fast() {
    let (cluster, slow) = led_by_the_slow().await;
    cluster.isolate(slow, true);
    cluster.report_lost(slow);
    serves_nothing_after_it_was_replaced(&cluster, slow).await;
}

#[tokio::test(start_paused = true)]
async fn no_linearizable_read_is_stale_where_a_leaders_clock_stands_still() {
    let cluster = Cluster::start_on_clocks([100, 100, 100]).await;
    cluster.put("k", "old").await;
    let old = cluster.leader().await.id();
    cluster.isolate(old, true);
    // By this clock, all other nodes have answered just now, whenever it is read.
    cluster.clocks[&old].freeze();
    cluster.report_lost(old);
    serves_nothing_after(&cluster, old, &[ReadLevel::Linearizable]).await;
}

#[tokio::test(start_paused = true)]
async fn no_vote_is_taken_back_wherever_the_power_goes() {
    let mut granted_first = 0;
    for cut in 1..12 {
        let mut cluster = Cluster::start(3).await;
        cluster.put("k", "v").await;
        let id = cluster.follower().await.id();
        for other in [1, 2, 3].map(NodeId) {
            cluster.net.set_link(id, other, false);
        }
        // Its lease ends, and its pending writes finish.
        sleep(Duration::from_secs(2)).await;
        let node = &cluster.nodes[&id];
        node.disk.cut_power_at(Some(node.disk.counters().mutations + cut));
        let asked = node.replica.handle_vote(vote(50, ReplicaId(4_712), false, false));
        let answer = timeout(Duration::from_secs(1), asked).await;
        let first = answer.is_ok_and(|answer| answer.is_ok_and(|answer| answer.granted));
        granted_first += u32::from(first);
        let (replica, disk) = cluster.crash(id, 0).await;
        cluster.boot(id, replica, disk).await.unwrap();
        let restarted = &cluster.nodes[&id].replica;
        sleep(restarted.options().timings.boot_delay() * 2).await;
        // Votes are ordered by term, then by candidate: this one is lower.
        let answer = restarted.handle_vote(vote(50, ReplicaId(4_711), false, false)).await;
        let second = answer.unwrap().granted;
        assert!(!(first && second), "it has forgotten its vote, power cut at write {cut}");
        cluster.end().await;
    }
    assert!(granted_first > 0, "no vote was given before the power went");
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_does_not_hear_the_leader_deposes_nobody() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let (leader, deaf) = (cluster.leader().await.id(), cluster.follower().await.id());
    let before = cluster.nodes[&leader].replica.leader();
    cluster.net.set_link(leader, deaf, false);
    for _ in 0..10 {
        sleep(Duration::from_millis(500)).await;
        cluster.put("k", "w").await;
    }
    cluster.net.set_link(leader, deaf, true);
    sleep(Duration::from_secs(3)).await;
    cluster.settle().await;
    assert_eq!(cluster.leader().await.replica.leader(), before);
}

#[tokio::test(start_paused = true)]
async fn leadership_goes_where_it_is_sent() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    for target in [2, 3, 1].map(NodeId) {
        let leader = cluster.leader().await;
        if leader.id() == target {
            continue;
        }
        let began = cluster.clock.monotonic();
        let new = leader.replica.transfer_leader(Some(target)).await.unwrap();
        assert_eq!(new, cluster.nodes[&target].replica_id());
        cluster.put("k", &format!("{target}")).await;
        let stalled = cluster.clock.monotonic() - began;
        assert!(stalled < Duration::from_millis(500), "no write for {stalled:?}");
        assert_eq!(cluster.leader().await.id(), target);
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_is_not_sent_to_who_cannot_take_it() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let unknown = leader.replica.transfer_leader(Some(NodeId(9))).await;
    assert!(matches!(unknown, Err(Error::Membership(_))), "{unknown:?}");
    let follower = cluster.follower().await;
    let not_leading = follower.replica.transfer_leader(None).await;
    assert!(matches!(not_leading, Err(Error::NotLeader { .. })), "{not_leading:?}");
    cluster.put("k", "v").await;
}

#[tokio::test(start_paused = true)]
async fn leadership_is_not_sent_to_who_still_waits_for_large_values() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let (leader, slow) = (cluster.leader().await, cluster.follower().await);
    let before = leader.replica.leader();
    slow.journal_stalls.send_replace(true);
    for key in ["large", "larger"] {
        cluster.put(key, &"x".repeat(1_000_000)).await;
    }
    let refused = leader.replica.transfer_leader(Some(slow.id())).await;
    assert!(matches!(refused, Err(Error::Timeout(_))), "{refused:?}");
    assert_eq!(leader.replica.leader(), before, "the range has no leader meanwhile");
    cluster.put("k", "w").await;
    slow.journal_stalls.send_replace(false);
    cluster.settle().await;
    leader.replica.transfer_leader(Some(slow.id())).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn leadership_is_not_sent_to_a_voter_whose_disk_hangs() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let (leader, hung) = (cluster.leader().await, cluster.follower().await);
    hung.journal_stalls.send_replace(true);
    cluster.put("k", "w").await;
    let refused = leader.replica.transfer_leader(Some(hung.id())).await;
    assert!(matches!(refused, Err(Error::Timeout(_))), "{refused:?}");
    leader.replica.propose(&put("k", "x"), deadline()).await.expect("it leads as before");
}

#[tokio::test(start_paused = true)]
async fn leadership_is_not_sent_to_a_voter_that_does_not_answer() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let leader = cluster.leader().await;
    // Until the leader knows that the others are level.
    sleep(Duration::from_secs(1)).await;
    let mut others = cluster.nodes.values().filter(|node| node.id() != leader.id());
    let (deaf, other) = (others.next().unwrap(), others.next().unwrap());
    cluster.net.deafen(deaf.id());
    let refused = leader.replica.transfer_leader(Some(deaf.id())).await;
    assert!(matches!(refused, Err(Error::Timeout(_))), "{refused:?}");
    let found = read(leader, "k", ReadLevel::Linearizable).await;
    assert_eq!(found, Ok(Some("v".into())), "it leads as before");
    assert_eq!(leader.replica.transfer_leader(None).await.ok(), Some(other.replica_id()));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_hears_nobody_is_replaced_while_it_tries_to_hand_over() {
    let cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    // Until the leader knows that the others are level.
    sleep(Duration::from_secs(1)).await;
    let (old, heir) = (cluster.leader().await, cluster.follower().await.id());
    cluster.net.deafen(old.id());
    let began = cluster.clock.monotonic();
    let replica = old.replica.clone();
    let handing_over = spawn(async move {
        loop {
            let refused = replica.transfer_leader(Some(heir)).await;
            assert!(matches!(refused, Err(Error::Timeout(_))), "{refused:?}");
        }
    });
    cluster.propose_without(old.id(), &put("after", "v")).await;
    let took = cluster.clock.monotonic() - began;
    // The old leader is silent twice within this time, and an election takes one silence.
    assert!(took < Duration::from_secs(6), "no write for {took:?}");
    handing_over.abort();
}

/// Makes heartbeats so rare that, for seconds, a leader does not learn of a later vote by itself.
fn beat_rarely(options: &mut ReplicaOptions) {
    elect_late(options);
    options.timings.heartbeat = Duration::from_secs(3);
}

#[tokio::test(start_paused = true)]
async fn leadership_is_not_sent_to_a_voter_that_has_voted_for_another() {
    let cluster = Cluster::start_tuned(3, beat_rarely).await;
    cluster.put("k", "v").await;
    let leader = cluster.leader().await;
    // Until the leader knows that the others are level: it then prefers the first one.
    sleep(Duration::from_secs(2)).await;
    let mut others = cluster.nodes.values().filter(|node| node.id() != leader.id());
    let (first, second) = (others.next().unwrap(), others.next().unwrap());
    let later = vote(leader.replica.leader().term.0 + 1, ReplicaId(1), false, true);
    assert!(first.replica.handle_vote(later).await.unwrap().granted);
    let began = cluster.clock.monotonic();
    let next = leader.replica.transfer_leader(None).await.unwrap();
    let took = cluster.clock.monotonic() - began;
    assert_eq!(next, second.replica_id());
    assert!(took < Duration::from_millis(400), "no leader for {took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_has_heard_no_leader_since_its_start_takes_over() {
    let mut cluster = Cluster::start_tuned(3, elect_late).await;
    cluster.put("k", "v").await;
    // Until the leader knows that the others are level.
    sleep(Duration::from_secs(1)).await;
    let (leader, heir) = (cluster.leader().await.id(), cluster.follower().await.id());
    let (replica, disk) = cluster.crash(heir, 0).await;
    cluster.net.set_link(leader, heir, false);
    cluster.boot(heir, replica, disk).await.unwrap();
    cluster.net.set_link(leader, heir, true);
    assert!(!cluster.nodes[&heir].replica.is_led(), "it has heard from a leader");
    let next = cluster.nodes[&leader].replica.transfer_leader(Some(heir)).await;
    assert_eq!(next.ok(), Some(replica));
}

#[tokio::test(start_paused = true)]
async fn a_voter_is_asked_again_to_take_over_if_the_request_is_lost() {
    let cluster = Cluster::start_tuned(3, elect_late).await;
    cluster.put("k", "v").await;
    let (leader, heir) = (cluster.leader().await, cluster.follower().await);
    cluster.net.lost_transfers.lock().insert(heir.id());
    let next = leader.replica.transfer_leader(Some(heir.id())).await.unwrap();
    assert_eq!(next, heir.replica_id());
    cluster.put("k", "w").await;
}

#[tokio::test(start_paused = true)]
async fn another_voter_is_asked_if_the_first_one_does_not_take_over() {
    let cluster = Cluster::start_tuned(3, elect_late).await;
    cluster.put("k", "v").await;
    let leader = cluster.leader().await;
    // Until the leader knows that the others are level: it then asks them in this order.
    sleep(Duration::from_secs(1)).await;
    let mut others = cluster.nodes.values().filter(|node| node.id() != leader.id());
    let (first, second) = (others.next().unwrap(), others.next().unwrap());
    cluster.net.lost_transfers.lock().insert(first.id());
    let next = leader.replica.transfer_leader(None).await.unwrap();
    assert_eq!(next, second.replica_id());
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_is_slow_to_take_over_deposes_no_other_that_has() {
    for is_last in [false, true] {
        let cluster = Cluster::start(3).await;
        cluster.put("k", "v").await;
        let leader = cluster.leader().await;
        // Until the leader knows that the others are level.
        sleep(Duration::from_secs(1)).await;
        let mut others = cluster.nodes.values().filter(|node| node.id() != leader.id());
        let slow = if is_last { others.next_back() } else { others.next() }.unwrap();
        // If it is asked, it cannot save its vote.
        slow.journal_stalls.send_replace(true);
        let next = leader.replica.transfer_leader(None).await.unwrap();
        assert_ne!(next, slow.replica_id());
        cluster.put("k", "w").await;
        let before = cluster.leader().await.replica.leader();
        slow.journal_stalls.send_replace(false);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(cluster.leader().await.replica.leader(), before, "the last one: {is_last}");
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn parked_followers_stay_followers_and_wake_when_the_leader_falls_silent() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let leader = cluster.leader().await.id();
    for _ in 0..30 {
        cluster.nodes.values().for_each(|node| node.replica.periodic_check());
        sleep(Duration::from_millis(100)).await;
    }
    for node in cluster.nodes.values() {
        assert_eq!(node.replica.status().parked, node.id() != leader, "{}", node.id());
    }
    assert_eq!(cluster.leader().await.id(), leader);
    cluster.crash(leader, 0).await;
    let mut elected = false;
    for _ in 0..40 {
        cluster.nodes.values().for_each(|node| node.replica.periodic_check());
        elected |= cluster.nodes.values().any(|node| node.is_leader());
        sleep(Duration::from_millis(100)).await;
    }
    assert!(elected);
}

#[tokio::test(start_paused = true)]
async fn all_nodes_lose_power_at_once_and_everything_acknowledged_is_there() {
    let mut cluster = Cluster::start(3).await;
    for i in 0..100 {
        cluster.put(&format!("k{i}"), &format!("v{i}")).await;
    }
    let ids: Vec<_> = cluster.nodes.keys().copied().collect();
    let mut images = Vec::new();
    for id in ids {
        let (replica, disk) = cluster.crash(id, 0).await;
        images.push((id, replica, disk));
    }
    for (id, replica, disk) in images {
        cluster.boot(id, replica, disk).await.unwrap();
    }
    let leader = cluster.leader().await;
    assert_eq!(read(leader, "k0", ReadLevel::Linearizable).await, Ok(Some("v0".into())));
    for i in 0..100 {
        assert_eq!(leader.peek(&format!("k{i}")), Some(format!("v{i}").into()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_with_a_time_to_live_is_gone_soon_after_it_without_any_traffic() {
    let cluster = Cluster::start(3).await;
    let with_ttl = Put { key: "k".into(), value: "v".into(), ttl_ms: 2_000, ..Put::default() };
    cluster.propose(&Command::single(with_ttl)).await;
    sleep(Duration::from_millis(1_900)).await;
    let leader = cluster.leader().await;
    assert_eq!(read(leader, "k", ReadLevel::Linearizable).await, Ok(Some("v".into())));
    sleep(Duration::from_millis(210)).await;
    for node in cluster.nodes.values() {
        assert_eq!(read(node, "k", ReadLevel::Linearizable).await, Ok(None), "{}", node.id());
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_of_the_leaders_wall_clock_ends_no_time_to_live() {
    let mut cluster = Cluster::start_on_clocks([100, 100, 100]).await;
    let with_ttl = Put { key: "k".into(), value: "v".into(), ttl_ms: 20_000, ..Put::default() };
    cluster.propose(&Command::single(with_ttl)).await;
    let leader = cluster.leader().await.id();
    cluster.clocks[&leader].set_ahead(Duration::from_secs(3_600));
    cluster.put("other", "v").await;
    sleep(Duration::from_secs(1)).await;
    for node in cluster.nodes.values() {
        let found = read(node, "k", ReadLevel::Linearizable).await;
        assert_eq!(found, Ok(Some("v".into())), "{}", node.id());
    }
    // The next leader goes on from range time.
    cluster.crash(leader, 0).await;
    cluster.report_lost(leader);
    cluster.put("other", "w").await;
    let leader = cluster.leader().await;
    assert_eq!(read(leader, "k", ReadLevel::Linearizable).await, Ok(Some("v".into())));
}

#[tokio::test(start_paused = true)]
async fn range_time_never_goes_back_across_leaders() {
    let mut cluster = Cluster::start(3).await;
    let mut last = 0;
    for round in 0..4 {
        for i in 0..5 {
            let clock_ms = cluster.put(&format!("{round}-{i}"), "v").await.point.clock_ms;
            assert!(clock_ms >= last, "{clock_ms} after {last}");
            last = clock_ms;
            sleep(Duration::from_millis(300)).await;
        }
        let id = cluster.leader().await.id();
        let (replica, disk) = cluster.crash(id, 0).await;
        cluster.report_lost(id);
        cluster.boot(id, replica, disk).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_learner_becomes_a_voter_and_a_stale_plan_is_refused() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    let (node, replica) = (NodeId(4), ReplicaId(1_004));
    cluster.boot(node, replica, SimDisk::new()).await.unwrap();
    let leader = cluster.leader().await;
    let planned = leader.replica.membership().position.unwrap();
    let voters: BTreeSet<_> = [1_001, 1_002, 1_004].map(ReplicaId).into();
    let stranger = leader.replica.change_voters(voters.clone(), planned).await;
    assert!(matches!(stranger, Err(Error::Membership(_))), "{stranger:?}");
    leader.replica.add_learner(replica, node, planned).await.unwrap();
    let stale = leader.replica.add_learner(ReplicaId(1_005), NodeId(5), planned).await;
    assert!(matches!(stale, Err(Error::Membership(_))), "{stale:?}");
    cluster.settle().await;
    sleep(Duration::from_millis(500)).await;
    let stale = leader.replica.change_voters(voters.clone(), planned).await;
    assert!(matches!(stale, Err(Error::Membership(_))), "{stale:?}");
    let planned = leader.replica.membership().position.unwrap();
    leader.replica.change_voters(voters.clone(), planned).await.unwrap();
    let info = cluster.leader().await.replica.membership();
    assert_eq!((info.voters, info.committed), (vec![voters], true));
    cluster.put("k", "w").await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.nodes[&node].peek("k"), Some(Bytes::from("w")));
    assert!(cluster.nodes[&node].replica.leader().role != Role::Learner);
}

#[tokio::test(start_paused = true)]
async fn a_learner_that_lags_does_not_become_a_voter() {
    let mut cluster = Cluster::start(3).await;
    let (node, replica) = (NodeId(4), ReplicaId(1_004));
    cluster.boot(node, replica, SimDisk::new()).await.unwrap();
    cluster.isolate(node, true);
    let leader = cluster.leader().await;
    let planned = leader.replica.membership().position.unwrap();
    leader.replica.add_learner(replica, node, planned).await.unwrap();
    for i in 0..600 {
        cluster.put(&format!("k{i}"), "v").await;
    }
    let planned = leader.replica.membership().position.unwrap();
    let voters: BTreeSet<_> = [1_001, 1_002, 1_003, 1_004].map(ReplicaId).into();
    let early = leader.replica.change_voters(voters.clone(), planned).await;
    assert!(matches!(early, Err(Error::Membership(_))), "{early:?}");
    cluster.isolate(node, false);
    cluster.settle().await;
    sleep(Duration::from_millis(500)).await;
    leader.replica.change_voters(voters, planned).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn what_a_deposed_leader_says_keeps_nobody_from_campaigning() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    cluster.settle().await;
    let leader = cluster.leader().await.id();
    let follower = cluster.follower().await.id();
    let term = cluster.nodes[&follower].replica.leader().term.0;
    cluster.crash(leader, 0).await;
    // A leader from before the crashed one keeps sending heartbeats.
    let replica = cluster.nodes[&follower].replica.clone();
    let speaking = spawn(async move {
        loop {
            let vote = Some(peer::Vote { term: term - 1, node: 1_009, committed: true });
            let append = peer::AppendRequest { vote, ..Default::default() };
            let answer = replica.handle_heartbeat(append).await.unwrap();
            assert_eq!(answer.kind(), peer::append_response::Kind::HigherVote);
            replica.periodic_check();
            sleep(Duration::from_millis(50)).await;
        }
    });
    sleep(Duration::from_millis(450)).await;
    assert!(!cluster.nodes[&follower].replica.status().parked, "its own leader is silent");
    cluster.leader_among(|id| id != leader).await;
    speaking.abort();
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_was_just_opened_does_not_count_as_cut_off() {
    let mut cluster = Cluster::start(3).await;
    cluster.put("k", "v").await;
    cluster.settle().await;
    let follower = cluster.follower().await.id();
    cluster.isolate(follower, true);
    let (replica, disk) = cluster.crash(follower, 100).await;
    cluster.boot(follower, replica, disk).await.unwrap();
    let opened = &cluster.nodes[&follower].replica;
    // Its clock shows a quarter of an hour, and it has heard from no leader since it was opened.
    sleep(Duration::from_millis(100)).await;
    opened.periodic_check();
    assert!(*opened.led_watch().borrow());
    assert_eq!(opened.replication_state(), ReplicationState::Current);
    assert!(!opened.is_led(), "the leader that it remembers may be gone");
    sleep(Duration::from_secs(5)).await;
    opened.periodic_check();
    assert!(!*opened.led_watch().borrow());
    assert_eq!(opened.replication_state(), ReplicationState::CutOff);
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_is_cut_off_does_not_take_its_range_for_led() {
    let cluster = Cluster::start(3).await;
    let (old, follower) = (cluster.leader().await.id(), cluster.follower().await.id());
    for alone in [old, follower] {
        cluster.settle().await;
        assert!(cluster.nodes.values().all(|node| node.replica.is_led()));
        cluster.isolate(alone, true);
        cluster.leader_among(|id| id != alone).await;
        sleep(Duration::from_secs(5)).await;
        for node in cluster.nodes.values() {
            node.replica.periodic_check();
            let is_led = node.replica.is_led();
            assert_eq!(is_led, node.id() != alone, "{}", node.id());
            assert_eq!(*node.replica.led_watch().borrow(), is_led);
            // It still reports the leader it knew.
            assert!(node.replica.leader().leader.is_some());
        }
        cluster.isolate(alone, false);
        sleep(Duration::from_secs(5)).await;
    }
}

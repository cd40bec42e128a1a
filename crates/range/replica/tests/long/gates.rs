//! The gate of a consistent cut: one test for each rule that keeps a cut consistent.

use std::time::Duration;

use holdfast_kv::command::Mark;
use holdfast_replica::{
    Committed, CutGate, MarkError, PROPOSALS_WAITING_MAX, PendingMark, ProposeError, ReadLevel,
};
use holdfast_runtime::{Deadline, JoinHandle, sleep, spawn, timeout};

use crate::cluster::{Cluster, Node, deadline, elect_late, put, read};

/// A hold that does not end during a test.
const LONG: Duration = Duration::from_secs(60);
/// Time in which a write commits unless something holds it back.
const MOMENT: Duration = Duration::from_millis(100);

async fn close(node: &Node, gate: &CutGate) -> PendingMark {
    let mark = Mark { holder: "nightly".into(), cut: 7, keep_ms: 3_600_000, retain_cut: 0 };
    node.replica.close_gate(gate, mark).await.unwrap()
}

fn write(node: &Node, key: &str) -> JoinHandle<Result<Committed, ProposeError>> {
    let (replica, command) = (node.replica.clone(), put(key, "value"));
    spawn(async move { replica.propose(&command, deadline()).await })
}

#[tokio::test(start_paused = true)]
async fn closed_gate_holds_back_writes_but_not_reads_and_the_mark_comes_first() {
    let cluster = Cluster::start(3).await;
    let before = cluster.put("before", "value").await;
    let leader = cluster.leader().await;
    let gate = CutGate::new(LONG);
    let mark = close(leader, &gate).await;
    let later = write(leader, "later");
    sleep(MOMENT).await;
    assert!(!later.is_finished());
    assert!(leader.replica.reader().kept_marks().is_empty(), "nothing is marked before the open");
    assert!(read(leader, "before", ReadLevel::Linearizable).await.unwrap().is_some());

    gate.open();
    let marked = mark.committed(deadline()).await.unwrap();
    assert_eq!(marked.revision, before.point.revision);
    assert!(later.await.unwrap().unwrap().point.revision > marked.revision);
    assert_eq!(leader.replica.reader().kept_marks().len(), 1);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn only_a_settled_mark_reports_the_state_that_reads_saw_before_the_open() {
    for settles in [false, true] {
        let cluster = Cluster::start_tuned(3, elect_late).await;
        cluster.put("before", "value").await;
        let leader = cluster.leader().await;
        let reader = leader.replica.reader();
        cluster.isolate(leader.id(), true);
        let _in_flight = write(leader, "earlier");
        sleep(Duration::from_millis(5)).await;
        let gate = CutGate::new(LONG);
        let mut mark = close(leader, &gate).await;
        cluster.isolate(leader.id(), false);
        if settles {
            mark.settle(reader).await;
        }
        let seen = reader.point();
        cluster.pass(MOMENT).await;
        gate.open();
        let marked = mark.committed(deadline()).await.unwrap();
        assert_eq!(marked.revision == seen.revision, settles);
        assert_eq!(marked.clock_ms == seen.clock_ms, settles);
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn mark_keeps_its_place_while_the_packer_waits_for_its_pipeline() {
    let cluster = Cluster::start_tuned(3, elect_late).await;
    let leader = cluster.leader().await;
    let stall = |is_stalled| {
        for node in cluster.nodes.values() {
            node.journal_stalls.send_replace(is_stalled);
        }
    };
    // The writers notice the stall after their next step.
    stall(true);
    let mut earlier = Vec::new();
    for key in ["a", "b", "c", "d"] {
        earlier.push(write(leader, key));
        sleep(Duration::from_millis(5)).await;
    }
    let gate = CutGate::new(Duration::from_millis(10));
    let mark = close(leader, &gate).await;
    let later = write(leader, "later");
    gate.open();
    sleep(MOMENT).await;
    assert!(!earlier[3].is_finished());

    stall(false);
    let marked = mark.committed(deadline()).await.unwrap();
    for write in earlier {
        assert!(write.await.unwrap().unwrap().point.revision <= marked.revision);
    }
    assert!(later.await.unwrap().unwrap().point.revision > marked.revision);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn gate_that_opens_by_itself_marks_nothing() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let gate = CutGate::new(Duration::from_millis(10));
    let mark = close(leader, &gate).await;
    timeout(MOMENT, write(leader, "later")).await.unwrap().unwrap().unwrap();

    gate.open();
    assert_eq!(mark.committed(deadline()).await, Err(MarkError::Expired));
    assert!(leader.replica.reader().kept_marks().is_empty());
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn abandoned_gate_releases_writes_at_once() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let gate = CutGate::new(LONG);
    let mark = close(leader, &gate).await;
    let later = write(leader, "later");
    drop(gate);
    timeout(MOMENT, later).await.unwrap().unwrap().unwrap();
    assert_eq!(mark.committed(deadline()).await, Err(MarkError::Expired));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn sleeping_range_is_marked_however_late_its_gate_opens() {
    let cluster = Cluster::start(3).await;
    let last = cluster.put("key", "value").await;
    let leader = cluster.leader().await;
    let gate = CutGate::new(Duration::from_millis(10));
    let mark = close(leader, &gate).await;
    cluster.pass(Duration::from_secs(6)).await;
    assert!(leader.replica.is_quiescent());

    gate.open();
    assert_eq!(mark.committed(deadline()).await.unwrap().revision, last.point.revision);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn leader_that_is_elected_again_marks_nothing() {
    let cluster = Cluster::start(3).await;
    let (leader, other) = (cluster.leader().await, cluster.follower().await);
    let gate = CutGate::new(LONG);
    let refused = other.replica.close_gate(&gate, Mark::default()).await;
    assert_eq!(refused.unwrap_err(), MarkError::LeaderChanged);
    let mark = close(leader, &gate).await;
    leader.replica.transfer_leader(Some(other.id())).await.unwrap();
    // This write began after the close, and would be in the cut.
    cluster.propose_without(leader.id(), &put("later", "value")).await;
    other.replica.transfer_leader(Some(leader.id())).await.unwrap();
    cluster.leader_among(|id| id == leader.id()).await;
    sleep(MOMENT).await;

    gate.open();
    assert_eq!(mark.committed(deadline()).await, Err(MarkError::LeaderChanged));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_reports_no_mark() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    cluster.isolate(leader.id(), true);
    let gate = CutGate::new(LONG);
    let mark = close(leader, &gate).await;
    // This write is acknowledged before the open, and would be missing from the cut.
    cluster.propose_without(leader.id(), &put("earlier", "value")).await;

    gate.open();
    assert_eq!(mark.committed(deadline()).await, Err(MarkError::LeaderChanged));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn overlapping_cuts_each_keep_their_place_also_behind_a_full_queue() {
    let cluster = Cluster::start(1).await;
    let start = cluster.put("before", "value").await.point.revision;
    let leader = cluster.leader().await;
    let (first, second) = (CutGate::new(LONG), CutGate::new(LONG));
    let first_mark = close(leader, &first).await;
    sleep(MOMENT).await;
    let between: Vec<_> = (0..PROPOSALS_WAITING_MAX).map(|_| write(leader, "key")).collect();
    sleep(MOMENT).await;
    let overloaded = write(leader, "key").await.unwrap();
    assert!(matches!(overloaded, Err(ProposeError::Overloaded { .. })), "{overloaded:?}");

    let (second_mark, ()) = tokio::join!(close(leader, &second), async { first.open() });
    second.open();
    let patience = Deadline::after(LONG);
    assert_eq!(first_mark.committed(patience).await.unwrap().revision, start);
    let revision = second_mark.committed(patience).await.unwrap().revision;
    assert_eq!(revision.0, start.0 + between.len() as u64);
    cluster.end().await;
}

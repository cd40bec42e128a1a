//! Requests beside the claims of transactions across ranges. A lower ID is an older attempt.

use std::time::Duration;

use bytes::Bytes;
use holdfast_kv::command::{
    APPLY_VERSION, Attempt, Compare, CompareTarget, Configure, Decide, Finish, Get, LeaseGrant,
    LeaseRevoke, Prepare, Put, REPLACING_APPLY_VERSION, Resolve, SessionOpen, Txn, TxnOperation,
    TxnShare, TxnStep, Vote,
};
use holdfast_kv::{Claims, Command, Outcome, ReadPoint, Refusal};
use holdfast_model::{ClientId, History, KeyspaceId, LeaseId, RangeEpoch, Span, position};
use holdfast_replica::{
    AuthRecheck, ClaimWait, ClaimWaitResult, Committed, ProposeError, ReadError,
};
use holdfast_runtime::{Deadline, JoinHandle, sleep, spawn, timeout};
use tokio::sync::mpsc;

use crate::backpressure::fall_behind;
use crate::cluster::{Cluster, Node, RANGE, deadline, elect_late, put, put_operation};

/// Time in which a request is served unless it waits.
const MOMENT: Duration = Duration::from_millis(20);
const SECOND: Duration = Duration::from_secs(1);
/// An attempt is younger than all reads and writes from this ID on, and otherwise older.
const YOUNG: u64 = 1 << 50;

type Proposed = JoinHandle<Result<Committed, ProposeError>>;

fn share(operation: TxnOperation) -> TxnShare {
    let txn = Txn { success: vec![TxnStep { operation: Some(operation) }], ..Txn::default() };
    TxnShare { txn, success_steps: vec![0], ..TxnShare::default() }
}

fn write(key: &'static str) -> TxnOperation {
    TxnOperation::Put(Put { key: key.into(), value: "shared".into(), ..Put::default() })
}

fn attempt(id: u64) -> Attempt {
    Attempt { age_ms: id, id, term: 1 }
}

/// Returns the `Prepare` of an attempt whose home is at the position `id`.
fn prepare_share(id: u64, share: TxnShare, may_be_refuted: bool) -> Command {
    let prepare = Prepare { attempt: attempt(id), home: id, share, may_be_refuted };
    Command::single(prepare).planned_for(RangeEpoch(1))
}

fn prepare_step(id: u64, operation: TxnOperation) -> Command {
    prepare_share(id, share(operation), false)
}

/// Returns a share that writes `key` if it has `value`.
fn comparing(key: &'static str, value: &'static str) -> TxnShare {
    let (mut share, target) = (share(write(key)), Some(CompareTarget::Value(value.into())));
    share.txn.compares.push(Compare { key: key.into(), target, ..Compare::default() });
    share
}

pub fn prepare(id: u64, key: &'static str) -> Command {
    prepare_step(id, write(key))
}

pub fn finish(attempt: u64, branch: Option<bool>) -> Command {
    Command::single(Finish { attempt, position: 0, branch })
}

fn decide(leader: &Node, id: u64, key: &'static str) -> Command {
    let attempt = Attempt { age_ms: id, id, term: leader.replica.leader().term.0 };
    let votes = vec![Vote { holds: true, ..Vote::default() }];
    let decide =
        Decide { attempt, payload: id, share: share(write(key)), votes, is_refuted: false };
    Command::single(decide).planned_for(RangeEpoch(1))
}

async fn configured(cluster: Cluster, apply_version: u32) -> Cluster {
    let config = Configure::new(RANGE, KeyspaceId(1), Span::ALL, RangeEpoch(1), History::Manual);
    cluster.propose(&Command::single(config.with_apply_version(apply_version))).await;
    cluster
}

/// Starts a range in which attempt 5 has claimed the key `a`.
async fn claimed() -> Cluster {
    let cluster = configured(Cluster::start(3).await, APPLY_VERSION).await;
    assert!(matches!(cluster.propose(&prepare(5, "a")).await.outcomes[0], Outcome::Voted(_)));
    cluster.settle().await;
    cluster
}

fn send(node: &Node, command: Command, deadline: Deadline) -> Proposed {
    let replica = node.replica.clone();
    spawn(async move { replica.propose(&command, deadline).await })
}

/// Sends a command that has to wait.
async fn queue(node: &Node, command: Command) -> Proposed {
    let proposed = send(node, command, deadline());
    sleep(MOMENT).await;
    assert!(!proposed.is_finished(), "{:?}", proposed.await);
    proposed
}

async fn must_abort(node: &Node, command: Command) -> bool {
    node.replica.propose(&command, deadline()).await == Err(ProposeError::GaveWay)
}

/// Waits for the vote of a `Prepare` that nothing holds back.
async fn vote(proposed: Proposed) -> Vote {
    let committed = timeout(MOMENT, proposed).await.expect("it still waits").unwrap().unwrap();
    let Outcome::Voted(vote) = &committed.outcomes[0] else { panic!("{committed:?}") };
    (**vote).clone()
}

/// Returns a function that takes the IDs of the attempts which `node` has wounded since.
fn record_wounds(node: &Node) -> impl FnMut() -> Vec<u64> + use<> {
    let (sender, mut receiver) = mpsc::channel(1_000);
    let record = move |keyspace, Resolve { attempt, home, is_wound }| {
        assert_eq!((keyspace, home, is_wound), (KeyspaceId(1), attempt, true));
        sender.try_send(attempt).unwrap();
    };
    node.replica.send_wounds_with(|| Box::new(record));
    move || std::iter::from_fn(|| receiver.try_recv().ok()).collect()
}

fn index(node: &Node) -> u64 {
    node.replica.reader().point().index.0
}

async fn scan(node: &Node, mode: ClaimWait) -> JoinHandle<Result<ReadPoint, ReadError>> {
    let replica = node.replica.clone();
    let claims = Claims::reading(&[], &[(Bytes::from("a"), Bytes::from("x"))]);
    let read = spawn(async move {
        replica.unclaimed_point(claims, mode, deadline(), &mut Duration::default()).await
    });
    sleep(MOMENT).await;
    read
}

#[tokio::test(start_paused = true)]
async fn writes_wait_outside_the_log_and_continue_in_order_of_arrival() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let before = index(leader);
    let mut writes = Vec::new();
    for _ in 0..20 {
        writes.push(queue(leader, put("a", "later")).await);
    }
    let younger = queue(leader, prepare(YOUNG, "a")).await;
    assert_eq!(index(leader), before);
    cluster.put("other", "value").await;
    let mut last = cluster.propose(&finish(5, Some(true))).await.point.revision;
    for write in writes {
        let revision = write.await.unwrap().unwrap().point.revision;
        assert!(std::mem::replace(&mut last, revision) < revision);
    }
    assert_eq!(vote(younger).await.base.revision, last.0, "it lets the older writes pass");
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn read_that_is_not_polled_does_not_block_the_writes_behind_it() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let claims = Claims::reading(&[Bytes::from("a")], &[]);
    let mut waited = Duration::ZERO;
    let mut read = leader.replica.unclaimed_point(claims, ClaimWait::All, deadline(), &mut waited);
    assert!(futures_util::future::poll_immediate(&mut read).await.is_none());
    let write = queue(leader, put("a", "later")).await;
    let finished = cluster.propose(&finish(5, Some(true))).await;
    write.await.unwrap().unwrap();
    assert!(read.await.unwrap().revision >= finished.point.revision);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn batch_keeps_its_order_per_key_and_times_out_per_item() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    cluster.propose(&prepare(6, "b")).await;
    let items = [("a", "1"), ("b", "1"), ("c", "1"), ("b", "2")];
    let batch = Command::batch(items.map(|(key, value)| put_operation(key, value)));
    let mut waited = ClaimWaitResult::default();
    let always: &AuthRecheck<'_> = &|_| Box::pin(async { true });
    let proposed =
        leader.replica.propose_items(&batch, Deadline::after(SECOND), &mut waited, always);
    let abort = async {
        sleep(MOMENT).await;
        cluster.propose(&finish(6, None)).await
    };
    let outcomes = tokio::join!(proposed, abort).0.unwrap().outcomes;
    assert!(matches!(outcomes[0], Outcome::Refused(Refusal::Claimed { .. })));
    assert!(outcomes[1..].iter().all(|outcome| matches!(outcome, Outcome::Applied(_))));
    assert_eq!(waited.error.as_deref(), Some(&ProposeError::Claimed));
    cluster.propose(&finish(5, None)).await;
    sleep(MOMENT).await;
    assert_eq!((leader.peek("a"), leader.peek("b")), (None, Some("2".into())));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn command_is_checked_against_the_state_after_its_wait() {
    for command in [put("a", "later"), prepare(1, "a")] {
        let cluster = claimed().await;
        let leader = cluster.leader().await;
        let reader = leader.replica.reader();
        let before = reader.point().revision;
        let is_unchanged: &AuthRecheck<'_> =
            &|_| Box::pin(std::future::ready(reader.point().revision == before));
        let mut waited = ClaimWaitResult::default();
        let proposed =
            leader.replica.propose_items(&command, deadline(), &mut waited, is_unchanged);
        let commit = async {
            sleep(MOMENT).await;
            cluster.propose(&finish(5, Some(true))).await
        };
        assert_eq!(tokio::join!(proposed, commit).0, Err(ProposeError::Outdated));
        assert_eq!((leader.peek("a"), reader.has_parts()), (Some("shared".into()), false));
        cluster.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn retry_in_a_session_gets_its_result_while_its_key_is_claimed() {
    let cluster = claimed().await;
    let client = ClientId(9);
    let open = SessionOpen { client: client.to_bytes().to_vec().into(), ..<_>::default() };
    cluster.propose(&Command::single(open)).await;
    let write = put("b", "once").in_session(client, 1, 1);
    let first = cluster.propose(&write).await.outcomes;
    assert!(matches!(first[0], Outcome::Applied(_)));
    cluster.propose(&prepare(6, "b")).await;
    assert_eq!(cluster.propose(&write).await.outcomes, first);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn queue_is_bounded_and_ends_with_the_leadership() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let large = put("a", &"v".repeat(1 << 20));
    let mut writes: Vec<_> = (0..64).map(|_| send(leader, large.clone(), deadline())).collect();
    assert!(matches!(writes.pop().unwrap().await.unwrap(), Err(ProposeError::Overloaded { .. })));
    leader.replica.transfer_leader(None).await.unwrap();
    for write in writes {
        assert!(matches!(write.await.unwrap(), Err(ProposeError::NotLeader { .. })));
    }
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn attempts_wait_without_an_entry_and_continue_oldest_first() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let before = index(leader);
    let mut waiting = Vec::new();
    for id in [7, 4, 8, 6] {
        waiting.push((id, queue(leader, prepare(id, "a")).await));
    }
    let oldest = queue(leader, decide(leader, 3, "a")).await;
    sleep(SECOND).await;
    assert_eq!(index(leader), before);
    cluster.propose(&finish(5, None)).await;
    let decided = oldest.await.unwrap().unwrap();
    assert!(matches!(decided.outcomes[0], Outcome::Txn(_)));
    waiting.sort_by_key(|(id, _)| *id);
    for (earlier, (id, proposed)) in (0..).zip(waiting) {
        assert_eq!(vote(proposed).await.base.revision, decided.point.revision.0 + earlier);
        cluster.propose(&finish(id, Some(true))).await;
    }
    assert_eq!(index(leader), before + 10, "no proposal was refused");
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn only_an_older_attempt_wounds_and_repeats_that_until_the_claim_is_gone() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let mut wounds = record_wounds(leader);
    let _younger = [queue(leader, prepare(6, "a")).await, queue(leader, put("a", "later")).await];
    sleep(SECOND).await;
    assert!(wounds().is_empty());
    let older = queue(leader, prepare(3, "a")).await;
    let _also_older = queue(leader, decide(leader, 4, "a")).await;
    assert_eq!(wounds(), [5], "two requests send one wound");
    sleep(SECOND).await;
    assert_eq!(wounds(), [5; 10]);
    cluster.propose(&finish(5, None)).await;
    vote(older).await;
    sleep(SECOND).await;
    assert!(wounds().is_empty());
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn reads_and_writes_wound_younger_attempts_but_only_at_the_leader() {
    let cluster = configured(Cluster::start(3).await, APPLY_VERSION).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let (mut wounds, mut at_follower) = (record_wounds(leader), record_wounds(follower));
    for (id, key) in [(YOUNG, "a"), (YOUNG + 1, "b"), (YOUNG + 2, "z")] {
        cluster.propose(&prepare(id, key)).await;
    }
    cluster.settle().await;
    let _read = scan(follower, ClaimWait::All).await;
    assert!(wounds().is_empty() && at_follower().is_empty());
    let _read = scan(leader, ClaimWait::All).await;
    assert_eq!(wounds(), [YOUNG, YOUNG + 1]);
    let _write = queue(leader, put("z", "later")).await;
    assert_eq!(wounds(), [YOUNG + 2]);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn reservation_holds_back_only_younger_prepares() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let own = share(write("b")).txn;
    let reservation = leader.replica.reserve(attempt(7), &own, false, deadline()).await.unwrap();
    let younger = queue(leader, prepare(8, "b")).await;
    cluster.put("b", "plain").await;
    vote(send(leader, prepare(6, "b"), deadline())).await;
    cluster.propose(&finish(6, None)).await;
    let decided = cluster.propose(&decide(leader, 7, "b")).await;
    sleep(MOMENT).await;
    assert!(!younger.is_finished());
    drop(reservation);
    assert_eq!(vote(younger).await.base.revision, decided.point.revision.0);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn wounded_attempt_gives_way_instead_of_deciding() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let own = share(write("a")).txn;
    let reservation = leader.replica.reserve(attempt(7), &own, false, deadline()).await.unwrap();
    let (before, queued) = (index(leader), queue(leader, decide(leader, 7, "a")).await);
    leader.replica.wound(6);
    assert!(timeout(MOMENT, reservation.wounded()).await.is_err());
    leader.replica.wound(7);
    timeout(MOMENT, reservation.wounded()).await.unwrap();
    assert_eq!(timeout(MOMENT, queued).await.unwrap().unwrap(), Err(ProposeError::GaveWay));
    assert!(must_abort(leader, decide(leader, 6, "b")).await, "its wound came first");
    assert_eq!(index(leader), before);
    drop(reservation);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn prepare_that_may_be_refuted_gives_way_if_its_compare_fails() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let loser = queue(leader, prepare_share(6, comparing("a", "stale"), true)).await;
    let winner = queue(leader, prepare_share(7, comparing("a", "shared"), true)).await;
    let before = cluster.propose(&finish(5, Some(true))).await.point.index.0;
    assert_eq!(loser.await.unwrap(), Err(ProposeError::GaveWay));
    assert!(vote(winner).await.holds);
    assert_eq!(index(leader), before + 1);
    cluster.propose(&finish(7, None)).await;
    let unhinted = prepare_share(8, comparing("a", "stale"), false);
    assert!(!vote(send(leader, unhinted, deadline())).await.holds);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn reservation_that_may_be_refuted_checks_its_compares_in_its_turn() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let [stale, current] = ["stale", "shared"].map(|value| comparing("a", value).txn);
    let reserve = |id, own| leader.replica.reserve(attempt(id), own, true, deadline());
    let commit = async {
        sleep(MOMENT).await;
        cluster.propose(&finish(5, Some(true))).await
    };
    let (loser, winner, _) = tokio::join!(reserve(6, &stale), reserve(7, &current), commit);
    assert_eq!((loser.err(), winner.err()), (Some(ProposeError::GaveWay), None));
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn attempts_give_way_to_a_stuck_part_while_writes_wait() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let queued = queue(leader, prepare(6, "a")).await;
    let write = queue(leader, put("a", "later")).await;
    leader.replica.note_stuck(5);
    assert_eq!(queued.await.unwrap(), Err(ProposeError::GaveWay));
    assert!(must_abort(leader, prepare(4, "a")).await);
    cluster.propose(&finish(5, None)).await;
    write.await.unwrap().unwrap();
    vote(send(leader, prepare(7, "a"), deadline())).await;
    cluster.end().await;
}

// Nodes of the previous release ignore wounds, so a younger attempt that waited could deadlock.
#[tokio::test(start_paused = true)]
async fn before_apply_version_5_a_younger_attempt_waits_only_briefly() {
    let cluster = configured(Cluster::start(3).await, REPLACING_APPLY_VERSION - 1).await;
    let leader = cluster.leader().await;
    let before = cluster.propose(&prepare(5, "a")).await.point.index.0;
    let younger =
        [queue(leader, prepare(6, "a")).await, queue(leader, decide(leader, 7, "a")).await];
    let older = queue(leader, prepare(3, "a")).await;
    let behind_older = queue(leader, prepare(4, "a")).await;
    sleep(10 * MOMENT).await;
    for proposed in younger.into_iter().chain([behind_older]) {
        assert!(proposed.is_finished());
        assert_eq!(proposed.await.unwrap(), Err(ProposeError::GaveWay));
    }
    assert_eq!(index(leader), before);
    cluster.propose(&finish(5, None)).await;
    vote(older).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn abort_cancels_a_prepare_that_is_queued_or_late() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let queued = queue(leader, prepare(4, "a")).await;
    for id in [3, 4, 5] {
        cluster.propose(&finish(id, None)).await;
    }
    assert_eq!(queued.await.unwrap(), Err(ProposeError::GaveWay));
    assert!(must_abort(leader, prepare(3, "a")).await);
    assert!(!leader.replica.reader().has_parts());
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn overlapping_readers_of_a_leased_key_do_not_starve_its_revoke() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let id = LeaseId::new(position(b"k"), 1).0;
    cluster.propose(&Command::single(LeaseGrant::new(id, 60_000))).await;
    cluster.propose(&Command::single(Put { key: "k".into(), lease: id, ..Put::default() })).await;
    let reading = |id| prepare_step(id, TxnOperation::Get(Get { key: "k".into() }));
    cluster.propose(&reading(YOUNG)).await;
    let revoke = queue(leader, Command::single(LeaseRevoke { id })).await;
    // Only apply knows that this needs the lease, so the revoke has inherited the claim on the key.
    let next = queue(leader, reading(YOUNG + 1)).await;
    cluster.propose(&finish(YOUNG, Some(true))).await;
    let revoked = revoke.await.unwrap().unwrap();
    assert_eq!(vote(next).await.base.revision, revoked.point.revision.0);
    assert_eq!(leader.peek("k"), None);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn read_respects_later_claims_and_queues_at_the_leader_after_two_waits() {
    let cluster = claimed().await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let weak = scan(follower, ClaimWait::InitialOnly).await;
    let at_follower = scan(follower, ClaimWait::All).await;
    let at_leader = scan(leader, ClaimWait::All).await;
    for (id, key) in [(6, "b"), (7, "c")] {
        assert_eq!(weak.is_finished(), id == 7);
        assert!(!must_abort(leader, prepare(id, key)).await);
        cluster.propose(&finish(id - 1, Some(true))).await;
        cluster.settle().await;
        sleep(MOMENT).await;
    }
    weak.await.unwrap().unwrap();
    assert!(matches!(at_follower.await.unwrap(), Err(ReadError::NotLeader { leader: Some(_) })));
    let younger = queue(leader, prepare(YOUNG, "d")).await;
    assert!(!must_abort(leader, prepare(YOUNG + 1, "z")).await);
    let finished = cluster.propose(&finish(7, Some(true))).await.point;
    assert_eq!(at_leader.await.unwrap().unwrap().revision, finished.revision);
    vote(younger).await;
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn read_of_several_ranges_waits_for_a_later_claim_on_an_overdue_key() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    let mortal = Put { key: "b".into(), ttl_ms: 1_000, ..Put::default() };
    cluster.propose(&Command::single(mortal)).await;
    let read = scan(leader, ClaimWait::InitialOnly).await;
    cluster.propose(&prepare(6, "b")).await;
    cluster.pass(SECOND + MOMENT).await;
    cluster.propose(&finish(5, None)).await;
    sleep(MOMENT).await;
    assert!(!read.is_finished(), "it misses a key that attempt 6 has read and will keep");
    let finished = cluster.propose(&finish(6, Some(true))).await.point;
    assert_eq!(read.await.unwrap().unwrap().revision, finished.revision);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn finish_passes_a_full_disk_and_a_full_budget() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    leader.replica.reject_new_data(true);
    for command in [prepare(6, "b"), decide(leader, 7, "c")] {
        assert_eq!(leader.replica.propose(&command, deadline()).await, Err(ProposeError::DiskFull));
    }
    let _everything = leader.deps.admission.try_acquire(64 << 20).unwrap();
    leader.replica.propose(&finish(5, Some(true)), deadline()).await.unwrap();
    assert!(leader.peek("a").is_some());
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn proposed_decide_is_awaited_beyond_its_deadline() {
    let cluster = configured(Cluster::start_tuned(3, elect_late).await, APPLY_VERSION).await;
    let leader = cluster.leader().await;
    cluster.isolate(leader.id(), true);
    let proposed = send(leader, decide(leader, 1, "a"), Deadline::after(MOMENT));
    sleep(MOMENT).await;
    let behind = send(leader, decide(leader, 2, "b"), Deadline::after(MOMENT));
    assert_eq!(behind.await.unwrap(), Err(ProposeError::Deadline));
    cluster.isolate(leader.id(), false);
    assert!(matches!(proposed.await.unwrap().unwrap().outcomes[0], Outcome::Txn(_)));
    cluster.put("later", "value").await;
    assert_eq!(leader.peek("b"), None);
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn drain_holds_back_only_decisions_and_waits_for_unfinished_ones() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    cluster.propose(&decide(leader, 1, "b")).await;
    let hold = leader.replica.hold_decisions(deadline());
    let replica = leader.replica.clone();
    let drained = spawn(async move { replica.drain_decisions(deadline()).await });
    let held = queue(leader, decide(leader, 2, "c")).await;
    cluster.propose(&finish(5, Some(true))).await;
    assert!(!drained.is_finished());
    leader.replica.note_finished(1);
    sleep(MOMENT).await;
    assert!(drained.is_finished() && !held.is_finished());
    drop(hold);
    sleep(MOMENT).await;
    assert!(leader.peek("c").is_some());

    let _abandoned = leader.replica.hold_decisions(Deadline::after(SECOND));
    queue(leader, decide(leader, 3, "d")).await.await.unwrap().unwrap();
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn step_of_a_transaction_hardly_waits_for_compactions() {
    let cluster = claimed().await;
    let leader = cluster.leader().await;
    fall_behind(leader).await;
    let value = vec![0; 30_000].into();
    let large = TxnOperation::Put(Put { key: "other".into(), value, ..Put::default() });
    let soon = Deadline::after(Duration::from_millis(100));
    vote(send(leader, prepare_step(9, large), soon)).await;
}

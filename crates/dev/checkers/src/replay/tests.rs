//! Each check accepts a correct ledger, and rejects the same ledger with one mistake.

use holdfast_kv::command::{
    Compact, Compare, DeleteRange, Expire, Increment, LeaseGrant, LockAcquire, LockRelease, Put,
    SessionClose, SessionOpen, Txn, TxnOperation,
};
use holdfast_kv::{LockOwnerStatus, Mutation, Operation, Refusal};
use holdfast_model::{ClientId, KeysDigest, Revision};

use super::*;

const KEY: Bytes = Bytes::from_static(b"k");

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

fn entry() -> Entry {
    let (revision, create_revision) = (Revision(2), Revision(2));
    let entry = Entry { key: KEY, revision, create_revision, version: 1, ..Entry::default() };
    Entry { expires_at_ms: 11_000, ..entry }
}

fn append(ledger: &mut Ledger, seen_ms: u64, stamp_ms: u64, command: Command) {
    let envelope =
        Envelope { apply_version: 1, stamp_ms, commands: vec![command], lag_ms: Some(0) };
    let index = ledger.log.len() as u64 + 1;
    ledger.log.insert(index, Logged { term: 1, seen: ms(seen_ms), envelope });
}

/// Returns a ledger in which a key with a TTL of 1 s is put at 100 ms, and read at 200 ms.
fn ledger() -> Ledger {
    let command = Command::single(Put { key: KEY, ttl_ms: 1_000, ..Put::default() });
    let (revision, create_revision) = (Revision(2), Revision(2));
    let put = Mutation { revision, create_revision, version: 1, count: 1, ..Mutation::default() };
    let outcomes = vec![Outcome::Applied(put)];
    let fate = Fate::Applied { back: ms(110), index: 1, revision: 2, outcomes };
    let read = Read {
        node: 1,
        call: ms(200),
        back: ms(200),
        freshness: Freshness::Linearizable,
        at_least: 0,
        revision: 2,
        clock_ms: 10_000,
        term: 1,
        leader_now_ms: None,
        shown: Shown::Key(KEY, Some(entry())),
    };
    let keys = vec![(KEY, Some(entry()))];
    let mut ledger = Ledger {
        history: ms(2_000),
        proposals: vec![Proposal { command: command.clone(), call: ms(100), fate }],
        reads: vec![read],
        watches: vec![Watch { from: 1, upto: 2, changes: vec![(2, KEY, Some(entry()))] }],
        samples: vec![Sample { node: 1, index: 1, revision: 2, keys, locks: Vec::new() }],
        ..Ledger::default()
    };
    append(&mut ledger, 110, 10_000, command);
    ledger
}

/// Returns the finding for the ledger after `change`; empty if it passes.
fn finding(clocks: &Clocks, change: impl FnOnce(&mut Ledger)) -> String {
    let mut ledger = ledger();
    change(&mut ledger);
    ledger.judge(clocks).err().map(|finding| finding.to_string()).unwrap_or_default()
}

#[track_caller]
fn rejects(reason: &str, change: impl FnOnce(&mut Ledger)) {
    let finding = finding(&Clocks::default(), change);
    assert!(finding.contains(reason), "{finding:?}");
}

#[track_caller]
fn accepts(change: impl FnOnce(&mut Ledger)) {
    assert_eq!(finding(&Clocks::default(), change), "");
}

/// Makes the read show the state before the put.
fn stale(freshness: Freshness) -> impl FnOnce(&mut Ledger) {
    move |ledger| {
        let read = &mut ledger.reads[0];
        (read.freshness, read.revision, read.shown) = (freshness, 1, Shown::Key(KEY, None));
    }
}

fn follower(max_ms: Option<u64>, bound_ms: u64, is_clock_based: bool) -> Freshness {
    Freshness::Follower { max: max_ms.map(ms), bound: ms(bound_ms), is_clock_based }
}

fn read_at(call_ms: u64, term: u64) -> impl FnOnce(&mut Ledger) {
    move |ledger| {
        let read = &mut ledger.reads[0];
        (read.call, read.back, read.term) = (ms(call_ms), ms(call_ms), term);
    }
}

#[test]
fn outcomes_and_states_must_follow_from_the_log() {
    accepts(|_| ());
    rejects("the outcome", |ledger| {
        let outcomes = vec![Outcome::Noop];
        ledger.proposals[0].fate = Fate::Applied { back: ms(110), index: 1, revision: 2, outcomes };
    });
    rejects("on node 1", |ledger| ledger.samples[0].keys[0].1 = None);
    rejects("the result", |ledger| ledger.reads[0].shown = Shown::Key(KEY, None));
    rejects("the result", |ledger| ledger.reads[0].shown = Shown::Past(KEY, 2, None));
    rejects("undecided", |ledger| ledger.samples[0].index = 2);
}

#[test]
fn refused_or_duplicated_command_must_not_be_in_the_log() {
    accepts(|ledger| ledger.proposals[0].fate = Fate::Unknown);
    rejects("accepted 0 times", |ledger| ledger.proposals[0].fate = Fate::Failed);
    rejects("accepted 1 times", |l| append(l, 120, 10_010, l.proposals[0].command.clone()));
}

#[test]
fn watch_must_have_neither_gaps_nor_duplicates() {
    rejects("next event", |ledger| ledger.watches[0].changes.clear());
    rejects("next event", |ledger| ledger.watches[0].changes.extend_from_within(..));
}

#[test]
fn history_must_not_be_compacted_before_its_time() {
    let compact = || Command::single(Compact { revision: 2 });
    accepts(|ledger| append(ledger, 2_110, 12_000, compact()));
    rejects("compacted", |ledger| append(ledger, 2_100, 11_990, compact()));
}

#[test]
fn read_must_be_as_fresh_as_its_level_its_bound_and_its_read_point() {
    rejects("stale", stale(Freshness::Linearizable));
    rejects("stale", stale(Freshness::Lease));
    accepts(stale(follower(None, 90, false)));
    rejects("stale", stale(follower(None, 80, false)));
    accepts(stale(follower(None, 80, true)));
    rejects("stale", stale(follower(Some(100), 80, true)));
    rejects("exceeds", stale(follower(Some(100), 101, false)));
    rejects("stale", |ledger| {
        stale(follower(None, 90, false))(ledger);
        ledger.reads[0].at_least = 2;
    });
}

#[test]
fn range_time_must_not_run_faster_than_a_clock() {
    let noop = || Command::single(Operation::Noop(()));
    accepts(|ledger| append(ledger, 1_100, 11_000, noop()));
    rejects("a TTL of 1s", |ledger| append(ledger, 1_050, 11_000, noop()));
    let jump = |ledger: &mut Ledger| append(ledger, 900, 3_610_000, noop());
    let one = Clocks { starts: vec![ms(500)], may_disagree: true, ..Clocks::default() };
    assert!(finding(&one, jump).contains("a TTL of 3600s"));
    assert_eq!(finding(&Clocks { are_most_walls_wrong: true, ..one }, jump), "");
}

#[test]
fn range_time_must_start_at_the_wall_time_of_some_node() {
    let with_wall = |wall_ms| Clocks { first_wall: ms(wall_ms), ..Clocks::default() };
    assert_eq!(finding(&with_wall(11_000), |_| ()), "");
    assert!(finding(&with_wall(11_001), |_| ()).contains("range time starts at 10s"));
}

#[test]
fn lease_must_live_as_long_as_a_renewal_promised() {
    let renewed_at = |call_ms| {
        move |ledger: &mut Ledger| {
            append(ledger, 120, 10_000, Command::single(LeaseGrant::new(7, 1_000)));
            append(ledger, 1_120, 11_000, Command::single(Expire { keys_max: 64 }));
            ledger.renewals.push(Renewal { lease: 7, call: ms(call_ms), left: ms(1_000) });
        }
    };
    accepts(renewed_at(120));
    rejects("a lease expired", renewed_at(180));
}

#[test]
fn expired_key_may_be_shown_only_as_late_as_promised() {
    accepts(read_at(1_200, 1));
    rejects("after its expiry", read_at(1_220, 1));
    accepts(read_at(1_700, 2));
    rejects("after its expiry", read_at(1_720, 2));
    rejects("after its expiry", |ledger| ledger.reads[0].leader_now_ms = Some(11_101));
    let restarted = Clocks { starts: vec![ms(500)], ..Clocks::default() };
    assert_eq!(finding(&restarted, read_at(2_700, 2)), "");
    assert!(finding(&restarted, read_at(2_720, 2)).contains("after its expiry"));
    assert_eq!(finding(&Clocks { may_disagree: true, ..restarted }, read_at(9_000, 2)), "");
}

#[test]
fn lock_is_judged_by_its_holder_and_its_expiry_in_the_log() {
    let shown_at = |call_ms, owner: &'static str| {
        move |ledger: &mut Ledger| {
            let acquire = LockAcquire { name: KEY, ttl_ms: 3_000, ..LockAcquire::default() };
            let acquire = LockAcquire { owner: "x".into(), ..acquire };
            append(ledger, 120, 10_000, Command::single(acquire));
            let held =
                LockState { owner: owner.into(), token: Revision(3), ..LockState::default() };
            let read = &mut ledger.reads[0];
            (read.call, read.back, read.revision) = (ms(call_ms), ms(call_ms), 3);
            // The clock of the response plus the remaining time.
            read.shown = Shown::Lock(KEY, LockState { expires_at_ms: 11_100, ..held });
        }
    };
    accepts(shown_at(2_000, "x"));
    rejects("after its expiry", shown_at(3_300, "x"));
    rejects("another holder", shown_at(2_000, "y"));
}

#[test]
fn read_must_not_hide_a_key_by_a_clock_of_its_own() {
    rejects("no entry has the range time", |ledger| {
        (ledger.reads[0].clock_ms, ledger.reads[0].shown) = (3_610_000, Shown::Key(KEY, None));
    });
}

#[test]
fn model_skips_expired_waiters_and_ignores_stale_tokens() {
    let mut model = Model::new(u64::MAX);
    let acquire = |owner: &'static str, ttl_ms| {
        let acquire = LockAcquire { name: KEY, ttl_ms, wait: true, ..LockAcquire::default() };
        Command::single(LockAcquire { owner: owner.into(), ..acquire })
    };
    model.execute(&acquire("x", 2_000));
    model.execute(&acquire("y", 1_000));
    model.clock_ms = 2_000;
    let [Outcome::Lock(lock)] = &model.execute(&acquire("x", 2_000))[..] else { panic!("a lock") };
    assert_eq!(lock.standing, LockOwnerStatus::Held { token: Revision(3) });
    let release = LockRelease { name: KEY, owner: "x".into(), token: 2, queue_only: false };
    model.execute(&Command::single(release));
    assert_eq!(model.lock_state(&KEY), lock.state);
}

#[test]
fn model_executes_a_repeated_request_once_and_keeps_a_session_closed() {
    let mut model = Model::new(u64::MAX);
    let client = Bytes::copy_from_slice(&ClientId(1).to_bytes());
    let open = Command::single(SessionOpen::new(client.clone()));
    let increment = Command::single(Increment { key: KEY, delta: 1, ..Increment::default() });
    let increment = increment.in_session(ClientId(1), 0, 1);
    for command in [&open, &increment, &open, &increment] {
        model.execute(command);
    }
    assert_eq!(model.revision, 2);
    model.execute(&Command::single(SessionClose { client }));
    assert_eq!(model.execute(&open), [Outcome::Refused(Refusal::SessionExpired)]);
}

#[test]
fn young_child_repeats_inherited_results_but_opens_no_inherited_session() {
    let mut model = Model::new(u64::MAX);
    let client = Bytes::copy_from_slice(&ClientId(1).to_bytes());
    let open = Command::single(SessionOpen::new(client));
    let increment = || Command::single(Increment { key: KEY, delta: 1, ..Increment::default() });
    model.execute(&open);
    let first = model.execute(&increment().in_session(ClientId(1), 2, 2));
    model.inherit_sessions();
    assert_eq!(model.execute(&increment().in_session(ClientId(1), 2, 2)), first);
    let expired = [Outcome::Refused(Refusal::SessionExpired)];
    assert_eq!(model.execute(&open), expired);
    assert_eq!(model.execute(&increment().in_session(ClientId(1), 0, 1)), expired);
    model.clock_ms = 300_000;
    assert_ne!(model.execute(&open), expired);
}

#[test]
fn model_applies_an_initial_ttl_only_to_a_key_that_it_creates() {
    let mut model = Model::new(u64::MAX);
    let increment = Increment { key: KEY, delta: 1, ttl_ms: 1_000, is_initial_ttl: true };
    let put = Put { key: KEY, ttl_ms: 1_000, is_initial_ttl: true, ..Put::default() };
    let mut expiry_after = |clock_ms, operation: Operation| {
        model.clock_ms = clock_ms;
        model.operate(&operation).unwrap();
        model.visible(&KEY).unwrap().expires_at_ms
    };
    assert_eq!(expiry_after(0, increment.clone().into()), 1_000);
    assert_eq!(expiry_after(500, increment.into()), 1_000);
    assert_eq!(expiry_after(999, put.clone().into()), 1_000);
    assert_eq!(expiry_after(1_000, put.into()), 2_000);
}

#[test]
fn model_replaces_an_interval_in_one_revision_if_its_digest_matches() {
    let mut model = Model::new(u64::MAX);
    let put = |key: &'static str| Put { key: key.into(), ..Put::default() };
    model.execute(&Command::batch([put("a"), put("b")].map(Operation::from)));
    let mut replace = |digest| {
        let delete = DeleteRange { start: "a".into(), end: "c".into(), ..<_>::default() };
        let steps = [TxnOperation::DeleteRange(delete), TxnOperation::Put(put("b"))];
        let compares = vec![Compare::of_interval("a".into(), "c".into(), digest)];
        let success = steps.map(Into::into).to_vec();
        model.transact(&Txn { compares, success, failure: Vec::new() });
        (model.revision, ["a", "b"].map(|key| Some(model.visible(&key.into())?.version)))
    };
    let (a, b) = (KeysDigest::of(b"a", Revision(2)), KeysDigest::of(b"b", Revision(3)));
    assert_eq!(replace(a), (3, [Some(1), Some(1)]));
    assert_eq!(replace(a + b), (4, [None, Some(2)]));
}

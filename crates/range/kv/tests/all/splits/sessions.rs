//! Retries across a split are executed once, and counted once.

use holdfast_kv::command::{
    DeleteRange, Expire, Increment, RangeRead, SessionClose, SessionOpen, Txn, TxnOperation,
};
use holdfast_kv::{Command, Operation, TxnResult};
use holdfast_model::ClientId;
use holdfast_model::limits::RANGE_DELETE_KEYS_MAX;

use super::*;

const CLIENT: ClientId = ClientId(5);
const EXPIRED: Outcome = Outcome::Refused(Refusal::SessionExpired);
const YOUTH_MS: u64 = 300_000;

fn opening(client: ClientId) -> SessionOpen {
    SessionOpen::new(client.to_bytes().to_vec().into())
}

fn open(world: &mut World, client: ClientId) -> Outcome {
    world.one(opening(client))
}

fn is_open(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Session { .. })
}

fn with_session() -> World {
    let mut world = range_with(Span::ALL);
    open(&mut world, CLIENT);
    world
}

fn confining_with_session() -> World {
    let mut world = confining_range(Span::ALL);
    open(&mut world, CLIENT);
    world
}

fn tagged(world: &mut World, watermark: u64, seq: u64, operation: impl Into<Operation>) -> Outcome {
    world.command(Command::single(operation).in_session(CLIENT, watermark, seq)).remove(0)
}

fn add(key: &'static str) -> Increment {
    Increment { key: key.into(), delta: 1, ..Increment::default() }
}

fn txn(steps: impl IntoIterator<Item = TxnOperation>) -> Txn {
    Txn { success: steps.into_iter().map(Into::into).collect(), ..Txn::default() }
}

fn deleted(outcome: Outcome) -> (u64, bool) {
    let Outcome::Applied(mutation) = outcome else { panic!("{outcome:?}") };
    (mutation.count, mutation.more)
}

#[test]
fn retry_is_answered_by_the_half_that_has_its_key() {
    let mut parent = with_session();
    let low = tagged(&mut parent, 1, 1, add(LOW));
    let high = tagged(&mut parent, 1, 2, add(HIGH));
    let mut child = split(&mut parent, 2);
    let retry = Command::batch([add(LOW).into(), add(HIGH).into()]).in_session(CLIENT, 1, 1);
    assert_eq!(parent.command(retry.clone()), [low, wrong_span(2)]);
    assert_eq!(child.command(retry), [wrong_span(2), high]);
}

#[test]
fn foreign_command_leaves_the_session_alone() {
    let mut parent = with_session();
    let first = tagged(&mut parent, 1, 1, add(LOW));
    split(&mut parent, 2);
    assert_eq!(tagged(&mut parent, 9, 9, add(HIGH)), wrong_span(2));
    assert_eq!(tagged(&mut parent, 1, 1, add(LOW)), first, "the watermark has not risen");
    assert_eq!(parent.reader().session_stats().results, 1);
    let unknown = Command::batch([add(LOW).into(), add(HIGH).into()]).in_session(ClientId(6), 1, 1);
    assert_eq!(parent.command(unknown), [EXPIRED, wrong_span(2)]);
}

#[test]
fn wrong_span_is_remembered_only_by_older_behaviours() {
    for (apply_version, answers) in [(2, 1), (3, 0)] {
        let mut world = World::bare();
        world.one(splittable(Span::ALL.halves().unwrap().0).with_apply_version(apply_version));
        open(&mut world, CLIENT);
        assert_eq!(tagged(&mut world, 1, 1, add(HIGH)), wrong_span(1));
        assert_eq!(world.reader().session_stats().results, answers);
    }
}

#[test]
fn transaction_whose_keys_were_divided_is_still_recognised() {
    let mut parent = confining_with_session();
    let both = txn([LOW, HIGH].map(|key| TxnOperation::Increment(add(key))));
    let all = RangeRead { start: "a".into(), ..RangeRead::default() };
    let wide = txn([TxnOperation::Range(all)]);
    tagged(&mut parent, 1, 1, both.clone());
    tagged(&mut parent, 1, 2, wide.clone());
    let child = split(&mut parent, 2);
    for mut half in [parent, child] {
        for (seq, retried) in [(1, &both), (2, &wide)] {
            let outcome = tagged(&mut half, 1, seq, retried.clone());
            let Outcome::Txn(txn) = outcome else { panic!("{outcome:?}") };
            assert_eq!((txn.succeeded, txn.revision.0, txn.results_lost), (true, 2, true));
        }
        assert_eq!(tagged(&mut half, 1, 3, both.clone()), wrong_span(2), "this one never ran");
    }
}

#[test]
fn recall_returns_the_result_and_otherwise_prevents_the_execution() {
    let mut parent = confining_with_session();
    let both = txn([LOW, HIGH].map(|key| TxnOperation::Increment(add(key))));
    let recall = |world: &mut World, epoch, seq| {
        // After a split, the watermark may be that of the other half.
        let watermark = if epoch == 1 { 1 } else { 9 };
        let command = Command::single(both.clone()).in_session(CLIENT, watermark, seq);
        world.command(command.recall_at(RangeEpoch(epoch))).remove(0)
    };
    let first = tagged(&mut parent, 1, 1, both.clone());
    assert_eq!(recall(&mut parent, 1, 1), first);
    assert_eq!(recall(&mut parent, 1, 2), wrong_span(1));
    assert_eq!(recall(&mut parent, 1, 2), wrong_span(1), "it is repeated");
    let late = tagged(&mut parent, 1, 2, both.clone());
    assert!(matches!(late, Outcome::Refused(Refusal::Malformed { .. })), "{late:?}");

    let mut child = split(&mut parent, 2);
    assert_eq!(recall(&mut child, 1, 1), wrong_span(2), "it is meant for another epoch");
    assert!(matches!(recall(&mut child, 2, 1), Outcome::Txn(txn) if txn.revision.0 == 2));
    assert_eq!(recall(&mut child, 2, 3), wrong_span(2));
    child.one(SessionClose { client: CLIENT.to_bytes().to_vec().into() });
    assert_eq!(recall(&mut child, 2, 1), EXPIRED, "whether it ran is no longer known");
}

#[test]
fn recalls_do_not_fill_the_session_of_a_range_that_has_not_split() {
    let mut parent = confining_with_session();
    let both = txn([LOW, HIGH].map(|key| TxnOperation::Increment(add(key))));
    for seq in 1..1_100 {
        let command = Command::single(both.clone()).in_session(CLIENT, seq, seq);
        assert_eq!(parent.command(command.recall_at(RangeEpoch(1))), [wrong_span(1)]);
    }
}

#[test]
fn read_of_a_tag_in_another_eighth_is_the_same_as_with_eight_ranges() {
    let read = RangeRead { start: "{a}".into(), end: "{a~".into(), ..RangeRead::default() };
    let with = |key| txn([TxnOperation::Range(read.clone()), TxnOperation::Put(put(key))]);
    let found = |outcome: Outcome| {
        let Outcome::Txn(txn) = outcome else { panic!("{outcome:?}") };
        let [TxnResult::Range { entries, .. }, _] = txn.results.as_slice() else {
            panic!("{txn:?}")
        };
        entries.len()
    };
    let mut parent = confining_with_session();
    parent.one(put("{a}1"));
    assert_eq!(found(parent.one(with(HIGH))), 1);
    assert_eq!(found(tagged(&mut parent, 1, 1, with(LOW))), 0);
    let mut child = split(&mut parent, 2);
    assert_eq!(found(child.one(with(HIGH))), 1);
    assert_eq!(found(tagged(&mut parent, 1, 1, with(LOW))), 0, "the retry");
    assert_eq!(found(tagged(&mut parent, 1, 2, with(LOW))), 0);

    let mut upgraded = confining_with_session();
    upgraded.one(put("{a}1"));
    tagged(&mut upgraded, 1, 1, with(LOW));
    upgraded.one(splittable(Span::ALL));
    assert_eq!(found(tagged(&mut upgraded, 1, 1, with(LOW))), 0, "the retry");
    assert_eq!(found(tagged(&mut upgraded, 1, 2, with(LOW))), 1);

    let mut fixed = World::bare();
    fixed.one(splittable(Span::ALL).with_may_split(false));
    fixed.one(put("{a}1"));
    assert_eq!(found(fixed.one(with(LOW))), 1);
}

#[test]
fn interval_within_a_foreign_tag_does_not_look_empty() {
    let mut parent = with_session();
    parent.one(put("{a}1"));
    split(&mut parent, 2);
    let (start, end) = (Bytes::from("{a}"), Bytes::from("{a~"));
    let read = RangeRead { start: start.clone(), end: end.clone(), ..RangeRead::default() };
    assert_eq!(parent.one(txn([TxnOperation::Range(read)])), wrong_span(2));
    let delete = DeleteRange { start, end, return_previous: false };
    assert_eq!(tagged(&mut parent, 1, 1, delete), wrong_span(2));
}

#[test]
fn young_child_refuses_to_open_an_inherited_session_but_serves_it() {
    let mut parent = with_session();
    let mut child = split(&mut parent, 2);
    assert_eq!(open(&mut child, CLIENT), EXPIRED);
    assert!(matches!(tagged(&mut child, 1, 1, add(HIGH)), Outcome::Applied(_)));
    assert!(is_open(open(&mut parent, CLIENT)));
    assert!(is_open(open(&mut child, ClientId(6))) && is_open(open(&mut child, ClientId(6))));

    child.clock_ms += YOUTH_MS - 1;
    let mut grandchild = split(&mut child, 3);
    assert_eq!(open(&mut child, CLIENT), EXPIRED, "its own split does not end its youth");
    child.clock_ms += 1;
    assert!(is_open(open(&mut child, CLIENT)));
    assert_eq!(open(&mut grandchild, ClientId(6)), EXPIRED);
}

#[test]
fn inherited_session_is_taken_over_only_when_it_is_quiet() {
    let take_over = SessionOpen { takes_over: true, ..opening(CLIENT) };
    let mut parent = with_session();
    tagged(&mut parent, 1, 1, add(HIGH));
    tagged(&mut parent, 1, 2, add(HIGH));
    let mut child = split(&mut parent, 2);
    child.clock_ms += 10_000;
    assert_eq!(child.one(take_over.clone()), EXPIRED, "the first write may be stuck");
    let last = tagged(&mut child, 3, 3, add(HIGH));
    child.clock_ms += 199;
    assert_eq!(child.one(take_over.clone()), wrong_span(2), "a retry may follow");
    child.clock_ms += 1;
    assert!(is_open(child.one(take_over.clone())));
    assert!(is_open(child.one(take_over.clone())), "the first response may be lost");
    assert_eq!(tagged(&mut child, 3, 3, add(HIGH)), last);
    assert_eq!(tagged(&mut child, 1, 2, add(HIGH)), EXPIRED, "the watermark stays");

    let mut grandchild = split(&mut child, 3);
    grandchild.one(SessionClose { client: take_over.client.clone() });
    assert_eq!(grandchild.one(take_over), EXPIRED);
}

#[test]
fn session_of_a_bulk_writer_is_not_taken_over() {
    for (items, is_taken) in [(8, true), (9, false)] {
        let mut parent = with_session();
        parent.command(Command::batch(vec![add(HIGH).into(); items]).in_session(CLIENT, 1, 1));
        let mut child = split(&mut parent, 2);
        child.clock_ms += 200;
        let outcome = child.one(SessionOpen { takes_over: true, ..opening(CLIENT) });
        assert!(if is_taken { is_open(outcome) } else { outcome == EXPIRED });
    }
}

#[test]
fn only_a_young_child_inherits_a_later_session_of_its_parent() {
    let from = |parent, client| SessionOpen { parent, ..opening(client) };
    let mut parent = range_with(Span::ALL);
    let mut child = split(&mut parent, 2);
    assert_eq!(parent.one(from(1, CLIENT)), EXPIRED);
    assert_eq!(child.one(from(7, CLIENT)), EXPIRED);
    assert!(is_open(child.one(from(1, CLIENT))));
    let first = tagged(&mut child, 1, 1, add(HIGH));
    assert!(matches!(first, Outcome::Applied(_)));
    assert!(is_open(child.one(from(1, CLIENT))));
    assert_eq!(tagged(&mut child, 1, 1, add(HIGH)), first);
    assert!(is_open(open(&mut child, CLIENT)), "a client gives up at the second refusal");
    child.one(SessionClose { client: opening(CLIENT).client });
    // The child forgets the closed session only when it is no longer young.
    for ms in [0, YOUTH_MS - 1, 1] {
        child.clock_ms += ms;
        child.one(Expire { keys_max: 100 });
        assert_eq!(child.one(from(1, CLIENT)), EXPIRED);
    }
    assert!(is_open(open(&mut child, CLIENT)));
}

#[test]
fn only_a_young_child_reports_a_stale_number_as_expired() {
    let stale = Outcome::Refused(Refusal::SessionStale { watermark: 5 });
    let mut parent = with_session();
    tagged(&mut parent, 5, 5, add(HIGH));
    let mut child = split(&mut parent, 2);
    assert_eq!(tagged(&mut parent, 4, 4, add(LOW)), stale);
    assert_eq!(tagged(&mut child, 4, 4, add(HIGH)), EXPIRED);
    child.clock_ms += YOUTH_MS;
    assert_eq!(tagged(&mut child, 4, 4, add(HIGH)), stale);
}

#[test]
fn deleted_keys_are_reported_once_over_generations() {
    let mut parent = with_session();
    let all = DeleteRange::default();
    let of_tag = DeleteRange { start: "{a}".into(), end: "{a~".into(), return_previous: false };
    parent.command(Command::batch([LOW, HIGH, "{a}1"].map(|key| put(key).into())));
    assert_eq!(deleted(tagged(&mut parent, 1, 1, of_tag.clone())), (1, false));
    assert_eq!(deleted(tagged(&mut parent, 1, 2, all.clone())), (2, false));
    let mut child = split(&mut parent, 2);
    child.one(put(HIGH));
    assert_eq!(deleted(tagged(&mut child, 1, 3, all.clone())), (1, false));
    let mut ranges = [split(&mut parent, 3), split(&mut child, 4), parent, child];

    let counts = ranges.each_mut().map(|range| deleted(tagged(range, 1, 2, all.clone())).0);
    assert_eq!(counts, [0, 0, 2, 0]);
    let counts = ranges.each_mut().map(|range| deleted(tagged(range, 1, 3, all.clone())).0);
    assert_eq!(counts, [0, 0, 0, 1]);
    assert_eq!(deleted(tagged(&mut ranges[1], 1, 1, of_tag)), (1, false), "only it has the tag");
}

#[test]
fn child_reports_that_an_inherited_deletion_left_keys() {
    let mut parent = with_session();
    let puts = keys_in(Span::ALL).take(RANGE_DELETE_KEYS_MAX + 1).map(|key| put(&key).into());
    parent.command(Command::batch(puts));
    let first = deleted(tagged(&mut parent, 1, 1, DeleteRange::default()));
    assert_eq!(first, (RANGE_DELETE_KEYS_MAX as u64, true));
    let mut child = split(&mut parent, 2);
    assert_eq!(deleted(tagged(&mut child, 1, 1, DeleteRange::default())), (0, true));
}

//! Before apply version 4, a range remembers transactions whose keys a split could separate.

use holdfast_kv::command::{RangeRead, Txn, TxnOperation};

use super::*;

/// Returns the eighth of the ring that holds [`HIGH`], and another key in it.
fn last_eighth() -> (Span, String) {
    let eighth = Span::split_ring(8)[7];
    (eighth, keys_in(eighth).next().expect("a key"))
}

/// Runs a transaction that puts [`HIGH`], and has `other` in the branch that is not taken.
fn run_with(world: &mut World, other: TxnOperation) {
    let success = vec![TxnOperation::Put(put(HIGH)).into()];
    let outcome = world.one(Txn { success, failure: vec![other.into()], ..Txn::default() });
    assert!(matches!(outcome, Outcome::Txn(_)), "{outcome:?}");
}

fn read_of(tag: &str) -> TxnOperation {
    let (start, end) = (format!("{{{tag}}}").into(), format!("{{{tag}~").into());
    TxnOperation::Range(RangeRead { start, end, ..RangeRead::default() })
}

#[test]
fn transaction_is_loose_only_if_a_split_could_make_it_fail() {
    let (eighth, neighbor) = last_eighth();
    for (other, is_loose) in [
        (TxnOperation::Put(put(&neighbor)), true),
        (read_of(&neighbor), true),
        (TxnOperation::Put(put("{a}tight")), false),
        (read_of(HIGH), false),
        (read_of(LOW), false),
    ] {
        let mut world = confining_range(eighth);
        run_with(&mut world, other.clone());
        assert_eq!(world.reader().has_loose_transactions(), is_loose, "{other:?}");
    }
}

#[test]
fn transaction_without_keys_is_loose_if_its_intervals_start_apart() {
    let (eighth, neighbor) = last_eighth();
    let from = |start: &str| {
        TxnOperation::Range(RangeRead { start: start.to_owned().into(), ..RangeRead::default() })
    };
    let mut world = confining_range(eighth);
    run_with(&mut world, from(&neighbor));
    assert!(!world.reader().has_loose_transactions(), "its key alone selects the range");
    world.one(Txn { success: vec![from(HIGH).into(), from(&neighbor).into()], ..Txn::default() });
    assert!(world.reader().has_loose_transactions());
}

#[test]
fn mark_follows_its_eighth_until_a_split_divides_it() {
    let mut world = confining_range(Span::ALL);
    run_with(&mut world, TxnOperation::Put(put(&last_eighth().1)));
    for child in 2..5 {
        assert!(!world.reader().has_loose_transactions(), "it splits between eighths");
        let upper = split(&mut world, child);
        assert!(!world.reader().has_loose_transactions());
        world = upper;
    }
    assert!(world.reader().has_loose_transactions());
    let upper = split(&mut world, 5);
    assert!(!world.reader().has_loose_transactions() && !upper.reader().has_loose_transactions());
}

#[test]
fn transaction_stops_an_automatic_split_that_was_planned_before_it() {
    let (eighth, neighbor) = last_eighth();
    let mut world = confining_range(eighth);
    let planned = Split { is_automatic: true, ..plan(&world, 2) };
    run_with(&mut world, TxnOperation::Put(put(&neighbor)));
    assert_eq!(obstacle(&mut world, &planned), SplitObstacle::LooseTransactions);
    run_with(&mut world, TxnOperation::Put(put(&neighbor)));
}

#[test]
fn upgraded_range_keeps_its_mark_but_sets_no_new_one() {
    let (eighth, neighbor) = last_eighth();
    for (mut world, is_marked) in [(confining_range(eighth), true), (range_with(eighth), false)] {
        run_with(&mut world, TxnOperation::Put(put(&neighbor)));
        world.one(splittable(eighth));
        assert_eq!(world.reader().has_loose_transactions(), is_marked);
    }
}

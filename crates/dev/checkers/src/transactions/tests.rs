//! Each anomaly is rejected, and the closest correct history is accepted.

use super::StepResult::{Deleted, Rows, Sum, Written};
use super::*;
use crate::check::Finding;

fn is_accepted(history: &[Operation]) -> bool {
    let verdict = serializable::judge(history);
    assert!(!matches!(verdict, Err(Finding::Undecided(_))), "{verdict:?}");
    verdict.is_ok()
}

fn at((call, back): (u64, u64), transaction: Transaction, outcome: Outcome) -> Operation {
    Operation { call, back, transaction, outcome }
}

fn done(results: impl IntoIterator<Item = StepResult>) -> Outcome {
    Outcome::Done(true, results.into_iter().collect())
}

fn put(key: &str) -> Step {
    Step::Put(key.into(), "1".into(), Lifetime::Unlimited)
}

fn put_if(compared: &str, exists: bool, key: &str) -> Transaction {
    let compares = vec![(compared.into(), Condition::Exists(exists))];
    Transaction { compares, ..Transaction::of([put(key)]) }
}

/// Returns a transaction that puts `a` and `b`.
fn both(times: (u64, u64), outcome: Outcome) -> Operation {
    at(times, Transaction::of([put("a"), put("b")]), outcome)
}

fn written(revision: u64) -> Outcome {
    done([Written(revision), Written(revision)])
}

/// Returns a key that [`put`] has written at each revision up to `version`.
fn row(key: &str, version: u64) -> Option<Row> {
    (version > 0).then(|| Row { key: key.into(), value: "1".into(), version, revision: version })
}

/// Returns an atomic read that finds keys at these versions.
fn read(call: u64, found: &[(&str, u64)]) -> Operation {
    let steps = found.iter().map(|(key, _)| Step::Get((*key).into()));
    let rows = found.iter().map(|(key, version)| Rows(Vec::from_iter(row(key, *version)), false));
    at((call, call + 1), Transaction::of(steps), done(rows))
}

#[test]
fn write_skew_is_rejected() {
    let first = || at((0, 9), put_if("a", false, "b"), done([Written(1)]));
    let history = |outcome| [first(), at((0, 9), put_if("b", false, "a"), outcome)];
    assert!(is_accepted(&history(Outcome::Done(false, Vec::new()))));
    assert!(!is_accepted(&history(done([Written(1)]))));
}

#[test]
fn fractured_read_is_rejected_although_the_values_are_equal() {
    let history =
        |a, b| [both((0, 1), written(1)), both((2, 9), written(2)), read(4, &[("a", a), ("b", b)])];
    assert!(is_accepted(&history(1, 1)) && is_accepted(&history(2, 2)));
    assert!(!is_accepted(&history(2, 1)) && !is_accepted(&history(1, 2)));
}

#[test]
fn stale_read_is_rejected_and_reported() {
    let history = |call| [both((0, 9), written(1)), read(call, &[("b", 0)]), read(20, &[("b", 1)])];
    assert!(is_accepted(&history(9)));
    let finding = serializable::judge(&history(10)).unwrap_err().to_string();
    assert!(finding.contains("call: 10") && !finding.contains("call: 20"), "{finding}");
}

#[test]
fn read_of_a_part_must_follow_an_earlier_read_of_the_home() {
    let history = |call| [both((0, 9), written(1)), read(3, &[("a", 1)]), read(call, &[("b", 0)])];
    assert!(is_accepted(&history(3)) && !is_accepted(&history(5)));
}

#[test]
fn lost_update_is_rejected() {
    let add = |sum| at((0, 9), Transaction::of([Step::Increment("a".into(), 1)]), done([sum]));
    assert!(is_accepted(&[add(Sum(2, 2)), add(Sum(1, 1))]));
    assert!(!is_accepted(&[add(Sum(1, 2)), add(Sum(1, 1))]));
}

#[test]
fn unknown_transaction_applies_whole_and_at_most_once_at_any_later_time() {
    let unknown = || both((4, 5), Outcome::Unknown(String::new()));
    let history = |a, b| [unknown(), read(6, &[("a", 0)]), read(8, &[("a", a), ("b", b)])];
    assert!(is_accepted(&history(0, 0)) && is_accepted(&history(1, 1)));
    assert!(!is_accepted(&history(2, 2)) && !is_accepted(&history(1, 0)));
    assert!(!is_accepted(&[read(0, &[("a", 1)]), unknown()]));
}

#[test]
fn aborted_read_is_rejected() {
    let history = |a| [both((0, 9), Outcome::Failed(String::new())), read(4, &[("a", a)])];
    assert!(is_accepted(&history(0)) && !is_accepted(&history(1)));
}

#[test]
fn refusal_needs_a_cause_and_changes_nothing() {
    let history = |value: &str, a| {
        let before = Transaction::of([Step::Put("b".into(), value.into(), Lifetime::Unlimited)]);
        let refused = Transaction::of([put("a"), Step::Increment("b".into(), 1)]);
        let refused = at((2, 3), refused, Outcome::NotANumber);
        [at((0, 1), before, done([Written(1)])), refused, read(4, &[("a", a)])]
    };
    assert!(is_accepted(&history("text", 0)));
    assert!(!is_accepted(&history("text", 1)) && !is_accepted(&history("7", 0)));
}

#[test]
fn interval_covers_all_its_keys() {
    let accepts = |step, result| {
        is_accepted(&[
            both((0, 1), written(1)),
            at((2, 3), Transaction::of([step]), done([result])),
        ])
    };
    let get = |limit| Step::GetRange("a".into(), "c".into(), limit);
    let only = |key, more| Rows(Vec::from_iter(row(key, 1)), more);
    assert!(accepts(get(1), only("a", true)) && !accepts(get(1), only("b", true)));
    assert!(!accepts(get(1), only("a", false)) && !accepts(get(2), only("a", false)));
    let delete = || Step::DeleteRange("a".into(), "c".into());
    assert!(accepts(delete(), Deleted(2)) && !accepts(delete(), Deleted(1)));
}

#[test]
fn revisions_rise_and_reads_confirm_them() {
    assert!(!is_accepted(&[both((0, 1), written(2)), read(4, &[("a", 1)])]));
    assert!(!is_accepted(&[both((0, 1), written(2)), both((2, 3), written(2))]));
}

#[test]
fn transaction_cannot_depend_on_a_key_that_has_expired() {
    let history = |lifetime, a| {
        let created = Transaction::of([Step::Put("b".into(), "1".into(), lifetime)]);
        let guarded = at((2, 9), put_if("b", true, "a"), done([Written(1)]));
        [at((0, 1), created, done([Written(1)])), guarded, read(4, &[("a", a), ("b", 0)])]
    };
    assert!(is_accepted(&history(Lifetime::Ttl, 1)));
    assert!(!is_accepted(&history(Lifetime::Ttl, 0)));
    assert!(!is_accepted(&history(Lifetime::Unlimited, 1)));
}

/// Returns a transaction that puts `key` if the keys with the prefix `p` are `rows`.
fn put_if_rows(rows: impl IntoIterator<Item = Row>, key: &str) -> Transaction {
    let compares = vec![("p".into(), Condition::Rows(rows.into_iter().collect()))];
    Transaction { compares, ..Transaction::of([put(key)]) }
}

#[test]
fn only_one_of_two_inserts_into_an_empty_prefix_succeeds() {
    let first = || at((0, 9), put_if_rows([], "pa"), done([Written(1)]));
    let history = |outcome| [first(), at((0, 9), put_if_rows([], "pb"), outcome)];
    assert!(is_accepted(&history(Outcome::Done(false, Vec::new()))));
    assert!(!is_accepted(&history(done([Written(1)]))));
}

#[test]
fn phantom_between_a_compare_and_its_write_is_rejected() {
    let history = |a| {
        let phantom = at((2, 3), Transaction::of([put("pb")]), done([Written(1)]));
        [at((0, 9), put_if_rows([], "a"), done([Written(1)])), phantom, read(4, &[("a", a)])]
    };
    assert!(is_accepted(&history(1)) && !is_accepted(&history(0)));
}

#[test]
fn compare_of_a_prefix_fails_exactly_if_one_of_its_keys_has_changed() {
    let accepts = |change, result, holds| {
        let outcome = if holds { done([Written(1)]) } else { Outcome::Done(false, Vec::new()) };
        is_accepted(&[
            at((0, 1), Transaction::of([put("pa")]), done([Written(1)])),
            at((2, 3), Transaction::of([change]), done([result])),
            at((4, 5), put_if_rows(row("pa", 1), "z"), outcome),
        ])
    };
    let delete = Step::Delete("pa".into());
    let changes = [(put("pa"), Written(2)), (put("pb"), Written(2)), (delete, Deleted(1))];
    for (change, result) in changes {
        assert!(accepts(change.clone(), result.clone(), false) && !accepts(change, result, true));
    }
    assert!(accepts(put("q"), Written(2), true) && !accepts(put("q"), Written(2), false));
}

#[test]
fn replacement_is_atomic_and_does_not_delete_the_keys_that_it_puts() {
    let history = |deleted, a, b| {
        let replace = Transaction::of([Step::DeleteRange("a".into(), "c".into()), put("b")]);
        let replace = at((2, 9), replace, done([Deleted(deleted), Written(2)]));
        [both((0, 1), written(1)), replace, read(4, &[("a", a), ("b", b)])]
    };
    assert!(is_accepted(&history(1, 1, 1)) && is_accepted(&history(1, 0, 2)));
    assert!(!is_accepted(&history(2, 0, 2)));
    assert!(!is_accepted(&history(1, 0, 0)) && !is_accepted(&history(1, 1, 2)));
}

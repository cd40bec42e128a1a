//! Each rule rejects a history, and accepts the closest correct one.

use super::Outcome::{Done, Failed, LeaseNotFound, Unknown};
use super::*;

const SECOND: u64 = 1_000_000_000;
/// The leases of every history: one that expires after 10 s, and one that does not.
const SHORT: u64 = 1;
const LONG: u64 = 2;
const TTL: Option<Duration> = Some(Duration::from_secs(10));

/// Returns a request that takes half a second.
fn at(second: u64, action: Action, outcome: Outcome) -> Operation {
    Operation { call: second * SECOND, back: second * SECOND + SECOND / 2, action, outcome }
}

/// Returns a put whose value is its time.
fn put(second: u64, lease: u64, outcome: Outcome) -> Operation {
    at(second, Action::Write(vec!["k".into()], Some(Content { value: second, lease })), outcome)
}

fn shown(second: u64, value: u64, lease: u64) -> Operation {
    at(second, Action::Read([("k".into(), Content { value, lease })].into()), Done)
}

fn missing(second: u64) -> Operation {
    at(second, Action::Read(BTreeMap::new()), Done)
}

/// Returns the finding; empty if there is none.
fn finding_under(conditions: Conditions, operations: &[Operation]) -> String {
    let grant = |lease, ttl| at(0, Action::Extend { lease, ttl }, Done);
    let history = [&[grant(SHORT, TTL), grant(LONG, None)], operations].concat();
    judge(&history, conditions).err().map(|finding| finding.to_string()).unwrap_or_default()
}

fn finding(operations: &[Operation]) -> String {
    finding_under(Conditions::default(), operations)
}

#[test]
fn key_is_not_deleted_while_its_lease_lives() {
    let renewal = |outcome| at(5, Action::Extend { lease: SHORT, ttl: TTL }, outcome);
    assert!(finding(&[put(1, SHORT, Done), missing(7)]).contains("was deleted"));
    assert_eq!(finding(&[put(1, SHORT, Done), renewal(Unknown), missing(10)]), "");
    assert!(finding(&[put(1, SHORT, Done), renewal(Done), missing(10)]).contains("was deleted"));
    let erratic = Conditions { has_erratic_clocks: true, ..Conditions::default() };
    assert_eq!(finding_under(erratic, &[put(1, SHORT, Done), missing(7)]), "");
    assert!(finding_under(erratic, &[put(1, LONG, Done), missing(7)]).contains("was deleted"));
}

#[test]
fn key_is_not_deleted_by_a_lease_that_it_has_left() {
    for next in [0, LONG] {
        let history = |outcome| [put(1, SHORT, Done), put(2, next, outcome), missing(20)];
        assert!(finding(&history(Done)).contains("was deleted"));
        assert_eq!(finding(&history(Unknown)) + &finding(&history(Failed)), "");
    }
}

#[test]
fn put_of_unknown_outcome_may_attach_its_key_at_any_later_time() {
    assert_eq!(finding(&[put(1, SHORT, Unknown), put(2, 0, Done), missing(20)]), "");
    assert_eq!(finding(&[put(1, LONG, Unknown), put(2, 0, Done), shown(3, 1, LONG)]), "");
    assert!(
        finding(&[put(1, LONG, Done), put(2, 0, Done), shown(3, 1, LONG)]).contains("no current")
    );
    assert!(finding(&[put(1, LONG, Done), shown(3, 1, 0)]).contains("no current"));
}

#[test]
fn key_does_not_survive_an_acknowledged_revocation() {
    let history = |outcome, read| [put(1, LONG, Done), at(2, Action::Revoke(LONG), outcome), read];
    assert!(finding(&history(Done, shown(3, 1, LONG))).contains("survived"));
    assert_eq!(finding(&history(Done, shown(2, 1, LONG))), "");
    assert_eq!(finding(&history(Unknown, shown(3, 1, LONG))), "");
    assert_eq!(finding(&history(Unknown, missing(3))), "");
    assert!(finding(&history(Failed, missing(3))).contains("was deleted"));
    let gone = at(11, Action::Revoke(SHORT), LeaseNotFound);
    assert!(finding(&[put(1, SHORT, Done), gone, shown(12, 1, SHORT)]).contains("survived"));
}

#[test]
fn key_does_not_outlive_its_lease_for_long_in_a_healthy_cluster() {
    let healthy = Conditions { healthy_from: Some(5 * SECOND), ..Conditions::default() };
    let history = |second| [put(1, SHORT, Done), shown(second, 1, SHORT)];
    assert_eq!(finding_under(healthy, &history(35)) + &finding(&history(99)), "");
    assert!(finding_under(healthy, &history(36)).contains("outlived"));
}

#[test]
fn live_lease_accepts_keys() {
    assert!(finding(&[put(1, SHORT, LeaseNotFound)]).contains("not found"));
    assert_eq!(finding(&[put(10, SHORT, LeaseNotFound)]), "");
}

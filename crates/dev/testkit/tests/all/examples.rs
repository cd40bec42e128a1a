//! Small handwritten histories: a builder for them, and the witness's verdict on each.

use holdfast_testkit::check::{Checker, Finding, Linearizability, NothingLost, Witness};
use holdfast_testkit::history::{
    Answer, History, Item, Level, Operation, Outcome, Output, Point, Record, Request, When,
};

/// Builds histories of one range. Times are in milliseconds.
#[derive(Clone, Debug, Default)]
pub struct Maker {
    pub records: Vec<Record>,
}

pub fn item(value: &str, revision: u64) -> Item {
    Item { value: value.to_owned(), revision, ..Item::default() }
}

impl Maker {
    pub fn op(mut self, times: (u64, u64), request: Request, outcome: Outcome) -> Self {
        let (call, back) = (times.0 * 1_000_000, times.1 * 1_000_000);
        let process = self.records.len() as u32;
        let operation = Operation { process, call, back, request, outcome };
        self.records.push(Record::Operation(operation));
        self
    }

    pub fn answered(
        self,
        times: (u64, u64),
        request: Request,
        revision: u64,
        output: Output,
    ) -> Self {
        let point = Point { range: 1, revision, clock_ms: 0 };
        self.op(times, request, Outcome::Done(Answer { point, age_ms: None, output }))
    }

    pub fn put(self, times: (u64, u64), value: &str, revision: u64) -> Self {
        let output = Output::Written { create: 0, version: 0 };
        self.answered(times, Request::put("k", value), revision, output)
    }

    pub fn unknown(self, times: (u64, u64), value: &str) -> Self {
        self.op(times, Request::put("k", value), Outcome::Unknown("?".to_owned()))
    }

    pub fn failed(self, times: (u64, u64), value: &str) -> Self {
        self.op(times, Request::put("k", value), Outcome::Failed("no".to_owned()))
    }

    pub fn get(self, times: (u64, u64), seen: Option<(&str, u64)>, at: u64) -> Self {
        let seen = seen.map(|(value, revision)| item(value, revision));
        self.answered(times, Request::get("k"), at, Output::Read(seen))
    }

    pub fn old_get(self, times: (u64, u64), seen: Option<(&str, u64)>, at: u64, age: u64) -> Self {
        let seen = seen.map(|(value, revision)| item(value, revision));
        let level = Level::Follower { age_max_ms: None };
        let request = Request::Get { key: "k".to_owned(), level };
        let point = Point { range: 1, revision: at, clock_ms: 0 };
        let answer = Answer { point, age_ms: Some(age), output: Output::Read(seen) };
        self.op(times, request, Outcome::Done(answer))
    }

    pub fn history(self) -> History {
        History::of(self.records)
    }

    pub fn verdict(self, checker: &dyn Checker) -> Result<usize, Finding> {
        checker.check(&self.history())
    }
}

fn is_violation(verdict: &Result<usize, Finding>, word: &str) -> bool {
    matches!(verdict, Err(Finding::Violation(text)) if text.contains(word))
}

fn cas(old: &str, new: &str) -> Request {
    Request::cas("k", old, new)
}

const WRITTEN: Output = Output::Written { create: 0, version: 0 };

#[test]
fn a_history_in_order_passes() {
    let history = Maker::default()
        .put((0, 10), "a", 2)
        .put((20, 40), "b", 3)
        .unknown((25, 45), "c")
        .get((12, 13), Some(("a", 2)), 2)
        .get((50, 51), Some(("c", 4)), 4)
        .answered((60, 61), cas("c", "d"), 5, WRITTEN)
        .answered((62, 63), cas("x", "e"), 5, Output::Refused(Some(item("d", 5))))
        .answered((64, 65), Request::delete("k"), 6, Output::Deleted(1))
        .get((66, 67), None, 6)
        .old_get((68, 69), Some(("b", 3)), 3, 60);
    assert_eq!(history.clone().verdict(&Witness), Ok(10));
    assert!(history.clone().verdict(&Linearizability::default()).is_ok());
    assert!(history.verdict(&NothingLost).is_ok());
}

#[test]
fn a_stale_read_is_found() {
    let base = || Maker::default().put((0, 10), "a", 2).put((20, 30), "b", 3);
    let stale = base().get((31, 32), Some(("a", 2)), 2);
    assert!(is_violation(&stale.clone().verdict(&Witness), "stale"));
    assert!(stale.verdict(&Linearizability::default()).is_err());
    let lying = base().get((31, 32), Some(("a", 2)), 3);
    assert!(is_violation(&lying.verdict(&Witness), "stale"));
    let missing = base().get((31, 32), None, 3);
    assert!(is_violation(&missing.verdict(&Witness), "missing"));
}

#[test]
fn a_read_that_goes_back_behind_another_is_found() {
    let back = Maker::default()
        .put((0, 10), "a", 2)
        .put((20, 90), "b", 3)
        .get((30, 31), Some(("b", 3)), 3)
        .get((40, 41), Some(("a", 2)), 2);
    assert!(is_violation(&back.clone().verdict(&Witness), "stale"));
    assert!(back.verdict(&Linearizability::default()).is_err());
}

#[test]
fn a_write_that_was_refused_invented_or_made_twice_is_found() {
    let refused = Maker::default().failed((0, 1), "a").get((2, 3), Some(("a", 2)), 2);
    assert!(is_violation(&refused.verdict(&Witness), "refused"));
    let invented = Maker::default().get((2, 3), Some(("a", 2)), 2);
    assert!(is_violation(&invented.verdict(&Witness), "no operation wrote"));
    let twice = Maker::default()
        .unknown((0, 1), "a")
        .get((2, 3), Some(("a", 2)), 2)
        .put((4, 5), "b", 3)
        .get((6, 7), Some(("a", 4)), 4);
    assert!(is_violation(&twice.verdict(&Witness), "happened twice"));
    let again = Maker::default().put((0, 1), "a", 2).get((2, 3), Some(("a", 3)), 3);
    assert!(is_violation(&again.verdict(&Witness), "wrote at another"));
    let shared = Maker::default().put((0, 1), "a", 2).put((0, 1), "b", 2);
    assert!(is_violation(&shared.verdict(&Witness), "made twice"));
}

#[test]
fn revisions_against_real_time_are_found() {
    let turned = Maker::default().put((0, 10), "a", 3).put((20, 30), "b", 2);
    assert!(is_violation(&turned.verdict(&Witness), "was known"));
    let future = Maker::default().get((0, 1), Some(("a", 2)), 2).unknown((5, 6), "a");
    assert!(is_violation(&future.verdict(&Witness), "was known"));
}

#[test]
fn a_condition_that_did_not_hold_or_did_is_found() {
    let base = || Maker::default().put((0, 10), "a", 2).put((20, 30), "b", 3);
    let wrong = base().answered((40, 41), cas("a", "c"), 4, WRITTEN);
    assert!(is_violation(&wrong.clone().verdict(&Witness), "must have been"));
    assert!(wrong.verdict(&Linearizability::default()).is_err());
    let refused = base().answered((40, 41), cas("b", "c"), 3, Output::Refused(Some(item("b", 3))));
    assert!(is_violation(&refused.verdict(&Witness), "held"));
    let put = |when| Request::Put {
        key: "k".to_owned(),
        value: "c".to_owned(),
        when: Some(when),
        ttl_ms: None,
        lease: None,
    };
    let old = base().answered((40, 41), put(When::Revision(2)), 4, WRITTEN);
    assert!(is_violation(&old.verdict(&Witness), "must have been"));
    let there = base().answered((40, 41), put(When::Absent), 4, WRITTEN);
    assert!(is_violation(&there.verdict(&Witness), "missing"));
}

#[test]
fn what_is_gone_must_not_come_back() {
    let delete = Outcome::Unknown("?".to_owned());
    let base = Maker::default()
        .put((0, 10), "a", 2)
        .op((11, 12), Request::delete("k"), delete)
        .get((20, 21), None, 3);
    assert!(base.clone().verdict(&Witness).is_ok());
    let back = base.clone().get((30, 31), Some(("a", 2)), 4);
    assert!(is_violation(&back.verdict(&Witness), "came back"));
}

#[test]
fn an_increment_that_does_not_add_up_is_found() {
    let add = |maker: Maker, times, revision, sum| {
        maker.answered(times, Request::increment("k", 2), revision, Output::Number(sum))
    };
    let right = add(add(Maker::default(), (0, 1), 2, 2), (2, 3), 3, 4);
    assert!(right.verdict(&Witness).is_ok());
    let wrong = add(add(Maker::default(), (0, 1), 2, 2), (2, 3), 3, 6);
    assert!(is_violation(&wrong.clone().verdict(&Witness), "must have been"));
    assert!(wrong.verdict(&Linearizability::default()).is_err());
}

#[test]
fn a_lost_write_and_a_key_nobody_looked_at_again_are_found() {
    let lost = Maker::default().put((0, 10), "a", 2).put((20, 30), "b", 3);
    let verdict = lost.clone().verdict(&NothingLost);
    assert!(matches!(verdict, Err(Finding::Undecided(_))), "{verdict:?}");
    let found = lost.clone().get((40, 41), Some(("a", 2)), 3);
    assert!(is_violation(&found.verdict(&NothingLost), "not in it"));
    let gone = lost.clone().get((40, 41), None, 3);
    assert!(is_violation(&gone.verdict(&NothingLost), "not in it"));
    let kept = lost.unknown((32, 33), "c").get((40, 41), Some(("c", 4)), 4);
    assert!(kept.verdict(&NothingLost).is_ok());
}

/// A client that names the revision of another key may hit one that no answer has shown.
#[test]
fn a_condition_may_hold_for_the_revision_of_a_write_of_unknown_outcome() {
    let verdict = |before: &Maker, revision| {
        let request = Request::Delete { key: "k".to_owned(), when: Some(When::Revision(revision)) };
        before.clone().answered((20, 21), request, 5, Output::Deleted(1)).verdict(&Witness)
    };
    let known = Maker::default().put((0, 1), "a", 3);
    let open = known.clone().unknown((10, 11), "b");
    assert!(verdict(&open, 3).is_ok() && verdict(&open, 4).is_ok());
    for (before, revision) in [(&known, 4), (&open, 2), (&open, 5)] {
        assert!(is_violation(&verdict(before, revision), "must have been"), "{revision}");
    }
}

#[test]
fn a_condition_on_a_revision_that_no_write_can_have_made_is_found() {
    let put_if = |before: Maker, at: u64, when: u64, revision| {
        let mut request = Request::put("k", format!("at {at}").as_str());
        if let Request::Put { when: condition, .. } = &mut request {
            *condition = Some(When::Revision(when));
        }
        before.answered((at, at + 1), request, revision, WRITTEN)
    };
    let known = || Maker::default().put((0, 1), "a", 3);
    let other = |revision| known().answered((2, 3), Request::put("j", "x"), revision, WRITTEN);
    let open = || known().unknown((10, 11), "b");
    let deleted = known().op((10, 11), Request::delete("k"), Outcome::Unknown("?".to_owned()));
    for (why, history) in [
        ("another key has it", put_if(other(4).unknown((10, 11), "b"), 20, 4, 5)),
        (
            "a read shows the older version",
            put_if(open().get((12, 13), Some(("a", 3)), 4), 20, 4, 5),
        ),
        ("a delete makes no version", put_if(deleted, 20, 4, 5)),
        ("the write began too late", put_if(other(5).unknown((10, 11), "b"), 20, 4, 6)),
        ("one write makes one version", put_if(put_if(open(), 20, 4, 5), 30, 6, 7)),
    ] {
        assert!(is_violation(&history.verdict(&Witness), "must have been"), "{why}");
    }
    let both = put_if(put_if(open().unknown((12, 13), "c"), 20, 4, 5), 30, 6, 7);
    assert!(both.verdict(&Witness).is_ok());
}

#[test]
fn many_sums_of_unknown_outcome_are_judged_as_far_as_they_can_be() {
    let add = |maker: Maker, at: u64, delta: i64, sum: Option<i64>| {
        let request = Request::increment("k", delta);
        match sum {
            Some(sum) => maker.answered((at, at + 1), request, 0, Output::Number(sum)),
            None => maker.op((at, at + 1), request, Outcome::Unknown("?".to_owned())),
        }
    };
    let begin = |second| {
        let first = add(Maker::default(), 0, 1, Some(1));
        let base = add(first, 10, 1, Some(second));
        let open = (0..40).fold(base, |maker, n| add(maker, 100 + n * 2, 1 << n, None));
        (0..40).fold(open, |maker, n| add(maker, 300 + n * 2, 0, Some(2)))
    };
    assert!(begin(2).verdict(&Linearizability::default()).is_ok());
    assert!(is_violation(&begin(3).verdict(&Linearizability::default()), "no order"));
}

/// Reads that wait at a paused node overlap with hundreds of writes, and with each other.
#[test]
fn reads_that_wait_through_many_writes_are_judged() {
    let waiting = |maker: Maker, value: &str| {
        (0..30).fold(maker, |maker, n| maker.get((10 + n, 2_000 + n), Some((value, 2)), 2))
    };
    let writes = (0..400).fold(Maker::default().put((0, 1), "a", 2), |maker, n| {
        let call = 50 + n * 4;
        let (first, second) = (format!("{}", n % 7), format!("{}", n % 5));
        let maker = maker.put((call, call + 6), &first, 3 + n * 2);
        maker.put((call + 1, call + 7), &second, 4 + n * 2)
    });
    assert!(waiting(writes.clone(), "3").verdict(&Linearizability::default()).is_ok());
    let late = waiting(writes, "3").get((3_000, 3_001), Some(("never", 2)), 2);
    assert!(is_violation(&late.verdict(&Linearizability::default()), "no order"));
}

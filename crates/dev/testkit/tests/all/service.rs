//! The checker of availability: it accepts what its limits allow, and refuses what exceeds them.

use holdfast_testkit::check::{Checker, Finding, Service};
use holdfast_testkit::history::{
    Batch, Change, Event, History, Item, Outcome, Output, Record, Request, Watch,
};

use crate::examples::Maker;

const LIMITS: Service = Service {
    silence_max_ms: 20_000,
    put_max_ms: 1_000,
    event_late_max_ms: 15_000,
    had_full_disk: false,
};
/// Duration of a call that fails, in milliseconds.
const CALL_MS: u64 = 4_000;

fn violates(verdict: &Result<usize, Finding>) -> bool {
    matches!(verdict, Err(Finding::Violation(_)))
}

fn refused(maker: Maker, request: Request, from_ms: u64, calls: u64) -> Maker {
    (0..calls).map(|call| from_ms + call * CALL_MS).fold(maker, |maker, at| {
        maker.op((at, at + CALL_MS), request.clone(), Outcome::Failed("no leader".to_owned()))
    })
}

/// Returns the verdict on a history in which one process has sent all requests.
fn of_one_process(maker: Maker) -> Result<usize, Finding> {
    let mut history = maker.history();
    history.operations_mut().for_each(|operation| operation.process = 1);
    LIMITS.check(&history)
}

#[test]
fn a_process_that_keeps_asking_is_answered_in_time() {
    let get = || Request::get("k");
    let asks = |calls| refused(Maker::default(), get(), 0, calls);
    assert_eq!(of_one_process(asks(5).get((20_001, 20_002), None, 1)), Ok(1));
    assert!(violates(&of_one_process(asks(6))), "it had no answer for 24 s");
    let answered = asks(4).get((16_001, 16_002), None, 1);
    assert_eq!(of_one_process(refused(answered, get(), 16_003, 4)), Ok(1), "16 s each");
    assert_eq!(of_one_process(refused(asks(1), get(), 30_000, 1)), Ok(0), "it did not ask");
    assert_eq!(LIMITS.check(&asks(6).history()), Ok(0), "each process has asked once");
    let lock = Request::Lock { name: "l".to_owned(), ttl_ms: 1_000 };
    assert_eq!(of_one_process(refused(Maker::default(), lock, 0, 6)), Ok(0), "another holds it");
}

/// Returns the verdict on a change that was answered after 10 ms, and that a watch which began at
/// `begun_ms` reports at `told_ms`.
fn told(begun_ms: u64, told_ms: u64) -> Result<usize, Finding> {
    let written = Output::Written { create: 2, version: 1 };
    let mut records =
        Maker::default().answered((0, 10), Request::put("k", "a"), 2, written).records;
    records.push(Record::Watch(Watch { at: begun_ms * 1_000_000, ..Watch::all(1, "k") }));
    let (value, revision) = ("a".to_owned(), 2);
    let item = Item { value, revision, create: 2, version: 1, ..Item::default() };
    let event = Event { key: "k".to_owned(), change: Change::Put(item), previous: None };
    let at = told_ms * 1_000_000;
    records.push(Record::Batch(Batch { watch: 1, at, range: 1, revision, events: vec![event] }));
    LIMITS.check(&History::of(records))
}

#[test]
fn an_event_comes_soon_after_its_change_or_the_beginning_of_its_watch() {
    assert_eq!(told(0, 15_010), Ok(2));
    assert!(violates(&told(0, 15_011)));
    assert_eq!(told(30_000, 45_000), Ok(2));
    assert!(violates(&told(30_000, 45_001)));
}

#[test]
fn a_put_that_takes_too_long_is_found_whatever_its_answer() {
    assert_eq!(LIMITS.check(&Maker::default().put((5, 1_005), "a", 2).history()), Ok(1));
    assert!(violates(&LIMITS.check(&Maker::default().put((5, 1_006), "a", 2).history())));
    assert!(violates(&LIMITS.check(&Maker::default().failed((5, 1_006), "a").history())));
    assert_eq!(LIMITS.check(&Maker::default().get((5, 9_000), None, 1).history()), Ok(1));
}

#[test]
fn a_full_disk_is_named_only_where_one_may_have_been_full() {
    let fails = |why: &str| {
        let outcome = Outcome::Failed(why.to_owned());
        Maker::default().op((0, 1), Request::put("k", "a"), outcome).history()
    };
    let full = fails("disk full: no room on most replicas");
    assert!(violates(&LIMITS.check(&full)));
    assert_eq!(Service { had_full_disk: true, ..LIMITS }.check(&full), Ok(0));
    assert_eq!(LIMITS.check(&fails("no leader")), Ok(0));
}

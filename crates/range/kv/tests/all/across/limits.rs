//! Limits count for a whole transaction, however it is divided.

use holdfast_kv::{Limits, TxnResult, validate};
use holdfast_model::limits::{RANGE_DELETE_KEYS_MAX, REQUEST_BYTES_MAX};

use super::*;

const TOO_LARGE: Refusal = Refusal::ResultTooLarge { limit: REQUEST_BYTES_MAX as u64 };

/// Returns a put of which two fit into the results of a transaction.
fn large(key: &str) -> Put {
    Put { key: key.to_owned().into(), value: vec![b'x'; 6 << 20].into(), ..Put::default() }
}

#[test]
fn first_refused_step_wins_with_one_range_and_with_two() {
    let ([mut home, mut part], mut single) = (halves(), range_with(Span::ALL));
    for world in [&mut home, &mut part, &mut single] {
        world.command(Command::batch(["a", "b"].map(|key| large(key).into())));
    }
    let unknown = holdfast_model::LeaseId::new(position(b"a"), 9).0;
    for (steps, refusal) in [
        ("then get:a get:b", None),
        ("then get:a get:b get:a incr:b=1", Some(TOO_LARGE)),
        ("then get:a get:b incr:a=1 get:b", Some(Refusal::NotANumber)),
        (&format!("then put:a=1:lease={unknown} incr:b=1"), Some(Refusal::LeaseNotFound)),
        (&format!("then incr:b=1 put:a=1:lease={unknown}"), Some(Refusal::NotANumber)),
    ] {
        let whole = txn(steps);
        let votes = vec![prepare(&mut part, 1, &whole).unwrap()];
        assert_eq!(ran(home.one(decision(&home, 1, &whole, votes))).err(), refusal, "{steps}");
        assert_eq!(ran(single.one(whole)).err(), refusal, "{steps}");
        finish(&mut part, 1, None);
    }
}

#[test]
fn deleted_keys_of_all_ranges_count_together() {
    let ([mut home, mut part], limit) = (halves(), RANGE_DELETE_KEYS_MAX as u64);
    run(&mut home, "put {b}1=1; put {b}2=1");
    run(&mut part, "put {a}1=1");
    let whole = txn("then delrange:..");
    let mut vote = prepare(&mut part, 1, &whole).unwrap();
    assert_eq!(vote.success.steps[0].keys, 1);
    for (keys, refusal) in [(limit - 1, Some(Refusal::TooManyKeys { limit })), (limit - 2, None)] {
        vote.success.steps[0].keys = keys;
        assert_eq!(ran(home.one(decision(&home, 1, &whole, vec![vote.clone()]))).err(), refusal);
    }
}

#[test]
fn wide_read_is_shortened_only_where_it_can_cross_ranges() {
    let mut world = World::bare();
    run(&mut world, "configure behaviour=3 splits");
    world.command(Command::batch(["{a}1", "{a}2", "{a}3"].map(|key| large(key).into())));
    let mut read = |settings, steps| {
        run(&mut world, &format!("configure {settings}"));
        ran(world.one(txn(steps))).map(|outcome| match &outcome.results[0] {
            TxnResult::Range { entries, more } => (entries.len(), *more),
            other => panic!("{other:?}"),
        })
    };
    assert_eq!(read("behaviour=3 splits", "then range:.."), Err(TOO_LARGE));
    assert_eq!(read("behaviour=4", "then range:.."), Err(TOO_LARGE));
    assert_eq!(read("behaviour=4", "then range:..:0:all"), Ok((2, true)));
    assert_eq!(read("behaviour=4 splits", "then range:{a}..{a~"), Err(TOO_LARGE));
    assert_eq!(read("behaviour=4 splits", "then range:.."), Ok((2, true)));
    assert_eq!(read("behaviour=4 splits", "then range:..{a}3 get:{a}3"), Ok((1, true)));
}

#[test]
fn parts_are_limited_in_number_and_size() {
    let storing = |id: u64| {
        let success = vec![TxnOperation::Put(large(&id.to_string())).into()];
        Txn { success, ..Txn::default() }
    };
    let empty: fn(u64) -> Txn = |_| txn("then");
    for (share, most) in [(empty, PARTS_MAX as u64), (storing, 10)] {
        let mut part = range_with(Span::ALL);
        assert!((0..most).all(|id| prepare(&mut part, id, &share(id)).is_ok()));
        assert_eq!(prepare(&mut part, most, &share(most)), Err(Refusal::TooManyParts));
        finish(&mut part, 0, None);
        assert!(prepare(&mut part, most, &share(most)).is_ok());
    }
}

#[test]
fn share_is_validated_without_its_votes() {
    let (home, limits) = (World::new(), Limits { request_bytes_max: 40, ..Limits::default() });
    let is_valid = |text: &str| {
        let decide = decision(&home, 1, &txn(text), vec![Vote::default(); 100]);
        validate(&Command::single(decide), &limits).is_ok()
    };
    let long = format!("then put:a={}", "x".repeat(40));
    let texts = ["then put:a=1", &long, "a..b.version=1", "then txn:?get:a|"];
    assert_eq!(texts.map(is_valid), [true, false, false, false]);
}

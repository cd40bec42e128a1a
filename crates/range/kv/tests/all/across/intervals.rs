//! Compares and replacements of an interval whose keys are in two ranges.

use holdfast_kv::{ScanRequest, TxnResult};

use super::*;

/// Returns a home with `b` and a part with `a`, both at revision 2.
fn filled() -> [World; 2] {
    let [mut home, mut part] = halves();
    run(&mut home, "put b=1");
    run(&mut part, "put a=1");
    [home, part]
}

#[test]
fn digest_holds_only_for_the_keys_of_all_ranges() {
    let [mut home, mut part] = filled();
    for (compares, holds) in [
        ("...keys=a@2,b@2", true),
        ("...keys=b@2", false),
        ("...keys=a@2", false),
        ("...keys=a@3,b@2", false),
        ("...keys=", false),
        ("a..b.keys=a@2 {a}..{a~.keys= b..c.keys=b@2", true),
        ("a..b.keys=b@2 b..c.keys=a@2", false),
        ("...keys=a@2,b@2 a.value=2", false),
        ("b.value=2 ...keys=a@2,b@2", false),
    ] {
        let [decided, _] = commit(&mut home, &mut part, &txn(compares)).unwrap();
        assert_eq!(decided.succeeded, holds, "{compares}");
    }
}

#[test]
fn phantom_in_either_range_fails_a_digest() {
    for (at, key) in [(0, "{b}"), (1, "{a}")] {
        let mut worlds = filled();
        run(&mut worlds[at], &format!("put {key}=1"));
        let [home, part] = &mut worlds;
        assert!(!commit(home, part, &txn("...keys=a@2,b@2")).unwrap()[0].succeeded, "{key}");
    }
}

#[test]
fn replacement_keeps_the_keys_that_it_puts_in_both_ranges() {
    let [mut home, mut part] = filled();
    run(&mut home, "put {b}=1");
    run(&mut part, "put {a}=1");
    let outcomes = commit(&mut home, &mut part, &txn("then delrange:.. put:a=2 put:b=2")).unwrap();
    for ((world, key), outcome) in [(home, "b"), (part, "a")].into_iter().zip(outcomes) {
        assert!(matches!(outcome.results[0], TxnResult::Delete { count: 1, .. }), "{outcome:?}");
        let entries = world.reader().scan(&ScanRequest::new("", "")).unwrap().entries;
        let found: Vec<_> = entries.into_iter().map(|entry| (entry.key, entry.version)).collect();
        assert_eq!(found, [(key.into(), 2)]);
    }
}

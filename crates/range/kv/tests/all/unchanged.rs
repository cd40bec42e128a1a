//! The second round of a snapshot.

use bytes::Bytes;
use holdfast_kv::command::{Compact, Delete, Expire, Put};
use holdfast_kv::{At, KeySet, Operation, ReadPoint};
use holdfast_model::Revision;

use crate::world::World;

fn put(key: &'static str) -> Put {
    Put { key: key.into(), value: "v".into(), ..Put::default() }
}

fn delete(key: &'static str) -> Operation {
    Delete { key: key.into(), ..Delete::default() }.into()
}

/// Whether `a`, `[c, e)` and all keys from `x` on are unchanged.
fn is_unchanged(world: &World, since: ReadPoint) -> bool {
    let intervals = vec![("c".into(), "e".into()), ("x".into(), Bytes::new())];
    let keys = KeySet { keys: vec!["a".into()], intervals };
    let found = world.reader().is_unchanged(&keys, since.revision, since.clock_ms, At::Current);
    found.expect("the range is readable")
}

#[test]
fn every_version_of_the_keys_is_a_change_and_no_other() {
    for (key, is_outside) in [("a", false), ("b", true), ("c", false), ("e", true), ("z", false)] {
        let mut world = World::new();
        let put = || Operation::from(put(key));
        for operations in [vec![put()], vec![put()], vec![delete(key)], vec![put(), delete(key)]] {
            let since = world.reader().point();
            assert!(is_unchanged(&world, since));
            operations.into_iter().for_each(|operation| drop(world.one(operation)));
            assert_eq!(is_unchanged(&world, since), is_outside, "{key}");
            world.flush();
            assert_eq!(is_unchanged(&world, since), is_outside, "{key} on disk");
        }
    }
}

#[test]
fn expiry_is_a_change_before_and_after_the_key_is_removed() {
    let mut world = World::new();
    world.one(Put { ttl_ms: 1_000, ..put("b") });
    world.one(Put { ttl_ms: 2_000, ..put("d") });
    let since = world.reader().point();
    for (step_ms, expected) in [(1_999, true), (1, false)] {
        world.clock_ms += step_ms;
        world.one(put("other"));
        assert_eq!(is_unchanged(&world, since), expected, "at {}", world.clock_ms);
    }
    let hidden = world.reader().point();
    world.clock_ms += 1;
    world.one(put("other"));
    assert!(is_unchanged(&world, hidden), "the first round has not seen the key");
    world.one(Expire { keys_max: 10 });
    assert!(!is_unchanged(&world, since));
}

#[test]
fn history_that_cannot_be_examined_counts_as_a_change() {
    let mut world = World::new();
    let since = world.reader().point();
    assert!(!is_unchanged(&world, since.at_revision(Revision(since.revision.0 + 1))));
    for expected in [true, false] {
        for _ in 0..3 {
            world.one(Put { value: vec![0; 1 << 20].into(), ..put("other") });
        }
        assert_eq!(is_unchanged(&world, since), expected);
    }
    let since = world.reader().point();
    world.one(put("other"));
    world.one(Compact { revision: since.revision.0 + 1 });
    assert!(!is_unchanged(&world, since));
}

//! Digests show where two replicas differ, and nothing else.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_kv::command::{Compact, Delete, Expire, LeaseGrant, LockAcquire, Put, SessionOpen};
use holdfast_kv::{
    DIFFERENCES_MAX, Differences, IndexEntry, Level, LevelReader, MerkleDiff, Mismatch, RecordName,
    RecordSubject, StateSection, differing_sections,
};
use holdfast_lsm::{Batch, Family, Record};
use holdfast_model::{ClientId, History, LeaseId, Span};

use crate::world::{World, configure, open_tiny, run_jobs};

/// Returns the digests of the current state, read in steps of `bytes`.
fn digests(world: &World, bytes: usize) -> Vec<u64> {
    let mut digester = world.machine.capture();
    loop {
        if let Some(digests) = digester.read_more(bytes).expect("the state can be read") {
            return digests;
        }
    }
}

/// Returns the parts in which two worlds differ.
fn differences(one: &World, other: &World) -> Vec<StateSection> {
    differing_sections(Span::ALL, &digests(one, 1 << 20), &digests(other, 100))
}

/// Writes keys, replaces some, deletes others, and lets the rest of them expire.
fn write(world: &mut World) {
    world.one(LeaseGrant::new(7, 600_000));
    for round in 0..3u64 {
        for number in 0..200u64 {
            let key = Bytes::from(format!("key-{number:03}"));
            let value = Bytes::from(format!("{round}-{number:050}"));
            let ttl_ms = if number.is_multiple_of(7) { 5_000 } else { 0 };
            let lease = if number % 5 == 1 && ttl_ms == 0 { 7 } else { 0 };
            world.one(Put { key: key.clone(), value, ttl_ms, lease, ..Put::default() });
            if (number + round).is_multiple_of(11) {
                world.one(Delete { key, ..Delete::default() });
            }
        }
        world.clock_ms += 4_000;
        world.one(Expire { keys_max: 1_000 });
    }
}

/// Returns two replicas that have applied the same log.
fn replicas() -> [World; 2] {
    [(); 2].map(|()| {
        let mut world = World::new();
        write(&mut world);
        world
    })
}

/// Changes a record of `world` behind the back of its state machine; `None` removes it.
fn tamper(world: &World, family: Family, key: &Bytes, record: &Record, value: Option<Bytes>) {
    world.flush();
    let (engine, mut batch) = (world.machine.engine(), Batch::new());
    match value {
        Some(value) => batch.put(family, key.clone(), record.seq, record.ordinal, value),
        None => batch.delete(family, key.clone(), record.seq, record.ordinal),
    }
    engine.write(batch, engine.read_point(), 0).expect("write");
}

/// Returns the first record of a family.
fn first(world: &World, family: Family) -> (Bytes, Record) {
    let engine = world.machine.engine();
    let all = (std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
    let mut scan = engine.scan(family, all, engine.read_point(), false).expect("scan");
    scan.next().expect("there is a record").expect("record")
}

fn holds(parts: &[StateSection], key: &Bytes) -> bool {
    let position = holdfast_model::position(key);
    matches!(parts, [StateSection::Keys(span)] if span.contains(position))
}

#[test]
fn replicas_are_equal_whatever_their_engines_have_made_of_the_log() {
    let mut calm = World::bare();
    calm.one(configure(Span::ALL, 1, History::Latest));
    write(&mut calm);
    let revision = calm.reader().point().revision.0 - 50;
    calm.one(Compact { revision });
    let mut rough = World::bare();
    rough.machine = open_tiny(&rough.disk);
    rough.log = calm.log.clone();
    for entries in calm.log.chunks(37) {
        rough.replay(entries, 5);
        run_jobs(&rough.machine);
    }
    rough.flush();
    assert_eq!(differences(&calm, &rough), []);
    let rough = rough.after_power_cut(3);
    assert_eq!(differences(&calm, &rough), []);
}

#[test]
fn a_state_is_read_as_it_was_while_entries_follow() {
    let [mut one, other] = replicas();
    let mut digester = one.machine.capture();
    assert_eq!(digester.index().0, one.log.len() as u64);
    assert_eq!(digester.read_more(1_000).expect("read"), None);
    write(&mut one);
    one.flush();
    let read = digester.read_more(usize::MAX).expect("read").expect("everything is read");
    assert_eq!(differing_sections(Span::ALL, &read, &digests(&other, 1 << 20)), []);
    assert_ne!(differences(&one, &other), []);
}

#[test]
fn one_changed_byte_is_found_in_its_part() {
    let [good, bad] = replicas();
    let (key, record) = first(&bad, Family::Data);
    let mut value = record.value.to_vec();
    *value.last_mut().expect("a value") ^= 1;
    tamper(&bad, Family::Data, &key, &record, Some(value.into()));
    let parts = differences(&good, &bad);
    assert!(holds(&parts, &key), "{parts:?}");
}

#[test]
fn a_lost_key_is_found_in_its_part() {
    let [good, bad] = replicas();
    let (key, record) = first(&bad, Family::Data);
    tamper(&bad, Family::Data, &key, &record, None);
    let parts = differences(&good, &bad);
    assert!(holds(&parts, &key), "{parts:?}");
}

#[test]
fn a_lost_deletion_is_found_in_its_part() {
    let [mut good, mut bad] = replicas();
    let (key, record) = first(&bad, Family::Data);
    for world in [&mut good, &mut bad] {
        world.one(Delete { key: key.clone(), ..Delete::default() });
    }
    assert_eq!(differences(&good, &bad), []);
    // The record replaces its deletion.
    let deleted = Record { seq: bad.machine.engine().read_point().revision.0, ..record.clone() };
    tamper(&bad, Family::Data, &key, &deleted, Some(record.value));
    let parts = differences(&good, &bad);
    assert!(holds(&parts, &key), "{parts:?}");
}

#[test]
fn records_of_leases_and_expiry_are_compared_too() {
    for (family, part) in
        [(Family::Lease, StateSection::Leases), (Family::Expiry, StateSection::Expiry)]
    {
        let [good, bad] = replicas();
        let (key, record) = first(&bad, family);
        tamper(&bad, family, &key, &record, None);
        assert_eq!(differences(&good, &bad), [part]);
    }
}

/// Returns the records in which `own` differs, and the number of rounds that it took to find them.
fn descend(reference: &World, own: &World) -> (Differences, usize) {
    let mut descent = MerkleDiff::new(&[&digests(reference, 1 << 20), &digests(own, 1 << 20)]);
    let trees = [reference, own].map(|world| Arc::new(world.machine.capture().into_tree()));
    for round in 1..=8 {
        let results = trees.clone().map(|tree| {
            let mut reader = LevelReader::new(tree, descent.level().clone()).expect("valid");
            std::iter::repeat_with(|| reader.read_more(1_000).expect("read"))
                .flatten()
                .next()
                .expect("it finishes")
        });
        if descent.is_at_leaves() {
            let found = descent.differences(&results[0], &results[1]);
            assert!(results.iter().all(|leaves| leaves.len() <= found.records.len()));
            return (found, round);
        }
        assert!(results.iter().flatten().all(|(_, subtree)| subtree.key.is_empty()));
        descent.descend(&results);
    }
    panic!("the descent takes too many rounds");
}

#[test]
fn descent_finds_the_keys_among_many_with_one_tag_up_to_its_limit() {
    let key = |number: usize| Bytes::from(format!("{{tag}}/{number:06}"));
    // Writes the keys with these numbers, or deletes them.
    let set = |world: &World, numbers: std::ops::Range<usize>, value: Option<&Bytes>| {
        world.flush();
        let (engine, mut batch) = (world.machine.engine(), Batch::new());
        let point = engine.read_point();
        numbers.for_each(|number| match value {
            Some(value) => batch.put(Family::Data, key(number), point.revision.0, 0, value.clone()),
            None => batch.delete(Family::Data, key(number), point.revision.0, 0),
        });
        engine.write(batch, point, 0).expect("write");
    };
    // A key has each version once, so further changes need another revision.
    let advance = |worlds: [&mut World; 2]| {
        for world in worlds {
            world.one(Put { key: "other".into(), ..Put::default() });
        }
    };
    let [mut good, mut bad] = replicas();
    let value = first(&good, Family::Data).1.value;
    set(&good, 1..30_000, Some(&value));
    set(&bad, 0..30_000, Some(&value));
    advance([&mut good, &mut bad]);
    set(&bad, 1..2, Some(&[&value[..], b"!"].concat().into()));
    set(&bad, 2..DIFFERENCES_MAX, None);
    let expected = |number| {
        let name = RecordName { subject: RecordSubject::Key(key(number)), index: None };
        (name, [Mismatch::Extra, Mismatch::Changed, Mismatch::Missing][number.min(2)])
    };
    let records = (0..DIFFERENCES_MAX).map(expected).collect();
    let (found, rounds) = descend(&good, &bad);
    assert_eq!(found, Differences { records, is_complete: true });
    assert!((3..=4).contains(&rounds), "{rounds} rounds");
    for end in [DIFFERENCES_MAX + 1, 20_000] {
        advance([&mut good, &mut bad]);
        set(&bad, DIFFERENCES_MAX..end, None);
        let (found, _) = descend(&good, &bad);
        assert_eq!((found.records.len(), found.is_complete), (DIFFERENCES_MAX, false));
        let all: Vec<_> = (0..end).map(expected).collect();
        assert!(found.records.iter().all(|record| all.binary_search(record).is_ok()));
    }
}

#[test]
fn descent_names_records_that_are_not_keys() {
    use RecordSubject::{Key, Lease, Lock, Malformed, Session, Settings};
    let [mut good, mut bad] = [World::new(), World::new()];
    for world in [&mut good, &mut bad] {
        world.one(LeaseGrant::new(7, 1_000));
        world.one(Put { key: "k".into(), lease: 7, ..Put::default() });
        let owner = "owner".to_owned().into();
        world.one(LockAcquire { name: "l".into(), owner, ttl_ms: 9_000, ..<_>::default() });
        world.one(SessionOpen::new(ClientId(5).to_bytes().to_vec().into()));
    }
    let due_ms = good.clock_ms + 1_000;
    bad.clock_ms += 1;
    for world in [&mut good, &mut bad] {
        world.one(Expire { keys_max: 1 });
    }
    let record = first(&bad, Family::Lease).1;
    for family in [Family::Expiry, Family::Lease, Family::Lease, Family::Lock, Family::Session] {
        let (key, record) = first(&bad, family);
        tamper(&bad, family, &key, &record, None);
    }
    tamper(&bad, Family::Lease, &"?".into(), &record, Some(Bytes::new()));
    let records = [
        (Key("k".into()), Some(IndexEntry::Attachment(LeaseId(7))), Mismatch::Missing),
        (Lock("l".into()), None, Mismatch::Missing),
        (Lease(LeaseId(7)), None, Mismatch::Missing),
        (Lease(LeaseId(7)), Some(IndexEntry::Expiry(due_ms)), Mismatch::Missing),
        (Session(ClientId(5)), None, Mismatch::Missing),
        (Settings, None, Mismatch::Changed),
        (Malformed("?".into()), None, Mismatch::Extra),
    ];
    let records = records.map(|(subject, index, how)| (RecordName { subject, index }, how)).into();
    assert_eq!(descend(&good, &bad), (Differences { records, is_complete: true }, 2));
}

#[test]
fn level_beyond_the_limits_is_refused() {
    let world = World::new();
    let tree = Arc::new(world.machine.capture().into_tree());
    for (subtrees, depth_bits, step_bits) in
        [(1, 0, 8), (1, 60, 5), (1, 8, u32::MAX), (1, 8, 17), (2, 8, 16), (101, 24, 0)]
    {
        let level = Level { prefixes: (0..subtrees).collect(), depth_bits, step_bits };
        assert!(LevelReader::new(tree.clone(), level.clone()).is_none(), "{level:?}");
    }
}

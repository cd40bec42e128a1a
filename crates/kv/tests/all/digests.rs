//! Digests show where two replicas differ, and nothing else.

use bytes::Bytes;
use holdfast_kv::command::{Compact, Delete, Expire, LeaseGrant, Put};
use holdfast_kv::{StatePart, differing_parts};
use holdfast_lsm::{Batch, Family, Record};
use holdfast_model::{History, Span};

use crate::world::{World, configure, open_tiny, run_jobs};

/// Returns the digests of the current state, read in steps of `bytes`.
fn digests(world: &World, bytes: usize) -> Vec<u64> {
    let mut digester = world.machine.capture();
    loop {
        if let Some(digests) = digester.read_on(bytes).expect("the state can be read") {
            return digests;
        }
    }
}

/// Returns the parts in which two worlds differ.
fn differences(one: &World, other: &World) -> Vec<StatePart> {
    differing_parts(Span::ALL, &digests(one, 1 << 20), &digests(other, 100))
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

fn holds(parts: &[StatePart], key: &Bytes) -> bool {
    let position = holdfast_model::position(key);
    matches!(parts, [StatePart::Keys(span)] if span.contains(position))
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
    assert_eq!(digester.read_on(1_000).expect("read"), None);
    write(&mut one);
    one.flush();
    let read = digester.read_on(usize::MAX).expect("read").expect("everything is read");
    assert_eq!(differing_parts(Span::ALL, &read, &digests(&other, 1 << 20)), []);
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
    for (family, part) in [(Family::Lease, StatePart::Leases), (Family::Expiry, StatePart::Expiry)]
    {
        let [good, bad] = replicas();
        let (key, record) = first(&bad, family);
        tamper(&bad, family, &key, &record, None);
        assert_eq!(differences(&good, &bad), [part]);
    }
}

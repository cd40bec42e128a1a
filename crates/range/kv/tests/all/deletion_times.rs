//! The marks that bound the wall times of deletions.

use holdfast_kv::command::{APPLY_VERSION, Advance, Delete, Put};
use holdfast_kv::{Command, Envelope, Operation};
use holdfast_lsm::Family;
use holdfast_model::Span;

use crate::splits::{range_with, split, splittable};
use crate::world::World;

/// The lag of range time behind wall time.
const LAG_MS: u64 = 1_000_000;

fn apply(world: &mut World, operations: Vec<Operation>) {
    let envelope = world.envelope(operations.into_iter().map(Command::single).collect());
    world.apply(vec![Envelope { lag_ms: Some(LAG_MS.cast_signed()), ..envelope }]);
}

fn put() -> Operation {
    Put { key: "k".into(), ..Put::default() }.into()
}

fn delete() -> Operation {
    Delete { key: "k".into(), ..Delete::default() }.into()
}

fn wall_ms(world: &World) -> u64 {
    world.clock_ms + LAG_MS
}

/// Deletes a key after a pause, and returns the revision and the wall time of that.
fn delete_after(world: &mut World, pause_ms: u64) -> (u64, u64) {
    world.clock_ms += pause_ms;
    apply(world, vec![put(), delete()]);
    (world.reader().point().revision.0, wall_ms(world))
}

fn bounds(world: &World, revision: u64) -> (u64, u64) {
    let marks = world.reader().time_marks(world.clock_ms, wall_ms(world));
    let earlier = marks.iter().filter(|mark| mark.revision < revision);
    let later = marks.iter().filter(|mark| mark.revision >= revision);
    let latest_ms = later.map(|mark| mark.before_ms).min().expect("the last mark is current");
    (earlier.map(|mark| mark.after_ms).max().unwrap_or(0), latest_ms)
}

/// Returns the record, with the index of the entry that wrote it.
fn record(world: &World) -> Option<(u64, Vec<u8>)> {
    let engine = world.machine.engine();
    let found = engine.get(Family::Meta, b"deletions", engine.read_point()).expect("read");
    found.map(|record| (record.seq, record.value.to_vec()))
}

#[test]
fn puts_neither_write_the_record_nor_blur_the_time_of_a_deletion() {
    let mut world = range_with(Span::ALL);
    let (revision, at_ms) = delete_after(&mut world, 0);
    let before = record(&world).expect("a record");
    assert_eq!(before.1, b"\x01\x0a\x05\x04\x00\xd0\x98\x7a\x10\x9c\x90\x3d");
    for _ in 0..300 {
        world.clock_ms += 60_000;
        apply(&mut world, vec![put()]);
    }
    assert_eq!(record(&world), Some(before));
    assert_eq!(bounds(&world, revision), (at_ms, at_ms + 500));
}

#[test]
fn bounds_stay_true_and_narrow_on_every_replica_and_in_a_child() {
    let mut world = range_with(Span::ALL);
    // A year of deletions, which become more frequent.
    let pauses = (0..3_000u64).rev().map(|left| 200 + (1 << (left / 107)));
    let deletions: Vec<_> = pauses.map(|pause_ms| delete_after(&mut world, pause_ms)).collect();
    assert!(record(&world).expect("a record").1.len() < 1_500);
    let hash = world.reader().state_hash().expect("hash");
    let mut replica = World::bare();
    replica.replay(&world.log, 17);
    assert_eq!(replica.reader().state_hash().expect("hash"), hash);
    world.flush();
    let mut world = world.after_power_cut(1);
    assert_eq!(world.reader().state_hash().expect("hash"), hash);
    let child = split(&mut world, 2);
    for (revision, at_ms) in deletions {
        let (earliest_ms, latest_ms) = bounds(&child, revision);
        assert!((earliest_ms..=latest_ms).contains(&at_ms), "revision {revision}");
        let age_ms = wall_ms(&child) - at_ms;
        assert!(latest_ms - earliest_ms <= 500 + age_ms / 3, "revision {revision}");
    }
}

#[test]
fn times_before_an_upgrade_or_an_advance_are_unknown() {
    let mut world = World::bare();
    world.one(splittable(Span::ALL).with_apply_version(3));
    let (old, _) = delete_after(&mut world, 5_000);
    assert_eq!(record(&world), None, "replicas of version 0.2.0 have none");
    world.clock_ms += 5_000;
    apply(&mut world, vec![splittable(Span::ALL).with_apply_version(APPLY_VERSION).into()]);
    let upgraded_ms = wall_ms(&world);
    let (revision, at_ms) = delete_after(&mut world, 5_000);
    assert_eq!(bounds(&world, old), (0, upgraded_ms));
    assert_eq!(bounds(&world, revision), (at_ms, at_ms));
    world.clock_ms += 5_000;
    apply(&mut world, vec![Advance { floor: 1_000, order: 0, outdates_leases: false }.into()]);
    assert_eq!(bounds(&world, 1_000), (0, wall_ms(&world)));
}

#[test]
fn deletion_without_an_agreed_time_is_bounded_by_the_next_entry() {
    let mut world = range_with(Span::ALL);
    world.one(put());
    world.one(delete());
    world.clock_ms += 5_000;
    apply(&mut world, vec![put()]);
    let next_ms = wall_ms(&world);
    delete_after(&mut world, 5_000);
    assert_eq!(bounds(&world, 3), (1_000, next_ms));
}

//! States that are held while the engine goes on.

use bytes::Bytes;
use holdfast_lsm::{EngineOptions, Family, Record};

use crate::harness::{World, small_options};

/// Writes, replaces and removes keys of all families.
fn churn(world: &mut World, round: u64) {
    for number in 0..200 {
        let key = Bytes::from(format!("key-{:03}", (number * 7 + round) % 150));
        let value = Bytes::from(format!("{round}-{number:070}"));
        let value = (number % 5 != round % 5).then_some(value);
        world.write(&Family::ALL.map(|family| (family, key.clone(), value.clone())));
    }
    for family in Family::ALL {
        world.delete_range(family, &format!("key-{:03}", 10 * round), "key-060");
    }
}

#[test]
fn a_held_state_stays_as_it_was_while_the_engine_goes_on() {
    let mut world = World::new(small_options());
    churn(&mut world, 1);
    world.flush();
    churn(&mut world, 2);
    let (held, model) = (world.engine.hold(), world.model.clone());
    assert_eq!(held.point(), model.point);
    let content = |family| -> Vec<(Bytes, Record)> {
        held.scan(family).unwrap().map(|found| found.unwrap()).collect()
    };
    for round in 3..6 {
        churn(&mut world, round);
        let newest = world.model.point.revision.0;
        world.set_watermark(newest);
        world.flush();
        for family in Family::ALL {
            let expected = model.live(family, model.point);
            assert!(!expected.is_empty());
            assert_eq!(content(family), expected, "{family:?} after round {round}");
        }
    }
    drop(held);
    world.check();
}

#[test]
fn a_held_state_leaves_memory_after_its_flush_and_stays_as_it_was() {
    let mut world = World::new(small_options());
    churn(&mut world, 1);
    let (mut held, model) = (world.engine.hold(), world.model.clone());
    assert!(!held.release_memtables(), "nothing is flushed yet");
    churn(&mut world, 2);
    world.set_watermark(world.model.point.revision.0);
    world.flush();
    assert!(held.release_memtables());
    for family in Family::ALL {
        let found: Vec<(Bytes, Record)> =
            held.scan(family).unwrap().map(|found| found.unwrap()).collect();
        assert_eq!(found, model.live(family, model.point), "{family:?}");
    }
    assert!(world.engine.hold().release_memtables(), "nothing was written since the flush");
}

#[test]
fn lengths_are_visited_in_parts_and_are_those_of_the_live_values() {
    let options = EngineOptions { blob_bytes_min: 64, blob_file_bytes: 8 << 10, ..small_options() };
    let mut world = World::new(options);
    churn(&mut world, 1);
    world.flush();
    assert!(world.engine.stats().blob_files > 0);
    churn(&mut world, 2);
    let (held, model) = (world.engine.hold(), world.model.clone());
    let expected = model.live(Family::Data, model.point).into_iter();
    let expected: Vec<_> = expected.map(|(key, record)| (key, record.value.len())).collect();
    for most in [1, 7, usize::MAX] {
        let (mut scan, mut found) = (held.scan(Family::Data).unwrap(), Vec::new());
        loop {
            let mut left = most;
            let more = scan.visit_lengths(|key, bytes| {
                found.push((Bytes::copy_from_slice(key), bytes));
                left -= 1;
                left > 0
            });
            if !more.unwrap() {
                break;
            }
        }
        assert_eq!(found, expected, "{most} at a time");
    }
}

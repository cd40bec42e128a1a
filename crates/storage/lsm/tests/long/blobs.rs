//! Long values in blob files.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::sim::SimEntropy;
use holdfast_lsm::{Cached, Compression, Engine, EngineOptions, Family, Shared, SharedOptions};

use crate::harness::{World, files_of, small_options};

const LONG: usize = 600;

fn options() -> EngineOptions {
    EngineOptions { blob_bytes_min: LONG, blob_file_bytes: 8 << 10, ..small_options() }
}

fn long(n: u32) -> Bytes {
    let noise =
        |i: u32| (n.wrapping_mul(31).wrapping_add(i).wrapping_mul(2_654_435_761) >> 24) as u8;
    (0..LONG as u32).map(noise).collect()
}

fn write(world: &mut World, round: u32) {
    for n in 0..100u32 {
        let key = Bytes::from(format!("key-{:03}", n * 37 % 100));
        world.write(&[(Family::Data, key, Some(long(n + 1_000 * round)))]);
    }
    world.flush();
}

#[test]
fn long_values_are_read_back_and_not_rewritten_by_compactions() {
    let mut world = World::new(options());
    for round in 0..6 {
        write(&mut world, round);
    }
    world.check();
    world.restart();
    world.check();
    let stats = world.engine.stats();
    assert!(stats.blob_files >= 6 && stats.blob_bytes >= 6 * 100 * LONG as u64, "{stats:?}");
    assert_eq!(stats.level_bytes.iter().sum::<u64>() * 4 / stats.blob_bytes, 0, "{stats:?}");
}

#[test]
fn values_one_byte_too_short_stay_in_the_table() {
    let mut world = World::new(options());
    world.write(&[(Family::Data, Bytes::from("k"), Some(long(1).slice(1..)))]);
    world.flush();
    assert_eq!(world.engine.stats().blob_files, 0);
    world.write(&[(Family::Data, Bytes::from("k"), Some(long(1)))]);
    world.flush();
    assert_eq!(world.engine.stats().blob_files, 1);
    world.check();
}

#[test]
fn a_quiet_memtable_that_is_short_beside_long_values_makes_no_file_of_its_own() {
    let compression = [Compression::None; 7];
    let mut world = World::new(EngineOptions { compression, ..EngineOptions::default() });
    let value = Bytes::from(vec![b'v'; 1 << 20]);
    let put = |world: &mut World, count: usize| {
        for _ in 0..count {
            let key = Bytes::from(world.model.point.index.0.to_string());
            world.write(&[(Family::Data, key, Some(value.clone()))]);
        }
    };
    let sealed = |world: &World| {
        world.engine.seal_if_quiet();
        world.engine.seal_if_quiet();
        world.engine.stats().sealed_memtables
    };
    put(&mut world, 32);
    world.flush();
    put(&mut world, 3);
    assert_eq!(sealed(&world), 0, "each flush would leave a short file for good");
    put(&mut world, 3);
    assert_eq!(sealed(&world), 1);
}

#[test]
fn space_of_dead_long_values_comes_back_and_live_ones_move() {
    let mut world = World::new(options());
    for round in 0..4 {
        write(&mut world, round);
    }
    let full = world.engine.stats().blob_bytes;
    // A few keys keep their old values forever.
    for n in 0..90u32 {
        let key = Bytes::from(format!("key-{:03}", n * 37 % 100));
        world.write(&[(Family::Data, key, None)]);
    }
    world.put("the last", "one");
    world.set_watermark(world.model.point.revision.0);
    world.flush();
    world.check();
    let stats = world.engine.stats();
    assert!(stats.blob_live_bytes * 2 >= stats.blob_bytes - 40 * stats.blob_files, "{stats:?}");
    assert!(stats.blob_bytes * 10 < full, "{stats:?}");
    let on_disk = files_of(&world.disk, &world.dir, ".blob").len() as u64;
    assert_eq!(on_disk, stats.blob_files, "the others are deleted");
    world.restart();
    world.check();
}

#[test]
fn cached_read_of_a_long_value_asks_for_the_disk_once() {
    let mut world = World::new(options());
    world.write(&[(Family::Data, Bytes::from("k"), Some(long(1)))]);
    world.flush();
    world.restart();
    let at = world.model.point;
    assert_eq!(world.engine.get_cached(Family::Data, b"k", at).unwrap(), Cached::NeedsIo);
    let record = world.engine.get(Family::Data, b"k", at).unwrap();
    assert_eq!(record.as_ref().map(|r| r.value.clone()), Some(long(1)));
    assert_eq!(world.engine.get_cached(Family::Data, b"k", at).unwrap(), Cached::Hit(record));
}

#[test]
fn a_value_of_many_megabytes_is_cached_and_takes_no_room_from_blocks() {
    let mut world = World::new(options());
    let value = Some(Bytes::from(vec![7; 5 << 20]));
    world.write(&[(Family::Data, Bytes::from("k"), value.clone())]);
    world.flush();
    let shared = Arc::new(Shared::new(SharedOptions::default()).unwrap());
    let engine = Engine::open(
        Arc::new(world.disk.kill()),
        Arc::new(SimEntropy::new(2)),
        &world.dir,
        shared.clone(),
        Arc::new(|| u64::MAX),
        options(),
    )
    .unwrap();
    let at = world.model.point;
    let record = engine.get(Family::Data, b"k", at).unwrap();
    assert!(record.clone().map(|record| record.value) == value);
    assert!(engine.get_cached(Family::Data, b"k", at).unwrap() == Cached::Hit(record));
    assert!(shared.stats().cache_bytes < 1 << 20, "{:?}", shared.stats());
}

#[test]
fn scan_keeps_the_blob_files_it_began_with() {
    let mut world = World::new(options());
    write(&mut world, 0);
    let old = files_of(&world.disk, &world.dir, ".blob");
    let expected = world.model.live(Family::Data, world.model.point);
    let range = (Bound::Unbounded, Bound::Unbounded);
    let scan = world.engine.scan(Family::Data, range, world.model.point, false).unwrap();
    world.set_watermark(u64::from(u32::MAX));
    for round in 1..4 {
        write(&mut world, round);
    }
    let exists = |path: &std::path::PathBuf| holdfast_env::Disk::exists(&world.disk, path).unwrap();
    assert!(old.iter().all(exists), "a scan still reads them");
    assert_eq!(scan.map(Result::unwrap).collect::<Vec<_>>(), expected);
    world.work().unwrap();
    assert!(!old.iter().any(exists));
}

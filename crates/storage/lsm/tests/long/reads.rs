//! The number of disk reads that the engine's reads need.

use bytes::Bytes;
use holdfast_env::squeeze::{self, is_squeezed};
use holdfast_lsm::{Cached, Change, Compression, EngineOptions, Family};
use holdfast_model::Revision;

use crate::harness::{World, small_options};
use crate::space::fill;

const KEYS: usize = 2_000;

fn key(number: usize) -> String {
    format!("key-{number:05}")
}

/// Creates an engine whose keys were written in order and merged down, and are not cached.
fn filled(options: EngineOptions) -> World {
    let mut world = World::new(options);
    for number in 0..KEYS {
        world.put(&key(number), &format!("{number:060}"));
    }
    world.flush();
    world.restart();
    world
}

/// Returns the number of disk reads that `read` makes.
fn reads(world: &World, read: impl FnOnce(&World)) -> u64 {
    let before = world.disk.counters().reads;
    read(world);
    world.disk.counters().reads - before
}

fn wide_options() -> EngineOptions {
    EngineOptions {
        compression: [Compression::None; 7],
        resident_index_bytes: u64::MAX,
        table_bytes: 64 << 10,
        memtable_bytes: 1 << 20,
        ..small_options()
    }
}

#[test]
fn neighbouring_keys_are_read_from_the_disk_at_once() {
    let world = filled(wide_options());
    let keys: Vec<String> = (500..600).map(key).collect();
    let slices: Vec<&[u8]> = keys.iter().map(String::as_bytes).collect();
    let at = world.model.point;
    let cached = |key: &&[u8]| world.engine.get_cached(Family::Data, key, at).unwrap();
    assert!(slices.iter().all(|key| cached(key) == Cached::NeedsIo));
    let together = reads(&world, |world| {
        let found = world.engine.multi_get(Family::Data, &slices, at).unwrap();
        assert!(found.iter().all(Option::is_some));
    });
    // The blocks of a hundred keys of 80 bytes, in one table or on the edge of two.
    assert!((1..=2).contains(&together), "{together} reads");
    assert!(slices.iter().any(|key| matches!(cached(key), Cached::Hit(Some(_)))));

    let world = filled(wide_options());
    let apart = reads(&world, |world| {
        for key in &slices {
            assert!(world.engine.get(Family::Data, key, at).unwrap().is_some());
        }
    });
    assert!(apart >= 8 * together, "{apart} reads one by one");
}

#[test]
fn blocks_in_the_page_cache_are_read_without_the_disk() {
    let world = filled(wide_options());
    let at = world.model.point;
    let answered = || {
        let is_answered = |number: &usize| {
            let key = key(*number);
            match world.engine.get_from_page_cache(Family::Data, key.as_bytes(), at, |v| v).unwrap()
            {
                Cached::Hit(record) => {
                    assert_eq!(record.unwrap().value, format!("{number:060}"))
                }
                Cached::NeedsIo => return false,
            }
            true
        };
        (0..KEYS).filter(is_answered).count()
    };
    assert_eq!(answered(), 0, "a simulated disk has no page cache");
    let with_page_cache = |seed| Some(squeeze::begin(seed)).filter(|_| is_squeezed("page cache"));
    let _squeezing = (0..64).find_map(with_page_cache).unwrap();
    assert_eq!(reads(&world, |_| assert!(answered() > 0)), 0);
}

#[test]
fn small_tables_stay_within_the_memory_for_indexes() {
    // The node has four times this for all tables, and each of them counts as small.
    const SMALL_BYTES: u64 = 1 << 10;
    let options = EngineOptions { resident_index_bytes: SMALL_BYTES, ..small_options() };
    let world = filled(EngineOptions { level0_tables: 1, table_bytes: 4 << 10, ..options });
    let kept = world.shared.stats().index_bytes;
    assert!((1..=4 * SMALL_BYTES).contains(&kept), "{kept} bytes");
}

#[test]
fn changes_of_few_revisions_touch_only_the_blocks_that_hold_them() {
    // Partitions in memory, and partitions that would have to be read as well.
    for resident_index_bytes in [u64::MAX, 0] {
        let world = filled(EngineOptions { resident_index_bytes, ..wide_options() });
        let (since, upto) = (Revision(1_200), Revision(1_206));
        let few = reads(&world, |world| {
            let found = world.engine.changes(since, upto, 1 << 20).unwrap();
            assert_eq!((found.changes.len(), found.complete_to), (6, upto));
        });
        // Six records are in one or two blocks, and each of these may have a partition to be read.
        let most = if resident_index_bytes == 0 { 4 } else { 2 };
        assert!((1..=most).contains(&few), "{few} reads");
        let none = reads(&world, |world| {
            assert!(world.engine.changes(upto, upto, 1 << 20).unwrap().changes.is_empty());
        });
        assert_eq!(none, 0);
        let all = reads(&world, |world| {
            let found = world.engine.changes(Revision(0), Revision(9_999), 1 << 20).unwrap();
            assert_eq!(found.changes.len(), KEYS);
        });
        assert!(all > most, "{all} reads");
    }
}

#[test]
fn changes_are_read_past_the_cache() {
    let mut world = filled(wide_options());
    for number in (0..KEYS).step_by(40) {
        world.put(&key(number), "changed");
    }
    world.flush();
    world.restart();
    let newest = world.model.point.revision;
    let read = || world.engine.changes(Revision(KEYS as u64), newest, usize::MAX).unwrap();
    let first = reads(&world, |_| assert_eq!(read().changes.len(), KEYS / 40));
    assert_eq!(reads(&world, |_| drop(read())), first, "nothing was kept of the first time");
    let cached = world.engine.get_cached(Family::Data, key(0).as_bytes(), world.model.point);
    assert_eq!(cached.unwrap(), Cached::NeedsIo);
}

#[test]
fn versions_of_a_key_come_newest_first_from_memory_and_every_table() {
    let mut world = World::new(small_options());
    let key = Bytes::from_static(b"key");
    for round in 0..6 {
        for neighbour in ["ke", "key", "key-long"] {
            world.put(neighbour, &format!("{neighbour} {round}"));
        }
        if round == 3 {
            world.write(&[(Family::Data, key.clone(), None)]);
        }
        if round != 5 {
            world.flush();
        }
    }
    let found = |at, limit, bytes_max| {
        let versions = world.engine.versions(&key, at, limit, bytes_max).unwrap();
        let value = |change: Change| {
            assert_eq!(change.key, key);
            (change.revision.0, change.value.map(|value| value.to_vec()))
        };
        versions.into_iter().map(value).collect::<Vec<_>>()
    };
    let value = |round: u32| Some(format!("key {round}").into_bytes());
    let all = [(18, 5), (15, 4), (11, 3), (8, 2), (5, 1), (2, 0)];
    let mut all: Vec<_> = all.into_iter().map(|(at, round)| (at, value(round))).collect();
    all.insert(2, (13, None));
    let now = world.model.point;
    assert_eq!(found(now, 100, 1 << 20), all);
    assert_eq!(found(now, 3, 1 << 20), all[..3]);
    assert_eq!(found(now, 100, 1), all[..1]);
    assert_eq!(found(now.at_revision(Revision(14)), 100, 1 << 20), all[2..]);
    assert!(world.engine.versions(&"k".into(), now, 9, 9).unwrap().is_empty());
}

#[test]
fn scattered_keys_read_their_blocks_once_however_small_the_cache() {
    let mut world = World::new(EngineOptions::default());
    fill(&mut world, 5_000, 200);
    let keys: Vec<_> = (0..5_000).step_by(100).map(crate::space::key).collect();
    let keys: Vec<&[u8]> = keys.iter().map(Bytes::as_ref).collect();
    let before = world.shared.stats().blocks_read;
    let found = world.engine.multi_get(Family::Data, &keys, world.model.point).unwrap();
    assert!(found.iter().all(Option::is_some));
    assert_eq!(world.shared.stats().blocks_read - before, 50);
}

#[test]
fn full_cache_admits_a_block_at_its_second_miss() {
    let world = filled(EngineOptions { compression: [Compression::Lz4; 7], ..wide_options() });
    let at = world.model.point;
    let is_cached_after_get = |number: &usize| {
        let key = key(*number);
        let record = world.engine.get(Family::Data, key.as_bytes(), at).unwrap();
        assert_eq!(record.unwrap().value, format!("{number:060}"));
        world.engine.get_cached(Family::Data, key.as_bytes(), at).unwrap() != Cached::NeedsIo
    };
    // Each of these keys is in another block. The first half fills the cache several times.
    let mut numbers = (0..KEYS).step_by(11);
    assert!(numbers.by_ref().take(10).all(|number| is_cached_after_get(&number)), "an empty cache");
    numbers.by_ref().take(90).for_each(|number| _ = is_cached_after_get(&number));
    let mut admitted_at_once = 0;
    for number in numbers {
        admitted_at_once += usize::from(is_cached_after_get(&number));
        assert!(is_cached_after_get(&number), "key {number} was read twice");
    }
    assert!(admitted_at_once <= 3, "{admitted_at_once} blocks");
}

//! Counts and lists: their results for any interval, and what they read.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_lsm::{Batch, Compression, EngineOptions, Error, Family, ReadPoint, Scan, inspect};
use holdfast_model::{LogIndex, Revision};

use crate::harness::{HEAD, World, files_of, small_options};

const EVERYTHING: (Bound<Bytes>, Bound<Bytes>) = (Bound::Unbounded, Bound::Unbounded);

fn key(n: usize) -> Bytes {
    Bytes::from(format!("/registry/pods/{n:05}"))
}

/// Options under which the bytes read from the disk show which records were read.
fn options() -> EngineOptions {
    EngineOptions {
        head_bytes: Some(HEAD),
        compression: [Compression::None; 7],
        level0_tables: 8,
        ..EngineOptions::default()
    }
}

/// Writes each of `keys` `versions` times, with a flush after every few rounds.
fn with_history(options: EngineOptions, keys: usize, versions: usize, bytes: usize) -> World {
    let mut world = World::new(options);
    for round in 0..versions {
        let value = Bytes::from(vec![round as u8; bytes]);
        let put = |n| (Family::Data, key(n), Some(value.clone()));
        world.write(&(0..keys).map(put).collect::<Vec<_>>());
        if (round + 1) % versions.div_ceil(3) == 0 {
            world.flush();
        }
    }
    world.flush();
    world.restart();
    world
}

/// Returns the result of `read`, and the bytes that it has read from the disk.
fn measured<T>(world: &World, read: impl FnOnce() -> T) -> (T, u64) {
    let before = world.disk.counters().bytes_read;
    let result = read();
    (result, world.disk.counters().bytes_read - before)
}

fn count(world: &World) -> Option<u64> {
    world.engine.count(EVERYTHING, world.model.point, None).unwrap()
}

fn listed(world: &World) -> usize {
    world.engine.list(EVERYTHING, world.model.point).unwrap().map(Result::unwrap).count()
}

fn listed_heads(world: &World) -> usize {
    let mut keys = 0;
    let list = world.engine.list(EVERYTHING, world.model.point).unwrap();
    list.visit_heads(|_, _, _| {
        keys += 1;
        true
    })
    .unwrap();
    keys
}

fn formats(world: &World) -> Vec<u32> {
    let format = |path: &std::path::PathBuf| {
        let table = inspect::table(&world.disk, path, true, &mut |_| false).unwrap();
        assert_eq!(table.problems, []);
        table.format
    };
    files_of(&world.disk, &world.dir, ".tbl").iter().map(format).collect()
}

#[test]
fn a_count_reads_two_blocks_of_each_run() {
    let world = with_history(options(), 400, 9, 2_000);
    let range = (Bound::Included(key(17)), Bound::Excluded(key(390)));
    let (count, read) = measured(&world, || world.engine.count(range, world.model.point, None));
    assert_eq!(count.unwrap(), Some(373));
    assert!(read <= 3 * 2 * (8 << 10), "{read} bytes");
}

#[test]
fn a_count_at_an_older_revision_reads_no_blocks_for_later_updates() {
    let world = with_history(options(), 400, 9, 2_000);
    let at = world.model.point.at_revision(Revision(2));
    let (count, read) = measured(&world, || world.engine.count(EVERYTHING, at, None));
    assert_eq!((count.unwrap(), read), (Some(400), 0));
}

#[test]
fn a_list_reads_only_the_values_that_it_returns() {
    let world = with_history(options(), 400, 12, 2_000);
    let (keys, read) = measured(&world, || listed_heads(&world));
    assert!(keys == 400 && read <= 3 * 400 * 20, "{read} bytes");
    let (keys, read) = measured(&world, || listed(&world));
    assert!(keys == 400 && read <= 400 * 2_200, "{read} bytes");
}

#[test]
fn a_list_takes_values_from_the_row_cache() {
    let mut world = World::with_rows(options(), 4 << 20);
    let put = |n| (Family::Data, key(n), Some(Bytes::from(vec![7; 2_000])));
    world.write(&(0..400).map(put).collect::<Vec<_>>());
    world.flush();
    let (keys, read) = measured(&world, || listed(&world));
    assert!(keys == 400 && read <= 400 * 20, "{read} bytes");
}

#[test]
fn a_list_of_keys_reads_no_long_values_before_or_after_a_compaction() {
    for level0_tables in [8, 2] {
        let world = with_history(EngineOptions { level0_tables, ..options() }, 20, 3, 40_000);
        assert_eq!(world.engine.stats().level_tables[0] < 3, level0_tables == 2);
        let (keys, read) = measured(&world, || listed_heads(&world));
        assert!(keys == 20 && read < 4_000, "{read} bytes");
        world.check();
    }
}

#[test]
fn a_list_of_keys_reads_no_long_values_of_an_older_format_once_it_is_rewritten() {
    let mut world = with_history(EngineOptions { head_bytes: None, ..options() }, 20, 3, 40_000);
    world.options = options();
    world.restart();
    world.work().unwrap();
    let (keys, read) = measured(&world, || listed_heads(&world));
    assert!(keys == 20 && read < 4_000, "{read} bytes");
    world.check();
}

#[test]
fn a_scan_seeks_past_a_long_history() {
    let world = with_history(EngineOptions { head_bytes: None, ..options() }, 10, 1_500, 500);
    let scan = || world.engine.scan(Family::Data, EVERYTHING, world.model.point, false).unwrap();
    let (keys, read) = measured(&world, || scan().count());
    assert!(keys == 10 && read <= 3 * 10 * 2 * (8 << 10), "{read} bytes");
}

#[test]
fn short_records_get_no_outline() {
    let world = with_history(options(), 5_000, 1, 40);
    for path in files_of(&world.disk, &world.dir, ".tbl") {
        let table = inspect::table(&world.disk, &path, false, &mut |_| false).unwrap();
        assert!(table.sections.iter().all(|section| section.name != "outline"));
    }
    assert_eq!((count(&world), listed_heads(&world)), (Some(5_000), 5_000));
}

/// Creates, updates and deletes keys until there are tables in several levels.
fn churn(world: &mut World, rounds: usize) {
    for round in 0..rounds {
        for n in (0..300).filter(|n| (n * 7 + round) % 5 < 2) {
            let value = ((n + round) % 4 != 0).then(|| Bytes::from(format!("{n:x}{round:0100}")));
            world.write(&[(Family::Data, key(n), value)]);
        }
        world.set_watermark(world.model.point.revision.0.saturating_sub(200));
        world.flush();
    }
}

#[test]
fn tables_without_sums_are_rewritten_once_that_is_allowed() {
    let compression = [Compression::None; 7];
    let mut world = World::new(EngineOptions { head_bytes: None, compression, ..small_options() });
    churn(&mut world, 13);
    assert!(world.engine.stats().level_tables.iter().filter(|tables| **tables > 0).count() > 1);
    assert!(count(&world).is_none() && formats(&world).iter().all(|format| *format == 1));
    world.shared.allow_summaries();
    while let Some(job) = world.engine.next_job() {
        job.run().unwrap();
        world.check();
    }
    assert!(count(&world).is_some() && formats(&world).iter().all(|format| *format == 3));
    churn(&mut world, 3);
    assert!(count(&world).is_some());
    world.check();
}

#[test]
fn records_without_a_weight_are_counted_after_a_compaction() {
    let mut world = World::new(small_options());
    world.put("a", "1");
    let mut batch = Batch::new();
    batch.put(Family::Data, Bytes::from("a"), 2, 0, Bytes::from("2"));
    batch.put(Family::Data, Bytes::from("b"), 2, 1, Bytes::from("2"));
    let point = ReadPoint { revision: Revision(2), index: LogIndex(2), clock_ms: 20 };
    world.engine.write(batch, point, 2).unwrap();
    world.model.point = point;
    assert_eq!(count(&world), None);
    world.flush();
    assert_eq!(count(&world), Some(2));
}

#[test]
fn counts_return_once_a_range_tombstone_is_gone() {
    let mut world = World::new(small_options());
    churn(&mut world, 4);
    world.delete_range(Family::Data, "/registry/pods/00020", "/registry/pods/00280");
    assert_eq!(count(&world), None);
    churn(&mut world, 8);
    assert!(count(&world).is_some());
    world.check();
}

#[test]
fn foreign_keys_are_never_counted() {
    let mut world = World::new(small_options());
    churn(&mut world, 4);
    world.put("zz", "in the memtable");
    let (since, bound) = (world.model.point.index, key(100));
    world.model.moved = Some((since.0, bound.clone()));
    world.engine.set_span(2, since, Arc::new(move |_, key| key < &bound[..]));
    let beyond = (Bound::Included(Bytes::from("z")), Bound::Unbounded);
    assert_eq!(world.engine.count(beyond, world.model.point, None).unwrap(), None);
    world.engine.seal();
    while let Some(job) = world.engine.next_job() {
        job.run().unwrap();
        world.check();
    }
    assert!(count(&world).is_some_and(|keys| keys < 100));
}

#[test]
fn a_count_that_is_no_longer_wanted_stops() {
    let mut world = World::new(options());
    for n in 0..3 * Scan::RECORDS_PER_CANCEL_CHECK {
        world.write(&[(Family::Data, key(n * 7_919 % 10_000), Some(Bytes::new()))]);
    }
    world.flush();
    let at = world.model.point.at_revision(Revision(1_500));
    assert_eq!(world.engine.count(EVERYTHING, at, None).unwrap(), Some(1_500));
    let stopped = world.engine.count(EVERYTHING, at, Some(Arc::new(|| false)));
    assert!(matches!(stopped, Err(Error::Canceled)));
}

//! The space of deleted data is freed even if the tree is no longer written to.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::Disk;
use holdfast_env::sim::{SimDisk, SimEntropy};
use holdfast_lsm::{
    CompactionStyle, Engine, EngineOptions, Family, JobKind, Shared, SharedOptions,
};

use crate::harness::{World, files_of, small_options};

/// Bytes of all tables and blob files.
pub fn file_bytes(world: &World) -> u64 {
    let stats = world.engine.stats();
    stats.level_bytes.iter().sum::<u64>() + stats.blob_bytes
}

pub fn key(n: usize) -> Bytes {
    Bytes::from(format!("key-{n:05}"))
}

/// Returns bytes that cannot be compressed.
pub fn noise(n: usize, bytes: usize) -> Bytes {
    let mut state = n as u64 + 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    (0..bytes).map(|_| next()).collect()
}

/// Writes `count` values, in batches of 50 scattered over the keys, and flushes them.
pub fn fill(world: &mut World, count: usize, bytes: usize) {
    put_all(world, count, bytes, 0);
    world.flush();
}

/// Writes `count` values; those of two rounds have nothing in common.
fn put_all(world: &mut World, count: usize, bytes: usize, round: usize) {
    for first in (0..count).step_by(50) {
        let value = |n| noise(n + 100_000 * round, bytes);
        let put = |n| (Family::Data, key(n * 37 % count), Some(value(n)));
        world.write(&(first..count.min(first + 50)).map(put).collect::<Vec<_>>());
    }
}

/// Deletes these keys, `batch` of them with each revision.
pub fn delete(world: &mut World, keys: impl Iterator<Item = usize>, batch: usize) {
    let keys: Vec<_> = keys.map(|n| (Family::Data, key(n), None)).collect();
    keys.chunks(batch).for_each(|part| world.write(part));
}

/// Gives up the history of everything written, by a log entry of its own, and runs all jobs.
fn end_history(world: &mut World) {
    world.write(&[(Family::Meta, Bytes::from("compacted"), Some(Bytes::from("all")))]);
    world.set_watermark(world.model.point.revision.0);
    // The engine flushes the entry once it has seen that no other follows.
    for _ in 0..20 {
        world.work().unwrap();
    }
}

#[test]
fn values_are_compressed_behind_many_that_cannot_be() {
    let mut world = World::new(EngineOptions::default());
    let value = |n| if n < 2_000 { noise(n, 1_000) } else { Bytes::from(vec![b'x'; 1_000]) };
    world.write(&(0..6_000).map(|n| (Family::Data, key(n), Some(value(n)))).collect::<Vec<_>>());
    world.flush();
    world.check();
    let bytes = file_bytes(&world);
    assert!((2_000_000..2_500_000).contains(&bytes), "{bytes} bytes");
}

#[test]
fn quiet_tree_with_default_options_gives_back_what_was_deleted() {
    // Many short values, some long ones, and a few in blob files.
    for (count, bytes) in [(3_000, 100), (300, 16 << 10), (50, 100 << 10)] {
        for batch in [1, count] {
            let mut world = World::new(EngineOptions::default());
            fill(&mut world, count, bytes);
            let full = file_bytes(&world);
            assert!(full as usize > count * bytes);
            delete(&mut world, 0..count, batch);
            assert_eq!(file_bytes(&world), full, "history is still kept");
            end_history(&mut world);
            let left = file_bytes(&world);
            assert!(left * 5 < full, "{left} of {full} bytes, {count} keys by {batch}");
            assert_eq!(world.engine.stats().blob_files, 0);
        }
    }
}

#[test]
fn tombstones_of_the_newest_revision_free_what_lies_beneath_whatever_lies_beside_them() {
    for tables_beside in 0..3 {
        let options =
            EngineOptions { memtable_bytes: 8 << 20, level0_tables: 4, ..small_options() };
        let mut world = World::new(options);
        fill(&mut world, 3_000, 90);
        let full = file_bytes(&world);
        delete(&mut world, 0..3_000, 3_000);
        world.engine.seal();
        world.engine.next_job().unwrap().run().unwrap();
        for n in 0..tables_beside {
            world.put("another", &format!("{n}"));
            world.engine.seal();
            world.engine.next_job().unwrap().run().unwrap();
        }
        assert!(file_bytes(&world) >= full, "history is still kept");
        end_history(&mut world);
        let left = file_bytes(&world);
        assert!(left * 4 < full, "{left} of {full} bytes: {:?}", world.engine.stats());
        world.check();
        // The change at the watermark may still be read; its space is freed once that is over.
        world.put("another", "change");
        world.flush();
        end_history(&mut world);
        assert!(file_bytes(&world) * 20 < full, "{:?}", world.engine.stats());
        world.check();
    }
}

#[test]
fn versions_merged_down_with_what_deleted_them_go_when_the_history_ends() {
    let options = EngineOptions { memtable_bytes: 8 << 20, ..small_options() };
    let mut world = World::new(options);
    fill(&mut world, 3_000, 90);
    let full = file_bytes(&world);
    delete(&mut world, 0..3_000, 3_000);
    // Merged while the history is kept, so the newest revision is in every table.
    world.flush();
    world.write(&[(Family::Lease, Bytes::from("a"), Some(Bytes::from("lease")))]);
    world.flush();
    assert!(file_bytes(&world) > full && world.engine.stats().level_tables[0] < 2);
    end_history(&mut world);
    assert!(file_bytes(&world) * 4 < full, "{:?}", world.engine.stats());
    world.check();
}

#[test]
fn a_few_deletions_bring_no_large_tree_to_be_rewritten() {
    let options = EngineOptions { memtable_bytes: 8 << 20, level0_tables: 8, ..small_options() };
    let mut world = World::new(options);
    fill(&mut world, 3_000, 90);
    let before = world.engine.stats().compactions;
    for n in 0..3 {
        delete(&mut world, n..n + 1, 1);
        world.flush();
        end_history(&mut world);
    }
    assert_eq!(world.engine.stats().compactions, before);
}

/// Creates a tree of 2 KB values in ninety blob files, with three fifths of them deleted.
fn mostly_dead() -> World {
    partly_dead(3)
}

/// Creates a tree of blob files in which `of_five` of every five values are dead.
fn partly_dead(of_five: usize) -> World {
    let options =
        EngineOptions { blob_bytes_min: 500, blob_file_bytes: 32 << 10, ..small_options() };
    let mut world = World::new(options);
    fill(&mut world, 1_400, 2_000);
    assert!(world.engine.stats().blob_files >= 80);
    delete(&mut world, (0..1_400).filter(|n| n % 5 < of_five), 50);
    world.engine.seal();
    while world.engine.stats().sealed_memtables > 0 {
        world.engine.next_job().unwrap().run().unwrap();
    }
    world.set_watermark(world.model.point.revision.0);
    world
}

#[test]
fn blob_files_are_collected_a_few_at_a_time() {
    let world = mostly_dead();
    let (part, full) = (world.options.compaction_part_bytes, world.engine.stats().blob_bytes);
    let mut largest = 0;
    while let Some(job) = world.engine.next_job() {
        let (said, before) = (job.bytes(), world.disk.counters().bytes_written);
        job.run().unwrap();
        let written = world.disk.counters().bytes_written - before;
        assert!(written <= 4 * said + (32 << 10), "{written} bytes, {said} were said");
        largest = written.max(largest);
    }
    assert!(largest < 8 * part, "one job writes {largest} bytes");
    let stats = world.engine.stats();
    assert!(stats.blob_live_bytes * 2 >= stats.blob_bytes - 40 * stats.blob_files, "{stats:?}");
    assert!(stats.blob_bytes * 2 < full, "{stats:?}");
    world.check();
}

#[test]
fn blob_files_are_collected_on_a_disk_with_little_room() {
    let world = mostly_dead();
    let pages = |suffix| -> u64 {
        let files = files_of(&world.disk, &world.dir, suffix);
        let bytes = |path| holdfast_env::Disk::read(&world.disk, path).unwrap().len() as u64;
        files.iter().map(|path| bytes(path).next_multiple_of(4 << 10)).sum()
    };
    let used = pages(".blob") + pages(".tbl") + pages("MANIFEST");
    world.disk.set_capacity(Some(used * 106 / 100));
    world.work().unwrap();
    assert!(file_bytes(&world) * 10 < used * 7, "{:?}", world.engine.stats());
    world.check();
}

#[test]
fn values_that_move_to_other_blob_files_do_not_pass_through_the_cache() {
    let world = mostly_dead();
    let shared = Arc::new(Shared::new(SharedOptions::default()).unwrap());
    let engine = Engine::open(
        Arc::new(world.disk.kill()),
        Arc::new(SimEntropy::new(2)),
        &world.dir,
        shared.clone(),
        Arc::new(|| u64::MAX),
        world.options.clone(),
    )
    .unwrap();
    let before = engine.stats();
    engine.set_watermark(world.model.point.revision, engine.durable_point().index);
    while let Some(job) = engine.next_job() {
        job.run().unwrap();
    }
    let after = engine.stats();
    assert!(after.blob_bytes * 2 < before.blob_bytes, "{after:?}");
    // A few partitions of indexes, and none of the 560 values.
    assert!(shared.stats().blocks_read < 100, "{:?}", shared.stats());
}

#[test]
fn overwritten_data_goes_although_a_little_is_written_all_the_time() {
    let options = EngineOptions { level0_tables: 2, ..EngineOptions::default() };
    let mut world = World::new(options);
    for round in 0..2 {
        for first in (0..1_000).step_by(50) {
            let put = |n| (Family::Data, key(n), Some(noise(n + 1_000 * round, 4_000)));
            world.write(&(first..first + 50).map(put).collect::<Vec<_>>());
        }
        world.flush();
    }
    let full = file_bytes(&world);
    world.write(&[(Family::Meta, Bytes::from("compacted"), Some(Bytes::from("all")))]);
    world.set_watermark(world.model.point.revision.0);
    let flushes = world.engine.stats().flushes;
    for n in 0..2_000 {
        world.put("another", &format!("{n}"));
        world.work().unwrap();
    }
    let left = file_bytes(&world);
    assert!(left * 10 < full * 6, "{left} of {full} bytes");
    assert_eq!(world.engine.stats().flushes, flushes + 1, "it is sealed for that alone");
    world.check();
}

#[test]
fn where_space_is_wanted_few_deletions_free_it_and_the_work_ends() {
    // Without sums, which beside blocks this small take as much space as the deleted keys.
    let mut world = World::new(EngineOptions { head_bytes: None, ..small_options() });
    fill(&mut world, 3_000, 100);
    for round in 0..10 {
        // Tables of all levels have some tombstones, far fewer than would justify a rewriting.
        delete(&mut world, (round..3_000).step_by(100), 10);
        fill(&mut world, 100, 100);
        world.engine.want_space(true);
        end_history(&mut world);
    }
    world.check();
    let wanted = file_bytes(&world);
    assert!(wanted < 3_000 * 130, "{wanted} bytes are left");
}

#[test]
fn where_all_is_deleted_hardly_more_is_left_than_deletions() {
    let mut world = World::new(small_options());
    fill(&mut world, 3_000, 100);
    delete(&mut world, 0..3_000, 3_000);
    world.engine.want_space(true);
    end_history(&mut world);
    let (left, stats) = (file_bytes(&world), world.engine.stats());
    assert!(left > 5_000, "the newest revision can still be read: {stats:?}");
    assert!((left - stats.deletion_bytes) * 4 < left, "{left} bytes: {stats:?}");
}

#[test]
fn where_space_is_wanted_blob_files_give_back_what_little_is_dead_in_them() {
    let world = partly_dead(2);
    let full = world.engine.stats().blob_bytes;
    world.work().unwrap();
    assert_eq!(world.engine.stats().blob_bytes, full, "it does not pay otherwise");
    world.engine.want_space(true);
    world.work().unwrap();
    let stats = world.engine.stats();
    assert!(stats.blob_bytes * 3 < full * 2, "{stats:?}");
    world.check();
}

#[test]
fn where_space_is_wanted_overwritten_values_go_from_all_levels() {
    for compaction_style in [CompactionStyle::Leveled, CompactionStyle::Tiered] {
        let small = small_options();
        let options = EngineOptions { level_base_bytes: 300 << 10, compaction_style, ..small };
        let mut world = World::new(options);
        fill(&mut world, 3_000, 100);
        world.work().unwrap();
        fill(&mut world, 1_500, 100);
        world.engine.want_space(true);
        end_history(&mut world);
        let stats = world.engine.stats();
        assert!(stats.records < 3_100, "{compaction_style:?}: {stats:?}");
        world.check();
    }
}

#[test]
fn where_space_is_wanted_no_memtable_is_left_that_takes_less_as_a_table() {
    let mut world = World::new(EngineOptions::default());
    for first in (0..10_000).step_by(100) {
        let put = |n| (Family::Data, key(n), Some(noise(n, 100)));
        world.write(&(first..first + 100).map(put).collect::<Vec<_>>());
    }
    world.work().unwrap();
    assert_eq!(world.engine.stats().flushes, 0);
    world.engine.want_space(true);
    world.work().unwrap();
    assert_eq!(world.engine.stats().flushes, 1);
    assert!(world.engine.stats().memtable_bytes < 1 << 20);
}

#[test]
fn where_space_is_wanted_a_few_deletions_do_not_rewrite_the_whole_tree_each_time() {
    let mut world = World::new(small_options());
    fill(&mut world, 30_000, 100);
    world.engine.want_space(true);
    end_history(&mut world);
    let (before, tree) = (world.engine.stats().compacted_bytes_out, file_bytes(&world));
    for round in 0..10 {
        delete(&mut world, (round..30_000).step_by(3_000), 10);
        end_history(&mut world);
    }
    let rewritten = world.engine.stats().compacted_bytes_out - before;
    assert!(rewritten < 2 * tree, "{rewritten} bytes were written for 100 keys, of {tree}");
}

#[test]
fn where_space_is_wanted_a_deleted_value_goes_that_was_never_flushed() {
    let mut world = World::new(EngineOptions::default());
    world.write(&[(Family::Data, key(1), Some(noise(1, 200_000)))]);
    delete(&mut world, 1..2, 1);
    world.engine.want_space(true);
    end_history(&mut world);
    let stats = world.engine.stats();
    assert!(stats.memtable_bytes + file_bytes(&world) < 100_000, "{stats:?}");
}

/// Creates a tiered tree whose level 0 is to be merged with an older run that is a little shorter.
/// All of it is history that is kept. Returns the bytes of level 0 as well.
fn due_tiers() -> (World, u64) {
    let options = EngineOptions {
        memtable_bytes: 8 << 20,
        table_bytes: 64 << 10,
        compaction_part_bytes: 256 << 10,
        compaction_style: CompactionStyle::Tiered,
        ..small_options()
    };
    let mut world = World::new(options);
    for (round, count) in [3_000, 3_000, 3_300].into_iter().enumerate() {
        put_all(&mut world, count, 100, round);
        world.flush();
    }
    put_all(&mut world, 3_300, 100, 3);
    world.engine.seal();
    let flush = world.engine.next_flush().unwrap();
    assert_eq!(flush.kind(), JobKind::Flush);
    flush.run().unwrap();
    let stats = world.engine.stats();
    assert_eq!(stats.level_tables[0], 2, "{stats:?}");
    (world, stats.level_bytes[0])
}

/// Leaves this much free space.
pub fn leave(disk: &SimDisk, bytes: u64) {
    let space = disk.space(Path::new("/")).unwrap();
    disk.set_capacity(Some(space.total_bytes - space.available_bytes + bytes));
}

#[test]
fn a_merge_that_finds_no_room_gives_way_to_one_that_does() {
    let (world, level0) = due_tiers();
    // Enough for level 0 alone, or for the run alone.
    leave(&world.disk, level0 * 3 / 2);
    let (mut jobs, mut failed) = (0, 0);
    while let Some(job) = world.engine.next_job() {
        failed += u32::from(job.run().is_err());
        jobs += 1;
        assert!(jobs < 100, "{failed} jobs have found no room");
    }
    assert_eq!((failed, world.engine.stats().level_tables[0]), (1, 0));
    world.check();
}

/// Opens the engine of `world` again on a disk with this much free space. Long merges should leave
/// `reserve_bytes` of it.
fn open_again(world: &World, free_bytes: u64, reserve_bytes: u64) -> (SimDisk, Engine) {
    let disk = world.disk.kill();
    leave(&disk, free_bytes);
    let shared = SharedOptions { reserve_bytes, ..SharedOptions::default() };
    let engine = Engine::open(
        Arc::new(disk.clone()),
        Arc::new(SimEntropy::new(2)),
        &world.dir,
        Arc::new(Shared::new(shared).unwrap()),
        Arc::new(|| u64::MAX),
        world.options.clone(),
    );
    (disk, engine.unwrap())
}

#[test]
fn a_long_merge_leaves_some_room_to_flushes_and_the_journal() {
    let (world, level0) = due_tiers();
    let (disk, engine) = open_again(&world, level0 * 3 / 2, level0 / 2);
    let failed = std::iter::from_fn(|| engine.next_job()).find_map(|job| job.run().err());
    assert!(failed.is_some_and(|error| error.is_no_space()));
    assert_eq!(disk.counters().refused_full, 0, "the disk was full for a moment");
}

#[test]
fn a_long_merge_that_fits_is_done_although_it_needs_what_should_be_left() {
    let (world, level0) = due_tiers();
    let (_disk, engine) = open_again(&world, level0 * 5 / 2, level0 * 3 / 2);
    std::iter::from_fn(|| engine.next_job()).for_each(|job| job.run().unwrap());
    let tables = engine.stats().level_tables;
    assert_eq!(tables[..6], [0; 6], "all of it was merged into the last level");
}

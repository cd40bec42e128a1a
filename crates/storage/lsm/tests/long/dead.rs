//! Dead data is found by its bytes: in the background, on a full disk, and on request.

use bytes::Bytes;
use holdfast_lsm::{
    CompactionStyle, DefragmentState, Defragmentation, EngineOptions, Family, Stats,
};

use crate::harness::{World, small_options};
use crate::space::{delete, file_bytes, fill, key, leave, noise};

const KEYS: usize = 4_000;
/// Every key whose number is a multiple of this has a long value.
const LONG_EVERY: usize = 100;
const INLINE_BYTES: usize = 30 << 10;
const BLOB_BYTES: usize = 60 << 10;

fn long_keys() -> impl Iterator<Item = usize> {
    (0..KEYS).step_by(LONG_EVERY)
}

/// Creates a tree with a few values of `bytes` among many short ones, in the last level.
fn mixed(bytes: usize, compaction_style: CompactionStyle) -> World {
    let options = EngineOptions { table_bytes: 1 << 20, compaction_style, ..Default::default() };
    let mut world = World::new(options);
    for part in 0..4 {
        let value = |n| noise(n, if n % LONG_EVERY == 0 { bytes } else { 10 });
        let keys = (part..KEYS).step_by(4);
        world.write(&keys.map(|n| (Family::Data, key(n), Some(value(n)))).collect::<Vec<_>>());
        world.flush();
    }
    assert_eq!(world.engine.stats().level_tables[0], 0);
    world
}

fn compact_history(world: &mut World) {
    world.write(&[(Family::Meta, Bytes::from("compacted"), Some(Bytes::from("all")))]);
    world.set_watermark(world.model.point.revision.0);
}

/// Asks for a job this many times, and runs it. Returns the number of jobs without disk space.
fn look(world: &World, times: usize) -> usize {
    let errors = (0..times).filter_map(|_| world.engine.next_job()?.run().err());
    errors.inspect(|error| assert!(error.is_no_space(), "{error}")).count()
}

fn assert_at_rest(world: &World) {
    assert!((0..600).all(|_| world.engine.next_job().is_none()), "{:?}", world.engine.stats());
}

fn finish(world: &World, begun: &Defragmentation) -> DefragmentState {
    for _ in 0..5_000 {
        if begun.state() != DefragmentState::Running {
            break;
        }
        look(world, 1);
    }
    begun.state()
}

#[test]
fn long_values_among_short_ones_free_their_space() {
    let styles = [CompactionStyle::Leveled, CompactionStyle::Tiered];
    for (bytes, style) in
        [INLINE_BYTES, BLOB_BYTES].into_iter().flat_map(|b| styles.map(|s| (b, s)))
    {
        // The later changes are in the memtable, in level 0, or merged with what they replace.
        for (flushes, value) in [0, 1, 4].into_iter().flat_map(|f| [(f, None), (f, Some("x"))]) {
            let mut world = mixed(bytes, style);
            let full = file_bytes(&world);
            let change = |n| (Family::Data, key(n), value.map(Bytes::from));
            long_keys().for_each(|n| world.write(&[change(n)]));
            for _ in 0..flushes {
                world.put("another", "change");
                world.flush();
                world.restart();
            }
            look(&world, 100);
            assert!(file_bytes(&world) >= full, "history is still kept");
            compact_history(&mut world);
            look(&world, 300);
            let left = file_bytes(&world);
            assert!(left * 5 < full, "{left} of {full}: {bytes} {style:?} {flushes} {value:?}");
            assert_at_rest(&world);
            assert_eq!(world.engine.dead_bytes(), 0);
        }
    }
}

#[test]
fn long_values_free_their_space_while_other_keys_are_written() {
    let mut world = mixed(BLOB_BYTES, CompactionStyle::Leveled);
    let (full, flushes) = (file_bytes(&world), world.engine.stats().flushes);
    delete(&mut world, long_keys(), 1);
    for n in 0..1_000 {
        world.put("another", &n.to_string());
        compact_history(&mut world);
        look(&world, 1);
    }
    assert!(file_bytes(&world) * 5 < full, "{:?}", world.engine.stats());
    assert_eq!(world.engine.stats().flushes, flushes + 1);
    world.check();
}

#[test]
fn low_disk_space_frees_what_is_not_worth_it_otherwise() {
    for bytes in [INLINE_BYTES, BLOB_BYTES] {
        let mut world = mixed(bytes, CompactionStyle::Leveled);
        let (full, dead) = (file_bytes(&world), 5 * bytes as u64);
        delete(&mut world, long_keys().step_by(8), 1);
        compact_history(&mut world);
        look(&world, 300);
        assert!(file_bytes(&world) > full - dead / 5);
        let estimate = world.engine.dead_bytes();
        assert!((dead / 2..dead * 3 / 2).contains(&estimate), "{estimate} for {dead}");
        world.shared.set_disk_low(true);
        look(&world, 300);
        assert!(file_bytes(&world) < full - dead * 4 / 5, "{:?}", world.engine.stats());
        assert_at_rest(&world);
    }
}

#[test]
fn full_disk_repeats_no_compaction_until_its_survivors_fit() {
    for bytes in [INLINE_BYTES, BLOB_BYTES] {
        let mut world = mixed(bytes, CompactionStyle::Leveled);
        let full = file_bytes(&world);
        leave(&world.disk, 400 << 10);
        world.shared.set_disk_low(true);
        delete(&mut world, long_keys().step_by(3), 1);
        compact_history(&mut world);
        assert_eq!(look(&world, 1_000), 1, "{bytes}");
        assert_eq!(finish(&world, &world.engine.defragment()), DefragmentState::NoSpace);
        delete(&mut world, long_keys(), 1);
        compact_history(&mut world);
        assert_eq!(look(&world, 100), 0);
        assert!(file_bytes(&world) * 5 < full, "{:?}", world.engine.stats());
        world.check();
    }
}

#[test]
fn defragmentation_leaves_no_dead_record_and_a_second_one_rewrites_nothing() {
    for compaction_style in [CompactionStyle::Leveled, CompactionStyle::Tiered] {
        let mut world = World::new(EngineOptions { compaction_style, ..small_options() });
        fill(&mut world, 3_000, 100);
        delete(&mut world, (0..3_000).step_by(300), 1);
        world.put("key-00001", "short");
        compact_history(&mut world);
        assert_eq!(finish(&world, &world.engine.defragment()), DefragmentState::Done);
        let Stats { records, compactions, .. } = world.engine.stats();
        assert_eq!(records, 2_990 + 1, "the live keys, and one internal record");
        assert_eq!(finish(&world, &world.engine.defragment()), DefragmentState::Done);
        assert_eq!(world.engine.stats().compactions, compactions);
        world.check();
    }
}

#[test]
fn defragmentation_is_done_only_when_the_replaced_files_are_deleted() {
    let mut world = mixed(BLOB_BYTES, CompactionStyle::Leveled);
    let full = file_bytes(&world);
    let reader = world.engine.pin();
    delete(&mut world, long_keys().take(4), 1);
    compact_history(&mut world);
    let begun = world.engine.defragment();
    assert_eq!(finish(&world, &begun), DefragmentState::Running);
    drop(reader);
    assert_eq!(finish(&world, &begun), DefragmentState::Done);
    assert!(file_bytes(&world) < full - 3 * BLOB_BYTES as u64);
}

#[test]
fn defragmentation_finishes_under_constant_writes_and_fails_with_its_engine() {
    let mut world = World::new(small_options());
    fill(&mut world, 1_000, 100);
    compact_history(&mut world);
    let begun = world.engine.defragment();
    for n in 0..500 {
        world.write(&[(Family::Data, key(n * 37 % 1_000), Some(noise(n, 100)))]);
        compact_history(&mut world);
        look(&world, 1);
    }
    assert_eq!(begun.state(), DefragmentState::Done);
    let begun = world.engine.defragment();
    world.engine.destroy().unwrap();
    assert!(matches!(begun.state(), DefragmentState::Failed(_)));
}

#[test]
fn defragmentation_does_not_wait_for_long_values_that_die_after_it_began() {
    let mut world = World::new(EngineOptions { blob_file_bytes: 16 << 10, ..small_options() });
    let overwrite = |world: &mut World, round: usize| {
        let put = |n| (Family::Data, key(n * n % 7_919 % 1_000), Some(noise(n, 900)));
        world.write(&(60 * round..60 * (round + 1)).map(put).collect::<Vec<_>>());
        compact_history(world);
        look(world, 15);
    };
    fill(&mut world, 1_000, 900);
    (0..20).for_each(|round| overwrite(&mut world, round));
    let begun = world.engine.defragment();
    (20..100).for_each(|round| overwrite(&mut world, round));
    assert_eq!(begun.state(), DefragmentState::Done);
}

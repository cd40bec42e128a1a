//! Scans skip long runs of deleted keys and of old versions.

use std::ops::Bound;

use bytes::Bytes;
use holdfast_lsm::{EngineOptions, Family};

use crate::harness::{HEAD, World, small_options};
use crate::space::{delete, key, noise};

const JOBS: usize = 3_000;

fn set(world: &mut World, family: Family, keys: impl Iterator<Item = usize>, is_live: bool) {
    let change = |n| (family, key(n), is_live.then(|| noise(n, 200)));
    world.write(&keys.map(change).collect::<Vec<_>>());
}

/// Creates a tree whose tables have the jobs 1 to `JOBS`, and one key on either side.
fn queue(family: Family, level0_tables: usize) -> World {
    let options = EngineOptions { level0_tables, head_bytes: Some(HEAD), ..<_>::default() };
    let mut world = World::new(options);
    set(&mut world, family, 0..JOBS + 2, true);
    world.flush();
    world
}

/// Returns the most records that any kind of scan passes, and checks what it finds.
fn cost(world: &World, family: Family) -> usize {
    let (all, at) = ((Bound::Unbounded, Bound::Unbounded), world.model.point);
    let scans = [false, true].map(|reverse| world.engine.scan(family, all.clone(), at, reverse));
    let list = (family == Family::Data).then(|| world.engine.list(all, at));
    let live = world.model.live(family, at);
    let costs = scans.into_iter().chain(list).map(Result::unwrap).map(|mut scan| {
        let mut found: Vec<_> = scan.by_ref().map(Result::unwrap).collect();
        found.sort_by(|a, b| a.0.cmp(&b.0));
        assert_eq!(found, live);
        scan.passed()
    });
    costs.max().unwrap()
}

fn idle(world: &World) {
    world.engine.seal_if_quiet();
    world.engine.seal_if_quiet();
    world.work().unwrap();
}

#[test]
fn deleted_keys_are_skipped_in_every_level_and_after_a_restart() {
    for (family, level0_tables) in [(Family::Data, 1), (Family::Data, 4), (Family::Lease, 4)] {
        let mut world = queue(family, level0_tables);
        set(&mut world, family, 1..=JOBS, false);
        idle(&world);
        assert!(cost(&world, family) < 30, "{family:?} {level0_tables}");
        world.restart();
        idle(&world);
        assert!(cost(&world, family) < 30, "{family:?} {level0_tables}");
        assert_eq!(world.engine.stats().compacted_bytes_out, 0);
    }
}

#[test]
fn deletions_at_the_watermark_are_skipped() {
    let mut world = queue(Family::Data, 4);
    delete(&mut world, 1..=JOBS, JOBS);
    world.set_watermark(world.model.point.revision.0);
    idle(&world);
    assert!(cost(&world, Family::Data) < 30);
}

#[test]
fn gap_hides_neither_later_writes_nor_history() {
    let mut world = queue(Family::Data, 4);
    delete(&mut world, 1..=JOBS, 1_000);
    idle(&world);
    for n in [1_500, 700, 2_900] {
        set(&mut world, Family::Data, n..=n, true);
        assert!(cost(&world, Family::Data) < 100);
        world.flush();
    }
    world.check();
}

#[test]
fn held_state_ignores_gaps_of_later_versions() {
    let mut world = queue(Family::Data, 4);
    set(&mut world, Family::Data, 1..=JOBS, false);
    world.engine.seal();
    while let Some(flush) = world.engine.next_flush() {
        flush.run().unwrap();
    }
    let held = world.engine.hold();
    world.put("later", "value");
    world.flush();
    assert!(cost(&world, Family::Data) < 100);
    let mut scan = held.scan(Family::Data).unwrap();
    assert_eq!(scan.by_ref().count(), 2);
    assert!(scan.passed() >= JOBS);
}

#[test]
fn last_scattered_deletions_join_the_gap() {
    let mut world = queue(Family::Data, 4);
    for is_last in [false, true] {
        delete(&mut world, (1..=JOBS).filter(|n| (n % 10 == 0) == is_last), 100);
        idle(&world);
    }
    assert!(cost(&world, Family::Data) < 200);
}

#[test]
fn busy_memtable_is_flushed_once_scans_have_paid_for_it() {
    let mut world = queue(Family::Data, 4);
    delete(&mut world, 1..=JOBS, 100);
    let is_slow = |_: &usize| {
        world.work().unwrap();
        cost(&world, Family::Data) > JOBS
    };
    let rounds = (0..500).take_while(is_slow).count();
    assert!((10..500).contains(&rounds), "{rounds}");
}

#[test]
fn overlapping_runs_in_many_tables_match_the_model() {
    let mut world = World::new(EngineOptions { blob_bytes_min: 1_000, ..small_options() });
    for round in 0..60 {
        let first = round * 7_919 % 400;
        for family in [Family::Data, Family::Lock] {
            let keys = (first..first + 40 + round * 31 % 150).step_by(1 + round % 4 / 3);
            set(&mut world, family, keys, round % 3 == 0);
        }
        world.set_watermark(world.model.point.revision.0.saturating_sub(12));
        world.flush();
        world.check();
    }
}

#[test]
fn backward_scan_skips_old_versions() {
    let mut world = World::new(EngineOptions::default());
    for n in 0..900 {
        world.put(["a", "b", "c"][n % 3], &n.to_string());
        if n == 500 {
            world.flush();
        }
    }
    world.write(&[(Family::Data, Bytes::from("b"), None)]);
    assert!(cost(&world, Family::Data) < 40);
    world.check();
}

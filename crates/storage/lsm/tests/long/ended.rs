//! Engines that are destroyed or replaced while their jobs run.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use holdfast_env::sim::{Effect, Fault, Operation, SimDisk};
use holdfast_env::{Disk, OpenMode};
use holdfast_lsm::{
    Compression, Engine, EngineOptions, Error, Family, GradualDeletion, Job, JobKind,
    VerifiedFiles, abandon_dir, remove_abandoned, staged_for, staging_dir,
};

use crate::harness::{STAGED, World, small_options, stage};

/// Two sealed memtables, which become two tables and then one.
fn world() -> World {
    // Edits are written under a lock that the end of an engine takes, too. With these options, no
    // file but the manifest is touched under it.
    let options = EngineOptions {
        memtable_bytes: 1 << 20,
        compaction_part_bytes: 1 << 20,
        manifest_bytes_max: 1 << 20,
        ..small_options()
    };
    let mut world = World::new(options);
    for round in 0..2 {
        for n in 0..60 {
            let value = format!("{:0width$}", n * 7919 + round, width = 40 + n % 3 * 80);
            world.put(&format!("key-{n:02}"), &value);
        }
        world.engine.seal();
    }
    world
}

/// Returns the next job of this kind, after running all jobs that come before it.
fn job_of(kind: JobKind, engine: &Engine) -> Job {
    loop {
        let job = engine.next_job().expect("one is due");
        if job.kind() == kind {
            return job;
        }
        job.run().unwrap();
    }
}

/// Ends an engine; a snapshot is there that can take its place.
type End = fn(&Engine, &VerifiedFiles);

/// Calls `end` before the `nth` call that a job makes on the disk, and returns the job's outcome;
/// `None` if it makes fewer calls.
fn run_until(nth: u64, kind: JobKind, end: End) -> Option<(SimDisk, Result<(), Error>)> {
    let World { disk, dir, engine, .. } = world();
    let staged = stage(&engine, &disk).unwrap();
    let job = job_of(kind, &engine);
    let (engine, generation) = (Arc::new(engine), dir.join("gen-0000000001"));
    let [calls, writes] = [Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0))];
    let (counted, written) = (calls.clone(), writes.clone());
    disk.watch(move |_, call| {
        if !call.path.starts_with(&generation) || call.path.ends_with("MANIFEST") {
            return;
        }
        let number = counted.fetch_add(1, Ordering::Relaxed);
        if number == nth {
            end(&engine, &staged);
        }
        let is_later = number > nth && call.operation == Operation::Write;
        written.fetch_add(u64::from(is_later), Ordering::Relaxed);
    });
    let outcome = job.run();
    disk.unwatch();
    assert!(writes.load(Ordering::Relaxed) <= 1, "the job went on");
    (calls.load(Ordering::Relaxed) > nth).then_some((disk, outcome))
}

/// Ends the engine before each call of a job, one call per run.
fn end_everywhere(kind: JobKind, end: End) -> Vec<SimDisk> {
    let mut disks = Vec::new();
    while let Some((disk, outcome)) = run_until(disks.len() as u64, kind, end) {
        assert!(matches!(outcome, Err(Error::Invalidated)), "call {}: {outcome:?}", disks.len());
        disks.push(disk);
    }
    assert!(disks.len() >= 5, "{kind:?} makes {} calls", disks.len());
    disks
}

#[test]
fn job_of_an_engine_that_is_destroyed_under_it_is_void_and_never_fatal() {
    for kind in [JobKind::Flush, JobKind::Compaction] {
        for disk in end_everywhere(kind, |engine, _| engine.destroy().unwrap()) {
            let left = disk.list(Path::new("/data")).unwrap();
            assert_eq!(left, [Path::new(STAGED)], "the engine's files are gone");
        }
    }
}

#[test]
fn job_of_an_engine_that_is_replaced_under_it_is_void_and_never_fatal() {
    for kind in [JobKind::Flush, JobKind::Compaction] {
        end_everywhere(kind, |engine, staged| {
            engine.switch_to(staged, 0).unwrap();
        });
    }
}

#[test]
fn a_look_for_quiet_memtables_does_not_wait_until_an_engine_is_destroyed() {
    let World { disk, engine, .. } = world();
    let (halts, halted) = sync_channel(1);
    let (goes_on, may_go_on) = sync_channel::<()>(1);
    let may_go_on = Mutex::new(may_go_on);
    disk.watch(move |_, call| {
        if call.operation == Operation::Rename {
            halts.send(()).unwrap();
            may_go_on.lock().unwrap().recv().unwrap();
        }
    });
    let (engine, (looks, looked)) = (&engine, sync_channel(1));
    std::thread::scope(|scope| {
        scope.spawn(|| engine.destroy().unwrap());
        halted.recv().unwrap();
        scope.spawn(move || {
            engine.seal_if_quiet();
            looks.send(()).unwrap();
        });
        // Longer than any delay on a busy machine.
        let outcome = looked.recv_timeout(Duration::from_secs(60));
        goes_on.send(()).unwrap();
        assert!(outcome.is_ok(), "it waits");
    });
}

#[test]
fn what_a_failed_destruction_leaves_is_removed_without_the_engine() {
    let World { disk, dir, engine, .. } = world();
    disk.inject(Fault::new(Operation::Remove, Effect::Eio));
    assert!(engine.destroy().is_err());
    disk.remove_faults();
    drop(engine);
    assert_eq!(disk.list(Path::new("/data")).unwrap().len(), 1);
    remove_abandoned(&disk, &dir).unwrap();
    assert!(disk.list(Path::new("/data")).unwrap().is_empty());
    remove_abandoned(&disk, &dir).unwrap();
}

#[test]
fn remains_never_take_the_place_of_others_that_are_still_being_deleted() {
    let World { disk, dir, engine, .. } = world();
    engine.abandon().unwrap();
    for count in 2..=3 {
        disk.create_dir_all(&dir.join("gen-0000000001")).unwrap();
        let name = abandon_dir(&disk, &dir).unwrap();
        assert_eq!(name, dir.with_extension((count - 1).to_string()));
        let left = disk.list(Path::new("/data")).unwrap();
        assert_eq!(left.iter().filter(|path| holdfast_lsm::is_abandoned_dir(path)).count(), count);
        assert!(!disk.exists(&dir).unwrap());
    }
    remove_abandoned(&disk, &dir).unwrap();
    assert_eq!(abandon_dir(&disk, &dir).unwrap(), dir, "there is nothing to move");
}

#[test]
fn an_engine_is_deleted_at_once_if_a_full_disk_has_no_room_for_its_new_name() {
    let World { disk, engine, .. } = world();
    let fault = disk.inject(Fault::new(Operation::Rename, Effect::Enospc));
    engine.abandon().unwrap();
    assert_eq!(disk.fault_struck(fault), 1);
    assert!(disk.list(Path::new("/data")).unwrap().is_empty());
}

/// Writes a table that is longer than what may become free at once.
fn long_table() -> World {
    let options = EngineOptions {
        memtable_bytes: 64 << 20,
        table_bytes: 64 << 20,
        compression: [Compression::None; 7],
        blob_bytes_min: 32 << 10,
        ..small_options()
    };
    let mut world = World::new(options);
    let value = "v".repeat(10_000);
    for n in 0..600 {
        world.put(&format!("key-{n:03}"), &value);
    }
    world.engine.seal();
    world.engine.next_flush().unwrap().run().unwrap();
    world
}

#[test]
fn the_space_of_an_abandoned_engine_becomes_free_in_small_steps() {
    const STEP_BYTES: u64 = 2 << 20;
    let World { disk, dir, engine, .. } = long_table();
    let used = || {
        let space = disk.space(Path::new("/data")).unwrap();
        space.total_bytes - space.available_bytes
    };
    assert!(used() > 2 * STEP_BYTES);
    engine.abandon().unwrap();
    let mut remains = GradualDeletion::find(Arc::new(disk.clone()), &dir).unwrap();
    let (mut before, mut steps) = (used(), 0);
    while remains.shrink().unwrap() {
        let after = used();
        // The disk counts whole blocks, at the end of two files here.
        assert!((1..=STEP_BYTES + 2 * 4096).contains(&(before - after)), "{before} to {after}");
        (before, steps) = (after, steps + 1);
    }
    assert!(steps >= 2);
    remove_abandoned(&disk, &dir).unwrap();
    assert!(disk.list(Path::new("/data")).unwrap().is_empty());
    assert!(!GradualDeletion::find(Arc::new(disk), &dir).unwrap().shrink().unwrap());
}

#[test]
fn the_space_of_a_snapshot_that_has_arrived_in_vain_becomes_free_in_small_steps() {
    let (disk, owner) = (SimDisk::new(), Path::new("/data/7-7"));
    let dir = staging_dir(owner, 1);
    assert_eq!(staged_for(&dir).as_deref(), Some(owner));
    disk.create_dir_all(&dir).unwrap();
    let file = disk.open(&dir.join("0000000001.tbl"), OpenMode::CreateNew).unwrap();
    file.allocate(5 << 20).unwrap();
    let name = abandon_dir(&disk, &dir).unwrap();
    let left = disk.list(Path::new("/data")).unwrap();
    assert!(
        left.iter().all(|path| holdfast_lsm::is_abandoned_dir(path) && staged_for(path).is_none())
    );
    let mut remains = GradualDeletion::find(Arc::new(disk.clone()), &name).unwrap();
    assert!(remains.shrink().unwrap());
    assert_eq!(file.len().unwrap(), 3 << 20);
    remove_abandoned(&disk, &name).unwrap();
    assert!(disk.list(Path::new("/data")).unwrap().is_empty());
}

#[test]
fn files_become_shorter_only_once_no_power_cut_can_bring_their_engine_back() {
    let World { disk, dir, engine, .. } = long_table();
    disk.inject(Fault::new(Operation::SyncDir, Effect::SyncFails));
    assert!(engine.abandon().is_err());
    assert!(disk.image(0, 1).exists(&dir).unwrap(), "the move is not durable yet");
    GradualDeletion::find(Arc::new(disk.clone()), &dir).unwrap().shrink().unwrap();
    assert!(!disk.image(0, 1).exists(&dir).unwrap());
}

#[test]
fn a_read_of_an_engine_whose_files_become_shorter_finds_no_damage() {
    let World { disk, dir, engine, .. } = long_table();
    let read = || engine.get(Family::Data, b"key-550", engine.read_point());
    engine.abandon().unwrap();
    GradualDeletion::find(Arc::new(disk), &dir).unwrap().shrink().unwrap();
    assert!(matches!(read(), Err(Error::Invalidated)), "{:?}", read());
}

#[test]
fn switch_to_a_snapshot_can_be_repeated_after_the_disk_was_full() {
    let is_current = |path: &Path| path.ends_with("CURRENT.tmp");
    for operation in [Operation::Create, Operation::Resize, Operation::Write, Operation::Sync] {
        let world = world();
        let staged = stage(&world.engine, &world.disk).unwrap();
        let fault = world.disk.inject(Fault::new(operation, Effect::Enospc).on(is_current));
        let error = world.engine.switch_to(&staged, 0).unwrap_err();
        assert_eq!(world.disk.fault_struck(fault), 1, "{operation:?}");
        assert!(error.is_no_space() && !error.is_fatal(), "{operation:?}: {error}");
        world.check();
        world.engine.switch_to(&staged, 0).unwrap();
    }
}

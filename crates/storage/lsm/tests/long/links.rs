//! A split gives a second engine hard links to the files of the first. Each keeps its half.

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::sim::{Effect, Fault, Operation, Random, SimDisk};
use holdfast_env::{Disk, OpenMode};
use holdfast_lsm::{
    Batch, CompactionStyle, Engine, EngineOptions, Error, Family, GradualDeletion, Job, ReadPoint,
    Record, VerifiedFiles, remove_abandoned, staging_dir,
};
use holdfast_model::LogIndex;

use crate::harness::{Model, World, check, files_of, open_engine, open_with_rows, small_options};

const CHILD: &str = "/data/r2";
const EVERYTHING: (Bound<Bytes>, Bound<Bytes>) = (Bound::Unbounded, Bound::Unbounded);
/// The families whose keys have a position.
const DIVIDED: [Family; 4] = [Family::Data, Family::Expiry, Family::Lease, Family::Lock];
const STYLES: [CompactionStyle; 2] = [CompactionStyle::Leveled, CompactionStyle::Tiered];

/// The keys whose number leaves `rest` when it is divided by `2 ^ splits`.
#[derive(Clone, Copy)]
struct Part {
    splits: u32,
    rest: u32,
}

const LOWER: Part = Part { splits: 1, rest: 0 };
const UPPER: Part = Part { splits: 1, rest: 1 };

impl Part {
    fn owns(self, family: Family, key: &[u8]) -> bool {
        let number = || str::from_utf8(key).unwrap().parse::<u32>().unwrap();
        !DIVIDED.contains(&family) || number() % (1 << self.splits) == self.rest
    }

    fn give_to(self, engine: &Engine) {
        let owns = Arc::new(move |family, key: &[u8]| self.owns(family, key));
        engine.set_span(1 + u64::from(self.splits), engine.read_point().index, owns);
    }

    /// Checks that `engine` stores exactly this part of `model`.
    fn check(self, engine: &Engine, model: &Model) {
        let mut model = model.clone();
        for (family, keys) in &mut model.families {
            keys.retain(|key, _| self.owns(*family, key));
        }
        check(engine, &model);
        let stats = engine.stats();
        assert_eq!((stats.foreign_bytes, stats.own_bytes()), (0, stats.held_bytes()));
        let live = model.live(Family::Data, model.point).len() as u64;
        assert_eq!(engine.count(EVERYTHING, model.point, None).unwrap(), Some(live));
    }
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("{number:04}"))
}

/// Returns a flushed engine with records and tombstones of all families, and with blob files.
fn filled(compaction_style: CompactionStyle, writes: u64) -> World {
    let mut world = World::new(EngineOptions { compaction_style, ..small_options() });
    let mut random = Random::new(writes);
    let meta = |key: &'static str| (Family::Meta, key.into(), Some("parent".into()));
    world.write(&[meta("span"), meta("child"), meta("kept")]);
    for n in 0..writes {
        let mut value = vec![0; if n % 5 == 0 { 300 } else { 40 }];
        random.fill(&mut value);
        let value = random.chance(90).then(|| Bytes::from(value));
        let family = Family::ALL[1 + n as usize % 4];
        let number = random.below(writes);
        world
            .write(&[(Family::Data, key(number), value.clone()), (family, key(number / 4), value)]);
        if n % 70 == 69 {
            world.delete_range(Family::Expiry, "0000", &format!("{:04}", n / 20));
            world.flush();
        }
    }
    world.flush();
    world
}

fn staged_dir() -> PathBuf {
    staging_dir(Path::new(CHILD), 1)
}

/// Returns the batch of a child and its state with it.
fn seed(parent: &Model) -> (Batch, Model) {
    let mut model = parent.clone();
    let index = model.point.index.0 + 1;
    model.point = ReadPoint { index: LogIndex(index), ..model.point };
    let mut batch = Batch::new();
    // The value is long enough for a blob file.
    for (key, value) in [("span", Some(Bytes::from("child".repeat(40)))), ("child", None)] {
        match &value {
            Some(value) => batch.put(Family::Meta, key.into(), index, 0, value.clone()),
            None => batch.delete(Family::Meta, key.into(), index, 0),
        }
        let keys = model.families.entry(Family::Meta).or_default();
        keys.entry(key.into()).or_default().insert(index, (0, value));
    }
    (batch, model)
}

fn stage(world: &World) -> Result<VerifiedFiles, Error> {
    let (batch, model) = seed(&world.model);
    world.engine.stage_links(&staged_dir(), batch, model.point)
}

fn open(world: &World, disk: &SimDisk, dir: impl AsRef<Path>) -> Engine {
    open_engine(disk, dir.as_ref(), &world.durable, &world.options, 7).unwrap()
}

/// Returns a seeded child and its state.
fn split(world: &World) -> (Engine, Model) {
    let child = open(world, &world.disk, CHILD);
    child.switch_to(&stage(world).unwrap(), 0).unwrap();
    (child, seed(&world.model).1)
}

fn step(engine: &Engine) -> bool {
    engine.next_job().map(|job| job.run().unwrap()).is_some()
}

fn finish(engine: &Engine) {
    assert!((0..10_000).any(|_| !step(engine)), "jobs never end");
}

/// Returns the bytes of the tables and blob files of both engines; a shared file counts once.
fn used_bytes(world: &World) -> u64 {
    let bytes = |path: &PathBuf| {
        let file = world.disk.open(path, OpenMode::Read).unwrap();
        file.len().unwrap() / file.links().unwrap()
    };
    let both = [content_files(&world.disk, &world.dir), content_files(&world.disk, CHILD)];
    both.iter().flatten().map(bytes).sum()
}

fn links(disk: &SimDisk, path: &Path) -> u64 {
    disk.open(path, OpenMode::Read).unwrap().links().unwrap()
}

fn content_files(disk: &SimDisk, dir: impl AsRef<Path>) -> Vec<PathBuf> {
    [".tbl", ".blob"].iter().flat_map(|suffix| files_of(disk, dir.as_ref(), suffix)).collect()
}

#[test]
fn child_has_the_history_of_its_parent_and_its_own_batch_without_a_copy() {
    let mut world = filled(CompactionStyle::Leveled, 300);
    world.set_watermark(100);
    world.put("0001", "makes the watermark durable");
    world.flush();
    let (child, model) = split(&world);
    check(&child, &model);
    world.check();
    let shared = content_files(&world.disk, &world.dir);
    assert!(shared.len() > 10 && shared.iter().all(|path| links(&world.disk, path) == 2));
    assert_eq!(content_files(&world.disk, CHILD).len(), shared.len() + 2);

    // Later files of the child have numbers of their own, and shadow the staged ones.
    let point = ReadPoint { index: LogIndex(model.point.index.0 + 1), ..model.point };
    let mut batch = Batch::new();
    batch.put(Family::Meta, "span".into(), point.index.0, 0, "later".into());
    child.write(batch, point, 0).unwrap();
    child.seal();
    finish(&child);
    let later = Record { seq: point.index.0, ordinal: 0, value: "later".into() };
    assert_eq!(child.get(Family::Meta, b"span", point).unwrap(), Some(later));
}

#[test]
fn parent_without_tables_is_staged_and_one_with_unflushed_records_is_not() {
    let mut world = World::new(small_options());
    let (child, model) = split(&world);
    check(&child, &model);
    let nothing = world.engine.stage_links(&staged_dir(), Batch::new(), model.point).unwrap();
    assert_eq!(child.switch_to(&nothing, 0).unwrap(), model.point);
    world.put("0001", "only in memory");
    assert!(matches!(stage(&world), Err(Error::Unflushed)));
}

#[test]
fn power_cut_at_any_operation_leaves_the_child_empty_or_whole() {
    let mut world = filled(CompactionStyle::Leveled, 30);
    drop(open(&world, &world.disk, CHILD));
    let (start, model) = (world.disk.image(100, 0), seed(&world.model).1);
    let mut saw_empty = false;
    for cut in 1..1_000 {
        world.reopen_on(start.image(100, 0)).unwrap();
        let child = open(&world, &world.disk, CHILD);
        world.disk.cut_power_at(Some(world.disk.counters().mutations + cut));
        let is_done = stage(&world).and_then(|staged| child.switch_to(&staged, 0)).is_ok();
        let disk = world.disk.clone();
        for keep in [0, 50, 100] {
            world.reopen_on(disk.image(keep, cut)).unwrap();
            let child = open(&world, &world.disk, CHILD);
            if child.read_point() == ReadPoint::default() {
                assert!(!is_done, "cut {cut}, keep {keep}: the switch was lost");
                saw_empty = true;
                child.switch_to(&stage(&world).unwrap(), 0).unwrap();
            }
            check(&child, &model);
            world.check();
        }
        if is_done {
            return assert!(saw_empty);
        }
    }
    panic!("the split never ends");
}

#[test]
fn failed_staging_leaves_nothing_and_can_be_repeated() {
    let world = filled(CompactionStyle::Leveled, 30);
    let before = world.disk.files(Path::new("/")).unwrap();
    for operation in [Operation::Create, Operation::Write, Operation::Link, Operation::Sync] {
        for skipped in 0..2 {
            world.disk.inject(Fault::new(operation, Effect::Enospc).after(skipped));
            assert!(stage(&world).unwrap_err().is_no_space(), "{operation:?} {skipped}");
            assert!(world.disk.files(Path::new("/")).unwrap() == before);
        }
    }
    let (child, model) = split(&world);
    check(&child, &model);
}

#[test]
fn file_system_without_links_gets_verified_copies() {
    let world = filled(CompactionStyle::Leveled, 100);
    world.disk.inject(Fault::new(Operation::Link, Effect::Eperm).forever());
    let lost = Fault::new(Operation::Write, Effect::PhantomWrite);
    world.disk.inject(lost.on(|path| path.starts_with(staged_dir())));
    let error = stage(&world).unwrap_err();
    assert!(!error.is_corruption() && !error.is_fatal(), "the parent is intact: {error}");
    let (_, model) = split(&world);
    let image = world.disk.image(0, 1);
    check(&open(&world, &image, CHILD), &model);
    assert!(content_files(&image, CHILD).iter().all(|path| links(&image, path) == 1));

    world.disk.flip_bit(&content_files(&world.disk, &world.dir)[0], 50, 0).unwrap();
    assert!(stage(&world).unwrap_err().is_corruption());
}

#[test]
fn files_stay_while_they_are_linked_and_a_destroyed_parent_stages_nothing() {
    for is_destroyed in [false, true] {
        let world = Arc::new(filled(CompactionStyle::Leveled, 100));
        let child = open(&world, &world.disk, CHILD);
        let (parent, once) = (world.clone(), std::sync::Once::new());
        world.disk.watch(move |_, call| {
            if call.operation == Operation::Link {
                once.call_once(|| {
                    LOWER.give_to(&parent.engine);
                    match is_destroyed {
                        true => parent.engine.abandon().unwrap(),
                        false => finish(&parent.engine),
                    }
                });
            }
        });
        let staged = stage(&world);
        world.disk.unwatch();
        if is_destroyed {
            assert!(matches!(staged, Err(Error::Invalidated)));
            assert!(!world.disk.exists(&staged_dir()).unwrap());
        } else {
            child.switch_to(&staged.unwrap(), 0).unwrap();
            check(&child, &seed(&world.model).1);
        }
    }
}

#[test]
fn removing_one_sibling_leaves_the_other_intact() {
    for removes_child in [false, true] {
        let world = filled(CompactionStyle::Leveled, 100);
        let (child, model) = split(&world);
        let mut siblings = [(&world.engine, &*world.dir), (&child, Path::new(CHILD))];
        siblings.rotate_left(usize::from(removes_child));
        let remove = |(engine, dir): (&Engine, &Path)| {
            engine.abandon().unwrap();
            let mut remains = GradualDeletion::find(Arc::new(world.disk.clone()), dir).unwrap();
            while remains.shrink().unwrap() {}
            remove_abandoned(&world.disk, dir).unwrap();
        };
        remove(siblings[0]);
        let model = if removes_child { &world.model } else { &model };
        check(siblings[1].0, model);
        check(&open(&world, &world.disk.image(50, 1), siblings[1].1), model);
        remove(siblings[1]);
        assert!(world.disk.files(Path::new("/")).unwrap().is_empty());
    }
}

#[test]
fn both_halves_drop_all_foreign_records_without_a_write_in_twice_the_space() {
    for (style, writes) in STYLES.into_iter().flat_map(|style| [(style, 20), (style, 600)]) {
        let world = filled(style, writes);
        let before = world.engine.stats();
        let (child, model) = split(&world);
        LOWER.give_to(&world.engine);
        UPPER.give_to(&child);
        let stats = world.engine.stats();
        assert_eq!(stats.foreign_bytes, before.held_bytes() - before.memtable_bytes);
        assert!(stats.own_bytes().abs_diff(before.held_bytes() / 2) < before.held_bytes() / 10);
        let space = used_bytes(&world);
        for round in 0.. {
            assert!(round < 10_000, "jobs never end");
            // Each half has a copy of the sessions, and indexes of its own.
            let used = used_bytes(&world);
            assert!(used <= 2 * space + (4 << 10), "{style:?}: {used} bytes after {space}");
            if !(step(&world.engine) | step(&child)) {
                break;
            }
        }
        LOWER.check(&world.engine, &world.model);
        UPPER.check(&child, &model);
        for stats in [world.engine.stats(), child.stats()] {
            let headers = 40 * stats.blob_files;
            assert_eq!(stats.blob_bytes - headers, stats.blob_live_bytes, "{style:?}: {stats:?}");
        }
        let files = content_files(&world.disk, CHILD);
        assert!(files.iter().all(|path| links(&world.disk, path) == 1));
    }
}

#[test]
fn rewrite_continues_after_restarts_and_further_splits() {
    for style in STYLES {
        let world = filled(style, 600);
        let (mut child, model) = split(&world);
        let (mut disk, whole) = (world.disk.clone(), child.stats().held_bytes());
        let last = Part { splits: 3, rest: 5 };
        for part in [UPPER, Part { splits: 2, rest: 1 }, last] {
            part.give_to(&child);
            assert!(step(&child) && child.stats().foreign_bytes > 0);
            let (own, share) = (child.stats().own_bytes(), whole >> part.splits);
            assert!(share / 2 < own && own < share * 2, "{own} of {whole} bytes");
            disk = disk.crash(50, 1);
            child = open(&world, &disk, CHILD);
        }
        // Every restart finds the rewrites that are left, and repeats none. Other jobs only read.
        for round in 0.. {
            assert!(round < 1_000, "the rewrite never ends");
            last.give_to(&child);
            (0..5).for_each(|_| _ = step(&child));
            if (child.stats().compactions, child.stats().foreign_bytes) == (0, 0) {
                break;
            }
            disk = disk.kill();
            child = open(&world, &disk, CHILD);
        }
        last.check(&child, &model);
    }
}

#[test]
fn foreign_records_that_are_only_in_memory_are_reported_and_dropped() {
    let mut world = World::new(small_options());
    for family in DIVIDED {
        world.write(&[0, 1].map(|number| (family, key(number), Some("value".into()))));
    }
    LOWER.give_to(&world.engine);
    assert!(world.engine.stats().foreign_bytes > 0);
    finish(&world.engine);
    LOWER.check(&world.engine, &world.model);
}

#[test]
fn range_that_never_split_has_no_foreign_bytes() {
    let world = filled(CompactionStyle::Leveled, 100);
    let owns = Arc::new(|family, _: &[u8]| family == Family::Data);
    world.engine.set_span(1, world.model.point.index, owns);
    let stats = world.engine.stats();
    assert_eq!((stats.foreign_bytes, stats.own_bytes()), (0, stats.held_bytes()));
    finish(&world.engine);
    world.check();
}

#[test]
fn rewrite_runs_alone_and_after_the_compactions_of_other_engines() {
    let mut halved = filled(CompactionStyle::Leveled, 600);
    halved.options.compaction_part_bytes = 1 << 20;
    halved.restart();
    finish(&halved.engine);
    LOWER.give_to(&halved.engine);
    let rewrite = halved.engine.next_job().unwrap();
    assert!(halved.engine.next_job().is_none());

    let mut busy = World::new(small_options());
    for _ in 0..busy.options.level0_tables {
        busy.put("0001", "value");
        busy.engine.seal();
        while let Some(job) = busy.engine.next_flush() {
            job.run().unwrap();
        }
    }
    let jobs = [("rewrite", rewrite), ("ordinary", busy.engine.next_job().unwrap())];
    assert_eq!(Job::most_urgent(jobs).unwrap().0, "ordinary");
}

#[test]
fn sample_follows_the_stored_bytes() {
    let mut world = World::new(small_options());
    assert!(world.engine.sample_keys(10).unwrap().is_empty());
    // A quarter of the keys, and about three quarters of the bytes.
    for n in 0..400 {
        let value = vec![7; if n % 4 == 0 { 400 } else { 40 }];
        world.write(&[(Family::Data, key(n), Some(value.into()))]);
    }
    for _in_memory_then_in_tables in 0..2 {
        let keys = world.engine.sample_keys(197).unwrap();
        assert_eq!(keys.len(), 197);
        let quarter = Part { splits: 2, rest: 0 };
        let heavy = keys.iter().filter(|key| quarter.owns(Family::Data, key)).count();
        let early = keys.iter().filter(|sampled| **sampled < key(200)).count();
        assert!((125..175).contains(&heavy) && (80..120).contains(&early), "{heavy} {early}");
        world.flush();
    }
}

/// Returns the reads of tables during `work`: the name of the file, the offset and the length.
fn table_reads(disk: &SimDisk, work: impl FnOnce()) -> Vec<(PathBuf, u64, usize)> {
    let (sender, reads) = std::sync::mpsc::sync_channel(10_000);
    disk.watch(move |_, call| {
        if call.operation == Operation::Read && call.path.extension().is_some_and(|e| e == "tbl") {
            let name = PathBuf::from(call.path.file_name().unwrap());
            sender.try_send((name, call.offset, call.bytes)).unwrap();
        }
    });
    work();
    disk.unwatch();
    reads.try_iter().collect()
}

#[test]
fn switch_reads_only_what_was_prepared_below_level_0() {
    let world = filled(CompactionStyle::Leveled, 3_000);
    let prepared = table_reads(&world.disk, || world.engine.prepare_links().unwrap());
    let (staged, child) = (stage(&world).unwrap(), open(&world, &world.disk, CHILD));
    let mut reads = table_reads(&world.disk, || _ = child.switch_to(&staged, 0).unwrap());
    reads.retain(|read| !prepared.contains(read));
    reads.dedup_by_key(|(name, ..)| name.clone());
    let levels = child.stats().level_tables;
    assert!(levels[1..].iter().any(|tables| *tables > 4), "{levels:?}");
    assert_eq!(reads.len() as u64, levels[0]);
    check(&child, &seed(&world.model).1);
}

#[test]
fn small_tables_of_a_child_may_use_the_reserve_for_indexes() {
    // The node has four times this for all tables, and reserves an eighth of that.
    const SMALL_BYTES: u64 = 4 << 10;
    let world = filled(CompactionStyle::Leveled, 3_000);
    let options = EngineOptions { resident_index_bytes: SMALL_BYTES, ..world.options.clone() };
    let (child, shared) =
        open_with_rows(&world.disk, Path::new(CHILD), &world.durable, &options, 7, 0).unwrap();
    child.switch_to(&stage(&world).unwrap(), 0).unwrap();
    let reserve = 4 * SMALL_BYTES / 8 * 7 + 1..=4 * SMALL_BYTES;
    assert!(shared.stats().index_bytes < *reserve.start());
    check(&child, &seed(&world.model).1);
    let kept = shared.stats().index_bytes;
    assert!(reserve.contains(&kept), "{kept} bytes");
}

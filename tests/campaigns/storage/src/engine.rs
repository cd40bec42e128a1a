//! An engine alone: random work with random options, readers that continue while the engine
//! changes, and crash images throughout. At the end everything is deleted, and its space must be
//! freed.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use holdfast_env::sim::{Random, SimDisk};
use holdfast_lsm::{Engine, EngineOptions, Family, OwnsKeyFn, Record, Scan, Snapshot};
use holdfast_model::LogIndex;

use crate::camera::{Camera, Image, KEEP_PERCENT};
use crate::campaign::Sums;
use crate::command::Command;
use crate::harness::{HEAD, Model, Op, World, check, open_engine};
use crate::options::{self, pick};

/// Minimum number of steps in a run; the maximum is twice as high.
const STEPS_MIN: u64 = 60;
/// Number of records written at the end, only to be deleted, and their size in bytes.
const BALLAST: (u32, usize) = (800, 600);

/// Runs one seed of the campaign.
pub fn run(seed: u64) -> Sums {
    let mut random = Random::new(seed);
    // Only tables with heads have the sums from which keys are counted.
    let head_bytes = (!seed.is_multiple_of(3)).then_some(HEAD);
    let engine_options = EngineOptions { head_bytes, ..options::engine(&mut random) };
    let percent = pick(&mut random, &[100, 40]);
    let disk = SimDisk::new();
    let known = Arc::new(AtomicU64::new(0));
    let mut camera = film(&disk, percent, seed, &known);
    let world = World::on(disk, engine_options).unwrap();
    let is_uniform = seed.is_multiple_of(4);
    let (readers, was_reopened) = (Vec::new(), false);
    let mut run = Run { world, random, known, readers, spans: 0, is_uniform, was_reopened };
    let mut sums = Sums::default();
    run.develop(&camera, &mut sums);
    for _ in 0..STEPS_MIN + run.random.below(STEPS_MIN) {
        let before = run.world.disk.clone();
        run.step();
        run.develop(&camera, &mut sums);
        if run.was_reopened {
            before.unwatch();
            camera = film(&run.world.disk, percent, run.random.u64(), &run.known);
            run.was_reopened = false;
        }
    }
    run.world.check();
    run.world.flush();
    run.develop(&camera, &mut sums);
    run.world.check();
    run.readers.drain(..).for_each(Reader::finish);
    run.world.restart();
    run.say_span();
    run.world.check();
    run.clear();
    sums
}

/// A reader of the state at one moment, while the engine continues to change.
enum Reader {
    /// The files of a snapshot.
    Pin(Snapshot),
    /// A scan, and its expected results.
    Scan(Box<Scan>, Vec<(Bytes, Record)>),
}

impl Reader {
    /// Reads the rest and checks it.
    fn finish(self) {
        match self {
            Self::Pin(pin) => {
                for (number, file) in pin.files().iter().enumerate() {
                    let mut check = pin.check(number).unwrap();
                    check.update(&pin.read_chunk(number, 0, 1 << 20).unwrap());
                    assert!(check.matches(), "{} has changed under a snapshot", file.name);
                }
            }
            Self::Scan(scan, expected) => {
                let found: Vec<_> = scan.map(Result::unwrap).collect();
                assert_eq!(found, expected, "a scan goes on over the state it began with");
            }
        }
    }
}

fn film(disk: &SimDisk, percent: u8, seed: u64, known: &Arc<AtomicU64>) -> Camera<u64> {
    let known = known.clone();
    Camera::on(disk, percent, seed, move || known.load(Ordering::Relaxed))
}

struct Run {
    world: World,
    random: Random,
    /// Index up to which the engine has reported entries as durable.
    known: Arc<AtomicU64>,
    readers: Vec<Reader>,
    /// Number of changes of the span.
    spans: u64,
    is_uniform: bool,
    was_reopened: bool,
}

impl Run {
    fn step(&mut self) {
        match self.random.below(70) {
            0..34 => self.write(),
            34..40 => self.world.engine.seal(),
            40..52 => {
                // Several jobs may be taken at once, and end in any order.
                let engine = &self.world.engine;
                let in_hand = 1 + self.random.below(3);
                let jobs: Vec<_> = (0..in_hand).map_while(|_| engine.next_job()).collect();
                jobs.into_iter().rev().for_each(|job| job.run().unwrap());
            }
            52..55 => drop(self.world.work().unwrap()),
            55..59 => {
                let revision = self.world.model.point.revision.0;
                self.world.set_watermark(self.random.below(revision + 1));
            }
            59 => self.move_span(),
            60 => {
                let image = self.world.disk.kill();
                self.reopen(image);
            }
            61 => {
                let keep = pick(&mut self.random, &KEEP_PERCENT);
                let image = self.world.disk.crash(keep, self.random.u64());
                self.reopen(image);
            }
            62..66 => self.begin_reading(),
            66..68 if !self.readers.is_empty() => {
                let at = self.random.below(self.readers.len() as u64) as usize;
                self.readers.swap_remove(at).finish();
            }
            _ => self.world.check(),
        }
        let durable = self.world.engine.durable_point().index.0;
        self.known.store(durable, Ordering::Relaxed);
    }

    fn write(&mut self) {
        let mut command = Command::random(&mut self.random, self.is_uniform);
        // `Engine::set_span` requires that later entries write no foreign keys.
        let model = &self.world.model;
        command.ops.retain(|op| !matches!(op, Op::Set(Family::Data, key, _) if !model.owns(key)));
        self.world.write_ops(&command.ops);
    }

    fn begin_reading(&mut self) {
        let World { engine, model, .. } = &self.world;
        // Keys that moved away remain visible until a compaction removes them, so a scan has no
        // fixed result.
        if self.random.chance(50) || model.moved.is_some() {
            return self.readers.push(Reader::Pin(engine.pin()));
        }
        let everything = (Bound::Unbounded, Bound::Unbounded);
        let scan = engine.scan(Family::Data, everything, model.point, false).unwrap();
        self.readers.push(Reader::Scan(Box::new(scan), model.live(Family::Data, model.point)));
    }

    /// Deletes all data, and many records that were written only for this. Once the history has
    /// passed, that alone must free the space.
    fn clear(&mut self) {
        let world = &mut self.world;
        for part in 0..BALLAST.0 / 50 {
            let put = |n| {
                let mut value = vec![0; BALLAST.1];
                self.random.fill(&mut value);
                (Family::Data, Bytes::from(format!("a/{:04}", part * 50 + n)), Some(value.into()))
            };
            world.write(&(0..50).map(put).collect::<Vec<_>>());
        }
        world.flush();
        let bytes = |world: &World| {
            let stats = world.engine.stats();
            stats.level_bytes.iter().sum::<u64>() + stats.blob_bytes
        };
        let full = bytes(world);
        let live = Family::ALL.map(|family| (family, world.model.live(family, world.model.point)));
        let delete = |family| move |(key, _): &(Bytes, Record)| (family, key.clone(), None);
        let all: Vec<_> =
            live.iter().flat_map(|(family, found)| found.iter().map(delete(*family))).collect();
        let batch = 1 + self.random.below(all.len() as u64) as usize;
        all.chunks(batch).for_each(|part| world.write(part));
        world.flush();
        world.set_watermark(world.model.point.revision.0);
        world.work().unwrap();
        let left = bytes(world);
        assert!(left * 3 < full, "{left} of {full} bytes are left: {:?}", world.engine.stats());
        world.check();
    }

    /// Moves a part of the keys away with the last applied entry.
    fn move_span(&mut self) {
        if self.spans > 0 || self.world.model.point.index.0 == 0 {
            return;
        }
        let bound = Bytes::from_static(b"user/");
        self.world.model.moved = Some((self.world.model.point.index.0, bound));
        self.say_span();
    }

    fn say_span(&mut self) {
        self.spans += u64::from(self.world.model.moved.is_some());
        self.set_span(&self.world.engine, &self.world.model);
    }

    /// Tells `engine` which keys have moved away, as is required after every opening.
    fn set_span(&self, engine: &Engine, model: &Model) {
        let moved = model.moved.clone().filter(|(since, _)| *since <= model.point.index.0);
        let Some((since, bound)) = moved else { return };
        let owns: OwnsKeyFn =
            Arc::new(move |family, key| family != Family::Data || key < bound.as_ref());
        // A range that never split has epoch 1.
        engine.set_span(1 + self.spans, LogIndex(since), owns);
    }

    fn reopen(&mut self, image: SimDisk) {
        // Readers end with their process.
        self.readers.clear();
        self.world.reopen_on(image).unwrap();
        let index = self.world.model.point.index.0;
        // A move that the recovered state does not include did not happen.
        self.world.model.moved.take_if(|(since, _)| *since > index);
        self.say_span();
        self.world.check();
        self.was_reopened = true;
    }

    fn develop(&mut self, camera: &Camera<u64>, sums: &mut Sums) {
        for image in camera.develop() {
            self.look_at(&image);
            image.count_in(sums);
        }
    }

    fn look_at(&self, image: &Image<u64>) {
        let World { dir, durable, options, .. } = &self.world;
        let engine = open_engine(&image.disk, dir, durable, options, 9)
            .unwrap_or_else(|error| panic!("{}: {error}", image.what));
        let point = engine.durable_point();
        assert!(point.index.0 >= image.claim, "{}: lost what was durable", image.what);
        let mut model = self.world.model.clone();
        assert!(point.index <= model.point.index, "{}: made up", image.what);
        model.fall_back(point);
        self.set_span(&engine, &model);
        check(&engine, &model);
    }
}

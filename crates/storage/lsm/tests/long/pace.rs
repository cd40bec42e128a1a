//! Compactions keep to a limit of bytes per second; flushes are never held up.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::Clock;
use holdfast_env::sim::{Operation, SimClock, SimDisk, SimEntropy};
use holdfast_lsm::{
    Batch, Engine, EngineOptions, Error, Family, Job, JobKind, ReadPoint, Shared, SharedOptions,
};
use holdfast_model::{LogIndex, Revision};

use crate::harness::{files_of, small_options};

const RATE: u64 = 1 << 20;

/// A clock that advances only when it is read, so it hardly advances without waits.
#[derive(Debug, Default)]
struct WatchedClock {
    millis: AtomicU64,
}

impl WatchedClock {
    const STEP_MS: u64 = 50;

    fn elapsed(&self) -> Duration {
        Duration::from_millis(self.millis.load(Ordering::Relaxed))
    }
}

impl Clock for WatchedClock {
    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.millis.fetch_add(Self::STEP_MS, Ordering::Relaxed))
    }

    fn wall(&self) -> Duration {
        self.elapsed()
    }
}

/// Engines that share a limit of 1 MiB/s.
fn engines(clock: Arc<dyn Clock>, count: usize) -> Vec<Engine> {
    let options = SharedOptions { write_bytes_per_second: RATE, ..SharedOptions::default() };
    engines_with(options, &small_options(), clock, &SimDisk::new(), count)
}

fn engines_with(
    options: SharedOptions,
    of_engine: &EngineOptions,
    clock: Arc<dyn Clock>,
    disk: &SimDisk,
    count: usize,
) -> Vec<Engine> {
    let shared = Arc::new(Shared::with_clock(options, clock).unwrap());
    let open = |number: usize| {
        let mut options = of_engine.clone();
        (options.memtable_bytes, options.compression) =
            (8 << 20, [holdfast_lsm::Compression::None; 7]);
        Engine::open(
            Arc::new(disk.clone()),
            Arc::new(SimEntropy::new(number as u64)),
            Path::new(&format!("/r{number}")),
            shared.clone(),
            Arc::new(|| u64::MAX),
            options,
        )
        .unwrap()
    };
    (0..count).map(open).collect()
}

/// Seals a memtable of about 300 KiB over keys that all of them share.
fn fill(engine: &Engine) {
    let mut point = engine.read_point();
    for n in 0..3_000u32 {
        point = ReadPoint {
            revision: Revision(point.revision.0 + 1),
            index: LogIndex(point.index.0 + 1),
            clock_ms: 0,
        };
        let mut batch = Batch::new();
        let (key, value) = (Bytes::from(format!("key-{n:05}")), Bytes::from(vec![b'v'; 90]));
        batch.put(Family::Data, key, point.revision.0, 0, value);
        engine.write(batch, point, 0).unwrap();
    }
    engine.seal();
}

/// Fills a memtable and writes it as a table.
fn flush(engine: &Engine) {
    fill(engine);
    let job = engine.next_job().unwrap();
    assert_eq!(job.kind(), JobKind::Flush);
    job.run().unwrap();
}

#[test]
fn compactions_of_all_engines_together_keep_to_the_rate_and_pay_for_the_flushes() {
    let clock = Arc::new(WatchedClock::default());
    let engines = engines(clock.clone(), 2);
    for _ in 0..2 {
        engines.iter().for_each(flush);
    }
    let before = clock.elapsed();
    assert!(before <= Duration::from_millis(WatchedClock::STEP_MS), "a flush has waited");
    let flushed: u64 = engines.iter().map(|e| e.stats().flushed_bytes).sum();
    assert!(flushed > RATE, "{flushed}");
    thread::scope(|scope| {
        for engine in &engines {
            scope.spawn(|| {
                while let Some(job) = engine.next_job() {
                    job.run().unwrap();
                }
            });
        }
    });
    let stats: Vec<_> = engines.iter().map(Engine::stats).collect();
    assert!(stats.iter().all(|s| s.compactions > 0), "{stats:?}");
    let moved: u64 = stats.iter().map(|s| s.compacted_bytes_in + s.compacted_bytes_out).sum();
    let took = clock.elapsed().as_secs_f64();
    // A burst, and the last table of each engine, are on credit.
    let owed = (flushed + moved).saturating_sub(RATE * 3 / 2) as f64 / RATE as f64;
    assert!(owed > 1.5 && took >= owed, "{flushed} + {moved} bytes in {took} s");
    assert!(took < 3.0 * (owed + 1.5), "{flushed} + {moved} bytes in {took} s");
}

#[test]
fn compaction_that_waits_for_its_share_ends_with_its_engine() {
    // The clock stands still: if the engine did not end, the compaction would wait for minutes.
    let engines = engines(Arc::new(SimClock::default()), 1);
    (0..2).for_each(|_| flush(&engines[0]));
    let job = engines[0].next_job().unwrap();
    assert_eq!(job.kind(), JobKind::Compaction);
    thread::scope(|scope| {
        let running = scope.spawn(|| job.run());
        engines[0].destroy().unwrap();
        assert!(matches!(running.join().unwrap(), Err(Error::Invalidated)));
    });
}

#[test]
fn a_flush_goes_before_the_compactions_of_other_engines() {
    let engines = engines(Arc::new(SimClock::default()), 3);
    for engine in &engines[..2] {
        (0..2).for_each(|_| flush(engine));
    }
    fill(&engines[2]);
    let most_urgent = || {
        let next_of = |(number, engine): (usize, &Engine)| Some((number, engine.next_job()?));
        Job::most_urgent(engines.iter().enumerate().filter_map(next_of)).unwrap()
    };
    let (number, job) = most_urgent();
    assert_eq!((number, job.kind()), (2, JobKind::Flush));
    job.run().unwrap();
    let (number, job) = most_urgent();
    assert_eq!((number, job.kind()), (0, JobKind::Compaction), "it was not taken before");
}

/// Returns two engines whose rewrites share 1 MiB/s. The first one has just given up half its keys.
fn halved(clock: Arc<dyn Clock>, disk: &SimDisk) -> Vec<Engine> {
    let options = SharedOptions { rewrite_bytes_per_second: RATE, ..SharedOptions::default() };
    // One job rewrites all of it.
    let (table_bytes, compaction_part_bytes) = (8 << 20, 8 << 20);
    let of_engine = EngineOptions { table_bytes, compaction_part_bytes, ..small_options() };
    let engines = engines_with(options, &of_engine, clock, disk, 2);
    (0..3).for_each(|_| flush(&engines[0]));
    while let Some(job) = engines[0].next_job() {
        job.run().unwrap();
    }
    let owns = Arc::new(|_, key: &[u8]| key.last().is_some_and(|digit| digit % 2 == 0));
    engines[0].set_span(2, engines[0].read_point().index, owns);
    engines
}

#[test]
fn only_rewrites_keep_to_the_rate_of_rewrites() {
    let clock = Arc::new(WatchedClock::default());
    let engines = halved(clock.clone(), &SimDisk::new());
    let finish = |engine: &Engine| {
        let before = clock.elapsed();
        while let Some(job) = engine.next_job() {
            job.run().unwrap();
        }
        clock.elapsed() - before
    };
    (0..2).for_each(|_| flush(&engines[1]));
    assert_eq!(finish(&engines[1]), Duration::ZERO);
    assert!(engines[1].stats().compactions > 0);
    assert!(finish(&engines[0]) >= Duration::from_millis(200));
    assert_eq!(engines[0].stats().foreign_bytes, 0);
}

#[test]
fn rewrite_stops_waiting_once_flushes_make_other_compactions_due() {
    // The clock stands still, so the rewrite would wait for minutes.
    let engines = halved(Arc::new(SimClock::default()), &SimDisk::new());
    let job = engines[0].next_job().unwrap();
    assert_eq!(job.kind(), JobKind::Compaction);
    thread::scope(|scope| {
        let running = scope.spawn(|| job.run());
        let has_ended = (0..100).any(|round| {
            fill(&engines[1]);
            while let Some(job) = engines[1].next_flush() {
                job.run().unwrap();
            }
            thread::park_timeout(Duration::from_millis(20 + 10 * round));
            running.is_finished()
        });
        engines[0].destroy().unwrap();
        assert!(has_ended);
        running.join().unwrap().unwrap();
    });
}

#[test]
fn input_of_a_rewrite_is_freed_by_a_job_that_holds_up_no_flush() {
    let disk = SimDisk::new();
    let engines = halved(Arc::new(WatchedClock::default()), &disk);
    let tables = || files_of(&disk, Path::new("/r0"), ".tbl");
    let old = tables();
    let before = engines[0].stats().compactions;
    engines[0].next_job().unwrap().run().unwrap();
    assert_eq!(engines[0].stats().compactions, before + 1);
    while let Some(job) = engines[0].next_flush() {
        job.run().unwrap();
    }
    assert!(old.iter().all(|table| tables().contains(table)));
    let syncs = Arc::new(AtomicU64::new(0));
    let counted = syncs.clone();
    disk.watch(move |_, call| {
        counted.fetch_add(u64::from(call.operation == Operation::Sync), Ordering::Relaxed);
    });
    while let Some(job) = engines[0].next_job() {
        job.run().unwrap();
    }
    assert!(syncs.load(Ordering::Relaxed) > 0, "the table was deleted in one step");
    assert!(!old.is_empty() && old.iter().all(|table| !tables().contains(table)));
}

//! The scrubber: rereads the files of all storage engines in the background, to detect corruption
//! in data that is rarely read. It visits one engine after another, in small parts, at a limited
//! rate.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_env::{Clock, TokenBucket};
use holdfast_journal::GroupId;
use holdfast_lsm::{Engine, Error, Scrubber};

/// Time between two parts. Each part has as many bytes as the rate allows in this time.
const STEP: Duration = Duration::from_millis(200);
/// The idle time that is made up for: after a pause, up to five parts are read at once.
const BURST: Duration = STEP.saturating_mul(4);
/// Minimum time between two log lines about files that cannot be read.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The LSM engine of each replica of the node.
pub(super) type Engines = Mutex<BTreeMap<GroupId, Arc<Engine>>>;

/// The scrubber of a node, driven by its idle flush and compaction workers.
pub(super) struct ScrubScheduler {
    bytes_per_second: u64,
    clock: Arc<dyn Clock>,
    // Held while a step reads: one thread scrubs, and the others skip the step.
    state: Mutex<ScrubProgress>,
}

#[derive(Default)]
struct ScrubProgress {
    /// The replica whose engine is being read, or was read last.
    current: Option<GroupId>,
    scrubber: Option<Scrubber>,
    /// Limits the rate. Each part costs one [`STEP`].
    bucket: TokenBucket,
    /// The earliest time of the next log line.
    next_log_at: Duration,
}

impl ScrubScheduler {
    /// Creates a scrubber that reads `bytes_per_second`; nothing if that is 0.
    pub(super) fn new(bytes_per_second: u64, clock: Arc<dyn Clock>) -> Self {
        let mut state = ScrubProgress::default();
        // A node that starts has no pause to make up for.
        state.bucket.charge(clock.monotonic(), BURST);
        Self { bytes_per_second, clock, state: Mutex::new(state) }
    }

    /// Reads the parts that are due. Returns an engine whose files are damaged.
    pub(super) fn step(&self, engines: &Engines) -> Option<(GroupId, Error)> {
        if self.bytes_per_second == 0 {
            return None;
        }
        let mut state = self.state.try_lock()?;
        let now = self.clock.monotonic();
        while state.bucket.wait(now, BURST).is_zero() {
            state.bucket.charge(now, STEP);
            if let Some(damaged) = self.read_part(&mut state, engines) {
                return Some(damaged);
            }
        }
        None
    }

    fn read_part(&self, state: &mut ScrubProgress, engines: &Engines) -> Option<(GroupId, Error)> {
        if state.scrubber.is_none() {
            let (group, engine) = next_engine(&engines.lock(), state.current)?;
            (state.current, state.scrubber) = (Some(group), Some(engine.scrubber()));
        }
        let bytes = self.bytes_per_second.saturating_mul(STEP.as_millis() as u64) / 1_000;
        let outcome = state.scrubber.as_mut()?.step(bytes);
        match outcome {
            Ok(step) if !step.is_round_done => {}
            Err(error) if error.is_fatal() => self.log_unreadable(state, &error),
            // The replica runs until it is replaced, so its other files are still read.
            Err(error) if error.is_bad_sector() => return state.current.zip(Some(error)),
            // The engine is done, damaged or destroyed, or cannot be read for now.
            outcome => {
                state.scrubber = None;
                return state.current.zip(outcome.err().filter(Error::is_corruption));
            }
        }
        None
    }

    /// Logs a read error of a disk that has also failed its health probe. The process does not
    /// exit, since no request depends on this read. Nor is the replica given up as corrupt: a disk
    /// that is only temporarily gone would lose all its replicas.
    fn log_unreadable(&self, state: &mut ScrubProgress, error: &Error) {
        let now = self.clock.monotonic();
        if now >= state.next_log_at {
            state.next_log_at = now + LOG_INTERVAL;
            tracing::error!(
                %error,
                "cannot read a file from the disk; the process will exit when it needs that data; \
                 drain this node and replace its disk"
            );
        }
    }
}

/// Returns the engine after `current`, beginning again after the last.
fn next_engine(
    engines: &BTreeMap<GroupId, Arc<Engine>>,
    current: Option<GroupId>,
) -> Option<(GroupId, Arc<Engine>)> {
    let after = current.map_or(Bound::Unbounded, Bound::Excluded);
    let mut later = engines.range((after, Bound::Unbounded));
    let (group, engine) = later.next().or_else(|| engines.first_key_value())?;
    Some((*group, engine.clone()))
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use bytes::Bytes;
    use holdfast_env::Disk;
    use holdfast_env::sim::{Effect, Fault, Operation, SimClock, SimDisk, SimEntropy};
    use holdfast_lsm::{Batch, EngineOptions, Family, ReadPoint, Shared, SharedOptions};
    use holdfast_model::{LogIndex, RangeId, ReplicaId, Revision};

    use super::*;

    fn group(number: u64) -> GroupId {
        GroupId { range: RangeId(number), replica: ReplicaId(number) }
    }

    fn engine(disk: &SimDisk, number: u64) -> (GroupId, Arc<Engine>) {
        let engine = Engine::open(
            Arc::new(disk.clone()),
            Arc::new(SimEntropy::new(number)),
            &dir(number),
            Arc::new(Shared::new(SharedOptions::default()).unwrap()),
            Arc::new(|| u64::MAX),
            EngineOptions::default(),
        )
        .unwrap();
        add_table(&engine, 1);
        (group(number), Arc::new(engine))
    }

    /// Flushes a thousand keys as the entry `index`.
    fn add_table(engine: &Engine, index: u64) {
        let mut batch = Batch::new();
        for n in (index - 1) * 1_000..index * 1_000 {
            batch.put(Family::Data, Bytes::from(format!("{n:08}")), n + 1, 0, Bytes::from("v"));
        }
        let revision = Revision(index * 1_000);
        engine
            .write(batch, ReadPoint { revision, index: LogIndex(index), clock_ms: 0 }, 0)
            .unwrap();
        engine.seal();
        while let Some(job) = engine.next_job() {
            job.run().unwrap();
        }
    }

    /// Returns the tables of an engine, the oldest first.
    fn tables(disk: &SimDisk, number: u64) -> Vec<PathBuf> {
        let files = disk.files(&dir(number)).unwrap().into_keys();
        files.filter(|path| path.extension().is_some_and(|kind| kind == "tbl")).collect()
    }

    /// Returns the first engine that `scrub` finds damaged.
    fn first_damaged(
        scrub: &ScrubScheduler,
        clock: &SimClock,
        engines: &Engines,
    ) -> Option<GroupId> {
        (0..200).find_map(|_| {
            clock.advance(STEP);
            scrub.step(engines).map(|(group, _)| group)
        })
    }

    fn dir(number: u64) -> PathBuf {
        PathBuf::from(format!("/data/{number}"))
    }

    #[test]
    fn engines_take_turns_at_the_rate_and_damage_of_one_is_told() {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("/data")).unwrap();
        let engines: Engines = Mutex::new((1..=3).map(|n| engine(&disk, n)).collect());
        let clock = Arc::new(SimClock::default());
        let scrub = ScrubScheduler::new(10_000, clock.clone());
        let read = || engines.lock().values().map(|e| e.stats().scrubbed_bytes).sum::<u64>();
        for _ in 0..10 {
            assert!(scrub.step(&engines).is_none());
        }
        assert_eq!(read(), 2_000, "one step, for the clock stands still");
        for _ in 0..200 {
            clock.advance(STEP);
            assert!(scrub.step(&engines).is_none());
        }
        assert!(read() <= 201 * 2_000);
        let before = read();
        clock.advance(5 * STEP);
        assert!(scrub.step(&engines).is_none());
        assert!(read() - before > 2_000, "it makes up for a pause");
        clock.advance(500 * STEP);
        assert!(scrub.step(&engines).is_none());
        assert!(read() - before <= 20_000, "but not for a long one");
        assert!(engines.lock().values().all(|e| e.stats().scrub_rounds > 0));
        disk.flip_bit(&tables(&disk, 2)[0], 100, 1).unwrap();
        assert_eq!(first_damaged(&scrub, &clock, &engines), Some(group(2)));
    }

    #[test]
    fn bad_sector_is_reported_as_damage_and_a_disk_that_is_gone_is_not() {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("/data")).unwrap();
        let engines: Engines = Mutex::new((1..=3).map(|n| engine(&disk, n)).collect());
        let clock = Arc::new(SimClock::default());
        let scrub = ScrubScheduler::new(10_000, clock.clone());
        for operation in [Operation::Read, Operation::Write] {
            disk.inject(Fault::new(operation, Effect::Eio).forever());
        }
        assert_eq!(first_damaged(&scrub, &clock, &engines), None);
        disk.remove_faults();
        assert_eq!(first_damaged(&scrub, &clock, &engines), None);
        disk.mark_bad(&tables(&disk, 2)[0], 100, 1).unwrap();
        assert_eq!(first_damaged(&scrub, &clock, &engines), Some(group(2)));
    }

    #[test]
    fn rate_of_zero_reads_nothing() {
        let disk = SimDisk::new();
        disk.create_dir_all(Path::new("/data")).unwrap();
        let engines: Engines = Mutex::new([engine(&disk, 1)].into());
        assert!(ScrubScheduler::new(0, Arc::new(SimClock::default())).step(&engines).is_none());
        assert_eq!(engines.lock()[&group(1)].stats().scrubbed_bytes, 0);
    }
}

//! The background workers that flush and compact the LSM engines of all replicas.
//!
//! Flushes take precedence over compactions, since they free memory and segments of the journal
//! (the shared write-ahead log). One thread only flushes, because compactions may take minutes or
//! be throttled. After a flush fails for lack of space, only that thread retries it. The others
//! continue with compactions, which may free some.
//!
//! The workers also *seal* memtables, which makes them immutable and due for a flush:
//! * the largest one, when all memtables together exceed their budget;
//! * the one that pins the oldest journal segment, when the journal or its disk fills up.
//!
//! Idle workers reread files to detect corruption (`scrub.rs`).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_env::lock::{Condvar, Mutex};
use holdfast_journal::{GroupId, Journal};
use holdfast_lsm::{Engine, Job, JobKind, Shared};
use holdfast_model::millis;
use holdfast_runtime::{Deadline, NextStep, Priority, Work, Worker, WorkerWaker, Workers};

use super::Fatal;
use super::scrub::{Engines, ScrubScheduler};
use super::sectors::{Access, BadSectors};
use super::shortlist::EngineShortlist;

/// Longest pause before workers poll for work again: a flush may have waited for the journal.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The same in an idle node.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a journal write and without a job after which a node counts as idle. Engines have
/// noticed by then that nothing is written to them any more.
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// Pause after a job has failed for lack of space.
const SPACE_WAIT: Duration = Duration::from_millis(500);
/// Time without compactions in an engine after one has met a bad sector.
const BAD_SECTOR_WAIT: Duration = Duration::from_secs(60);
/// Shortest time between two memtables that are sealed to free journal segments.
const JOURNAL_SEAL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which the memory of flushed memtables is kept for reuse, and after which a memtable
/// without writes is flushed. Under writes so fast that new allocations would matter, a memtable
/// fills up in less time.
const MEMORY_REUSE_PERIOD: Duration = Duration::from_secs(10);

/// A memtable is not sealed to free memory if it is smaller than its even share of the budget
/// divided by this. Something else holds the memory then.
const SHARE_DIVISOR: u64 = 4;

/// The pool of workers.
pub(super) struct BackgroundJobs {
    shared: Arc<JobsShared>,
    workers: Mutex<Vec<Worker>>,
}

struct JobsShared {
    // Guards a small map for the time of a lookup; threads otherwise share nothing.
    engines: Engines,
    /// Rereads files to detect corruption.
    scrub: ScrubScheduler,
    /// The mutex of `work`, on which idle workers wait.
    signal: Mutex<()>,
    work: Condvar,
    /// Wakes workers that run as async tasks, and so do not wait on `work`.
    wakers: Mutex<Vec<WorkerWaker>>,
    has_work: AtomicBool,
    is_stopping: AtomicBool,
    /// Rotates the engine that is asked first, so that none starves.
    next_engine: AtomicUsize,
    /// Time at which a memtable was last sealed to free journal segments, in milliseconds.
    sealed_for_journal_at: AtomicU64,
    /// Time at which unused memtable memory was last freed, in milliseconds.
    memory_freed_at: AtomicU64,
    journal: Arc<Journal>,
    /// The resources that all engines share, including the memtable budget.
    memory: Arc<Shared>,
    clock: Arc<dyn Clock>,
    /// Exits the process.
    fatal: Fatal,
    /// The replicas with an unreadable disk sector.
    bad_sectors: Arc<BadSectors>,
    /// The replicas whose files a job has found corrupt, each with the error.
    corrupt: Mutex<BTreeMap<GroupId, String>>,
    /// Kinds of jobs that fail, by engine, with their failures since they last succeeded.
    failing: Mutex<BTreeMap<(GroupId, JobKind), u64>>,
    /// Engines whose compaction has met a bad sector, each with the time of its next attempt.
    postponed: Mutex<BTreeMap<GroupId, Duration>>,
    /// The end of the journal at the last poll.
    journal_end: AtomicU64,
    /// Time of the last write or job, milliseconds of the monotonic clock.
    busy_at: AtomicU64,
}

/// The kinds of jobs a worker takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WorkerRole {
    /// All jobs, flushes first.
    All,
    /// Only flushes, and the deletion of files that nothing reads any more.
    Flushes,
}

impl BackgroundJobs {
    /// Starts the given number of workers for all jobs, and one more for flushes.
    pub(super) fn start(
        workers: (&Workers, usize),
        scrub_bytes_per_second: u64,
        journal: Arc<Journal>,
        memory: Arc<Shared>,
        clock: Arc<dyn Clock>,
        fatal: Fatal,
        bad_sectors: Arc<BadSectors>,
    ) -> io::Result<Self> {
        let shared = Arc::new(JobsShared {
            engines: Mutex::default(),
            scrub: ScrubScheduler::new(scrub_bytes_per_second, clock.clone()),
            signal: Mutex::new(()),
            work: Condvar::new(),
            wakers: Mutex::default(),
            has_work: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            next_engine: AtomicUsize::new(0),
            sealed_for_journal_at: AtomicU64::new(0),
            memory_freed_at: AtomicU64::new(0),
            journal,
            memory,
            clock,
            fatal,
            bad_sectors,
            corrupt: Mutex::default(),
            failing: Mutex::default(),
            postponed: Mutex::default(),
            journal_end: AtomicU64::new(0),
            busy_at: AtomicU64::new(0),
        });
        let (workers, count) = workers;
        let start = |name: &str, role| {
            let wakers = |waker| shared.wakers.lock().push(waker);
            // Threads that serve requests take precedence over these.
            workers.start(
                name,
                Priority::Background,
                JobWorker(shared.clone(), role, EngineShortlist::default()),
                wakers,
            )
        };
        let mut started = vec![start("flushes", WorkerRole::Flushes)?];
        for i in 0..count {
            started.push(start(&format!("jobs-{i}"), WorkerRole::All)?);
        }
        Ok(Self { shared, workers: Mutex::new(started) })
    }

    pub(super) fn add(&self, group: GroupId, engine: Arc<Engine>) {
        self.shared.engines.lock().insert(group, engine);
    }

    pub(super) fn remove(&self, group: GroupId) {
        self.shared.engines.lock().remove(&group);
        self.shared.failing.lock().retain(|(failing, _), _| *failing != group);
        self.shared.postponed.lock().remove(&group);
    }

    /// Returns a hook that wakes the workers when there may be work. Cheap enough for every apply.
    pub(super) fn hook(&self) -> Arc<dyn Fn() + Send + Sync> {
        let shared = self.shared.clone();
        Arc::new(move || shared.wake())
    }

    /// Returns why an engine's files are corrupt, if a job has found that.
    pub(super) fn corrupt(&self, group: GroupId) -> Option<String> {
        self.shared.corrupt.lock().get(&group).cloned()
    }

    /// Whether an engine has a sealed memtable that cannot be flushed.
    pub(super) fn has_failing_flush(&self) -> bool {
        let failing: Vec<_> = self.shared.failing.lock().keys().copied().collect();
        let mut flushes = failing.iter().filter(|(_, kind)| *kind == JobKind::Flush);
        // The flush may be done by now: not only these workers flush.
        let is_unflushed = |engine: &Arc<Engine>| engine.memtable_bytes().1 > 0;
        flushes.any(|(group, _)| self.shared.engines.lock().get(group).is_some_and(is_unflushed))
    }

    /// Stops the workers after their current jobs.
    pub(super) fn stop(&self) {
        self.shared.is_stopping.store(true, Ordering::Release);
        self.shared.memory.lift_rewrite_limit();
        // A worker that has missed this is asleep once the lock is free.
        drop(self.shared.signal.lock());
        self.shared.work.notify_all();
        std::mem::take(&mut *self.workers.lock()).into_iter().for_each(Worker::join);
    }
}

/// One of the workers.
struct JobWorker(Arc<JobsShared>, WorkerRole, EngineShortlist);

impl Work for JobWorker {
    fn step(&mut self) -> NextStep {
        self.0.step(self.1, &mut self.2)
    }

    fn wait(&mut self, next: NextStep) {
        match next {
            NextStep::Wait(time) => self.0.block_for(time, true),
            NextStep::Rest(time) => self.0.block_for(time, false),
            NextStep::Again | NextStep::End => {}
        }
    }
}

impl JobsShared {
    fn wake(&self) {
        if !self.has_work.swap(true, Ordering::AcqRel) {
            self.work.notify_one();
            self.wakers.lock().iter().for_each(WorkerWaker::wake);
        }
    }

    fn step(&self, role: WorkerRole, shortlist: &mut EngineShortlist) -> NextStep {
        if self.is_stopping.load(Ordering::Acquire) {
            return NextStep::End;
        }
        self.has_work.store(false, Ordering::Release);
        // Checked before every job, since compactions may follow one another for a long time.
        if self.seal_for_space() | self.seal_for_replay() {
            shortlist.expire();
        }
        if self.is_due(&self.memory_freed_at, MEMORY_REUSE_PERIOD) {
            self.memory.trim_memory_pool();
            self.seal_quiet();
        }
        let now = self.clock.monotonic();
        let wait = shortlist.until_full_scan(now);
        if let Some((group, job)) = self.next(role, shortlist, now) {
            return self.run_job(group, job);
        }
        if role == WorkerRole::All
            && let Some((group, error)) = self.scrub.step(&self.engines)
        {
            if error.is_bad_sector() {
                self.bad_sectors.report(group, &error.to_string(), Access::Background);
            } else {
                self.mark_corrupt(group, &error);
            }
        }
        if wait.is_zero() { NextStep::Wait(self.pause()) } else { NextStep::Rest(wait) }
    }

    /// Returns the longest pause of a worker that has found nothing to do.
    fn pause(&self) -> Duration {
        let end = self.journal.logical_end();
        if self.journal_end.swap(end, Ordering::AcqRel) != end {
            self.note_busy();
        }
        let busy_at = Duration::from_millis(self.busy_at.load(Ordering::Acquire));
        let is_idle = self.clock.monotonic().saturating_sub(busy_at) >= IDLE_AFTER;
        if is_idle { IDLE_POLL_INTERVAL } else { POLL_INTERVAL }
    }

    fn note_busy(&self) {
        self.busy_at.store(millis(self.clock.monotonic()), Ordering::Release);
    }

    /// Blocks for `wait`, unless there is work and the caller is `eager` for it.
    fn block_for(&self, wait: Duration, eager: bool) {
        let mut signal = self.signal.lock();
        let has_work = eager && self.has_work.load(Ordering::Acquire);
        if !has_work && !self.is_stopping.load(Ordering::Acquire) {
            self.work.wait_for(&mut signal, wait);
        }
    }

    fn next(
        &self,
        role: WorkerRole,
        shortlist: &mut EngineShortlist,
        now: Duration,
    ) -> Option<(GroupId, Job)> {
        let engines = shortlist.candidates(&self.engines.lock(), now);
        if !shortlist.until_full_scan(now).is_zero() {
            // The search below ends at the first flush, and would not list the others.
            let due = engines.iter().filter(|(_, engine)| engine.memtable_bytes().1 > 0);
            due.for_each(|(group, _)| shortlist.add(*group));
        }
        let first = self.next_engine.fetch_add(1, Ordering::Relaxed) % engines.len().max(1);
        let has_failed = |group| self.failing.lock().contains_key(&(group, JobKind::Flush));
        let is_postponed = |group| {
            self.postponed.lock().get(&group).is_some_and(|next| self.clock.monotonic() < *next)
        };
        let next_of = |(group, engine): &(GroupId, Arc<Engine>)| {
            let job = match role {
                WorkerRole::All if is_postponed(*group) => engine.next_flush(),
                // The flush may be done by now: not only these workers flush.
                WorkerRole::All if engine.is_flush_due() && has_failed(*group) => {
                    engine.next_compaction()
                }
                WorkerRole::All => engine.next_job(),
                WorkerRole::Flushes => engine.next_flush(),
            };
            Some((*group, job?))
        };
        let round_robin = engines.iter().cycle().skip(first).take(engines.len());
        let jobs = round_robin.filter_map(next_of).inspect(|(group, _)| shortlist.add(*group));
        Job::most_urgent(jobs)
    }

    fn run_job(&self, group: GroupId, job: Job) -> NextStep {
        let kind = job.kind();
        let outcome = job.run();
        self.note_busy();
        let Err(error) = outcome else {
            self.note_success(group, kind);
            if kind == JobKind::Flush {
                // There may be something to compact now, for another worker than this one.
                self.wake();
            }
            return NextStep::Again;
        };
        if matches!(error, holdfast_lsm::Error::Invalidated) {
            // The engine was destroyed or replaced during the job, so nothing is left to do.
            return NextStep::Again;
        }
        if error.is_fatal() {
            // The files of a replica that was taken out may be deleted during its last job.
            if self.engines.lock().contains_key(&group) {
                (self.fatal)(&format!("storage engine of range {}: {error}", group.range.0));
            }
        } else if error.is_corruption() && !error.is_bad_sector() {
            self.mark_corrupt(group, &error);
        } else {
            self.note_failure(group, kind, &error);
            if error.is_bad_sector() {
                self.bad_sectors.report(group, &error.to_string(), Access::Background);
            }
            if !error.is_bad_sector() || kind != JobKind::Compaction {
                return NextStep::Rest(SPACE_WAIT);
            }
            // It would fail again at once, and keep this worker from the other engines.
            self.postponed.lock().insert(group, self.clock.monotonic() + BAD_SECTOR_WAIT);
        }
        NextStep::Again
    }

    /// Logs only the first failure of a kind: on a full disk, two more follow every second.
    fn note_failure(&self, group: GroupId, kind: JobKind, error: &holdfast_lsm::Error) {
        let mut failing = self.failing.lock();
        let times = failing.entry((group, kind)).or_default();
        *times += 1;
        if *times == 1 {
            let range = group.range;
            tracing::warn!(%range, ?kind, %error, "storage engine job failed; will retry");
        }
    }

    fn note_success(&self, group: GroupId, kind: JobKind) {
        if let Some(times) = self.failing.lock().remove(&(group, kind)) {
            let range = group.range;
            tracing::info!(
                %range,
                ?kind,
                failures = times,
                "storage engine job succeeded after earlier failures"
            );
        }
    }

    /// Stops all work for an engine whose files are corrupt.
    fn mark_corrupt(&self, group: GroupId, error: &holdfast_lsm::Error) {
        // The damage of an engine that was removed meanwhile does not matter.
        if self.engines.lock().remove(&group).is_some() {
            tracing::error!(
                range = %group.range,
                replica = %group.replica,
                %error,
                "the replica's files are corrupt; it will be retired"
            );
            self.corrupt.lock().insert(group, error.to_string());
        }
    }

    /// Seals one memtable if memory runs short, and one if the journal does; their flushes are then
    /// the next jobs. Returns whether either is short.
    fn seal_for_space(&self) -> bool {
        let lacks_memory = self.memory.is_over_memtable_budget();
        if lacks_memory {
            self.seal_largest();
        }
        // Checked even if memory is short: it may stay short while much is written, which is when
        // the journal fills.
        let is_short = self.journal.wants_purges();
        if is_short && self.is_due(&self.sealed_for_journal_at, JOURNAL_SEAL_INTERVAL) {
            self.seal_oldest();
        }
        lacks_memory || is_short
    }

    /// Seals the memtables whose replay after a crash would take long. Returns whether it did.
    fn seal_for_replay(&self) -> bool {
        let engines = || self.engines.lock().values().cloned().collect::<Vec<_>>();
        self.memory.is_replay_check_due() && Engine::limit_replay(&self.memory, &engines())
    }

    /// Seals the memtables that are large enough and were hardly written to since the last call.
    fn seal_quiet(&self) {
        let engines: Vec<_> = self.engines.lock().values().cloned().collect();
        engines.iter().for_each(|engine| engine.seal_if_quiet());
    }

    /// Whether `interval` has passed since `last`, in milliseconds of the monotonic clock. Then
    /// `last` becomes the current time, so that of several workers only one does what is due.
    fn is_due(&self, last: &AtomicU64, interval: Duration) -> bool {
        let now = millis(self.clock.monotonic());
        let before = last.load(Ordering::Acquire);
        now.saturating_sub(before) >= millis(interval)
            && last.compare_exchange(before, now, Ordering::AcqRel, Ordering::Relaxed).is_ok()
    }

    /// Seals the largest memtable, unless the sealed ones that wait for their flush will bring
    /// memory below its budget: sealing small ones meanwhile frees nothing and makes many tables.
    fn seal_largest(&self) {
        let engines: Vec<_> = self.engines.lock().values().cloned().collect();
        let budget = self.memory.memtable_budget_bytes();
        let excess = self.memory.memtable_bytes().saturating_sub(budget);
        let sizes = engines.iter().map(|engine| (engine.memtable_bytes(), engine));
        let (mut waiting, mut largest) = (0, None);
        for ((active, sealed), engine) in sizes {
            waiting += sealed;
            if largest.is_none_or(|(bytes, _)| bytes < active) {
                largest = Some((active, engine));
            }
        }
        let share = budget / engines.len().max(1) as u64;
        if let Some((bytes, engine)) = largest
            && waiting < excess
            && bytes >= share / SHARE_DIVISOR
        {
            self.seal(engine);
        }
    }

    /// Seals the memtable that holds back the oldest segment of the journal, else the largest.
    fn seal_oldest(&self) {
        let engines = self.engines.lock().clone();
        let active = |engine: &Arc<Engine>| match engine.memtable_bytes() {
            (active, 0) => active,
            _ => 0,
        };
        let pinned = self.journal.pins().into_iter().map(|(group, _)| group);
        let mut pinned = pinned.filter_map(|group| engines.get(&group));
        let oldest = pinned.find(|engine| active(engine) > 0);
        let largest = || engines.values().filter(|e| active(e) > 0).max_by_key(|e| active(e));
        if let Some(engine) = oldest.or_else(largest) {
            self.seal(engine);
        }
    }

    fn seal(&self, engine: &Engine) {
        engine.seal();
        self.wake();
    }
}

/// Flushes the memtables of `engine`. Begins no further flush after `deadline`. Blocks.
pub(super) fn flush(engine: &Engine, deadline: Deadline) -> holdfast_lsm::Result<()> {
    engine.seal();
    while !deadline.has_passed()
        && let Some(job) = engine.next_flush()
    {
        match job.run() {
            // The engine was destroyed or replaced during the job, so nothing is left to do.
            Err(holdfast_lsm::Error::Invalidated) => break,
            done => done?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::mpsc::{self, Receiver, Sender};

    use bytes::Bytes;
    use holdfast_env::Disk;
    use holdfast_env::sim::{Effect, Fault, Operation, SimClock, SimDisk, SimEntropy};
    use holdfast_journal::{Entry, JournalOptions, LogPosition, Step, Writer};
    use holdfast_lsm::{Batch, EngineOptions, Family, ReadPoint, SharedOptions};
    use holdfast_model::{LogIndex, RangeId, ReplicaId, Revision};

    use super::*;

    /// Longer than any delay on a busy machine.
    const PATIENCE: Duration = Duration::from_secs(120);
    const BUDGET: u64 = 256 << 10;

    fn group(number: u64) -> GroupId {
        GroupId { range: RangeId(number), replica: ReplicaId(number) }
    }

    fn memory() -> Arc<Shared> {
        let options = SharedOptions { memtable_budget_bytes: BUDGET, ..SharedOptions::default() };
        Arc::new(Shared::new(options).unwrap())
    }

    /// Opens an engine whose journal is durable up to `durable`.
    fn engine(disk: &SimDisk, memory: &Arc<Shared>, number: u64, durable: u64) -> Arc<Engine> {
        let engine = Engine::open(
            Arc::new(disk.clone()),
            Arc::new(SimEntropy::new(number)),
            Path::new(&format!("/{number}")),
            memory.clone(),
            Arc::new(move || durable),
            EngineOptions { level0_tables: 2, ..EngineOptions::default() },
        );
        Arc::new(engine.unwrap())
    }

    fn write(engine: &Engine, bytes: usize) {
        let index = engine.read_point().index.0 + 1;
        let mut batch = Batch::new();
        batch.put(Family::Data, Bytes::from("k"), index, 0, vec![7; bytes].into());
        let point = ReadPoint { revision: Revision(index), index: LogIndex(index), clock_ms: 0 };
        engine.write(batch, point, 1).unwrap();
    }

    fn journal(disk: &SimDisk, clock: Arc<SimClock>) -> (Arc<Journal>, Writer) {
        let (disk, entropy) = (Arc::new(disk.clone()), Arc::new(SimEntropy::new(1)));
        let options = JournalOptions {
            segment_bytes: 32 << 10,
            limit_bytes: 16 * (32 << 10),
            queue_bytes_max: 16 << 10,
            retention_group_bytes: 16 << 10,
            ..JournalOptions::default()
        };
        let opened = Journal::open(disk, entropy, clock, Path::new("/journal"), options);
        let (journal, writer, _) = opened.unwrap();
        (journal, writer)
    }

    fn start(disk: &SimDisk, memory: Arc<Shared>, workers: (&Workers, usize)) -> BackgroundJobs {
        let clock = Arc::new(SimClock::default());
        start_with(journal(disk, clock.clone()).0, memory, clock, workers)
    }

    fn start_with(
        journal: Arc<Journal>,
        memory: Arc<Shared>,
        clock: Arc<SimClock>,
        workers: (&Workers, usize),
    ) -> BackgroundJobs {
        let fatal: Fatal = Arc::new(|reason: &str| panic!("{reason}"));
        BackgroundJobs::start(workers, 0, journal, memory, clock, fatal, Arc::default()).unwrap()
    }

    /// Makes every write to a table of engine 1 wait until the sender is dropped, and reports for
    /// each write to a table whether it is engine 1's.
    fn hold_tables_of_one(disk: &SimDisk) -> (Sender<()>, Receiver<bool>) {
        let (release, held) = mpsc::channel::<()>();
        let (tell, told) = mpsc::channel();
        let held = Mutex::new(held);
        disk.watch(move |_, call| {
            let is_table = call.path.extension().is_some_and(|e| e == "tbl");
            if call.operation == Operation::Write && is_table {
                let is_one = call.path.starts_with("/1");
                // The receiver is gone once the test has seen enough.
                let _ = tell.send(is_one);
                if is_one {
                    let _ = held.lock().recv();
                }
            }
        });
        (release, told)
    }

    #[test]
    fn a_flush_waits_for_no_compaction() {
        let (disk, memory) = (SimDisk::new(), memory());
        let (busy, other) = (engine(&disk, &memory, 1, 1), engine(&disk, &memory, 2, 1));
        for _ in 0..2 {
            write(&busy, 100);
            busy.seal();
            busy.next_flush().unwrap().run().unwrap();
        }
        assert!(busy.next_flush().is_none());
        let jobs = start(&disk, memory, (&Workers::Threads, 1));
        let (release, told) = hold_tables_of_one(&disk);
        jobs.add(group(1), busy);
        (jobs.hook())();
        assert_eq!(told.recv_timeout(PATIENCE), Ok(true), "the compaction has begun");
        write(&other, 100);
        other.seal();
        jobs.add(group(2), other);
        (jobs.hook())();
        assert_eq!(told.recv_timeout(PATIENCE), Ok(false), "the flush has begun");
        drop(release);
        jobs.stop();
    }

    #[test]
    fn a_compaction_that_meets_a_bad_sector_is_postponed() {
        let (disk, memory, clock) = (SimDisk::new(), memory(), Arc::new(SimClock::default()));
        let engine = engine(&disk, &memory, 1, 1);
        for _ in 0..2 {
            write(&engine, 100);
            engine.seal();
            engine.next_flush().unwrap().run().unwrap();
        }
        for (path, _) in disk.files(Path::new("/1")).unwrap() {
            if path.extension().is_some_and(|extension| extension == "tbl") {
                disk.mark_bad(&path, 0, 1).unwrap();
            }
        }
        let journal = journal(&disk, clock.clone()).0;
        let jobs = start_with(journal, memory, clock.clone(), (&Workers::Threads, 0));
        jobs.add(group(1), engine);
        let failures = || {
            jobs.shared.step(WorkerRole::All, &mut EngineShortlist::default());
            jobs.shared.failing.lock().get(&(group(1), JobKind::Compaction)).copied()
        };
        assert_eq!([failures(), failures(), failures()], [Some(1); 3]);
        clock.advance(BAD_SECTOR_WAIT);
        assert_eq!([failures(), failures(), failures()][2], Some(2));
        jobs.stop();
    }

    #[test]
    fn an_engine_with_files_to_delete_is_flushed_all_the_same() {
        let (disk, memory) = (SimDisk::new(), memory());
        let engine = engine(&disk, &memory, 1, 1);
        for _ in 0..2 {
            write(&engine, 100);
            engine.seal();
            engine.next_flush().unwrap().run().unwrap();
        }
        let compaction = engine.next_job().unwrap();
        assert_eq!(compaction.kind(), JobKind::Compaction);
        compaction.run().unwrap();
        assert_eq!(engine.next_job().unwrap().kind(), JobKind::Cleaning);
        write(&engine, 100);
        flush(&engine, Deadline::after(PATIENCE)).unwrap();
        assert_eq!(engine.stats().flushes, 3);
    }

    #[test]
    fn idle_engines_do_not_displace_flushes_from_the_shortlist_while_memory_is_short() {
        let (disk, memory) = (SimDisk::new(), memory());
        let jobs = start(&disk, memory.clone(), (&Workers::Threads, 0));
        for number in 1..=130 {
            let engine = engine(&disk, &memory, number, 1);
            if number > 128 {
                write(&engine, BUDGET as usize);
                engine.seal();
            }
            jobs.add(group(number), engine);
        }
        assert!(memory.is_over_memtable_budget());
        let mut shortlist = EngineShortlist::default();
        for _ in 0..2 {
            let (_, job) =
                jobs.shared.next(WorkerRole::Flushes, &mut shortlist, Duration::ZERO).unwrap();
            job.run().unwrap();
        }
        jobs.stop();
    }

    #[test]
    fn small_memtables_are_not_sealed_while_a_large_one_waits_for_its_flush() {
        let (disk, memory) = (SimDisk::new(), memory());
        // The journal is behind: nothing can be flushed.
        let engines: Vec<_> = (1..=10).map(|n| engine(&disk, &memory, n, 0)).collect();
        let jobs = start(&disk, memory.clone(), (&Workers::Threads, 0));
        for (number, engine) in (1..).zip(&engines) {
            write(engine, if number == 4 { BUDGET as usize } else { 100 });
            jobs.add(group(number), engine.clone());
        }
        assert!(memory.is_over_memtable_budget());
        for _ in 0..100 {
            jobs.shared.seal_for_space();
        }
        let sealed: Vec<_> = engines.iter().map(|e| e.stats().sealed_memtables).collect();
        assert_eq!(sealed, [0, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
        jobs.stop();
    }

    /// Appends to the log of engine 2 until `is_enough`, at most 50 entries.
    fn append_until(journal: &Journal, writer: &mut Writer, is_enough: fn(&Journal) -> bool) {
        for index in (1..=50).take_while(|_| !is_enough(journal)) {
            let position = LogPosition { term: 1, leader: 1, index };
            let entry = Entry { position, payload: vec![7; 7_000].into() };
            journal.append(group(2), vec![entry], Box::new(|_| {})).unwrap();
            while !matches!(writer.step().unwrap(), Step::Idle { .. }) {}
        }
    }

    #[test]
    fn the_journal_gets_its_flush_when_the_disk_has_no_segment_for_it() {
        let (disk, memory, clock) = (SimDisk::new(), memory(), Arc::new(SimClock::default()));
        let (journal, mut writer) = journal(&disk, clock.clone());
        let jobs =
            start_with(journal.clone(), memory.clone(), clock.clone(), (&Workers::Threads, 0));
        jobs.stop();
        let engine = engine(&disk, &memory, 2, 0);
        write(&engine, 100);
        jobs.add(group(2), engine.clone());
        journal.create_group(group(2), Bytes::new(), Box::new(|_| {})).unwrap();
        while !matches!(writer.step().unwrap(), Step::Idle { .. }) {}
        disk.set_capacity(Some(0));
        append_until(&journal, &mut writer, Journal::is_disk_full);
        assert!(journal.is_disk_full() && journal.usage() < journal.limit() / 2);
        clock.advance(JOURNAL_SEAL_INTERVAL);
        jobs.shared.seal_for_space();
        assert_eq!(engine.stats().sealed_memtables, 1);
    }

    #[test]
    fn the_journal_gets_its_flush_while_memory_waits_for_another() {
        let (disk, memory, clock) = (SimDisk::new(), memory(), Arc::new(SimClock::default()));
        let (journal, mut writer) = journal(&disk, clock.clone());
        let jobs =
            start_with(journal.clone(), memory.clone(), clock.clone(), (&Workers::Threads, 0));
        jobs.stop();
        let engines: Vec<_> = (1..=2).map(|n| engine(&disk, &memory, n, 0)).collect();
        write(&engines[0], 2 * BUDGET as usize);
        engines[0].seal();
        write(&engines[1], 100);
        for (number, engine) in (1..).zip(&engines) {
            jobs.add(group(number), engine.clone());
        }
        journal.create_group(group(2), Bytes::new(), Box::new(|_| {})).unwrap();
        append_until(&journal, &mut writer, |journal| journal.usage() > journal.limit() / 2);
        assert!(memory.is_over_memtable_budget() && journal.usage() > journal.limit() / 2);
        clock.advance(JOURNAL_SEAL_INTERVAL);
        jobs.shared.seal_for_space();
        let sealed: Vec<_> = engines.iter().map(|e| e.stats().sealed_memtables).collect();
        assert_eq!(sealed, [1, 1]);
    }

    #[test]
    fn memory_of_a_burst_is_given_back_once_it_was_not_wanted_for_some_time() {
        let (disk, clock) = (SimDisk::new(), Arc::new(SimClock::default()));
        let memory = Arc::new(Shared::new(SharedOptions::default()).unwrap());
        let journal = journal(&disk, clock.clone()).0;
        let jobs = start_with(journal, memory.clone(), clock.clone(), (&Workers::Threads, 0));
        let engine = engine(&disk, &memory, 1, 1);
        for _ in 0..1_000 {
            write(&engine, 4_000);
        }
        flush(&engine, Deadline::after(PATIENCE)).unwrap();
        for _ in 0..10 {
            jobs.shared.step(WorkerRole::All, &mut EngineShortlist::default());
        }
        assert!(memory.stats().pooled_bytes > 0, "the next memtable may want it");
        // One of the job threads may be faster, and not done yet.
        for _ in 0..100 {
            clock.advance(MEMORY_REUSE_PERIOD);
            jobs.shared.step(WorkerRole::All, &mut EngineShortlist::default());
        }
        assert_eq!(memory.stats().pooled_bytes, 0);
        jobs.stop();
    }

    #[test]
    fn a_memtable_that_is_not_written_to_is_flushed_if_it_is_worth_a_table() {
        let (disk, clock) = (SimDisk::new(), Arc::new(SimClock::default()));
        let memory = Arc::new(Shared::new(SharedOptions::default()).unwrap());
        let journal = journal(&disk, clock.clone()).0;
        let jobs = start_with(journal, memory.clone(), clock, (&Workers::Threads, 0));
        jobs.stop();
        let engines: Vec<_> = (1..=2).map(|n| engine(&disk, &memory, n, 1)).collect();
        for _ in 0..1_000 {
            write(&engines[0], 4_000);
        }
        write(&engines[1], 100);
        for (number, engine) in (1..).zip(&engines) {
            jobs.add(group(number), engine.clone());
        }
        let sealed = || {
            jobs.shared.seal_quiet();
            engines.iter().map(|engine| engine.stats().sealed_memtables).collect::<Vec<_>>()
        };
        assert_eq!(sealed(), [0, 0], "it may still be written to");
        assert_eq!(sealed(), [1, 0], "a short one would make a tiny table");
    }

    #[test]
    fn a_job_whose_engine_was_taken_out_and_removed_from_the_disk_ends_no_process() {
        let (disk, memory) = (SimDisk::new(), memory());
        let jobs = start(&disk, memory.clone(), (&Workers::Threads, 0));
        let gone = engine(&disk, &memory, 1, 1);
        write(&gone, 100);
        gone.seal();
        let job = gone.next_flush().unwrap();
        disk.watch(|disk, call| {
            let is_table = call.path.extension().is_some_and(|e| e == "tbl");
            if call.operation == Operation::Write && is_table {
                // It is gone already at the second write.
                let _ = disk.remove_dir_all(Path::new("/1"));
            }
        });
        assert_eq!(jobs.shared.run_job(group(1), job), NextStep::Again);
        disk.unwatch();
        assert!(!disk.exists(Path::new("/1")).unwrap());
        jobs.stop();
    }

    #[test]
    fn flushes_without_room_keep_no_compaction_from_making_some() {
        let (disk, memory) = (SimDisk::new(), memory());
        let jobs = start(&disk, memory.clone(), (&Workers::Threads, 0));
        let busy = engine(&disk, &memory, 1, 1);
        for _ in 0..2 {
            write(&busy, 100);
            flush(&busy, Deadline::after(PATIENCE)).unwrap();
        }
        jobs.add(group(1), busy.clone());
        for number in 2..=4 {
            let full = engine(&disk, &memory, number, 1);
            write(&full, 100);
            full.seal();
            jobs.add(group(number), full);
        }
        let is_other = |path: &Path| !path.starts_with("/1");
        disk.inject(Fault::new(Operation::Write, Effect::Enospc).on(is_other).forever());
        for _ in 0..20 {
            jobs.shared.step(WorkerRole::All, &mut EngineShortlist::default());
        }
        assert_eq!(busy.stats().compactions, 1);
        jobs.stop();
    }

    #[test]
    fn a_flush_without_room_waits_behind_a_compaction_that_had_none_either() {
        let (disk, memory) = (SimDisk::new(), memory());
        let jobs = start(&disk, memory.clone(), (&Workers::Threads, 0));
        jobs.stop();
        let full = engine(&disk, &memory, 1, 1);
        for _ in 0..2 {
            write(&full, 100);
            flush(&full, Deadline::after(PATIENCE)).unwrap();
        }
        disk.set_capacity(Some(0));
        let compaction = full.next_job().unwrap();
        assert_eq!(compaction.kind(), JobKind::Compaction);
        assert_eq!(jobs.shared.run_job(group(1), compaction), NextStep::Rest(SPACE_WAIT));
        write(&full, 100);
        full.seal();
        let flush = full.next_flush().unwrap();
        assert_eq!(jobs.shared.run_job(group(1), flush), NextStep::Rest(SPACE_WAIT));
        jobs.add(group(1), full);
        let next = jobs
            .shared
            .next(WorkerRole::All, &mut EngineShortlist::default(), Duration::ZERO)
            .map(|(_, job)| job.kind());
        assert_eq!(next, Some(JobKind::Compaction), "it may free some room");
    }

    #[test]
    fn a_flush_that_failed_and_was_done_elsewhere_keeps_no_other_from_being_due() {
        let disk = SimDisk::new();
        let memory = Arc::new(Shared::new(SharedOptions::default()).unwrap());
        let jobs = start(&disk, memory.clone(), (&Workers::Threads, 0));
        let full = engine(&disk, &memory, 1, 1);
        write(&full, 100);
        full.seal();
        disk.set_capacity(Some(0));
        let failed = jobs.shared.run_job(group(1), full.next_flush().unwrap());
        assert_eq!(failed, NextStep::Rest(SPACE_WAIT));
        disk.set_capacity(None);
        flush(&full, Deadline::after(PATIENCE)).unwrap();
        // A memtable of this size is sealed once space is wanted.
        write(&full, 2 << 20);
        full.want_space(true);
        jobs.add(group(1), full.clone());
        for _ in 0..20 {
            jobs.shared.step(WorkerRole::All, &mut EngineShortlist::default());
        }
        jobs.stop();
        assert_eq!(full.stats().flushes, 2);
    }

    #[test]
    fn workers_look_for_work_less_often_while_nothing_is_written_and_no_job_is_run() {
        let (disk, memory, clock) = (SimDisk::new(), memory(), Arc::new(SimClock::default()));
        let (journal, _writer) = journal(&disk, clock.clone());
        let jobs =
            start_with(journal.clone(), memory.clone(), clock.clone(), (&Workers::Threads, 0));
        jobs.stop();
        let pause = || jobs.shared.pause();
        assert_eq!(pause(), POLL_INTERVAL);
        clock.advance(IDLE_AFTER);
        assert_eq!(pause(), IDLE_POLL_INTERVAL);
        journal.create_group(group(1), Bytes::new(), Box::new(|_| {})).unwrap();
        assert_eq!(pause(), POLL_INTERVAL);
        clock.advance(IDLE_AFTER);
        assert_eq!(pause(), IDLE_POLL_INTERVAL);
        let engine = engine(&disk, &memory, 1, 1);
        write(&engine, 100);
        engine.seal();
        jobs.shared.run_job(group(1), engine.next_flush().unwrap());
        assert_eq!(pause(), POLL_INTERVAL, "there may be something to compact");
    }

    #[test]
    fn a_job_that_goes_on_failing_is_told_once() {
        let disk = SimDisk::new();
        let jobs = start(&disk, memory(), (&Workers::Threads, 0));
        let full = engine(&disk, &memory(), 1, 1);
        write(&full, 100);
        full.seal();
        disk.set_capacity(Some(0));
        let fail = || jobs.shared.run_job(group(1), full.next_flush().unwrap());
        assert_eq!((fail(), fail()), (NextStep::Rest(SPACE_WAIT), NextStep::Rest(SPACE_WAIT)));
        assert_eq!(jobs.shared.failing.lock()[&(group(1), JobKind::Flush)], 2);
        disk.set_capacity(None);
        assert_eq!(fail(), NextStep::Again);
        assert!(jobs.shared.failing.lock().is_empty());
        jobs.stop();
    }
}

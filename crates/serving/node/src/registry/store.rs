//! The storage of a node: the journal (the write-ahead log of all replicas) with its writer thread,
//! and the directories, memory and background workers of the replicas' LSM engines.
//!
//! The data directory has the journal in `journal/`, and each engine in `ranges/RANGE-REPLICA/`. A
//! [`GroupId`] identifies a replica, and its Raft log in the journal. A *segment* is one file of
//! the journal. `Fatal` is the callback that exits the process when the disk can no longer be
//! trusted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use holdfast_env::buggify::{self, Variant};
use holdfast_env::lock::Mutex;
use holdfast_env::{Clock, Disk, Entropy, create_durably, is_volume_entry, squeezed};
use holdfast_journal::{GroupId, Journal, Step, Writer};
use holdfast_lsm::{CompactionStyle, Engine, EngineOptions, ExpiresAt, HeadBytes, Shared};
use holdfast_model::Compaction;
use holdfast_runtime::{NextStep, Priority, Work, Worker, Workers};
use holdfast_wire::system::v1::ReplicaDescriptor;
use prost::Message;
use tokio::sync::oneshot;

use super::forked::forked_in;
use super::jobs::BackgroundJobs;
use super::sectors::BadSectors;
use super::{Fatal, RegistryError, RegistryOptions};

/// Longest pause of the journal's writer while the journal accepts writes.
const WRITER_WAIT_MAX: Duration = Duration::from_secs(5);
/// The same while it is full. Nothing notifies the writer when disk space becomes free, or when a
/// segment loses its last reader.
const FULL_WAIT_MAX: Duration = Duration::from_secs(1);
/// Its longest pause between two steps of maintenance.
const MAINTENANCE_PAUSE_MAX: Duration = Duration::from_millis(10);

/// The node's access to disk, clocks and randomness.
#[derive(Clone, Debug)]
pub struct Environment {
    pub disk: Arc<dyn Disk>,
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
}

/// The contents of the journal at the start.
#[derive(Debug, Default)]
pub(super) struct JournalContents {
    /// The intact replicas, which are to be opened.
    pub(super) intact: Vec<(GroupId, ReplicaDescriptor)>,
    /// Replicas whose logs have lost durable records. They are never opened again.
    pub(super) retired: Vec<GroupId>,
    /// The position of the journal's end, and `true` if no durable record was lost there.
    pub(super) journal_end: (u64, bool),
}

pub(super) struct NodeStorage {
    pub(super) environment: Environment,
    pub(super) journal: Arc<Journal>,
    /// The caches and memory budgets that all engines share.
    pub(super) memory: Arc<Shared>,
    /// The workers that flush and compact.
    pub(super) jobs: BackgroundJobs,
    /// The replicas with an unreadable disk sector.
    pub(super) bad_sectors: Arc<BadSectors>,
    data_dir: PathBuf,
    engine_options: EngineOptions,
    is_stopping: Arc<AtomicBool>,
    writer: Mutex<Option<Worker>>,
}

impl NodeStorage {
    pub(super) fn open(
        environment: Environment,
        options: &RegistryOptions,
        workers: &Workers,
        fatal: Fatal,
    ) -> Result<(Self, JournalContents), RegistryError> {
        let (journal, writer, recovery) = Journal::open(
            environment.disk.clone(),
            environment.entropy.clone(),
            environment.clock.clone(),
            &options.data_dir.join("journal"),
            options.journal.clone(),
        )?;
        recovery.damage.iter().for_each(|(file, offset)| log_damage(file, *offset));
        let intact = recovery
            .groups
            .iter()
            .map(|g| {
                let descriptor = ReplicaDescriptor::decode(g.descriptor.clone());
                let descriptor = descriptor.map_err(|_| RegistryError::Descriptor(g.group))?;
                Ok((g.group, descriptor))
            })
            .collect::<Result<Vec<_>, RegistryError>>()?;
        tracing::info!(
            replicas = intact.len(),
            bytes = recovery.scanned_bytes,
            torn_tail = recovery.torn_tail,
            "journal recovered"
        );
        let memory = Shared::with_clock(options.memory.clone(), environment.clock.clone())?;
        let memory = Arc::new(memory);
        let bad_sectors = Arc::<BadSectors>::default();
        let jobs = BackgroundJobs::start(
            (workers, options.job_threads),
            options.scrub_bytes_per_second,
            journal.clone(),
            memory.clone(),
            environment.clock.clone(),
            fatal.clone(),
            bad_sectors.clone(),
        )?;
        let is_stopping = Arc::new(AtomicBool::new(false));
        let work = JournalWork {
            journal: journal.clone(),
            writer,
            clock: environment.clock.clone(),
            is_stopping: is_stopping.clone(),
            fatal,
        };
        let hook = |waker: holdfast_runtime::WorkerWaker| journal.set_wake(move || waker.wake());
        let writer = workers.start("journal", Priority::Normal, work, hook)?;
        let store = Self {
            environment,
            journal,
            memory,
            jobs,
            bad_sectors,
            data_dir: options.data_dir.clone(),
            engine_options: engine_options(options.memtable_bytes),
            is_stopping,
            writer: Mutex::new(Some(writer)),
        };
        let journal_end = (recovery.end, !recovery.lost_end);
        Ok((store, JournalContents { intact, retired: recovery.retired, journal_end }))
    }

    /// Returns the directory of a replica's files.
    pub(super) fn replica_dir(&self, group: GroupId) -> PathBuf {
        self.ranges_dir().join(format!("{}-{}", group.range.0, group.replica.0))
    }

    /// Returns the directory of all replicas' directories.
    pub(super) fn ranges_dir(&self) -> PathBuf {
        self.data_dir.join("ranges")
    }

    /// Opens the engine of a replica. Blocks for the disk.
    pub(super) fn open_engine(
        &self,
        group: GroupId,
        compaction: Compaction,
    ) -> Result<Arc<Engine>, RegistryError> {
        let compaction_style = match compaction {
            Compaction::Leveled => CompactionStyle::Leveled,
            Compaction::Tiered => CompactionStyle::Tiered,
        };
        let dir = self.replica_dir(group);
        self.environment.disk.create_dir_all(&dir)?;
        let journal = self.journal.clone();
        let engine = Engine::open(
            self.environment.disk.clone(),
            self.environment.entropy.clone(),
            &dir,
            self.memory.clone(),
            Arc::new(move || journal.durable()),
            EngineOptions { compaction_style, ..self.engine_options.clone() },
        )?;
        Ok(Arc::new(engine))
    }

    /// Records in the journal that this node hosts a replica; durable when it returns.
    pub(super) async fn create_group(
        &self,
        group: GroupId,
        descriptor: &ReplicaDescriptor,
    ) -> Result<(), RegistryError> {
        let (done, result) = oneshot::channel();
        let bytes = descriptor.encode_to_vec().into();
        self.journal.create_group(group, bytes, Box::new(move |r| drop(done.send(r))))?;
        result.await.map_err(|_| RegistryError::Stopped)?.map_err(RegistryError::Io)
    }

    /// Removes a replica from the journal; durable when it returns.
    pub(super) async fn destroy_group(&self, group: GroupId) -> Result<(), RegistryError> {
        let (done, result) = oneshot::channel();
        self.journal.destroy_group(group, Box::new(move |r| drop(done.send(r))))?;
        result.await.map_err(|_| RegistryError::Stopped)?.map_err(RegistryError::Io)
    }

    /// Durably renames a replica's directory, and that of a snapshot which has arrived for it, so
    /// that they are among [`NodeStorage::abandoned_dirs`]. With `is_kept`, only the latter.
    pub(super) fn remove_dir(&self, group: GroupId, is_kept: bool) -> Result<(), RegistryError> {
        let disk = &*self.environment.disk;
        let dir = self.replica_dir(group);
        if !is_kept {
            holdfast_lsm::abandon_dir(disk, &dir)?;
        }
        abandon_staged(disk, &self.ranges_dir(), |owner| owner == dir)
    }

    /// Cleans up `ranges/` at the start, and returns the forked replicas whose files are kept.
    ///
    /// Directories of replicas that the journal does not know are logged and left alone: absence
    /// from the journal is no evidence that a replica may be destroyed. Partially received
    /// snapshots and the staged links of a split are removed, since no replica needs them.
    pub(super) fn clean_up_ranges_dir(
        &self,
        retired: &[GroupId],
    ) -> Result<BTreeSet<GroupId>, RegistryError> {
        let ranges = self.ranges_dir();
        create_durably(&*self.environment.disk, &ranges)?;
        if let Err(error) = abandon_staged(&*self.environment.disk, &ranges, |_| true) {
            tracing::warn!(%error, "cannot remove partially received snapshots");
        }
        let groups = self.journal.groups().into_iter().chain(retired.iter().copied());
        let known: BTreeSet<_> = groups.map(|group| self.replica_dir(group)).collect();
        let mut forked = BTreeSet::new();
        for path in self.environment.disk.list(&ranges)? {
            if let Some(group) = forked_in(&*self.environment.disk, &path) {
                forked.insert(group);
            } else if !known.contains(&path)
                && !holdfast_lsm::is_abandoned_dir(&path)
                && !is_volume_entry(&path)
            {
                tracing::warn!(
                    path = %path.display(),
                    "directory does not belong to any known replica; leaving it in place"
                );
            }
        }
        Ok(forked)
    }

    /// Returns the directories of removed replicas, and of snapshots never installed, whose
    /// space is not free yet.
    pub(super) fn abandoned_dirs(&self) -> Result<Vec<PathBuf>, RegistryError> {
        let mut found = self.environment.disk.list(&self.ranges_dir())?;
        found.retain(|path| holdfast_lsm::is_abandoned_dir(path));
        Ok(found)
    }

    /// Stops the job workers and the writer, after the journal's queue is written. Blocks.
    pub(super) fn stop(&self) {
        self.jobs.stop();
        self.is_stopping.store(true, Ordering::Release);
        self.journal.wake();
        if let Some(writer) = self.writer.lock().take() {
            writer.join();
        }
    }
}

fn log_damage(file: &Path, offset: u64) {
    tracing::error!(
        file = %file.display(),
        offset,
        "the journal is corrupt; replicas that have lost entries will not be started"
    );
}

/// Durably renames the snapshots in `ranges` that have arrived for the directories that `is_owner`
/// accepts, so that they are among [`NodeStorage::abandoned_dirs`]. Deletes one that cannot be
/// renamed, and continues with the others if that fails, too.
fn abandon_staged(
    disk: &dyn Disk,
    ranges: &Path,
    is_owner: impl Fn(&Path) -> bool,
) -> Result<(), RegistryError> {
    let mut abandoned = Ok(());
    for path in disk.list(ranges)? {
        if holdfast_lsm::staged_for(&path).is_some_and(|owner| is_owner(&owner))
            && let Err(error) = holdfast_lsm::abandon_dir(disk, &path)
            // The transfer itself may have removed it meanwhile.
            && disk.exists(&path)?
            // No other task looks for it before the next start.
            && disk.remove_dir_all(&path).is_err()
        {
            abandoned = Err(error.into());
        }
    }
    abandoned
}

/// The journal's writer as a worker.
struct JournalWork {
    journal: Arc<Journal>,
    writer: Writer,
    is_stopping: Arc<AtomicBool>,
    clock: Arc<dyn Clock>,
    fatal: Fatal,
}

impl Work for JournalWork {
    fn step(&mut self) -> NextStep {
        // Only simulations choose this: the write and its sync are then separate steps.
        let is_split = buggify::is_chosen(Variant::SlowSync);
        let began = self.clock.monotonic();
        match if is_split { self.writer.half_step() } else { self.writer.step() } {
            Ok(Step::Maintained) => self.after_maintenance(began),
            Ok(Step::Wrote { .. } | Step::Unsynced) => NextStep::Again,
            Ok(Step::Idle { next: None }) if self.is_stopping.load(Ordering::Acquire) => {
                NextStep::End
            }
            Ok(Step::Idle { next }) => {
                let pause = pause(&self.journal);
                NextStep::Wait(next.map_or(pause, |next| next.min(pause)))
            }
            Err(error) => {
                (self.fatal)(&format!("journal: {error}"));
                NextStep::End
            }
        }
    }

    fn wait(&mut self, next: NextStep) {
        if let NextStep::Wait(pause) = next {
            self.writer.wait(pause);
        }
    }
}

impl JournalWork {
    /// Pauses after a step of maintenance, or preparing a segment would occupy a core and the disk.
    /// An append ends the pause early. There is none while clients lack space, nor in a simulation,
    /// whose steps take no time.
    fn after_maintenance(&self, began: Duration) -> NextStep {
        let step = self.clock.monotonic().saturating_sub(began);
        let lacks_space = !self.journal.accepts_writes() || self.journal.is_catching_up(u64::MAX);
        // A probe is timed until the next step.
        let is_probe = || self.journal.stats().probe_began.is_some();
        if step.is_zero() || lacks_space || is_probe() || self.is_stopping.load(Ordering::Acquire) {
            return NextStep::Again;
        }
        NextStep::Wait((3 * step).min(MAINTENANCE_PAUSE_MAX))
    }
}

/// Returns the longest pause of a journal's writer that has nothing to do.
fn pause(journal: &Journal) -> Duration {
    if journal.accepts_writes() { WRITER_WAIT_MAX } else { FULL_WAIT_MAX }
}

fn engine_options(memtable_bytes: u64) -> EngineOptions {
    let usual = EngineOptions::default();
    EngineOptions {
        memtable_bytes,
        expires_at: Some(ExpiresAt(holdfast_kv::record_expires_at_ms)),
        head_bytes: Some(HeadBytes(holdfast_kv::record_head_bytes)),
        // `squeezed!` yields the usual value, except in simulations that choose the small one.
        table_bytes: squeezed!("tables", usual.table_bytes, 8 << 10),
        level_base_bytes: squeezed!("levels", usual.level_base_bytes, 16 << 10),
        compaction_part_bytes: squeezed!("merged parts", usual.compaction_part_bytes, 16 << 10),
        blob_bytes_min: squeezed!("long values", usual.blob_bytes_min, 1 << 10),
        ..usual
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_env::sim::{Effect, Fault, Operation, SimClock, SimDisk, SimEntropy};
    use holdfast_journal::{Entry, JournalOptions, LogPosition};

    use super::*;

    #[test]
    fn the_journal_looks_for_room_more_often_while_it_has_none() {
        let (disk, group) = (SimDisk::new(), GroupId::default());
        let options = JournalOptions {
            segment_bytes: 32 << 10,
            limit_bytes: 16 * (32 << 10),
            queue_bytes_max: 16 << 10,
            retention_group_bytes: 16 << 10,
            ..JournalOptions::default()
        };
        let (entropy, clock) = (Arc::new(SimEntropy::new(1)), Arc::new(SimClock::default()));
        let path = Path::new("/journal");
        let opened = Journal::open(Arc::new(disk.clone()), entropy, clock, path, options);
        let (journal, mut writer, _) = opened.unwrap();
        journal.create_group(group, Bytes::new(), Box::new(|_| {})).unwrap();
        while !matches!(writer.step().unwrap(), Step::Idle { .. }) {}
        assert_eq!(pause(&journal), WRITER_WAIT_MAX);
        disk.set_capacity(Some(0));
        for index in (1..=50).take_while(|_| !journal.is_disk_full()) {
            let position = LogPosition { term: 1, leader: 1, index };
            let entry = Entry { position, payload: vec![7; 7_000].into() };
            journal.append(group, vec![entry], Box::new(|_| {})).unwrap();
            while !matches!(writer.step().unwrap(), Step::Idle { .. }) {}
        }
        assert_eq!(pause(&journal), FULL_WAIT_MAX);
    }

    #[test]
    fn a_part_of_a_snapshot_that_cannot_be_removed_keeps_no_other_from_it() {
        let (disk, ranges) = (SimDisk::new(), Path::new("/ranges"));
        let staged = [1, 2].map(|number| holdfast_lsm::staging_dir(&ranges.join("7-7"), number));
        staged.iter().for_each(|dir| disk.create_dir_all(dir).unwrap());
        for operation in [Operation::Rename, Operation::Remove] {
            disk.inject(Fault::new(operation, Effect::Eio));
        }
        assert!(abandon_staged(&disk, ranges, |_| true).is_err());
        assert_eq!(staged.each_ref().map(|dir| disk.exists(dir).unwrap()), [true, false]);
        abandon_staged(&disk, ranges, |_| true).unwrap();
        assert!(!disk.exists(&staged[0]).unwrap());
    }

    #[test]
    fn a_part_of_a_snapshot_that_cannot_be_renamed_is_deleted_at_once() {
        let (disk, ranges) = (SimDisk::new(), Path::new("/ranges"));
        disk.create_dir_all(&holdfast_lsm::staging_dir(&ranges.join("7-7"), 1)).unwrap();
        disk.inject(Fault::new(Operation::Rename, Effect::Eio));
        abandon_staged(&disk, ranges, |_| true).unwrap();
        assert_eq!(disk.list(ranges).unwrap(), Vec::<PathBuf>::new());
    }
}

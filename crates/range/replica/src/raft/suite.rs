//! openraft's own storage suite on the real adapter, on the real and the simulated disk.
//!
//! The adapter implements openraft's log store on the *journal* (the node's write-ahead log), and
//! its state machine on `kv` and the LSM engine. `SuiteMachine` wraps that state machine for the
//! suite, which applies logs with gaps and installs snapshots without sending them. The suite uses
//! neither watches (`Hub`) nor splits (`Seeder`, `SplitHost`), but the state machine needs them to
//! be constructed.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use holdfast_env::real::{RealClock, RealDisk, RealEntropy};
use holdfast_env::sim::SimDisk;
use holdfast_env::{Disk, Entropy};
use holdfast_journal::{GroupId, Journal, JournalOptions};
use holdfast_kv::StateMachine;
use holdfast_lsm::{Engine, EngineOptions, Shared, SharedOptions};
use holdfast_model::{ClusterId, NodeId, RangeId, ReplicaId};
use holdfast_runtime::{Pool, PoolError, Thread, thread};
use holdfast_watch::{Hub, ReplicaHistory, WatchHistory, WatchLimits};
use openraft::OptionalSend;
use openraft::StorageError;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};

use super::disk_wait::DiskWait;
use super::log_store::LogStore;
use super::machine::{ApplyProgress, Builder, Machine, SharedMachine};
use super::snapshot::{IncomingSnapshot, SnapshotPayload, outgoing};
use super::staging::StagingArea;
use super::tail::LogTail;
use super::types::{
    Entry, LogId, Payload, Snapshot, SnapshotMeta, StoredMembership, TypeConfig, Vote,
};
use crate::append_batcher::AppendBatcher;
use crate::deps::{ApplyPools, BadSectorHook, FatalHook};
use crate::health::Health;
use crate::leadership::{LastStamp, Leadership};
use crate::options::Timings;
use crate::peers::PeerAddress;
use crate::raft::published::Published;
use crate::split::SplitHost;
use crate::split::seed::{SeedAttempt, Seeder};

const GROUP: GroupId = GroupId { range: RangeId(1), replica: ReplicaId(1000) };

const WATCHES: WatchLimits = WatchLimits { buffer_bytes_max: 4096, total_bytes_max: 4096 };

/// Keeps a journal's writer thread running.
pub(super) struct WriterGuard {
    stop: Arc<AtomicBool>,
    journal: Arc<Journal>,
    writer: Option<Thread<()>>,
}

impl Drop for WriterGuard {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        self.journal.wake();
        if let Some(writer) = self.writer.take() {
            writer.join();
        }
    }
}

/// Builds a fresh log store and state machine for each test, in numbered directories under `root`.
pub(super) struct Stores {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) root: PathBuf,
    pub(super) built: AtomicU64,
}

impl Stores {
    pub(super) fn open(&self) -> (WriterGuard, LogStore, SuiteMachine) {
        let number = self.built.fetch_add(1, Ordering::Relaxed);
        let root = self.root.join(format!("{number}"));
        let entropy: Arc<dyn Entropy> = Arc::new(RealEntropy);
        let options = JournalOptions {
            segment_bytes: 1 << 20,
            limit_bytes: 8 << 20,
            cache_bytes: 1 << 20,
            queue_bytes_max: 1 << 20,
            ..JournalOptions::default()
        };
        let clock = Arc::new(RealClock);
        let (journal, mut writer, _) = Journal::open(
            self.disk.clone(),
            entropy.clone(),
            clock.clone(),
            &root.join("journal"),
            options,
        )
        .unwrap();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let writer = thread("journal", move || {
            while !stopped.load(Ordering::Acquire) {
                writer.step().unwrap();
                writer.wait(Duration::from_millis(20));
            }
        });
        journal
            .create_group(GROUP, bytes::Bytes::new(), Box::new(|result| result.unwrap()))
            .unwrap();
        let durable = journal.clone();
        let engine_dir = root.join("engine");
        // No cache: tables are read from the disk, which may fail.
        let shared = SharedOptions { cache_bytes: 0, ..SharedOptions::default() };
        let engine = Engine::open(
            self.disk.clone(),
            entropy,
            &engine_dir,
            Arc::new(Shared::new(shared).unwrap()),
            Arc::new(move || durable.durable()),
            EngineOptions::default(),
        );
        let engine = Arc::new(engine.unwrap());
        let health = new_health(&journal);
        let log = new_log(&journal, &health);
        let state = StateMachine::open(engine.clone()).unwrap();
        let reader = state.reader();
        let (wall, last) = (Box::new(|| None), Box::new(LastStamp::default));
        let leadership = Leadership::new(clock.clone(), NodeId(1), Timings::default(), wall, last);
        let history = ReplicaHistory::new(WatchHistory::new(1 << 20));
        let hub = Hub::new(WATCHES, history, reader.point());
        let machine = Machine {
            tail: LogTail::new(0),
            seeder: new_seeder(clock),
            state: SharedMachine::new(state),
            reader,
            engine,
            journal: journal.clone(),
            pool: Pool::inline(),
            apply_pools: ApplyPools::inline(),
            progress: Arc::new(ApplyProgress::new(hub, Arc::new(leadership))),
            engine_work: Arc::new(|| {}),
            health,
            recent_cpu: Duration::ZERO,
        };
        let wrapped = SuiteMachine { machine, disk: self.disk.clone(), engine_dir, last: None };
        (WriterGuard { stop, journal, writer: Some(writer.unwrap()) }, log, wrapped)
    }
}

/// The interface to the other half of a split, for a replica that never splits.
struct NoSplits;

impl SplitHost for NoSplits {
    fn published_epoch(&self, _: RangeId) -> Option<holdfast_model::RangeEpoch> {
        None
    }

    fn has_empty_child(&self, _: GroupId) -> bool {
        false
    }

    fn expects_seed(&self, _: GroupId) -> bool {
        false
    }

    fn seed(&self, _: SeedAttempt) -> holdfast_runtime::BoxFuture<'static, crate::Result<()>> {
        unreachable!("the suite has no splits")
    }
}

fn new_seeder(clock: Arc<dyn holdfast_env::Clock>) -> Seeder {
    let (split_host, stop) = (Arc::new(NoSplits), holdfast_runtime::Tasks::new().stop_signal());
    Seeder { split_host, group: GROUP, node: NodeId(1), clock, stop, is_open: Arc::default() }
}

/// Returns the health of a replica that panics at any fault.
fn new_health(journal: &Arc<Journal>) -> Arc<Health> {
    let fatal = FatalHook::new(|reason| panic!("{reason}"));
    let bad_sector: BadSectorHook = Arc::new(|reason: &str| panic!("bad sector: {reason}"));
    Health::new(GROUP, journal.clone(), fatal, bad_sector)
}

fn new_log(journal: &Arc<Journal>, health: &Arc<Health>) -> LogStore {
    LogStore {
        journal: journal.clone(),
        group: GROUP,
        health: health.clone(),
        tail: LogTail::new(0),
        published: Published::new(None),
        disk_wait: DiskWait::new(Arc::new(RealClock)),
        batcher: AppendBatcher::at_once(),
        reads: Pool::inline(),
        durable_vote: None,
    }
}

impl StoreBuilder<TypeConfig, LogStore, SuiteMachine, WriterGuard> for Stores {
    async fn build(
        &self,
    ) -> Result<(WriterGuard, LogStore, SuiteMachine), StorageError<TypeConfig>> {
        Ok(self.open())
    }
}

/// The machine, adapted to the suite. The suite applies logs with gaps, which `kv`
/// refuses, and installs a snapshot of one machine in another without sending it; this
/// fills the gaps and stages the files.
pub(super) struct SuiteMachine {
    pub(super) machine: Machine,
    disk: Arc<dyn Disk>,
    engine_dir: PathBuf,
    last: Option<LogId>,
}

impl RaftStateMachine<TypeConfig> for SuiteMachine {
    type SnapshotData = SnapshotPayload;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.machine.applied_state().await
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut filled = Vec::new();
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            let next = self.last.map_or(entry.log_id.index, |last| last.index + 1);
            for index in next..entry.log_id.index {
                let log_id = LogId { index, ..entry.log_id };
                filled.push(Ok((Entry { log_id, payload: Payload::Blank }, None)));
            }
            self.last = Some(entry.log_id);
            filled.push(Ok((entry, responder)));
        }
        self.machine.apply(futures_util::stream::iter(filled)).await
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        self.machine.try_create_snapshot_builder(force).await
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.machine.get_snapshot_builder().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        payload: SnapshotPayload,
    ) -> io::Result<()> {
        let to = PeerAddress {
            cluster: ClusterId(1),
            range: GROUP.range,
            from: ReplicaId(1001),
            to: GROUP.replica,
            node: NodeId(1),
        };
        let vote = Vote::new_committed(u64::MAX, ReplicaId(1001));
        let snapshot = Snapshot { meta: meta.clone(), snapshot: payload };
        let outgoing = outgoing(&to, NodeId(2), &vote, snapshot, &self.machine.health).unwrap();
        let mut source = outgoing.source();
        let header = outgoing.header;
        let incoming = IncomingSnapshot::from_header(&header).unwrap();
        assert_eq!(incoming.meta, *meta);
        let disk = self.disk.clone();
        let pool = Pool::start("switch", 1, 1)?;
        let area =
            StagingArea::new(disk, pool.clone(), Arc::new(RealClock), self.engine_dir.clone());
        assert_eq!(area.offer(&incoming.manifest).unwrap(), []);
        let generation = area.begin(&incoming.manifest, incoming.total_bytes, 7).unwrap();
        while let Some(chunk) = source.next_chunk(100)? {
            area.write(generation, &chunk).unwrap();
        }
        let (staged, _) = area.finish(generation).unwrap().take().unwrap();
        fill_for_a_moment(&pool);
        self.machine.install_snapshot(&incoming.meta, SnapshotPayload::Staged(staged)).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.machine.get_current_snapshot().await
    }
}

/// Fills the only thread and the queue of `pool`.
fn fill_for_a_moment(pool: &Pool) {
    let (began, has_begun) = std::sync::mpsc::sync_channel(1);
    let (end, may_end) = std::sync::mpsc::sync_channel::<()>(1);
    let job = move || {
        began.send(()).unwrap();
        // Ends when the other side is dropped.
        let _ = may_end.recv();
    };
    pool.execute(job).unwrap();
    has_begun.recv().unwrap();
    pool.execute(|| {}).unwrap();
    assert_eq!(pool.execute(|| {}), Err(PoolError::Full));
    holdfast_runtime::spawn(async move {
        holdfast_runtime::sleep(Duration::from_millis(5)).await;
        drop(end);
    });
}

fn run_suite(disk: Arc<dyn Disk>, root: PathBuf) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let stores = Stores { disk, root, built: AtomicU64::new(0) };
    runtime.block_on(async {
        Suite::<TypeConfig, LogStore, SuiteMachine, Stores, WriterGuard>::test_all(stores)
            .await
            .unwrap();
    });
}

#[test]
fn openraft_storage_suite_passes_on_the_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    run_suite(Arc::new(RealDisk), dir.path().to_path_buf());
}

#[test]
fn openraft_storage_suite_passes_on_the_simulated_disk() {
    run_suite(Arc::new(SimDisk::new()), PathBuf::from("/node"));
}

//! The replicas of this node, with the journal, storage engines and threads that they use.
//!
//! A *range* is a shard, replicated by one Raft group. Each replica has its own LSM *engine*. All
//! share the *journal*, a write-ahead log in which each replica's Raft log is a *group*. Replicas
//! run on *reactors*, which are single-threaded async runtimes. A replica that has lost data is
//! *retired*: it never runs again, and the cluster replaces it. A replica's *descriptor* is the
//! record in the journal with its cluster, range and settings. A *recovery* is an operator's
//! rebuilding of ranges that have lost their majority.
//!
//! Owns: the journal with its writer thread, the engines with their job threads, the creation,
//! destruction and seeding (the first data after a split) of replicas, the budget of in-flight
//! bytes, the monitoring of free disk space.
//! Must never know: keyspaces, placement, permissions.
//! Invariants:
//! * A replica exists once its group is durable in the journal, and not before.
//! * A replica that lost something durable is never opened again.
//! * All tasks of a replica run on one reactor, chosen by its range alone.

mod changes;
mod cluster;
mod forked;
mod freeing;
mod headroom;
mod heartbeats;
mod inbound;
mod jobs;
mod last_points;
mod opening;
mod options;
mod recovery;
mod scrub;
mod sectors;
mod shortlist;
mod space;
mod splits;
mod store;
mod survey;
mod sync_time;
mod tombstones;
mod totals;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use holdfast_env::defect;
use holdfast_gateway::MapCache;
use holdfast_journal::{GroupId, Journal};
use holdfast_lsm::{Engine, Shared};
use holdfast_model::{ClusterId, NodeId, RangeDescriptor, RangeId};
use holdfast_placement::Refusal;
use holdfast_replica::{
    Admission, AppendBatcher, ApplyPools, AwakeRanges, BULK_THREADS, Deps, Failure, FatalHook,
    HostedReplica, Peers, ReadConfirmer, Replica, ReplicaOptions, WatchHistory,
};
use holdfast_runtime::account::Accounts;
use holdfast_runtime::{Deadline, Pool, Priority, Reactors, Stop, Workers};
use holdfast_wire::system::v1::ReplicaDescriptor;
use tokio::sync::Notify;

use crate::identity::Identity;
use crate::peers::reactor_of;
use crate::sealed::SealedError;
use changes::RangeLocks;
use last_points::LastReadPoints;
use opening::Unopened;
use sectors::Access;
use space::DiskState;
use splits::{RegistrySplitHost, parent_of};
use store::NodeStorage;
use tombstones::Tombstones;

pub(crate) use forked::has_forked_system_range;
pub use options::{RegistryOptions, SpaceOptions};
pub use store::Environment;
pub use totals::EngineTotals;

/// Exits the process. Called when the disk can no longer be trusted.
pub type Fatal = Arc<dyn Fn(&str) + Send + Sync>;

/// Interval of the replicas' maintenance, which stops the timers of idle followers, and removes
/// failed replicas.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(100);
/// Replicas of idle ranges are maintained only once in this many intervals.
const IDLE_MAINTENANCE_TICKS: usize = 3;
/// Replicas opened at once at the start; each waits for the disk.
const OPENING_MAX: usize = 8;
/// Threads, per reactor, that read from disk while log entries are applied.
const APPLY_READS_THREADS: usize = 4;
/// Reactors that share one thread for applying long batches of entries.
const REACTORS_PER_LONG_THREAD: usize = 4;
/// Jobs that may wait for those threads.
const APPLY_QUEUE_MAX: usize = 4_096;
/// History held in memory for watches that lag behind, bytes.
const WATCH_HISTORY_BYTES: usize = 64 << 20;

/// The reason why a replica could not be created, opened or destroyed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    /// The descriptor of a replica is invalid.
    #[error("invalid replica descriptor: {0}")]
    Invalid(String),
    /// The replica lost something durable and must be replaced under another id.
    #[error("replica {} of range {} is corrupt and has been retired", .0.replica.0, .0.range.0)]
    Retired(GroupId),
    /// The replica must not be created here, or not yet.
    #[error("replica {} of range {}: {}", .0.replica.0, .0.range.0, .1)]
    Refused(GroupId, Refusal),
    /// Only a disaster recovery may create or destroy replicas until it is finished.
    #[error("a recovery is in progress")]
    Recovering,
    /// The replica does not exist here, or is not open.
    #[error("replica {} of range {} is not running", .0.replica.0, .0.range.0)]
    NotRunning(GroupId),
    /// The replica has stopped for a restart, but its data is not durable yet.
    #[error(
        "replica {} of range {} cannot flush its data; check that the disk responds and has free \
         space",
        .0.replica.0,
        .0.range.0
    )]
    Unflushed(GroupId),
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopped,
    /// The destruction takes long and continues in the background.
    #[error("replica {} of range {} is still being deleted", .0.replica.0, .0.range.0)]
    Slow(GroupId),
    /// A disk operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The journal returned an error.
    #[error("journal: {0}")]
    Journal(#[from] holdfast_journal::Error),
    /// The engine returned an error.
    #[error("storage engine: {0}")]
    Engine(#[from] holdfast_lsm::Error),
    /// The replica returned an error.
    #[error("replica: {0}")]
    Replica(#[from] holdfast_replica::Error),
    /// The file of removed replicas cannot be read or written.
    #[error(transparent)]
    File(#[from] SealedError),
    /// The journal's record of a replica cannot be read.
    #[error(
        "cannot read the descriptor of replica {} of range {} from the journal",
        .0.replica.0,
        .0.range.0
    )]
    Descriptor(GroupId),
}

/// The dependencies of [`Registry`].
#[derive(Clone)]
pub struct RegistryDeps {
    pub environment: Environment,
    /// The node's persistent identity.
    pub identity: Arc<Identity>,
    /// The connections to other nodes.
    pub peers: Arc<dyn Peers>,
    /// The published map, for which a replica waits after a split.
    pub map: Arc<MapCache>,
    /// The threads that replicas run on.
    pub reactors: Reactors,
    /// The accounts to which the replicas are charged.
    pub accounts: Accounts,
    /// Threads that may wait for a disk.
    pub pool: Pool,
    /// Threads for the files of whole replicas: those that arrive, and those that are deleted.
    pub transfer_pool: Pool,
    /// The workers that write the journal, flush and compact.
    pub workers: Workers,
    pub fatal: Fatal,
}

/// All replicas of the node. Clones are the same registry.
#[derive(Clone)]
pub struct Registry {
    inner: Arc<RegistryState>,
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry").finish_non_exhaustive()
    }
}

struct RegistryState {
    options: RegistryOptions,
    deps: RegistryDeps,
    apply_pools: ApplyPools,
    store: NodeStorage,
    admission: Arc<Admission>,
    awake_ranges: Arc<AwakeRanges>,
    watch_history: Arc<WatchHistory>,
    /// Batch the replicas' appends to the journal; one for each reactor.
    append_batchers: Vec<AppendBatcher>,
    /// Batch the confirmations of the replicas' reads; one for each reactor.
    read_confirmers: Vec<ReadConfirmer>,
    replicas: ArcSwap<BTreeMap<RangeId, Arc<HostedReplica>>>,
    /// Damaged replicas, which never run again, with the reason.
    retired: holdfast_env::lock::Mutex<BTreeMap<GroupId, String>>,
    /// The replicas whose history has forked, and whose files are kept (`forked.rs`).
    forked: holdfast_env::lock::Mutex<BTreeSet<GroupId>>,
    /// Intact replicas that will run once there are disk space and file descriptors to open them.
    unopened: holdfast_env::lock::Mutex<BTreeMap<GroupId, Unopened>>,
    /// Children of splits that may have no log yet, each with its parent.
    empty_children: holdfast_env::lock::Mutex<BTreeMap<GroupId, GroupId>>,
    range_locks: Arc<RangeLocks>,
    /// Wakes the task that frees the space of removed replicas.
    replica_removed: Notify,
    tombstones: Tombstones,
    /// The replicas that a recovery has isolated, each with the time at which it last heard a
    /// leader.
    isolated_replicas: holdfast_env::lock::Mutex<BTreeMap<GroupId, Option<Duration>>>,
    is_shut_down: AtomicBool,
    last_points: LastReadPoints,
    space: DiskState,
    /// Totals of the engines that were removed.
    removed_engine_stats: holdfast_env::lock::Mutex<holdfast_lsm::Stats>,
}

/// Use of shared resources, for metrics.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// Bytes of proposals in flight.
    pub in_flight_bytes: u64,
    /// Whether writes that add data are rejected because the disk is full.
    pub is_disk_full: bool,
}

impl Registry {
    /// Opens the journal and the engines, and starts every replica the journal knows. The journal's
    /// recovery runs on the node's pool.
    ///
    /// # Errors
    /// [`RegistryError`]: the node must not start. A single damaged replica is not an error; it
    /// stays closed and is reported.
    pub async fn open(options: RegistryOptions, deps: RegistryDeps) -> Result<Self, RegistryError> {
        let (environment, fatal, settings) =
            (deps.environment.clone(), deps.fatal.clone(), options.clone());
        let workers = deps.workers.clone();
        let opening = deps.pool.run(move || {
            let tombstones = Tombstones::open(environment.disk.clone(), settings.data_dir.clone())?;
            let (store, found) = NodeStorage::open(environment, &settings, &workers, fatal)?;
            Ok::<_, RegistryError>((tombstones, store, found))
        });
        let (tombstones, store, found) = opening.await.map_err(|_| RegistryError::Stopped)??;
        let (identity, (journal_end, is_intact)) = (deps.identity.clone(), found.journal_end);
        let noting = deps.pool.run(move || identity.journal_opened(journal_end, is_intact));
        noting.await.map_err(|_| RegistryError::Stopped)?.map_err(io::Error::other)?;
        let forked = store.clean_up_ranges_dir(&found.retired)?;
        let reactors = (0..deps.reactors.len()).map(|index| deps.reactors.handle(index).clone());
        let confirmer = |reactor| {
            ReadConfirmer::on(&reactor, deps.peers.clone(), deps.environment.clock.clone())
        };
        let inner = RegistryState {
            read_confirmers: reactors.clone().map(confirmer).collect(),
            append_batchers: AppendBatcher::on(&store.journal, reactors),
            apply_pools: apply_pools(&deps.workers, deps.reactors.len())?,
            admission: Admission::new(
                "too many bytes are in flight on the node",
                options.node_bytes_max,
            ),
            awake_ranges: AwakeRanges::new(options.awake_ranges),
            watch_history: WatchHistory::new(WATCH_HISTORY_BYTES),
            replicas: ArcSwap::default(),
            retired: holdfast_env::lock::Mutex::default(),
            forked: holdfast_env::lock::Mutex::new(forked.clone()),
            unopened: holdfast_env::lock::Mutex::default(),
            empty_children: holdfast_env::lock::Mutex::default(),
            range_locks: Arc::default(),
            replica_removed: Notify::new(),
            tombstones,
            isolated_replicas: holdfast_env::lock::Mutex::default(),
            is_shut_down: AtomicBool::new(false),
            last_points: LastReadPoints::default(),
            space: DiskState::default(),
            removed_engine_stats: holdfast_env::lock::Mutex::default(),
            store,
            deps,
            options,
        };
        let registry = Self { inner: Arc::new(inner) };
        for group in found.retired.into_iter().filter(|group| !forked.contains(group)) {
            registry.retire(group, "durable entries or votes are missing from its log");
        }
        registry.retire_forked(&forked);
        let intact = found.intact.into_iter().filter(|(group, _)| !forked.contains(group));
        registry.open_all(intact.collect()).await?;
        Ok(registry)
    }

    fn retire(&self, group: GroupId, reason: &str) {
        holdfast_env::sometimes!(REPLICA_RETIRED);
        tracing::error!(
            range = %group.range,
            replica = %group.replica,
            reason,
            "replica is corrupt or cannot be opened; it will not be started"
        );
        self.inner.retired.lock().insert(group, reason.to_owned());
    }

    fn insert(&self, hosted: Arc<HostedReplica>) {
        self.inner.replicas.rcu(|old| {
            let mut next = BTreeMap::clone(old);
            next.insert(hosted.group.range, hosted.clone());
            next
        });
        self.inner.unopened.lock().remove(&hosted.group);
    }

    async fn open_replica(
        &self,
        group: GroupId,
        descriptor: ReplicaDescriptor,
    ) -> Result<Arc<HostedReplica>, RegistryError> {
        let range = parse_range(&descriptor)?;
        let compaction = descriptor.compaction().into();
        let registry = self.clone();
        let opening = move || registry.inner.store.open_engine(group, compaction);
        let opened = self.inner.deps.pool.run(opening).await;
        let engine = opened.map_err(|_| RegistryError::Stopped)??;
        let replica =
            Replica::open(self.options(group, &descriptor)?, self.deps_for(&engine, group));
        let replica = replica.await?;
        self.inner.store.jobs.add(group, engine.clone());
        let journal = self.inner.store.journal.clone();
        let hosted = HostedReplica { group, descriptor, range, replica, engine, journal };
        let is_child = hosted.replica.options().is_child;
        // A founder initializes the Raft group. `defect!` is true only if a test enables this
        // seeded bug: the empty child of a split does so too.
        if hosted.descriptor.founder || is_child && defect!(CHILD_FOUNDED_EMPTY) {
            let replicas = &hosted.range.replicas;
            let voters = replicas.iter().map(|r| (r.id, r.node)).collect();
            if let Err(error) = hosted.replica.initialize(voters).await {
                // The replica would otherwise keep running.
                self.inner.store.jobs.remove(group);
                hosted.replica.stop().await;
                return Err(error.into());
            }
        }
        Ok(Arc::new(hosted))
    }

    fn options(
        &self,
        group: GroupId,
        descriptor: &ReplicaDescriptor,
    ) -> Result<ReplicaOptions, RegistryError> {
        let cluster = ClusterId::from_bytes(&descriptor.cluster_id)
            .ok_or_else(|| RegistryError::Invalid("the cluster id must be 16 bytes long".into()))?;
        let node = NodeId(descriptor.node_id);
        let dir = self.inner.store.replica_dir(group);
        let options = ReplicaOptions::new(cluster, node, group.range, group.replica, dir);
        Ok(ReplicaOptions {
            is_child: parent_of(descriptor).is_some(),
            timings: self.inner.options.timings.clone(),
            in_flight_bytes_max: self.inner.options.range_bytes_max,
            ..options
        })
    }

    fn deps_for(&self, engine: &Arc<Engine>, group: GroupId) -> Deps {
        let inner = &self.inner;
        let (fatal, bad_sectors) = (inner.deps.fatal.clone(), inner.store.bad_sectors.clone());
        let reactor = reactor_of(group.range, inner.append_batchers.len());
        Deps {
            journal: inner.store.journal.clone(),
            append_batcher: inner.append_batchers[reactor].clone(),
            read_confirmer: inner.read_confirmers[reactor].clone(),
            awake_ranges: inner.awake_ranges.clone(),
            engine: engine.clone(),
            peers: inner.deps.peers.clone(),
            split_host: Arc::new(RegistrySplitHost(Arc::downgrade(inner))),
            clock: inner.deps.environment.clock.clone(),
            entropy: inner.deps.environment.entropy.clone(),
            disk: inner.deps.environment.disk.clone(),
            reactor: self.reactor(group.range).clone(),
            pool: inner.deps.pool.clone(),
            transfer_pool: inner.deps.transfer_pool.clone(),
            apply_pools: inner.apply_pools.clone(),
            admission: inner.admission.clone(),
            watch_history: inner.watch_history.clone(),
            engine_work: inner.store.jobs.hook(),
            fatal: FatalHook::new(move |reason| fatal(reason)),
            bad_sector: Arc::new(move |reason: &str| {
                bad_sectors.report(group, reason, Access::Foreground)
            }),
        }
    }

    fn reactor(&self, range: RangeId) -> &holdfast_runtime::Handle {
        let reactors = &self.inner.deps.reactors;
        reactors.handle(reactor_of(range, reactors.len()))
    }

    /// Returns the running replicas by range.
    pub fn hosted(&self) -> Arc<BTreeMap<RangeId, Arc<HostedReplica>>> {
        self.inner.replicas.load_full()
    }

    /// Returns this node's replica of `range`. Cost: one lookup in memory.
    pub fn replica(&self, range: RangeId) -> Option<Replica> {
        self.inner.replicas.load().get(&range).map(|hosted| hosted.replica.clone())
    }

    /// Returns the retired replicas, with the reason.
    pub fn retired(&self) -> BTreeMap<GroupId, String> {
        self.inner.retired.lock().clone()
    }

    /// The node's journal.
    pub fn journal(&self) -> &Arc<Journal> {
        &self.inner.store.journal
    }

    /// The memory and caches that all engines share.
    pub fn memory(&self) -> &Arc<Shared> {
        &self.inner.store.memory
    }

    /// Returns the use of shared resources, for metrics.
    pub fn usage(&self) -> Usage {
        Usage {
            in_flight_bytes: self.inner.admission.used_bytes(),
            is_disk_full: self.is_disk_full(),
        }
    }

    /// Maintains the replicas until the node stops: parks idle followers, retires replicas that are
    /// corrupt or have failed, opens those that lacked resources at the start, and has each reactor
    /// send the shared heartbeats of its idle ranges. `visit` is called whenever a replica is
    /// maintained, and must return at once.
    pub async fn run_maintenance(self, visit: impl Fn(&Replica), stop: Stop) {
        let reactors = &self.inner.deps.reactors;
        let share = |reactor| {
            let registry = self.clone();
            let stop = stop.clone();
            holdfast_runtime::spawn_on(reactors.handle(reactor), async move {
                stop.or(registry.share_heartbeats(reactor)).await;
            })
        };
        let sharing = futures_util::future::join_all((0..reactors.len()).map(share));
        futures_util::join!(
            stop.or(self.maintain_periodically(visit)),
            stop.or(self.retry_unopened()),
            sharing
        );
    }

    async fn maintain_periodically(&self, visit: impl Fn(&Replica)) {
        let mut ticker = holdfast_runtime::interval(MAINTENANCE_INTERVAL);
        for tick in (0..IDLE_MAINTENANCE_TICKS).cycle() {
            ticker.tick().await;
            self.transfer_blocked_leaderships();
            if tick == 0 {
                self.forget_deleted_forks();
                let map = self.inner.deps.map.load();
                self.inner.deps.accounts.retain(|keyspace| map.keyspaces.contains_key(keyspace));
            }
            let retired = self.inner.store.journal.retired_groups();
            for (number, hosted) in self.hosted().values().enumerate() {
                if hosted.replica.is_quiescent() && number % IDLE_MAINTENANCE_TICKS != tick {
                    continue;
                }
                self.assign_account(hosted);
                hosted.replica.periodic_check();
                visit(&hosted.replica);
                if let Some(reason) = self.inner.store.jobs.corrupt(hosted.group) {
                    hosted.replica.report_damage(&reason);
                }
                if retired.contains(&hosted.group) {
                    hosted.replica.report_damage("its log in the journal is corrupt");
                }
                if let Some(failure) = hosted.replica.failure() {
                    self.retire_failed(hosted, &failure);
                }
            }
        }
    }

    /// Charges a replica to the account of its keyspace, which may have been renamed. Range 0 has
    /// no account, so that it never waits.
    fn assign_account(&self, hosted: &HostedReplica) {
        let RegistryDeps { map, accounts, .. } = &self.inner.deps;
        if let Some(keyspace) = map.peek().keyspace_with_id(hosted.range.keyspace)
            && keyspace.name != holdfast_model::SYSTEM_KEYSPACE
        {
            hosted.replica.account().set(Some(accounts.of(&keyspace.name)));
        }
    }

    /// Stops routing to a replica that has failed, and reports it to operators as retired.
    fn retire_failed(&self, hosted: &Arc<HostedReplica>, failure: &Failure) {
        self.retire(hosted.group, &failure.to_string());
        self.remove(hosted.group.range);
        if !failure.is_fork {
            self.inner.store.jobs.remove(hosted.group);
        }
        // Stopping it may wait for the disk: its destruction waits for that, other replicas do not.
        let hosted = hosted.clone();
        let registry = self.clone();
        holdfast_runtime::spawn(async move {
            let _lock = registry.inner.range_locks.take(hosted.group.range).await;
            hosted.replica.stop().await;
            registry.keep_if_forked(&hosted).await;
        });
    }

    /// Stops all replicas at once, each transferring its leadership first, and then flushes the
    /// engines, neither for longer than `deadline`. Finally stops the journal and job threads.
    /// Blocking work runs in `stopping`, not behind the reads that wait in the node's pool.
    pub async fn shutdown(&self, deadline: Deadline, stopping: &Pool) {
        // Before the others are listed: those that are still closed stay so.
        self.inner.unopened.lock().clear();
        self.inner.is_shut_down.store(true, Ordering::SeqCst);
        let hosted = self.hosted();
        let replicas = hosted.values().map(|h| h.replica.shutdown());
        let stopped = futures_util::future::join_all(replicas);
        if deadline.limit(stopped).await.is_err() {
            tracing::warn!("some replicas did not stop in time");
        }
        hosted.keys().for_each(|range| self.remove(*range));
        let registry = self.clone();
        let ended = stopping.run(move || {
            registry.flush(&hosted, deadline);
            registry.inner.store.stop();
        });
        if ended.await.is_err() {
            tracing::warn!(
                "storage did not shut down cleanly; it will be recovered at the next start"
            );
        }
    }

    /// Flushes the memtables, so that the next start replays little. Begins no further flush after
    /// `deadline`. Blocks.
    fn flush(&self, hosted: &BTreeMap<RangeId, Arc<HostedReplica>>, deadline: Deadline) {
        for hosted in hosted.values() {
            if let Err(error) = jobs::flush(&hosted.engine, deadline) {
                tracing::warn!(
                    range = %hosted.group.range,
                    %error,
                    "cannot flush memtables; the next start replays their writes from the journal"
                );
            }
        }
    }
}

/// Starts the threads that apply waits for. Long batches run on few threads at a low priority,
/// so that they do not delay writes to other ranges.
fn apply_pools(workers: &Workers, reactors: usize) -> io::Result<ApplyPools> {
    let long_threads = reactors.div_ceil(REACTORS_PER_LONG_THREAD);
    let reads_max = holdfast_env::squeezed!("reads of apply", APPLY_QUEUE_MAX, 1);
    Ok(ApplyPools {
        reads: workers.pool("apply-reads", reactors * APPLY_READS_THREADS, reads_max)?,
        long: workers.pool_with_priority(
            "apply-long",
            Priority::Background,
            long_threads,
            APPLY_QUEUE_MAX,
        )?,
        bulk: workers.pool_with_priority(
            "apply-bulk",
            Priority::Low,
            BULK_THREADS,
            APPLY_QUEUE_MAX,
        )?,
    })
}

fn parse_range(descriptor: &ReplicaDescriptor) -> Result<RangeDescriptor, RegistryError> {
    let range = descriptor.range.clone().unwrap_or_default();
    RangeDescriptor::try_from(range).map_err(|e| RegistryError::Invalid(e.to_string()))
}

//! Dependencies that a replica gets from its node: storage, network, clocks and threads.
//!
//! To *apply* is to execute a batch of committed log entries on the replica's storage engine.

use std::fmt;
use std::sync::Arc;

use holdfast_env::{Clock, Disk, Entropy};
use holdfast_journal::Journal;
use holdfast_lsm::Engine;
use holdfast_runtime::{Handle, Pool};
use holdfast_watch::WatchHistory;

use crate::admission::Admission;
use crate::append_batcher::AppendBatcher;
use crate::awake::AwakeRanges;
use crate::confirmation::ReadConfirmer;
use crate::peers::Peers;
use crate::split::SplitHost;

/// The environment and the shared parts of the node that a replica runs on.
#[derive(Clone)]
pub struct Deps {
    /// The write-ahead log that all replicas of the node share. This replica's log must exist in
    /// it.
    pub journal: Arc<Journal>,
    /// Batches the journal appends, and their completions, of all replicas on this `reactor`.
    pub append_batcher: AppendBatcher,
    /// Batches the confirmations of their linearizable reads.
    pub read_confirmer: ReadConfirmer,
    /// The replica's storage engine, opened with this journal's durable position.
    pub engine: Arc<Engine>,
    /// The connections to other nodes.
    pub peers: Arc<dyn Peers>,
    /// Access to the other half of a split range (shard) on this node, and to the node's map of all
    /// ranges.
    pub split_host: Arc<dyn SplitHost>,
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    /// Files, for staging snapshots.
    pub disk: Arc<dyn Disk>,
    /// The single-threaded runtime that all tasks of the replica run on.
    pub reactor: Handle,
    /// Threads for reads that wait for the disk.
    pub pool: Pool,
    /// Threads for the files of snapshots that arrive.
    pub transfer_pool: Pool,
    /// Threads for work that apply waits for.
    pub apply_pools: ApplyPools,
    /// The node's budget of bytes in flight.
    pub admission: Arc<Admission>,
    /// The ranges of the node that do not sleep while they are idle.
    pub awake_ranges: Arc<AwakeRanges>,
    /// The cache of past changes, shared by the watches of all replicas of the node.
    pub watch_history: Arc<WatchHistory>,
    /// Called when the engine may have work to do (flush, compaction). Must return at once.
    pub engine_work: Arc<dyn Fn() + Send + Sync>,
    /// Called when the disk can no longer be trusted: must exit the process.
    pub fatal: FatalHook,
    /// Called when a read has failed at a bad sector. The replica runs until it is replaced.
    pub bad_sector: BadSectorHook,
}

/// Reports a bad sector in the files of a replica, with a description.
pub type BadSectorHook = Arc<dyn Fn(&str) + Send + Sync>;

/// Threads of [`ApplyPools::bulk`]. They bound the memory of such batches however many keyspaces
/// there are. A range uses one at a time, so it never makes another wait by itself.
pub const BULK_THREADS: usize = 2;

/// Threads that apply waits for. No client's read runs there, or slow reads would hold
/// up every write.
#[derive(Clone, Debug)]
pub struct ApplyPools {
    /// Reads keys that a batch needs and that are not in memory.
    pub reads: Pool,
    /// Applies batches that touch many keys.
    pub long: Pool,
    /// Applies batches that can take seconds and much memory, such as an etcd transaction in a
    /// keyspace that has raised its limit on deleted keys or on operations.
    pub bulk: Pool,
}

impl ApplyPools {
    /// Returns pools without threads, for simulation: jobs run on the caller, at once.
    pub fn inline() -> Self {
        Self { reads: Pool::inline(), long: Pool::inline(), bulk: Pool::inline() }
    }
}

/// Exits the process (in tests: records that it would have exited).
#[derive(Clone)]
pub struct FatalHook(Arc<dyn Fn(&str) + Send + Sync>);

impl FatalHook {
    /// A hook that calls `hook` with the reason.
    pub fn new(hook: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self(Arc::new(hook))
    }

    /// Reports that the process cannot continue.
    pub(crate) fn call(&self, reason: &str) {
        tracing::error!(reason, "unrecoverable error; the process will exit");
        (self.0)(reason);
    }
}

impl fmt::Debug for FatalHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FatalHook")
    }
}

//! The dependencies that a node injects into its gateway: its replicas, transport, clock and
//! limits.
//!
//! The *gateway* routes client requests to replicas. A *range* is a shard of a keyspace, and the
//! *map* is this node's copy of the list of nodes, keyspaces and ranges.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::{Clock, Entropy};
use holdfast_model::{KeyspaceId, NodeId, RangeId};
use holdfast_replica::Replica;
use holdfast_runtime::account::Accounts;
use holdfast_runtime::{BoxFuture, Pool, Tasks};
use holdfast_wire::peer::v1::KeyspacePort;
use holdfast_wire::v1::Availability;

use crate::audit::Audit;
use crate::disk::DiskReader;
use crate::forward::ForwardSender;
use crate::limits::Limits;
use crate::map::MapCache;
use crate::monitoring::DiskFigures;
use crate::roles::Roles;
use crate::types::{ApiError, ClusterAdmin, HistoryPoint, Observer, Usage};
use crate::users::Settings;
use crate::watch_budget::WatchBudget;

/// The services of the node that the gateway needs.
pub trait LocalNode: Send + Sync + Debug + 'static {
    /// This node; id 0 before it belongs to a cluster.
    fn node(&self) -> NodeId;

    /// This node's replica of `range`, if it hosts one. Every request needs it, so it must be a
    /// lookup in memory.
    fn replica(&self, range: RangeId) -> Option<Replica>;

    /// Returns the newest revision and time that removed replicas of `range` reached on this node.
    /// Clients may have seen it, so later reads must not be older. It is returned only once. Cost:
    /// one atomic load if there is none.
    fn take_last_point(&self, _range: RangeId) -> Option<HistoryPoint> {
        None
    }

    /// Checks that the node accepts requests now.
    ///
    /// # Errors
    /// [`ApiError::NotReady`] while it starts, is empty, or drains.
    fn check_serving(&self) -> Result<(), ApiError>;

    /// The cluster version, which enables formats and features, as far as this node knows it. All
    /// nodes support it.
    fn version(&self) -> u32 {
        0
    }

    /// The cluster version that all nodes are known to have activated. It may lag
    /// [`Self::version`]. Data that every replica must understand may use only its formats.
    fn common_version(&self) -> u32 {
        0
    }

    /// The wall time on which most nodes agree; `None` while they do not.
    fn agreed_wall(&self) -> Option<Duration> {
        None
    }

    /// The requests that `range` can serve, as far as this node knows: for example all of them, no
    /// writes that add data, or none that need a quorum.
    fn availability(&self, _range: RangeId) -> Availability {
        Availability::Unspecified
    }

    /// Whether this node has a replica of `range` that is corrupt or cannot run.
    fn has_failed(&self, _range: RangeId) -> bool {
        false
    }

    /// The size of this node's replica of `range` in memory and on disk.
    fn stored_bytes(&self, _range: RangeId) -> Option<u64> {
        None
    }

    /// The space on the disk, as last measured.
    fn disk_figures(&self) -> DiskFigures {
        DiskFigures::default()
    }

    /// Checks that the threads of the node respond. The error names one that does not.
    fn liveness(&self) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    /// Whether the disk of this node has written nothing for a moment although data waits.
    fn is_disk_stalled(&self) -> bool {
        false
    }

    /// The percentage of their rate that backups may use now; less than 100 while writes are slow.
    fn background_percent(&self) -> u64 {
        100
    }

    /// Whether this node is about to transfer the leadership of `range` to one with more disk
    /// space.
    fn is_transferring_for_space(&self, _range: RangeId) -> bool {
        false
    }

    /// Whether `node` has too little disk space to load a keyspace from a backup or from etcd, as
    /// last reported.
    fn refuses_imports(&self, _node: NodeId) -> bool {
        false
    }

    /// The error that lists the full disks for which the replica of `range` rejects writes that add
    /// data.
    fn full_disks(&self, _range: RangeId) -> ApiError {
        ApiError::DisksFull { bytes: vec![self.node()], inodes: Vec::new() }
    }

    /// The space that `keyspace` uses, if it has a quota.
    fn usage(&self, _keyspace: KeyspaceId) -> Option<Usage> {
        None
    }

    /// Whether `range` accepts writes that add data again, after a local replica has just rejected
    /// one because of a quota.
    fn accepts_writes_again(&self, _range: RangeId) -> bool {
        false
    }

    /// The client ports of `node` that other protocols, such as etcd's, are served on, each with
    /// its default keyspace. The main one is first; `None` if they are not known.
    fn ports(&self, _node: NodeId) -> Option<Vec<KeyspacePort>> {
        None
    }
}

/// The parts of a [`Gateway`](crate::api::Gateway).
#[derive(Clone)]
pub struct GatewayParts {
    pub local: Arc<dyn LocalNode>,
    pub map: Arc<MapCache>,
    /// Forwards operations to other nodes.
    pub forward: Arc<dyn ForwardSender>,
    /// Administers the cluster: bootstrap, keyspaces, leadership, users.
    pub admin: Arc<dyn ClusterAdmin>,
    /// The node's copy of the cluster's users, with what they may do.
    pub roles: Arc<Roles>,
    /// Counts requests for metrics.
    pub observer: Arc<dyn Observer>,
    /// The audit log; `None` if no request is to be recorded.
    pub audit: Option<Arc<Audit>>,
    /// Limits of requests; validated.
    pub limits: Limits,
    /// Settings for the users of keyspaces.
    pub users: Settings,
    /// The resources that each keyspace uses on this node.
    pub accounts: Accounts,
    /// The memory for open watches.
    pub watch_budget: WatchBudget,
    /// Rate at which the replicas of this node are read for backups.
    pub backup_bytes_per_second: u64,
    /// Threads that may block, used only for the reads of requests from disk.
    pub disk: Arc<DiskReader>,
    /// Threads that hash passwords, up to [`HASH_THREADS_MAX`](crate::users::HASH_THREADS_MAX).
    pub password_pool: Pool,
    /// Runs the work on transactions that outlives requests. It must stop only after the replicas.
    pub tasks: Tasks,
    /// The clock, for latencies and the ages of tokens.
    pub clock: Arc<dyn Clock>,
    /// Randomness, for lease ids, owners of locks and jitter.
    pub entropy: Arc<dyn Entropy>,
    /// Host names by which the HTTP port can be reached, besides the addresses in the map.
    pub http_names: Vec<String>,
}

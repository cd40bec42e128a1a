//! The traits through which this crate, the cluster's control plane, uses the rest of the node.
//!
//! The server implements these traits. The control loops see nothing else of the node, so that
//! tests can run them without sockets and disks. For example, to move a replica from node 1 to node
//! 4, the loops have node 4 create an empty one (`PeerTransport`). Once node 1's replica has left
//! its Raft group, node 1 destroys it (`LocalReplicas`).
//!
//! A *range* is a shard that one Raft group replicates, and *range 0* stores the cluster's
//! metadata. `HostedReplica` is a running replica on this node, and a `GroupId` names a range and
//! one of its replicas. The *journal* is the write-ahead log that holds the Raft logs of all of
//! them. The *cluster map* lists the nodes, ranges and replicas. The *cluster version* determines
//! which formats and features the nodes use.
//!
//! A *recovery* overrides Raft after a range has permanently lost its majority. The remaining nodes
//! report their replicas (*survey*), stop exchanging that range's Raft messages (*hold*), and make
//! the replica with the newest log its only member (*force*).
//!
//! Some imported messages:
//! * `Room` is a level of free disk space: `Unspecified` (enough), `Scarce` or `None` (full).
//!   `Delays` are the latencies by which nodes choose leaders.
//! * `CutStepRequest` is a step in choosing a consistent state of all ranges for a backup.
//! * `DigestRequest` requests a hash of a replica, to compare it with the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use holdfast_env::{Clock, Entropy};
use holdfast_gateway::MapCache;
use holdfast_model::{ClusterId, NodeId, RangeId, ReplicaId, Splits, StoreId, millis};
use holdfast_placement::Traffic;
use holdfast_replica::{GroupId, HostedReplica};
use holdfast_runtime::Pool;
use holdfast_runtime::account::Accounts;
use holdfast_wire::peer::v1::{
    CreateReplicaRequest, CutStepRequest, CutStepResponse, DigestRequest, DigestResponse,
    FoundRequest as BootstrapRequest, FoundResponse as BootstrapResponse, HandshakeResponse,
    JoinRequest, JoinResponse, NodeReport, OverQuota, RangeSize, ReadMapRequest, ReportRequest,
    Room, TransferLeadershipRequest, TransferLeadershipResponse,
};
use holdfast_wire::peer::v1::{
    Delays, EmptyRange, EntryId, ForcedRange, RecoverRequest, RecoverResponse, RecoveryRecord,
    ReplicaSurvey,
};
use holdfast_wire::system::v1::{
    FoundingPlan as BootstrapPlan, KnownNode, RemovedReplica, ReplicaDescriptor,
};
use holdfast_wire::v1::{self, MapResponse};

use crate::skew::ClockSkew;
use crate::versions::Versions;

/// The dependencies of [`System`](crate::System), the node's control plane: the loops that
/// bootstrap the cluster, and move, split and check its ranges.
#[derive(Clone)]
pub struct SystemDeps {
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
    /// The node's identity and other small files.
    pub files: Arc<dyn NodeFiles>,
    /// The cluster versions that the node supports, and the one it is at.
    pub versions: Versions,
    /// The addresses, zone and weight the node advertises.
    pub description: v1::Node,
    /// Whether the client address in it was configured to be advertised. If not, it is the one at
    /// which the node listens.
    pub is_client_address_set: bool,
    /// The connections to other nodes.
    pub transport: Arc<dyn PeerTransport>,
    /// The replicas.
    pub registry: Arc<dyn LocalReplicas>,
    /// The same replicas, with the operations that a recovery from a lost majority needs.
    pub recovering: Arc<dyn RecoveringReplicas>,
    /// The load of the node's reactors (the threads that run replicas) and ranges.
    pub loads: Arc<dyn LoadMonitor>,
    /// The node's copy of the cluster map.
    pub map: Arc<MapCache>,
    /// Threads that may wait for a disk.
    pub pool: Pool,
    /// The accounts in which the retained bytes of keyspaces are recorded.
    pub accounts: Accounts,
    /// Whether leaders are moved to spread them.
    pub balance_leaders: bool,
    /// Time for which a node must be unreachable before its replicas are re-created elsewhere.
    pub dead_after: Duration,
    /// Time after which every lease of a leader has expired, with a margin for clock drift.
    pub lease_max: Duration,
    /// Peer addresses that an empty node probes for an existing cluster.
    pub seeds: Vec<String>,
    /// Peer addresses of the nodes that bootstrap a cluster without a command. They are among the
    /// seeds.
    pub founders: Vec<String>,
    /// Settings of consistency checks.
    pub checks: CheckOptions,
    /// The time for which a node may use its cached users after range 0 last confirmed them; `None`
    /// = without limit.
    pub auth_staleness_max: Option<Duration>,
    /// Returns the certificates that the node presents now.
    pub certificates: Arc<dyn Fn() -> Vec<CertificateExpiry> + Send + Sync>,
}

/// The configuration section of a certificate, and its last valid second since the Unix epoch.
pub type CertificateExpiry = (&'static str, u64);

/// The settings of consistency checks, which compare the replicas of a range.
#[derive(Clone, Copy, Debug)]
pub struct CheckOptions {
    /// Bytes that a node reads per second for a comparison.
    pub bytes_per_second: u64,
    /// Time within which each range is compared once; zero = only on command.
    pub interval: Duration,
}

impl CheckOptions {
    /// Returns the bytes that may be read in `time`.
    pub(crate) fn bytes_in(&self, time: Duration) -> u64 {
        self.bytes_per_second.saturating_mul(millis(time)) / 1_000
    }
}

/// The settings that decide whether and how an empty node bootstraps a cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct BootstrapSettings {
    /// Whether the ranges of the default keyspace split, in a bootstrap without a command.
    pub splits: Splits,
    /// Whether a new cluster begins with authentication enabled.
    pub has_auth: bool,
    /// The only cluster that this node may belong to.
    pub expected: Option<ClusterId>,
}

/// The replicas of this node. Errors are texts for operators.
pub trait LocalReplicas: Send + Sync + 'static {
    /// The running replicas, by range. Cost: a reference count.
    fn hosted(&self) -> Arc<BTreeMap<RangeId, Arc<HostedReplica>>>;

    /// The replicas that do not run, each with the reason.
    fn not_running(&self) -> BTreeMap<GroupId, String>;

    /// Those of them that are *retired*: stopped permanently, as after corruption. They are
    /// reported as damaged, so that they are replaced.
    fn retired(&self) -> Vec<GroupId>;

    /// The forked replicas (whose committed history differs from their range's) whose files are
    /// kept, even after their removal, each with the remedy.
    fn forked(&self) -> Vec<(GroupId, String)> {
        Vec::new()
    }

    /// The replicas with a bad sector, each with the error. They vote until they are replaced.
    fn unreadable(&self) -> BTreeMap<GroupId, String>;

    /// All replicas with a log on this node, whether or not they run.
    fn replicas_with_log(&self) -> Vec<GroupId>;

    /// Returns a guard to hold while a request to create replicas is processed. It only has to be
    /// kept alive: until it is dropped, a replica that is destroyed after this call cannot be
    /// created again, so the request cannot revive it.
    fn begin_creation(&self) -> Box<dyn Send + Sync>;

    /// Creates replicas; those that exist are left alone. After an error some may exist: repeat the
    /// call.
    fn create(&self, replicas: Vec<ReplicaDescriptor>) -> BoxFuture<'_, Result<(), String>>;

    /// Permanently destroys a replica with its data. After an error it may still exist: retry.
    fn destroy(&self, group: GroupId) -> BoxFuture<'_, Result<(), String>>;

    /// Returns the highest id noted by [`LocalReplicas::note_removed`] for `range`.
    fn highest_removed(&self, range: RangeId) -> Option<ReplicaId>;

    /// Notes durably that a replica was removed, whether or not it exists here. From then on no
    /// replica of its range with this id or a lower one is created here, however late the request.
    /// After an error it may be noted: repeat the call.
    fn note_removed(&self, group: GroupId) -> BoxFuture<'_, Result<(), String>>;

    /// Free disk space as one of three levels: enough, scarce or none.
    fn space_level(&self) -> Room;

    /// Details of the disk space for data. Cost: a few atomic loads.
    fn disk_status(&self) -> DiskStatus;

    /// The recent time of a journal sync; `None` while it is not known.
    fn sync_time(&self) -> Option<Duration> {
        None
    }

    /// Bytes that the journal takes, and the most that it may take.
    fn journal_bytes(&self) -> (u64, u64);
}

/// The replicas of this node during a recovery. A change must be awaited to its end, and can be
/// repeated after an error. Errors are texts for operators.
pub trait RecoveringReplicas: Send + Sync + 'static {
    /// Describes every replica, except for [`ReplicaSurvey::distrusted`].
    fn survey(&self) -> BoxFuture<'_, Vec<ReplicaSurvey>>;

    /// Returns the highest replica of each range that was removed from this node.
    fn removed(&self) -> Vec<RemovedReplica>;

    /// Restarts the replicas that the stored *fence* covers, so that no earlier message reaches
    /// them. The fence is the record by which this node refuses lost nodes and earlier recovery
    /// attempts.
    /// Each is restarted once until [`RecoveringReplicas::end_hold`].
    fn hold(&self) -> BoxFuture<'_, Result<(), String>>;

    /// Notes that the fence is released.
    fn end_hold(&self);

    /// Makes a replica the only member of its range. Returns the entry of that membership; `None`
    /// if its log is older than `range` says.
    fn force(&self, range: ForcedRange) -> BoxFuture<'_, Result<Option<EntryId>, String>>;

    /// Creates the only replica of a range, and returns the entry of its membership.
    fn create_empty(&self, range: EmptyRange) -> BoxFuture<'_, Result<EntryId, String>>;

    /// Destroys a replica and notes it as removed, whether or not it exists.
    fn discard(&self, group: GroupId) -> BoxFuture<'_, Result<(), String>>;
}

/// The load of this node in the last minute, on which splits and placement depend. Shares are in
/// thousandths. All methods are called for each report, about once a second, and must not block.
pub trait LoadMonitor: Send + Sync + 'static {
    /// Returns the busy share of the least busy reactor; `None` before a whole minute has passed.
    fn idlest_busy_milli(&self) -> Option<u32>;

    /// Returns the load of the ranges that got requests.
    fn ranges(&self) -> BTreeMap<RangeId, RangeLoad>;

    /// Returns the part of the cluster's traffic that this `node` has served, including that of
    /// ranges which it no longer has; `None` before a whole minute has passed.
    fn traffic(&self, node: NodeId) -> Option<Traffic>;
}

/// The load of one range in the last minute, in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeLoad {
    /// The busy share of the reactor that runs its replica.
    pub reactor_busy_milli: u32,
    /// Its share of the requests to all ranges of that reactor.
    pub reactor_share_milli: u32,
    /// The [`holdfast_model::smaller_half_milli`] of a sample of its requests; `None` if unknown.
    pub parted_requests_milli: Option<u32>,
}

/// The disk space and disk health of this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskStatus {
    /// Bytes that can be written before writes that add data are rejected; `None` before the disk
    /// is first polled.
    pub room_bytes: Option<u64>,
    /// Free bytes on the disk.
    pub available_bytes: u64,
    /// Free inodes, if the disk is short of them rather than of bytes.
    pub scarce_inodes: Option<u64>,
    /// Free inodes from which a disk that had none left accepts writes again.
    pub recover_above_inodes: u64,
    /// Free bytes from which a disk that was full accepts writes again.
    pub recover_above_bytes: u64,
    /// Whether writes are rejected because the journal is full.
    pub is_journal_full: bool,
    /// Whether the Raft logs do not advance because the journal is full.
    pub do_logs_stand_still: bool,
    /// The time for which they have not advanced, for that reason or because the disk hangs.
    pub stalled_for: Duration,
    /// Whether the disk does not respond.
    pub does_disk_hang: bool,
    /// Whether the disk has been unresponsive briefly. The node then keeps its leaderships, but
    /// accepts no more.
    pub is_disk_stalled: bool,
    /// Whether a memtable cannot be flushed, or could not until recently.
    pub do_flushes_fail: bool,
}

impl DiskStatus {
    /// Describes a full disk: what it lacks, and how much of that it needs.
    pub fn shortage(&self) -> String {
        if let Some(free) = self.scarce_inodes {
            let needed = self.recover_above_inodes;
            return format!("disk full ({free} inodes free) until {needed} inodes are free");
        }
        let free = self.available_bytes / 1_000_000;
        let needed = self.recover_above_bytes.div_ceil(1_000_000);
        format!("disk full ({free} MB free) until {needed} MB are free")
    }
}

/// The small files of this node: its identity, its copy of the map, its version, the plan of a
/// bootstrap. Methods that return a [`Result`] block for the disk.
pub trait NodeFiles: Send + Sync + 'static {
    /// The cluster and the id of this node; `None` before it belongs to a cluster.
    fn membership(&self) -> Option<(ClusterId, NodeId)>;

    /// The id of the data directory.
    fn store(&self) -> StoreId;

    /// Makes this node a member of `cluster`, durably. Repeating this changes nothing.
    ///
    /// # Errors
    /// It belongs to another one, or a disk operation failed.
    fn join(&self, cluster: ClusterId, node: NodeId) -> Result<(), String>;

    /// Whether this node has joined a running cluster, and has not been ready since.
    ///
    /// # Errors
    /// A disk operation failed.
    fn is_newcomer(&self) -> Result<bool, String>;

    /// Stores that durably. Repeating this changes nothing.
    ///
    /// # Errors
    /// A disk operation failed; try again.
    fn set_newcomer(&self, is_newcomer: bool) -> Result<(), String>;

    /// The peer addresses of all nodes that this one has contacted or learned of.
    fn known_addresses(&self) -> Vec<String>;

    /// The latest start of each node that this one has contacted or learned of.
    fn known_nodes(&self) -> Vec<KnownNode>;

    /// The nodes that recoveries have declared lost, and the fence of an unfinished one. Cost: a
    /// reference count.
    fn recovery(&self) -> Arc<RecoveryRecord>;

    /// Replaces that record durably; the node then acts by it. Calls must not overlap.
    ///
    /// # Errors
    /// A disk operation failed: the node acts by the old record until it restarts.
    fn store_recovery(&self, record: RecoveryRecord) -> Result<(), String>;

    /// Replaces the copy of the map for the next start.
    ///
    /// # Errors
    /// A disk operation failed; the old copy is still there.
    fn save_map(&self, map: &MapResponse) -> Result<(), String>;

    /// Reads the plan of a bootstrap that was begun here and is not finished.
    ///
    /// # Errors
    /// It cannot be read.
    fn load_bootstrap_plan(&self) -> Result<Option<BootstrapPlan>, String>;

    /// Stores the plan of a bootstrap durably.
    ///
    /// # Errors
    /// A disk operation failed: nothing was begun.
    fn save_bootstrap_plan(&self, plan: &BootstrapPlan) -> Result<(), String>;

    /// Removes the plan of a bootstrap that is finished.
    ///
    /// # Errors
    /// A disk operation failed: the next start finishes the bootstrap again.
    fn delete_bootstrap_plan(&self) -> Result<(), String>;

    /// Raises this node to the cluster version `version`, durably and irreversibly.
    ///
    /// # Errors
    /// A disk operation failed. Nothing that `version` allows may be written; try again.
    fn raise_version(&self, version: u32) -> Result<(), String>;
}

/// The snapshots that this node could begin now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotSlots {
    /// Snapshots it could receive.
    pub incoming: u32,
    /// Snapshots it could send.
    pub outgoing: u32,
}

/// The nodes that this node and its peers cannot reach over the connections that they open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reachability {
    /// The nodes that this node cannot reach.
    pub unreachable: BTreeSet<NodeId>,
    /// All other nodes, each with those that it cannot reach; `None` if its release does not report
    /// them.
    pub reported: BTreeMap<NodeId, Option<BTreeSet<NodeId>>>,
}

/// A pending response from another node. The outer error means that the request could not be sent,
/// and the inner one that no response arrived.
pub type PendingResponse<T> = Result<BoxFuture<'static, Result<T, String>>, String>;

/// The response stream of a node that reads one of its replicas. Dropping it cancels the read.
/// Errors are texts for operators, and are empty if the node does not know the request.
pub type DigestStream = BoxStream<'static, Result<DigestResponse, String>>;

/// The connections to the other nodes: their state, and the requests that are sent over them.
/// Errors are texts for operators.
pub trait PeerTransport: Send + Sync + 'static {
    /// Keeps connections to `nodes` with these addresses, and to no others.
    fn set_nodes(&self, nodes: &BTreeMap<NodeId, String>);

    /// The offset of this node's wall clock from theirs; `None` while none of theirs is known.
    fn clock_skew(&self) -> Option<ClockSkew> {
        None
    }

    /// The wall time on which the nodes agree; `None` while too few do.
    fn agreed_wall(&self) -> Option<Duration> {
        None
    }

    /// The nodes that currently respond.
    fn connected(&self) -> Vec<NodeId>;

    /// Whether `node` currently responds.
    fn is_connected(&self, node: NodeId) -> bool;

    /// Whether `node` has been unreachable for longer than a transient failure lasts.
    fn is_away(&self, node: NodeId) -> bool;

    /// The time for which `node` has been unreachable, at most since this node learned of it;
    /// `None` if it responds or is unknown.
    fn unreachable_for(&self, node: NodeId) -> Option<Duration>;

    /// The time since `node` last responded to this node or was accepted by it, at most that since
    /// this node started. The map need not have it.
    fn unheard_for(&self, node: NodeId) -> Duration;

    /// The time for which `node` has responded without interruption; `None` if it is unreachable.
    fn connected_for(&self, node: NodeId) -> Option<Duration>;

    /// The snapshots that this node could begin to receive and to send now.
    fn free_slots(&self) -> SnapshotSlots;

    /// Whether `node` responds and [can lead more](PeerRequestHandler::can_lead_more). Cost: a
    /// round trip on a new connection.
    fn can_lead_more(&self, node: NodeId) -> BoxFuture<'_, bool>;

    /// Whether another node has reached this one since its start.
    fn is_reached(&self) -> bool;

    /// The level of free disk space of `node`, as last reported; enough if it has reported none.
    fn space_level(&self, node: NodeId) -> Room;

    /// Whether inodes limit that space, as last reported.
    fn lacks_inodes(&self, _node: NodeId) -> bool {
        false
    }

    /// Whether the disk of `node` hangs or its logs have stalled, as last reported. Nodes of an
    /// earlier release do not report it.
    fn does_disk_hang(&self, node: NodeId) -> bool;

    /// Whether `node` cannot flush, as last reported. Nodes of an earlier release do not report it.
    fn do_flushes_fail(&self, node: NodeId) -> bool;

    /// The nodes that this node and its peers cannot reach, as last reported.
    fn reach(&self) -> Reachability;

    /// The recent round trips to the other nodes, including those that are unreachable now.
    fn round_trips(&self) -> Vec<v1::RoundTrip> {
        Vec::new()
    }

    /// The delays that the other nodes have last published. Nodes before version 0.4.0 have none.
    fn delays(&self) -> BTreeMap<NodeId, Delays> {
        BTreeMap::new()
    }

    /// Sets the delays of this node, which the other nodes get with its next ping.
    fn publish_delays(&self, _delays: Delays) {}

    /// The sizes of ranges led by other nodes, as last reported.
    fn sizes(&self) -> BTreeMap<RangeId, RangeSize>;

    /// Sets the sizes of the ranges led here, which the other nodes get with their next request.
    fn publish_sizes(&self, sizes: Vec<RangeSize>);

    /// The keyspaces that have to yield disk space on the other nodes that respond.
    fn over_quota(&self) -> Vec<(NodeId, OverQuota)>;

    /// Sets the keyspaces that have to yield disk space here, which the other nodes get with this
    /// node's next ping.
    fn publish_over_quota(&self, keyspaces: Vec<OverQuota>);

    /// Asks the node at `address` for its identity, without joining anything.
    fn probe<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<HandshakeResponse, String>>;

    /// Asks a member of this cluster for its identity. No other node may respond in its place.
    fn probe_member<'a>(
        &'a self,
        node: NodeId,
        address: &'a str,
    ) -> BoxFuture<'a, Result<HandshakeResponse, String>>;

    /// Records that `node` responds at `address`, as a fallback for the address from
    /// [`PeerTransport::set_nodes`].
    fn note_address(&self, node: NodeId, address: &str);

    /// The map revisions that the reachable nodes last reported, each with the node's address.
    fn map_revisions(&self) -> Vec<(u64, String)>;

    /// Asks the node at `address` for its copy of the map.
    fn read_map(&self, address: &str, request: ReadMapRequest) -> PendingResponse<MapResponse>;

    /// Asks the node at `address` to take part in bootstrapping a cluster.
    fn bootstrap(
        &self,
        address: &str,
        request: BootstrapRequest,
    ) -> PendingResponse<BootstrapResponse>;

    /// Asks the node at `address` to admit this empty node to its cluster.
    fn join(&self, address: &str, request: JoinRequest) -> PendingResponse<JoinResponse>;

    /// Asks the node at `address` to execute a step of a recovery. Errors are empty if it does not
    /// know the request.
    fn recover(&self, address: &str, request: RecoverRequest) -> PendingResponse<RecoverResponse>;

    /// Requests the report of `node`, and waits until it arrives or the node becomes unreachable.
    /// After a response, the connection is kept for the next request.
    fn report(&self, node: NodeId, request: ReportRequest) -> PendingResponse<NodeReport>;

    /// Sends a step of a cut to `node`. The connection is kept for the next one.
    fn cut_step(&self, node: NodeId, request: CutStepRequest) -> PendingResponse<CutStepResponse>;

    /// Asks `node` for its status.
    fn status(&self, node: NodeId, request: ReportRequest) -> PendingResponse<v1::StatusResponse>;

    /// Closes the connections that were kept for reports.
    fn close_report_connections(&self);

    /// Asks `node` for the digests of a replica.
    ///
    /// # Errors
    /// The request cannot be sent.
    fn digest(&self, node: NodeId, request: DigestRequest) -> Result<DigestStream, String>;

    /// Asks `node` to create replicas.
    fn create_replicas(&self, node: NodeId, request: CreateReplicaRequest) -> PendingResponse<()>;

    /// Asks `node` to transfer the leadership of a range that it leads.
    fn transfer_leadership(
        &self,
        node: NodeId,
        request: TransferLeadershipRequest,
    ) -> PendingResponse<TransferLeadershipResponse>;

    /// Stops this node, because its binary is too old for the cluster.
    fn outdated(&self, problem: String);
}

/// Executes the requests of other nodes to this control plane. The transport calls it.
pub trait PeerRequestHandler: Send + Sync + 'static {
    /// Gives this node its identity and replicas, if it is empty.
    fn bootstrap(&self, request: BootstrapRequest) -> BoxFuture<'static, BootstrapResponse>;

    /// Admits an empty node to the cluster, or returns the reason why not.
    fn join(&self, request: JoinRequest) -> BoxFuture<'static, JoinResponse>;

    /// Executes a step of a recovery. An error says why it was refused or has failed.
    fn recover(
        &self,
        request: RecoverRequest,
    ) -> BoxFuture<'static, Result<RecoverResponse, String>>;

    /// Returns this node's report.
    fn report(&self) -> NodeReport;

    /// Executes a step of a cut.
    fn cut_step(&self, request: CutStepRequest) -> BoxFuture<'static, CutStepResponse>;

    /// Reads a replica of this node and returns its digests.
    fn digest(&self, request: DigestRequest) -> DigestStream;

    /// Returns why `node` must never take part again: it was removed. A node that is not known
    /// (yet) is not refused.
    fn refusal(&self, node: NodeId) -> Option<String>;

    /// Creates replicas; those that exist are left alone. An error says why it refuses.
    fn create_replicas(
        &self,
        request: CreateReplicaRequest,
    ) -> BoxFuture<'static, Result<(), String>>;

    /// Returns the revision of range 0 that this node's copy of the map reflects.
    fn map_revision(&self) -> u64;

    /// Returns this node's copy of the map.
    fn cluster_map(&self) -> MapResponse;

    /// Whether this node can accept leaderships: it is not about to stop, and its disk responds.
    /// A successor that cannot save its vote leaves a range without a leader until it can.
    fn can_lead_more(&self) -> bool;

    /// Returns the settings that decide whether this node takes part in a bootstrap.
    fn bootstrap_settings(&self) -> BootstrapSettings;

    /// Transfers the leadership of a range that this node leads.
    fn transfer_leadership(
        &self,
        request: TransferLeadershipRequest,
    ) -> BoxFuture<'static, TransferLeadershipResponse>;
}

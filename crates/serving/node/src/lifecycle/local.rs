//! Implements [`LocalNode`], through which the gateway (the request router) reaches this node's
//! replicas and reads its health, disk space and quotas.
//!
//! A *range* is a shard of a keyspace. [`Room`] is the level of free disk space, and `Room::None`
//! means that the disk is full.

use std::sync::Arc;
use std::time::Duration;

use holdfast_cluster::{NodePhase, System};
use holdfast_gateway::api::{ApiError, HistoryPoint, LocalNode, Usage};
use holdfast_gateway::monitoring::DiskFigures;
use holdfast_health::DISK_HANGS;
use holdfast_model::{KeyspaceId, NodeId, RangeId};
use holdfast_replica::Replica;
use holdfast_runtime::{BoxFuture, Deadline, Reactors};
use holdfast_wire::peer::v1::{KeyspacePort, Room};
use holdfast_wire::v1::Availability;

use crate::peers::Transport;
use crate::registry::Registry;

/// A reactor thread fails the liveness check if it does not run a task within this time.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(5);

/// The node as the router's [`LocalNode`].
#[derive(Clone)]
pub(super) struct ThisNode {
    /// The local replicas.
    pub(super) registry: Registry,
    /// The cluster's control loops, with this node's own ID and phase.
    pub(super) system: Arc<System>,
    pub(super) transport: Transport,
    /// The threads that run replicas and serve connections.
    pub(super) reactors: Reactors,
}

impl std::fmt::Debug for ThisNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ThisNode").finish_non_exhaustive()
    }
}

impl LocalNode for ThisNode {
    fn node(&self) -> NodeId {
        self.system.own.id()
    }

    fn replica(&self, range: RangeId) -> Option<Replica> {
        self.registry.replica(range)
    }

    /// Returns, only once, the revision and time that a replica of `range` had reached when it left
    /// this node. Clients may have seen that state, so later reads must not be older.
    fn take_last_point(&self, range: RangeId) -> Option<HistoryPoint> {
        let point = self.registry.take_last_point(range)?;
        Some(HistoryPoint { revision: point.revision, clock_ms: point.clock_ms })
    }

    /// Checks that this node can serve requests.
    fn check_serving(&self) -> Result<(), ApiError> {
        match self.system.own.phase() {
            // The disk has hung for so long that clients have to use other nodes.
            NodePhase::Serving if self.registry.has_disk_timed_out() => {
                Err(ApiError::NotReady(format!("{DISK_HANGS} on this node; use another node")))
            }
            NodePhase::Serving => Ok(()),
            NodePhase::Empty => {
                // Describes what the node waits for in order to join.
                let reason = self.system.own.wait_reason().map(|reason| format!(": {reason}"));
                let reason = reason.unwrap_or_default();
                Err(ApiError::NotReady(format!(
                    "this node does not belong to a cluster yet{reason}"
                )))
            }
            state => Err(ApiError::NotReady(format!("this node is {}", state.name()))),
        }
    }

    /// Returns the *cluster version* that this node is at, which enables formats and features.
    fn version(&self) -> u32 {
        self.system.upgrades.cluster_version()
    }

    /// Returns the version that all nodes are known to have reached.
    fn common_version(&self) -> u32 {
        self.system.upgrades.common_version()
    }

    /// Returns the wall time on which the nodes agree.
    fn agreed_wall(&self) -> Option<Duration> {
        self.transport.clock().agreed()
    }

    /// Returns which requests `range` can serve: for example all, or none that need a quorum.
    fn availability(&self, range: RangeId) -> Availability {
        self.system.health.availability_of(range)
    }

    /// Whether this node has a replica of `range` that is corrupt or cannot run.
    fn has_failed(&self, range: RangeId) -> bool {
        self.registry.not_running().keys().any(|group| group.range == range)
    }

    fn stored_bytes(&self, range: RangeId) -> Option<u64> {
        Some(self.registry.hosted().get(&range)?.data_bytes())
    }

    /// Returns whether the disk is full, and the bytes that can be written until it is.
    fn disk_figures(&self) -> DiskFigures {
        let room_bytes = self.registry.room_bytes().unwrap_or_default();
        DiskFigures { is_full: self.registry.space_level() == Room::None, room_bytes }
    }

    fn liveness(&self) -> BoxFuture<'static, Result<(), String>> {
        let reactors = self.reactors.clone();
        Box::pin(async move {
            let spawn_probe =
                |i| holdfast_runtime::spawn_on(reactors.handle(i), std::future::ready(()));
            let probes: Vec<_> = (0..reactors.len()).map(spawn_probe).collect();
            let deadline = Deadline::after(LIVENESS_TIMEOUT);
            for (i, probe) in probes.into_iter().enumerate() {
                let has_run = deadline.limit(probe).await.is_ok_and(|probe| probe.is_ok());
                if !has_run {
                    return Err(format!("reactor {i} is not responding"));
                }
            }
            Ok(())
        })
    }

    /// Whether writes to the disk have made no progress for a moment. If that lasts long, the disk
    /// has timed out, and `check_serving` fails.
    fn is_disk_stalled(&self) -> bool {
        self.registry.is_disk_stalled()
    }

    /// Returns the percentage of their configured rates that snapshots and backups may use now.
    fn background_percent(&self) -> u64 {
        self.transport.background_percent()
    }

    /// Whether the leadership of `range` is about to go to a node with more disk space.
    fn is_transferring_for_space(&self, range: RangeId) -> bool {
        self.system.transfers.is_transferring_for_space(range)
    }

    /// Whether `node` has too little disk space to load a keyspace from a backup or from etcd.
    fn refuses_imports(&self, node: NodeId) -> bool {
        if node == self.node() {
            self.registry.refuses_imports()
        } else {
            self.transport.refuses_imports(node)
        }
    }

    /// Returns the error that lists the full disks for which `range` rejects writes that add data.
    fn full_disks(&self, range: RangeId) -> ApiError {
        self.system.fitness.full_disks(range)
    }

    fn usage(&self, keyspace: KeyspaceId) -> Option<Usage> {
        self.system.quotas.usage(keyspace)
    }

    fn accepts_writes_again(&self, range: RangeId) -> bool {
        self.system.quotas.accepts_writes_again(range)
    }

    fn ports(&self, node: NodeId) -> Option<Vec<KeyspacePort>> {
        self.transport.ports(node)
    }
}

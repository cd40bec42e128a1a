//! The node as its gateway sees it.

use std::sync::Arc;
use std::time::Duration;

use holdfast_cluster::{Phase, System};
use holdfast_gateway::api::{ApiError, LocalNode, Point, Usage};
use holdfast_model::{KeyspaceId, NodeId, RangeId};
use holdfast_replica::Replica;
use holdfast_wire::peer::v1::KeyspacePort;
use holdfast_wire::v1::Availability;

use crate::peers::Transport;
use crate::registry::Registry;

/// The node as the router's [`LocalNode`].
#[derive(Clone)]
pub(super) struct ThisNode {
    pub(super) registry: Registry,
    pub(super) system: Arc<System>,
    pub(super) transport: Transport,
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

    fn take_last_point(&self, range: RangeId) -> Option<Point> {
        let point = self.registry.take_last_point(range)?;
        Some(Point { revision: point.revision, clock_ms: point.clock_ms })
    }

    fn admit(&self) -> Result<(), ApiError> {
        match self.system.own.phase() {
            Phase::Serving => Ok(()),
            Phase::Empty => {
                let reason = self.system.own.awaited().map(|reason| format!(": {reason}"));
                let reason = reason.unwrap_or_default();
                Err(ApiError::NotReady(format!(
                    "this node does not belong to a cluster yet{reason}"
                )))
            }
            state => Err(ApiError::NotReady(format!("this node is {}", state.name()))),
        }
    }

    fn version(&self) -> u32 {
        self.system.upgrades.cluster_version()
    }

    fn common_version(&self) -> u32 {
        self.system.upgrades.common_version()
    }

    fn agreed_wall(&self) -> Option<Duration> {
        self.transport.clock().agreed()
    }

    fn availability(&self, range: RangeId) -> Availability {
        self.system.health.availability_of(range)
    }

    fn is_disk_silent(&self) -> bool {
        self.registry.is_disk_silent()
    }

    fn background_percent(&self) -> u64 {
        self.transport.background_percent()
    }

    fn is_leaving_for_room(&self, range: RangeId) -> bool {
        self.system.transfers.is_leaving_for_room(range)
    }

    fn full_disks(&self, range: RangeId) -> Vec<NodeId> {
        self.system.fitness.full_disks(range)
    }

    fn usage(&self, keyspace: KeyspaceId) -> Option<Usage> {
        self.system.quotas.usage(keyspace)
    }

    fn has_room_again(&self, range: RangeId) -> bool {
        self.system.quotas.has_room_again(range)
    }

    fn ports(&self, node: NodeId) -> Option<Vec<KeyspacePort>> {
        self.transport.ports(node)
    }
}

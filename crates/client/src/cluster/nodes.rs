//! Cluster administration: draining and removing nodes, maintenance mode, and replica moves.
//!
//! A *move* transfers a replica of a range (shard) to another node. To *drain* a node is to move
//! all its replicas away.

use std::time::Duration;

use holdfast_model::{NodeId, RangeId, millis};
use holdfast_wire::v1;

use super::Cluster;
use crate::call::{Kind, Plan, Prefer, Target};
use crate::error::Error;
use crate::method;

/// The replica moves in progress and the membership state of all nodes, as seen by one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Moves {
    /// The ranges that are gaining or losing replicas.
    pub moves: Vec<Move>,
    /// All nodes, including those that were removed.
    pub nodes: Vec<NodeStanding>,
}

/// A change to the set of nodes that host a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Move {
    /// The range.
    pub range: RangeId,
    /// The name of the range's keyspace.
    pub keyspace: String,
    /// The nodes that lose their replica.
    pub from: Vec<NodeId>,
    /// The nodes that gain a replica.
    pub to: Vec<NodeId>,
    /// The reason:
    /// * `damaged`, `lost` or `drain`: a replica is corrupt, or its node has failed or is leaving.
    /// * `missing` or `surplus`: the range has too few or too many replicas.
    /// * `zones` or `balance`: the move spreads replicas more evenly over zones or nodes.
    pub cause: String,
    /// The time of scheduling, in milliseconds since the Unix epoch.
    pub since_ms: u64,
}

/// The membership state of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStanding {
    /// The id of the node.
    pub node: NodeId,
    /// The state: `joining`, `active`, `draining` or `removed`.
    pub state: String,
    /// The maintenance deadline, in milliseconds since the Unix epoch, or 0 if the node is not
    /// in maintenance mode.
    pub maintained_until_ms: u64,
    /// The number of replicas that the node hosts, is about to receive, or has yet to delete.
    pub replicas: u32,
}

impl Cluster {
    /// Returns the replica moves in progress and the membership state of all nodes. The result may
    /// be slightly stale.
    ///
    /// # Errors
    /// Returns [`Error::Unimplemented`] if the responding node runs an older version without this
    /// request.
    pub async fn moves(&self) -> Result<Moves, Error> {
        Ok(self.ask_for_moves().await?.into())
    }

    pub(super) async fn ask_for_moves(&self) -> Result<v1::MovesResponse, Error> {
        let plan = Plan {
            target: Target::Anyone,
            prefer: Prefer::Nearest,
            kind: Kind::Read,
            limit: self.client.limit(),
            waits: false,
        };
        let request = v1::MovesRequest {};
        let response = self.client.inner.call(&method::CLUSTER_MOVES, &request, plan).await;
        response.map_err(|ended| ended.error)
    }

    /// Moves the replica of `range` from the node `from` to the node `to`, or to the most suitable
    /// node.
    ///
    /// Returns once the move is scheduled. Use [`Cluster::moves`] to follow its progress.
    ///
    /// # Errors
    /// * [`Error::FailedPrecondition`] if the replica cannot be moved. The message gives the
    ///   reason.
    /// * [`Error::Unknown`] if the move may have been scheduled. Check [`Cluster::moves`].
    pub async fn move_replica(
        &self,
        range: RangeId,
        from: NodeId,
        to: Option<NodeId>,
    ) -> Result<Move, Error> {
        let request = v1::MoveReplicaRequest {
            range_id: range.0,
            from_node_id: from.0,
            to_node_id: to.map_or(0, |node| node.0),
        };
        // `Once`: not retried after an unknown outcome, since it could be executed twice.
        let response = self.change(&method::CLUSTER_MOVE_REPLICA, &request, Kind::Once).await?;
        let planned = response.wished.ok_or_else(|| super::unreadable("no move"))?;
        Ok(planned.into())
    }

    /// Starts moving all replicas off a node.
    ///
    /// Returns once the node is marked as draining. The node is empty when its
    /// [`NodeStanding::replicas`] is 0.
    ///
    /// # Errors
    /// Returns [`Error::FailedPrecondition`] if no other node can take one of the replicas. The
    /// message names the remedy.
    pub async fn drain_node(&self, node: NodeId) -> Result<(), Error> {
        self.drain(node, false).await
    }

    /// Stops draining a node. Replicas that have already moved return only through rebalancing.
    ///
    /// # Errors
    /// Returns [`Error::FailedPrecondition`] if the node was removed or does not exist.
    pub async fn cancel_drain(&self, node: NodeId) -> Result<(), Error> {
        self.drain(node, true).await
    }

    async fn drain(&self, node: NodeId, cancel: bool) -> Result<(), Error> {
        let request = v1::DrainNodeRequest { node_id: node.0, cancel };
        // Repeating it has no further effect.
        let done = self.change(&method::CLUSTER_DRAIN_NODE, &request, Kind::Deduplicated).await;
        done.map(drop)
    }

    /// Permanently removes a drained node. The other nodes reject it from then on.
    ///
    /// # Errors
    /// Returns [`Error::FailedPrecondition`] if the node is not drained.
    pub async fn remove_node(&self, node: NodeId) -> Result<(), Error> {
        let request = v1::RemoveNodeRequest { node_id: node.0 };
        // Repeating it has no further effect.
        let done = self.change(&method::CLUSTER_REMOVE_NODE, &request, Kind::Deduplicated).await;
        done.map(drop)
    }

    /// Puts a node in maintenance mode for `time`, during which its replicas are not replaced even
    /// if it is unreachable. A `time` of zero turns maintenance mode off.
    ///
    /// # Errors
    /// Returns [`Error::FailedPrecondition`] if the node does not exist.
    pub async fn maintain_node(&self, node: NodeId, time: Duration) -> Result<(), Error> {
        let request = v1::MaintainNodeRequest { node_id: node.0, duration_ms: millis(time) };
        // Repeating it only moves the end by the time between the attempts.
        let done = self.change(&method::CLUSTER_MAINTAIN_NODE, &request, Kind::Deduplicated).await;
        done.map(drop)
    }
}

impl From<v1::MovesResponse> for Moves {
    fn from(response: v1::MovesResponse) -> Self {
        let standing = |node: v1::NodeStanding| NodeStanding {
            node: NodeId(node.node_id),
            state: node.state,
            maintained_until_ms: node.maintained_until_ms,
            replicas: node.replicas,
        };
        Self {
            moves: response.moves.into_iter().map(Move::from).collect(),
            nodes: response.nodes.into_iter().map(standing).collect(),
        }
    }
}

impl From<v1::Move> for Move {
    fn from(planned: v1::Move) -> Self {
        let hosts = |replicas: Vec<v1::Replica>| {
            replicas.into_iter().map(|replica| NodeId(replica.node_id)).collect()
        };
        Self {
            range: RangeId(planned.range_id),
            keyspace: planned.keyspace,
            from: hosts(planned.remove),
            to: hosts(planned.add),
            cause: planned.cause,
            since_ms: planned.since_ms,
        }
    }
}

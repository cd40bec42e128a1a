//! Nodes that come and go, and replicas that move between them.

use std::time::Duration;

use holdfast_model::{NodeId, RangeId};
use holdfast_wire::v1;

use super::Cluster;
use crate::call::{Kind, Plan, Prefer, Target};
use crate::error::Error;
use crate::method;
use crate::types::millis;

/// The moves under way and the standing of all nodes, as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Moves {
    /// Ranges that are to get or lose replicas.
    pub moves: Vec<Move>,
    /// All nodes, including those that were removed.
    pub nodes: Vec<NodeStanding>,
}

/// A range that is to get or lose replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Move {
    /// The range.
    pub range: RangeId,
    /// Name of its keyspace.
    pub keyspace: String,
    /// Nodes that lose their replica.
    pub from: Vec<NodeId>,
    /// Nodes that get a replica.
    pub to: Vec<NodeId>,
    /// damaged, lost, drain, missing, zones, surplus or balance.
    pub cause: String,
    /// Time at which it was decided, in milliseconds since the Unix epoch.
    pub since_ms: u64,
}

/// The standing of a node in its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStanding {
    /// Its id.
    pub node: NodeId,
    /// joining, active, draining or removed.
    pub state: String,
    /// End of its maintenance, in milliseconds since the Unix epoch; 0 = it has none.
    pub maintained_until_ms: u64,
    /// Replicas that it has, is about to get or has to destroy.
    pub replicas: u32,
}

impl Cluster {
    /// Returns the moves under way and the standing of all nodes. The node that answers may be some
    /// moments behind.
    ///
    /// # Errors
    /// [`Error::Unimplemented`]: it runs an earlier release.
    pub async fn moves(&self) -> Result<Moves, Error> {
        let plan = Plan {
            target: Target::Anyone,
            prefer: Prefer::Nearest,
            kind: Kind::Read,
            limit: self.client.limit(),
            waits: false,
        };
        let request = v1::MovesRequest {};
        let answer = self.client.inner.call(&method::CLUSTER_MOVES, &request, plan).await;
        Ok(answer.map_err(|ended| ended.error)?.into())
    }

    /// Asks for the replica of `range` on the node `from` to move to the node `to`, or to the one
    /// that suits best. Returns when that is decided; [`Cluster::moves`] shows the progress.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`]: why it cannot move. [`Error::Unknown`]: look at the moves.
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
        let answer = self.change(&method::CLUSTER_MOVE_REPLICA, &request, Kind::Once).await?;
        let planned = answer.wished.ok_or_else(|| super::unreadable("no move"))?;
        Ok(planned.into())
    }

    /// Has a node give all its replicas away. Returns when it is marked; it is empty once its
    /// [`NodeStanding::replicas`] is 0.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`]: some range has no other place to go, with the remedy.
    pub async fn drain_node(&self, node: NodeId) -> Result<(), Error> {
        self.drain(node, false).await
    }

    /// Ends the draining of a node. Replicas that have left it return only to even out the load.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`]: the node was removed, or there is none with this id.
    pub async fn cancel_drain(&self, node: NodeId) -> Result<(), Error> {
        self.drain(node, true).await
    }

    async fn drain(&self, node: NodeId, cancel: bool) -> Result<(), Error> {
        let request = v1::DrainNodeRequest { node_id: node.0, cancel };
        // Repeating it has no further effect.
        let done = self.change(&method::CLUSTER_DRAIN_NODE, &request, Kind::Recognised).await;
        done.map(drop)
    }

    /// Removes a drained node for good: the others refuse it from then on.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`]: it is not drained.
    pub async fn remove_node(&self, node: NodeId) -> Result<(), Error> {
        let request = v1::RemoveNodeRequest { node_id: node.0 };
        // Repeating it has no further effect.
        let done = self.change(&method::CLUSTER_REMOVE_NODE, &request, Kind::Recognised).await;
        done.map(drop)
    }

    /// Keeps the replicas of a node from being replaced while it is silent, for `time` from now on.
    /// Zero ends the maintenance.
    ///
    /// # Errors
    /// [`Error::FailedPrecondition`]: the cluster has no such node.
    pub async fn maintain_node(&self, node: NodeId, time: Duration) -> Result<(), Error> {
        let request = v1::MaintainNodeRequest { node_id: node.0, duration_ms: millis(time) };
        // Repeating it only moves the end by the time between the attempts.
        let done = self.change(&method::CLUSTER_MAINTAIN_NODE, &request, Kind::Recognised).await;
        done.map(drop)
    }
}

impl From<v1::MovesResponse> for Moves {
    fn from(answer: v1::MovesResponse) -> Self {
        let standing = |node: v1::NodeStanding| NodeStanding {
            node: NodeId(node.node_id),
            state: node.state,
            maintained_until_ms: node.maintained_until_ms,
            replicas: node.replicas,
        };
        Self {
            moves: answer.moves.into_iter().map(Move::from).collect(),
            nodes: answer.nodes.into_iter().map(standing).collect(),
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

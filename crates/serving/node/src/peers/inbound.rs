//! The interface between the transport and the replicas of this node.

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_wire::peer::v1::message::Body;
use holdfast_wire::peer::v1::{
    AppendRequest, AppendResponse, Refusal, Room, SnapshotData, SnapshotHeader, SnapshotOffer,
    SnapshotResult,
};
use tokio::sync::mpsc;

use super::pace::SyncTotals;

/// The sender and the receiver of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The range both replicate.
    pub range: RangeId,
    /// The sending replica.
    pub from: ReplicaId,
    /// The receiving replica.
    pub to: ReplicaId,
    /// The sending node, as its connection has proved.
    pub node: NodeId,
}

/// The receiving half of a replication session: requests in, answers out, both in order.
pub struct InboundSession {
    /// Takes requests; dropping it ends the session.
    pub requests: mpsc::Sender<Box<AppendRequest>>,
    /// One answer per request; ends when the replica has ended the session. The replica takes
    /// requests only while this is polled.
    pub responses: BoxStream<'static, AppendResponse>,
}

/// The replicas of this node, for the transport to deliver to; implemented by the registry.
pub trait InboundHandler: Send + Sync + 'static {
    /// Begins a replication session. `capacity` requests must fit without waiting.
    ///
    /// # Errors
    /// A [`Refusal`] that is sent back.
    fn session(&self, route: Route, capacity: usize) -> Result<InboundSession, Refusal>;

    /// Serves a heartbeat, vote, transfer or read-index request, or a shared heartbeat, which is
    /// for no replica in particular; the answer may be a refusal.
    fn request(&self, route: Route, body: Body) -> BoxFuture<'static, Body>;

    /// Returns which parts of a snapshot are here already, and ends a running transfer of it.
    fn offer(
        &self,
        node: NodeId,
        header: SnapshotHeader,
    ) -> BoxFuture<'static, Result<SnapshotOffer, Refusal>>;

    /// Begins to receive a snapshot.
    fn snapshot(
        &self,
        node: NodeId,
        header: SnapshotHeader,
    ) -> BoxFuture<'static, Result<Box<dyn SnapshotSink>, Refusal>>;

    /// Whether this node has too little disk space for an import, for the other nodes.
    fn refuses_imports(&self) -> bool {
        false
    }

    /// Whether inodes limit the room on the disk of this node, for the other nodes.
    fn lacks_inodes(&self) -> bool {
        false
    }

    /// Returns the room on the disk of this node, for the other nodes.
    fn room(&self) -> Room {
        Room::Unspecified
    }

    /// Whether that disk hangs or the logs stand still, for the other nodes.
    fn does_disk_hang(&self) -> bool {
        false
    }

    /// Whether the node cannot flush, for the other nodes.
    fn do_flushes_fail(&self) -> bool {
        false
    }

    /// Returns the syncs of the node's journal so far: snapshots slow down if they delay them.
    /// Cost: a look at every replica.
    fn syncs(&self) -> SyncTotals {
        SyncTotals::default()
    }

    /// Reports that a client of this node is about to have the leader of `range` do something on
    /// another node.
    fn forwarding(&self, _range: RangeId) {}

    /// Returns the position below which the node's journal is durable; it only grows.
    fn journal_end(&self) -> u64;

    /// Reports that the connection to `node` broke, or that it was silent for three heartbeats.
    fn peer_lost(&self, node: NodeId);

    /// Reports that `node` answers again.
    fn peer_back(&self, node: NodeId);
}

/// The receiver of a snapshot's chunks.
pub trait SnapshotSink: Send {
    /// Stages one chunk. Blocks for the disk.
    ///
    /// # Errors
    /// The transfer is refused; the sender continues it later.
    fn write(&mut self, chunk: SnapshotData) -> std::io::Result<()>;

    /// Verifies the staged snapshot and installs it.
    fn finish(self: Box<Self>) -> BoxFuture<'static, Result<SnapshotResult, Refusal>>;
}

/// A refusal of a message for a replica this node does not host.
pub fn unknown_replica(route: Route) -> Refusal {
    Refusal {
        reason: format!("{} of {} is not on this node", route.to, route.range),
        unknown_replica: true,
    }
}

/// A refusal of a message this node cannot serve now.
pub fn busy(reason: impl Into<String>) -> Refusal {
    Refusal { reason: reason.into(), unknown_replica: false }
}

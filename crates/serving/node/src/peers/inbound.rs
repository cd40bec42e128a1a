//! The interface through which the transport delivers messages from peers to this node's replicas.
//!
//! A *replication session* is the ordered sequence of append requests from one leader to one
//! follower, with their responses. The transport also reads the state of the local disk here, and
//! reports it to the peers. A *range* is a shard, replicated by one Raft group. The *journal* is
//! the write-ahead log that all replicas of the node share.

use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_wire::peer::v1::message::Body;
use holdfast_wire::peer::v1::{
    AppendRequest, AppendResponse, Refusal, Room, SnapshotData, SnapshotHeader, SnapshotOffer,
    SnapshotResult,
};
use tokio::sync::mpsc;

use super::snapshot_rate::JournalSyncStats;

/// The sender and the receiver of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The range both replicate.
    pub range: RangeId,
    /// The sending replica.
    pub from: ReplicaId,
    /// The receiving replica.
    pub to: ReplicaId,
    /// The sending node, as verified by the handshake of its connection.
    pub node: NodeId,
}

/// The receiving half of a replication session: requests in, responses out, both in order.
pub struct InboundSession {
    /// Takes requests; dropping it ends the session.
    pub requests: mpsc::Sender<Box<AppendRequest>>,
    /// One response per request; ends when the replica has closed the session. The replica takes
    /// requests only while this is polled.
    pub responses: BoxStream<'static, AppendResponse>,
}

/// The replicas of this node, for the transport to deliver to.
pub trait InboundHandler: Send + Sync + 'static {
    /// Begins a replication session. `capacity` requests must fit without waiting.
    ///
    /// # Errors
    /// A [`Refusal`] that is sent back.
    fn open_session(&self, route: Route, capacity: usize) -> Result<InboundSession, Refusal>;

    /// Serves a heartbeat, vote, leadership transfer or read-index request, or a shared heartbeat,
    /// which is one message for many idle ranges. The response may be a [`Refusal`].
    fn handle_request(&self, route: Route, body: Body) -> BoxFuture<'static, Body>;

    /// Responds to a leader's offer of a snapshot: returns the files that have arrived in an
    /// earlier transfer, and aborts that transfer if it still runs.
    fn handle_snapshot_offer(
        &self,
        node: NodeId,
        header: SnapshotHeader,
    ) -> BoxFuture<'static, Result<SnapshotOffer, Refusal>>;

    /// Begins to receive a snapshot.
    fn begin_snapshot(
        &self,
        node: NodeId,
        header: SnapshotHeader,
    ) -> BoxFuture<'static, Result<Box<dyn SnapshotSink>, Refusal>>;

    /// Whether this node has too little disk space for the bulk import of a keyspace.
    fn refuses_imports(&self) -> bool {
        false
    }

    /// Whether the disk is short of inodes rather than of bytes.
    fn lacks_inodes(&self) -> bool {
        false
    }

    /// Returns the level of free disk space: enough or unknown (`Unspecified`), `Scarce`, or
    /// `None`, at which the node rejects writes that add data.
    fn space_level(&self) -> Room {
        Room::Unspecified
    }

    /// Whether the disk hangs, or replication is stalled because the journal is full.
    fn does_disk_hang(&self) -> bool {
        false
    }

    /// Whether the node cannot flush its memtables.
    fn do_flushes_fail(&self) -> bool {
        false
    }

    /// Returns the journal's sync statistics. Snapshots are throttled if they slow the syncs down.
    /// Cost: visits every replica.
    fn journal_sync_stats(&self) -> JournalSyncStats {
        JournalSyncStats::default()
    }

    /// Reports that this node is about to forward a client's request for `range` to another node.
    /// The client may read the result here, so the local replica applies commits without delay for
    /// a while.
    fn on_forward(&self, _range: RangeId) {}

    /// Returns the position below which the node's journal is durable; it only grows.
    fn journal_end(&self) -> u64;

    /// Reports that the connection to `node` broke, or that it sent nothing for three heartbeats.
    fn peer_lost(&self, node: NodeId);

    /// Reports that `node` is reachable again.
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
pub fn busy_refusal(reason: impl Into<String>) -> Refusal {
    Refusal { reason: reason.into(), unknown_replica: false }
}

//! The transport between nodes.
//!
//! A node hosts replicas of many ranges (shards), each a Raft group, so a connection per group
//! would not scale. Instead, a few long-lived gRPC *streams* to each peer multiplex the messages of
//! all ranges. Messages that are ready together are sent in one *frame*. Each node opens its own
//! streams for its requests, and the responses come back on the same stream.
//!
//! For example, a leader's append request takes this path:
//! 1. `transport` finds the peer, and `lanes` picks one of the streams to it. That stream runs on
//!    the same thread as the range's replica, at both ends.
//! 2. `outbox` packs the request into a frame, within the flow control of `credits` and `window`.
//! 3. On the peer, `serve` passes it to the replica through [`InboundHandler`], and sends the
//!    response.
//! 4. `link` reads that frame, and `conn` delivers the response to the leader.
//!
//! Owns: the streams, the handshake between nodes, the forwarding of client requests, snapshots,
//! and the detection of unreachable nodes.
//! Must never know: openraft, what an entry or a command means, placement.
//! Invariants:
//! * No connection is made per request; messages that are ready together travel together.
//! * Nothing is exchanged with a node of another cluster, with one whose data directory was wiped
//!   or replaced by an older copy, or before the peers have accepted this node ([`PeerVerdict`]).
//! * A replica that does not consume its requests delays no other replica's.
//! * Every wait ends: with a response, at a timeout, or when its stream breaks.
//! * A connection is closed when nothing arrives, never for being slow (`timeouts.rs`).

mod addresses;
mod agreement;
mod clock_offset;
mod clone_probe;
mod cluster;
mod conn;
mod credits;
mod inbound;
mod introduce;
mod lanes;
mod link;
mod outbox;
mod pieces;
mod port;
mod round_trips;
mod serve;
mod service;
mod snapshot;
mod snapshot_rate;
mod ticker;
mod timeouts;
mod transport;
mod window;

pub use agreement::ClusterClock;
pub use inbound::{
    InboundHandler, InboundSession, Route, SnapshotSink, busy_refusal, unknown_replica,
};
pub use introduce::PeerVerdict;
pub use service::PeerService;
pub(crate) use service::SharedListener;
pub use snapshot_rate::JournalSyncStats;
pub use transport::{Transport, TransportDeps, TransportOptions, reactor_of};

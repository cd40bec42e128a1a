//! The transport between nodes.
//!
//! Owns: the streams, one per node pair, lane and class, that multiplex all ranges, the
//! introduction of nodes to each other, forwarding, snapshots, and the notice that a node is lost.
//! Must never know: openraft, what an entry or a command means, placement.
//! Invariants:
//! * No connection is made per call; messages that are ready together travel together.
//! * Nothing is exchanged with a node of another cluster, with a wiped or a rolled-back one, or
//!   before this node was introduced itself ([`PeerVerdict`]).
//! * A replica that does not take its requests delays no other replica's.
//! * Every wait ends: with an answer, at a limit, or when its stream breaks.
//! * A connection is closed for silence, never for being slow (`silence.rs`).
//!
//! A stream multiplexes requests and answers: each node opens its own streams for its requests, and
//! the answers come back on the same stream. A stream runs on the reactor of the replicas it
//! carries, at both ends (`lanes.rs`).

mod addresses;
mod agreement;
mod cadence;
mod cluster;
mod conn;
mod credits;
mod inbound;
mod introduce;
mod lanes;
mod link;
mod originals;
mod outbox;
mod pace;
mod pieces;
mod port;
mod round_trips;
mod serve;
mod service;
mod silence;
mod snapshot;
mod transport;
mod walls;
mod window;

pub use agreement::ClusterClock;
pub use inbound::{InboundHandler, InboundSession, Route, SnapshotSink, busy, unknown_replica};
pub use introduce::PeerVerdict;
pub use pace::SyncTotals;
pub use service::PeerService;
pub(crate) use service::SharedListener;
pub use transport::{Transport, TransportDeps, TransportOptions, reactor_of};

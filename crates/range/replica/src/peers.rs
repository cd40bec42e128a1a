//! The interface through which a replica sends Raft messages to its peers on other nodes.
//!
//! The `node` crate implements [`Peers`], and multiplexes everything onto one long-lived stream per
//! node pair, thread pair and traffic class. The replica itself never connects or resolves an
//! address. A *range* is one shard with its Raft group, and a *reactor* is a thread that runs
//! replicas.

use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_model::{ClusterId, NodeId, RangeId, ReplicaId};
use holdfast_wire::peer::v1 as peer;
use tokio::sync::mpsc;

/// Appends of a session that may wait for the transport to take them.
pub const SESSION_REQUESTS_MAX: usize = 32;

/// Sender and receiver; every message to a peer carries them, and the receiver refuses a mismatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PeerAddress {
    /// The cluster both belong to.
    pub cluster: ClusterId,
    /// The range both replicate.
    pub range: RangeId,
    /// The sending replica.
    pub from: ReplicaId,
    /// The receiving replica.
    pub to: ReplicaId,
    /// The node that hosts the receiving replica.
    pub node: NodeId,
}

/// A pipelined replication session: requests go out in order, responses come back in order.
///
/// Requests are boxed, because they are large and a channel preallocates 32 slots. Most sessions
/// are quiet, and a node has some for each of its ranges.
#[derive(Debug)]
pub struct Session {
    /// Appends on their way out; at most [`SESSION_REQUESTS_MAX`] wait here. Dropping the sender
    /// ends the session: the transport then sends an end marker.
    pub requests: mpsc::Sender<Box<peer::AppendRequest>>,
    /// One response per request. Ends after the end marker was acknowledged, or with an error.
    pub responses: mpsc::Receiver<Result<peer::AppendResponse, PeerError>>,
}

/// Access to the peers of a range.
///
/// Implementations keep order within a session, deliver a message only to the replica it is
/// addressed to, and bound every wait: a missing response becomes an error in the end.
pub trait Peers: Send + Sync + 'static {
    /// Begins a replication session with `to`.
    ///
    /// # Errors
    /// [`PeerError::Unreachable`] if there is no connection now; the caller backs off.
    fn open_session(&self, to: &PeerAddress) -> Result<Session, PeerError>;

    /// Sends an append without entries and returns its response. It waits up to 20 ms to travel
    /// with those of other ranges, or goes out at once if `urgent`, which means that a read waits
    /// for it. The caller may drop the future; then the append need not arrive.
    fn heartbeat(
        &self,
        to: &PeerAddress,
        request: peer::AppendRequest,
        urgent: bool,
    ) -> BoxFuture<'static, Result<peer::AppendResponse, PeerError>>;

    /// Sends `node` one heartbeat for all ranges in `request`, which are idle and led by this node.
    /// Returns those that must wake up. A node of an earlier release does not respond. All of the
    /// ranges must be on one reactor, because the message uses the stream of their own heartbeats.
    fn shared_heartbeat(
        &self,
        node: NodeId,
        request: peer::SharedHeartbeat,
    ) -> BoxFuture<'static, Result<peer::SharedHeartbeatResponse, PeerError>>;

    /// Asks for a vote or pre-vote (`request.pre_vote`).
    fn vote(
        &self,
        to: &PeerAddress,
        request: peer::VoteRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer::VoteResponse, PeerError>>;

    /// Informs a peer that leadership is transferred to `request.to_replica`.
    fn transfer(
        &self,
        to: &PeerAddress,
        request: peer::TransferLeader,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer::TransferResponse, PeerError>>;

    /// Asks the leader for a read index, which a quorum confirms after the request has arrived
    /// there. Requests of many ranges to one node travel together. A replica that does not lead has
    /// no read index, and responds at once with an error and the timestamp of its applied state.
    fn read_index(
        &self,
        to: &PeerAddress,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer::ReadIndexResponse, PeerError>>;

    /// Asks `node` to confirm the leaders of the ranges in `request`, which must be on one reactor.
    /// Fails at once if the node may be of an earlier release, or is known to be unreachable.
    fn confirm_leaders(
        &self,
        node: NodeId,
        request: peer::ConfirmRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<peer::ConfirmResponse, PeerError>>;

    /// Whether `node` is reachable, as far as known. A snapshot for an unreachable node takes no
    /// permit.
    fn is_connected(&self, _node: NodeId) -> bool {
        true
    }

    /// Returns the shortest recent round trip to `node`; zero for this node, or if none is known.
    fn round_trip(&self, node: NodeId) -> Duration;

    /// Waits for a permit to send a snapshot. Few are sent at a time, in the order of the requests.
    fn acquire_snapshot_permit(&self) -> BoxFuture<'static, SnapshotPermit> {
        Box::pin(async { SnapshotPermit::default() })
    }

    /// Sends a snapshot that has its permit: offers the header, passes `source` the parts that the
    /// receiver already has, then sends the header and chunks taken from `source` (on a thread that
    /// may wait for a disk), rate-limited. Dropping the future cancels the transfer; the next one
    /// resumes it.
    fn send_snapshot(
        &self,
        to: &PeerAddress,
        header: peer::SnapshotHeader,
        source: Box<dyn SnapshotSource>,
    ) -> BoxFuture<'static, Result<peer::SnapshotResult, PeerError>>;

    /// Returns the wall time on which the nodes of the cluster agree; `None` while too few of their
    /// clocks are known, or agree. Called for every entry.
    fn agreed_wall(&self) -> Option<Duration>;
}

/// Permission to send a snapshot, one of few at a time; dropping it lets the next snapshot begin.
#[derive(Debug, Default)]
pub struct SnapshotPermit {
    _permit: Option<Box<dyn std::fmt::Debug + Send + Sync>>,
}

impl SnapshotPermit {
    /// Wraps the transport's own `permit`.
    pub fn new(permit: impl std::fmt::Debug + Send + Sync + 'static) -> Self {
        Self { _permit: Some(Box::new(permit)) }
    }
}

/// The files of a snapshot, read chunk by chunk. Waits for the disk, so a reactor
/// thread must not use it.
pub trait SnapshotSource: Send {
    /// Skips the parts that the receiver already has. Must be called before the first
    /// chunk is taken.
    fn resume(&mut self, staged: Vec<peer::StagedFile>);

    /// The next chunk, at most about `bytes_max` bytes; `None` after the last one.
    ///
    /// # Errors
    /// The snapshot cannot be read; the transfer fails and is started again later.
    fn next_chunk(&mut self, bytes_max: usize) -> std::io::Result<Option<peer::SnapshotData>>;
}

/// A peer did not respond as expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// No connection: nothing was delivered. Back off.
    #[error("peer is unreachable: {0}")]
    Unreachable(String),
    /// No response in time; the message may or may not have been delivered.
    #[error("peer did not respond in time")]
    Timeout,
    /// The peer is connected but does not serve the message (unknown replica, stopping, busy).
    #[error("peer refused the request: {0}")]
    Refused(String),
    /// The stream broke; the message may or may not have been delivered.
    #[error("stream to the peer failed: {0}")]
    Broken(String),
}

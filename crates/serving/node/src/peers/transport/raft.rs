//! Implements [`Peers`], through which replicas send Raft messages to other nodes: entries,
//! heartbeats, votes and snapshots.
//!
//! Entries use a replication stream. All other small messages use a control stream, so that they
//! never queue behind entries. A *session* is the ordered sequence of append requests from one
//! leader to one follower. A *shared heartbeat* replaces the heartbeats of many idle ranges
//! (shards).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_cluster::versions::READ_CONFIRMATIONS;
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_replica::{PeerAddress, PeerError, Peers, Session, SnapshotPermit, SnapshotSource};
use holdfast_wire::peer::v1 as wire;
use holdfast_wire::peer::v1::hello::Class;
use holdfast_wire::peer::v1::message::Body;

use super::{Transport, TransportState};
use crate::peers::conn::{PeerStream, Urgency};
use crate::peers::link::PeerNode;
use crate::peers::{lanes, snapshot};

/// Timeout of a heartbeat or read-index request. A later response is useless.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);

impl Peers for Transport {
    fn open_session(&self, to: &PeerAddress) -> Result<Session, PeerError> {
        self.inner.conn(to, Class::Replication)?.open_session(to)
    }

    fn heartbeat(
        &self,
        to: &PeerAddress,
        request: wire::AppendRequest,
        urgent: bool,
    ) -> BoxFuture<'static, Result<wire::AppendResponse, PeerError>> {
        // A `Batched` heartbeat may wait to share a frame with others.
        let urgency = if urgent { Urgency::Immediate } else { Urgency::Batched };
        self.inner.call(
            to,
            Body::Heartbeat(request.into()),
            urgency,
            HEARTBEAT_TIMEOUT,
            |b| match b {
                Body::HeartbeatResponse(response) => Some(response),
                _ => None,
            },
        )
    }

    fn shared_heartbeat(
        &self,
        node: NodeId,
        request: wire::SharedHeartbeat,
    ) -> BoxFuture<'static, Result<wire::SharedHeartbeatResponse, PeerError>> {
        let to = self.node_address(node, request.ranges.first().map(|range| range.range_id));
        let body = Body::SharedHeartbeat(request);
        let limit = self.inner.options.unreachable_after;
        self.inner.call(&to, body, Urgency::Immediate, limit, |b| match b {
            Body::SharedHeartbeatResponse(response) => Some(response),
            _ => None,
        })
    }

    fn vote(
        &self,
        to: &PeerAddress,
        request: wire::VoteRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<wire::VoteResponse, PeerError>> {
        // The stream for entries opens during the election, so that the winner need not wait.
        let _ = self.inner.conn(to, Class::Replication);
        self.inner.call(to, Body::Vote(request), Urgency::Immediate, timeout, |b| match b {
            Body::VoteResponse(response) => Some(*response),
            _ => None,
        })
    }

    fn transfer(
        &self,
        to: &PeerAddress,
        request: wire::TransferLeader,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<wire::TransferResponse, PeerError>> {
        self.inner.call(to, Body::Transfer(request), Urgency::Immediate, timeout, |b| match b {
            Body::TransferResponse(response) => Some(response),
            _ => None,
        })
    }

    fn read_index(
        &self,
        to: &PeerAddress,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<wire::ReadIndexResponse, PeerError>> {
        let body = Body::ReadIndex(wire::ReadIndexRequest {});
        self.inner.call(to, body, Urgency::Immediate, timeout, |b| match b {
            Body::ReadIndexResponse(response) => Some(*response),
            _ => None,
        })
    }

    fn confirm_leaders(
        &self,
        node: NodeId,
        request: wire::ConfirmRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<wire::ConfirmResponse, PeerError>> {
        let fence = self.inner.identity.fence();
        if self.versions().common() < READ_CONFIRMATIONS
            || !self.is_connected(node)
            || request.ranges.iter().any(|range| fence.isolates(RangeId(range.range_id)))
        {
            let error = PeerError::Unreachable("it cannot confirm these ranges now".into());
            return Box::pin(async { Err(error) });
        }
        let to = self.node_address(node, request.ranges.first().map(|range| range.range_id));
        self.inner.call(&to, Body::Confirm(request), Urgency::Immediate, timeout, |b| match b {
            Body::ConfirmResponse(response) => Some(response),
            _ => None,
        })
    }

    fn is_connected(&self, node: NodeId) -> bool {
        Self::is_connected(self, node)
    }

    fn round_trip(&self, node: NodeId) -> Duration {
        let nodes = self.inner.nodes.load();
        nodes.get(&node).and_then(|node| node.recent_round_trips.lock().min()).unwrap_or_default()
    }

    /// Waits until this node may send one more snapshot.
    fn acquire_snapshot_permit(&self) -> BoxFuture<'static, SnapshotPermit> {
        let slots = self.inner.snapshot_limits.send_permits.clone();
        Box::pin(async move {
            if slots.available_permits() == 0 {
                // Only records, for simulations, that this rare state was reached.
                holdfast_env::sometimes!(SNAPSHOT_WAITED);
            }
            SnapshotPermit::new(slots.acquire_owned().await)
        })
    }

    fn send_snapshot(
        &self,
        to: &PeerAddress,
        header: wire::SnapshotHeader,
        source: Box<dyn SnapshotSource>,
    ) -> BoxFuture<'static, Result<wire::SnapshotResult, PeerError>> {
        let node = self.inner.peer(to);
        let inner = self.inner.clone();
        let (cluster_id, from_node) = self.sender_ids();
        let header = wire::SnapshotHeader { cluster_id, from_node, to_node: to.node.0, ..header };
        Box::pin(async move { snapshot::send(&inner, &*node?, header, source).await })
    }

    /// Returns the wall time on which the nodes of the cluster agree.
    fn agreed_wall(&self) -> Option<Duration> {
        self.clock().agreed()
    }
}

impl Transport {
    /// Returns the address of a message for a node, not a replica. It uses the stream of `range`.
    fn node_address(&self, node: NodeId, range: Option<u64>) -> PeerAddress {
        let (range, none) = (RangeId(range.unwrap_or(0)), ReplicaId(0));
        PeerAddress { cluster: self.cluster(), range, from: none, to: none, node }
    }
}

impl TransportState {
    /// Returns the stream of `class` to the node of `to`, and opens it if necessary. Ranges are
    /// divided by ID into *lanes*, each with its own streams.
    fn conn(
        self: &Arc<Self>,
        to: &PeerAddress,
        class: Class,
    ) -> Result<Arc<PeerStream>, PeerError> {
        lanes::conn(self, &self.peer(to)?, to.range, class)
    }

    /// Returns the node of `to`, unless a disaster recovery has isolated the range to rebuild it.
    fn peer(&self, to: &PeerAddress) -> Result<Arc<PeerNode>, PeerError> {
        if self.identity.fence().isolates(to.range) {
            return Err(PeerError::Unreachable("the range is being recovered".into()));
        }
        self.node(to.node)
    }

    fn call<T: 'static>(
        self: &Arc<Self>,
        to: &PeerAddress,
        body: Body,
        urgency: Urgency,
        limit: Duration,
        extract: fn(Body) -> Option<T>,
    ) -> BoxFuture<'static, Result<T, PeerError>> {
        match self.conn(to, Class::Control) {
            Err(error) => Box::pin(async { Err(error) }),
            Ok(conn) => {
                let response = conn.call(to, body, urgency, limit);
                Box::pin(async move {
                    extract(response.await?).ok_or_else(|| {
                        PeerError::Broken("the response has an unexpected type".into())
                    })
                })
            }
        }
    }
}

//! Implements [`InboundHandler`]: delivers Raft messages and snapshots from the transport to the
//! local replicas, and reports the state of the disk to the transport.
//!
//! The [`Registry`] hosts this node's replicas. A [`Route`] names the range (shard), the sender and
//! the receiver of a message. A *session* is the sequence of append requests from one leader, and a
//! *shared heartbeat* covers many idle ranges. The *journal* is the write-ahead log of all
//! replicas.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_replica::{Replica, Role, SnapshotReceiver};
use holdfast_wire::peer::v1::message::Body;
use holdfast_wire::peer::v1::{
    ConfirmRange, ConfirmRequest, ConfirmResponse, Refusal, Room, SnapshotData, SnapshotHeader,
    SnapshotOffer, SnapshotResult,
};
use tokio::sync::mpsc;

use super::{Registry, RegistryState};
use crate::peers::{
    InboundHandler, InboundSession, JournalSyncStats, Route, SnapshotSink, busy_refusal,
    unknown_replica,
};

/// Time without a write after which the node's clients count as idle. It is longer than a sync
/// takes on a disk that is very busy.
const QUIET_AFTER: Duration = Duration::from_secs(5);

impl Registry {
    /// Returns the handler that the transport delivers to. It refuses all messages once the
    /// registry is gone.
    pub fn inbound(&self) -> Arc<dyn InboundHandler> {
        Arc::new(RegistryHandler(Arc::downgrade(&self.inner)))
    }

    /// Responds for each range of `request` from what its replica has published.
    fn confirm_leaders(&self, request: &ConfirmRequest) -> ConfirmResponse {
        let (hosted, fence) = (self.hosted(), self.inner.deps.identity.fence());
        let confirm = |range: &ConfirmRange| {
            let id = RangeId(range.range_id);
            let target = hosted.get(&id).filter(|it| it.group.replica.0 == range.to_replica);
            let target = target.filter(|_| !fence.isolates(id));
            target.map(|it| it.replica.confirm_leader(range)).unwrap_or_default()
        };
        ConfirmResponse { results: request.ranges.iter().map(confirm).collect() }
    }

    /// Returns the replica a message is for, if it is hosted here under exactly that id.
    fn target_replica(&self, route: Route) -> Result<Replica, Refusal> {
        // A disaster recovery blocks the Raft messages of the ranges that it is rebuilding.
        if self.inner.deps.identity.fence().isolates(route.range) {
            return Err(busy_refusal("the range is being recovered"));
        }
        let hosted = self.hosted();
        let replica = hosted.get(&route.range).filter(|h| h.group.replica == route.to);
        let replica = replica.ok_or_else(|| unknown_replica(route))?.replica.clone();
        match replica.leader().role {
            // Its Raft group still sends it messages while the node stops.
            Role::Stopped => Err(busy_refusal("the replica has stopped")),
            _ => Ok(replica),
        }
    }
}

async fn serve(replica: Replica, from: ReplicaId, body: Body) -> Body {
    let served = match body {
        Body::Heartbeat(m) => replica.handle_heartbeat(*m).await.map(Body::HeartbeatResponse),
        Body::Vote(m) => replica.handle_vote(m).await.map(Box::new).map(Body::VoteResponse),
        Body::Transfer(m) => replica.handle_transfer(m).await.map(Body::TransferResponse),
        Body::ReadIndex(_) => {
            Ok(Body::ReadIndexResponse(replica.handle_read_index(from).await.into()))
        }
        _ => return Body::Refusal(busy_refusal("the message is not a request")),
    };
    served.unwrap_or_else(|error| Body::Refusal(busy_refusal(error.to_string())))
}

/// The registry as the transport's [`InboundHandler`]. The reference is weak because the registry
/// holds the transport: a cycle would leak the journal and the engines of a dropped node.
struct RegistryHandler(Weak<RegistryState>);

impl RegistryHandler {
    fn target_replica(&self, route: Route) -> Result<Replica, Refusal> {
        self.registry().ok_or_else(|| busy_refusal("the node has stopped"))?.target_replica(route)
    }

    fn registry(&self) -> Option<Registry> {
        self.0.upgrade().map(|inner| Registry { inner })
    }

    fn each(&self, notify: impl Fn(&Replica)) {
        if let Some(registry) = self.registry() {
            registry.hosted().values().for_each(|hosted| notify(&hosted.replica));
        }
    }
}

impl InboundHandler for RegistryHandler {
    fn open_session(&self, route: Route, capacity: usize) -> Result<InboundSession, Refusal> {
        let replica = self.target_replica(route)?;
        let (requests, receiver) = mpsc::channel(capacity);
        Ok(InboundSession { requests, responses: replica.handle_session(receiver) })
    }

    fn handle_request(&self, route: Route, body: Body) -> BoxFuture<'static, Body> {
        if matches!(body, Body::SharedHeartbeat(_) | Body::Confirm(_)) {
            let response = match (self.registry(), body) {
                (Some(registry), Body::SharedHeartbeat(shared)) => Body::SharedHeartbeatResponse(
                    registry.handle_shared_heartbeat(route.node, &shared),
                ),
                (Some(registry), Body::Confirm(request)) => {
                    Body::ConfirmResponse(registry.confirm_leaders(&request))
                }
                _ => Body::Refusal(busy_refusal("the node has stopped")),
            };
            return Box::pin(async { response });
        }
        match self.target_replica(route) {
            Ok(replica) => Box::pin(serve(replica, route.from, body)),
            Err(refusal) => Box::pin(async { Body::Refusal(refusal) }),
        }
    }

    /// Responds to the offer of a snapshot with the files that an earlier transfer has delivered.
    fn handle_snapshot_offer(
        &self,
        node: NodeId,
        header: SnapshotHeader,
    ) -> BoxFuture<'static, Result<SnapshotOffer, Refusal>> {
        let replica = self.target_replica(route_of(node, &header));
        Box::pin(async move {
            replica?.offer_snapshot(&header).await.map_err(|e| busy_refusal(e.to_string()))
        })
    }

    fn begin_snapshot(
        &self,
        node: NodeId,
        header: SnapshotHeader,
    ) -> BoxFuture<'static, Result<Box<dyn SnapshotSink>, Refusal>> {
        let replica = self.target_replica(route_of(node, &header));
        Box::pin(async move {
            let receiver = replica?.begin_snapshot(&header).await;
            let receiver = receiver.map_err(|e| busy_refusal(e.to_string()))?;
            Ok(Box::new(ReplicaSnapshotSink(receiver)) as Box<dyn SnapshotSink>)
        })
    }

    /// Whether this node has too little disk space for the bulk import of a restore or a migration
    /// from etcd.
    fn refuses_imports(&self) -> bool {
        self.registry().is_some_and(|registry| registry.refuses_imports())
    }

    fn lacks_inodes(&self) -> bool {
        self.registry().is_some_and(|registry| registry.scarce_inodes().is_some())
    }

    /// Returns the level of free disk space: enough, scarce or none.
    fn space_level(&self) -> Room {
        self.registry().map(|registry| registry.space_level()).unwrap_or_default()
    }

    /// Whether the disk hangs, or the logs have not advanced for seconds because the journal is
    /// full.
    fn does_disk_hang(&self) -> bool {
        self.registry()
            .is_some_and(|registry| registry.does_disk_hang() || registry.do_logs_stand_still())
    }

    fn do_flushes_fail(&self) -> bool {
        self.registry().is_some_and(|registry| registry.do_flushes_fail())
    }

    fn journal_sync_stats(&self) -> JournalSyncStats {
        let Some(registry) = self.registry() else { return JournalSyncStats::default() };
        let journal = registry.journal();
        let now = registry.inner.deps.environment.clock.monotonic();
        let stats = journal.stats();
        let is_filling = journal.usage() > journal.limit() / 2;
        let hosted = registry.hosted();
        let ranges = hosted.values().map(|h| (h.group.range, h.replica.time_since_last_write()));
        let is_quiet = is_quiet(ranges);
        JournalSyncStats {
            count: stats.syncs,
            took: stats.time_in_syncs(now),
            is_filling,
            is_quiet,
        }
    }

    fn on_forward(&self, range: RangeId) {
        let Some(registry) = self.registry() else { return };
        if let Some(hosted) = registry.hosted().get(&range) {
            hosted.replica.expect_reads();
        }
    }

    fn journal_end(&self) -> u64 {
        self.registry().map_or(0, |registry| registry.journal().durable())
    }

    fn peer_lost(&self, node: NodeId) {
        self.each(|replica| replica.peer_lost(node));
    }

    fn peer_back(&self, node: NodeId) {
        self.each(|replica| replica.peer_back(node));
    }
}

/// Whether clients have written nothing lately, given the time since the last command to each
/// range. Range 0, the cluster's metadata, does not count: each step of a replica move is written
/// there.
fn is_quiet(mut ranges: impl Iterator<Item = (RangeId, Duration)>) -> bool {
    ranges.all(|(range, time_since_last_write)| {
        range == RangeId(0) || time_since_last_write >= QUIET_AFTER
    })
}

fn route_of(node: NodeId, header: &SnapshotHeader) -> Route {
    Route {
        range: RangeId(header.range_id),
        from: ReplicaId(header.from_replica),
        to: ReplicaId(header.to_replica),
        node,
    }
}

struct ReplicaSnapshotSink(SnapshotReceiver);

impl SnapshotSink for ReplicaSnapshotSink {
    fn write(&mut self, chunk: SnapshotData) -> std::io::Result<()> {
        self.0.write(&chunk).map_err(std::io::Error::other)
    }

    fn finish(self: Box<Self>) -> BoxFuture<'static, Result<SnapshotResult, Refusal>> {
        Box::pin(async move { self.0.finish().await.map_err(|e| busy_refusal(e.to_string())) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_quiet_while_moves_write_to_range_0_only() {
        let ranges = [0, 1, 2].map(RangeId);
        let is_quiet = |times: [Duration; 3]| is_quiet(ranges.into_iter().zip(times));
        assert!(is_quiet([Duration::ZERO, QUIET_AFTER, Duration::MAX]));
        assert!(!is_quiet([Duration::MAX, Duration::ZERO, Duration::MAX]));
    }
}

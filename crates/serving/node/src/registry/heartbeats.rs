//! Shared heartbeats: one message to a peer that replaces the Raft heartbeats of all idle ranges
//! (shards).
//!
//! An idle range *sleeps*: its leader sends no heartbeats of its own. Each *reactor* (a thread that
//! runs replicas) sends the shared heartbeats for its own ranges, on the streams that their own
//! heartbeats would use. Otherwise, a reactor that hangs or a stream that is down would keep
//! followers from replacing leaders that they cannot reach.
//!
//! The `Registry` has all replicas of this node, and `hosted()` returns the running ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_replica::{Peers, Replica};
use holdfast_wire::peer::v1::{SharedHeartbeat, SharedHeartbeatResponse, SleepingRange};

use super::Registry;
use crate::peers::reactor_of;

impl Registry {
    /// Sends the shared heartbeats of `reactor` at every heartbeat interval, forever. Must run on
    /// that reactor.
    pub(super) async fn share_heartbeats(&self, reactor: usize) {
        let mut ticker = holdfast_runtime::interval(self.inner.options.timings.heartbeat);
        // Every request has a timeout, so few are in flight.
        let mut requests = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = ticker.tick() => requests.extend(self.heartbeat_requests(reactor)),
                Some(()) = requests.next() => {}
            }
        }
    }

    /// Returns one request for each node that hosts followers of sleeping ranges led on `reactor`.
    fn heartbeat_requests(&self, reactor: usize) -> Vec<BoxFuture<'static, ()>> {
        let sent_at = self.inner.deps.environment.clock.monotonic();
        let reactors = self.inner.deps.reactors.len();
        let mut nodes: BTreeMap<NodeId, Vec<(Replica, SleepingRange)>> = BTreeMap::new();
        let hosted = self.hosted();
        let here = hosted.values().filter(|h| reactor_of(h.group.range, reactors) == reactor);
        // Ranges that a disaster recovery is rebuilding must exchange no Raft messages.
        let fence = self.inner.deps.identity.fence();
        for hosted in here.filter(|h| !fence.isolates(h.group.range)) {
            for (node, range) in hosted.replica.shared_heartbeats() {
                nodes.entry(node).or_default().push((hosted.replica.clone(), range));
            }
        }
        let request = |(node, leaders)| -> BoxFuture<'static, ()> {
            Box::pin(send(self.inner.deps.peers.clone(), node, leaders, sent_at))
        };
        nodes.into_iter().map(request).collect()
    }

    /// Passes a shared heartbeat from `node` to the local replicas that it covers.
    pub(super) fn handle_shared_heartbeat(
        &self,
        node: NodeId,
        shared: &SharedHeartbeat,
    ) -> SharedHeartbeatResponse {
        let hosted = self.hosted();
        let is_refused = |range: &&SleepingRange| {
            let id = RangeId(range.range_id);
            let replica =
                hosted.get(&id).filter(|_| !self.inner.deps.identity.fence().isolates(id));
            let replica = replica.filter(|h| h.group.replica == ReplicaId(range.to_replica));
            replica.is_none_or(|h| !h.replica.accept_shared_heartbeat(node, **range))
        };
        let refused = shared.ranges.iter().filter(is_refused).map(|range| range.range_id);
        SharedHeartbeatResponse { refused_range_ids: refused.collect() }
    }
}

/// Sends a shared heartbeat, and passes the response to the leaders that it covers. Without a
/// response, they wake up by themselves.
async fn send(
    peers: Arc<dyn Peers>,
    node: NodeId,
    leaders: Vec<(Replica, SleepingRange)>,
    sent_at: Duration,
) {
    let ranges = leaders.iter().map(|(_, range)| *range).collect();
    let Ok(response) = peers.shared_heartbeat(node, SharedHeartbeat { ranges }).await else {
        return;
    };
    let refused: BTreeSet<u64> = response.refused_range_ids.into_iter().collect();
    for (replica, range) in leaders {
        replica.note_shared_heartbeat(range, sent_at, !refused.contains(&range.range_id));
    }
}

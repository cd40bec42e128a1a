//! Shared heartbeats: one message between two reactors for all ranges that have nothing to do.
//!
//! Each reactor speaks for its own ranges, on the streams that their own heartbeats would take.
//! Otherwise a reactor that hangs, or a stream that is down, would keep leaders in office that
//! cannot be reached.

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
    /// Shares the heartbeats of the ranges on `reactor` at every heartbeat interval, forever. Must
    /// run there.
    pub(super) async fn share_heartbeats(&self, reactor: usize) {
        let mut beat = holdfast_runtime::interval(self.inner.options.timings.heartbeat);
        // Every call has a limit, so few are under way.
        let mut calls = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = beat.tick() => calls.extend(self.beat(reactor)),
                Some(()) = calls.next() => {}
            }
        }
    }

    /// Returns one call for each node that hosts members of calm ranges led on `reactor`.
    fn beat(&self, reactor: usize) -> Vec<BoxFuture<'static, ()>> {
        let sent_at = self.inner.deps.environment.clock.monotonic();
        let reactors = self.inner.deps.reactors.len();
        let mut nodes: BTreeMap<NodeId, Vec<(Replica, SleepingRange)>> = BTreeMap::new();
        let hosted = self.hosted();
        let here = hosted.values().filter(|h| reactor_of(h.group.range, reactors) == reactor);
        let fence = self.inner.deps.identity.fence();
        for hosted in here.filter(|h| !fence.holds(h.group.range)) {
            for (node, range) in hosted.replica.shared_heartbeats() {
                nodes.entry(node).or_default().push((hosted.replica.clone(), range));
            }
        }
        let call = |(node, told)| -> BoxFuture<'static, ()> {
            Box::pin(tell(self.inner.deps.peers.clone(), node, told, sent_at))
        };
        nodes.into_iter().map(call).collect()
    }

    /// Passes a heartbeat that `node` shares to the replicas it is for.
    pub(super) fn take_heartbeat(
        &self,
        node: NodeId,
        shared: &SharedHeartbeat,
    ) -> SharedHeartbeatResponse {
        let hosted = self.hosted();
        let is_refused = |range: &&SleepingRange| {
            let id = RangeId(range.range_id);
            let replica = hosted.get(&id).filter(|_| !self.inner.deps.identity.fence().holds(id));
            let replica = replica.filter(|h| h.group.replica == ReplicaId(range.to_replica));
            replica.is_none_or(|h| !h.replica.accept_shared_heartbeat(node, **range))
        };
        let refused = shared.ranges.iter().filter(is_refused).map(|range| range.range_id);
        SharedHeartbeatResponse { refused_range_ids: refused.collect() }
    }
}

/// Sends a shared heartbeat, and passes the answer to the replicas that it speaks for. Without an
/// answer they wake up by themselves.
async fn tell(
    peers: Arc<dyn Peers>,
    node: NodeId,
    told: Vec<(Replica, SleepingRange)>,
    sent_at: Duration,
) {
    let ranges = told.iter().map(|(_, range)| *range).collect();
    let Ok(answer) = peers.shared_heartbeat(node, SharedHeartbeat { ranges }).await else { return };
    let refused: BTreeSet<u64> = answer.refused_range_ids.into_iter().collect();
    for (replica, range) in told {
        replica.note_shared_heartbeat(range, sent_at, !refused.contains(&range.range_id));
    }
}

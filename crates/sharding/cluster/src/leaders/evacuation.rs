//! Transfers leaderships away from a node with a fault.
//!
//! A leader that is slow, cannot write or cannot be reached stalls its range, whereas a follower
//! with the same fault does not.
//!
//! A fault is an `Obstacle`, such as a full disk. `HostedReplica` is a replica on this node, and a
//! range is the shard that it replicates. The `ranking` orders the reachable nodes by their faults.
//! `better_voters` returns the voters that lack a fault of this node, each with that fault, the
//! best first. *Balancing* is the routine transfer of leaderships that evens out the load.

use std::sync::Arc;

use futures_util::future::join_all;
use holdfast_model::NodeId;
use holdfast_replica::HostedReplica;

use super::LeaderTransfers;
use crate::shared::Context;
use crate::shared::preferences::{LeaderRule, eligible};
use crate::shared::ranking::Obstacle;

/// Maximum number of concurrent transfers.
const CONCURRENT_TRANSFERS: usize = 8;
/// The same for a slow or poorly connected node, whose requests fail until the transfers finish.
const CONCURRENT_URGENT_TRANSFERS: usize = 128;

/// Transfers the leaderships that this node is unfit to keep.
pub(crate) struct Evacuation {
    context: Arc<Context>,
    transfers: Arc<LeaderTransfers>,
}

impl Evacuation {
    pub(crate) fn new(context: &Arc<Context>, transfers: &Arc<LeaderTransfers>) -> Self {
        Self { context: context.clone(), transfers: transfers.clone() }
    }

    /// Transfers the ranges in which this node has a fault that another voter lacks. Unlike
    /// balancing, this does not wait for the nodes to be stable, because requests fail or stall
    /// meanwhile.
    pub(crate) async fn evacuate(&self) {
        let Context { own, system_range, fitness, .. } = &*self.context;
        let (registry, map) = (&self.context.registry, &self.context.map);
        let ranking = fitness.ranking();
        if !ranking.may_have_obstacles(own.id()) {
            return;
        }
        let hosted = registry.hosted();
        let led = hosted.values().filter(|hosted| hosted.leads());
        let led = led.map(|hosted| (hosted, self.transfers.better_voters(hosted, &ranking)));
        let mut leaving: Vec<_> = led.filter(|(_, better)| !better.is_empty()).collect();
        if leaving.is_empty() {
            return;
        }
        // Have the control loop call this again, until the leaderships have moved.
        self.context.rounds.request_more();
        // A replica that is blocked on a hanging disk processes no request. Usually it is saving
        // its vote for the next leader, and does not know yet that it was deposed.
        leaving.retain(|(hosted, _)| !hosted.replica.waits_for_disk());
        // Start at a different range each time: the first ones may have no node that can take them.
        let offset = self.context.clock.monotonic().as_millis() % leaving.len().max(1) as u128;
        leaving.rotate_left(usize::try_from(offset).unwrap_or_default());
        let mut faults = leaving.iter().flat_map(|(_, better)| better).map(|(_, fault)| fault);
        let is_urgent = faults.any(|f| matches!(f, Obstacle::Slow | Obstacle::PoorConnection));
        leaving.truncate(if is_urgent {
            CONCURRENT_URGENT_TRANSFERS
        } else {
            CONCURRENT_TRANSFERS
        });

        let (map, rule) = (map.load(), LeaderRule::of(&system_range.peek()));
        // The node that balancing wants as the leader of each range.
        let targets = rule.leaders(&map, &eligible(&map, &ranking));
        let left = leaving.into_iter().map(|(hosted, mut better)| {
            // First the node to which balancing would move the range next.
            better.sort_by_key(|(node, _)| targets.get(&hosted.group.range) != Some(node));
            self.evacuate_range(hosted, better)
        });
        join_all(left).await;
    }

    /// Transfers the leadership to the first of the `better` voters that can accept it.
    async fn evacuate_range(&self, hosted: &HostedReplica, better: Vec<(NodeId, Obstacle)>) {
        let range = hosted.group.range;
        for (to, fault) in better {
            match self.transfers.transfer_to(range, to).await {
                Ok(to) => {
                    let why = fault.text();
                    tracing::info!(%range, %to, "transferred leadership because this node {why}");
                    return;
                }
                Err(error) => tracing::debug!(%range, %error, "leadership stays despite a fault"),
            }
            if hosted.replica.waits_for_disk() || !hosted.leads() {
                return;
            }
        }
    }
}

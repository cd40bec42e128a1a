//! Moves leaderships away from a node with a fault: a leader that is slow, cannot write or cannot
//! be reached holds up its range, and a follower does not.

use std::sync::Arc;

use futures_util::future::join_all;
use holdfast_model::NodeId;
use holdfast_replica::Hosted;

use super::Transfers;
use crate::shared::Context;
use crate::shared::preferences::{LeaderRule, eligible};
use crate::shared::ranking::Obstacle;

/// Maximum number of leaderships that a node hands over at once.
const LEAVING_AT_ONCE: usize = 8;
/// The same if it is slow or poorly connected: requests fail until its leaderships have left.
const URGENTLY_LEAVING_AT_ONCE: usize = 128;

/// Transfers the leaderships that this node is unfit to keep.
pub(crate) struct Evacuation {
    context: Arc<Context>,
    transfers: Arc<Transfers>,
}

impl Evacuation {
    pub(crate) fn new(context: &Arc<Context>, transfers: &Arc<Transfers>) -> Self {
        Self { context: context.clone(), transfers: transfers.clone() }
    }

    /// Hands over the ranges in which this node has a fault that another voter lacks. Unlike
    /// balancing, this does not wait until nodes have settled: requests are being refused, or wait.
    pub(crate) async fn evacuate(&self) {
        let Context { own, system_range, fitness, .. } = &*self.context;
        let (registry, map) = (&self.context.registry, &self.context.map);
        let ranking = fitness.ranking();
        if !ranking.may_be_strained(own.id()) {
            return;
        }
        let hosted = registry.hosted();
        let led = hosted.values().filter(|hosted| hosted.leads());
        let led = led.map(|hosted| (hosted, self.transfers.better_voters(hosted, &ranking)));
        let mut leaving: Vec<_> = led.filter(|(_, better)| !better.is_empty()).collect();
        if leaving.is_empty() {
            return;
        }
        self.context.rounds.go_on();
        // A replica that waits for a disk that hangs takes up nothing. Usually it has to save its
        // vote for the next leader, and does not know yet that it was deposed.
        leaving.retain(|(hosted, _)| !hosted.replica.waits_for_disk());
        // Start at a different range each time: the first ones may have no node that can take them.
        let turn = self.context.clock.monotonic().as_millis() % leaving.len().max(1) as u128;
        leaving.rotate_left(usize::try_from(turn).unwrap_or_default());
        let mut faults = leaving.iter().flat_map(|(_, better)| better).map(|(_, fault)| fault);
        let is_urgent = faults.any(|f| matches!(f, Obstacle::Slow | Obstacle::PoorConnection));
        leaving.truncate(if is_urgent { URGENTLY_LEAVING_AT_ONCE } else { LEAVING_AT_ONCE });

        let (map, rule) = (map.load(), LeaderRule::of(&system_range.peek()));
        let targets = rule.leaders(&map, &eligible(&map, &ranking));
        let left = leaving.into_iter().map(|(hosted, mut better)| {
            // First the node to which balancing would move the range next.
            better.sort_by_key(|(node, _)| targets.get(&hosted.group.range) != Some(node));
            self.leave(hosted, better)
        });
        join_all(left).await;
    }

    /// Hands the range to the first of the `better` voters that can take it.
    async fn leave(&self, hosted: &Hosted, better: Vec<(NodeId, Obstacle)>) {
        let range = hosted.group.range;
        for (to, fault) in better {
            match self.transfers.give_away(range, to).await {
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

//! Moves leaderships away from disks that are full or hang, and from nodes that are poorly
//! connected: a leader that cannot write or be reached stops its range, a follower stops none.

use std::sync::Arc;

use futures_util::future::join_all;
use holdfast_env::Clock;
use holdfast_gateway::MapCache;
use holdfast_model::NodeId;
use holdfast_replica::Hosted;

use super::Transfers;
use crate::deps::{LocalReplicas, SystemDeps};
use crate::shared::Shared;
use crate::shared::fitness::Fitness;
use crate::shared::own_node::OwnNode;
use crate::shared::preferences::{LeaderRule, leader_preferences};
use crate::shared::rounds::Rounds;

/// Maximum number of leaderships that a node without room hands over at once.
const LEAVING_AT_ONCE: usize = 8;
/// The same for a node that is poorly connected: its ranges are unavailable until they have left.
const UNREACHABLE_LEAVING_AT_ONCE: usize = 128;

/// Transfers the leaderships that this node is unfit to keep.
pub(crate) struct Evacuation {
    clock: Arc<dyn Clock>,
    registry: Arc<dyn LocalReplicas>,
    map: Arc<MapCache>,
    own: Arc<OwnNode>,
    rounds: Arc<Rounds>,
    fitness: Arc<Fitness>,
    transfers: Arc<Transfers>,
}

impl Evacuation {
    pub(crate) fn new(deps: &SystemDeps, shared: &Shared, transfers: &Arc<Transfers>) -> Self {
        Self {
            clock: deps.clock.clone(),
            registry: deps.registry.clone(),
            map: deps.map.clone(),
            own: shared.own.clone(),
            rounds: shared.rounds.clone(),
            fitness: shared.fitness.clone(),
            transfers: transfers.clone(),
        }
    }

    /// Hands over the ranges that this node leads if other nodes have less `Strain`. Unlike
    /// balancing, this does not wait until nodes have settled: requests are being refused, or wait.
    pub(crate) async fn evacuate(&self) {
        let able = self.fitness.able_to_lead();
        let leads_any = || self.registry.hosted().values().any(|hosted| hosted.leads());
        if able.contains(&self.own.id()) || !leads_any() {
            return;
        }
        self.rounds.go_on();
        let map = self.map.load();
        let rule = LeaderRule::of(&self.transfers.system_range.peek());
        let targets = rule.leaders(&map, &leader_preferences(&map), &able);
        let mut leaving = Vec::new();
        // A replica that waits for a disk that hangs takes up nothing. Usually it has to save its
        // vote for the next leader, and does not know yet that it was deposed.
        let can_leave = |hosted: &Hosted| hosted.leads() && !hosted.replica.waits_for_disk();
        for (range, hosted) in self.registry.hosted().iter().filter(|(_, h)| can_leave(h)) {
            let staying = self.transfers.staying_voters(hosted);
            let target = targets.get(range).copied().filter(|target| staying.contains(target));
            let target = target.filter(|target| !self.fitness.would_lose_quorum(hosted, *target));
            let target = target.or_else(|| self.transfers.better_voter(hosted));
            leaving.extend(target.map(|target| (hosted.clone(), target)));
        }
        // Start at a different range each time: the first ones may have no node that can take them.
        let turn = self.clock.monotonic().as_millis() % leaving.len().max(1) as u128;
        leaving.rotate_left(usize::try_from(turn).unwrap_or_default());
        leaving.truncate(match self.fitness.is_poorly_connected(self.own.id()) {
            true => UNREACHABLE_LEAVING_AT_ONCE,
            false => LEAVING_AT_ONCE,
        });
        join_all(leaving.iter().map(|(hosted, target)| self.leave(hosted, *target))).await;
    }

    /// Hands the range to `target` or, if that node cannot take it, to any other with room.
    async fn leave(&self, hosted: &Hosted, target: NodeId) {
        let range = hosted.group.range;
        let left = match self.transfers.give_away(range, target).await {
            Err(_) if !hosted.replica.waits_for_disk() => {
                self.transfers.give_away(range, NodeId(0)).await
            }
            done => done,
        };
        match left {
            Ok(to) if self.fitness.is_poorly_connected(self.own.id()) => {
                tracing::info!(
                    %range,
                    %to,
                    "transferred leadership because connections to other nodes are down"
                );
            }
            Ok(to) if self.fitness.do_flushes_fail(self.own.id()) => {
                tracing::info!(%range, %to, "transferred leadership because flushes fail");
            }
            Ok(to) => {
                tracing::info!(%range, %to, "transferred leadership because disk space is low");
            }
            Err(error) => tracing::debug!(%range, %error, "leadership stays without room"),
        }
    }
}

//! Spreads the Raft leaders of ranges (shards) over the nodes, without a central coordinator.
//!
//! Every node computes the same *target*, the desired leader, for each range, and gives away the
//! leaderships whose target is another node. For example, node 1 leads all 6 ranges after nodes 2
//! and 3 have restarted. The `LeaderRule` assigns 2 to each node, so node 1 transfers 4, one in
//! each *round* (call of `Balancer::balance`). It first waits until the nodes and the range's
//! members have been stable for `STABLE_PERIOD`, so that all nodes have had time to compute the
//! same targets.
//!
//! An `Obstacle` is a reason why a node should not lead: an operator's preference, a *drain* (its
//! replicas are being moved away), or a fault such as a slow disk, in ascending severity. The
//! `LeaderRanking` compares nodes by their obstacles. A leader stays if:
//! * its target has worse obstacles;
//! * `balance_leaders` is off, and it has no obstacle that the target lacks;
//! * an operator has placed it by hand (*pinned* it), and no drain or fault forces it to move.
//!
//! `HostedReplica` is a replica on this node, and `Records` is this node's copy of the cluster's
//! metadata. `fitness` is its knowledge of the disks and connections of all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_model::{ClusterMap, NodeId, RangeId, Term};
use holdfast_replica::HostedReplica;
use holdfast_ring::{Placement, RingNode};

use super::LeaderTransfers;
use crate::shared::Context;
use crate::shared::preferences::{LeaderRule, STABLE_PERIOD, eligible, ring_nodes};
use crate::shared::ranking::{LeaderRanking, Obstacle};
use crate::shared::voters::{all_voters, voters_of};
use crate::system_range::layout::Records;

/// A round moves one in this many misplaced leaders, so that it does not pause many ranges at once.
const MISPLACED_PER_TRANSFER: usize = 16;
/// Maximum number of leaders moved per round.
const TRANSFERS_PER_ROUND_MAX: usize = 16;
/// Time for which a new leader is not moved. After a manual transfer, its pin may be in flight.
const TENURE_MIN: Duration = Duration::from_secs(2);

/// Transfers leaderships to the nodes that should have them.
pub(crate) struct Balancer {
    context: Arc<Context>,
    transfers: Arc<LeaderTransfers>,
    targets: TargetLeaders,
    /// The term of each range that is led here, and the time at which that term was first seen.
    tenures: BTreeMap<RangeId, (Term, Duration)>,
}

impl Balancer {
    pub(crate) fn new(context: &Arc<Context>, transfers: &Arc<LeaderTransfers>) -> Self {
        Self {
            context: context.clone(),
            transfers: transfers.clone(),
            targets: TargetLeaders::default(),
            tenures: BTreeMap::new(),
        }
    }

    /// Transfers leaderships of this node to their targets, a few at a time.
    pub(crate) async fn balance(&mut self, records: &Records) {
        let ranking = self.context.fitness.ranking();
        // The rule depends on the cluster version, which is unknown until the metadata has been
        // read.
        if records.cluster.is_none()
            || !self.context.balance_leaders && !ranking.may_have_obstacles(self.context.own.id())
        {
            return;
        }
        let (now, hosted) = (self.context.clock.monotonic(), self.context.registry.hosted());
        self.targets.follow(LeaderRule::of(records), now);
        // `agreed` is the ranking that all nodes share, including those of older releases.
        self.targets.update(&self.context.map.load(), &ranking.agreed(), now);
        let led: Vec<&HostedReplica> =
            hosted.values().map(Arc::as_ref).filter(|h| h.leads()).collect();
        self.note_tenures(&led, now);
        let misplaced = led.into_iter().filter_map(|h| Some((h, self.target(h, &ranking)?)));
        let misplaced: Vec<_> = misplaced.collect();
        if !misplaced.is_empty() {
            // Some transfers wait for a replica to catch up. That triggers no round by itself, so
            // request further ones.
            self.context.rounds.request_more();
        }
        let count = transfers_per_round(misplaced.len());
        let connected = self.context.fitness.reachable();
        // A transfer that an obstacle or preference calls for does not wait for a third node that
        // is down or behind.
        let is_caught_up = |h: &HostedReplica, target: NodeId, is_preferred: bool| {
            h.is_fully_replicated(&connected)
                || is_preferred && !h.status(&connected).behind_node_ids.contains(&target.0)
        };
        // Skip ranges that are splitting: a new leader would have to repeat steps of the split.
        let movable = misplaced
            .into_iter()
            .filter(|(h, _)| self.tenures[&h.group.range].1 + TENURE_MIN <= now)
            .filter(|(h, _)| records.planned_child(h.group.range).is_none())
            .filter(|(h, _)| !self.transfers.is_changing(h))
            .filter(|(h, (target, is_preferred))| is_caught_up(h, *target, *is_preferred))
            .filter(|(h, (target, _))| !self.context.fitness.would_lose_quorum(h, *target))
            .map(|(h, (target, _))| (h.group.range, target));
        let chosen: Vec<_> = movable.take(count).collect();
        let ranges = chosen.iter().map(|(range, _)| *range).collect();
        let transfers = &self.transfers;
        let attempts = chosen.into_iter().map(|(range, target)| async move {
            match transfers.transfer_if_stable(range, target).await {
                Ok(_) => tracing::info!(%range, to = %target, "rebalanced leadership"),
                Err(error) => tracing::debug!(%range, %error, "leadership stays"),
            }
        });
        // The transfers are skipped while a backup or a snapshot scan is capturing the ranges.
        self.context.cut_pause.transfer(ranges, join_all(attempts)).await;
    }

    fn note_tenures(&mut self, led: &[&HostedReplica], now: Duration) {
        let tenure = |hosted: &&HostedReplica| {
            let (range, term) = (hosted.group.range, hosted.replica.leader().term);
            let known = self.tenures.get(&range).filter(|(known, _)| *known == term);
            (range, known.copied().unwrap_or((term, now)))
        };
        self.tenures = led.iter().map(tenure).collect();
    }

    /// Returns the node that should lead a range that is led here, and whether this node has an
    /// obstacle, such as an operator's preference, that the target lacks.
    fn target(&self, hosted: &HostedReplica, ranking: &LeaderRanking) -> Option<(NodeId, bool)> {
        let own = self.context.own.id();
        let target = *self.targets.targets.get(&hosted.group.range).filter(|node| **node != own)?;
        let voters = all_voters(hosted);
        let (here, there) = (ranking.obstacles(own, &voters), ranking.obstacles(target, &voters));
        // The obstacle that makes this node a worse leader than the target, if there is one.
        let obstacle = here.deciding_obstacle(&there);
        let stays = there > here
            || !self.context.balance_leaders && obstacle.is_none()
            || self.transfers.is_pinned(hosted) && obstacle < Some(Obstacle::Draining);
        (!stays).then_some((target, obstacle.is_some()))
    }
}

/// Returns the number of leaders that one round moves. It grows with the backlog, because after
/// splits one node leads both halves of each range.
fn transfers_per_round(misplaced: usize) -> usize {
    (misplaced / MISPLACED_PER_TRANSFER).clamp(1, TRANSFERS_PER_ROUND_MAX)
}

/// The desired leaders. A range whose members are changing gets no target. It counts towards the
/// targets of other ranges with its previous members.
#[derive(Debug, Default)]
struct TargetLeaders {
    rule: LeaderRule,
    /// The nodes that the ranking puts first.
    healthy: BTreeSet<NodeId>,
    /// All nodes, with their zones and weights.
    nodes: Vec<RingNode>,
    /// The time from which `rule`, `healthy` and `nodes` count as stable.
    stable_at: Duration,
    /// For each range, the log position of its membership, and the voters best suited to lead it.
    memberships: BTreeMap<RangeId, ((u64, u64), BTreeSet<NodeId>)>,
    /// Ranges that were added, removed or got other members, and the time at which each is stable.
    unstable: BTreeMap<RangeId, Duration>,
    /// The placement that `targets` was computed from.
    placement: Placement,
    targets: BTreeMap<RangeId, NodeId>,
}

impl TargetLeaders {
    /// Switches to `rule` once the other nodes have had time to learn of it.
    fn follow(&mut self, rule: LeaderRule, now: Duration) {
        if rule != self.rule {
            self.rule = rule;
            self.stable_at = now + STABLE_PERIOD;
            self.targets.clear();
        }
    }

    /// Returns the desired leaders of the ranges that have been stable for [`STABLE_PERIOD`].
    /// Returns none until the set of healthy nodes has been stable for as long.
    fn update(
        &mut self,
        map: &ClusterMap,
        ranking: &LeaderRanking,
        now: Duration,
    ) -> &BTreeMap<RangeId, NodeId> {
        let (healthy, nodes) = (ranking.best_of_all(), ring_nodes(map));
        if healthy != self.healthy || nodes != self.nodes {
            (self.healthy, self.nodes) = (healthy, nodes);
            self.stable_at = now + STABLE_PERIOD;
            self.targets.clear();
        }
        self.note_changes(map, ranking, now);
        let has_newly_stable = self.unstable.values().any(|stable_at| *stable_at <= now);
        if now >= self.stable_at && (has_newly_stable || self.targets.is_empty()) {
            self.unstable.retain(|_, stable_at| *stable_at > now);
            self.compute(map, ranking);
        }
        &self.targets
    }

    fn note_changes(&mut self, map: &ClusterMap, ranking: &LeaderRanking, now: Duration) {
        // Thousands of ranges share a few sets of voters.
        let mut best = BTreeMap::new();
        let memberships = map.ranges.values().map(|range| {
            let best = best.entry(voters_of(range)).or_insert_with_key(|set| ranking.best(set));
            (range.id, (range.membership_log, best.clone()))
        });
        let memberships = memberships.collect();
        let before = std::mem::replace(&mut self.memberships, memberships);
        for range in before.keys().chain(self.memberships.keys()) {
            if before.get(range) != self.memberships.get(range) {
                self.unstable.insert(*range, now + STABLE_PERIOD);
                self.targets.remove(range);
            }
        }
    }

    fn compute(&mut self, map: &ClusterMap, ranking: &LeaderRanking) {
        let mut before = std::mem::replace(&mut self.placement, eligible(map, ranking));
        for range in self.unstable.keys() {
            self.placement.remove(range);
            self.placement.extend(before.remove_entry(range));
        }
        self.targets = self.rule.leaders(map, &self.placement);
        self.targets.retain(|range, _| !self.unstable.contains_key(range));
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{
        ClusterId, KeyspaceId, NodeDescriptor, RangeDescriptor, RangeEpoch, ReplicaDescriptor,
        ReplicaId, ReplicaRole, Revision, Span,
    };
    use holdfast_ring::Ring;

    use super::*;
    use crate::shared::preferences::leader_preferences;

    fn map() -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId(1), Revision(1));
        for (i, span) in Span::split_ring(8).into_iter().enumerate() {
            let replica = |n: u64| ReplicaDescriptor {
                id: ReplicaId(1000 + 3 * i as u64 + n),
                node: NodeId(1 + (i as u64 + n) % 3),
                role: ReplicaRole::Voter,
            };
            map.put_range(RangeDescriptor {
                id: RangeId(i as u64),
                keyspace: KeyspaceId(1),
                span,
                epoch: RangeEpoch(1),
                membership_log: (1, 1),
                replicas: (0..3).map(replica).collect(),
                leader: None,
                child: None,
            });
        }
        map
    }

    fn nodes(ids: &[u64]) -> LeaderRanking {
        LeaderRanking::of(&ids.iter().map(|id| (*id, &[][..])).collect::<Vec<_>>())
    }

    #[test]
    fn leaders_move_one_at_a_time_unless_many_are_misplaced() {
        assert_eq!([1, 31, 32, 255, 683].map(transfers_per_round), [1, 1, 2, 15, 16]);
    }

    #[test]
    fn nothing_is_wanted_until_the_nodes_have_settled() {
        let mut targets = TargetLeaders::default();
        let map = map();
        let second = Duration::from_secs(1);
        assert!(targets.update(&map, &nodes(&[1, 2, 3]), second).is_empty());
        assert!(targets.update(&map, &nodes(&[1, 2, 3]), 5 * second).is_empty());
        assert_eq!(targets.update(&map, &nodes(&[1, 2, 3]), 6 * second).len(), 8);
        assert!(targets.update(&map, &nodes(&[1, 2]), 7 * second).is_empty());
        let wanted = targets.update(&map, &nodes(&[1, 2]), 20 * second);
        assert!(wanted.values().all(|node| node.0 != 3), "{wanted:?}");
    }

    #[test]
    fn wanted_leaders_are_spread_within_one() {
        let mut targets = TargetLeaders::default();
        let map = map();
        targets.update(&map, &nodes(&[1, 2, 3]), Duration::ZERO);
        let wanted = targets.update(&map, &nodes(&[1, 2, 3]), Duration::from_secs(60));
        let mut led = BTreeMap::new();
        for node in wanted.values() {
            *led.entry(*node).or_insert(0) += 1;
        }
        assert!(led.values().all(|n| (2..=3).contains(n)), "{led:?}");
    }

    #[test]
    fn a_range_that_moves_is_left_alone_and_the_others_are_not() {
        let mut targets = TargetLeaders::default();
        let mut map = map();
        let mut wanted = |map: &ClusterMap, second| {
            let now = Duration::from_secs(second);
            targets.update(map, &nodes(&[1, 2, 3]), now).clone()
        };
        wanted(&map, 0);
        let before = wanted(&map, 60);
        let mut moved = map.ranges[&RangeId(3)].clone();
        (moved.replicas[0].id, moved.replicas[0].node) = (ReplicaId(2_000), NodeId(4));
        moved.membership_log = (1, 9);
        map.put_range(moved);
        let during = wanted(&map, 61);
        assert_eq!(during.len(), 7);
        assert!(during.iter().all(|(range, node)| before[range] == *node), "{before:?} {during:?}");
        assert_eq!(wanted(&map, 65), during);
        assert_eq!(wanted(&map, 66).len(), 8);
    }

    #[test]
    fn a_newcomer_is_preferred_where_the_ring_says_so() {
        let mut map = map();
        for id in [1, 2, 3].map(NodeId) {
            let (address, zone) = (String::new(), String::new());
            let node = NodeDescriptor {
                id,
                client_address: address.clone(),
                peer_address: address.clone(),
                http_address: address,
                zone,
                weight_milli: 1_000,
            };
            map.nodes.insert(id, node);
        }
        let wanted = Ring::new(&ring_nodes(&map)).place(&[(RangeId(0), 3)]);
        let preferred = wanted[&RangeId(0)].clone();
        let reversed: Vec<_> = preferred.iter().rev().copied().collect();
        let mut range = map.ranges[&RangeId(0)].clone();
        for (replica, node) in range.replicas.iter_mut().zip(&reversed) {
            replica.node = *node;
        }
        for (index, order) in [(0, reversed), (7, preferred)] {
            range.membership_log = (2, index);
            map.ranges.insert(range.id, range.clone());
            assert_eq!(leader_preferences(&map)[&range.id], order, "index {index}");
        }
    }
}

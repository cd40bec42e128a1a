//! Balances leaders: each node transfers the ranges that the [`LeaderRule`] wants elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_env::Clock;
use holdfast_gateway::MapCache;
use holdfast_model::{ClusterMap, NodeId, RangeId};
use holdfast_placement::NodeState;
use holdfast_ring::{Placement, RingNode};

use super::Transfers;
use crate::deps::{LocalReplicas, SystemDeps};
use crate::shared::Shared;
use crate::shared::cut_pause::CutPause;
use crate::shared::fitness::Fitness;
use crate::shared::own_node::OwnNode;
use crate::shared::preferences::{LeaderRule, SETTLED, leader_preferences, ring_nodes};
use crate::shared::rounds::Rounds;
use crate::system_range::layout::Records;
use crate::system_range::{SystemRange, convert};

/// A round moves one in this many misplaced leaders, so that it does not stop many ranges at once.
const MISPLACED_PER_TRANSFER: usize = 16;
/// Maximum number of leaders moved per round.
const TRANSFERS_PER_ROUND_MAX: usize = 16;

/// Transfers leaderships to the nodes that should have them.
pub(crate) struct Balancer {
    clock: Arc<dyn Clock>,
    registry: Arc<dyn LocalReplicas>,
    map: Arc<MapCache>,
    balance_leaders: bool,
    own: Arc<OwnNode>,
    system_range: Arc<SystemRange>,
    rounds: Arc<Rounds>,
    cut_pause: Arc<CutPause>,
    fitness: Arc<Fitness>,
    transfers: Arc<Transfers>,
    targets: Targets,
}

impl Balancer {
    pub(crate) fn new(deps: &SystemDeps, shared: &Shared, transfers: &Arc<Transfers>) -> Self {
        Self {
            clock: deps.clock.clone(),
            registry: deps.registry.clone(),
            map: deps.map.clone(),
            balance_leaders: deps.balance_leaders,
            own: shared.own.clone(),
            system_range: shared.system_range.clone(),
            rounds: shared.rounds.clone(),
            cut_pause: shared.cut_pause.clone(),
            fitness: shared.fitness.clone(),
            transfers: transfers.clone(),
            targets: Targets::default(),
        }
    }

    /// Hands led ranges to the nodes that should lead them, a few at a time.
    pub(crate) async fn balance(&mut self, records: &Records) {
        let node = self.own.id();
        if !self.balance_leaders && !is_draining(records, node) {
            return;
        }
        if records.cluster.is_none() {
            // The rule that the other nodes follow is not known before range 0 has been read.
            return;
        }
        let connected = self.fitness.answering();
        let able = able_for_long(&self.system_range.peek(), self.fitness.able_to_lead());
        let now = self.clock.monotonic();
        self.targets.follow(LeaderRule::of(records), now);
        let targets = self.targets.update(&self.map.load(), able, now);
        let hosted = self.registry.hosted();
        let misplaced = hosted.values().filter(|h| h.leads()).filter_map(|h| {
            let target = *targets.get(&h.group.range)?;
            (target != node).then_some((h, target))
        });
        let misplaced: Vec<_> = misplaced.collect();
        if !misplaced.is_empty() {
            // Some have to wait until a replica has caught up, which no look shows.
            self.rounds.go_on();
        }
        let count = transfers_per_round(misplaced.len());
        // A new leader would have to confirm the children of a split again.
        let may_go = misplaced
            .into_iter()
            .filter(|(h, _)| records.planned_child(h.group.range).is_none())
            .filter(|(h, _)| !self.transfers.is_changing(h) && h.is_fully_replicated(&connected))
            .filter(|(h, target)| !self.fitness.would_lose_quorum(h, *target))
            .map(|(h, target)| (h.group.range, target));
        let chosen: Vec<_> = may_go.take(count).collect();
        let ranges = chosen.iter().map(|(range, _)| *range).collect();
        let transfers = &self.transfers;
        let handed = chosen.into_iter().map(|(range, target)| async move {
            match transfers.hand_over(range, target).await {
                Ok(_) => tracing::info!(%range, to = %target, "rebalanced leadership"),
                Err(error) => tracing::debug!(%range, %error, "leadership stays"),
            }
        });
        self.cut_pause.transfer(ranges, join_all(handed)).await;
    }
}

/// Returns the number of leaders that one round moves. After splits, one node leads all halves.
fn transfers_per_round(misplaced: usize) -> usize {
    (misplaced / MISPLACED_PER_TRANSFER).clamp(1, TRANSFERS_PER_ROUND_MAX)
}

/// The wanted leaders. A range whose members change is left alone, and counts for the others as it
/// was before.
#[derive(Debug, Default)]
struct Targets {
    rule: LeaderRule,
    healthy: BTreeSet<NodeId>,
    nodes: Vec<RingNode>,
    /// Time at which all three count as stable.
    settled_at: Duration,
    /// The entry that set the members of each range.
    memberships: BTreeMap<RangeId, (u64, u64)>,
    /// Ranges that came, went or got other members, and the time at which they count as stable.
    unsettled: BTreeMap<RangeId, Duration>,
    /// The placement that `targets` was computed from.
    placement: Placement,
    targets: BTreeMap<RangeId, NodeId>,
}

impl Targets {
    /// Switches to `rule` once the other nodes have had time to learn of it.
    fn follow(&mut self, rule: LeaderRule, now: Duration) {
        if rule != self.rule {
            self.rule = rule;
            self.settled_at = now + SETTLED;
            self.targets.clear();
        }
    }

    /// Returns the wanted leaders of the ranges that were stable for [`SETTLED`]; none before the
    /// healthy nodes were.
    fn update(
        &mut self,
        map: &ClusterMap,
        healthy: BTreeSet<NodeId>,
        now: Duration,
    ) -> &BTreeMap<RangeId, NodeId> {
        let nodes = ring_nodes(map);
        if healthy != self.healthy || nodes != self.nodes {
            (self.healthy, self.nodes) = (healthy, nodes);
            self.settled_at = now + SETTLED;
            self.targets.clear();
        }
        self.note_changes(map, now);
        let has_news = self.unsettled.values().any(|settled_at| *settled_at <= now);
        if now >= self.settled_at && (has_news || self.targets.is_empty()) {
            self.unsettled.retain(|_, settled_at| *settled_at > now);
            self.compute(map);
        }
        &self.targets
    }

    fn note_changes(&mut self, map: &ClusterMap, now: Duration) {
        let ranges = map.ranges.values();
        let memberships = ranges.map(|range| (range.id, range.membership_log)).collect();
        let before = std::mem::replace(&mut self.memberships, memberships);
        for range in before.keys().chain(self.memberships.keys()) {
            if before.get(range) != self.memberships.get(range) {
                self.unsettled.insert(*range, now + SETTLED);
                self.targets.remove(range);
            }
        }
    }

    fn compute(&mut self, map: &ClusterMap) {
        let mut before = std::mem::replace(&mut self.placement, leader_preferences(map));
        for range in self.unsettled.keys() {
            self.placement.remove(range);
            self.placement.extend(before.remove_entry(range));
        }
        self.targets = self.rule.leaders(map, &self.placement, &self.healthy);
        self.targets.retain(|range, _| !self.unsettled.contains_key(range));
    }
}

fn is_draining(records: &Records, node: NodeId) -> bool {
    let record = records.nodes.get(&node.0).map(|record| convert::node_state(&record.value));
    record == Some(NodeState::Draining)
}

/// Returns those of the nodes `able` to lead that are not about to leave; all if there is no other.
fn able_for_long(records: &Records, able: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let staying = able.iter().copied().filter(|node| !is_draining(records, *node));
    let staying: BTreeSet<_> = staying.collect();
    if staying.is_empty() { able } else { staying }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{
        ClusterId, KeyspaceId, NodeDescriptor, RangeDescriptor, RangeEpoch, ReplicaDescriptor,
        ReplicaId, ReplicaRole, Revision, Span,
    };
    use holdfast_ring::Ring;
    use holdfast_wire::system::v1::{NodeRecord, node_record};

    use super::*;
    use crate::system_range::layout::Versioned;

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

    fn nodes(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn leaders_move_one_at_a_time_unless_many_are_misplaced() {
        assert_eq!([1, 31, 32, 255, 683].map(transfers_per_round), [1, 1, 2, 15, 16]);
    }

    #[test]
    fn nothing_is_wanted_until_the_nodes_have_settled() {
        let mut targets = Targets::default();
        let map = map();
        let second = Duration::from_secs(1);
        assert!(targets.update(&map, nodes(&[1, 2, 3]), second).is_empty());
        assert!(targets.update(&map, nodes(&[1, 2, 3]), 5 * second).is_empty());
        assert_eq!(targets.update(&map, nodes(&[1, 2, 3]), 6 * second).len(), 8);
        assert!(targets.update(&map, nodes(&[1, 2]), 7 * second).is_empty());
        let wanted = targets.update(&map, nodes(&[1, 2]), 20 * second);
        assert!(wanted.values().all(|node| node.0 != 3), "{wanted:?}");
    }

    #[test]
    fn wanted_leaders_are_spread_within_one() {
        let mut targets = Targets::default();
        let map = map();
        targets.update(&map, nodes(&[1, 2, 3]), Duration::ZERO);
        let wanted = targets.update(&map, nodes(&[1, 2, 3]), Duration::from_secs(60));
        let mut led = BTreeMap::new();
        for node in wanted.values() {
            *led.entry(*node).or_insert(0) += 1;
        }
        assert!(led.values().all(|n| (2..=3).contains(n)), "{led:?}");
    }

    #[test]
    fn a_range_that_moves_is_left_alone_and_the_others_are_not() {
        let mut targets = Targets::default();
        let mut map = map();
        let mut wanted = |map: &ClusterMap, second| {
            let now = Duration::from_secs(second);
            targets.update(map, nodes(&[1, 2, 3]), now).clone()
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

    #[test]
    fn a_node_that_is_drained_leads_only_if_no_other_can() {
        let mut records = Records::default();
        for (id, state) in [(1, node_record::State::Draining), (2, node_record::State::Active)] {
            let value = NodeRecord { state: state.into(), ..NodeRecord::default() };
            records.nodes.insert(id, Versioned { value, revision: 1 });
        }
        let able = |ids: &[u64]| able_for_long(&records, ids.iter().copied().map(NodeId).collect());
        assert_eq!(able(&[1, 2, 3]), [2, 3].map(NodeId).into());
        assert_eq!(able(&[1]), [NodeId(1)].into());
    }
}

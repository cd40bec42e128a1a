//! Clusters in which one thing happens before the other is over.

use holdfast_model::{NodeId, RangeId};
use holdfast_placement::{DEAD_AFTER_DEFAULT, Node, NodeState, Reason};
use proptest::prelude::*;

use super::Cluster;
use super::cluster::node;
use super::growing::clusters;

#[derive(Clone, Copy, Debug)]
enum Event {
    Join,
    Drain,
    Stay,
    Silence,
    Return,
    Damage,
    Weigh,
}

/// An event, the node it happens to, and the ranges that get something done afterwards.
fn events() -> impl Strategy<Value = Vec<(Event, prop::sample::Index, u64)>> {
    use Event::{Damage, Drain, Join, Return, Silence, Stay, Weigh};
    let event = prop::sample::select(&[Join, Drain, Stay, Silence, Return, Damage, Weigh]);
    prop::collection::vec((event, any::<prop::sample::Index>(), any::<u64>()), 1..12)
}

fn happen(cluster: &mut Cluster, event: Event, id: NodeId) {
    let node_count = cluster.view.nodes.len() as u64;
    let node_of = cluster.node_mut(id.0);
    match event {
        Event::Join => {
            let newcomer = Node { has_joined: true, ..node("a", 1_000) };
            cluster.view.nodes.insert(NodeId(node_count + 1), newcomer);
        }
        Event::Drain => node_of.state = NodeState::Draining,
        Event::Stay => node_of.state = NodeState::Active,
        Event::Silence => node_of.unreachable_for = DEAD_AFTER_DEFAULT,
        Event::Return => node_of.unreachable_for = std::time::Duration::ZERO,
        Event::Damage => {
            for range in cluster.view.ranges.values_mut().take(3) {
                let hurt =
                    range.membership.voters[0].iter().find(|r| range.membership.members[r] == id);
                range.retired.extend(hurt.copied());
            }
        }
        Event::Weigh => {
            // Light nodes become heavy, and the other way round.
            let weight_milli = 2_500 - node_of.weight_milli;
            cluster.weigh(id.0, weight_milli);
        }
    }
}

/// Whether the leader of the range could carry out its planned move now.
fn is_able(cluster: &Cluster, id: RangeId) -> bool {
    let is_silent = |node: &NodeId| !cluster.view.nodes[node].unreachable_for.is_zero();
    let range = cluster.range(id.0);
    let mut newcomers =
        range.records.planned_move.iter().flat_map(|planned_move| planned_move.add.values());
    let alive = range.membership.members.values().filter(|node| !is_silent(node)).count();
    !newcomers.any(is_silent) && alive * 2 > range.membership.members.len()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(700))]

    #[test]
    fn a_cluster_becomes_calm_and_whole_after_any_events(
        mut cluster in clusters(),
        events in events(),
    ) {
        for (event, index, able) in events {
            let nodes: Vec<NodeId> = cluster.view.nodes.keys().copied().collect();
            happen(&mut cluster, event, *index.get(&nodes));
            cluster.decide();
            let ids: Vec<RangeId> = cluster.view.ranges.keys().copied().collect();
            for id in ids.into_iter().filter(|id| able >> (id.0 % 64) & 1 == 1) {
                if is_able(&cluster, id) {
                    cluster.fulfil(id);
                }
            }
        }
        cluster.view.nodes.values_mut().for_each(|node| node.unreachable_for = Default::default());
        let plan = cluster.settle();
        let active = |node: &&Node| node.state == NodeState::Active;
        let takers = cluster.view.nodes.values().filter(active).count();
        for (id, range) in &cluster.view.ranges {
            let voters = range.membership.voters[0].len();
            let reason = plan.waiting.get(id);
            // One with a damaged voter and no other node is short as well.
            let is_short = matches!(
                reason,
                Some(
                    Reason::TooFewNodes { .. } | Reason::ThirdNodeIsMissing | Reason::NoOtherNode
                )
            );
            prop_assert!(voters == range.replicas_wanted || is_short, "{id}: {voters}, {reason:?}");
            prop_assert!(!is_short || takers <= range.replicas_wanted, "{id}: {reason:?}");
            prop_assert!(range.retired.is_empty() || is_short, "{id} is damaged: {reason:?}");
        }
    }
}

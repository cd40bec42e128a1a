//! Nodes that leave.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId};
use holdfast_placement::{NodeState, ReplicaRecord, can_drain, can_remove};
use proptest::prelude::*;

use super::Cluster;
use super::cluster::node;
use super::growing::clusters;

#[test]
fn a_node_that_no_copy_names_stays_while_a_replica_may_still_be_there() {
    let mut cluster = Cluster::new((0..4).map(|_| node("", 1_000)));
    cluster.found(RangeId(1), &[NodeId(1), NodeId(2), NodeId(3)], 3, 0);
    cluster.node_mut(4).state = NodeState::Draining;
    assert!(can_remove(&cluster.view, NodeId(4)));
    // It may vote already, if the leader has not published the last members yet.
    let planned_on = Some(LogIndex(1));
    let record = ReplicaRecord { range: RangeId(1), node: NodeId(4), planned_on, removed_at: None };
    cluster.range_mut(1).records.replicas.insert(ReplicaId(2_000), record);
    assert!(!can_remove(&cluster.view, NodeId(4)));
}

/// Returns the hosts after each move of a range with a voter too many, whose node in zone b leaves.
fn steps_of_a_drain(last_zone: &str, prepare: impl FnOnce(&mut Cluster)) -> Vec<Vec<u64>> {
    let mut cluster = Cluster::new(["a", "b", "c", "a", last_zone].map(|zone| node(zone, 1_000)));
    cluster.found(RangeId(1), &[1, 2, 3, 4].map(NodeId), 3, 0);
    cluster.node_mut(2).state = NodeState::Draining;
    prepare(&mut cluster);
    let step = |_| {
        let is_moving = !cluster.decide().decisions.is_empty();
        cluster.fulfil(RangeId(1));
        is_moving.then(|| cluster.hosts(1).into_iter().collect())
    };
    (0..4).filter_map(step).collect()
}

#[test]
fn a_range_with_a_voter_too_many_keeps_the_zone_of_a_node_that_leaves() {
    let steps = steps_of_a_drain("b", |_| ());
    assert_eq!(steps[0], [1, 3, 4, 5]);
    assert!(steps[1..] == [[1, 3, 5]] || steps[1..] == [[3, 4, 5]], "{steps:?}");
    assert_eq!(steps_of_a_drain("c", |_| ()), [[1, 3, 4]], "no other node is in b");
}

#[test]
fn a_range_with_a_voter_too_many_loses_that_of_a_drained_node_at_once_if_any_is_silent() {
    for silent in [2, 4] {
        let silence =
            |all: &mut Cluster| all.node_mut(silent).unreachable_for = Duration::from_secs(30);
        assert_eq!(steps_of_a_drain("b", silence)[0], [1, 3, 4], "node {silent}");
    }
}

#[test]
fn a_drain_does_not_replace_another_replica_that_is_in_doubt() {
    let doubt = |cluster: &mut Cluster| {
        let range = cluster.range_mut(1);
        let third =
            range.membership.members.iter().find(|(_, node)| node.0 == 3).map(|(id, _)| *id);
        (range.wrong, range.has_unresolved_divergence) = (third.into_iter().collect(), true);
    };
    assert_eq!(steps_of_a_drain("c", doubt), [[1, 3, 4, 5]], "only the drained one goes");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(700))]

    #[test]
    fn a_drain_ends_or_is_refused(
        mut cluster in clusters(),
        index in any::<prop::sample::Index>(),
    ) {
        let nodes: Vec<NodeId> = cluster.view.nodes.keys().copied().collect();
        let leaving = *index.get(&nodes);
        cluster.settle();
        let answer = can_drain(&cluster.view, leaving);
        cluster.node_mut(leaving.0).state = NodeState::Draining;
        let plan = cluster.settle();
        let is_empty = can_remove(&cluster.view, leaving);
        prop_assert_eq!(answer.is_ok(), is_empty, "{:?}: {:?}", answer, plan.waiting);
        let waiting: BTreeSet<_> = plan.waiting.keys().collect();
        let stuck = cluster.view.ranges.iter();
        let stuck = stuck.filter(|(_, r)| r.membership.members.values().any(|n| *n == leaving));
        for (id, _) in stuck {
            prop_assert!(waiting.contains(id), "{} has no reason", id);
        }
    }
}

//! Moves by hand, and the nodes of new ranges.

use std::time::Duration;

use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_placement::{
    CannotMove, DEAD_AFTER_DEFAULT, Decision, NodeState, Reason, initial_nodes, manual_move,
    plan_moves,
};

use super::cluster::node;
use super::{Cluster, GIB};

const RANGE: RangeId = RangeId(1);

/// A range on the nodes 1 to 3 of a cluster whose nodes are in these zones.
fn cluster(zones: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(zones.iter().map(|zone| node(zone, 1_000)));
    cluster.found(RANGE, &[1, 2, 3].map(NodeId), 3, GIB);
    cluster
}

#[test]
fn an_operator_moves_a_replica_to_a_given_node_or_to_the_best() {
    let mut cluster = cluster(&["", "", "", ""]);
    for to in [None, Some(NodeId(4))] {
        let decision = manual_move(&cluster.view, RANGE, NodeId(2), to).unwrap();
        let Decision::Move { planned_move, records, .. } = decision else { panic!("{decision:?}") };
        assert_eq!(planned_move.add, [(cluster.view.next_replica, NodeId(4))].into());
        assert_eq!(planned_move.remove, [ReplicaId(1_001)].into());
        assert!(records.contains_key(&cluster.view.next_replica));
        cluster.range_mut(1).records.planned_move = Some(planned_move);
        let again = manual_move(&cluster.view, RANGE, NodeId(1), None);
        assert_eq!(again, Err(CannotMove::AlreadyMoving(RANGE)));
        cluster.range_mut(1).records.planned_move = None;
    }
}

#[test]
fn an_order_that_cannot_succeed_is_refused() {
    let mut cluster = cluster(&["a", "b", "c", "a"]);
    let ordered = |cluster: &Cluster, from, to| {
        manual_move(&cluster.view, RANGE, NodeId(from), Some(NodeId(to))).unwrap_err()
    };
    assert_eq!(ordered(&cluster, 4, 1), CannotMove::NoReplica(RANGE, NodeId(4)));
    assert_eq!(ordered(&cluster, 1, 3), CannotMove::Occupied(RANGE, NodeId(3)));
    assert_eq!(ordered(&cluster, 2, 4), CannotMove::FewerZones(RANGE, NodeId(4)));
    assert_eq!(ordered(&cluster, 1, 9), CannotMove::AcceptsNoReplicas(NodeId(9)));
    cluster.node_mut(4).room_bytes = GIB;
    let refusal = ordered(&cluster, 1, 4);
    assert_eq!(refusal, CannotMove::Range(RANGE, Reason::NoSpace(NodeId(4))));
    let expected = "range 1 cannot be moved: node 4 lacks disk space for the range";
    assert_eq!(refusal.to_string(), expected, "numbers as in the tables");
    cluster.node_mut(4).state = NodeState::Draining;
    assert_eq!(ordered(&cluster, 1, 4), CannotMove::AcceptsNoReplicas(NodeId(4)));
    let missing = manual_move(&cluster.view, RangeId(7), NodeId(1), None);
    assert_eq!(missing, Err(CannotMove::NoRange(RangeId(7))));
}

#[test]
fn new_ranges_begin_on_nodes_that_answer_or_can_do_without_the_others() {
    let mut cluster = Cluster::new((0..4).map(|_| node("", 1_000)));
    let hosts = |cluster: &Cluster, wanted| {
        let mut nodes = initial_nodes(&cluster.view, &[(RANGE, wanted)]).remove(&RANGE).unwrap();
        nodes.sort_unstable();
        nodes.into_iter().map(|node| node.0).collect::<Vec<_>>()
    };
    cluster.node_mut(2).unreachable_for = Duration::from_secs(1);
    assert_eq!(hosts(&cluster, 3), [1, 3, 4]);
    cluster.node_mut(4).state = NodeState::Draining;
    assert_eq!(hosts(&cluster, 3), [1, 2, 3], "node 2 restarts");
    cluster.node_mut(2).unreachable_for = DEAD_AFTER_DEFAULT;
    assert_eq!(hosts(&cluster, 3), [1, 2, 3], "two of three begin");
    assert_eq!(hosts(&cluster, 2), [1, 3]);
    cluster.node_mut(2).unreachable_for = Duration::ZERO;
    cluster.node_mut(2).room_bytes = 0;
    assert_eq!(hosts(&cluster, 3), [1, 2, 3], "a full node still votes");
    cluster.node_mut(2).state = NodeState::Removed;
    assert_eq!(hosts(&cluster, 3), [1, 3], "what is acknowledged is on two disks");
}

#[test]
fn keyspaces_that_are_created_at_the_same_time_do_not_choose_the_same_nodes() {
    let mut cluster = cluster(&[""; 6]);
    for id in (2..14).map(RangeId) {
        let nodes = initial_nodes(&cluster.view, &[(id, 3)]).into_values();
        cluster.view.unbootstrapped.extend(nodes);
    }
    for (id, nodes) in (2..).map(RangeId).zip(std::mem::take(&mut cluster.view.unbootstrapped)) {
        cluster.found(id, &nodes, 3, 0);
    }
    assert_eq!(plan_moves(&cluster.view).decisions, []);
}

//! The remedies that reasons name: they work, and they never give up a copy.

use std::time::Duration;

use holdfast_model::{NodeId, RangeId};
use holdfast_placement::{
    CannotLeave, DEAD_AFTER_DEFAULT, Node, NodeState, Reason, can_drain, manual_move, plan_moves,
};

use super::cluster::node;
use super::{Cluster, GIB};

/// Range 1 on all of three nodes, the last of which is down.
fn with_a_dead_node() -> Cluster {
    let mut cluster = Cluster::new((0..3).map(|_| node("", 1_000)));
    cluster.found(RangeId(1), &[1, 2, 3].map(NodeId), 3, GIB);
    cluster.node_mut(3).unreachable_for = DEAD_AFTER_DEFAULT;
    cluster
}

/// Range 1 with its voter on the first of two nodes, and a learner on the second.
fn with_a_learner() -> Cluster {
    let mut cluster = Cluster::new([node("", 1_000)]);
    cluster.found(RangeId(1), &[NodeId(1)], 3, GIB);
    cluster.view.nodes.insert(NodeId(2), node("", 1_000));
    cluster.settle();
    cluster
}

fn join(cluster: &mut Cluster, id: u64) {
    cluster.view.nodes.insert(NodeId(id), Node { state: NodeState::Joining, ..node("", 1_000) });
}

fn reason(cluster: &Cluster) -> Reason {
    plan_moves(&cluster.view).waiting[&RangeId(1)]
}

#[test]
fn a_node_that_is_down_is_to_be_brought_back_or_replaced() {
    let cluster = with_a_dead_node();
    let reasons = [
        reason(&cluster).to_string(),
        can_drain(&cluster.view, NodeId(2)).unwrap_err().to_string(),
        manual_move(&cluster.view, RangeId(1), NodeId(2), None).unwrap_err().to_string(),
    ];
    for reason in reasons {
        assert!(reason.ends_with("; bring node 3 back or add a node"), "{reason}");
    }
}

#[test]
fn the_node_to_bring_back_is_one_that_has_a_replica_and_is_not_leaving() {
    let mut cluster = Cluster::new((0..4).map(|_| node("", 1_000)));
    cluster.found(RangeId(1), &[2, 3, 4].map(NodeId), 3, GIB);
    for id in [1, 4] {
        cluster.node_mut(id).unreachable_for = DEAD_AFTER_DEFAULT;
    }
    assert_eq!(reason(&cluster), Reason::NodeIsDown(NodeId(4)));
    let refusal = can_drain(&with_a_dead_node().view, NodeId(3)).unwrap_err().to_string();
    assert!(refusal.ends_with("only 2 can hold one; add a node"), "{refusal}");
}

#[test]
fn no_node_is_asked_for_while_one_is_joining() {
    let mut cluster = with_a_dead_node();
    join(&mut cluster, 4);
    assert_eq!(reason(&cluster), Reason::NodeIsJoining(NodeId(4)));
    assert_eq!(can_drain(&cluster.view, NodeId(3)), Err(CannotLeave::Joining(NodeId(4))));
    cluster.node_mut(4).state = NodeState::Active;
    assert_eq!(can_drain(&cluster.view, NodeId(3)), Ok(()));

    let mut single = Cluster::new([node("", 1_000)]);
    join(&mut single, 2);
    assert_eq!(can_drain(&single.view, NodeId(1)), Err(CannotLeave::Joining(NodeId(2))));
}

#[test]
fn a_joining_node_that_is_lost_or_has_no_weight_is_not_waited_for() {
    let changes: [fn(&mut Node); 2] =
        [|node| node.unreachable_for = DEAD_AFTER_DEFAULT, |node| node.weight_milli = 0];
    for change in changes {
        let mut cluster = with_a_dead_node();
        join(&mut cluster, 4);
        change(cluster.node_mut(4));
        assert_eq!(reason(&cluster), Reason::NodeIsDown(NodeId(3)));
    }
}

#[test]
fn a_third_node_is_asked_for_only_if_there_is_none() {
    let mut cluster = with_a_learner();
    let third = NodeId(3);
    assert_eq!(reason(&cluster), Reason::ThirdNodeIsMissing);
    join(&mut cluster, 3);
    assert_eq!(reason(&cluster), Reason::NodeIsJoining(third));
    cluster.node_mut(3).state = NodeState::Active;
    cluster.node_mut(3).unreachable_for = Duration::from_secs(1);
    assert_eq!(reason(&cluster), Reason::TargetIsUnreachable(third));
    cluster.node_mut(3).unreachable_for = DEAD_AFTER_DEFAULT;
    assert_eq!(reason(&cluster), Reason::NodeIsDown(third));
    cluster.node_mut(3).unreachable_for = Duration::ZERO;
    cluster.node_mut(3).room_bytes = 0;
    assert_eq!(reason(&cluster), Reason::NoSpaceAnywhere);
}

#[test]
fn ranges_that_queue_for_the_third_node_do_not_ask_for_one() {
    let mut cluster = Cluster::new([node("", 1_000)]);
    cluster.create(8, 3);
    cluster.view.nodes.insert(NodeId(2), node("", 1_000));
    cluster.settle();
    cluster.view.nodes.insert(NodeId(3), node("", 1_000));
    let waiting = plan_moves(&cluster.view).waiting;
    assert!(!waiting.is_empty(), "a node receives only a few snapshots at once");
    assert!(waiting.values().all(|reason| *reason == Reason::Queued), "{waiting:?}");
}

//! Silent nodes, damaged replicas, and moves that are overtaken by events.

use std::time::Duration;

use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_placement::{
    Cause, DEAD_AFTER_DEFAULT, Decision, NodeState, Plan, PlannedMove, Reason, can_drain,
    plan_moves,
};

use super::cluster::node;
use super::{Cluster, GIB};

/// Nodes without zones, and one range on nodes 1, 2 and 3, whose replicas are 1000, 1001 and 1002.
fn one_range(nodes: usize) -> Cluster {
    let mut cluster = Cluster::new((0..nodes).map(|_| node("", 1_000)));
    cluster.found(RangeId(1), &[NodeId(1), NodeId(2), NodeId(3)], 3, GIB);
    cluster
}

/// Two nodes and `ranges` ranges whose only voters are on node 1. Node 2, which has copies of them,
/// is lost.
fn with_lost_copies(ranges: u64) -> Cluster {
    let mut cluster = Cluster::new([node("", 1_000)]);
    cluster.create(ranges, 3);
    cluster.view.nodes.insert(NodeId(2), node("", 1_000));
    cluster.settle();
    silence(&mut cluster, 2, DEAD_AFTER_DEFAULT);
    cluster
}

fn silence(cluster: &mut Cluster, id: u64, unreachable_for: Duration) {
    cluster.node_mut(id).unreachable_for = unreachable_for;
}

fn planned_move(plan: &Plan) -> Option<&PlannedMove> {
    plan.decisions.iter().find_map(|decision| match decision {
        Decision::Move { planned_move, .. } => Some(planned_move),
        _ => None,
    })
}

fn waits(cluster: &Cluster, id: u64) -> Option<Reason> {
    let plan = plan_moves(&cluster.view);
    assert_eq!(plan.decisions, []);
    plan.waiting.get(&RangeId(id)).copied()
}

#[test]
fn a_silent_node_is_replaced_after_five_minutes_and_not_before() {
    let mut cluster = one_range(4);
    silence(&mut cluster, 3, DEAD_AFTER_DEFAULT - Duration::from_secs(1));
    assert_eq!(waits(&cluster, 1), None);
    silence(&mut cluster, 3, DEAD_AFTER_DEFAULT);
    cluster.settle();
    assert_eq!(cluster.hosts(1), [1, 2, 4].into());
}

#[test]
fn no_node_is_replaced_that_others_reach_or_that_is_maintained_or_in_a_minority() {
    let mut cluster = one_range(4);
    cluster.found(RangeId(2), &[NodeId(4)], 1, GIB);
    silence(&mut cluster, 3, DEAD_AFTER_DEFAULT);
    cluster.node_mut(3).is_heard_by_others = true;
    assert_eq!(waits(&cluster, 1), Some(Reason::ReachableFromOthers(NodeId(3))));
    cluster.node_mut(3).is_heard_by_others = false;
    cluster.node_mut(3).maintained_until = Some(cluster.view.now + Duration::from_secs(1));
    assert_eq!(waits(&cluster, 1), Some(Reason::Maintained(NodeId(3))));
    cluster.view.now += Duration::from_secs(1);
    silence(&mut cluster, 4, Duration::from_secs(10));
    assert_eq!(waits(&cluster, 1), Some(Reason::MostNodesAreUnreachable));
    silence(&mut cluster, 4, Duration::ZERO);
    assert_eq!(
        planned_move(&plan_moves(&cluster.view)).map(|planned_move| planned_move.cause),
        Some(Cause::Lost)
    );
}

#[test]
fn a_node_whose_logs_stand_still_is_replaced_after_as_long_as_a_silent_one() {
    let mut cluster = one_range(4);
    cluster.node_mut(3).stalled_for = DEAD_AFTER_DEFAULT / 2;
    cluster.settle();
    assert_eq!(cluster.hosts(1), [1, 2, 3].into());
    cluster.node_mut(3).stalled_for = DEAD_AFTER_DEFAULT;
    cluster.node_mut(3).maintained_until = Some(cluster.view.now + Duration::from_secs(1));
    assert!(plan_moves(&cluster.view).decisions.is_empty(), "it is under maintenance");
    cluster.node_mut(3).maintained_until = None;
    cluster.settle();
    assert_eq!(cluster.hosts(1), [1, 2, 4].into());
}

#[test]
fn a_stalled_replica_that_no_node_can_take_names_its_node() {
    let mut cluster = one_range(3);
    cluster.node_mut(3).stalled_for = DEAD_AFTER_DEFAULT;
    assert_eq!(waits(&cluster, 1), Some(Reason::Stalled(NodeId(3))));
}

#[test]
fn ranges_whose_majority_is_stalled_do_not_delay_the_repair_of_others() {
    let mut cluster = Cluster::new((0..4).map(|_| node("", 1_000)));
    cluster.found(RangeId(1), &[NodeId(3)], 1, GIB);
    cluster.found(RangeId(2), &[NodeId(3)], 1, GIB);
    cluster.found(RangeId(3), &[NodeId(1), NodeId(2), NodeId(3)], 3, GIB);
    cluster.node_mut(3).stalled_for = DEAD_AFTER_DEFAULT;
    let plan = plan_moves(&cluster.view);
    assert!(matches!(plan.decisions[..], [Decision::Move { range: RangeId(3), .. }]), "{plan:?}");
    for id in [1, 2] {
        assert_eq!(plan.waiting.get(&RangeId(id)), Some(&Reason::Stalled(NodeId(3))));
    }
}

#[test]
fn silent_nodes_without_replicas_do_not_prevent_repairs() {
    let mut cluster = one_range(8);
    (5..=8).for_each(|id| silence(&mut cluster, id, DEAD_AFTER_DEFAULT * 2));
    silence(&mut cluster, 3, DEAD_AFTER_DEFAULT);
    cluster.settle();
    assert_eq!(cluster.hosts(1), [1, 2, 4].into());
}

#[test]
fn one_silent_node_is_replaced_at_a_time_or_one_zone() {
    for (zone, replaced) in [("", 1), ("z", 2)] {
        let mut cluster = Cluster::new((0..7).map(|index| node(["", zone][index / 5], 1_000)));
        cluster.found(RangeId(1), &[1, 2, 6].map(NodeId), 3, GIB);
        cluster.found(RangeId(2), &[3, 4, 7].map(NodeId), 3, GIB);
        silence(&mut cluster, 6, DEAD_AFTER_DEFAULT);
        silence(&mut cluster, 7, DEAD_AFTER_DEFAULT * 2);
        let plan = plan_moves(&cluster.view);
        assert_eq!(plan.decisions.len(), replaced, "{plan:?}");
        let last = plan.waiting.get(&RangeId(1)).copied();
        assert_eq!(last, (replaced == 1).then_some(Reason::AnotherIsReplacedFirst));
        cluster.settle();
        assert_eq!(cluster.loads()[&NodeId(6)] + cluster.loads()[&NodeId(7)], 0);
    }
}

#[test]
fn ranges_that_have_lost_their_majority_hold_up_no_others() {
    for are_moving in [false, true] {
        let mut cluster = Cluster::new((0..5).map(|_| node("", 1_000)));
        (1..=4).for_each(|id| cluster.found(RangeId(id), &[3, 4, 5].map(NodeId), 3, GIB));
        cluster.found(RangeId(5), &[2, 3, 5].map(NodeId), 3, GIB);
        silence(&mut cluster, 4, DEAD_AFTER_DEFAULT * 2);
        if are_moving {
            assert_eq!(cluster.decide().decisions.len(), 4, "they take all slots");
        }
        silence(&mut cluster, 5, DEAD_AFTER_DEFAULT);
        let plan = plan_moves(&cluster.view);
        let is_repaired = matches!(plan.decisions[..], [Decision::Move { range: RangeId(5), .. }]);
        assert!(is_repaired, "{plan:?}");
    }
}

#[test]
fn range_0_spares_one_lost_voter_gives_up_two_and_grows_again_once_five_nodes_answer() {
    let mut cluster = Cluster::new((0..5).map(|_| node("", 1_000)));
    cluster.found(RangeId(0), &[1, 2, 3, 4, 5].map(NodeId), 0, 0);
    silence(&mut cluster, 4, DEAD_AFTER_DEFAULT);
    cluster.settle();
    assert_eq!(cluster.hosts(0), [1, 2, 3, 4, 5].into(), "four answer and can spare one");
    assert_eq!(can_drain(&cluster.view, NodeId(5)), Ok(()));
    silence(&mut cluster, 5, DEAD_AFTER_DEFAULT);
    cluster.settle();
    assert_eq!(cluster.hosts(0), [1, 2, 3].into());
    silence(&mut cluster, 4, Duration::ZERO);
    // The node that leads range 0 now has not missed node 5 for long.
    silence(&mut cluster, 5, Duration::from_secs(1));
    assert_eq!(plan_moves(&cluster.view).decisions, []);
    silence(&mut cluster, 5, Duration::ZERO);
    cluster.settle();
    assert_eq!(cluster.hosts(0).len(), 5);
}

#[test]
fn a_repair_ends_if_the_node_returns_or_is_maintained_unless_its_newcomer_is_a_learner() {
    let mut cluster = one_range(4);
    silence(&mut cluster, 3, DEAD_AFTER_DEFAULT);
    let plan = cluster.decide();
    let add = planned_move(&plan).unwrap().add.clone();
    let withdrawn = Decision::Withdraw { range: RangeId(1), reason: Reason::NotNeeded };
    let mut maintained = cluster.clone();
    maintained.node_mut(3).maintained_until = Some(cluster.view.now + Duration::from_secs(1));
    assert_eq!(plan_moves(&maintained.view).decisions, std::slice::from_ref(&withdrawn));
    silence(&mut cluster, 3, Duration::ZERO);
    assert_eq!(plan_moves(&cluster.view).decisions, [withdrawn]);
    cluster.range_mut(1).membership.members.extend(add);
    assert_eq!(plan_moves(&cluster.view).decisions, []);
}

#[test]
fn the_other_copy_of_a_single_voter_stays_while_its_node_is_away_until_there_are_enough() {
    let mut cluster = with_lost_copies(1);
    assert_eq!(plan_moves(&cluster.view).decisions, [], "it would be copied anew");
    cluster.view.nodes.insert(NodeId(3), node("", 1_000));
    let both = planned_move(&cluster.decide()).unwrap().add.clone();
    assert!(both.values().eq(&[2, 3].map(NodeId)), "{both:?}");
    cluster.range_mut(1).membership.members.extend(both.clone());
    cluster.range_mut(1).caught_up.clear();
    cluster.view.nodes.insert(NodeId(4), node("", 1_000));
    assert_eq!(plan_moves(&cluster.view).decisions, [], "the new one has not caught up");
    let (last, _) = both.last_key_value().unwrap();
    cluster.range_mut(1).caught_up.insert(*last);
    let kept = planned_move(&plan_moves(&cluster.view)).unwrap().add.clone();
    assert_eq!(kept, [(*last, NodeId(3))].into());
    cluster.view.nodes.remove(&NodeId(4));
    assert_eq!(plan_moves(&cluster.view).decisions, [], "no other node can take one");
    cluster.node_mut(1).state = NodeState::Draining;
    assert_eq!(
        planned_move(&plan_moves(&cluster.view)).unwrap().add,
        kept,
        "the drain cannot wait"
    );
}

#[test]
fn copies_for_a_lost_node_take_no_slots() {
    let mut cluster = with_lost_copies(3);
    for range in cluster.view.ranges.values_mut() {
        range.bytes = Some(10 * GIB);
        range.caught_up.clear();
    }
    cluster.create(1, 3);
    cluster.view.nodes.insert(NodeId(3), node("", 1_000));
    cluster.node_mut(3).room_bytes = GIB;
    let plan = plan_moves(&cluster.view);
    let is_copied = matches!(plan.decisions[..], [Decision::Move { range: RangeId(4), .. }]);
    assert!(is_copied, "only range 4 fits on node 3: {plan:?}");
}

#[test]
fn a_single_voter_keeps_one_newcomer_if_the_node_of_the_other_leaves() {
    let mut cluster = Cluster::new([node("", 1_000)]);
    cluster.create(1, 3);
    cluster.view.nodes.extend([2, 3].map(|id| (NodeId(id), node("", 1_000))));
    let mut newcomers = planned_move(&cluster.decide()).unwrap().add.clone();
    assert_eq!(newcomers.len(), 2);
    cluster.range_mut(1).membership.members.extend(newcomers.clone());
    cluster.node_mut(3).state = NodeState::Draining;
    let kept = planned_move(&plan_moves(&cluster.view)).unwrap().clone();
    newcomers.retain(|_, host| host.0 == 2);
    assert_eq!(kept.add, newcomers);
    cluster.range_mut(1).records.planned_move = Some(kept);
    cluster.view.nodes.insert(NodeId(4), node("", 1_000));
    assert_eq!(plan_moves(&cluster.view).decisions, [], "the other one is still a member");
    cluster
        .range_mut(1)
        .membership
        .members
        .retain(|id, host| newcomers.contains_key(id) || host.0 == 1);
    assert_eq!(planned_move(&cluster.decide()).unwrap().add.len(), 2);
}

#[test]
fn a_lost_replica_takes_the_newcomer_of_a_less_urgent_move() {
    let mut cluster = one_range(5);
    cluster.node_mut(2).state = NodeState::Draining;
    let drain = planned_move(&cluster.decide()).unwrap().clone();
    assert_eq!((drain.cause, &drain.remove), (Cause::Drain, &[ReplicaId(1_001)].into()));
    silence(&mut cluster, 3, DEAD_AFTER_DEFAULT);
    let repair = planned_move(&cluster.decide()).unwrap().clone();
    assert_eq!((repair.cause, &repair.remove), (Cause::Lost, &[ReplicaId(1_002)].into()));
    assert_eq!((repair.add, repair.planned_on), (drain.add, drain.planned_on));
    cluster.settle();
    assert_eq!(cluster.hosts(1), [1, 4, 5].into());
}

#[test]
fn a_range_that_cannot_grow_for_want_of_voters_has_the_lost_one_replaced_first() {
    let mut cluster = one_range(5);
    cluster.range_mut(1).replicas_wanted = 4;
    let growth = planned_move(&cluster.decide()).unwrap().clone();
    assert_eq!((growth.cause, growth.add.len()), (Cause::Missing, 1));
    silence(&mut cluster, 3, DEAD_AFTER_DEFAULT);
    let repair = planned_move(&cluster.decide()).unwrap().clone();
    assert_eq!((repair.cause, &repair.remove), (Cause::Lost, &[ReplicaId(1_002)].into()));
    assert_eq!(repair.add, growth.add);
    cluster.settle();
    assert_eq!(cluster.hosts(1), [1, 2, 4, 5].into());
}

#[test]
fn a_damaged_replica_is_replaced_elsewhere_or_else_where_it_was() {
    for (nodes, hosts) in [(4, [1, 2, 4]), (3, [1, 2, 3])] {
        let mut cluster = one_range(nodes);
        cluster.range_mut(1).retired.insert(ReplicaId(1_002));
        let first = planned_move(&cluster.decide()).unwrap().clone();
        assert_eq!(first.add.is_empty(), nodes == 3, "it has to be destroyed first");
        cluster.settle();
        assert_eq!(cluster.hosts(1), hosts.into());
        assert!(!cluster.range(1).membership.members.contains_key(&ReplicaId(1_002)));
    }
}

#[test]
fn a_move_ends_if_the_newcomer_is_damaged_or_its_node_leaves_is_lost_or_full() {
    let mut cluster = one_range(5);
    cluster.node_mut(3).state = NodeState::Draining;
    let plan = cluster.decide();
    let to = *planned_move(&plan).unwrap().add.values().next().unwrap();
    let reason = |cluster: &Cluster| match plan_moves(&cluster.view).decisions[..] {
        [Decision::Withdraw { reason, .. }] => reason,
        _ => panic!("the move is withdrawn"),
    };
    let mut full = cluster.clone();
    full.node_mut(to.0).room_bytes = GIB;
    assert_eq!(plan_moves(&full.view).decisions, [], "a part of it may have arrived");
    full.view.now += Duration::from_secs(10);
    assert_eq!(reason(&full), Reason::NoSpace(to), "the leader does not begin to send 1 GiB");
    full.view.now -= Duration::from_secs(3600);
    assert_eq!(reason(&full), Reason::NoSpace(to), "it was planned by a wrong clock");
    full.range_mut(1).membership.members.extend(planned_move(&plan).unwrap().add.clone());
    assert_eq!(plan_moves(&full.view).decisions, [], "the rest still fits");
    full.node_mut(to.0).room_bytes = 0;
    assert_eq!(reason(&full), Reason::NoSpace(to));
    let mut lost = cluster.clone();
    silence(&mut lost, to.0, DEAD_AFTER_DEFAULT);
    assert_eq!(reason(&lost), Reason::NewcomerIsLost(to));
    let mut damaged = cluster.clone();
    damaged.range_mut(1).retired.extend(planned_move(&plan).unwrap().add.keys());
    assert_eq!(reason(&damaged), Reason::NewcomerIsLost(to), "it will never catch up");
    cluster.node_mut(to.0).state = NodeState::Draining;
    assert_eq!(reason(&cluster), Reason::NewcomerLeaves(to));
}

#[test]
fn a_move_that_takes_ten_minutes_goes_on_and_says_so() {
    let mut cluster = one_range(4);
    cluster.node_mut(3).state = NodeState::Draining;
    let begun = cluster.view.now;
    assert!(planned_move(&cluster.decide()).is_some());
    let minutes = |count: u64| Duration::from_secs(60 * count);
    for (age, reason) in [(minutes(9), None), (minutes(10), Some(Reason::Slow(minutes(10))))] {
        cluster.view.now = begun + age;
        assert_eq!(waits(&cluster, 1), reason);
    }
}

#[test]
fn urgent_ranges_take_the_slots_first() {
    let mut cluster = Cluster::new((0..5).map(|_| node("", 1_000)));
    for id in 1..=8 {
        cluster.found(RangeId(id), &[1, 2, 3].map(NodeId), 3, GIB);
    }
    cluster.node_mut(3).state = NodeState::Draining;
    let damaged = *cluster.range(8).membership.members.keys().next().unwrap();
    cluster.range_mut(8).retired.insert(damaged);
    let plan = plan_moves(&cluster.view);
    assert!(matches!(plan.decisions[0], Decision::Move { range: RangeId(8), .. }));
    assert_eq!(plan.decisions.len(), 4, "two nodes receive two snapshots each");
    assert!(plan.waiting.values().all(|reason| *reason == Reason::Queued));
    assert_eq!(plan.waiting.len(), 4);
}

#[test]
fn a_range_waits_for_the_only_node_that_could_take_it_and_says_so() {
    let mut cluster = one_range(4);
    cluster.node_mut(3).state = NodeState::Draining;
    silence(&mut cluster, 4, Duration::from_secs(1));
    assert_eq!(waits(&cluster, 1), Some(Reason::TargetIsUnreachable(NodeId(4))));
    silence(&mut cluster, 4, Duration::ZERO);
    cluster.settle();
    assert_eq!(cluster.hosts(1), [1, 2, 4].into());
}

#[test]
fn a_drain_that_cannot_succeed_is_refused_with_the_remedy() {
    let refusal = can_drain(&one_range(3).view, NodeId(2)).unwrap_err().to_string();
    assert_eq!(
        refusal,
        "range 1 cannot be moved off the node: 3 replicas require 3 nodes, but only 2 can hold \
         one; add a node"
    );
    let mut full = one_range(4);
    full.node_mut(4).room_bytes = GIB;
    let refusal = can_drain(&full.view, NodeId(2)).unwrap_err().to_string();
    assert_eq!(
        refusal,
        "range 1 cannot be moved off the node: no node has enough disk space for the range; add a \
         node or a larger disk"
    );
}

#[test]
fn a_range_that_shrinks_loses_its_wrong_replicas_first_and_waits_while_they_are_not_known() {
    let mut cluster = one_range(4);
    cluster.range_mut(1).replicas_wanted = 1;
    cluster.range_mut(1).has_unresolved_divergence = true;
    assert_eq!(waits(&cluster, 1), Some(Reason::ReplicasDiffer));
    cluster.range_mut(1).has_unresolved_divergence = false;
    // The silent ones would go first otherwise.
    silence(&mut cluster, 2, Duration::from_secs(1));
    for wrong in [1_000, 1_002].map(ReplicaId) {
        cluster.range_mut(1).wrong = [wrong].into();
        let plan = plan_moves(&cluster.view);
        assert_eq!(
            planned_move(&plan).map(|planned_move| &planned_move.remove),
            Some(&[wrong, ReplicaId(1_001)].into())
        );
    }
}

#[test]
fn a_range_that_shrinks_does_not_keep_a_replica_with_a_bad_sector() {
    let mut cluster = one_range(3);
    cluster.range_mut(1).replicas_wanted = 1;
    silence(&mut cluster, 2, Duration::from_secs(1));
    for bad in [1_000, 1_002].map(ReplicaId) {
        cluster.range_mut(1).unreadable = [bad].into();
        let plan = plan_moves(&cluster.view);
        let remove = planned_move(&plan).map(|planned_move| &planned_move.remove);
        assert_eq!(remove, Some(&[bad, ReplicaId(1_001)].into()));
    }
}

#[test]
fn the_removal_of_an_unfit_voter_is_given_up_when_another_one_is_retired() {
    for nodes in [3, 4] {
        let mut cluster = one_range(nodes);
        let removed = |cluster: &Cluster| {
            cluster.range(1).records.planned_move.as_ref().map(|planned| planned.remove.clone())
        };
        cluster.range_mut(1).retired = [ReplicaId(1_000)].into();
        cluster.decide();
        assert_eq!(removed(&cluster), Some([ReplicaId(1_000)].into()));
        cluster.range_mut(1).retired = [ReplicaId(1_001)].into();
        cluster.decide();
        assert_ne!(removed(&cluster), Some([ReplicaId(1_000)].into()), "{nodes} nodes");
    }
}

#[test]
fn a_replica_that_differs_from_a_majority_without_proof_is_given_up_once_it_is_lost() {
    let mut cluster = one_range(3);
    let range = cluster.range_mut(1);
    (range.replicas_wanted, range.has_unresolved_divergence) = (1, true);
    range.wrong = [ReplicaId(1_002)].into();
    silence(&mut cluster, 3, DEAD_AFTER_DEFAULT - Duration::from_secs(1));
    assert_eq!(waits(&cluster, 1), Some(Reason::ReplicasDiffer));
    silence(&mut cluster, 3, DEAD_AFTER_DEFAULT);
    cluster.node_mut(3).maintained_until = Some(cluster.view.now + Duration::from_secs(1));
    assert_eq!(waits(&cluster, 1), Some(Reason::ReplicasDiffer), "it comes back");
    cluster.node_mut(3).maintained_until = None;
    let mut unknown = cluster.clone();
    unknown.range_mut(1).wrong.clear();
    assert_eq!(waits(&unknown, 1), Some(Reason::ReplicasDiffer), "no majority agreed");
    cluster.settle();
    assert!([[1].into(), [2].into()].contains(&cluster.hosts(1)), "{:?}", cluster.hosts(1));
}

#[test]
fn a_range_that_shrinks_gives_up_a_lost_replica_before_a_wrong_one() {
    let mut cluster = Cluster::new((0..7).map(|_| node("", 1_000)));
    cluster.found(RangeId(1), &[1, 2, 3, 4, 5].map(NodeId), 5, GIB);
    cluster.range_mut(1).replicas_wanted = 4;
    cluster.range_mut(1).wrong = [ReplicaId(1_002)].into();
    silence(&mut cluster, 4, Duration::from_secs(3_600));
    let plan = plan_moves(&cluster.view);
    assert_eq!(
        planned_move(&plan).map(|planned_move| &planned_move.remove),
        Some(&[ReplicaId(1_003)].into()),
        "{plan:?}"
    );
}

#[test]
fn a_lost_replica_is_replaced_before_one_that_differs_and_votes() {
    let mut cluster = one_range(4);
    cluster.range_mut(1).retired.insert(ReplicaId(1_001));
    let first = planned_move(&cluster.decide()).unwrap().clone();
    assert_eq!((first.cause, &first.remove), (Cause::Damaged, &[ReplicaId(1_001)].into()));
    // It does not count as damaged while another member is silent.
    cluster.range_mut(1).retired.clear();
    silence(&mut cluster, 3, DEAD_AFTER_DEFAULT - Duration::from_secs(1));
    assert_eq!(plan_moves(&cluster.view).decisions, []);
    silence(&mut cluster, 3, DEAD_AFTER_DEFAULT);
    let repair = planned_move(&cluster.decide()).unwrap().clone();
    assert_eq!((repair.cause, &repair.remove), (Cause::Lost, &[ReplicaId(1_002)].into()));
    assert_eq!(repair.add, first.add);
}

//! The failures that ranges survive while nodes and zones come and go.

use std::time::Duration;

use holdfast_model::{NodeId, RangeId};
use holdfast_placement::{
    CannotLeave, CannotMove, DEAD_AFTER_DEFAULT, Decision, Node, NodeState, Reason, can_drain,
    manual_move,
};
use proptest::prelude::*;

use super::cluster::node;
use super::{Cluster, GIB};

/// A cluster with one node for each letter, which is its zone.
fn in_zones(zones: &str) -> Cluster {
    Cluster::new(zones.chars().map(|zone| node(&zone.to_string(), 1_000)))
}

fn join(cluster: &mut Cluster, zone: &str, predecessor: Option<u64>) {
    let id = NodeId(cluster.view.nodes.len() as u64 + 1);
    let predecessor = predecessor.map(NodeId);
    cluster.view.nodes.insert(id, Node { has_joined: true, predecessor, ..node(zone, 1_000) });
}

/// Whether a majority of the range's voters is on nodes that have not `failed`.
fn survives(cluster: &Cluster, range: u64, failed: impl Fn(u64, &Node) -> bool) -> bool {
    let hosts = cluster.hosts(range);
    let left = hosts.iter().filter(|id| !failed(**id, &cluster.view.nodes[&NodeId(**id)]));
    2 * left.count() > hosts.len()
}

/// Returns the ranges that the loss of one zone takes down.
fn exposed(cluster: &Cluster) -> Vec<u64> {
    let zones = || cluster.view.nodes.values().map(|node| &node.zone);
    let is_safe = |id: &u64| zones().all(|zone| survives(cluster, *id, |_, n| n.zone == *zone));
    cluster.view.ranges.keys().map(|id| id.0).filter(|id| !is_safe(id)).collect()
}

/// Settles the cluster, and checks it after every round of moves.
fn settle_checking(cluster: &mut Cluster, check: impl Fn(&Cluster)) {
    for _ in 0..2_000 {
        let is_calm = cluster.decide().decisions.is_empty();
        let ids: Vec<RangeId> = cluster.view.ranges.keys().copied().collect();
        ids.into_iter().for_each(|id| cluster.fulfil(id));
        check(cluster);
        if is_calm {
            return;
        }
    }
    panic!("the cluster never becomes calm");
}

fn none_is_exposed(cluster: &Cluster) {
    assert_eq!(exposed(cluster), [0; 0], "{:?}", cluster.view.ranges);
}

#[test]
fn no_zone_holds_a_majority_of_new_ranges() {
    for zones in ["aaabbbccc", "aaaaaabbc", "aaaaabcd"] {
        let mut cluster = in_zones(zones).with_system_range(5).with_ranges(32, 5, |_| GIB);
        cluster.create(64, 5);
        none_is_exposed(&cluster);
        settle_checking(&mut cluster, none_is_exposed);
    }
}

#[test]
fn no_zone_holds_a_majority_once_a_lost_zone_has_returned() {
    let mut cluster = in_zones("aaabbbccc").with_system_range(5);
    cluster.create(16, 5);
    (7..=9).for_each(|id| cluster.node_mut(id).unreachable_for = DEAD_AFTER_DEFAULT);
    cluster.settle();
    assert_eq!(exposed(&cluster).len(), 17, "two zones are left");
    (7..=9).for_each(|id| cluster.node_mut(id).unreachable_for = Duration::ZERO);
    cluster.settle();
    none_is_exposed(&cluster);
}

#[test]
fn range_0_grows_and_shrinks_only_without_exposing_a_zone() {
    let mut cluster = in_zones("abc").with_system_range(3);
    cluster.create(8, 3);
    for (zone, voters) in [("a", 3), ("a", 3), ("b", 5)] {
        join(&mut cluster, zone, None);
        settle_checking(&mut cluster, none_is_exposed);
        assert_eq!(cluster.hosts(0).len(), voters);
    }
    cluster.node_mut(2).state = NodeState::Draining;
    settle_checking(&mut cluster, none_is_exposed);
    assert_eq!((cluster.hosts(0).len(), cluster.loads()[&NodeId(2)]), (3, 0));
}

#[test]
fn range_0_of_an_earlier_release_gives_up_the_majority_of_one_zone() {
    let mut cluster = in_zones("aaabc");
    cluster.found(RangeId(0), &[1, 2, 3, 4, 5].map(NodeId), 5, 0);
    cluster.settle();
    none_is_exposed(&cluster);
}

#[test]
fn range_0_keeps_five_voters_while_nodes_get_their_zones() {
    let mut cluster = Cluster::new((0..5).map(|_| node("", 1_000))).with_system_range(5);
    for (id, zone) in (1..).zip(["a", "b", "c", "a", "b"]) {
        cluster.node_mut(id).zone = zone.into();
        assert_eq!(cluster.decide().decisions, []);
    }
}

#[test]
fn range_of_five_keeps_three_voters_if_a_fourth_alone_would_expose_a_zone() {
    let mut cluster = in_zones("abca");
    cluster.found(RangeId(1), &[1, 2, 3].map(NodeId), 5, GIB);
    settle_checking(&mut cluster, none_is_exposed);
    assert_eq!(
        cluster.decide().waiting[&RangeId(1)],
        Reason::TooFewNodes { replicas: 5, nodes: 4 }
    );
    join(&mut cluster, "b", None);
    settle_checking(&mut cluster, none_is_exposed);
    assert_eq!(cluster.hosts(1).len(), 5);

    let mut cluster = in_zones("aabc");
    cluster.found(RangeId(1), &[1, 2, 3].map(NodeId), 5, GIB);
    cluster.settle();
    none_is_exposed(&cluster);

    let mut cluster = in_zones("abcd");
    cluster.found(RangeId(1), &[1, 2, 3].map(NodeId), 5, GIB);
    settle_checking(&mut cluster, none_is_exposed);
    assert_eq!(cluster.hosts(1).len(), 4);
}

#[test]
fn four_voters_gain_their_fifth_before_a_drain_takes_the_last_node_of_a_zone() {
    let mut cluster = in_zones("abcdab");
    cluster.found(RangeId(1), &[1, 2, 3, 4].map(NodeId), 5, GIB);
    cluster.node_mut(4).state = NodeState::Draining;
    settle_checking(&mut cluster, none_is_exposed);
    assert_eq!(cluster.hosts(1), [1, 2, 3, 5, 6].into());

    let mut cluster = in_zones("aaaaaa");
    cluster.found(RangeId(1), &[1, 2, 3, 4].map(NodeId), 5, GIB);
    cluster.node_mut(4).state = NodeState::Draining;
    cluster.node_mut(6).room_bytes = 0;
    cluster.settle();
    assert_eq!(cluster.hosts(1), [1, 2, 3, 5].into(), "the only free node is needed for the drain");
}

#[test]
fn growth_by_two_gives_way_to_a_repair() {
    let mut cluster = in_zones("abcabc");
    cluster.found(RangeId(1), &[1, 2, 3].map(NodeId), 5, GIB);
    cluster.decide();
    assert_eq!(cluster.range(1).records.planned_move.as_ref().unwrap().add.len(), 2);
    cluster.node_mut(3).unreachable_for = DEAD_AFTER_DEFAULT;
    assert!(matches!(cluster.decide().decisions[..], [Decision::Withdraw { .. }]));
    cluster.settle();
    assert_eq!(cluster.hosts(1), [1, 2, 4, 5, 6].into());
}

#[test]
fn manual_move_does_not_give_a_zone_the_majority() {
    let mut cluster = in_zones("aabbca");
    cluster.found(RangeId(1), &[1, 2, 3, 4, 5].map(NodeId), 5, GIB);
    let moved = |from| manual_move(&cluster.view, RangeId(1), NodeId(from), Some(NodeId(6)));
    assert_eq!(moved(3), Err(CannotMove::FewerZones(RangeId(1), NodeId(6))));
    assert!(moved(1).is_ok());
}

#[test]
fn drain_waits_for_the_other_node_of_its_zone() {
    let mut cluster = in_zones("abcac");
    cluster.found(RangeId(1), &[1, 2, 3].map(NodeId), 3, GIB);
    cluster.node_mut(5).unreachable_for = DEAD_AFTER_DEFAULT;
    let reason = Reason::ZoneIsDown(NodeId(5));
    let refusal = CannotLeave::Range { range: RangeId(1), reason };
    assert_eq!(can_drain(&cluster.view, NodeId(3)), Err(refusal));
    cluster.node_mut(3).state = NodeState::Draining;
    assert_eq!(cluster.settle().waiting[&RangeId(1)], reason);
    // Without that node, the operator gives up the zone.
    cluster.node_mut(5).state = NodeState::Removed;
    cluster.settle();
    assert_eq!(cluster.hosts(1), [1, 2, 4].into());
}

#[test]
fn balancing_gives_nothing_to_a_node_whose_disk_hangs() {
    let mut cluster = in_zones("aaa").with_ranges(16, 3, |_| GIB);
    join(&mut cluster, "a", None);
    cluster.node_mut(4).stalled_for = Duration::from_secs(5);
    assert_eq!(cluster.decide().decisions, []);
    cluster.node_mut(4).stalled_for = Duration::ZERO;
    assert_ne!(cluster.decide().decisions, []);
}

/// Five nodes, of which 4 and 5 have booted without their volumes, and joined as 6 and 7.
fn without_two_volumes() -> Cluster {
    let mut cluster = in_zones("aaaaa").with_system_range(5);
    cluster.create(16, 3);
    for old in [4, 5] {
        cluster.node_mut(old).unreachable_for = DEAD_AFTER_DEFAULT;
        join(&mut cluster, "a", Some(old));
    }
    cluster
}

#[test]
fn mounting_forgotten_volumes_takes_no_range_down() {
    let mut cluster = without_two_volumes();
    let all_survive = |cluster: &Cluster| {
        for range in cluster.view.ranges.keys() {
            let hosts = cluster.hosts(range.0);
            assert!(survives(cluster, range.0, |id, _| id > 5), "{range} is on {hosts:?}");
        }
    };
    settle_checking(&mut cluster, all_survive);
    assert!(cluster.loads()[&NodeId(6)] > 0, "the lost replicas are still replaced");
    cluster.create(16, 3);
    settle_checking(&mut cluster, all_survive);
}

#[test]
fn successor_takes_healthy_replicas_once_its_predecessor_is_removed() {
    let mut cluster = without_two_volumes();
    let range = RangeId(100);
    cluster.found(range, &[1, 2, 3].map(NodeId), 3, 0);
    let reason = Reason::ReplacesNode { node: NodeId(6), predecessor: NodeId(4) };
    let moved = |all: &Cluster| manual_move(&all.view, range, NodeId(1), Some(NodeId(6)));
    assert_eq!(moved(&cluster), Err(CannotMove::Range(range, reason)));
    cluster.node_mut(4).state = NodeState::Removed;
    cluster.node_mut(6).predecessor = None;
    assert!(moved(&cluster).is_ok());
}

#[test]
fn range_does_not_move_between_two_zones_while_the_third_has_only_a_successor() {
    let mut cluster = in_zones("aabbc");
    cluster.found(RangeId(1), &[1, 2, 3].map(NodeId), 3, GIB);
    cluster.node_mut(5).unreachable_for = DEAD_AFTER_DEFAULT;
    join(&mut cluster, "c", Some(5));
    let plan = cluster.decide();
    assert_eq!(plan.decisions, []);
    assert_eq!(plan.waiting[&RangeId(1)], Reason::ZoneIsDown(NodeId(5)));
    cluster.node_mut(5).state = NodeState::Removed;
    cluster.node_mut(6).predecessor = None;
    cluster.settle();
    assert!(cluster.hosts(1).contains(&6), "{:?}", cluster.hosts(1));
}

#[test]
fn repair_gives_up_a_newcomer_whose_disk_hangs() {
    let mut cluster = in_zones("aaaaa");
    cluster.found(RangeId(1), &[1, 2, 3].map(NodeId), 3, GIB);
    cluster.node_mut(3).unreachable_for = DEAD_AFTER_DEFAULT;
    cluster.decide();
    let planned_move = cluster.range(1).records.planned_move.as_ref().unwrap();
    let hung = *planned_move.add.values().next().unwrap();
    cluster.node_mut(hung.0).stalled_for = DEAD_AFTER_DEFAULT / 2;
    assert_eq!(cluster.decide().decisions, []);
    cluster.node_mut(hung.0).stalled_for = DEAD_AFTER_DEFAULT;
    let withdrawal = Decision::Withdraw { range: RangeId(1), reason: Reason::NewcomerIsLost(hung) };
    assert_eq!(cluster.decide().decisions, [withdrawal]);
    cluster.settle();
    assert_eq!(cluster.hosts(1), [1, 2, 4 + 5 - hung.0].into());
}

#[test]
fn drain_does_not_wait_for_another_that_would_expose_a_zone() {
    for (zone, hosts) in [("b", [1, 3, 4, 5]), ("c", [1, 2, 4, 5])] {
        let mut cluster = in_zones("abcd").with_ranges(1, 5, |_| GIB);
        join(&mut cluster, zone, None);
        for leaving in [2, 3] {
            cluster.node_mut(leaving).state = NodeState::Draining;
        }
        cluster.settle();
        assert_eq!(cluster.hosts(1), hosts.into());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// Every zone keeps at least two nodes, so all ranges can survive the loss of any.
    #[test]
    fn no_join_or_drain_exposes_a_zone(
        more in "[abcd]{0,5}",
        replicas in prop::sample::select(&[3usize, 5]),
        changes in prop::collection::vec(("[abcd]", any::<prop::sample::Index>()), 1..6),
    ) {
        let mut cluster = in_zones(&format!("aabbcc{more}")).with_system_range(3);
        cluster.create(12, replicas);
        for (zone, index) in changes {
            join(&mut cluster, &zone, None);
            settle_checking(&mut cluster, none_is_exposed);
            let leaving = index.index(2 * cluster.view.nodes.len()) as u64;
            if (7..=cluster.view.nodes.len() as u64).contains(&leaving) {
                cluster.node_mut(leaving).state = NodeState::Draining;
                settle_checking(&mut cluster, none_is_exposed);
                prop_assert_eq!(cluster.loads()[&NodeId(leaving)], 0);
            }
        }
    }
}

//! Nodes that join, and balance.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_model::{NodeId, RangeId};
use holdfast_placement::{
    DEAD_AFTER_DEFAULT, Node, NodeState, Reason, WEIGHTS_PAUSE, can_drain, can_remove,
};
use proptest::prelude::*;

use super::cluster::node;
use super::{Cluster, GIB};

/// Clusters of any shape, with ranges where the ring wants them.
pub fn clusters() -> impl Strategy<Value = Cluster> {
    let zones = prop::sample::select(&["", "a", "b", "c", "d"]);
    let weights = prop::sample::select(&[500u32, 1_000, 1_000, 1_000, 2_000]);
    let nodes = prop::collection::vec((zones, weights), 1..12);
    let replicas = prop::sample::select(&[1usize, 3, 3, 3, 5]);
    (nodes, 1u64..60, replicas, any::<u64>()).prop_map(|(nodes, count, replicas, seed)| {
        let nodes: Vec<Node> = nodes.iter().map(|(zone, weight)| node(zone, *weight)).collect();
        let bytes = |id: u64| (seed.rotate_left(id as u32 * 7) % 16) * GIB;
        Cluster::new(nodes).with_ranges(count, replicas, bytes)
    })
}

/// Nodes, and the weights that they get one after the other.
fn weighings() -> impl Strategy<Value = Vec<(prop::sample::Index, u32)>> {
    let weights = prop::sample::select(&[100u32, 500, 1_000, 2_000, 4_000]);
    prop::collection::vec((any::<prop::sample::Index>(), weights), 1..4)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(700))]

    #[test]
    fn balance_ends_and_stays_calm(mut cluster in clusters()) {
        cluster.settle();
        let copied = cluster.copied;
        let plan = cluster.settle();
        prop_assert!(plan.decisions.is_empty());
        prop_assert_eq!(cluster.copied, copied);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn balance_ends_after_any_changes_of_weights(
        mut cluster in clusters(),
        weighings in weighings(),
    ) {
        let nodes: Vec<NodeId> = cluster.view.nodes.keys().copied().collect();
        for (index, weight_milli) in weighings {
            cluster.weigh(index.get(&nodes).0, weight_milli);
            cluster.settle();
            let copied = cluster.copied;
            cluster.settle();
            prop_assert_eq!(cluster.copied, copied);
        }
    }
}

#[test]
fn a_joining_node_takes_its_share_and_no_more() {
    for (count, ranges) in [(3, 9), (3, 64), (3, 256), (4, 256), (7, 512), (20, 1_024)] {
        let mut cluster =
            Cluster::new((0..count).map(|_| node("", 1_000))).with_ranges(ranges, 3, |_| GIB);
        cluster.settle();
        cluster.copied = 0;
        let id = NodeId(count + 1);
        cluster.view.nodes.insert(id, Node { has_joined: true, ..node("", 1_000) });
        cluster.settle();
        let share = ranges as usize * 3 / (count as usize + 1);
        let (taken, copied) = (cluster.loads()[&id], cluster.copied);
        assert!(copied * 10 <= share * 13, "{copied} copied to node {id}, share {share}");
        assert!(taken * 10 >= share * 8, "{taken} on node {id}, share {share}");
    }
}

#[test]
fn a_node_that_joins_a_zone_of_any_size_takes_its_share_and_no_more() {
    for sizes in [[12, 19, 19], [2, 24, 24], [4, 4, 4], [1, 1, 8]] {
        for joined in 0..3 {
            let zones = ["a", "b", "c"];
            let in_zone = |(zone, size): (&&str, usize)| vec![node(zone, 1_000); size];
            let mut cluster = Cluster::new(zones.iter().zip(sizes).flat_map(in_zone));
            cluster.create(512, 3);
            cluster.settle();
            assert_eq!(cluster.copied, 0, "zones of {sizes:?}");
            let id = NodeId(cluster.view.nodes.len() as u64 + 1);
            let newcomer = Node { has_joined: true, ..node(zones[joined], 1_000) };
            cluster.view.nodes.insert(id, newcomer);
            cluster.settle();
            let share = 3 * 512 / cluster.view.nodes.len();
            let of_zone = 512 / (sizes[joined] + 1);
            let (taken, copied) = (cluster.loads()[&id], cluster.copied);
            let outcome = format!("{taken} of {copied} to zone {joined} of {sizes:?}");
            assert!(copied * 10 <= share * 13, "{outcome}, share {share}");
            assert!(taken * 10 >= share.min(of_zone) * 8, "{outcome}, share {share}, {of_zone}");
        }
    }
}

#[test]
fn a_cluster_that_the_ring_has_placed_stays_as_it_is() {
    let with_3 = (4..=7).flat_map(|count| [0, 1, 2, 4].map(|more| (count, 3, more)));
    for (count, replicas, keyspaces) in with_3.chain([(3, 1, 0)]) {
        // The first keyspace alone has data, or all have.
        for (bytes, last) in [(0, 0), (GIB, 8), (20 * GIB, 8), (20 * GIB, u64::MAX)] {
            let nodes = (0..count).map(|_| node("", 1_000));
            let mut cluster = Cluster::new(nodes).with_system_range(if count < 5 { 3 } else { 5 });
            for ranges in [8, 1].into_iter().chain((0..keyspaces).map(|_| 8)) {
                let size = |id| if id <= last { bytes } else { 0 };
                cluster = cluster.with_ranges(ranges, replicas, size);
            }
            let loads = cluster.loads();
            cluster.settle();
            assert_eq!(cluster.copied, 0, "{replicas} replicas of {bytes} bytes: {loads:?}");
        }
    }
}

#[test]
fn replicas_follow_each_change_of_a_weight_and_nothing_else_moves() {
    for (count, ranges) in [(4, 64), (5, 256), (10, 256), (20, 512)] {
        let mut cluster = Cluster::new((0..count).map(|_| node("", 1_000)));
        cluster.create(ranges, 3);
        cluster.view.ranges.values_mut().for_each(|range| range.bytes = Some(GIB));
        cluster.settle();
        for weight_milli in [2_000, 1_000, 500, 1_000] {
            let (before, copied) = (cluster.loads()[&NodeId(1)], cluster.copied);
            cluster.weigh(1, weight_milli);
            cluster.settle();
            let (after, copied) = (cluster.loads()[&NodeId(1)], cluster.copied - copied);
            let weight = u64::from(weight_milli);
            // A node holds each range once at most.
            let share = (3 * ranges * weight / ((count - 1) * 1_000 + weight)).min(ranges) as usize;
            let outcome = format!("{before}, then {after} on one of {count} nodes, share {share}");
            assert!(after * 4 >= share * 3 && after * 10 <= share * 13, "{outcome}");
            assert_eq!(copied, before.abs_diff(after), "{outcome}");
        }
        for _ in 0..60 {
            cluster.view.now += Duration::from_secs(10);
            assert_eq!(cluster.decide().decisions, [], "within ten minutes");
        }
    }
}

#[test]
fn nothing_moves_if_the_weights_of_all_nodes_are_doubled_one_after_the_other() {
    let mut cluster = Cluster::new((0..5).map(|_| node("", 1_000)));
    cluster.create(64, 3);
    cluster.view.ranges.values_mut().for_each(|range| range.bytes = Some(GIB));
    for id in 1..=5 {
        cluster.weigh(id, 2_000);
        let plan = cluster.decide();
        assert_eq!(plan.decisions, [], "after the change of node {id}");
        let reasons: Vec<_> = plan.waiting.into_values().collect();
        let expected = [Reason::WeightsMayChange(WEIGHTS_PAUSE)];
        assert_eq!(reasons, expected[..usize::from(id < 5)], "after the change of node {id}");
        cluster.view.now += WEIGHTS_PAUSE - Duration::from_secs(1);
    }
    cluster.settle();
    assert_eq!(cluster.copied, 0);
}

#[test]
fn bytes_are_evened_out_however_many_nodes_were_removed() {
    let copied = |removed: usize| {
        let gone = Node { state: NodeState::Removed, ..node("", 0) };
        let nodes = vec![node("", 1_000); 4].into_iter().chain(vec![gone; removed]);
        let mut cluster = Cluster::new(nodes);
        for id in 0..32 {
            let bytes = if id % 4 == 0 { GIB } else { 0 };
            cluster.found(RangeId(id + 1), &[NodeId(id % 4 + 1)], 1, bytes);
        }
        cluster.settle();
        cluster.copied
    };
    assert!(copied(0) > 0);
    assert_eq!(copied(40), copied(0));
}

#[test]
fn balance_waits_for_no_change_of_weight_that_a_wrong_clock_dates_in_the_future() {
    let mut cluster = Cluster::new((0..5).map(|_| node("", 1_000)));
    cluster.create(64, 3);
    cluster.weigh(1, 2_000);
    assert_eq!(cluster.decide().decisions, []);
    let year = Duration::from_secs(365 * 24 * 3_600);
    cluster.node_mut(1).weight_changed_at = Some(cluster.view.now + year);
    assert_ne!(cluster.decide().decisions, []);
}

#[test]
fn replicas_follow_a_weight_within_a_zone_that_can_hold_no_more() {
    for weight_milli in [2_000, 500] {
        let zones = ["a", "a", "b", "b", "c", "c"];
        let mut cluster = Cluster::new(zones.map(|zone| node(zone, 1_000)));
        cluster.create(240, 3);
        cluster.view.ranges.values_mut().for_each(|range| range.bytes = Some(GIB));
        cluster.settle();
        let (before, copied) = (cluster.loads()[&NodeId(1)], cluster.copied);
        cluster.weigh(1, weight_milli);
        cluster.settle();
        let (after, copied) = (cluster.loads()[&NodeId(1)], cluster.copied - copied);
        // The zone has one replica of each range.
        let share = 240 * weight_milli as usize / (1_000 + weight_milli as usize);
        let outcome = format!("{before}, then {after}, share {share}");
        assert!(after * 10 >= share * 8 && after * 10 <= share * 13, "{outcome}");
        assert_eq!(copied, before.abs_diff(after), "{outcome}");
    }
}

#[test]
fn no_replica_goes_back_and_forth_after_a_change_of_weight_while_sizes_go_up_and_down() {
    let alike = |id: u64, round: u64| 20 + (id + round) * 2 % 5;
    // Each node has a large range and ten small ones.
    let unlike = |id: u64, round: u64| if id > 2 { 5 } else { 100 + (id + round) % 2 * 100 };
    for (count, size) in [(3, alike as fn(u64, u64) -> u64), (22, unlike)] {
        let mut cluster = Cluster::new([node("", 1_000), node("", 1_000)]);
        for id in 1..=count {
            cluster.found(RangeId(id), &[NodeId(id % 2 + 1)], 1, GIB);
        }
        cluster.weigh(1, 1_000);
        for round in 0..20 {
            for (id, range) in &mut cluster.view.ranges {
                range.bytes = Some(size(id.0, round) * GIB);
            }
            cluster.settle();
            assert_eq!(cluster.copied, 0, "{count} ranges, round {round}");
        }
    }
}

#[test]
fn nothing_moves_for_balance_while_the_size_of_a_range_is_unknown() {
    let mut cluster = Cluster::new((0..3).map(|_| node("", 1_000))).with_ranges(32, 3, |_| GIB);
    cluster.view.nodes.insert(NodeId(4), Node { has_joined: true, ..node("", 1_000) });
    let size = cluster.range_mut(7).bytes.take();
    assert!(cluster.decide().decisions.is_empty());
    cluster.range_mut(7).bytes = size;
    // One that has lost its majority may never have a leader again that reports its size.
    for id in 5..=7 {
        let lost = Node { unreachable_for: DEAD_AFTER_DEFAULT, ..node("", 1_000) };
        cluster.view.nodes.insert(NodeId(id), lost);
    }
    cluster.found(RangeId(99), &[5, 6, 7].map(NodeId), 3, 0);
    cluster.range_mut(99).bytes = None;
    assert!(!cluster.decide().decisions.is_empty());
}

#[test]
fn zones_count_once_every_node_has_one() {
    let mut cluster = Cluster::new((0..6).map(|_| node("", 1_000))).with_ranges(16, 3, |_| GIB);
    cluster.settle();
    cluster.copied = 0;
    for (id, zone) in (1..).zip(["a", "a", "b", "b", "c", "c"]) {
        assert_eq!(cluster.copied, 0, "before node {id} restarts with its zone");
        cluster.node_mut(id).zone = zone.into();
        cluster.settle();
    }
    assert!(cluster.copied > 0);
    let zones = |id| cluster.hosts(id).into_iter().map(|node| (node - 1) / 2).collect();
    assert!((1..=16).map(zones).all(|zones: BTreeSet<u64>| zones.len() == 3));
}

#[test]
fn creating_a_keyspace_moves_nothing_between_equal_nodes() {
    for (count, zones) in (3..=12).flat_map(|count| [1, 3, 4].map(|zones| (count, zones))) {
        let zone = |index: usize| ["a", "b", "c", "d"][index % zones];
        let nodes = (0..count).map(|index| node(zone(index), 1_000));
        let mut cluster = Cluster::new(nodes).with_ranges(9, 3, |_| GIB);
        cluster.settle();
        cluster.copied = 0;
        for _ in 0..8 {
            cluster.create(8, 3);
            cluster.settle();
            assert_eq!(cluster.copied, 0, "{count} nodes in {zones} zones");
        }
    }
}

#[test]
fn most_nodes_share_ranges_with_any_node() {
    let mut cluster = Cluster::new((0..20).map(|_| node("", 1_000)));
    cluster.create(200, 3);
    let of_first = (1..=200).map(|id| cluster.hosts(id)).filter(|hosts| hosts.contains(&1));
    let partners: BTreeSet<u64> = of_first.flatten().collect();
    assert!(partners.len() > 15, "few nodes could help to replace it: {partners:?}");
}

#[test]
fn a_single_node_grows_to_three_without_ever_having_two_voters() {
    for replicas in [2, 3] {
        grow_to_three(replicas);
    }
}

fn grow_to_three(replicas: usize) {
    let mut cluster = Cluster::new([node("", 1_000)]);
    cluster.create(4, replicas);
    cluster.settle();
    assert_eq!(cluster.hosts(1), [1].into());
    cluster.view.nodes.insert(NodeId(2), node("", 1_000));
    let plan = cluster.settle();
    for id in 1..=4 {
        assert_eq!(plan.waiting[&RangeId(id)], Reason::ThirdNodeIsMissing);
        assert_eq!(cluster.hosts(id), [1].into(), "the second replica has no vote");
        assert_eq!(cluster.range(id).membership.members.len(), 2);
    }
    let mut moved = cluster.clone();
    assert_eq!(can_drain(&moved.view, NodeId(1)), Ok(()));
    moved.node_mut(1).state = NodeState::Draining;
    moved.settle();
    assert_eq!(moved.hosts(1), [2].into(), "the learner takes over");
    cluster.view.nodes.insert(NodeId(3), node("", 1_000));
    cluster.settle();
    for id in 1..=4 {
        assert_eq!(cluster.hosts(id), [1, 2, 3].into());
    }
}

#[test]
fn range_0_has_five_voters_with_five_nodes_else_three_else_one() {
    let mut cluster = Cluster::new((0..5).map(|_| node("", 1_000)));
    cluster.found(RangeId(0), &[NodeId(1)], 0, GIB);
    cluster.settle();
    assert_eq!(cluster.hosts(0).len(), 5);
    for (leaving, voters) in [(5, 3), (4, 3), (3, 1)] {
        assert_eq!(can_drain(&cluster.view, NodeId(leaving)), Ok(()));
        cluster.node_mut(leaving).state = NodeState::Draining;
        cluster.settle();
        assert_eq!(cluster.hosts(0).len(), voters, "while node {leaving} leaves");
        assert!(can_remove(&cluster.view, NodeId(leaving)));
    }
    // Weight 0 alone costs no voter, and blocks no drain.
    for founders in [[1u64, 2, 3], [2, 3, 4]] {
        let count = founders[2] as usize;
        let weights = [0, 1_000, 1_000, 1_000].into_iter().take(count);
        let mut cluster = Cluster::new(weights.map(|weight| node("", weight)));
        cluster.found(RangeId(0), &founders.map(NodeId), 0, GIB);
        cluster.settle();
        assert_eq!(cluster.hosts(0), founders.into());
        assert_eq!(can_drain(&cluster.view, NodeId(founders[2])), Ok(()));
        cluster.node_mut(founders[2]).state = NodeState::Draining;
        cluster.settle();
        assert!(can_remove(&cluster.view, NodeId(founders[2])));
    }
}

//! Replicas and leaders that spread by keyspace and by requests, and then stay.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use holdfast_model::{KeyspaceId, NodeId, RangeId};
use holdfast_placement::{Node, NodeState, Traffic, TrafficChangeDetector};
use holdfast_ring::{Placement, leaders_by_keyspace};
use proptest::prelude::*;

use super::Cluster;
use super::cluster::node;
use super::growing::clusters;

/// The ranges of the small keyspace in [`crowded`].
const SMALL: RangeInclusive<u64> = 65..=72;

type Leaders = BTreeMap<RangeId, NodeId>;

/// Returns a cluster with a keyspace of 64 ranges, and one of 8 on the nodes 1 to 3.
fn crowded(nodes: impl IntoIterator<Item = Node>) -> Cluster {
    let mut cluster = Cluster::new(nodes);
    cluster.create(64, 3);
    for id in SMALL {
        cluster.found(RangeId(id), &[1, 2, 3].map(NodeId), 3, 0);
        cluster.range_mut(id).keyspace = Some(KeyspaceId(65));
    }
    cluster
}

fn equal(count: usize) -> Vec<Node> {
    vec![node("", 1_000); count]
}

/// Returns the number of replicas that each node has of `ranges`.
fn held(cluster: &Cluster, ranges: RangeInclusive<u64>) -> Vec<usize> {
    by_node(cluster, &Vec::from_iter(ranges.flat_map(|id| cluster.hosts(id))))
}

/// Returns the number of `ranges` that each node should lead.
fn led(cluster: &Cluster, traffic: &Traffic, ranges: RangeInclusive<u64>) -> Vec<usize> {
    let leaders = leaders(cluster, traffic);
    by_node(cluster, &Vec::from_iter(ranges.map(|id| leaders[&RangeId(id)].0)))
}

fn by_node(cluster: &Cluster, hosts: &[u64]) -> Vec<usize> {
    let count = |node: &NodeId| hosts.iter().filter(|host| **host == node.0).count();
    cluster.view.nodes.keys().map(count).collect()
}

fn placement(cluster: &Cluster) -> (Placement, BTreeSet<NodeId>) {
    let row = |id: &RangeId| (*id, cluster.hosts(id.0).into_iter().map(NodeId).collect());
    (cluster.view.ranges.keys().map(row).collect(), cluster.view.nodes.keys().copied().collect())
}

fn leaders(cluster: &Cluster, traffic: &Traffic) -> Leaders {
    let (placement, healthy) = placement(cluster);
    let ranges = cluster.view.ranges.iter();
    let keyspaces = ranges.filter_map(|(id, range)| Some((*id, range.keyspace?))).collect();
    let mut leaders = leaders_by_keyspace(&placement, &keyspaces, &healthy);
    traffic.balance_leaders(&mut leaders, &placement, &healthy);
    leaders
}

/// Returns the traffic of nodes with two reactors.
fn traffic(rates: impl IntoIterator<Item = (u64, u32)>) -> Traffic {
    let rates = rates.into_iter().map(|(id, rate)| (RangeId(id), rate)).collect();
    Traffic { rates, reactors: [(NodeId(1), 2)].into() }
}

fn follow(cluster: &mut Cluster, traffic: &Traffic) {
    for (id, range) in &mut cluster.view.ranges {
        range.rate = traffic.rates.get(id).copied().unwrap_or_default();
    }
    cluster.settle();
}

#[test]
fn small_keyspace_spreads_beside_a_large_one() {
    for zones in [[""; 6], ["a", "b", "c", "a", "b", "c"]] {
        let mut cluster = crowded(zones.map(|zone| node(zone, 1_000)));
        cluster.settle();
        assert_eq!((held(&cluster, SMALL), cluster.copied), (vec![5, 5, 5, 3, 3, 3], 9));
        let small = led(&cluster, &Traffic::default(), SMALL);
        assert!(small.iter().all(|count| (1..=2).contains(count)), "{small:?}");
        assert_eq!(led(&cluster, &Traffic::default(), 1..=72), [12; 6]);
    }
}

#[test]
fn spreading_respects_weights_and_drains() {
    let mut nodes = [1_000, 1_000, 1_000, 2_000, 500, 500, 1_000].map(|weight| node("", weight));
    nodes[6].state = NodeState::Draining;
    let mut cluster = crowded(nodes);
    cluster.settle();
    assert_eq!(held(&cluster, SMALL)[3..], [6, 2, 2, 0]);
}

#[test]
fn pinned_ranges_move_neither_for_their_keyspace_nor_for_requests() {
    let mut cluster = crowded(equal(6));
    SMALL.for_each(|id| cluster.range_mut(id).is_pinned = true);
    follow(&mut cluster, &traffic(SMALL.map(|id| (id, 10_000))));
    assert_eq!(cluster.copied, 0);
}

#[test]
fn new_keyspace_is_even_on_twelve_nodes_whatever_they_hold() {
    let before = crowded(equal(12));
    for count in 12..=48 {
        let mut cluster = before.clone();
        cluster.create(count, 3);
        let new = 73..=72 + count;
        for counts in [held(&cluster, new.clone()), led(&cluster, &Traffic::default(), new)] {
            let most = counts.iter().sum::<usize>().div_ceil(12);
            assert_eq!(counts.iter().max(), Some(&most), "{count} ranges: {counts:?}");
        }
    }
}

#[test]
fn creating_a_keyspace_moves_nothing_in_a_cluster_that_has_grown() {
    let mut moved = Vec::new();
    for (zones, ranges) in [1, 2, 3].into_iter().flat_map(|z| [1, 2, 3, 4, 8].map(|r| (z, r))) {
        let node = |id: u64| node(["a", "b", "c"][id as usize % zones], 1_000);
        let mut cluster = Cluster::new((1..=3).map(node)).with_system_range(3);
        [8, 1, ranges].into_iter().for_each(|count| cluster.create(count, 3));
        for id in 4..=8 {
            cluster.view.nodes.insert(NodeId(id), Node { has_joined: true, ..node(id) });
            cluster.settle();
            let mut later = cluster.clone();
            later.create(4, 3);
            moved.extend(later.decide().decisions.first().map(|_| (zones, ranges, id)));
        }
    }
    assert_eq!(moved, []);
}

#[test]
fn busy_ranges_move_apart_but_a_single_one_and_quiet_ones_stay() {
    let mut before = Cluster::new(equal(6));
    for id in 1..=16 {
        before.found(RangeId(id), &[1, 2, 3].map(|node| NodeId(node + id / 9 * 3)), 3, 0);
    }
    for (rates, copied) in [([9_000, 10_000], 3), ([20_000, 0], 0), ([500, 500], 0)] {
        let mut cluster = before.clone();
        follow(&mut cluster, &traffic((1..).zip(rates)));
        assert_eq!(cluster.copied, copied, "{rates:?}");
    }
}

#[test]
fn leaders_of_equal_ranges_leave_a_shared_reactor_although_the_nodes_are_even() {
    let mut cluster = Cluster::new(equal(2));
    cluster.create(6, 2);
    let (placement, healthy) = placement(&cluster);
    let mut leaders: Leaders = (1..=6).map(|id| (RangeId(id), NodeId(1 + id % 2))).collect();
    traffic((1..=6).map(|id| (id, 10_000))).balance_leaders(&mut leaders, &placement, &healthy);
    let reactors: BTreeSet<_> = leaders.iter().map(|(range, node)| (node, range.0 % 2)).collect();
    assert_eq!(reactors.len(), 4, "{leaders:?}");
}

#[test]
fn only_a_lasting_change_of_load_is_recorded() {
    let leaders = [(RangeId(1), NodeId(1))].into();
    let mut drift = TrafficChangeDetector::default();
    let mut is_due = |(second, rate)| {
        let now = Duration::from_secs(second);
        drift.observe(&traffic([(1, 5_000)]), &traffic([(1, rate)]), &leaders, now)
    };
    let burst = [(0, 50_000), (70, 50_000), (71, 7_000), (500, 7_000)];
    assert_eq!(burst.map(&mut is_due), [false; 4]);
    assert_eq!([(600, 0), (675, 0)].map(is_due), [false, true]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[test]
    fn moves_and_transfers_stop_under_a_noisy_steady_load(
        mut cluster in clusters(),
        keyspaces in 1u64..6,
        rates in prop::collection::vec(prop_oneof![0u32..300, 0u32..30_000], 60),
        percents in prop::collection::vec(80u32..=120, 101),
    ) {
        for (id, range) in &mut cluster.view.ranges {
            range.keyspace = Some(KeyspaceId(id.0 * id.0 % keyspaces));
        }
        let mut percents = percents.into_iter().cycle();
        let mut measure = || {
            traffic((1..).zip(rates.iter().map(|rate| rate * percents.next().unwrap() / 100)))
        };
        let recorded = measure();
        follow(&mut cluster, &recorded);
        prop_assert!(cluster.copied <= 2 * cluster.loads().values().sum::<usize>());
        let leaders = leaders(&cluster, &recorded);
        let (placement, healthy) = placement(&cluster);
        let mut again = leaders.clone();
        recorded.balance_leaders(&mut again, &placement, &healthy);
        prop_assert_eq!(&again, &leaders);
        for (id, range) in &mut cluster.view.ranges {
            range.leader = Some(leaders[id]);
        }
        prop_assert_eq!(cluster.decide().decisions, []);
        let mut drift = TrafficChangeDetector::default();
        for now in (0..20).map(|round| Duration::from_secs(100 * round)) {
            prop_assert!(!drift.observe(&recorded, &measure(), &leaders, now));
        }
    }
}

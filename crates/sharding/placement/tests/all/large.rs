//! Fifty nodes and 2,000 ranges, of which one node is lost and another joins.

use std::collections::BTreeSet;

use holdfast_model::NodeId;
use holdfast_placement::plan_moves;

use super::fleet::{Effort, Fleet, NODES, RANGES};

/// Rounds in which nothing may move once all is done.
const QUIET_ROUNDS: usize = 20;

/// Lets everything settle, and checks that it stays so with each range whole.
fn settle(fleet: &mut Fleet) -> usize {
    let Effort { moves, .. } = fleet.settle(&mut plan_moves);
    for _ in 0..QUIET_ROUNDS {
        assert!(!fleet.round(&mut plan_moves), "something moves again");
    }
    for id in 1..=RANGES {
        let hosts = fleet.cluster.hosts(id);
        let zone = |id| fleet.cluster.view.nodes[&NodeId(id)].zone.as_str();
        let zones: BTreeSet<&str> = hosts.iter().map(|id| zone(*id)).collect();
        assert_eq!((hosts.len(), zones.len()), (3, 3), "range {id} on {hosts:?}");
    }
    moves
}

#[test]
fn a_node_that_joins_a_large_zone_takes_replicas_from_the_others_there() {
    let mut fleet = Fleet::with_zones(2, |id| match id {
        ..=12 => 0,
        13..=31 => 1,
        _ => 2,
    });
    assert_eq!(settle(&mut fleet), 0, "ranges are founded where they belong");
    let joined = NodeId(NODES + 1);
    fleet.join(joined.0);
    assert_eq!(fleet.cluster.view.nodes[&joined].zone, "zone 1");
    let moves = settle(&mut fleet);
    // One replica of each range is in this zone, which has 20 nodes now.
    let (taken, share) = (fleet.cluster.loads()[&joined], RANGES as usize / 20);
    assert!(taken * 10 >= share * 8, "{taken} on the new node, share {share}");
    assert_eq!(moves, taken, "nothing else is copied");
}

#[test]
fn fifty_nodes_replace_a_lost_one_fill_a_new_one_and_are_calm_again() {
    let mut fleet = Fleet::new(2);
    assert_eq!(settle(&mut fleet), 0, "ranges are founded where they belong");
    let (lost, joined) = (NodeId(7), NodeId(NODES + 1));
    let held = fleet.cluster.loads()[&lost];
    fleet.lose(lost.0);
    assert_eq!(settle(&mut fleet), held, "only what was lost is copied");
    assert_eq!(fleet.cluster.loads()[&lost], 0);
    fleet.join(joined.0);
    let moves = settle(&mut fleet);
    let share = (RANGES * 3 / NODES) as usize;
    let taken = fleet.cluster.loads()[&joined];
    assert!(moves * 10 <= share * 13, "{moves} copied, share {share}");
    assert!(taken * 10 >= share * 8, "{taken} on the new node, share {share}");
}

//! Nodes that join, leave and are replaced in simulated clusters.

use std::time::Duration;

use holdfast_testkit::sim::{FaultKind, Options, Report, run_with};

use crate::runs::{assert_good, test_seeds};

/// Seeds of runs with faults; `make campaign` has more.
const SEEDS: std::ops::RangeInclusive<u64> = 1..=6;
/// Later seeds run only until a joint membership has lost a voter.
const SEEDS_MIN: u64 = 2;

/// Runs a cluster that begins with `nodes` nodes and gets `spares` more.
fn run(seed: u64, nodes: usize, spares: usize, faults: &[FaultKind]) -> Report {
    let options = Options {
        nodes,
        spares,
        ranges: 2,
        clients: 2,
        processes: 1,
        faults: faults.to_vec(),
        storm: Duration::from_secs(30),
        // Minutes pass until nothing moves any more.
        pause_max: Duration::from_millis(500),
        ..Options::coarse(seed)
    };
    let report = run_with(seed, options);
    assert_good(&report);
    report
}

#[test]
fn a_single_node_grows_to_three_while_it_is_in_use() {
    let report = run(1, 1, 2, &[]);
    assert_eq!(report.outcomes.unknown, 0, "nothing was in the way");
}

#[test]
fn nodes_come_and_go_while_those_who_take_part_are_killed() {
    let mut was_lost = false;
    for seed in SEEDS {
        if seed > SEEDS_MIN && was_lost {
            break;
        }
        let report = run(seed, 3, 2, &[FaultKind::Kill, FaultKind::Isolate]);
        let passed = |mark: &str| report.marks.iter().any(|(name, n)| *name == mark && *n > 0);
        assert!(passed("voters changed"), "no replica moved with seed {seed}");
        assert!(passed("removed node refused"), "no node was removed with seed {seed}");
        let is_loss = |line: &String| line.contains("is lost while the voters");
        was_lost |= report.trace.lines().iter().any(is_loss);
    }
    assert!(was_lost, "no joint membership lost a voter");
}

test_seeds! {
    a_move_ends_alike_if_one_of_its_parties_is_killed_at_any_step, kill_in_move:
    seed_1 seed_2 seed_3 seed_4 seed_5 seed_6 seed_7 seed_8 seed_9 seed_10 seed_11 seed_12
}

/// Twelve seeds cover every step; `make steps` runs more.
fn kill_in_move(seed: u64) {
    assert_good(&run_with(seed, Options::with_kill_in_move(seed)));
}

#[test]
fn only_some_harsh_runs_of_later_seeds_change_their_nodes() {
    let changing =
        |seeds: std::ops::Range<u64>| seeds.filter(|seed| Options::harsh(*seed).spares > 0).count();
    assert_eq!(changing(0..1_000), 0, "tests replay these seeds");
    assert!((100..300).contains(&changing(1_000..2_000)));
}

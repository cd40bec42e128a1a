//! Recoveries of simulated clusters that have permanently lost the majority of some ranges.
//!
//! `RECOVERY_SEEDS=FIRST..LAST` runs other seeds than the usual few.

use std::ops::RangeInclusive;

use holdfast_testkit::sim::{MajorityLoss, MovePhase, RecoveryStep};

use crate::runs::assert_recovered;

const TWO_OF_THREE: MajorityLoss = MajorityLoss {
    nodes: 3,
    lost: 2,
    in_move: None,
    in_split: None,
    interrupted_at: None,
    awaits_repair: false,
};
const TWO_OF_FIVE: MajorityLoss = MajorityLoss { nodes: 5, ..TWO_OF_THREE };

/// Runs the loss that `of` returns for each seed.
#[allow(clippy::disallowed_methods)] // Only the choice of seeds depends on the environment.
fn assert_recovers(usual: RangeInclusive<u64>, of: impl Fn(usize) -> MajorityLoss) {
    let chosen = std::env::var("RECOVERY_SEEDS").ok().map(|seeds| {
        let (first, last) = seeds.split_once("..").expect("the seeds are FIRST..LAST");
        first.parse().expect("a seed is a number")..=last.parse().expect("a seed is a number")
    });
    for seed in chosen.unwrap_or(usual) {
        let loss = of(seed as usize);
        assert_recovered(seed, loss);
    }
}

#[test]
fn two_of_three_nodes_are_lost_and_replaced() {
    assert_recovers(1..=1, |_| MajorityLoss { awaits_repair: true, ..TWO_OF_THREE });
}

#[test]
fn two_of_five_nodes_are_lost_at_each_step_of_a_move() {
    let phases = [MovePhase::Created, MovePhase::Learning, MovePhase::Joint, MovePhase::Changed];
    assert_recovers(1..=4, |seed| MajorityLoss {
        in_move: Some(phases[seed % 4]),
        awaits_repair: seed > 100,
        ..TWO_OF_FIVE
    });
}

#[test]
fn a_recovery_continues_after_a_power_cut_at_each_of_its_steps() {
    assert_recovers(1..=5, |seed| {
        let loss = if seed.is_multiple_of(3) { TWO_OF_THREE } else { TWO_OF_FIVE };
        MajorityLoss { interrupted_at: Some(RecoveryStep::ALL[seed % 5]), ..loss }
    });
}

#[test]
fn a_range_without_a_survivor_is_created_again_above_its_old_revisions() {
    assert_recovers(1..=1, |seed| {
        let interrupted_at = RecoveryStep::ALL.get(seed % 8).copied().filter(|_| seed > 1);
        MajorityLoss { lost: 3, interrupted_at, ..TWO_OF_FIVE }
    });
}

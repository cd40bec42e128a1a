//! An explorer of recoveries: seeded schedules of one range, range 0 and two coordinators.
//!
//! Unlike the explorer of moves, it gives every replica its own log and term, because a recovery
//! chooses between logs. That is too many states to enumerate, so it samples schedules, and checks
//! that they reach the rare cases. All decisions come from the crate: the steps of moves, the
//! planner's, and the coordinator's.
//!
//! A schedule moves the range around, cuts off a set of nodes, lets both sides continue, and then
//! declares the set lost. During the recovery, coordinators and nodes crash, messages arrive late,
//! lost nodes return, and one more node may be lost. Then all faults end.

mod coordinator;
mod fates;
mod moves;
mod raft;
mod schedule;
mod scripts;
mod world;

use std::collections::BTreeSet;

use schedule::run;
use world::{Case, Flaw};

/// Schedules that one test tries. The variable `RECOVERY_SEEDS` sets another number.
const SEEDS: u64 = 1_200;

#[test]
fn every_schedule_keeps_what_the_plan_promised_and_ends_fully_replicated() {
    let mut reached = BTreeSet::new();
    let more = std::env::var("RECOVERY_SEEDS").ok().and_then(|seeds| seeds.parse().ok());
    let mut faults = Vec::new();
    for seed in 0..more.unwrap_or(SEEDS) {
        match run(seed, None) {
            Ok(cases) => reached.extend(cases),
            Err(fault) => faults.push(format!("seed {seed}: {fault}")),
        }
    }
    if let Some(shortest) = faults.iter().min_by_key(|fault| fault.len()) {
        panic!("{} schedules fail; the shortest is {shortest}", faults.len());
    }
    let missed: Vec<_> = Case::ALL.iter().filter(|case| !reached.contains(case)).collect();
    assert!(missed.is_empty(), "no schedule reaches {missed:?}");
}

#[test]
fn leaving_out_any_rule_breaks_a_schedule() {
    for (flaw, consequence) in [
        (Flaw::ForceBeforeFence, ""),
        (Flaw::SurvivorByIndex, "called kept"),
        (Flaw::LogEndDropped, "called kept"),
        (Flaw::IdsNotRaised, "handed out"),
        (Flaw::OthersNotDiscarded, ""),
        (Flaw::CleanupNotPaused, "destroys the survivor"),
        (Flaw::RecordsNotMended, ""),
    ] {
        let breaks = |seed: &u64| run(*seed, Some(flaw)).is_err_and(|f| f.contains(consequence));
        let seed = (0..SEEDS).find(breaks).unwrap_or_else(|| panic!("nothing notices {flaw:?}"));
        assert!(run(seed, None).is_ok(), "seed {seed} fails without {flaw:?} as well");
    }
}

//! Runs simulated clusters for the other modules, and explains their failures.

use holdfast_env::marks;
use holdfast_testkit::sim::{
    Cluster, MajorityLoss, Options, Report, Violation, lose_majority, scheduled,
};

/// Number of lines of the trace that a failure shows.
const TAIL_LINES: usize = 120;

/// Defines the module `$claim` with one test for each `seed_N`, which calls `$run(N)`. Separate
/// tests run in parallel, and one that fails can be repeated alone.
macro_rules! test_seeds {
    ($claim:ident, $run:ident: $($seed:ident $(($($argument:expr),+))?)+) => {
        mod $claim {
            use super::*;

            $(#[test]
            fn $seed() {
                let seed = stringify!($seed).trim_start_matches("seed_").parse().unwrap();
                $run(seed $($(, $argument)+)?);
            })+
        }
    };
}
pub(crate) use test_seeds;

/// Requires that no checker has found a violation.
#[track_caller]
pub fn assert_good(report: &Report) {
    let Some(violation) = &report.violation else { return };
    panic!("seed {}: {violation}\n{}", report.seed, explanation(report));
}

/// Runs `schedule` on empty nodes, and requires that it succeeds.
#[track_caller]
pub fn assert_holds(
    seed: u64,
    options: Options,
    schedule: impl FnOnce(&mut Cluster) -> Result<(), Violation> + Send + 'static,
) {
    let (outcome, trace) = scheduled(seed, options, schedule);
    assert_eq!(outcome, Ok(()), "seed {seed} ends in\n{}", trace.tail(TAIL_LINES));
}

/// Requires that a cluster is recovered after `loss`.
#[track_caller]
pub fn assert_recovered(seed: u64, loss: MajorityLoss) {
    let (outcome, trace) = lose_majority(seed, loss);
    assert_eq!(outcome, Ok(()), "seed {seed}, {loss:?}, ends in\n{}", trace.tail(TAIL_LINES));
}

pub fn explanation(report: &Report) -> String {
    let lines = report.trace.lines();
    let is_client =
        |line: &&String| line.get(13..15).is_some_and(|who| who == "a " || who.starts_with('c'));
    let (clients, nodes): (Vec<&String>, Vec<&String>) = lines.iter().partition(is_client);
    let failed: Vec<&String> =
        clients.into_iter().filter(|l| l.contains("Failed(") || l.contains("Unknown(")).collect();
    let tail = |lines: &[&String], count: usize| -> String {
        lines[lines.len().saturating_sub(count)..].iter().map(|line| format!("{line}\n")).collect()
    };
    let passed: Vec<_> = report.marks.iter().filter(|(_, times)| *times > 0).collect();
    let (nodes, failed) = (tail(&nodes, TAIL_LINES), tail(&failed, 12));
    format!("nodes:\n{nodes}failed requests:\n{failed}marks: {passed:?}\n{:?}", report.outcomes)
}

pub fn passed(report: &Report, mark: marks::Mark) -> u64 {
    report.marks.iter().find(|(name, _)| *name == mark.name).map_or(0, |(_, times)| *times)
}

//! Selects the checkers for the clients' history of a simulated run, and sets their limits
//! according to the run's faults.

use super::faults::FaultKind;
use super::options::Options;
use crate::check::{Cuts, Evidence, Punctuality, Quota, Report, Service, everything, judge};
use crate::history::History;
use crate::workload::Kind;

/// Minimum number of responses; a run with fewer proves nothing.
const ANSWERED_MIN: usize = 20;
/// Minimum percentage of operations that get a response, even in the worst runs.
const ANSWERED_PERCENT_MIN: usize = 20;
/// Clock drift in thousandths, in runs that have it.
const DRIFT_PERMILLE: u64 = 100;
/// Longest time that a key may outlive its expiry in runs without faults, in milliseconds.
const LATE_CALM_MS: u64 = 500;
/// The same under faults, in milliseconds, besides the time for which clients waited: a key does
/// not expire before its range has a leader.
const LATE_MS: u64 = 15_000;
/// Highest latency of a put in runs without faults, in milliseconds.
const PUT_CALM_MAX_MS: u64 = 1_000;
/// The same if ranges split.
const PUT_IN_SPLIT_MAX_MS: u64 = 3_000;
/// Longest time without a response about a key, in milliseconds, if one fault at a time affects a
/// minority.
const SILENCE_MAX_MS: u64 = 20_000;

/// Returns the tolerances for the expiry of keys and leases in a run.
pub(super) fn punctuality(options: &Options) -> Punctuality {
    let drifts = options.faults.contains(&FaultKind::ClockRate);
    Punctuality {
        drift_permille: if drifts { DRIFT_PERMILLE } else { 0 },
        late_ms: if options.faults.is_empty() { LATE_CALM_MS } else { LATE_MS },
    }
}

/// Runs every checker on the history of a run. Its `commits` across ranges have a history of their
/// own, and count as evidence too.
pub(super) fn judge_run(history: &History, options: &Options, commits: usize) -> Report {
    let is_calm = options.faults.is_empty();
    let mut checkers = everything(punctuality(options));
    let quota = Quota {
        answered_min: ANSWERED_MIN.saturating_sub(commits),
        answered_percent_min: ANSWERED_PERCENT_MIN,
        ..Quota::default()
    };
    checkers.push(Box::new(Evidence(quota)));
    if options.has_backups {
        checkers.push(Box::new(Cuts));
    }
    let put_max_ms = if options.splits.is_some() { PUT_IN_SPLIT_MAX_MS } else { PUT_CALM_MAX_MS };
    let keeps_majority = options.is_enduring || options.has_operator;
    checkers.push(Box::new(Service {
        silence_max_ms: if keeps_majority { SILENCE_MAX_MS } else { u64::MAX },
        put_max_ms: if is_calm && options.spares == 0 { put_max_ms } else { u64::MAX },
        event_late_max_ms: if options.is_enduring { LATE_MS } else { u64::MAX },
        had_full_disk: options.faults.contains(&FaultKind::DiskFull),
    }));
    let report = judge(history, &checkers);
    demands(options).into_iter().fold(report, |report, name| report.demand(name, 1))
}

/// Returns the checkers that must have had something to judge, given the run's workloads.
fn demands(options: &Options) -> Vec<&'static str> {
    let mut demands = vec!["hashes"];
    for kind in &options.workloads {
        match kind {
            Kind::Registers | Kind::Batches => demands.extend(["witness", "linearizable", "lost"]),
            Kind::Counters => demands.push("once"),
            Kind::Bank => demands.push("bank"),
            Kind::Watches => demands.push("watches"),
            _ => {}
        }
    }
    demands
}

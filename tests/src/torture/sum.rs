//! The results of runs.

use std::collections::BTreeMap;

use anyhow::Result;

use crate::figure::Figure;
use crate::nemesis::{Kind, SplitCounts, Turnovers};
use crate::report::Report;

/// The result of one run.
#[derive(Clone, Debug, Default)]
pub struct RunCounts {
    /// Operations that were answered.
    pub operations: usize,
    /// Events that watches delivered.
    pub events: usize,
    /// Operations that failed or were not answered.
    pub failed: Vec<String>,
    /// Nemeses that took effect, each with its proof.
    pub proofs: Vec<String>,
    /// Figures about nodes that came and went.
    pub turnovers: Turnovers,
    /// Figures about ranges that have split.
    pub splits: SplitCounts,
    /// Number of facts that each checker has judged and accepted.
    pub judged: BTreeMap<&'static str, usize>,
}

/// The totals of all runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sum {
    seed: u64,
    runs: usize,
    nemeses: usize,
    operations: usize,
    events: usize,
    turnovers: Turnovers,
    splits: SplitCounts,
    judged: BTreeMap<&'static str, usize>,
    failed: Vec<u64>,
    skipped: BTreeMap<String, &'static str>,
}

impl Sum {
    pub fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    pub fn skip(&mut self, kind: Kind, why: &'static str) {
        self.skipped.insert(kind.to_string(), why);
    }

    /// Adds a run; returns the lines that describe it.
    pub fn add(&mut self, seed: u64, nodes: usize, names: &str, done: Result<RunCounts>) -> String {
        self.runs += 1;
        match done {
            Ok(RunCounts { operations, events, proofs, turnovers, splits, judged, .. }) => {
                self.nemeses += proofs.len();
                self.operations += operations;
                self.events += events;
                self.turnovers.add(turnovers);
                self.splits.finished += splits.finished;
                self.splits.kills += splits.kills;
                let counts = format!("{operations} operations, {events} events");
                let proofs = proofs.join("\n    ");
                let run = format!("run {seed}: {nodes} nodes, {names}: good; {counts}");
                let text = format!("{run}\n    {proofs}\n    judged: {}", words(&judged));
                for (name, facts) in judged {
                    *self.judged.entry(name).or_default() += facts;
                }
                text
            }
            Err(error) => {
                self.failed.push(seed);
                format!("run {seed}: {nodes} nodes, {names}: FAILED: {error:#}")
            }
        }
    }

    /// Returns the number of events that watches delivered.
    pub fn events(&self) -> usize {
        self.events
    }

    /// Prints and returns the totals. They pass if there was at least one run and none failed.
    pub fn report(self, runner: &str) -> Report {
        let mut report = Report::new(runner);
        report.notes.push(format!("seed {}", self.seed));
        let skipped = self.skipped.iter().map(|(name, why)| format!("skipped {name}: {why}"));
        report.notes.extend(skipped);
        report.notes.extend(self.failed.iter().map(|seed| format!("run {seed} failed")));
        let Turnovers { count, kills, stalls, shares } = self.turnovers;
        report.record([
            Figure::at_least("runs", self.runs as f64, 1.0),
            Figure::zero("failed runs", self.failed.len()),
            Figure::count("faults", self.nemeses),
            Figure::count("operations", self.operations),
            Figure::count("events", self.events),
            Figure::count("membership changes and moves", count),
            Figure::count("nodes killed during a move", kills),
            Figure::count("splits", self.splits.finished),
            Figure::count("nodes killed during a split", self.splits.kills),
        ]);
        for (checker, facts) in self.judged {
            report.record([Figure::count(format!("facts checked by `{checker}`"), facts)]);
        }
        // Only some nemeses measure these, and only the scorecard has limits for them.
        if !stalls.is_empty() {
            report.record([Figure::count("measured moves", stalls.len())]);
            report.record(Figure::percentiles("write stall in moves", stalls, None, None));
        }
        if let Some(share) = shares.into_iter().reduce(f64::max) {
            report.record([Figure::measured(
                "most replicas of a joining node",
                share,
                "× the mean",
            )]);
        }
        report
    }
}

/// Returns the checkers with the number of facts that each has judged.
fn words(judged: &BTreeMap<&'static str, usize>) -> String {
    let words: Vec<String> = judged.iter().map(|(name, facts)| format!("{name} {facts}")).collect();
    words.join(", ")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_torture_passes_with_a_good_run_and_no_failed_one() {
        let passes = |sum: &Sum| sum.clone().report("torture").finish(None).unwrap();
        let mut sum = Sum::new(7);
        assert!(!passes(&sum));
        sum.add(1, 3, "", Ok(RunCounts::default()));
        assert!(passes(&sum), "moves and joins need not be measured");
        sum.add(2, 3, "", Err(anyhow::anyhow!("a write was lost")));
        assert!(!passes(&sum));
    }

    #[test]
    fn figures_of_turnovers_cover_all_runs() {
        let mut sum = Sum::new(7);
        for (ms, share) in [(40, 0.9), (20, 1.04)] {
            let stalls = vec![Duration::from_millis(ms)];
            let turnovers = Turnovers { count: 1, kills: 0, stalls, shares: vec![share] };
            sum.add(ms, 3, "", Ok(RunCounts { turnovers, ..RunCounts::default() }));
        }
        let figures = sum.report("torture").figures;
        let value = |name: &str| figures.iter().find(|figure| figure.name == name)?.value;
        assert_eq!(value("membership changes and moves"), Some(2.0));
        assert_eq!(value("write stall in moves, p50"), Some(20.0));
        assert_eq!(value("write stall in moves, p99"), Some(40.0));
        assert_eq!(value("most replicas of a joining node"), Some(1.04));
    }
}

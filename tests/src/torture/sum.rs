//! The results of runs.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::Result;

use crate::nemesis::{Kind, Turnovers};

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
    /// Number of facts that each checker has judged and accepted.
    pub judged: BTreeMap<&'static str, usize>,
}

/// The totals of all runs.
#[derive(Clone, Debug, Default)]
pub struct Sum {
    seed: u64,
    runs: usize,
    nemeses: usize,
    operations: usize,
    events: usize,
    turnovers: Turnovers,
    judged: BTreeMap<&'static str, usize>,
    failed: Vec<u64>,
    skipped: BTreeMap<String, &'static str>,
}

impl Sum {
    pub(super) fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    pub(super) fn skip(&mut self, kind: Kind, why: &'static str) {
        self.skipped.insert(kind.to_string(), why);
    }

    /// Adds a run; returns the lines that describe it.
    pub(super) fn add(
        &mut self,
        seed: u64,
        nodes: usize,
        names: &str,
        done: Result<RunCounts>,
    ) -> String {
        self.runs += 1;
        match done {
            Ok(figures) => {
                self.nemeses += figures.proofs.len();
                self.operations += figures.operations;
                self.events += figures.events;
                let RunCounts { operations, events, proofs, turnovers, judged, .. } = figures;
                self.turnovers.add(turnovers);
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
    pub(super) fn events(&self) -> usize {
        self.events
    }

    /// Whether there was at least one run and none failed.
    pub fn is_good(&self) -> bool {
        self.runs > 0 && self.failed.is_empty()
    }
}

/// Returns the checkers with the number of facts that each has judged.
fn words(judged: &BTreeMap<&'static str, usize>) -> String {
    let words: Vec<String> = judged.iter().map(|(name, facts)| format!("{name} {facts}")).collect();
    words.join(", ")
}

impl fmt::Display for Sum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, why) in &self.skipped {
            write!(f, "skipped {name}: {why}; ")?;
        }
        write!(
            f,
            "torture: {} runs, {} nemeses, {} operations, {} events, {} failed, seed {}; \
             judged: {}",
            self.runs,
            self.nemeses,
            self.operations,
            self.events,
            self.failed.len(),
            self.seed,
            words(&self.judged)
        )?;
        if self.turnovers.count > 0 {
            write!(f, "; {}", self.turnovers)?;
        }
        if !self.failed.is_empty() {
            write!(f, "; failed: {:?}", self.failed)?;
        }
        Ok(())
    }
}

//! The scorecard as a table for people.

use std::fs;

use super::{Outcome, ScorecardPart};
use crate::figure::{Figure, Limit, Verdict};

/// The measurement of a part without an outcome.
const NOT_RUN: &str = "not run";

/// The machine on which the figures were measured.
#[derive(Clone, Debug)]
pub struct Machine {
    /// Number of processors.
    pub cores: usize,
    /// Memory in GiB.
    pub memory_gib: u64,
    /// Model name of the processor.
    pub model: String,
}

impl Machine {
    /// Returns a description of this machine.
    pub fn here() -> Self {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let field = |text: &str, name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name))?;
            Some(line.trim_start_matches([' ', '\t', ':']).to_owned())
        };
        let memory = field(&read("/proc/meminfo"), "MemTotal").unwrap_or_default();
        let kib: u64 = memory.split(' ').next().and_then(|n| n.parse().ok()).unwrap_or(0);
        Self {
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_gib: kib.div_ceil(1 << 20),
            model: field(&read("/proc/cpuinfo"), "model name").unwrap_or_default(),
        }
    }
}

/// Returns the page, the number of figures, and how many are missed. Rows that were measured at
/// another commit than `commit` name it.
pub fn page(
    commit: &str,
    seed: u64,
    machine: &Machine,
    parts: &[(ScorecardPart, Option<Outcome>)],
) -> (String, usize, usize) {
    let (mut all, mut missed) = (0, 0);
    let mut rows = String::new();
    let mut lines = String::new();
    for (part, outcome) in parts {
        let at = outcome.as_ref().map_or("–", |outcome| outcome.commit.as_str());
        let at = if at == commit { "" } else { at };
        let mut row = |name: &str, target: &str, measured: &str, is_met: bool| {
            all += 1;
            missed += usize::from(!is_met);
            let measured = if outcome.is_some() { measured } else { NOT_RUN };
            let verdict = if is_met { "met" } else { "**missed**" };
            rows += &format!("| {name} | {target} | {measured} | {verdict} | {at} |\n");
        };
        for figure in (part.figures)(outcome.as_ref().unwrap_or(&Outcome::default())) {
            let is_met = figure.verdict() == Verdict::Met;
            row(&figure.name, &target(&figure), &figure.value_text(), is_met);
        }
        // This row reveals a failure that affects no figure.
        let is_good = outcome.as_ref().is_some_and(|outcome| outcome.is_good);
        let name = format!("the command of {} ended well", part.name);
        row(&name, "yes", if is_good { "yes" } else { "no" }, is_good);
        if let Some(outcome) = outcome {
            let last = outcome.lines.iter().rev().find(|line| !line.trim().is_empty());
            let last = last.map_or("", String::as_str);
            lines += &format!("{} ({} s): {last}\n", part.name, outcome.seconds);
        }
    }
    let Machine { cores, memory_gib, model } = machine;
    let page = format!(
        "# The scorecard\n\nWritten by `make score`. Commit {commit}, seed {seed}, \
         machine: {cores} cores ({model}), {memory_gib} GiB.\n\n\
         | figure | target | measured | | of another commit |\n|---|---|---|---|---|\n{rows}\n\
         The last line of each part:\n\n```\n{lines}```\n"
    );
    (page, all, missed)
}

/// Formats the limit of `figure`.
fn target(figure: &Figure) -> String {
    match figure.limit {
        Some(Limit::AtMost(0.0)) => "0".to_owned(),
        Some(Limit::AtMost(limit)) => format!("≤ {}", figure.with_unit(limit)),
        Some(Limit::AtLeast(limit)) => format!("≥ {limit}"),
        None => "–".to_owned(),
    }
}

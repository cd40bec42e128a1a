//! The scorecard as a table for people.

use std::fs;

use super::{Outcome, ScorecardPart};

/// One row of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The name of the figure.
    pub name: String,
    /// The requirement.
    pub target: String,
    /// The measured figure.
    pub figure: String,
    /// Whether the requirement is met.
    pub is_met: bool,
}

impl Row {
    pub(super) fn new(name: &str, target: &str, figure: String, is_met: bool) -> Self {
        Self { name: name.to_owned(), target: target.to_owned(), figure, is_met }
    }
}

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
        for row in part.rows(outcome.as_ref()) {
            all += 1;
            missed += usize::from(!row.is_met);
            let verdict = if row.is_met { "met" } else { "**missed**" };
            let at = outcome.as_ref().map_or("–", |outcome| outcome.commit.as_str());
            let at = if at == commit { "" } else { at };
            let Row { name, target, figure, .. } = row;
            rows += &format!("| {name} | {target} | {figure} | {verdict} | {at} |\n");
        }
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

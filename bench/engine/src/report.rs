//! The page with all figures.

use std::fmt::Write;

use crate::rows::{Row, Section, Spread};

/// Everything that a page says besides figures.
pub struct Page {
    /// The command that made it.
    pub command: String,
    pub keys: u64,
    /// Each system with its version and its options.
    pub systems: Vec<(String, String)>,
}

/// Returns a description of the machine.
pub fn machine() -> String {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = text.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    format!("{cores} cores, {}", model.map_or("unknown", |(_, model)| model))
}

impl Page {
    /// Returns the page, in Markdown.
    pub fn text(&self, tables: &str, verdicts: &str) -> String {
        let mut systems = String::new();
        for (system, options) in &self.systems {
            let _ = writeln!(systems, "| {system} | {options} |");
        }
        let Self { command, keys, .. } = self;
        format!(
            "# Engine benchmark report\n\n\
             This report compares Holdfast's storage engine with RocksDB.\n\
             `bench/engine/README.md` describes the method.\n\n\
             * Data: {keys} keys of 20 bytes, with half-compressible values of 200 bytes\n\
             * Machine: {}\n\
             * Command: `{command}`\n\n\
             Each figure is the median over all turns. The parentheses show its ratio to the \
             first column in the same turn:\nthe median, then the quartiles.\n\n\
             | system | specific options |\n|---|---|\n{systems}\n\
             {tables}## Targets\n\n{verdicts}",
            machine(),
        )
    }
}

/// Returns a section with its table, in Markdown.
pub fn section(section: &Section) -> String {
    let mut out = format!("## {}\n\n{}\n\n| measured |", section.title, section.text);
    for engine in &section.engines {
        let _ = write!(out, " {engine} |");
    }
    out.push_str("\n|---|");
    out.push_str(&"--:|".repeat(section.engines.len()));
    for row in &section.rows {
        let _ = write!(out, "\n| {} |", row.name);
        for engine in 0..section.engines.len() {
            let _ = write!(out, " {} |", cell(row, engine));
        }
    }
    out.push_str("\n\n");
    out
}

fn cell(row: &Row, engine: usize) -> String {
    let Some(found) = row.spread(engine) else { return "–".into() };
    let value = row.unit.show(found.median);
    match row.ratio(engine).filter(|_| engine > 0) {
        Some(Spread { low, median, high }) if low < high => {
            format!("{value} ({median:.2}; {low:.2}–{high:.2})")
        }
        Some(Spread { median, .. }) => format!("{value} ({median:.2})"),
        None => value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::Unit;

    #[test]
    fn a_page_shows_figures_with_their_ratios() {
        let engines = ["holdfast", "rocksdb"].map(str::to_owned).to_vec();
        let mut found = Section::new("Reading", "One thread.", engines);
        for turn in [[100.0, 200.0], [120.0, 252.0], [90.0, 198.0]] {
            found.add("get", Unit::Nanos, turn);
        }
        found.add("filter", Unit::Bytes, [2.5, f64::NAN]);
        let table = section(&found);
        assert!(table.contains("| get | 100 ns | 200 ns (2.10; 2.05–2.15) |"), "{table}");
        assert!(table.contains("| filter | 2.50 B | – |"), "{table}");
    }
}

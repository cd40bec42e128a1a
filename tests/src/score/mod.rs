//! The scorecard: a table of quality figures, each measured by a command.
//!
//! ```text
//!  part ── command ── report or last line, kept in target/score/PART.json ── figures ── latest.md
//! ```
//!
//! `torture` and `trials` write a [`Report`]. The commands of other crates end in a summary line.
//!
//! Owns: the list of commands, the requirements on their results, the table.
//! Must never know: how anything is measured.
//! Invariants:
//! * A figure that is missing from its report or line counts as missed.
//! * Every figure is judged by its value alone, and a separate row shows how each command exited,
//!   so a failure always appears as a missed row.
//! * Every row names the commit at which it was measured; rows of another commit are marked.

mod earlier;
mod parts;
mod table;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::report::Report;

pub use parts::{ScorecardPart, parts};
pub use table::{Machine, page};

/// Number of output lines that are kept of each part.
const LINES_KEPT: usize = 40;

/// The result of a part's command.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// The commit at which it ran.
    pub commit: String,
    /// Its run time.
    pub seconds: u64,
    /// Whether it succeeded.
    pub is_good: bool,
    /// The last lines of its output.
    pub lines: Vec<String>,
    /// The report that it wrote; empty if it wrote none.
    pub report: Report,
}

impl Outcome {
    /// Returns the last line that contains `mark`, or an empty one.
    fn line(&self, mark: &str) -> &str {
        self.lines.iter().rev().find(|line| line.contains(mark)).map_or("", String::as_str)
    }
}

fn file(folder: &Path, part: &ScorecardPart, extension: &str) -> PathBuf {
    folder.join(format!("{}.{extension}", part.name))
}

/// Reads a JSON file; returns `None` if it is missing or incomplete.
fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Runs the command of `part` in `root` and keeps its outcome in `folder`. The command may write a
/// report to the file `$REPORT_JSON`.
///
/// # Errors
/// If the command cannot be started, or its outcome cannot be written.
pub fn measure(root: &Path, folder: &Path, part: &ScorecardPart, commit: &str) -> Result<Outcome> {
    let began = Instant::now();
    let report = std::path::absolute(file(folder, part, "report.json"))?;
    fs::create_dir_all(folder)?;
    // If the command dies, the report of the previous run must not be taken for its own.
    fs::write(&report, "")?;
    let mut command = Command::new("bash");
    command.env("REPORT_JSON", &report);
    // One stream, so that errors appear next to the output they belong to.
    command.arg("-c").arg(format!("exec 2>&1; {}", part.command)).current_dir(root);
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
    let output = child.with_context(|| part.command.clone())?.wait_with_output()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let kept = lines.len().saturating_sub(LINES_KEPT);
    let outcome = Outcome {
        commit: commit.to_owned(),
        seconds: began.elapsed().as_secs(),
        is_good: output.status.success(),
        lines: lines.get(kept..).unwrap_or_default().to_vec(),
        report: read(&report).unwrap_or_default(),
    };
    fs::write(file(folder, part, "json"), serde_json::to_string_pretty(&outcome)?)?;
    fs::write(file(folder, part, "log"), text)?;
    Ok(outcome)
}

/// Returns the last outcome of `part`, if there is one.
pub fn known(folder: &Path, part: &ScorecardPart) -> Option<Outcome> {
    read(&file(folder, part, "json"))
}

/// Returns the number before `word` in `line`: `before("3 runs, 1,204 events", "events")` is 1204.
/// Only the last word before `word` is considered.
fn before(line: &str, word: &str) -> Option<f64> {
    let (head, _) = line.split_once(&format!(" {word}"))?;
    let number = head.rsplit([' ', '(', '/']).next()?;
    number.replace(',', "").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::binaries::scratch;
    use crate::trials::abuse;

    #[test]
    fn numbers_are_found_beside_their_words_and_nowhere_else() {
        let line = "24 runs, 210,114 operations, 0 failed, seed 7";
        assert_eq!(before(line, "operations"), Some(210_114.0));
        assert_eq!(before(line, "failed"), Some(0.0));
        assert_eq!(before(line, "events"), None);
        assert_eq!(before("8/8 defects caught", "defects caught"), Some(8.0));
    }

    #[test]
    fn an_outcome_is_kept_and_has_no_figures_without_a_complete_report() {
        let folder = scratch().join(format!("score-{}", std::process::id()));
        let mut part = parts(Path::new("."), 1).into_iter().find(|p| p.name == "abuse").unwrap();
        assert_eq!(known(&folder, &part), None);
        fs::create_dir_all(&folder).unwrap();
        let mut report = Report::new("abuse");
        report.record(abuse::figures(455, 9));
        report.finish(Some(&folder.join("good"))).unwrap();
        let met = "| 455 MiB | met | old |\n| part abuse succeeded | yes | yes | met";
        let died = "| no figure | **missed** | old |\n| part abuse succeeded | yes | no";
        for (command, rows, missed) in [
            (r#"cp good "$REPORT_JSON""#, met, 0),
            ("kill -9 $$", died, 2),
            (r#"head -c 40 good >"$REPORT_JSON"; exit 1"#, died, 2),
            (r#"rm "$REPORT_JSON""#, "| no figure | **missed** |", 1),
            (r#"cp good "$REPORT_JSON"; exit 1"#, "| 455 MiB | met |", 1),
        ] {
            part.command = command.to_owned();
            let outcome = measure(&folder, &folder, &part, "old").unwrap();
            let kept = known(&folder, &part);
            assert_eq!(kept, Some(outcome));
            let page = page("new", 1, &Machine::here(), &[(part.clone(), kept)], "");
            assert!(
                page.0.contains(rows) && (page.1, page.2) == (2, missed),
                "{command}: {page:?}"
            );
        }
        let (text, all, missed) = page("new", 1, &Machine::here(), &[(part, None)], "");
        assert!(text.contains("| RSS under abuse | ≤ 1152 MiB | not run | **missed** | – |"));
        assert_eq!((all, missed), (2, 2));
        fs::remove_dir_all(folder).unwrap();
    }
}

//! The scorecard: a table of quality figures, each measured by a command that ends in one line.
//!
//! ```text
//!  part ── command ── last lines, kept in target/score/PART.txt ── figures ── latest.md
//! ```
//!
//! Owns: the list of commands, the requirements on their last lines, the table.
//! Must never know: how anything is measured.
//! Invariants:
//! * A figure that is missing from its line counts as missed.
//! * Every figure is judged by its line alone, and a separate row shows how each command ended, so
//!   a failure always appears as a missed row.
//! * Every row names the commit at which it was measured; rows of another commit are marked.

mod parts;
mod table;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result};

pub use parts::{ScorecardPart, parts};
pub use table::{Machine, Row, page};

/// Number of output lines that are kept of each part.
const LINES_KEPT: usize = 40;

/// The result of a part's command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The commit at which it ran.
    pub commit: String,
    /// Its run time.
    pub seconds: u64,
    /// Whether it succeeded.
    pub is_good: bool,
    /// The last lines of its output.
    pub lines: Vec<String>,
}

impl Outcome {
    fn text(&self) -> String {
        let head = format!("{} {} {}\n", self.commit, self.seconds, self.is_good);
        self.lines.iter().fold(head, |text, line| text + line + "\n")
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let mut head = lines.next()?.split(' ');
        let commit = head.next()?.to_owned();
        let seconds = head.next()?.parse().ok()?;
        let is_good = head.next()?.parse().ok()?;
        Some(Self { commit, seconds, is_good, lines: lines.map(str::to_owned).collect() })
    }

    /// Returns the last line that contains `mark`.
    pub fn line(&self, mark: &str) -> Option<&str> {
        self.lines.iter().rev().map(String::as_str).find(|line| line.contains(mark))
    }
}

fn place(folder: &Path, part: &ScorecardPart) -> PathBuf {
    folder.join(format!("{}.txt", part.name))
}

/// Runs the command of `part` in `root` and keeps its outcome in `folder`.
///
/// # Errors
/// If the command cannot be started, or its outcome cannot be written.
pub fn measure(root: &Path, folder: &Path, part: &ScorecardPart, commit: &str) -> Result<Outcome> {
    let began = Instant::now();
    let mut command = Command::new("bash");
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
    };
    fs::create_dir_all(folder)?;
    fs::write(place(folder, part), outcome.text())?;
    fs::write(folder.join(format!("{}.log", part.name)), text)?;
    Ok(outcome)
}

/// Returns the last outcome of `part`, if there is one.
pub fn known(folder: &Path, part: &ScorecardPart) -> Option<Outcome> {
    Outcome::parse(&fs::read_to_string(place(folder, part)).ok()?)
}

/// Returns the number before `word` in `line`: `before("3 runs, 1,204 events", "events")` is 1204.
/// Only the last word before `word` is considered.
pub fn before(line: &str, word: &str) -> Option<f64> {
    let (head, _) = line.split_once(&format!(" {word}"))?;
    let number = head.rsplit([' ', '(', '/']).next()?;
    number.replace(',', "").parse().ok()
}

/// Returns the number after `word` in `line`.
pub fn after(line: &str, word: &str) -> Option<f64> {
    let (_, tail) = line.split_once(&format!("{word} "))?;
    tail.split([' ', ',', ';', ')']).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_found_beside_their_words_and_nowhere_else() {
        let line = "torture: 24 runs, 48 nemeses, 210,114 operations, 0 failed, seed 7";
        assert_eq!(before(line, "operations"), Some(210_114.0));
        assert_eq!(before(line, "failed"), Some(0.0));
        assert_eq!(before(line, "events"), None);
        assert_eq!(after(line, "seed"), Some(7.0));
        assert_eq!(after("kill p50 812 ms p99 1400 ms", "kill p50"), Some(812.0));
        assert_eq!(before("8/8 defects caught", "defects caught"), Some(8.0));
    }

    #[test]
    fn an_outcome_is_read_back_as_it_was_kept() {
        let lines = vec!["a b".to_owned(), "c".to_owned()];
        let outcome = Outcome { commit: "abc".to_owned(), seconds: 7, is_good: true, lines };
        assert_eq!(Outcome::parse(&outcome.text()), Some(outcome));
    }
}

//! The scorecard: the latest results of the campaigns, at sizes that suit two cores.
//!
//! `tests/score/latest.jsonl` has one [`Record`] per line, and `latest.md` is rendered from it.
//!
//! Invariants:
//! * A part that fails in any way has a missed row.
//! * Each part is saved when it finishes, with its build and machine.
//! * Concurrent runs of different parts keep each other's records.

mod page;
mod parts;

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result};
use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::external::{command, output};
use super::{ROOT, output_directory};
use crate::figure::{Figure, Verdict};
use crate::report::Report;
use parts::{PARTS, Part};

const SCORECARD: &str = "tests/score";
const RECORDS: &str = "latest.jsonl";
const PAGE: &str = "latest.md";

#[derive(Args)]
pub(super) struct Score {
    /// Parts to run [default: all]
    #[arg(value_parser = part_names())]
    parts: Vec<String>,
    /// Seed from which the parts derive their own
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// The result of a part.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Record {
    part: String,
    arguments: String,
    build: String,
    machine: String,
    seconds: u64,
    notes: Vec<String>,
    rows: Vec<Figure>,
}

fn part_names() -> PossibleValuesParser {
    PossibleValuesParser::new(PARTS.iter().map(|it| PossibleValue::new(it.name).help(it.campaign)))
}

impl Score {
    pub fn run(self) -> Result<Report> {
        let mut build = output(command("git".into()).args(["rev-parse", "--short=12", "HEAD"]))?;
        let directory = output_directory("score")?;
        let program = std::env::current_exe()?;
        if program.parent().is_some_and(|profile| profile.ends_with("debug")) {
            build += " (dev)";
        }
        let scorecard = Path::new(ROOT).join(SCORECARD);
        let mut records = load(&scorecard)?;
        let mut report = Report::new("score");
        for part in PARTS {
            if !self.parts.is_empty() && !self.parts.iter().any(|name| name == part.name) {
                continue;
            }
            println!("{}: {}", part.name, part.arguments(self.seed));
            let record = measure(part, self.seed, &mut Command::new(&program), &directory)?;
            let named =
                |row: Figure| Figure { name: format!("{}: {}", part.name, row.name), ..row };
            report.record(record.rows.iter().cloned().map(named));
            let record = Record { build: build.clone(), machine: machine(), ..record };
            records = save(&scorecard, record)?;
        }
        if !self.parts.is_empty() {
            let kept = records.iter().filter(|record| !self.parts.contains(&record.part));
            let missed = kept.flat_map(|it| &it.rows).filter(|row| row.verdict() != Verdict::Met);
            report.record([Figure::zero("missed figures of earlier runs", missed.count())]);
            report.notes.push(format!("only {}", self.parts.join(", ")));
        }
        report.notes.push(format!("written to {SCORECARD}/{PAGE}"));
        Ok(report)
    }
}

/// Replaces the previous record of the part in the directory `scorecard`, and returns all records.
fn save(scorecard: &Path, record: Record) -> Result<Vec<Record>> {
    let lock = File::open(scorecard)?;
    flock(&lock, FlockOperation::LockExclusive).context("cannot lock the scorecard")?;
    let mut records = load(scorecard)?;
    records.retain(|old| old.part != record.part);
    records.push(record);
    let lines: Result<Vec<_>, _> = records.iter().map(serde_json::to_string).collect();
    replace(&scorecard.join(RECORDS), lines?.join("\n") + "\n")?;
    replace(&scorecard.join(PAGE), page::render(&records))?;
    Ok(records)
}

/// Replaces a file atomically: a part may have filled the disk.
fn replace(path: &Path, text: String) -> Result<()> {
    let new = path.with_extension("new");
    let replaced = fs::write(&new, text).and_then(|()| fs::rename(new, path));
    replaced.with_context(|| format!("cannot write {}", path.display()))
}

fn load(scorecard: &Path) -> Result<Vec<Record>> {
    let text = fs::read_to_string(scorecard.join(RECORDS)).context(RECORDS)?;
    text.lines().map(|line| serde_json::from_str(line).context(RECORDS)).collect()
}

/// Runs `part` in a process of `runner`, and keeps its output and its report in `directory`.
fn measure(part: &Part, seed: u64, runner: &mut Command, directory: &Path) -> Result<Record> {
    let began = Instant::now();
    let arguments = part.arguments(seed);
    let json = directory.join(part.name).with_extension("json");
    // If the process dies, the report of the previous run must not be taken for its own.
    fs::write(&json, "")?;
    let log = File::create(json.with_extension("log"))?;
    runner.arg("--json").arg(&json).args(arguments.split(' '));
    let status = runner.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).status()?;
    let report: Report = serde_json::from_slice(&fs::read(&json)?).unwrap_or_default();
    let mut rows = part.rows(report.figures);
    let is_met = rows.iter().all(|row| row.verdict() == Verdict::Met);
    if rows.is_empty() || (is_met && !status.success()) {
        rows.push(Figure::measured("result", None, "").with_note(status.to_string()));
    }
    let seconds = began.elapsed().as_secs();
    let part = part.name.to_owned();
    Ok(Record { part, arguments, seconds, notes: report.notes, rows, ..Record::default() })
}

/// Describes the CPU and the memory of this machine.
fn machine() -> String {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus.lines().find_map(|line| line.strip_prefix("model name\t: "));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let gib = rustix::system::sysinfo().totalram.div_ceil(1 << 30);
    format!("{cores} cores ({}), {gib} GiB", model.unwrap_or(std::env::consts::ARCH))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_has_a_missed_row_unless_it_succeeds_with_a_complete_report() {
        let directory = output_directory(&format!("tmp/score-{}", std::process::id())).unwrap();
        let part = PARTS.iter().find(|part| part.name == "abuse").unwrap();
        let report = Report::of("abuse", vec![Figure::zero("a", 0), Figure::count("b", 1)]);
        report.finish(Some(&directory.join("good"))).unwrap();
        for (script, expected) in [
            (r#"cp good "$1""#, &[Verdict::Met][..]),
            ("true", &[Verdict::Missed]),
            ("kill -9 $$", &[Verdict::Missed]),
            (r#"head -c 40 good >"$1""#, &[Verdict::Missed]),
            (r#"cp good "$1"; exit 1"#, &[Verdict::Met, Verdict::Missed]),
        ] {
            let mut runner = Command::new("sh");
            runner.current_dir(&directory).args(["-c", script]);
            let rows = measure(part, 1, &mut runner, &directory).unwrap().rows;
            assert_eq!(rows.iter().map(Figure::verdict).collect::<Vec<_>>(), expected, "{script}");
        }
        fs::remove_dir_all(directory).unwrap();
    }

    #[test]
    fn concurrent_runs_keep_each_others_records() {
        let scorecard = &output_directory(&format!("tmp/records-{}", std::process::id())).unwrap();
        fs::write(scorecard.join(RECORDS), "").unwrap();
        std::thread::scope(|scope| {
            for part in PARTS {
                let record = Record { part: part.name.into(), ..Record::default() };
                scope.spawn(move || save(scorecard, record).unwrap());
            }
        });
        let records = load(scorecard).unwrap();
        assert_eq!(records.len(), PARTS.len());
        assert_eq!(fs::read_to_string(scorecard.join(PAGE)).unwrap(), page::render(&records));
        fs::remove_dir_all(scorecard).unwrap();
    }

    #[test]
    fn the_page_follows_from_the_records_alone() {
        let scorecard = Path::new(ROOT).join(SCORECARD);
        let page = page::render(&load(&scorecard).unwrap());
        let path = scorecard.join(PAGE);
        if std::env::var_os("BLESS").is_some() {
            fs::write(&path, &page).unwrap();
        }
        assert_eq!(fs::read_to_string(path).unwrap(), page, "BLESS=1 rewrites the page");
        assert_eq!(page::render(&[]).matches("**not run**").count(), PARTS.len());
    }
}

//! Campaigns that need a build of their own, such as one with seeded defects.
//!
//! The programs in `tests/campaigns` write pairs of a name and a count, as JSON, to the file in
//! `HOLDFAST_COUNTS`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use clap::Args;

use super::{ROOT, output_directory};
use crate::figure::{Figure, Limit};
use crate::report::Report;

/// The crates whose unit tests fuzz decoders.
const FUZZED: [&str; 4] = ["lsm", "journal", "bolt", "etcdfile"];

#[derive(Args)]
pub(super) struct Storage {
    /// Number of disk images to recover
    #[arg(long, default_value_t = 200_000)]
    images: u64,
    /// Number of single corruptions and I/O errors
    #[arg(long, default_value_t = 20_000)]
    faults: u64,
    /// Number of processes to kill
    #[arg(long, default_value_t = 300)]
    kills: u64,
    /// Number of comparisons with fjall
    #[arg(long, default_value_t = 20)]
    peers: u64,
    /// Number of thread schedules that Shuttle explores
    #[arg(long, default_value_t = 20_000)]
    schedules: u64,
    /// First seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Repeat only this seed, as printed after a failure
    #[arg(long, num_args = 2, value_names = ["CAMPAIGN", "SEED"])]
    replay: Vec<String>,
}

#[derive(Args)]
pub(super) struct Defects {
    /// Defects to try [default: all]
    #[arg(long, num_args = 1..)]
    names: Vec<String>,
    /// Count the defects that at most this many random simulations find
    ///
    /// Every defect gets the same seeds, until one fails with the defect and passes without it. The
    /// output shows that seed, the CPU time and the violation.
    #[arg(long)]
    seeds: Option<u64>,
    /// First of those seeds; those below 100 and from 1000 to 1099 lack splits and transactions
    #[arg(long, default_value_t = holdfast_testkit::sim::Options::SEARCH_FROM)]
    seed: u64,
    /// CPU time of those seeds for each defect, in seconds
    #[arg(long, default_value_t = 180)]
    budget: u64,
}

impl Storage {
    pub fn run(self) -> Result<Report> {
        let sizes = [
            ("IMAGES", self.images),
            ("FAULTS", self.faults),
            ("KILLS", self.kills),
            ("PEERS", self.peers),
            ("SCHEDULES", self.schedules),
            ("SEED", self.seed),
        ];
        let mut script = command(Path::new(ROOT).join("tests/campaigns/storage/run"));
        script.envs(sizes.map(|(name, size)| (name, size.to_string()))).args(&self.replay);
        let zeros = ["bad images", "corruptions neither detected nor harmless"];
        counted("storm-storage", &mut script, if self.replay.is_empty() { &zeros } else { &[] })
    }
}

impl Defects {
    pub fn run(self) -> Result<Report> {
        let mut script = command(Path::new(ROOT).join("tests/campaigns/defects/run"));
        let zeros: &[&str] = match self.seeds {
            Some(seeds) => {
                script.arg("--random").args([self.seed, seeds, self.budget].map(|n| n.to_string()));
                &["seeds that fail without a defect"]
            }
            None => &["defects not caught", "scenarios that fail without a defect"],
        };
        counted("defects", script.args(self.names), zeros)
    }
}

pub(super) fn fuzz(rounds: u64) -> Result<Report> {
    let mut report = Report::new("fuzz");
    report.notes.push(format!("{rounds} rounds"));
    for name in FUZZED {
        let tests = || {
            let mut cargo = command(env::var_os("CARGO").unwrap_or("cargo".into()).into());
            cargo.args(["test", "--release", "--quiet", "-p", &format!("holdfast-{name}")]);
            cargo.args(["--lib", "fuzz"]).env("ROUNDS", rounds.to_string());
            cargo
        };
        // With `--quiet`, the list has one line per test. A filter that matches none would pass.
        let count = output(tests().args(["--", "--list"]))?.lines().count() as f64;
        let passed = tests().status()?.success().then_some(count);
        report.record([Figure::at_least(&format!("fuzz tests passed in {name}"), passed, 1.0)]);
    }
    Ok(report)
}

/// Builds an older version, by default the last release, and returns the path of its `holdfastd`.
pub(super) fn build_release(version: Option<String>) -> Result<PathBuf> {
    let root = Path::new(ROOT);
    Ok(root.join(output(command(root.join("tests/released/build")).args(version))?))
}

/// Returns the trimmed output of a command that must succeed.
pub(super) fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("cannot run {program}"))?;
    ensure!(output.status.success(), "{program} failed ({})", output.status);
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Returns a command that runs in the root of the repository.
pub(super) fn command(program: PathBuf) -> Command {
    let mut command = Command::new(program);
    command.current_dir(ROOT);
    // `cargo run` sets these variables. Build scripts watch them, and would run again.
    for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// Runs `script`, which must succeed, and report a count of 0 for each of `zeros`.
fn counted(name: &str, script: &mut Command, zeros: &[&str]) -> Result<Report> {
    let path = output_directory("tmp")?.join(format!("counts-{}.json", std::process::id()));
    fs::write(&path, "[]")?;
    let status = script.env("HOLDFAST_COUNTS", &path).status()?;
    let counts: Vec<(String, usize)> = serde_json::from_slice(&fs::read(&path)?)?;
    fs::remove_file(path)?;
    let mut figures: Vec<_> = counts.into_iter().map(|(name, n)| Figure::count(name, n)).collect();
    zeros.iter().for_each(|name| Limit::AtMost(0.0).apply(name, &mut figures));
    // The scripts have further checks, without counts.
    if zeros.is_empty() || !status.success() {
        figures.push(Figure::at_most("exit code", status.code().map(f64::from), 0.0, ""));
    }
    Ok(Report::of(name, figures))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_passes_only_if_it_succeeds_and_counts_no_failure() {
        let passes = |counts: &str, end: &str| {
            let text = format!("echo '[{counts}]' >\"$HOLDFAST_COUNTS\"; {end}");
            let report = counted("a", Command::new("sh").args(["-c", &text]), &["bad"]);
            report.unwrap().finish(None).unwrap()
        };
        let good = r#"["bad", 0]"#;
        assert!(passes(good, ""));
        assert!(!passes(good, "exit 1") && !passes(good, "kill -9 $$"));
        assert!(!passes(r#"["bad", 1]"#, "") && !passes("", ""));
    }
}

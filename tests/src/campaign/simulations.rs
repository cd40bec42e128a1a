//! Campaigns of simulations. Each seed runs in a process of its own, so that a run that aborts or
//! hangs does not affect the others.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use holdfast_testkit::history;
use holdfast_testkit::sim::{self, Coverage, FaultInSplit, KillInMove, Options, Trace};
use serde::{Deserialize, Serialize};

use super::output_directory;
use crate::figure::{Figure, Limit};
use crate::report::Report;

/// The directory for the traces and histories of failed runs.
const KEPT: &str = "simulate";
/// The file in that directory that lists failed seeds, one per line with the reason.
const FAILED: &str = "failed.txt";
/// The file in that directory with the coverage of the last swarm, one line per run.
const COVERED: &str = "coverage.txt";
/// Longest real time of a run; one that takes longer hangs.
const RUN_SECONDS_MAX: &str = "900";
/// Number of lease schedules on one cluster.
const SCHEDULES_PER_SEED: u64 = 50;
/// A swarm of at least this many runs must reach every kind of fault and every rare state.
const RUNS_FOR_ALL: usize = 1_000;

const STALE: &str = "stale lease or follower reads";
const ISOLATED: &str = "lease reads at isolated leaders";
const DEPOSED: &str = "idle leaders deposed before a read";
pub(super) const FOLLOWER_READS: &str = "follower reads";
pub(super) const SECONDS: &str = "simulated seconds";
pub(super) const CASES: &str = "combinations of step, party and fault";

/// A way to derive a run from a seed, named after the campaign that uses it.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(super) enum Simulation {
    Campaign,
    Leases,
    Steps,
    Splits,
    Operator,
    Transactions,
    Determinism,
    Harsh,
}

#[derive(Args, Clone, Copy)]
pub(super) struct Seeds {
    /// Number of seeds
    #[arg(long, default_value_t = 200)]
    pub runs: u64,
    /// First seed
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

#[derive(Args, Clone, Copy)]
pub(super) struct Run {
    /// Seed to replay
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Campaign that ran the seed, or `harsh` for the long configuration that tests replay
    #[arg(long, default_value = "campaign")]
    of: Simulation,
    /// Simulated seconds with faults, except in `leases` [default: depends on the seed]
    #[arg(long)]
    seconds_each: Option<u64>,
}

/// The result of one seed.
#[derive(Default, Serialize, Deserialize)]
struct Outcome {
    seed: u64,
    violation: Option<String>,
    /// The hash of the trace; `None` if the process aborted or hung.
    trace: Option<u64>,
    counts: BTreeMap<String, u64>,
    /// The line for [`Coverage`].
    coverage: String,
}

pub(super) fn swarm(seeds: Seeds, seconds_each: Option<u64>) -> Result<Report> {
    fs::write(output_directory(KEPT)?.join(COVERED), "")?;
    let outcomes = seeds.run(Simulation::Campaign, seconds_each)?;
    let mut report = Report::of("campaign", totals(&outcomes));
    report.record([unreached(outcomes.iter().map(|outcome| &*outcome.coverage).collect())]);
    Ok(report)
}

pub(super) fn reached() -> Result<Report> {
    let text = fs::read_to_string(output_directory(KEPT)?.join(COVERED));
    let text = text.context("no coverage is recorded; run `make campaign` first")?;
    let runs = Figure::at_least("runs", text.lines().count() as f64, 1.0);
    Ok(Report::of("reached", vec![runs, unreached(text.lines().collect())]))
}

pub(super) fn leases(schedules: u64, seed: u64) -> Result<Report> {
    let seeds = Seeds { runs: schedules.div_ceil(SCHEDULES_PER_SEED), seed };
    let mut figures = totals(&seeds.run(Simulation::Leases, None)?);
    Limit::AtLeast(schedules as f64).apply("schedules", &mut figures);
    Limit::AtMost(0.0).apply(STALE, &mut figures);
    Limit::AtLeast(1.0).apply(ISOLATED, &mut figures);
    Limit::AtLeast(1.0).apply(DEPOSED, &mut figures);
    Ok(Report::of("leases", figures))
}

/// Runs simulations whose faults follow a plan.
pub(super) fn directed(of: Simulation, seeds: Seeds) -> Result<Report> {
    let outcomes = seeds.run(of, None)?;
    let passed = outcomes.iter().filter(|it| it.violation.is_none()).map(|it| it.seed);
    let cases = match of {
        Simulation::Steps => Some(BTreeSet::from_iter(passed.map(KillInMove::of)).len()),
        Simulation::Splits => Some(BTreeSet::from_iter(passed.map(FaultInSplit::of)).len()),
        _ => None,
    };
    let mut report = Report::of(&of.to_string(), totals(&outcomes));
    report.record(cases.map(|cases| Figure::count(CASES, cases)));
    if of == Simulation::Transactions {
        let coverage = unreached(outcomes.iter().map(|outcome| &*outcome.coverage).collect());
        // Some rare states need the clients that these runs leave out.
        report.record([Figure { limit: None, ..coverage }]);
    }
    Ok(report)
}

pub(super) fn determinism(seeds: Seeds) -> Result<Report> {
    let run = || seeds.run(Simulation::Determinism, None);
    let mut equal = 0.0;
    let outcomes = run()?;
    for (one, other) in outcomes.iter().zip(run()?) {
        if one.trace.is_some() && one.trace == other.trace {
            equal += 1.0;
        } else {
            println!("seed {}: the traces are {:x?} and {:x?}", one.seed, one.trace, other.trace);
        }
    }
    let equal = Figure::at_least("seeds with the same trace twice", equal, seeds.runs as f64);
    Ok(Report::of("determinism", [totals(&outcomes), vec![equal]].concat()))
}

fn totals(outcomes: &[Outcome]) -> Vec<Figure> {
    let mut sums = BTreeMap::<&str, u64>::new();
    for (name, count) in outcomes.iter().flat_map(|outcome| &outcome.counts) {
        *sums.entry(name).or_default() += count;
    }
    let failed = outcomes.iter().filter(|outcome| outcome.violation.is_some()).count();
    let runs = [Figure::count("runs", outcomes.len()), Figure::zero("failed runs", failed)];
    let sums = sums.into_iter().map(|(name, sum)| Figure::count(name, sum as usize));
    runs.into_iter().chain(sums).collect()
}

/// Prints the coverage of the runs with these lines, and counts what none of them has reached.
fn unreached(lines: Vec<&str>) -> Figure {
    let mut coverage = Coverage::default();
    lines.iter().for_each(|line| coverage.add(line));
    print!("{coverage}");
    let missed = coverage.missed();
    Figure {
        limit: (lines.len() >= RUNS_FOR_ALL).then_some(Limit::AtMost(0.0)),
        note: (!missed.is_empty()).then(|| missed.join(", ")),
        ..Figure::count("faults and rare states never reached", missed.len())
    }
}

impl Seeds {
    /// Runs the seeds on all cores, and returns their outcomes in the order of the seeds.
    fn run(self, of: Simulation, seconds_each: Option<u64>) -> Result<Vec<Outcome>> {
        ensure!(self.runs > 0, "a campaign needs at least 1 run, given 0");
        let started = AtomicU64::new(0);
        let work = || -> Vec<Result<Outcome>> {
            std::iter::repeat_with(|| started.fetch_add(1, Ordering::Relaxed))
                .take_while(|index| *index < self.runs)
                .map(|index| Run { seed: self.seed.wrapping_add(index), of, seconds_each }.spawn())
                .collect()
        };
        let cores = std::thread::available_parallelism()?.get();
        let mut outcomes = std::thread::scope(|scope| -> Result<Vec<Outcome>> {
            let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
            workers.into_iter().flat_map(|it| it.join().expect("no worker panics")).collect()
        })?;
        outcomes.sort_by_key(|outcome| outcome.seed);
        Ok(outcomes)
    }
}

impl Run {
    pub fn replay(self) -> Result<Report> {
        let (outcome, trace) = self.simulate()?;
        println!("{}\n{outcome}", trace.lines().join("\n"));
        Ok(Report::of("simulate", totals(&[outcome])))
    }

    /// Runs the seed for the process that has called [`Self::spawn`].
    pub fn work(self) -> Result<()> {
        Ok(serde_json::to_writer(std::io::stdout(), &self.simulate()?.0)?)
    }

    fn spawn(self) -> Result<Outcome> {
        let mut options = vec![format!("--of={}", self.of), format!("--seed={}", self.seed)];
        options.extend(self.seconds_each.map(|seconds| format!("--seconds-each={seconds}")));
        let mut worker = Command::new("timeout");
        worker.args(["--foreground", RUN_SECONDS_MAX]).arg(std::env::current_exe()?);
        let output = worker.arg("worker").args(&options).output().context("cannot run timeout")?;
        let outcome = serde_json::from_slice(&output.stdout).ok();
        let outcome = outcome.filter(|_| output.status.success()).unwrap_or_else(|| {
            let errors = String::from_utf8_lossy(&output.stderr);
            let violation = Some(format!("the run aborted or hung ({}) {errors}", output.status));
            Outcome { seed: self.seed, violation, ..Outcome::default() }
        });
        let mut line = outcome.to_string().replace('\n', " ");
        if outcome.violation.is_some() {
            line += &format!("; replay: cargo campaign simulate {}", options.join(" "));
            append(FAILED, &line)?;
        }
        if self.of == Simulation::Campaign {
            append(COVERED, &outcome.coverage)?;
        }
        println!("{line}");
        Ok(outcome)
    }

    /// Runs the seed in this process, and keeps the evidence if it fails.
    fn simulate(self) -> Result<(Outcome, Trace)> {
        let seed = self.seed;
        let mut options = match self.of {
            Simulation::Campaign => Options::swarm(seed),
            Simulation::Leases => return Ok(simulate_leases(seed)),
            Simulation::Steps => Options::with_kill_in_move(seed),
            Simulation::Splits => Options::with_fault_in_split(seed, FaultInSplit::of(seed)),
            Simulation::Operator => Options::operated(seed),
            Simulation::Transactions => Options::transacting(seed),
            Simulation::Determinism => Options { is_deep: true, ..Options::swarm(seed) },
            Simulation::Harsh => Options::harsh(seed),
        };
        if let Some(seconds) = self.seconds_each {
            options = options.raging_for(Duration::from_secs(seconds));
        }
        let report = sim::run_with(seed, options);
        if report.violation.is_some() {
            let directory = output_directory(&format!("{KEPT}/seed-{seed}"))?;
            fs::write(directory.join("trace.txt"), report.trace.lines().join("\n"))?;
            let mut bytes = Vec::new();
            history::write(&report.history, &mut bytes)?;
            fs::write(directory.join("history.jsonl"), bytes)?;
        }
        let counts = [
            ("random faults", report.faults.len() as u64),
            ("successful requests", report.outcomes.succeeded),
            ("requests of unknown outcome", report.outcomes.unknown),
            ("commits across ranges", report.commits as u64),
            (SECONDS, report.elapsed.as_secs()),
        ];
        let coverage = Coverage::line(&report);
        let outcome = Outcome::new(seed, report.violation, &report.trace, &counts);
        Ok((Outcome { coverage, ..outcome }, report.trace))
    }
}

fn simulate_leases(seed: u64) -> (Outcome, Trace) {
    let report = sim::run_leases(seed, SCHEDULES_PER_SEED);
    let counts = [
        ("schedules", report.schedules),
        ("schedules that began idle", report.asleep),
        ("lease reads", report.reads),
        ("writes", report.writes),
        ("terms", report.elections as u64),
        (STALE, report.stale),
        (ISOLATED, report.endangered),
        (DEPOSED, report.deposed),
        (FOLLOWER_READS, report.follower_reads),
        (SECONDS, report.elapsed.as_secs()),
    ];
    (Outcome::new(seed, report.violation, &report.trace, &counts), report.trace)
}

/// Appends a line to a file in [`KEPT`] with one write, because several threads do so.
fn append(name: &str, line: &str) -> Result<()> {
    let path = output_directory(KEPT)?.join(name);
    let mut file = fs::OpenOptions::new().create(true).append(true).open(path)?;
    Ok(file.write_all(format!("{line}\n").as_bytes())?)
}

impl Outcome {
    fn new(seed: u64, why: Option<sim::Violation>, trace: &Trace, counts: &[(&str, u64)]) -> Self {
        let violation = why.map(|violation| violation.to_string());
        let counts = counts.iter().map(|&(name, count)| (name.to_owned(), count)).collect();
        Self { seed, violation, trace: Some(trace.hash()), counts, coverage: String::new() }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.violation {
            Some(violation) => write!(f, "seed {}: BAD: {violation}", self.seed)?,
            None => write!(f, "seed {}: good", self.seed)?,
        }
        self.trace.iter().try_for_each(|hash| write!(f, "; trace {hash:016x}"))
    }
}

impl fmt::Display for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

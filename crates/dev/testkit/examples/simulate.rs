//! Runs the simulation from the command line:
//!
//! * `simulate replay SEED [SECONDS]` runs one seed of the swarm and prints its trace.
//! * `simulate harsh SEED [SECONDS]` does the same with the long configuration that tests replay.
//! * `simulate campaign RUNS [FIRST [SECONDS]]` runs many seeds and keeps the evidence of failures.
//! * `simulate defects FIRST SEEDS SECONDS [NAME...]` searches for seeded defects, if compiled in.
//! * `simulate coverage` reports how often the last campaign met each kind of fault and rare state.
//! * `simulate leases SCHEDULES [FIRST]` looks for stale lease reads.
//! * `simulate steps RUNS [FIRST]` kills a party of a move at one of its steps, once in each run.
//! * `simulate step SEED` prints the trace of one such run.
//! * `simulate splits RUNS [FIRST]` strikes a party of a split at a step, once in each run.
//! * `simulate split SEED` prints the trace of one such run.
//! * `simulate operators RUNS [FIRST]` lets an automated operator work on the nodes in each run.
//! * `simulate operator SEED` prints the trace of one such run.
//! * `simulate hash SEED` prints a hash of the run, down to the last byte on the network.
//! * `simulate same SEEDS [FIRST]` compares the hashes of two processes for every seed.
#![allow(clippy::disallowed_methods, clippy::print_stdout, clippy::print_stderr)]

mod search;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Output};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use holdfast_testkit::history;
use holdfast_testkit::sim::{
    Coverage, FaultInSplit, KillInMove, Options, Report, run_leases, run_with,
};

/// A simulation allocates constantly, and runs noticeably faster with this allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The directory for traces and histories of failed runs, in that of the build.
const KEPT: &str = "simulate";
/// The file in that directory that lists failed seeds, one per line with the reason.
const FAILED: &str = "failed.txt";
/// The file in that directory with the coverage of the last campaign, one line per run.
const COVERED: &str = "coverage.txt";
/// Longest real time of a run; one that takes longer hangs.
const RUN_WALL_MAX: Duration = Duration::from_secs(900);
/// Number of lease schedules on one cluster.
const SCHEDULES_PER_SEED: u64 = 50;
/// Campaigns of at least this many runs must meet every kind of fault and every rare state.
const RUNS_FOR_ALL: u64 = 1_000;

const USAGE: &str = "simulate replay SEED [SECONDS] | simulate campaign RUNS [FIRST [SECONDS]] | \
                     simulate harsh SEED [SECONDS] | \
                     simulate defects FIRST SEEDS SECONDS [NAME...] | \
                     simulate coverage | simulate leases SCHEDULES [FIRST] | \
                     simulate steps RUNS [FIRST] | simulate step SEED | \
                     simulate splits RUNS [FIRST] | simulate split SEED | \
                     simulate operators RUNS [FIRST] | simulate operator SEED | \
                     simulate hash SEED | simulate same SEEDS [FIRST]";

/// Returns the path of `name` in the directory for failed runs.
fn kept(name: &str) -> PathBuf {
    let own = std::env::current_exe().unwrap_or_default();
    // This program is in `target/release/examples`.
    let build = own.ancestors().nth(3).unwrap_or(Path::new("target"));
    build.join(KEPT).join(name)
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let ["defects", first, seeds, seconds, names @ ..] = words.as_slice() {
        return search::search(first, seeds, seconds, names);
    }
    let numbers: Option<Vec<u64>> =
        arguments.iter().skip(1).map(|text| text.parse::<u64>().ok()).collect();
    let verb = arguments.first().map(String::as_str);
    match (verb, numbers.as_deref()) {
        (Some("replay"), Some([seed, rest @ ..])) => {
            replay(*seed, lasting(Options::swarm(*seed), rest.first().copied()))
        }
        (Some("harsh"), Some([seed, rest @ ..])) => {
            replay(*seed, lasting(Options::harsh(*seed), rest.first().copied()))
        }
        (Some("trial"), Some([seed])) => search::trial(*seed),
        (Some("step"), Some([seed])) => replay(*seed, Options::with_kill_in_move(*seed)),
        (Some("steps"), Some([runs, rest @ ..])) => {
            steps(rest.first().copied().unwrap_or(1), *runs)
        }
        (Some("split"), Some([seed])) => {
            replay(*seed, Options::with_fault_in_split(*seed, FaultInSplit::of(*seed)))
        }
        (Some("splits"), Some([runs, rest @ ..])) => {
            splits(rest.first().copied().unwrap_or(1), *runs)
        }
        (Some("operator"), Some([seed])) => replay(*seed, Options::operated(*seed)),
        (Some("operators"), Some([runs, rest @ ..])) => {
            operators(rest.first().copied().unwrap_or(1), *runs)
        }
        (Some("run"), Some([seed, rest @ ..])) => run_apart_of(*seed, rest.first().copied()),
        (Some("hash"), Some([seed])) => hash(*seed),
        (Some("same"), Some([seeds, rest @ ..])) => {
            same(*seeds, rest.first().copied().unwrap_or(1))
        }
        (Some("campaign"), Some([runs, rest @ ..])) => {
            let first = rest.first().copied().unwrap_or(1);
            campaign(first, *runs, rest.get(1).copied())
        }
        (Some("coverage"), Some([])) => coverage(),
        (Some("leases"), Some([schedules, rest @ ..])) => {
            leases(*schedules, rest.first().copied().unwrap_or(1))
        }
        (Some("lease-seed"), Some([seed, schedules])) => lease_seed(*seed, *schedules),
        _ => {
            eprintln!("{USAGE}");
            ExitCode::from(2)
        }
    }
}

/// Returns `options` with a storm of `seconds`, if they are given.
fn lasting(options: Options, seconds: Option<u64>) -> Options {
    match seconds {
        Some(seconds) => options.raging_for(Duration::from_secs(seconds)),
        None => options,
    }
}

fn replay(seed: u64, options: Options) -> ExitCode {
    let began = Instant::now();
    let report = run_with(seed, options);
    for line in report.trace.lines() {
        println!("{line}");
    }
    println!("{}", summary(&report, began.elapsed()));
    code(report.violation.is_none())
}

fn hash(seed: u64) -> ExitCode {
    let report = run_with(seed, Options { is_deep: true, ..Options::swarm(seed) });
    println!("{:016x} {}", report.trace.hash(), report.trace.events());
    code(report.violation.is_none())
}

/// Checks that two processes produce the same hash for every seed.
fn same(seeds: u64, first: u64) -> ExitCode {
    let equal = AtomicU64::new(0);
    on_all_processors(first, seeds, |seed| {
        let run = || run_apart(&["hash".to_owned(), seed.to_string()]);
        let both = [run(), run()].map(|output| output.expect("this program can be started again"));
        let [one, other] = both.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
        if one == other && !one.is_empty() {
            equal.fetch_add(1, Ordering::Relaxed);
        } else {
            println!("seed {seed}: {one:?}, {other:?}");
        }
    });
    let equal = equal.into_inner();
    println!("determinism: {equal} of {seeds} seeds the same");
    code(equal == seeds && seeds > 0)
}

fn summary(report: &Report, wall: Duration) -> String {
    let verdict = report.violation.as_ref().map_or("good".to_owned(), |v| format!("BAD: {v}"));
    format!(
        "seed {}: {verdict}; {} nodes, {} ranges, {} faults, {:?}, {:.0} s simulated, {:.1} \
         simulated seconds per second, trace {:016x}",
        report.seed,
        report.options.nodes,
        report.options.ranges,
        report.faults.len(),
        report.outcomes,
        report.elapsed.as_secs_f64(),
        report.elapsed.as_secs_f64() / wall.as_secs_f64(),
        report.trace.hash(),
    )
}

/// Marks the output line that a campaign parses.
const MARK: &str = "run:";

/// Runs one seed of a campaign, in the current process.
fn run_apart_of(seed: u64, seconds: Option<u64>) -> ExitCode {
    let began = Instant::now();
    let report = run_with(seed, lasting(Options::swarm(seed), seconds));
    println!("{}", summary(&report, began.elapsed()).replace('\n', " "));
    let (outcomes, elapsed) = (report.outcomes, report.elapsed.as_millis());
    let covered = Coverage::line(&report);
    println!("{MARK} {} {} {elapsed} {covered}", outcomes.succeeded, outcomes.unknown);
    if report.violation.is_some()
        && let Err(error) = keep_evidence(&report)
    {
        eprintln!("{}: {error}", kept("").display());
    }
    code(report.violation.is_none())
}

/// Writes the trace and the history of a failed run to files.
fn keep_evidence(report: &Report) -> std::io::Result<()> {
    let directory = kept(&format!("seed-{}", report.seed));
    std::fs::create_dir_all(&directory)?;
    std::fs::write(directory.join("trace.txt"), report.trace.lines().join("\n"))?;
    let mut bytes = Vec::new();
    history::write(&report.history, &mut bytes).map_err(std::io::Error::other)?;
    std::fs::write(directory.join("history.jsonl"), bytes)
}

/// The totals of many runs.
#[derive(Default)]
struct Sum {
    runs: u64,
    bad: u64,
    succeeded: u64,
    unknown: u64,
    coverage: Coverage,
    elapsed: Duration,
}

impl Sum {
    /// Adds the output of a run; returns the line that describes it.
    fn add(&mut self, seed: u64, output: &Output) -> String {
        let text = String::from_utf8_lossy(&output.stdout);
        let first = text.lines().next().map(str::to_owned);
        let line = first.unwrap_or_else(|| format!("seed {seed}: BAD: {}", output.status));
        self.runs += 1;
        self.bad += u64::from(!output.status.success());
        let told = text.lines().find_map(|line| line.strip_prefix(MARK));
        let mut words = told.unwrap_or_default().split_whitespace();
        let mut number = || words.next().and_then(|word| word.parse::<u64>().ok()).unwrap_or(0);
        self.succeeded += number();
        self.unknown += number();
        self.elapsed += Duration::from_millis(number());
        let covered = words.collect::<Vec<_>>().join(" ");
        if !covered.is_empty() {
            self.coverage.add(&covered);
            append(COVERED, &covered);
        }
        if !output.status.success() {
            append(FAILED, &line);
        }
        line
    }
}

/// Starts this program for one run, so that a run that aborts or hangs does not affect others.
fn run_apart(arguments: &[String]) -> std::io::Result<Output> {
    let program = std::env::current_exe()?;
    let seconds = RUN_WALL_MAX.as_secs().to_string();
    Command::new("timeout").arg(seconds).arg(program).args(arguments).output()
}

/// Calls `run` for every seed, on all processors; returns the number of processors.
fn on_all_processors(first: u64, runs: u64, run: impl Fn(u64) + Sync) -> usize {
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    let next = AtomicU64::new(first);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + runs {
                        return;
                    }
                    run(seed);
                }
            });
        }
    });
    workers
}

fn campaign(first: u64, runs: u64, seconds: Option<u64>) -> ExitCode {
    let (began, sum) = (Instant::now(), Mutex::new(Sum::default()));
    // Fails if there was no campaign yet.
    let _ = std::fs::remove_file(kept(COVERED));
    let workers = on_all_processors(first, runs, |seed| {
        let mut arguments = vec!["run".to_owned(), seed.to_string()];
        arguments.extend(seconds.map(|seconds| seconds.to_string()));
        let output = run_apart(&arguments).expect("this program can be started again");
        let line = sum.lock().expect("nobody panics with the sum").add(seed, &output);
        println!("{line}");
    });
    let sum = sum.into_inner().expect("nobody panics with the sum");
    let wall = began.elapsed().as_secs_f64();
    print!("{}", sum.coverage);
    let missed = if runs >= RUNS_FOR_ALL { sum.coverage.missed() } else { Vec::new() };
    if !missed.is_empty() {
        println!("never met: {}", missed.join(", "));
    }
    println!(
        "{} runs, {} bad, {} calls answered, {} of unknown outcome, {} faults, {} kinds and \
         rare states never met, {:.0} simulated seconds, {:.1} per second on {workers} cores",
        sum.runs,
        sum.bad,
        sum.succeeded,
        sum.unknown,
        sum.coverage.faults(),
        missed.len(),
        sum.elapsed.as_secs_f64(),
        sum.elapsed.as_secs_f64() / wall,
    );
    code(sum.bad == 0 && sum.runs == runs && sum.runs > 0 && missed.is_empty())
}

/// Runs `simulate VERB SEED` for each seed, and prints the last line of each run that fails.
/// Returns the seeds of the others.
fn survivors(verb: &str, first: u64, runs: u64) -> Vec<u64> {
    let good = Mutex::new(Vec::new());
    on_all_processors(first, runs, |seed| {
        let arguments = [verb.to_owned(), seed.to_string()];
        let output = run_apart(&arguments).expect("this program can be started again");
        if output.status.success() {
            good.lock().expect("nothing panics with the list").push(seed);
        } else {
            let text = String::from_utf8_lossy(&output.stdout);
            let why = text.lines().find(|line| line.starts_with("seed ")).unwrap_or("it has died");
            println!("simulate {verb} {seed}: {why}");
        }
    });
    good.into_inner().expect("nothing panics with the list")
}

/// Runs faults in splits.
fn splits(first: u64, runs: u64) -> ExitCode {
    let good: Vec<_> = survivors("split", first, runs).into_iter().map(FaultInSplit::of).collect();
    let (faults, cases) = (good.len(), BTreeSet::from_iter(&good).len());
    let bad = runs - faults as u64;
    println!("splits: {faults} faults survived, {cases} cases of step, party and fault, {bad} bad");
    code(bad == 0 && runs > 0)
}

/// Runs the automated operator.
fn operators(first: u64, runs: u64) -> ExitCode {
    let bad = runs - survivors("operator", first, runs).len() as u64;
    println!("operator: {runs} runs, {bad} bad");
    code(bad == 0 && runs > 0)
}

/// Runs kills in moves.
fn steps(first: u64, runs: u64) -> ExitCode {
    let good: Vec<_> = survivors("step", first, runs).into_iter().map(KillInMove::of).collect();
    let (kills, cases) = (good.len(), BTreeSet::from_iter(&good).len());
    let bad = runs - kills as u64;
    println!("steps: {kills} kills survived, {cases} pairs of step and party, {bad} bad");
    code(bad == 0 && runs > 0)
}

/// Prints what the last campaign has met, even if it was interrupted.
fn coverage() -> ExitCode {
    let path = kept(COVERED);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) => {
            eprintln!("{}: {error}; `simulate campaign` writes it", path.display());
            return ExitCode::from(2);
        }
    };
    let mut coverage = Coverage::default();
    text.lines().for_each(|line| coverage.add(line));
    print!("{coverage}");
    let missed = coverage.missed();
    missed.iter().for_each(|name| println!("{:>8} {:>10} {:>10}  {name}", 0, 0, "-"));
    println!("coverage: {} kinds of faults and rare states never met", missed.len());
    ExitCode::SUCCESS
}

/// Runs some lease schedules in the current process.
fn lease_seed(seed: u64, schedules: u64) -> ExitCode {
    let report = run_leases(seed, schedules);
    if let Some(violation) = &report.violation {
        for line in report.trace.lines() {
            println!("{line}");
        }
        println!("BAD: {violation}");
    }
    println!(
        "{MARK} {} {} {} {} {} {} {} {} {} {}",
        report.schedules,
        report.asleep,
        report.deposed,
        report.reads,
        report.endangered,
        report.writes,
        report.elections,
        report.follower_reads,
        report.stale,
        report.elapsed.as_millis(),
    );
    code(report.violation.is_none())
}

fn leases(schedules: u64, first: u64) -> ExitCode {
    let (began, sums) = (Instant::now(), Mutex::new([0_u64; 10]));
    let bad = AtomicU64::new(0);
    let seeds = schedules.div_ceil(SCHEDULES_PER_SEED);
    let workers = on_all_processors(first, seeds, |seed| {
        let arguments = ["lease-seed".into(), seed.to_string(), SCHEDULES_PER_SEED.to_string()];
        let output = run_apart(&arguments).expect("this program can be started again");
        let text = String::from_utf8_lossy(&output.stdout);
        let told = text.lines().find_map(|line| line.strip_prefix(MARK)).unwrap_or_default();
        let numbers = told.split_whitespace().map(|word| word.parse::<u64>().unwrap_or(0));
        let mut sums = sums.lock().expect("nobody panics with the sum");
        sums.iter_mut().zip(numbers).for_each(|(sum, number)| *sum += number);
        if !output.status.success() {
            bad.fetch_add(1, Ordering::Relaxed);
            let why = text.lines().find(|line| line.starts_with("BAD")).unwrap_or("BAD: died");
            println!("lease seed {seed}: {why}");
            append(FAILED, &format!("lease seed {seed}: {why}"));
        }
    });
    let [
        played,
        asleep,
        deposed,
        reads,
        endangered,
        writes,
        elections,
        follower_reads,
        stale,
        millis,
    ] = sums.into_inner().expect("nobody panics with the sum");
    let (bad, simulated) = (bad.into_inner(), millis as f64 / 1_000.0);
    println!(
        "{played} lease schedules, {stale} stale of {reads} lease reads, {endangered} of them by \
         leaders that were isolated, and of {follower_reads} follower reads; {writes} writes, \
         {elections} terms, {asleep} began asleep, {deposed} leaders deposed while idle, \
         {bad} bad seeds, {simulated:.0} simulated seconds, {:.1} per second on {workers} cores",
        simulated / began.elapsed().as_secs_f64(),
    );
    code(bad == 0 && stale == 0 && played >= schedules && endangered > 0 && deposed > 0)
}

/// Appends a line to a file among the evidence.
fn append(name: &str, line: &str) {
    let path = kept(name);
    let append = || {
        std::fs::create_dir_all(kept(""))?;
        let mut file = std::fs::OpenOptions::new().create(true).append(true).open(&path)?;
        writeln!(file, "{line}")
    };
    if let Err(error) = append() {
        eprintln!("{}: {error}", path.display());
    }
}

fn code(is_good: bool) -> ExitCode {
    if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

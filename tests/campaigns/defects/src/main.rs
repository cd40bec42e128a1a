//! Checks that every seeded defect is caught, and that the same scenarios pass without a defect.
//!
//! * `defects PROGRAMS [NAME...]` runs all defects, or those named. PROGRAMS is a file with the
//!   output of `cargo test --no-run --message-format=json`, which names the programs of the
//!   scenarios.
//! * `defects --random FIRST SEEDS SECONDS [NAME...]` instead tries each defect with undirected
//!   seeds of the simulation, at most SEEDS and for SECONDS of CPU time, and reports which they
//!   find.
//! * `defects simulation SEED` runs one scenario in the current process.
//!
//! Owns: the scenarios that must catch each defect (`table.rs`), running them separately
//! (`process.rs`).
//! Must never know: what a scenario does; it fails or it passes.
//! Invariants:
//! * Every run is a separate process with a time limit, and has at most one defect.
//! * A defect counts as caught if a scenario fails with it and passes without it. A scenario that
//!   hangs or does not exist catches nothing.
#![allow(clippy::disallowed_methods, clippy::print_stdout, clippy::print_stderr)]

mod process;
mod search;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use holdfast_env::defects::{self, Defect};
use holdfast_testkit::sim;

use process::{Ended, Programs};
use table::{CAUGHT_BY, Scenario};

/// A simulation allocates constantly, and runs noticeably faster with this allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "defects PROGRAMS [NAME...] | \
                     defects --random FIRST SEEDS SECONDS [NAME...] | \
                     defects simulation SEED";
/// Exit code of a process that has shown nothing.
const NOTHING: u8 = 2;
/// Upper limit for concurrent scenarios; otherwise their number is that of the cores.
const WORKERS_MAX: usize = 8;
/// Maximum length of a displayed message, in characters.
const MESSAGE_CHARS_MAX: usize = 110;

fn main() -> ExitCode {
    if !defects::COMPILED_IN {
        eprintln!("this build has no seeded defects; run `make defects`");
        return ExitCode::from(NOTHING);
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["simulation", seed] => simulation(seed),
        ["--random", first, seeds, seconds, names @ ..] => {
            search::search(first, seeds, seconds, names)
        }
        ["trial", seed] => seed.parse().map_or(ExitCode::from(NOTHING), search::trial),
        [programs, names @ ..] => {
            let programs = Programs::read(programs).expect("the list of programs is readable");
            all(&programs, names)
        }
        [] => {
            eprintln!("{USAGE}");
            ExitCode::from(NOTHING)
        }
    }
}

/// Runs one seed of the simulation, with the harsh configuration.
fn simulation(seed: &str) -> ExitCode {
    let Ok(seed) = seed.parse() else {
        eprintln!("there is no seed {seed}");
        return ExitCode::from(NOTHING);
    };
    match sim::run_with(seed, sim::Options::harsh(seed)).violation {
        None => ExitCode::SUCCESS,
        Some(violation) => {
            println!("{}", violation.to_string().replace('\n', " "));
            ExitCode::FAILURE
        }
    }
}

/// One run: a scenario with at most one defect, and its result.
struct Run {
    scenario: Scenario,
    ended: Ended,
    took: Duration,
}

fn all(programs: &Programs, names: &[&str]) -> ExitCode {
    let began = Instant::now();
    let wanted = |defect: &Defect| names.is_empty() || names.contains(&defect.name);
    let wanted: Vec<Defect> = defects::ALL.iter().copied().filter(wanted).collect();
    let known = names.iter().filter(|name| defects::named(name).is_err());
    let mut problems: Vec<String> = known.map(|name| format!("no defect {name}")).collect();
    // With gaps in the table, success would prove less than it seems to.
    let listed = |defect: &Defect| CAUGHT_BY.iter().any(|(of, _)| of.name == defect.name);
    let unlisted = wanted.iter().filter(|defect| !listed(defect));
    problems.extend(unlisted.map(|defect| format!("{} has no scenario", defect.name)));
    let (good, alarms) = without_any(programs, &wanted, &mut problems);
    let caught = with_each(programs, &wanted, &good, &mut problems);
    for problem in &problems {
        println!("FAILED   {problem}");
    }
    println!(
        "{caught} of {} seeded defects caught, {alarms} false alarms in {} scenarios, {} s{}",
        wanted.len(),
        good.len() + alarms,
        began.elapsed().as_secs(),
        if problems.is_empty() { "" } else { ": FAILED" },
    );
    write_counts(&[
        ("seeded defects", wanted.len() as u64),
        ("defects not caught", (wanted.len() - caught) as u64),
        ("scenarios that fail without a defect", alarms as u64),
    ]);
    if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Writes `counts` for the runner `campaign` to the file in `HOLDFAST_COUNTS`, if that is set.
fn write_counts(counts: &[(&str, u64)]) {
    let Some(path) = std::env::var_os("HOLDFAST_COUNTS") else { return };
    let json = serde_json::json!(counts).to_string();
    std::fs::write(path, json).expect("the runner created the file");
}

fn scenarios_of(defect: Defect) -> impl Iterator<Item = Scenario> {
    let of = CAUGHT_BY.iter().filter(move |(of, _)| of.name == defect.name);
    of.flat_map(|(_, scenarios)| scenarios.iter()).flat_map(|scenario| scenario.seeds())
}

/// Runs every scenario once without a defect; returns those that passed, and the number of others.
fn without_any(
    programs: &Programs,
    wanted: &[Defect],
    problems: &mut Vec<String>,
) -> (BTreeSet<Scenario>, usize) {
    let scenarios: BTreeSet<_> = wanted.iter().flat_map(|defect| scenarios_of(*defect)).collect();
    let scenarios: Vec<_> = scenarios.into_iter().collect();
    let runs = on_all_cores(&scenarios, |scenario| run(programs, *scenario, None));
    let mut good = BTreeSet::new();
    for run in runs {
        match run.ended {
            Ended::Passed => drop(good.insert(run.scenario)),
            ended => problems.push(format!("{} without a defect: {ended}", run.scenario)),
        }
    }
    let alarms = scenarios.len() - good.len();
    (good, alarms)
}

/// Runs the scenarios of every defect until one fails; returns the number of defects caught.
fn with_each(
    programs: &Programs,
    wanted: &[Defect],
    good: &BTreeSet<Scenario>,
    problems: &mut Vec<String>,
) -> usize {
    let tries = on_all_cores(wanted, |defect| {
        let mut runs = Vec::new();
        for scenario in scenarios_of(*defect).filter(|scenario| good.contains(scenario)) {
            runs.push(run(programs, scenario, Some(*defect)));
            if runs.last().is_some_and(|run| matches!(run.ended, Ended::Failed(_))) {
                break;
            }
        }
        say(*defect, &runs);
        runs
    });
    let mut caught = 0;
    for (defect, runs) in wanted.iter().zip(tries) {
        let ends: BTreeMap<_, _> = runs.iter().map(|run| (run.scenario, &run.ended)).collect();
        match runs.last() {
            Some(Run { ended: Ended::Failed(_), .. }) => caught += 1,
            _ => problems.push(format!("{} was not caught: {ends:?}", defect.name)),
        }
    }
    caught
}

/// Prints the line of a defect that was caught.
fn say(defect: Defect, runs: &[Run]) {
    if let Some(Run { scenario, ended: Ended::Failed(message), took }) = runs.last() {
        let message: String = message.chars().take(MESSAGE_CHARS_MAX).collect();
        println!(
            "caught   {:<40} {:<12} {scenario}, {:.1} s: {message}",
            defect.name,
            scenario.layer(),
            took.as_secs_f64()
        );
    }
}

fn run(programs: &Programs, scenario: Scenario, defect: Option<Defect>) -> Run {
    let began = Instant::now();
    let ended = process::run(programs, scenario, defect);
    Run { scenario, ended, took: began.elapsed() }
}

/// Calls `work` for each of `items`, several at a time; returns the results in the order of the
/// items.
fn on_all_cores<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let workers = std::thread::available_parallelism().map_or(1, |n| n.get()).min(WORKERS_MAX);
    let (next, done) = (AtomicUsize::new(0), Mutex::new(BTreeMap::new()));
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    let Some(item) = items.get(at) else { return };
                    let result = work(item);
                    done.lock().expect("no holder panics").insert(at, result);
                }
            });
        }
    });
    done.into_inner().expect("no holder panics").into_values().collect()
}

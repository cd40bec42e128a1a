//! Measures how many seeded defects undirected seeds find within a budget of CPU time.
//!
//! Every defect gets the same seeds in the same order, each in a process of its own.
//!
//! Invariants:
//! * A seed finds a defect only if it fails with the defect and passes without it. A run that
//!   hangs, is killed or lacks evidence shows nothing.
//! * Every seed that was tried counts against the budget, including the one that finds the defect.
//!   A seed that never reaches the defect's code is charged without being run again, because runs
//!   repeat exactly.

use std::collections::BTreeMap;
use std::process::{Command, ExitCode};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use holdfast_env::defects::{self, Defect, VARIABLE};
use holdfast_testkit::sim::{Options, Report, run_with};

/// Longest real time of a run in seconds; one that takes longer hangs, and shows nothing.
const RUN_SECONDS_MAX: u64 = 600;
/// The unit of CPU time in `/proc`.
const CLOCK_TICK: Duration = Duration::from_millis(10);
/// Maximum length of a displayed violation, in characters.
const MESSAGE_CHARS_MAX: usize = 160;
/// Marks the output line of a trial.
const MARK: &str = "trial:";

/// Runs one seed in this process; prints its CPU time, the defects it reached, and its violation.
/// The trace goes to standard error.
pub fn trial(seed: u64) -> ExitCode {
    let Report { violation, trace, .. } = run_with(seed, Options::swarm(seed));
    trace.lines().iter().for_each(|line| eprintln!("{line}"));
    let reached: Vec<_> = defects::reached().map(|defect| defect.name).collect();
    let text = violation.as_ref().map(|violation| violation.0.replace('\n', " "));
    println!("{MARK}{}\t{}\t{}", cpu_ticks(), reached.join(" "), text.unwrap_or_default());
    if violation.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns the user and system time of this process.
fn cpu_ticks() -> u32 {
    let stat = std::fs::read_to_string("/proc/self/stat").expect("Linux has this file");
    // The name in parentheses may contain spaces; the times are the 12th and 13th field after it.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    fields.skip(11).take(2).filter_map(|ticks| ticks.parse::<u32>().ok()).sum()
}

/// The result of one run.
#[derive(Clone)]
struct Trial {
    cpu: Duration,
    reached: Vec<String>,
    violation: Option<String>,
    /// Whether it has ended with a verdict.
    is_conclusive: bool,
}

impl Trial {
    fn run(seed: u64, defect: Option<Defect>) -> Self {
        let began = Instant::now();
        let output = Command::new("timeout")
            .arg(RUN_SECONDS_MAX.to_string())
            .arg(std::env::current_exe().expect("this program has a path"))
            .args(["trial", &seed.to_string()])
            .env(VARIABLE, defect.map_or("", |defect| defect.name))
            .output()
            .expect("this program can be started again");
        let text = String::from_utf8_lossy(&output.stdout);
        let line = text.lines().find_map(|line| line.strip_prefix(MARK));
        let mut fields = line.unwrap_or_default().splitn(3, '\t');
        let ticks = fields.next().and_then(|ticks| ticks.parse::<u32>().ok());
        let reached = fields.next().unwrap_or_default().split(' ').map(str::to_owned).collect();
        let why = fields.next().map_or_else(|| output.status.to_string(), str::to_owned);
        // Of a list of verdicts, the first violation.
        let wrong = why.split(';').find(|verdict| verdict.contains("violation: "));
        let is_undecided = ["undecided: ", "no evidence: "].iter().any(|text| why.contains(text));
        Self {
            cpu: ticks.map_or_else(|| began.elapsed(), |ticks| CLOCK_TICK * ticks),
            reached,
            violation: (!output.status.success())
                .then(|| wrong.unwrap_or(&why).trim().chars().take(MESSAGE_CHARS_MAX).collect()),
            is_conclusive: line.is_some() && (wrong.is_some() || !is_undecided),
        }
    }
}

/// The limits of the search for each defect, and the runs without a defect that all share.
struct Search {
    first: u64,
    seeds: u64,
    budget: Duration,
    // A lock, because the searches run on several threads.
    clean: Mutex<BTreeMap<u64, Arc<OnceLock<Trial>>>>,
}

impl Search {
    fn without_defect(&self, seed: u64) -> Trial {
        let cell = self.clean.lock().expect("nothing panics here").entry(seed).or_default().clone();
        let run = || {
            let trial = Trial::run(seed, None);
            if let Some(violation) = &trial.violation {
                println!("FAILED   seed {seed} without a defect: {violation}");
            }
            trial
        };
        cell.get_or_init(run).clone()
    }

    /// Tries seeds until one finds `defect` or a limit is reached, and prints the result.
    fn finds(&self, defect: Defect) -> bool {
        let name = defect.name;
        let mut spent = Duration::ZERO;
        let mut tried = 0;
        let mut reaching = 0;
        while tried < self.seeds && spent < self.budget {
            let seed = self.first.saturating_add(tried);
            tried += 1;
            let clean = self.without_defect(seed);
            if clean.violation.is_some() || !clean.reached.iter().any(|reached| reached == name) {
                spent += clean.cpu;
                continue;
            }
            reaching += 1;
            let trial = Trial::run(seed, Some(defect));
            spent += trial.cpu;
            if let Some(why) =
                trial.violation.filter(|_| spent <= self.budget && trial.is_conclusive)
            {
                println!("found    {name:<36} seed {seed}, {:.1} s: {why}", spent.as_secs_f64());
                return true;
            }
        }
        let spent = spent.as_secs_f64();
        println!("missed   {name:<36} {tried} seeds, {spent:.1} s; {reaching} reach its code");
        false
    }
}

/// Searches for the defects called `names`, or for all, each with at most `seeds` seeds from
/// `first` on, and `seconds` of CPU time. Fails only if a seed fails without a defect: the count is
/// the result.
pub fn search(first: &str, seeds: &str, seconds: &str, names: &[&str]) -> ExitCode {
    let (Ok(seeds @ 1..), Ok(seconds @ 1..)) = (seeds.parse::<u64>(), seconds.parse::<u64>())
    else {
        eprintln!("seeds and seconds must be numbers above 0, given {seeds:?} and {seconds:?}");
        return ExitCode::from(2);
    };
    let Ok(first) = first.parse() else {
        eprintln!("the first seed must be a number, given {first:?}");
        return ExitCode::from(2);
    };
    let all: Vec<&str> = defects::ALL.iter().map(|defect| defect.name).collect();
    let names = if names.is_empty() { &all } else { names };
    let wanted: Result<Vec<_>, _> = names.iter().map(|name| defects::named(name)).collect();
    let Ok(wanted) = wanted.inspect_err(|unknown| eprintln!("{unknown}")) else {
        return ExitCode::from(2);
    };
    let search =
        Search { first, seeds, budget: Duration::from_secs(seconds), clean: Mutex::default() };
    let found = crate::on_all_cores(&wanted, |defect| search.finds(*defect));
    let found = found.into_iter().filter(|is_found| *is_found).count();
    let clean = search.clean.into_inner().expect("nothing panics here");
    let trials = clean.values().filter_map(|cell| cell.get());
    let failed = trials.filter(|trial| trial.violation.is_some()).count();
    println!(
        "{found} of {} seeded defects found by undirected seeds, with {seconds} s of CPU time \
         each; {failed} seeds fail without a defect",
        wanted.len(),
    );
    crate::write_counts(&[
        ("seeded defects", wanted.len() as u64),
        ("defects found", found as u64),
        ("seeds that fail without a defect", failed as u64),
    ]);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

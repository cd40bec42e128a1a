//! Compares Holdfast's storage engine with RocksDB. Both have the same keys, values, cache, filter
//! bits and block size, and the options that their maintainers recommend. Each engine runs in a
//! process of its own, and they take turns.
//!
//! Usage: `make bench-engine`, or `./run` with the options below. It fails if a goal is missed.
//! Ratios compare figures of the same turn, and processor time wherever there is one, because other
//! load on the machine affects it least.
//!
//! ```text
//! --only PART,…        fill, reads, threads, large; default: all
//! --scale PERCENT      share of all sizes and of the number of short turns
//! --rounds N           number of times that data is written, and of other long turns
//! --keys N             number of keys
//! --engines NAME,…     holdfast, rocksdb; default: all
//! --report FOLDER      writes the page engine.md
//! --rocksdb NAME=FILE  a version of RocksDB and its library; may be repeated
//! --jemalloc FILE      the allocator that RocksDB recommends
//! --folder FOLDER      holds the data while it is measured; default: that for temporary files
//! ```

mod answer;
mod goals;
mod holdfast;
mod process;
mod report;
mod rocksdb;
mod rows;
mod storage;
mod store;
mod workload;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Signal, set_parent_process_death_signal};

use process::{Launch, serve};
use report::Page;
use rows::Section;
use storage::{Plan, Storage};
use workload::Engine;

/// The allocator of `holdfastd`; see [`launch`] for its configuration.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Time that the allocator keeps freed memory for reuse, ms; as in `holdfastd`.
const PURGE_DELAY_MS: u32 = 10_000;
/// Length of the longest block that it keeps; as in `holdfastd`.
const KEPT_SIZE_MAX: &str = "5MiB";
/// The parts of a run.
const PARTS: [&str; 4] = ["fill", "reads", "threads", "large"];
/// The parts that need a cache for all data.
const PARTS_CACHED: [&str; 2] = ["reads", "threads"];
/// The systems that can be chosen.
const ENGINES: [&str; 2] = ["holdfast", "rocksdb"];
/// Number of short turns at full scale, and at least.
const TURNS: u64 = 60;
const TURNS_MIN: u64 = 20;

struct Arguments {
    only: Option<Vec<String>>,
    scale: u64,
    rounds: u64,
    keys: u64,
    large_bytes: u64,
    engines: Option<Vec<String>>,
    report: Option<PathBuf>,
    /// Names and libraries of RocksDB's versions.
    rocksdb: Vec<(String, String)>,
    jemalloc: Option<String>,
    /// The engine of this process, which answers requests from another one.
    serve: Option<String>,
    /// The folder for all data.
    folder: PathBuf,
}

impl Default for Arguments {
    fn default() -> Self {
        Self {
            only: None,
            scale: 100,
            rounds: 5,
            keys: 1_000_000,
            large_bytes: 2 << 30,
            engines: None,
            report: None,
            rocksdb: Vec::new(),
            jemalloc: None,
            serve: None,
            folder: std::env::temp_dir(),
        }
    }
}

impl Arguments {
    fn parse(mut words: impl Iterator<Item = String>) -> Result<Self> {
        let mut found = Self::default();
        while let Some(word) = words.next() {
            let value = words.next().with_context(|| format!("{word} wants a value"))?;
            let list = || Some(value.split(',').map(str::to_owned).collect::<Vec<_>>());
            match word.as_str() {
                "--only" => found.only = list(),
                "--scale" => found.scale = number(&word, &value)?,
                "--rounds" => found.rounds = number(&word, &value)?,
                "--keys" => found.keys = number(&word, &value)?,
                "--engines" => found.engines = list(),
                "--report" => found.report = Some(value.into()),
                "--rocksdb" => {
                    let (name, library) = value.split_once('=').context("--rocksdb NAME=FILE")?;
                    found.rocksdb.push((name.to_owned(), library.to_owned()));
                }
                "--jemalloc" => found.jemalloc = Some(value),
                "--serve" => found.serve = Some(value),
                "--folder" => found.folder = value.into(),
                _ => bail!("unknown argument {word}"),
            }
        }
        for (chosen, all) in [(&found.only, &PARTS[..]), (&found.engines, &ENGINES[..])] {
            for name in chosen.iter().flatten() {
                ensure!(all.contains(&name.as_str()), "there is no {name}, but {all:?}");
            }
        }
        Ok(found)
    }

    fn scaled(&self, size: u64) -> u64 {
        (size.saturating_mul(self.scale) / 100).max(1)
    }

    fn plan(&self) -> Plan {
        Plan {
            keys: self.scaled(self.keys),
            large_bytes: self.scaled(self.large_bytes),
            rounds: self.rounds,
            turns: self.scaled(TURNS).max(TURNS_MIN),
        }
    }

    fn wants(&self, part: &str) -> bool {
        self.only.as_ref().is_none_or(|parts| parts.iter().any(|name| name == part))
    }

    fn wants_engine(&self, engine: &str) -> bool {
        self.engines.as_ref().is_none_or(|names| names.iter().any(|name| name == engine))
    }

    /// Returns the command that repeats this run.
    fn command(&self) -> String {
        let mut command = format!("make bench-engine KEYS={}", self.keys);
        if self.scale != 100 {
            command.push_str(&format!(" SCALE={}", self.scale));
        }
        if self.rounds != Self::default().rounds {
            command.push_str(&format!(" ROUNDS={}", self.rounds));
        }
        if let Some(parts) = &self.only {
            command.push_str(&format!(" ONLY={}", parts.join(",")));
        }
        command
    }

    /// Returns the name and options of each engine that takes part, for the report.
    fn systems(&self) -> Vec<(String, String)> {
        self.storage().into_iter().map(|(launch, options)| (launch.name, options)).collect()
    }

    /// Returns the storage engines that take part, each with its options.
    fn storage(&self) -> Vec<(Launch, String)> {
        let mut engines = Vec::new();
        if self.wants_engine("holdfast") {
            engines.push((launch("holdfast".into(), "holdfast"), holdfast::OPTIONS.into()));
        }
        for (version, library) in self.rocksdb.iter().filter(|_| self.wants_engine("rocksdb")) {
            let mut launch = launch(format!("rocksdb {version}"), "rocksdb");
            launch.arguments.extend(["--rocksdb".to_owned(), format!("{version}={library}")]);
            if let Some(jemalloc) = &self.jemalloc {
                launch.variables.push(("LD_PRELOAD", jemalloc.clone()));
            }
            if std::env::var_os("MIMALLOC_ALLOW_THP").is_some() {
                // What the variable does for the other engines.
                launch.variables.push(("MALLOC_CONF", "thp:always".into()));
            }
            let allocator =
                if self.jemalloc.is_some() { "jemalloc" } else { "the system's malloc" };
            engines.push((launch, format!("{}; {allocator}", rocksdb::OPTIONS)));
        }
        engines
    }
}

fn number(word: &str, value: &str) -> Result<u64> {
    let number: u64 = value.parse().with_context(|| format!("{word} {value}"))?;
    ensure!(number > 0, "{word} must be at least 1");
    Ok(number)
}

/// Returns the process of an engine.
fn launch(name: String, kind: &str) -> Launch {
    let arguments = ["--serve", kind].map(str::to_owned).to_vec();
    let mut variables = vec![
        ("MIMALLOC_PURGE_DELAY", PURGE_DELAY_MS.to_string()),
        ("MIMALLOC_ARENA_MAX_OBJECT_SIZE", KEPT_SIZE_MAX.to_owned()),
    ];
    variables.retain(|(variable, _)| std::env::var_os(variable).is_none());
    Launch { name, arguments, variables }
}

/// Answers the requests of another process.
fn answer(kind: &str, arguments: Arguments) -> Result<()> {
    let folder = arguments.folder;
    let open: store::Open = match kind {
        "holdfast" => holdfast::open,
        "rocksdb" => {
            let (_, library) = arguments.rocksdb.first().context("a library")?;
            rocksdb::load(Path::new(library))?;
            rocksdb::open
        }
        _ => bail!("no such engine: {kind}"),
    };
    let mut engine = Engine::new(open, folder);
    serve(|request| engine.answer(request))
}

fn main() -> Result<ExitCode> {
    if std::env::var_os("MIMALLOC_ALLOW_THP").is_none() {
        // As `holdfastd` does. An error only means that the system has no huge pages.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
    let mut arguments = Arguments::parse(std::env::args().skip(1))?;
    if let Some(kind) = arguments.serve.take() {
        // A stopped process would otherwise outlive a run that was interrupted.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        answer(&kind, arguments)?;
        return Ok(ExitCode::SUCCESS);
    }
    let root = arguments.folder.join(format!("bench-engine-{}", std::process::id()));
    let measured = measure(&arguments, &root);
    let _ = process::remove(&root);
    report(&arguments, &measured?)
}

/// Everything that was measured.
#[derive(Default)]
struct Measured {
    sections: Vec<Section>,
    /// The parts that could not be finished, each with the reason.
    failed: Vec<String>,
}

impl Measured {
    /// Notes that a part could not be finished. The others follow anyway: what was measured
    /// in an hour must not be lost.
    fn fail(&mut self, part: &str, error: &anyhow::Error) {
        let failed = format!("{part}: {error:#}");
        eprintln!("bench-engine: not finished: {failed}");
        self.failed.push(failed);
    }
}

/// Measures the selected parts, with data below `root`.
///
/// # Errors
/// If there is too little memory, or if data cannot be removed.
fn measure(arguments: &Arguments, root: &Path) -> Result<Measured> {
    let mut measured = Measured::default();
    let launches: Vec<_> = arguments.storage().into_iter().map(|(launch, _)| launch).collect();
    if launches.is_empty() {
        return Ok(measured);
    }
    let plan = arguments.plan();
    let mut storage = Storage { launches, root: root.to_owned(), plan, is_filled: false };
    if PARTS_CACHED.iter().any(|part| arguments.wants(part)) {
        // Fails if there is too little memory: better now than after half an hour.
        storage.whole_cache()?;
    }
    type Measure = fn(&mut Storage) -> Result<Section>;
    let parts: [(&str, Measure); 4] = [
        ("fill", Storage::fills),
        ("reads", Storage::reads),
        ("threads", Storage::threads),
        ("large", Storage::large),
    ];
    for (name, part) in parts.iter().filter(|(name, _)| arguments.wants(name)) {
        match part(&mut storage) {
            Ok(section) => measured.sections.push(section),
            Err(error) => {
                measured.fail(name, &error);
                // The next part begins with nothing: the data is incomplete, and may fill the disk.
                storage.is_filled = false;
                process::remove(root)?;
            }
        }
    }
    Ok(measured)
}

/// Prints the results and writes the page.
fn report(arguments: &Arguments, measured: &Measured) -> Result<ExitCode> {
    let Measured { sections, failed } = measured;
    let verdicts = goals::judge(sections);
    let tables: String = sections.iter().map(report::section).collect();
    let mut judgement: String = verdicts.iter().map(|verdict| format!("* {verdict}\n")).collect();
    judgement.extend(failed.iter().map(|part| format!("* NOT FINISHED: {part}\n")));
    if arguments.wants_engine("rocksdb") && arguments.rocksdb.is_empty() {
        judgement.push_str("* SKIPPED: rocksdb: there was no library\n");
    }
    println!("{tables}{judgement}");
    let keys = arguments.plan().keys;
    if let Some(dir) = &arguments.report {
        let page = Page { command: arguments.command(), keys, systems: arguments.systems() };
        fs::create_dir_all(dir)?;
        fs::write(dir.join("engine.md"), page.text(&tables, &judgement))?;
    }
    let met = verdicts.iter().filter(|verdict| verdict.is_met).count();
    let (missed, parts) = (verdicts.len() - met, failed.len());
    println!(
        "bench-engine: {met} targets met, {missed} missed, {parts} parts not finished, {keys} keys"
    );
    Ok(if missed + parts > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(words: &str) -> Result<Arguments> {
        Arguments::parse(words.split_whitespace().map(str::to_owned))
    }

    #[test]
    fn a_scale_shortens_sizes_and_turns() {
        let plan = parsed("--keys 10000000 --scale 10 --rounds 3").expect("valid").plan();
        assert_eq!((plan.keys, plan.rounds, plan.turns), (1_000_000, 3, TURNS_MIN));
    }

    #[test]
    fn parts_can_be_chosen_and_unknown_ones_are_refused() {
        let some = parsed("--only reads,large").expect("valid");
        let wanted = PARTS.into_iter().filter(|part| some.wants(part)).collect::<Vec<_>>();
        assert_eq!(wanted, ["reads", "large"]);
        assert!(some.command().ends_with(" ONLY=reads,large"), "{}", some.command());
        for wrong in ["--only read", "--engines holdfast,rocks", "--scale 0", "--rounds"] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn every_version_of_rocksdb_takes_part() {
        let some = parsed("--rocksdb 7.8.3=a.so --rocksdb 11.8.1=b.so --engines holdfast,rocksdb");
        let engines = some.expect("valid").storage();
        let names: Vec<_> = engines.iter().map(|(launch, _)| launch.name.as_str()).collect();
        assert_eq!(names, ["holdfast", "rocksdb 7.8.3", "rocksdb 11.8.1"]);
    }

    #[test]
    fn the_report_names_the_allocator_of_rocksdb() {
        for (more, allocator) in [("", "the system's malloc"), ("--jemalloc j.so", "jemalloc")] {
            let words = format!("--rocksdb 7.8.3=a.so --engines rocksdb {more}");
            let systems = parsed(&words).expect("valid").systems();
            assert!(systems[0].1.ends_with(allocator), "{systems:?}");
        }
    }
}

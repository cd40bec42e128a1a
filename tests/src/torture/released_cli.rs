//! The command line client of an earlier release, in a keyspace whose ranges split.
//!
//! It may know nothing about splits. No command may fail, and no write may run twice.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;

use crate::cli::Cli;
use crate::cluster::Cluster;
use crate::splits::SPLITS_LIMIT;

const KEYSPACE: &str = "splitting";
/// The options of every command of the earlier release.
const OPTIONS: &str = "--keyspace splitting --timeout 30s";
/// The number of ranges after each round.
const RANGES: [u32; 5] = [2, 4, 8, 16, 32];
/// Number of puts in each round that the watch must report.
const PUTS: usize = 40;
/// Number of keys that every scan must return.
const SCANNED: usize = 64;
/// Number of counters, and of locks. Each has a client of its own.
const COUNTERS: usize = 4;
const LOCKS: usize = 2;
/// Number of records of each load: enough for several batches in flight during a split.
const LOADED: usize = 20_000;

/// Runs `program` while one range becomes 32; returns a description.
pub(super) async fn runs_through_splits(cluster: &Cluster, program: &Path) -> Result<String> {
    let (current, released) = (cluster.cli(), cluster.cli().with_program(program));
    current.run(&format!("keyspace create {KEYSPACE} --splits manual"))?.expect_code(0)?;
    let pairs: Vec<String> = (0..SCANNED).map(|n| format!("fixed/{n:02}=x")).collect();
    output(&released, &format!("mset {}", pairs.join(" ")))?;
    let puts = PUTS * RANGES.len();
    // After a restore in this cluster, the revisions of a new keyspace do not begin at 1.
    let first: Value = serde_json::from_str(&output(&released, "-o json put first x")?)?;
    let from = first["revision"].as_u64().context("the put has no revision")?;
    let watch = format!("{OPTIONS} -o json watch watched/ --from {from} --limit {puts}");
    let watch = released.start(watch.split(' '))?;
    let (mut counts, mut tokens) = ([0; COUNTERS], [0; LOCKS]);
    for (number, ranges) in RANGES.into_iter().enumerate() {
        let round = Round { cli: &released, is_over: AtomicBool::new(false) };
        let alter = format!("keyspace alter {KEYSPACE} --ranges {ranges} --wait");
        let split = || current.run(&alter)?.expect_code(0).map(drop);
        let done = round.run(number, &mut counts, &mut tokens, split);
        done.with_context(|| format!("on the way to {ranges} ranges"))?;
    }
    check_events(&watch.finish()?.expect_code(0)?.text(), puts)?;
    let client = cluster.client().await?.keyspace(KEYSPACE);
    let ranges = cluster.splits_finished(&client, None, SPLITS_LIMIT).await?;
    for (number, count) in counts.iter().enumerate() {
        let value = client.get(format!("counter/{number}")).await?.context("no counter")?.value;
        ensure!(value == count.to_string(), "counter {number} is {value:?} after {count} steps");
    }
    let increments: u64 = counts.iter().sum();
    Ok(format!(
        "the older CLI ran while one range became {ranges}: {increments} increments counted \
         exactly, {puts} events, scans, loads and locks"
    ))
}

/// Runs a command that must succeed, and returns its output.
fn output(cli: &Cli, line: &str) -> Result<String> {
    let finished = cli.run(&format!("{OPTIONS} {line}"))?.expect_code(0);
    Ok(finished.with_context(|| line.to_owned())?.text())
}

/// Requires that a watch has reported each of `puts` puts once.
fn check_events(text: &str, puts: usize) -> Result<()> {
    let key = |line| {
        let event: Value = serde_json::from_str(line)?;
        Ok(event["key"].as_str().context("an event without a key")?.to_owned())
    };
    let mut keys = text.lines().map(key).collect::<Result<Vec<_>>>()?;
    keys.sort_unstable();
    let expected: Vec<String> = (0..puts).map(|n| format!("watched/{n:04}")).collect();
    ensure!(keys == expected, "the watch has reported {keys:?}");
    Ok(())
}

/// The clients that work while every range splits once.
struct Round<'a> {
    cli: &'a Cli,
    is_over: AtomicBool,
}

impl Round<'_> {
    /// Runs all clients until `split` returns. `counts` and `tokens` are the latest values of the
    /// counters and the fencing tokens.
    fn run(
        &self,
        number: usize,
        counts: &mut [u64],
        tokens: &mut [u64],
        split: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        std::thread::scope(|scope| {
            let mut clients = vec![scope.spawn(|| self.put(number)), scope.spawn(|| self.scan())];
            clients.push(scope.spawn(|| self.load()));
            for (counter, count) in counts.iter_mut().enumerate() {
                clients.push(scope.spawn(move || self.increment(counter, count)));
            }
            for (lock, token) in tokens.iter_mut().enumerate() {
                clients.push(scope.spawn(move || self.lock(lock, token)));
            }
            let split = split();
            self.is_over.store(true, Ordering::Relaxed);
            for client in clients {
                client.join().map_err(|_| anyhow!("a client panicked"))??;
            }
            split
        })
    }

    /// Repeats `command` until one has started after the end of the round.
    fn repeat(&self, mut command: impl FnMut() -> Result<()>) -> Result<()> {
        while !self.is_over.load(Ordering::Relaxed) {
            command()?;
        }
        command()
    }

    fn put(&self, round: usize) -> Result<()> {
        let mut numbers = round * PUTS..(round + 1) * PUTS;
        numbers.try_for_each(|n| output(self.cli, &format!("put watched/{n:04} x")).map(drop))
    }

    fn scan(&self) -> Result<()> {
        let expected: String = (0..SCANNED).map(|n| format!("fixed/{n:02}\n")).collect();
        self.repeat(|| {
            let keys = output(self.cli, "scan fixed/ --keys-only")?;
            ensure!(keys == expected, "a scan has returned {keys}");
            Ok(())
        })
    }

    /// Uses the default timeout, because an overtaken batch is sent again only after it.
    fn load(&self) -> Result<()> {
        let records = (0..LOADED).map(|n| format!("loaded/{n}\tx\n")).collect::<Vec<_>>().concat();
        self.repeat(|| {
            let line = format!("--keyspace {KEYSPACE} -o json load -");
            let text = self.cli.run_with(&line, records.as_bytes())?.expect_code(0)?.text();
            ensure!(serde_json::from_str::<Value>(&text)?["loaded"] == LOADED, "load: {text}");
            Ok(())
        })
    }

    fn increment(&self, counter: usize, count: &mut u64) -> Result<()> {
        self.repeat(|| {
            let value = output(self.cli, &format!("-o raw incr counter/{counter}"))?;
            *count += 1;
            ensure!(value.trim() == count.to_string(), "increment {count} has returned {value}");
            Ok(())
        })
    }

    fn lock(&self, lock: usize, token: &mut u64) -> Result<()> {
        self.repeat(|| {
            let line = format!("lock lock/{lock} -- printenv HOLDFAST_FENCING_TOKEN");
            let next: u64 = output(self.cli, &line)?.trim().parse()?;
            ensure!(next > *token, "fencing token {next} after {token}");
            *token = next;
            Ok(())
        })
    }
}

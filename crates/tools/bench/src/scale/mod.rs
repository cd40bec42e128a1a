//! `holdfast bench scale`: measures reads, writes, memory, disk space and restarts as the data
//! outgrows the caches.
//!
//! By default, keys are loaded in ascending order, which is the fastest. The load pauses at each
//! *checkpoint*, a given number of keys, for random overwrites and reads. In the end the nodes
//! restart three times: after SIGKILL, after a graceful stop, and with so little memory that
//! filters and indexes do not fit.
//!
//! A *phase* is one measured workload. The boolean argument of `measure` and `phase` says whether
//! its requests are batches. A `Finding` is one figure of the report: `observed` creates one
//! without a target, and `bound` one with an upper limit.

mod memory;
mod meter;
mod requests;
mod shuffle;

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use holdfast_model::History;
use holdfast_terminal::exit::refused;
use holdfast_terminal::output;

use self::memory::Memory;
use self::meter::{Cost, Usage};
use self::requests::{Amount, Data, Kind, Phase};
use crate::args::BenchArgs;
use crate::nodes::Nodes;
use crate::report::{Finding, Report, Row, bound, observed};
use crate::{suite, workload};

const KEYSPACE: &str = "scale";
const RANGES: u32 = 8;
/// Keys at the first checkpoint. Each further one has ten times as many, and the last one has all.
const CHECKPOINT_KEYS_MIN: u64 = 1_000_000;
/// Keys of the hot set. They are spread over all keys, so each needs a block of its own.
const HOT_KEYS: u64 = 10_000;
/// Default number of overwrites at a checkpoint: this many for each key, up to the maximum.
const OVERWRITES_PER_KEY: u64 = 4;
const OVERWRITES_MAX: u64 = 5_000_000;
/// Time after the last write within which the nodes flush idle memtables.
const IDLE_FLUSH: Duration = Duration::from_secs(21);
/// Time limit of a restart, and the interval at which the nodes are polled meanwhile.
const RESTART_LIMIT: Duration = Duration::from_secs(300);
const RESTART_POLL: Duration = Duration::from_millis(20);
/// Disk space that a node needs besides its keys and values: the journal and compactions.
const SPARE_BYTES: u64 = 6 << 30;
const MIB: f64 = (1 << 20) as f64;

/// A measurement in progress.
struct Run<'a> {
    arguments: &'a BenchArgs,
    nodes: Nodes,
    memory: Memory,
    /// The client, and the expected value of every key.
    data: Data,
    report: Report,
}

/// Runs the measurement. If it fails midway, the report has the results so far and the reason.
///
/// # Errors
/// The disk is too small, or the nodes do not start.
pub async fn run(arguments: &BenchArgs) -> Result<Report> {
    let count = arguments.nodes.unwrap_or(1);
    check_space(arguments, count)?;
    let memory = Memory::for_keys(arguments.keys, arguments.cache_bytes);
    let nodes = Nodes::start_some(count, memory.settings()).await?;
    workload::create_keyspace(&nodes.endpoints(), KEYSPACE, RANGES, History::Latest).await?;
    let data = Data::connect(&nodes.endpoints(), KEYSPACE, arguments).await?;
    let setting = format!("{}, nodes: {count}, {memory}", suite::setting(arguments));
    output::note(&setting);
    let report = Report { setting, ..Report::new() };
    let mut run = Run { arguments, nodes, memory, data, report };
    if let Err(error) = run.all().await {
        run.report.unfinished.push(format!("{error:#}"));
    }
    Ok(run.report)
}

/// Refuses a number of keys that the disk cannot hold.
fn check_space(arguments: &BenchArgs, nodes: u16) -> Result<()> {
    let space = rustix::fs::statvfs(".").context("cannot measure the free disk space")?;
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    let record_bytes = u64::from(arguments.key_bytes) + u64::from(arguments.value_bytes);
    let data_bytes = arguments.keys * record_bytes;
    let needed = (data_bytes + SPARE_BYTES.min(data_bytes * 8)) * u64::from(nodes);
    if needed <= free {
        return Ok(());
    }
    let (keys, needed, free) = (arguments.keys, needed >> 20, free >> 20);
    Err(refused(format!(
        "{keys} keys need {needed} MiB of disk space, but only {free} MiB are free; lower --keys"
    )))
}

/// Returns the numbers of keys at which the load pauses.
fn checkpoints(keys: u64) -> impl Iterator<Item = u64> {
    let powers = std::iter::successors(Some(CHECKPOINT_KEYS_MIN), |keys| keys.checked_mul(10));
    powers.take_while(move |power| *power < keys).chain([keys])
}

impl Run<'_> {
    async fn all(&mut self) -> Result<()> {
        let mut before: Vec<(&str, f64)> = Vec::new();
        for keys in checkpoints(self.arguments.keys) {
            let costs = self.checkpoint(keys).await?;
            for ((name, now), (_, earlier)) in costs.iter().zip(&before) {
                let what = format!("CPU time of {name}, relative to the previous checkpoint");
                self.add_finding(observed(&what, now / earlier, "times"));
            }
            before = costs;
        }
        // Drops the nodes' data files from the page cache.
        self.nodes.evict_ranges();
        self.measure("get, page cache dropped", Kind::Get, false, self.timed()).await?;
        self.restarts().await?;
        self.with_little_memory().await
    }

    /// Loads up to `keys` keys and measures all phases. Returns their CPU times per key.
    async fn checkpoint(&mut self, keys: u64) -> Result<Vec<(&'static str, f64)>> {
        let added = Amount::Keys(keys - self.data.keys());
        self.data.grow(keys);
        let load = if self.arguments.random_order { Kind::LoadShuffled } else { Kind::Load };
        self.measure("load", load, true, added).await?;
        let usual = (OVERWRITES_PER_KEY * keys).min(OVERWRITES_MAX);
        let overwrites = Amount::Keys(self.arguments.overwrites.unwrap_or(usual));
        let timed = self.timed();
        let mut costs = Vec::new();
        for (name, is_batched, amount) in [("batch put", true, overwrites), ("put", false, timed)] {
            costs.push((name, self.measure(name, Kind::Put, is_batched, amount).await?));
        }
        // Wait for flushes and compactions, so that their CPU time is not charged to the reads.
        tokio::time::sleep(IDLE_FLUSH).await;
        meter::settle(&self.nodes.pids()).await?;
        let hot = Kind::GetAmong(HOT_KEYS.min(keys));
        for (kind, batch, single) in
            [(Kind::Get, "batch get", "get"), (hot, "batch get, hot", "get, hot")]
        {
            // This fills the cache.
            self.data.run(self.phase(kind, true, Amount::Time(self.time() / 2))).await?;
            costs.push((batch, self.measure(batch, kind, true, timed).await?));
            costs.push((single, self.measure(single, kind, false, timed).await?));
        }
        let bytes = self.nodes.range_bytes_max() as f64;
        self.add_finding(observed(
            "table files of the largest node",
            bytes / keys as f64,
            "bytes/key",
        ));
        self.check_memory("peak memory")?;
        Ok(costs)
    }

    async fn restarts(&mut self) -> Result<()> {
        // These writes are only in memtables and in the journal when the nodes are killed.
        self.data.run(self.phase(Kind::Put, true, Amount::Time(self.time() / 2))).await?;
        self.check_memory("peak memory before SIGKILL")?;
        self.nodes.kill();
        self.start("restart after SIGKILL").await?;
        self.measure("batch get after SIGKILL", Kind::Get, true, self.timed()).await?;
        let begin = Instant::now();
        let counted = self.data.count().await.context("cannot count the keys")?;
        self.add_finding(observed("scan of all keys", begin.elapsed().as_secs_f64(), "s"));
        let wrong = counted.abs_diff(self.data.keys()) as f64;
        self.add_finding(bound("missing or surplus keys", wrong, "keys", 0.0));
        self.check_memory("peak memory after SIGKILL")?;
        self.nodes.stop();
        self.start("restart after a graceful stop").await
    }

    async fn with_little_memory(&mut self) -> Result<()> {
        self.nodes.stop();
        self.memory = Memory::LITTLE;
        self.nodes.configure(self.memory.settings());
        output::note(&format!("little memory: {}", self.memory));
        self.start("restart with little memory").await?;
        self.measure("batch get, little memory", Kind::Get, true, self.timed()).await?;
        self.measure("batch put, little memory", Kind::Put, true, self.timed()).await?;
        self.check_memory("peak memory with little memory")
    }

    /// Starts the nodes, and reports the time until all ranges serve reads and writes.
    async fn start(&mut self, what: &str) -> Result<()> {
        let begin = Instant::now();
        self.nodes.launch()?;
        while let Err(error) = self.data.reconnect(&self.nodes.endpoints(), KEYSPACE).await {
            if begin.elapsed() >= RESTART_LIMIT {
                return Err(error.context(what.to_owned()));
            }
            tokio::time::sleep(RESTART_POLL).await;
        }
        self.data.probe().await.context(what.to_owned())?;
        self.add_finding(observed(what, begin.elapsed().as_secs_f64(), "s"));
        meter::settle(&self.nodes.pids()).await
    }

    /// Runs and reports one phase, and returns its CPU time per key in microseconds. The cost of
    /// writes includes the flushes and compactions that are due when they end.
    async fn measure(
        &mut self,
        name: &str,
        kind: Kind,
        is_batched: bool,
        amount: Amount,
    ) -> Result<f64> {
        let pids = self.nodes.pids();
        let name = format!("{} keys: {name}", self.data.keys());
        let before = Usage::of(&pids)?;
        let phase = self.phase(kind, is_batched, amount);
        let outcome = self.data.run(phase).await.with_context(|| name.clone())?;
        if kind.writes() {
            meter::settle(&pids).await?;
        }
        let cost = Usage::of(&pids)?.since(before, outcome.operations);
        let Cost { cpu_us, written_bytes, read_bytes, network_bytes } = cost;
        let resident_bytes = Some(self.nodes.resident_bytes_max());
        let row = suite::row(&name, RANGES, &outcome);
        output::note(&format!(
            "{name}: {:.0} keys/s, p50 {:.1} ms, p99 {:.1} ms; per key: {cpu_us:.1} µs of CPU \
             time, {written_bytes:.0} B written, {read_bytes:.0} B read, {network_bytes:.0} B sent",
            row.rate, row.p50_ms, row.p99_ms,
        ));
        self.report.rows.push(Row { cpu_us: Some(cpu_us), resident_bytes, ..row });
        let disk = if kind.writes() {
            ("written to disk", written_bytes)
        } else {
            ("read from disk", read_bytes)
        };
        for (what, bytes) in [disk, ("network traffic", network_bytes)] {
            self.report.findings.push(observed(&format!("{name}, {what}"), bytes, "bytes/key"));
        }
        Ok(cpu_us)
    }

    /// Compares the highest resident memory since the nodes started with their budget.
    fn check_memory(&mut self, what: &str) -> Result<()> {
        let peak = meter::peak_resident_bytes(&self.nodes.pids())? as f64 / MIB;
        self.add_finding(bound(
            what,
            peak,
            "MiB",
            (self.memory.budget_bytes() as f64 / MIB).floor(),
        ));
        Ok(())
    }

    /// Prints a figure of the current checkpoint, and adds it to the report.
    fn add_finding(&mut self, finding: Finding) {
        let what = format!("{} keys: {}", self.data.keys(), finding.what);
        let finding = Finding { what, ..finding };
        output::note(&finding.sentence());
        self.report.findings.push(finding);
    }

    fn phase(&self, kind: Kind, is_batched: bool, amount: Amount) -> Phase {
        Phase { kind, is_batched, amount, clients: self.arguments.clients as usize }
    }

    fn time(&self) -> Duration {
        Duration::from_secs(self.arguments.seconds)
    }

    fn timed(&self) -> Amount {
        Amount::Time(self.time())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_grow_tenfold_and_end_with_all_keys() {
        let of = |keys| checkpoints(keys).collect::<Vec<_>>();
        assert_eq!(of(5), [5]);
        assert_eq!(of(10_000_000), [1_000_000, 10_000_000]);
        assert_eq!(of(60_000_000), [1_000_000, 10_000_000, 60_000_000]);
    }
}

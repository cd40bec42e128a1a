//! Example programs that run again and again while the ranges of their keyspace split.
//!
//! Every example uses the keyspace `default` without a token. It checks its own results, such as
//! the exact sum of a counter, and reports success in its last line.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, ClusterMap};
use tokio::time::sleep;

use crate::cli::Running;
use crate::cluster::Cluster;
use crate::splits::{SPLITS_LIMIT, split_into};

/// The names of the examples that every release has.
pub const RELEASED_EXAMPLES: [&str; 7] = [
    "config_watch",
    "distributed_lock",
    "leader_election",
    "quickstart",
    "session_store",
    "sharded_counter",
    "worker_pool",
];
/// Pause before and after each round of splits.
const PAUSE: Duration = Duration::from_millis(500);
/// Pause between two looks at the map. It must be well below the run time of the fastest example.
const LOOK: Duration = Duration::from_millis(5);
/// Maximum number of single splits that are added until every example has run during a split.
const EXTRA_SPLITS_MAX: usize = 20;

/// One build of an example.
#[derive(Clone, Debug)]
pub struct Example {
    /// The name with which its last line starts.
    pub name: String,
    /// The binary.
    pub program: PathBuf,
}

impl Example {
    /// Starts the example against the nodes at `endpoints`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(&self, endpoints: &[String]) -> Result<Running> {
        let mut command = Command::new(&self.program);
        command.env("HOLDFAST_ENDPOINTS", endpoints.join(","));
        Running::start(command, b"")
    }

    /// Waits for a run of the example.
    ///
    /// # Errors
    /// If it does not exit with code 0, or its last line does not report success.
    pub fn succeeds(&self, running: Running) -> Result<()> {
        let finished = running.finish().and_then(|finished| finished.expect_code(0));
        let text = finished.with_context(|| self.file_name())?.text();
        let last = text.lines().last().unwrap_or_default();
        let is_done = last.starts_with(&format!("{}: done", self.name));
        ensure!(is_done, "{} ended with {last:?}\n{text}", self.file_name());
        Ok(())
    }

    fn file_name(&self) -> String {
        self.program.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }
}

/// Returns the examples that `tests/released/build` has built beside the binary `server`.
pub(super) fn built_with(server: &Path) -> Vec<Example> {
    let directory = server.with_file_name("examples");
    let example = |name: &str| Example { name: name.to_owned(), program: directory.join(name) };
    RELEASED_EXAMPLES.map(example).into()
}

/// Repeats all `examples` while the keyspace `default` doubles its ranges until it has `ranges`.
/// The keyspace must allow splits. Returns a description.
///
/// # Errors
/// If a run fails, an example has never run during a split, or the splits do not finish.
pub async fn examples_run_through_splits(
    cluster: &Cluster,
    examples: &[Example],
    ranges: usize,
) -> Result<String> {
    let client = cluster.client().await?.keyspace("default");
    let before = count_ranges(&client).await?;
    let mut all: Vec<Runs<'_>> = examples.iter().map(Runs::new).collect();
    let (endpoints, progress) = (cluster.endpoints(), Progress::default());
    let splits = async {
        let requested = progress.split(&client, before, ranges).await;
        progress.is_over.set(true);
        requested
    };
    let (requested, repeated) =
        tokio::join!(splits, progress.repeat(&client, &endpoints, &mut all));
    all.iter_mut().for_each(Runs::finish);
    let counts = all.iter().map(Runs::describe).collect::<Vec<_>>().join(", ");
    let failures: Vec<String> = all.iter().filter_map(Runs::failure).collect();
    ensure!(failures.is_empty(), "runs during a split: {counts}\n{}", failures.join("\n"));
    repeated?;
    let requested = requested?;
    ensure!(all.iter().all(Runs::has_met_split), "an example never ran during a split: {counts}");
    let after = cluster.splits_finished(&client, None, SPLITS_LIMIT).await?;
    ensure!(after == requested, "the keyspace has {after} ranges instead of {requested}");
    Ok(format!("{before} ranges became {after}; runs during a split: {counts}"))
}

/// Returns the number of published ranges in the keyspace of `client`.
async fn count_ranges(client: &Client) -> Result<usize> {
    let map = ClusterMap::try_from(client.backups().current_map().await?)?;
    Ok(map.ranges_of(client.keyspace_name())?.len())
}

/// The state that the splits and the examples share.
#[derive(Default)]
struct Progress {
    /// Whether every example has run during a split.
    have_met_split: Cell<bool>,
    /// Whether the last round of splits is over.
    is_over: Cell<bool>,
}

impl Progress {
    /// Splits `present` ranges into at least `wanted`; returns their number. Up to `wanted`,
    /// each round splits every range, so it affects all keys of the examples.
    async fn split(&self, client: &Client, mut present: usize, wanted: usize) -> Result<usize> {
        sleep(PAUSE).await;
        let limit = wanted + EXTRA_SPLITS_MAX;
        while present < wanted || (present < limit && !self.have_met_split.get()) {
            present = if present < wanted { wanted.min(2 * present) } else { present + 1 };
            split_into(client, u32::try_from(present)?, SPLITS_LIMIT).await?;
            sleep(PAUSE).await;
        }
        Ok(present)
    }

    /// Restarts each example when it exits, until the splits are over.
    async fn repeat(
        &self,
        client: &Client,
        endpoints: &[String],
        all: &mut [Runs<'_>],
    ) -> Result<()> {
        while !self.is_over.get() {
            all.iter_mut().try_for_each(|runs| runs.start_if_idle(endpoints))?;
            let ranges = count_ranges(client).await?;
            all.iter_mut().for_each(|runs| runs.observe(ranges));
            self.have_met_split.set(all.iter().all(Runs::has_met_split));
            sleep(LOOK).await;
        }
        Ok(())
    }
}

/// The runs of one example.
struct Runs<'a> {
    example: &'a Example,
    running: Option<Running>,
    /// The first number of ranges that was read during the current run.
    first_ranges: Option<usize>,
    /// The number of the latest run during which a split was published, counted from 1.
    latest_during_split: usize,
    started: usize,
    during_split: usize,
    errors: Vec<anyhow::Error>,
}

impl<'a> Runs<'a> {
    fn new(example: &'a Example) -> Self {
        Self {
            example,
            running: None,
            first_ranges: None,
            latest_during_split: 0,
            started: 0,
            during_split: 0,
            errors: Vec::new(),
        }
    }

    fn start_if_idle(&mut self, endpoints: &[String]) -> Result<()> {
        if self.running.is_none() {
            self.running = Some(self.example.start(endpoints)?);
            self.first_ranges = None;
            self.started += 1;
        }
        Ok(())
    }

    /// Records a number of ranges that was read after the current run had started. It counts only
    /// if the run is still in progress, so an increase proves that a split was published during it.
    fn observe(&mut self, ranges: usize) {
        if !self.running.as_mut().is_some_and(Running::is_running) {
            self.finish();
            return;
        }
        let first = *self.first_ranges.get_or_insert(ranges);
        if ranges > first && self.latest_during_split < self.started {
            self.latest_during_split = self.started;
            self.during_split += 1;
        }
    }

    /// Waits for the current run. A failure does not stop the test, so that all are counted.
    fn finish(&mut self) {
        let Some(running) = self.running.take() else { return };
        self.errors.extend(self.example.succeeds(running).err());
    }

    fn has_met_split(&self) -> bool {
        self.during_split > 0
    }

    fn describe(&self) -> String {
        format!("{} {} of {}", self.example.file_name(), self.during_split, self.started)
    }

    fn failure(&self) -> Option<String> {
        let first = self.errors.first()?;
        Some(format!("{} of {} runs failed, such as {first:#}", self.errors.len(), self.started))
    }
}

//! Continuous load in a keyspace of its own, and the judgement of its history.
//!
//! The workloads come from `testkit`, the checkers from `checkers`; here they meet real nodes.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use async_trait::async_trait;
use futures_util::future::join_all;
use holdfast_client::Client;
use holdfast_testkit::check::{
    Checker, Cuts, Evidence, Punctuality, Quota, Report, everything, judge,
};
use holdfast_testkit::history::{
    self, History, Level, Operation, Outcome, Record, Recorder, Request, RunClock,
};
use holdfast_testkit::kv::{ClientKv, Kv, WatchEnd, WatchStart, Watching};
use holdfast_testkit::workload::{Kind, Plan, Workload};
use tokio::task::JoinHandle;

use crate::binaries::keep;
use crate::nemesis;
use crate::scenario::is_test;

/// Maximum number of records in a run.
const RECORDS_MAX: usize = 2_000_000;
/// Maximum number of operations per client of a busy load.
const OPERATIONS_MAX: u32 = 20_000;
/// Longest wait for a number of further acknowledged changes.
const ACKNOWLEDGE_LIMIT: Duration = Duration::from_secs(30);
/// Maximum number of operations per second in a test, so that its load cannot starve the nodes.
const TEST_RATE_MAX: u32 = 250;
/// Tolerances on one machine, whose clocks run alike; the machine may be busy.
pub const PUNCTUALITY: Punctuality = Punctuality { drift_permille: 10, late_ms: 2_000 };
/// Tolerances if nodes have wrong clocks. A clock that is ten per cent slow takes ten ninths of a
/// second for each of its seconds. If wall clocks differ, a newly started leader also cannot know
/// how long the range had no leader, and everything that expires lasts that much longer.
const PUNCTUALITY_BY_WRONG_CLOCKS: Punctuality =
    Punctuality { drift_permille: 125, late_ms: 15_000 };
/// Checkers that must have judged something for a load of all kinds to prove anything. The checker
/// of hashes is missing, because it has something to judge only in tests that record hashes.
pub const DEMANDED: [&str; 11] = [
    "witness",
    "linearizable",
    "lost",
    "revisions",
    "once",
    "sets",
    "bank",
    "fencing",
    "lifetimes",
    "watches",
    "staleness",
];

/// The store, with a count of the changes it has acknowledged.
struct Counted {
    kv: Arc<dyn Kv>,
    acknowledged: Arc<AtomicUsize>,
}

impl Counted {
    fn count(&self, request: &Request, outcome: &Outcome) {
        let is_change = !request.is_read() && outcome.answer().is_some();
        self.acknowledged.fetch_add(usize::from(is_change), Ordering::Relaxed);
    }
}

#[async_trait]
impl Kv for Counted {
    async fn execute(&self, request: &Request) -> Outcome {
        let outcome = self.kv.execute(request).await;
        self.count(request, &outcome);
        outcome
    }

    async fn batch(&self, requests: &[Request]) -> Vec<Outcome> {
        let outcomes = self.kv.batch(requests).await;
        requests.iter().zip(&outcomes).for_each(|(request, outcome)| self.count(request, outcome));
        outcomes
    }

    async fn watch(&self, start: &WatchStart) -> Result<Box<dyn Watching>, WatchEnd> {
        self.kv.watch(start).await
    }
}

/// Returns the load that most tests use: registers at every consistency level, counters and sets,
/// at about 120 operations per second, until it is stopped.
pub fn busy(seed: u64) -> Plan {
    let kinds = vec![Kind::Registers, Kind::Followers, Kind::Counters, Kind::Sets];
    let pause_max = Duration::from_millis(200);
    Plan { kinds, operations: OPERATIONS_MAX, pause_max, ..Plan::new(seed, "load/") }
}

/// A running load.
pub struct Load {
    client: Client,
    acknowledged: Arc<AtomicUsize>,
    workload: Workload,
    recorder: Recorder,
    actors: JoinHandle<()>,
    watchers: JoinHandle<()>,
    is_done: bool,
    seed: u64,
}

impl Load {
    /// Creates `keyspace` with `ranges` ranges, to which only the load may write.
    ///
    /// # Errors
    /// Errors of the cluster.
    pub async fn keyspace(client: &Client, keyspace: &str, ranges: u32) -> Result<Client> {
        client.cluster().create_keyspace(keyspace, ranges, 0, None).await?;
        Ok(client.keyspace(keyspace))
    }

    /// Starts the clients of `plan`, which send their requests through `client` with its deadline.
    /// No other client may write to its keyspace.
    pub fn start(client: &Client, plan: Plan) -> Self {
        Self::through(client, plan, vec![Arc::new(ClientKv::new(client.clone()))])
    }

    /// Like [`Load::start`], but divides the clients among `stores`, which must not be empty. The
    /// first store also serves the reads at the end.
    pub(crate) fn through(client: &Client, mut plan: Plan, stores: Vec<Arc<dyn Kv>>) -> Self {
        if is_test() {
            // The mean pause is half of the longest.
            let clients = plan.processes * plan.kinds.len() as u32;
            plan.pause_max = plan.pause_max.max(Duration::from_secs(2) * clients / TEST_RATE_MAX);
        }
        let seed = plan.seed;
        let recorder = Recorder::new(seed, Arc::new(RunClock::begin()), RECORDS_MAX);
        let acknowledged = Arc::<AtomicUsize>::default();
        let counted = |kv| Arc::new(Counted { kv, acknowledged: acknowledged.clone() });
        let workload = Workload::new(plan, counted(stores[0].clone()), recorder.clone());
        let parts = stores.len() as u32;
        let shares = (0..).zip(stores).map(|(part, kv)| (part, workload.through(counted(kv))));
        let shares: Vec<(u32, Workload)> = shares.collect();
        let actors = join_all(shares.clone().into_iter().map(|(part, share)| async move {
            share.share_of_actors(part, parts).await;
        }));
        let watchers = join_all(shares.into_iter().map(|(part, share)| async move {
            share.share_of_watchers(part, parts).await;
        }));
        let actors = tokio::spawn(async { drop(actors.await) });
        let watchers = tokio::spawn(async { drop(watchers.await) });
        Self {
            client: client.clone(),
            acknowledged,
            workload,
            recorder,
            actors,
            watchers,
            is_done: false,
            seed,
        }
    }

    /// Returns the recorder of the load's history.
    pub fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    /// Returns the seed of every random choice.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the workload.
    pub fn workload(&self) -> &Workload {
        &self.workload
    }

    /// Returns the client through which the load sends its requests.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the number of changes acknowledged so far.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Waits until `count` more changes are acknowledged.
    ///
    /// # Errors
    /// If that takes more than half a minute.
    pub async fn acknowledges(&self, count: usize) -> Result<()> {
        let goal = self.acknowledged() + count;
        let reached = crate::eventually(ACKNOWLEDGE_LIMIT, async || {
            let count = self.acknowledged();
            anyhow::ensure!(count >= goal, "{count} of {goal} changes were acknowledged");
            Ok(())
        });
        reached.await.with_context(|| format!("seed {}", self.seed))
    }

    /// Waits until all clients have done their planned operations.
    ///
    /// # Errors
    /// If a client panicked.
    pub async fn done(&mut self) -> Result<()> {
        if !self.is_done {
            (&mut self.actors).await?;
            self.is_done = true;
        }
        Ok(())
    }

    /// Stops the clients, waits until every watcher has reported one more change, then reads every
    /// key that was or may have been written, so that the checkers notice lost writes. Returns the
    /// history.
    ///
    /// # Errors
    /// If a watcher stays silent, or a key cannot be read.
    pub async fn stop(self) -> Result<Seen> {
        self.quit().await?.settle().await
    }

    /// Stops the clients without reading the keys, for a cluster that cannot answer any more. Once
    /// it can, [`Stopped::settle`] reads them.
    ///
    /// # Errors
    /// If a client panicked.
    pub async fn quit(self) -> Result<Stopped> {
        self.workload.finish();
        if !self.is_done {
            self.actors.await?;
        }
        let Self { client, workload, watchers, recorder, .. } = self;
        Ok(Stopped { client, workload, watchers, recorder })
    }
}

/// A load whose clients have stopped.
pub struct Stopped {
    client: Client,
    workload: Workload,
    watchers: JoinHandle<()>,
    recorder: Recorder,
}

impl Stopped {
    /// Waits for the watchers and reads the keys, like the end of [`Load::stop`].
    ///
    /// # Errors
    /// If a watcher stays silent, or a key cannot be read.
    pub async fn settle(self) -> Result<Seen> {
        let settled = self.workload.conclude().await;
        self.watchers.await?;
        settled.map_err(|why| anyhow!(why))?;
        let (map, keyspace) = (self.client.map(), self.client.keyspace_name());
        let ranges = map.ranges_of(keyspace).unwrap_or_default();
        let has_split = ranges.iter().any(|range| range.epoch.0 > 1);
        // Older versions have no request for the current map.
        if has_split || map.keyspace(keyspace).is_ok_and(|own| own.splits.may_split()) {
            let map = crate::splits::published_map(&self.client).await?;
            self.recorder.note_ranges(&map, keyspace, |_| None);
        }
        Ok(Seen(self.recorder))
    }
}

/// The requests and answers of all clients in a run.
pub struct Seen(Recorder);

impl Seen {
    /// Returns the recorder, which also contains records that other code has added.
    pub fn recorder(&self) -> &Recorder {
        &self.0
    }

    /// Returns the history.
    ///
    /// # Errors
    /// If records did not fit.
    pub fn history(&self) -> Result<History> {
        self.0.history().map_err(|dropped| anyhow!("{dropped} records did not fit"))
    }

    /// Runs every checker; those in `demanded` must have judged at least five facts. A history that
    /// does not pass is kept in a file.
    ///
    /// # Errors
    /// Returns the violation or the lack of evidence, and the path of the history.
    pub fn judge(&self, quota: Quota, demanded: &[&'static str]) -> Result<Report> {
        let history = self.history()?;
        let mut checkers = everything(punctuality(&history));
        checkers.extend([Box::new(Evidence(quota)) as Box<dyn Checker>, Box::new(Cuts)]);
        let report = judge(&history, &checkers);
        let report = demanded.iter().fold(report, |report, name| report.demand(name, 5));
        if report.is_clean() {
            return Ok(report);
        }
        bail!("{report}\nhistory: {}", keep_history(&self.0)?.display())
    }

    /// Requires that no call failed and that every checker passes.
    ///
    /// # Errors
    /// Those of [`Seen::judge`], or a list of the calls that failed.
    pub fn is_flawless(&self) -> Result<Report> {
        let history = self.history()?;
        let failed = failures(&history);
        anyhow::ensure!(failed.is_empty(), "calls failed: {failed:?}");
        self.judge(Quota::default(), &["witness", "linearizable", "lost"])
    }
}

/// Returns the tolerances for `history`, depending on whether its nodes had wrong clocks.
pub fn punctuality(history: &History) -> Punctuality {
    let name = nemesis::Kind::WrongClocks.to_string();
    let is_it = |record: &Record| matches!(record, Record::Fault(fault) if fault.name == name);
    match history.records.iter().any(is_it) {
        true => PUNCTUALITY_BY_WRONG_CLOCKS,
        // A stalled leader expires nothing. Simulations and campaigns check the tighter limit.
        false if is_test() => Punctuality { late_ms: 15_000, ..PUNCTUALITY },
        false => PUNCTUALITY,
    }
}

/// Writes the history recorded so far to a file, and returns its path.
///
/// # Errors
/// If the file cannot be written, or records did not fit.
pub fn keep_history(recorder: &Recorder) -> Result<PathBuf> {
    let history = recorder.history().map_err(|dropped| anyhow!("{dropped} records dropped"))?;
    let mut text = Vec::new();
    history::write(&history, &mut text)?;
    let name = format!("history-{}-{}.jsonl", std::process::id(), history.seed);
    Ok(keep(&name, &text)?)
}

/// Returns the calls that failed. A follower read that was refused because no replica was fresh
/// enough does not count.
pub fn failures(history: &History) -> Vec<&Operation> {
    let is_bounded = |request: &Request| {
        let (Request::Get { level, .. } | Request::Scan { level, .. }) = request else {
            return false;
        };
        matches!(level, Level::Follower { age_max_ms: Some(_) })
    };
    let missing = |operation: &&Operation| match operation.outcome {
        Outcome::Done(_) => false,
        Outcome::Failed(_) => !is_bounded(&operation.request),
        Outcome::Unknown(_) => true,
    };
    history.operations().filter(missing).collect()
}

/// Sends one read outside of any load, and records it if it was answered; returns whether it was.
pub async fn read_beside(client: Client, recorder: &Recorder, key: String, level: Level) -> bool {
    let process = u32::MAX / 2 + u32::try_from(recorder.unique()).unwrap_or(0);
    let request = Request::Get { key, level };
    let call = recorder.now();
    let outcome = ClientKv::new(client).execute(&request).await;
    let span = (call, recorder.now());
    let is_answered = outcome.answer().is_some();
    if is_answered {
        recorder.ended_at(process, span, request, outcome);
    }
    is_answered
}

/// Returns the number of answered gets in `history` whose level satisfies `is_level`.
pub fn gets_at(history: &History, is_level: impl Fn(Level) -> bool) -> usize {
    let is_one = |operation: &&Operation| {
        let at_level = matches!(&operation.request, Request::Get { level, .. } if is_level(*level));
        at_level && operation.answer().is_some()
    };
    history.operations().filter(is_one).count()
}

/// Records a fault that lasted from `from` until now.
pub fn fault(recorder: &Recorder, name: String, from: u64, installed: bool) {
    let to = recorder.now();
    recorder.push(Record::Fault(history::Fault { name, from, to, installed }));
}

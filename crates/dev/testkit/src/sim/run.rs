//! One simulated run, from start to end. It bootstraps a cluster and starts the clients. It then
//! injects faults for a period called the *storm*, or runs a script instead. Finally it *heals* all
//! faults, reads all data back, and runs the checkers on the clients' history.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{Error, History as Versions, KeyspaceOptions};
use holdfast_model::Splits;
use parking_lot::Mutex;

use super::backups::Backups;
use super::churn::Churn;
use super::cluster::{Cluster, Violation};
use super::etcd::Etcd;
use super::faults::FaultKind;
use super::invariants::Invariants;
use super::ledgers::Ledgers;
use super::load::{KEYSPACE, Load, Outcomes};
use super::nemesis::Nemesis;
use super::offices::Offices;
use super::options::Options;
use super::process::Seeded;
use super::readers::Readers;
use super::slowness::Slowness;
use super::splits::{self, Splitter, Splitting, Stage};
use super::steady::Steady;
use super::trace::Trace;
use super::transactions::Transacting;
use super::turnover::Turnover;
use super::{lost_majority, operator, verdict};
use crate::check;
use crate::history::{Fault, History, Record};

/// Longest time until the cluster is created.
const BOOTSTRAP_MAX: Duration = Duration::from_secs(60);
/// Longest time until everything works again after the last fault.
pub(super) const HEALING_MAX: Duration = Duration::from_secs(60);
/// Deadline of the requests that create the cluster.
const DEADLINE: Duration = Duration::from_secs(4);
/// Stack size of a run's thread in bytes; polls nest deeply in the dev profile.
const STACK_BYTES: usize = 64 << 20;
/// Retention of old versions in the keyspace: short enough that they are compacted during a run.
const HISTORY: Duration = Duration::from_secs(2);
/// Maximum number of attempts to create the cluster, and then the keyspace.
const BOOTSTRAP_TRIES: u32 = 50;
/// Pause between two attempts.
const BOOTSTRAP_PAUSE: Duration = Duration::from_millis(200);

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    pub seed: u64,
    pub options: Options,
    /// The reason why the run failed, if it did.
    pub violation: Option<Violation>,
    /// The trace of the run.
    pub trace: Trace,
    /// The requests and responses of the clients.
    pub history: History,
    /// The verdicts of the checkers; empty if the run did not reach its end.
    pub verdicts: check::Report,
    /// Client requests by outcome.
    pub outcomes: Outcomes,
    /// The number of transactions across ranges that have committed.
    pub commits: usize,
    /// Faults that took effect.
    pub faults: Vec<FaultKind>,
    /// Rare states, and how often the run reached them.
    pub marks: Vec<(&'static str, u64)>,
    /// Simulated time of the run.
    pub elapsed: Duration,
}

/// Runs `seed` with its own [`Options`], on a separate thread.
pub fn run(seed: u64) -> Report {
    run_with(seed, Options::of(seed))
}

/// Runs `seed` with `options`.
///
/// # Panics
/// If the system cannot create a thread.
pub fn run_with(seed: u64, options: Options) -> Report {
    let options = options.loss.map_or(options, |loss| loss.transacting(seed));
    on_thread(move || Storm::begin(seed, options).report())
}

/// Runs `seed` with `options`, and with `script` in place of the storm. The script must leave no
/// process paused; links and machines that are down are repaired after it.
///
/// # Panics
/// If the system cannot create a thread.
pub fn run_scripted(
    seed: u64,
    options: Options,
    script: impl FnOnce(&mut Stage<'_>) -> Result<(), Violation> + Send + 'static,
) -> Report {
    run_boxed(seed, options, Box::new(script))
}

fn run_boxed(seed: u64, options: Options, script: Script) -> Report {
    on_thread(move || Storm { script: Some(script), ..Storm::begin(seed, options) }.report())
}

/// Runs `body` on a thread of its own, as [`Seeded`] requires.
#[allow(clippy::disallowed_methods)] // The runtime's threads have no stack of this size.
pub(super) fn on_thread<T: Send + 'static>(body: impl FnOnce() -> T + Send + 'static) -> T {
    // Not a compile error, because a build of the server may include this crate.
    if cfg!(not(tokio_unstable)) {
        panic!(
            "the simulator was built without `--cfg tokio_unstable`, so a seed would not determine \
             its run; unset RUSTFLAGS, or add that flag to it"
        );
    }
    let thread = std::thread::Builder::new().name("run".into()).stack_size(STACK_BYTES);
    let thread = thread.spawn(body).expect("the system gives a thread");
    thread.join().expect("a run reports its panics")
}

type Script = Box<dyn FnOnce(&mut Stage<'_>) -> Result<(), Violation> + Send>;

/// The state of one run: its fault injector, its optional clients, and its checkers.
struct Storm {
    seed: u64,
    options: Options,
    trace: Trace,
    nemesis: Nemesis,
    invariants: Invariants,
    ledgers: Option<Ledgers>,
    steady: Option<Steady>,
    readers: Option<Readers>,
    backups: Option<Backups>,
    transactions: Option<Transacting>,
    script: Option<Script>,
    splitter: Option<Splitter>,
    history: History,
    verdicts: check::Report,
}

impl Storm {
    fn begin(seed: u64, options: Options) -> Self {
        let Options { faults, calm_max, overlap_max, is_enduring, is_patient, .. } = &options;
        let nemesis = Nemesis::new(seed ^ 0xfa_17, faults, *calm_max, *overlap_max);
        let nemesis = if options.requires_progress() { nemesis.retransmitting() } else { nemesis };
        let nemesis = if *is_enduring { nemesis.enduring() } else { nemesis };
        let nemesis = if *is_patient { nemesis.patient() } else { nemesis };
        let nemesis = if options.waits_for_all { nemesis.waiting_for_all() } else { nemesis };
        let nemesis = if options.has_readers { nemesis.isolating_learners() } else { nemesis };
        let script: Option<Script> = match options.splits {
            Some(Splitting::Under(fault)) => Some(Box::new(move |stage| fault.play(stage, seed))),
            _ if options.has_operator => Some(Box::new(move |stage| operator::play(stage, seed))),
            _ => None,
        };
        Self {
            seed,
            nemesis,
            script,
            splitter: None,
            options,
            trace: Trace::default(),
            invariants: Invariants::default(),
            ledgers: None,
            steady: None,
            readers: None,
            backups: None,
            transactions: None,
            history: History::default(),
            verdicts: check::Report::default(),
        }
    }

    fn report(mut self) -> Report {
        let process = Seeded::new(self.seed);
        let trace = self.trace.clone();
        let panics = super::panics::Panics::on_this_thread();
        let marks = holdfast_env::marks::listen();
        let _squeezing = self.options.is_squeezed.then(|| holdfast_env::squeeze::begin(self.seed));
        let (violation, elapsed, commits) = trace.listen(self.options.is_deep, || {
            let mut cluster = Cluster::new(self.seed, &self.options, trace.clone(), process);
            self.trace.say("", format_args!("seed {}: {:?}", self.seed, self.options));
            let outcome = match self.options.loss {
                Some(loss) => lost_majority::play(&mut cluster, self.seed, loss, &self.options),
                None => self.play(&mut cluster),
            };
            if outcome.is_err() && self.options.splits.is_some() {
                splits::describe(&cluster);
            }
            let (elapsed, commits) = (cluster.elapsed(), cluster.commits());
            // The workload holds a clock, and none may outlive the cluster.
            self.transactions = None;
            (outcome.and(cluster.end()).err(), elapsed, commits)
        });
        let panic = panics.first().map(|panic| Violation(format!("panic: {panic}")));
        let violation = panic.or(violation).or_else(|| self.lack_of_evidence());
        if let Some(violation) = &violation {
            self.trace.say("", format_args!("violation: {violation}"));
        }
        Report {
            seed: self.seed,
            violation,
            outcomes: Outcomes::of(&self.history),
            commits,
            history: self.history,
            verdicts: self.verdicts,
            faults: self.nemesis.struck(),
            marks: marks.counts().into_iter().map(|(mark, n)| (mark.name, n)).collect(),
            elapsed,
            trace: self.trace,
            options: self.options,
        }
    }

    fn lack_of_evidence(&self) -> Option<Violation> {
        let has_storm = !self.options.faults.is_empty() && self.options.kill_in_move.is_none();
        if has_storm && !self.options.is_brief && self.nemesis.struck().is_empty() {
            return Some(Violation("no evidence: no fault was installed".into()));
        }
        None
    }

    fn play(&mut self, cluster: &mut Cluster) -> Result<(), Violation> {
        let has_turnover =
            self.options.spares > 0 && self.script.is_none() && !self.options.has_slowness;
        let mut turnover =
            has_turnover.then(|| Turnover::begin(cluster, self.seed, &self.options, &self.trace));
        let is_audited = self.options.is_audited;
        self.ledgers = is_audited.then(|| Ledgers::install(cluster, self.seed, &self.options));
        let has_slowness = self.options.has_slowness;
        self.steady = has_slowness.then(|| Steady::install(cluster, self.seed, &self.options));
        self.readers = self.options.has_readers.then(|| Readers::install(cluster));
        self.nemesis.prepare_clocks(cluster, self.options.has_extreme_clocks);
        if self.options.has_bootstrap_faults {
            super::bootstrap::disturb(cluster, self.seed);
        }
        // Half of the operators find a keyspace that was created without splits.
        let may_split =
            |splitting: Splitting| !splitting.is_random() || self.seed.is_multiple_of(2);
        let may_split = self.options.has_transactions || self.options.splits.is_some_and(may_split);
        let splits = if may_split { Splits::Manual } else { Splits::Never };
        bootstrap_cluster(cluster, self.options.ranges, splits)?;
        super::bootstrap::recover(cluster)?;
        let load = Load::new(self.seed, &self.options, cluster, &self.trace);
        self.ledgers.as_mut().map_or(Ok(()), |ledgers| ledgers.begin(cluster))?;
        if self.options.has_transactions {
            let clients = Transacting::calmly(cluster, self.seed, &self.options, load.recorder())?;
            self.transactions.insert(clients).begin(cluster);
        }
        load.begin(cluster, self.options.clients);
        let has_churn = self.options.has_churn;
        let names = self.ledgers.as_ref().map(|ledgers| ledgers.names.clone());
        let churn =
            has_churn.then(|| Churn::begin(cluster, self.seed, &self.options, names, &self.trace));
        let has_offices = self.options.has_offices;
        let offices =
            has_offices.then(|| Offices::begin(cluster, self.seed, &self.options, &self.trace));
        let has_etcd = self.options.has_etcd;
        let etcd = has_etcd.then(|| Etcd::begin(cluster, self.seed, &self.options, &self.trace));
        let Options { has_backups, storm, .. } = self.options;
        let workload = self.transactions.as_ref().map(|clients| clients.workload.clone());
        self.backups =
            has_backups.then(|| Backups::begin(cluster, storm, load.recorder(), workload));
        self.splitter = Splitter::begin(cluster, self.seed, &self.options, load.recorder());
        let clients = (&load, churn.as_ref(), offices.as_ref(), etcd.as_ref());
        let outcome = self.work_and_heal(cluster, clients, turnover.as_mut());
        for struck in self.nemesis.times() {
            let nanos = |at: Duration| u64::try_from(at.as_nanos()).unwrap_or(u64::MAX);
            let from = nanos(struck.from);
            let to = nanos(struck.to);
            let name = struck.kind.to_string();
            load.recorder().push(Record::Fault(Fault { name, from, to, installed: true }));
        }
        if let Some(observer) = cluster.splits() {
            let map = splits::newest_map(cluster);
            load.recorder().note_ranges(&map, KEYSPACE, |child| observer.born_at(child));
        }
        let history = load.recorder().history();
        let full = |dropped| Violation(format!("{dropped} records did not fit"));
        match (outcome, history.map_err(full)) {
            (Err(violation), history) => {
                self.history = history.unwrap_or_default();
                Err(violation)
            }
            (Ok(()), history) => {
                self.history = history?;
                self.judge(cluster.commits())
            }
        }
    }

    fn work_and_heal(
        &mut self,
        cluster: &mut Cluster,
        (load, churn, offices, etcd): (&Load, Option<&Churn>, Option<&Offices>, Option<&Etcd>),
        mut turnover: Option<&mut Turnover>,
    ) -> Result<(), Violation> {
        self.readers.iter().for_each(Readers::begin);
        self.disturb(cluster, turnover.as_deref_mut())?;
        self.ledgers.iter().for_each(Ledgers::stop_polling);
        self.heal(cluster)?;
        self.readers.iter().try_for_each(|readers| readers.finish(cluster))?;
        cluster.run_for(self.options.calm_margin())?;
        self.backups.iter().for_each(Backups::stop);
        self.transactions.iter().try_for_each(|clients| clients.finish(cluster))?;
        if let Some(turnover) = &mut turnover {
            turnover.finish(cluster, &mut self.invariants)?;
        }
        if let Some(steady) = &mut self.steady {
            steady.finish(cluster, &mut self.invariants)?;
        }
        self.finish_splits(cluster)?;
        load.finish(cluster, HEALING_MAX)?;
        self.ledgers.as_ref().map_or(Ok(()), |ledgers| ledgers.finish(cluster))?;
        churn.map_or(Ok(()), |churn| churn.finish(cluster, 2 * HEALING_MAX))?;
        offices.map_or(Ok(()), |offices| offices.finish(cluster, 4 * HEALING_MAX))?;
        etcd.map_or(Ok(()), |etcd| etcd.finish(cluster, 4 * HEALING_MAX))?;
        load.audit(cluster, 2 * HEALING_MAX)?;
        self.backups
            .as_ref()
            .map_or(Ok(()), |backups| backups.finish(cluster, 20 * HEALING_MAX))?;
        if self.backups.is_some() {
            self.transactions.iter().try_for_each(|clients| clients.judge(cluster))?;
        }
        self.await_checks(cluster, 3 * HEALING_MAX, |_| true)?;
        let out = self.out(cluster);
        super::remains::settle(cluster, &out)?;
        cluster.await_transactions_but_for(HEALING_MAX, |machine| out[machine])?;
        // Replicas that were behind have applied their splits only now.
        self.finish_splits(cluster)?;
        self.compare(cluster, load)?;
        self.ledgers.as_ref().map_or(Ok(()), |ledgers| ledgers.judge(cluster, &self.options))?;
        // A damaged replica on a reachable node keeps its range awake.
        if self.options.must_rest && !out.contains(&true) {
            super::idle::rest(cluster, !self.options.check_interval.is_zero())?;
        }
        if self.options.has_long_outage && !out.contains(&true) {
            super::liveness::return_after_long_outage(cluster, self.seed)?;
        }
        if super::health::is_due(&self.options) && !out.contains(&true) {
            super::health::compare(cluster, self.seed)?;
        }
        if self.options.repeats_bootstrap && !out.contains(&true) {
            super::bootstrap::repeat_on_wiped_founder(cluster, self.seed)?;
        }
        turnover.map_or(Ok(()), |turnover| turnover.stay_calm(cluster, &mut self.invariants))
    }

    /// Runs the storm, or the script that replaces it.
    fn disturb(
        &mut self,
        cluster: &mut Cluster,
        mut turnover: Option<&mut Turnover>,
    ) -> Result<(), Violation> {
        let Self { nemesis, invariants, ledgers, steady, options, seed, script, .. } = self;
        if let Some(script) = script.take() {
            cluster.run_for(options.calm_margin())?;
            let mut stage = Stage { cluster, invariants, ledgers: ledgers.as_mut() };
            // The panic itself is reported with those of the tasks.
            let played = catch_unwind(AssertUnwindSafe(|| script(&mut stage)));
            played.unwrap_or_else(|_| Err(Violation("the script panicked".into())))?;
        } else if let Some(kill) = options.kill_in_move {
            kill.play(cluster, invariants, *seed)?;
        } else if options.faults.is_empty() {
            cluster.run_for(options.storm)?;
        } else {
            cluster.run_for(options.calm_margin())?;
            ledgers.as_mut().map_or(Ok(()), |ledgers| ledgers.fail_one_node(cluster, *seed))?;
            steady.as_mut().map_or(Ok(()), |steady| steady.play(cluster, invariants))?;
            nemesis.rage(cluster, options.storm, |cluster, nemesis| {
                if let Some(turnover) = &mut turnover {
                    turnover.poll(cluster, nemesis, invariants)?;
                }
                let cluster = &*cluster;
                ledgers.as_mut().map_or(Ok(()), |ledgers| ledgers.poll(cluster))?;
                steady.as_mut().map_or(Ok(()), |steady| steady.poll(cluster))?;
                invariants.poll(cluster, |machine| {
                    nemesis.is_suspect(machine) || cluster.is_excused(machine)
                })
            })?;
        }
        Ok(())
    }

    /// Ends every fault, then waits until all nodes serve.
    fn heal(&mut self, cluster: &mut Cluster) -> Result<(), Violation> {
        cluster.say("everything is healed");
        for machine in (0..cluster.nodes()).filter(|_| self.options.has_slowness) {
            cluster.set_slowness(machine, Slowness::NONE);
        }
        self.nemesis.end(cluster)?;
        // Replicas are replaced and added while the run continues.
        self.await_checks(cluster, HEALING_MAX, |check| !matches!(check, "repairs" | "growth"))
    }

    /// Waits until all nodes pass the readiness checks that `counts` selects.
    fn await_checks(
        &self,
        cluster: &mut Cluster,
        limit: Duration,
        counts: fn(&str) -> bool,
    ) -> Result<(), Violation> {
        let out = self.out(cluster);
        let problem = |cluster: &Cluster| {
            let mut needed = (0..cluster.nodes()).filter(|machine| !out[*machine]);
            needed.find_map(|machine| cluster.unready(machine, counts))
        };
        let is_ready = |cluster: &Cluster| problem(cluster).is_none();
        let healed = cluster.run_until("all nodes are up and ready", limit, is_ready);
        healed.map_err(|Violation(text)| match problem(cluster) {
            Some(problem) => Violation(format!("{text}: {problem}")),
            None => Violation(text),
        })
    }

    /// Stops the operator who splits ranges, and waits until nothing is left of any split.
    fn finish_splits(&mut self, cluster: &mut Cluster) -> Result<(), Violation> {
        if self.options.splits.is_none() {
            return Ok(());
        }
        let out = self.out(cluster);
        // A node that leaves the cluster has had all its replicas moved away.
        let is_whole = match self.splitter.take() {
            Some(splitter) => {
                let is_whole = !(0..cluster.nodes()).any(|m| self.nemesis.is_suspect(m));
                splitter.finish(cluster, is_whole)?;
                is_whole
            }
            None => !out.contains(&true),
        };
        splits::settle(cluster, (&out, is_whole), |cluster| {
            cluster.step()?;
            self.invariants.poll(cluster, |machine| out[machine])
        })
    }

    /// Returns, for each machine, whether it may have lost its data, or is not a member.
    fn out(&self, cluster: &Cluster) -> Vec<bool> {
        let is_out = |machine| self.nemesis.is_suspect(machine) || !cluster.belongs(machine);
        (0..cluster.nodes()).map(is_out).collect()
    }

    /// Checks that all replicas agree once no client writes.
    fn compare(&mut self, cluster: &mut Cluster, load: &Load) -> Result<(), Violation> {
        let out = self.out(cluster);
        cluster.run_until("replicas agree", HEALING_MAX, |cluster| {
            cluster.replicas_agree(|machine| out[machine])
        })?;
        let mut states = 0;
        for state in cluster.states(|machine| out[machine])? {
            self.invariants.compare(&state)?;
            load.recorder().push(Record::StateHash(state));
            states += 1;
        }
        self.invariants.conclude(cluster, |machine| out[machine])?;
        let (elections, equal) = self.invariants.seen();
        cluster
            .say(format_args!("{states} states at the end, {equal} equal, {elections} elections"));
        Ok(())
    }

    fn judge(&mut self, commits: usize) -> Result<(), Violation> {
        self.verdicts = verdict::judge_run(&self.history, &self.options, commits);
        self.trace.say("", format_args!("{}", self.verdicts));
        if self.verdicts.is_clean() {
            return Ok(());
        }
        Err(Violation(self.verdicts.to_string()))
    }
}

/// Waits until all nodes are up, creates a cluster of them, and creates the keyspace.
/// The ranges of `default` never split.
pub(super) fn bootstrap_cluster(
    cluster: &mut Cluster,
    ranges: u32,
    splits: Splits,
) -> Result<(), Violation> {
    cluster.run_until_up()?;
    let founded = Arc::new(Mutex::new(false));
    let done = founded.clone();
    let peers = cluster.peer_addresses();
    let trace = cluster.trace().clone();
    let replicas = cluster.replicas;
    cluster.run_client("founder", DEADLINE, move |client| async move {
        for _ in 0..BOOTSTRAP_TRIES {
            match client.cluster().splits(Splits::Never).init(&peers, replicas).await {
                Ok(founded) => {
                    trace.say("", format_args!("founded {founded:?}"));
                    break;
                }
                Err(error) => trace.say("", format_args!("not founded: {error}")),
            }
            holdfast_runtime::sleep(BOOTSTRAP_PAUSE).await;
        }
        for _ in 0..BOOTSTRAP_TRIES {
            let history = Some(Versions::Duration(HISTORY));
            let options = KeyspaceOptions { ranges, history, ..KeyspaceOptions::default() };
            // A cluster of an older version knows no such setting.
            let admin =
                if splits.may_split() { client.cluster().splits(splits) } else { client.cluster() };
            match admin.create_keyspace_with(KEYSPACE, options).await {
                Ok(_) | Err(Error::AlreadyExists(_)) => {
                    *done.lock() = true;
                    return;
                }
                Err(error) => trace.say("", format_args!("no keyspace yet: {error}")),
            }
            holdfast_runtime::sleep(BOOTSTRAP_PAUSE).await;
        }
    });
    cluster.run_until("the cluster is founded", BOOTSTRAP_MAX, |_| *founded.lock())
}

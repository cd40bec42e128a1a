//! Records the committed logs of a few ranges, with everything that clients observed of them, and
//! [replays](holdfast_checkers::replay) them in a reference model. One such record is a *ledger*.
//!
//! Each range has its own keyspace and a random [mix](Mix) of requests. The first has many kinds of
//! requests and the others few, since some bugs show only if nothing else happens in the range.
//! Their clients run [inside every node](clients), so a node gets requests even while it is
//! partitioned, or does not know yet that it was deposed.
//!
//! In a run with random splits the first range may split once. All its keys then go to the child,
//! and the ledger follows them.

mod clients;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all, join3};
use holdfast_checkers::names::NameHistory;
use holdfast_checkers::replay::mix::Mix;
use holdfast_checkers::replay::{Clocks, Fate, Ledger};
use holdfast_client::{Client, Error, History, KeyspaceOptions};
use holdfast_env::Clock;
use holdfast_env::sim::Random;
use holdfast_gateway::api::ReadLevel;
use holdfast_model::RangeId;
use holdfast_runtime::sleep;
use parking_lot::Mutex;

use super::cluster::{Cluster, Violation};
use super::faults::FaultKind;
use super::laggards::Laggards;
use super::liveness::Liveness;
use super::machine::{Companion, Process};
use super::options::Options;
use super::run::HEALING_MAX;
use super::splits::Splitting;
use crate::check::Verdict;
use clients::Clients;

/// Number of recorded ranges.
const RANGES: usize = 4;
/// Deadline of the requests that create their keyspaces.
const DEADLINE: Duration = Duration::from_secs(4);
/// Pause between two attempts to create a keyspace.
const CREATE_PAUSE: Duration = Duration::from_millis(200);
/// A wall clock that is further than this from true time counts as wrong: half the greatest offset
/// between clocks that agree.
const WALL_ERROR_MAX: Duration = Duration::from_millis(250);
/// One in this many seeds has transactions on intervals, and initial TTLs. No seed that a test
/// replays for its schedule is among them.
const INTERVALS_EVERY: u64 = 7;
/// Clock drift in thousandths, in runs that have it.
const DRIFT_PERMILLE: u32 = 100;

/// A recorded range.
struct Range {
    keyspace: String,
    mix: Mix,
    ledger: Ledger,
    /// Whether it may split.
    may_split: bool,
    /// The child, once it has split.
    child: Option<RangeId>,
}

/// Returns the keyspace of the recorded range with this number.
pub(super) fn keyspace(number: usize) -> String {
    format!("ledger-{number}")
}

/// The state that the clients of all nodes share.
struct Shared {
    ranges: Vec<Range>,
    random: Random,
    clocks: Clocks,
    /// The first violation that a client noticed by itself.
    violation: Option<String>,
    /// Whether quiet phases are over.
    is_closing: bool,
    is_over: bool,
}

/// The recorded ranges of a run, and the other checks that need clients inside the nodes.
pub(super) struct Ledgers {
    // Shared between the tasks of all machines, which never run at the same time.
    shared: Arc<Mutex<Shared>>,
    /// The history of the keyspace name that [`churn`](super::churn) uses.
    pub(super) names: Arc<Mutex<NameHistory>>,
    liveness: Liveness,
    laggards: Laggards,
    /// The machines whose wall clock has been wrong.
    wrong_walls: BTreeSet<usize>,
}

impl Ledgers {
    /// Installs the clients. No node may be up yet.
    pub(super) fn install(cluster: &Cluster, seed: u64, options: &Options) -> Self {
        let mut random = Random::new(seed ^ 0x1ed6_e125);
        let range = |number| {
            let mix = match number + 1 {
                RANGES => Mix::expiring(&mut random, options.is_enduring),
                _ => Mix::draw(&mut random, number == 0, options.is_enduring),
            };
            let has_intervals = number + 1 < RANGES && seed.is_multiple_of(INTERVALS_EVERY);
            let mix = if has_intervals { mix.with_intervals() } else { mix };
            let may_split = number == 0 && options.splits.is_some_and(Splitting::is_random);
            let mix = if may_split { mix.in_upper_half() } else { mix };
            let ledger = Ledger { history: mix.history, ..Ledger::default() };
            Range { keyspace: keyspace(number), mix, ledger, may_split, child: None }
        };
        let ranges = (0..RANGES).map(range).collect();
        let drifts = options.faults.contains(&FaultKind::ClockRate);
        let clocks = Clocks {
            may_stop: !options.trusts_clocks(),
            drift_permille: if drifts { DRIFT_PERMILLE } else { 0 },
            precision: 2 * options.tick + Duration::from_millis(2),
            commit: 2 * (options.network_latency_max + options.disk_latency_max + options.tick),
            ..Clocks::default()
        };
        let shared =
            Shared { ranges, random, clocks, violation: None, is_closing: false, is_over: false };
        let ledgers = Self {
            shared: Arc::new(Mutex::new(shared)),
            names: Arc::default(),
            liveness: Liveness::new(options),
            laggards: Laggards::new(options),
            wrong_walls: BTreeSet::new(),
        };
        cluster.add_companion(&ledgers.companion(cluster, options.has_churn));
        ledgers
    }

    fn companion(&self, cluster: &Cluster, has_churn: bool) -> Companion {
        let clock: Arc<dyn Clock> = Arc::new(cluster.true_clock());
        let shared = self.shared.clone();
        let names = self.names.clone();
        let probes = self.liveness.probes();
        let laggards = self.laggards.clone();
        Arc::new(move |process: Process| {
            let clients = Clients { process, clock: clock.clone(), shared: shared.clone() };
            let names = names.clone();
            let probes = probes.clone();
            let laggards = laggards.clone();
            async move {
                let Clients { process, clock, shared } = &clients;
                shared.lock().clocks.starts.push(clock.monotonic());
                let ranges = join_all((0..RANGES).map(|range| clients.run(range)));
                let visits = async {
                    if has_churn {
                        // A lease is what lets a leader serve longest without a quorum.
                        let may_stop = shared.lock().clocks.may_stop;
                        let level =
                            if may_stop { ReadLevel::Linearizable } else { ReadLevel::Lease };
                        super::churn::visit(process, &**clock, &names, level).await;
                    }
                };
                let probes = join_all(probes.iter().map(|probes| probes.run(process, &**clock)));
                let others = join3(probes, laggards.run(process, &**clock), visits);
                tokio::select! {
                    biased;
                    () = clients.record_logs() => {}
                    _ = join(ranges, others) => {}
                }
            }
            .boxed()
        })
    }

    /// Creates the keyspaces, in a cluster that is bootstrapped.
    pub(super) fn begin(&mut self, cluster: &mut Cluster) -> Result<(), Violation> {
        self.note_wrong_walls(cluster);
        let walls = (0..cluster.nodes()).map(|machine| cluster.clock(machine).wall());
        self.shared.lock().clocks.first_wall = walls.min().unwrap_or_default();
        let keyspace = |range: &Range| (range.keyspace.clone(), range.mix.history);
        let keyspaces: Vec<_> = self.shared.lock().ranges.iter().map(keyspace).collect();
        let created = Arc::new(Mutex::new(false));
        let done = created.clone();
        cluster.run_client("ledgers", DEADLINE, move |client| async move {
            join_all(keyspaces.iter().map(|(name, history)| create(&client, name, *history))).await;
            *done.lock() = true;
        });
        cluster.run_until("the recorded ranges exist", HEALING_MAX, |_| *created.lock())
    }

    /// Runs the phase with a single faulty node, if the seed has one.
    pub(super) fn fail_one_node(
        &mut self,
        cluster: &mut Cluster,
        seed: u64,
    ) -> Result<(), Violation> {
        self.liveness.fail_one_node(cluster, seed, |cluster| self.laggards.poll(cluster))?;
        self.laggards.poll(cluster);
        Ok(())
    }

    /// Checks what can be checked while faults are injected; must be called at every step.
    pub(super) fn poll(&mut self, cluster: &Cluster) -> Result<(), Violation> {
        self.note_wrong_walls(cluster);
        self.laggards.poll(cluster);
        self.liveness.poll(cluster)
    }

    /// Must be called after the last [`Self::poll`].
    pub(super) fn stop_polling(&self) {
        self.laggards.stop_polling();
    }

    fn note_wrong_walls(&mut self, cluster: &Cluster) {
        let now = cluster.true_clock().wall();
        let is_wrong = |machine: &usize| {
            let error = cluster.clock(*machine).wall().abs_diff(now);
            error > WALL_ERROR_MAX && !cluster.brakes(*machine).is_paused()
        };
        self.wrong_walls.extend((0..cluster.nodes()).filter(is_wrong));
    }

    /// Waits until every range has applied another command, which shows its range time after the
    /// faults, then stops the clients.
    pub(super) fn finish(&self, cluster: &mut Cluster) -> Result<(), Violation> {
        let healed = cluster.elapsed();
        self.shared.lock().is_closing = true;
        let has_progress = |range: &Range| {
            let mut recent = range.ledger.proposals.iter().rev().take_while(|p| p.call > healed);
            recent.any(|proposal| matches!(proposal.fate, Fate::Applied { .. }))
        };
        cluster.run_until("every recorded range accepts writes", HEALING_MAX, |_| {
            self.shared.lock().ranges.iter().all(has_progress)
        })?;
        self.shared.lock().is_over = true;
        Ok(())
    }

    /// Compares the whole state of every replica with the replay, and judges all observations.
    pub(super) fn judge(&self, cluster: &Cluster, options: &Options) -> Result<(), Violation> {
        let Shared { ranges, clocks, violation: noticed, .. } = &mut *self.shared.lock();
        // In a larger cluster, the majority of a range is too few nodes to agree.
        clocks.may_disagree = !self.wrong_walls.is_empty() || cluster.nodes() > 3;
        clocks.are_most_walls_wrong = 2 * self.wrong_walls.len() >= options.nodes.min(3);
        let say = |name: &str, verdict: Verdict| {
            let facts = verdict.map_err(|finding| Violation(format!("{name}: {finding}")))?;
            cluster.say(format_args!("{name}: {facts} facts"));
            Ok(())
        };
        for range in ranges {
            cluster.say(format_args!("{}: {}", range.keyspace, range.mix));
            for node in (0..cluster.nodes()).filter_map(|machine| cluster.node(machine)) {
                range.record_log(&node, cluster.elapsed());
                // Entries that came after the clients have stopped may be purged already.
                if range.has_log_of(&node) {
                    range.sample(&node, 0..range.mix.keys);
                }
            }
            say(&range.keyspace, range.ledger.judge(clocks))?;
        }
        say("laggards", self.laggards.judge())?;
        say("names", self.names.lock().judge())?;
        noticed.take().map_or(Ok(()), |text| Err(Violation(text)))
    }
}

/// Creates a keyspace of one range, and retries until it exists.
async fn create(client: &Client, name: &str, history: Duration) {
    let history = Some(History::Duration(history));
    let options = || KeyspaceOptions { ranges: 1, history, ..KeyspaceOptions::default() };
    while let Err(error) = client.cluster().create_keyspace_with(name, options()).await
        && !matches!(error, Error::AlreadyExists(_))
    {
        sleep(CREATE_PAUSE).await;
    }
}

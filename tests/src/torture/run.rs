//! One run: a load of every kind, and some strikes.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use futures_util::future::join3;
use holdfast_client::{Client, Environment, History, Splits};
use holdfast_testkit::Random;
use holdfast_testkit::check::{Quota, Verdict};
use holdfast_testkit::restores::Restores;
use holdfast_testkit::transactions::Transactions;
use holdfast_testkit::workload::Plan;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::sum::RunCounts;
use super::{hashes, transactions};
use crate::cluster::Cluster;
use crate::load::{DEMANDED, Load, Seen, failures, fault, keep_history};
use crate::nemesis::{Field, Kind, Nemesis};
use crate::noise::Noise;
use crate::splits::SPLITS_LIMIT;

/// Number of ranges of the load, before any split.
pub(super) const RANGES: u32 = 4;
/// Deadline of each request.
pub(super) const DEADLINE: Duration = Duration::from_secs(10);
/// Deadline for creating and dropping keyspaces.
pub(super) const ADMIN_DEADLINE: Duration = Duration::from_secs(60);
/// Time without a nemesis before each strike, and after the last one.
const CALM: Duration = Duration::from_millis(1_500);
/// Interval between the steps of a nemesis.
const STEP: Duration = Duration::from_millis(250);
/// Time between the starts of a strike's two nemeses.
const STAGGER: Duration = Duration::from_millis(400);
/// Retention of old versions in the load's keyspace, short enough that watches and retries meet
/// compacted history.
const HISTORY: Duration = Duration::from_secs(2);
/// Number of clients that write to the keyspace while it is dropped at the end …
const WRITERS: usize = 4;
/// … with values of this size …
const NOISE_BYTES: usize = 48 << 10;
/// … for this long before the drop.
const NOISE: Duration = Duration::from_secs(2);
/// Minimum number of answered operations in every run.
const ANSWERED_MIN: usize = 300;
/// Number of changes that must be acknowledged while a strike stands that leaves a majority …
const CHANGES_IN_STRIKE: usize = 10;
/// … and after every strike.
const CHANGES_AFTER_STRIKE: usize = 50;
/// Maximum number of operations of each client of the load: several times what it does until the
/// end of a run.
const OPERATIONS_MAX: u32 = 6_000;
/// Longest pause of a client between two operations.
const PAUSE_MAX: Duration = Duration::from_millis(25);
/// Number of these that each strike adds in which nodes come and go. It takes minutes, and the
/// checkers must still be able to hold the history.
const PAUSES_PER_TURNOVER: u32 = 4;
/// Time between the cuts of the backup schedule, in longest pauses of a client.
const PAUSES_PER_CUT: u32 = 80;
/// Longest pause between two transactions across ranges, likewise.
const PAUSES_PER_TRANSACTION: u32 = 4;
/// The first cluster version with backups.
pub(super) const BACKUPS_VERSION: u32 = 5;

/// One nemesis, or two at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Strike {
    /// The kinds of the nemeses.
    pub kinds: Vec<Kind>,
}

impl Strike {
    /// Whether a node permanently loses its data.
    pub fn is_destructive(&self) -> bool {
        self.kinds.iter().any(|kind| kind.is_destructive())
    }

    /// Whether ranges split.
    pub fn has_splits(&self) -> bool {
        self.kinds.iter().any(|kind| kind.is_split())
    }

    /// Whether it needs a cluster of a single node.
    pub fn needs_single_node(&self) -> bool {
        self.kinds.contains(&Kind::GrowFromOne)
    }

    /// Whether more than half of `size` nodes can go on working together.
    fn leaves_majority(&self, size: usize) -> bool {
        let struck: usize = self.kinds.iter().map(|kind| kind.struck_max(size)).sum();
        struck * 2 < size
    }
}

impl fmt::Display for Strike {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self.kinds.iter().map(ToString::to_string).collect();
        write!(f, "{}", names.join(" + "))
    }
}

/// Returns a load like that of a busy service, with every kind of work that the checkers can judge.
/// It outlasts `strikes`.
fn plan(seed: u64, strikes: &[Strike]) -> Plan {
    let is_turnover = |strike: &&Strike| strike.kinds.iter().any(|kind| kind.is_turnover());
    let turnovers = strikes.iter().filter(is_turnover).map(|_| PAUSES_PER_TURNOVER);
    // Every kill in a split is followed by a wait for the restarted node.
    let kills = strikes.iter().filter(|strike| strike.kinds.contains(&Kind::KillInSplit));
    let turnovers = turnovers.chain(kills.map(|_| 1));
    Plan {
        operations: OPERATIONS_MAX,
        watchers: 15,
        keys: 6,
        pause_max: PAUSE_MAX * (1 + turnovers.sum::<u32>()),
        ..Plan::new(seed, "t/")
    }
}

/// Returns the handle that creates the keyspace of a load. Only if it `splits`, the request has a
/// setting that older versions do not know.
pub(super) fn creator(admin: &Client, splits: bool) -> holdfast_client::Cluster {
    if splits { admin.cluster().splits(Splits::Manual) } else { admin.cluster() }
}

/// Runs a load on `cluster`, in a keyspace of its own, with one of `strikes` after the other for
/// `stand` each; then runs every checker.
///
/// # Errors
/// If a checker found something, a nemesis was not proven, or the cluster does not recover.
pub async fn run(
    cluster: &mut Cluster,
    seed: u64,
    strikes: &[Strike],
    stand: Duration,
) -> Result<RunCounts> {
    let keyspace = format!("torture-{seed:x}");
    let admin = cluster.client().await?.with_deadline(ADMIN_DEADLINE)?;
    let history = Some(History::Duration(HISTORY));
    // With a replica on every node, a majority of nodes is also a majority of replicas. A single
    // node is about to become three.
    let replicas = u32::try_from(cluster.size().max(3))?;
    let has_transactions = transactions::are_due(cluster, seed).await?;
    let creator = creator(&admin, has_transactions || strikes.iter().any(Strike::has_splits));
    creator.create_keyspace(&keyspace, RANGES, replicas, history).await?;
    let client = admin.keyspace(&keyspace).with_deadline(DEADLINE)?;
    let load = Load::start(&client, plan(seed, strikes));
    let (recorder, workload) = (load.recorder().clone(), load.workload().clone());
    let pause_max = plan(seed, strikes).pause_max * PAUSES_PER_TRANSACTION;
    let across = match has_transactions {
        true => Some(transactions::open(cluster, &client, seed, pause_max, &recorder).await?),
        false => None,
    };
    let (counts, lost) = match stricken(cluster, &client, load, across, strikes, stand).await {
        Ok(seen) => seen,
        Err(error) => {
            // The load must not continue while the next cluster is tortured.
            workload.finish();
            workload.stop();
            let place = keep_history(&recorder).map_or_else(
                |why| format!("no history: {why}"),
                |path| format!("history: {}", path.display()),
            );
            return Err(error.context(place));
        }
    };
    // Nodes of the released version may end if a keyspace is dropped while clients write to it.
    let is_quiet = (1..=cluster.size()).any(|i| cluster.node(i).is_other_version());
    let noise = Noise::start(&client, if is_quiet { 0 } else { WRITERS }, NOISE_BYTES);
    if !is_quiet {
        Noise::has_begun(&client).await?;
    }
    sleep(if is_quiet { Duration::ZERO } else { NOISE }).await;
    admin.cluster().drop_keyspace(&keyspace).await.context("dropping the keyspace")?;
    let written = noise.ended().await?;
    ensure!(written > 0 || is_quiet, "no evidence: nothing was written before the drop");
    cluster.healthy_but_for(lost).await.context("after dropping the keyspace")?;
    Ok(counts)
}

/// Performs the run itself; also returns the node that has permanently lost its data, if there is
/// one.
async fn stricken(
    cluster: &mut Cluster,
    client: &Client,
    load: Load,
    across: Option<Transactions>,
    strikes: &[Strike],
    stand: Duration,
) -> Result<(RunCounts, Option<usize>)> {
    let seed = load.seed();
    let mut field = Field::new(cluster, client.clone(), Random::new(seed));
    let has_backups = field.cluster.status(1).await?.cluster_version >= BACKUPS_VERSION;
    let restores = Restores::new(client, &Environment::default(), load.recorder());
    let restores = restores.with_transactions(across.clone());
    let stop = Notify::new();
    let period = plan(seed, strikes).pause_max * PAUSES_PER_CUT;
    let backups = async {
        if has_backups { restores.back_up(period, stop.notified()).await } else { Ok(()) }
    };
    let faults = async {
        let proofs = strike_all(&mut field, &load, strikes, stand).await;
        stop.notify_one();
        across.iter().for_each(Transactions::stop);
        proofs
    };
    let transacting = async {
        if let Some(across) = &across {
            across.run(std::slice::from_ref(client)).await;
        }
    };
    let (proofs, backed_up, ()) = join3(faults, backups, transacting).await;
    let proofs = proofs?;
    backed_up.map_err(|why| anyhow!("backups: {why}"))?;
    let lost = field.is_weak_lost.then_some(field.weak);
    let seen = load.stop().await?;
    if let Some(across) = &across {
        across.conclude(client).await;
    }
    if has_backups {
        let cuts = restores.check_every_cut().await.map_err(|why| anyhow!("restores: {why}"))?;
        ensure!(cuts >= 2, "no evidence: {cuts} cuts were restored");
    }
    let (turnovers, splits) = (field.turnovers, field.splits);
    if strikes.iter().any(Strike::has_splits) {
        cluster.splits_finished(client, lost, SPLITS_LIMIT).await.context("at the end")?;
    }
    let hashes = hashes::take(cluster, client.keyspace_name(), seen.recorder(), lost).await;
    let hashes = hashes.context("hashes of replicas")?;
    ensure!(hashes >= RANGES as usize * 2, "no evidence: {hashes} hashes of {RANGES} ranges");
    let quota = quota(proofs.len());
    // On a blocking thread, because the checkers' searches take long.
    let judged = tokio::task::spawn_blocking(move || -> Result<_> {
        Ok((seen.history()?, judge(&seen, across.as_ref(), quota)?))
    });
    let (history, judged) = judged.await??;
    let pairs = judged.get("hashes").copied().unwrap_or(0);
    ensure!(pairs >= RANGES as usize, "no evidence: {pairs} pairs of replicas compared");
    let counts = RunCounts {
        operations: history.operations().filter(|o| o.answer().is_some()).count(),
        events: history.batches().map(|batch| batch.events.len()).sum(),
        failed: failures(&history).into_iter().map(|call| format!("{call:?}")).collect(),
        proofs,
        turnovers,
        splits,
        judged,
    };
    Ok((counts, lost))
}

/// Runs every checker, and returns the number of facts that each has judged.
fn judge(
    seen: &Seen,
    across: Option<&Transactions>,
    quota: Quota,
) -> Result<BTreeMap<&'static str, usize>> {
    let demanded = DEMANDED.into_iter().filter(|name| across.is_none() || *name != "revisions");
    let report = seen.judge(quota, &Vec::from_iter(demanded))?;
    let facts = |(name, verdict): &(&'static str, Verdict)| Some((*name, *verdict.as_ref().ok()?));
    let across = across.map(transactions::judge).transpose()?;
    Ok(report.verdicts.iter().filter_map(facts).chain(across.into_iter().flatten()).collect())
}

/// Performs the strikes one after the other, and returns the proofs of their nemeses.
pub(super) async fn strike_all(
    field: &mut Field<'_>,
    load: &Load,
    strikes: &[Strike],
    stand: Duration,
) -> Result<Vec<String>> {
    let mut proofs = Vec::new();
    for strike in strikes {
        sleep(CALM).await;
        proofs.extend(struck(field, load, strike, stand).await.context(strike.to_string())?);
        let lost = field.is_weak_lost.then_some(field.weak);
        field.cluster.healthy_but_for(lost).await.with_context(|| format!("after {strike}"))?;
        let used = load.acknowledges(CHANGES_AFTER_STRIKE).await;
        used.with_context(|| format!("after {strike}"))?;
    }
    sleep(CALM).await;
    Ok(proofs)
}

/// Returns the evidence that a run with this many nemeses must provide.
pub(super) fn quota(nemeses: usize) -> Quota {
    Quota {
        answered_min: ANSWERED_MIN,
        // Clients of a cluster without a majority fail quickly and retry at once, so many calls
        // fail.
        answered_percent_min: 20,
        faults_min: nemeses,
        events_min: ANSWERED_MIN,
        ..Quota::default()
    }
}

/// Performs one strike, from its start until the last nemesis has healed.
async fn struck(
    field: &mut Field<'_>,
    load: &Load,
    strike: &Strike,
    stand: Duration,
) -> Result<Vec<String>> {
    let mut standing: Vec<(Kind, u64, Box<dyn Nemesis>)> = Vec::new();
    field.is_weak_reserved = strike.is_destructive();
    let mut kinds = strike.kinds.clone();
    kinds.sort_by_key(|kind| std::cmp::Reverse(kind.family()));
    for kind in kinds {
        if !standing.is_empty() {
            sleep(STAGGER).await;
        }
        let (from, mut nemesis) = (load.recorder().now(), kind.nemesis());
        nemesis.install(field).await.with_context(|| format!("{kind} cannot be installed"))?;
        standing.push((kind, from, nemesis));
    }
    // A nemesis may have added nodes.
    field.has_majority = strike.leaves_majority(field.cluster.size());
    let end = Instant::now() + stand;
    while Instant::now() < end {
        sleep(STEP).await;
        for (kind, _, nemesis) in &mut standing {
            nemesis.step(field).await.with_context(|| format!("{kind} does not go on"))?;
        }
    }
    if field.has_majority {
        load.acknowledges(CHANGES_IN_STRIKE).await.context("a majority of nodes is there")?;
    }
    let mut proofs = Vec::new();
    for (kind, from, mut nemesis) in standing.into_iter().rev() {
        let proof = nemesis.heal(field).await.with_context(|| format!("{kind} does not heal"))?;
        fault(load.recorder(), kind.to_string(), from, proof.installed);
        if !proof.installed {
            println!("    {kind} had no effect: {}", proof.words);
        }
        proofs.push(format!("{kind}: {}", proof.words));
    }
    Ok(proofs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strike(kinds: &[Kind]) -> Strike {
        Strike { kinds: kinds.to_vec() }
    }

    #[test]
    fn the_load_outlasts_strikes_in_which_nodes_come_and_go() {
        let strikes = [
            strike(&[Kind::Pause]),
            strike(&[Kind::DrainNode, Kind::Delay]),
            strike(&[Kind::MoveReplicas]),
        ];
        for (count, seconds) in [(1, 60), (2, 300), (3, 600)] {
            let plan = plan(1, &strikes[..count]);
            let pauses = plan.pause_max / 2 * plan.operations;
            assert!(pauses > Duration::from_secs(seconds), "{count} strikes: {pauses:?}");
        }
    }

    #[test]
    fn writes_must_go_on_if_the_nemeses_together_leave_a_majority() {
        let of = |size, kinds: &[Kind]| strike(kinds).leaves_majority(size);
        assert!(of(3, &[Kind::Pause, Kind::Delay]));
        assert!(!of(3, &[Kind::Pause, Kind::Isolate]));
        assert!(of(5, &[Kind::Pause, Kind::Isolate]));
        assert!(!of(5, &[Kind::KillAll]));
        assert!(of(3, &[Kind::Halves]));
        assert!(of(3, &[Kind::GrowFromOne]) && !of(3, &[Kind::GrowFromOne, Kind::Pause]));
        assert!(!of(4, &[Kind::MoveReplicas, Kind::Halves]), "two on each side");
    }
}

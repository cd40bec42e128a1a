//! One run whose load goes through an SDK's driver.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use holdfast_client::{Client, History};
use holdfast_testkit::Random;
use holdfast_testkit::check::{Evidence, Verdict, judge};
use holdfast_testkit::history::{self, Output};
use holdfast_testkit::workload::{self, Plan};

use super::run::{ADMIN_DEADLINE, DEADLINE, RANGES, Strike, creator, quota, strike_all};
use super::sum::RunCounts;
use crate::cluster::Cluster;
use crate::load::{Load, failures, keep_history, punctuality};
use crate::nemesis::{Field, Kind};
use crate::sdk::{Contest, Fault, Pair, Sdk, checkers};
use crate::splits::{SPLITS_LIMIT, request_split};
use crate::wait::eventually;

/// Retention of old versions: longer than any fault, so that every watch can be resumed.
const HISTORY: Duration = Duration::from_secs(600);
/// Number of increments that each driver must have acknowledged before the first fault …
const INCREMENTS_MIN: usize = 40;
/// … within this time.
const START_LIMIT: Duration = Duration::from_secs(60);
/// Number of splits that are requested with each fault of an SDK, if it has any.
const SPLITS_PER_FAULT: usize = 2;
/// Number of ranges of the keyspace for guarded writes, before any split.
const GUARDED_RANGES: u32 = 2;
/// Minimum number of lock grants in every run.
const GRANTS_MIN: usize = 5;
/// Minimum number of facts that each checker must judge.
const FACTS_MIN: usize = 5;

/// Returns the nemeses that an SDK can notice: those of processes, the network, leaders and splits.
/// Wrong clocks are missing, because an SDK's verdict on a lock relies on the rate of the
/// cluster's.
pub(super) fn kinds() -> Vec<Kind> {
    let fits = |kind: &Kind| (kind.family() <= 2 || kind.is_split()) && *kind != Kind::WrongClocks;
    Kind::ALL.into_iter().filter(fits).collect()
}

fn plan(seed: u64) -> Plan {
    let mut kinds = workload::Kind::ALL.to_vec();
    kinds.retain(|kind| *kind != workload::Kind::Followers);
    Plan {
        kinds,
        // The load must outlast the run, which stops it.
        operations: 100_000,
        watchers: 6,
        keys: 6,
        pause_max: Duration::from_millis(60),
        ttl: Duration::from_secs(2),
        trusts_clocks: false,
        ..Plan::new(seed, "t/")
    }
}

/// Runs a load through two drivers of `sdk`, and guarded writes through two more, each in a
/// keyspace of its own. Injects the SDK's faults and then `strikes`, for `stand` each, and runs the
/// checkers.
///
/// # Errors
/// If a check found something, a fault was not proven, or a driver or the cluster does not recover.
pub async fn run_sdk(
    cluster: &mut Cluster,
    sdk: &Sdk,
    seed: u64,
    strikes: &[Strike],
    stand: Duration,
) -> Result<RunCounts> {
    let keyspace = format!("torture-{seed:x}");
    let admin = cluster.client().await?.with_deadline(ADMIN_DEADLINE)?;
    let (replicas, history) = (u32::try_from(cluster.size())?, Some(History::Duration(HISTORY)));
    let creator = creator(&admin, sdk.has_splits || strikes.iter().any(Strike::has_splits));
    creator.create_keyspace(&keyspace, RANGES, replicas, history).await?;
    let client = admin.keyspace(&keyspace).with_deadline(DEADLINE)?;
    // The client's map must know the keyspace, because it supplies the range of every key.
    client.get("map").await?;
    let pair = Pair::start(sdk, cluster, &client, DEADLINE).await?;
    // The checkers of the load account for every revision of its ranges.
    let guarded = admin.keyspace(&format!("{keyspace}-guarded"));
    creator.create_keyspace(guarded.keyspace_name(), GUARDED_RANGES, replicas, history).await?;
    let contest = Contest::start(sdk, cluster, &pair, &guarded, seed).await?;
    let load = Load::through(&client, plan(seed), pair.stores());
    let (recorder, workload) = (load.recorder().clone(), load.workload().clone());
    let run = Run { sdk, pair: &pair, guarded: &guarded, strikes, stand };
    let counts = run.perform(cluster, &client, load, contest).await.map_err(|error| {
        // The load must not continue while the next cluster is tortured.
        workload.finish();
        workload.stop();
        let place = keep_history(&recorder).map(|path| path.display().to_string());
        let place = place.unwrap_or_else(|why| format!("none ({why})"));
        let (problems, logs) = (pair.problems(), pair.log_tails());
        anyhow!("{error:#}\nproblems of the drivers: {problems:?}{logs}\nhistory: {place}")
    })?;
    drop(pair);
    for keyspace in [keyspace.as_str(), guarded.keyspace_name()] {
        admin.cluster().drop_keyspace(keyspace).await.context("dropping the keyspace")?;
    }
    cluster.healthy().await.context("after dropping the keyspace")?;
    Ok(counts)
}

struct Run<'a> {
    sdk: &'a Sdk,
    pair: &'a Pair,
    /// A client for the keyspace of the guarded writes.
    guarded: &'a Client,
    strikes: &'a [Strike],
    stand: Duration,
}

impl Run<'_> {
    async fn perform(
        &self,
        cluster: &mut Cluster,
        client: &Client,
        load: Load,
        contest: Contest,
    ) -> Result<RunCounts> {
        let started = eventually(START_LIMIT, async || {
            let count = self.pair.increments_min();
            ensure!(count >= INCREMENTS_MIN, "a driver has acknowledged only {count} increments");
            Ok(())
        });
        started.await?;
        let mut field = Field::new(cluster, client.clone(), Random::new(load.seed()));
        let mut proofs = Vec::new();
        // A run with splits also has them during the faults that are aimed at a driver.
        let has_splits = self.sdk.has_splits || self.strikes.iter().any(Strike::has_splits);
        for fault in &self.sdk.faults {
            let splitting = [client; SPLITS_PER_FAULT].into_iter().chain([self.guarded]);
            for client in splitting.filter(|_| has_splits) {
                let pick = field.random.u64();
                eventually(START_LIMIT, async || request_split(client, pick).await).await?;
            }
            let proof = fault.inject(&mut field, self.pair, &load, self.stand).await;
            proofs.push(proof.context(fault.to_string())?);
        }
        proofs.extend(strike_all(&mut field, &load, self.strikes, self.stand).await?);
        let mut splits = field.splits;
        if has_splits {
            let ranges = cluster.splits_finished(client, None, SPLITS_LIMIT).await?;
            splits.finished = ranges.saturating_sub(RANGES as usize);
            ensure!(splits.finished > 0, "no evidence: no range has split");
            cluster.splits_finished(self.guarded, None, SPLITS_LIMIT).await?;
        }
        let guards = contest.stop().await.context("guarded writes")?;
        let history = load.stop().await?.history()?;
        let losses = self.pair.judge_holders().await?;
        // On a blocking thread, because the checkers' searches take long.
        let counts = tokio::task::spawn_blocking(move || judged(&history, proofs, guards));
        let mut counts = counts.await??;
        ensure!(self.pair.problems().is_empty(), "a driver misbehaved");
        // A paused driver loses a lock and a lease.
        let losses_min = if self.sdk.faults.contains(&Fault::PauseDriver) { 2 } else { 0 };
        ensure!(losses >= losses_min, "no evidence: {losses} lost locks and leases");
        counts.judged.insert("holders", losses);
        Ok(RunCounts { splits, ..counts })
    }
}

/// Runs the checkers on the history of a run whose faults have these proofs. `guards` is the
/// verdict on its guarded writes.
fn judged(history: &history::History, proofs: Vec<String>, guards: Verdict) -> Result<RunCounts> {
    let mut checkers = checkers(punctuality(history));
    checkers.push(Box::new(Evidence(quota(proofs.len()))));
    let mut report = judge(history, &checkers);
    report.verdicts.push(("guards", guards));
    let report = report.demand("guards", FACTS_MIN);
    let report = checkers.iter().fold(report, |report, one| report.demand(one.name(), FACTS_MIN));
    ensure!(report.is_clean(), "{report}");
    let answers = || history.operations().filter_map(|operation| operation.answer());
    let grants = answers().filter(|answer| matches!(answer.output, Output::Locked(_))).count();
    ensure!(grants >= GRANTS_MIN, "no evidence: {grants} lock grants");
    let facts = report.verdicts.into_iter().map(|(name, facts)| (name, facts.unwrap_or(0)));
    Ok(RunCounts {
        operations: answers().count(),
        events: history.batches().map(|batch| batch.events.len()).sum(),
        failed: failures(history).into_iter().map(|call| format!("{call:?}")).collect(),
        proofs,
        judged: facts.collect::<BTreeMap<_, _>>(),
        ..RunCounts::default()
    })
}

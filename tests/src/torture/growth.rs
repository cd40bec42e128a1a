//! One range that is split into many, under a load of every kind.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, SplitChanges, Splits};
use holdfast_testkit::check::Quota;
use holdfast_testkit::workload::Plan;

use super::hashes;
use super::run::ADMIN_DEADLINE;
use crate::cluster::Cluster;
use crate::load::{DEMANDED, Load, failures};
use crate::splits::{SPLITS_LIMIT, alter_splits, split_into};

/// Longest time for all splits. It is generous, so that a missed target is still measured.
const LIMIT: Duration = Duration::from_secs(600);
/// Number of changes that must be acknowledged before the first split, and after the last one.
const CHANGES: usize = 150;
/// Shortest time of the load from the first split on, so that keys, leases and locks expire.
const LOAD_MIN: Duration = Duration::from_secs(8);

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Growth {
    /// The seed of the load.
    pub seed: u64,
    /// The number of ranges at the end, at least 8.
    pub ranges: u32,
    /// Deadline of each request.
    pub deadline: Duration,
    /// Whether the leader of the first range is killed and restarted while ranges split.
    pub has_kill: bool,
}

/// The result of a run in which no checker has found anything.
#[derive(Clone, Debug)]
pub struct Grown {
    /// Time from the request until the map had all ranges.
    pub took: Duration,
    /// Number of operations that got a response.
    pub operations: usize,
    /// The operations that failed, or whose outcome is unknown.
    pub failed: Vec<String>,
}

impl Growth {
    /// Creates a keyspace with one range, and splits it under load. Then runs every checker.
    ///
    /// # Errors
    /// If a checker found something, or the splits do not finish.
    pub async fn run(self, cluster: &mut Cluster) -> Result<Grown> {
        let keyspace = format!("growth-{:x}", self.seed);
        let admin = cluster.client().await?.with_deadline(ADMIN_DEADLINE)?.keyspace(&keyspace);
        admin.cluster().splits(Splits::Manual).create_keyspace(&keyspace, 1, 0, None).await?;
        let plan = Plan {
            // The load must outlast the run, which stops it.
            operations: 100_000,
            watchers: 6,
            keys: 6,
            pause_max: Duration::from_millis(50),
            ..Plan::new(self.seed, "t/")
        };
        let load = Load::start(&admin.with_deadline(self.deadline)?, plan);
        let took = self.split(cluster, &admin, &load).await.inspect_err(|_| {
            // The load must not continue during the next run.
            load.workload().finish();
            load.workload().stop();
        })?;
        let seen = load.stop().await?;
        let ranges = cluster.splits_finished(&admin, None, SPLITS_LIMIT).await?;
        ensure!(ranges == self.ranges as usize, "{ranges} ranges instead of {}", self.ranges);
        cluster.healthy().await?;
        let hashes = hashes::take(cluster, &keyspace, seen.recorder(), None).await;
        let hashes = hashes.context("hashes of replicas")?;
        ensure!(hashes >= 2 * ranges, "no evidence: {hashes} hashes of {ranges} ranges");
        // On a blocking thread, because the checkers' searches take long.
        let judged = tokio::task::spawn_blocking(move || {
            seen.judge(Quota { events_min: CHANGES, ..Quota::default() }, &DEMANDED)?;
            seen.history()
        });
        let history = judged.await??;
        Ok(Grown {
            took,
            operations: history.operations().filter(|one| one.answer().is_some()).count(),
            failed: failures(&history).into_iter().map(|one| format!("{one:?}")).collect(),
        })
    }

    /// Splits the keyspace of `admin`, and returns how long that took.
    async fn split(self, cluster: &mut Cluster, admin: &Client, load: &Load) -> Result<Duration> {
        load.acknowledges(CHANGES).await?;
        let begun = Instant::now();
        if self.has_kill {
            let (leader, _) = cluster.leader_of(admin, "t/").await?;
            split_into(admin, self.ranges / 4, LIMIT).await?;
            let all = SplitChanges { ranges: Some(self.ranges), ..SplitChanges::default() };
            alter_splits(admin, all).await?;
            let is_splitting = async || {
                let splits = cluster.moves().await?.splits;
                let ranges = admin.cluster().map().await?.ranges_of(admin.keyspace_name())?.len();
                ensure!(!splits.is_empty() || ranges > self.ranges as usize / 4, "no split yet");
                Ok(())
            };
            crate::eventually(SPLITS_LIMIT, is_splitting).await?;
            cluster.node_mut(leader).kill()?;
            cluster.node_mut(leader).start()?;
        }
        split_into(admin, self.ranges, LIMIT).await?;
        let took = begun.elapsed();
        tokio::time::sleep(LOAD_MIN.saturating_sub(took)).await;
        load.acknowledges(CHANGES).await?;
        Ok(took)
    }
}

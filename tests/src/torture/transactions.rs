//! Transactions across ranges beside the load of a run. From cluster version 7, they include
//! compares of prefixes, and leases on keys of other ranges.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use holdfast_client::Client;
use holdfast_testkit::history::Recorder;
use holdfast_testkit::transactions::{Plan, Transactions};

use crate::cluster::Cluster;

/// The first cluster version with transactions across ranges.
const VERSION: u32 = 6;
/// One in this many runs has none, because they keep the checker `revisions` from counting.
const WITHOUT_EVERY: u64 = 4;
/// The minimum numbers of responses, of views of the bank, and of reads of keys with leases.
const FACTS_MIN: [usize; 3] = [10, 3, 1];

/// Whether the run with this seed has transactions.
pub(super) async fn are_due(cluster: &Cluster, seed: u64) -> Result<bool> {
    Ok(are_supported(cluster).await? && !seed.is_multiple_of(WITHOUT_EVERY))
}

/// Whether the cluster version has transactions across ranges.
pub(super) async fn are_supported(cluster: &Cluster) -> Result<bool> {
    Ok(cluster.status(1).await?.cluster_version >= VERSION)
}

/// Prepares the workload in the keyspace of `client`.
pub(super) async fn open(
    cluster: &Cluster,
    client: &Client,
    seed: u64,
    pause_max: Duration,
    recorder: &Recorder,
) -> Result<Transactions> {
    let cluster_version = cluster.status(1).await?.cluster_version;
    let plan =
        Plan { seed, pause_max, trusts_clocks: true, has_erratic_clocks: false, cluster_version };
    let transactions = Transactions::new(plan, recorder);
    transactions.open(client).await;
    Ok(transactions)
}

/// Returns the numbers of facts by checker.
pub(super) fn judge(transactions: &Transactions) -> Result<Vec<(&'static str, usize)>> {
    let explain = |why| anyhow!("{why}\n{}", transactions.rejected().join("\n"));
    let judged = transactions.judge().map_err(explain)?;
    let is_enough = judged.iter().zip(FACTS_MIN).all(|((_, facts), min)| *facts >= min);
    ensure!(is_enough, "no evidence: {judged:?}");
    Ok(judged)
}

//! Keyspaces that are dropped while clients write to them, and must leave no files behind.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::Figure;
use crate::cluster::{Cluster, Options};
use crate::noise::Noise;
use crate::wait::eventually;

/// Number of rounds at full scale.
const ROUNDS: u64 = 200;
/// Longest time until the directories of a dropped keyspace are gone.
const LIMIT: Duration = Duration::from_secs(10);
const VALUE_BYTES: usize = 100_000;
const WRITERS: usize = 8;
/// Memtables of 1 MiB cause many flushes and compactions in each round.
const MEMTABLE: &str = "engine.memtable_bytes=1048576";

/// Returns the replica directories of all nodes.
fn directories(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for node in 1..=cluster.size() {
        for entry in std::fs::read_dir(cluster.node(node).data().join("ranges"))? {
            found.insert(format!("node {node}: {}", entry?.file_name().display()));
        }
    }
    Ok(found)
}

/// Drops `rounds` keyspaces under load; returns the longest time until their directories were gone.
///
/// # Errors
/// If a node ended, a directory remained, or nothing was written.
pub async fn drops(cluster: &mut Cluster, rounds: u64) -> Result<Duration> {
    let client = cluster.client().await?.with_deadline(Duration::from_secs(5))?;
    let before = directories(cluster)?;
    let mut longest = Duration::ZERO;
    for round in 0..rounds {
        let name = format!("load-{round}");
        let created = cluster.cli().run(&format!("keyspace create {name} --ranges 4"))?;
        created.expect_code(0)?;
        let noise = Noise::start(&client.keyspace(&name), WRITERS, VALUE_BYTES);
        Noise::has_begun(&client.keyspace(&name)).await?;
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.cli().run(&format!("keyspace drop {name} --yes"))?.expect_code(0)?;
        let dropped = Instant::now();
        ensure!(noise.ended().await? > 0, "round {round}: nothing was written");
        let gone = eventually(LIMIT, async || {
            let left = directories(cluster)?;
            ensure!(left == before, "left: {:?}", left.difference(&before));
            Ok(())
        });
        gone.await?;
        longest = longest.max(dropped.elapsed());
        for node in 1..=cluster.size() {
            ensure!(cluster.node_mut(node).is_running(), "round {round}: node {node} ended");
        }
    }
    cluster.healthy().await?;
    Ok(longest)
}

pub(super) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let rounds = (ROUNDS * scale / 100).max(1);
    let mut cluster = Cluster::start(&Options::nodes(3).set(MEMTABLE)).await?;
    let longest = drops(&mut cluster, rounds).await?;
    let what = format!("{rounds} keyspaces dropped under load, files of each gone within");
    Ok(vec![Figure::seconds(what, longest, LIMIT)])
}

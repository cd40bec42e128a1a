//! A range with data is split into many while a node joins: the bytes read, and the disk usage.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, SplitChanges, Splits};

use super::disks::{Disk, watching};
use super::fill;
use super::rewrite::DISK_MAX;
use crate::cluster::{Cluster, Options};
use crate::figure::Figure;
use crate::report::Report;
use crate::splits::{alter_splits, split_into};
use crate::wait::eventually;

/// Size of the range at full scale.
const BYTES: u64 = 500_000_000;
const RANGES: u32 = 64;
/// Maximum of the bytes that a node reads, as a multiple of the data.
const READ_MAX: f64 = 15.0;
/// Longest time for each phase.
const LIMIT: Duration = Duration::from_secs(1_200);
const PATIENCE: Duration = Duration::from_secs(60);

/// The empty node that joins three others after the first split.
#[derive(Clone, Copy, Debug)]
pub enum Newcomer {
    /// A fourth node, which gets replicas for balance.
    Added,
    /// The third node with a new disk, which gets all replicas as repairs.
    Replaced,
}

/// One run of `keyspace alter --ranges` on a keyspace with data.
#[derive(Clone, Copy, Debug)]
pub struct Presplit {
    /// The size of the data.
    pub bytes: u64,
    /// The requested number of ranges.
    pub ranges: u32,
    /// The node that joins meanwhile.
    pub newcomer: Newcomer,
    /// The disk space that a node may use beyond twice its share.
    pub slack_bytes: u64,
}

impl Presplit {
    /// Returns the options of the cluster. Scrubbing reads at a fixed rate, with or without splits.
    pub fn options() -> Options {
        Options::nodes(3).splits(Splits::Manual).set("engine.scrub_bytes_per_second=0")
    }

    /// Fills and splits the keyspace `default`, and prints the figures.
    ///
    /// # Errors
    /// If splits or moves do not finish, keys are missing afterwards, or a figure misses its limit.
    pub async fn check(self, cluster: &mut Cluster) -> Result<()> {
        let report = Report::of("presplit", self.run(cluster).await?);
        ensure!(report.finish(None)?, "{report}");
        Ok(())
    }

    /// Returns the figures of the worst node.
    async fn run(self, cluster: &mut Cluster) -> Result<Vec<Figure>> {
        let client = cluster.client().await?.with_deadline(PATIENCE)?.keyspace("default");
        fill(&client, self.bytes).await?;
        let keys = count_keys(&client).await?;
        let mut read_before = bytes_read(cluster)?;
        let mut disks = vec![Disk::default(); cluster.size()];
        let begun = Instant::now();
        watching(cluster, &mut disks, self.begin(&client)).await?;
        let old_nodes = self.newcomer.join(cluster).await? - 1;
        read_before.splice(old_nodes.., [0]);
        disks.splice(old_nodes.., [Disk::default()]);
        watching(cluster, &mut disks, self.finish(cluster, &client)).await?;
        let took = begun.elapsed().as_secs_f64();
        let read = bytes_read(cluster)?.into_iter().zip(read_before).map(|(now, then)| now - then);
        let read = read.max().map(|read| read as f64 / self.bytes as f64);
        let left = count_keys(&client).await?;
        ensure!(left == keys, "{left} of {keys} keys are left");

        // Each old node began with all data, and the new one has ended with its share.
        let old = disks[..old_nodes].iter().map(|disk| disk.peak_bytes).max();
        let old = old.map(|peak| peak as f64 / self.bytes as f64);
        let replicas = cluster.status(cluster.size()).await?.replicas;
        let share: u64 = replicas.iter().map(|replica| replica.data_bytes).sum();
        let new = disks[old_nodes].peak_bytes as f64 / share as f64;
        let limit = |share: u64| DISK_MAX + self.slack_bytes as f64 / share as f64;
        let name = |what: &str| format!("node {:?}: {what}", self.newcomer).to_lowercase();
        Ok(vec![
            Figure::measured(name("time for splits and moves"), took, "s"),
            Figure::at_most(name("bytes read, of the data"), read, READ_MAX, "×"),
            Figure::at_most(name("old disks, of their share"), old, limit(self.bytes), "×"),
            Figure::at_most(name("new disk, of its share"), new, limit(share), "×"),
        ])
    }

    /// Requests all splits, and waits for the first one.
    async fn begin(self, client: &Client) -> Result<()> {
        alter_splits(client, SplitChanges { ranges: Some(self.ranges), ..<_>::default() }).await?;
        let has_split = async || {
            ensure!(client.cluster().map().await?.ranges_of("default")?.len() > 1, "no split yet");
            Ok(())
        };
        eventually(LIMIT, has_split).await
    }

    async fn finish(self, cluster: &Cluster, client: &Client) -> Result<()> {
        split_into(client, self.ranges, LIMIT).await?;
        cluster.splits_finished(client, None, LIMIT).await?;
        cluster.settled(self.bytes).await?;
        // The snapshots may have brought more to rewrite.
        cluster.splits_finished(client, None, LIMIT).await.map(drop)
    }
}

impl Newcomer {
    /// Starts the node, which is the last one of the cluster, and returns its number.
    async fn join(self, cluster: &mut Cluster) -> Result<usize> {
        match self {
            Self::Added => cluster.add_node().await,
            Self::Replaced => {
                let last = cluster.size();
                let node = cluster.node_mut(last);
                node.kill()?;
                node.lose_data()?;
                node.start()?;
                Ok(last)
            }
        }
    }
}

async fn count_keys(client: &Client) -> Result<usize> {
    Ok(client.scan("").keys_only().collect().await?.len())
}

/// Returns the bytes that each node has read from files for any purpose.
fn bytes_read(cluster: &Cluster) -> Result<Vec<u64>> {
    let of_node = |i| {
        let pid = cluster.node(i).pid().context("a node has exited")?;
        crate::trials::counter(pid, "io", "rchar")
    };
    (1..=cluster.size()).map(of_node).collect()
}

pub(crate) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for newcomer in [Newcomer::Added, Newcomer::Replaced] {
        let mut cluster = Cluster::start(&Presplit::options()).await?;
        let presplit =
            Presplit { bytes: BYTES * scale / 100, ranges: RANGES, newcomer, slack_bytes: 0 };
        figures.extend(presplit.run(&mut cluster).await.inspect_err(|_| cluster.print_logs())?);
    }
    Ok(figures)
}

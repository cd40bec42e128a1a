//! Large and long runs of real processes, each with figures that have a limit.
//!
//! Owns: the runs and the limits of their figures.
//! Must never know: how requests are served.
//! Invariants:
//! * Every figure was measured; one that cannot be measured is an error.

pub(crate) mod abuse;
pub(crate) mod availability;
mod backups;
mod contention;
pub(crate) mod disasters;
mod drops;
pub(crate) mod lifetimes;
mod links;
mod logins;
mod memory;
mod narrow;
pub(crate) mod neighbors;
mod probe;
mod slow_disks;
mod splits;
mod strangers;
mod tenants;
pub(crate) mod transfers;
pub(crate) mod turnover;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use bytes::Bytes;
use clap::ValueEnum;
use futures_util::{StreamExt, TryStreamExt};
use holdfast_model::limits::REQUEST_DEADLINE_MAX;
use holdfast_testkit::Random;

use crate::cluster::Cluster;
use crate::figure::Figure;
use crate::report::Report;

pub use disasters::disasters;
pub use drops::drops;
pub use narrow::{narrow_link, narrow_options};
pub use splits::presplit::{Newcomer, Presplit};
pub use tenants::{come_and_go, writing_during};
pub use transfers::transfers;

/// A kind of run.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Trial {
    /// Keyspaces are dropped while clients write to them.
    Drops,
    /// Nodes receive the largest requests of every kind, four at a time.
    Memory,
    /// Every sync of every node takes 400 ms, then 800 ms; needs strace.
    SlowDisks,
    /// Large and small values are transferred over slow links between nodes.
    Links,
    /// A new replica of 200 MB arrives over a link of 8 Mbit/s that breaks three times, while a
    /// client writes. No value may be sent more than twice.
    Narrow,
    /// Nodes join, leave, and are lost permanently.
    Turnover,
    /// Thousands of clients log in after a restart, and some guess passwords.
    Logins,
    /// Unauthenticated clients send nothing, or compare how long rejections take.
    Strangers,
    /// 1 and 10 million keys are backed up and restored, next to `dump` and `load`.
    Backups,
    /// One range is split into 1,024 under all workloads, in 2 minutes and with no failed request.
    Splits,
    /// A range of 10 GiB splits under load, and both halves rewrite their files; needs 70 GB of
    /// disk space. Writes may pause for 200 ms in the lower half and for 500 ms in the upper half.
    /// No snapshot may be sent. Disk usage and the p99 latency of puts may at most double.
    Rewrite,
    /// 500 MB are split into 64 ranges while a node is added or replaced. No node may read more
    /// than 15 times the data, or store more than twice its share.
    Presplit,
    /// Three nodes with a range of 5 GB become five, and each gets 0.75 to 1.25 of its share
    /// without a command. Uses at least 2 GB, because balancing starts at 1 GiB per node.
    Spread,
    /// 64 clients transfer between ten untagged keys while one range grows to 64, with the current
    /// Rust SDK and the three released SDKs. No request may fail, and snapshot scans and restored
    /// backups must have the same total.
    Transfers,
    /// A node that coordinates such transfers is killed. No key may stay blocked for more than 3 s.
    Claims,
    /// Hot keys, an unavailable range and many followers, each beside a control. Two ranges must
    /// reach a quarter of the transfers of one, and no wide request or follower may starve.
    Contention,
    /// 200 tenants are added and half of them removed, while another writes without a failure.
    Tenants,
    /// Each of 200 idle tenants takes at most 1 MiB per node.
    IdleTenants,
}

/// Runs `trials` one after the other at `scale` percent of their size, and prints their figures.
pub(crate) async fn run(trials: &[Trial], scale: u64) -> Report {
    let mut report = Report::new("trials");
    for trial in trials {
        let begun = Instant::now();
        let name = format!("{trial:?}").to_lowercase();
        println!("{name}");
        report.record(or_missed(&name, trial.measure(scale).await));
        println!("  {:.0?}", begun.elapsed());
    }
    report
}

/// Returns the figures of the trial `name`, or one missed figure if it has failed.
pub(crate) fn or_missed(name: &str, figures: Result<Vec<Figure>>) -> Vec<Figure> {
    let missed = Figure::measured(name, None, "");
    figures.unwrap_or_else(|error| vec![missed.with_note(format!("FAILED: {error:#}"))])
}

impl Trial {
    /// Runs the trial; fails if something cannot be measured, or a response is wrong.
    async fn measure(self, scale: u64) -> Result<Vec<Figure>> {
        match self {
            Self::Drops => drops::trial(scale).await,
            Self::Memory => memory::trial(scale).await,
            Self::SlowDisks => slow_disks::trial(scale).await,
            Self::Links => links::trial(scale).await,
            Self::Narrow => narrow::trial(scale).await,
            Self::Turnover => turnover::trial(scale).await,
            Self::Logins => logins::trial(scale).await,
            Self::Strangers => strangers::trial(scale).await,
            Self::Backups => backups::trial(scale).await,
            Self::Splits => splits::many::trial(scale).await,
            Self::Rewrite => splits::rewrite::trial(scale).await,
            Self::Presplit => splits::presplit::trial(scale).await,
            Self::Spread => splits::spread::trial(scale).await,
            Self::Transfers => transfers::growth::trial().await,
            Self::Claims => transfers::kills::trial(scale).await,
            Self::Contention => contention::trial(scale).await,
            Self::Tenants => tenants::trial(scale).await,
            Self::IdleTenants => tenants::idle(scale).await,
        }
    }
}

/// Returns the disk usage of a folder in bytes; files that disappear during the search are ignored.
fn disk_usage(folder: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(known) if known.is_dir() => disk_usage(&entry.path()),
        Ok(known) => known.blocks() * 512,
        Err(_) => 0,
    };
    entries.map(size).sum()
}

/// Returns the number after `name` in a file of `/proc/PID`. Those of `status` are in KiB.
fn counter(pid: u32, file: &str, name: &str) -> Result<u64> {
    let path = format!("/proc/{pid}/{file}");
    let text = std::fs::read_to_string(&path)?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().nth(1));
    Ok(value.with_context(|| format!("{path} has no {name}"))?.parse()?)
}

/// Returns the newest term of every range. Each change of its leader begins another one.
async fn terms(cluster: &Cluster) -> Result<BTreeMap<u64, u64>> {
    let mut terms: BTreeMap<u64, u64> = BTreeMap::new();
    for node in 1..=cluster.size() {
        for replica in cluster.status(node).await?.replicas {
            let newest = terms.entry(replica.range_id).or_default();
            *newest = replica.term.max(*newest);
        }
    }
    Ok(terms)
}

/// Returns the number of terms that have begun since the ranges were in `old` ones.
async fn elections_since(old: &BTreeMap<u64, u64>, cluster: &Cluster) -> Result<f64> {
    let new = terms(cluster).await?;
    let begun = |(range, term): (&u64, &u64)| term - old.get(range).copied().unwrap_or_default();
    Ok(new.iter().map(begun).sum::<u64>() as f64)
}

/// Returns a request with the longest possible deadline, for clients of etcd, which set none.
fn patient<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(REQUEST_DEADLINE_MAX);
    request
}

/// Returns a value that no compression shortens; `bytes` must be a multiple of eight.
fn incompressible(seed: u64, bytes: usize) -> Bytes {
    let mut random = Random::new(seed);
    (0..bytes / 8).flat_map(|_| random.u64().to_le_bytes()).collect::<Vec<u8>>().into()
}

/// Calls `work` for each of `items`, with at most `at_once` calls running.
async fn all_of<T>(
    items: impl IntoIterator<Item = T>,
    at_once: usize,
    work: impl AsyncFn(T) -> Result<()>,
) -> Result<()> {
    let items = futures_util::stream::iter(items).map(Ok);
    items.try_for_each_concurrent(at_once, |item| work(item)).await
}

//! Large and long runs of real processes, each with figures that have a limit.
//!
//! Owns: the runs and the limits of their figures.
//! Must never know: how requests are served.
//! Invariants:
//! * Every figure was measured; one that cannot be measured is an error.

pub(crate) mod abuse;
pub(crate) mod availability;
mod backups;
pub(crate) mod disasters;
mod drops;
pub(crate) mod lifetimes;
mod limits;
mod links;
mod logins;
mod memory;
mod probe;
mod recovery;
mod removal;
mod restore;
mod space;
pub(crate) mod splits;
mod stall;
mod strangers;
pub(crate) mod turnover;

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, TryStreamExt};
use holdfast_model::limits::REQUEST_DEADLINE_MAX;
use holdfast_testkit::Random;

use crate::cluster::Cluster;
use crate::figure::Figure;
use crate::report::Report;

pub use availability::Event;
pub use disasters::disasters;
pub use drops::drops;
pub use splits::presplit::{Newcomer, Presplit};

/// A kind of run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trial {
    /// Keyspaces are dropped while clients write to them.
    Drops,
    /// Millions of keys are removed while other clients work.
    Removal,
    /// Nodes receive the largest requests of every kind, four at a time.
    Memory,
    /// A volume is frozen for minutes, then full for as long.
    Stall,
    /// A large range is transferred to a node that was down.
    Restore,
    /// Deleted data must free its disk space.
    Space,
    /// Large and small values are transferred over slow links between nodes.
    Links,
    /// Nodes join, leave, and are lost for good.
    Turnover,
    /// Thousands of clients log in after a restart, and some guess passwords.
    Logins,
    /// Keyspaces have used up their quota, or get more calls than their rate.
    Limits,
    /// Callers say nothing, or measure refusals.
    Strangers,
    /// Millions of keys are backed up and restored.
    Backups,
    /// Hundreds of ranges are recovered after two of three nodes are lost.
    Recovery,
    /// One range is split into a thousand under every workload.
    Splits,
    /// A large range splits while clients write, and its halves are rewritten.
    Rewrite,
    /// A range with data is split into 64 while a node joins.
    Presplit,
    /// A large range spreads over new nodes without a command.
    Spread,
    /// Clients send more than nodes can take.
    Abuse {
        /// The duration of the abuse.
        time: Duration,
        /// The seed of the nemeses.
        seed: u64,
    },
    /// Thousands of leases expire while leaders are killed.
    Lifetimes {
        /// The minimum number of leases.
        grants: usize,
        /// The seed of the clients.
        seed: u64,
    },
    /// Random backups, damage, losses and repairs are compared with a model.
    Disasters {
        /// The seed of the first run.
        seed: u64,
        /// The number of runs.
        runs: u64,
        /// The number of steps in each.
        steps: usize,
    },
    /// A range loses its leader while clients write.
    Availability {
        /// The event at the leader.
        event: Event,
        /// The number of these events.
        count: usize,
    },
}

/// Runs `trials` one after the other and prints their figures. `scale` is the size of those in
/// [`Trial::SCALED`], in per cent. A trial that fails counts as one missed figure. The future is
/// boxed, so that it is not compiled again for the program that awaits it.
///
/// # Errors
/// If [`Trial::Abuse`] or [`Trial::Availability`] fails: their commands have an exit code for that.
pub fn run(runner: &str, trials: Vec<Trial>, scale: u64) -> LocalBoxFuture<'_, Result<Report>> {
    Box::pin(async move {
        let mut report = Report::new(runner);
        for trial in trials {
            let begun = Instant::now();
            println!("{trial}");
            if let Trial::Abuse { seed, .. } | Trial::Lifetimes { seed, .. } = trial {
                report.notes.push(format!("seed {seed}"));
            }
            let is_fatal = matches!(trial, Trial::Abuse { .. } | Trial::Availability { .. });
            match trial.measure(scale).await {
                Ok(figures) => report.record(figures),
                Err(error) if is_fatal => return Err(error),
                Err(error) => {
                    let failed = Figure::measured(trial.to_string(), None, "");
                    report.record([failed.with_note(format!("FAILED: {error:#}"))]);
                }
            }
            println!("  {:.0?}", begun.elapsed());
        }
        Ok(report)
    })
}

impl Trial {
    /// The trials of `make trials`, which have no parameter but the scale.
    pub const SCALED: [Self; 17] = [
        Self::Drops,
        Self::Removal,
        Self::Memory,
        Self::Stall,
        Self::Restore,
        Self::Space,
        Self::Links,
        Self::Turnover,
        Self::Logins,
        Self::Limits,
        Self::Strangers,
        Self::Backups,
        Self::Recovery,
        Self::Splits,
        Self::Rewrite,
        Self::Presplit,
        Self::Spread,
    ];

    /// Runs the trial; fails if something cannot be measured, or a response is wrong.
    async fn measure(self, scale: u64) -> Result<Vec<Figure>> {
        match self {
            Self::Drops => drops::trial(scale).await,
            Self::Removal => removal::trial(scale).await,
            Self::Memory => memory::trial(scale).await,
            Self::Stall => stall::trial(scale).await,
            Self::Restore => restore::trial(scale).await,
            Self::Space => space::trial(scale).await,
            Self::Links => links::trial(scale).await,
            Self::Turnover => turnover::trial(scale).await,
            Self::Logins => logins::trial(scale).await,
            Self::Limits => limits::trial(scale).await,
            Self::Strangers => strangers::trial(scale).await,
            Self::Backups => backups::trial(scale).await,
            Self::Recovery => recovery::trial(scale).await,
            Self::Splits => splits::many::trial(scale).await,
            Self::Rewrite => splits::rewrite::trial(scale).await,
            Self::Presplit => splits::presplit::trial(scale).await,
            Self::Spread => splits::spread::trial(scale).await,
            Self::Abuse { time, seed } => abuse::trial(time, seed).await,
            Self::Lifetimes { grants, seed } => lifetimes::trial(grants, seed).await,
            Self::Disasters { seed, runs, steps } => {
                Ok(disasters::trial(seed..seed + runs, steps).await)
            }
            Self::Availability { event, count } => availability::trial(event, count).await,
        }
    }
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Abuse { .. } => write!(f, "abuse"),
            Self::Lifetimes { .. } => write!(f, "lifetimes"),
            Self::Disasters { .. } => write!(f, "disasters"),
            Self::Availability { event, .. } => write!(f, "availability: {event}"),
            _ => write!(f, "{}", format!("{self:?}").to_lowercase()),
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

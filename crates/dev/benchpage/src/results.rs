//! The results of `bench/etcd` and of `holdfast bench suite`, as they write them in JSON.

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

/// The published workloads: label, name in `bench/etcd`, and number of clients.
pub(crate) const WORKLOADS: [(&str, &str, u32); 7] = [
    ("Put", "put", 64),
    ("Put, one client", "put", 1),
    ("Put, moderate load", "put, rate 50 %", 512),
    ("Compare-and-swap", "txn CAS", 64),
    ("Linearizable get", "range linearizable", 64),
    ("Serializable get", "range serializable", 64),
    ("Watch event", "watch", 64),
];

/// The numbers of ranges that the suite compares.
pub(crate) const RANGES: [u32; 4] = [1, 8, 64, 256];

/// All results of one run.
#[derive(Debug)]
pub struct Results {
    pub(crate) comparison: Comparison,
    figures: Vec<Figure>,
}

/// The results of `bench/etcd`.
#[derive(Debug, Deserialize)]
pub(crate) struct Comparison {
    pub holdfast_version: String,
    pub etcd_version: String,
    pub cores: u32,
    pub processor: String,
    pub rounds: u32,
    pub seconds: f64,
    cells: Vec<Cell>,
    outages: Vec<Outage>,
    failed: u32,
}

/// One workload on both systems.
#[derive(Debug, Deserialize)]
pub(crate) struct Cell {
    workload: String,
    clients: u32,
    at_leader: bool,
    pub etcd: Medians,
    pub holdfast: Medians,
    /// Holdfast's CPU time divided by etcd's: lower quartile, median and upper quartile.
    pub cpu_ratio: [f64; 3],
}

/// The medians of one system. CPU time, memory and disk space are the sums of all nodes.
#[derive(Debug, Deserialize)]
pub(crate) struct Medians {
    pub cpu_us: f64,
    pub per_second: f64,
    pub p99_ms: f64,
    pub memory_bytes: f64,
    pub disk_bytes: f64,
}

#[derive(Debug, Deserialize)]
struct Outage {
    fault: String,
    system: String,
    seconds: f64,
}

#[derive(Deserialize)]
struct Suite {
    figures: Vec<Figure>,
}

/// One figure of `holdfast bench suite`.
#[derive(Debug, Deserialize)]
struct Figure {
    what: String,
    ranges: u32,
    value: Option<f64>,
    errors: u64,
}

impl Results {
    /// Reads the JSON output of `bench/etcd` and of `holdfast bench suite`.
    ///
    /// # Errors
    /// One of them is malformed, or a measurement has failed.
    pub fn parse(comparison: &str, suite: &str) -> Result<Self> {
        let comparison: Comparison =
            serde_json::from_str(comparison).context("cannot read the results of bench/etcd")?;
        let Suite { figures } =
            serde_json::from_str(suite).context("cannot read the results of the suite")?;
        ensure!(comparison.failed == 0, "{} measurements of bench/etcd failed", comparison.failed);
        Ok(Self { comparison, figures })
    }

    /// Returns a workload with clients on all nodes, or with its only client on the leader.
    pub(crate) fn cell(&self, workload: &str, clients: u32) -> Result<&Cell> {
        let wanted = (workload, clients, clients == 1);
        let mut cells = self.comparison.cells.iter();
        let found = cells.find(|c| (c.workload.as_str(), c.clients, c.at_leader) == wanted);
        found.with_context(|| format!("{workload:?} with {clients} clients was not measured"))
    }

    /// Returns the time without a successful put after `fault`, in seconds.
    pub(crate) fn outage(&self, fault: &str, system: &str) -> Result<f64> {
        let mut outages = self.comparison.outages.iter();
        let found = outages.find(|outage| outage.fault == fault && outage.system == system);
        Ok(found.with_context(|| format!("{fault:?} was not measured for {system}"))?.seconds)
    }

    /// Returns a figure of the suite.
    pub(crate) fn figure(&self, what: &str, ranges: u32) -> Result<f64> {
        let found = self.figures.iter().find(|f| f.what == what && f.ranges == ranges);
        let value = found.filter(|figure| figure.errors == 0).and_then(|figure| figure.value);
        value.with_context(|| format!("{what:?} with {ranges} ranges is missing or had errors"))
    }
}

//! The results of `bench/workloads` and `holdfast bench suite`, as they write them in JSON.

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The published workloads: label, name in `make bench-etcd`, and number of clients.
pub(crate) const WORKLOADS: [(&str, &str, u32); 7] = [
    ("Put", "put", 64),
    ("Put, one client", "put", 1),
    ("Put, equal rates", "put, rate 50 %", 512),
    ("Compare-and-swap", "txn CAS", 64),
    ("Linearizable get", "range linearizable", 64),
    ("Serializable get", "range serializable", 64),
    ("Watch event, 64 watches", "watch", 64),
];

/// The published workloads of `make bench-sdk`, each of which has a file of results.
const SDK_PARTS: [&str; 17] = [
    "bystanders",
    "delivery",
    "key-watches",
    "prefix-watches",
    "renewals",
    "queue",
    "scans",
    "cold",
    "forwarding",
    "distance",
    "rates",
    "follower",
    "ranges",
    "idle",
    "backup",
    "capacity",
    "growth",
];

/// The figures of `make bench-sdk` whose CPU time is compared with etcd's.
pub(crate) const APPLICATIONS: [&str; 14] = [
    "Lone get at a follower",
    "Watch event, 1,000 watches",
    "Put beside 10,000 key watches",
    "Put beside 10,000 prefix watches",
    "Lone renewal",
    "Steady renewal",
    "Streamed renewal",
    "Head of a queue",
    "Full scan, 1 range",
    "Full scan, 16 ranges",
    "Full scan, 256 ranges",
    "Small scan, 1 range",
    "Small scan, 16 ranges",
    "Small scan, 256 ranges",
];

/// The clients and requests whose capacity is measured.
pub(crate) const LOADS: [&str; 8] = [
    "Rust put",
    "Go put",
    "Python put",
    "REST put",
    "Rust get",
    "Go get",
    "Python get",
    "REST get",
];

/// The workloads in which both systems get the same share of etcd's highest rate.
pub(crate) const EQUAL_RATES: [&str; 4] =
    ["put, rate 25 %", "put, rate 50 %", "put, rate 75 %", "put, rate 90 %"];

/// The requests whose highest rate with a low latency is measured.
pub(crate) const RATES: [&str; 2] = ["Puts at a p99 of 10 ms", "Gets at a p99 of 10 ms"];

/// The requests whose latency between distant nodes is measured.
pub(crate) const DISTANT: [&str; 5] = [
    "Get at the leader",
    "Get at a follower",
    "Put at the leader",
    "Put at a follower",
    "Put after a pause",
];

/// The numbers of ranges and of clients with which puts are measured.
pub(crate) const RANGES: [(u32, u32); 6] =
    [(1, 64), (16, 64), (64, 64), (1, 1_024), (16, 1_024), (64, 1_024)];

/// Returns the name of the figure for one of [`RANGES`].
pub(crate) fn put_on(ranges: u32, clients: u32) -> String {
    format!("Put, ranges={ranges}, clients={clients}")
}

/// All results of one run.
#[derive(Debug)]
pub struct Results {
    pub(crate) comparison: Comparison,
    figures: Vec<Figure>,
    measured: Vec<Measured>,
}

/// One workload of `make bench-sdk`.
#[derive(Deserialize)]
struct SdkPart {
    figures: Vec<Measured>,
    failure: Option<String>,
}

/// One figure of `make bench-sdk`: the median, lowest and highest value of its rounds.
#[derive(Debug, Deserialize)]
pub(crate) struct Measured {
    name: String,
    pub unit: String,
    pub value: f64,
    pub low: f64,
    pub high: f64,
    pub at_most: Option<f64>,
    pub at_least: Option<f64>,
    pub verdict: Option<String>,
}

/// The results of `make bench-etcd`.
#[derive(Debug, Deserialize)]
pub(crate) struct Comparison {
    pub holdfast_version: String,
    pub etcd_version: String,
    pub built: String,
    pub cores: u32,
    pub processor: String,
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
    /// Reads the results. `read` returns the JSON output of a part of `bench/report`.
    ///
    /// # Errors
    /// A part is missing or malformed, or a measurement has failed.
    pub fn read(read: impl Fn(&str) -> Result<String>) -> Result<Self> {
        let comparison: Comparison = parse("etcd", &read)?;
        ensure!(comparison.failed == 0, "{} measurements of bench-etcd failed", comparison.failed);
        let Suite { figures } = parse("suite", &read)?;
        let mut measured = Vec::new();
        for name in SDK_PARTS {
            let part: SdkPart = parse(name, &read)?;
            if let Some(failure) = part.failure {
                bail!("the part {name} failed: {failure}");
            }
            measured.extend(part.figures);
        }
        Ok(Self { comparison, figures, measured })
    }

    /// Returns a figure of `make bench-sdk`. For a comparison of A with B, the figure of B is named
    /// "A: B", and their ratio "A / B".
    pub(crate) fn measured(&self, name: &str) -> Result<&Measured> {
        let found = self.measured.iter().find(|figure| figure.name == name);
        found.with_context(|| format!("{name:?} was not measured"))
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

fn parse<T: DeserializeOwned>(part: &str, read: &dyn Fn(&str) -> Result<String>) -> Result<T> {
    serde_json::from_str(&read(part)?).with_context(|| format!("cannot read the part {part}"))
}

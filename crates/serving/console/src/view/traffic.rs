//! Computes the request rates, latency percentiles and resource usage that the console shows, from
//! the differences between recent samples of all nodes' counters.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use holdfast_health::Loads;
use holdfast_model::NodeId;
use holdfast_wire::v1::{KeyspaceActivity, NodeFigures, NodeUsage};
use serde::Serialize;

use super::nodes::{NodeReport, NodeReports};

/// Rates are means over this time.
const WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of samples that are kept; they are about a second apart.
const SAMPLES_MAX: usize = 16;
/// Upper bound of the first latency bucket.
const FIRST_US: f64 = 50.0;
/// Each bound is this many times the one before.
const FACTOR: f64 = 1.5;

/// The counters of the nodes that responded at one time.
#[derive(Debug)]
struct Sample {
    at: Duration,
    nodes: BTreeMap<NodeId, NodeFigures>,
    keyspaces: BTreeMap<NodeId, BTreeMap<String, KeyspaceActivity>>,
    /// `None` for a node that did not respond, or runs an older version.
    usage: BTreeMap<NodeId, Option<NodeUsage>>,
}

/// The samples of the last seconds, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct Samples(VecDeque<Sample>);

/// Requests on keys of the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Traffic {
    pub reads_per_s: u64,
    pub writes_per_s: u64,
    /// Median latency; `None` without requests.
    pub p50_us: Option<u64>,
    pub p99_us: Option<u64>,
    pub p999_us: Option<u64>,
    /// Requests per second by node.
    #[serde(skip)]
    pub nodes: BTreeMap<NodeId, u64>,
    /// The keyspaces that clients have used.
    #[serde(skip)]
    pub keyspaces: BTreeMap<String, KeyspaceTraffic>,
    /// The resources that the keyspaces use.
    #[serde(skip)]
    pub loads: Loads,
}

/// Requests on keys of one keyspace, and its watches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct KeyspaceTraffic {
    pub requests_per_s: u64,
    /// `None` without requests.
    pub p99_us: Option<u64>,
    pub watches: u64,
}

impl Samples {
    /// Adds the counters in `reports`, which arrived at `now`.
    pub fn add(&mut self, now: Duration, reports: &NodeReports) {
        let figures = reports
            .iter()
            .filter_map(|(id, report)| Some((*id, report.status.as_ref().ok()?.figures.clone()?)));
        let keyspaces = reports.iter().filter_map(|(id, report)| {
            let used = report.calls.as_ref()?.keyspaces.iter();
            Some((*id, used.map(|one| (one.keyspace.clone(), one.clone())).collect()))
        });
        let usage = |report: &NodeReport| report.calls.as_ref()?.usage.clone();
        self.0.push_back(Sample {
            at: now,
            nodes: figures.collect(),
            keyspaces: keyspaces.collect(),
            usage: reports.iter().map(|(id, report)| (*id, usage(report))).collect(),
        });
        let is_old = |sample: &Sample| now.saturating_sub(sample.at) > WINDOW;
        // One sample stays that is as old as the window, or older.
        while self.0.len() > SAMPLES_MAX || self.0.get(1).is_some_and(is_old) {
            self.0.pop_front();
        }
    }

    /// Returns the requests between the first sample and the last; `None` if there is only one.
    pub fn traffic(&self) -> Option<Traffic> {
        let first = self.0.front()?;
        let last = self.0.back()?;
        let seconds = last.at.saturating_sub(first.at).as_secs_f64();
        if seconds <= 0.0 {
            return None;
        }
        let per_second = |count: u64| (count as f64 / seconds).round() as u64;
        let (mut reads, mut writes) = (Vec::new(), Vec::new());
        let mut nodes = BTreeMap::new();
        for (id, now) in &last.nodes {
            let Some(before) = first.nodes.get(id) else { continue };
            let read = add_difference(&mut reads, &now.reads, &before.reads);
            let written = add_difference(&mut writes, &now.writes, &before.writes);
            nodes.insert(*id, per_second(read + written));
        }
        let both = reads.iter().zip(&writes).map(|(reads, writes)| reads + writes);
        let both: Vec<u64> = both.collect();
        Some(Traffic {
            reads_per_s: per_second(reads.iter().sum()),
            writes_per_s: per_second(writes.iter().sum()),
            p50_us: quantile(&both, 0.5),
            p99_us: quantile(&both, 0.99),
            p999_us: quantile(&both, 0.999),
            nodes,
            keyspaces: by_keyspace(first, last, per_second),
            loads: self.loads(last),
        })
    }

    /// Returns the loads between each node's oldest sample and `last`.
    fn loads(&self, last: &Sample) -> Loads {
        Loads::of(last.usage.iter().map(|(node, now)| {
            let before = self.0.iter().find_map(|sample| sample.usage.get(node)?.as_ref());
            (*node, before.zip(now.as_ref()).map(Into::into))
        }))
    }
}

/// Returns the requests between two samples, and the watches of the last one.
fn by_keyspace(
    first: &Sample,
    last: &Sample,
    per_second: impl Fn(u64) -> u64,
) -> BTreeMap<String, KeyspaceTraffic> {
    let unused = KeyspaceActivity::default();
    let mut sums = BTreeMap::<&String, (Vec<u64>, u64)>::new();
    for (node, keyspaces) in &last.keyspaces {
        for (name, now) in keyspaces {
            let (counts, watches) = sums.entry(name).or_default();
            *watches += now.watches;
            let Some(before) = first.keyspaces.get(node) else { continue };
            let before = before.get(name).unwrap_or(&unused);
            add_difference(counts, &now.reads, &before.reads);
            add_difference(counts, &now.writes, &before.writes);
        }
    }
    let traffic = sums.into_iter().map(|(name, (counts, watches))| {
        let requests_per_s = per_second(counts.iter().sum());
        (name.clone(), KeyspaceTraffic { requests_per_s, p99_us: quantile(&counts, 0.99), watches })
    });
    traffic.collect()
}

/// Adds to each of `sums` how much the counter `now` has grown since it was `before`; returns the
/// total growth. A node that was restarted in between counts from 0.
fn add_difference(sums: &mut Vec<u64>, now: &[u64], before: &[u64]) -> u64 {
    let is_restarted = now.iter().zip(before).any(|(now, before)| now < before);
    sums.resize(sums.len().max(now.len()), 0);
    let mut total = 0;
    for (i, (sum, now)) in sums.iter_mut().zip(now).enumerate() {
        let before = before.get(i).copied().filter(|_| !is_restarted).unwrap_or(0);
        let growth = now.saturating_sub(before);
        *sum += growth;
        total += growth;
    }
    total
}

/// Returns the quantile `q` of the latencies in the histogram `counts`, in microseconds. It is
/// interpolated linearly within its bucket.
fn quantile(counts: &[u64], q: f64) -> Option<u64> {
    let all: u64 = counts.iter().sum();
    let wanted = all as f64 * q;
    let (mut below, mut lower, mut upper) = (0.0, 0.0, FIRST_US);
    for (i, &count) in counts.iter().enumerate() {
        let count = count as f64;
        if count > 0.0 && below + count >= wanted {
            let is_last = i + 1 == counts.len();
            let share = if is_last { 0.0 } else { (wanted - below) / count };
            return Some((lower + (upper - lower) * share).round() as u64);
        }
        below += count;
        (lower, upper) = (upper, upper * FACTOR);
    }
    None
}

#[cfg(test)]
mod tests {
    use holdfast_wire::v1::StatusResponse;

    use super::*;

    fn reports(nodes: &[(u64, u64, u64)]) -> NodeReports {
        let report = |(id, reads, writes): &(u64, u64, u64)| {
            let figures = NodeFigures {
                reads: vec![*reads, 0, 0],
                writes: vec![0, *writes, 0],
                ..NodeFigures::default()
            };
            let status = StatusResponse { figures: Some(figures), ..StatusResponse::default() };
            (
                NodeId(*id),
                NodeReport {
                    client_port_error: None,
                    status: Ok(status),
                    calls: None,
                    moves: None,
                },
            )
        };
        nodes.iter().map(report).collect()
    }

    #[test]
    fn rates_are_the_growth_of_all_counters_over_time() {
        let mut samples = Samples::default();
        samples.add(Duration::from_secs(1), &reports(&[(1, 100, 10), (2, 500, 0)]));
        assert_eq!(samples.traffic(), None);
        // Node 2 was restarted, node 3 has come just now.
        samples.add(Duration::from_secs(3), &reports(&[(1, 300, 30), (2, 40, 0), (3, 9, 9)]));
        let traffic = samples.traffic().unwrap();
        assert_eq!((traffic.reads_per_s, traffic.writes_per_s), (120, 10));
        assert_eq!(traffic.nodes, BTreeMap::from([(NodeId(1), 110), (NodeId(2), 20)]));
    }

    #[test]
    fn samples_cover_the_window_and_no_more() {
        let mut samples = Samples::default();
        for second in 0..100 {
            samples.add(Duration::from_secs(second), &reports(&[(1, second * 7, 0)]));
        }
        let first = samples.0.front().map(|sample| sample.at);
        assert_eq!(first, Some(Duration::from_secs(88)));
        assert_eq!(samples.traffic().unwrap().reads_per_s, 7);
    }

    #[test]
    fn a_quantile_lies_within_its_bucket() {
        assert_eq!(quantile(&[], 0.5), None);
        assert_eq!(quantile(&[0, 0, 0], 0.5), None);
        assert_eq!(quantile(&[100, 0, 0], 0.5), Some(25));
        assert_eq!(quantile(&[50, 50, 0], 1.0), Some(75));
        // The last bucket has no upper bound: its lower one is all that is known.
        assert_eq!(quantile(&[0, 0, 10], 0.5), Some(75));
    }
}

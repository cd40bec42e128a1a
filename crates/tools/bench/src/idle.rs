//! Measures idle nodes: their CPU time and memory, and the latency of the first request to each
//! idle range (shard).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;
use holdfast_local::resident_bytes;
use holdfast_model::{ClusterMap, DEFAULT_KEYSPACE, position};
use holdfast_terminal::output;

use crate::args::BenchArgs;
use crate::figure::Figure;
use crate::nodes::{Nodes, cpu_of};
use crate::report::{Idle, Report};
use crate::workload;

/// The unused keyspace.
const KEYSPACE: &str = "idle";
/// Number of ranges of a new cluster: one for its metadata, eight of the keyspace `default`, and
/// one of the keyspace `etcd`.
const RANGES_FRESH: u32 = 10;
/// Numbers of ranges of the unused keyspace, which is first created large and then smaller.
const RANGES_LARGE: u32 = 256;
const RANGES_SMALL: u32 = 64;
/// Targets for a node's CPU usage, in per cent of a core: in a new cluster, and with the large and
/// the smaller unused keyspace.
const PERCENT_FRESH_MAX: f64 = 1.0;
const PERCENT_LARGE_MAX: f64 = 2.0;
const PERCENT_SMALL_MAX: f64 = 7.0;
/// Maximum memory that a node of a new cluster should use, in megabytes.
const FRESH_MB_MAX: f64 = 50.0;
/// Maximum memory that another empty range should cost a node, in kilobytes.
const RANGE_KB_MAX: f64 = 100.0;
/// Target for the latency of the first request to an idle range, in milliseconds.
const FIRST_REQUEST_MS_MAX: f64 = 50.0;
/// Pause before idle nodes are measured: for ten seconds after a change they are busier.
pub const SETTLE: Duration = Duration::from_secs(15);
/// Time limit for the first requests to all ranges together.
const FIRST_REQUESTS_LIMIT: Duration = Duration::from_secs(60);
/// Number of reads of other ranges that open the connections to all nodes.
const CONNECTING_READS: u32 = 64;
/// Number of keys that are tried to find one for each range.
const KEYS_TRIED: u32 = 20 * RANGES_LARGE;

/// The resource usage of an idle node.
#[derive(Clone, Copy, Debug)]
struct IdleUsage {
    /// CPU usage, in per cent of one core.
    percent: f64,
    /// Resident memory.
    bytes: f64,
}

/// The results; empty lists are missing measurements.
#[derive(Debug, Default)]
struct Results {
    /// The nodes of a new cluster.
    fresh: Vec<IdleUsage>,
    /// The same nodes with [`RANGES_LARGE`] more ranges.
    more: Vec<IdleUsage>,
    first: FirstRequests,
}

impl Results {
    /// Returns all figures, including those that are missing.
    fn figures(&self) -> Vec<Figure> {
        let percent = |nodes: &[IdleUsage]| nodes.iter().map(|node| node.percent).collect();
        let fresh_mb = self.fresh.iter().map(|node| node.bytes / 1e6).collect();
        let grown = self.more.iter().zip(&self.fresh).map(|(more, fresh)| more.bytes - fresh.bytes);
        let range_kb = grown.map(|bytes| bytes / f64::from(RANGES_LARGE) / 1e3).collect();
        let fresh = RANGES_FRESH;
        let more = RANGES_FRESH + RANGES_LARGE;
        let highest = Figure::highest;
        let of_nodes = [
            highest("idle node", fresh, percent(&self.fresh), "% of a core", PERCENT_FRESH_MAX),
            highest("idle node", more, percent(&self.more), "% of a core", PERCENT_LARGE_MAX),
            highest("memory of a new node", fresh, fresh_mb, "MB", FRESH_MB_MAX),
            highest("memory of another empty range", more, range_kb, "KB", RANGE_KB_MAX),
        ];
        of_nodes.into_iter().chain(self.first.figures(more)).collect()
    }
}

/// Latencies of the first requests to idle ranges, in milliseconds.
#[derive(Debug, Default)]
pub struct FirstRequests {
    /// Latencies of reads, which go to every second range.
    reads_ms: Vec<f64>,
    /// Latencies of writes, which go to the remaining ranges.
    writes_ms: Vec<f64>,
}

impl FirstRequests {
    /// Sends one request to each of the `ranges` ranges of `keyspace`, one after another,
    /// alternating between reads and writes.
    ///
    /// # Errors
    /// A request fails, or all take too long; no time is added then.
    pub async fn measure(
        &mut self,
        endpoints: &[String],
        keyspace: &str,
        ranges: u32,
    ) -> Result<()> {
        let latencies = first_requests(endpoints, keyspace, ranges);
        let latencies = tokio::time::timeout(FIRST_REQUESTS_LIMIT, latencies).await;
        let latencies = latencies.context("first answers of idle ranges")??;
        self.reads_ms.extend(latencies.reads_ms);
        self.writes_ms.extend(latencies.writes_ms);
        Ok(())
    }

    /// Returns the figures of reads and of writes, in a cluster with `ranges` ranges.
    pub fn figures(&self, ranges: u32) -> [Figure; 2] {
        [("first read of a range", &self.reads_ms), ("first write to a range", &self.writes_ms)]
            .map(|(what, ms)| Figure::highest(what, ranges, ms.clone(), "ms", FIRST_REQUEST_MS_MAX))
    }
}

/// Measures the nodes, which must be new, and adds the results to `report`.
///
/// # Errors
/// A measurement could not run; the others are in the report.
pub async fn measure(nodes: &Nodes, arguments: &BenchArgs, report: &mut Report) -> Result<()> {
    let seconds = arguments.idle_seconds.unwrap_or((3 * arguments.seconds).div_ceil(2));
    let mut results = Results::default();
    let done = measure_new(nodes, seconds, &mut results).await;
    report.figures.extend(results.figures());
    done?;
    report.idle = Some(measure_small(nodes, seconds).await?);
    Ok(())
}

/// Measures a new cluster, first as it is and then with a large unused keyspace.
async fn measure_new(nodes: &Nodes, seconds: u64, results: &mut Results) -> Result<()> {
    let endpoints = nodes.endpoints();
    results.fresh = measure_idle(nodes, RANGES_FRESH, seconds).await;
    let work = async {
        results.more = measure_idle(nodes, RANGES_FRESH + RANGES_LARGE, seconds).await;
        results.first.measure(&endpoints, KEYSPACE, RANGES_LARGE).await
    };
    workload::in_keyspace(&endpoints, KEYSPACE, RANGES_LARGE, work).await
}

/// Measures the nodes with a smaller unused keyspace.
async fn measure_small(nodes: &Nodes, seconds: u64) -> Result<Idle> {
    let work =
        async { anyhow::Ok(measure_idle(nodes, RANGES_FRESH + RANGES_SMALL, seconds).await) };
    let usage = workload::in_keyspace(&nodes.endpoints(), KEYSPACE, RANGES_SMALL, work).await?;
    let percent = usage.iter().map(|node| node.percent).collect();
    Ok(Idle { percent, ranges: RANGES_SMALL, seconds, percent_max: PERCENT_SMALL_MAX })
}

/// Waits for the nodes to become idle, then measures each for `seconds`.
async fn measure_idle(nodes: &Nodes, ranges: u32, seconds: u64) -> Vec<IdleUsage> {
    output::note(&format!("idle nodes with {ranges} ranges: measuring for {seconds} s"));
    tokio::time::sleep(SETTLE).await;
    let pids = nodes.pids();
    let before: Vec<f64> = pids.iter().map(|pid| cpu_of(&[*pid])).collect();
    let begin = Instant::now();
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let elapsed = begin.elapsed().as_secs_f64();
    let usage = |(pid, before): (&i32, &f64)| IdleUsage {
        percent: 100.0 * (cpu_of(&[*pid]) - before) / elapsed,
        bytes: resident_bytes(*pid).unwrap_or_default() as f64,
    };
    pids.iter().zip(&before).map(usage).collect()
}

/// Implements [`FirstRequests::measure`], without its time limit.
async fn first_requests(
    endpoints: &[String],
    keyspace: &str,
    ranges: u32,
) -> Result<FirstRequests> {
    let client = Client::builder(endpoints.iter().cloned()).keyspace(keyspace).connect().await?;
    let others = client.keyspace(DEFAULT_KEYSPACE);
    for i in 0..CONNECTING_READS {
        others.get(format!("connect-{i}")).await?;
    }
    let (mut reads_ms, mut writes_ms) = (Vec::new(), Vec::new());
    for (i, key) in (0_u32..).zip(keys(&client.map(), keyspace, ranges)?) {
        let begin = Instant::now();
        let times = if i.is_multiple_of(2) {
            client.get(key).await?;
            &mut reads_ms
        } else {
            client.put(key, "first").await?;
            &mut writes_ms
        };
        times.push(begin.elapsed().as_secs_f64() * 1e3);
    }
    Ok(FirstRequests { reads_ms, writes_ms })
}

/// Returns a key for each of the `ranges` ranges of `keyspace`.
///
/// # Errors
/// The map lacks some of them.
fn keys(map: &ClusterMap, keyspace: &str, ranges: u32) -> Result<Vec<String>> {
    let mut keys = BTreeMap::new();
    for i in 0..KEYS_TRIED {
        let key = format!("first-{i}");
        let range = map.lookup(keyspace, position(key.as_bytes()))?;
        keys.entry(range.id).or_insert(key);
    }
    ensure!(keys.len() == ranges as usize, "only {} of {ranges} ranges have a key", keys.len());
    Ok(keys.into_values().collect())
}

#[cfg(test)]
mod tests {
    use holdfast_model::{
        KeyspaceDescriptor, KeyspaceId, RangeDescriptor, RangeEpoch, RangeId, Span,
    };

    use super::*;

    fn nodes(percent: [f64; 3], megabytes: f64) -> Vec<IdleUsage> {
        percent.map(|percent| IdleUsage { percent, bytes: megabytes * 1e6 }).into()
    }

    fn verdicts(results: &Results) -> Vec<Option<bool>> {
        results.figures().iter().map(Figure::meets_target).collect()
    }

    #[test]
    fn the_worst_node_and_the_slowest_range_decide() {
        let good = Results {
            fresh: nodes([0.4, 0.9, 0.5], 45.0),
            more: nodes([1.2, 1.9, 1.4], 65.0),
            first: FirstRequests { reads_ms: vec![0.8, 12.0, 1.1], writes_ms: vec![2.0, 49.0] },
        };
        assert_eq!(verdicts(&good), [Some(true); 6]);
        let figures = good.figures();
        assert_eq!((figures[0].value, figures[0].spread), (Some(0.9), Some((0.4, 0.9))));
        assert_eq!(figures[3].value, Some(78.125), "20 MB for 256 ranges");
        let bad = Results {
            fresh: nodes([0.4, 3.8, 0.5], 105.0),
            more: nodes([1.2, 15.7, 1.4], 668.0),
            first: FirstRequests { reads_ms: vec![0.8, 51.0, 1.1], writes_ms: vec![2.0, 190.0] },
        };
        assert_eq!(verdicts(&bad), [Some(false); 6]);
    }

    #[test]
    fn missing_measurements_miss_their_aims() {
        let half = Results { fresh: nodes([0.4, 0.5, 0.5], 45.0), ..Results::default() };
        let (met, missed) = (Some(true), Some(false));
        assert_eq!(verdicts(&half), [met, missed, met, missed, missed, missed]);
        assert_eq!(half.figures().iter().filter(|figure| figure.is_measured()).count(), 2);
    }

    #[test]
    fn every_range_has_a_key() {
        let mut map = ClusterMap::default();
        let record = KeyspaceDescriptor {
            id: KeyspaceId(1),
            name: KEYSPACE.into(),
            ranges: RANGES_LARGE,
            replication_factor: 3,
            ..Default::default()
        };
        map.keyspaces.insert(KEYSPACE.into(), record);
        for (id, span) in (1..).zip(Span::split_ring(RANGES_LARGE)) {
            map.put_range(RangeDescriptor {
                id: RangeId(id),
                keyspace: KeyspaceId(1),
                span,
                epoch: RangeEpoch(1),
                membership_log: (1, 1),
                replicas: Vec::new(),
                leader: None,
                child: None,
            });
        }
        assert_eq!(keys(&map, KEYSPACE, RANGES_LARGE).unwrap().len(), RANGES_LARGE as usize);
        assert!(keys(&map, KEYSPACE, 2 * RANGES_LARGE).is_err());
    }
}

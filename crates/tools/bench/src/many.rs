//! Measures 1,024 idle ranges (shards): the latency of the first request to each, and their
//! failover time after a node is killed.
//!
//! The *orphans* are the ranges that the killed node led.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use holdfast_model::History;
use holdfast_terminal::output;

use crate::figure::{Figure, Threshold};
use crate::idle::{self, FirstRequests};
use crate::nodes::Nodes;
use crate::report::Report;
use crate::workload;

/// The unused keyspaces; one cannot have that many ranges.
const KEYSPACES: [&str; 4] = ["many1", "many2", "many3", "many4"];
/// Number of ranges of each keyspace, and of all.
const RANGES_EACH: u32 = 256;
const RANGES: u32 = RANGES_EACH * KEYSPACES.len() as u32;
/// The node that is killed, and those that are left.
const KILLED: u16 = 1;
const SURVIVORS: [u16; 2] = [2, 3];
/// Maximum time until a range of the killed node has another leader, in milliseconds.
const FAILOVER_MS_MAX: f64 = 2_000.0;
/// Target for the latency of the first request after that, in milliseconds. It is less than an
/// election takes.
const SERVED_MS_MAX: f64 = 500.0;
/// Fewest ranges that the killed node has to lead: half of its share.
const ORPHANS_MIN: usize = RANGES as usize / 6;
/// Interval at which the surviving nodes are polled for the ranges that they lead.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which ranges without a leader end the measurement.
const FAILOVER_LIMIT: Duration = Duration::from_secs(60);

/// The results; empty lists are missing measurements.
#[derive(Debug, Default)]
struct Results {
    /// The latencies of the first request to each idle range.
    first: FirstRequests,
    /// Times from the kill until the ranges that the node led were led again, in milliseconds.
    failover_ms: Vec<f64>,
    /// The first requests after the failover. They check that the new leaders really serve.
    after_kill: FirstRequests,
}

impl Results {
    /// Returns all figures, including those that are missing.
    fn figures(&self) -> Vec<Figure> {
        let what = "new leader of a killed node's range";
        let led = Figure::highest(what, RANGES, self.failover_ms.clone(), "ms", FAILOVER_MS_MAX);
        let after_kill = self.after_kill.figures(RANGES).map(|figure| Figure {
            what: format!("{} after the kill", figure.what),
            target: Some(Threshold::Most(SERVED_MS_MAX)),
            ..figure
        });
        self.first.figures(RANGES).into_iter().chain([led]).chain(after_kill).collect()
    }
}

/// Measures the nodes and adds the results to `report`. The ranges stay and one node is down
/// afterwards, so nothing can be measured after this.
///
/// # Errors
/// A measurement could not run; the others are in the report.
pub async fn measure(nodes: &Nodes, report: &mut Report) -> Result<()> {
    let mut results = Results::default();
    let done = measure_all(nodes, &mut results).await;
    report.figures.extend(results.figures());
    done
}

async fn measure_all(nodes: &Nodes, results: &mut Results) -> Result<()> {
    output::note(&format!(
        "{RANGES} idle ranges: measuring first-request latency, then killing a node"
    ));
    let endpoints = nodes.endpoints();
    for keyspace in KEYSPACES {
        workload::create_keyspace(&endpoints, keyspace, RANGES_EACH, History::default()).await?;
    }
    tokio::time::sleep(idle::SETTLE).await;
    results.first = first_requests(&endpoints).await?;
    tokio::time::sleep(idle::SETTLE).await;
    let orphans = nodes.ranges_led_by(KILLED).await?;
    ensure!(orphans.len() >= ORPHANS_MIN, "node {KILLED} leads only {} ranges", orphans.len());
    let killed_at = Instant::now();
    nodes.kill_one(KILLED);
    results.failover_ms = failover_times(nodes, orphans, killed_at).await?;
    let survivors = SURVIVORS.map(|i| nodes.endpoint(i));
    results.after_kill = first_requests(&survivors).await.context("after the kill")?;
    Ok(())
}

/// Sends one request to each range.
async fn first_requests(endpoints: &[String]) -> Result<FirstRequests> {
    let mut latencies = FirstRequests::default();
    for keyspace in KEYSPACES {
        latencies.measure(endpoints, keyspace, RANGES_EACH).await?;
    }
    Ok(latencies)
}

/// Returns for each of the `orphans` the time from `killed_at` until a survivor reported that it is
/// the leader, in milliseconds. The status request does not wake idle ranges.
async fn failover_times(
    nodes: &Nodes,
    mut orphans: BTreeSet<u64>,
    killed_at: Instant,
) -> Result<Vec<f64>> {
    let mut times_ms = Vec::new();
    while !orphans.is_empty() {
        if killed_at.elapsed() >= FAILOVER_LIMIT {
            bail!(
                "{} ranges still have no leader {FAILOVER_LIMIT:?} after the node was killed",
                orphans.len()
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        for survivor in SURVIVORS {
            let led = nodes.ranges_led_by(survivor).await?;
            let elapsed_ms = killed_at.elapsed().as_secs_f64() * 1e3;
            times_ms.extend(led.iter().filter(|range| orphans.remove(range)).map(|_| elapsed_ms));
        }
    }
    Ok(times_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_range_decides_and_no_range_is_no_measurement() {
        let verdict = |failover_ms: &[f64]| {
            let results = Results { failover_ms: failover_ms.to_vec(), ..Results::default() };
            results
                .figures()
                .iter()
                .find(|f| f.what.starts_with("new leader"))
                .unwrap()
                .meets_target()
        };
        assert_eq!(verdict(&[800.0, 1_999.0]), Some(true));
        assert_eq!(verdict(&[800.0, 2_001.0, 900.0]), Some(false));
        assert_eq!(verdict(&[]), Some(false));
    }
}

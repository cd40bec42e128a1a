//! `holdfast bench expiry`: many keys expire within one second, while other clients send requests
//! at a steady rate.
//!
//! It measures the effect on those clients' latency, the time to remove the keys, and the time to
//! reclaim their disk space.
//!
//! The report lists *findings*: `observed` is a figure without a target, and `bound` one with an
//! upper limit. `Steady` runs the concurrent clients.

use std::time::Duration;

use anyhow::{Result, bail};
use hdrhistogram::Histogram;
use holdfast_model::History;
use holdfast_terminal::output;
use tokio::time::{Instant, sleep, sleep_until};

use crate::args::BenchArgs;
use crate::nodes::Nodes;
use crate::report::{Finding, Report, bound, observed};
use crate::steady::{Results, Steady};
use crate::workload::{self, Plan};

const KEYSPACE: &str = "expiry";
const RANGES: u32 = 8;
/// Small memtables, so that the keys are flushed to table files, as in a large store.
const SETTINGS: [&str; 2] =
    ["engine.memtable_bytes=8388608", "engine.memtable_budget_bytes=67108864"];
/// The time for which the keyspace retains old versions, and so the expired keys.
const HISTORY: Duration = Duration::from_secs(10);
/// Operations per second of the concurrent clients; low enough to leave the machine some capacity.
const RATE: u32 = 2_000;
/// Lowest expected rate at which the keys are written, per second.
const FILL_RATE_MIN: u64 = 15_000;
/// Pause between the end of writing and the measurement.
const SETTLE: Duration = Duration::from_secs(5);
/// Time limits until all keys are removed, and until their space is free.
const EXPIRY_LIMIT: Duration = Duration::from_secs(300);
const RECLAIM_LIMIT: Duration = Duration::from_secs(120);
/// Target for the p99 latency during the expiry, as a multiple of the p99 before it.
const SLOWER_MAX: f64 = 2.0;
/// Interval at which the removed keys are counted, also before the expiry: counting takes a batch
/// of puts, which affects the latencies of the clients.
const METER_INTERVAL: Duration = Duration::from_secs(2);
/// Target for the size of the files afterwards, in per cent of their size before the expiry.
const LEFT_PERCENT_MAX: f64 = 10.0;

/// Runs the measurement.
///
/// # Errors
/// The nodes do not start, or the keys cannot be written or are not removed in time.
pub async fn run(arguments: &BenchArgs) -> Result<Report> {
    let settings = SETTINGS.iter().map(|setting| (*setting).to_owned()).collect();
    let nodes = Nodes::start(settings).await?;
    let endpoints = nodes.endpoints();
    let history = History::Duration(HISTORY);
    workload::create_keyspace(&endpoints, KEYSPACE, RANGES, history).await?;
    let plan = Plan::new(&endpoints, KEYSPACE, arguments).await?;
    let quiet_time = Duration::from_secs(arguments.seconds);
    let filling = Duration::from_secs(arguments.keys / FILL_RATE_MIN + 1);
    // The time at which the keys begin to expire.
    let due = Instant::now() + filling + SETTLE + quiet_time + SETTLE;
    output::note(&format!("writing {} keys", arguments.keys));
    // Spreads the expiry times over one second.
    let second = |i: u64| Duration::from_millis(i.wrapping_mul(7_919) % 1_000);
    plan.fill_in_bulk(|i| Some(due.duration_since(Instant::now()) + second(i))).await?;
    if Instant::now() + SETTLE + quiet_time >= due {
        bail!("setup was too slow: it took {filling:?} to write {} keys", arguments.keys);
    }
    let background = Steady::new(plan.client().clone(), arguments.value_bytes, RATE);
    background.fill().await?;
    sleep(SETTLE).await;
    // The size of all range (shard) files, on the node where it is largest.
    let initial_bytes = nodes.range_bytes_max();
    let quiet = background.run(metered(&background, quiet_time)).await?;
    sleep_until(due - Duration::from_millis(100)).await;
    // Each expired key is one change that the background clients did not make.
    let before = background.changes_of_others().await?;
    let expiring = background.run(removed(&background, before + arguments.keys, due)).await?;
    removed(&background, before + arguments.keys, due).await;
    let gone = background.changes_of_others().await? - before;
    let removed = due.elapsed();
    if gone != arguments.keys {
        bail!("{gone} keys had been removed {removed:?} after their expiry time");
    }
    let (left, reclaimed) = reclaimed(&nodes, initial_bytes).await;
    let mut findings = findings(&quiet, &expiring);
    findings.extend([
        observed("keys that expired", gone as f64, "keys"),
        observed("from the first due to the last removed", removed.as_secs_f64(), "s"),
        observed("files of all ranges before", initial_bytes as f64 / f64::from(1 << 20), "MiB"),
        bound("files left, without a client's write", left, "%", LEFT_PERCENT_MAX),
        observed("from the last removed to that", reclaimed.as_secs_f64(), "s"),
    ]);
    let setting = format!(
        "{} keys of {} B expire within 1 s, {RATE} other operations per second, history {} s",
        arguments.keys,
        arguments.value_bytes,
        HISTORY.as_secs()
    );
    Ok(Report { findings, setting, ..Report::new() })
}

/// Returns the effect on the latencies of the concurrent clients.
fn findings(quiet: &Results, expiring: &Results) -> Vec<Finding> {
    let p99 = |latency: &Histogram<u64>| latency.value_at_quantile(0.99) as f64 / 1e3;
    let slower = |expiring, quiet| p99(expiring) / p99(quiet);
    let puts = slower(&expiring.puts, &quiet.puts);
    let gets = slower(&expiring.gets, &quiet.gets);
    vec![
        observed("put p99, quiet", p99(&quiet.puts), "ms"),
        bound("put p99 while they expire", puts, "x quiet", SLOWER_MAX),
        observed("get p99, quiet", p99(&quiet.gets), "ms"),
        bound("get p99 while they expire", gets, "x quiet", SLOWER_MAX),
        bound("failed operations", (quiet.errors + expiring.errors) as f64, "operations", 0.0),
    ]
}

/// Waits for `time`, and meanwhile counts changes as often as [`removed`] does.
async fn metered(background: &Steady, time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end {
        // The count does not matter here, and failures show in the errors of the clients.
        let _ = background.changes_of_others().await;
        sleep_until(end.min(Instant::now() + METER_INTERVAL)).await;
    }
}

/// Waits until the ranges have `changes` that are not from `background`, or until the time limit.
async fn removed(background: &Steady, changes: u64, due: Instant) {
    while due.elapsed() < EXPIRY_LIMIT {
        if background.changes_of_others().await.is_ok_and(|seen| seen >= changes) {
            return;
        }
        sleep(METER_INTERVAL).await;
    }
}

/// Waits until the files have shrunk; returns their size in per cent, and the time it took.
async fn reclaimed(nodes: &Nodes, initial_bytes: u64) -> (f64, Duration) {
    let begin = Instant::now();
    loop {
        let left = 100.0 * nodes.range_bytes_max() as f64 / initial_bytes.max(1) as f64;
        if left <= LEFT_PERCENT_MAX || begin.elapsed() >= RECLAIM_LIMIT {
            return (left, begin.elapsed());
        }
        sleep(Duration::from_millis(500)).await;
    }
}

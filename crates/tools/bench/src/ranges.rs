//! Measures the cost of more ranges (shards): the same puts and the same `holdfast load` on 1, 8,
//! 64 and 256 ranges.
//!
//! Each of several short rounds measures every range count and compares it with one range, because
//! other load on the machine changes from minute to minute. Each measurement has its own keyspace,
//! which is dropped before the next one is created, since idle ranges also cost CPU time.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use holdfast_terminal::output;
use serde::Deserialize;
use tokio::process::Command;

use crate::args::{BenchArgs, Workload};
use crate::figure::{Figure, Spread, Threshold, ratio};
use crate::measured::Measured;
use crate::nodes::Nodes;
use crate::records::records;
use crate::report::Report;
use crate::workload::{self, Plan};

/// Numbers of ranges; all are compared with the first.
const RANGES: [u32; 4] = [1, 8, 64, 256];
/// Number of records in a load.
const RECORDS: u64 = 64_000;
/// Number of rounds for each ten seconds of `--seconds`.
const ROUNDS: u64 = 3;
/// Duration of the puts in a round, unless `--seconds` is less.
const PUTS_TIME: Duration = Duration::from_secs(2);
/// Warm-up time of the puts.
const WARM_UP: Duration = Duration::from_secs(1);
/// Time limit of one load.
const LOAD_LIMIT: Duration = Duration::from_secs(120);
/// Maximum ratio of the fastest load to the slowest.
const LOADS_APART_MAX: f64 = 1.3;

/// The results with one number of ranges in one round.
#[derive(Clone, Copy, Debug)]
struct Cell {
    /// CPU time of all nodes per put, in microseconds; `None` if it was not measured.
    cpu_us: Option<f64>,
    /// Puts per second.
    puts: f64,
    /// Records per second of the load.
    records: f64,
    /// Number of failed puts.
    errors: u64,
}

/// The results of a round by the number of ranges; those that are missing were not measured.
type Round = BTreeMap<u32, Cell>;

/// A quantity that should depend little on the number of ranges.
struct Quantity {
    /// Its name in the table.
    name: &'static str,
    unit: &'static str,
    /// Returns it; `None` if it was not measured.
    of: fn(&Cell) -> Option<f64>,
    /// Returns the number of failed operations behind it.
    failed: fn(&Cell) -> u64,
    /// Returns its target for a number of ranges.
    target: fn(u32) -> Option<Threshold>,
}

/// The CPU time of a put.
const CPU: Quantity = Quantity {
    name: "CPU per put",
    unit: "us",
    of: |cell| cell.cpu_us,
    failed: |cell| cell.errors,
    target: |ranges| match ranges {
        8 => Some(Threshold::RatioMost(1.3)),
        64 => Some(Threshold::RatioMost(2.5)),
        _ => None,
    },
};

/// The throughput of puts.
const PUTS: Quantity = Quantity {
    name: "puts",
    unit: "per second",
    of: |cell| Some(cell.puts),
    failed: |cell| cell.errors,
    target: |ranges| (ranges > 1).then_some(Threshold::RatioLeast(0.7)),
};

/// The throughput of a load. All range counts share one target, see [`loads_apart`].
const LOADS: Quantity = Quantity {
    name: "records loaded",
    unit: "per second",
    of: |cell| Some(cell.records),
    failed: |_| 0,
    target: |_| None,
};

impl Quantity {
    /// Returns the results with `ranges` ranges.
    fn across(&self, rounds: &[Round], ranges: u32) -> Option<Spread> {
        Spread::of(rounds.iter().filter_map(|round| self.in_round(round, ranges)))
    }

    /// Returns the ratios, within each round, of the results with `a` ranges to those with `b`.
    fn ratios(&self, rounds: &[Round], a: u32, b: u32) -> Option<Spread> {
        let of = |round: &Round| ratio(self.in_round(round, a), self.in_round(round, b));
        Spread::of(rounds.iter().filter_map(of))
    }

    /// Returns the result of one round.
    fn in_round(&self, round: &Round, ranges: u32) -> Option<f64> {
        round.get(&ranges).and_then(self.of)
    }

    /// Returns the number of failed operations and missing rounds.
    fn errors(&self, rounds: &[Round], ranges: u32) -> u64 {
        rounds.iter().map(|round| round.get(&ranges).map_or(1, self.failed)).sum()
    }

    /// Returns the figure for `ranges` ranges, relative to one range in the same rounds.
    fn figure(&self, rounds: &[Round], ranges: u32) -> Figure {
        let values = self.across(rounds, ranges);
        let (ratios, baseline_errors) = match ranges {
            1 => (None, 0),
            _ => (self.ratios(rounds, ranges, 1), self.errors(rounds, 1)),
        };
        Figure {
            what: self.name.into(),
            ranges,
            value: values.map(|values| values.median),
            unit: self.unit,
            ratio: ratios.map(|ratios| ratios.median),
            spread: ratios.or(values).map(|spread| (spread.low, spread.high)),
            target: (self.target)(ranges),
            errors: self.errors(rounds, ranges) + baseline_errors,
        }
    }
}

/// Returns the ratio of the fastest load to the slowest. Medians decide which ones these are, so
/// that a single slow round does not.
fn loads_apart(rounds: &[Round]) -> Figure {
    let median = |ranges| Some((LOADS.across(rounds, ranges)?.median, ranges));
    let mut medians: Vec<(f64, u32)> = RANGES.into_iter().filter_map(median).collect();
    medians.sort_by(|a, b| a.0.total_cmp(&b.0));
    let ratios = match medians.as_slice() {
        [(_, slowest), .., (_, fastest)] if medians.len() == RANGES.len() => {
            LOADS.ratios(rounds, *fastest, *slowest)
        }
        _ => None,
    };
    Figure {
        what: "fastest load / slowest".into(),
        ratio: ratios.map(|ratios| ratios.median),
        spread: ratios.map(|ratios| (ratios.low, ratios.high)),
        target: Some(Threshold::RatioMost(LOADS_APART_MAX)),
        errors: RANGES.into_iter().map(|ranges| LOADS.errors(rounds, ranges)).sum(),
        ..Figure::default()
    }
}

/// Returns all figures, including those that are missing.
fn figures(rounds: &[Round]) -> Vec<Figure> {
    let of = |quantity: &Quantity| RANGES.map(|ranges| quantity.figure(rounds, ranges));
    [CPU, PUTS, LOADS].iter().flat_map(of).chain([loads_apart(rounds)]).collect()
}

/// Measures all rounds and adds the figures to `report`.
///
/// # Errors
/// A measurement could not run. The figures then use the earlier measurements.
pub async fn measure(nodes: &Nodes, arguments: &BenchArgs, report: &mut Report) -> Result<()> {
    let count = (ROUNDS * arguments.seconds).div_ceil(10);
    let mut rounds = vec![Round::new(); count as usize];
    let done = measure_rounds(nodes, arguments, &mut rounds).await;
    report.figures.extend(figures(&rounds));
    done
}

async fn measure_rounds(nodes: &Nodes, arguments: &BenchArgs, rounds: &mut [Round]) -> Result<()> {
    let file = nodes.file("records.tsv");
    std::fs::write(&file, records(RECORDS)).with_context(|| file.display().to_string())?;
    let count = rounds.len();
    for (number, round) in (1..).zip(rounds) {
        output::note(&format!("puts and loads on {RANGES:?} ranges: round {number} of {count}"));
        // Reverse every other round, so that a machine that slows down does not bias the result.
        let mut order = RANGES;
        if number % 2 == 0 {
            order.reverse();
        }
        for ranges in order {
            let keyspace = format!("ranges{ranges}");
            let cell = measure_cell(nodes, arguments, &keyspace, &file);
            let cell = workload::in_keyspace(&nodes.endpoints(), &keyspace, ranges, cell).await;
            round.insert(ranges, cell.with_context(|| format!("{ranges} ranges"))?);
        }
    }
    Ok(())
}

/// Loads the records into an empty keyspace, then measures puts there.
async fn measure_cell(
    nodes: &Nodes,
    arguments: &BenchArgs,
    keyspace: &str,
    file: &Path,
) -> Result<Cell> {
    let endpoints = nodes.endpoints();
    let records = load(&endpoints, keyspace, file).await?;
    let plan = Plan::new(&endpoints, keyspace, arguments).await?;
    plan.run(Workload::Put, WARM_UP).await?;
    let duration = PUTS_TIME.min(Duration::from_secs(arguments.seconds));
    let puts = Measured::of(&nodes.pids(), plan.run(Workload::Put, duration)).await?;
    for message in &puts.outcome.messages {
        output::note(&format!("puts in keyspace {keyspace}: {message}"));
    }
    let rate = puts.outcome.rate();
    let errors = puts.outcome.errors;
    Ok(Cell { cpu_us: puts.cpu_us(), puts: rate, records, errors })
}

/// The JSON output of `holdfast load`.
#[derive(Deserialize)]
struct Loaded {
    loaded: u64,
    seconds: f64,
}

/// Loads the records with `holdfast load`, as users do; returns the number per second.
async fn load(endpoints: &[String], keyspace: &str, file: &Path) -> Result<f64> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--output", "json", "--keyspace", keyspace]);
    command.args(["--endpoints", &endpoints.join(","), "load"]).arg(file);
    // These nodes do not encrypt, whatever the caller's own cluster does.
    for name in ["HOLDFAST_CA", "HOLDFAST_CERT", "HOLDFAST_KEY"] {
        command.env_remove(name);
    }
    // Put its progress files where they are deleted with the nodes.
    command.env("XDG_STATE_HOME", file.with_extension("state"));
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(LOAD_LIMIT, command.output()).await;
    let output = output.map_err(|_| anyhow!("`load` did not finish within {LOAD_LIMIT:?}"))??;
    let reason = || String::from_utf8_lossy(&output.stderr).trim().to_owned();
    ensure!(output.status.success(), "`load` failed: {}", reason());
    rate(&output.stdout)
}

/// Returns the records per second from the JSON output of a load.
///
/// # Errors
/// Some of the records are missing.
fn rate(stdout: &[u8]) -> Result<f64> {
    let summary: Loaded =
        serde_json::from_slice(stdout).context("cannot parse the output of `load`")?;
    let loaded = summary.loaded;
    ensure!(loaded == RECORDS, "`load` wrote only {loaded} of {RECORDS} records");
    Ok(loaded as f64 / summary.seconds.max(1e-3))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a round in which everything takes `noise` times as long. The other arguments are the
    /// results with 1, 8, 64 and 256 ranges.
    fn round(noise: f64, cpu_us: [f64; 4], puts: [f64; 4], records: [f64; 4]) -> Round {
        let cells = cpu_us.iter().zip(puts).zip(records).map(|((cpu_us, puts), records)| Cell {
            cpu_us: Some(cpu_us * noise),
            puts: puts / noise,
            records: records / noise,
            errors: 0,
        });
        RANGES.into_iter().zip(cells).collect()
    }

    /// Returns three rounds, of which one was measured while the machine was busy, and one while it
    /// was idle.
    fn rounds(cpu_us: [f64; 4], puts: [f64; 4], records: [f64; 4]) -> Vec<Round> {
        [1.0, 2.0, 0.5].map(|noise| round(noise, cpu_us, puts, records)).into()
    }

    fn good() -> Vec<Round> {
        rounds(
            [200.0, 250.0, 480.0, 900.0],
            [7_000.0, 6_000.0, 5_500.0, 5_000.0],
            [35_000.0, 36_000.0, 33_000.0, 30_000.0],
        )
    }

    /// Returns the figures with a verdict, as `NAME RANGES`, that have missed their targets.
    fn missed(figures: &[Figure]) -> Vec<String> {
        let missed = figures.iter().filter(|figure| figure.meets_target() == Some(false));
        missed.map(|figure| format!("{} {}", figure.what, figure.ranges)).collect()
    }

    #[test]
    fn a_busy_round_changes_no_ratio() {
        let figures = figures(&good());
        assert_eq!(missed(&figures), [""; 0]);
        assert_eq!(figures.iter().filter_map(Figure::meets_target).count(), 6);
        let cpu = figures.iter().find(|figure| figure.ranges == 8).unwrap();
        assert_eq!((cpu.value, cpu.ratio), (Some(250.0), Some(1.25)));
        assert_eq!(cpu.spread, Some((1.25, 1.25)));
    }

    #[test]
    fn every_missed_aim_is_found() {
        let slow = rounds(
            [200.0, 394.0, 1_280.0, 1_500.0],
            [7_070.0, 4_220.0, 1_930.0, 1_610.0],
            [35_000.0, 36_900.0, 16_600.0, 5_800.0],
        );
        let all = [
            "CPU per put 8",
            "CPU per put 64",
            "puts 8",
            "puts 64",
            "puts 256",
            "fastest load / slowest 0",
        ];
        assert_eq!(missed(&figures(&slow)), all);
        let apart = loads_apart(&slow).ratio.unwrap();
        assert!((6.3..6.4).contains(&apart), "{apart}");
    }

    #[test]
    fn missing_measurements_miss_the_aims_that_need_them() {
        let mut rounds = good();
        rounds[2].remove(&64);
        let some = figures(&rounds);
        assert_eq!(missed(&some), ["CPU per put 64", "puts 64", "fastest load / slowest 0"]);
        assert!(some.iter().all(Figure::is_measured), "the other rounds are shown");
        for round in &mut rounds {
            round.remove(&1);
        }
        assert_eq!(missed(&figures(&rounds)).len(), 6);
        let none = figures(&[Round::new(), Round::new()]);
        assert_eq!(missed(&none).len(), 6);
        assert!(!none.iter().any(Figure::is_measured));
    }

    #[test]
    fn failed_puts_miss_the_aims_that_rest_on_them() {
        let mut rounds = good();
        rounds[0].get_mut(&256).unwrap().errors = 1;
        assert_eq!(missed(&figures(&rounds)), ["puts 256"]);
    }

    #[test]
    fn a_load_counts_only_if_all_records_were_written() {
        assert_eq!(rate(br#"{"loaded":64000,"rejected":0,"seconds":2.0}"#).unwrap(), 32_000.0);
        assert!(rate(br#"{"loaded":63999,"rejected":1,"seconds":2.0}"#).is_err());
        assert!(rate(b"").is_err());
    }
}

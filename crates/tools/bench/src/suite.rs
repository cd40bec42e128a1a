//! `holdfast bench suite`: starts a cluster and runs each part of the suite on it.
//!
//! This file also has the part that compares the CPU time of each workload with that of a gRPC echo
//! server, which does no work. The other parts have their own modules.
//!
//! A *range* is one shard of a keyspace. Each `Row` of the report has the results of one workload,
//! and `times_echo` is its CPU time as a multiple of the echo server's.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::ValueEnum;
use clap::builder::PossibleValue;
use holdfast_terminal::output;

use crate::args::{BenchArgs, SuitePart, Workload};
use crate::driver::Outcome;
use crate::figure::ratio;
use crate::measured::Measured;
use crate::nodes::Nodes;
use crate::report::{Report, Row, observed};
use crate::workload::{self, Plan};
use crate::{echo, encryption, idle, many, ranges, rest};

/// Address of the echo server, next to the suite's own nodes.
const ECHO: &str = "127.0.0.77:17499";
/// Numbers of ranges of the measured keyspaces.
const RANGES: [u32; 3] = [1, 8, 64];
/// Warm-up time of each workload.
const WARM_UP: Duration = Duration::from_secs(1);

/// Returns the target for a workload's CPU time, as a multiple of the echo server's.
fn target(workload: Workload, ranges: u32) -> Option<f64> {
    match (workload, ranges) {
        (Workload::Put, 1) => Some(4.5),
        (Workload::Put, 8) => Some(6.5),
        (Workload::Get, 1) => Some(2.0),
        (Workload::Get, 8) => Some(2.8),
        (Workload::GetLease, 1 | 8) => Some(1.7),
        (Workload::GetFollower, 1 | 8) => Some(1.5),
        _ => None,
    }
}

/// The echo server's process, which is killed when this is dropped.
struct Echo(Child);

impl Echo {
    async fn start(value_bytes: u32) -> Result<Self> {
        let child = Command::new(std::env::current_exe()?)
            .args(["bench", "--serve-echo", ECHO, "--value-bytes", &value_bytes.to_string()])
            .stdin(Stdio::null())
            .spawn()
            .context("starting the echo server")?;
        let echo = Self(child);
        let end = Instant::now() + Duration::from_secs(5);
        while tokio::net::TcpStream::connect(ECHO).await.is_err() {
            if Instant::now() >= end {
                bail!("the echo server does not respond on {ECHO}");
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(echo)
    }

    fn pid(&self) -> i32 {
        self.0.id() as i32
    }
}

impl Drop for Echo {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// CPU time of the echo server per operation, for messages of a put and of a get.
#[derive(Clone, Copy)]
struct EchoBaseline {
    put_us: f64,
    get_us: f64,
}

impl EchoBaseline {
    fn of(self, workload: Workload) -> f64 {
        match workload {
            Workload::Put | Workload::Cas => self.put_us,
            Workload::Mixed => 0.9 * self.get_us + 0.1 * self.put_us,
            _ => self.get_us,
        }
    }
}

/// Returns one row of the table, without the CPU time and memory of the servers.
pub fn row(name: &str, ranges: u32, outcome: &Outcome) -> Row {
    Row {
        workload: name.to_owned(),
        ranges,
        rate: outcome.rate(),
        p50_ms: outcome.quantile_ms(0.5),
        p99_ms: outcome.quantile_ms(0.99),
        p999_ms: outcome.quantile_ms(0.999),
        cpu_us: None,
        times_echo: None,
        target: None,
        resident_bytes: None,
        errors: outcome.errors,
    }
}

/// Measures the echo with messages of a put and of a get, each for half the time of a row.
async fn measure_echo(arguments: &BenchArgs) -> Result<[Measured; 2]> {
    let process = Echo::start(arguments.value_bytes).await?;
    let duration = Duration::from_secs(arguments.seconds) / 2;
    let mut both = [Measured::default(), Measured::default()];
    for (measured, put) in both.iter_mut().zip([true, false]) {
        echo::load(ECHO, arguments, put, WARM_UP).await?;
        let load = echo::load(ECHO, arguments, put, duration);
        *measured = Measured::of(&[process.pid()], load).await?;
    }
    Ok(both)
}

/// Measures every workload, and the echo server before and after them. A change in its CPU time
/// shows that the speed of the machine has changed meanwhile.
async fn measure_workloads(
    nodes: &Nodes,
    arguments: &BenchArgs,
    report: &mut Report,
) -> Result<()> {
    let before = measure_echo(arguments).await?;
    let mut rows = Vec::new();
    for ranges in RANGES {
        let keyspace = format!("bench{ranges}");
        let work = measure_ranges(nodes, arguments, &keyspace, ranges);
        rows.extend(workload::in_keyspace(&nodes.endpoints(), &keyspace, ranges, work).await?);
    }
    let after = measure_echo(arguments).await?;
    let ([put, get], [put_after, get_after]) = (before, after);
    let baseline = EchoBaseline {
        put_us: add_echo("echo put", put, put_after, report)?,
        get_us: add_echo("echo get", get, get_after, report)?,
    };
    report.rows.extend(rows.into_iter().map(|(workload, row)| Row {
        times_echo: row.cpu_us.map(|us| us / baseline.of(workload)),
        target: target(workload, row.ranges),
        ..row
    }));
    Ok(())
}

/// Adds the row of the echo, and the change of its cost; returns its CPU time per operation,
/// in microseconds.
fn add_echo(name: &str, before: Measured, after: Measured, report: &mut Report) -> Result<f64> {
    const MISSING: &str = "the echo baseline was not measured";
    let change = ratio(after.cpu_us(), before.cpu_us()).context(MISSING)?;
    let what = format!("processor time of an {name} after all workloads");
    report.findings.push(observed(&what, change, "times that before them"));
    let mut both = before;
    both.add(after)?;
    report.rows.push(Row { times_echo: Some(1.0), ..both.row(name, 0) });
    both.cpu_us().context(MISSING)
}

/// Measures every workload in a keyspace of `ranges` ranges.
async fn measure_ranges(
    nodes: &Nodes,
    arguments: &BenchArgs,
    keyspace: &str,
    ranges: u32,
) -> Result<Vec<(Workload, Row)>> {
    let plan = Plan::new(&nodes.endpoints(), keyspace, arguments).await?;
    plan.fill_in_bulk(|_| None).await?;
    let mut rows = Vec::new();
    for workload in [
        Workload::Put,
        Workload::Get,
        Workload::GetLease,
        Workload::GetFollower,
        Workload::Mixed,
        Workload::Cas,
    ] {
        plan.run(workload, WARM_UP).await?;
        let run = plan.run(workload, Duration::from_secs(arguments.seconds));
        let measured = Measured::of(&nodes.pids(), run).await?;
        let name = workload::name(workload);
        for message in &measured.outcome.messages {
            output::note(&format!("{name} on {ranges} ranges: {message}"));
        }
        rows.push((workload, measured.row(name, ranges)));
    }
    Ok(rows)
}

/// Returns the parameters of a measurement, as a sentence.
pub fn setting(arguments: &BenchArgs) -> String {
    format!(
        "{} clients, {} B keys, {} B values, {} keys, {} s per measurement",
        arguments.clients,
        arguments.key_bytes,
        arguments.value_bytes,
        arguments.keys,
        arguments.seconds
    )
}

/// Returns the parts to measure. Idle nodes come first, whatever the order in `only`, because they
/// have to be new; the part that kills a node comes last.
fn parts(only: &[SuitePart]) -> impl Iterator<Item = SuitePart> {
    let is_wanted = move |part: &SuitePart| only.is_empty() || only.contains(part);
    SuitePart::value_variants().iter().copied().filter(is_wanted)
}

/// Runs the selected parts, or all. If a part fails, the report lists it, and the remaining parts
/// still run.
///
/// # Errors
/// The nodes do not start.
pub async fn run(arguments: &BenchArgs) -> Result<Report> {
    let nodes = Nodes::start(Vec::new()).await?;
    let mut report = Report { setting: setting(arguments), ..Report::new() };
    for part in parts(&arguments.only) {
        let done = match part {
            SuitePart::Idle => idle::measure(&nodes, arguments, &mut report).await,
            SuitePart::Workloads => measure_workloads(&nodes, arguments, &mut report).await,
            SuitePart::Rest => rest::measure(&nodes, arguments, &mut report).await,
            SuitePart::Encryption => encryption::measure(&nodes, arguments, &mut report).await,
            SuitePart::Ranges => ranges::measure(&nodes, arguments, &mut report).await,
            SuitePart::Many => many::measure(&nodes, &mut report).await,
        };
        if let Err(error) = done {
            let name = part.to_possible_value();
            let name = name.as_ref().map_or("", PossibleValue::get_name);
            let why = format!("{name}: {error:#}");
            output::note(&format!("not finished: {why}"));
            report.unfinished.push(why);
        }
    }
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_keep_their_order_and_are_measured_once() {
        let parts = |only: &[SuitePart]| parts(only).collect::<Vec<_>>();
        let all = [
            SuitePart::Idle,
            SuitePart::Workloads,
            SuitePart::Rest,
            SuitePart::Encryption,
            SuitePart::Ranges,
            SuitePart::Many,
        ];
        assert_eq!(parts(&[]), all);
        assert_eq!(
            parts(&[SuitePart::Ranges, SuitePart::Idle, SuitePart::Ranges]),
            [SuitePart::Idle, SuitePart::Ranges]
        );
    }

    #[test]
    fn the_echo_is_the_mean_of_both_runs_and_its_change_is_told() {
        let run = Measured::fake;
        let mut report = Report::default();
        let per_put = add_echo("echo put", run(1_000, 0.02), run(1_000, 0.03), &mut report);
        assert!((per_put.unwrap() - 25.0).abs() < 1e-9);
        assert!((report.findings[0].value - 1.5).abs() < 1e-9);
        assert!(add_echo("echo get", run(0, 0.0), run(1_000, 0.03), &mut report).is_err());
    }
}

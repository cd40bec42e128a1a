//! Benchmarks: closed loops over the SDK, processor time per operation, a gRPC echo for comparison.

pub mod args;
mod driver;
mod echo;
mod encryption;
mod expiry;
mod figure;
mod idle;
mod many;
mod measured;
mod nodes;
mod paired;
mod ranges;
mod records;
mod report;
mod rest;
mod restart;
mod steady;
mod suite;
mod workload;

use std::time::Duration;

use anyhow::{Context, Result};

use crate::args::{Cli, Output};
use crate::bench::args::{BenchArgs, Workload};
use crate::bench::report::Report;
use crate::exit::{Exit, refused};
use crate::lock::{Signals, ended_by};
use crate::output;

/// Runs one measurement against the cluster of the command line, or a suite on its own nodes.
///
/// # Errors
/// The cluster cannot be reached.
pub async fn run(cli: &Cli, arguments: &BenchArgs) -> Result<Exit> {
    check(arguments)?;
    if let Some(address) = &arguments.serve_echo {
        echo::serve(address, arguments.value_bytes).await?;
        return Ok(Exit::Done);
    }
    let mut signals = arguments.has_own_nodes().then(Signals::listen).transpose()?;
    let interrupted = async {
        match &mut signals {
            Some(signals) => signals.next().await,
            None => std::future::pending().await,
        }
    };
    // Dropping the measurement stops the nodes that it has started, and deletes their data.
    let report = tokio::select! {
        report = measure(cli, arguments) => report?,
        signal = interrupted => return Ok(ended_by(signal)),
    };
    match cli.output {
        Output::Json => output::line(&report.json().to_string())?,
        Output::Table | Output::Raw => output::emit(report.text().as_bytes())?,
    }
    if let Some(path) = &arguments.report {
        std::fs::write(path, report.html()).with_context(|| path.display().to_string())?;
    }
    Ok(report.exit())
}

async fn measure(cli: &Cli, arguments: &BenchArgs) -> Result<Report> {
    match arguments.workload {
        Workload::Suite => suite::run(arguments).await,
        Workload::Restart => restart::run(arguments).await,
        Workload::Expiry => expiry::run(arguments).await,
        workload => one(cli, arguments, workload).await,
    }
}

/// Refuses options that would have no effect.
fn check(arguments: &BenchArgs) -> Result<()> {
    if arguments.only.is_empty() || arguments.workload == Workload::Suite {
        return Ok(());
    }
    Err(refused("--only selects parts of the suite: `holdfast bench suite --only …`"))
}

/// Runs one measurement against the cluster of the command line.
async fn one(cli: &Cli, arguments: &BenchArgs, workload: Workload) -> Result<Report> {
    let plan = workload::Plan::new(&cli.endpoints, &cli.keyspace, arguments).await?;
    if workload != Workload::Put && workload != Workload::Cas {
        output::note(&format!("writing {} keys first", arguments.keys));
        plan.fill().await?;
    }
    let outcome = plan.run(workload, Duration::from_secs(arguments.seconds)).await?;
    for message in &outcome.messages {
        output::note(message);
    }
    let rows = vec![suite::row(workload::name(workload), 0, &outcome)];
    Ok(Report { rows, setting: suite::setting(arguments), ..Report::new() })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::Command;
    use crate::bench::args::SuitePart;

    #[test]
    fn parts_can_be_chosen_for_the_suite_alone() {
        let read = |line: &str| match Cli::try_parse_from(line.split(' ')).unwrap().command {
            Command::Bench(arguments) => arguments,
            other => panic!("{other:?}"),
        };
        let suite = read("holdfast bench suite --only ranges,idle");
        assert_eq!(suite.only, [SuitePart::Ranges, SuitePart::Idle]);
        assert!(check(&suite).is_ok() && check(&read("holdfast bench put")).is_ok());
        assert!(check(&read("holdfast bench put --only idle")).is_err());
    }
}

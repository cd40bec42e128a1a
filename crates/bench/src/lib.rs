//! `holdfast bench`: closed loops over the SDK, CPU time per operation, a gRPC echo as a baseline.
//!
//! Owns: the workloads, the nodes that the suite starts, its targets, the reports.
//! Must never know: other commands, how a server works inside.
//! Invariants:
//! * Dropping a measurement stops the nodes that it has started, and deletes their data.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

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
use holdfast_terminal::exit::{Exit, refused};
use holdfast_terminal::output::{self, Output};

use crate::args::{BenchArgs, Workload};
use crate::report::Report;

/// Runs one measurement on `keyspace` of the cluster at `endpoints`, or a suite on its own nodes,
/// and prints the report in `form`.
///
/// # Errors
/// The cluster cannot be reached.
pub async fn run(
    endpoints: &[String],
    keyspace: &str,
    form: Output,
    arguments: &BenchArgs,
) -> Result<Exit> {
    check(arguments)?;
    if let Some(address) = &arguments.serve_echo {
        echo::serve(address, arguments.value_bytes).await?;
        return Ok(Exit::Done);
    }
    let report = match arguments.workload {
        Workload::Suite => suite::run(arguments).await?,
        Workload::Restart => restart::run(arguments).await?,
        Workload::Expiry => expiry::run(arguments).await?,
        _ => one(endpoints, keyspace, arguments).await?,
    };
    match form {
        Output::Json => output::line(&report.json().to_string())?,
        Output::Table | Output::Raw => output::emit(report.text().as_bytes())?,
    }
    if let Some(path) = &arguments.report {
        std::fs::write(path, report.html()).with_context(|| path.display().to_string())?;
    }
    Ok(report.exit())
}

/// Refuses options that would have no effect.
fn check(arguments: &BenchArgs) -> Result<()> {
    if arguments.only.is_empty() || arguments.workload == Workload::Suite {
        return Ok(());
    }
    Err(refused("--only applies only to the suite; use `holdfast bench suite --only …`"))
}

/// Runs one measurement against the cluster of the command line.
async fn one(endpoints: &[String], keyspace: &str, arguments: &BenchArgs) -> Result<Report> {
    let workload = arguments.workload;
    let plan = workload::Plan::new(endpoints, keyspace, arguments).await?;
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
    use clap::{Args, Command, FromArgMatches};

    use super::*;
    use crate::args::SuitePart;

    #[test]
    fn parts_can_be_chosen_for_the_suite_alone() {
        let read = |line: &str| {
            let grammar = BenchArgs::augment_args(Command::new("bench"));
            let matches = grammar.try_get_matches_from(line.split(' ')).unwrap();
            BenchArgs::from_arg_matches(&matches).unwrap()
        };
        let suite = read("bench suite --only ranges,idle");
        assert_eq!(suite.only, [SuitePart::Ranges, SuitePart::Idle]);
        assert!(check(&suite).is_ok() && check(&read("bench put")).is_ok());
        assert!(check(&read("bench put --only idle")).is_err());
    }
}

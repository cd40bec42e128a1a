//! `holdfast bench`: runs workloads through the SDK, and reports throughput, latency and the
//! servers' CPU time per operation.
//!
//! A single workload runs on the user's cluster (`scratch`). The suite and the restart, expiry and
//! scale benchmarks start their own nodes. The suite uses a gRPC echo server as its baseline.
//!
//! Owns: the workloads, the nodes that the suite starts, its targets, the reports.
//! Must never know: other commands, how a server works inside.
//! Invariants:
//! * Dropping a measurement stops the nodes that it has started, and deletes their data.
//! * On a user's cluster, a measurement writes and deletes only under a prefix that was unused.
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
mod scale;
mod scratch;
mod steady;
mod suite;
mod workload;

use anyhow::{Context, Result};
use holdfast_terminal::exit::{Exit, refused};
use holdfast_terminal::files;
use holdfast_terminal::output::{self, Output};

use crate::args::{BenchArgs, Workload};
use crate::report::Report;
use crate::scratch::Finished;

/// The cluster that the command line selects.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    /// Its client addresses.
    pub endpoints: &'a [String],
    /// The keyspace to measure.
    pub keyspace: &'a str,
    /// The token to authenticate with; empty for none.
    pub token: &'a str,
}

/// Runs one measurement on `target`, or a suite on its own nodes, and prints the report in `form`.
/// `interrupt` waits for the next signal, and returns the exit code for it.
///
/// # Errors
/// The cluster cannot be reached, or the keys of the measurement cannot be deleted.
pub async fn run(
    target: &Target<'_>,
    form: Output,
    arguments: &BenchArgs,
    mut interrupt: impl AsyncFnMut() -> Exit,
) -> Result<Exit> {
    check(arguments)?;
    if arguments.has_own_nodes() {
        return tokio::select! {
            exit = on_own_nodes(form, arguments) => exit,
            exit = interrupt() => Ok(exit),
        };
    }
    let (outcome, deleted) = match scratch::measure(target, form, arguments, interrupt).await? {
        Finished::Measured(outcome, deleted) => (outcome, deleted),
        Finished::Interrupted(exit) => return Ok(exit),
    };
    for message in &outcome.messages {
        output::note(message);
    }
    let rows = vec![suite::row(workload::name(arguments.workload), 0, &outcome)];
    let report = Report { rows, setting: suite::setting(arguments), ..Report::new() };
    let printed = print(&report, form, arguments);
    deleted.and(printed)
}

async fn on_own_nodes(form: Output, arguments: &BenchArgs) -> Result<Exit> {
    if let Some(address) = &arguments.serve_echo {
        echo::serve(address, arguments.value_bytes).await?;
        return Ok(Exit::Done);
    }
    let report = match arguments.workload {
        Workload::Restart => restart::run(arguments).await?,
        Workload::Expiry => expiry::run(arguments).await?,
        Workload::Scale => scale::run(arguments).await?,
        _ => suite::run(arguments).await?,
    };
    print(&report, form, arguments)
}

fn print(report: &Report, form: Output, arguments: &BenchArgs) -> Result<Exit> {
    match form {
        _ if arguments.report.as_deref().is_some_and(files::is_stdout) => {
            output::verdict(form, &report.json(), report.text().trim_end());
        }
        Output::Json => output::line(&report.json().to_string())?,
        Output::Table | Output::Raw => output::emit(report.text().as_bytes())?,
    }
    if let Some(path) = &arguments.report {
        files::write(path, &report.html()).with_context(|| path.display().to_string())?;
    }
    Ok(report.exit())
}

/// Refuses options that would have no effect.
fn check(arguments: &BenchArgs) -> Result<()> {
    if arguments.keep_keys && arguments.has_own_nodes() {
        return Err(refused("--keep-keys applies only to workloads that run on your cluster"));
    }
    let is_scaled = arguments.nodes.is_some()
        || arguments.cache_bytes.is_some()
        || arguments.overwrites.is_some()
        || arguments.random_order;
    if is_scaled && arguments.workload != Workload::Scale {
        return Err(refused(
            "--nodes, --cache-bytes, --overwrites and --random-order apply only to \
             `holdfast bench scale`",
        ));
    }
    if arguments.only.is_empty() || arguments.workload == Workload::Suite {
        return Ok(());
    }
    Err(refused("--only applies only to the suite; use `holdfast bench suite --only …`"))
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
        assert!(check(&read("bench suite --keep-keys")).is_err());
        assert!(check(&read("bench scale --nodes 3 --cache-bytes 8GiB")).is_ok());
        assert!(check(&read("bench put --nodes 3")).is_err());
        assert!(check(&read("bench put --random-order")).is_err());
        let units = read("bench put --seconds 2m --value-bytes 4KiB --key-bytes 32");
        assert_eq!((units.seconds, units.value_bytes, units.key_bytes), (120, 4096, 32));
    }
}

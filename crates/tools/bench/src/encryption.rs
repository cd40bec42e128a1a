//! Puts and gets over encrypted connections, beside the same without encryption.

use std::time::Duration;

use anyhow::Result;
use holdfast_terminal::output;

use crate::args::{BenchArgs, Workload};
use crate::nodes::Nodes;
use crate::paired::PairedRuns;
use crate::report::Report;
use crate::workload::{self, Plan};

/// The measured keyspace, which has one range on either side.
const KEYSPACE: &str = "encryption";
/// Maximum cost that a call should have, as a multiple of its processor time without encryption.
const TIMES_PLAIN_MAX: f64 = 1.25;
/// Run of each workload before it is measured.
const WARM_UP: Duration = Duration::from_secs(1);

/// Measures puts and linearizable gets on three more nodes, which encrypt the connections of
/// clients and those between each other, in turns with the same calls to `nodes`.
///
/// # Errors
/// The nodes do not start, or a measurement could not run.
pub async fn measure(nodes: &Nodes, arguments: &BenchArgs, report: &mut Report) -> Result<()> {
    let encrypted = Nodes::start_encrypted().await?;
    let work = measure_calls([nodes, &encrypted], arguments, report);
    let endpoints = encrypted.endpoints();
    let work = workload::in_keyspace(&endpoints, KEYSPACE, 1, work);
    workload::in_keyspace(&nodes.endpoints(), KEYSPACE, 1, work).await
}

async fn measure_calls(
    [plain, encrypted]: [&Nodes; 2],
    arguments: &BenchArgs,
    report: &mut Report,
) -> Result<()> {
    let plain_pids = plain.pids();
    let encrypted_pids = encrypted.pids();
    let plain = Plan::new(&plain.endpoints(), KEYSPACE, arguments).await?;
    let encrypted = Plan::new(&encrypted.endpoints(), KEYSPACE, arguments).await?;
    for plan in [&plain, &encrypted] {
        plan.fill_in_bulk(|_| None).await?;
    }
    let duration = Duration::from_secs(arguments.seconds);
    for workload in [Workload::Put, Workload::Get] {
        for plan in [&plain, &encrypted] {
            plan.run(workload, WARM_UP).await?;
        }
        let usual = async |duration| plain.run(workload, duration).await;
        let other = async |duration| encrypted.run(workload, duration).await;
        let pids: [&[i32]; 2] = [&plain_pids, &encrypted_pids];
        let runs = PairedRuns::measure(duration, pids, usual, other).await?;
        let name = format!("{} over TLS", workload::name(workload));
        for message in &runs.other.outcome.messages {
            output::note(&format!("{name}: {message}"));
        }
        let finding = runs.finding(&name, "times that without", TIMES_PLAIN_MAX);
        report.findings.push(finding);
        let usual = runs.usual.row(workload::name(workload), 1);
        report.rows.extend([usual, runs.other.row(&name, 1)]);
    }
    Ok(())
}

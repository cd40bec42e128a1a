//! Measures the CPU cost of TLS: puts and gets on a cluster with TLS, compared with one without.

use std::time::Duration;

use anyhow::Result;
use holdfast_terminal::output;

use crate::args::{BenchArgs, Workload};
use crate::nodes::Nodes;
use crate::paired::PairedRuns;
use crate::report::Report;
use crate::workload::{self, Plan};

/// The measured keyspace, which has one range in each cluster.
const KEYSPACE: &str = "encryption";
/// Target for the CPU time of a request, as a multiple of its CPU time without TLS.
const TIMES_PLAIN_MAX: f64 = 1.25;
/// Warm-up time of each workload.
const WARM_UP: Duration = Duration::from_secs(1);

/// Starts three more nodes that use TLS for client and peer connections. Measures puts and
/// linearizable gets on them and on the plaintext `nodes`, in alternating rounds.
///
/// # Errors
/// The nodes do not start, or a measurement could not run.
pub async fn measure(nodes: &Nodes, arguments: &BenchArgs, report: &mut Report) -> Result<()> {
    let encrypted = Nodes::start_encrypted().await?;
    let work = measure_requests([nodes, &encrypted], arguments, report);
    let endpoints = encrypted.endpoints();
    let work = workload::in_keyspace(&endpoints, KEYSPACE, 1, work);
    workload::in_keyspace(&nodes.endpoints(), KEYSPACE, 1, work).await
}

async fn measure_requests(
    [plain, encrypted]: [&Nodes; 2],
    arguments: &BenchArgs,
    report: &mut Report,
) -> Result<()> {
    let plain_pids = plain.pids();
    let encrypted_pids = encrypted.pids();
    // A `Plan` has the client, keys and values of a measurement. It first writes all keys, without
    // TTLs.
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
        let baseline = async |duration| plain.run(workload, duration).await;
        let variant = async |duration| encrypted.run(workload, duration).await;
        let pids: [&[i32]; 2] = [&plain_pids, &encrypted_pids];
        let runs = PairedRuns::measure(duration, pids, baseline, variant).await?;
        let name = format!("{} over TLS", workload::name(workload));
        for message in &runs.variant.outcome.messages {
            output::note(&format!("{name}: {message}"));
        }
        let finding = runs.finding(&name, "times that without", TIMES_PLAIN_MAX);
        report.findings.push(finding);
        let baseline = runs.baseline.row(workload::name(workload), 1);
        report.rows.extend([baseline, runs.variant.row(&name, 1)]);
    }
    Ok(())
}

//! Clients transfer while one range grows to many, and backups and snapshot scans run.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::FutureExt;

use super::bank::{Bank, KEYSPACE, balances};
use super::{CLIENTS, connect};
use crate::cluster::{Cluster, Options};
use crate::figure::{Figure, Limit};
use crate::sdk::Connector;
use crate::splits::{SPLITS_LIMIT, split_into};
use crate::trials::or_missed;

/// Number of ranges after each stage. Every stage has new clients, because a session that is older
/// than the splits is open in all ranges.
const STAGES: [u32; 3] = [8, 64, 64];
/// Number of transfers per client before and after the splits of a stage.
const TRANSFERS_MIN: usize = 4;
/// Pause between a snapshot scan and the next backup.
const AUDIT_PAUSE: Duration = Duration::from_millis(200);
/// Minimum percentage of cuts that need only one attempt.
const FIRST_ATTEMPTS_MIN: f64 = 90.0;

pub(crate) async fn trial() -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    let mut sdks = vec![Connector::Current];
    for language in ["rust", "python", "go"] {
        let sdk = Connector::released(language)?;
        sdks.push(sdk.with_context(|| format!("{language} is not installed"))?);
    }
    for sdk in sdks {
        let measured = or_missed("transfers", measure(&sdk).await).into_iter();
        figures.extend(measured.map(|one| Figure { name: format!("{sdk}: {}", one.name), ..one }));
    }
    Ok(figures)
}

async fn measure(sdk: &Connector) -> Result<Vec<Figure>> {
    let options = Options::nodes(3).set("log.level=info,holdfast_cluster::cuts=debug");
    let cluster = Cluster::start(&options).await?;
    let bank = Bank::open(&cluster, 1).await?;
    let begun = Instant::now();
    let audits = run(&cluster, &bank, std::slice::from_ref(sdk), CLIENTS, &STAGES).await;
    let logs = cluster.keep_logs(cluster.node(1).pid().unwrap_or_default().into())?;
    let audits = audits.inspect_err(|_| println!("{}", logs.join("\n")))?;
    let latencies = bank.latencies.take();
    let transfers_min = (2 * TRANSFERS_MIN * CLIENTS * STAGES.len()) as f64;
    let mut figures = vec![
        Figure::at_least("transfers without a failure", latencies.len() as f64, transfers_min),
        Figure::measured("time", begun.elapsed().as_secs_f64(), "s"),
        Figure::count("backups and snapshot scans, each", audits),
        first_attempts(&cluster),
    ];
    figures.extend(Figure::percentiles("latency", latencies, None, None));
    Ok(figures)
}

/// Splits the keyspace into each of `stages` under load, and restores the last backup of each
/// stage. Returns the number of backups, which is also that of the snapshot scans.
pub(super) async fn run(
    cluster: &Cluster,
    bank: &Bank,
    sdks: &[Connector],
    clients: usize,
    stages: &[u32],
) -> Result<usize> {
    let cli = cluster.cli();
    let mut audits = 0;
    for (stage, &ranges) in stages.iter().enumerate() {
        let connections = connect(cluster, sdks, clients).await?;
        let has_grown = Cell::new(false);
        let grow = async {
            bank.acknowledges(TRANSFERS_MIN * clients).await?;
            split_into(&bank.admin, ranges, SPLITS_LIMIT).await?;
            bank.acknowledges(TRANSFERS_MIN * clients).await.map(|()| has_grown.set(true))
        };
        let audit = async {
            let mut is_last = false;
            while !is_last {
                tokio::time::sleep(AUDIT_PAUSE).await;
                is_last = has_grown.get();
                cli.json_async(&format!("backup create --keyspace {KEYSPACE} store")).await?;
                balances(&bank.admin).await?;
                audits += 1;
            }
            anyhow::Ok(())
        };
        let work = async { tokio::try_join!(grow, audit).map(drop) }.boxed_local();
        let done = bank.transfer_during(&connections, clients, work).await;
        done.with_context(|| format!("stage {stage}, with up to {ranges} ranges"))?;
        let copy = format!("copy-{stage}");
        let restore = format!("restore --keyspace {KEYSPACE} --as {copy} --ranges 1 --yes store");
        cli.json_async(&restore).await?;
        balances(&bank.admin.keyspace(&copy)).await.context("the restored backup")?;
    }
    Ok(audits)
}

/// Returns the share of cuts without a failed attempt. A wait for a split is not a failure, because
/// it also occurs without transactions.
fn first_attempts(cluster: &Cluster) -> Figure {
    let logs: String = (1..=cluster.size()).map(|i| cluster.node(i).log()).collect();
    let cuts: Vec<&str> = logs.lines().filter(|line| line.contains("took a cut")).collect();
    let count = |field: &str| cuts.iter().filter(|line| line.contains(field)).count();
    let share = 100.0 * count("failures=0") as f64 / cuts.len() as f64;
    let waited = cuts.len() - count("split_waits=0");
    let figure = Figure::measured("cuts that succeed at the first attempt", share, "%");
    Figure { limit: Some(Limit::AtLeast(FIRST_ATTEMPTS_MIN)), ..figure }
        .with_note(format!("{waited} of {} waited for a split", cuts.len()))
}

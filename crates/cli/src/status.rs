//! `holdfast cluster status` and `holdfast cluster wait`.

use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_admin::health::health;
use holdfast_model::NodeId;
use holdfast_wire::v1;
use serde_json::json;

use crate::args::Cli;
use crate::cluster::{STATUS_LIMIT, print, say};
use crate::exit::{Exit, late, unavailable};
use crate::output::{self, Table};
use crate::{moves, upgrade};

/// Time limit of `cluster wait` if `--timeout` is not set.
const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// Returns the number of ranges that a node leads.
pub fn led(status: &v1::StatusResponse) -> usize {
    status.replicas.iter().filter(|replica| replica.role == "leader").count()
}

fn data_bytes(status: &v1::StatusResponse) -> u64 {
    status.replicas.iter().map(|replica| replica.data_bytes).sum()
}

/// Returns the state of a node as JSON, with the `problems` of the whole cluster.
fn status_json(
    node: NodeId,
    answer: &Result<v1::StatusResponse>,
    problems: &[String],
) -> serde_json::Value {
    let told = answer.as_ref().ok();
    let of_node = match answer {
        Ok(status) => status.problems.clone(),
        Err(error) => vec![format!("{error:#}")],
    };
    json!({
        "node": node.0, "state": told.map_or("no answer", |status| status.state.as_str()),
        "leads": told.map(led), "replicas": told.map(|status| status.replicas.len()),
        "data_bytes": told.map(data_bytes), "version": told.map(|status| &status.version),
        "uptime_ms": told.map(|status| status.uptime_ms),
        "disk_full": told.map(|status| status.disk_full),
        "problems": of_node, "cluster_problems": problems,
    })
}

pub async fn show(cli: &Cli) -> Result<Exit> {
    let limit = cli.patience.unwrap_or(STATUS_LIMIT);
    let health = health(&cli.endpoints, limit).await;
    if health.answers.is_empty() {
        return Err(unavailable(health.problems.join("; ")));
    }
    let mut table =
        Table::new(["node", "state", "leads", "replicas", "peers", "data MiB", "uptime s"]);
    let mut documents = Vec::new();
    for (node, answer) in &health.answers {
        documents.push(status_json(*node, answer, &health.problems));
        let Ok(status) = answer else {
            let cells = [&node.0.to_string(), "unreachable", "-", "-", "-", "-", "-"];
            table.row(cells.map(str::to_owned).into());
            continue;
        };
        table.row(vec![
            node.0.to_string(),
            status.state.clone(),
            led(status).to_string(),
            status.replicas.len().to_string(),
            status.connected_node_ids.len().to_string(),
            (data_bytes(status) >> 20).to_string(),
            (status.uptime_ms / 1000).to_string(),
        ]);
    }
    print(cli, &table, || json!(documents))?;
    let notes = moves::notes(cli, &health, limit).await;
    let unfinished = upgrade::unfinished(&health.answers);
    for line in health.problems.iter().chain(&unfinished).chain(&notes) {
        output::note(line);
    }
    Ok(if health.problems.is_empty() { Exit::Done } else { Exit::Failed })
}

pub async fn wait(cli: &Cli) -> Result<Exit> {
    let limit = cli.patience.unwrap_or(WAIT_LIMIT);
    let end = Instant::now() + limit;
    loop {
        let health = health(&cli.endpoints, Duration::from_secs(2)).await;
        if health.problems.is_empty() {
            let nodes = health.answers.len();
            let ranges = health.ranges;
            let document = json!({"nodes": nodes, "ranges": ranges});
            let sentence = format!("healthy: {nodes} nodes, {ranges} ranges");
            return say(cli, &sentence, &document);
        }
        if Instant::now() >= end {
            let problems = health.problems.join("; ");
            return Err(late(format!("not healthy after {limit:?}: {problems}")));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

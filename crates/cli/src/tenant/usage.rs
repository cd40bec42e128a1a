//! Measures the resource usage that `holdfast tenant list` shows.
//!
//! Nodes report counters together with their hot keys, and only to cluster administrators. Rates
//! are the differences between two samples.

use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::join_all;
use holdfast_admin::Member;
use holdfast_health::{Load, Loads};
use holdfast_model::ClusterMap;
use holdfast_wire::v1::NodeUsage;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::ClusterState;
use crate::args::Cli;
use crate::cluster::STATUS_LIMIT;
use crate::exit::message;
use crate::output;

/// The names of [`Usage::cells`].
pub const CELLS: [&str; 4] = ["CPU cores", "memory", "retained", "waiting"];
/// The time between the two samples.
const INTERVAL: Duration = Duration::from_secs(1);
/// Load from which work outside the tenants is reported, if it exceeds that of every tenant.
const NOTABLE_MILLICORES: u64 = 100;

/// The loads of the keyspaces; `None` if no node has reported them.
pub struct Usage(Option<Loads>);

impl Usage {
    /// Samples all nodes, and reports on standard error what the table of tenants omits.
    pub async fn measure(cli: &Cli, cluster: &ClusterState) -> Result<Self> {
        if cluster.tenants.is_empty() {
            return Ok(Self(None));
        }
        let map = ClusterMap::try_from(cluster.map.clone())?;
        let limit = cli.given_timeout.unwrap_or(STATUS_LIMIT);
        let sampling = map
            .nodes
            .values()
            .map(async |node| (node.id, samples(Member::of(&map, node), limit).await));
        let nodes = join_all(sampling).await;
        for (node, samples) in &nodes {
            if let Err(error) = samples {
                output::note(&format!(
                    "usage on node {} is not included: {}",
                    node.0,
                    message(error)
                ));
            }
        }
        let pairs = nodes.iter().map(|(node, samples)| (*node, samples.as_ref().ok()));
        let loads = Loads::of(pairs.map(|(node, pair)| (node, pair.map(|pair| pair.each_ref()))));
        note_busiest(&loads, cluster);
        Ok(Self((loads.missing_nodes.len() < nodes.len()).then_some(loads)))
    }

    /// Returns the figures of `keyspace` for a table.
    pub fn cells(&self, keyspace: &str) -> [String; 4] {
        let Some(load) = self.load(keyspace) else { return CELLS.map(|_| "-".into()) };
        let waits = [
            ("CPU", load.cpu_wait_percent),
            ("memory", load.memory_wait_percent),
            ("rate", load.rate_wait_percent),
        ];
        let waits = waits.iter().filter(|(_, percent)| *percent > 0);
        let waits: Vec<_> = waits.map(|(name, percent)| format!("{name} {percent}%")).collect();
        [
            cores(&load),
            HumanBytes(load.memory_bytes).to_string(),
            HumanBytes(load.retained_bytes).to_string(),
            if waits.is_empty() { "no".into() } else { waits.join(", ") },
        ]
    }

    /// Returns the figures of `keyspace` as JSON, or null if they are unknown.
    pub fn document(&self, keyspace: &str) -> Value {
        let mut document = json!(self.load(keyspace));
        if let Some(loads) = &self.0 {
            document["missing_nodes"] = json!(loads.missing_nodes);
        }
        document
    }

    fn load(&self, keyspace: &str) -> Option<Load> {
        Some(self.0.as_ref()?.keyspaces.get(keyspace).copied().unwrap_or_default())
    }
}

/// Returns two samples of `node`, each of which must arrive within `limit`.
async fn samples(node: Member<'_>, limit: Duration) -> Result<[NodeUsage; 2]> {
    let sample = async || {
        let response = tokio::time::timeout(limit, node.hot_keys(limit)).await.ok();
        let response = response.with_context(|| format!("no response within {limit:?}"))??;
        response.usage.context("it runs an older version, which does not report usage")
    };
    let first = sample().await?;
    tokio::time::sleep(INTERVAL).await;
    Ok([first, sample().await?])
}

/// Reports the keyspace that uses the most CPU time, unless it is idle or has a row as a tenant.
fn note_busiest(loads: &Loads, cluster: &ClusterState) {
    let busiest = loads.keyspaces.iter().max_by_key(|(_, load)| load.cpu_millicores);
    let Some((name, load)) = busiest else { return };
    if load.cpu_millicores >= NOTABLE_MILLICORES && cluster.tenant(name).is_none() {
        let subject = match name.as_str() {
            "" => "work outside any keyspace, such as TLS handshakes,".to_owned(),
            name => format!("keyspace {name}, which is not a tenant,"),
        };
        output::note(&format!("{subject} uses the most CPU time: {} cores", cores(load)));
    }
}

fn cores(load: &Load) -> String {
    format!("{:.2}", load.cpu_millicores as f64 / 1e3)
}

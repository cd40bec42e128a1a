//! Transactions across ranges: transfers between accounts during splits, backups and kills.

mod bank;
pub(crate) mod growth;
pub(crate) mod kills;
pub(crate) mod upgrade;

use std::time::Duration;

use anyhow::Result;

use crate::cluster::Cluster;
use crate::scenario::is_test;
use crate::sdk::{Connection, Connector};
use crate::wait::PATIENCE;
use bank::{Bank, KEYSPACE};

/// Number of concurrent clients in a trial.
const CLIENTS: usize = 64;
/// Number of clients that share a process of a released SDK.
const CLIENTS_PER_DRIVER: usize = 16;
/// Deadline of a transfer in a trial: the shortest default of the SDKs.
const DEADLINE: Duration = Duration::from_secs(5);

/// Lets `clients` transfer through `sdks` while one range grows to `ranges` and backups run, and
/// then while a coordinator is killed. No time is checked.
///
/// # Errors
/// If a request fails, a transfer does not happen exactly once, or a snapshot scan or a restored
/// backup has a wrong total.
pub async fn transfers(
    cluster: &mut Cluster,
    sdks: &[Connector],
    clients: usize,
    ranges: u32,
) -> Result<()> {
    let bank = Bank::open(cluster, 1).await?;
    growth::run(cluster, &bank, sdks, clients, &[ranges]).await?;
    kills::run(cluster, &bank, sdks, clients, 1).await.map(drop)
}

/// Returns new connections for `clients`, which are divided among `sdks`.
async fn connect(cluster: &Cluster, sdks: &[Connector], clients: usize) -> Result<Vec<Connection>> {
    let deadline = if is_test() { PATIENCE } else { DEADLINE };
    let mut connections = Vec::new();
    for sdk in sdks {
        let sharing = if matches!(sdk, Connector::Current) { 1 } else { CLIENTS_PER_DRIVER };
        for _ in 0..clients.div_ceil(sdks.len() * sharing) {
            connections.push(sdk.connect(cluster, KEYSPACE, deadline).await?);
        }
    }
    Ok(connections)
}

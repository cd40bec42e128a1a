//! Detects that the endpoints of `holdfast backup run` now lead to another cluster, for example
//! after the original one was rebuilt.
//!
//! A client stays bound to its first cluster, so the command would retry forever. The new cluster
//! would get no backups, and would not report that, because it does not expect any.

use std::time::Duration;

use holdfast_admin::cluster_at;
use holdfast_client::{Client, ClusterId};
use holdfast_wire::cluster_id::NO_CLUSTER;

use crate::args::Cli;
use crate::exit::unavailable;

/// Pause between two checks.
const PAUSE: Duration = Duration::from_secs(5);

/// Waits until all endpoints belong to another cluster than that of `client`.
pub async fn wait(cli: &Cli, client: &Client) -> anyhow::Error {
    loop {
        tokio::time::sleep(PAUSE).await;
        let own = client.map().cluster;
        if own != NO_CLUSTER
            && let Some(other) = other_cluster(cli, own).await
            // The client may still reach its cluster at the addresses that the nodes advertise.
            && client.backups().current_map().await.is_err()
        {
            return unavailable(format!(
                "cluster {own} is unreachable, and all endpoints now belong to another cluster \
                 ({other}); if its data was lost, see `holdfast restore`; run this command again \
                 to back up the new cluster"
            ));
        }
    }
}

/// Returns the cluster of the last endpoint, if every endpoint reports another one than `own`.
async fn other_cluster(cli: &Cli, own: ClusterId) -> Option<ClusterId> {
    let mut other = None;
    for address in cli.endpoints.iter().take(if cli.direct { 1 } else { usize::MAX }) {
        other = Some(cluster_at(address, cli.timeout()).await.filter(|found| *found != own)?);
    }
    other
}

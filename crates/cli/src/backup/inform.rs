//! Reports the damage and verifications recorded in a backup store to the cluster that it backs up.
//!
//! `backup verify` and `backup prune` also work without a cluster, so the report is best effort. A
//! *catalog* is the list of one cluster's backups in a store. An *archive* is a store (a directory
//! or bucket) with the encryption keys of its backups.

use std::time::Duration;

use anyhow::Result;
use holdfast_admin::{cluster_at, network};
use holdfast_backup::catalog::Catalog;
use holdfast_backup::create::report_store;
use holdfast_backup::format::cluster_name;
use holdfast_stores::Access;

use super::store::{ArchiveArgs, ClusterChoice, failure};
use crate::args::Cli;
use crate::{output, profile, session};

/// Timeout for each endpoint.
const ENDPOINT_LIMIT: Duration = Duration::from_secs(2);
/// Timeout of the report, which cannot succeed while the cluster has no quorum.
const QUORUM_LIMIT: Duration = Duration::from_secs(3);

/// Lists the backups of the chosen cluster. If the store has several clusters, the default is the
/// one behind the endpoints, so that a nightly job continues after a restore into a new cluster.
pub async fn catalog(cli: &Cli, store: &ArchiveArgs, choice: &ClusterChoice) -> Result<Catalog> {
    let archive = store.open(Access::Read)?;
    let mut cluster = choice.cluster.clone();
    let clusters = archive.clusters().await.map_err(failure)?;
    if cluster.is_none() && clusters.len() > 1 {
        cluster = connected(cli).await.filter(|own| clusters.contains(own));
        if let Some(own) = &cluster {
            output::note(&format!(
                "note: using the backups of the connected cluster {own}; choose another one with \
                 --cluster"
            ));
        }
    }
    ClusterChoice { cluster }.catalog(&archive).await
}

/// Reports the damage and the verifications that the store of `catalog` records now. It does
/// nothing unless the endpoints belong to the cluster of these backups.
pub async fn cluster(cli: &Cli, catalog: &Catalog) {
    if connected(cli).await.as_deref() != Some(catalog.cluster()) {
        return;
    }
    if let Err(error) = report(cli, catalog).await {
        output::note(&format!("the cluster learns of the result with its next backup: {error}"));
    }
}

/// Applies the profile (the user's configuration file). If its settings are unusable, the command
/// runs without endpoints, and so reports nothing. `names_endpoints` says that the user has given
/// the endpoints, so the profile does not replace them.
pub fn configure(cli: &mut Cli, names_endpoints: bool) {
    let is_complete = profile::complete(cli, names_endpoints).is_ok();
    // The TLS files are removed from `cli` and loaded here, because otherwise an unreadable
    // certificate would fail the command.
    let tls = cli.tls.take();
    if !is_complete || tls.is_some_and(|files| network::encrypt(&files).is_err()) {
        cli.endpoints.clear();
    }
}

/// Returns the name of the cluster behind the first endpoint that reports one.
async fn connected(cli: &Cli) -> Option<String> {
    for address in &cli.endpoints {
        if let Some(found) = cluster_at(address, ENDPOINT_LIMIT).await {
            return Some(cluster_name(&found.to_bytes()));
        }
    }
    None
}

async fn report(cli: &Cli, catalog: &Catalog) -> Result<()> {
    let catalog = Catalog::load(catalog.archive(), catalog.cluster()).await?;
    let client = session::client(cli)?.with_deadline(QUORUM_LIMIT)?;
    Ok(report_store(&client.backups(), &catalog).await?)
}

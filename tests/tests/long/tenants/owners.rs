//! The data of a tenant keeps its owner: in copies, after a removal, and through an upgrade.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cli, Cluster, Dialer, Fleet, Options, scenario, until};
use serde_json::json;

use crate::released_backups::start_soon_after;

/// Written by version 0.3.0; see `tests/data/README.md`.
const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/tenants-426d5f07.tar.gz");
const GET: &str = "get secret";

/// Returns the command line of a client whose certificate is in `directory`.
fn client(fleet: &Fleet, directory: &str) -> Result<Cli> {
    let (from, to) = (fleet.directory.join(directory), holdfast_tests::directory());
    std::fs::copy(fleet.directory.join("certs/ca.crt"), to.join("ca.crt"))?;
    for name in ["client.crt", "client.key"] {
        std::fs::copy(from.join(name), to.join(name))?;
    }
    Ok(fleet.cli.with_certificates(to))
}

/// Waits until `cli` reads the secret of `keyspace`, or is refused.
async fn reads(cli: &Cli, keyspace: &str, is_allowed: bool) -> Result<()> {
    let code = if is_allowed { 0 } else { 2 };
    until(async || cli.exits(&format!("--keyspace {keyspace} {GET}"), code).map(drop)).await
}

/// Waits until the cluster's user `monitor` reads the secret of `keyspace`, or is refused. It has
/// no role, but a namesake among the etcd users.
async fn namesake_reads(cluster: &Cluster, keyspace: &str, is_allowed: bool) -> Result<()> {
    let directory = cluster.folder().join("certs/monitor");
    if !directory.exists() {
        cluster.cli().ok("cert client monitor")?;
    }
    let (monitor, header) =
        (Dialer::of_directory(&directory)?, format!("holdfast-keyspace: {keyspace}\r\n"));
    until(async || {
        let (address, body) = (&cluster.node(1).client, r#"{"key": "c2VjcmV0"}"#);
        let response = monitor.https(address, "POST /v3/kv/range", &header, body).await?;
        let is_right =
            if is_allowed { response.body.contains("kvs") } else { response.status / 100 == 4 };
        ensure!(is_right, "{keyspace}: {}", response.body);
        Ok(())
    })
    .await
}

#[test]
fn removal_of_a_tenant_removes_the_permissions_for_its_keyspace() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        let cli = &fleet.cli;
        for line in [
            "tenant add blue --dir first",
            "--keyspace blue put secret first",
            "auth role add job",
            "auth role grant job read,backup blue",
            "auth user add job --role job",
            "auth role add watcher",
            "auth role grant watcher read b*",
        ] {
            cli.ok(line)?;
        }
        let job = cli.with_token(cli.ok("auth key add job")?.text().trim());
        reads(&job, "blue", true).await?;
        ensure!(cli.json("tenant show blue")?["roles"] == json!(["job", "watcher"]));
        cli.ok("tenant remove blue --yes")?;
        cli.reports("tenant add blue --dir second", 0, "watcher")?;
        cli.ok("--keyspace blue put secret second")?;
        reads(&job, "blue", false).await
    });
}

#[test]
fn data_without_its_owner_admits_only_the_roles_of_the_cluster() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        let (cli, tenant) = (&fleet.cli, fleet.add("green", "").await?);
        cli.ok("--keyspace green put secret green")?;
        for name in ["root", "monitor"] {
            let add = json!({"name": name, "options": {"no_password": true}});
            for (path, body) in [("add", add), ("grant", json!({"user": name, "role": "root"}))] {
                let what = format!("POST /v3/auth/user/{path}");
                tenant.https(&cluster.node(1).client, &what, "", &body.to_string()).await?;
            }
        }
        let enabled =
            tenant.https(&cluster.node(1).client, "POST /v3/auth/enable", "", "{}").await?;
        ensure!(enabled.status == 200, "{}", enabled.body);
        for line in [
            "auth user add monitor",
            "auth role add auditor",
            "auth role grant auditor read gr*",
            "auth user add auditor --role auditor",
            "backup create store",
            "restore store --keyspace green --as green-old --yes",
        ] {
            cli.ok(line)?;
        }
        let auditor = cli.with_token(cli.ok("auth key add auditor")?.text().trim());
        let owner = client(&fleet, "tenants/green")?;
        reads(&owner, "green", true).await?;
        reads(&owner, "green-old", false).await?;
        cli.ok("tenant remove green --keep-data --yes")?;
        for keyspace in ["green", "green-old"] {
            reads(&auditor, keyspace, true).await?;
            namesake_reads(cluster, keyspace, false).await?;
        }
        let metrics = super::dialer(&fleet, &[], None)?;
        let metrics = metrics.https(&cluster.node(1).http, "GET /metrics", "", "").await?.body;
        ensure!(metrics.contains("default") && !metrics.contains("green"), "{metrics}");

        cli.ok("keyspace alter green-old --disown")?;
        namesake_reads(cluster, "green-old", true).await
    });
}

/// Checks that the tenant `blue` of the archive reads its data, and that nobody reads a copy of it.
async fn has_owner(cluster: &Cluster, fleet: &Fleet) -> Result<()> {
    let (cli, owner) = (&fleet.cli, client(fleet, "tenants/blue")?);
    reads(&owner, "blue", true).await?;
    until(async || {
        let shown = cli.json("keyspace show blue")?;
        ensure!(shown["owner"] == "blue", "{shown}");
        Ok(())
    })
    .await?;
    cli.ok("restore store --keyspace blue --as copy --yes")?;
    namesake_reads(cluster, "copy", false).await?;
    cli.ok("tenant remove blue --keep-data --yes")?;
    namesake_reads(cluster, "blue", false).await
}

fn secure(cluster: &mut Cluster) -> Fleet {
    let (directory, certificates) = (cluster.folder(), cluster.folder().join("certs"));
    cluster.node_mut(1).configure(&[&format!("tls.dir={}/n1", certificates.display())]);
    Fleet { cli: cluster.cli().with_certificates(certificates), directory }
}

#[test]
fn tenants_of_426d5f07_get_their_keyspaces_at_the_upgrade_and_their_schedule_continues() {
    scenario(Options::kept(1, ARCHIVE).left_empty(), async |cluster| {
        let fleet = secure(cluster);
        start_soon_after(cluster)?;
        reads(&client(&fleet, "tenants/blue")?, "blue", true).await?;
        for line in ["cluster status", "cluster upgrade --finalize"] {
            until(async || fleet.cli.ok(line)).await?;
            fleet.cli.ok("--keyspace blue put later x")?;
            let created = fleet.cli.json("backup create store --name nightly")?;
            ensure!(created["kind"] == "incremental" && created["versions"] == 1, "{created}");
        }
        fleet.cli.ok("backup verify store")?;
        has_owner(cluster, &fleet).await
    });
}

#[test]
fn backup_of_426d5f07_restores_tenants_as_the_owners_of_their_keyspaces() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        cluster.unpack(Path::new(ARCHIVE))?;
        std::fs::remove_dir_all(cluster.folder().join("certs")).context("the old CA")?;
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        fleet.cli.ok("backup verify store")?;
        let restored = fleet.cli.json("restore store --yes")?;
        ensure!(restored["tenants"]["imported"] == json!(["blue"]), "{restored}");
        has_owner(cluster, &fleet).await
    });
}

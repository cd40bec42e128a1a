//! The data of a tenant keeps its owner: in copies, after a removal, and through an upgrade.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cli, Cluster, Dialer, Fleet, Options, scenario, until};
use serde_json::json;

use super::certificates::requested_cas;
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
        let removed = cli.json("tenant remove blue --keep-data --yes")?;
        ensure!(removed["revoked_roles"] == json!(["job"]), "{removed}");
        cli.ok("auth role grant job read blue")?;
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
            "auth role grant auditor read,admin gr*",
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

        auditor.exits("keyspace alter green-old --disown", 2)?;
        cli.ok("keyspace alter green-old --disown")?;
        namesake_reads(cluster, "green-old", true).await
    });
}

#[test]
fn restore_knows_a_tenant_after_a_rotation_and_opens_no_other_one() {
    let store = holdfast_tests::directory();
    let shared = store.display();
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        let cli = Fleet::bootstrap(cluster, |_| Vec::new()).await?.cli;
        for line in [
            &format!("tenant add next --dir {shared}/next"),
            "tenant remove next --yes",
            "tenant add blue",
            "--keyspace blue put secret blue",
            &format!("tenant alter blue --client-ca {shared}/next/ca.crt --yes"),
            "tenant add lost --replication-factor 1",
            "auth role add wide",
            "auth role grant wide read r*",
            "auth user add admin --role root",
        ] {
            cli.ok(line)?;
        }
        let (node, _) = cluster.leader_of(&cluster.client().await?.keyspace("lost"), "k").await?;
        cluster.kill([node])?;
        until(async || cli.exits(&format!("backup create {shared}/store"), 1)).await.map(drop)
    });
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let cli = Fleet::bootstrap(cluster, |_| Vec::new()).await?.cli;
        cli.ok(&format!("tenant add blue --client-ca {shared}/next/ca.crt"))?;
        cli.ok("tenant add red")?;
        cli.ok("keyspace create lost --kind etcd")?;
        let restore = format!("restore {shared}/store --yes");
        cli.reports(&restore, 2, "would get this cluster's keyspace \"lost\"")?;
        cli.ok("keyspace drop lost --yes")?;
        cli.reports(&restore, 2, "some permissions of role \"wide\", user \"admin\"")?;
        cli.ok(&format!("{restore} --allow-partial"))?;
        ensure!(cli.json("tenant show red")?["roles"] == json!([]));
        ensure!(!cli.json("auth list")?["users"].to_string().contains("admin\""));
        reads(&cli, "blue", true).await?;
        ensure!(cli.json("tenant show blue")?["state"] == "active");
        Ok(())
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
        // Its clients could dial a node although it had a name, which needs an empty list of CAs.
        fleet.cli.ok("cert ca --dir next")?;
        let read = |name| std::fs::read_to_string(fleet.directory.join(name).join("ca.crt"));
        std::fs::write(fleet.directory.join("both"), read("tenants/blue")? + &read("next")?)?;
        let flags = "--server-name blue.test --client-ca both --ca-key next/ca.key";
        fleet.cli.ok(&format!("tenant alter blue {flags}"))?;
        let listed = requested_cas(&cluster.node(1).client, "localhost").unwrap_or_default();
        ensure!(listed.is_empty(), "{listed}");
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

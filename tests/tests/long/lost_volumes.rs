//! Nodes that return without their data do not start an open or a second cluster unnoticed.

use std::fs;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{
    Cluster, Finished, Options, PATIENCE, ensure_eventually, http_get, scenario, until,
};
use serde_json::Value;

use crate::support::server;

const OTHER_ID: &str = "cluster.id=12345678901234567890123456789012";
const AUTH: &str = "cluster.initial_auth=true";

fn peers(cluster: &Cluster, count: usize) -> String {
    (1..=count).map(|i| cluster.node(i).peer.clone()).collect::<Vec<_>>().join(",")
}

/// Starts node `i` with all nodes as founders, and with `settings`.
fn start(cluster: &mut Cluster, i: usize, settings: &[&str]) -> Result<()> {
    let founders = format!("cluster.founders={}", peers(cluster, cluster.size()));
    cluster.node_mut(i).configure(&[settings, &[&founders]].concat());
    cluster.node_mut(i).start()
}

fn lose_volume(cluster: &mut Cluster, i: usize) -> Result<()> {
    cluster.node_mut(i).kill()?;
    Ok(fs::remove_dir_all(cluster.node(i).data())?)
}

/// Requires that a program has exited with `code` and reported `reason`.
fn fails(finished: Finished, code: i32, reason: &str) -> Result<()> {
    ensure!(finished.stderr.contains(reason), "no {reason:?} in {finished:?}");
    finished.expect_code(code).map(drop)
}

/// Waits until `cluster status` and `/readyz` of the empty node `i` both report `reason`.
async fn waits_for(cluster: &Cluster, i: usize, reason: &str) -> Result<()> {
    until(async || {
        let status = cluster.cli_at(i).run("cluster status")?;
        assert!(!status.stderr.contains("cluster init"), "{status:?}");
        let page = http_get(&cluster.node(i).http, "/readyz")?;
        ensure!(page.status == 503 && page.body.contains(reason), "{}", page.body);
        ensure!(!status.stderr.contains("message:"), "the reason is repeated: {status:?}");
        fails(status, 3, reason)
    })
    .await
}

#[test]
fn no_second_cluster_is_advised_or_bootstrapped_while_a_founder_is_down() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.node_mut(3).kill()?;
        (1..=2).try_for_each(|i| lose_volume(cluster, i))?;
        // Node 2 has only seeds.
        start(cluster, 1, &[])?;
        cluster.node_mut(2).start()?;
        for i in 1..=2 {
            cluster.answers(i).await?;
        }
        let both = format!("cluster init --peers {}", peers(cluster, 2));
        for (i, line) in [(1, "cluster init"), (1, &both), (2, &both)] {
            fails(cluster.cli_at(i).run(line)?, 2, "is unreachable and may have data")?;
        }
        for i in 1..=2 {
            waits_for(cluster, i, &cluster.node(3).peer).await?;
        }
        Ok(())
    });
}

#[test]
fn a_node_with_a_cluster_id_belongs_to_no_other_cluster() {
    scenario(Options::nodes(3), async |cluster| {
        let id = cluster.client().await?.map().cluster;
        let own_id = format!("cluster.id={id}");
        cluster.node_mut(3).kill()?;
        start(cluster, 3, &[OTHER_ID])?;
        ensure!(cluster.node_mut(3).ended(PATIENCE).await?.code() == Some(1));
        ensure!(cluster.node(3).log().contains("correct cluster.id or node.data_dir"));
        start(cluster, 3, &[&own_id])?;
        ensure!(cluster.answers(3).await?.node_id == 3);

        lose_volume(cluster, 3)?;
        start(cluster, 3, &[OTHER_ID])?;
        waits_for(cluster, 3, &format!("belongs to cluster {id}")).await?;
        ensure!(cluster.status(3).await?.state == "empty");
        cluster.node_mut(3).kill()?;
        start(cluster, 3, &[&own_id])?;
        until(async || cluster.cli_at(3).ok("put k v")).await?;
        ensure!(cluster.status(3).await?.node_id == 4);

        (1..=cluster.size()).try_for_each(|i| lose_volume(cluster, i))?;
        (1..=cluster.size()).try_for_each(|i| start(cluster, i, &[&own_id]))?;
        for i in 1..=cluster.size() {
            waits_for(cluster, i, "no seed has its data").await?;
        }
        fails(cluster.cli().run("cluster init")?, 2, "unset cluster.id")?;
        // The others also refuse a first founder that lacks the setting.
        cluster.node_mut(1).kill()?;
        start(cluster, 1, &[])?;
        waits_for(cluster, 1, &format!("expects cluster {id}")).await
    });
}

#[test]
fn all_founders_stay_empty_if_the_settings_of_one_forbid_the_bootstrap() {
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        (1..=2).try_for_each(|i| start(cluster, i, &[]))?;
        start(cluster, 3, &[OTHER_ID])?;
        waits_for(cluster, 1, "expects cluster").await?;
        ensure!(!cluster.node(1).data().join("FOUNDING").exists(), "a plan is stored");
        for i in 1..=3 {
            ensure!(cluster.answers(i).await?.node_id == 0, "node {i} has joined");
        }
        cluster.node_mut(3).kill()?;
        start(cluster, 3, &[])?;
        cluster.healthy().await
    });
}

#[test]
fn settings_that_cannot_work_are_refused_at_the_start() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        for (setting, code, reason) in [
            (OTHER_ID, 1, "the data directory is empty"),
            ("cluster.id=1f26", 2, "32 hexadecimal digits"),
            (AUTH, 2, "requires TLS with client certificates"),
        ] {
            let config = cluster.node(1).config().display().to_string();
            fails(server(&["--single", "--set", setting, "--config", &config])?, code, reason)?;
        }
        Ok(())
    });
}

/// Runs a command with the certificate of `user`.
fn run_as(cluster: &Cluster, user: &str, line: &str) -> Result<Finished> {
    let dir = if user == "root" { "certs".to_owned() } else { format!("certs/{user}") };
    let files = format!("--cert {dir}/client.crt --key {dir}/client.key");
    cluster.cli().run(&format!("--ca certs/ca.crt {files} {line}"))
}

/// Tries to write as `shop` from before the bootstrap until the cluster denies it.
async fn shop_is_denied(cluster: &Cluster) -> Result<()> {
    until(async || {
        let put = run_as(cluster, "shop", "put early v")?;
        assert_ne!(put.code, 0, "the new cluster was open");
        fails(put, 2, "permission denied")
    })
    .await?;
    run_as(cluster, "root", "cluster wait")?.expect_code(0).map(drop)
}

#[test]
fn a_cluster_with_initial_auth_returns_closed_and_a_restore_brings_back_its_users() {
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        let (host, _) = cluster.node(1).peer.rsplit_once(':').context("an address has a port")?;
        for line in ["ca", &format!("node n {host}"), "client root", "client shop"] {
            cluster.cli().ok(&format!("cert {line}"))?;
        }
        let tls = format!("tls.dir={}", cluster.folder().join("certs/n").display());
        start(cluster, 1, &[&tls])?;
        (2..=3).try_for_each(|i| start(cluster, i, &[&tls, AUTH]))?;
        ensure_eventually!(cluster.node(1).log().contains("set it on all nodes"), "no refusal");
        cluster.node_mut(1).kill()?;
        start(cluster, 1, &[&tls, AUTH])?;
        shop_is_denied(cluster).await?;
        for line in [
            "auth role add orders",
            "auth role grant orders all default --prefix orders/",
            "auth user add shop --role orders",
            "put orders/1 book",
            "backup create store",
        ] {
            run_as(cluster, "root", line)?.expect_code(0)?;
        }

        (1..=3).try_for_each(|i| lose_volume(cluster, i))?;
        (1..=3).try_for_each(|i| start(cluster, i, &[&tls, AUTH]))?;
        shop_is_denied(cluster).await?;
        run_as(cluster, "root", "restore store --yes")?.expect_code(0)?;
        let read = async || run_as(cluster, "shop", "-o raw get orders/1")?.expect_code(0);
        ensure!(until(read).await?.stdout == b"book");
        shop_is_denied(cluster).await
    });
}

#[test]
fn a_schedule_exits_once_all_its_endpoints_belong_to_another_cluster() {
    scenario(Options::nodes(2), async |cluster| {
        // This one starts first, and would be the first to exit.
        let mut of_both = cluster.cli().start("--timeout 4s backup run both".split(' '))?;
        let of_first = cluster.cli_at(1).start("--timeout 5s backup run first".split(' '))?;
        until(async || {
            let status = cluster.cli().run("-o json cluster status")?;
            let status: Value = serde_json::from_slice(&status.stdout)?;
            ensure!(status[0]["backups"][1].is_object(), "{status}");
            Ok(())
        })
        .await?;
        (1..=2).try_for_each(|i| lose_volume(cluster, i))?;
        cluster.start_node(1).await?;
        cluster.cli().ok("cluster init")?;
        fails(of_first.finish()?, 3, "all endpoints now belong to another cluster")?;
        ensure!(of_both.is_running(), "node 2 may still return with the data");
        Ok(())
    });
}

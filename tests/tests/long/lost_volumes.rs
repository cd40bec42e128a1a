//! Nodes that return without their data do not start an open or a second cluster unnoticed.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{
    Cli, Cluster, Finished, Options, Running, binary, eventually, http_get, scenario,
};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(60);
const OTHER_ID: &str = "cluster.id=12345678901234567890123456789012";
const AUTH: &str = "cluster.initial_auth=true";

fn peers(cluster: &Cluster, count: usize) -> String {
    (1..=count).map(|i| cluster.node(i).peer.clone()).collect::<Vec<_>>().join(",")
}

/// Starts node `i` with all nodes as founders, and with `settings`.
fn start(cluster: &mut Cluster, i: usize, settings: &[&str]) -> Result<()> {
    let founders = format!("cluster.founders={}", peers(cluster, cluster.size()));
    let settings = settings.iter().copied().chain([founders.as_str()]);
    cluster.node_mut(i).set_arguments(settings.map(|set| format!("--set={set}")).collect());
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
    eventually(LIMIT, async || {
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
        ensure!(cluster.node_mut(3).ended(LIMIT).await?.code() == Some(1));
        ensure!(cluster.node(3).log().contains("correct cluster.id or node.data_dir"));
        start(cluster, 3, &[&own_id])?;
        ensure!(cluster.answers(3).await?.node_id == 3);

        lose_volume(cluster, 3)?;
        start(cluster, 3, &[OTHER_ID])?;
        waits_for(cluster, 3, &format!("belongs to cluster {id}")).await?;
        ensure!(cluster.status(3).await?.state == "empty");
        cluster.node_mut(3).kill()?;
        start(cluster, 3, &[&own_id])?;
        eventually(LIMIT, async || cluster.cli_at(3).run("put k v")?.expect_code(0)).await?;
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
            let mut command = Command::new(binary("holdfastd"));
            command.args(["--single", "--set", setting, "--config"]).arg(cluster.node(1).config());
            fails(Running::start(command, b"")?.finish()?, code, reason)?;
        }
        Ok(())
    });
}

/// Starts a command in the directory of the test.
fn launch(cluster: &Cluster, cli: &Cli, line: &str) -> Result<Running> {
    fs::create_dir_all(cluster.folder())?;
    let mut command = cli.command(line.split(' '));
    command.current_dir(cluster.folder());
    Running::start(command, b"")
}

/// Runs a command with the certificate of `user`.
fn run_as(cluster: &Cluster, user: &str, line: &str) -> Result<Finished> {
    let dir = if user == "root" { "certs".to_owned() } else { format!("certs/{user}") };
    let files = format!("--cert {dir}/client.crt --key {dir}/client.key");
    launch(cluster, &cluster.cli(), &format!("--ca certs/ca.crt {files} {line}"))?.finish()
}

/// Tries to write as `shop` from before the bootstrap until the cluster denies it.
async fn shop_is_denied(cluster: &Cluster) -> Result<()> {
    eventually(LIMIT, async || {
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
            launch(cluster, &cluster.cli(), &format!("cert {line}"))?.finish()?.expect_code(0)?;
        }
        let tls = format!("tls.dir={}", cluster.folder().join("certs/n").display());
        start(cluster, 1, &[&tls])?;
        (2..=3).try_for_each(|i| start(cluster, i, &[&tls, AUTH]))?;
        eventually(LIMIT, async || {
            ensure!(cluster.node(1).log().contains("set it on all nodes"), "no refusal");
            Ok(())
        })
        .await?;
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
        ensure!(eventually(LIMIT, read).await?.stdout == b"book");
        shop_is_denied(cluster).await
    });
}

#[test]
fn a_schedule_exits_once_all_its_endpoints_belong_to_another_cluster() {
    scenario(Options::nodes(2), async |cluster| {
        // This one starts first, and would be the first to exit.
        let mut of_both = launch(cluster, &cluster.cli(), "--timeout 1s backup run both")?;
        let of_first = launch(cluster, &cluster.cli_at(1), "--timeout 2s backup run first")?;
        eventually(LIMIT, async || {
            let status = cluster.cli().run("-o json cluster status")?;
            let status: Value = serde_json::from_slice(&status.stdout)?;
            ensure!(status[0]["backups"][1].is_object(), "{status}");
            Ok(())
        })
        .await?;
        (1..=2).try_for_each(|i| lose_volume(cluster, i))?;
        cluster.node_mut(1).start()?;
        cluster.answers(1).await?;
        cluster.cli().run("cluster init")?.expect_code(0)?;
        fails(of_first.finish()?, 3, "all endpoints now belong to another cluster")?;
        ensure!(of_both.is_running(), "node 2 may still return with the data");
        Ok(())
    });
}

//! The creation of clusters, and nodes that may not join them.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::Splits;
use holdfast_tests::{
    Cluster, Options, PATIENCE, Running, binary, copy_directory, ensure_eventually, refusal,
    scenario, until,
};
use holdfast_wire::v1::{ErrorCode, InitRequest};

use crate::clones::has;

/// Requires that the keyspace `default` has this number of ranges and this setting for splits.
async fn default_has(cluster: &Cluster, ranges: u32, splits: Splits) -> Result<()> {
    let map = cluster.client().await?.cluster().map().await?;
    let default = map.keyspace("default")?;
    ensure!((default.ranges, default.splits) == (ranges, splits), "{default:?}");
    Ok(())
}

#[test]
fn empty_nodes_become_a_cluster_only_when_told_and_only_once() {
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        cluster.start_all().await?;
        for i in 1..=3 {
            let status = cluster.answers(i).await?;
            ensure!(status.state == "empty", "node {i} is {}", status.state);
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
        for i in 1..=3 {
            let state = cluster.status(i).await?.state;
            ensure!(state == "empty", "nobody founded it, yet node {i} is {state}");
        }
        cluster.cli().exits("--timeout 1s put k v", 3)?;
        // An attempt that times out can still take effect.
        let first = cluster.found().await;
        let is_repeated = first.is_err();
        let founded =
            if is_repeated { until(async || cluster.found().await).await } else { first }?;
        ensure!((is_repeated || !founded.already) && founded.nodes.len() == 3, "{founded:?}");
        cluster.healthy().await?;
        // The request has no setting for splits, like that of an older client.
        default_has(cluster, 8, Splits::Never).await?;
        let again = cluster.found().await?;
        ensure!(again.already && again.cluster_id == founded.cluster_id, "{again:?}");
        // Part of an existing cluster cannot be made into another cluster.
        let peers = vec![cluster.node(2).peer.clone(), cluster.node(3).peer.clone()];
        let request = InitRequest { peer_addresses: peers, ..InitRequest::default() };
        let answer = cluster.rpc(2).await?.cluster().init(request).await;
        let (_, info) = refusal(answer)?;
        ensure!(info.code() == ErrorCode::FailedPrecondition, "{info:?}");
        cluster.cli().ok("put k v")?;
        Ok(())
    });
}

#[test]
fn no_cluster_is_founded_with_a_node_that_advertises_the_address_of_another() {
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        let wrong = format!("advertise.peer={}", cluster.node(2).peer);
        cluster.node_mut(3).configure(&[&wrong]);
        for i in 1..=3 {
            cluster.start_node(i).await?;
        }
        until(async || {
            let error = cluster.found().await.expect_err("it was founded");
            ensure!(format!("{error:#}").contains("correct advertise.peer"), "{error:#}");
            Ok(())
        })
        .await?;
        ensure!(cluster.status(1).await?.state == "empty");
        Ok(())
    });
}

#[test]
fn founders_bootstrap_a_cluster_once_all_of_them_are_up() {
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        let peers: Vec<String> = (1..=3).map(|i| cluster.node(i).peer.clone()).collect();
        let founders = format!("cluster.founders={}", peers.join(","));
        for i in 1..=3 {
            cluster.node_mut(i).configure(&[&founders]);
        }
        for i in [3, 1] {
            cluster.start_node(i).await?;
            cluster.node(i).logs("waiting for all of cluster.founders").await?;
            ensure!(cluster.answers(i).await?.state == "empty");
        }
        cluster.node_mut(2).start()?;
        cluster.healthy().await?;
        default_has(cluster, 1, Splits::Auto).await?;
        cluster.cli().ok("put k v")?;
        Ok(())
    });
}

#[test]
fn a_wiped_node_joins_its_cluster_as_a_new_one_and_cannot_found_a_second_cluster() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.cli().ok("put k v")?;
        cluster.node_mut(2).kill()?;
        std::fs::remove_dir_all(cluster.node(2).data())?;
        cluster.start_node(2).await?;
        cluster.node(2).logs("joined the cluster").await?;
        ensure_eventually!(cluster.status(2).await?.node_id == 4);
        let peers = vec![cluster.node(2).peer.clone()];
        let request = InitRequest { peer_addresses: peers, ..InitRequest::default() };
        let answer = cluster.rpc(2).await?.cluster().init(request).await;
        ensure!(answer.is_err(), "it founded a cluster of its own");
        has(cluster, "v")
    });
}

/// Starts node `i`, which must end with code 1 because its disk was rolled back, before it
/// exchanges anything with another node.
async fn is_refused(cluster: &mut Cluster, i: usize) -> Result<()> {
    let log_before = cluster.node(i).log().len();
    cluster.node_mut(i).start()?;
    let status = cluster.node_mut(i).ended(PATIENCE).await?;
    ensure!(status.code() == Some(1), "it ended with {status}");
    let log = cluster.node(i).log().split_off(log_before);
    ensure!(log.contains("rolled back"), "it does not say why it ended");
    for sign in ["connected", "serving"] {
        ensure!(!log.contains(sign), "it took part: {sign}");
    }
    Ok(())
}

#[test]
fn a_node_whose_disk_was_rolled_back_stays_refused() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.node_mut(2).stop().await?;
        let (data, old) = (cluster.node(2).data(), cluster.node(2).folder().join("old"));
        copy_directory(&data, &old)?;
        cluster.start_node(2).await?;
        cluster.healthy().await?;
        cluster.cli().ok("put k v")?;
        cluster.node_mut(2).kill()?;
        copy_directory(&old, &data)?;
        is_refused(cluster, 2).await?;
        // After the first refusal the node refuses itself, without other nodes.
        cluster.kill([1, 3])?;
        is_refused(cluster, 2).await?;
        for i in [1, 3] {
            cluster.node_mut(i).start()?;
        }
        has(cluster, "v")
    });
}

/// Copies the directory of node `i` as a snapshot of its machine would: during operation, with all
/// files as of one moment.
fn snapshot(cluster: &Cluster, i: usize) -> Result<PathBuf> {
    let old = cluster.node(i).folder().join("old");
    cluster.node(i).pause()?;
    let copied = copy_directory(&cluster.node(i).data(), &old);
    cluster.node(i).resume()?;
    copied.map(|()| old)
}

#[test]
fn a_node_restored_from_a_snapshot_of_its_running_machine_stays_refused() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.cli().ok("put before v")?;
        let old = snapshot(cluster, 2)?;
        cluster.healthy().await?;
        cluster.cli().ok("put k v")?;
        cluster.node_mut(2).kill()?;
        copy_directory(&old, &cluster.node(2).data())?;
        is_refused(cluster, 2).await?;
        is_refused(cluster, 2).await?;
        has(cluster, "v")
    });
}

#[test]
fn a_snapshot_of_a_running_machine_is_refused_by_one_that_only_heard_how_far_it_had_got() {
    scenario(Options::nodes(3), async |cluster| {
        let old = snapshot(cluster, 2)?;
        cluster.healthy().await?;
        // Only node 1 is up when node 2 acknowledges a write; it later reports that to node 3.
        cluster.node_mut(3).kill()?;
        cluster.cli().ok("put k v")?;
        cluster.node_mut(2).kill()?;
        cluster.node_mut(3).start()?;
        cluster.cli().ok("put other v")?;
        // Now only node 3 is up, and has itself been restarted since.
        cluster.kill([1, 3])?;
        cluster.start_node(3).await?;
        copy_directory(&old, &cluster.node(2).data())?;
        is_refused(cluster, 2).await?;
        cluster.node_mut(1).start()?;
        has(cluster, "v")
    });
}

#[test]
fn a_rolled_back_node_is_refused_by_one_that_only_heard_of_its_latest_start() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.node_mut(2).stop().await?;
        let (data, old) = (cluster.node(2).data(), cluster.node(2).folder().join("old"));
        copy_directory(&data, &old)?;
        // Only node 1 is up when node 2 starts again and acknowledges a write.
        cluster.node_mut(3).kill()?;
        cluster.node_mut(2).start()?;
        cluster.cli().ok("put k v")?;
        cluster.node_mut(2).kill()?;
        cluster.node_mut(3).start()?;
        cluster.cli().ok("put other v")?;
        // Now only node 3 is up, and has itself been restarted since.
        cluster.kill([1, 3])?;
        cluster.start_node(3).await?;
        copy_directory(&old, &data)?;
        is_refused(cluster, 2).await?;
        cluster.node_mut(1).start()?;
        has(cluster, "v")
    });
}

#[test]
fn a_rolled_back_node_that_found_nobody_ends_when_another_comes() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.node_mut(2).stop().await?;
        let (data, old) = (cluster.node(2).data(), cluster.node(2).folder().join("old"));
        copy_directory(&data, &old)?;
        cluster.start_node(2).await?;
        cluster.healthy().await?;
        cluster.cli().ok("put k v")?;
        cluster.kill(1..=3)?;
        copy_directory(&old, &data)?;
        cluster.start_node(2).await?;
        let alone = cluster.cli_at(2).run("--timeout 1s put k outside")?;
        ensure!(alone.code == 3 || alone.code == 4, "one of three took a write: {alone:?}");
        let log_before = cluster.node(2).log().len();
        cluster.node_mut(1).start()?;
        let status = cluster.node_mut(2).ended(PATIENCE).await?;
        ensure!(status.code() == Some(1), "it ended with {status}");
        let log = cluster.node(2).log().split_off(log_before);
        ensure!(log.contains("rolled back"), "it does not say why it ended");
        ensure!(!log.contains("connected node"), "it exchanged something");
        cluster.node_mut(3).start()?;
        has(cluster, "v")
    });
}

#[test]
fn a_node_that_has_moved_is_found_there_or_ends_and_names_both_addresses() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.node_mut(3).stop().await?;
        let known = cluster.node(3).peer.clone();
        let (host, port) = known.rsplit_once(':').context("no port")?;
        let port = port.parse::<u16>()?;
        let (listen, wrong) = (format!("{host}:{}", port + 20), format!("{host}:{}", port + 21));
        let arguments = |advertise: &str| {
            let sets = [format!("listen.peer={listen}"), format!("advertise.peer={advertise}")];
            sets.into_iter().flat_map(|set| ["--set".to_owned(), set]).collect()
        };
        cluster.node_mut(3).set_arguments(arguments(&wrong));
        cluster.node_mut(3).start()?;
        let status = cluster.node_mut(3).ended(PATIENCE).await?;
        ensure!(status.code() == Some(1), "it ended with {status}");
        let log = cluster.node(3).log();
        ensure!(log.contains(&format!("know this node as {known}")), "it names no address");
        ensure!(log.contains(&wrong), "it does not name the other one");
        cluster.node_mut(3).set_arguments(arguments(&listen));
        cluster.node_mut(3).start()?;
        cluster.healthy().await
    });
}

#[test]
fn a_single_node_serves_and_keeps_its_data_and_an_empty_one_refuses_seeds() {
    scenario(Options::single(), async |cluster| {
        let client = cluster.client().await?;
        default_has(cluster, 1, Splits::Auto).await?;
        client.put("k", "v").await?;
        cluster.node_mut(1).kill()?;
        cluster.start_node(1).await?;
        cluster.healthy().await?;
        let entry = client.get("k").await?.context("lost")?;
        ensure!(entry.value == "v" && entry.version == 1, "{entry:?}");
        let status = cluster.node_mut(1).stop().await?;
        ensure!(status.success(), "it ended with {status}");
        let empty = cluster.folder().join("empty");
        let mut command = Command::new(binary("holdfastd"));
        command.arg("--single").arg("--config").arg(cluster.node(1).config());
        command.arg("--data-dir").arg(empty);
        command.args(["--set", "cluster.seeds=[\"127.0.0.1:1\"]"]);
        let refused = Running::start(command, b"")?.finish()?;
        ensure!(refused.code != 0, "it started with seeds: {refused:?}");
        ensure!(refused.stderr.contains("seeds"), "{refused:?}");
        Ok(())
    });
}

//! Nodes that are started from copies of data directories, and the way back from a refusal.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_tests::{Cluster, Finished, Node, Options, Running, binary, eventually, scenario};
use holdfast_wire::v1::MapRequest;

use crate::founding::copy;

const LIMIT: Duration = Duration::from_secs(60);

/// Starts `node`, which must exit with code 1, and returns its reason.
async fn refusal(node: &mut Node) -> Result<String> {
    node.start()?;
    let status = node.ended(LIMIT).await?;
    ensure!(status.code() == Some(1), "it exited with {status}");
    Ok(node.log().rsplit("holdfastd: ").next().unwrap_or_default().to_owned())
}

fn clear_refusal(node: &Node, flags: &[&str]) -> Result<Finished> {
    let mut command = Command::new(binary("holdfastd"));
    command.arg("--config").arg(node.config()).arg("--clear-refusal").args(flags);
    Running::start(command, b"")?.finish()
}

fn put(cluster: &Cluster, value: &str) -> Result<()> {
    cluster.cli().run(&format!("--timeout 30s put k {value}"))?.expect_code(0).map(drop)
}

fn has(cluster: &Cluster, value: &str) -> Result<()> {
    let found = cluster.cli().run("--timeout 30s -o raw get k")?.expect_code(0)?;
    ensure!(found.stdout == value.as_bytes(), "{found:?}");
    Ok(())
}

/// Waits until the cluster is healthy, and its map has the addresses of its own processes.
async fn is_by_itself(cluster: &mut Cluster) -> Result<()> {
    for i in 1..=3 {
        cluster.answers(i).await?;
    }
    eventually(LIMIT, async || {
        for i in 1..=3 {
            let map = cluster.rpc(i).await?.cluster().map(MapRequest {}).await?.into_inner();
            let is_mapped = |j| map.nodes.iter().any(|n| n.peer_address == cluster.node(j).peer);
            ensure!((1..=3).all(is_mapped), "{:?}", map.nodes);
        }
        Ok(())
    })
    .await?;
    cluster.healthy().await
}

#[test]
fn copies_of_a_stopped_cluster_and_their_originals_run_side_by_side() {
    scenario(Options::nodes(3), async |cluster| {
        put(cluster, "before")?;
        let mut copies = cluster.neighbor().await?;
        for i in 1..=3 {
            cluster.node_mut(i).kill()?;
        }
        (1..=3).try_for_each(|i| copy(&cluster.node(i).data(), &copies.node(i).data()))?;
        (1..=3).try_for_each(|i| copies.node_mut(i).start())?;
        // The copies have met each other, and their maps still have the original addresses.
        eventually(LIMIT, async || {
            for (i, j) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
                let known = fs::read(copies.node(i).data().join("IDENTITY"))?;
                ensure!(String::from_utf8_lossy(&known).contains(&copies.node(j).peer));
            }
            Ok(())
        })
        .await?;
        (1..=3).try_for_each(|i| cluster.node_mut(i).start())?;
        is_by_itself(cluster).await?;
        is_by_itself(&mut copies).await?;
        has(&copies, "before")?;
        put(&copies, "staging")?;
        has(cluster, "before")?;
        put(cluster, "production")?;
        has(&copies, "staging")
    });
}

#[test]
fn a_copy_of_a_quiet_node_stops_and_its_original_continues() {
    scenario(Options::nodes(3).set("cluster.balance_leaders=false"), async |cluster| {
        let mut copies = cluster.neighbor().await?;
        let address = cluster.node(3).peer.clone();
        // The second copy advertises the address of the original, so only the peers can notice it.
        let advertised = vec!["--set".to_owned(), format!("advertise.peer={address}")];
        copies.node_mut(2).set_arguments(advertised);
        for i in [1, 2] {
            // If the node was not quiet, its copy is refused as outdated instead.
            eventually(LIMIT, async || {
                cluster.node(3).pause()?;
                copy(&cluster.node(3).data(), &copies.node(i).data())?;
                cluster.node(3).resume()?;
                let reason = refusal(copies.node_mut(i)).await;
                ensure!(cluster.node_mut(3).is_running(), "the original has exited");
                let reason = reason?;
                ensure!(reason.contains("from a copy") && reason.contains(&address), "{reason}");
                Ok(())
            })
            .await?;
        }
        // A supervisor keeps restarting the copy, also while the original is down.
        cluster.node_mut(3).stop().await?;
        refusal(copies.node_mut(1)).await?;
        cluster.node_mut(3).start()?;
        is_by_itself(cluster).await
    });
}

#[test]
fn an_original_whose_copy_took_its_place_resumes_once_all_nodes_agree() {
    scenario(Options::nodes(3), async |cluster| {
        let mut copies = cluster.neighbor().await?;
        cluster.node_mut(3).kill()?;
        copy(&cluster.node(3).data(), &copies.node(3).data())?;
        // This is also how a node moves to another machine.
        copies.node_mut(3).start()?;
        copies.answers(3).await?;
        put(cluster, "kept")?;
        let reason = refusal(cluster.node_mut(3)).await?;
        ensure!(reason.contains(&format!("last ran at {}", copies.node(3).peer)), "{reason}");
        ensure!(reason.contains("holdfastd --clear-refusal"), "{reason}");
        drop(copies);

        let in_use = clear_refusal(cluster.node(1), &[])?.expect_code(1)?;
        ensure!(in_use.stderr.contains("in use"), "{in_use:?}");
        let mistyped = cluster.node(3).folder().join("mistyped");
        let flags = ["--data-dir", &mistyped.to_string_lossy()];
        clear_refusal(cluster.node(3), &flags)?.expect_code(1)?;
        ensure!(!mistyped.exists(), "the command created a directory");
        let cleared = clear_refusal(cluster.node(3), &["--forget-starts"])?.expect_code(0)?;
        ensure!(cleared.text().contains("cleared the refusal"), "{cleared:?}");
        refusal(cluster.node_mut(3)).await?;

        (1..=2).try_for_each(|i| cluster.node_mut(i).kill())?;
        for i in 1..=3 {
            clear_refusal(cluster.node(i), &["--forget-starts"])?.expect_code(0)?;
        }
        (1..=2).try_for_each(|i| cluster.node_mut(i).start())?;
        cluster.healthy_but_for(Some(3)).await?;
        cluster.node_mut(3).start()?;
        is_by_itself(cluster).await?;
        has(cluster, "kept")
    });
}

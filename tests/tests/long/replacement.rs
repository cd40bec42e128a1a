//! A disk is replaced as `docs/how-to/manage-nodes.md` says, and no advice on the way loses data.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use holdfast_client::Move;
use holdfast_model::{NodeId, RangeDescriptor};
use holdfast_tests::{Cli, Options, PATIENCE, scenario, until};
use tokio::time::sleep;

#[test]
fn a_disk_is_replaced_without_a_pause_and_without_destructive_advice() {
    scenario(Options::nodes(3), async |cluster| {
        let old = cluster.status(3).await?.node_id;
        let cli = Cli::new(&cluster.endpoints()[..2]);
        cli.ok("put kept value")?;
        cluster.node_mut(3).stop().await?;
        let data = cluster.node(3).data();
        fs::remove_dir_all(&data)?;
        fs::create_dir_all(data.join("lost+found"))?;
        cluster.node_mut(3).start()?;
        // The node responds seconds before it asks to join.
        cluster.answers(3).await?;
        let drained = cli.ok(&format!("cluster drain {old} --wait"))?;
        let new = cluster.status(3).await?.node_id;
        ensure!(new > old && drained.text().contains("is drained"), "{drained:?}");

        // The cluster may have removed the node already.
        let said = cli.ok(&format!("cluster remove {old}"))?.text();
        let names_successor = said.contains(&format!("Node {new} now uses its address"));
        ensure!(names_successor || said.contains("had already been removed"), "{said}");
        ensure!(!said.contains("delete") && !said.contains("disable"), "{said}");
        let healthy = cli.ok("cluster wait")?.text();
        ensure!(healthy.contains("3 nodes"), "{healthy}");
        ensure!(cli.ok("get kept")?.text().trim() == "value");
        Ok(())
    });
}

#[test]
fn a_node_that_lost_its_disk_is_replaced_without_a_command() {
    scenario(Options::nodes(3), async |cluster| {
        let old = cluster.status(3).await?.node_id;
        let cli = Cli::new(&cluster.endpoints()[..2]);
        cli.ok("put kept value")?;
        cluster.node_mut(3).kill()?;
        let unmounted = cluster.node(3).folder().join("unmounted");
        fs::rename(cluster.node(3).data(), &unmounted)?;
        cluster.node_mut(3).start()?;
        until(async || {
            ensure!(cluster.status(3).await?.node_id > old, "the node has not joined");
            let healthy = cli.ok("--timeout 1s cluster wait")?.text();
            ensure!(healthy.contains("3 nodes"), "{healthy}");
            Ok(())
        })
        .await?;
        ensure!(cluster.cli_at(3).ok("get kept")?.text().trim() == "value");
        // Scripts that do it by hand still succeed.
        cli.ok(&format!("cluster drain {old} --wait"))?;
        let said = cli.ok(&format!("cluster remove {old}"))?.text();
        ensure!(said.contains("had already been removed"), "{said}");
        // If the disk turns up again, its node explains how to continue.
        let node = cluster.node_mut(3);
        node.kill()?;
        node.set_arguments(vec!["--data-dir".into(), unmounted.display().to_string()]);
        node.start()?;
        node.ended(PATIENCE).await?;
        ensure!(node.log().contains("if a volume is not mounted"), "it gives no cause");
        node.set_arguments(Vec::new());
        node.start()?;
        cluster.healthy().await
    });
}

#[test]
fn two_forgotten_volumes_are_mounted_without_taking_other_ranges_down() {
    scenario(Options::nodes(5), async |cluster| {
        let cli = Cli::new(&cluster.endpoints()[..3]);
        cli.ok("keyspace create wide --ranges 16")?;
        cluster.healthy().await?;
        let client = cluster.client_at(1).connect().await?;
        let old = [cluster.status(4).await?.node_id, cluster.status(5).await?.node_id];
        cluster.kill([4, 5])?;
        for node in [4, 5] {
            fs::rename(cluster.node(node).data(), cluster.node(node).folder().join("volume"))?;
            cluster.node_mut(node).start()?;
        }
        // Ranges with both old nodes have no majority. The others are repaired.
        let on = |range: &RangeDescriptor, nodes: [u64; 2]| {
            nodes.iter().filter(|node| range.replica_on(NodeId(**node)).is_some()).count()
        };
        let new = until(async || {
            let map = client.cluster().map().await?;
            ensure!(map.ranges.values().all(|range| on(range, old) != 1), "repairs are left");
            let new = [cluster.status(4).await?.node_id, cluster.status(5).await?.node_id];
            ensure!(new.iter().all(|id| *id > 5), "the nodes have not joined");
            Ok(new)
        })
        .await?;
        for _ in 0..10 {
            let moves = client.cluster().moves().await?.moves;
            let is_to_new = |one: &Move| one.to.iter().any(|node| new.contains(&node.0));
            ensure!(!moves.iter().any(|one| one.cause == "balance" && is_to_new(one)), "{moves:?}");
            sleep(Duration::from_millis(500)).await;
        }
        let map = client.cluster().map().await?;
        let needs_new = |range: &&RangeDescriptor| 2 * on(range, new) > range.replicas.len();
        ensure!(map.ranges.values().find(needs_new).is_none(), "{map:?}");

        cluster.kill([4, 5])?;
        for node in [4, 5] {
            fs::remove_dir_all(cluster.node(node).data())?;
            fs::rename(cluster.node(node).folder().join("volume"), cluster.node(node).data())?;
            cluster.node_mut(node).start()?;
        }
        until(async || cli.ok("--keyspace wide scan").map(drop)).await?;
        for id in new {
            cli.ok(&format!("cluster drain {id} --wait"))?;
            cli.ok(&format!("cluster remove {id}"))?;
        }
        cluster.healthy().await
    });
}

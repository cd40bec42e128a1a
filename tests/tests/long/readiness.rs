//! Automation that sees only `/readyz` works on one node after another.

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cluster, Options, ensure_eventually, http_get, scenario, until};
use holdfast_wire::v1::{MapRequest, Range};

use crate::fixtures::incompressible;

/// Number of values of 1 MiB, and so the seconds that a copy takes.
const VALUES: u64 = 8;
/// The verdict of a ready node.
const READY: &str = "readyz check passed";

fn slow_copies() -> Options {
    Options::nodes(3)
        .splits(holdfast_client::Splits::Manual)
        .set("peers.snapshot_bytes_per_second=1048576")
        .set("journal.retention_range_bytes=1048576")
        .set("engine.memtable_bytes=1048576")
}

async fn fill(cluster: &Cluster) -> Result<()> {
    let client = cluster.client().await?;
    for number in 0..VALUES {
        client.put(format!("{{big}}/{number}"), incompressible(number, 1 << 20)).await?;
    }
    Ok(())
}

/// Waits until the verbose `/readyz` of node `i` contains `text`, and returns all of it.
async fn shows(cluster: &Cluster, i: usize, text: &str) -> Result<String> {
    until(async || {
        let body = http_get(&cluster.node(i).http, "/readyz?verbose")?.body;
        ensure!(body.contains(text), "node {i}: {body}");
        Ok(body)
    })
    .await
}

async fn all_ready(cluster: &Cluster) -> Result<()> {
    for i in 1..=cluster.size() {
        shows(cluster, i, READY).await?;
    }
    Ok(())
}

/// Whether `node` has a voter of any range, by the map of node `i`.
async fn votes(cluster: &Cluster, i: usize, node: u64) -> Result<bool> {
    let map = cluster.rpc(i).await?.cluster().map(MapRequest::default()).await?.into_inner();
    let mut replicas = map.ranges.iter().flat_map(|range| &range.replicas);
    Ok(replicas.any(|replica| replica.voter && replica.node_id == node))
}

#[test]
fn replacing_all_volumes_in_turn_whenever_all_nodes_are_ready_loses_nothing() {
    scenario(slow_copies(), async |cluster| {
        fill(cluster).await?;
        for i in 1..=3 {
            all_ready(cluster).await?;
            cluster.node_mut(i).stop().await?;
            std::fs::remove_dir_all(cluster.node(i).data())?;
            cluster.node_mut(i).start()?;
        }
        all_ready(cluster).await?;
        let client = cluster.client().await?;
        for number in 0..VALUES {
            let read = client.get(format!("{{big}}/{number}")).send().await?;
            ensure!(read.entry.context("a key is lost")?.value == incompressible(number, 1 << 20));
        }
        Ok(())
    });
}

#[test]
fn a_restarted_node_is_ready_only_with_the_writes_that_it_has_missed() {
    scenario(slow_copies(), async |cluster| {
        cluster.node_mut(3).stop().await?;
        fill(cluster).await?;
        let due = cluster.status(1).await?.replicas;
        cluster.node_mut(3).start()?;
        all_ready(cluster).await?;
        let own = cluster.status(3).await?.replicas;
        for due in due {
            let own = own.iter().find(|own| own.range_id == due.range_id).context("no replica")?;
            ensure!(own.applied_index >= due.applied_index, "{own:?} is behind {due:?}");
        }
        Ok(())
    });
}

#[test]
fn a_replacement_at_another_address_still_waits_for_its_data_after_a_restart() {
    scenario(slow_copies(), async |cluster| {
        fill(cluster).await?;
        cluster.node_mut(3).stop().await?;
        let new = cluster.add_node().await?;
        until(async || {
            cluster.cli_at(1).ok("cluster drain 3")?;
            ensure!(votes(cluster, new, 4).await?, "node 4 has no voter yet");
            Ok(())
        })
        .await?;
        cluster.node_mut(new).kill()?;
        cluster.node_mut(new).start()?;
        shows(cluster, new, READY).await?;
        let map = cluster.rpc(new).await?.cluster().map(MapRequest::default()).await?.into_inner();
        let is_replaced = |range: &Range| range.replicas.iter().any(|r| r.voter && r.node_id == 4);
        ensure!(map.ranges.iter().all(is_replaced), "ready with {:?}", map.ranges);
        Ok(())
    });
}

#[test]
fn a_node_whose_volume_was_not_mounted_waits_for_the_replicas_that_it_has_lost_meanwhile() {
    scenario(slow_copies(), async |cluster| {
        // Node 3 is never removed while it has the only replica of a range.
        cluster.cli().ok("keyspace create lone --ranges 8 --replication-factor 1")?;
        cluster.healthy().await?;
        let (data, volume) = (cluster.node(3).data(), cluster.node(3).folder().join("volume"));
        cluster.node_mut(3).stop().await?;
        std::fs::rename(&data, &volume)?;
        cluster.node_mut(3).start()?;
        ensure_eventually!(votes(cluster, 1, 4).await?, "node 4 has no voter yet");
        cluster.node_mut(3).stop().await?;
        std::fs::remove_dir_all(&data)?;
        std::fs::rename(&volume, &data)?;
        cluster.node_mut(3).start()?;
        let checks = shows(cluster, 3, "[+]replicas ok").await?;
        ensure!(
            checks.contains("its replica on node 4") || !votes(cluster, 3, 4).await?,
            "{checks}"
        );
        until(async || cluster.cli().ok("cluster drain 4")).await?;
        all_ready(cluster).await
    });
}

#[test]
fn a_third_node_waits_for_three_voters_although_it_does_not_reach_the_second() {
    scenario(Options::nodes(1), async |cluster| {
        let second = cluster.add_node().await?;
        all_ready(cluster).await?;
        cluster.node_mut(second).kill()?;
        let third = cluster.add_node().await?;
        let checks = shows(cluster, third, "[+]replicas ok").await?;
        ensure!(checks.contains("has 1 of 3 voters"), "{checks}");
        Ok(())
    });
}

#[test]
fn a_failed_node_does_not_keep_a_node_without_replicas_unready() {
    scenario(slow_copies(), async |cluster| {
        let new = cluster.add_node().await?;
        all_ready(cluster).await?;
        cluster.cli().ok("cluster drain 4 --wait")?;
        cluster.node_mut(new).stop().await?;
        cluster.node_mut(3).stop().await?;
        cluster.node_mut(new).start()?;
        let checks = shows(cluster, new, "[+]replicas ok").await?;
        ensure!(checks.contains("[+]repairs ok"), "{checks}");
        Ok(())
    });
}

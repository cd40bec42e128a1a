//! Corrupt small files of a node, and the remedies that its messages and the manual give.

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use anyhow::{Result, ensure};
use holdfast_tests::{Cluster, Options, PATIENCE, files, scenario, until};

/// Flips the lowest bit of a file's first byte; a file that is missing gets just that bit.
fn corrupt(path: &Path) -> Result<()> {
    let mut bytes = fs::read(path).unwrap_or_else(|_| vec![0]);
    bytes[0] ^= 1;
    Ok(fs::write(path, bytes)?)
}

/// Starts node `i`, which must exit, and returns what it has logged since.
async fn refusal(cluster: &mut Cluster, i: usize) -> Result<String> {
    let node = cluster.node_mut(i);
    let before = node.log().len();
    node.start()?;
    ensure!(!node.ended(PATIENCE).await?.success());
    Ok(node.log().split_off(before))
}

async fn has_its_key(cluster: &Cluster) -> Result<()> {
    cluster.healthy().await?;
    let kept = cluster.client().await?.get("kept").await?;
    ensure!(kept.is_some_and(|entry| entry.value == "x"));
    Ok(())
}

/// Corrupts the maps of `nodes` at once, and requires that they are rebuilt.
fn maps_are_rebuilt(options: Options, nodes: RangeInclusive<usize>) {
    scenario(options, async move |cluster| {
        cluster.client().await?.put("kept", "x").await?;
        cluster.kill(nodes.clone())?;
        for i in nodes.clone() {
            corrupt(&cluster.node(i).data().join("MAP"))?;
            cluster.node_mut(i).start()?;
        }
        has_its_key(cluster).await?;
        for node in nodes.map(|i| cluster.node(i)) {
            node.logs("MAP is corrupt or missing; rebuilding it").await?;
            until(async || {
                ensure!(fs::read(node.data().join("MAP"))?.starts_with(b"HFMP"));
                Ok(())
            })
            .await?;
        }
        Ok(())
    });
}

#[test]
fn only_node_rebuilds_its_corrupt_map() {
    maps_are_rebuilt(Options::single(), 1..=1);
}

#[test]
fn node_rebuilds_its_corrupt_map_while_the_others_run() {
    maps_are_rebuilt(Options::nodes(3), 3..=3);
}

#[test]
fn corrupt_maps_are_rebuilt_on_all_nodes_at_once() {
    // One of them has no replica of range 0.
    maps_are_rebuilt(Options::nodes(4), 1..=4);
}

#[test]
fn node_with_another_corrupt_file_names_a_remedy_that_works() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.client().await?.put("kept", "x").await?;
        let data = cluster.node(3).data();
        cluster.node_mut(3).stop().await?;
        corrupt(&data.join("VERSION"))?;
        let message = refusal(cluster, 3).await?;
        ensure!(message.contains("as in the VERSION file of any other node"), "{message}");
        fs::copy(cluster.node(1).data().join("VERSION"), data.join("VERSION"))?;
        // These need no operator.
        corrupt(&data.join("journal/witness"))?;
        let current = files(&data)?.into_iter().rfind(|path| path.ends_with("CURRENT"));
        current.map(|path| corrupt(&path)).transpose()?;
        cluster.start_node(3).await?;
        has_its_key(cluster).await?;

        cluster.node_mut(3).stop().await?;
        for name in ["REMOVED", "RECOVERY", "IDENTITY"] {
            let (path, saved) = (data.join(name), fs::read(data.join(name)).ok());
            corrupt(&path)?;
            let message = refusal(cluster, 3).await?;
            ensure!(message.contains(&format!("{name} is corrupt")), "{message}");
            ensure!(message.contains("start the node with an empty one"), "{message}");
            saved.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes))?;
        }
        corrupt(&data.join("FOUNDING"))?;
        cluster.node_mut(3).start()?;
        cluster.node(3).logs("FOUNDING is corrupt").await?;
        cluster.node_mut(3).kill()?;
        fs::rename(&data, data.with_extension("corrupt"))?;
        let seeds = format!("cluster.seeds=[{:?}]", cluster.node(1).peer);
        cluster.node_mut(3).configure(&[&seeds]);
        cluster.start_node(3).await?;
        cluster.cli().ok("--timeout 120s cluster wait")?;
        has_its_key(cluster).await
    });
}

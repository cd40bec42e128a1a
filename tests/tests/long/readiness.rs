//! Automation that sees only `/readyz` works on one node after another.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use holdfast_tests::{Cluster, Options, eventually, http_get, scenario};

/// Number of values of 1 MiB, and so the seconds that a copy takes.
const VALUES: u64 = 8;
/// Longest wait for readiness.
const LIMIT: Duration = Duration::from_secs(180);

fn slow_copies() -> Options {
    Options::nodes(3)
        .splits(holdfast_client::Splits::Manual)
        .set("peers.snapshot_bytes_per_second=1048576")
        .set("journal.retention_range_bytes=1048576")
        .set("engine.memtable_bytes=1048576")
}

/// Returns a value that does not compress.
fn value(number: u64) -> Bytes {
    let word = |at: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&at.to_le_bytes(), number);
    (0..1 << 17).flat_map(|at| word(at).to_le_bytes()).collect()
}

async fn fill(cluster: &Cluster) -> Result<()> {
    let client = cluster.client().await?.with_deadline(LIMIT)?;
    for number in 0..VALUES {
        client.put(format!("{{big}}/{number}"), value(number)).await?;
    }
    Ok(())
}

async fn all_ready(cluster: &Cluster) -> Result<()> {
    eventually(LIMIT, async || {
        for i in 1..=3 {
            let ready = http_get(&cluster.node(i).http, "/readyz")?;
            ensure!(ready.status == 200, "node {i}: {}", ready.body);
        }
        Ok(())
    })
    .await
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
            ensure!(read.entry.context("a key is lost")?.value == value(number));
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

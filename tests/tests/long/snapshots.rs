//! A follower that was down for too long receives a snapshot, and so does a new replica.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use holdfast_client::ReadLevel;
use holdfast_tests::trials::{narrow_link, narrow_options};
use holdfast_tests::{Cluster, Options, ensure_eventually, scenario};

/// Number of 1 MiB values written while the follower is down.
const VALUES: u64 = 12;

fn value(n: u64) -> Bytes {
    (0..1_u64 << 17).flat_map(|i| (i * 31 + n).to_le_bytes()).collect()
}

/// Reads one value from node `i` itself, out of its own engine.
async fn read_there(cluster: &Cluster, i: usize, n: u64) -> Result<Bytes> {
    let client = cluster.client_at(i).direct(true);
    let get = client.connect().await?.get(format!("{{snap}}/{n}"));
    let answer = get.level(ReadLevel::Linearizable).send().await?;
    ensure!(answer.origin.node.0 == cluster.status(i).await?.node_id, "someone else answered");
    Ok(answer.entry.with_context(|| format!("value {n} is missing"))?.value)
}

#[test]
fn a_follower_that_was_away_too_long_catches_up_by_a_snapshot_and_serves() {
    let options = Options::nodes(3)
        .on_disk()
        .set("journal.retention_range_bytes=1048576")
        .set("engine.memtable_bytes=1048576");
    scenario(options, async |cluster| {
        let client = cluster.client().await?;
        client.put("{snap}/before", "here").await?;
        let (leader, range) = cluster.leader_of(&client, "{snap}").await?;
        let away = leader % 3 + 1;
        let seen = cluster.replica(away, range).await?.last_log_index;
        cluster.node_mut(away).kill()?;
        for n in 0..VALUES {
            client.put(format!("{{snap}}/{n}"), value(n)).await?;
        }
        client.delete("{snap}/before").await?;
        // Evidence: the leader has purged the entries that the follower needs next.
        let purged = format!("holdfast_range_purged_index{{range=\"{range}\"}}");
        ensure_eventually!(cluster.node(leader).metric(&purged)? > seen as f64);
        cluster.start_node(away).await?;
        cluster.healthy().await?;
        let goal = cluster.replica(leader, range).await?.committed_index;
        ensure_eventually!(cluster.replica(away, range).await?.applied_index >= goal);
        for n in [0, VALUES / 2, VALUES - 1] {
            ensure!(read_there(cluster, away, n).await? == value(n), "value {n} is damaged");
        }
        // It counts as a voter again: with the third node down, the majority needs it.
        let third = (1..=3).find(|i| *i != leader && *i != away).context("three nodes")?;
        cluster.node_mut(third).kill()?;
        client.put("{snap}/after", "written").await?;
        // The installed snapshot survives a kill.
        cluster.node_mut(third).start()?;
        cluster.healthy().await?;
        cluster.node_mut(away).kill()?;
        cluster.start_node(away).await?;
        cluster.healthy().await?;
        ensure!(read_there(cluster, away, 7).await? == value(7), "value 7 is damaged");
        let scanned = client.scan("{snap}/").keys_only().collect().await?;
        ensure!(scanned.len() as u64 == VALUES + 1, "{} keys", scanned.len());
        Ok(())
    });
}

/// `make trials ONLY=narrow` moves 200 MB.
#[test]
fn a_new_replica_arrives_over_a_narrow_link_that_breaks() {
    scenario(narrow_options(), async |cluster| narrow_link(cluster, 8_000_000).await);
}

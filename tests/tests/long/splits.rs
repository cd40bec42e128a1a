//! Ranges that split under every workload, and under the requests of earlier SDKs.

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use holdfast_client::{Client, ClusterMap, Splits};
use holdfast_model::position;
use holdfast_testkit::Random;
use holdfast_tests::torture::Growth;
use holdfast_tests::trials::{Newcomer, Presplit};
use holdfast_tests::{Options, PATIENCE, Rpc, scenario, split_into, until};
use holdfast_wire::v1;

use crate::fixtures::incompressible;
use crate::support::put_batch;

const CLIENT_ID: Bytes = Bytes::from_static(&[7; 16]);
const KEYS: u64 = 32;

/// The short version of `make trials ONLY=splits`.
#[test]
fn one_range_becomes_sixteen_without_a_failed_request_although_a_node_is_killed() {
    scenario(Options::nodes(3), async |cluster| {
        let deadline = PATIENCE;
        let grown = Growth { seed: 1, ranges: 16, deadline, has_kill: true }.run(cluster).await?;
        ensure!(grown.failed.is_empty(), "requests failed: {:#?}", grown.failed);
        Ok(())
    });
}

/// The short version of `make trials ONLY=presplit`. Its data is a single table, which stays
/// until both halves are written, and each file that is being written reserves 8 MiB ahead.
#[test]
fn splits_of_a_range_with_data_read_and_store_little_although_a_node_joins() {
    // At the default rate, so little data is rewritten before the next split could begin.
    let options = Presplit::options().set("engine.rewrite_bytes_per_second=8388608");
    scenario(options.slow_elections(), async |cluster| {
        let presplit = Presplit {
            bytes: 12_288_000,
            ranges: 32,
            newcomer: Newcomer::Added,
            slack_bytes: 32 << 20,
        };
        presplit.check(cluster).await
    });
}

/// Writes `mebibytes` MiB that do not compress below each of `prefixes`.
async fn fill(client: &Client, prefixes: &[&str], mebibytes: usize) -> Result<()> {
    let mut random = Random::new(1);
    for (prefix, part) in prefixes.iter().flat_map(|one| (0..mebibytes).map(move |n| (one, n))) {
        let pair = |n| (format!("{prefix}/{part}/{n}"), incompressible(random.u64(), 4 << 10));
        put_batch(client, (0..256).map(pair)).await?;
    }
    Ok(())
}

/// At this rate, the rewrite takes minutes. But the compactions that follow the writes are not
/// limited, and may do its work. The next split then finds none of them pending.
#[test]
fn lost_node_is_replaced_long_before_a_slow_rewrite_has_finished() {
    let options = Presplit::options().set("engine.rewrite_bytes_per_second=1048576");
    scenario(options.set("cluster.dead_after_ms=10000"), async |cluster| {
        let client = cluster.client().await?.keyspace("default");
        fill(&client, &["key"], 60).await?;
        for ranges in [2, 4, 8] {
            split_into(&client, ranges, PATIENCE).await?;
            let last = cluster.size();
            let lost = cluster.status(last).await?.node_id;
            cluster.node_mut(last).kill()?;
            let new = cluster.add_node().await?;
            cluster.whole_without(lost, 120 << 20).await?;
            for i in [1, 2, new] {
                if cluster.status(i).await?.replicas.iter().any(|one| one.foreign_bytes > 0) {
                    return Ok(());
                }
            }
        }
        bail!("every repair has waited for the rewrite")
    });
}

#[test]
fn range_splits_by_size_if_only_its_second_split_separates_its_tags() {
    scenario(Options::single(), async |cluster| {
        let tags = ["{t0}", "{t5}", "{t8}", "{t9}"];
        ensure!(tags.iter().all(|tag| position(tag.as_bytes()) >> 63 == 0));
        let client = cluster.client().await?.keyspace("default");
        fill(&client, &tags, 2).await?;
        cluster.cli().ok("keyspace alter default --range-size 4MiB")?;
        let has_split = async || {
            ensure!(range_ids(&client).await?.len() > 1, "{:?}", cluster.status(1).await?.waits);
            Ok(())
        };
        until(has_split).await
    });
}

#[test]
fn single_node_shows_why_one_large_tag_does_not_split_besides_its_lack_of_nodes() {
    scenario(Options::single(), async |cluster| {
        let client = cluster.client().await?.keyspace("default");
        fill(&client, &["{tag}"], 6).await?;
        cluster.cli().ok("keyspace alter default --range-size 4MiB")?;
        let shows_both = async || {
            let moves = cluster.cli().run("-o json cluster moves")?.text();
            ensure!(moves.contains("add a node; cannot split yet: one half would"), "{moves}");
            Ok(())
        };
        until(shows_both).await
    });
}

#[test]
fn commands_that_wait_for_splits_accept_a_limit_above_a_minute() {
    scenario(Options::single(), async |cluster| {
        for line in ["cluster split 1", "keyspace alter default --ranges 3"] {
            cluster.cli().ok(&format!("{line} --wait --timeout 90s"))?;
        }
        Ok(())
    });
}

async fn range_ids(client: &Client) -> Result<Vec<u64>> {
    let map = ClusterMap::try_from(client.backups().current_map().await?)?;
    Ok(map.ranges_of("default")?.iter().map(|range| range.id.0).collect())
}

/// Writes keys, and deletes them as the SDK of 5b9a5c7 does if its map has `ranges`. That SDK gives
/// up at the first refusal.
async fn delete_prefix(client: &Client, rpc: &Rpc, ranges: &[u64], seq: u64) -> Result<()> {
    for number in 0..KEYS {
        client.put(format!("k/{number}"), "v").await?;
    }
    for &range_id in ranges {
        let open = v1::SessionOpenRequest { range_id, client_id: CLIENT_ID, ..Default::default() };
        rpc.session().open(open).await?;
    }
    let session = Some(v1::SessionTag { client_id: CLIENT_ID, seq, watermark: seq });
    let delete =
        v1::DeleteRequest { key: "k/".into(), prefix: true, session, ..Default::default() };
    for attempt in 1..=2 {
        let deleted = rpc.kv().delete(delete.clone()).await?.into_inner().deleted;
        ensure!(deleted == KEYS, "attempt {attempt} reported {deleted} keys");
    }
    Ok(())
}

#[test]
fn prefix_deletion_succeeds_with_a_map_that_is_two_splits_behind() {
    scenario(Options::nodes(3).splits(Splits::Manual), async |cluster| {
        let client = cluster.client().await?.keyspace("default");
        let known = range_ids(&client).await?;
        split_into(&client, 4, PATIENCE).await?;
        delete_prefix(&client, &cluster.rpc(1).await?, &known, 1).await
    });
}

#[test]
fn prefix_deletion_succeeds_as_the_first_write_to_children_that_inherited_its_session() {
    scenario(Options::nodes(3).splits(Splits::Manual), async |cluster| {
        let (client, rpc) = (cluster.client().await?.keyspace("default"), cluster.rpc(1).await?);
        delete_prefix(&client, &rpc, &range_ids(&client).await?, 1).await?;
        split_into(&client, 4, PATIENCE).await?;
        delete_prefix(&client, &rpc, &range_ids(&client).await?, 2).await
    });
}

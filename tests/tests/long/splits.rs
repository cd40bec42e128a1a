//! Ranges that split under every workload, and under the requests of earlier SDKs.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use holdfast_client::{Client, ClusterMap, Splits};
use holdfast_tests::torture::Growth;
use holdfast_tests::{Options, Rpc, exclusive_scenario, scenario, split_into};
use holdfast_wire::v1;

const CLIENT_ID: Bytes = Bytes::from_static(&[7; 16]);
const SPLITS_LIMIT: Duration = Duration::from_secs(60);
const KEYS: u64 = 32;

/// The short version of `make trials ONLY=splits`.
#[test]
fn one_range_becomes_sixteen_without_a_failed_request_although_a_node_is_killed() {
    exclusive_scenario(Options::nodes(3), async |cluster| {
        let deadline = Duration::from_secs(30);
        let grown = Growth { seed: 1, ranges: 16, deadline, has_kill: true }.run(cluster).await?;
        ensure!(grown.failed.is_empty(), "requests failed: {:#?}", grown.failed);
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
        split_into(&client, 4, SPLITS_LIMIT).await?;
        delete_prefix(&client, &cluster.rpc(1).await?, &known, 1).await
    });
}

#[test]
fn prefix_deletion_succeeds_as_the_first_write_to_children_that_inherited_its_session() {
    scenario(Options::nodes(3).splits(Splits::Manual), async |cluster| {
        let (client, rpc) = (cluster.client().await?.keyspace("default"), cluster.rpc(1).await?);
        delete_prefix(&client, &rpc, &range_ids(&client).await?, 1).await?;
        split_into(&client, 4, SPLITS_LIMIT).await?;
        delete_prefix(&client, &rpc, &range_ids(&client).await?, 2).await
    });
}

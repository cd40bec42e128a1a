//! Acknowledged writes of all three APIs survive a killed leader, a restart and a restore.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::ReadLevel;
use holdfast_e2e::{
    Cluster, Options, PATIENCE, ensure_eventually, http_get, http_send, scenario, split_into, until,
};

use crate::support::etcd::{kv, one, put};

/// Writes `value` through each API of node `i`.
async fn write(cluster: &Cluster, i: usize, value: &str) -> Result<()> {
    let node = cluster.node(i);
    // During an election a write can fail, and repeating these puts is harmless.
    until(async || {
        cluster.client_at(i).connect().await?.put("grpc", value.to_owned()).await?;
        kv(&node.client).await?.put(put("etcd", value)).await?;
        let response = http_send(&node.http, "PUT /v1/keys/rest", &[], value)?;
        ensure!(response.status == 200, "{response:?}");
        Ok(())
    })
    .await
}

/// Checks that each API of node `i` returns `value`. Failed reads are repeated, wrong ones are not.
async fn check(cluster: &Cluster, i: usize, value: &str) -> Result<()> {
    let node = cluster.node(i);
    let found = until(async || {
        let client = cluster.client_at(i).connect().await?;
        let mut found = Vec::new();
        for level in [ReadLevel::Linearizable, ReadLevel::Lease] {
            found.push(client.get("grpc").level(level).await?.map(|entry| entry.value));
        }
        let response = kv(&node.client).await?.range(one("etcd")).await?.into_inner();
        found.push(response.kvs.first().map(|entry| entry.value.clone()));
        let response = http_get(&node.http, "/v1/keys/rest")?;
        ensure!(response.status < 500, "{response:?}");
        found.push(Some(response.body.into()));
        Ok(found)
    })
    .await?;
    let is_expected = |found: &Option<_>| found.as_deref() == Some(value.as_bytes());
    ensure!(found.iter().all(is_expected), "node {i} has {found:?} instead of {value:?}");
    Ok(())
}

#[test]
fn writes_survive_the_kill_of_each_node_and_of_all() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        write(cluster, 1, "0").await?;
        // The three keys may have different leaders, so every node is killed once.
        let (leader, _) = cluster.leader_of(&client, "grpc").await?;
        for round in 0..3 {
            let killed = (leader + round - 1) % 3 + 1;
            let survivor = killed % 3 + 1;
            cluster.kill([killed])?;
            check(cluster, survivor, &round.to_string()).await?;
            write(cluster, survivor, &(round + 1).to_string()).await?;
            cluster.start_node(killed).await?;
            cluster.healthy().await?;
        }
        cluster.kill(1..=3)?;
        cluster.start_all().await?;
        for i in 1..=3 {
            check(cluster, i, "3").await?;
        }
        Ok(())
    });
}

#[test]
fn ttl_expires_after_a_restart_and_a_longer_one_does_not() {
    scenario(Options::single(), async |cluster| {
        let client = cluster.client().await?;
        client.put("long", "v").ttl(Duration::from_secs(3_600)).await?;
        client.put("short", "v").ttl(Duration::from_secs(2)).await?;
        cluster.kill([1])?;
        cluster.start_all().await?;
        ensure_eventually!(client.get("short").await?.is_none(), "the key does not expire");
        client.get("long").await?.context("the key has expired early")?;
        Ok(())
    });
}

#[test]
fn backup_of_a_split_keyspace_restores_its_keys() {
    scenario(Options::single(), async |cluster| {
        let (cli, client) = (cluster.cli(), cluster.client().await?);
        for number in 0..40 {
            client.put(format!("item/{number:02}"), number.to_string()).await?;
        }
        split_into(&client, 4, PATIENCE).await?;
        let store = cluster.folder().join("backups").display().to_string();
        cli.ok(&format!("backup create {store}"))?;
        client.put("item/00", "after the backup").await?;
        cli.ok(&format!("restore {store} --keyspace default --as restored --yes"))?;
        let restored = cluster.client().await?.keyspace("restored");
        for number in 0..40 {
            let entry = restored.get(format!("item/{number:02}")).await?;
            ensure!(entry.is_some_and(|entry| entry.value == number.to_string()), "item {number}");
        }
        Ok(())
    });
}

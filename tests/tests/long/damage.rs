//! Files that are damaged under a node: damaged data is never served, and the other replicas
//! continue.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, ReadLevel};
use holdfast_tests::{Cluster, Options, eventually, http_get, scenario};

const LIMIT: Duration = Duration::from_secs(60);
const KEYS: usize = 200;

/// Returns the id of the replica of `range` on node `i`, and the failure that it reports.
async fn replica(cluster: &Cluster, i: usize, range: u64) -> Result<Option<(u64, String)>> {
    let replicas = cluster.status(i).await?.replicas;
    Ok(replicas.into_iter().find(|r| r.range_id == range).map(|r| (r.replica_id, r.failure)))
}

/// Reads every key from node `i` directly, at any age; no answer may be wrong. Returns the number
/// of answers.
async fn read_there(cluster: &Cluster, i: usize) -> Result<usize> {
    let client = Client::builder([cluster.node(i).client.clone()]).direct(true).connect().await?;
    let client = client.with_deadline(Duration::from_secs(2))?;
    let mut answered = 0;
    for n in 0..KEYS {
        let get = client.get(format!("{{damage}}/{n}")).level(ReadLevel::Follower);
        if let Ok(answer) = get.send().await {
            let entry = answer.entry.with_context(|| format!("{n} is missing"))?;
            ensure!(entry.value == format!("value {n}"), "{n} is {:?}", entry.value);
            answered += 1;
        }
    }
    Ok(answered)
}

#[test]
fn a_replica_whose_files_are_damaged_is_retired_and_the_range_goes_on_without_it() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?.with_deadline(Duration::from_secs(30))?;
        for n in 0..KEYS {
            client.put(format!("{{damage}}/{n}"), format!("value {n}")).await?;
        }
        let (leader, range) = cluster.leader_of(&client, "{damage}").await?;
        let damaged = leader % 3 + 1;
        eventually(LIMIT, async || {
            let there = read_there(cluster, damaged).await?;
            ensure!(there == KEYS, "only {there} keys have arrived");
            Ok(())
        })
        .await?;
        let (former, _) = replica(cluster, damaged, range).await?.context("no replica there")?;
        // A clean shutdown writes all data to tables.
        cluster.node_mut(damaged).stop().await?;
        ensure!(cluster.node(damaged).damage_tables(range)? > 0, "there are tables");
        for _ in 0..2 {
            cluster.node_mut(damaged).start()?;
            cluster.answers(damaged).await?;
            eventually(LIMIT, async || {
                read_there(cluster, damaged).await?;
                let found = replica(cluster, damaged, range).await?;
                let (id, failure) = found.context("no replica there")?;
                // The cluster may have replaced it already.
                ensure!(id != former || !failure.is_empty(), "the damage is not noticed");
                Ok(())
            })
            .await?;
            let problems = cluster.cli().run("cluster status")?;
            let is_kept = replica(cluster, damaged, range).await?.is_some_and(|r| r.0 == former);
            let named = format!("replica {former} of range");
            ensure!(!is_kept || problems.stderr.contains(&named), "{problems:?}");
            client.put("{damage}/after", "v").await?;
            ensure!(client.get("{damage}/7").await?.is_some(), "the others serve it");
            ensure!(cluster.node_mut(damaged).is_running(), "its other replicas go on");
            cluster.node_mut(damaged).kill()?;
        }
        Ok(())
    });
}

#[test]
fn a_range_that_is_damaged_on_all_nodes_does_not_keep_them_unready() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?.with_deadline(LIMIT)?;
        client.put("k", "v").await?;
        let (_, range) = cluster.leader_of(&client, "k").await?;
        for i in 1..=3 {
            cluster.node_mut(i).stop().await?;
            ensure!(cluster.node(i).damage_tables(range)? > 0, "there are tables");
        }
        // Each node notices the damage alone, so that no repair begins.
        for i in 1..=3 {
            cluster.node_mut(i).start()?;
            eventually(LIMIT, async || {
                let (_, failure) = replica(cluster, i, range).await?.context("no replica there")?;
                ensure!(failure.contains("corrupt"), "the damage is not noticed");
                Ok(())
            })
            .await?;
            cluster.node_mut(i).stop().await?;
        }
        (1..=3).try_for_each(|i| cluster.node_mut(i).start())?;
        eventually(LIMIT, async || {
            (1..=3).try_for_each(|i| {
                let page = http_get(&cluster.node(i).http, "/readyz")?;
                ensure!(page.status == 200, "node {i}: {}", page.body);
                Ok(())
            })
        })
        .await
    });
}

#[test]
fn the_only_replica_resumes_with_all_writes_once_its_files_are_intact_again() {
    scenario(Options::single(), async |cluster| {
        let client = cluster.client().await?.with_deadline(LIMIT)?;
        client.put("flushed", "v").await?;
        let (_, range) = cluster.leader_of(&client, "flushed").await?;
        cluster.node_mut(1).stop().await?;
        cluster.node_mut(1).start()?;
        client.put("only in the log", "v").await?;
        cluster.node(1).pause()?;
        ensure!(cluster.node(1).damage_tables(range)? > 0, "there are tables");
        cluster.node(1).resume()?;
        eventually(LIMIT, async || {
            let (_, failure) = replica(cluster, 1, range).await?.context("no replica there")?;
            ensure!(failure.contains("corrupt"), "the damage is not noticed");
            Ok(())
        })
        .await?;
        cluster.node_mut(1).stop().await?;
        // The same bits flip back.
        cluster.node(1).damage_tables(range)?;
        cluster.node_mut(1).start()?;
        for key in ["flushed", "only in the log"] {
            ensure!(client.get(key).await?.is_some(), "{key:?} is lost");
        }
        Ok(())
    });
}

//! Files that are damaged under a node: damaged data is never served, and the other replicas
//! continue.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::ReadLevel;
use holdfast_tests::{Cluster, Options, ensure_eventually, http_get, scenario, until};

const KEYS: usize = 40;

/// Reads every key from node `i` directly, at any age; no answer may be wrong. Returns the number
/// of answers.
async fn read_there(cluster: &Cluster, i: usize) -> Result<usize> {
    let client = cluster.client_at(i).direct(true).connect().await?;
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
        let client = cluster.client().await?;
        for n in 0..KEYS {
            client.put(format!("{{damage}}/{n}"), format!("value {n}")).await?;
        }
        let (leader, range) = cluster.leader_of(&client, "{damage}").await?;
        let damaged = leader % 3 + 1;
        until(async || {
            let there = read_there(cluster, damaged).await?;
            ensure!(there == KEYS, "only {there} keys have arrived");
            Ok(())
        })
        .await?;
        let former = cluster.replica(damaged, range).await?.replica_id;
        // A clean shutdown writes all data to tables.
        cluster.node_mut(damaged).stop().await?;
        ensure!(cluster.node(damaged).damage_tables(range)? > 0, "there are tables");
        for _ in 0..2 {
            cluster.start_node(damaged).await?;
            until(async || {
                read_there(cluster, damaged).await?;
                let found = cluster.replica(damaged, range).await?;
                // The cluster may have replaced it already.
                ensure!(found.replica_id != former || !found.failure.is_empty(), "not noticed");
                Ok(())
            })
            .await?;
            until(async || {
                let problems = cluster.cli().run("cluster status")?;
                let is_kept = cluster.replica(damaged, range).await?.replica_id == former;
                let named = format!("replica {former} of range");
                ensure!(!is_kept || problems.stderr.contains(&named), "{problems:?}");
                Ok(())
            })
            .await?;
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
        let client = cluster.client().await?;
        client.put("k", "v").await?;
        let (_, range) = cluster.leader_of(&client, "k").await?;
        for i in 1..=3 {
            cluster.node_mut(i).stop().await?;
            ensure!(cluster.node(i).damage_tables(range)? > 0, "there are tables");
        }
        // Each node notices the damage alone, so that no repair begins.
        for i in 1..=3 {
            cluster.node_mut(i).start()?;
            ensure_eventually!(cluster.replica(i, range).await?.failure.contains("corrupt"));
            cluster.node_mut(i).stop().await?;
        }
        (1..=3).try_for_each(|i| cluster.node_mut(i).start())?;
        until(async || {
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
        let client = cluster.client().await?;
        client.put("flushed", "v").await?;
        let (_, range) = cluster.leader_of(&client, "flushed").await?;
        // A node that is stopped before the end of its start does not flush.
        cluster.node(1).logs("serving client=").await?;
        cluster.node_mut(1).stop().await?;
        cluster.node_mut(1).start()?;
        client.put("only in the log", "v").await?;
        cluster.node(1).pause()?;
        ensure!(cluster.node(1).damage_tables(range)? > 0, "there are tables");
        cluster.node(1).resume()?;
        ensure_eventually!(cluster.replica(1, range).await?.failure.contains("corrupt"));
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

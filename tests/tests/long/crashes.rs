//! Nodes are killed with SIGKILL.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use holdfast_client::Client;
use holdfast_tests::{Cluster, Load, Options, busy, eventually, exclusive_scenario, scenario};
use tokio::task::JoinSet;

use crate::support::key_in_each_range;
use crate::support::sample::{records, same, write};

/// The promised limit for the time without a writable leader after a node has died.
const FAILOVER_MAX: Duration = Duration::from_secs(3);
/// Time for which a newly started voter does not vote.
const BOOT_DELAY: Duration = Duration::from_millis(840);
/// Deadline of calls that must not fail.
const PATIENCE: Duration = Duration::from_secs(30);

/// Tasks that each increment one counter, and the number of their acknowledged increments.
struct Counting {
    tasks: JoinSet<Result<(String, i64)>>,
    stop: tokio::sync::watch::Sender<bool>,
}

impl Counting {
    /// Starts several tasks per key, so that they increment the same counter concurrently.
    fn start(client: &Client, keys: &[String]) -> Result<Self> {
        let (stop, is_over) = tokio::sync::watch::channel(false);
        let mut tasks = JoinSet::new();
        for key in keys.iter().flat_map(|key| [key.clone(), key.clone()]) {
            let client = client.with_deadline(Duration::from_secs(30))?;
            let is_over = is_over.clone();
            tasks.spawn(async move {
                let mut acknowledged = 0;
                while !*is_over.borrow() {
                    client.increment(key.clone(), 1).await?;
                    acknowledged += 1;
                }
                Ok((key, acknowledged))
            });
        }
        Ok(Self { tasks, stop })
    }

    /// Stops the tasks; returns the number of acknowledged increments of each key.
    async fn stop(mut self) -> Result<std::collections::BTreeMap<String, i64>> {
        self.stop.send_replace(true);
        let mut sums = std::collections::BTreeMap::new();
        while let Some(task) = self.tasks.join_next().await {
            let (key, acknowledged) = task??;
            *sums.entry(key).or_default() += acknowledged;
        }
        Ok(sums)
    }
}

#[test]
fn killing_a_leader_under_load_loses_no_acknowledged_write_and_fails_no_call() {
    exclusive_scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let counters = key_in_each_range(&client, "counter/")?;
        let counting = Counting::start(&client, &counters)?;
        let space = Load::keyspace(&client.with_deadline(PATIENCE)?, "load", 4).await?;
        let load = Load::start(&space, busy(1));
        load.acknowledges(200).await?;
        let (leader, _) = cluster.leader_of(&client, &counters[0]).await?;
        cluster.node_mut(leader).kill()?;
        load.acknowledges(200).await?;
        cluster.node_mut(leader).start()?;
        cluster.healthy().await?;
        load.acknowledges(200).await?;
        let sums = counting.stop().await?;
        load.stop().await?.is_flawless()?;
        for (key, acknowledged) in sums {
            let entry = client.get(key.clone()).await?;
            let value = entry.map(|e| String::from_utf8_lossy(&e.value).into_owned());
            ensure!(acknowledged > 0, "{key} was never incremented");
            ensure!(value == Some(acknowledged.to_string()), "{key}: {value:?} ≠ {acknowledged}");
        }
        Ok(())
    });
}

/// Puts to one key of every range, all at the same time; returns the duration of the slowest put.
async fn writable_after(client: &Client, keys: &[String]) -> Result<Duration> {
    let begun = Instant::now();
    let mut puts = JoinSet::new();
    for key in keys {
        puts.spawn(client.with_deadline(Duration::from_secs(60))?.put(key.clone(), "x").send());
    }
    while let Some(put) = puts.join_next().await {
        put??;
    }
    Ok(begun.elapsed())
}

#[test]
fn every_key_is_writable_again_soon_after_any_node_is_killed() {
    exclusive_scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let keys = key_in_each_range(&client, "gap/")?;
        writable_after(&client, &keys).await?;
        for i in 1..=3 {
            cluster.node_mut(i).kill()?;
            let gap = writable_after(&client, &keys).await?;
            println!("node {i} killed: every range writable after {gap:?}");
            ensure!(gap < FAILOVER_MAX, "{gap:?} after the death of node {i}");
            cluster.node_mut(i).start()?;
            cluster.healthy().await?;
        }
        Ok(())
    });
}

#[test]
fn every_key_is_writable_again_soon_after_a_node_died_when_another_had_just_come_back() {
    exclusive_scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let keys = key_in_each_range(&client, "gap/")?;
        writable_after(&client, &keys).await?;
        // The restarted node must recover its lease, be reconnected and catch up. None of this may
        // prevent the two remaining nodes from electing a leader.
        for (i, pause) in [(1, 0), (2, 300), (3, 1_000)] {
            let next = i % 3 + 1;
            cluster.node_mut(i).kill()?;
            tokio::time::sleep(Duration::from_millis(500)).await;
            cluster.node_mut(i).start()?;
            cluster.answers(i).await?;
            tokio::time::sleep(Duration::from_millis(pause)).await;
            cluster.node_mut(next).kill()?;
            let gap = writable_after(&client, &keys).await?;
            println!("node {i} back for {pause} ms, node {next} killed: writable after {gap:?}");
            let limit = FAILOVER_MAX + BOOT_DELAY;
            ensure!(gap < limit, "{gap:?} after the deaths of nodes {i} and {next}");
            cluster.node_mut(next).start()?;
            cluster.healthy().await?;
        }
        Ok(())
    });
}

async fn kill_all(cluster: &mut Cluster) -> Result<()> {
    for i in 1..=cluster.size() {
        cluster.node_mut(i).kill()?;
    }
    Ok(())
}

async fn start_all(cluster: &mut Cluster) -> Result<()> {
    for i in 1..=cluster.size() {
        cluster.node_mut(i).start()?;
    }
    for i in 1..=cluster.size() {
        cluster.answers(i).await?;
    }
    cluster.healthy().await
}

#[test]
fn killing_all_nodes_at_once_under_load_loses_no_acknowledged_write() {
    exclusive_scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let counters = key_in_each_range(&client, "counter/")?;
        for round in 1..=2 {
            let counting = Counting::start(&client, &counters)?;
            let space = client.with_deadline(PATIENCE)?;
            let space = Load::keyspace(&space, &format!("load{round}"), 4).await?;
            let load = Load::start(&space, busy(round));
            let before = total(&client, &counters).await?;
            load.acknowledges(300).await?;
            kill_all(cluster).await?;
            start_all(cluster).await?;
            load.acknowledges(100).await?;
            let sums = counting.stop().await?;
            load.stop().await?.is_flawless()?;
            let after = total(&client, &counters).await?;
            let counted = after - sums.values().sum::<i64>();
            // `before` was read while increments were in progress, so it may include some of them.
            ensure!(counted >= 0 && counted <= before, "{before} + {sums:?} became {after}");
            client.delete_prefix("counter/").await?;
        }
        Ok(())
    });
}

async fn total(client: &Client, keys: &[String]) -> Result<i64> {
    let mut sum = 0;
    for answer in client.batch_get(keys.iter().cloned()).await? {
        let entry = answer?.entry;
        sum += entry.map_or(Ok(0), |e| String::from_utf8_lossy(&e.value).parse::<i64>())?;
    }
    Ok(sum)
}

#[test]
fn a_node_that_is_killed_again_and_again_while_it_recovers_recovers_in_the_end() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let space = Load::keyspace(&client.with_deadline(PATIENCE)?, "load", 4).await?;
        let load = Load::start(&space, busy(1));
        load.acknowledges(300).await?;
        cluster.node_mut(2).kill()?;
        for pause in [5, 20, 50, 100, 200, 400, 800] {
            cluster.node_mut(2).start()?;
            tokio::time::sleep(Duration::from_millis(pause)).await;
            ensure!(cluster.node_mut(2).is_running(), "it ended by itself within {pause} ms");
            cluster.node_mut(2).kill()?;
        }
        cluster.node_mut(2).start()?;
        cluster.healthy().await?;
        load.stop().await?.is_flawless()?;
        Ok(())
    });
}

#[test]
fn a_lock_survives_the_death_of_the_leader_with_its_token() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?.with_deadline(Duration::from_secs(20))?;
        let guard = client.lock("crashing").ttl(Duration::from_secs(5)).acquire().await?;
        let token = guard.fencing_token();
        let (leader, _) = cluster.leader_of(&client, "crashing").await?;
        cluster.node_mut(leader).kill()?;
        let other = client.lock("crashing").try_acquire().await?;
        let state = other.err().ok_or_else(|| anyhow::anyhow!("a second holder was let in"))?;
        ensure!(state.held && state.fencing_token == token, "{state:?}, token was {token}");
        // Longer than the TTL: the lock survives only if it is renewed with the new leader.
        tokio::time::sleep(Duration::from_secs(6)).await;
        ensure!(!guard.is_lost(), "lost through a change of leaders");
        guard.release().await?;
        let limit = Duration::from_secs(10);
        let next = eventually(limit, async || Ok(client.lock("crashing").acquire().await?)).await?;
        ensure!(next.fencing_token() > token, "{} after {token}", next.fencing_token());
        Ok(())
    });
}

#[test]
fn a_load_survives_the_death_of_all_nodes_in_its_middle() {
    exclusive_scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        let (file, expected) = records(80);
        let path = write(cluster, "many.tsv", &file)?.display().to_string();
        let client = cluster.client().await?;
        let load = cli.start(["--timeout", "20s", "load", path.as_str()])?;
        let begun = eventually(Duration::from_secs(30), async || {
            let loaded = client.scan("").limit(1).collect().await?.len();
            ensure!(loaded > 0, "nothing was loaded");
            Ok(())
        });
        begun.await?;
        for i in 1..=3 {
            cluster.node_mut(i).kill()?;
        }
        for i in 1..=3 {
            cluster.node_mut(i).start()?;
        }
        let loaded = load.finish()?.expect_code(0)?;
        let count = file.lines().count();
        ensure!(loaded.text().contains(&format!("{count} records loaded")), "{loaded:?}");
        cluster.healthy().await?;
        same(&cli.run("--timeout 30s dump")?.expect_code(0)?, &expected)?;
        // Then the nodes are killed once more, without a load.
        for i in 1..=3 {
            cluster.node_mut(i).kill()?;
        }
        for i in 1..=3 {
            cluster.node_mut(i).start()?;
        }
        for i in 1..=3 {
            cluster.answers(i).await?;
        }
        cluster.healthy().await?;
        same(&cli.run("--timeout 30s dump")?.expect_code(0)?, &expected)
    });
}

//! Nodes are killed with SIGKILL.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use holdfast_client::Client;
use holdfast_tests::{Cluster, Load, Options, busy, ensure_eventually, in_some_round, scenario};
use tokio::task::JoinSet;

use crate::support::key_in_each_range;
use crate::support::sample::{records, same, write};

/// The promised limit for the time without a writable leader after a node has died.
const FAILOVER_MAX: Duration = Duration::from_secs(3);
/// Time for which a newly started voter does not vote.
const BOOT_DELAY: Duration = Duration::from_millis(840);

/// Tasks that each increment one counter, and the number of their acknowledged increments.
struct Counting {
    tasks: JoinSet<Result<(String, i64)>>,
    stop: tokio::sync::watch::Sender<bool>,
}

impl Counting {
    /// Starts several tasks per key, so that they increment the same counter concurrently.
    fn start(client: &Client, keys: &[String]) -> Self {
        let (stop, is_over) = tokio::sync::watch::channel(false);
        let mut tasks = JoinSet::new();
        for key in keys.iter().flat_map(|key| [key.clone(), key.clone()]) {
            let client = client.clone();
            let is_over = is_over.clone();
            tasks.spawn(async move {
                let mut acknowledged = 0;
                while acknowledged == 0 || !*is_over.borrow() {
                    client.increment(key.clone(), 1).await?;
                    acknowledged += 1;
                }
                Ok((key, acknowledged))
            });
        }
        Self { tasks, stop }
    }

    /// Stops the tasks; requires that each counter has exactly the acknowledged increments.
    async fn check(mut self, client: &Client) -> Result<()> {
        self.stop.send_replace(true);
        let mut sums = std::collections::BTreeMap::<String, i64>::new();
        while let Some(task) = self.tasks.join_next().await {
            let (key, acknowledged) = task??;
            *sums.entry(key).or_default() += acknowledged;
        }
        for (key, acknowledged) in sums {
            let value = client.increment(key.clone(), 0).await?.value;
            ensure!(value == acknowledged, "{key} is {value} after {acknowledged} increments");
        }
        Ok(())
    }
}

#[test]
fn killing_a_leader_under_load_loses_no_acknowledged_write_and_fails_no_call() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let counters = key_in_each_range(&client, "counter/")?;
        let load = Load::start(&Load::keyspace(&client, "load", 4).await?, busy(1));
        load.acknowledges(50).await?;
        let counting = Counting::start(&client, &counters);
        load.acknowledges(20).await?;
        let (leader, _) = cluster.leader_of(&client, &counters[0]).await?;
        cluster.node_mut(leader).kill()?;
        counting.check(&client).await?;
        load.acknowledges(100).await?;
        cluster.node_mut(leader).start()?;
        cluster.healthy().await?;
        load.acknowledges(100).await?;
        load.stop().await?.is_flawless().map(drop)
    });
}

async fn put_each(client: &Client, keys: &[String]) -> Result<()> {
    try_join_all(keys.iter().map(|key| client.put(key.clone(), "x").send())).await?;
    Ok(())
}

/// Kills node `i`, and returns the time until all `keys` are written. Then restarts the node.
async fn failover(
    cluster: &mut Cluster,
    i: usize,
    client: &Client,
    keys: &[String],
) -> Result<Duration> {
    cluster.node_mut(i).kill()?;
    let begun = Instant::now();
    put_each(client, keys).await?;
    let gap = begun.elapsed();
    cluster.node_mut(i).start()?;
    cluster.healthy().await?;
    Ok(gap)
}

#[test]
fn every_key_is_writable_again_soon_after_any_node_is_killed() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let keys = key_in_each_range(&client, "gap/")?;
        put_each(&client, &keys).await?;
        for i in 1..=3 {
            in_some_round("the failover is in time", async |_| {
                ensure_eventually!(!cluster.led_by(i).await?.is_empty(), "node {i} leads nothing");
                Ok(failover(cluster, i, &client, &keys).await? < FAILOVER_MAX)
            })
            .await?;
        }
        Ok(())
    });
}

#[test]
fn every_key_is_writable_again_soon_after_a_node_died_when_another_had_just_come_back() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let keys = key_in_each_range(&client, "gap/")?;
        put_each(&client, &keys).await?;
        // The restarted node must recover its lease, be reconnected and catch up. None of this may
        // prevent the two remaining nodes from electing a leader.
        for (i, pause) in [(1, 0), (2, 300), (3, 1_000)] {
            in_some_round("the failover is in time", async |_| {
                cluster.node_mut(i).kill()?;
                tokio::time::sleep(Duration::from_millis(500)).await;
                cluster.start_node(i).await?;
                tokio::time::sleep(Duration::from_millis(pause)).await;
                Ok(failover(cluster, i % 3 + 1, &client, &keys).await? < FAILOVER_MAX + BOOT_DELAY)
            })
            .await?;
        }
        Ok(())
    });
}

#[test]
fn killing_all_nodes_at_once_under_load_loses_no_acknowledged_write() {
    scenario(Options::nodes(3).on_disk(), async |cluster| {
        let client = cluster.client().await?;
        let counters = key_in_each_range(&client, "counter/")?;
        for round in 1..=2 {
            let space = Load::keyspace(&client, &format!("load{round}"), 4).await?;
            let load = Load::start(&space, busy(round));
            load.acknowledges(50).await?;
            let counting = Counting::start(&client, &counters);
            load.acknowledges(20).await?;
            cluster.kill(1..=3)?;
            cluster.start_all().await?;
            counting.check(&client).await?;
            cluster.healthy().await?;
            load.acknowledges(50).await?;
            load.stop().await?.is_flawless()?;
            client.delete_prefix("counter/").await?;
        }
        Ok(())
    });
}

#[test]
fn a_node_that_is_killed_again_and_again_while_it_recovers_recovers_in_the_end() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let space = Load::keyspace(&client, "load", 4).await?;
        let load = Load::start(&space, busy(1));
        load.acknowledges(150).await?;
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
        let client = cluster.client().await?;
        in_some_round("the lock is renewed with the new leader", async |round| {
            let name = format!("crashing/{round}");
            let ttl = Duration::from_secs(5);
            let guard = client.lock(name.clone()).ttl(ttl).acquire().await?;
            let token = guard.fencing_token();
            let (leader, _) = cluster.leader_of(&client, &name).await?;
            cluster.node_mut(leader).kill()?;
            let other = client.lock(name.clone()).try_acquire().await?;
            let is_kept = other.is_err_and(|state| state.held && state.fencing_token == token);
            ensure!(is_kept || guard.is_lost(), "the holder does not know of its loss");
            tokio::time::sleep(ttl + Duration::from_secs(1)).await;
            cluster.start_node(leader).await?;
            if guard.is_lost() {
                return Ok(false);
            }
            guard.release().await?;
            let next = client.lock(name).acquire().await?;
            ensure!(next.fencing_token() > token, "{} after {token}", next.fencing_token());
            Ok(true)
        })
        .await
    });
}

#[test]
fn a_load_survives_the_death_of_all_nodes_in_its_middle() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        let (file, expected) = records(40);
        let path = write(cluster, "many.tsv", &file)?.display().to_string();
        let client = cluster.client().await?;
        let load = cli.start(["load", path.as_str()])?;
        ensure_eventually!(!client.scan("").limit(1).collect().await?.is_empty());
        cluster.kill(1..=3)?;
        cluster.start_all().await?;
        let loaded = load.finish()?.expect_code(0)?;
        let count = file.lines().count();
        ensure!(loaded.text().contains(&format!("{count} records loaded")), "{loaded:?}");
        cluster.healthy().await?;
        same(&cli.ok("dump")?, &expected)?;
        // Then the nodes are killed once more, without a load.
        cluster.kill(1..=3)?;
        cluster.start_all().await?;
        cluster.healthy().await?;
        same(&cli.ok("dump")?, &expected)
    });
}

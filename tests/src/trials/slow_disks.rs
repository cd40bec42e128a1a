//! Disks that are all throttled: the cluster must bootstrap, serve, fail over and restart.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;

use super::{Figure, or_missed};
use crate::cluster::{Cluster, Options};
use crate::load::Load;
use crate::wait::{PATIENCE, WAIT_MAX, eventually};
use crate::writers::Writes;

/// The delays of every sync on all nodes.
const SYNCS: [Duration; 2] = [Duration::from_millis(400), Duration::from_millis(800)];
/// Longest time without a write after the leader has died.
const OUTAGE_MAX: Duration = Duration::from_secs(15);
/// Longest latency of a put while all nodes are up: the default deadline of the SDK.
const PUT_MAX: Duration = Duration::from_secs(10);
/// Number of times that the leader is killed, and that it is stopped, at full scale.
const EVENTS: u64 = 4;
/// Number of puts that must succeed while all nodes are up.
const WRITES: usize = 5;

pub(super) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for sync in SYNCS {
        let measured = throttled(sync, (EVENTS * scale).div_ceil(100)).await;
        figures.extend(or_missed(&format!("syncs of {sync:?}"), measured));
    }
    Ok(figures)
}

async fn throttled(sync: Duration, events: u64) -> Result<Vec<Figure>> {
    let name = |what: &str| format!("syncs of {sync:?}: {what}");
    let began = Instant::now();
    let mut cluster = Cluster::start(&Options::nodes(3).sync_delay(sync).left_empty()).await?;
    start_all(&mut cluster).await?;
    eventually(WAIT_MAX, async || cluster.found().await).await?;
    healthy(&cluster).await?;
    let mut figures = vec![Figure::measured(name("bootstrap"), began.elapsed().as_secs_f64(), "s")];
    let default = cluster.client().await?;
    let client = Load::keyspace(&default.with_deadline(PATIENCE)?, "throttled", 1).await?;
    healthy(&cluster).await?;
    let slowest = write(&default.with_deadline(PATIENCE)?, sync).await?;
    figures.push(Figure::seconds(name("slowest put"), slowest, PUT_MAX));
    for (event, is_graceful) in [("a kill", false), ("a graceful stop", true)] {
        let mut longest = Duration::ZERO;
        for _ in 0..events {
            longest = longest.max(lose_leader(&mut cluster, &client, is_graceful).await?);
        }
        let name = name(&format!("longest write outage after {event}, {events} events"));
        figures.push(Figure::seconds(name, longest, OUTAGE_MAX));
    }
    cluster.kill(1..=3)?;
    let began = Instant::now();
    start_all(&mut cluster).await?;
    client.put("k", "v").await.context("after a restart of all nodes")?;
    let took = began.elapsed().as_secs_f64();
    figures.push(Figure::measured(name("first write after a restart of all nodes"), took, "s"));
    Ok(figures)
}

/// Writes some keys; returns the latency of the slowest put.
async fn write(client: &Client, sync: Duration) -> Result<Duration> {
    let mut slowest = Duration::ZERO;
    for n in 0..WRITES {
        let began = Instant::now();
        client.put(format!("k{n}"), "v").await.context("a put with all nodes up")?;
        ensure!(began.elapsed() >= sync, "syncs are not delayed");
        slowest = slowest.max(began.elapsed());
    }
    Ok(slowest)
}

/// Kills or stops the leader while clients write, and starts it again. Returns the longest time
/// without an acknowledged write.
async fn lose_leader(
    cluster: &mut Cluster,
    client: &Client,
    is_graceful: bool,
) -> Result<Duration> {
    let (writes, writers) = Writes::start(client, "w")?;
    client.put("k", "before").await?;
    let (leader, _) = cluster.leader_of(client, "k").await?;
    let begin = writes.now();
    if is_graceful {
        cluster.node(leader).terminate()?;
        cluster.node_mut(leader).ended(PATIENCE).await?;
    } else {
        cluster.node_mut(leader).kill()?;
    }
    client.put("k", "after").await.context("a put without the previous leader")?;
    let outage = writes.outage_since(begin);
    writes.stop(writers).await?;
    cluster.node_mut(leader).start()?;
    healthy(cluster).await?;
    Ok(outage)
}

/// Starts the nodes, each of which syncs many times before it responds.
async fn start_all(cluster: &mut Cluster) -> Result<()> {
    for i in 1..=cluster.size() {
        cluster.node_mut(i).start()?;
    }
    for i in 1..=cluster.size() {
        eventually(WAIT_MAX, async || cluster.status(i).await).await?;
    }
    Ok(())
}

async fn healthy(cluster: &Cluster) -> Result<()> {
    eventually(WAIT_MAX, async || cluster.healthy_now().await).await
}

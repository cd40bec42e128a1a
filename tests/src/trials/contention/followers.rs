//! The wait of `follow` for a new state, and its CPU time. The control is a watch.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::future::try_join_all;
use futures_util::stream::{BoxStream, StreamExt, TryStreamExt};
use holdfast_client::{Client, Error};

use super::{Calls, keyspace};
use crate::cluster::Cluster;
use crate::figure::Figure;
use crate::trials::probe::nodes_cpu_time;
use crate::wait::PATIENCE;

const PREFIX: &str = "flags/";

const BUSY_KEYSPACES: usize = 12;
const BUSY_KEYS: usize = 20;
const BUSY_WRITERS: usize = 2;
const WAIT_MAX: Duration = Duration::from_secs(3);

const SUBSCRIBERS: usize = 200;
const FLAGS: usize = 50;
const CHANGES: u32 = 40;
/// Time between two changes. It exceeds the pause between two states of a follower.
const CHANGE_INTERVAL: Duration = Duration::from_millis(250);
/// Largest CPU time that a change may cost the nodes with followers, relative to watchers.
const COST_RATIO_MAX: f64 = 3.0;

fn flag(number: usize) -> String {
    format!("{PREFIX}{number:02}")
}

/// Follows a prefix that never stops changing, in many keyspaces at once.
pub(super) async fn beside_writers(cluster: &Cluster, time: Duration) -> Result<Vec<Figure>> {
    let mut keyspaces = Vec::new();
    for number in 0..BUSY_KEYSPACES {
        keyspaces.push(keyspace(cluster, &format!("busy-{number}"), 2, 1 + BUSY_WRITERS).await?);
    }
    let run = async |clients: &Vec<Client>| {
        let write = async |client: &Client, number: usize| {
            client.put(flag(number % BUSY_KEYS), number.to_string()).await
        };
        let writes = Calls::repeat(&clients[1..], time + WAIT_MAX, write);
        let (writes, wait) = tokio::join!(writes, longest_wait(&clients[0], time));
        wait.map(|wait| (wait, writes.failed.get()))
    };
    let (waits, failed): (Vec<_>, Vec<_>) =
        try_join_all(keyspaces.iter().map(run)).await?.into_iter().unzip();
    let longest = waits.into_iter().max().unwrap_or_default();
    Ok(vec![
        Figure::seconds("longest wait of a follower", longest, WAIT_MAX),
        Figure::zero("writes beside followers, failed calls", failed.into_iter().sum()),
    ])
}

/// Returns the longest time without a new state.
async fn longest_wait(client: &Client, time: Duration) -> Result<Duration> {
    let (mut states, end) = (client.follow(PREFIX), Instant::now() + time);
    let mut longest = Duration::ZERO;
    while Instant::now() < end {
        let begun = Instant::now();
        if let Ok(state) = tokio::time::timeout_at((end + WAIT_MAX).into(), states.next()).await {
            state.context("follow")?;
        }
        longest = longest.max(begun.elapsed());
    }
    Ok(longest)
}

/// Compares the CPU time of the nodes for a change with followers and with watchers.
pub(super) async fn cost(cluster: &Cluster) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for ranges in [1, 16] {
        let clients = keyspace(cluster, &format!("flags-{ranges}"), ranges, SUBSCRIBERS).await?;
        for number in 0..FLAGS {
            clients[0].put(flag(number), "0").await?;
        }
        let watch = async |client: &Client| {
            let (_, watch) = client.scan(PREFIX).collect_and_watch().await?;
            Ok::<_, Error>(watch.start().await?.into_stream().map_ok(drop).boxed())
        };
        let follow = async |client: &Client| {
            let mut states = client.follow(PREFIX);
            states.next().await?;
            Ok::<_, Error>(states.into_stream().map_ok(drop).boxed())
        };
        let watchers = try_join_all(clients.iter().map(watch)).await?;
        let watched = cpu_time_per_change(cluster, &clients[0], watchers).await?;
        let followers = try_join_all(clients.iter().map(follow)).await?;
        let followed = cpu_time_per_change(cluster, &clients[0], followers).await?;
        let name = format!("CPU time of followers by watchers, {ranges} ranges");
        let figure = Figure::at_most(name, followed.div_duration_f64(watched), COST_RATIO_MAX, "");
        figures.push(figure.with_note(format!("{followed:.1?} and {watched:.1?} per change")));
    }
    Ok(figures)
}

/// Returns the CPU time that a change adds to that of idle `subscribers`, all of which receive it.
async fn cpu_time_per_change(
    cluster: &Cluster,
    writer: &Client,
    mut subscribers: Vec<BoxStream<'static, Result<(), Error>>>,
) -> Result<Duration> {
    let (before, start) = (nodes_cpu_time(cluster)?, Instant::now());
    for number in 0..CHANGES {
        writer.increment(flag(number as usize % FLAGS), 1).await?;
        let received = try_join_all(subscribers.iter_mut().map(TryStreamExt::try_next));
        tokio::time::timeout(PATIENCE, received).await.context("a change did not arrive")??;
        tokio::time::sleep_until((start + CHANGE_INTERVAL * (number + 1)).into()).await;
    }
    let (after, elapsed) = (nodes_cpu_time(cluster)?, start.elapsed());
    tokio::time::sleep(elapsed / 2).await;
    let idle = 2 * (nodes_cpu_time(cluster)? - after);
    Ok((after - before).saturating_sub(idle) / CHANGES)
}

//! Six nodes spread a small keyspace beside a large one, and then part busy ranges.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use holdfast_client::{Client, Splits};
use holdfast_model::{ClusterMap, RangeDescriptor, position};
use tokio::time::{interval, sleep};

use crate::cluster::{Cluster, Options};
use crate::figure::Figure;
use crate::splits::split_into;

const SMALL: &str = "default";
const LARGE: &str = "large";
/// Longest time until a keyspace has spread.
const SPREADING_MAX: Duration = Duration::from_secs(120);
/// Longest time until placement has followed a change of load.
const FOLLOWING_MAX: Duration = Duration::from_secs(150);
/// Time without a move or a transfer after which none is expected. A change of load takes effect
/// sooner.
const REST: Duration = Duration::from_secs(110);
/// Pause between two looks at the cluster.
const LOOK: Duration = Duration::from_millis(500);
/// The number of busy ranges, each of which gets 2,000 reads per second.
const BUSY: usize = 3;
const KEYS_PER_READ: usize = 200;
const PUT_EVERY: Duration = Duration::from_millis(10);
const READ_EVERY: Duration = Duration::from_millis(100);

pub(super) async fn trial() -> Result<Vec<Figure>> {
    let options = Options::nodes(6).slow_elections().splits(Splits::Manual);
    let cluster = Cluster::start(&options).await?;
    let client = cluster.client().await?.keyspace(SMALL);
    client.cluster().create_keyspace(LARGE, 64, 0, None).await?;
    let mut figures = spread(&client).await?;
    figures.extend(follow(&client.keyspace(LARGE)).await?);
    Ok(figures)
}

/// Splits the small keyspace into eight ranges, and writes to them.
async fn spread(client: &Client) -> Result<Vec<Figure>> {
    let begun = Instant::now();
    split_into(client, 8, SPREADING_MAX).await?;
    let (map, took) = tokio::select! {
        rest = until_rest(client, begun) => rest?,
        error = write(client) => return Err(error),
    };
    let ranges = map.ranges_of(SMALL)?;
    let replicas = || ranges.iter().flat_map(|range| &range.replicas);
    let held = map.nodes.keys().map(|id| replicas().filter(|r| r.node == *id).count());
    let led = map.nodes.keys().map(|id| ranges.iter().filter(|r| r.leader == Some(*id)).count());
    let number = |count: Option<usize>| count.map(|count| count as f64);
    Ok(vec![
        Figure::seconds("last move or transfer after the split", took, SPREADING_MAX),
        Figure::at_least("fewest replicas on a node", number(held.clone().min()), 3.0),
        Figure::at_most("most replicas on a node", number(held.max()), 5.0, ""),
        Figure::at_most("most leaders on a node", number(led.max()), 2.0, ""),
    ])
}

/// Reads from some ranges of the large keyspace that have the same leader.
async fn follow(client: &Client) -> Result<Vec<Figure>> {
    let before = client.cluster().map().await?;
    let mut busy = before.ranges_of(LARGE)?;
    busy.sort_by_key(|range| range.leader);
    busy.truncate(BUSY);
    let (map, took) = tokio::select! {
        rest = until_rest(client, Instant::now()) => rest?,
        error = read(client, &busy) => return Err(error),
    };
    let leaders: BTreeSet<_> = busy.iter().map(|range| map.ranges[&range.id].leader).collect();
    let replicas = || busy.iter().flat_map(|range| &map.ranges[&range.id].replicas);
    let most = map.nodes.keys().map(|id| replicas().filter(|r| r.node == *id).count()).max();
    Ok(vec![
        Figure::seconds("last move or transfer after the reads began", took, FOLLOWING_MAX),
        Figure::at_least("nodes that lead a busy range", leaders.len() as f64, BUSY as f64),
        Figure::at_most("most busy replicas on a node", most.map(|most| most as f64), 2.0, ""),
    ])
}

/// Puts different keys at a steady rate until a request fails.
async fn write(client: &Client) -> anyhow::Error {
    let mut ticks = interval(PUT_EVERY);
    let mut number = 0_u64;
    loop {
        ticks.tick().await;
        number += 1;
        if let Err(error) = client.put(number.to_string(), "x").await {
            return error.into();
        }
    }
}

/// Reads from `ranges` at a steady rate until a request fails.
async fn read(client: &Client, ranges: &[&RangeDescriptor]) -> anyhow::Error {
    let mut keys = Vec::new();
    for range in ranges {
        let all = (0..u32::MAX).map(|number| number.to_string());
        let own = all.filter(|key| range.span.contains(position(key.as_bytes())));
        keys.extend(own.take(KEYS_PER_READ));
    }
    let mut ticks = interval(READ_EVERY);
    loop {
        ticks.tick().await;
        if let Err(error) = client.batch_get(keys.clone()).await {
            return error.into();
        }
    }
}

/// Waits until no range has changed its members or its leader for [`REST`]. Returns the map, and
/// the time from `begun` to the last change.
async fn until_rest(client: &Client, begun: Instant) -> Result<(ClusterMap, Duration)> {
    let mut last = client.cluster().map().await?;
    let mut changed = Instant::now();
    while changed.elapsed() < REST {
        sleep(LOOK).await;
        let map = client.cluster().map().await?;
        if map.ranges != last.ranges {
            ensure!(begun.elapsed() < 2 * FOLLOWING_MAX, "moves or transfers do not stop");
            (changed, last) = (Instant::now(), map);
        }
    }
    Ok((last, changed - begun))
}

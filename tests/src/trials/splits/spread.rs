//! Three nodes with one large range become five, and the data spreads without a command.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, SplitChanges, Splits};
use tokio::time::sleep;

use super::fill;
use crate::cluster::{Cluster, Options};
use crate::figure::Figure;
use crate::splits::alter_splits;
use crate::trials::probe::Probe;
use crate::trials::turnover::held;

/// Size of the range at full scale.
const BYTES: u64 = 5_000_000_000;
/// Its smallest size. Balancing evens out bytes only from 1 GiB per node on.
const BYTES_MIN: u64 = 2_000_000_000;
/// The bounds of the data on a node, as multiples of its share.
const SHARE_MIN: f64 = 0.75;
const SHARE_MAX: f64 = 1.25;
/// Time without a split or a move after which no more are expected. Automatic splits start once a
/// minute.
const REST: Duration = Duration::from_secs(75);
/// Longest time until then.
const LIMIT: Duration = Duration::from_secs(3_600);
/// Pause between two looks at the cluster.
const LOOK: Duration = Duration::from_millis(500);
const PATIENCE: Duration = Duration::from_secs(60);

/// Returns the figures of nodes that hold these numbers of bytes.
fn figures(held: &[u64]) -> [Figure; 2] {
    let mean = held.iter().sum::<u64>() as f64 / held.len() as f64;
    let share = |bytes: Option<&u64>| bytes.map(|bytes| *bytes as f64 / mean);
    let (least, most) = (share(held.iter().min()), share(held.iter().max()));
    let least = Figure::at_least("least data on a node, of its share", least, SHARE_MIN);
    [
        Figure { unit: "×".to_owned(), ..least },
        Figure::at_most("most data on a node, of its share", most, SHARE_MAX, "×"),
    ]
}

/// Returns the replicas of the keyspace of `client`, unless a range splits or moves.
async fn replicas_at_rest(cluster: &Cluster, client: &Client) -> Result<Vec<u64>> {
    let moves = cluster.moves().await?;
    ensure!(moves.nodes.len() == cluster.size(), "not all nodes have joined: {:?}", moves.nodes);
    ensure!(moves.moves.is_empty(), "replicas move: {:?}", moves.moves);
    cluster.splits_finished(client, None, Duration::ZERO).await?;
    let map = client.cluster().map().await?;
    let ranges = map.ranges_of(client.keyspace_name())?;
    Ok(ranges.iter().flat_map(|range| &range.replicas).map(|replica| replica.id.0).collect())
}

/// Waits until nothing has split or moved for [`REST`], and returns the time before that.
async fn until_rest(cluster: &Cluster, client: &Client) -> Result<Duration> {
    let begun = Instant::now();
    let (mut changed, mut last) = (begun, None);
    while changed.elapsed() < REST {
        sleep(LOOK).await;
        let replicas = match replicas_at_rest(cluster, client).await {
            Err(problem) if begun.elapsed() >= LIMIT => return Err(problem),
            replicas => replicas.ok(),
        };
        if replicas.is_none() || replicas != last {
            (changed, last) = (Instant::now(), replicas);
        }
    }
    Ok(changed - begun)
}

pub(crate) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let bytes = (BYTES * scale / 100).max(BYTES_MIN);
    let mut cluster = Cluster::start(&Options::nodes(3).splits(Splits::Manual)).await?;
    let client = cluster.client().await?.with_deadline(PATIENCE)?.keyspace("default");
    fill(&client, bytes).await?;
    // Only now, because the load that has filled the range could have split it.
    let automatic = SplitChanges { splits: Some(Splits::Auto), ..SplitChanges::default() };
    alter_splits(&client, automatic).await?;
    let before = client.map().ranges_of("default")?.len();
    let probe = Probe::start(&client);
    for _ in 0..2 {
        cluster.add_node().await?;
    }
    let took = until_rest(&cluster, &client).await.context("the data is still spreading")?;
    probe.end().await.context("a put failed")?;
    let held: Vec<u64> = (1..=cluster.size()).map(|i| held(&cluster, i)).collect();
    let mut all = vec![
        Figure::measured("size of the data", bytes as f64 / 1e9, "GB"),
        Figure::count("ranges on three nodes", before),
        Figure::count("ranges on five nodes", client.map().ranges_of("default")?.len()),
        Figure::measured("time until the data has spread", took.as_secs_f64(), "s"),
    ];
    all.extend(figures(&held));
    Ok(all)
}

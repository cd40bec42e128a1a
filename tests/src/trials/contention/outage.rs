//! Clients retry transactions that need an unavailable range, and that also name a healthy key.
//! The control is another key of the healthy range.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Operation};

use super::Calls;
use crate::cluster::Cluster;
use crate::figure::Figure;

const KEYSPACE: &str = "outage";
const RANGES: u32 = 8;
const RETRYING_CLIENTS: usize = 4;
const BLOCKED_PERCENT_MAX: f64 = 10.0;
/// A write that takes this long counts as blocked for its whole latency.
const BLOCKED_MIN: Duration = Duration::from_millis(100);
const PROBE_PAUSE: Duration = Duration::from_millis(10);

/// Kills a node, and returns the share of the time for which each kind of transaction blocks a key.
pub(super) async fn healthy_key(cluster: &mut Cluster, time: Duration) -> Result<Vec<Figure>> {
    let admin = cluster.client().await?.keyspace(KEYSPACE);
    admin.cluster().create_keyspace(KEYSPACE, RANGES, 1, None).await?;
    cluster.healthy().await?;
    let mut places = Vec::new();
    for key in (0..64).map(|number| format!("account/{number}")) {
        admin.put(key.clone(), "0").await?;
        places.push((cluster.leader_of(&admin, &key).await?, key));
    }
    let ((survivor, range), healthy) = places[0].clone();
    let elsewhere = places.iter().find(|((node, _), _)| *node != survivor);
    let ((victim, _), lost) = elsewhere.context("one node has all ranges")?.clone();
    let beside = places.iter().find(|((node, other), _)| *node != victim && *other != range);
    let deciding = beside.context("only one range survives")?.1.clone();
    // A tag puts the control into the range of the healthy key, outside the prefix.
    let control = format!("control/{{{healthy}}}");
    let mut clients = Vec::new();
    for _ in 0..RETRYING_CLIENTS {
        clients.push(cluster.client().await?.keyspace(KEYSPACE));
    }
    cluster.kill([victim])?;

    let increments = [&deciding, &healthy, &lost].map(|key| Operation::increment(key.clone(), 0));
    let put = Operation::put(deciding, "0");
    let kinds = [
        ("a transfer", increments.to_vec()),
        ("a prefix read", vec![put.clone(), Operation::get_prefix("account/", 100)]),
        ("a prefix deletion", vec![Operation::delete_prefix("account/"), put]),
    ];
    let mut figures = Vec::new();
    for (name, operations) in kinds {
        let send = async |client: &Client, _| {
            operations.iter().cloned().fold(client.txn(), holdfast_client::Txn::then).await
        };
        let (calls, blocked, control) = tokio::join!(
            Calls::repeat(&clients, time, send),
            blocked_percent(&admin, &healthy, time),
            blocked_percent(&admin, &control, time),
        );
        ensure!(calls.succeeded.get() == 0, "{name} succeeded without one of its ranges");
        let name = format!("time for which {name} blocks a healthy key");
        let figure = Figure::at_most(name, blocked?, BLOCKED_PERCENT_MAX, "%");
        figures.push(figure.with_note(format!("control {:.1} %", control?)));
    }
    Ok(figures)
}

/// Writes to `key` repeatedly, and returns the share of `time` in which a write was blocked.
async fn blocked_percent(client: &Client, key: &str, time: Duration) -> Result<f64> {
    let (start, mut blocked) = (Instant::now(), Duration::ZERO);
    while start.elapsed() < time {
        let begun = Instant::now();
        client.put(key.to_owned(), "0").await.with_context(|| format!("put {key}"))?;
        if begun.elapsed() >= BLOCKED_MIN {
            blocked += begun.elapsed();
        }
        tokio::time::sleep(PROBE_PAUSE).await;
    }
    Ok(100.0 * blocked.div_duration_f64(start.elapsed()))
}

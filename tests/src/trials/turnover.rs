//! Three nodes become five and three again while clients write; then a node is lost for good.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;
use holdfast_wire::v1::DrainNodeRequest;

use super::probe::{Probe, quiet};
use super::{Figure, all_of, disk_usage, incompressible};
use crate::cluster::{Cluster, Options};
use crate::nemesis::share;
use crate::node::Node;
use crate::rpc::refusal;
use crate::writers::in_moves;

/// Amount of data at full scale, without copies.
const BYTES: u64 = 5_000_000_000;
const VALUE_BYTES: usize = 1_000_000;
const WRITERS: usize = 4;
/// Number of ranges that it is spread over; one of them is moved to measure its writes.
const RANGES: u64 = 8;
/// Number of these moves.
const MOVES: usize = 10;
const PATIENCE: Duration = Duration::from_secs(60);
/// Longest time until an operator learns that a node can never leave.
const REFUSED_MAX: Duration = Duration::from_secs(1);
/// Maximum slowdown of puts compared with those at nodes that do nothing else, as a factor.
const SLOWER_MAX: f64 = 2.0;
/// Longest time without an acknowledged write while a replica moves, in milliseconds.
pub(crate) const STALL_MAX_MS: f64 = 200.0;
/// Maximum number of replicas that a joining node takes, as a multiple of the mean.
pub(crate) const SHARE_MAX: f64 = 1.3;
/// Silence after which a node counts as lost.
const DEAD_AFTER: Duration = Duration::from_secs(15);
/// Rate of snapshots with the default configuration, in bytes per second.
const RATE: f64 = 64.0 * 1024.0 * 1024.0;
/// Longest time to repair a node without data.
const REPAIR_MIN: Duration = Duration::from_secs(20);

/// Returns the bytes that the ranges of node `i` take.
pub(super) fn held(cluster: &Cluster, i: usize) -> u64 {
    disk_usage(&cluster.node(i).data().join("ranges"))
}

fn megabytes(what: String, bytes: u64) -> Figure {
    Figure::measured(what, bytes as f64 / 1e6, "MB")
}

fn time(what: String, begun: Instant) -> Figure {
    Figure::measured(what, begun.elapsed().as_secs_f64(), "s")
}

/// Tries to drain one of three nodes, which have a replica of each range.
async fn refuse(cluster: &Cluster) -> Result<Figure> {
    let request = DrainNodeRequest { node_id: cluster.status(1).await?.node_id, cancel: false };
    let mut node = cluster.rpc(1).await?.cluster();
    let begun = Instant::now();
    let answer = node.drain_node(request).await;
    let took = begun.elapsed();
    let (_, info) = refusal(answer)?;
    ensure!(info.message.contains("add a node"), "refused without the remedy: {info:?}");
    Ok(Figure::seconds("a drain that can never succeed is refused after", took, REFUSED_MAX))
}

/// Adds two nodes, one after the other.
async fn grow(cluster: &mut Cluster, bytes: u64) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for _ in 0..2 {
        let begun = Instant::now();
        let i = cluster.add_node().await?;
        cluster.settled(bytes).await.with_context(|| format!("node {i} joins"))?;
        figures.push(time(format!("node {i} has joined and got its share after"), begun));
        figures.push(megabytes(format!("moved to node {i}"), held(cluster, i)));
        let node_id = cluster.status(i).await?.node_id;
        let share = share(&cluster.moves().await?.nodes, node_id);
        figures.push(Figure::at_most(
            format!("replicas of node {i}, of the mean"),
            share,
            SHARE_MAX,
            "×",
        ));
    }
    Ok(figures)
}

/// Drains and removes the two nodes that were added, and returns them with their folders. Deleting
/// hundreds of megabytes on the disk that all nodes share here may slow down the others.
async fn shrink(cluster: &mut Cluster, bytes: u64) -> Result<(Vec<Figure>, Vec<Node>)> {
    let (mut figures, mut left) = (Vec::new(), Vec::new());
    for _ in 0..2 {
        let i = cluster.size();
        let node_id = cluster.status(i).await?.node_id;
        figures.push(megabytes(format!("moved away from node {i}"), held(cluster, i)));
        let begun = Instant::now();
        cluster.drain(node_id).await?;
        cluster.remove(node_id, bytes).await?;
        figures.push(time(format!("node {i} is drained after"), begun));
        let begun = Instant::now();
        cluster.ends_removed(i).await?;
        figures.push(time(format!("node {i} is removed and has ended after"), begun));
        left.push(cluster.take_out(i));
        cluster.settled(bytes).await.with_context(|| format!("node {i} has left"))?;
    }
    Ok((figures, left))
}

/// Kills one of four nodes for good, and waits until no range misses it.
async fn lose(cluster: &mut Cluster, bytes: u64) -> Result<Vec<Figure>> {
    cluster.add_node().await?;
    cluster.settled(bytes).await?;
    let (lost, held) = (cluster.status(1).await?.node_id, held(cluster, 1));
    cluster.node_mut(1).kill()?;
    let begun = Instant::now();
    cluster.whole_without(lost, bytes).await?;
    let silent = begun.elapsed();
    let took = silent.checked_sub(DEAD_AFTER);
    let took = took.with_context(|| format!("a node was replaced after only {silent:?}"))?;
    let most = Duration::from_secs_f64(1.5 * held as f64 / RATE).max(REPAIR_MIN);
    let what = format!("a node with {} MB is replaced, from {DEAD_AFTER:?} on", held / 1_000_000);
    Ok(vec![Figure::seconds(what, took, most)])
}

/// Returns the figures for the longest time without a write during each move.
fn stalls(stalls: Vec<Duration>) -> [Figure; 3] {
    let name = format!("write stall in {MOVES} moves of a range");
    Figure::percentiles(&name, stalls, None, Some(STALL_MAX_MS))
}

/// Returns the figure that compares the p99 latency of puts while nodes join or leave with `quiet`.
fn slower(what: &str, p99: Duration, quiet: Duration) -> Figure {
    let slower = p99.as_secs_f64() / quiet.as_secs_f64();
    Figure::at_most(format!("p99 of puts while nodes {what}, of quiet"), slower, SLOWER_MAX, "×")
}

/// Writes `bytes` bytes; returns the keyspace with the range that is to move.
async fn load(client: &Client, bytes: u64) -> Result<Client> {
    let ranges = u32::try_from(RANGES)?;
    client.cluster().create_keyspace("turnover", ranges, 0, None).await?;
    client.cluster().create_keyspace("moving", 1, 0, None).await?;
    let moving = client.keyspace("moving");
    let part = bytes / RANGES / VALUE_BYTES as u64;
    fill(&client.keyspace("turnover"), part * (RANGES - 1)).await?;
    fill(&moving, part).await?;
    Ok(moving)
}

pub(super) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let bytes = BYTES * scale / 100;
    let dead_after = format!("cluster.dead_after_ms={}", DEAD_AFTER.as_millis());
    let mut cluster = Cluster::start(&Options::nodes(3).set(dead_after)).await?;
    let client = cluster.client().await?.with_deadline(PATIENCE)?;
    let moving = load(&client, bytes).await?;
    let three_quiet = quiet(&cluster, &client).await?;
    let mut figures = vec![refuse(&cluster).await?];

    let probe = Probe::start(&client);
    figures.extend(grow(&mut cluster, bytes).await?);
    let joining = probe.end().await?.permille(990);

    figures.extend(stalls(in_moves(&cluster, &moving, MOVES, bytes).await?));

    // Quiet nodes are measured on both sides of each change: five of them share the processors that
    // three had, and the machine itself becomes faster and slower.
    let five_quiet = quiet(&cluster, &client).await?;
    figures.push(slower("join", joining, three_quiet.and(five_quiet.clone()).permille(990)));
    let probe = Probe::start(&client);
    let (shrunk, left) = shrink(&mut cluster, bytes).await?;
    let leaving = probe.end().await?.permille(990);
    figures.extend(shrunk);
    let all_quiet = five_quiet.and(quiet(&cluster, &client).await?);
    figures.push(slower("leave", leaving, all_quiet.permille(990)));
    left.into_iter().try_for_each(Node::discard)?;
    figures.extend(lose(&mut cluster, bytes).await?);
    Ok(figures)
}

/// Puts `count` values of [`VALUE_BYTES`] bytes.
async fn fill(client: &Client, count: u64) -> Result<()> {
    let write = async |at| {
        client.put(format!("large/{at}"), incompressible(at, VALUE_BYTES)).await?;
        Ok(())
    };
    all_of(0..count, WRITERS, write).await
}

//! Nodes join a cluster that is in use, and leave it again.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_testkit::workload::{Kind, Plan};
use holdfast_tests::{
    Cluster, Load, Options, PATIENCE, busy, ensure_eventually, refusal, scenario, until,
};
use holdfast_wire::v1::{DrainNodeRequest, ErrorCode, MapRequest, NodeStanding, Range};
use tokio::time::sleep;

use crate::restarts::delay_the_end;

/// The shortest `cluster.dead_after_ms` that a node accepts.
const DEAD_AFTER: Duration = Duration::from_secs(10);
/// Pause between two looks at a cluster that must stay as it is.
const LOOK: Duration = Duration::from_millis(500);

/// Drains and removes node `i`, which ends by itself and is refused when it is started again.
async fn leave(cluster: &mut Cluster, i: usize) -> Result<()> {
    let node_id = cluster.status(i).await?.node_id;
    cluster.cli().ok(&format!("cluster drain {node_id} --wait"))?;
    // There is no second attempt: the node can be removed as soon as the wait has ended.
    let said = cluster.cli().ok(&format!("cluster remove {node_id}"))?.text();
    ensure!(said.contains("disable its service"), "{said}");
    cluster.ends_removed(i).await?;
    let mut node = cluster.take_out(i);
    node.start()?;
    let status = node.ended(PATIENCE).await?;
    ensure!(status.code() == Some(1), "started again, it ended with {status}");
    Ok(())
}

/// Starts clients of every workload, which work slowly enough to go on until the end of a test.
async fn work(cluster: &Cluster) -> Result<Load> {
    let client = cluster.client().await?;
    let pause_max = Duration::from_millis(600);
    let plan = Plan { kinds: Kind::ALL.into(), pause_max, ..busy(1) };
    Ok(Load::start(&Load::keyspace(&client, "load", 4).await?, plan))
}

/// Changes the number of replicas of the load's ranges, and waits until they have them.
async fn alter(cluster: &Cluster, load: &Load, replicas: u32) -> Result<()> {
    let alter = format!("keyspace alter load --replication-factor {replicas} --yes");
    cluster.cli().ok(&alter)?;
    cluster.settled(0).await?;
    load.acknowledges(50).await
}

/// Returns the ranges of the keyspace `name` in the order of their ids, as node 1 knows them.
async fn ranges_of(cluster: &Cluster, name: &str) -> Result<Vec<Range>> {
    let map = cluster.rpc(1).await?.cluster().map(MapRequest::default()).await?.into_inner();
    let keyspace = map.keyspaces.iter().find(|keyspace| keyspace.name == name);
    let id = keyspace.with_context(|| format!("the map has no keyspace {name}"))?.id;
    let mut ranges: Vec<Range> = map.ranges.into_iter().filter(|r| r.keyspace_id == id).collect();
    ranges.sort_by_key(|range| range.id);
    Ok(ranges)
}

/// Returns the ids of the ranges that have a replica on the node with the id `node_id`.
async fn ranges_on(cluster: &Cluster, node_id: u64) -> Result<Vec<u64>> {
    let map = cluster.rpc(1).await?.cluster().map(MapRequest::default()).await?.into_inner();
    let there = map.ranges.iter().filter(|range| is_on(range, node_id));
    Ok(there.map(|range| range.id).collect())
}

fn is_on(range: &Range, node_id: u64) -> bool {
    range.replicas.iter().any(|replica| replica.node_id == node_id)
}

/// Creates a keyspace as soon as node `i` has joined, and requires that it begins with replicas
/// there.
async fn a_new_keyspace_uses(cluster: &Cluster, i: usize) -> Result<()> {
    let joined = until(async || {
        let node_id = cluster.status(i).await?.node_id;
        let nodes = cluster.moves().await?.nodes;
        let has_joined = nodes.iter().any(|node| node.node_id == node_id && node.state == "active");
        ensure!(has_joined, "node {i} has not joined: {nodes:?}");
        // Any node may place the keyspace, and avoids those that it does not reach.
        for other in 1..i {
            let reached = cluster.status(other).await?.connected_node_ids;
            ensure!(reached.contains(&node_id), "node {other} reaches only {reached:?}");
        }
        Ok(node_id)
    });
    let node_id = joined.await?;
    let admin = cluster.client().await?.cluster();
    admin.create_keyspace("fresh", 4, 0, None).await?;
    let ranges = until(async || ranges_of(cluster, "fresh").await).await?;
    // A keyspace begins with consecutive ids of replicas, and a move takes an id after all of them.
    // So it leaves a gap in the ids of any range but the last.
    let has_not_moved = |range: &Range| {
        let mut ids: Vec<u64> = range.replicas.iter().map(|replica| replica.id).collect();
        ids.sort_unstable();
        ids.is_sorted_by(|id, next| id + 1 == *next)
    };
    let mut but_last = ranges.iter().rev().skip(1);
    let is_used = but_last.any(|range| is_on(range, node_id) && has_not_moved(range));
    ensure!(is_used, "no range began on node {node_id}: {ranges:?}");
    admin.drop_keyspace("fresh").await?;
    Ok(())
}

/// Moves a replica of the load with the command line, and waits until the cluster has settled.
async fn move_by_hand(cluster: &Cluster) -> Result<()> {
    let range = ranges_of(cluster, "load").await?.pop().context("the load has no range")?;
    let from = range.replicas.first().context("a range without replicas")?.node_id;
    let mut nodes = cluster.moves().await?.nodes.into_iter().map(|node| node.node_id);
    let to = nodes.find(|node| !is_on(&range, *node)).context("no node is free")?;
    let line = format!("cluster move {} --from {from} --to {to} --wait", range.id);
    // It is refused while that node still has to destroy an earlier replica of the range.
    until(async || cluster.cli().ok(&line)).await?;
    let moved = until(async || {
        let hosts = cluster.hosts(range.id).await?;
        ensure!(hosts.contains(&to) && !hosts.contains(&from), "after `{line}`: on {hosts:?}");
        Ok(())
    });
    moved.await?;
    cluster.settled(0).await
}

/// Stops node 1 of three, and requires that the others lead its ranges while it still completes a
/// request. Its replicas run until then, so the others have no reason for an election.
async fn the_first_hands_over(cluster: &mut Cluster) -> Result<()> {
    ensure_eventually!(!cluster.led_by(1).await?.is_empty(), "node 1 leads nothing");
    let waiting = delay_the_end(cluster).await?;
    let led = cluster.led_by(1).await?;
    cluster.node(1).terminate()?;
    let handed_over = until(async || {
        let others = [cluster.led_by(2).await?, cluster.led_by(3).await?].concat();
        ensure!(led.iter().all(|range| others.contains(range)), "of {led:?}, only {others:?}");
        Ok(())
    });
    handed_over.await?;
    ensure!(!waiting.is_finished(), "node 1 ended its requests before the others led");
    waiting.abort();
    let status = cluster.node_mut(1).ended(PATIENCE).await?;
    ensure!(status.success(), "node 1 ended with {status}");
    Ok(())
}

#[test]
fn a_single_node_in_use_grows_to_three_without_a_failed_call() {
    // A pending request delays a stop for half of this time.
    let options = Options::single().slow_elections().set("shutdown.deadline_ms=120000");
    scenario(options, async |cluster| {
        let load = work(cluster).await?;
        load.acknowledges(50).await?;
        for _ in 0..2 {
            cluster.add_node().await?;
        }
        // Every range has three voters then.
        cluster.settled(0).await?;
        load.acknowledges(50).await?;
        load.stop().await?.is_flawless()?;
        the_first_hands_over(cluster).await
    });
}

#[test]
fn a_cluster_grows_from_three_nodes_to_five_and_back_without_a_failed_call() {
    scenario(Options::nodes(3).slow_elections(), async |cluster| {
        let load = work(cluster).await?;
        for _ in 0..2 {
            let i = cluster.add_node().await?;
            a_new_keyspace_uses(cluster, i).await?;
            cluster.settled(0).await?;
            load.acknowledges(50).await?;
        }
        move_by_hand(cluster).await?;
        for replicas in [5, 3] {
            alter(cluster, &load, replicas).await?;
        }
        // The first two leave, so that every range has moved in the end.
        for _ in 0..2 {
            leave(cluster, 1).await?;
            cluster.settled(0).await?;
            load.acknowledges(50).await?;
        }
        for replicas in [1, 3] {
            alter(cluster, &load, replicas).await?;
        }
        load.stop().await?.is_flawless()?;
        let node_id = cluster.status(1).await?.node_id;
        cluster.cli().ok(&format!("cluster maintain {node_id} 1h"))?;
        until(async || {
            let nodes = cluster.moves().await?.nodes;
            let is_maintained = |node: &NodeStanding| node.maintained_until_ms > 0;
            ensure!(nodes.iter().any(is_maintained), "none is under maintenance: {nodes:?}");
            Ok(())
        })
        .await?;
        // Three replicas have no place on two nodes. That is said at once, not waited for.
        let request = DrainNodeRequest { node_id, cancel: false };
        let answer = cluster.rpc(1).await?.cluster().drain_node(request).await;
        let (_, info) = refusal(answer)?;
        let is_refused = info.code() == ErrorCode::FailedPrecondition;
        ensure!(is_refused && info.message.contains("add a node"), "{info:?}");
        Ok(())
    });
}

#[test]
fn a_silent_node_is_replaced_only_when_its_maintenance_has_ended() {
    let dead_after = format!("cluster.dead_after_ms={}", DEAD_AFTER.as_millis());
    scenario(Options::nodes(4).set(dead_after), async |cluster| {
        cluster.settled(0).await?;
        let node_id = cluster.status(4).await?.node_id;
        cluster.cli().ok(&format!("cluster maintain {node_id} 1h"))?;
        let held = ranges_on(cluster, node_id).await?;
        ensure!(!held.is_empty(), "node {node_id} has no replicas");
        cluster.node_mut(4).kill()?;
        // The cluster gives this reason only for a node that would count as lost otherwise.
        let reason = format!("node {node_id} is under maintenance");
        let spared = until(async || {
            let told = cluster.cli().run("cluster status")?.stderr;
            ensure!(told.lines().any(|l| l.contains("wait") && l.contains(&reason)), "{told}");
            Ok(())
        });
        spared.await?;
        let end = Instant::now() + DEAD_AFTER;
        while Instant::now() < end {
            sleep(LOOK).await;
            let moves = cluster.moves().await?.moves;
            ensure!(moves.is_empty(), "replicas move during the maintenance: {moves:?}");
        }
        let kept = ranges_on(cluster, node_id).await?;
        ensure!(kept == held, "of {held:?}, node {node_id} has kept {kept:?}");
        cluster.cli().ok(&format!("cluster maintain {node_id} 0"))?;
        cluster.whole_without(node_id, 0).await
    });
}

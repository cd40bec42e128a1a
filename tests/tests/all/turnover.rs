//! Nodes join a cluster that is in use, and leave it again.

use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_testkit::workload::{Kind, Plan};
use holdfast_tests::{Cluster, Load, Options, busy, eventually, refusal, scenario};
use holdfast_wire::v1::{DrainNodeRequest, ErrorCode, NodeStanding};

/// Longest time until a removed node that was started again has ended, or a node knows of a change.
const LIMIT: Duration = Duration::from_secs(30);

/// Drains and removes node `i`, which ends by itself and is refused when it is started again.
async fn leave(cluster: &mut Cluster, i: usize) -> Result<()> {
    let node_id = cluster.status(i).await?.node_id;
    cluster.drain(node_id).await?;
    cluster.remove(node_id, 0).await?;
    cluster.ends_removed(i).await?;
    let mut node = cluster.take_out(i);
    node.start()?;
    let status = node.ended(LIMIT).await?;
    ensure!(status.code() == Some(1), "started again, it ended with {status}");
    Ok(())
}

/// Starts clients of every workload, which work slowly enough to go on until the end of a test.
async fn work(cluster: &Cluster) -> Result<Load> {
    let client = cluster.client().await?.with_deadline(Duration::from_secs(10))?;
    let pause_max = Duration::from_millis(100);
    let plan = Plan { kinds: Kind::ALL.into(), pause_max, ..busy(1) };
    Ok(Load::start(&Load::keyspace(&client, "load", 4).await?, plan))
}

/// Changes the number of replicas of the load's ranges, and waits until they have them.
async fn alter(cluster: &Cluster, load: &Load, replicas: u32) -> Result<()> {
    let alter = format!("keyspace alter load --replication-factor {replicas}");
    cluster.cli().run(&alter)?.expect_code(0)?;
    cluster.settled(0).await?;
    load.acknowledges(50).await
}

#[test]
fn a_single_node_in_use_grows_to_three_without_a_failed_call() {
    scenario(Options::single(), async |cluster| {
        let load = work(cluster).await?;
        load.acknowledges(50).await?;
        for _ in 0..2 {
            cluster.add_node().await?;
        }
        // Every range has three voters then.
        cluster.settled(0).await?;
        load.acknowledges(50).await?;
        load.stop().await?.is_flawless()?;
        Ok(())
    });
}

#[test]
fn a_cluster_grows_from_three_nodes_to_five_and_back_without_a_failed_call() {
    scenario(Options::nodes(3), async |cluster| {
        let load = work(cluster).await?;
        for _ in 0..2 {
            cluster.add_node().await?;
            cluster.settled(0).await?;
            load.acknowledges(50).await?;
        }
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
        cluster.cli().run(&format!("cluster maintain {node_id} 1h"))?.expect_code(0)?;
        eventually(LIMIT, async || {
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

//! Nodes are shut down with SIGTERM and restarted.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use holdfast_model::NodeId;
use holdfast_tests::{
    Cluster, Load, Options, PATIENCE, Rpc, busy, ensure_eventually, in_some_round, scenario, until,
};
use holdfast_wire::etcd::etcdserverpb::request_op::Request;
use holdfast_wire::etcd::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};
use holdfast_wire::v1;
use tokio::task::JoinHandle;

use crate::support::put_batch;

/// Number of keys that a slow reader counts, in thousands.
const SLOW_PAGES: usize = 30;

#[test]
fn a_rolling_restart_fails_no_call_of_a_running_client() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let load = Load::start(&Load::keyspace(&client, "load", 4).await?, busy(1));
        for i in 1..=3 {
            load.acknowledges(50).await?;
            let status = cluster.node_mut(i).stop().await?;
            ensure!(status.success(), "node {i} ended with {status}");
            load.acknowledges(50).await?;
            cluster.start_node(i).await?;
            cluster.healthy().await?;
        }
        load.stop().await?.is_flawless()?;
        Ok(())
    });
}

#[test]
fn a_node_that_is_stopped_hands_every_leadership_over_before_it_ends() {
    scenario(Options::nodes(3).slow_elections(), async |cluster| {
        in_some_round("the others lead when the node has exited", async |_| {
            ensure_eventually!(!cluster.led_by(1).await?.is_empty(), "node 1 leads nothing yet");
            let led = cluster.led_by(1).await?;
            let status = cluster.node_mut(1).stop().await?;
            // Asked at once: an election without a transfer would take longer than these calls.
            let others = [cluster.led_by(2).await?, cluster.led_by(3).await?].concat();
            ensure!(status.success(), "node 1 ended with {status}");
            cluster.start_node(1).await?;
            Ok(led.iter().all(|range| others.contains(range)))
        })
        .await
    });
}

#[test]
fn a_node_that_is_stopped_ends_its_streams_instead_of_waiting_for_them() {
    scenario(Options::nodes(3), async |cluster| {
        let mut watcher = cluster.rpc(1).await?.cluster();
        let mut maps = watcher.watch_map(v1::MapRequest::default()).await?.into_inner();
        maps.message().await?.context("the stream begins with a map")?;
        let status = cluster.node_mut(1).stop().await?;
        ensure!(status.success(), "node 1 ended with {status}");
        let end = loop {
            match maps.message().await {
                Ok(Some(_)) => {}
                Ok(None) => bail!("the stream ended without a word"),
                Err(status) => break status,
            }
        };
        ensure!(end.code() == tonic::Code::Unavailable, "{end}");
        ensure!(end.message().contains("is stopping"), "{end}");
        let log = cluster.node(1).log();
        ensure!(!log.contains("closed client connections"), "{log}");
        Ok(())
    });
}

const TAKEN: Bytes = Bytes::from_static(b"taken");

/// Waits for a lock that is already held.
async fn wait_for_a_lock(rpc: Rpc) {
    for owner in [1, 2] {
        let request = v1::LockAcquireRequest {
            name: TAKEN,
            owner: vec![owner; 16].into(),
            ttl_ms: 60_000,
            wait: true,
            ..Default::default()
        };
        // The second call fails when its node ends.
        let _ = rpc.lock().acquire(request).await;
    }
}

/// Leaves a request pending at node 1, which delays its end; returns the task that waits for it.
pub async fn delay_the_end(cluster: &Cluster) -> Result<JoinHandle<()>> {
    let waiting = tokio::spawn(wait_for_a_lock(cluster.rpc(1).await?));
    let mut locks = cluster.rpc(2).await?.lock();
    let queued = until(async || {
        let asked = v1::LockInspectRequest { name: TAKEN, ..Default::default() };
        let state = locks.inspect(asked).await?.into_inner().state;
        ensure!(state.is_some_and(|state| state.waiters == 1), "nobody waits for the lock yet");
        Ok(())
    });
    queued.await?;
    Ok(waiting)
}

#[test]
fn a_node_that_is_about_to_stop_is_handed_no_leadership() {
    // A pending request delays a stop for half of this time.
    scenario(Options::nodes(3).set("shutdown.deadline_ms=120000"), async |cluster| {
        let client = cluster.client().await?;
        let (_, range) = cluster.leader_of(&client, "k").await?;
        let leaving = NodeId(cluster.status(1).await?.node_id);
        let waiting = delay_the_end(cluster).await?;
        cluster.node(1).terminate()?;
        let led = until(async || {
            let others = [cluster.led_by(2).await?, cluster.led_by(3).await?].concat();
            ensure!(others.contains(&range), "{range} is not handed over yet");
            Ok(())
        });
        led.await?;
        // The third node may still take the leaving one for the leader.
        let mut leader = cluster.rpc(cluster.leader(range).await?).await?.cluster();
        let back = v1::TransferLeaderRequest { range_id: range, to_node_id: leaving.0 };
        let back = leader.transfer_leader(back).await;
        let refusal = back.err().context("a leaving node took over")?.to_string();
        ensure!(refusal.contains("is about to stop"), "{refusal}");
        ensure!(cluster.node_mut(1).is_running(), "node 1 was gone before it was asked");
        waiting.abort();
        let status = cluster.node_mut(1).ended(PATIENCE).await?;
        ensure!(status.success(), "node 1 ended with {status}");
        Ok(())
    });
}

#[test]
fn what_was_written_before_a_graceful_stop_of_all_nodes_is_there_after_it() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let load = Load::start(&Load::keyspace(&client, "load", 4).await?, busy(1));
        load.acknowledges(150).await?;
        let stopped = load.quit().await?;
        for i in 1..=3 {
            cluster.node(i).terminate()?;
        }
        for i in 1..=3 {
            let status = cluster.node_mut(i).ended(PATIENCE).await?;
            ensure!(status.success(), "node {i} ended with {status}");
        }
        cluster.start_all().await?;
        cluster.healthy().await?;
        stopped.settle().await?.is_flawless()?;
        Ok(())
    });
}

#[test]
fn two_signals_in_the_same_moment_are_one_wish_to_stop() {
    scenario(Options::nodes(3), async |cluster| {
        // Some tools signal both a process and its group, so it receives two signals.
        cluster.node(1).pause()?;
        cluster.node(1).terminate()?;
        cluster.node(1).interrupt()?;
        cluster.node(1).resume()?;
        let status = cluster.node_mut(1).ended(PATIENCE).await?;
        ensure!(status.code() == Some(0), "node 1 ended with {status}");
        Ok(())
    });
}

/// Repeatedly reads all keys in one transaction; more of these run than a node has threads.
async fn read_slowly(address: String) -> Result<()> {
    let mut kv = crate::support::etcd::kv(&address).await?;
    let all = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        count_only: true,
        ..RangeRequest::default()
    };
    let count = RequestOp { request: Some(Request::RequestRange(all)) };
    let success = vec![count; 127];
    kv.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
    Ok(())
}

#[test]
fn a_stop_ends_by_its_deadline_whatever_is_still_read() {
    let options = Options::single().set("shutdown.deadline_ms=2000");
    scenario(options, async |cluster| {
        let client = cluster.client().await?.keyspace("etcd");
        for page in 0..SLOW_PAGES {
            put_batch(&client, (0..1_000).map(|n| (format!("slow/{page}/{n}"), "x"))).await?;
        }
        let address = cluster.node(1).client.clone();
        let readers: Vec<_> = (0..64).map(|_| tokio::spawn(read_slowly(address.clone()))).collect();
        tokio::time::sleep(Duration::from_secs(1)).await;
        ensure!(readers.iter().any(|reader| !reader.is_finished()), "the readers are too fast");
        cluster.node(1).terminate()?;
        // The readers have twice this time, and the shutdown a fifteenth of it.
        let ended = tokio::time::timeout(PATIENCE / 2, cluster.node_mut(1).ended(PATIENCE));
        let status = ended.await.context("the node waits for its readers")??;
        ensure!(matches!(status.code(), Some(0 | 3)), "{status}");
        Ok(())
    });
}

//! Nodes are paused with SIGSTOP and continue after SIGCONT, unaware of the pause.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;
use holdfast_testkit::check::Quota;
use holdfast_testkit::history::{Level, Recorder};
use holdfast_testkit::workload::Plan;
use holdfast_tests::{
    Load, Options, PATIENCE, busy, failures, fault, gets_at, read_beside, scenario, until,
};
use tokio::task::JoinSet;

/// The consistency levels of reads, without an age limit.
const LEVELS: [Level; 3] =
    [Level::Linearizable, Level::Lease, Level::Follower { age_max_ms: None }];

/// Reads `key` from the node at `address` directly; returns whether it answered.
async fn read_there(
    address: String,
    recorder: Recorder,
    key: String,
    level: Level,
) -> Result<bool> {
    let client = Client::builder([address]).direct(true).deadline(PATIENCE);
    let client = client.connect().await?.keyspace("load");
    Ok(read_beside(client, &recorder, key, level).await)
}

/// Sends reads at all levels to the node at `address` for three seconds.
fn read_all_the_time(
    reads: &mut JoinSet<Result<(usize, bool)>>,
    recorder: &Recorder,
    address: &str,
) {
    for n in 0..60 {
        for (number, level) in LEVELS.into_iter().enumerate() {
            let (address, key) = (address.to_owned(), format!("load/reg/{}", n % 4));
            let recorder = recorder.clone();
            reads.spawn(async move {
                tokio::time::sleep(Duration::from_millis(50 * n)).await;
                Ok((number, read_there(address, recorder, key, level).await?))
            });
        }
    }
}

#[test]
fn a_paused_node_has_stopped_and_shares_no_process_group_with_other_tests() {
    scenario(Options::single(), async |cluster| {
        let node = cluster.node(1);
        node.pause()?;
        ensure!(node.is_paused()?, "it still runs");
        let id = node.pid().and_then(|id| rustix::process::Pid::from_raw(id.try_into().ok()?));
        ensure!(Some(rustix::process::getpgid(id)?) == id, "it leads no group");
        node.resume()
    });
}

#[test]
fn no_read_is_stale_while_a_leader_is_paused_or_when_it_wakes() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let plan = Plan { pause_max: Duration::ZERO, ..busy(1) };
        let load = Load::start(&Load::keyspace(&client, "load", 4).await?, plan);
        load.acknowledges(100).await?;
        let mut answered = [0; 3];
        for _ in 0..2 {
            let (leader, _) = cluster.leader_of(load.client(), "load/reg/0").await?;
            // These reads reach the leader before, during and after the pause. Those that wait in
            // its sockets are answered as soon as it continues, still unaware of the pause.
            let mut reads = JoinSet::new();
            read_all_the_time(&mut reads, load.recorder(), &cluster.node(leader).client);
            tokio::time::sleep(Duration::from_millis(300)).await;
            let from = load.recorder().now();
            cluster.node(leader).pause()?;
            load.acknowledges(200).await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
            let is_stopped = cluster.node(leader).is_paused()?;
            fault(load.recorder(), "pause".to_owned(), from, is_stopped);
            cluster.node(leader).resume()?;
            while let Some(read) = reads.join_next().await {
                let (number, is_answered) = read??;
                answered[number] += usize::from(is_answered);
            }
            cluster.healthy().await?;
        }
        until(async || {
            let history = load.recorder().history().ok().context("the history is full")?;
            let counts = [
                gets_at(&history, |level| level == Level::Linearizable),
                gets_at(&history, |level| level == Level::Lease),
                gets_at(&history, |level| !level.is_current()),
            ];
            ensure!(counts.iter().all(|count| *count > 100), "no evidence: {counts:?} reads");
            Ok(())
        })
        .await?;
        let seen = load.stop().await?;
        println!("answered by the sleeper itself (linearizable, lease, follower): {answered:?}");
        ensure!(answered.iter().all(|count| *count > 0), "no evidence: {answered:?}");
        let history = seen.history()?;
        let failed = failures(&history);
        ensure!(failed.is_empty(), "calls failed: {failed:?}");
        let quota = Quota { answered_per_fault_min: 150, faults_min: 2, ..Quota::default() };
        seen.judge(quota, &["witness", "linearizable", "lost", "staleness"])?;
        Ok(())
    });
}

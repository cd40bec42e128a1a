//! Every workload of `testkit` on real processes, judged by all checkers.

use anyhow::Result;
use holdfast_client::Client;
use holdfast_testkit::check::Quota;
use holdfast_testkit::workload::Plan;
use holdfast_tests::{Cluster, DEMANDED, Load, Options, Seen, fault, scenario};

/// Starts a load of every kind, in a keyspace of its own.
async fn load(cluster: &Cluster, seed: u64, operations: u32) -> Result<Load> {
    let client: Client = cluster.client().await?;
    let space = Load::keyspace(&client, "workloads", 4).await?;
    Ok(Load::start(&space, Plan { operations, ..Plan::new(seed, "w/") }))
}

fn judged(seen: &Seen, quota: Quota) -> Result<()> {
    seen.judge(quota, &DEMANDED)?;
    Ok(())
}

#[test]
fn every_checker_accepts_what_clients_of_three_nodes_see() {
    scenario(Options::nodes(3), async |cluster| {
        let mut load = load(cluster, 1, 40).await?;
        load.done().await?;
        judged(&load.stop().await?, Quota { events_min: 50, ..Quota::default() })
    });
}

#[test]
fn every_checker_accepts_what_clients_see_while_leaders_are_killed() {
    scenario(Options::nodes(3), async |cluster| {
        let load = load(cluster, 2, 10_000).await?;
        for name in ["first", "second"] {
            load.acknowledges(200).await?;
            let (victim, _) = cluster.leader_of(load.client(), "w/reg/0").await?;
            let from = load.recorder().now();
            cluster.node_mut(victim).kill()?;
            load.acknowledges(200).await?;
            let is_dead = !cluster.node_mut(victim).is_running();
            fault(load.recorder(), format!("{name} kill"), from, is_dead);
            cluster.start_node(victim).await?;
            cluster.healthy().await?;
        }
        let quota = Quota { answered_per_fault_min: 5, faults_min: 2, ..Quota::default() };
        judged(&load.stop().await?, quota)
    });
}

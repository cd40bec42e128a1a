//! Scenarios in which all nodes have the same `cluster.founders`, and no command is given.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_testkit::sim::bootstrap::{disturb, recover};
use holdfast_testkit::sim::{Cluster, Options, System, Violation, id_of};

use crate::runs::assert_holds;

/// Time from the start of the last founder until all are ready.
const READY_MAX: Duration = Duration::from_secs(10);
/// Time for several attempts to bootstrap.
const ATTEMPTS: Duration = Duration::from_secs(5);
/// Time to replace a node; far less than `cluster.dead_after_ms`.
const REPLACEMENT_MAX: Duration = Duration::from_secs(90);
/// Latency that makes one founder get the plan well after another.
const DELAY: Duration = Duration::from_millis(100);

/// Runs `script` on three machines that are down, empty and configured as founders.
fn play(seed: u64, script: fn(&mut Cluster, u64) -> Result<(), Violation>) {
    assert_holds(seed, Options::calm(seed), move |cluster| {
        cluster.run_for(Duration::from_secs(1))?;
        for machine in 0..cluster.nodes() {
            cluster.kill(machine);
            cluster.set_founders(machine);
        }
        script(cluster, seed)
    });
}

fn are_ready(cluster: &Cluster) -> bool {
    (0..cluster.nodes()).all(|m| cluster.node(m).is_some_and(|node| node.readiness().is_ok()))
}

fn assert_one_cluster(cluster: &Cluster) {
    let nodes = (0..cluster.nodes()).filter_map(|machine| cluster.node(machine));
    let ids: BTreeSet<_> = nodes.map(|node| node.status().cluster_id).collect();
    assert_eq!(ids.len(), 1, "{ids:?}");
}

#[test]
fn founders_are_ready_soon_after_the_last_one_starts() {
    for seed in 0..3 {
        play(seed, |cluster, seed| {
            let last = seed as usize;
            (0..3).filter(|machine| *machine != last).for_each(|machine| cluster.start(machine));
            cluster.run_for(ATTEMPTS)?;
            let problem = cluster.node((last + 1) % 3).unwrap().readiness().unwrap_err();
            assert!(problem.contains(&cluster.peer_addresses()[last]), "{problem}");
            cluster.start(last);
            cluster.run_until("all are ready", READY_MAX, are_ready)?;
            assert_one_cluster(cluster);
            Ok(())
        });
    }
}

#[test]
fn founders_finish_a_bootstrap_that_faults_interrupt() {
    for seed in 1..=6 {
        play(seed, |cluster, seed| {
            (0..3).for_each(|machine| cluster.start(machine));
            disturb(cluster, seed);
            recover(cluster)?;
            assert_one_cluster(cluster);
            Ok(())
        });
    }
}

#[test]
fn a_wiped_first_founder_waits_for_the_others_and_replaces_its_old_id() {
    play(1, |cluster, _| {
        (0..3).for_each(|machine| cluster.start(machine));
        cluster.run_until("all are ready", READY_MAX, are_ready)?;
        cluster.run_for(ATTEMPTS)?;
        (0..3).for_each(|machine| cluster.kill(machine));
        cluster.wipe(0);
        cluster.start(0);
        cluster.run_for(ATTEMPTS)?;
        assert_eq!(cluster.node(0).unwrap().status().state, "empty");
        (1..3).for_each(|machine| cluster.start(machine));
        cluster.run_until("node 4 has replaced node 1", REPLACEMENT_MAX, |cluster| {
            let map = cluster.node(1).map(|node| node.map().load());
            map.is_some_and(|map| map.nodes.keys().map(|id| id.0).eq(2..=4))
                && System::read(cluster).is_some_and(|system| system.unrest().is_none())
        })?;
        assert_eq!(id_of(cluster, 0), Some(4));
        assert_one_cluster(cluster);
        Ok(())
    });
}

/// Starts all machines, and wipes `victim` when the plan has reached one founder, but not `late`.
fn wipe_during_bootstrap(
    cluster: &mut Cluster,
    late: usize,
    victim: usize,
) -> Result<(), Violation> {
    let is_member =
        |cluster: &Cluster, m| cluster.node(m).is_some_and(|node| node.status().node_id != 0);
    let usual = cluster.set_latency(0, late, DELAY);
    (0..3).for_each(|machine| cluster.start(machine));
    cluster.run_until("a founder has the plan", REPLACEMENT_MAX, |c| is_member(c, 3 - late))?;
    assert!(!is_member(cluster, late));
    cluster.kill(victim);
    cluster.wipe(victim);
    cluster.set_latency(0, late, usual);
    // Otherwise the request that is in flight would still give it the plan.
    cluster.run_for(ATTEMPTS)?;
    cluster.start(victim);
    Ok(())
}

#[test]
fn a_founder_that_is_wiped_during_the_bootstrap_is_replaced() {
    for seed in 1..=2 {
        play(seed, |cluster, seed| {
            let victim = seed as usize;
            wipe_during_bootstrap(cluster, victim, victim)?;
            cluster.run_until("node 4 has replaced it", 2 * REPLACEMENT_MAX, |cluster| {
                let map = cluster.node(0).map(|node| node.map().load());
                let others = (1..=4).filter(|id| *id != seed + 1);
                map.is_some_and(|map| map.nodes.keys().map(|id| id.0).eq(others))
            })?;
            cluster.run_until("all are ready", READY_MAX, are_ready)?;
            assert_eq!(id_of(cluster, victim), Some(4));
            assert_one_cluster(cluster);
            Ok(())
        });
    }
}

#[test]
fn all_founders_give_the_remedy_if_the_first_is_wiped_during_the_bootstrap() {
    play(1, |cluster, _| {
        wipe_during_bootstrap(cluster, 2, 0)?;
        cluster.run_until("all give the remedy", REPLACEMENT_MAX, |cluster| {
            (0..3).all(|machine| {
                let problem = cluster.node(machine).and_then(|node| node.readiness().err());
                problem.is_some_and(|problem| problem.contains("empty their data directories"))
            })
        })
    });
}

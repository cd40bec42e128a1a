//! Readiness after a start: automation can trust it, and it does not deadlock.

use std::time::Duration;

use holdfast_env::sim::{Effect, Fault, Operation};
use holdfast_testkit::sim::{
    Cluster, FaultKind, LinkState, Options, Stage, Violation, run_scripted, run_with,
};

use crate::runs::{assert_good, test_seeds};

/// Longer than a node waits for a range without a leader.
const LONG: Duration = Duration::from_secs(70);

fn is_ready(cluster: &Cluster, machine: usize) -> bool {
    cluster.node(machine).is_some_and(|node| node.readiness().is_ok())
}

/// Runs `script` on a cluster under a light load.
fn play(options: Options, script: fn(&mut Stage<'_>) -> Result<(), Violation>) {
    let options = Options {
        has_operator: false,
        spares: 0,
        splits: None,
        dead_after: None,
        pause_max: Duration::from_secs(1),
        value_bytes: 16,
        faults: vec![FaultKind::Kill],
        ..options
    };
    assert_good(&run_scripted(1, options, script));
}

/// Writes so much to one range that a voter which misses it needs a snapshot.
fn write_large_values(stage: &mut Stage<'_>) -> Result<(), Violation> {
    stage.ask(async |client| {
        let mut random = holdfast_env::sim::Random::new(1);
        for number in 0..200 {
            let value: Vec<u8> = (0..2_048).flat_map(|_| random.u64().to_le_bytes()).collect();
            client.put(format!("{{large}}/{number}"), value).await.expect("a majority is up");
        }
    })
}

test_seeds! {
    an_operator_that_sees_only_readiness_never_takes_away_a_quorum, operate:
    seed_1 seed_2
}

/// `make operator` runs more seeds.
fn operate(seed: u64) {
    assert_good(&run_with(seed, Options::operated(seed)));
}

#[test]
fn nodes_are_ready_soon_after_a_restart_of_all_although_one_stays_down() {
    play(Options { nodes: 3, ..Options::operated(1) }, |stage| {
        (0..3).for_each(|machine| stage.cluster.kill(machine));
        (0..2).for_each(|machine| stage.cluster.start(machine));
        stage.wait(Duration::from_secs(15))?;
        assert!((0..2).all(|machine| is_ready(stage.cluster, machine)));
        Ok(())
    });
}

#[test]
fn ranges_without_a_quorum_do_not_keep_the_other_ranges_out_of_service() {
    play(Options { nodes: 5, ranges: 8, ..Options::operated(1) }, |stage| {
        stage.wait(Duration::from_secs(5))?;
        (0..5).for_each(|machine| stage.cluster.kill(machine));
        (0..3).for_each(|machine| stage.cluster.start(machine));
        stage.wait(Duration::from_secs(20))?;
        assert!(!(0..3).all(|machine| is_ready(stage.cluster, machine)), "no quorum was lost");
        stage.until("all three are ready", |c| (0..3).all(|machine| is_ready(c, machine)))
    });
}

#[test]
fn a_node_waits_for_its_snapshot_without_a_time_limit_also_after_a_partition() {
    let slow = Options { nodes: 3, snapshot_bytes_per_second: 32 << 10, ..Options::operated(1) };
    play(slow, |stage| {
        stage.cluster.kill(2);
        write_large_values(stage)?;
        stage.cluster.set_links(&[2], &[0, 1], LinkState::Cut);
        stage.cluster.start(2);
        stage.wait(LONG)?;
        stage.cluster.repair_links();
        let healed = stage.cluster.elapsed();
        stage.until("it is ready, or has waited long", |c| {
            is_ready(c, 2) || c.elapsed() > healed + LONG
        })?;
        assert!(!is_ready(stage.cluster, 2), "ready after {:?}", stage.cluster.elapsed() - healed);
        stage.until("it is ready", |cluster| is_ready(cluster, 2))
    });
}

#[test]
fn node_whose_disk_responds_again_is_not_ready_before_it_has_caught_up() {
    let slow = Options { nodes: 3, snapshot_bytes_per_second: 32 << 10, ..Options::operated(1) };
    play(slow, |stage| {
        stage.until("it is ready", |cluster| is_ready(cluster, 2))?;
        let back = stage.cluster.elapsed() + LONG;
        stage.cluster.hang(2, LONG);
        stage.wait(Duration::from_secs(10))?;
        write_large_values(stage)?;
        stage.until("the disk is back", |c| c.elapsed() > back + Duration::from_secs(5))?;
        assert!(!stage.cluster.node(2).unwrap().registry().does_disk_hang());
        assert!(!is_ready(stage.cluster, 2));
        stage.until("it is ready", |cluster| is_ready(cluster, 2))
    });
}

#[test]
fn node_that_was_cut_off_is_not_ready_before_it_has_caught_up() {
    let slow = Options { nodes: 3, snapshot_bytes_per_second: 32 << 10, ..Options::operated(1) };
    play(slow, |stage| {
        stage.until("it is ready", |cluster| is_ready(cluster, 2))?;
        stage.cluster.set_links(&[2], &[0, 1], LinkState::Cut);
        write_large_values(stage)?;
        stage.wait(LONG)?;
        stage.cluster.repair_links();
        let later = stage.cluster.elapsed() + Duration::from_secs(10);
        stage.until("it is ready, or has waited", |c| is_ready(c, 2) || c.elapsed() > later)?;
        assert!(!is_ready(stage.cluster, 2));
        assert!(is_ready(stage.cluster, 0) && is_ready(stage.cluster, 1));
        stage.until("it is ready", |cluster| is_ready(cluster, 2))
    });
}

#[test]
fn leader_that_waits_for_the_snapshot_of_its_only_follower_is_ready() {
    let slow = Options { nodes: 3, snapshot_bytes_per_second: 32 << 10, ..Options::operated(1) };
    play(Options { ranges: 4, ..slow }, |stage| {
        stage.until("all are ready", |c| (0..3).all(|machine| is_ready(c, machine)))?;
        stage.cluster.kill(2);
        write_large_values(stage)?;
        stage.cluster.kill(0);
        stage.wait(Duration::from_secs(10))?;
        stage.cluster.start(2);
        stage.wait(Duration::from_secs(15))?;
        assert!(is_ready(stage.cluster, 1) && !is_ready(stage.cluster, 2));
        stage.until("it is ready", |cluster| is_ready(cluster, 2))
    });
}

#[test]
fn node_with_a_damaged_voter_is_ready_while_the_range_has_no_majority() {
    play(Options { nodes: 3, ranges: 4, ..Options::operated(1) }, |stage| {
        stage.until("all are ready", |c| (0..3).all(|machine| is_ready(c, machine)))?;
        let range = stage.map().ranges_of(holdfast_testkit::sim::KEYSPACE).unwrap()[0].id;
        stage.cluster.kill(0);
        let replica = stage.cluster.node(2).unwrap().registry().replica(range).unwrap();
        replica.report_damage("a test says so");
        drop(replica);
        stage.wait(Duration::from_secs(10))?;
        assert!(is_ready(stage.cluster, 1) && is_ready(stage.cluster, 2));
        Ok(())
    });
}

#[test]
fn nodes_that_were_cut_off_do_not_wait_for_ranges_without_a_quorum() {
    play(Options { nodes: 5, ranges: 8, ..Options::operated(1) }, |stage| {
        stage.until("all are ready", |c| (0..5).all(|machine| is_ready(c, machine)))?;
        (2..5).for_each(|machine| stage.cluster.kill(machine));
        stage.wait(Duration::from_secs(10))?;
        assert!(!is_ready(stage.cluster, 0));
        stage.cluster.start(2);
        stage.wait(Duration::from_secs(10))?;
        assert!(is_ready(stage.cluster, 0) && is_ready(stage.cluster, 1));
        Ok(())
    });
}

#[test]
fn node_with_a_damaged_voter_is_not_ready_before_it_is_replaced() {
    let slow = Options { nodes: 3, snapshot_bytes_per_second: 32 << 10, ..Options::operated(1) };
    play(slow, |stage| {
        stage.until("it is ready", |cluster| is_ready(cluster, 2))?;
        write_large_values(stage)?;
        let hosted = stage.cluster.node(2).unwrap().registry().hosted();
        let largest = hosted.values().max_by_key(|one| one.engine.stats().held_bytes()).unwrap();
        let range = largest.group.range;
        largest.replica.report_damage("a test says so");
        drop(hosted);
        let is_retired = |c: &Cluster| !c.node(2).unwrap().registry().retired().is_empty();
        stage.cluster.run_until("it is retired", LONG, is_retired)?;
        assert!(!is_ready(stage.cluster, 2));
        stage.until("it is ready", |cluster| {
            assert!(is_ready(cluster, 0) && is_ready(cluster, 1));
            is_ready(cluster, 2)
        })?;
        let replica = stage.cluster.node(2).unwrap().registry().replica(range).unwrap();
        assert!(replica.membership().voters.iter().any(|voters| voters.len() == 3));
        Ok(())
    });
}

#[test]
fn a_node_that_cannot_create_its_voter_stays_unready() {
    play(Options { nodes: 3, ..Options::operated(1) }, |stage| {
        stage.cluster.kill(2);
        stage.ask(async |client| {
            client.cluster().create_keyspace("side", 1, 3, None).await.expect("a majority is up");
        })?;
        stage.wait(Duration::from_secs(2))?;
        let range = stage.map().ranges_of("side").unwrap()[0].id.0;
        let directory = format!("ranges/{range}-");
        let fault = Fault::new(Operation::Create, Effect::Enospc).forever();
        let disk = stage.cluster.disk(2);
        disk.inject(fault.on(move |path| path.to_string_lossy().contains(&directory)));
        stage.cluster.start(2);
        stage.wait(LONG)?;
        assert!(!is_ready(stage.cluster, 2));
        disk.remove_faults();
        stage.until("it is ready", |cluster| is_ready(cluster, 2))
    });
}

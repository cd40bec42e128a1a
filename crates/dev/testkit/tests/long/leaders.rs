//! Leaders leave a node whose commits would be slow, and go where the operator wants them.
#![allow(clippy::print_stdout)] // Measurements.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{Client, Error, PreferenceChanges};
use holdfast_env::lock::Mutex;
use holdfast_model::{NodeId, RangeId};
use holdfast_runtime::sleep;
use holdfast_testkit::sim::{Cluster, KEYSPACE, Options, Slowness, Violation, id_of, run_with};

use crate::runs::{assert_good, assert_holds};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// Deadline of a request.
const DEADLINE: Duration = Duration::from_secs(5);
/// The machine with the handicap.
const SLOW: usize = 2;

const LOSSY: Slowness = Slowness { loss_percent: 20, ..Slowness::NONE };
const SLOW_DISK: Slowness = Slowness { sync: SECOND, ..Slowness::NONE };
const DISTANT: Slowness = Slowness { round_trip: Duration::from_millis(160), ..Slowness::NONE };

#[test]
fn a_lossy_node_leads_nothing_until_it_has_recovered() {
    leaders_leave_and_return(1, LOSSY);
}

#[test]
fn a_node_with_a_slow_disk_leads_nothing_until_it_has_recovered() {
    leaders_leave_and_return(1, SLOW_DISK);
}

#[test]
fn a_distant_node_leads_nothing_until_it_is_near() {
    leaders_leave_and_return(1, DISTANT);
}

#[test]
fn slowness_that_all_nodes_share_moves_no_leader() {
    play(1, |cluster| {
        let before = terms(cluster);
        let all = Slowness { sync: 150 * MS, round_trip: 100 * MS, ..Slowness::NONE };
        for (slowness, time) in [(all, 30 * SECOND), (Slowness::NONE, 70 * SECOND)] {
            (0..3).for_each(|machine| cluster.set_slowness(machine, slowness));
            cluster.run_for(time)?;
            assert_eq!(terms(cluster), before, "with {slowness}");
        }
        Ok(())
    });
}

#[test]
fn none_of_three_equally_slow_disks_is_blamed_under_load_or_after_restarts() {
    play(1, |cluster| {
        let all = Slowness { sync: 800 * MS, ..Slowness::NONE };
        (0..3).for_each(|machine| cluster.set_slowness(machine, all));
        write_for(cluster, 80 * SECOND);
        for second in 0..100 {
            match second {
                60 => (0..2).for_each(|machine| cluster.kill(machine)),
                61 => (0..2).for_each(|machine| cluster.start(machine)),
                _ => cluster.run_for(SECOND)?,
            }
            for id in (1..=3).filter(|_| second % 3 == 2 && second != 62).map(NodeId) {
                let status = ask(cluster, async move |client| client.backups().status(id).await)?;
                let obstacle = status.unwrap_or_default().leadership.unwrap_or_default().obstacle;
                assert!(!obstacle.contains("slowly"), "after {second} s: {obstacle}");
            }
        }
        Ok(())
    });
}

#[test]
fn a_slow_node_gives_up_what_it_wins_and_is_refused_a_transfer() {
    play(1, |cluster| {
        cluster.set_slowness(SLOW, DISTANT);
        cluster.run_for(20 * SECOND)?;
        let (range, slow) = (some_range(cluster), node(cluster, SLOW));
        let refusal = ask(cluster, async move |client| {
            client.cluster().transfer(range, Some(slow)).await.unwrap_err().to_string()
        })?;
        assert!(refusal.contains("would commit much more slowly"), "{refusal}");

        let leader = cluster.node(leader_of(cluster, range)).unwrap();
        let replica = leader.registry().hosted()[&range].replica.clone();
        cluster.run_client("election", DEADLINE, move |_| async move {
            let _ = replica.transfer_leader(Some(slow)).await;
        });
        cluster.run_until("it wins", DEADLINE, |cluster| cluster.led_by(SLOW) == 1)?;
        cluster.run_until("it gives up", DEADLINE, |cluster| cluster.led_by(SLOW) == 0)
    });
}

#[test]
fn an_avoided_node_leads_only_if_no_other_can() {
    play(1, |cluster| {
        let mut avoid = PreferenceChanges::default();
        avoid.avoid = vec![node(cluster, 0), node(cluster, 1)];
        prefer(cluster, avoid)?.unwrap();
        let all = ranges(cluster);
        cluster.run_until("one leads all", 15 * SECOND, |cluster| cluster.led_by(2) == all)?;

        cluster.kill(2);
        let others = |cluster: &Cluster| cluster.led_by(0) + cluster.led_by(1);
        cluster.run_until("the others lead", DEADLINE, |cluster| others(cluster) == all)?;
        cluster.start(2);
        cluster.run_until("it leads again", 20 * SECOND, |cluster| cluster.led_by(2) == all)?;

        let mut clear = PreferenceChanges::default();
        clear.clear = true;
        prefer(cluster, clear)?.unwrap();
        cluster.run_until("leaders are balanced", 20 * SECOND, is_balanced)
    });
}

#[test]
fn a_transfer_to_a_named_node_lasts_until_the_preferences_change() {
    play(1, |cluster| {
        let range = some_range(cluster);
        let home = leader_of(cluster, range);
        let transfer = |cluster: &mut Cluster, to| {
            ask(cluster, async move |client| client.cluster().transfer(range, to).await.unwrap())
        };
        let is_home = |cluster: &Cluster| cluster.node(home).is_some_and(|n| leads(&n, range));
        assert!(transfer(cluster, None)?.unpinned_reason.is_some());
        cluster.run_until("the balancer undoes it", 10 * SECOND, is_home)?;

        let other = (home + 1) % 3;
        assert_eq!(transfer(cluster, Some(node(cluster, other)))?.unpinned_reason, None);
        let before = terms(cluster);
        cluster.run_for(30 * SECOND)?;
        assert_eq!((leader_of(cluster, range), terms(cluster)), (other, before));

        let mut clear = PreferenceChanges::default();
        clear.clear = true;
        prefer(cluster, clear)?.unwrap();
        cluster.run_until("the pin is released", 10 * SECOND, is_home)
    });
}

#[test]
fn preferences_are_refused_before_the_upgrade_is_finalized() {
    assert_holds(1, Options::coarse(1), |cluster| {
        (0..3).for_each(|machine| cluster.set_newest_version(machine, 6));
        cluster.bootstrap(1)?;
        let mut avoid = PreferenceChanges::default();
        avoid.avoid = vec![node(cluster, 0)];
        let refusal = prefer(cluster, avoid)?.unwrap_err().to_string();
        assert!(refusal.contains("require cluster version 7"), "{refusal}");
        Ok(())
    });
}

#[test]
fn measurements_leave_an_idle_cluster_at_rest() {
    assert_good(&run_with(1, Options { must_rest: true, ..Options::coarse(1) }));
}

mod extended {
    use super::*;

    #[test]
    fn leaders_leave_a_slow_node_with_any_seed() {
        for seed in 2..12 {
            for slowness in [LOSSY, SLOW_DISK, DISTANT] {
                leaders_leave_and_return(seed, slowness);
            }
        }
    }
}

fn leaders_leave_and_return(seed: u64, slowness: Slowness) {
    play(seed, move |cluster| {
        let began = cluster.elapsed();
        let writes = write_for(cluster, 75 * SECOND);
        cluster.set_slowness(SLOW, slowness);
        cluster.run_until("it leads nothing", 30 * SECOND, |cluster| cluster.led_by(SLOW) == 0)?;
        println!("seed {seed}, {slowness}: leads nothing after {:?}", cluster.elapsed() - began);
        cluster.run_for(began + 30 * SECOND - cluster.elapsed())?;

        writes.lock().clear();
        let before = terms(cluster);
        for _ in 0..450 {
            assert_eq!(cluster.led_by(SLOW), 0, "at {:?}", cluster.elapsed() - began);
            cluster.run_for(100 * MS)?;
        }
        let latencies: Result<Vec<Duration>, Error> = writes.lock().drain(..).collect();
        let latencies = latencies.unwrap();
        let slowest = latencies.iter().max().unwrap();
        assert!(latencies.len() > 300 && *slowest < 150 * MS, "{}: {slowest:?}", latencies.len());
        assert_eq!(terms(cluster), before, "leaders oscillate");

        cluster.set_slowness(SLOW, Slowness::NONE);
        cluster.run_until("it leads its share again", 90 * SECOND, is_balanced)
    });
}

/// Runs `script` on three nodes with fast networks and disks, once their leaders are balanced.
fn play(seed: u64, script: impl FnOnce(&mut Cluster) -> Result<(), Violation> + Send + 'static) {
    let options = Options {
        network_latency_max: 2 * MS,
        disk_latency_max: MS,
        is_brief: true,
        ..Options::coarse(seed)
    };
    assert_holds(seed, options, |cluster| {
        cluster.bootstrap(4)?;
        cluster.run_for(10 * SECOND)?;
        cluster.run_until("leaders are balanced", 20 * SECOND, is_balanced)?;
        script(cluster)
    });
}

/// Starts to write to all ranges ten times per second, and returns the latencies so far.
fn write_for(cluster: &mut Cluster, time: Duration) -> Arc<Mutex<Vec<Result<Duration, Error>>>> {
    let writes = Arc::new(Mutex::new(Vec::new()));
    let (noted, clock) = (writes.clone(), cluster.client_parts().0.clock);
    cluster.run_client("writer", DEADLINE, move |client| async move {
        let end = clock.monotonic() + time;
        for number in (0..).take_while(|_| clock.monotonic() < end) {
            let began = clock.monotonic();
            let put = client.keyspace(KEYSPACE).put(format!("k{}", number % 64), "v").await;
            noted.lock().push(put.map(|_| clock.monotonic() - began));
            sleep(100 * MS).await;
        }
    });
    writes
}

fn ask<T: 'static>(
    cluster: &mut Cluster,
    request: impl AsyncFnOnce(Client) -> T + 'static,
) -> Result<T, Violation> {
    let answer = Arc::new(Mutex::new(None));
    let noted = answer.clone();
    let name = format!("operator{}", cluster.elapsed().as_millis());
    cluster.run_client(&name, DEADLINE, |client| async move {
        let result = request(client).await;
        *noted.lock() = Some(result);
    });
    cluster.run_until("it is answered", 2 * DEADLINE, |_| answer.lock().is_some())?;
    Ok(answer.lock().take().unwrap())
}

fn prefer(
    cluster: &mut Cluster,
    changes: PreferenceChanges,
) -> Result<Result<(), Error>, Violation> {
    ask(cluster, async move |client| client.cluster().prefer_leaders(&changes).await.map(drop))
}

fn node(cluster: &Cluster, machine: usize) -> NodeId {
    NodeId(id_of(cluster, machine).unwrap())
}

fn some_range(cluster: &Cluster) -> RangeId {
    cluster.replica(0, KEYSPACE).unwrap().group.range
}

fn ranges(cluster: &Cluster) -> usize {
    cluster.node(0).unwrap().registry().hosted().len()
}

fn leads(node: &holdfast_node::Node, range: RangeId) -> bool {
    node.registry().hosted()[&range].leads()
}

fn leader_of(cluster: &Cluster, range: RangeId) -> usize {
    (0..3).find(|machine| leads(&cluster.node(*machine).unwrap(), range)).unwrap()
}

fn is_balanced(cluster: &Cluster) -> bool {
    (0..3).all(|machine| cluster.led_by(machine) >= ranges(cluster) / 3)
}

/// Returns the term of each range, which every change of its leader raises.
fn terms(cluster: &Cluster) -> Vec<u64> {
    let hosted = cluster.node(0).unwrap().registry().hosted();
    hosted.values().map(|hosted| hosted.replica.leader().term.0).collect()
}

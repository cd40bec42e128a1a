//! Whole nodes with many ranges, whose disks or links are all slow from the start.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{Client, Error, Operation, Txn};
use holdfast_testkit::sim::{Cluster, KEYSPACE, MachineState, Options, Slowness, Violation};
use parking_lot::Mutex;

use crate::runs::assert_holds;

const RANGES: u32 = 16;
/// Longest wait for any condition.
const PATIENCE: Duration = Duration::from_secs(120);
/// Longest time until every range has accepted a write after a node has stopped.
const OUTAGE_MAX: Duration = Duration::from_secs(15);

fn syncs_of(ms: u64) -> Slowness {
    Slowness { sync: Duration::from_millis(ms), ..Slowness::NONE }
}

/// Runs `script` on three nodes that have `slowness` from before their bootstrap.
fn play(
    slowness: Slowness,
    script: impl FnOnce(&mut Cluster) -> Result<(), Violation> + Send + 'static,
) {
    let options = Options { ranges: RANGES, is_brief: true, ..Options::coarse(1) };
    assert_holds(1, options, move |cluster| {
        (0..3).for_each(|machine| cluster.set_slowness(machine, slowness));
        cluster.bootstrap(RANGES)?;
        script(cluster)
    });
}

/// Runs `requests` with a new client, and returns the time that they took.
fn time(
    cluster: &mut Cluster,
    requests: impl AsyncFnOnce(Client) -> Result<(), Error> + 'static,
) -> Result<Duration, Violation> {
    let outcome = Arc::new(Mutex::new(None));
    let (noted, began) = (outcome.clone(), cluster.elapsed());
    cluster.run_client(&format!("client{}", cluster.ends()), PATIENCE / 2, async move |client| {
        let result = requests(client.keyspace(KEYSPACE)).await;
        *noted.lock() = Some(result);
    });
    cluster.run_until("the requests finish", PATIENCE, |_| outcome.lock().is_some())?;
    let outcome = outcome.lock().take().unwrap();
    outcome.map_err(|error| Violation(format!("a request has failed: {error}")))?;
    Ok(cluster.elapsed() - began)
}

/// Writes enough keys at once to reach every range.
async fn write_everywhere(client: Client) -> Result<(), Error> {
    let puts = (0..6 * RANGES).map(|key| client.put(format!("k{key}"), "v").into_future());
    futures_util::future::try_join_all(puts).await.map(drop)
}

/// Kills a node, stops another one gracefully, and then kills all.
fn lose_nodes(cluster: &mut Cluster) -> Result<(), Violation> {
    for (machine, is_graceful) in [(0, false), (1, true)] {
        cluster.run_for(Duration::from_secs(30))?;
        time(cluster, write_everywhere)?;
        assert!(cluster.led_by(machine) > 0, "n{} leads no range", machine + 1);
        if is_graceful {
            cluster.ask_to_stop(machine);
        } else {
            cluster.kill(machine);
        }
        cluster.run_until("it stops", PATIENCE, |c| c.state(machine) == MachineState::Down)?;
        let took = time(cluster, write_everywhere)?;
        assert!(took < OUTAGE_MAX, "no write for {took:?} without n{}", machine + 1);
        cluster.start(machine);
        cluster.run_until_up()?;
    }
    (0..3).for_each(|machine| cluster.kill(machine));
    (0..3).for_each(|machine| cluster.start(machine));
    cluster.run_until_up()?;
    time(cluster, write_everywhere).map(drop)
}

#[test]
fn slow_disks_bootstrap_fail_over_and_restart() {
    play(syncs_of(800), lose_nodes);
}

#[test]
fn distant_nodes_with_lossy_links_bootstrap_fail_over_and_restart() {
    let round_trip = Duration::from_millis(200);
    play(Slowness { round_trip, loss_percent: 3, ..Slowness::NONE }, lose_nodes);
}

/// Returns the number of attempts of transactions that were aborted without a conflict.
fn aborted_attempts(cluster: &Cluster) -> u64 {
    let of_machine = |machine| {
        let metrics = cluster.node(machine).unwrap().metrics().render().unwrap();
        let series = metrics.lines().find(|line| line.contains("=\"aborted\"")).unwrap();
        series.rsplit(' ').next().unwrap().parse::<u64>().unwrap()
    };
    (0..3).map(of_machine).sum()
}

#[test]
fn only_the_first_transaction_on_slow_disks_times_out() {
    play(Slowness::NONE, |cluster| {
        cluster.run_for(Duration::from_secs(10))?;
        (0..3).for_each(|machine| cluster.set_slowness(machine, syncs_of(1_100)));
        let transact = async |client: Client| {
            let puts = (0..4).map(|key| Operation::put(format!("k{key}"), "v"));
            puts.fold(client.txn(), Txn::then).send().await.map(drop)
        };
        time(cluster, transact)?;
        let first = aborted_attempts(cluster);
        assert!(first > 0, "the votes are not slow");
        for _ in 0..3 {
            time(cluster, transact)?;
        }
        assert_eq!(aborted_attempts(cluster), first);
        Ok(())
    });
}

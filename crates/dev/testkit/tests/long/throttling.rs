//! Whole nodes with many ranges, whose disks or links are all slow from the start.
#![allow(clippy::print_stdout)] // Measurements.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use holdfast_client::{Client, Error};
use holdfast_runtime::sleep;
use holdfast_testkit::sim::{Cluster, KEYSPACE, MachineState, Options, Slowness, Violation};
use parking_lot::Mutex;

use crate::runs::assert_holds;

const RANGES: u32 = 16;
/// Longest wait for any condition.
const PATIENCE: Duration = Duration::from_secs(120);
/// Longest time until every range has accepted a write after a node has stopped.
const OUTAGE_MAX: Duration = Duration::from_secs(15);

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

/// A client that keeps its sessions, and writes to every range when it is asked to.
#[derive(Clone, Default)]
struct Writer {
    is_asked: Arc<Mutex<bool>>,
    outcome: Arc<Mutex<Option<Result<(), Error>>>>,
}

impl Writer {
    fn start(cluster: &mut Cluster) -> Self {
        let writer = Self::default();
        let served = writer.clone();
        cluster.run_client("writer", PATIENCE / 2, move |client| served.serve(client));
        writer
    }

    async fn serve(self, client: Client) {
        let client = client.keyspace(KEYSPACE);
        loop {
            sleep(Duration::from_millis(10)).await;
            if std::mem::take(&mut *self.is_asked.lock()) {
                let puts = (0..6 * RANGES).map(|n| client.put(format!("k{n}"), "v").into_future());
                let outcome = try_join_all(puts).await.map(drop);
                *self.outcome.lock() = Some(outcome);
            }
        }
    }

    /// Returns the time until every range has accepted a write.
    fn write(&self, cluster: &mut Cluster) -> Result<Duration, Violation> {
        let began = cluster.elapsed();
        *self.is_asked.lock() = true;
        cluster.run_until("the writes finish", PATIENCE, |_| self.outcome.lock().is_some())?;
        let outcome = self.outcome.lock().take().unwrap();
        outcome.map_err(|error| Violation(format!("a write has failed: {error}")))?;
        Ok(cluster.elapsed() - began)
    }
}

/// Kills a node, stops another one gracefully, and then kills all.
fn lose_nodes(cluster: &mut Cluster) -> Result<(), Violation> {
    let writer = Writer::start(cluster);
    for (machine, is_graceful) in [(0, false), (1, true)] {
        cluster.run_for(Duration::from_secs(30))?;
        writer.write(cluster)?;
        assert!(cluster.led_by(machine) > 0, "n{} leads no range", machine + 1);
        if is_graceful {
            cluster.ask_to_stop(machine);
        } else {
            cluster.kill(machine);
        }
        cluster.run_until("it stops", PATIENCE, |c| c.state(machine) == MachineState::Down)?;
        let took = writer.write(cluster)?;
        println!("writes resumed after {took:?} without n{}", machine + 1);
        assert!(took < OUTAGE_MAX, "no write for {took:?} without n{}", machine + 1);
        cluster.start(machine);
        cluster.run_until_up()?;
    }
    (0..3).for_each(|machine| cluster.kill(machine));
    (0..3).for_each(|machine| cluster.start(machine));
    cluster.run_until_up()?;
    writer.write(cluster).map(drop)
}

#[test]
fn slow_disks_bootstrap_fail_over_and_restart() {
    play(Slowness { sync: Duration::from_millis(800), ..Slowness::NONE }, lose_nodes);
}

#[test]
fn distant_nodes_with_lossy_links_bootstrap_fail_over_and_restart() {
    let round_trip = Duration::from_millis(200);
    play(Slowness { round_trip, loss_percent: 3, ..Slowness::NONE }, lose_nodes);
}

#[test]
fn sdk_abandons_no_put_once_it_knows_that_its_range_is_slow() {
    play(Slowness::NONE, |cluster| {
        let slow = Slowness { sync: Duration::from_millis(800), ..Slowness::NONE };
        (0..3).for_each(|machine| cluster.set_slowness(machine, slow));
        let latencies = Arc::new(Mutex::new(Vec::new()));
        let (noted, clock) = (latencies.clone(), cluster.client_parts().0.clock);
        cluster.run_client("writer", PATIENCE / 2, move |client| async move {
            for _ in 0..5 {
                let began = clock.monotonic();
                client.keyspace(KEYSPACE).put("k", "v").await.unwrap();
                noted.lock().push(clock.monotonic() - began);
            }
        });
        cluster.run_until("the puts finish", PATIENCE, |_| latencies.lock().len() == 5)?;
        let latencies = latencies.lock();
        // The first one also opens the session, within the default deadline.
        assert!(latencies[0] < Duration::from_secs(10), "{latencies:?}");
        // The second one still waits behind an abandoned attempt of the first.
        assert!(latencies[2..].iter().all(|took| *took < 3 * slow.sync), "{latencies:?}");
        Ok(())
    });
}

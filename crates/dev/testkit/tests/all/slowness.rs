//! The steady handicaps of simulated machines have the effects of real ones.

use std::sync::Arc;
use std::time::Duration;

use holdfast_testkit::sim::{Cluster, KEYSPACE, Options, Slowness, Violation, scheduled};
use parking_lot::Mutex;

const PATIENCE: Duration = Duration::from_secs(60);
const MS: Duration = Duration::from_millis(1);

/// Runs `script` on three nodes with fast networks and disks, which then all get `slowness`.
fn play(
    slowness: Slowness,
    script: impl FnOnce(&mut Cluster) -> Result<(), Violation> + Send + 'static,
) {
    let options = Options {
        network_latency_max: 2 * MS,
        disk_latency_max: MS,
        segment_bytes: 4 << 20,
        balances_leaders: false,
        is_brief: true,
        ..Options::coarse(1)
    };
    let (outcome, trace) = scheduled(1, options, move |cluster| {
        cluster.bootstrap(1)?;
        put(cluster, 1, 1)?;
        (0..3).for_each(|machine| cluster.set_slowness(machine, slowness));
        script(cluster)
    });
    assert_eq!(outcome, Ok(()), "{}", trace.tail(40));
}

/// Returns the sorted latencies of `count` puts of `bytes` each.
fn put(cluster: &mut Cluster, count: usize, bytes: usize) -> Result<Vec<Duration>, Violation> {
    let latencies = Arc::new(Mutex::new(Vec::new()));
    let noted = latencies.clone();
    let clock = cluster.client_parts().0.clock;
    cluster.run_client(&format!("writer{}", cluster.ends()), PATIENCE, move |client| async move {
        for _ in 0..count {
            let began = clock.monotonic();
            client.keyspace(KEYSPACE).put("k", vec![7; bytes]).await.expect("it is written");
            noted.lock().push(clock.monotonic() - began);
        }
    });
    cluster.run_until("all is written", PATIENCE, |_| latencies.lock().len() == count)?;
    let mut latencies = latencies.lock().clone();
    latencies.sort();
    Ok(latencies)
}

#[test]
fn slow_syncs_delay_puts_and_are_measured_by_the_journal() {
    play(Slowness { sync: 150 * MS, ..Slowness::NONE }, |cluster| {
        let stats = |cluster: &Cluster| cluster.node(0).unwrap().registry().journal().stats();
        let before = stats(cluster);
        let slow = put(cluster, 10, 1)?;
        assert!(slow[0] >= 150 * MS && slow[5] < 500 * MS, "{slow:?}");
        let after = stats(cluster);
        let took = after.sync_times.total - before.sync_times.total;
        let mean = took / (after.syncs - before.syncs) as u32;
        assert!((120 * MS..180 * MS).contains(&mean), "{mean:?}");

        (0..3).for_each(|machine| cluster.set_slowness(machine, Slowness::NONE));
        let fast = put(cluster, 10, 1)?;
        assert!(fast[5] < 40 * MS, "{fast:?}");
        Ok(())
    });
}

#[test]
fn distance_adds_a_round_trip_to_each_put() {
    play(Slowness { round_trip: 160 * MS, ..Slowness::NONE }, |cluster| {
        let latencies = put(cluster, 10, 1)?;
        assert!(latencies[0] >= 160 * MS && latencies[5] < 200 * MS, "{latencies:?}");
        Ok(())
    });
}

#[test]
fn packet_loss_delays_some_puts_by_retransmissions() {
    play(Slowness { loss_percent: 10, ..Slowness::NONE }, |cluster| {
        let latencies = put(cluster, 100, 1)?;
        assert!(latencies[10] < 40 * MS && latencies[99] >= 200 * MS, "{latencies:?}");
        Ok(())
    });
}

#[test]
fn narrow_link_carries_its_rate_and_counts_the_bytes() {
    const RATE: u64 = 500_000;
    play(Slowness { bytes_per_second: Some(RATE), ..Slowness::NONE }, |cluster| {
        let leader = (0..3).find(|m| cluster.replica(*m, KEYSPACE).unwrap().leads()).unwrap();
        let sent = |cluster: &Cluster| (0..3).map(|to| cluster.sent_bytes(leader, to)).sum::<u64>();
        let (began, before) = (cluster.elapsed(), sent(cluster));
        put(cluster, 20, 50_000)?;
        let bytes = sent(cluster) - before;
        let rate = bytes * 1_000 / (cluster.elapsed() - began).as_millis() as u64;
        assert!((1_900_000..2_200_000).contains(&bytes), "{bytes}");
        assert!((RATE * 7 / 10..=RATE).contains(&rate), "{rate}");
        Ok(())
    });
}

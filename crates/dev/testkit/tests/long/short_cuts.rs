//! Writes succeed again soon after the link between the last two nodes was cut briefly.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_runtime::sleep;
use holdfast_testkit::sim::{Cluster, FaultKind, LinkState, Nemesis, Options, Violation};

use crate::runs::assert_holds;

const SECOND: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(60);
/// Longest time for which writes may fail after a fault.
const STALL_MAX: Duration = Duration::from_secs(5);

/// Bootstraps the cluster, and keeps writing. Returns the count of successful writes.
fn write(cluster: &mut Cluster) -> Arc<AtomicU64> {
    let writes = Arc::new(AtomicU64::new(0));
    let count = writes.clone();
    let peers = cluster.peer_addresses();
    let connect = cluster.client_maker(SECOND);
    cluster.run_client("writer", PATIENCE, move |founder| async move {
        while founder.cluster().init(&peers, 3).await.is_err() {
            sleep(SECOND).await;
        }
        loop {
            // Its own connections may have lost segments.
            let client = connect();
            while client.put("key", "value").await.is_ok() {
                count.fetch_add(1, Ordering::Relaxed);
                sleep(SECOND / 100).await;
            }
            sleep(SECOND / 100).await;
        }
    });
    writes
}

/// Stops the third node, and requires that writes continue after each of `rounds` faults.
fn survive(rounds: u64, fault: fn(&mut Cluster, u64) -> Result<(), Violation>) {
    let tick = Duration::from_millis(5);
    let options = Options { tick, network_latency_max: tick, ..Options::calm(1) };
    assert_holds(1, options, move |cluster| {
        cluster.run_until_up()?;
        let writes = write(cluster);
        let await_writes = |cluster: &mut Cluster, count, limit| {
            let wanted = writes.load(Ordering::Relaxed) + count;
            cluster.run_until("writes succeed", limit, |_| writes.load(Ordering::Relaxed) >= wanted)
        };
        await_writes(cluster, 50, PATIENCE)?;
        cluster.kill(2);
        for round in 0..rounds {
            await_writes(cluster, 10, PATIENCE)?;
            fault(cluster, round)?;
            await_writes(cluster, 2, STALL_MAX)?;
        }
        Ok(())
    });
}

/// Such a cut can lose the requests of a replication stream, and none of its pings.
#[test]
fn all_streams_reconnect_after_a_link_loses_segments() {
    survive(6, |cluster, _| {
        cluster.set_link(0, 1, LinkState::Cut);
        cluster.run_for(Duration::from_millis(800))?;
        cluster.set_link(0, 1, LinkState::Up);
        Ok(())
    });
}

#[test]
fn flapping_link_stalls_no_stream_if_it_retransmits() {
    survive(16, |cluster, seed| {
        let mut nemesis = Nemesis::new(seed, &[FaultKind::Flap], SECOND / 10, 1).retransmitting();
        nemesis.rage(cluster, SECOND / 2, |_, _| Ok(()))?;
        cluster.repair_links();
        Ok(())
    });
}

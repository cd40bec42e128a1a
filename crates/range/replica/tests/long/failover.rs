//! The time without a write after the loss of a leader, with fast disks, over many seeds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_env::sim::{SimDisk, SimEntropy};
use holdfast_model::{NodeId, ReplicaId};
use holdfast_runtime::{Deadline, sleep, spawn};

use crate::cluster::{Cluster, SEGMENT_BYTES, put};
use crate::slowness::{slow_down, tended, time_to_write};

const SEEDS: u64 = 40;

#[derive(Clone, Copy, Debug)]
enum Event {
    /// The process ends, and its connections close.
    Kill,
    /// The node is cut off, and no connection shows it.
    Isolation,
    Transfer,
    /// The disk hangs, so the node transfers its leadership.
    HungDisk,
}

/// Returns the time from `event` until another leader has committed a write.
async fn outage(seed: u64, event: Event) -> Duration {
    let mut cluster = Cluster::unfounded(0, |_| {}, BTreeMap::new(), SEGMENT_BYTES).await;
    cluster.entropy = Arc::new(SimEntropy::new(seed));
    for id in 1..=3 {
        cluster.boot(NodeId(id), ReplicaId(1_000 + id), SimDisk::new()).await.unwrap();
    }
    slow_down(&cluster, &[1 + seed % 5; 3]);
    cluster.found().await;
    cluster.pass(Duration::from_secs(1)).await;
    time_to_write(&cluster).await;
    // At any moment between two heartbeats.
    sleep(Duration::from_millis(seed * 37 % 250)).await;
    let old = cluster.leader().await.id();
    let began = cluster.clock.monotonic();
    match event {
        Event::Kill => {
            cluster.crash(old, 0).await;
            cluster.report_lost(old);
        }
        Event::Isolation => cluster.isolate(old, true),
        Event::Transfer | Event::HungDisk => {
            cluster.nodes[&old].journal_stalls.send_replace(matches!(event, Event::HungDisk));
            let replica = cluster.nodes[&old].replica.clone();
            spawn(async move { replica.transfer_leader(None).await });
        }
    }
    let written = async {
        loop {
            for node in cluster.nodes.values().filter(|n| n.id() != old && n.is_leader()) {
                let deadline = Deadline::after(Duration::from_secs(5));
                if node.replica.propose(&put("k", "w"), deadline).await.is_ok() {
                    return;
                }
            }
            sleep(Duration::from_millis(1)).await;
        }
    };
    tended(&cluster, written).await;
    let took = cluster.clock.monotonic() - began;
    cluster.nodes.values().for_each(|node| _ = node.journal_stalls.send_replace(false));
    cluster.end().await;
    took
}

#[tokio::test(start_paused = true)]
async fn failover_with_fast_disks_is_no_slower_than_in_version_0_3() {
    // The means of version 0.3.0 with the same seeds.
    let released_ms = [
        (Event::Kill, 678),
        (Event::Isolation, 1_230),
        (Event::Transfer, 28),
        (Event::HungDisk, 28),
    ];
    for (event, released_ms) in released_ms {
        let mut outages_ms = Vec::new();
        for seed in 1..=SEEDS {
            outages_ms.push(outage(seed, event).await.as_millis());
        }
        let mean_ms = outages_ms.iter().sum::<u128>() / u128::from(SEEDS);
        println!("{event:?}: mean {mean_ms} ms, by seed {outages_ms:?}");
        assert!(mean_ms <= released_ms, "{event:?}: {mean_ms} ms, but {released_ms} ms in 0.3.0");
    }
}

//! Checks that a cluster without clients is idle: its ranges *sleep* (their leaders stop their Raft
//! ticks), and its nodes stay within limits for wake-ups and network writes.
//!
//! | messages to each peer, per second | |
//! |---|--:|
//! | heartbeat that all ranges share, or ping, and its response, every 250 ms | 8 |
//! | probe of the round trip, and its response, every 500 ms | 4 |
//! | pings on the four other streams between two nodes, every 750 ms | 6 |
//! | heartbeats of range 0, the cluster's metadata, which the nodes use themselves | 10 |
//! | all loops of a node that poll for work | 1 |
//!
//! A message is up to two writes to its connection. The limit allows 70 % more. A node in a cluster
//! of three wakes up about 320 times a second; the limit allows 50 % more.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_model::RangeId;

use super::cluster::{Cluster, Violation};

/// Longest time until every range has slept. Nodes notice only after 50 s that the connection of a
/// client is dead, and clients that have ended no longer close theirs.
const SLEEP_MAX: Duration = Duration::from_secs(120);
/// Interval between two polls of the ranges. A range sleeps for longer than this, even if the nodes
/// compare its replicas every 10 s.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which nodes poll for work more often after something has changed.
const RESTLESS: Duration = Duration::from_secs(15);
/// Time over which the activity of the nodes is measured, in seconds.
const SPAN_SECONDS: u64 = 20;
/// Maximum number of writes to the connections with each peer, per second.
const WRITES_MAX: u64 = 100;
/// Maximum number of wake-ups per second, for a node without peers …
const WAKES_MAX: u64 = 420;
/// … and the number added for each peer.
const WAKES_PER_PEER_MAX: u64 = 30;

/// Checks that the cluster becomes idle. All nodes must be up, and no client may be left. If the
/// nodes compare replicas periodically, only the sleep of the ranges is checked.
pub(super) fn rest(cluster: &mut Cluster, compares: bool) -> Result<(), Violation> {
    fall_asleep(cluster)?;
    if compares {
        return Ok(());
    }
    cluster.run_for(RESTLESS)?;
    let machines: Vec<usize> = (0..cluster.nodes()).filter(|m| cluster.belongs(*m)).collect();
    let peers = machines.len().saturating_sub(1) as u64;
    let before: Vec<_> = machines.iter().map(|machine| cluster.activity(*machine)).collect();
    let end = cluster.elapsed() + Duration::from_secs(SPAN_SECONDS);
    let mut steps = 0;
    while cluster.elapsed() < end {
        cluster.step()?;
        steps += 1;
    }
    for (machine, before) in machines.into_iter().zip(before) {
        let now = cluster.activity(machine);
        let writes = (now.writes - before.writes) / SPAN_SECONDS;
        // The simulation itself interrupts the sleep of every machine once per step.
        let wakes = (now.sleeps - before.sleeps).saturating_sub(steps) / SPAN_SECONDS;
        let name = format!("n{}", machine + 1);
        cluster.say(format_args!("{name} rests: {writes} writes, {wakes} wake-ups a second"));
        if let Some(excess) = excess(writes, wakes, peers) {
            return Err(Violation(format!("although no client uses the cluster, {name} {excess}")));
        }
    }
    Ok(())
}

/// Describes what a node with this many peers does too often; `None` if there is nothing.
fn excess(writes: u64, wakes: u64, peers: u64) -> Option<String> {
    let writes_max = WRITES_MAX * peers;
    let wakes_max = WAKES_MAX + WAKES_PER_PEER_MAX * peers;
    if writes > writes_max {
        return Some(format!("writes to connections {writes} times a second, limit {writes_max}"));
    }
    let is_restless = wakes > wakes_max;
    is_restless.then(|| format!("wakes up {wakes} times a second, limit {wakes_max}"))
}

/// Waits until the leader of every range has slept at least once. Range 0 is left out: the nodes
/// use it themselves.
fn fall_asleep(cluster: &mut Cluster) -> Result<(), Violation> {
    let end = cluster.elapsed() + SLEEP_MAX;
    let mut slept = BTreeSet::from([RangeId(0)]);
    while let Some(awake) = poll(cluster, &mut slept) {
        if cluster.elapsed() >= end {
            return Err(Violation(format!(
                "no client uses {awake}, but its leader does not sleep"
            )));
        }
        cluster.run_for(POLL_INTERVAL)?;
    }
    Ok(())
}

/// Adds the ranges that sleep to `slept`; returns one that has not slept yet, if there is any.
fn poll(cluster: &Cluster, slept: &mut BTreeSet<RangeId>) -> Option<RangeId> {
    let mut all = BTreeSet::new();
    for node in (0..cluster.nodes()).filter_map(|machine| cluster.node(machine)) {
        for (range, hosted) in node.registry().hosted().iter() {
            all.insert(*range);
            // The ticks of a leader stop only while it sleeps.
            if !slept.contains(range) && hosted.leads() && hosted.replica.status().parked {
                slept.insert(*range);
            }
        }
    }
    all.difference(slept).next().copied()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_client::{Error, KeyspaceOptions};
    use holdfast_env::lock::Mutex;
    use holdfast_model::KeyspaceLimits;
    use holdfast_runtime::sleep;

    use super::*;
    use crate::sim::load::KEYSPACE;
    use crate::sim::options::Options;
    use crate::sim::scheduled::scheduled;

    /// Deadline of a read.
    const DEADLINE: Duration = Duration::from_secs(10);

    #[test]
    fn a_cluster_without_clients_rests_and_one_that_is_read_all_the_time_does_not() {
        let (verdict, _) = scheduled(1, Options::coarse(1), |cluster| {
            cluster.bootstrap(4)?;
            rest(cluster, false)?;
            cluster.run_client("reader", DEADLINE, |client| async move {
                let client = client.keyspace(KEYSPACE);
                for _ in 0..100_000 {
                    let read = client.get("k").level(holdfast_client::ReadLevel::Lease);
                    read.send().await.expect("nothing is in the way");
                    sleep(POLL_INTERVAL).await;
                }
            });
            // The first read finds its range asleep.
            cluster.run_for(RESTLESS)?;
            let Violation(why) = rest(cluster, false).unwrap_err();
            assert!(why.ends_with("but its leader does not sleep"), "{why}");
            Ok(())
        });
        assert_eq!(verdict, Ok(()));
    }

    #[test]
    fn a_cluster_that_rests_notices_at_once_that_a_quota_is_used_up() {
        let (verdict, _) = scheduled(1, Options::coarse(1), |cluster| {
            cluster.bootstrap(1)?;
            let counts = Arc::new(Mutex::new(Vec::new()));
            let noted = counts.clone();
            cluster.run_client("writer", DEADLINE, |client| async move {
                let limits = KeyspaceLimits { keys: 3, ..KeyspaceLimits::default() };
                let options = KeyspaceOptions { ranges: 1, ..KeyspaceOptions::default() };
                let limited = client.cluster().limits(limits);
                limited.create_keyspace_with("small", options).await.unwrap();
                let client = client.keyspace("small");
                // Nodes that rest poll for work every 5 s anyway, which helps only one of these.
                for pause in [RESTLESS, RESTLESS + Duration::from_millis(2_500)] {
                    sleep(pause).await;
                    let mut stored = 0;
                    let refusal = loop {
                        match client.put(format!("k{stored}"), "v").await {
                            Ok(_) => stored += 1,
                            Err(error) => break error,
                        }
                        sleep(POLL_INTERVAL).await;
                    };
                    assert!(matches!(refusal, Error::QuotaUsedUp(_)), "{refusal}");
                    for key in 0..stored {
                        client.delete(format!("k{key}")).await.unwrap();
                    }
                    noted.lock().push(stored);
                }
            });
            cluster.run_until("both fills end", 6 * RESTLESS, |_| counts.lock().len() == 2)?;
            let counts = counts.lock();
            match counts.iter().all(|stored| (3..=7).contains(stored)) {
                true => Ok(()),
                false => Err(Violation(format!("a quota of 3 keys admitted {counts:?}"))),
            }
        });
        assert_eq!(verdict, Ok(()));
    }

    #[test]
    fn a_node_that_does_more_than_its_timers_explain_is_noticed() {
        assert_eq!(excess(200, 480, 2), None);
        assert!(excess(201, 0, 2).is_some_and(|what| what.contains("limit 200")));
        assert!(excess(0, 481, 2).is_some_and(|what| what.contains("limit 480")));
    }
}

//! A node whose disk hangs: the margin, its readiness, its clients and its replacement.

use std::sync::Arc;
use std::time::Duration;

use holdfast_health::{Assessment, DISK_HANGS, Observation};
use holdfast_model::NodeId;
use holdfast_runtime::{net, sleep};
use holdfast_testkit::sim::{Cluster, KEYSPACE, Options, Slowness, Violation};
use holdfast_wire::v1::PutRequest;
use holdfast_wire::v1::kv_client::KvClient;
use parking_lot::Mutex;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use crate::runs::assert_holds;

const SECOND: Duration = Duration::from_secs(1);
/// Longest wait for any condition.
const PATIENCE: Duration = Duration::from_secs(60);

/// Runs `script` on a healthy cluster.
fn play(nodes: usize, script: fn(&mut Cluster) -> Result<(), Violation>) {
    let tick = Duration::from_millis(10);
    let options = Options { nodes, tick, dead_after: Some(PATIENCE), ..Options::calm(1) };
    assert_holds(1, options, move |cluster| {
        cluster.bootstrap(2)?;
        cluster.run_for(10 * SECOND)?;
        assert_eq!(assess(cluster).verdict(), "healthy: survives the loss of any one node");
        script(cluster)
    });
}

fn assess(cluster: &Cluster) -> Assessment {
    let nodes: Vec<_> = (0..cluster.nodes()).filter_map(|machine| cluster.node(machine)).collect();
    let statuses: Vec<_> = nodes.iter().map(|node| node.status()).collect();
    let observed = statuses
        .iter()
        .map(|status| (NodeId(status.node_id), Observation { status: Some(status), error: None }));
    Assessment::of(&nodes[0].map().load(), &observed.collect())
}

fn node_id(cluster: &Cluster, machine: usize) -> NodeId {
    NodeId(cluster.node(machine).expect("it runs").status().node_id)
}

fn readiness(cluster: &Cluster, machine: usize) -> Result<(), String> {
    cluster.node(machine).expect("it runs").readiness()
}

/// Returns the sum of a series over all nodes.
fn metric(cluster: &Cluster, series: &str) -> usize {
    let values = (0..cluster.nodes()).filter_map(|machine| {
        let page = cluster.node(machine)?.metrics().render().ok()?;
        page.lines().find_map(|line| line.strip_prefix(series)?.trim().parse::<usize>().ok())
    });
    values.sum()
}

fn put_through(cluster: &mut Cluster, machine: usize) -> Result<Result<(), Status>, Violation> {
    let (environment, addresses) = cluster.client_parts();
    let outcome = Arc::new(Mutex::new(None));
    let done = outcome.clone();
    let name = format!("writer{}", cluster.elapsed().as_millis());
    cluster.run_client(&name, PATIENCE, move |_| async move {
        let endpoint = Endpoint::from_shared(format!("http://{}", addresses[machine])).unwrap();
        let mut kv = KvClient::new(net::channel(environment.net.clone(), &endpoint, PATIENCE));
        let put = PutRequest { keyspace: KEYSPACE.into(), key: "k".into(), ..<_>::default() };
        let response = kv.put(put).await;
        *done.lock() = Some(response.map(drop));
    });
    cluster.run_until("the put returns", PATIENCE, |_| outcome.lock().is_some())?;
    Ok(outcome.lock().take().expect("it has returned"))
}

#[test]
fn node_whose_disk_hangs_leaves_the_margin_until_the_disk_responds() {
    play(3, |cluster| {
        cluster.hang(2, 20 * SECOND);
        cluster.run_for(12 * SECOND)?;
        let found = assess(cluster);
        let may_fail = [0, 1, 2].map(|one| found.survives(&[node_id(cluster, one)].into()));
        assert_eq!(may_fail, [false, false, true], "{}", found.verdict());
        for series in ["holdfast_ranges_at_risk{loss=\"node\"}", "holdfast_underreplicated_ranges"]
        {
            assert_eq!(metric(cluster, series), found.ranges.len(), "{series}");
        }
        cluster.run_for(15 * SECOND)?;
        assert_eq!(assess(cluster).verdict(), "healthy: survives the loss of any one node");
        assert_eq!(metric(cluster, "holdfast_underreplicated_ranges"), 0);
        Ok(())
    });
}

#[test]
fn node_whose_disk_hangs_is_not_ready_and_later_sends_its_clients_elsewhere() {
    play(3, |cluster| {
        cluster.hang(2, 45 * SECOND);
        cluster.run_for(12 * SECOND)?;
        let expected = [Ok(()), Ok(()), Err(DISK_HANGS.to_owned())];
        assert_eq!([0, 1, 2].map(|machine| readiness(cluster, machine)), expected);
        put_through(cluster, 2)?.expect("it still forwards requests");
        cluster.run_for(25 * SECOND)?;
        let refusal = put_through(cluster, 2)?.expect_err("it has stopped serving");
        assert!(refusal.code() == Code::Unavailable && refusal.message().contains(DISK_HANGS));
        put_through(cluster, 0)?.expect("the other nodes serve");
        cluster.run_until("it is ready", PATIENCE, |cluster| readiness(cluster, 2).is_ok())?;
        put_through(cluster, 2)?.expect("it serves again");
        Ok(())
    });
}

#[test]
fn node_whose_disk_hangs_is_replaced_like_one_that_is_down() {
    play(4, |cluster| {
        let hung = node_id(cluster, 3);
        let has_replicas = |cluster: &Cluster| {
            let map = cluster.node(0).expect("it runs").map().load();
            map.ranges.values().any(|range| range.replica_on(hung).is_some())
        };
        cluster.hang(3, 3 * PATIENCE);
        cluster.run_for(PATIENCE - 5 * SECOND)?;
        assert!(has_replicas(cluster), "it was replaced early");
        cluster.run_until("it is replaced", PATIENCE, |cluster| !has_replicas(cluster))?;
        assert_eq!(assess(cluster).survival, "survives the loss of any one node");
        cluster.run_until("it is back", 3 * PATIENCE, |cluster| readiness(cluster, 3).is_ok())
    });
}

#[test]
fn node_with_slow_syncs_stays_ready_and_in_the_margin_and_is_ready_after_a_restart() {
    play(3, |cluster| {
        cluster.set_slowness(2, Slowness { sync: 3 * SECOND, ..Slowness::NONE });
        let pause = Arc::new(Mutex::new(7 * SECOND));
        let pauses = pause.clone();
        cluster.run_client("writer", PATIENCE, move |client| async move {
            loop {
                client.keyspace(KEYSPACE).put("k", "v").await.expect("two nodes are fast");
                let pause = *pauses.lock();
                sleep(pause).await;
            }
        });
        for _ in 0..120 {
            cluster.run_for(SECOND / 2)?;
            assert!(!cluster.node(2).expect("it runs").registry().does_disk_hang());
            assert_eq!(readiness(cluster, 2), Ok(()));
        }
        assert_eq!(assess(cluster).survival, "survives the loss of any one node");
        *pause.lock() = SECOND / 10;
        cluster.kill(2);
        cluster.start(2);
        let is_ready = |c: &Cluster| c.node(2).is_some_and(|node| node.readiness().is_ok());
        cluster.run_until("it is ready again", 2 * PATIENCE, is_ready)
    });
}

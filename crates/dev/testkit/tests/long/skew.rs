//! Scenarios in which the wall clock of one machine is wrong.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{Client, KeyspaceOptions};
use holdfast_testkit::sim::{Cluster, KEYSPACE, Options, Violation};
use parking_lot::Mutex;

use crate::runs::assert_holds;

const PATIENCE: Duration = Duration::from_secs(30);
const HOUR_S: i64 = 3_600;
const YEAR_S: i64 = 365 * 24 * HOUR_S;
/// The machine whose clock is wrong.
const WRONG: usize = 1;
/// The keyspace whose ranges have one replica.
const SINGLE: &str = "single";
/// Keys and locks in each keyspace: enough for every node to lead some.
const KEYS: usize = 12;

fn step(cluster: &Cluster, by_s: i64) {
    let by = Duration::from_secs(by_s.unsigned_abs());
    let clock = cluster.clock(WRONG);
    if by_s > 0 { clock.jump_wall_ahead(by) } else { clock.jump_wall_back(by) }
}

/// Runs `work` with a client of each keyspace.
fn with_clients(
    cluster: &mut Cluster,
    name: &str,
    work: impl AsyncFn(Client, &'static str) + 'static,
) -> Result<(), Violation> {
    let is_done = Arc::new(Mutex::new(false));
    let done = is_done.clone();
    cluster.run_client(name, PATIENCE, move |client| async move {
        for keyspace in [KEYSPACE, SINGLE] {
            work(client.clone(), keyspace).await;
        }
        *done.lock() = true;
    });
    cluster.run_until(name, 2 * PATIENCE, |_| *is_done.lock())
}

async fn write(client: Client, keyspace: &'static str) {
    if keyspace == SINGLE {
        let options = KeyspaceOptions { ranges: 4, replication_factor: 1, ..<_>::default() };
        client.cluster().create_keyspace_with(SINGLE, options).await.unwrap();
    }
    let client = client.keyspace(keyspace);
    let ttl = Duration::from_secs(600);
    for n in 0..KEYS {
        client.put(format!("long{n}"), "v").ttl(ttl).await.unwrap();
        client.put(format!("short{n}"), "v").ttl(Duration::from_secs(5)).await.unwrap();
        let lease = client.grant_lease(format!("leased{n}"), ttl).await.unwrap();
        client.put(format!("leased{n}"), "v").lease(lease.id()).await.unwrap();
        let guard = client.lock(format!("lock{n}")).ttl(ttl).acquire().await.unwrap();
        holdfast_runtime::spawn(async move {
            let _held = guard;
            std::future::pending::<()>().await;
        });
    }
}

/// A range whose only voter has a clock that is behind may expire keys late.
async fn check(client: Client, keyspace: &'static str, is_behind: bool) {
    let client = client.keyspace(keyspace);
    for n in 0..KEYS {
        for (name, is_expected) in [("long", true), ("leased", true), ("short", false)] {
            let found = client.get(format!("{name}{n}")).await.unwrap();
            let may_be_late = !is_expected && is_behind && keyspace == SINGLE;
            assert!(found.is_some() == is_expected || may_be_late, "{name}{n} of {keyspace}");
        }
        let lock = client.lock(format!("lock{n}")).inspect().await.unwrap();
        assert!(lock.held, "lock{n} of {keyspace} is free");
    }
}

fn reports_skew(cluster: &Cluster) -> Vec<bool> {
    let problems = |machine| cluster.node(machine).map(|node| node.status().problems);
    let is_skew = |problem: &String| problem.starts_with("clock skew");
    (0..cluster.nodes()).map(|m| problems(m).unwrap_or_default().iter().any(is_skew)).collect()
}

/// Bootstraps with a clock that is `offset_s` ahead. All nodes restart twice, and the clock is
/// corrected while they are down for the second time.
fn script(cluster: &mut Cluster, offset_s: i64) -> Result<(), Violation> {
    step(cluster, offset_s);
    cluster.bootstrap(4)?;
    with_clients(cluster, "writer", write)?;
    assert_eq!(reports_skew(cluster), [false, true, false]);
    for (name, correction_s) in [("first-check", 0), ("second-check", -offset_s)] {
        (0..cluster.nodes()).for_each(|machine| cluster.kill(machine));
        step(cluster, correction_s);
        cluster.run_for(Duration::from_secs(8))?;
        (0..cluster.nodes()).for_each(|machine| cluster.start(machine));
        let checked = async move |client, keyspace| check(client, keyspace, offset_s < 0).await;
        with_clients(cluster, name, checked)?;
    }
    assert_eq!(reports_skew(cluster), [false; 3]);
    Ok(())
}

#[test]
fn one_wrong_clock_expires_nothing_early_and_is_reported() {
    for (seed, offset_s) in (1..).zip([1, -1, HOUR_S, -HOUR_S, YEAR_S, -YEAR_S]) {
        assert_holds(seed, Options::coarse(seed), move |cluster| script(cluster, offset_s));
    }
}

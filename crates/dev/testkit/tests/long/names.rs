//! Keyspaces whose name is used again.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{Client, Error, ReadLevel, Splits};
use holdfast_model::RangeId;
use holdfast_node::versions::NEWEST;
use holdfast_testkit::sim::{Cluster, LinkState, MachineState, Options, Violation};
use parking_lot::Mutex;

use crate::runs::assert_holds;

const NAME: &str = "t";
/// Deadline of a client's requests.
const REQUEST_MAX: Duration = Duration::from_secs(5);
/// Longest wait for any condition.
const PATIENCE: Duration = Duration::from_secs(60);

/// Runs `work` to its end with a new client that reaches only the machines `reached`.
pub fn ask<T: 'static, F: Future<Output = T> + 'static>(
    cluster: &mut Cluster,
    reached: &[usize],
    work: impl FnOnce(Client) -> F + 'static,
) -> Result<T, Violation> {
    let (environment, all) = cluster.client_parts();
    let endpoints: Vec<_> = reached.iter().map(|machine| all[*machine].clone()).collect();
    let (result, end) = (Arc::new(Mutex::new(None)), cluster.ends());
    let told = result.clone();
    cluster.run_client(&format!("client{end}"), REQUEST_MAX, move |_| async move {
        let client = Client::builder(endpoints).environment(environment).deadline(REQUEST_MAX);
        let outcome = work(client.keyspace(NAME).build().expect("valid options")).await;
        *told.lock() = Some(outcome);
    });
    let others: Vec<_> = (0..cluster.nodes()).filter(|m| !reached.contains(m)).collect();
    cluster.set_links(&[end], &others, LinkState::Cut);
    cluster.run_until("the client has finished", PATIENCE, |_| result.lock().is_some())?;
    Ok(result.lock().take().expect("it has finished"))
}

/// Fails with `seen` unless `holds`. A panic would hide its message from the test's output.
pub fn expect(holds: bool, seen: impl Debug) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation(format!("unexpected: {seen:?}"))) }
}

fn admin(client: &Client) -> holdfast_client::Cluster {
    client.cluster().patience(REQUEST_MAX)
}

async fn create(client: &Client) -> Result<(), Error> {
    admin(client).create_keyspace(NAME, 1, 3, None).await.map(drop)
}

/// Bootstraps a cluster at `version` with the keyspace, in which `k` is `old`.
pub fn bootstrap(cluster: &mut Cluster, version: u32) -> Result<(), Violation> {
    let all: Vec<_> = (0..cluster.nodes()).collect();
    all.iter().for_each(|machine| cluster.set_newest_version(*machine, version));
    cluster.run_until_up()?;
    let peers = cluster.peer_addresses();
    let filled = ask(cluster, &all, async move |client| {
        while client.cluster().splits(Splits::Never).init(&peers, 0).await.is_err() {
            holdfast_runtime::sleep(Duration::from_secs(1)).await;
        }
        client.cluster().create_keyspace(NAME, 1, 3, None).await?;
        client.put("k", "old").await.map(drop)
    })?;
    expect(filled.is_ok(), filled)?;
    cluster.run_until("it has all replicas", PATIENCE, |cluster| hosts(cluster).len() == 3)
}

/// Returns the machines that run a replica of a keyspace with the name.
fn hosts(cluster: &Cluster) -> Vec<usize> {
    let hosts = |machine: &usize| {
        let replicas = cluster.node(*machine).map_or_else(Vec::new, |node| node.status().replicas);
        replicas.iter().any(|replica| replica.keyspace == NAME)
    };
    (0..cluster.nodes()).filter(hosts).collect()
}

/// Returns two of five machines that are a quorum of the keyspace's range but not of range 0, and
/// the other three.
fn sides(cluster: &Cluster) -> (Vec<usize>, Vec<usize>) {
    let mut minority = hosts(cluster);
    minority.sort_by_key(|machine| {
        cluster.node(*machine).is_some_and(|n| n.registry().hosted().contains_key(&RangeId(0)))
    });
    minority.truncate(2);
    let majority = (0..5).filter(|machine| !minority.contains(machine)).collect();
    (minority, majority)
}

fn five_nodes() -> Options {
    Options { nodes: 5, ranges: 1, ..Options::calm(1) }
}

#[test]
fn a_dropped_name_stays_reserved_while_a_minority_can_serve_it() {
    for version in [NEWEST, 2] {
        assert_holds(1, five_nodes(), move |cluster| {
            bootstrap(cluster, version)?;
            let (minority, majority) = sides(cluster);
            cluster.set_links(&minority, &majority, LinkState::Cut);
            cluster.run_for(Duration::from_secs(3))?;
            let (dropped, created) = ask(cluster, &majority, async |client| {
                (admin(&client).drop_keyspace(NAME).await, create(&client).await)
            })?;
            let written = ask(cluster, &minority, async |c| c.put("order", "paid").await)?;
            expect(written.is_ok(), ("the old range does not serve", written))?;
            if dropped.is_ok() || created.is_ok() {
                let told = format!("drop: {dropped:?}, create: {created:?}");
                return Err(Violation(format!("the old range acknowledged a write after {told}")));
            }
            let nodes = "may still serve requests on nodes";
            expect(matches!(&dropped, Err(Error::Unknown(t)) if t.contains(nodes)), dropped)?;
            let is_told =
                matches!(&created, Err(Error::FailedPrecondition(t)) if t.contains(nodes));
            expect(is_told, created)?;

            cluster.repair_links();
            cluster.run_until("the replicas are deleted", PATIENCE, |c| hosts(c).is_empty())?;
            cluster.run_for(Duration::from_secs(3))?;
            let found = ask(cluster, &[0, 1, 2, 3, 4], async |client| {
                create(&client).await?;
                client.get("k").await
            })?;
            expect(found == Ok(None), found)
        });
    }
}

#[test]
fn a_keyspace_that_has_lost_its_majority_is_dropped_only_by_force() {
    assert_holds(1, five_nodes(), |cluster| {
        bootstrap(cluster, NEWEST)?;
        let (lost, others) = sides(cluster);
        lost.iter().for_each(|machine| cluster.kill(*machine));
        cluster.run_for(Duration::from_secs(3))?;
        for _ in 0..2 {
            let dropped = ask(cluster, &others, async |c| admin(&c).drop_keyspace(NAME).await)?;
            expect(matches!(&dropped, Err(Error::Unknown(t)) if t.contains("--force")), dropped)?;
        }
        let found = ask(cluster, &others, async |client| {
            admin(&client).force_drop_keyspace(NAME).await?;
            create(&client).await?;
            client.get("k").await
        })?;
        expect(found == Ok(None), found)?;
        // Nodes that return after all delete their replicas.
        lost.iter().for_each(|machine| cluster.start(*machine));
        cluster.run_until("the old replicas are deleted", PATIENCE, |cluster| {
            let is_up = |machine: &usize| cluster.state(*machine) == MachineState::Up;
            lost.iter().all(is_up) && hosts(cluster) == others
        })
    });
}

#[test]
fn a_name_is_free_at_once_while_one_of_three_nodes_is_down() {
    assert_holds(1, Options { ranges: 1, ..Options::calm(1) }, |cluster| {
        bootstrap(cluster, NEWEST)?;
        cluster.kill(2);
        cluster.run_for(Duration::from_secs(3))?;
        let found = ask(cluster, &[0, 1], async |client| {
            admin(&client).drop_keyspace(NAME).await?;
            client.cluster().create_keyspace(NAME, 1, 3, None).await?;
            client.get("k").await
        })?;
        expect(found == Ok(None), found)
    });
}

#[test]
fn a_read_point_of_a_new_keyspace_is_not_served_from_the_dropped_one() {
    assert_holds(1, Options { ranges: 1, ..Options::calm(1) }, |cluster| {
        bootstrap(cluster, NEWEST)?;
        cluster.run_for(Duration::from_secs(1))?;
        cluster.set_links(&[2], &[0, 1], LinkState::Cut);
        cluster.run_for(Duration::from_secs(3))?;
        let written = ask(cluster, &[0, 1], async |client| {
            admin(&client).drop_keyspace(NAME).await?;
            client.cluster().create_keyspace(NAME, 1, 3, None).await?;
            client.put("k", "new").await
        })?;
        let point = written.map_err(|error| Violation(error.to_string()))?.origin.point;
        let (stale, found) = ask(cluster, &[2], async move |client| {
            let client = client.with_read_level(ReadLevel::Follower);
            (client.get("k").await, client.get("k").at_least(point).await)
        })?;
        expect(matches!(stale, Ok(Some(_))), ("the old replica does not serve", stale))?;
        expect(found.is_err(), found)
    });
}

#[test]
fn a_read_point_of_a_dropped_keyspace_does_not_stop_follower_reads_in_a_minority() {
    assert_holds(1, Options { ranges: 1, ..Options::calm(1) }, |cluster| {
        bootstrap(cluster, NEWEST)?;
        let points = ask(cluster, &[0, 1, 2], async |client| {
            let own = client.put("k", "v").await?.origin.point;
            client.cluster().create_keyspace("later", 1, 3, None).await?;
            let dropped = client.keyspace("later").put("k", "v").await?.origin.point;
            admin(&client).drop_keyspace("later").await?;
            Ok::<_, Error>((own, dropped))
        })?;
        let (own, dropped) = points.map_err(|error| Violation(error.to_string()))?;
        cluster.run_for(Duration::from_secs(3))?;
        cluster.set_links(&[2], &[0, 1], LinkState::Cut);
        cluster.run_for(Duration::from_secs(3))?;
        let found = ask(cluster, &[2], async move |client| {
            let client = client.with_read_level(ReadLevel::Follower);
            client.get("k").at_least(own).at_least(dropped).await
        })?;
        expect(matches!(found, Ok(Some(_))), found)
    });
}

//! A consistency check lists the keys in which replicas differ.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::Client;
use holdfast_lsm::{Batch, Family};
use holdfast_runtime::{net, sleep};
use holdfast_testkit::sim::{Cluster, Options, Violation};
use holdfast_wire::v1::change_users_request::Change as UserChange;
use holdfast_wire::v1::record_difference::Change::{self, Changed, Extra, Missing};
use holdfast_wire::v1::{self, auth_client::AuthClient, cluster_client::ClusterClient};
use parking_lot::Mutex;
use tonic::transport::{Channel, Endpoint};

use crate::runs::assert_holds;

const PATIENCE: Duration = Duration::from_secs(60);
const KEYS: usize = 150;

fn key(number: usize) -> Bytes {
    format!("{{tag}}/{number:03}").into()
}

/// Runs `work` with a client and a channel to a machine, and returns its result.
fn ask<T: 'static>(
    cluster: &mut Cluster,
    machine: usize,
    work: impl AsyncFnOnce(Client, Channel) -> T + 'static,
) -> T {
    let (environment, addresses) = cluster.client_parts();
    let result = Arc::new(Mutex::new(None));
    let place = result.clone();
    cluster.run_client(&format!("c{}", cluster.ends()), PATIENCE, move |client| async move {
        let endpoint = Endpoint::from_shared(format!("http://{}", addresses[machine])).unwrap();
        let value = work(client, net::channel(environment.net, &endpoint, PATIENCE)).await;
        *place.lock() = Some(value);
    });
    cluster.run_until("the client finishes", PATIENCE, |_| result.lock().is_some()).unwrap();
    result.lock().take().unwrap()
}

fn leader(cluster: &Cluster) -> Option<usize> {
    (0..3).find(|machine| cluster.replica(*machine, "default").is_some_and(|hosted| hosted.leads()))
}

/// Runs `script` with the machine of the leader, while a range with [`KEYS`] keys is written.
fn play(script: fn(&mut Cluster, usize) -> Result<(), Violation>) {
    let tick = Duration::from_millis(5);
    let options = Options { tick, check_interval: Duration::ZERO, ..Options::calm(1) };
    assert_holds(1, options, move |cluster| {
        cluster.run_until_up()?;
        let peers = cluster.peer_addresses();
        ask(cluster, 0, async move |client, _| {
            while client.cluster().init(&peers, 3).await.is_err() {
                sleep(Duration::from_secs(1)).await;
            }
            for number in 0..KEYS {
                client.put(key(number), "value").await.unwrap();
            }
        });
        // Leaderships have settled by then.
        cluster.run_for(PATIENCE / 2)?;
        cluster.run_client("writer", PATIENCE, |client| async move {
            loop {
                // Not every write succeeds while members or users change.
                let _ = client.put("{tag}/busy", "value").await;
                sleep(Duration::from_millis(20)).await;
            }
        });
        cluster.run_for(Duration::from_secs(1))?;
        script(cluster, leader(cluster).unwrap())
    });
}

/// Changes a machine's replica without a log entry.
fn tamper(cluster: &Cluster, machine: usize, changes: &[(Bytes, Change)]) {
    let engine = &cluster.replica(machine, "default").unwrap().engine;
    let point = engine.read_point();
    let value = engine.get(Family::Data, &key(0), point).unwrap().unwrap().value;
    let mut batch = Batch::new();
    // A key has each version once, so these join the latest write, which was to another key.
    for (ordinal, (changed, change)) in (1..).zip(changes) {
        match change {
            Missing => batch.delete(Family::Data, changed.clone(), point.revision.0, ordinal),
            _ => batch.put(Family::Data, changed.clone(), point.revision.0, ordinal, value.clone()),
        }
    }
    engine.seal();
    engine.write(batch, point, 0).unwrap();
}

fn check(cluster: &mut Cluster, token: Option<String>) -> v1::CheckResult {
    let machine = leader(cluster).unwrap();
    let range_id = cluster.replica(machine, "default").unwrap().group.range.0;
    ask(cluster, machine, async move |_, channel| {
        let mut request = tonic::Request::new(v1::CheckRequest { range_id });
        if let Some(token) = token {
            let bearer = format!("Bearer {token}").parse().unwrap();
            request.metadata_mut().insert("authorization", bearer);
        }
        let mut responses = ClusterClient::new(channel).check(request).await.unwrap().into_inner();
        loop {
            if let Some(result) = responses.message().await.unwrap().unwrap().result {
                return result;
            }
        }
    })
}

fn listed(difference: &v1::Difference) -> Vec<(Bytes, Change)> {
    difference.records.iter().map(|record| (record.name.clone(), record.change())).collect()
}

#[test]
fn keys_are_listed_before_their_replica_is_replaced() {
    play(|cluster, leader| {
        assert_eq!(check(cluster, None).differences, []);
        let before = cluster.replica(leader, "default").unwrap().group.replica;
        let changes = [(key(7), Changed), (key(8), Missing), (b"\xff\n"[..].into(), Extra)];
        tamper(cluster, leader, &changes);
        let result = check(cluster, None);
        let [difference] = &result.differences[..] else { panic!("{result:?}") };
        assert_eq!((difference.replica_id, listed(difference)), (before.0, changes.to_vec()));
        assert!(difference.records_complete && difference.records_obstacle.is_empty());
        assert!(result.consequence.ends_with("is being replaced"), "{result:?}");
        cluster.run_until("the replica is replaced", 10 * PATIENCE, |cluster| {
            cluster.replica(leader, "default").is_some_and(|hosted| hosted.group.replica != before)
        })
    });
}

#[test]
fn difference_is_recorded_before_the_search() {
    play(|cluster, leader| {
        tamper(cluster, (leader + 1) % 3, &[(key(7), Changed)]);
        let range_id = cluster.replica(leader, "default").unwrap().group.range.0;
        let (environment, addresses) = cluster.client_parts();
        cluster.run_client("checker", PATIENCE, move |_| async move {
            let endpoint = Endpoint::from_shared(format!("http://{}", addresses[leader])).unwrap();
            let mut client = ClusterClient::new(net::channel(environment.net, &endpoint, PATIENCE));
            let _responses = client.check(v1::CheckRequest { range_id }).await.unwrap();
            sleep(PATIENCE).await;
        });
        cluster.run_until("the status shows an unfinished check", PATIENCE, |cluster| {
            let problems = cluster.node(leader).unwrap().problems();
            problems.iter().any(|problem| problem.contains("is in progress or was interrupted"))
        })
    });
}

#[test]
fn two_replicas_are_compared_with_each_other_and_a_long_list_is_cut() {
    play(|cluster, leader| {
        cluster.kill((leader + 1) % 3);
        let changes: Vec<_> = (0..KEYS).map(|number| (key(number), Missing)).collect();
        tamper(cluster, (leader + 2) % 3, &changes);
        let result = check(cluster, None);
        let [one, other] = &result.differences[..] else { panic!("{result:?}") };
        assert_eq!((one.reference_node_id, other.reference_node_id), (other.node_id, one.node_id));
        for difference in [one, other] {
            let is_intact = difference.replica_id
                == cluster.replica(leader, "default").unwrap().group.replica.0;
            let expected = if is_intact { Extra } else { Missing };
            assert!(difference.records.iter().all(|record| record.change() == expected));
            assert_eq!((difference.records.len(), difference.records_complete), (100, false));
            assert_eq!(difference.records_obstacle, "the search stops at 100 records per range");
        }
        Ok(())
    });
}

/// Enables users, and returns the API key of an administrator of `default` who may read `prefix`.
async fn add_operator(channel: Channel, prefix: Bytes) -> String {
    let mut auth = AuthClient::new(channel);
    let mut change = async |change| {
        auth.change(v1::ChangeUsersRequest { change: Some(change) }).await.unwrap().into_inner().key
    };
    change(UserChange::AddRole("operator".into())).await;
    let none = v1::Permission { keyspace: "default".into(), ..<_>::default() };
    let admin = v1::Permission { admin: true, ..none.clone() };
    for permission in [admin, v1::Permission { read: true, prefix, ..none }] {
        let grant = v1::RolePermission { role: "operator".into(), permission: Some(permission) };
        change(UserChange::Grant(grant)).await;
    }
    let mut token = String::new();
    for (name, role) in [("chief", "root"), ("anna", "operator")] {
        let user = v1::AddUser { name: name.into(), roles: vec![role.into()], ..<_>::default() };
        change(UserChange::AddUser(user)).await;
        token =
            change(UserChange::AddKey(v1::AddKey { user: name.into(), ..<_>::default() })).await;
    }
    change(UserChange::Enabled(true)).await;
    token
}

#[test]
fn keys_are_withheld_from_users_who_may_not_read_them() {
    play(|cluster, leader| {
        let token = ask(cluster, leader, async |_, channel| add_operator(channel, key(7)).await);
        tamper(cluster, (leader + 1) % 3, &[(key(7), Changed), ("secret".into(), Extra)]);
        let result = check(cluster, Some(token));
        let [difference] = &result.differences[..] else { panic!("{result:?}") };
        assert_eq!(listed(difference), [(key(7), Changed)]);
        assert!(!difference.records_complete);
        assert!(difference.records_obstacle.starts_with("1 of 2 records are withheld"));
        // Every user can see the status.
        let status = |cluster: &Cluster| cluster.node(leader).unwrap().problems().join("; ");
        cluster.run_until("the status shows it", PATIENCE, |c| status(c).contains("differs"))?;
        assert!(!format!("{result:?} {}", status(cluster)).contains("secret"));
        Ok(())
    });
}

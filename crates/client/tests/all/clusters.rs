//! Tests of a client whose cluster advertises addresses at which another cluster answers. The mock
//! nodes ignore the cluster that a request names, like nodes of an earlier release.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_client::Error;
use holdfast_model::ClusterId;
use holdfast_wire::cluster_id::NO_CLUSTER;

use crate::mock::{Cluster, Reply};

/// Returns a cluster that advertises the addresses of another one, and that other one.
async fn tunnelled() -> (Cluster, Cluster) {
    let own = Cluster::start(|_, _, _| Reply::Usual).await;
    let other = Cluster::start(|_, _, _| Reply::Usual).await;
    other.map.lock().cluster = ClusterId(8);
    for (node, address) in own.map.lock().nodes.values_mut().zip(&other.endpoints) {
        node.client_address.clone_from(address);
    }
    (own, other)
}

#[tokio::test(start_paused = true)]
async fn requests_go_through_the_endpoints_if_another_cluster_has_the_advertised_addresses() {
    let (own, other) = tunnelled().await;
    own.client().await.put("k", "v").await.unwrap();
    own.client().await.get("k").await.unwrap();
    let written = own.client().await.batch().put("a", "v").put("b", "v").await.unwrap();
    assert!(written.iter().all(Result::is_ok), "{written:?}");
    assert_eq!(*other.log.lock(), []);
    assert_eq!((own.puts().len(), own.gets().len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_request_that_can_reach_only_another_cluster_is_not_sent() {
    let (own, other) = tunnelled().await;
    let client = own.client().await.with_deadline(Duration::from_millis(500)).unwrap();
    let status = client.cluster().status_at(&other.endpoints[0]).await.unwrap_err();
    assert!(status.to_string().contains("belongs to cluster"), "{status}");
    (1..=3).for_each(|node| own.kill(node));
    let put = client.put("k", "v").await;
    assert!(matches!(put, Err(Error::Deadline { .. })), "{put:?}");
    assert!(client.watch("k").start().await.is_err());
    let dropped = client.cluster().patience(Duration::from_millis(300)).drop_keyspace("t").await;
    assert!(matches!(dropped, Err(Error::Deadline { .. })), "{dropped:?}");
    assert_eq!(*other.log.lock(), []);
}

#[tokio::test(start_paused = true)]
async fn every_request_names_the_cluster_and_a_connection_is_verified_once() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    assert_eq!(std::mem::take(&mut *cluster.named.lock()), [None]);
    for _ in 0..10 {
        client.put("k", "v").await.unwrap();
    }
    let mut named = std::mem::take(&mut *cluster.named.lock());
    named.retain(|named| *named != Some(ClusterId(7)));
    // The stream of the map may have connected to a second node by now.
    assert!((1..=2).contains(&named.len()), "{named:?}");
    assert!(named.iter().all(|named| *named == Some(NO_CLUSTER)), "{named:?}");
}

#[tokio::test(start_paused = true)]
async fn a_token_is_not_sent_to_a_node_that_names_another_cluster() {
    let (own, other) = tunnelled().await;
    let client = own.builder().token("secret").connect().await.unwrap();
    client.put("k", "v").await.unwrap();
    assert!(client.keyspace("unknown").get("k").await.is_err(), "all nodes are asked for the map");
    assert!(!other.named.lock().is_empty());
    assert_eq!(other.take_shown(), BTreeSet::new());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_names_its_cluster_only_to_users_is_asked_again_with_the_token() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.builder().token("expired").connect().await.unwrap();
    *cluster.map_refusal.lock() = Some(tonic::Status::unauthenticated("the token has expired"));
    client.put("k", "v").await.unwrap();
    let named = cluster.named.lock().clone();
    let questions = named.iter().filter(|named| **named == Some(NO_CLUSTER)).count();
    assert!(questions >= 2, "{named:?}");
}

#[tokio::test(start_paused = true)]
async fn a_login_goes_to_the_endpoints_before_the_advertised_addresses() {
    let (own, other) = tunnelled().await;
    *other.map_refusal.lock() = Some(tonic::Status::unauthenticated("no token"));
    let client = own.client().await;
    own.named.lock().clear();
    for _ in 0..12 {
        assert!(client.login("anna", "secret").await.is_err(), "mock nodes have no users");
    }
    let named = own.named.lock().clone();
    let requests = named.iter().filter(|named| **named == Some(ClusterId(7))).count();
    assert!(requests >= 12, "{named:?}");
}

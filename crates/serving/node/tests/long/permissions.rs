//! Intervals and leases across ranges, for a user who may access only `a/`.

use holdfast_node::versions::NEWEST;
use holdfast_wire::v1::batch_write_item::Operation as Item;
use holdfast_wire::v1::txn_operation::Operation;
use holdfast_wire::v1::{ErrorCode, LeaseKeepAliveRequest};
use tonic::{Code, Status};

use super::harness::{Running, refused};
use super::messages::{Caller, clear, leased, store, unchanged};
use super::roles::populate;
use super::transacting::quarters;

const HOUR_MS: u64 = 3_600_000;

/// Starts a node, and returns it with the callers `root` and `anna`.
async fn start() -> (Running, Caller, Caller) {
    let node = Running::at_version(NEWEST).await;
    let [root, anna] = populate(&node).await;
    let root = Caller { token: Some(root), ..Caller::new(&node, "default").await };
    let anna = Caller { token: Some(anna), ..Caller::new(&node, "default").await };
    (node, root, anna)
}

/// Renews a lease once, and returns the code of the error.
async fn renew(caller: &Caller, lease_id: u64) -> Option<ErrorCode> {
    let renewal = LeaseKeepAliveRequest { keyspace: caller.keyspace.clone(), lease_id };
    let request = caller.request(futures_util::stream::iter([renewal]));
    let mut responses = caller.leases.clone().keep_alive(request).await.unwrap().into_inner();
    responses.message().await.unwrap().unwrap().error.map(|error| error.code())
}

#[track_caller]
fn assert_denied<T: std::fmt::Debug>(result: Result<T, Status>) {
    refused(&result.unwrap_err(), Code::PermissionDenied, ErrorCode::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_compares_and_replaces_only_intervals_within_its_permissions() {
    let (node, root, anna) = start().await;
    let steps = [clear("a/", "a0")].into_iter().chain(quarters("a/").map(|key| store(&key)));
    assert!(anna.txn([unchanged("a/", "a0", None)], steps).await.unwrap().succeeded);
    // An empty end means no upper bound, and not the one key `a/`.
    for (start, end) in [("a/", "b"), ("a/", ""), ("", "a0"), ("b", "c")] {
        root.txn([unchanged(start, end, None)], []).await.unwrap();
        assert_denied(anna.txn([unchanged(start, end, None)], []).await);
        assert_denied(anna.txn([unchanged(start, end, None)], [store("a/k")]).await);
        assert_denied(anna.txn([], [clear(start, end), store("a/k")]).await);
    }
    assert_eq!(root.read("", "").await.count, 4);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_attaches_only_its_own_keys_to_a_lease() {
    let (node, root, anna) = start().await;
    let lease = anna.grant("a/", HOUR_MS).await;
    for (own, foreign) in quarters("a/").iter().zip(&quarters("b/")) {
        anna.attach(own, lease).await.unwrap();
        assert_denied(anna.attach(foreign, lease).await);
        assert_denied(anna.txn([], [store(own), Operation::Put(leased(foreign, lease))]).await);
        assert_denied(anna.batch([Item::Put(leased(foreign, lease))]).await);
    }
    assert_eq!(anna.keys_of(lease).await.unwrap().unwrap().len(), 4);
    assert_eq!(anna.revoke(lease).await.unwrap(), 4);
    assert_eq!(root.read("", "").await.count, 0);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_with_a_foreign_key_in_any_range_is_closed_to_the_user() {
    let (node, root, anna) = start().await;
    for foreign in quarters("b/") {
        let lease = root.grant("a/", HOUR_MS).await;
        root.attach(&foreign, lease).await.unwrap();
        assert_denied(anna.revoke(lease).await);
        assert_denied(anna.keys_of(lease).await);
        for own in quarters("a/") {
            assert_denied(anna.attach(&own, lease).await);
        }
        assert_eq!(root.revoke(lease).await.unwrap(), 1);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_key_that_has_left_a_lease_no_longer_closes_it() {
    let (node, root, anna) = start().await;
    for foreign in quarters("b/") {
        let mut leases = Vec::new();
        for _ in 0..3 {
            leases.push(anna.grant("a/", HOUR_MS).await);
            root.attach(&foreign, leases[leases.len() - 1]).await.unwrap();
        }
        assert_eq!(renew(&anna, leases[2]).await, Some(ErrorCode::PermissionDenied));
        root.txn([], [store(&foreign)]).await.unwrap();
        assert_eq!(anna.keys_of(leases[0]).await.unwrap().unwrap().len(), 0);
        assert_eq!(anna.revoke(leases[1]).await.unwrap(), 0);
        assert_eq!(renew(&anna, leases[2]).await, None);
        anna.attach("a/k", leases[2]).await.unwrap();
    }
    node.stop().await;
}

//! Leases with keys in other ranges, through gRPC.

use holdfast_node::versions::NEWEST;
use holdfast_testnode::{eventually, race};
use holdfast_wire::v1::batch_write_item::Operation as Item;
use holdfast_wire::v1::txn_operation::Operation;
use holdfast_wire::v1::{self, ErrorCode};
use tonic::Code;

use super::harness::{Running, put, refused};
use super::messages::{Caller, leased, store};
use super::transacting::{Keyspace, bytes, quarters};

const HOUR_MS: u64 = 3_600_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoke_deletes_the_keys_of_all_ranges_that_still_have_the_lease() {
    let node = Running::at_version(NEWEST).await;
    let caller = Caller::new(&node, "default").await;
    let [by_put, by_txn, by_batch, left] = ["a", "b", "c", "d"].map(quarters);
    let (lease, other) = (caller.grant("a", HOUR_MS).await, caller.grant("b", HOUR_MS).await);
    for key in by_put.iter().chain(&left) {
        caller.attach(key, lease).await.unwrap();
    }
    caller.txn([], by_txn.iter().map(|key| Operation::Put(leased(key, lease)))).await.unwrap();
    let items = by_batch.iter().map(|key| Item::Put(leased(key, lease)));
    assert!(caller.batch(items).await.unwrap().iter().all(|result| result.applied));
    for (key, next) in left.iter().zip([0, other, 0, other]) {
        caller.attach(key, next).await.unwrap();
    }
    let mut bound: Vec<_> =
        [by_put, by_txn, by_batch].concat().iter().map(|it| bytes(it)).collect();
    bound.sort();
    assert_eq!(caller.keys_of(lease).await.unwrap(), Some(bound));
    assert_eq!(caller.revoke(lease).await.unwrap(), 12);
    assert_eq!([caller.read("a", "d").await.count, caller.read("d", "e").await.count], [0, 4]);
    assert_eq!(caller.keys_of(lease).await.unwrap(), None);
    assert_eq!(caller.revoke(other).await.unwrap(), 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn put_with_a_remote_lease_responds_like_any_put() {
    let node = Running::at_version(NEWEST).await;
    let caller = Caller::new(&node, "default").await;
    // The keys `a` and `b` are in different ranges.
    let lease_id = caller.grant("a", HOUR_MS).await;
    let request = v1::PutRequest { lease_id, return_previous: true, ..put("b", "v") };
    let condition = Some(v1::Condition { kind: Some(v1::condition::Kind::IfAbsent(true)) });
    let if_absent = v1::PutRequest { condition, ..request.clone() };
    let created = caller.put(if_absent.clone()).await.unwrap();
    let entry = caller.get("b").await.unwrap();
    assert_eq!((entry.lease_id, entry.revision), (lease_id, created.revision));
    assert_eq!((created.version, created.create_revision), (1, entry.revision));
    let failed = caller.put(if_absent).await.unwrap();
    assert_eq!((failed.applied, failed.current.as_ref()), (false, Some(&entry)));
    let replaced = caller.put(request).await.unwrap();
    assert_eq!((replaced.version, replaced.previous), (2, Some(entry)));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_remote_lease_fails_its_transaction_but_only_its_item_of_a_batch() {
    let node = Running::at_version(NEWEST).await;
    let caller = Caller::new(&node, "default").await;
    let unknown = caller.grant("a", HOUR_MS).await + 1;
    let in_txn = caller.txn([], [store("c"), Operation::Put(leased("b", unknown))]).await;
    for error in [in_txn.unwrap_err(), caller.attach("b", unknown).await.unwrap_err()] {
        refused(&error, Code::NotFound, ErrorCode::LeaseNotFound);
    }
    assert_eq!(caller.read("", "").await.count, 0);
    let items = [("b", 0), ("b", unknown), ("c", 0)].map(|(key, id)| Item::Put(leased(key, id)));
    let applied: Vec<_> = caller.batch(items).await.unwrap().iter().map(|it| it.applied).collect();
    assert_eq!(applied, [true, false, true]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_lease_deletes_its_keys_in_all_ranges() {
    let start = async || Running::at_version(NEWEST).await;
    race(start, async |node, scale| {
        let caller = Caller::new(node, "default").await;
        let lease = caller.grant("a", 1_000 * scale).await;
        caller.txn([], quarters("k").map(|key| Operation::Put(leased(&key, lease)))).await.ok()?;
        eventually("the keys are deleted", || async { caller.read("", "").await.count == 0 }).await;
        Some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_keeps_its_keys_through_splits() {
    let node = Running::at_version(NEWEST).await;
    let space = Keyspace::create(&node, "growing", 1).await;
    let caller = Caller::new(&node, space.name).await;
    let lease = caller.grant("a", HOUR_MS).await;
    for key in quarters("k") {
        caller.attach(&key, lease).await.unwrap();
    }
    space.split_into(4).await;
    assert_eq!(caller.revoke(lease).await.unwrap(), 4);
    assert_eq!(caller.read("", "").await.count, 0);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_at_version_6_explains_why_a_key_cannot_join_a_remote_lease() {
    let node = Running::at_version(6).await;
    let caller = Caller::new(&node, "default").await;
    let lease = caller.grant("a", HOUR_MS).await;
    let in_txn = caller.txn([], [store("a"), Operation::Put(leased("b", lease))]).await;
    for error in [in_txn.unwrap_err(), caller.attach("b", lease).await.unwrap_err()] {
        let info = refused(&error, Code::NotFound, ErrorCode::LeaseNotFound);
        assert!(info.message.contains("{tag}"), "{error}");
    }
    caller.attach("{a}b", lease).await.unwrap();
    assert_eq!(caller.revoke(lease).await.unwrap(), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn untagged_keys_in_the_range_of_their_lease_count_once() {
    let node = Running::at_version(NEWEST).await;
    let caller = Caller::new(&node, "default").await;
    let lease = caller.grant("a", HOUR_MS).await;
    let puts = (0..40).map(|number| Operation::Put(leased(&format!("k/{number}"), lease)));
    caller.txn([], puts).await.unwrap();
    assert_eq!(caller.revoke(lease).await.unwrap(), 40);
    node.stop().await;
}

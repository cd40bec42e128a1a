//! Transactions that compare or replace an interval, through gRPC.

use holdfast_node::versions::NEWEST;
use holdfast_wire::v1::compare::Operator;
use holdfast_wire::v1::txn_operation::Operation;
use holdfast_wire::v1::{self, ErrorCode};
use tonic::Code;

use super::harness::{Running, refused};
use super::messages::{Caller, clear, store, txn, unchanged};
use super::transacting::{Keyspace, bytes, quarters};

/// Returns callers for a keyspace of one range, and for one of eight.
async fn callers(node: &Running) -> [Caller; 2] {
    Keyspace::create(node, "one", 1).await;
    [Caller::new(node, "one").await, Caller::new(node, "default").await]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn digest_of_a_read_holds_until_a_key_of_the_interval_changes() {
    let node = Running::at_version(NEWEST).await;
    let [a, b, c, d] = &quarters("k");
    for caller in callers(&node).await {
        let create = || caller.txn([unchanged("k", "l", None)], [store(a), store(b), store(c)]);
        assert!(create().await.unwrap().succeeded && !create().await.unwrap().succeeded);
        let delete = Operation::Delete(v1::TxnDelete { key: bytes(c), ..<_>::default() });
        for change in [store(d), store(b), delete] {
            let compare = unchanged("k", "l", caller.read("k", "l").await.digest);
            for is_unchanged in [true, false] {
                let before = caller.get("outside").await;
                for steps in [vec![], vec![store("outside")]] {
                    let ran = caller.txn([compare.clone()], steps).await.unwrap();
                    assert_eq!(ran.succeeded, is_unchanged, "{} {change:?}", caller.keyspace);
                }
                assert_eq!(caller.get("outside").await != before, is_unchanged);
                caller.txn([], [change.clone()]).await.unwrap();
            }
        }
        let all = caller.read("", "").await.digest;
        assert_eq!(all.unwrap().count, 4);
        assert!(caller.txn([unchanged("", "", all)], [store(a)]).await.unwrap().succeeded);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_of_a_failed_compare_fails_again_although_it_would_hold_now() {
    let node = Running::at_version(NEWEST).await;
    let [a, _, c, d] = &quarters("k");
    for caller in callers(&node).await {
        let name = if caller.keyspace == "one" { "one" } else { "default" };
        let space = Keyspace { node: &node, name };
        caller.attach(c, 0).await.unwrap();
        for key in ["k", a] {
            space.open(1, key).await.unwrap();
        }
        let session = Some(v1::SessionTag { client_id: vec![1; 16].into(), seq: 1, watermark: 1 });
        let current = Operation::Get(v1::TxnGet { key: bytes(c), ..<_>::default() });
        let failure = txn([], [current]).success;
        let request = txn([unchanged("k", "l", None)], [store(a), store(d)]);
        let request = v1::TxnRequest { failure, session, ..request };
        let first = caller.send(request.clone()).await.unwrap();
        assert!(!first.succeeded && first.results[0].count == 1, "{first:?}");
        caller.txn([], [clear("k", "l")]).await.unwrap();
        let again = caller.send(request).await.unwrap();
        assert_eq!((again.succeeded, again.results), (false, first.results));
        assert_eq!(caller.read("k", "l").await.count, 0);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_replaces_a_prefix() {
    let node = Running::at_version(NEWEST).await;
    let [a, b, c, d] = &quarters("k");
    for caller in callers(&node).await {
        caller.txn([], [store(a), store(b), store(c), store("l")]).await.unwrap();
        let ran = caller.txn([], [clear("k", "l"), store(b), store(d)]).await.unwrap();
        assert_eq!(ran.results[0].count, 2);
        let mut versions = Vec::new();
        for key in [a, b, c, d, "l"] {
            versions.push(caller.get(key).await.map(|entry| entry.version));
        }
        assert_eq!(versions, [None, Some(2), None, Some(1), Some(1)]);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_compares_and_replacements_change_nothing() {
    let node = Running::at_version(NEWEST).await;
    let comparing = |compare| txn([compare], [store("k")]);
    let with = |operator: Operator| {
        comparing(v1::Compare { operator: operator.into(), ..unchanged("k", "l", None) })
    };
    let too_many = Some(v1::KeysDigest { count: 100_001, sum: 0 });
    let get = Operation::Get(v1::TxnGet { key: "k".into(), ..<_>::default() });
    let twice = (ErrorCode::DuplicateKey, "the same key more than once");
    let cases = [
        (with(Operator::NotEqual), (ErrorCode::Invalid, "can only be compared with equal")),
        (with(Operator::Unspecified), (ErrorCode::Invalid, "operator")),
        (comparing(unchanged("k", "l", too_many)), (ErrorCode::TooLarge, "compared intervals")),
        (txn([], [store("k"), clear("k", "l")]), twice),
        (txn([], [clear("k", "l"), get, store("k")]), twice),
    ];
    for caller in callers(&node).await {
        for (request, (code, text)) in cases.clone() {
            let error = caller.send(request).await.unwrap_err();
            assert!(refused(&error, Code::InvalidArgument, code).message.contains(text), "{error}");
        }
        assert_eq!(caller.get("k").await, None);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_at_version_6_refuses_to_compare_or_replace_an_interval() {
    let node = Running::at_version(6).await;
    for caller in callers(&node).await {
        for (request, what) in [
            (txn([unchanged("k", "l", None)], []), "comparing"),
            (txn([unchanged("k", "l", None)], [store("k")]), "comparing"),
            (txn([], [clear("k", "l"), store("k")]), "replacing"),
        ] {
            let error = caller.send(request).await.unwrap_err();
            let info = refused(&error, Code::FailedPrecondition, ErrorCode::FailedPrecondition);
            let text = format!("{what} an interval requires cluster version 7: finish the upgrade");
            assert!(info.message.starts_with(&text), "{error}");
        }
        assert_eq!(
            caller.txn([], [clear("k", "l"), store("l")]).await.unwrap().results[0].count,
            0
        );
    }
    node.stop().await;
}

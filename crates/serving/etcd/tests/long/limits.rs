//! Requests that etcd serves and this node cannot: the error names the cause.

use holdfast_wire::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_wire::etcd::etcdserverpb::request_op::Request as Step;
use holdfast_wire::etcd::etcdserverpb::{HashKvRequest, HashRequest, RequestOp, TxnRequest};
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::v1::{CreateKeyspaceRequest, KeyspaceKind};
use tonic::{Code, Request};

use super::harness::{PATIENCE, Running, put_request, soon};

fn nested(depth: usize) -> TxnRequest {
    let step = match depth {
        1 => Step::RequestPut(put_request("k", "v")),
        _ => Step::RequestTxn(nested(depth - 1)),
    };
    TxnRequest { success: vec![RequestOp { request: Some(step) }], ..Default::default() }
}

fn in_keyspace<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(PATIENCE);
    request.metadata_mut().insert("holdfast-keyspace", "lone".parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_that_is_nested_too_deeply_is_told_the_limit() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    assert!(soon(kv.txn(nested(32))).await.unwrap().into_inner().succeeded);
    for (depth, text) in [
        (33, "nested 33 levels deep, which exceeds the limit of 32"),
        (40, "nested 40 levels deep, which exceeds the limit of 32"),
        (60, "recursion limit"),
    ] {
        let refused = soon(kv.txn(nested(depth))).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(refused.message().contains(text), "{refused:?}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hash_at_a_node_without_a_replica_does_not_blame_the_leader() {
    let nodes = Running::several(&[&[], &[], &[]]).await;
    let create = CreateKeyspaceRequest {
        name: "lone".into(),
        replication_factor: 1,
        kind: KeyspaceKind::Etcd.into(),
        ..Default::default()
    };
    let mut cluster = ClusterClient::new(nodes[0].channel().await);
    cluster.create_keyspace(in_keyspace(create)).await.unwrap();
    let mut refusals = Vec::new();
    for node in &nodes {
        let mut client = MaintenanceClient::new(node.channel().await);
        refusals.extend(client.hash_kv(in_keyspace(HashKvRequest::default())).await.err());
        refusals.extend(client.hash(in_keyspace(HashRequest {})).await.err());
    }
    assert_eq!(refusals.len(), 4, "{refusals:?}");
    for refused in refusals {
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused:?}");
        assert!(refused.message().contains("no replica of keyspace \"lone\""), "{refused:?}");
    }
    for node in nodes {
        node.stop().await;
    }
}

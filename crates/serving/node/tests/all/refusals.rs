//! Bad input gets a clear error and changes nothing. The end-to-end tests cover further cases.

use bytes::Bytes;
use holdfast_wire::v1::{self, ErrorCode};
use tonic::Code;

use super::harness::{Running, get, put, raw_call, refused};

const MIB: usize = 1024 * 1024;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_over_the_limit_is_refused_with_the_limit() {
    let running = Running::single().await;
    let error = running.kv().await.put(put("k", vec![7; 17 * MIB])).await.unwrap_err();
    let info = refused(&error, Code::InvalidArgument, ErrorCode::TooLarge);
    assert_eq!(info.bound, 16 * MIB as u64);
    assert!(!running.kv().await.get(get("k")).await.unwrap().into_inner().found);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bytes_that_are_no_message_are_refused_as_malformed() {
    let running = Running::single().await;
    for method in ["/holdfast.v1.Kv/Put", "/holdfast.v1.Lease/Grant", "/holdfast.v1.Cluster/Map"] {
        let body = Bytes::from_static(&[0xff, 0xff, 0xff, 0x01]);
        let error = raw_call(running.channel().await, method, body).await.unwrap_err();
        refused(&error, Code::InvalidArgument, ErrorCode::Malformed);
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_conditions_and_empty_batches_are_refused_before_anything_is_proposed() {
    let running = Running::single().await;
    let mut kv = running.kv().await;
    let before = kv.put(put("k", "v")).await.unwrap().into_inner().revision;
    for kind in [None, Some(v1::condition::Kind::IfRevision(0))] {
        let request = v1::PutRequest { condition: Some(v1::Condition { kind }), ..put("k", "x") };
        let error = kv.put(request).await.unwrap_err();
        refused(&error, Code::InvalidArgument, ErrorCode::Invalid);
    }
    let error = kv.batch_write(v1::BatchWriteRequest::default()).await.unwrap_err();
    refused(&error, Code::InvalidArgument, ErrorCode::Invalid);
    let after = kv.put(put("k", "v")).await.unwrap().into_inner().revision;
    assert_eq!(after, before + 1);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_cluster_says_that_it_is_not_ready() {
    let running = Running::empty().await;
    let error = running.kv().await.get(get("k")).await.unwrap_err();
    refused(&error, Code::Unavailable, ErrorCode::NotReady);
    let mut cluster = v1::cluster_client::ClusterClient::new(running.channel().await);
    let error = cluster.map(v1::MapRequest::default()).await.unwrap_err();
    refused(&error, Code::Unavailable, ErrorCode::NotReady);
    let status = cluster.status(v1::StatusRequest::default()).await.unwrap().into_inner();
    assert_eq!(status.state, "empty");
    running.stop().await;
}

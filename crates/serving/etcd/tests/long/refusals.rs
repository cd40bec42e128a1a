//! Refusals, in etcd's words.

use holdfast_wire::etcd::etcdserverpb::PutRequest;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use super::harness::{Kv, Running, one, put_request, soon};

async fn refused(kv: &mut Kv, request: PutRequest) -> Status {
    soon(kv.put(request)).await.unwrap_err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_and_messages_are_held_to_their_length() {
    let running = Running::start_with(&["etcd.request_bytes_max=65536"]).await;
    let mut kv = running.kv().await;
    assert!(soon(kv.put(put_request("a", &"x".repeat(60_000)))).await.is_ok());
    let status = refused(&mut kv, put_request("a", &"x".repeat(66_000))).await;
    assert_eq!(status.code(), Code::InvalidArgument);
    assert_eq!(status.message(), "etcdserver: request is too large");
    let limit = 65_536 + 512 * 1_024;
    let status = refused(&mut kv, put_request("a", &"x".repeat(limit))).await;
    assert_eq!(status.code(), Code::ResourceExhausted);
    let text = format!("grpc: received message larger than max ({} vs. {limit})", limit + 7);
    assert_eq!(status.message(), text);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_that_wants_a_leader_is_served_while_there_is_one() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    let mut request = Request::new(one("a"));
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    assert!(soon(kv.range(request)).await.is_ok());
    running.stop().await;
}

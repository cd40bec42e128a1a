//! Requests that name the cluster which they are meant for.

use holdfast_model::ClusterId;
use holdfast_wire::cluster_id::{self, KEY};
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::v1::kv_client::KvClient;
use holdfast_wire::v1::{self, ErrorCode};
use tonic::{Code, Request};

use super::harness::Running;

fn naming<T>(cluster: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(KEY, cluster.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_for_another_cluster_is_refused_and_changes_nothing() {
    let running = Running::single().await;
    let own = running.node.gateway().known_map().cluster;
    let other = ClusterId(own.0 ^ 1).to_string();
    let mut kv = KvClient::new(running.channel().await);
    let mut cluster = ClusterClient::new(running.channel().await);
    let put = || v1::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
    let create = v1::CreateKeyspaceRequest { name: "t".into(), ..Default::default() };
    for refusal in [
        kv.put(naming(&other, put())).await.unwrap_err(),
        kv.scan(naming(&other, v1::ScanRequest::default())).await.unwrap_err(),
        cluster.create_keyspace(naming(&other, create)).await.unwrap_err(),
    ] {
        assert_eq!(cluster_id::of_refusal(&refusal), Some(own), "{refusal}");
        assert_eq!(holdfast_wire::error_info(&refusal).unwrap().code(), ErrorCode::NotHere);
    }
    assert_eq!(kv.put(naming("7", put())).await.unwrap_err().code(), Code::InvalidArgument);
    let get = || v1::GetRequest { key: "k".into(), ..Default::default() };
    assert!(!kv.get(get()).await.unwrap().into_inner().found);
    kv.put(naming(&own.to_string(), put())).await.unwrap();
    assert!(kv.get(get()).await.unwrap().into_inner().found);
    running.stop().await;
}

// The node could bootstrap another cluster while such a request waits for its range.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_cluster_refuses_data_requests_for_any_cluster_before_reading_them() {
    let running = Running::empty().await;
    let named = ClusterId(7).to_string();
    let mut kv = KvClient::new(running.channel().await);
    // A stream without a message is otherwise accepted, and served once there is a cluster.
    let refusal = kv.watch(naming(&named, futures_util::stream::pending())).await.unwrap_err();
    assert_eq!(holdfast_wire::error_info(&refusal).unwrap().code(), ErrorCode::NotReady);
    let mut cluster = ClusterClient::new(running.channel().await);
    cluster.status(naming(&named, v1::StatusRequest::default())).await.unwrap();
    running.stop().await;
}

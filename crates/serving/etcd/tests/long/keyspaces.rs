//! Keyspaces: each is an etcd of its own, and accepts nothing that an etcd does not have.

use std::time::Duration;

use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::etcd::etcdserverpb::MemberListRequest;
use holdfast_wire::etcd::etcdserverpb::cluster_client::ClusterClient;
use holdfast_wire::v1;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request};

use super::harness::{CLIENT_PORT, PATIENCE, Running, all, keys, put, put_request, range, soon};

pub async fn create(running: &Running, name: &str) {
    let mut cluster = v1::cluster_client::ClusterClient::new(running.channel().await);
    let (name, kind) = (name.to_owned(), v1::KeyspaceKind::Etcd.into());
    let request = v1::CreateKeyspaceRequest { name, kind, ..Default::default() };
    let created = soon(cluster.create_keyspace(request)).await.unwrap().into_inner();
    let keyspace = created.keyspace.unwrap();
    assert_eq!((keyspace.ranges, keyspace.kind()), (1, v1::KeyspaceKind::Etcd));
}

/// Returns a request that names its keyspace.
pub fn within<T>(keyspace: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let keyspace: MetadataValue<_> = keyspace.parse().unwrap();
    request.metadata_mut().insert("holdfast-keyspace", keyspace);
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_names_its_keyspace_and_each_is_a_cluster_of_its_own() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    create(&running, "other").await;
    let here = put(&mut kv, "a", "1").await.header.unwrap();
    let there = soon(kv.put(within("other", put_request("b", "2")))).await.unwrap().into_inner();
    let there = there.header.unwrap();
    assert_eq!((here.revision, there.revision), (2, 2));
    assert_ne!(here.cluster_id, there.cluster_id);
    let found = soon(kv.range(within("other", all()))).await.unwrap().into_inner();
    assert_eq!(keys(&found), ["b"]);
    assert_eq!(keys(&range(&mut kv, all()).await), ["a"]);
    let native = soon(kv.put(within("default", put_request("a", "1")))).await.unwrap_err();
    assert_eq!(native.code(), Code::FailedPrecondition);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_has_a_keyspace_of_its_own() {
    let set = "etcd.listen=[{ address = 'HOST:17521', keyspace = 'other' }]";
    let running = Running::start_with(&[set]).await;
    create(&running, "other").await;
    let mut there = super::harness::Kv::new(running.channel_at(17_521).await);
    put(&mut there, "b", "2").await;
    let mut here = running.kv().await;
    assert!(range(&mut here, all()).await.kvs.is_empty());
    let found = soon(here.range(within("other", all()))).await.unwrap().into_inner();
    assert_eq!(keys(&found), ["b"]);
    running.stop().await;
}

/// Returns the addresses that the list of members gives to a client of a port.
async fn members(running: &Running, port: u16) -> Vec<String> {
    let mut cluster = ClusterClient::new(running.channel_at(port).await);
    let listed = soon(cluster.member_list(MemberListRequest { linearizable: true })).await.unwrap();
    listed.into_inner().members.into_iter().flat_map(|member| member.client_ur_ls).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_members_are_named_by_the_ports_that_serve_the_keyspace_of_the_asked_one() {
    let set = |port: u16, keyspace: &str| {
        format!("etcd.listen=[{{ address = 'HOST:{port}', keyspace = '{keyspace}' }}]")
    };
    let sets = [set(17_521, "other"), set(17_522, "other"), set(17_523, "third")];
    let sets = sets.each_ref().map(|set| [set.as_str()]);
    let nodes = Running::several(&sets.each_ref().map(|set| set.as_slice())).await;
    create(&nodes[0], "other").await;
    let url = |node: usize, port| format!("http://{}", nodes[node].address(port));
    // The last node has no port for the keyspace; the one that answers certainly has.
    let expected = [url(0, 17_521), url(1, 17_522), url(0, 17_521)];
    let deadline = Deadline::after(PATIENCE);
    let mut told = members(&nodes[0], 17_521).await;
    while told != expected {
        assert!(!deadline.has_passed(), "{told:?} instead of {expected:?}");
        sleep(Duration::from_millis(50)).await;
        told = members(&nodes[0], 17_521).await;
    }
    let main = [0, 1, 2].map(|node| url(node, CLIENT_PORT));
    assert_eq!(members(&nodes[0], CLIENT_PORT).await, main);
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_keyspace_of_etcds_kind_takes_neither_ttls_nor_native_locks() {
    let running = Running::start().await;
    let mut native = v1::kv_client::KvClient::new(running.channel().await);
    let put = v1::PutRequest {
        keyspace: "etcd".into(),
        key: "a".into(),
        value: "1".into(),
        ..Default::default()
    };
    let with_ttl = v1::PutRequest { ttl_ms: Some(5_000), ..put.clone() };
    let status = soon(native.put(with_ttl)).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}");
    assert!(soon(native.put(put)).await.is_ok());
    let mut locks = v1::lock_client::LockClient::new(running.channel().await);
    let acquire = v1::LockAcquireRequest {
        keyspace: "etcd".into(),
        name: "l".into(),
        owner: "sixteen bytes id".into(),
        ttl_ms: 5_000,
        ..Default::default()
    };
    let status = soon(locks.acquire(acquire)).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}");
    let found = range(&mut running.kv().await, all()).await;
    assert_eq!((keys(&found), found.header.unwrap().revision), (vec!["a".to_owned()], 2));
    running.stop().await;
}

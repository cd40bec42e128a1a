//! A node has a replica that is not a member of its range, or not any more.

use std::time::Duration;

use holdfast_model::NodeId;
use holdfast_wire::v1::{self, cluster_client::ClusterClient};

use super::cluster::three;
use super::harness::{Running, get, put};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_asks_others_for_what_its_own_replica_is_no_member_of() {
    let (_turn, nodes) = three().await;
    let create = v1::CreateKeyspaceRequest {
        name: "thin".into(),
        ranges: 1,
        replication_factor: 1,
        ..Default::default()
    };
    ClusterClient::new(nodes[0].channel().await).create_keyspace(create).await.unwrap();
    let range = nodes[0].node.map().load().ranges_of("thin").unwrap()[0].clone();
    let id = |node: &Running| NodeId(node.node.status().node_id);
    let holder = nodes.iter().find(|node| id(node) == range.replicas[0].node).unwrap();
    let other = nodes.iter().find(|node| id(node) != range.replicas[0].node).unwrap();
    let write = v1::PutRequest { keyspace: "thin".into(), ..put("k", "x") };
    holder.kv().await.put(write).await.unwrap();
    let mut descriptor = holder.node.registry().hosted()[&range.id].descriptor.clone();
    let outsider = v1::Replica { id: 5_000, node_id: id(other).0, voter: false };
    (descriptor.replica_id, descriptor.node_id) = (outsider.id, outsider.node_id);
    descriptor.founder = false;
    descriptor.range.as_mut().unwrap().replicas.push(outsider);
    other.node.registry().create(vec![descriptor]).await.unwrap();
    assert!(other.node.registry().replica(range.id).is_some());
    let mut request = tonic::Request::new(v1::GetRequest { keyspace: "thin".into(), ..get("k") });
    request.set_timeout(Duration::from_secs(60));
    let answer = other.kv().await.get(request).await.unwrap().into_inner();
    assert_eq!(answer.entry.unwrap().value, "x");
    for node in nodes {
        node.stop().await;
    }
}

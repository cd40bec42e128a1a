//! Empty nodes that know a member of a cluster.

use holdfast_model::NodeId;
use holdfast_testnode::eventually;

use super::harness::{Running, get, put};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_joins_the_cluster_of_its_seed_once_and_as_a_new_one_if_its_data_is_lost() {
    let first = Running::single().await;
    first.kv().await.put(put("k", "v")).await.unwrap();
    let is_known = async |id: u64| {
        eventually("the map has the node", || async {
            first.node.map().load().nodes.contains_key(&NodeId(id))
        })
        .await;
    };
    let joined = first.joined().await;
    joined.ready().await;
    assert_eq!(joined.node.status().node_id, 2);
    is_known(2).await;
    let joined = joined.stopped().await.start(false).await;
    joined.ready().await;
    assert_eq!(joined.node.status().node_id, 2);
    let joined = joined.wiped().await;
    joined.ready().await;
    assert_eq!(joined.node.status().node_id, 3);
    is_known(3).await;
    assert!(joined.kv().await.get(get("k")).await.unwrap().into_inner().found);
    joined.stop().await;
    first.stop().await;
}

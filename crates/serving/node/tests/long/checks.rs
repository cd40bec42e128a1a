//! Comparisons of the replicas of a range.

use holdfast_gateway::api::Write;
use holdfast_kv::command::{Operation, Put};
use holdfast_model::{RangeId, SYSTEM_KEYSPACE};
use holdfast_testnode::eventually;
use holdfast_wire::system::v1::DivergenceRecord;
use holdfast_wire::v1::{self, cluster_client::ClusterClient};
use prost::Message;

use super::harness::Running;
use super::moves::{call, read};

/// Has the node that leads a range compare its replicas; `None` if none leads it just now.
pub async fn check(nodes: &[Running], range: RangeId) -> Option<v1::CheckResult> {
    let leads = |node: &&Running| node.node.registry().hosted()[&range].leads();
    let mut cluster = ClusterClient::new(nodes.iter().find(leads)?.channel().await);
    let request = v1::CheckRequest { range_id: range.0 };
    let mut answers = cluster.check(request).await.ok()?.into_inner();
    while let Some(answer) = answers.message().await.ok()? {
        if answer.result.is_some() {
            return answer.result;
        }
    }
    None
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_difference_is_forgotten_once_the_range_has_a_single_replica() {
    let (nodes, range) = ([Running::single().await], RangeId(1));
    let key = format!("sys/divergences/{:020}", range.0);
    let record = DivergenceRecord { replica_ids: vec![7_777], ..Default::default() };
    let value = record.encode_to_vec().into();
    let put = Put { key: key.clone().into(), value, ..Put::default() };
    let (keyspace, operation) = (SYSTEM_KEYSPACE.into(), Operation::Put(put));
    let write = Write { keyspace, operation, session: None };
    nodes[0].node.gateway().write(&call(), write).await.unwrap();
    eventually("the record has gone", || async {
        let is_alone = check(&nodes, range).await.is_some_and(|result| result.replicas == 1);
        is_alone && read(&nodes[0], key.clone()).await.is_none()
    })
    .await;
    for node in nodes {
        node.stop().await;
    }
}

//! Replicas that move to other nodes as range 0 says.

use std::time::Duration;

use bytes::Bytes;
use holdfast_gateway::api::{CallContext, Get, Write};
use holdfast_gateway::auth::Identity;
use holdfast_kv::command::{Operation, Put, Txn, TxnOperation, TxnStep};
use holdfast_model::{ReplicaRole, SYSTEM_KEYSPACE};
use holdfast_runtime::Deadline;
use holdfast_testnode::eventually;
use holdfast_wire::system::v1::{MoveRecord, ReplicaRecord, move_record, replica_record};
use holdfast_wire::v1::{self, cluster_client::ClusterClient};
use prost::Message;

use super::cluster::cluster_of;
use super::harness::{Running, get, put};

const NEWCOMER: u64 = 5_000;

pub fn call() -> CallContext {
    let deadline = Deadline::after(Duration::from_secs(20));
    CallContext { identity: Identity::system(), deadline, direct: false }
}

fn replica_key(id: u64) -> String {
    format!("sys/replicas/{id:020}")
}

/// Writes a planned move with the record of its newcomer, as the leader of range 0 does.
async fn plan(node: &Running, range: u64, planned: &MoveRecord) {
    let newcomer = ReplicaRecord {
        range_id: range,
        node_id: planned.add[0].node_id,
        state: replica_record::State::Active.into(),
        planned_on: Some(planned.planned_on),
        ..ReplicaRecord::default()
    };
    let store = |key: String, value: Vec<u8>| {
        let put = Put { key: key.into(), value: value.into(), ..Put::default() };
        TxnStep { operation: Some(TxnOperation::Put(put)) }
    };
    let success = vec![
        store(replica_key(NEWCOMER), newcomer.encode_to_vec()),
        store(format!("sys/moves/{range:020}"), planned.encode_to_vec()),
    ];
    let write = Write {
        keyspace: SYSTEM_KEYSPACE.into(),
        operation: Operation::Txn(Txn { success, ..Txn::default() }),
        session: None,
    };
    node.node.gateway().write(&call(), write).await.unwrap();
}

/// Reads a value of range 0.
pub async fn read(node: &Running, key: String) -> Option<Bytes> {
    let get = Get { keyspace: SYSTEM_KEYSPACE.into(), key: key.into(), ..Get::default() };
    let found = node.node.gateway().get(&call(), get).await.unwrap();
    found.value.entry.map(|entry| entry.value)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_moves_as_planned_and_the_newcomer_can_lead() {
    let (_turn, nodes) = cluster_of(4).await;
    let mut cluster = ClusterClient::new(nodes[0].channel().await);
    let keyspace = || "moving".to_owned();
    let create = v1::CreateKeyspaceRequest {
        name: keyspace(),
        ranges: 1,
        replication_factor: 3,
        ..Default::default()
    };
    cluster.create_keyspace(create).await.unwrap();
    let stored = v1::PutRequest { keyspace: keyspace(), ..put("k", "v") };
    let written = nodes[0].kv().await.put(stored).await.unwrap().into_inner();
    let range = nodes[0].node.map().load().ranges_of("moving").unwrap()[0].clone();
    let replica = |node: &Running| node.node.registry().replica(range.id);
    let target = nodes.iter().find(|node| replica(node).is_none()).expect("three of four host it");
    let target = target.node.status().node_id;
    let positions = nodes.iter().filter_map(|node| replica(node)?.membership().position);
    let position = positions.max().expect("it has members").index;
    // As a rule this one leads, and has to hand over first.
    let leaving = range.replicas[0].id;
    let planned = MoveRecord {
        add: vec![v1::Replica { id: NEWCOMER, node_id: target, voter: false }],
        remove_replica_ids: vec![leaving.0],
        planned_on: position.0,
        cause: move_record::Cause::Balance.into(),
        since_ms: 0,
    };
    plan(&nodes[0], range.id.0, &planned).await;
    eventually("the newcomer votes and the other one has gone", || async {
        let map = nodes[0].node.map().load();
        let replicas = &map.ranges[&range.id].replicas;
        let votes = |id: u64| replicas.iter().any(|r| r.id.0 == id && r.role == ReplicaRole::Voter);
        replicas.len() == 3 && votes(NEWCOMER) && !votes(leaving.0)
    })
    .await;
    eventually("the move has ended", || async {
        read(&nodes[0], format!("sys/moves/{:020}", range.id.0)).await.is_none()
    })
    .await;
    eventually("there is evidence against the removed replica, or it is destroyed", || async {
        let record = read(&nodes[0], replica_key(leaving.0)).await;
        record.is_none_or(|record| ReplicaRecord::decode(record).unwrap().removed_at.is_some())
    })
    .await;
    let left = nodes.iter().find(|node| node.node.status().node_id == range.replicas[0].node.0);
    let left = left.expect("it is one of the nodes");
    eventually("the removed replica is destroyed", || async { replica(left).is_none() }).await;
    let shown = left.node.registry().take_last_point(range.id);
    let shown = shown.expect("its clients have read there");
    assert!(shown.revision.0 >= written.revision, "{shown:?}");
    eventually("the newcomer leads", || {
        let mut cluster = cluster.clone();
        let transfer = v1::TransferLeaderRequest { range_id: range.id.0, to_node_id: target };
        async move {
            let answer = cluster.transfer_leader(transfer).await;
            answer.is_ok_and(|answer| answer.into_inner().leader_node_id == target)
        }
    })
    .await;
    for node in &nodes {
        let request = v1::GetRequest { keyspace: keyspace(), ..get("k") };
        assert!(node.kv().await.get(request).await.unwrap().into_inner().found);
    }
    for node in nodes {
        node.stop().await;
    }
}

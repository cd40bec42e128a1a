//! Totals of all engines of a node.

use std::time::Duration;

use holdfast_testnode::eventually;
use holdfast_wire::v1;
use holdfast_wire::v1::cluster_client::ClusterClient;

use super::harness::{Running, put};

const KEYSPACE: &str = "gone";

fn patient<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(Duration::from_secs(60));
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counters_of_engines_do_not_fall_when_a_keyspace_is_dropped() {
    let running = Running::single().await;
    let registry = running.node.registry();
    let mut cluster = ClusterClient::new(running.channel().await);
    let name = || KEYSPACE.to_owned();
    let create = v1::CreateKeyspaceRequest { name: name(), ranges: 1, ..Default::default() };
    cluster.create_keyspace(patient(create)).await.unwrap();
    let put = v1::PutRequest { keyspace: name(), ..put("k", "v") };
    running.kv().await.put(put).await.unwrap();
    let engine = || {
        let hosted = registry.hosted();
        let its = hosted.values().find(|hosted| hosted.descriptor.keyspace == KEYSPACE)?;
        Some(its.engine.clone())
    };
    engine().unwrap().seal();
    let is_flushed = || async { engine().is_some_and(|engine| engine.stats().flushes > 0) };
    eventually("its engine is flushed", is_flushed).await;
    let before = registry.engine_totals().stats.flushes;
    cluster
        .drop_keyspace(patient(v1::DropKeyspaceRequest { name: name(), force: false, id: 0 }))
        .await
        .unwrap();
    eventually("its replica is gone", || async { engine().is_none() }).await;
    let after = registry.engine_totals().stats.flushes;
    assert!(after >= before, "{before} flushes became {after}");
    running.stop().await;
}

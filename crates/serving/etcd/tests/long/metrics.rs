//! Scrapes of a keyspace that no client uses.

use std::cell::Cell;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use holdfast_etcd::{HttpEndpoints, Options};
use holdfast_testnode::eventually;
use tower_service::Service;

use super::harness::Running;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_sleeps_while_it_is_scraped_and_reports_its_leader() {
    let sets = &["raft.awake_ranges=0"];
    let nodes = Running::several(&[sets, sets, sets]).await;
    for Running { node, .. } in &nodes {
        let pages = HttpEndpoints::new(&Options::default());
        pages.set_running(node.gateway());
        let range = node.map().load().lookup("etcd", 0).unwrap().id;
        let in_a_row = Cell::new(0);
        eventually("ten scrapes of a sleeping range with a leader", || async {
            let request = Request::get("/metrics/etcd").body(Body::empty()).unwrap();
            let page = pages.router().call(request).await.unwrap().into_body();
            let page = to_bytes(page, 1 << 20).await.unwrap();
            let is_led = String::from_utf8_lossy(&page).contains("has_leader{keyspace=\"etcd\"} 1");
            let sleeps =
                node.registry().replica(range).is_some_and(|replica| replica.is_quiescent());
            in_a_row.set(if is_led && sleeps { in_a_row.get() + 1 } else { 0 });
            in_a_row.get() == 10
        })
        .await;
    }
    for node in nodes {
        node.stop().await;
    }
}

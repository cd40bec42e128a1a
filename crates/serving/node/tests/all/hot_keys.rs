//! The keys with the most calls, as a node reports them.

use std::time::Duration;

use holdfast_runtime::Deadline;
use holdfast_wire::v1::{self, cluster_client::ClusterClient};

use super::harness::{Running, get};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_is_reported_while_it_gets_many_calls_and_not_before() {
    let running = Running::single().await;
    let mut kv = running.kv().await;
    let mut cluster = ClusterClient::new(running.channel().await);
    let idle = cluster.hot_keys(v1::HotKeysRequest::default()).await.unwrap().into_inner();
    assert!(idle.node_id == 1 && idle.keys.is_empty(), "{idle:?}");
    let deadline = Deadline::after(Duration::from_secs(60));
    let (key, ranges) = loop {
        let mut header = None;
        for _ in 0..500 {
            header = kv.get(get("hot")).await.unwrap().into_inner().header;
        }
        let mut answer =
            cluster.hot_keys(v1::HotKeysRequest::default()).await.unwrap().into_inner();
        if let Some(key) = answer.keys.pop() {
            assert_eq!(key.range_id, header.unwrap().range_id);
            break (key, answer.ranges);
        }
        assert!(!deadline.has_passed(), "no key is hot");
    };
    assert_eq!((key.keyspace.as_str(), &key.key[..], key.key_bytes), ("default", &b"hot"[..], 3));
    assert!(key.reads_per_s > 0 && key.writes_per_s == 0, "{key:?}");
    assert_eq!(key.linearizable_reads_per_s, key.reads_per_s);
    let of_range = ranges.iter().find(|range| range.range_id == key.range_id);
    assert!(of_range.is_some_and(|range| range.calls_per_s >= key.reads_per_s), "{ranges:?}");
    running.stop().await;
}

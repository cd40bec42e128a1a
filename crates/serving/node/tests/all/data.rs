//! Response headers, prefix deletion and the size limits of reads. The end-to-end tests cover the
//! other requests on keys.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_runtime::account::MemoryPool;
use holdfast_wire::v1;

use super::harness::{Running, get, level, put};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_is_seen_by_a_get_of_every_level_with_its_version_data() {
    let running = Running::single().await;
    let mut kv = running.kv().await;
    let first = kv.put(put("k", "v1")).await.unwrap().into_inner();
    let second = kv.put(put("k", "v2")).await.unwrap().into_inner();
    assert!(second.applied && second.revision == first.revision + 1);
    assert_eq!((second.create_revision, second.version), (first.revision, 2));
    for read_level in [v1::ReadLevel::Linearizable, v1::ReadLevel::Lease, v1::ReadLevel::Follower] {
        let request = v1::GetRequest { read: level(read_level), ..get("k") };
        let found = kv.get(request).await.unwrap().into_inner();
        let entry = found.entry.unwrap();
        assert_eq!(entry.value, "v2");
        assert_eq!((entry.revision, entry.version), (second.revision, 2));
        assert_eq!(found.staleness.is_some(), read_level == v1::ReadLevel::Follower);
        let header = found.header.unwrap();
        assert_eq!(header.cluster_id.len(), 16);
        assert!(header.revision >= second.revision && header.range_id != 0 && header.term != 0);
        assert_eq!((header.node_id, header.leader_node_id), (1, 1));
    }
    let older = v1::GetRequest { revision: first.revision, ..get("k") };
    assert_eq!(kv.get(older).await.unwrap().into_inner().entry.unwrap().value, "v1");
    let missing = kv.get(get("other")).await.unwrap().into_inner();
    assert!(!missing.found && missing.entry.is_none());
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_counts_as_applied_in_the_status_of_its_range_once_it_is_answered() {
    let running = Running::single().await;
    for index in 0..20 {
        running.kv().await.put(put(format!("k{index}"), "v")).await.unwrap();
        for hosted in running.node.registry().hosted().values() {
            let applied = hosted.replica.reader().point().index.0;
            let status = hosted.status(&BTreeSet::new());
            assert!(status.applied_index >= applied, "{applied}: {status:?}");
        }
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prefix_is_deleted_in_every_range() {
    let running = Running::single().await;
    let mut kv = running.kv().await;
    for index in 0..50 {
        kv.put(put(format!("a-{index}"), "x")).await.unwrap();
        kv.put(put(format!("b-{index}"), "x")).await.unwrap();
    }
    let request = v1::DeleteRequest { key: "a-".into(), prefix: true, ..Default::default() };
    let answer = kv.delete(request).await.unwrap().into_inner();
    assert_eq!((answer.deleted, answer.more), (50, false));
    assert!(!kv.get(get("a-7")).await.unwrap().into_inner().found);
    assert!(kv.get(get("b-7")).await.unwrap().into_inner().found);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_answers_sixteen_mebibytes_and_says_so_where_there_is_more() {
    let running = Running::single().await;
    let mut kv = running.kv().await.max_decoding_message_size(64 << 20);
    kv.put(put("large", vec![7; 1 << 20])).await.unwrap();
    for (count, fits) in [(15, true), (20, false), (1_000, false)] {
        let keys = vec!["large".into(); count];
        let request = v1::BatchGetRequest { keys, ..Default::default() };
        let answer = kv.batch_get(request).await.unwrap().into_inner();
        assert_eq!(answer.items.len(), count);
        for item in answer.items {
            let error = item.status.unwrap().error;
            assert_eq!((item.found, error.is_none()), (fits, fits), "{count}: {error:?}");
            if let Some(error) = error {
                assert_eq!((error.code(), error.bound), (v1::ErrorCode::TooLarge, 16 << 20));
            }
        }
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_value_is_returned_once_there_is_room_and_gives_it_back_when_it_was_sent() {
    let running = Running::single().await;
    let (mut kv, gateway) = (running.kv().await, running.node.gateway());
    kv.put(put("long", vec![7; 2 << 20])).await.unwrap();
    let mut others = gateway.accounts().of("default").charge(MemoryPool::Responses);
    others.resize(1 << 40);
    let mut late = tonic::Request::new(get("long"));
    late.set_timeout(Duration::from_millis(300));
    assert!(kv.get(late).await.is_err());
    drop(others);
    let found = kv.get(get("long")).await.unwrap().into_inner();
    assert_eq!(found.entry.unwrap().value.len(), 2 << 20);
    // The client has the answer a moment before the node forgets it.
    while gateway.accounts().memory_bytes(MemoryPool::Responses) > 0 {
        holdfast_runtime::sleep(Duration::from_millis(10)).await;
    }
    running.stop().await;
}

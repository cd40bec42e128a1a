//! Keyspaces with quotas and rates.

use std::time::Duration;

use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::etcd::etcdserverpb::alarm_request::AlarmAction;
use holdfast_wire::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_wire::etcd::etcdserverpb::request_op::Request as Step;
use holdfast_wire::etcd::etcdserverpb::{
    AlarmType, CompactionRequest, Compare, DeleteRangeRequest, StatusRequest, TxnRequest, compare,
};
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::v1::kv_client::KvClient;
use holdfast_wire::v1::session_client::SessionClient;
use holdfast_wire::v1::{
    AlterKeyspaceRequest, BatchGetRequest, CreateKeyspaceRequest, DeleteRequest, GetRequest,
    KeyspaceLimits, PutRequest, SessionOpenRequest,
};
use serde_json::json;
use tonic::{Code, Status};

use super::gateway::get;
use super::harness::{
    CLIENT_PORT, PATIENCE, Running, all, delete, one, put, put_request, range, soon,
};
use super::keys::step;
use super::maintenance::{alarm, keys_in, raised, snapshot};

async fn set_quota(running: &Running, quota_bytes: u64) {
    let request = AlterKeyspaceRequest {
        name: "etcd".to_owned(),
        quota_bytes: Some(quota_bytes),
        ..Default::default()
    };
    let mut cluster = ClusterClient::new(running.channel().await);
    let altered = soon(cluster.alter_keyspace(request)).await.unwrap().into_inner();
    assert_eq!(altered.keyspace.unwrap().quota_bytes, quota_bytes);
}

fn native(keyspace: &str, key: &str, bytes: usize) -> PutRequest {
    PutRequest {
        keyspace: keyspace.to_owned(),
        key: key.to_owned().into(),
        value: vec![b'x'; bytes].into(),
        ..Default::default()
    }
}

/// Repeats a call until it is refused, or until it succeeds; returns the refusal.
async fn until<T>(
    is_refused: bool,
    mut ask: impl AsyncFnMut() -> Result<T, Status>,
) -> Option<Status> {
    let deadline = Deadline::after(PATIENCE);
    loop {
        let refusal = soon(ask()).await.err();
        if refusal.is_some() == is_refused {
            return refusal;
        }
        assert!(!deadline.has_passed(), "{refusal:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_keyspace_that_has_used_its_quota_up_takes_only_deletes_until_it_has_room() {
    let running = Running::start().await;
    let mut client = MaintenanceClient::new(running.channel().await);
    let (mut kv, mut other) = (running.kv().await, KvClient::new(running.channel().await));
    put(&mut kv, "large", &"x".repeat(200_000)).await;
    set_quota(&running, 100_000).await;
    let refused = until(true, async || kv.put(put_request("a", "1")).await).await.unwrap();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
    let refused = soon(other.put(native("etcd", "a", 1))).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    for part in ["keyspace \"etcd\" has reached its quota", " of 100000"] {
        assert!(refused.message().contains(part), "{refused:?}");
    }
    // Until its keys are counted, it goes by the size of its files. The key `a` may be there.
    let is_counted = |refused: Status| {
        ["uses 200022 of", "uses 200041 of"].iter().any(|part| refused.message().contains(part))
    };
    until(false, async || match other.put(native("etcd", "a", 1)).await {
        Err(refused) if is_counted(refused.clone()) => Ok(()),
        answer => Err(answer.map_or_else(|error| error, |_| Status::internal("not refused"))),
    })
    .await;
    soon(other.put(native("default", "a", 1))).await.unwrap();
    let alarms = alarm(&mut client, AlarmAction::Get, 0, AlarmType::None).await;
    assert_eq!(alarms, [raised(running.node.status().node_id, AlarmType::Nospace)]);
    let status = soon(client.status(StatusRequest {})).await.unwrap().into_inner();
    assert_eq!((status.db_size_quota, status.errors.len()), (100_000, 1));
    let base = format!("http://{}", running.address(CLIENT_PORT));
    let unhealthy = json!({ "health": "false", "reason": "ALARM NOSPACE" });
    assert_eq!(get(&base, "/health").await, (503, unhealthy));
    // A client without a session has to open one before it can delete anything exactly once.
    let open = SessionOpenRequest {
        keyspace: "etcd".to_owned(),
        range_id: running.node.map().load().ranges_of("etcd").unwrap()[0].id.0,
        client_id: b"a session's id..".to_vec().into(),
        ..Default::default()
    };
    soon(SessionClient::new(running.channel().await).open(open)).await.unwrap();
    assert_eq!(range(&mut kv, one("large")).await.count, 1);
    assert_eq!(delete(&mut kv, "large").await, 1);
    soon(kv.put(put_request("a", "1"))).await.expect("a deletion makes room at once");
    assert!(alarm(&mut client, AlarmAction::Get, 0, AlarmType::None).await.is_empty());
    running.stop().await;
}

/// Returns a long key that cannot be compressed.
fn long_key(number: u64) -> Vec<u8> {
    let mut state = number + 1;
    let mut noise = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    (0..4_000).map(|_| noise()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emptied_keyspace_has_room_again_however_much_its_last_deletions_take() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    for number in 0..100 {
        let mut request = put_request("", "1");
        request.key = long_key(number).into();
        soon(kv.put(request)).await.unwrap();
    }
    // The keys alone take 400,000 bytes.
    set_quota(&running, 200_000).await;
    until(true, async || kv.put(put_request("a", "1")).await).await;
    let (key, range_end) = ("\0".into(), "\0".into());
    let everything = DeleteRangeRequest { key, range_end, ..Default::default() };
    let deleted = soon(kv.delete_range(everything)).await.unwrap().into_inner();
    let revision = deleted.header.unwrap().revision;
    soon(kv.compact(CompactionRequest { revision, physical: false })).await.unwrap();
    until(false, async || kv.put(put_request("a", "1")).await).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_other_nodes_hold_of_a_keyspace_counts() {
    let nodes = Running::several(&[&[], &[]]).await;
    let create = CreateKeyspaceRequest {
        name: "apart".to_owned(),
        ranges: 2,
        replication_factor: 1,
        quota_bytes: 300_000,
        ..Default::default()
    };
    let mut cluster = ClusterClient::new(nodes[0].channel().await);
    soon(cluster.create_keyspace(create)).await.unwrap();
    let map = nodes[0].node.map().load();
    let ranges = map.ranges_of("apart").unwrap();
    assert_ne!(ranges[0].replicas[0].node, ranges[1].replicas[0].node);
    let mut kv = KvClient::new(nodes[0].channel().await);
    // Each of them holds less than the quota, both together more.
    for range in ranges {
        let mut keys = (0..).map(|number| format!("key-{number}"));
        let is_there = |key: &String| range.span.contains(holdfast_model::position(key.as_bytes()));
        let key = keys.find(is_there).unwrap();
        soon(kv.put(native("apart", &key, 200_000))).await.unwrap();
    }
    for node in &nodes {
        let mut kv = KvClient::new(node.channel().await);
        for key in ["a", "b", "c", "d"] {
            until(true, async || kv.put(native("apart", key, 1)).await).await;
        }
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_keyspace_gets_no_more_keys_than_its_quota_until_some_are_deleted() {
    const QUOTA: usize = 3;
    let running = Running::start().await;
    let create = CreateKeyspaceRequest {
        name: "few".to_owned(),
        ranges: 1,
        limits: Some(KeyspaceLimits { keys: Some(QUOTA as u64), ..Default::default() }),
        ..Default::default()
    };
    let mut cluster = ClusterClient::new(running.channel().await);
    soon(cluster.create_keyspace(create)).await.unwrap();
    let mut kv = KvClient::new(running.channel().await);
    // It takes a moment until the first keys are counted.
    let mut stored = 0;
    let refused = until(true, async || {
        let put = kv.put(native("few", &format!("key-{stored}"), 1)).await;
        stored += usize::from(put.is_ok());
        put
    });
    let refused = refused.await.unwrap();
    assert!(stored >= QUOTA, "{stored} keys");
    assert!(refused.message().contains(" of 3 keys"), "{refused:?}");
    for number in QUOTA - 1..stored {
        let key = format!("key-{number}").into();
        let delete = DeleteRequest { keyspace: "few".to_owned(), key, ..Default::default() };
        soon(kv.delete(delete)).await.unwrap();
    }
    soon(kv.put(native("few", "new", 1))).await.expect("deletions make room at once");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_beyond_a_rate_wait_or_get_a_retry_delay_and_deletes_pass() {
    let running = Running::start().await;
    let limits = KeyspaceLimits { operations_per_second: Some(5), ..Default::default() };
    let create = CreateKeyspaceRequest {
        name: "slow".to_owned(),
        ranges: 1,
        limits: Some(limits),
        ..Default::default()
    };
    let mut cluster = ClusterClient::new(running.channel().await);
    soon(cluster.create_keyspace(create)).await.unwrap();
    let mut kv = KvClient::new(running.channel().await);
    for _ in 0..3 {
        soon(kv.put(native("slow", "a", 1))).await.expect("it waits for the rate");
    }
    // The rate allows this batch in a minute, which is after the deadline of the next request.
    let keys = (0..300).map(|number| format!("{number}").into()).collect();
    let batch = BatchGetRequest { keyspace: "slow".to_owned(), keys, ..Default::default() };
    soon(kv.batch_get(batch)).await.unwrap();
    let refused = soon(kv.put(native("slow", "a", 1))).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    let text = "keyspace \"slow\" is limited to 5 operations per second";
    assert!(refused.message().contains(text), "{refused:?}");
    let info = holdfast_wire::error_info(&refused).unwrap();
    assert!(info.retryable && (1..=60_000).contains(&info.retry_after_ms), "{info:?}");
    let get = GetRequest { keyspace: "slow".to_owned(), key: "a".into(), ..Default::default() };
    let unread = soon(kv.get(get)).await.unwrap_err();
    assert!(unread.message().contains(text), "{unread:?}");
    let (keyspace, key) = ("slow".to_owned(), "a".into());
    let delete = DeleteRequest { keyspace, key, ..Default::default() };
    assert_eq!(soon(kv.delete(delete)).await.unwrap().into_inner().deleted, 1);
    soon(kv.put(native("default", "a", 1))).await.expect("other keyspaces go on");
    running.stop().await;
}

async fn set_rate(running: &Running, bytes_per_second: u64) {
    let bytes_per_second = Some(bytes_per_second);
    let limits = Some(KeyspaceLimits { bytes_per_second, ..Default::default() });
    let name = "etcd".to_owned();
    let alter = AlterKeyspaceRequest { name, limits, ..Default::default() };
    soon(ClusterClient::new(running.channel().await).alter_keyspace(alter)).await.unwrap();
    soon(async {
        while !running.node.map().load().keyspaces["etcd"].limits.has_rate() {
            sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_range_is_admitted_as_a_whole() {
    const KEYS: usize = 20;
    let running = Running::start().await;
    let mut kv = running.kv().await;
    for number in 0..KEYS {
        put(&mut kv, &format!("k{number:02}"), &"x".repeat(1_000_000)).await;
    }
    // The first of its parts uses up what the rate allows in a minute.
    set_rate(&running, 10_000).await;
    assert_eq!(range(&mut kv, all()).await.kvs.len(), KEYS);
    let refused = soon(kv.range(all())).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: too many requests");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_that_writes_return_are_charged() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    put(&mut kv, "large", &"x".repeat(1_000_000)).await;
    set_rate(&running, 10_000).await;
    let success = vec![
        step(Step::RequestPut(put_request("small", "1"))),
        step(Step::RequestRange(one("large"))),
    ];
    let txn = TxnRequest { success, ..Default::default() };
    soon(kv.txn(txn.clone())).await.unwrap();
    let refused = soon(kv.txn(txn)).await.map(drop).unwrap_err();
    assert_eq!(refused.message(), "etcdserver: too many requests");
    assert_eq!(delete(&mut kv, "large").await, 1);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_that_compares_long_values_is_subject_to_the_rate() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    set_rate(&running, 10_000).await;
    let delete_if = |bytes| {
        let target_union = Some(compare::TargetUnion::Value(vec![b'x'; bytes].into()));
        let target = compare::CompareTarget::Value.into();
        let compare = Compare { key: "k".into(), target, target_union, ..Default::default() };
        let delete = DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let success = vec![step(Step::RequestDeleteRange(delete))];
        TxnRequest { compare: vec![compare; 100], success, ..Default::default() }
    };
    soon(kv.txn(delete_if(10_000))).await.unwrap();
    let refused = soon(kv.txn(delete_if(10_000))).await.map(drop).unwrap_err();
    assert_eq!(refused.message(), "etcdserver: too many requests");
    soon(kv.txn(delete_if(100))).await.unwrap();
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_beyond_the_rate_takes_longer_and_is_whole() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    for key in ["a", "b", "c", "d"] {
        put(&mut kv, key, &"x".repeat(1_000_000)).await;
    }
    set_rate(&running, 2_000_000).await;
    // It takes several reads, and all that the rate allows in a second is used up before the last.
    let mut client = MaintenanceClient::new(running.channel().await);
    assert_eq!(keys_in(&snapshot(&mut client).await).len(), 4);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewriting_one_key_reaches_the_quota_on_retained_bytes_until_a_compaction() {
    let running = Running::start().await;
    let mut client = MaintenanceClient::new(running.channel().await);
    let mut kv = running.kv().await;
    let request = AlterKeyspaceRequest {
        name: "etcd".to_owned(),
        quota_bytes: Some(50_000),
        limits: Some(KeyspaceLimits { retained_bytes: Some(50_000), ..Default::default() }),
        ..Default::default()
    };
    soon(ClusterClient::new(running.channel().await).alter_keyspace(request)).await.unwrap();
    // Equal quotas change together.
    set_quota(&running, 300_000).await;
    let value = "x".repeat(20_000);
    // Until the keys are counted, the size of the files may cause a rejection.
    until(false, async || {
        let status = client.status(StatusRequest {}).await?.into_inner();
        let is_counted = status.db_size_quota == 300_000 && status.errors.is_empty();
        let is_counted = is_counted && running.node.status().replicas.iter().any(|r| r.is_counted);
        is_counted.then_some(()).ok_or(Status::internal("not counted"))
    })
    .await;
    let refused = until(true, async || kv.put(put_request("a", &value)).await).await.unwrap();
    assert_eq!(refused.message(), "etcdserver: mvcc: database space exceeded");
    let status = soon(client.status(StatusRequest {})).await.unwrap().into_inner();
    assert_eq!((status.db_size_quota, status.errors.len()), (300_000, 1));
    assert!(status.db_size >= 300_000, "{status:?}");
    let revision = status.header.unwrap().revision;
    soon(kv.compact(CompactionRequest { revision, physical: false })).await.unwrap();
    soon(kv.put(put_request("b", "1"))).await.expect("a compaction frees the quota at once");
    let status = soon(client.status(StatusRequest {})).await.unwrap().into_inner();
    assert!((20_000..21_000).contains(&status.db_size), "{status:?}");
    running.stop().await;
}

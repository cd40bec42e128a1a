//! Leases and locks.

use std::time::Duration;

use bytes::Bytes;
use holdfast_runtime::{sleep, spawn, timeout};
use holdfast_testnode::{eventually, race};
use holdfast_wire::v1::{self, ErrorCode, lease_client::LeaseClient, lock_client::LockClient};
use tonic::transport::Channel;
use tonic::{Code, Request};

use super::cluster::{cluster_of, three};
use super::harness::{Running, get, put, refused};

fn acquire(name: &'static str, owner: u8, ttl_ms: u64, wait: bool) -> v1::LockAcquireRequest {
    v1::LockAcquireRequest {
        name: name.into(),
        owner: vec![owner; 16].into(),
        ttl_ms,
        wait,
        value: Bytes::from(vec![owner]),
        ..Default::default()
    }
}

fn release(name: &'static str, owner: u8, fencing_token: u64) -> v1::LockReleaseRequest {
    v1::LockReleaseRequest {
        name: name.into(),
        owner: vec![owner; 16].into(),
        fencing_token,
        ..Default::default()
    }
}

async fn waiters(lock: &mut LockClient<Channel>, name: &'static str) -> u64 {
    let request = v1::LockInspectRequest { name: name.into(), ..Default::default() };
    lock.inspect(request).await.unwrap().into_inner().state.unwrap().waiters
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_tells_the_revision_of_its_operation_and_not_of_those_applied_with_it() {
    let running = Running::single().await;
    let (lock, kv) = (LockClient::new(running.channel().await), running.kv().await);
    let names: [&str; 50] = std::array::from_fn(|n| &*format!("{{t}}{n}").leak());
    let both = names.into_iter().map(|name| {
        let (mut lock, mut kv) = (lock.clone(), kv.clone());
        async move {
            let acquired = lock.acquire(acquire(name, 1, 9_000, false));
            let (acquired, written) = futures_util::join!(acquired, kv.put(put(name, "x")));
            let (acquired, written) = (acquired.unwrap().into_inner(), written.unwrap());
            assert!(written.into_inner().header.is_some());
            (acquired.header.unwrap().revision, acquired.fencing_token)
        }
    });
    for (told, granted) in futures_util::future::join_all(both).await {
        assert_eq!(told, granted);
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_keeps_its_keys_while_it_is_renewed_and_takes_them_along() {
    race(Running::single, async |running, scale| {
        let mut kv = running.kv().await;
        let mut lease = LeaseClient::new(running.channel().await);
        let ttl_ms = 2_000 * scale;
        let grant = v1::LeaseGrantRequest { ttl_ms, key: "{t}a".into(), ..Default::default() };
        let id = lease.grant(grant).await.unwrap().into_inner().lease_id;
        let bound = v1::PutRequest { lease_id: id, ..put("{t}a", "x") };
        kv.put(bound.clone()).await.ok()?;
        let look = v1::LeaseTimeToLiveRequest { lease_id: id, keys: true, ..Default::default() };
        let state = lease.time_to_live(look.clone()).await.unwrap().into_inner();
        state.found.then_some(())?;
        assert!(state.granted_ttl_ms == ttl_ms && state.keys == ["{t}a"]);
        for _ in 0..3 {
            sleep(Duration::from_millis(750 * scale)).await;
            let renew = v1::LeaseKeepAliveRequest { lease_id: id, ..Default::default() };
            let mut answers =
                lease.keep_alive(tokio_stream::once(renew)).await.unwrap().into_inner();
            let answer = answers.message().await.unwrap().unwrap();
            (answer.ttl_ms > ttl_ms / 2 && answer.error.is_none()).then_some(())?;
        }
        kv.get(get("{t}a")).await.unwrap().into_inner().found.then_some(())?;
        let revoke = v1::LeaseRevokeRequest { lease_id: id, ..Default::default() };
        assert_eq!(lease.revoke(revoke.clone()).await.ok()?.into_inner().deleted, 1);
        assert!(!kv.get(get("{t}a")).await.unwrap().into_inner().found);
        assert!(!lease.time_to_live(look).await.unwrap().into_inner().found);
        let error = lease.revoke(revoke).await.unwrap_err();
        refused(&error, Code::NotFound, ErrorCode::LeaseNotFound);
        let error = kv.put(bound).await.unwrap_err();
        refused(&error, Code::NotFound, ErrorCode::LeaseNotFound);
        Some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_in_a_keyspace_of_many_ranges_needs_a_key_to_be_placed_with() {
    let running = Running::single().await;
    let mut lease = LeaseClient::new(running.channel().await);
    let grant = v1::LeaseGrantRequest { ttl_ms: 600_000, ..Default::default() };
    let error = lease.grant(grant.clone()).await.unwrap_err();
    refused(&error, Code::InvalidArgument, ErrorCode::Invalid);
    let single = v1::LeaseGrantRequest { keyspace: "etcd".into(), lease_id: 77, ..grant };
    assert_eq!(lease.grant(single.clone()).await.unwrap().into_inner().lease_id, 77);
    let error = lease.grant(single).await.unwrap_err();
    refused(&error, Code::FailedPrecondition, ErrorCode::AlreadyExists);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_excludes_a_second_holder_and_hands_over_on_release_with_a_larger_token() {
    race(Running::single, async |running, scale| {
        let mut lock = LockClient::new(running.channel().await);
        let first = lock.acquire(acquire("l", 1, 600_000, false)).await.unwrap().into_inner();
        assert!(first.acquired && first.fencing_token != 0);
        let again = lock.acquire(acquire("l", 1, 600_000, false)).await.unwrap().into_inner();
        assert_eq!(again.fencing_token, first.fencing_token);
        let other = lock.acquire(acquire("l", 2, 600_000, false)).await.unwrap().into_inner();
        assert!(!other.acquired && other.state.unwrap().owner == vec![1; 16]);
        let mut second = lock.clone();
        let waiting =
            spawn(async move { second.acquire(acquire("l", 2, 1_000 * scale, true)).await });
        let inspected = lock.clone();
        eventually("the second waits", || {
            let mut lock = inspected.clone();
            async move { waiters(&mut lock, "l").await == 1 }
        })
        .await;
        // Longer than the waiter's TTL: its node keeps its place in the queue alive.
        sleep(Duration::from_millis(1_500 * scale)).await;
        (waiters(&mut lock, "l").await == 1).then_some(())?;
        let released =
            lock.release(release("l", 1, first.fencing_token)).await.unwrap().into_inner();
        assert!(released.released);
        let granted = waiting.await.unwrap().unwrap().into_inner();
        assert!(granted.acquired && granted.fencing_token > first.fencing_token);
        let left_ms = granted.state.unwrap().remaining_ttl_ms;
        assert!(left_ms <= 1_000 * scale, "the wait has extended the TTL: {left_ms} ms");
        let stale = v1::LockKeepAliveRequest {
            name: "l".into(),
            owner: vec![1; 16].into(),
            fencing_token: first.fencing_token,
            ..Default::default()
        };
        let error = lock.keep_alive(stale).await.unwrap_err();
        refused(&error, Code::FailedPrecondition, ErrorCode::LockNotHeld);
        Some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_that_goes_away_leaves_the_queue_long_before_its_ttl() {
    let running = Running::single().await;
    let mut lock = LockClient::new(running.channel().await);
    lock.acquire(acquire("l", 1, 60_000, false)).await.unwrap();
    let mut second = LockClient::new(running.channel().await);
    let waiting = spawn(async move { second.acquire(acquire("l", 2, 60_000, true)).await });
    let inspected = lock.clone();
    let count = |wanted: u64| {
        let lock = inspected.clone();
        move || {
            let mut lock = lock.clone();
            async move { waiters(&mut lock, "l").await == wanted }
        }
    };
    eventually("the second waits", count(1)).await;
    waiting.abort();
    eventually("the second is gone from the queue", count(0)).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_ends_with_the_deadline_and_gives_the_place_up() {
    race(Running::single, async |running, scale| {
        let mut lock = LockClient::new(running.channel().await);
        lock.acquire(acquire("l", 1, 60_000, false)).await.unwrap();
        let mut request = Request::new(acquire("l", 2, 60_000, true));
        request.set_timeout(Duration::from_millis(800 * scale));
        let answer = lock.acquire(request).await.ok()?.into_inner();
        assert!(!answer.acquired && answer.state.unwrap().owner == vec![1; 16]);
        assert_eq!(waiters(&mut lock, "l").await, 0);
        Some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_ends_early_at_a_leader_that_is_cut_off_and_tells_what_it_leaves() {
    let (_alone, mut nodes) = three().await;
    let mut lock = LockClient::new(nodes[0].channel().await);
    let held = lock.acquire(acquire("l", 1, 60_000, false)).await.unwrap().into_inner();
    let leader = held.header.unwrap().leader_node_id;
    let leads = nodes.iter().position(|node| node.node.status().node_id == leader).unwrap();
    let left = nodes.swap_remove(leads);
    let mut lock = LockClient::new(left.channel().await);
    let mut second = lock.clone();
    let mut request = Request::new(acquire("l", 2, 3_000, true));
    request.set_timeout(Duration::from_secs(60));
    let waiting = spawn(async move { second.acquire(request).await });
    while waiters(&mut lock, "l").await == 0 {
        sleep(Duration::from_millis(10)).await;
    }
    for node in nodes {
        node.stop().await;
    }
    let ended = timeout(Duration::from_secs(30), waiting).await.expect("it ends early");
    let error = ended.unwrap().unwrap_err();
    let info = refused(&error, Code::Aborted, ErrorCode::OutcomeUnknown);
    assert!(info.message.contains("queue until its TTL of 3000 ms expires"), "{info:?}");
    left.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_for_a_lock_is_told_that_its_keyspace_was_dropped() {
    let running = Running::single().await;
    let mut cluster = v1::cluster_client::ClusterClient::new(running.channel().await);
    let create = v1::CreateKeyspaceRequest { name: "gone".into(), ranges: 1, ..Default::default() };
    cluster.create_keyspace(create).await.unwrap();
    let ask = |owner, wait| v1::LockAcquireRequest {
        keyspace: "gone".into(),
        ..acquire("l", owner, 60_000, wait)
    };
    let mut lock = LockClient::new(running.channel().await);
    lock.acquire(ask(1, false)).await.unwrap();
    let mut second = lock.clone();
    let mut request = Request::new(ask(2, true));
    request.set_timeout(Duration::from_secs(60));
    let waiting = spawn(async move { second.acquire(request).await });
    eventually("it waits", || async {
        let keyspace = "gone".into();
        let look = v1::LockInspectRequest { keyspace, name: "l".into(), ..Default::default() };
        lock.clone().inspect(look).await.unwrap().into_inner().state.unwrap().waiters == 1
    })
    .await;
    cluster
        .drop_keyspace(v1::DropKeyspaceRequest { name: "gone".into(), force: false, id: 0 })
        .await
        .unwrap();
    let info = holdfast_wire::error_info(&waiting.await.unwrap().unwrap_err()).unwrap();
    assert_eq!(info.code(), ErrorCode::UnknownKeyspace, "{info:?}");
    running.stop().await;
}

/// The TTL is so long that no keep-alive notices the new leader before the replica is destroyed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_wait_continues_when_its_replica_moves() {
    let (_alone, nodes) = cluster_of(4).await;
    let mut cluster = v1::cluster_client::ClusterClient::new(nodes[0].channel().await);
    let keyspace = || "moving".to_owned();
    let create = v1::CreateKeyspaceRequest {
        name: keyspace(),
        ranges: 1,
        replication_factor: 3,
        ..Default::default()
    };
    cluster.create_keyspace(create).await.unwrap();
    let ask = |owner, wait| v1::LockAcquireRequest {
        keyspace: keyspace(),
        ..acquire("l", owner, 600_000, wait)
    };
    let mut lock = LockClient::new(nodes[0].channel().await);
    let held = lock.acquire(ask(1, false)).await.unwrap().into_inner();
    let header = held.header.unwrap();
    let mut second = lock.clone();
    let mut request = Request::new(ask(2, true));
    request.set_timeout(Duration::from_secs(60));
    let waiting = spawn(async move { second.acquire(request).await });
    eventually("it waits", || async {
        let look =
            v1::LockInspectRequest { keyspace: keyspace(), name: "l".into(), ..Default::default() };
        lock.clone().inspect(look).await.unwrap().into_inner().state.unwrap().waiters == 1
    })
    .await;
    let (range_id, from_node_id) = (header.range_id, header.leader_node_id);
    let moved = v1::MoveReplicaRequest { range_id, from_node_id, to_node_id: 0 };
    eventually("the move is accepted", || async {
        cluster.clone().move_replica(moved).await.is_ok()
    })
    .await;
    let left = nodes.iter().find(|node| node.node.status().node_id == from_node_id).unwrap();
    let range = holdfast_model::RangeId(range_id);
    eventually("the replica is destroyed", || async {
        left.node.registry().replica(range).is_none()
    })
    .await;
    let done =
        v1::LockReleaseRequest { keyspace: keyspace(), ..release("l", 1, held.fencing_token) };
    lock.release(done).await.unwrap();
    assert!(waiting.await.unwrap().unwrap().into_inner().acquired);
    for node in nodes {
        node.stop().await;
    }
}

//! Leases: keys that live as long as a client renews their lease.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_gateway::api::{CallContext, Lease as _, LeaseGrant};
use holdfast_model::LeaseId;
use holdfast_model::limits::LEASES_LISTED_MAX;
use holdfast_runtime::account::MemoryPool;
use holdfast_runtime::{Deadline, sleep};
use holdfast_testnode::race;
use holdfast_wire::etcd::etcdserverpb::request_op::Request as Step;
use holdfast_wire::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest,
    TxnRequest,
};
use holdfast_wire::v1::{self, lease_client::LeaseClient, lock_client::LockClient};
use tonic::{Code, Request};

use super::harness::{PATIENCE, Running, put_request, soon};
use super::watches::Watching;

fn grant(ttl: i64, id: i64) -> LeaseGrantRequest {
    LeaseGrantRequest { ttl, id }
}

fn bound(key: &str, lease: i64) -> PutRequest {
    PutRequest { lease, ..put_request(key, "x") }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_has_the_id_it_is_asked_for_or_a_positive_one_and_two_seconds_at_least() {
    let running = Running::start().await;
    let mut leases = running.leases().await;
    let granted = soon(leases.lease_grant(grant(1, 0))).await.unwrap().into_inner();
    assert!(granted.id > 0, "{granted:?}");
    assert_eq!((granted.ttl, granted.header.unwrap().revision), (2, 1));
    let named = soon(leases.lease_grant(grant(60, 7))).await.unwrap().into_inner();
    assert_eq!((named.id, named.ttl), (7, 60));
    let taken = soon(leases.lease_grant(grant(60, 7))).await.unwrap_err();
    assert_eq!(taken.code(), Code::FailedPrecondition);
    assert_eq!(taken.message(), "etcdserver: lease already exists");
    let longest = soon(leases.lease_grant(grant(9_000_000_000, 8))).await.unwrap().into_inner();
    assert_eq!(longest.ttl, 9_000_000_000);
    let longer = soon(leases.lease_grant(grant(9_000_000_001, 9))).await.unwrap_err();
    assert_eq!(
        (longer.code(), longer.message()),
        (Code::OutOfRange, "etcdserver: too large lease TTL")
    );
    let list = soon(leases.lease_leases(LeaseLeasesRequest {})).await.unwrap().into_inner();
    let ids: Vec<_> = list.leases.iter().map(|lease| lease.id).collect();
    assert_eq!(ids, [granted.id, 7, 8], "in the order in which they end");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoke_tells_the_revision_of_its_removals_while_others_write() {
    const LEASES: i64 = 100;
    let running = Running::start().await;
    let (leases, mut kv) = (running.leases().await, running.kv().await);
    for id in 1..=LEASES {
        soon(leases.clone().lease_grant(grant(60, id))).await.unwrap();
        soon(kv.put(bound(&format!("k{id}"), id))).await.unwrap();
    }
    let mut watching = Watching::begin(&running).await;
    watching.create(super::watches::everything()).await;
    let revokes = (1..=LEASES).map(|id| {
        let (mut leases, mut kv) = (leases.clone(), kv.clone());
        async move {
            let revoke = leases.lease_revoke(LeaseRevokeRequest { id });
            let (revoked, _) = futures_util::join!(revoke, kv.put(put_request("other", "x")));
            (format!("k{id}"), revoked.unwrap().into_inner().header.unwrap().revision)
        }
    });
    let mut told = soon(join_all(revokes)).await;
    let seen = watching.events(2 * LEASES as usize).await;
    let removals = seen.into_iter().filter(|event| !event.is_put);
    let mut removed: Vec<_> = removals.map(|event| (event.key, event.revision)).collect();
    told.sort();
    removed.sort();
    assert_eq!(told, removed, "who watches on from there misses nothing");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_left_of_a_lease_or_a_lock_shrinks_while_nobody_writes() {
    let running = Running::start().await;
    let channel = running.channel().await;
    let (mut leases, mut locks) = (running.leases().await, LockClient::new(channel.clone()));
    let mut native = LeaseClient::new(channel);
    soon(leases.lease_grant(grant(60, 7))).await.unwrap();
    let (name, owner) = ("job".into(), vec![1; 16].into());
    let acquire = v1::LockAcquireRequest { name, owner, ttl_ms: 60_000, ..Default::default() };
    assert!(soon(locks.acquire(acquire)).await.unwrap().into_inner().acquired);
    let deadline = Deadline::after(Duration::from_secs(10));
    let mut told = [u64::MAX; 3];
    while told.into_iter().max() > Some(58_999) {
        assert!(!deadline.has_passed(), "left of lease, native lease and lock: {told:?} ms");
        sleep(Duration::from_millis(100)).await;
        let look = LeaseTimeToLiveRequest { id: 7, keys: false };
        let lease = soon(leases.lease_time_to_live(look)).await.unwrap().into_inner();
        let look = v1::LeaseTimeToLiveRequest { keyspace: "etcd".into(), lease_id: 7, keys: false };
        let same = soon(native.time_to_live(look)).await.unwrap().into_inner();
        let look = v1::LockInspectRequest { name: "job".into(), ..Default::default() };
        let lock = soon(locks.inspect(look)).await.unwrap().into_inner().state.unwrap();
        let seconds = u64::try_from(lease.ttl).unwrap();
        told = [seconds * 1_000, same.remaining_ttl_ms, lock.remaining_ttl_ms];
        // No less than the remaining time, which allows for the time that passed and for rounding.
        let passed = Duration::from_secs(10).saturating_sub(deadline.remaining()).as_millis();
        let least = 55_000 - u64::try_from(passed).unwrap();
        assert!(told.into_iter().min() > Some(least), "{told:?} ms after {passed} ms");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_keys_of_a_lease_that_nobody_renews_go_together() {
    race(Running::start, async |running, scale| {
        let (mut leases, mut kv) = (running.leases().await, running.kv().await);
        soon(leases.lease_grant(grant(2 * scale as i64, 7))).await.unwrap();
        let mut watching = Watching::begin(running).await;
        watching.create(super::watches::everything()).await;
        for key in ["a", "b"] {
            soon(kv.put(bound(key, 7))).await.ok()?;
        }
        let puts = watching.events(2).await;
        let removals = watching.events(2).await;
        let at = |events: &[super::watches::Seen]| -> Vec<_> {
            events.iter().map(|event| (event.key.clone(), event.is_put, event.revision)).collect()
        };
        assert_eq!(at(&puts), [("a".to_owned(), true, 2), ("b".to_owned(), true, 3)]);
        assert_eq!(at(&removals), [("a".to_owned(), false, 4), ("b".to_owned(), false, 4)]);
        Some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_lease_ends_in_one_revision_and_one_message() {
    const KEYS: usize = 1_000;
    race(Running::start, async |running, scale| {
        let (mut leases, mut kv) = (running.leases().await, running.kv().await);
        soon(leases.lease_grant(grant(2 * scale as i64, 7))).await.unwrap();
        let names: Vec<String> = (0..KEYS).map(|n| format!("k{n:04}")).collect();
        for part in names.chunks(100) {
            let puts = part.iter().map(|key| super::keys::step(Step::RequestPut(bound(key, 7))));
            soon(kv.txn(TxnRequest { success: puts.collect(), ..Default::default() }))
                .await
                .ok()?;
        }
        let mut watching = Watching::begin(running).await;
        watching.create(super::watches::everything()).await;
        // The watch has missed nothing if the lease still exists.
        let look = LeaseTimeToLiveRequest { id: 7, keys: false };
        let lease = soon(leases.lease_time_to_live(look)).await.unwrap().into_inner();
        (lease.ttl >= 0).then_some(())?;
        let ended = watching.answer().await;
        assert_eq!((ended.events.len(), ended.fragment), (KEYS, false));
        let mut gone: Vec<_> = ended.events.into_iter().map(|event| event.kv.unwrap()).collect();
        gone.sort_by(|a, b| a.key.cmp(&b.key));
        for (kv, name) in gone.iter().zip(&names) {
            assert_eq!((kv.key.as_ref(), kv.mod_revision), (name.as_bytes(), 12));
        }
        Some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_that_takes_several_reads_waits_until_other_large_answers_were_sent() {
    let running = Running::start().await;
    let (mut leases, gateway) = (running.leases().await, running.node.gateway());
    let deadline = Deadline::after(PATIENCE);
    let call = CallContext { identity: gateway.caller(None, None), deadline, direct: false };
    let ids: Vec<u64> = (1..=LEASES_LISTED_MAX as u64).collect();
    for some in ids.chunks(500) {
        let grant = |id: &u64| LeaseGrant {
            keyspace: "etcd".to_owned(),
            ttl_ms: 600_000,
            key: Bytes::new(),
            id: LeaseId(*id),
            session: None,
        };
        let granted = join_all(some.iter().map(|id| gateway.grant(&call, grant(id)))).await;
        assert!(granted.iter().all(Result::is_ok), "{granted:?}");
    }
    let mut others = gateway.accounts().of("etcd").charge(MemoryPool::Assembly);
    others.resize(1 << 40);
    let mut late = Request::new(LeaseLeasesRequest {});
    late.set_timeout(Duration::from_millis(300));
    assert!(soon(leases.lease_leases(late)).await.is_err(), "others take all the room");
    drop(others);
    let list = soon(leases.lease_leases(LeaseLeasesRequest {})).await.unwrap().into_inner();
    assert_eq!(list.leases.len(), ids.len());
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_is_revoked_during_a_request_lists_all_its_keys_or_is_not_found() {
    const KEYS: usize = 3_000;
    let running = Running::start().await;
    let (leases, mut kv) = (running.leases().await, running.kv().await);
    for id in 1..=20 {
        soon(leases.clone().lease_grant(grant(600, id))).await.unwrap();
        for first in (0..KEYS).step_by(100) {
            let put = |key| super::keys::step(Step::RequestPut(bound(&format!("{key}"), id)));
            let success = (first..first + 100).map(put).collect();
            soon(kv.txn(TxnRequest { success, ..TxnRequest::default() })).await.unwrap();
        }
        let list = async || loop {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let lease = soon(leases.clone().lease_time_to_live(request)).await.unwrap();
            if lease.get_ref().ttl == -1 {
                break;
            }
            assert_eq!(lease.get_ref().keys.len(), KEYS);
        };
        let revoke = async {
            sleep(Duration::from_millis(5)).await;
            soon(leases.clone().lease_revoke(LeaseRevokeRequest { id })).await.unwrap();
        };
        tokio::join!(join_all((0..32).map(|_| list())), revoke);
    }
    running.stop().await;
}

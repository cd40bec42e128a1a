//! Tests of the shares, through the requests of connections.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;

use super::*;
use crate::timeout;

const MIB: usize = 1 << 20;

fn accounts(bytes: usize) -> Accounts {
    Accounts::new(MemoryLimits::uniform(bytes))
}

fn request(accounts: &Accounts, keyspace: &str, connection: &ConnectionMemory) -> RequestMemory {
    let request = connection.begin_request(false).unwrap();
    request.enter(|| accounts.enter(keyspace));
    request
}

/// Returns the responses of 1 MiB that a connection gets without reading any.
fn unread(accounts: &Accounts, keyspace: &str, connection: &ConnectionMemory) -> Vec<Bytes> {
    let value = Bytes::from(vec![0; MIB]);
    let respond = || {
        let request = request(accounts, keyspace, connection);
        request.try_hold(MIB).then(|| request.charge_frame(value.clone()))
    };
    std::iter::from_fn(respond).collect()
}

#[test]
fn one_keyspace_gets_most_of_a_pool_and_four_greedy_ones_leave_some() {
    let accounts = accounts(288 * MIB);
    let fill = |keyspace: &str| {
        let mut charge = accounts.of(keyspace).charge(MemoryPool::Requests);
        while charge.try_grow(MIB).is_ok() {}
        charge
    };
    let held = ["a", "b", "c", "d", "quiet"].map(fill);
    assert_eq!(held.each_ref().map(|charge| charge.bytes() / MIB), [224, 24, 9, 9, 9]);
    assert_eq!(accounts.of("a").usage().memory_bytes, 224 << 20);
    drop(held);
    assert_eq!(accounts.memory_bytes(MemoryPool::Requests), 0);
}

#[tokio::test(start_paused = true)]
async fn a_connection_over_its_share_waits_in_order_and_alone() {
    let (accounts, stopped) = (accounts(64 * MIB), ConnectionMemory::default());
    let mut frames = unread(&accounts, "a", &stopped);
    assert_eq!(frames.len(), 10);
    let [cancelled, first, second] = [(); 3].map(|()| request(&accounts, "a", &stopped));
    assert!(cancelled.reserve(MIB).now_or_never().is_none());
    let (mut first, mut second) = (pin!(first.reserve(8 * MIB)), pin!(second.reserve(MIB)));
    assert!(first.as_mut().now_or_never().is_none());
    assert!(timeout(Duration::from_secs(1), &mut second).await.is_err());
    assert_eq!(accounts.of("a").usage().memory_wait, Duration::from_secs(1));
    assert!(request(&accounts, "a", &ConnectionMemory::default()).try_hold(MIB));
    frames.pop();
    assert!(second.as_mut().now_or_never().is_none() && first.now_or_never().is_some());
    frames.clear();
    assert!(second.now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_stalled_connection_is_closed_only_if_another_of_its_keyspace_waits() {
    let accounts = accounts(64 * MIB);
    let connections: Vec<_> = (0..30).map(|_| ConnectionMemory::default()).collect();
    let _frames: Vec<_> = connections.iter().map(|one| unread(&accounts, "a", one)).collect();
    let is_closed = async |index: usize| {
        timeout(Duration::from_secs(4), connections[index].until_stalled()).await.is_ok()
    };
    assert!(request(&accounts, "quiet", &ConnectionMemory::default()).try_hold(MIB));
    assert!(!is_closed(0).await);
    let other = request(&accounts, "a", &ConnectionMemory::default());
    let mut waiting = pin!(other.reserve(MIB));
    assert!(waiting.as_mut().now_or_never().is_none());
    assert!(is_closed(0).await);
    let reading = async {
        loop {
            connections[1].record_written(20_000);
            crate::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        is_closed = is_closed(1) => assert!(!is_closed),
        () = reading => {}
    }
}

#[test]
fn unread_events_stop_their_stream_but_no_response() {
    let (accounts, connection) = (accounts(64 * MIB), ConnectionMemory::default());
    let watch = request(&accounts, "a", &connection);
    let mut gate = StreamGate::new(&watch, ResponseFlow::Events).unwrap();
    let event = Bytes::from(vec![0; MIB]);
    let mut next = || {
        let produce = |_: &mut std::task::Context<'_>| Poll::Ready(event.clone());
        let event = poll_fn(|context| gate.poll(context, produce)).now_or_never()?;
        Some(watch.charge_frame(event))
    };
    let mut frames: Vec<_> = std::iter::from_fn(&mut next).collect();
    assert_eq!((frames.len(), unread(&accounts, "a", &connection).len()), (10, 10));
    frames.pop();
    assert!(next().is_some());
}

#[test]
fn a_burst_of_results_that_cannot_wait_leaves_memory_to_other_keyspaces() {
    let (accounts, connection) = (accounts(256 * MIB), ConnectionMemory::default());
    let mut writes: Vec<_> = (0..1_000).map(|_| request(&accounts, "a", &connection)).collect();
    writes.retain(|write| write.try_exceed(10 * MIB));
    assert_eq!(writes.len(), 24);
    assert_eq!(unread(&accounts, "b", &ConnectionMemory::default()).len(), 2);
    assert!(request(&accounts, "c", &ConnectionMemory::default()).try_exceed(10 * MIB));
}

#[test]
fn keyspace_at_the_limit_for_results_does_not_make_another_lose_one() {
    let (accounts, connection) = (accounts(256 * MIB), ConnectionMemory::default());
    let mut writes: Vec<_> = (0..1_000).map(|_| request(&accounts, "a", &connection)).collect();
    writes.retain(|write| write.try_exceed(MIB));
    assert_eq!(writes.len(), 240);
    let [read, write] = [(); 2].map(|()| request(&accounts, "b", &ConnectionMemory::default()));
    assert!(read.try_hold(10 * MIB) && write.try_exceed(MIB));
}

#[test]
fn a_paused_scan_stops_neither_events_nor_an_inner_scan() {
    let (accounts, connection) = (accounts(64 * MIB), ConnectionMemory::default());
    let page = Bytes::from(vec![0; 4 * MIB]);
    let scan = || {
        let scan = request(&accounts, "a", &connection);
        assert!(StreamGate::new(&scan, ResponseFlow::Pages).is_none());
        scan.try_hold(page.len()).then(|| scan.charge_frame(page.clone()))
    };
    let paused: Vec<_> = std::iter::from_fn(scan).collect();
    assert_eq!((paused.len(), accounts.memory_bytes(MemoryPool::Pages)), (3, 36 * MIB));
    let watch = request(&accounts, "a", &connection);
    let mut gate = StreamGate::new(&watch, ResponseFlow::Events).unwrap();
    assert!(StreamGate::pass(Some(&mut gate), async {}).now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn keyspaces_take_turns_however_many_of_their_connections_wait() {
    let accounts = accounts(64 * MIB);
    let charge = |keyspace, bytes| {
        let mut charge = accounts.of(keyspace).charge(MemoryPool::Responses);
        charge.resize(bytes);
        charge
    };
    let (full, _held) = (charge("other", 64 * MIB), [charge("greedy", MIB), charge("quiet", MIB)]);
    let alone = |keyspace| request(&accounts, keyspace, &ConnectionMemory::default());
    let requests: Vec<_> = ["greedy"; 1_000].into_iter().chain(["quiet"]).map(alone).collect();
    let mut waits: Vec<_> = requests.iter().map(|one| Box::pin(one.reserve(8 * MIB))).collect();
    assert!(waits.iter_mut().all(|wait| wait.now_or_never().is_none()));
    drop(full);
    assert_eq!(accounts.of("quiet").usage().memory_bytes, 9 << 20);
    assert_eq!(accounts.of("greedy").usage().memory_bytes, 49 << 20);
    drop(waits);
    assert_eq!(accounts.memory_bytes(MemoryPool::Responses), 2 * MIB);
}

#[tokio::test(start_paused = true)]
async fn a_release_in_one_keyspace_admits_the_waiter_of_its_connection_in_another() {
    let (accounts, connection) = (accounts(64 * MIB), ConnectionMemory::default());
    let [large, other] = ["a", "b"].map(|keyspace| request(&accounts, keyspace, &connection));
    large.hold(20 * MIB);
    let mut waiting = pin!(other.reserve(MIB));
    assert!(waiting.as_mut().now_or_never().is_none());
    drop(large);
    assert!(waiting.now_or_never().is_some());
}

#[test]
fn small_writes_are_admitted_when_large_ones_have_used_up_the_reserve() {
    let accounts = accounts(32 * MIB);
    let admit =
        |keyspace, bytes| accounts.of(keyspace).charge(MemoryPool::Proposals).try_reserve(bytes);
    let fill = |keyspace| std::iter::from_fn(|| admit(keyspace, 4 * MIB)).collect::<Vec<_>>();
    let _large = ["a", "b", "c"].map(fill);
    assert!(accounts.memory_bytes(MemoryPool::Proposals) >= 32 * MIB);
    assert_eq!(std::iter::from_fn(|| admit("quiet", 1024)).collect::<Vec<_>>().len(), 33);
}

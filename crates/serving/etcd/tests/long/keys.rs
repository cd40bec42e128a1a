//! Large and streamed ranges, and transactions that read much.

use std::time::Duration;

use futures_util::TryStreamExt;
use holdfast_runtime::account::MemoryPool;
use holdfast_wire::etcd::etcdserverpb::range_request::SortTarget;
use holdfast_wire::etcd::etcdserverpb::request_op::Request as Step;
use holdfast_wire::etcd::etcdserverpb::response_op::Response as Part;
use holdfast_wire::etcd::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};
use tonic::Request;

use super::harness::{Running, all, keys, put, put_request, range, soon};

pub fn step(step: Step) -> RequestOp {
    RequestOp { request: Some(step) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_streamed_range_comes_in_the_order_that_is_asked_for() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    for n in 0..40 {
        put(&mut kv, &format!("k{n:02}"), &format!("{:02}", n * 7 % 40)).await;
    }
    let sort_target = SortTarget::Value.into();
    let sorted = RangeRequest { sort_target, ..all() };
    let whole = range(&mut kv, sorted.clone()).await;
    let stream = soon(kv.range_stream(sorted)).await.unwrap().into_inner();
    let pieces: Vec<_> = soon(stream.try_collect::<Vec<_>>()).await.unwrap();
    let pieces = pieces.into_iter().map(|piece| piece.range_response.unwrap());
    let kvs: Vec<_> = pieces.flat_map(|piece| piece.kvs).collect();
    assert!(kvs.is_sorted_by(|a, b| a.value < b.value), "{kvs:?}");
    assert_eq!(kvs, whole.kvs);
    running.stop().await;
}

/// Kubernetes lists objects this way: unsorted, thousands at a time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_may_be_larger_than_any_request() {
    const KEYS: usize = 2_200;
    let running = Running::start().await;
    let mut kv = running.kv().await;
    let value = "x".repeat(30_000);
    let names: Vec<String> = (0..KEYS).map(|n| format!("k{n:04}")).collect();
    for part in names.chunks(40) {
        let puts = part.iter().map(|key| step(Step::RequestPut(put_request(key, &value))));
        soon(kv.txn(TxnRequest { success: puts.collect(), ..Default::default() })).await.unwrap();
    }
    let listed = range(&mut kv, RangeRequest { limit: 10_000, ..all() }).await;
    assert_eq!((keys(&listed), listed.more, listed.count), (names.clone(), false, KEYS as i64));
    assert!(listed.kvs.iter().all(|kv| kv.value.len() == value.len()));
    let page = range(&mut kv, RangeRequest { limit: 2_000, ..all() }).await;
    assert_eq!((keys(&page).as_slice(), page.more), (&names[..2_000], true));
    assert_eq!((page.count, page.header), (KEYS as i64, listed.header));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_is_read_in_parts_while_other_answers_take_the_room_for_single_reads() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    let names = ["a", "b", "c"].map(String::from);
    for key in &names {
        put(&mut kv, key, &"x".repeat(500_000)).await;
    }
    let gateway = running.node.gateway();
    let mut others = gateway.accounts().of("etcd").charge(MemoryPool::Responses);
    others.resize(1 << 40);
    let found = range(&mut kv, all()).await;
    assert_eq!((keys(&found), found.count, found.more), (names.to_vec(), 3, false));
    drop(others);
    assert_eq!(range(&mut kv, all()).await, found);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_that_reads_much_is_answered_once_there_is_room() {
    let running = Running::start().await;
    let (mut kv, gateway) = (running.kv().await, running.node.gateway());
    for key in ["a", "b", "c"] {
        put(&mut kv, key, &"x".repeat(500_000)).await;
    }
    let reads = || TxnRequest { success: vec![step(Step::RequestRange(all()))], ..<_>::default() };
    let mut small = gateway.accounts().of("etcd").charge(MemoryPool::Responses);
    small.resize(1 << 40);
    let mut large = gateway.accounts().of("etcd").charge(MemoryPool::Assembly);
    large.resize(1 << 40);
    let mut late = Request::new(reads());
    late.set_timeout(Duration::from_millis(300));
    assert!(soon(kv.txn(late)).await.is_err(), "others take all the room");
    drop(large);
    let found = soon(kv.txn(reads())).await.unwrap().into_inner();
    drop(small);
    assert_eq!(soon(kv.txn(reads())).await.unwrap().into_inner(), found);
    let Some(Part::ResponseRange(read)) = &found.responses[0].response else { panic!("{found:?}") };
    assert_eq!(keys(read), ["a", "b", "c"]);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_streamed_range_is_one_range_in_pieces() {
    let running = Running::start().await;
    let mut kv = running.kv().await;
    for n in 0..40 {
        put(&mut kv, &format!("k{n:02}"), "x").await;
    }
    let whole = range(&mut kv, all()).await;
    let stream = soon(kv.range_stream(all())).await.unwrap().into_inner();
    let pieces: Vec<_> = soon(stream.try_collect::<Vec<_>>()).await.unwrap();
    let pieces: Vec<_> = pieces.into_iter().map(|piece| piece.range_response.unwrap()).collect();
    assert!(pieces.len() > 1);
    let last = pieces.last().unwrap();
    assert_eq!((last.count, &last.header), (40, &whole.header));
    let kvs: Vec<_> = pieces.iter().flat_map(|piece| piece.kvs.clone()).collect();
    assert_eq!(kvs, whole.kvs);
    running.stop().await;
}

//! Tests of batches over several ranges: the items that share a request, and the fate of those that
//! it leaves without an answer.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::{BatchAnswer, Client, Error, NodeId, Operation, RangeId};
use holdfast_wire::v1::batch_write_item::Operation as Item;
use holdfast_wire::v1::{self, ErrorCode};

use crate::mock::{Call, Cluster, Reply, refusal, unknown};
use crate::retries::{batches, item_error};
use crate::routing::range_of;
use crate::simulated::drive;

/// Enough keys to reach every range.
fn keys() -> impl Iterator<Item = String> {
    (0..40).map(|n| format!("key-{n}"))
}

fn put_of(item: &v1::BatchWriteItem) -> &v1::TxnPut {
    let Some(Item::Put(put)) = &item.operation else { panic!("{item:?}") };
    put
}

fn ranges_of<'k>(keys: impl IntoIterator<Item = &'k Bytes>) -> Vec<u64> {
    let ranges: BTreeSet<u64> = keys.into_iter().map(|key| range_of(key)).collect();
    ranges.into_iter().collect()
}

fn ranges(batch: &v1::BatchWriteRequest) -> Vec<u64> {
    ranges_of(batch.items.iter().map(|item| &put_of(item).key))
}

fn key_in(range: u64) -> String {
    keys().find(|key| range_of(key.as_bytes()) == range).unwrap()
}

async fn write(client: &Client, value: &'static str) -> Vec<Result<BatchAnswer, Error>> {
    keys().fold(client.batch(), |batch, key| batch.put(key, value)).await.unwrap()
}

/// Makes node 3 the leader of ranges 3 and 4; node 1 leads the others.
fn share_leadership(cluster: &Cluster) {
    for range in [3, 4] {
        let mut map = cluster.map.lock();
        map.ranges.get_mut(&RangeId(range)).unwrap().leader = Some(NodeId(3));
    }
}

/// Returns a client that has a session in every range. `handler` answers its batches of the value
/// "new".
async fn acquainted(
    handler: impl Fn(&v1::BatchWriteRequest) -> Reply + Send + Sync + 'static,
) -> (Cluster, Client) {
    let cluster = Cluster::start(move |_, call, _| match call {
        Call::BatchWrite(batch) if put_of(&batch.items[0]).value == "new" => handler(batch),
        _ => Reply::Usual,
    })
    .await;
    share_leadership(&cluster);
    let client = cluster.client().await;
    assert!(write(&client, "old").await.iter().all(Result::is_ok));
    assert!(batches(&cluster).iter().all(|(_, batch)| ranges(batch).len() == 1));
    cluster.log.lock().clear();
    (cluster, client)
}

#[tokio::test(start_paused = true)]
async fn ranges_that_one_node_leads_share_a_request() {
    let (cluster, client) = acquainted(|_| Reply::Usual).await;
    assert!(write(&client, "new").await.iter().all(Result::is_ok));
    let mut sent = batches(&cluster);
    sent.sort_by_key(|(node, _)| *node);
    let told: Vec<_> = sent.iter().map(|(node, batch)| (*node, ranges(batch))).collect();
    assert_eq!(told, [(1, vec![1, 2]), (3, vec![3, 4])]);
    for (_, batch) in sent {
        let numbers: Vec<u64> = batch.items.iter().map(|item| item.seq).collect();
        assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
        assert_eq!(batch.session.unwrap().watermark, numbers[0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_shared_request_is_no_larger_than_any_other() {
    let (cluster, client) = acquainted(|_| Reply::Usual).await;
    let keys = (0..900).map(|n| format!("key-{n}"));
    let batch = keys.fold(client.batch(), |batch, key| batch.put(key, "new"));
    assert!(batch.await.unwrap().iter().all(Result::is_ok));
    let items: Vec<usize> = batches(&cluster).iter().map(|(_, b)| b.items.len()).collect();
    assert!(items.iter().sum::<usize>() == 900 && items.iter().all(|n| *n <= 250), "{items:?}");
}

#[tokio::test(start_paused = true)]
async fn items_without_an_answer_go_on_range_by_range_under_their_numbers() {
    let (cluster, client) = acquainted(|batch| {
        let result = |item: &v1::BatchWriteItem| match range_of(&put_of(item).key) {
            1 => item_error(ErrorCode::OutcomeUnknown),
            2 => item_error(ErrorCode::SessionExpired),
            _ => v1::BatchWriteResult { applied: true, ..Default::default() },
        };
        match ranges(batch).len() {
            1 => Reply::Usual,
            _ => {
                let results = batch.items.iter().map(result).collect();
                Reply::BatchWrite(v1::BatchWriteResponse { header: None, results })
            }
        }
    })
    .await;
    let results = write(&client, "new").await;
    assert!(results.iter().all(|r| r.as_ref().is_ok_and(|r| r.applied)), "{results:?}");
    let sent = batches(&cluster);
    let only = |wanted: &[u64]| {
        let mut found = sent.iter().filter(|(_, batch)| ranges(batch) == wanted);
        let (_, batch) = found.next().unwrap();
        assert!(found.next().is_none(), "{wanted:?} got one request");
        batch.clone()
    };
    assert_eq!(sent.len(), 4);
    let (shared, unknown, expired) = (only(&[1, 2]), only(&[1]), only(&[2]));
    let of_one = shared.items.iter().filter(|item| range_of(&put_of(item).key) == 1);
    assert!(of_one.eq(&unknown.items), "the range recognises them");
    let id = |batch: v1::BatchWriteRequest| batch.session.unwrap().client_id;
    let (shared, unknown, expired) = (id(shared), id(unknown), id(expired));
    assert!(shared == unknown && shared != expired);
}

#[tokio::test(start_paused = true)]
async fn a_shared_request_that_fails_as_a_whole_fails_no_other_range() {
    for is_lost in [false, true] {
        let (cluster, client) = acquainted(move |batch| match ranges(batch)[..] {
            [2] => refusal(ErrorCode::PermissionDenied, 0),
            [1, 2] if is_lost => unknown(),
            [1, 2] => refusal(ErrorCode::PermissionDenied, 0),
            _ => Reply::Usual,
        })
        .await;
        for (key, result) in keys().zip(write(&client, "new").await) {
            match (range_of(key.as_bytes()), is_lost) {
                (2, false) => assert!(matches!(result, Err(Error::PermissionDenied(_)))),
                (2, true) => assert!(result.is_err_and(|error| error.is_unknown())),
                _ => assert!(result.is_ok(), "{key}: {result:?}"),
            }
        }
        let mut numbers = BTreeSet::new();
        for (_, batch) in batches(&cluster) {
            numbers.extend(batch.items.into_iter().map(|item| item.seq));
        }
        assert_eq!(numbers.len(), keys().count(), "each item keeps its number");
    }
}

#[tokio::test(start_paused = true)]
async fn writes_that_return_entries_share_no_request() {
    let (cluster, client) = acquainted(|_| Reply::Usual).await;
    let put = |key| Operation::put(key, "new").return_previous();
    let batch = keys().fold(client.batch(), |batch, key| batch.push(put(key)));
    assert!(batch.await.unwrap().iter().all(Result::is_ok));
    let sent = batches(&cluster);
    assert!(sent.len() == 4 && sent.iter().all(|(_, batch)| ranges(batch).len() == 1));
}

#[tokio::test(start_paused = true)]
async fn keys_that_do_not_fit_into_a_shared_answer_are_read_alone() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::BatchGet(batch) if ranges_of(&batch.keys).len() > 1 => {
            let item = |key: &Bytes| {
                let error =
                    v1::ErrorInfo { code: ErrorCode::TooLarge.into(), ..Default::default() };
                let refused = v1::ItemStatus { grpc_code: 11, error: Some(error) };
                let status = (range_of(key) == 1).then_some(refused);
                v1::BatchGetItem { status, ..Default::default() }
            };
            let items = batch.keys.iter().map(item).collect();
            Reply::BatchGet(v1::BatchGetResponse { header: None, items })
        }
        _ => Reply::Usual,
    })
    .await;
    share_leadership(&cluster);
    let client = cluster.client().await;
    let results = client.batch_get(keys()).await.unwrap();
    assert!(results.len() == keys().count() && results.iter().all(Result::is_ok), "{results:?}");
    let mut asked = cluster.asked(|call| match call {
        Call::BatchGet(batch) => Some(ranges_of(&batch.keys)),
        _ => None,
    });
    asked.sort();
    assert_eq!(asked, [(1, vec![1]), (1, vec![1, 2]), (3, vec![3, 4])]);
}

#[tokio::test(start_paused = true)]
async fn long_values_are_not_asked_for_all_at_once() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::BatchGet(batch) if ranges_of(&batch.keys).len() > 1 => {
            let error = v1::ErrorInfo { code: ErrorCode::TooLarge.into(), ..Default::default() };
            let status = Some(v1::ItemStatus { grpc_code: 11, error: Some(error) });
            let item = v1::BatchGetItem { status, ..Default::default() };
            let items = vec![item; batch.keys.len()];
            Reply::BatchGet(v1::BatchGetResponse { header: None, items })
        }
        Call::BatchGet(_) => Reply::Silence,
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    // One node leads all four ranges. Each is asked for again and again until the time is up.
    let results = client.batch_get(keys()).deadline(Duration::from_secs(2)).await.unwrap();
    assert!(results.iter().all(Result::is_err));
    let asked = cluster.asked(|call| match call {
        Call::BatchGet(batch) => Some(ranges_of(&batch.keys)),
        _ => None,
    });
    let alone: Vec<_> = asked.into_iter().map(|(_, ranges)| ranges).skip(1).take(3).collect();
    assert_eq!(alone.len(), 3);
    assert_eq!(alone.iter().collect::<BTreeSet<_>>().len(), 2, "{alone:?}");
}

/// Returns a put that a node has received and does not answer.
async fn unanswered_put(cluster: &Cluster, client: &Client, range: u64) -> impl Future + Unpin {
    let before = cluster.puts().len();
    let mut put = Box::pin(client.put(key_in(range), "unanswered").send());
    drive(&mut put, || cluster.puts().len() > before).await;
    put
}

#[tokio::test(start_paused = true)]
async fn a_write_that_was_given_up_cannot_undo_a_later_batch() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Put(put) if put.value == "unanswered" => Reply::Silence,
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    write(&client, "old").await;
    // Its number is the lowest watermark while it is open.
    let _open = unanswered_put(&cluster, &client, 1).await;
    client.put(key_in(2), "answered").await.unwrap();
    cluster.log.lock().clear();
    write(&client, "new").await;
    assert_eq!(batches(&cluster).len(), 1, "an answered write cannot come late");

    drop(unanswered_put(&cluster, &client, 2).await);
    let given_up = cluster.puts().pop().unwrap().1.session.unwrap().seq;
    cluster.log.lock().clear();
    write(&client, "newer").await;
    let sent = batches(&cluster);
    let (_, batch) = sent.iter().find(|(_, batch)| ranges(batch).contains(&2)).unwrap();
    let watermark = batch.session.as_ref().unwrap().watermark;
    assert!(watermark > given_up, "range 2 may still execute number {given_up} after {watermark}");
}

/// Returns a client that has given up a put in range 2, and has a new identity since. Nodes answer
/// renewals of sessions with `renewal`.
async fn renewed(renewal: impl Fn() -> Reply + Send + Sync + 'static) -> (Cluster, Client) {
    let cluster = Cluster::start(move |_, call, _| match call {
        Call::Put(put) if put.value == "unanswered" => Reply::Silence,
        Call::SessionAlive(_) => renewal(),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    write(&client, "old").await;
    drop(unanswered_put(&cluster, &client, 2).await);
    client.set_token("renewed").unwrap();
    (cluster, client)
}

#[tokio::test(start_paused = true)]
async fn a_write_that_was_given_up_cannot_undo_a_batch_of_a_later_identity() {
    for refused in [None, Some(ErrorCode::SessionExpired), Some(ErrorCode::PermissionDenied)] {
        let (cluster, client) =
            renewed(move || refused.map_or(Reply::Usual, |code| refusal(code, 0))).await;
        let given_up = cluster.puts().pop().unwrap().1.session.unwrap();
        for value in ["new", "newer"] {
            assert!(write(&client, value).await.iter().all(Result::is_ok), "{refused:?}");
        }
        let fences = cluster.asked(|call| match call {
            Call::SessionAlive(alive) => Some(alive.clone()),
            _ => None,
        });
        let [(_, fence)] = &fences[..] else { panic!("{refused:?}: {fences:?}") };
        assert_eq!((fence.range_id, &fence.client_id), (2, &given_up.client_id));
        assert!(fence.watermark > given_up.seq, "{fence:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_was_given_up_is_fenced_although_its_range_was_hidden_meanwhile() {
    let (cluster, client) = renewed(|| Reply::Usual).await;
    let whole = cluster.map.lock().clone();
    {
        let mut map = cluster.map.lock();
        (map.keyspaces, map.ranges) = Default::default();
        map.is_partial = true;
    }
    // This looks at the maps of all nodes.
    let denied = client.keyspace("other").get("k").await;
    assert!(matches!(denied, Err(Error::PermissionDenied(_))), "{denied:?}");
    assert!(client.map().ranges.is_empty());
    *cluster.map.lock() = whole;
    assert!(write(&client, "new").await.iter().all(Result::is_ok));
    assert_eq!(cluster.asked(|call| matches!(call, Call::SessionAlive(_)).then_some(())).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_fence_that_is_denied_for_lack_of_a_permission_is_sent_again() {
    let cluster = Cluster::start(|_, call, earlier| match (call, earlier) {
        (Call::Put(_), 0) => Reply::Silence,
        (Call::SessionAlive(_), 0) | (Call::Open(_), 1) => refusal(ErrorCode::PermissionDenied, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    drop(unanswered_put(&cluster, &client, 2).await);
    client.set_token("renewed").unwrap();
    let denied = client.put(key_in(2), "new").await;
    assert!(matches!(denied, Err(Error::PermissionDenied(_))), "{denied:?}");
    client.put(key_in(2), "new").await.unwrap();
    assert_eq!(cluster.asked(|call| matches!(call, Call::SessionAlive(_)).then_some(())).len(), 2);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_written_to_a_range_that_may_still_execute_what_an_earlier_identity_gave_up() {
    let (cluster, client) = renewed(|| Reply::Silence).await;
    cluster.log.lock().clear();
    let hasty = client.with_deadline(Duration::from_millis(300)).unwrap();
    let put = hasty.put(key_in(2), "new").await;
    assert!(matches!(put, Err(Error::Deadline { .. })), "{put:?}");
    assert!(cluster.puts().is_empty());
    client.put(key_in(1), "new").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_range_that_was_late_shares_no_request_until_it_has_answered() {
    let (cluster, client) = acquainted(|batch| match ranges(batch)[..] {
        [1] => refusal(ErrorCode::PermissionDenied, 0),
        [1, 2] => {
            let mut late = item_error(ErrorCode::OutcomeUnknown);
            late.status.as_mut().unwrap().error.as_mut().unwrap().deadline_passed = true;
            let applied = v1::BatchWriteResult { applied: true, ..Default::default() };
            let result = |item: &v1::BatchWriteItem| match range_of(&put_of(item).key) {
                1 => late.clone(),
                _ => applied.clone(),
            };
            let results = batch.items.iter().map(result).collect();
            Reply::BatchWrite(v1::BatchWriteResponse { header: None, results })
        }
        _ => Reply::Usual,
    })
    .await;
    for (value, is_shared) in [("new", true), ("new", false), ("newer", false), ("newest", true)] {
        write(&client, value).await;
        let sent = batches(&cluster);
        assert_eq!(sent.iter().any(|(_, batch)| ranges(batch) == [1, 2]), is_shared, "{value}");
        cluster.log.lock().clear();
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_with_little_time_does_not_stake_it_on_shared_requests() {
    let (cluster, client) = acquainted(|_| Reply::Usual).await;
    write(&client.with_deadline(Duration::from_secs(1)).unwrap(), "new").await;
    let sent = batches(&cluster);
    assert!(sent.len() >= 4 && sent.iter().all(|(_, batch)| ranges(batch).len() == 1), "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn a_direct_client_that_knows_the_leaders_still_asks_its_first_endpoint_alone() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.builder_at(2).direct(true).connect().await.unwrap();
    client.ready().await.unwrap();
    assert!(client.batch_get(keys()).await.unwrap().iter().all(Result::is_ok));
    let asked = cluster.asked(|call| matches!(call, Call::BatchGet(_)).then_some(()));
    assert!(!asked.is_empty() && asked.iter().all(|(node, ())| *node == 2), "{asked:?}");
}

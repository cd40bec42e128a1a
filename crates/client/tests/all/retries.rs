//! Tests of retries: the requests that are sent again, their session tags, and the final result.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use holdfast_client::{Client, Error, Operation};
use holdfast_model::ClusterMap;
use holdfast_wire::v1::{self, ErrorCode};
use parking_lot::Mutex;
use tonic::Status;

use crate::mock::{Call, Cluster, Reply, refusal, unknown};
use crate::simulated::drive;

async fn without_sessions(cluster: &Cluster) -> Client {
    cluster.builder().sessions(false).connect().await.unwrap()
}

fn tags(cluster: &Cluster) -> Vec<v1::SessionTag> {
    cluster.puts().into_iter().map(|(_, put)| put.session.unwrap()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_put_without_session_is_never_sent_again_after_an_unknown_outcome() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Put(_) => unknown(),
        _ => Reply::Usual,
    })
    .await;
    let client = without_sessions(&cluster).await;
    assert!(client.put("k", "v").await.unwrap_err().is_unknown());
    assert_eq!(cluster.puts().len(), 1);
    assert!(cluster.puts()[0].1.session.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_put_without_session_whose_connection_breaks_is_unknown_and_not_sent_again() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Put(_) => Reply::Silence,
        _ => Reply::Usual,
    })
    .await;
    let client = without_sessions(&cluster).await;
    let put = client.put("k", "v").send();
    tokio::pin!(put);
    drive(&mut put, || !cluster.puts().is_empty()).await;
    cluster.kill(1);
    assert!(put.await.unwrap_err().is_unknown());
    assert_eq!(cluster.puts().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_put_without_session_that_is_not_answered_in_time_is_unknown() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Put(_) => Reply::Silence,
        _ => Reply::Usual,
    })
    .await;
    let client = without_sessions(&cluster).await;
    let put = client.put("k", "v").deadline(Duration::from_millis(100));
    assert!(put.await.unwrap_err().is_unknown());
    assert_eq!(cluster.puts().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_put_without_session_is_sent_again_where_nothing_was_proposed() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Put(_), 0) => refusal(ErrorCode::NotLeader, 0),
        (Call::Put(_), 1) => refusal(ErrorCode::NoQuorum, 0),
        (Call::Put(_), 2) => refusal(ErrorCode::Overloaded, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = without_sessions(&cluster).await;
    assert!(client.put("k", "v").await.unwrap().applied);
    assert_eq!(cluster.puts().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_put_without_session_goes_elsewhere_when_its_node_refuses_connections() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.builder_at(2).sessions(false).connect().await.unwrap();
    cluster.kill(1);
    assert!(client.put("k", "v").await.unwrap().applied);
    assert_ne!(cluster.puts()[0].0, 1);
}

#[tokio::test(start_paused = true)]
async fn transaction_whose_results_are_lost_is_unknown_without_further_retries() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Txn(_), 0) => Reply::Refuse(holdfast_wire::status_of(v1::ErrorInfo {
            code: ErrorCode::OutcomeUnknown.into(),
            outcome_unknown: true,
            bound: 9,
            ..Default::default()
        })),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    assert!(client.txn().then(Operation::put("k", "v")).await.unwrap_err().is_unknown());
}

#[tokio::test(start_paused = true)]
async fn a_put_in_a_session_is_sent_again_under_the_same_number() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Put(_), 0) => unknown(),
        (Call::Put(_), 1) => Reply::Refuse(Status::unavailable("a proxy says so")),
        (Call::Put(_), 2) => refusal(ErrorCode::NotLeader, 2),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    assert!(client.put("k", "v").await.unwrap().applied);
    let tags = tags(&cluster);
    assert_eq!(tags.len(), 4);
    assert!(tags.iter().all(|tag| *tag == tags[0]), "{tags:?}");
    assert_eq!(tags[0].client_id.len(), 16);
    client.put("k", "w").await.unwrap();
    let next = cluster.puts().pop().unwrap().1.session.unwrap();
    assert_eq!((next.seq, next.watermark), (tags[0].seq + 1, tags[0].seq + 1));
}

#[tokio::test(start_paused = true)]
async fn a_put_in_a_session_outlives_the_node_that_swallowed_it() {
    let cluster = Cluster::start(|node, call, _| match call {
        Call::Put(_) if node == 1 => Reply::Silence,
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    assert!(client.put("k", "v").await.unwrap().applied);
    let tags = tags(&cluster);
    assert_eq!(tags.len(), 2);
    assert_eq!(tags[0], tags[1]);
    assert_ne!(cluster.puts()[1].0, 1);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_after_an_unknown_attempt_leaves_the_outcome_unknown() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Put(_), 0) => unknown(),
        (Call::Put(_), _) => refusal(ErrorCode::DiskFull, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let error = client.put("k", "v").await.unwrap_err();
    assert!(error.is_unknown(), "{error}");
    let refused = client.put("k", "v").await.unwrap_err();
    assert!(matches!(refused, Error::DiskFull(_)), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn an_unknown_attempt_before_the_deadline_makes_the_end_unknown() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Put(_), 0) => unknown(),
        (Call::Put(_), _) => refusal(ErrorCode::NoQuorum, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let put = client.put("k", "v").deadline(Duration::from_millis(200));
    assert!(put.await.unwrap_err().is_unknown());
}

#[tokio::test(start_paused = true)]
async fn a_keyspace_that_is_gone_after_an_unknown_attempt_leaves_the_outcome_unknown() {
    let place = Arc::new(OnceLock::<Arc<Mutex<ClusterMap>>>::new());
    let told = place.clone();
    let cluster = Cluster::start(move |_, call, before| match (call, before) {
        (Call::Put(_), 0) => unknown(),
        (Call::Put(_), _) => {
            let mut map = told.get().unwrap().lock();
            if let Some(mut space) = map.keyspaces.remove("default") {
                space.name = "another".to_owned();
                map.keyspaces.insert(space.name.clone(), space);
                map.revision.0 += 1;
            }
            refusal(ErrorCode::NotHere, 0)
        }
        _ => Reply::Usual,
    })
    .await;
    assert!(place.set(cluster.map.clone()).is_ok());
    let client = cluster.client().await;
    let error = client.put("k", "v").await.unwrap_err();
    assert!(error.is_unknown(), "{error}");
    assert_eq!(cluster.puts().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_put_nobody_proposed_by_the_deadline_did_not_happen() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Put(_) => refusal(ErrorCode::NoQuorum, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let put = client.put("k", "v").deadline(Duration::from_millis(200));
    let error = put.await.unwrap_err();
    assert!(matches!(error, Error::Deadline { .. }) && !error.is_unknown(), "{error}");
    assert!(cluster.puts().len() > 1);
}

#[tokio::test(start_paused = true)]
async fn a_session_that_cannot_be_opened_leaves_nothing_unknown() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Open(_) => unknown(),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let put = client.put("k", "v").deadline(Duration::from_millis(200));
    let error = put.await.unwrap_err();
    assert!(matches!(error, Error::Deadline { .. }), "{error}");
    assert!(cluster.puts().is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_watermark_waits_for_the_oldest_open_operation() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Put(put) if put.value == "slow" => Reply::Silence,
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let slow = client.put("k", "slow").send();
    tokio::pin!(slow);
    drive(&mut slow, || !cluster.puts().is_empty()).await;
    for _ in 0..3 {
        client.put("k", "fast").await.unwrap();
    }
    let slow_seq = tags(&cluster)[0].seq;
    assert!(tags(&cluster).iter().all(|tag| tag.watermark == slow_seq));
}

#[tokio::test(start_paused = true)]
async fn an_operation_given_up_frees_the_watermark() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Put(put) if put.value == "slow" => Reply::Silence,
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let slow = client.put("k", "slow").deadline(Duration::from_millis(100));
    assert!(slow.await.unwrap_err().is_unknown());
    client.put("k", "fast").await.unwrap();
    let last = cluster.puts().pop().unwrap().1.session.unwrap();
    assert_eq!(last.watermark, last.seq);
}

#[tokio::test(start_paused = true)]
async fn a_lost_session_is_replaced_under_a_new_client_id() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Put(_), 1) => refusal(ErrorCode::SessionExpired, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    client.put("k", "1").await.unwrap();
    client.put("k", "2").await.unwrap();
    let tags = tags(&cluster);
    assert_eq!(tags.len(), 3);
    assert_eq!(tags[0].client_id, tags[1].client_id);
    assert_ne!(tags[1].client_id, tags[2].client_id);
    assert!(tags[2].seq > tags[1].seq);
}

#[tokio::test(start_paused = true)]
async fn a_session_lost_after_an_unknown_attempt_leaves_the_outcome_unknown() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Put(_), 0) => unknown(),
        (Call::Put(_), 1) => refusal(ErrorCode::SessionExpired, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    assert!(client.put("k", "v").await.unwrap_err().is_unknown());
    assert_eq!(cluster.puts().len(), 2, "never a second operation for one put");
    client.put("k", "w").await.unwrap();
    let tags = tags(&cluster);
    assert_ne!(tags[1].client_id, tags[2].client_id);
}

/// An answer that refuses every item of `batch`.
fn refused_items(batch: &v1::BatchWriteRequest, code: ErrorCode) -> Reply {
    let results = batch.items.iter().map(|_| item_error(code)).collect();
    Reply::BatchWrite(v1::BatchWriteResponse { header: None, results })
}

/// Returns the batches of writes, each with the node that received it.
pub fn batches(cluster: &Cluster) -> Vec<(u64, v1::BatchWriteRequest)> {
    cluster.asked(|call| match call {
        Call::BatchWrite(batch) => Some(batch.clone()),
        _ => None,
    })
}

#[tokio::test(start_paused = true)]
async fn a_batch_in_a_lost_session_is_written_under_a_new_client_id() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::BatchWrite(batch), 0) => refused_items(batch, ErrorCode::SessionExpired),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let results = client.batch().put("{t}a", "1").put("{t}b", "2").await.unwrap();
    assert!(results.iter().all(|r| r.as_ref().is_ok_and(|r| r.applied)), "{results:?}");
    client.batch().put("{t}a", "3").await.unwrap().remove(0).unwrap();
    let tags: Vec<_> = batches(&cluster).into_iter().map(|(_, b)| b.session.unwrap()).collect();
    assert_eq!(tags.len(), 3);
    assert_ne!(tags[0].client_id, tags[1].client_id);
    assert_eq!(tags[1].client_id, tags[2].client_id);
    assert!(tags[0].seq < tags[1].seq && tags[1].seq < tags[2].seq, "{tags:?}");
}

#[tokio::test(start_paused = true)]
async fn an_item_whose_session_is_lost_after_an_unknown_attempt_stays_unknown() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::BatchWrite(batch), 0) => {
            let mut results: Vec<_> =
                batch.items.iter().map(|_| item_error(ErrorCode::NoQuorum)).collect();
            results[0] = item_error(ErrorCode::OutcomeUnknown);
            Reply::BatchWrite(v1::BatchWriteResponse { header: None, results })
        }
        (Call::BatchWrite(batch), 1) => refused_items(batch, ErrorCode::SessionExpired),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let results = client.batch().increment("{t}a", 1).increment("{t}b", 1).await.unwrap();
    assert!(results[0].as_ref().is_err_and(Error::is_unknown), "{results:?}");
    assert!(results[1].as_ref().is_ok_and(|r| r.applied), "{results:?}");
    let sent: Vec<usize> = batches(&cluster).iter().map(|(_, b)| b.items.len()).collect();
    assert_eq!(sent, [2, 2, 1], "never a second operation for one item");
}

#[tokio::test(start_paused = true)]
async fn a_short_deadline_does_not_wait_for_a_session_that_a_longer_one_opens() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::Open(_) => Reply::Silence,
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let patient = client.put("k", "v").deadline(Duration::from_secs(30)).send();
    tokio::pin!(patient);
    let asked = || cluster.asked(|call| matches!(call, Call::Open(_)).then_some(()));
    drive(&mut patient, || !asked().is_empty()).await;
    let hasty = client.put("k", "w").deadline(Duration::from_millis(100)).send();
    tokio::select! {
        ended = hasty => assert!(matches!(ended, Err(Error::Deadline { .. })), "{ended:?}"),
        _ = &mut patient => panic!("the patient put ended before the hasty one"),
    }
}

/// The result of an item that is refused.
pub fn item_error(code: ErrorCode) -> v1::BatchWriteResult {
    v1::BatchWriteResult {
        status: Some(v1::ItemStatus {
            grpc_code: 14,
            error: Some(v1::ErrorInfo { code: code.into(), ..Default::default() }),
        }),
        ..Default::default()
    }
}

#[tokio::test(start_paused = true)]
async fn an_item_of_a_batch_is_sent_again_alone_under_its_number() {
    let cluster = Cluster::start(move |_, call, _| match call {
        Call::BatchWrite(batch) if batch.items.len() == 4 => {
            let done = v1::BatchWriteResult { applied: true, ..Default::default() };
            let results = vec![
                done,
                item_error(ErrorCode::OutcomeUnknown),
                item_error(ErrorCode::NoQuorum),
                item_error(ErrorCode::NotANumber),
            ];
            Reply::BatchWrite(v1::BatchWriteResponse { header: None, results })
        }
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let batch = client
        .batch()
        .put("{t}a", "1")
        .put("{t}b", "2")
        .push(Operation::delete("{t}c"))
        .increment("{t}d", 1);
    let results = batch.await.unwrap();
    let applied: Vec<bool> = results.iter().map(|r| r.as_ref().is_ok_and(|r| r.applied)).collect();
    assert_eq!(applied, [true, true, true, false]);
    assert!(matches!(results[3], Err(Error::NotANumber(_))));
    let batches = batches(&cluster);
    let seqs = |b: &v1::BatchWriteRequest| b.items.iter().map(|i| i.seq).collect::<Vec<_>>();
    assert_eq!(batches.len(), 2);
    let first = seqs(&batches[0].1);
    assert_eq!(seqs(&batches[1].1), first[1..3]);
    assert_eq!(batches[0].1.session, batches[1].1.session);
}

#[tokio::test(start_paused = true)]
async fn an_item_refused_after_an_attempt_without_answer_stays_unknown() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::BatchWrite(_), 0) => unknown(),
        (Call::BatchWrite(batch), _) => refused_items(batch, ErrorCode::NoQuorum),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let batch = client.batch().put("k", "v").deadline(Duration::from_millis(400));
    let results = batch.await.unwrap();
    assert!(results[0].as_ref().is_err_and(Error::is_unknown), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_cut_by_range_and_answers_in_the_order_of_its_items() {
    let cluster = Cluster::start(|_, call, _| match call {
        Call::BatchWrite(batch) => {
            let result = |item: &v1::BatchWriteItem| match &item.operation {
                Some(v1::batch_write_item::Operation::Increment(increment)) => {
                    let value = increment.delta;
                    v1::BatchWriteResult { applied: true, value, ..Default::default() }
                }
                other => panic!("{other:?}"),
            };
            let results = batch.items.iter().map(result).collect();
            Reply::BatchWrite(v1::BatchWriteResponse { header: None, results })
        }
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let batch = (0..600).fold(client.batch(), |b, n| b.increment(format!("key-{n}"), n));
    let values: Vec<i64> = batch.await.unwrap().into_iter().map(|r| r.unwrap().value).collect();
    assert_eq!(values, (0..600).collect::<Vec<i64>>());
    let batches = cluster.asked(|call| match call {
        Call::BatchWrite(batch) => Some(batch.items.len()),
        _ => None,
    });
    assert!(batches.len() >= 4 && batches.iter().all(|(_, items)| *items <= 250));
}

#[tokio::test(start_paused = true)]
async fn closing_a_client_ends_its_sessions() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    client.put("k", "v").await.unwrap();
    let used = tags(&cluster).remove(0).client_id;
    client.close().await;
    let closed = cluster.asked(|call| match call {
        Call::Close(close) => Some(close.client_id.clone()),
        _ => None,
    });
    assert_eq!(closed.into_iter().map(|(_, id)| id).collect::<Vec<_>>(), [used]);
}

#[tokio::test(start_paused = true)]
async fn a_deadline_over_a_minute_is_refused_before_anything_is_sent() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    let error = client.get("k").deadline(Duration::from_secs(61)).await.unwrap_err();
    assert!(matches!(error, Error::Invalid(_)), "{error}");
    assert!(cluster.gets().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_removal_by_prefix_outlives_the_deadline_of_a_step() {
    let step = |deleted, more| {
        Reply::Delete(v1::DeleteResponse { applied: true, deleted, more, ..Default::default() })
    };
    let cluster = Cluster::start(move |_, call, before| match (call, before) {
        (Call::Delete(_), 0) => step(100_000, true),
        (Call::Delete(_), 1) => Reply::Silence,
        (Call::Delete(_), 2) => step(100_000, true),
        (Call::Delete(_), _) => step(7, false),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let told = Arc::new(Mutex::new(Vec::new()));
    let tell = told.clone();
    let delete = client.delete_prefix("k").deadline(Duration::from_secs(2));
    let deleted = delete.on_progress(move |deleted| tell.lock().push(deleted)).await;
    assert_eq!(deleted.unwrap(), 200_007);
    assert_eq!(*told.lock(), [100_000, 200_000]);
    let numbers: Vec<_> = cluster.asked(|call| match call {
        Call::Delete(delete) => Some(delete.session.as_ref().unwrap().seq),
        _ => None,
    });
    let numbers: Vec<_> = numbers.into_iter().map(|(_, seq)| seq).collect();
    assert_eq!(numbers.len(), 4);
    assert_eq!(numbers[1], numbers[2], "the ranges recognise a step that is sent again");
    assert!(numbers[0] < numbers[1] && numbers[2] < numbers[3]);
}

#[tokio::test(start_paused = true)]
async fn a_removal_by_prefix_that_may_be_under_way_stays_unknown_when_it_is_refused() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Delete(_), 0) => Reply::Silence,
        (Call::Delete(_), _) => refusal(ErrorCode::DiskFull, 0),
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    let delete = client.delete_prefix("k").deadline(Duration::from_millis(300));
    let error = delete.await.unwrap_err();
    assert!(error.is_unknown(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_removal_by_prefix_that_every_range_refused_to_an_old_identity_is_made_under_another() {
    let old = Mutex::new(None::<Bytes>);
    let cluster = Cluster::start(move |_, call, _| match call {
        Call::Delete(delete) => {
            let id = delete.session.as_ref().unwrap().client_id.clone();
            match *old.lock().get_or_insert_with(|| id.clone()) == id {
                true => refusal(ErrorCode::SessionExpired, 0),
                false => {
                    let deleted = 7;
                    Reply::Delete(v1::DeleteResponse { deleted, ..Default::default() })
                }
            }
        }
        _ => Reply::Usual,
    })
    .await;
    let client = cluster.client().await;
    assert_eq!(client.delete_prefix("k").await.unwrap(), 7);
}

#[tokio::test(start_paused = true)]
async fn a_change_of_the_cluster_that_no_node_answers_is_not_sent_and_ends_in_time() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    cluster.silence();
    let limit = Duration::from_millis(300);
    let admin = client.cluster().patience(limit);
    let changes = async {
        [
            admin.create_keyspace("k", 1, 1, None).await.map(|_| ()),
            admin.alter_keyspace("default", holdfast_model::History::Latest).await.map(|_| ()),
            admin.drop_keyspace("k").await,
        ]
    };
    let ended = holdfast_runtime::timeout(10 * limit, changes).await.unwrap();
    for ended in ended {
        let Err(Error::Deadline { deadline, last }) = &ended else { panic!("{ended:?}") };
        assert_eq!(*deadline, limit);
        assert!(last.starts_with("unavailable"), "{last}");
    }
}

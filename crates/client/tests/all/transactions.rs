//! Tests of transactions against earlier servers, conflicts and lost responses.

use std::time::Duration;

use holdfast_client::{Client, Error, Operation, Revision};
use holdfast_wire::v1;
use tokio::time::Instant;

use crate::mock::{Call, Cluster, Reply, header};

fn ran(succeeded: bool, counts: &[u64]) -> Reply {
    let result = |count: &u64| v1::TxnResult { count: *count, ..Default::default() };
    let (header, results) = (header(1, 1), counts.iter().map(result).collect());
    Reply::Txn(v1::TxnResponse { header, succeeded, results, revision: 9, ..Default::default() })
}

/// Starts nodes that respond to transactions by their number.
async fn start(reply: fn(usize) -> Reply) -> (Cluster, Client) {
    let cluster = Cluster::start(move |_, call, before| match call {
        Call::Txn(_) => reply(before),
        _ => Reply::Usual,
    });
    let cluster = cluster.await;
    let client = cluster.client().await;
    (cluster, client)
}

/// Increments a key in a closure; returns the result and the number of runs.
async fn increment(client: &Client) -> (Result<i64, Error>, u32) {
    let mut runs = 0;
    let result = client.transact(|mut tx| {
        runs += 1;
        async move { tx.increment("n", 1).await }
    });
    (result.await, runs)
}

#[tokio::test(start_paused = true)]
async fn revision_of_an_earlier_server_is_that_of_each_change() {
    let (_cluster, client) = start(|_| ran(false, &[1, 1, 0])).await;
    let txn = client.txn().then(Operation::put("a", "")).or_else(Operation::get("a"));
    let txn = txn.or_else(Operation::put("b", "")).or_else(Operation::delete("c"));
    let details = txn.send_detailed().await.unwrap();
    assert_eq!(details.revisions, [0, 9, 0].map(Revision));
    assert_eq!(details.points, [details.answer.origin.point]);
}

#[tokio::test(start_paused = true)]
async fn closure_does_not_run_again_after_an_unknown_outcome() {
    let (_cluster, client) = start(|_| Reply::Silence).await;
    assert!(matches!(increment(&client).await, (Err(Error::Unknown(_)), 1)));
    assert!(client.get_together(["a", "b"]).await.unwrap_err().is_retryable());
}

#[tokio::test(start_paused = true)]
async fn conflicts_are_retried_with_pauses_until_the_deadline() {
    let (_cluster, client) = start(|before| ran(before == 2, &[])).await;
    assert_eq!(increment(&client).await, (Ok(1), 3));
    let (result, runs) = increment(&client).await;
    assert!(matches!(&result, Err(error @ Error::Deadline { .. }) if error.is_contention()));
    assert!((10..250).contains(&runs), "{runs}");
}

#[tokio::test(start_paused = true)]
async fn closure_that_ignores_a_conflict_runs_again_before_anything_is_written() {
    let (cluster, client) = start(|before| ran(before > 0, &[0])).await;
    let has_read = client.transact(|mut tx| async move {
        tx.get("a").await?;
        tx.put("c", "v");
        Ok::<_, Error>(tx.get("b").await.is_ok())
    });
    assert_eq!(has_read.await, Ok(true));
    let sent = cluster.asked(|call| match call {
        Call::Txn(txn) => Some((txn.compares.len(), txn.session.is_some())),
        _ => None,
    });
    assert_eq!(sent, [(1, (1, false)), (1, (1, false)), (1, (2, true))]);
}

#[tokio::test(start_paused = true)]
async fn transaction_without_writes_opens_no_session() {
    let (cluster, client) = start(|_| ran(true, &[0])).await;
    let opened = || cluster.asked(|call| matches!(call, Call::Open(_)).then_some(())).len();
    let txn = client.txn().then(Operation::get_prefix("a", 0)).or_else(Operation::get("a"));
    txn.clone().await.unwrap();
    assert_eq!(opened(), 0);
    txn.or_else(Operation::delete("b")).await.unwrap();
    assert_eq!(opened(), 1);
}

#[tokio::test(start_paused = true)]
#[allow(clippy::disallowed_methods)] // the clock of this test is paused
async fn atomic_deletion_is_sent_again_only_after_half_its_deadline() {
    let (_cluster, client) =
        start(|before| if before == 0 { Reply::Silence } else { ran(true, &[7]) }).await;
    let client = client.with_deadline(Duration::from_secs(8)).unwrap();
    let began = Instant::now();
    assert_eq!(client.delete_prefix("a").atomic().await, Ok(7));
    assert!((3..=4).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
}

//! Tests of updates, and of puts that keep the expiry of their keys.

use std::time::Duration;

use bytes::Bytes;
use holdfast_client::{Client, Error, LeaseId, Operation};
use holdfast_wire::v1::{self, condition::Kind, txn_operation};

use crate::mock::{Call, Cluster, Reply};

/// Appends to a value; returns the result and the number of runs.
async fn append(client: &Client) -> (Result<Bytes, Error>, u32) {
    let mut runs = 0;
    let update = client.update("k", |old| {
        runs += 1;
        Ok([&old.unwrap_or_default()[..], b"+"].concat())
    });
    (update.await, runs)
}

#[tokio::test(start_paused = true)]
async fn an_update_depends_on_what_it_has_read_and_keeps_an_expiry() {
    let cluster = Cluster::start(|_, call, before| match (call, before as u64) {
        (Call::Get(_), revision @ 1..) => {
            let (value, lease_id) = (revision.to_string().into(), revision - 1);
            let entry = Some(v1::Entry { value, revision, lease_id, ..<_>::default() });
            Reply::Get(v1::GetResponse { found: true, entry, ..<_>::default() })
        }
        (Call::Put(_), 0 | 1) => Reply::Put(<_>::default()),
        _ => Reply::Usual,
    })
    .await;
    assert_eq!(append(&cluster.client().await).await, (Ok("2+".into()), 3));
    let sent = cluster.puts().into_iter().map(|(_, put)| put);
    let sent = sent.map(|put| (put.condition.unwrap().kind.unwrap(), put.keep_expiry, put.ttl_ms));
    let expected = [
        (Kind::IfAbsent(true), false, None),
        (Kind::IfRevision(1), false, None),
        (Kind::IfRevision(2), true, Some(0)),
    ];
    assert_eq!(sent.collect::<Vec<_>>(), expected);
}

#[tokio::test(start_paused = true)]
async fn an_update_stops_at_its_deadline_and_after_an_unknown_outcome() {
    let start = async |reply: fn() -> Reply| {
        let is_put = |call: &Call| matches!(call, Call::Put(_));
        let handler = move |_, call: &Call, _| if is_put(call) { reply() } else { Reply::Usual };
        Cluster::start(handler).await.client().await
    };
    let conflicting = start(|| Reply::Put(<_>::default())).await;
    let (result, runs) = append(&conflicting).await;
    assert!(matches!(&result, Err(error @ Error::Deadline { .. }) if error.is_contention()));
    assert!((10..250).contains(&runs), "{runs}");
    assert!(matches!(append(&start(|| Reply::Silence).await).await, (Err(Error::Unknown(_)), 1)));
}

#[tokio::test(start_paused = true)]
async fn a_put_that_keeps_and_sets_the_expiry_is_not_sent() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let (client, ttl) = (cluster.client().await, Duration::from_secs(5));
    let kept = Operation::put("k", "v").keep_expiry();
    for result in [
        client.put("k", "v").keep_expiry().ttl(ttl).await.map(drop),
        client.put("k", "v").lease(LeaseId(7)).keep_expiry().await.map(drop),
        client.txn().or_else(kept.clone().ttl(ttl)).await.map(drop),
        client.batch().push(kept.lease(LeaseId(7))).await.map(drop),
    ] {
        assert!(matches!(result, Err(Error::Invalid(_))), "{result:?}");
    }
    assert_eq!(*cluster.log.lock(), []);
}

#[tokio::test(start_paused = true)]
async fn a_closure_keeps_the_expiry_that_its_earlier_writes_have_left() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let client = cluster.client().await;
    let written = client.transact(|mut tx| async move {
        tx.put_keeping_expiry("kept", "1");
        tx.increment("kept", 1).await?;
        tx.put("replaced", "1");
        tx.put_keeping_expiry("replaced", "3");
        Ok::<_, Error>(())
    });
    written.await.unwrap();
    let deleted = client.transact(|mut tx| async move {
        tx.delete("k");
        tx.put_keeping_expiry("k", "v");
        Ok(())
    });
    assert!(matches!(deleted.await, Err(Error::FailedPrecondition(_))));
    let steps = cluster.asked(|call| match call {
        Call::Txn(txn) => Some(txn.success.clone()),
        _ => None,
    });
    let puts = steps.into_iter().flat_map(|(_, steps)| steps).map(|step| match step.operation {
        Some(txn_operation::Operation::Put(put)) => (put.value, put.keep_expiry, put.ttl_ms),
        other => panic!("{other:?}"),
    });
    assert_eq!(puts.collect::<Vec<_>>(), [("2".into(), true, Some(0)), ("3".into(), false, None)]);
}

//! Tests of the requests that guarded writes send.

use holdfast_client::{Compare, Error, Guard, Operation};
use holdfast_model::position;
use holdfast_wire::v1::{self, ErrorCode, compare, condition};
use xxhash_rust::xxh3::xxh3_64;

use crate::mock::{Call, Cluster, Reply, refusal, unknown};

const TEXT: &str = "lock.42.00000000deadbeef.6a6f62";

#[tokio::test(start_paused = true)]
async fn the_guard_of_a_lock_names_its_grant_and_survives_as_text() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let guard = cluster.client().await.lock("job").acquire().await.unwrap().guard();
    let hashes = cluster.asked(|call| match call {
        Call::Acquire(acquire) => Some(xxh3_64(&acquire.owner)),
        _ => None,
    });
    assert_eq!(guard.to_string(), format!("lock.9.{:016x}.6a6f62", hashes[0].1));
    assert_eq!(guard.to_string().parse(), Ok(guard));
    assert!(matches!("lock.9".parse::<Guard>(), Err(Error::Invalid(_))));
}

#[tokio::test(start_paused = true)]
async fn guarded_writes_use_only_the_session_in_the_range_of_the_guard() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let (client, guard) = (cluster.client().await, TEXT.parse::<Guard>().unwrap());
    for key in ["a", "b", "c", "d", "e", "f"] {
        client.put(key, "v").if_absent().guard(&guard).await.unwrap();
        client.delete(key).guard(&guard).await.unwrap();
        let txn = client.txn().when(Compare::exists(key)).then(Operation::delete(key));
        txn.guard(&guard).await.unwrap();
        client.delete_prefix(key).guard(&guard).await.unwrap();
    }
    let wire: v1::Guard = TEXT.parse().unwrap();
    let home = client.map().lookup("default", position(b"job")).unwrap().id;
    let guarded = |kind: Option<condition::Kind>| {
        let condition = kind.map(|kind| Box::new(v1::Condition { kind: Some(kind) }));
        let guarded = v1::GuardedCondition { guard: Some(wire.clone()), condition };
        Some(v1::Condition { kind: Some(condition::Kind::Guarded(Box::new(guarded))) })
    };
    let first =
        v1::Compare { target: Some(compare::Target::Guard(wire.clone())), ..<_>::default() };
    let log = cluster.log.lock();
    assert_eq!(log.len(), 1 + 6 * 4);
    for (_, call) in log.iter() {
        match call {
            Call::Open(open) => assert_eq!(open.range_id, home.0),
            Call::Put(put) => {
                assert_eq!(put.condition, guarded(Some(condition::Kind::IfAbsent(true))));
            }
            Call::Delete(delete) => assert_eq!(delete.condition, guarded(None)),
            Call::Txn(txn) => assert_eq!(txn.compares[0], first),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_guard_is_a_definite_outcome_even_after_an_unknown_one() {
    let cluster = Cluster::start(|_, call, before| match (call, before) {
        (Call::Put(_), 0) => unknown(),
        (Call::Put(_), _) => refusal(ErrorCode::LockNotHeld, 0),
        _ => Reply::Usual,
    })
    .await;
    let put = cluster.client().await.put("k", "v").guard(TEXT.parse::<Guard>().unwrap());
    assert!(matches!(put.await, Err(Error::LockNotHeld(_))));
}

//! Tests of initial TTLs, and of several writes that set the expiry of one key.

use std::time::Duration;

use holdfast_client::{Client, Compare, Error, Guard, LeaseId, Operation, Transaction};
use holdfast_mock::status;
use holdfast_model::limits::{TTL_MAX, TTL_MIN};
use holdfast_wire::v1::{self, ErrorCode, txn_operation::Operation as Step};

use crate::mock::{Call, Cluster, Reply};
use crate::store::Store;

const FIVE: Duration = Duration::from_secs(5);
const NINE: Duration = Duration::from_secs(9);

fn guard() -> Guard {
    "lock.42.00000000deadbeef.6a6f62".parse().unwrap()
}

fn last_step(cluster: &Cluster) -> Step {
    let mut steps = cluster.asked(|call| match call {
        Call::Txn(txn) => txn.success.last()?.operation.clone(),
        _ => None,
    });
    steps.pop().unwrap().1
}

/// Runs the writes that `script` names on `key`, and describes the step that the commit has.
async fn combined(key: &'static str, script: &str) -> String {
    let (store, cluster) = Store::start().await;
    store.put("stored", "1");
    let body = async |mut tx: Transaction| {
        for write in script.split(' ') {
            match write {
                "put" => tx.put(key, "1"),
                "ttl" => tx.put_with_ttl(key, "1", FIVE),
                "initial" => tx.put_with_initial_ttl(key, "1", NINE),
                "lease" => tx.put_with_lease(key, "1", LeaseId(7)),
                "keep" => tx.put_keeping_expiry(key, "1"),
                "delete" => tx.delete(key),
                "clear" => tx.delete_prefix(&key[..1]),
                "add" => _ = tx.increment(key, 1).await?,
                "add-ttl" => _ = tx.increment_with_ttl(key, 1, FIVE).await?,
                _ => _ = tx.increment_with_initial_ttl(key, 1, NINE).await?,
            }
        }
        Ok::<_, Error>(())
    };
    cluster.client().await.transact(body).await.unwrap();
    let Step::Put(put) = last_step(&cluster) else { return "increment".to_owned() };
    match (put.ttl_ms, put.initial_ttl_ms, put.lease_id, put.keep_expiry) {
        (None, 0, 0, false) => "none".to_owned(),
        (Some(0), 0, 0, true) => "keep".to_owned(),
        (None, 0, lease, false) => format!("lease {lease}"),
        (Some(0), ttl_ms, 0, false) => format!("initial {ttl_ms}"),
        (Some(ttl_ms), 0, 0, false) => format!("ttl {ttl_ms}"),
        _ => panic!("{put:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn writes_to_one_key_leave_the_expiry_that_they_would_one_by_one() {
    for (key, script, expected) in [
        ("stored", "initial add keep", "initial 9000"),
        ("stored", "ttl add initial", "ttl 5000"),
        ("stored", "ttl put initial", "none"),
        ("stored", "lease add-initial keep", "lease 7"),
        ("stored", "keep add-ttl add", "ttl 5000"),
        ("stored", "delete initial", "ttl 9000"),
        ("stored", "clear initial", "ttl 9000"),
        ("stored", "clear add-initial", "ttl 9000"),
        ("stored", "ttl delete add", "none"),
        ("stored", "add-initial add", "increment"),
        ("stored", "add initial", "keep"),
        ("missing", "add initial", "none"),
        ("missing", "add add-initial", "increment"),
        ("missing", "add-initial add", "ttl 9000"),
    ] {
        assert_eq!(combined(key, script).await, expected, "{key}: {script}");
    }
}

#[tokio::test(start_paused = true)]
async fn initial_ttl_is_sent_with_a_ttl_of_zero() {
    let (_, cluster) = Store::start().await;
    let client = cluster.client().await;
    client.put("k", "v").initial_ttl(TTL_MIN).await.unwrap();
    client.increment("k", 1).initial_ttl(FIVE).await.unwrap();
    let sent = cluster.asked(|call| match call {
        Call::Put(put) => Some((put.ttl_ms, put.initial_ttl_ms)),
        Call::Increment(increment) => Some((increment.ttl_ms, increment.initial_ttl_ms)),
        _ => None,
    });
    assert_eq!(sent, [(1, (Some(0), 1_000)), (1, (Some(0), 5_000))]);
}

#[tokio::test(start_paused = true)]
async fn guarded_increment_has_either_ttl() {
    let ran = v1::TxnResponse { succeeded: true, results: vec![<_>::default()], ..<_>::default() };
    let cluster = Cluster::start(move |_, call, _| match call {
        Call::Txn(_) => Reply::Txn(ran.clone()),
        _ => Reply::Usual,
    })
    .await;
    let increment = cluster.client().await.increment("k", 2).guard(guard());
    for (increment, ttl_ms, initial_ttl_ms) in
        [(increment.clone().ttl(FIVE), 5_000, 0), (increment.initial_ttl(NINE), 0, 9_000)]
    {
        increment.await.unwrap();
        let sent = v1::TxnExpiringIncrement { key: "k".into(), delta: 2, ttl_ms, initial_ttl_ms };
        assert_eq!(last_step(&cluster), Step::ExpiringIncrement(sent));
    }
}

#[tokio::test(start_paused = true)]
async fn update_sets_its_initial_ttl_only_on_a_missing_key() {
    let (_, cluster) = Store::start().await;
    let client = cluster.client().await;
    for _ in 0..2 {
        client.update("k", |_| Ok::<_, Error>("v")).initial_ttl(FIVE).await.unwrap();
    }
    assert!(cluster.puts().iter().map(|(_, put)| put.ttl_ms).eq([Some(5_000), None]));
}

/// Returns the results of all kinds of writes with this initial TTL.
async fn write_all(client: &Client, ttl: Duration) -> [Result<(), Error>; 6] {
    let increment = Operation::increment("k", 1).initial_ttl(ttl);
    let batch = client.batch().push(increment.clone()).await;
    let closure = client.transact(async |mut tx| {
        tx.put_with_initial_ttl("k", "v", ttl);
        Ok(())
    });
    [
        client.put("k", "v").initial_ttl(ttl).await.map(drop),
        client.increment("k", 1).initial_ttl(ttl).await.map(drop),
        client.txn().then(increment).await.map(drop),
        client.txn().then(Operation::put("k", "v").initial_ttl(ttl)).await.map(drop),
        batch.and_then(|mut results| results.remove(0)).map(drop),
        closure.await,
    ]
}

#[tokio::test(start_paused = true)]
async fn invalid_initial_ttl_is_not_sent() {
    let cluster = Cluster::start(|_, _, _| Reply::Usual).await;
    let (client, moment) = (cluster.client().await, Duration::from_millis(1));
    for ttl in [Duration::ZERO, TTL_MIN - moment, TTL_MAX + moment] {
        let update = client.update("k", |_| Ok("v")).initial_ttl(ttl).await.map(drop);
        for result in write_all(&client, ttl).await.into_iter().chain([update]) {
            assert!(matches!(result, Err(Error::Invalid(_) | Error::TooLarge { .. })), "{ttl:?}");
        }
    }
    let put = client.put("k", "v").initial_ttl(FIVE);
    let both = Operation::increment_with_ttl("k", 1, FIVE).initial_ttl(FIVE);
    for result in [
        put.clone().ttl(FIVE).await.map(drop),
        put.clone().lease(LeaseId(7)).await.map(drop),
        put.keep_expiry().await.map(drop),
        client.increment("k", 1).ttl(FIVE).initial_ttl(FIVE).await.map(drop),
        client.txn().or_else(both).await.map(drop),
    ] {
        assert!(matches!(result, Err(Error::Invalid(_))), "{result:?}");
    }
    assert_eq!(*cluster.log.lock(), []);
    assert!(write_all(&client, TTL_MAX).await.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn refusal_of_an_older_server_asks_for_an_upgrade() {
    let cluster = Cluster::start(|_, call, _| {
        let message = match call {
            Call::Put(_) | Call::Increment(_) => "TTL must be at least 1000 ms, got 0 ms",
            Call::Txn(txn) if txn.compares.is_empty() => "transaction step has no operation",
            Call::Txn(_) => "compare has no target",
            Call::BatchWrite(_) => "batch item has no operation",
            _ => return Reply::Usual,
        };
        Reply::Refuse(status(ErrorCode::Invalid, message))
    })
    .await;
    let client = cluster.client().await;
    let compared = client.txn().when(Compare::prefix_empty("p/")).await.map(drop);
    for result in write_all(&client, FIVE).await.into_iter().chain([compared]) {
        assert!(matches!(result, Err(Error::Unimplemented(_))), "{result:?}");
    }
    assert!(matches!(client.put("k", "v").ttl(Duration::ZERO).await, Err(Error::Invalid(_))));
}

#[tokio::test(start_paused = true)]
async fn increment_with_a_ttl_never_detaches_a_key_from_its_lease() {
    let leased = |_: &Store, call: &Call, _| match call {
        Call::Get(get) => {
            let (key, value) = (get.key.clone(), "1".into());
            let entry = Some(v1::Entry { key, value, lease_id: 7, ..<_>::default() });
            Some(Reply::Get(v1::GetResponse { found: true, entry, ..<_>::default() }))
        }
        Call::Txn(_) => Some(Reply::Txn(v1::TxnResponse {
            succeeded: true,
            results: vec![<_>::default()],
            ..<_>::default()
        })),
        _ => None,
    };
    let (_, cluster) = Store::start_with(leased).await;
    let client = cluster.client().await;
    let _ = client.transact(async |mut tx| tx.increment_with_ttl("k", 1, FIVE).await).await;
    assert!(matches!(last_step(&cluster), Step::ExpiringIncrement(_)));
    for has_new_lease in [true, false] {
        let both = client.transact(async |mut tx| {
            match has_new_lease {
                true => tx.put_with_lease("k", "1", LeaseId(8)),
                false => tx.put_keeping_expiry("k", "1"),
            }
            tx.increment_with_ttl("k", 1, FIVE).await
        });
        assert!(matches!(both.await, Err(Error::Invalid(_))));
    }
}

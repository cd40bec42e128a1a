//! Tests of transactions that scan, delete and compare prefixes.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use holdfast_client::{Client, Compare, Digest, Error, Operation};
use holdfast_wire::v1::{self, ErrorCode, compare::Target, txn_operation::Operation as Step};

use crate::mock::{Call, Cluster, refusal};
use crate::store::{PAGE_KEYS, Store};

fn txns(cluster: &Cluster) -> Vec<v1::TxnRequest> {
    let sent = cluster.asked(|call| match call {
        Call::Txn(txn) => Some(txn.clone()),
        _ => None,
    });
    sent.into_iter().map(|(_, txn)| txn).collect()
}

fn text(pairs: &[(Bytes, Bytes)]) -> String {
    let pair =
        |(key, value): &(Bytes, Bytes)| format!("{}={}", key.escape_ascii(), value.escape_ascii());
    pairs.iter().map(pair).collect::<Vec<_>>().join(",")
}

fn fill(store: &Store, prefix: &str, keys: usize) {
    (0..keys).for_each(|number| _ = store.put(format!("{prefix}{number:06}"), ""));
}

/// Scans `prefixes` in one transaction, and returns the number of keys of the last.
async fn count(client: &Client, prefixes: &[&'static str]) -> Result<usize, Error> {
    let count = client.transact(async |mut tx| {
        let mut count = 0;
        for prefix in prefixes {
            count = tx.scan(*prefix).await?.len();
        }
        Ok(count)
    });
    count.await
}

#[tokio::test(start_paused = true)]
async fn scan_sees_earlier_writes_and_replaces_the_reads_under_its_prefix() {
    let (store, cluster) = Store::start().await;
    for key in ["p", "p/a", "p/b", "p/c/1", "p0"] {
        store.put(key, "1");
    }
    let client = cluster.client().await;
    let scanned = client.transact(async |mut tx| {
        tx.get_many(["p", "p/a", "p/none"]).await?;
        tx.scan("p/c/").await?;
        tx.delete("p/b");
        tx.put("p/0", "new");
        tx.increment("p/a", 1).await?;
        let pairs = tx.scan("p/").await?;
        assert_eq!(tx.get_many(["p/c/1", "p/z"]).await?, [Some("1".into()), None]);
        assert_eq!(text(&tx.scan("p/c").await?), "p/c/1=1");
        Ok::<_, Error>(text(&pairs))
    });
    assert_eq!(scanned.await.unwrap(), "p/0=new,p/a=2,p/c/1=1");
    let [_, _, _, commit] = &txns(&cluster)[..] else { panic!("{:?}", txns(&cluster)) };
    assert!(commit.compares.iter().map(|compare| &compare.key).eq(["p", "p/"]));
    assert!(matches!(&commit.compares[1].target, Some(Target::Interval(it)) if it.end == "p0"));
}

#[tokio::test(start_paused = true)]
async fn closure_runs_again_after_a_key_appears_under_a_scanned_prefix() {
    let (store, cluster) = Store::start().await;
    let (client, runs) = (cluster.client().await, AtomicUsize::new(0));
    let counted = client.transact(async |mut tx| {
        let count = tx.scan("p/").await?.len();
        if runs.fetch_add(1, Ordering::Relaxed) == 0 {
            store.put("p/phantom", "");
        }
        tx.put("count", count.to_string());
        Ok::<_, Error>(())
    });
    counted.await.unwrap();
    assert_eq!((store.value("count"), runs.into_inner()), (Some("1".into()), 2));
}

#[tokio::test(start_paused = true)]
async fn scan_that_contradicts_an_earlier_read_is_a_conflict() {
    let changes: [fn(&Store); 4] = [
        |store| _ = store.put("p/a", "changed"),
        |store| store.delete("p/a"),
        |store| _ = store.put("p/none", ""),
        |store| _ = store.put("p/sub/1", ""),
    ];
    for change in changes {
        let (store, cluster) = Store::start().await;
        store.put("p/a", "");
        let (client, runs) = (cluster.client().await, AtomicUsize::new(0));
        let scanned = client.transact(async |mut tx| {
            tx.get_many(["p/a", "p/none"]).await?;
            tx.scan("p/sub/").await?;
            if runs.fetch_add(1, Ordering::Relaxed) == 0 {
                change(&store);
            }
            tx.scan("p/").await
        });
        scanned.await.unwrap();
        assert_eq!(runs.into_inner(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn pages_of_different_moments_are_never_returned() {
    let (store, cluster) = Store::start_with(|store, call, before| {
        if matches!(call, Call::Scan(_)) && before == 0 {
            // One transaction moves a key from the first page to the second.
            store.delete("p/000000");
            store.put("p/z", "");
        }
        None
    })
    .await;
    fill(&store, "p/", PAGE_KEYS);
    let client = cluster.client().await;
    assert_eq!((count(&client, &["p/"]).await, txns(&cluster).len()), (Ok(PAGE_KEYS), 1));
    store.put("p/y", "");
    assert_eq!(count(&client, &["p/"]).await, Ok(PAGE_KEYS + 1));
}

#[tokio::test(start_paused = true)]
async fn scans_of_a_transaction_are_limited_to_100_000_keys_together() {
    let (store, cluster) = Store::start().await;
    fill(&store, "p/", 100_000);
    fill(&store, "q/", 1);
    let client = cluster.client().await;
    assert_eq!(count(&client, &["p/000", "p/"]).await, Ok(100_000));
    let error = count(&client, &["q/", "p/"]).await.unwrap_err();
    assert!(matches!(error, Error::TooLarge { bound: 100_000, .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn replacement_of_a_prefix_deletes_first_and_needs_no_read() {
    let (store, cluster) = Store::start().await;
    store.put("p/n", "7");
    let client = cluster.client().await;
    let replaced = client.transact(async |mut tx| {
        tx.put("p/dropped", "");
        tx.put("a", "1");
        tx.delete_prefix("p/sub/");
        tx.delete_prefix("p/");
        tx.put("p/sub/dropped", "");
        tx.delete_prefix("p/sub/");
        tx.delete("p/gone");
        tx.increment("p/n", 2).await?;
        tx.scan("p/").await
    });
    assert_eq!(text(&replaced.await.unwrap()), "p/n=2");
    let [commit] = &txns(&cluster)[..] else { panic!("{:?}", txns(&cluster)) };
    let steps = commit.success.iter().map(|step| match step.operation.clone().unwrap() {
        Step::DeleteRange(delete) => (delete.start, delete.end),
        Step::Put(put) => (put.key, put.value),
        other => panic!("{other:?}"),
    });
    assert_eq!(text(&steps.collect::<Vec<_>>()), "p/=p0,a=1,p/n=2");
    let kept = client.transact(async |mut tx| {
        tx.delete_prefix("p/");
        tx.put_keeping_expiry("p/n", "");
        Ok(())
    });
    assert!(matches!(kept.await, Err(Error::FailedPrecondition(_))));
}

#[tokio::test(start_paused = true)]
async fn conditions_on_a_prefix_hold_until_it_changes() {
    let (store, cluster) = Store::start().await;
    let client = cluster.client().await;
    let holds = async |compare| {
        client.txn().when(compare).then(Operation::get("k")).await.unwrap().succeeded
    };
    store.put("p0", "");
    assert!(holds(Compare::prefix_empty("p/")).await && !holds(Compare::prefix_empty("")).await);
    store.put("p/a", "");
    let entries = client.scan("p/").collect().await.unwrap();
    let digest: Digest = Digest::of(&entries).to_string().parse().unwrap();
    assert_eq!(Compare::prefix_digest("p/", digest), Compare::prefix_unchanged("p/", &entries));
    assert!(holds(Compare::prefix_digest("p/", digest)).await);
    store.put("p/a", "");
    assert!(!holds(Compare::prefix_digest("p/", digest)).await);
    for text in ["", "1", "1-abc", "x-0000000000000000", "1-000000000000000g"] {
        assert!(matches!(text.parse::<Digest>(), Err(Error::Invalid(_))), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn scan_survives_large_values_and_a_compaction() {
    let (store, cluster) = Store::start_with(|_, call, before| match call {
        Call::Txn(txn) if !txn.success.is_empty() => Some(refusal(ErrorCode::Invalid, 0)),
        Call::Scan(_) if before == 0 => Some(refusal(ErrorCode::Compacted, 0)),
        _ => None,
    })
    .await;
    fill(&store, "p/", 3);
    assert_eq!(count(&cluster.client().await, &["p/"]).await, Ok(3));
}

#[tokio::test(start_paused = true)]
async fn empty_prefix_is_not_deleted() {
    let (_, cluster) = Store::start().await;
    let client = cluster.client().await;
    let deleted = client.transact(async |mut tx| {
        tx.delete_prefix("");
        Ok(())
    });
    assert!(matches!(deleted.await, Err(Error::Invalid(_))));
    assert_eq!(txns(&cluster), []);
}

//! Transactions across the ranges of one node.

use bytes::Bytes;
use holdfast_env::Entropy;
use holdfast_env::sim::SimEntropy;
use holdfast_gateway::api::{ApiError, Session as _, SessionInRange, SessionTag, Write};
use holdfast_kv::command::{
    EndSweep, Finish, Forget, Prepare, RangeRead, Repair, Resolve, TxnOperation,
};
use holdfast_kv::{Entry, Operation, TxnOutcome, TxnResult};
use holdfast_model::limits::REQUEST_BYTES_MAX;
use holdfast_testnode::eventually;
use holdfast_wire::v1::{self, ErrorCode};

use super::harness::Running;
use super::transacting::{
    Keyspace, add, call, delete, delete_range, get, put, quarters, read_range, txn,
};

/// Returns the results without their revisions.
fn comparable(outcome: Result<TxnOutcome, ApiError>) -> Result<Vec<TxnResult>, ApiError> {
    let mut results = outcome?.results;
    for result in &mut results {
        let entries: &mut [Entry] = match result {
            TxnResult::Get(entry) => entry.as_mut_slice(),
            TxnResult::Range { entries, .. } | TxnResult::Delete { previous: entries, .. } => {
                entries
            }
            _ => continue,
        };
        for entry in entries {
            (entry.revision, entry.create_revision) = Default::default();
        }
    }
    Ok(results)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_write_has_its_own_revision_and_the_transaction_the_lowest() {
    let node = Running::single().await;
    let space = Keyspace::create(&node, "four", 4).await;
    let [a, b, c, _] = &quarters("k");
    for _ in 0..3 {
        space.run([add(a, 1)]).await.unwrap();
    }
    let ran = space.run([add(a, 1), put(b, "b"), delete(c)]).await.unwrap();
    let [a, b] = [space.entry(a).await, space.entry(b).await].map(|of| of.unwrap().revision.0);
    assert_eq!([0, 1, 2].map(|step| ran.revision_of(step).0), [a, b, 0]);
    assert_eq!((ran.revision.0, ran.points().len()), (b, 3));
    assert!(b < a);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wide_reads_see_earlier_steps_as_in_one_range() {
    let node = Running::single().await;
    let one = Keyspace::create(&node, "one", 1).await;
    let four = Keyspace::create(&node, "four", 4).await;
    let entropy = SimEntropy::new(7);
    let key = |number: u64| if number < 30 { format!("k{number:02}") } else { String::new() };
    let step = |_| {
        let (at, width) = (entropy.u64() % 30, 1 + entropy.u64() % 4);
        match entropy.u64() % 10 {
            0 => delete(&key(at)),
            1 => delete_range(&key(at), &key(at + width)),
            2..=4 => put(&key(at), width.to_string()),
            5 | 6 => add(&key(at), 1),
            _ => read_range(&key(at / 2), &key(at + 5 * width), (entropy.u64() % 8) as u32),
        }
    };
    let mut committed = 0;
    for _ in 0..150 {
        let steps: Vec<_> = (0..7).map(step).collect();
        let expected = comparable(one.run(steps.clone()).await);
        assert_eq!(comparable(four.run(steps.clone()).await), expected, "{steps:?}");
        committed += usize::from(expected.is_ok());
    }
    assert!(committed > 75, "{committed}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_splits_only_a_plain_wide_read_is_limited_to_the_home() {
    let node = Running::single().await;
    let space = Keyspace { node: &node, name: "default" };
    let keys = quarters("k");
    let tagged = format!("{{{}}}", keys[3]);
    space.run(keys.iter().chain([&tagged]).map(|key| put(key, "v"))).await.unwrap();
    let reads =
        [get(&keys[0]), read_range("k", "l", 0), read_range(&tagged, &format!("{tagged}z"), 0)];
    let count = |result: &TxnResult| match result {
        TxnResult::Range { entries, .. } => entries.len() as u64,
        TxnResult::Delete { count, .. } => *count,
        _ => 0,
    };
    let all = RangeRead { start: "k".into(), end: "l".into(), covers_all: true, ..<_>::default() };
    for first in [get(&keys[0]), put(&keys[0], "w")] {
        let ran = space.run([first, TxnOperation::Range(all.clone()).into()]).await.unwrap();
        assert_eq!(count(&ran.results[1]), 4);
    }
    let read = space.run(reads.clone()).await.unwrap();
    assert_eq!(read.results.iter().map(count).collect::<Vec<_>>(), [0, 1, 1]);
    let ran = space.run(reads.into_iter().chain([delete_range("k", "l")])).await.unwrap();
    assert_eq!(ran.results.iter().map(count).collect::<Vec<_>>(), [0, 1, 1, 4]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_returns_the_first_results_after_splits() {
    let node = Running::single().await;
    let space = Keyspace::create(&node, "growing", 1).await;
    let [a, b, c, d] = &quarters("k");
    let writing = txn([add(b, 1), add(a, 1), add(c, 1), read_range("k", "l", 0), add(d, 1)]);
    let reading = txn([get(b), get(d)]);
    let mut sent = Vec::new();
    for ranges in [2, 4] {
        for request in [&writing, &reading] {
            let session = Some(space.open(sent.len() as u8 + 1, b).await.unwrap());
            sent.push((request, session, space.send(&call(), request, session).await.unwrap()));
        }
        space.split_into(ranges).await;
    }
    // A new attempt would be refused now.
    space.run([put(d, "text")]).await.unwrap();
    let essence =
        |of: &TxnOutcome| (of.results.clone(), [0, 1, 2, 4].map(|step| of.revision_of(step)));
    for (request, session, first) in sent {
        let again = space.send(&call(), request, session).await.unwrap();
        assert_eq!(essence(&again), essence(&first));
        assert_eq!((again.changed, again.revision), (first.changed, first.revision));
    }
    let refused = space.send(&call(), &writing, None).await.unwrap_err();
    assert_eq!(refused.info().code(), ErrorCode::NotANumber);
    for key in [a, b, c] {
        assert_eq!(space.value(key).await, "2");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_at_a_written_key_serves_the_home() {
    let node = Running::single().await;
    let space = Keyspace::create(&node, "four", 4).await;
    let [home, first, last, other] = &quarters("k");
    let request = txn([get(home), add(first, 1), add(last, 1)]);
    let expired = Some(ApiError::SessionExpired);
    let unrelated = space.open(9, other).await.unwrap();
    assert_eq!(space.send(&call(), &request, Some(unrelated)).await.err(), expired);
    for (client, key) in [(1, first), (2, last)] {
        let session = space.open(client, key).await.unwrap();
        for _ in 0..2 {
            let ran = space.send(&call(), &request, Some(session)).await.unwrap();
            assert_eq!(ran.results[1], TxnResult::Increment(client.into()), "it runs once");
            space.open(client, home).await.unwrap();
        }
        let gateway = node.node.gateway();
        let range = gateway.range_of_key(&call(), "four", home.as_bytes()).await.unwrap();
        let at_home =
            SessionInRange { keyspace: "four".into(), range, client: session.client, watermark: 0 };
        gateway.close(&call(), at_home).await.unwrap();
        let next = SessionTag { seq: 2, ..session };
        assert_eq!(space.send(&call(), &request, Some(next)).await.err(), expired);
        assert_eq!(space.open(client, key).await.err(), expired, "the client needs a new ID");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_of_sizes_count_for_the_whole_transaction() {
    let node = Running::single().await;
    let space = Keyspace::create(&node, "two", 2).await;
    let [a, b, c, d] = &quarters("k");
    let half = Bytes::from(vec![7; REQUEST_BYTES_MAX / 2]);
    let filling = |spared: usize| [get(a), put(c, half.clone()), put(d, half.slice(spared..))];
    let Err(ApiError::TooLarge { limit, given, .. }) = space.run(filling(0)).await else {
        panic!("the request exceeds the limit");
    };
    // The share of the second range is almost all of the largest request.
    space.run(filling((given - limit) as usize)).await.unwrap();
    space.run([put(a, half.clone())]).await.unwrap();
    let refused = space.run([add(b, 1), get(a), get(c)]).await.err().unwrap();
    assert!(refused.is_result_too_large(), "{refused}");
    assert!(space.entry(b).await.is_none());
    let ran = space.run([add("n", 1), read_range("k", "l", 0)]).await.unwrap();
    assert!(
        matches!(&ran.results[1], TxnResult::Range { entries, more: true } if !entries.is_empty())
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_refuses_the_whole_transaction_unless_it_only_deletes() {
    let node = Running::single().await;
    let space = Keyspace::create(&node, "two", 2).await;
    let [a, b, c, d] = &quarters("k");
    space.run([a, b, c, d].map(|key| put(key, "v"))).await.unwrap();
    let limits = Some(v1::KeyspaceLimits { keys: Some(1), ..<_>::default() });
    space.alter(v1::AlterKeyspaceRequest { limits, ..<_>::default() }).await;
    for key in [a, c] {
        eventually("the quota applies", || async { space.run([put(key, "v")]).await.is_err() })
            .await;
    }
    for steps in [[delete(a), put(c, "w")], [put(a, "w"), delete(c)]] {
        assert_eq!(space.run(steps).await.unwrap_err().info().code(), ErrorCode::DiskFull);
        assert_eq!([space.value(a).await, space.value(c).await], ["v", "v"]);
    }
    space.run([delete(a), delete(c)]).await.unwrap();
    assert_eq!([space.entry(a).await, space.entry(c).await], [None, None]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_cannot_send_the_commands_of_the_commit() {
    let node = Running::single().await;
    let operations: [Operation; 6] = [
        EndSweep::default().into(),
        Repair::default().into(),
        Prepare::default().into(),
        Finish::default().into(),
        Resolve::default().into(),
        Forget::default().into(),
    ];
    for operation in operations {
        let write = Write { keyspace: String::new(), operation, session: None };
        let refused = node.node.gateway().write(&call(), write).await.unwrap_err();
        assert!(refused.to_string().starts_with("operation must be a put"), "{refused}");
    }
    node.stop().await;
}

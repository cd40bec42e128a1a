//! The rate limit of a keyspace, applied to transactions across ranges.

use std::time::Duration;

use holdfast_gateway::api::{ApiError, CallContext};
use holdfast_runtime::Deadline;
use holdfast_testnode::eventually;
use holdfast_wire::v1;

use super::harness::Running;
use super::transacting::{Keyspace, add, call, delete, quarters, txn};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_refuses_the_whole_transaction_unless_it_only_deletes() {
    let node = Running::single().await;
    let space = Keyspace::create(&node, "four", 4).await;
    let [a, b, c, _] = &quarters("k");
    space.run([add(b, 1), add(c, 1)]).await.unwrap();
    let limits = Some(v1::KeyspaceLimits { bytes_per_second: Some(1), ..<_>::default() });
    space.alter(v1::AlterKeyspaceRequest { limits, ..<_>::default() }).await;
    eventually("the transaction is refused", || async {
        let before = space.value(b).await;
        // Shorter than the time that one such transaction takes at this rate.
        let call = CallContext { deadline: Deadline::after(Duration::from_secs(20)), ..call() };
        let result = space.send(&call, &txn([delete(a), add(b, 1), add(c, 1)]), None).await;
        assert_eq!(space.value(b).await == before, result.is_err());
        assert_eq!(space.value(b).await, space.value(c).await);
        matches!(result, Err(ApiError::Overloaded { .. }))
    })
    .await;
    space.run([delete(b), delete(c)]).await.unwrap();
    assert_eq!((space.entry(b).await, space.entry(c).await), (None, None));
    node.stop().await;
}

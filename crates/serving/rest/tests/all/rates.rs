//! The rate of a keyspace limits reads, however a request makes them.

use holdfast_wire::v1::{CreateKeyspaceRequest, KeyspaceLimits};
use serde_json::{Value, json};

use super::harness::Running;

/// Creates a keyspace with the keys `large` and `small`. Reading `large` once uses up its rate for
/// a minute.
async fn create(running: &Running, name: &str) {
    let request = CreateKeyspaceRequest { name: name.to_owned(), ranges: 1, ..Default::default() };
    running.gateway().change(&running.call(), request).await.unwrap();
    for (key, bytes) in [("large", 100_000), ("small", 1)] {
        let put = format!("PUT /v1/keys/{key}?keyspace={name}");
        running.ask(&put, vec![b'x'; bytes]).await.expect(200);
    }
    let limits = Some(KeyspaceLimits { bytes_per_second: Some(1_000), ..Default::default() });
    let name = name.to_owned();
    let request = holdfast_wire::v1::AlterKeyspaceRequest { name, limits, ..Default::default() };
    let altered = running.gateway().change(&running.call(), request).await;
    let name = altered.unwrap().keyspace.unwrap().name;
    // The limit applies once the node's map has it.
    let call = running.call();
    while !running.gateway().map(&call).unwrap().keyspaces[&name].limits.has_rate() {
        assert!(!call.deadline.has_passed(), "the map lacks the limit");
        holdfast_runtime::sleep(std::time::Duration::from_millis(5)).await;
    }
}

async fn txn(running: &Running, keyspace: &str, txn: &Value) -> u16 {
    running.ask(&format!("POST /v1/txn?keyspace={keyspace}"), txn.to_string()).await.status
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_in_transactions_are_charged_and_refused_while_deletes_pass() {
    let running = Running::start().await;
    running.at_newest_version().await;
    let get = json!({ "get": { "key": "large" } });
    let put = json!({ "put": { "key": "other", "value": "v" } });
    let delete = json!({ "delete": { "key": "small" } });
    let missing = json!([{ "key": "small", "exists": false }]);
    let transactions = [
        json!({ "then": [get] }),
        json!({ "then": [put, get] }),
        json!({ "then": [delete, get] }),
        json!({ "if": missing, "then": [delete], "else": [get] }),
    ];
    for (number, reading) in transactions.iter().enumerate() {
        let keyspace = format!("slow-{number}");
        create(&running, &keyspace).await;
        assert_eq!(txn(&running, &keyspace, reading).await, 200, "{reading}");
        assert_eq!(txn(&running, &keyspace, reading).await, 429, "{reading}");
        let is_there = json!([{ "key": "large", "exists": true }]);
        let delete = json!({ "delete": { "key": "large" } });
        let deleting = json!({ "if": is_there, "then": [delete], "else": [get] });
        assert_eq!(txn(&running, &keyspace, &deleting).await, 200);
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_entry_that_a_failed_condition_returns_is_charged_and_refused() {
    let running = Running::start().await;
    running.at_newest_version().await;
    for method in ["PUT", "DELETE"] {
        let keyspace = method.to_lowercase();
        create(&running, &keyspace).await;
        let what = format!("{method} /v1/keys/large?keyspace={keyspace}");
        running.ask_with(&what, &[("if-match", "\"99\"")], "").await.expect(412);
        let refused = running.ask_with(&what, &[("if-match", "\"99\"")], "").await.expect(429);
        assert_eq!(refused.json()["may_have_happened"], false);
        let delete = format!("DELETE /v1/keys/large?keyspace={keyspace}");
        running.ask_with(&delete, &[("if-match", "\"2\"")], "").await.expect(200);
    }
    running.stop().await;
}

//! Writes that require a grant of a lock.

use serde_json::json;

use super::across_ranges::start;
use super::harness::{Answer, Running};

/// Enough keys for some to share the lock's range, and for others not to.
const KEYS: usize = 12;
const LOCK: &str = "/v1/locks/job?keyspace=wide";

/// Acquires the lock, and returns the query of a write that requires it.
async fn acquire(running: &Running, owner: &str) -> String {
    let claim = json!({ "owner": owner }).to_string();
    let granted = running.ask(&format!("POST {LOCK}&ttl=10m"), claim).await.expect(200);
    assert_eq!(granted.json()["guard"], granted.header("holdfast-guard"));
    format!("?keyspace=wide&timeout=60&guard={}", granted.header("holdfast-guard"))
}

async fn release(running: &Running, owner: &str) {
    running.ask(&format!("DELETE {LOCK}"), json!({ "owner": owner }).to_string()).await.expect(200);
}

fn assert_lost(answer: Answer) {
    let problem = answer.expect(409).json();
    assert_eq!(problem["code"], "LockNotHeld");
    assert_eq!(problem["may_have_happened"], false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guarded_write_responds_like_a_plain_one_in_any_range() {
    let running = start().await;
    let query = acquire(&running, "ann").await;
    for key in 0..KEYS {
        let put = format!("PUT /v1/keys/k{key}{query}");
        let absent = [("if-none-match", "*")];
        let first = running.ask_with(&put, &absent, "1").await.expect(200);
        running.ask_with(&put, &absent, "0").await.expect(412);
        let matches = [("if-match", first.header("etag"))];
        let second = running.ask_with(&put, &matches, "2").await.expect(200);
        assert_eq!(second.json()["version"], 2);
        let failed = running.ask_with(&put, &matches, "0").await.expect(412).json();
        assert_eq!(failed["revision"], second.json()["revision"], "{failed}");
        let read = running.ask(&format!("GET /v1/keys/k{key}?keyspace=wide"), "").await;
        assert_eq!((read.header("etag"), &read.body[..]), (second.header("etag"), &b"2"[..]));
        assert_eq!(running.json(&format!("POST /v1/increment/k{key}{query}")).await["value"], 3);
        for deleted in [1, 0] {
            let response = running.json(&format!("DELETE /v1/keys/k{key}{query}")).await;
            assert_eq!(response["deleted"], deleted);
        }
    }
    // The guard does not count toward the limit of a transaction.
    let put = |key| json!({ "put": { "key": format!("k{key}"), "value": "v" } });
    let largest = json!({ "then": (0..128).map(put).collect::<Vec<_>>() });
    running.ask(&format!("POST /v1/txn{query}"), largest.to_string()).await.expect(200);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn previous_holder_changes_nothing_but_its_retries_get_their_first_response() {
    let running = start().await;
    let query = acquire(&running, "ann").await;
    let once = async |key: usize| {
        let name = [("idempotency-key", &*format!("write-{key}"))];
        let put = format!("PUT /v1/keys/k{key}{query}");
        running.ask_with(&put, &name, "1").await.expect(200).json()
    };
    let mut firsts = Vec::new();
    for key in 0..KEYS {
        firsts.push(once(key).await);
    }
    release(&running, "ann").await;
    // The same owner gets another grant.
    acquire(&running, "ann").await;
    let before = running.json("GET /v1/keys?keyspace=wide").await;
    for (key, first) in firsts.into_iter().enumerate() {
        assert_eq!(once(key).await, first);
        assert_lost(running.ask(&format!("PUT /v1/keys/k{key}{query}"), "2").await);
        assert_lost(running.ask(&format!("PUT /v1/keys/k{key}{query}&keep_ttl"), "2").await);
        let missing = format!("PUT /v1/keys/missing{key}{query}");
        assert_lost(running.ask_with(&missing, &[("if-match", "*")], "2").await);
        assert_lost(running.ask(&format!("DELETE /v1/keys/k{key}{query}"), "").await);
        assert_lost(running.ask(&format!("POST /v1/increment/k{key}{query}"), "").await);
        let steps = json!([{ "delete": { "key": format!("k{key}") } }]);
        let txn = json!({ "then": steps, "else": steps }).to_string();
        assert_lost(running.ask(&format!("POST /v1/txn{query}"), txn).await);
        let read = json!({ "then": [{ "get": { "key": format!("k{key}") } }] }).to_string();
        assert_lost(running.ask(&format!("POST /v1/txn{query}"), read).await);
    }
    assert_eq!(running.json("GET /v1/keys?keyspace=wide").await, before);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guard_that_is_empty_or_of_another_keyspace_is_never_ignored() {
    let running = start().await;
    let query = acquire(&running, "ann").await;
    running.ask("PUT /v1/keys/k?guard=", "1").await.expect(400);
    running.ask_with("PUT /v1/keys/k", &[("holdfast-guard", "any")], "1").await.expect(400);
    running.ask(&format!("POST /v1/mset{query}"), "{}").await.expect(400);
    let elsewhere = query.replace("wide", "default");
    assert_lost(running.ask(&format!("PUT /v1/keys/k{elsewhere}"), "1").await);
    running.ask("GET /v1/keys/k", "").await.expect(404);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_without_history_is_not_to_be_sent_again() {
    let running = start().await;
    running.create_lone("lone").await;
    let granted = running.json("POST /v1/locks/job?keyspace=lone&ttl=10m").await;
    let put = format!("PUT /v1/keys/k?keyspace=lone&guard={}", granted["guard"].as_str().unwrap());
    let name = [("idempotency-key", "first")];
    running.ask_with(&put, &name, "1").await.expect(200);
    running.compact("lone", running.put("k?keyspace=lone", "2").await).await;
    let problem = running.ask_with(&put, &name, "1").await.expect(409).json();
    assert_eq!((&problem["retry"], &problem["may_have_happened"]), (&json!("never"), &json!(true)));
    running.stop().await;
}

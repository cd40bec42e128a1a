//! Writes with an `Idempotency-Key`: they happen once, however often they are sent.

use std::future::ready;

use futures_util::{StreamExt, stream};
use holdfast_gateway::api::{CallContext, Kv, Session, SessionInRange, SessionTag, Write};
use holdfast_gateway::auth::Identity;
use holdfast_kv::command::Increment;
use holdfast_model::ClientId;
use serde_json::json;
use sha2::{Digest, Sha256};

use super::harness::{Answer, Running};

/// Maximum number of names that a node admits to a range that never splits.
const NAMES_MAX: usize = 15_000;
/// Requests that are sent at the same time.
const TOGETHER: usize = 64;

/// Adds 1 to the key `n` of `keyspace` under the name `order-N`.
async fn add(running: &Running, keyspace: &str, n: usize) -> Answer {
    let name = format!("order-{n}");
    let name = [("idempotency-key", name.as_str())];
    running.ask_with(&format!("POST /v1/increment/n?keyspace={keyspace}"), &name, "").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_write_has_one_effect_and_the_same_answer() {
    let running = Running::start().await;
    let name = [("idempotency-key", "order-7")];
    let first = running.ask_with("POST /v1/increment/n?by=5", &name, "").await.expect(200);
    let again = running.ask_with("POST /v1/increment/n?by=5", &name, "").await.expect(200);
    assert_eq!(first.json(), again.json());
    assert_eq!(running.ask("GET /v1/keys/n", "").await.body, "5");
    // Another write under the same name is a mistake of the client.
    let reused = running.ask_with("POST /v1/increment/n?by=6", &name, "").await.expect(422).json();
    assert!(reused["detail"].to_string().contains("Idempotency-Key"), "{reused}");
    let other = [("idempotency-key", "order-8")];
    let more = running.ask_with("POST /v1/increment/n?by=5", &other, "").await.expect(200);
    assert_eq!(more.json()["value"], 10);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_put_or_delete_leaves_later_writes_alone() {
    let running = Running::start().await;
    let (put, delete) = ("PUT /v1/keys/k", "DELETE /v1/keys/k");
    let creation = [("idempotency-key", "create"), ("if-none-match", "*")];
    let first = running.ask_with(put, &creation, "1").await.expect(200);
    running.put("k", "2").await;
    // The condition held when the write happened.
    let again = running.ask_with(put, &creation, "1").await.expect(200);
    assert_eq!((first.json(), first.header("etag")), (again.json(), again.header("etag")));
    assert_eq!(running.ask("GET /v1/keys/k", "").await.body, "2");
    let removal = [("idempotency-key", "remove")];
    let first = running.ask_with(delete, &removal, "").await.expect(200).json();
    assert_eq!(first["deleted"], 1);
    running.put("k", "3").await;
    assert_eq!(running.ask_with(delete, &removal, "").await.expect(200).json(), first);
    assert_eq!(running.ask("GET /v1/keys/k", "").await.body, "3");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_depends_on_the_entry_it_replaces_cannot_have_a_name() {
    let running = Running::start().await;
    running.put("k", "1").await;
    let (name, exists) = (("idempotency-key", "order-7"), ("if-match", "*"));
    for (what, header) in [
        ("PUT /v1/keys/k?keep_ttl=true", ("accept", "*/*")),
        ("PUT /v1/keys/k", exists),
        ("DELETE /v1/keys/k", exists),
    ] {
        let refused = running.ask_with(what, &[name, header], "2").await.expect(400).json();
        assert!(refused["detail"].to_string().contains("Idempotency-Key"), "{what}: {refused}");
    }
    assert_eq!(running.ask("GET /v1/keys/k", "").await.body, "1");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_batch_or_transaction_has_one_effect() {
    let running = Running::start().await;
    let name = [("idempotency-key", "batch")];
    let keys: Vec<_> = (0..20).map(|n| json!({ "key": format!("b/{n}"), "value": "v" })).collect();
    let body = json!({ "entries": keys }).to_string();
    let first = running.ask_with("POST /v1/mset", &name, body.clone()).await.expect(200).json();
    let again = running.ask_with("POST /v1/mset", &name, body).await.expect(200).json();
    assert_eq!(first, again);
    assert!(first["results"].as_array().unwrap().iter().all(|one| one["version"] == 1));
    let name = [("idempotency-key", "txn")];
    let body = json!({ "then": [{ "increment": { "key": "t", "by": 3 } }] }).to_string();
    for _ in 0..2 {
        let ran = running.ask_with("POST /v1/txn", &name, body.clone()).await.expect(200).json();
        assert_eq!(ran["results"][0]["value"], 3);
    }
    assert_eq!(running.ask("GET /v1/keys/t", "").await.body, "3");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_whose_results_are_lost_is_known_to_have_happened() {
    let running = Running::start().await;
    running.create_lone("lone").await;
    let (what, name) = ("POST /v1/txn?keyspace=lone", [("idempotency-key", "txn")]);
    let body = json!({ "then": [{ "increment": { "key": "t" } }] }).to_string();
    running.ask_with(what, &name, body.clone()).await.expect(200);
    let later = running.ask("PUT /v1/keys/t?keyspace=lone", "7").await.expect(200).json();
    running.compact("lone", later["revision"].as_u64().unwrap()).await;
    let again = running.ask_with(what, &name, body).await.expect(409).json();
    assert_eq!((&again["code"], &again["retry"]), (&json!("Unknown"), &json!("never")));
    assert_eq!(again["may_have_happened"], true);
    assert_eq!(running.ask("GET /v1/keys/t?keyspace=lone", "").await.body, "7");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_script_leaves_sessions_of_its_range_to_others() {
    let running = Running::start().await;
    running.create_lone("lone").await;
    let answers =
        stream::iter(0..NAMES_MAX).map(|n| add(&running, "lone", n)).buffer_unordered(TOGETHER);
    let check = |answer: Answer| {
        answer.expect(200);
        ready(())
    };
    answers.for_each(check).await;
    let refused = add(&running, "lone", NAMES_MAX).await.expect(429);
    let wait_s: u64 = refused.header("retry-after").parse().unwrap();
    assert!((1..=20 * 60).contains(&wait_s), "{wait_s}");
    let problem = refused.json();
    assert_eq!((&problem["retry"], &problem["may_have_happened"]), (&json!("safe"), &json!(false)));
    assert!(problem["detail"].to_string().contains("at most 15000"), "{problem}");
    for known in [0, NAMES_MAX - 1] {
        add(&running, "lone", known).await.expect(200);
    }
    assert_eq!(running.ask("GET /v1/keys/n?keyspace=lone", "").await.body, NAMES_MAX.to_string());
    running.ask("POST /v1/increment/n?keyspace=lone", "").await.expect(200);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_accepts_more_names_than_a_range_that_never_splits() {
    let running = Running::start().await;
    running.at_newest_version().await;
    let answers = stream::iter(0..=NAMES_MAX).map(|n| add(&running, "default", n));
    let mut answers = answers.buffer_unordered(TOGETHER);
    while let Some(answer) = answers.next().await {
        answer.expect(200);
    }
    drop(answers);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_user_has_its_own_names() {
    let running = Running::start().await;
    running.at_newest_version().await;
    for (user, value) in [("anna", 1), ("ben", 2), ("anna", 1), ("ben", 2)] {
        let added = running.ask_as(user, "POST /v1/increment/n", &[("idempotency-key", "7")]).await;
        assert_eq!(added.expect(200).json()["value"], value, "{user}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_from_before_the_upgrade_is_not_repeated_after_it() {
    let running = Running::start().await;
    running.at_newest_version().await;
    // The write as version 0.1.0 sends it, in a session that is derived from its name alone.
    let digest = Sha256::digest(b"idempotency-key7");
    let client = ClientId(u128::from_be_bytes(*digest.first_chunk().unwrap()));
    let (gateway, key) = (running.gateway(), bytes::Bytes::from_static(b"n"));
    let call = CallContext { identity: Identity::named("anna"), ..running.call() };
    let range = gateway.range_of_key(&call, "", &key).await.unwrap();
    let session = SessionInRange { keyspace: String::new(), range, client, watermark: 0 };
    Session::open(gateway, &call, session).await.unwrap();
    let operation = Increment { key, delta: 1, ..Increment::default() }.into();
    let session = Some(SessionTag { client, seq: 1, watermark: 0 });
    Kv::write(gateway, &call, Write { keyspace: String::new(), operation, session }).await.unwrap();
    for (user, value) in [("anna", 1), ("ben", 2)] {
        let added = running.ask_as(user, "POST /v1/increment/n", &[("idempotency-key", "7")]).await;
        assert_eq!(added.expect(200).json()["value"], value, "{user}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_two_nodes_began_on_either_side_of_the_upgrade_is_not_repeated() {
    let running = Running::start().await;
    running.at_newest_version().await;
    let add =
        async || running.ask_as("anna", "POST /v1/increment/n", &[("idempotency-key", "7")]).await;
    add().await.expect(200);
    // A node that does not know of the upgrade yet has missed that session, and opens the other.
    let digest = Sha256::digest(b"idempotency-key7");
    let client = ClientId(u128::from_be_bytes(*digest.first_chunk().unwrap()));
    let call = CallContext { identity: Identity::named("anna"), ..running.call() };
    let range = running.gateway().range_of_key(&call, "", b"n").await.unwrap();
    let session = SessionInRange { keyspace: String::new(), range, client, watermark: 0 };
    Session::open(running.gateway(), &call, session).await.unwrap();
    assert_eq!(add().await.expect(409).json()["may_have_happened"], true);
    assert_eq!(running.ask("GET /v1/keys/n", "").await.body, "1");
    running.stop().await;
}

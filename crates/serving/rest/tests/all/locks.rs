//! Locks and leases.

use serde_json::{Value, json};

use super::harness::Running;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_has_one_holder_and_only_its_owner_can_release_it() {
    let running = Running::start().await;
    let lock = "/v1/locks/deploy/web";
    let take = |owner: &str| json!({ "owner": owner, "holder": format!("{owner} works") });
    let first = running.ask(&format!("POST {lock}?ttl=10m"), take("ann").to_string()).await;
    let first = first.expect(200).json();
    let token = first["fencing_token"].as_u64().unwrap();
    let again = running.ask(&format!("POST {lock}?ttl=10m"), take("ann").to_string()).await;
    assert_eq!(again.expect(200).json()["fencing_token"], token, "the same owner asks again");
    let refused = running.ask(&format!("POST {lock}"), take("bob").to_string()).await;
    let refused = refused.expect(409).json();
    assert_eq!(
        (&refused["code"], &refused["lock"]["holder"]),
        (&json!("LockHeld"), &json!("ann works"))
    );
    let seen = running.json(&format!("GET {lock}")).await;
    assert_eq!((&seen["held"], &seen["fencing_token"]), (&json!(true), &json!(token)));
    assert!(!seen.to_string().contains("owner"), "{seen}");
    let claim = |owner: &str| json!({ "owner": owner, "fencing_token": token }).to_string();
    running.ask(&format!("POST {lock}/renew"), claim("bob")).await.expect(409);
    running.ask(&format!("POST {lock}/renew"), claim("ann")).await.expect(200);
    let released = async |owner: &str| -> Value {
        running.ask(&format!("DELETE {lock}"), claim(owner)).await.expect(200).json()
    };
    assert_eq!(released("bob").await, json!({ "released": false }));
    assert_eq!(released("ann").await, json!({ "released": true }));
    assert_eq!(running.json(&format!("GET {lock}")).await["held"], false);
    let drawn = running.ask(&format!("POST {lock}"), "").await.expect(200).json();
    assert_eq!(drawn["owner"].as_str().map(str::len), Some(32));
    assert!(drawn["fencing_token"].as_u64() > Some(token));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_taken_once_only_by_a_named_owner() {
    let running = Running::start().await;
    let (what, name) = ("POST /v1/locks/deploy", [("idempotency-key", "deploy-7")]);
    running.ask_with(what, &name, "").await.expect(400);
    assert_eq!(running.json("GET /v1/locks/deploy").await["held"], false);
    let claim = json!({ "owner": "ann" }).to_string();
    let first = running.ask_with(what, &name, claim.clone()).await.expect(200).json();
    let again = running.ask_with(what, &name, claim).await.expect(200).json();
    assert_eq!(first["fencing_token"], again["fencing_token"]);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_locks_are_listed_over_all_ranges_page_by_page() {
    let running = Running::start().await;
    let names: Vec<String> = (0..30).map(|n| format!("jobs/{n:02}")).collect();
    for name in names.iter().map(String::as_str).chain(["other"]) {
        running.ask(&format!("POST /v1/locks/{name}?ttl=10m"), "").await.expect(200);
    }
    let (mut found, mut page) = (Vec::new(), String::new());
    loop {
        let part = running.json(&format!("GET /v1/locks?prefix=jobs/&limit=7{page}")).await;
        let locks = part["locks"].as_array().unwrap();
        found.extend(locks.iter().map(|lock| lock["name"].as_str().unwrap().to_owned()));
        match part["next"].as_str() {
            Some(next) => page = format!("&page={next}"),
            None => break,
        }
    }
    assert_eq!(found, names);
    assert_eq!(running.json("GET /v1/leases").await, json!({ "leases": [] }));
    running.stop().await;
}

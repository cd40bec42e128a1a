//! Several keys: one status each, or all in one transaction.

use serde_json::json;

use super::harness::Running;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_key_of_a_batch_has_its_own_status() {
    let running = Running::start().await;
    let revision = running.put("m/1", "old").await;
    let entries = json!({ "entries": [
        { "key": "m/1", "value": "new", "if_absent": true },
        { "key": "m/2", "value_base64": "/wA=" },
        { "key": "m/3", "value": "v", "ttl": "10m", "if_revision": 999_999 },
    ]});
    let written = running.ask("POST /v1/mset", entries.to_string()).await.expect(200).json();
    let status = |number: usize| written["results"][number]["status"].as_u64().unwrap();
    assert_eq!([status(0), status(1), status(2)], [412, 200, 412]);
    assert_eq!(written["results"][0]["problem"]["revision"], revision);
    let keys = json!({ "keys": ["m/1", { "key_base64": "bS8y" }, "m/3"] });
    let read = running.ask("POST /v1/mget", keys.to_string()).await.expect(200).json();
    let results = &read["results"];
    assert_eq!(results[0]["entry"]["value"], "old");
    assert_eq!(results[1]["entry"]["value_base64"], "/wA=");
    assert_eq!(results[2], json!({ "status": 404 }));
    for wrong in ["", "{}", "[]", "{\"keys\": []}", "{\"keys\": [\"\"]}", "{\"keys\": [{}]}"] {
        running.ask("POST /v1/mget", wrong).await.expect(400);
    }
    running.stop().await;
}

/// An empty item takes three bytes of a body, and many times that in memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_that_is_too_long_is_refused_before_its_items_are_looked_at() {
    let running = Running::start().await;
    let refused = async |path: &str, name: &str, item: &str, count: usize| {
        let body = format!("{{\"{name}\": [{}]}}", vec![item; count].join(","));
        running.ask(&format!("POST /v1/{path}"), body).await.expect(400).json()
    };
    let step = r#"{"get": {}}"#;
    for (path, name, item, most) in [
        ("mget", "keys", "{}", 1_000),
        ("mset", "entries", "{}", 1_000),
        ("txn", "then", step, 128),
    ] {
        let given = most + 300;
        let detail = refused(path, name, item, given).await["detail"].to_string();
        assert!(
            detail.contains(&format!("{given} items; the limit is {most}")),
            "{path}: {detail}"
        );
    }
    // A key is text or an object, and nothing else is read to its end first.
    let detail = refused("mget", "keys", "[[0], 0]", 1).await["detail"].to_string();
    assert!(detail.contains("expected a key"), "{detail}");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_takes_one_of_its_branches() {
    let running = Running::start().await;
    running.put("{bank}/ann", "100").await;
    let pay = json!({
        "if": [{ "key": "{bank}/ann", "value": "100" }],
        "then": [
            { "put": { "key": "{bank}/ann", "value": "70" } },
            { "increment": { "key": "{bank}/bob", "by": 30 } },
        ],
        "else": [{ "get": { "key": "{bank}/ann" } }],
    });
    let paid = running.ask("POST /v1/txn", pay.to_string()).await.expect(200).json();
    assert_eq!((&paid["succeeded"], &paid["results"][1]["value"]), (&json!(true), &json!(30)));
    let refused = running.ask("POST /v1/txn", pay.to_string()).await.expect(200).json();
    assert_eq!((&refused["succeeded"], &refused["revision"]), (&json!(false), &json!(0)));
    assert_eq!(refused["results"][0]["entries"][0]["value"], "70");
    running.stop().await;
}

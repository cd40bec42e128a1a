//! Transactions, snapshots and watches over the keys of several ranges.

use holdfast_wire::v1;
use serde_json::{Value, json};

use super::harness::{Events, Running};

const KEYS: usize = 12;
const TXN: &str = "POST /v1/txn?keyspace=wide&timeout=60";

/// Starts a node with the keyspace `wide`, whose four ranges are at different revisions.
pub async fn start() -> Running {
    let running = Running::start().await;
    running.at_newest_version().await;
    let (name, splits) = ("wide".to_owned(), v1::Splits::Manual.into());
    let create = v1::CreateKeyspaceRequest { name, ranges: 4, splits, ..Default::default() };
    running.gateway().change(&running.call(), create).await.unwrap();
    for _ in 0..5 {
        running.put("other/{k/00}?keyspace=wide", "v").await;
    }
    running
}

async fn run(running: &Running, steps: Value) -> Value {
    running.ask(TXN, json!({ "then": steps }).to_string()).await.expect(200).json()
}

async fn put_all(running: &Running, value: &str) -> Value {
    let put = |i| json!({ "put": { "key": format!("k/{i:02}"), "value": value, "ttl": "10m" } });
    run(running, (0..KEYS).map(put).collect()).await
}

fn numbers(list: &Value, field: &str) -> Vec<u64> {
    list.as_array().unwrap().iter().map(|item| item[field].as_u64().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_reports_each_revision_and_reads_intervals_of_all_ranges() {
    let running = start().await;
    let written = put_all(&running, "1").await;
    let revisions = numbers(&written["results"], "revision");
    assert!(revisions.iter().min() < revisions.iter().max());
    assert_eq!(written["revision"].as_u64().as_ref(), revisions.iter().min());
    running.move_wall_ahead(3_600_000);
    let steps = json!([
        { "get_range": { "prefix": "k/" } },
        { "get_range": { "start": "k/03", "end": "k/09", "limit": 2 } },
    ]);
    let read = &run(&running, steps).await["results"];
    assert_eq!(numbers(&read[0]["entries"], "revision"), revisions);
    assert_eq!([&read[0]["more"], &read[1]["more"]], [false, true]);
    assert_eq!((numbers(read, "count"), numbers(read, "revision")), (vec![12, 2], vec![0, 0]));
    let listed = running.json("GET /v1/keys?keyspace=wide&prefix=k/").await;
    let ends = [&listed, &read[0]].map(|found| numbers(&found["entries"], "expires_at_ms"));
    assert!(ends[0].iter().zip(&ends[1]).all(|(a, b)| a.abs_diff(*b) < 600_000), "{ends:?}");

    let mget = "POST /v1/mget?keyspace=wide&atomic";
    let keys = r#"{"keys": ["k/00", "none", "k/01", "k/02"]}"#;
    let found = running.ask(mget, keys).await.expect(200).json();
    assert_eq!(numbers(&found["results"], "status"), [200, 404, 200, 200]);
    assert_eq!(found["results"][2]["entry"]["key"], "k/01");
    running.ask(&format!("{mget}&read=follower"), keys).await.expect(400);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_deletion_with_an_idempotency_key_runs_once() {
    let running = start().await;
    let delete = json!({ "delete_range": { "prefix": "k/" } });
    let count = json!({ "increment": { "key": "deletions" } });
    for (name, steps) in [("a", json!([delete])), ("b", json!([delete, count]))] {
        let (header, body) = ([("idempotency-key", name)], json!({ "then": steps }).to_string());
        put_all(&running, "1").await;
        let first = running.ask_with(TXN, &header, body.clone()).await.expect(200).json();
        assert_eq!(first["results"][0]["count"], KEYS);
        put_all(&running, "2").await;
        assert_eq!(running.ask_with(TXN, &header, body).await.expect(200).json(), first);
        let listed = running.json("GET /v1/keys?keyspace=wide&prefix=k/").await;
        assert_eq!(numbers(&listed["entries"], "version"), [1; KEYS]);
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_after_a_listing_delivers_exactly_the_later_changes() {
    let running = start().await;
    let query = "keyspace=wide&prefix=k/";
    for options in ["limit=5", "snapshot&delimiter=0"] {
        put_all(&running, "before").await;
        let listed = running.json(&format!("GET /v1/keys?{query}&{options}")).await;
        put_all(&running, "after").await;
        let id = listed["watch_id"].as_str().unwrap();
        let mut events = Events::open(&running, &format!("{query}&after={id}"), "").await;
        for _ in 0..KEYS {
            assert_eq!(events.change().await.data["value"], "after");
        }
    }
    running.ask(&format!("GET /v1/keys?{query}&snapshot&read=follower"), "").await.expect(400);
    let lossy = running.ask(&format!("GET /v1/watch?{query}&from=9&wait=30"), "").await;
    assert_eq!(lossy.expect(400).json()["code"], "FutureRevision");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_comparison_holds_until_a_key_with_the_prefix_changes() {
    let running = start().await;
    let holds = async |test: &Value| {
        let body = json!({ "if": [test], "then": [{ "increment": { "key": "k0" } }] });
        running.ask(TXN, body.to_string()).await.expect(200).json()["succeeded"] == true
    };
    let absent = json!({ "prefix": "k/", "exists": false });
    assert!(holds(&absent).await);
    put_all(&running, "1").await;
    assert!(!holds(&absent).await);
    for change in ["PUT /v1/keys/k/phantom", "PUT /v1/keys/k/03", "DELETE /v1/keys/k/04"] {
        let steps = json!([
            { "get_range": { "prefix": "k/" } },
            { "get_range": { "prefix": "k/", "limit": 2 } },
        ]);
        let read = &run(&running, steps).await["results"];
        assert_eq!(read[1].get("digest"), None, "a truncated read has no digest");
        let unchanged = json!({ "prefix": "k/", "digest": read[0]["digest"] });
        assert!(holds(&unchanged).await);
        assert!(holds(&json!({ "prefix_base64": "ay8=", "digest": read[0]["digest"] })).await);
        running.ask(&format!("{change}?keyspace=wide"), "").await.expect(200);
        assert!(!holds(&unchanged).await, "{change}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_prefix_comparison_is_explained() {
    let running = start().await;
    let (empty, form) = ("0-0000000000000000", "needs a prefix instead of a key");
    for (test, text) in [
        (json!({ "prefix": "k/", "exists": true }), form),
        (json!({ "prefix": "k/", "version": 1 }), form),
        (json!({ "key": "k", "digest": empty }), form),
        (json!({ "key": "k", "prefix": "k/", "exists": false }), form),
        (json!({ "prefix": "k/" }), "exactly one of"),
        (json!({ "prefix": "k/", "digest": empty, "exists": false }), "exactly one of"),
        (json!({ "prefix": "k/", "digest": "0-0" }), "is not a digest"),
        (json!({ "prefix": "k/", "digest": empty, "is": "<" }), "only be compared with equal"),
    ] {
        let refused = running.ask(TXN, json!({ "if": [test] }).to_string()).await.expect(400);
        assert!(refused.json().to_string().contains(text), "{test}: {refused:?}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_is_compared_and_replaced_once_for_an_idempotency_key() {
    let running = start().await;
    put_all(&running, "old").await;
    let read = run(&running, json!([{ "get_range": { "prefix": "k/" } }])).await;
    let unchanged = json!({ "prefix": "k/", "digest": read["results"][0]["digest"] });
    let delete = json!({ "delete_range": { "prefix": "k/" } });
    let put = |key| json!({ "put": { "key": key, "value": "new" } });
    let body = json!({ "if": [unchanged], "then": [delete, put("k/01"), put("k/99")] }).to_string();
    let header = [("idempotency-key", "replace")];
    let first = running.ask_with(TXN, &header, body.clone()).await.expect(200).json();
    assert_eq!(first["results"][0]["count"], KEYS - 1);
    assert_eq!(running.ask_with(TXN, &header, body).await.expect(200).json(), first);
    let listed = running.json("GET /v1/keys?keyspace=wide&prefix=k/").await;
    assert_eq!(numbers(&listed["entries"], "version"), [2, 1]);
    let reversed = json!({ "then": [put("k/01"), delete] }).to_string();
    let refused = running.ask(TXN, reversed).await.expect(400);
    assert!(refused.json().to_string().contains("the same key more than once"), "{refused:?}");
    running.stop().await;
}

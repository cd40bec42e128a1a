//! Single keys: bytes, read levels, conditions, times to live, history.

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::harness::{Events, Running};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_byte_comes_back_as_key_and_value() {
    let running = Running::start().await;
    let all: Vec<u8> = (0..=255).collect();
    let key: String = all.iter().map(|byte| format!("%{byte:02X}")).collect();
    let path = format!("/v1/keys/{key}");
    running.ask(&format!("PUT {path}"), all.clone()).await.expect(200);
    let found = running.ask(&format!("GET {path}"), "").await.expect(200);
    assert_eq!(found.body, all);
    assert_eq!(found.header("content-type"), "application/octet-stream");
    let accepts = [("accept", "application/json")];
    let entry = running.ask_with(&format!("GET {path}"), &accepts, "").await.expect(200);
    let entry = entry.json();
    assert_eq!(entry["key_base64"], entry["value_base64"]);
    // What was read is stored again as it is.
    let kind = [("content-type", "application/json")];
    let again = running.ask_with(&format!("PUT {path}"), &kind, entry.to_string()).await;
    assert_eq!(again.expect(200).json()["version"], 2);
    assert_eq!(running.ask(&format!("GET {path}"), "").await.body, all);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_that_arrive_together_get_an_answer_each() {
    let running = Running::start().await;
    for n in 0..20 {
        running.put(&format!("k{n}"), &n.to_string()).await;
    }
    let asked: Vec<String> = (0..20).map(|n| format!("GET /v1/keys/k{n}")).collect();
    let answers = join_all(asked.iter().map(|what| running.ask(what, ""))).await;
    for (n, answer) in answers.into_iter().enumerate() {
        assert_eq!(answer.expect(200).body, n.to_string());
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_says_how_old_its_answer_may_be_and_refuses_to_be_older_than_asked_for() {
    let running = Running::start().await;
    running.put("k", "v").await;
    let age_ms = async |read: &str| {
        let found = running.ask(&format!("GET /v1/keys/k?{read}"), "").await.expect(200);
        found.header("holdfast-staleness-ms").parse::<u64>().ok()
    };
    for current in ["", "read=linearizable", "read=lease"] {
        assert_eq!(age_ms(current).await, None, "{current}");
    }
    assert!(age_ms("read=follower").await.is_some());
    assert!(age_ms("read=follower&max_staleness=30s").await.unwrap() <= 30_000);
    // No proof is as new as the answer.
    let read = "read=follower&max_staleness=0";
    for path in ["keys/k?", "keys?prefix=k&", "history?key=k&", "locks/k?"] {
        let refused = running.ask(&format!("GET /v1/{path}{read}"), "").await.expect(503).json();
        let told = (&refused["code"], &refused["retry"]);
        assert_eq!(told, (&json!("TooStale"), &json!("safe")), "{path}");
    }
    let keys = json!({ "keys": ["k"] }).to_string();
    let found = running.ask(&format!("POST /v1/mget?{read}"), keys).await.expect(200).json();
    assert_eq!(found["results"][0]["problem"]["code"], "TooStale");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_under_a_condition_happens_or_names_the_revision_that_stands_there() {
    let running = Running::start().await;
    let (put, path) = ("PUT /v1/keys/a/b", "GET /v1/keys/a/b");
    let absent = [("if-none-match", "*")];
    let created = running.ask_with(put, &absent, "1").await.expect(200);
    let tag = created.header("etag").to_owned();
    assert_eq!(tag, format!("\"{}\"", created.json()["revision"]));
    let refused = running.ask_with(put, &absent, "2").await.expect(412).json();
    assert_eq!(refused["revision"], created.json()["revision"]);
    assert_eq!(
        (&refused["retry"], &refused["may_have_happened"]),
        (&json!("never"), &json!(false))
    );
    running.ask_with(path, &[("if-none-match", &tag)], "").await.expect(304);
    running.ask_with(put, &[("if-match", &tag)], "3").await.expect(200);
    running.ask_with(put, &[("if-match", &tag)], "4").await.expect(412);
    running.ask_with(put, &[("if-match", "*")], "5").await.expect(200);
    let found = running.ask(path, "").await;
    assert_eq!((&found.body[..], found.header("holdfast-version")), (&b"5"[..], "3"));
    running.ask_with("DELETE /v1/keys/a/b", &[("if-match", &tag)], "").await.expect(412);
    assert_eq!(running.json("DELETE /v1/keys/a/b").await["deleted"], 1);
    assert_eq!(running.json("DELETE /v1/keys/a/b").await["deleted"], 0);
    running.ask_with("DELETE /v1/keys/a/b", &[("if-match", "*")], "").await.expect(412);
    running.ask_with(put, &[("if-match", "*")], "6").await.expect(412);
    assert_eq!(running.ask(path, "").await.expect(404).json()["code"], "NotFound");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_cannot_have_a_condition_refuses_one() {
    let running = Running::start().await;
    running.put("n", "5").await;
    let body = json!({ "entries": [{ "key": "n", "value": "6" }] }).to_string();
    for condition in [("if-match", "\"1\""), ("if-none-match", "*")] {
        for (what, body) in [("POST /v1/increment/n", ""), ("POST /v1/mset", body.as_str())] {
            running.ask_with(what, &[condition], body.to_owned()).await.expect(400);
        }
    }
    assert_eq!(running.ask("GET /v1/keys/n", "").await.body, "5");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_time_to_live_is_told_and_kept_only_on_request() {
    let running = Running::start().await;
    let left = async || {
        let found = running.ask("GET /v1/keys/t", "").await.expect(200);
        found.header("holdfast-ttl-ms").parse::<u64>().ok()
    };
    running.ask("PUT /v1/keys/t?ttl=10m", "1").await.expect(200);
    assert!((590_000..=600_000).contains(&left().await.unwrap()));
    running.ask("PUT /v1/keys/t?keep_ttl=true", "2").await.expect(200);
    assert!((590_000..=600_000).contains(&left().await.unwrap()));
    running.ask("PUT /v1/keys/t", "3").await.expect(200);
    assert_eq!(left().await, None);
    for wrong in ["ttl=0", "ttl=1ms", "ttl=soon", "ttl=5m&keep_ttl=true"] {
        running.ask(&format!("PUT /v1/keys/t?{wrong}"), "4").await.expect(400);
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_answer_tells_the_end_of_a_key_in_wall_time() {
    const HOUR_MS: u64 = 3_600_000;
    let running = Running::start().await;
    let begun = running.json("GET /v1/watch?wait=0").await;
    let begun = begun["id"].as_str().unwrap();
    running.ask("PUT /v1/keys/k?ttl=10m", "v").await.expect(200);
    running.move_wall_ahead(10 * HOUR_MS);
    let accepts = [("accept", "application/json")];
    let entry = running.ask_with("GET /v1/keys/k", &accepts, "").await.expect(200).json();
    let listed = running.json("GET /v1/keys").await;
    let past = running.json("GET /v1/history?key=k").await;
    let get = json!({ "then": [{ "get": { "key": "k" } }] });
    let ran = running.ask("POST /v1/txn", get.to_string()).await.expect(200).json();
    let polled = running.json(&format!("GET /v1/watch?wait=0&after={begun}")).await;
    let event = Events::open(&running, "", begun).await.change().await;
    let end_ms = |entry: &Value| entry["expires_at_ms"].as_u64().unwrap();
    for other in [
        &listed["entries"][0],
        &past["versions"][0],
        &ran["results"][0]["entries"][0],
        &polled["events"][0],
        &event.data,
    ] {
        assert!(end_ms(other).abs_diff(end_ms(&entry)) < HOUR_MS, "{other}, but {entry}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_number_grows_and_a_key_tells_its_versions() {
    let running = Running::start().await;
    assert_eq!(running.json("POST /v1/increment/n?by=5").await["value"], 5);
    assert_eq!(running.json("POST /v1/increment/n?by=-2").await["value"], 3);
    running.json("DELETE /v1/keys/n").await;
    let last = running.put("n", "text").await;
    let refused = running.ask("POST /v1/increment/n", "").await.expect(409).json();
    assert_eq!(refused["code"], "NotANumber");
    let told = running.json("GET /v1/history?key=n").await;
    let versions = told["versions"].as_array().unwrap();
    assert_eq!((versions.len(), &told["complete"]), (4, &json!(true)));
    assert_eq!((&versions[0]["value"], &versions[0]["revision"]), (&json!("text"), &json!(last)));
    assert_eq!(versions[1], json!({ "deleted": true, "revision": last - 1 }));
    assert_eq!((&versions[2]["value"], &versions[3]["value"]), (&json!("3"), &json!("5")));
    let some = running.json("GET /v1/history?key=n&limit=2").await;
    assert_eq!((some["versions"].as_array().unwrap().len(), &some["complete"]), (2, &json!(false)));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_can_be_given_in_the_query_instead_of_the_path() {
    let running = Running::start().await;
    running.put("-", "dash").await;
    running.ask("PUT /v1/keys/-?key=/a/..//b", "1").await.expect(200);
    running.ask("POST /v1/increment/-?key=/a/..//b", "").await.expect(200);
    for path in ["-?key=/a/..//b", "%2Fa%2F..%2F%2Fb"] {
        assert_eq!(running.ask(&format!("GET /v1/keys/{path}"), "").await.body, "2");
    }
    for path in ["other?key=/a/..//b", "-?key="] {
        running.ask(&format!("DELETE /v1/keys/{path}"), "").await.expect(400);
    }
    assert_eq!(running.json("DELETE /v1/keys/-?key=/a/..//b").await["deleted"], 1);
    assert_eq!(running.ask("GET /v1/keys/-", "").await.body, "dash");
    running.stop().await;
}

//! TTLs that apply only if the write creates the key.

use serde_json::{Value, json};

use super::harness::{Answer, Running};

/// The ways to write a key. Each is also the name of a key.
const FORMS: [&str; 5] = ["put", "increment", "txn-put", "txn-increment", "batch"];
const HOUR_MS: u64 = 3_600_000;

/// Writes the key `form` in that way, with `options` as parameters or as fields.
async fn write(running: &Running, form: &str, options: &[(&str, &str)]) -> Answer {
    let query: Vec<_> = options.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let query = query.join("&");
    let increment: Value = options.iter().copied().chain([("key", form)]).collect();
    let mut put = increment.clone();
    put["value"] = "1".into();
    let txn = |step| ("POST /v1/txn".to_owned(), json!({ "then": [step] }).to_string());
    let (what, body) = match form {
        "put" => (format!("PUT /v1/keys/put?{query}"), "1".to_owned()),
        "increment" => (format!("POST /v1/increment/increment?{query}"), String::new()),
        "txn-put" => txn(json!({ "put": put })),
        "txn-increment" => txn(json!({ "increment": increment })),
        _ => ("POST /v1/mset".to_owned(), json!({ "entries": [put] }).to_string()),
    };
    running.ask(&what, body).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_ttl_applies_only_to_the_write_that_creates_the_key() {
    let running = Running::start().await;
    running.at_newest_version().await;
    for form in FORMS {
        let mut ends_ms = Vec::new();
        for option in [("initial_ttl", "1h"), ("initial_ttl", "9h"), ("ttl", "9h")] {
            write(&running, form, &[option]).await.expect(200);
            let entry = &running.json(&format!("GET /v1/keys?prefix={form}")).await["entries"][0];
            assert_eq!(entry["version"], ends_ms.len() + 1);
            ends_ms.push(entry["expires_at_ms"].as_u64().unwrap());
        }
        let later = |at: usize| (ends_ms[at].abs_diff(ends_ms[0]) + HOUR_MS / 2) / HOUR_MS;
        assert_eq!([later(1), later(2)], [0, 8], "{form}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_initial_ttl_is_refused() {
    let running = Running::start().await;
    running.at_newest_version().await;
    for form in FORMS {
        let both = write(&running, form, &[("ttl", "1h"), ("initial_ttl", "1h")]).await.expect(400);
        assert!(both.json().to_string().contains("ttl and initial_ttl cannot be combined"));
        for text in ["0s", "soon"] {
            write(&running, form, &[("initial_ttl", text)]).await.expect(400);
        }
    }
    let kept = running.ask("PUT /v1/keys/k?initial_ttl=1h&keep_ttl", "").await.expect(400);
    assert!(kept.json().to_string().contains("initial_ttl and keep_ttl cannot be combined"));
    assert_eq!(running.json("GET /v1/keys").await["entries"], json!([]));
    running.stop().await;
}

//! Request bodies that are refused, and the memory that this takes.

use std::convert::Infallible;

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream;

use super::harness::Running;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_quotes_only_the_beginning_of_a_long_string() {
    let running = Running::start().await;
    let long = "\x7f".repeat(1 << 20);
    for (what, body) in [
        ("POST /v1/mget", r#""LONG""#),
        ("POST /v1/mget", r#"{"keys": "LONG"}"#),
        ("POST /v1/mget", r#"{"keys": [{"LONG": 1}]}"#),
        ("POST /v1/mset", r#"{"entries": [{"if_absent": "LONG"}]}"#),
        ("POST /v1/mset", r#"{"entries": [{"key": "k", "value": "v", "ttl": "LONG"}]}"#),
        ("POST /v1/txn", r#"{"then": ["LONG"]}"#),
        ("POST /v1/txn", r#"{"then": [{"get": "LONG"}]}"#),
        ("POST /v1/txn", r#"{"if": [{"revision": "LONG"}]}"#),
        ("POST /v1/txn", r#"{"if": [{"is": {"=": "LONG"}}]}"#),
    ] {
        let refused = running.ask(what, body.replace("LONG", &long)).await.expect(400).json();
        // The length is only there if the string was shortened before it was formatted.
        let detail = refused["detail"].as_str().unwrap();
        assert!(detail.contains("… (1048576 bytes)") && detail.len() < 1_024, "{body}: {detail}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_without_valid_credentials_is_refused_before_its_body_arrives() {
    let running = Running::start().await;
    running.close().await;
    for what in ["PUT /v1/keys/k", "POST /v1/mget", "POST /v1/txn", "POST /v1/locks/l"] {
        for headers in [&[][..], &[("authorization", "Bearer nonsense")]] {
            let endless = Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
            let refused = running.ask_with(what, headers, endless).await.expect(401);
            assert_eq!(refused.header("www-authenticate"), "Bearer");
        }
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partial_or_encoded_body_is_refused_and_changes_nothing() {
    let running = Running::start().await;
    running.put("k", "whole").await;
    for what in ["PUT /v1/keys/k", "POST /v1/mset"] {
        let body = r#"{"entries": [{"key": "k", "value": "part"}]}"#;
        running.ask_with(what, &[("content-range", "bytes 6-9/10")], body).await.expect(400);
        running.ask_with(what, &[("transfer-encoding", "gzip, chunked")], body).await.expect(400);
        for coding in ["gzip", "identity, br"] {
            let refused = running.ask_with(what, &[("content-encoding", coding)], body).await;
            assert_eq!(refused.expect(415).header("accept-encoding"), "identity");
        }
    }
    assert_eq!(running.ask("GET /v1/keys/k", "").await.body, "whole");
    let plain = [("content-encoding", "Identity"), ("transfer-encoding", "chunked")];
    running.ask_with("PUT /v1/keys/k", &plain, "v").await.expect(200);
    running.stop().await;
}

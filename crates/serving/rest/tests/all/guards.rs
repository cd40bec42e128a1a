//! Requests that are refused before anything is done.

use axum::body::Body;
use axum::http::Request;
use futures_util::poll;
use holdfast_rest::Api;
use serde_json::Value;
use tower::ServiceExt;

use super::harness::Running;

const HOST: (&str, &str) = ("host", "127.0.0.1:7421");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_web_page_of_another_server_can_neither_read_nor_write() {
    let running = Running::start().await;
    running.put("k", "v").await;
    let foreign = [
        [HOST, ("origin", "http://evil.example")],
        [HOST, ("origin", "null")],
        [HOST, ("referer", "http://evil.example/page")],
        [HOST, ("sec-fetch-site", "cross-site")],
        // The owner of the name lets it resolve to this machine.
        [("host", "evil.example:7421"), ("accept", "*/*")],
    ];
    let reads = ["GET /v1/keys/k", "GET /v1/keys", "GET /v1/watch", "POST /v1/mget"];
    let writes = ["PUT /v1/keys/k", "DELETE /v1/keys/k", "POST /v1/txn", "POST /v1/locks/k"];
    for headers in &foreign {
        for what in reads.into_iter().chain(writes) {
            let refused = running.ask_with(what, headers, "").await.expect(403).json();
            assert_eq!(refused["code"], "PermissionDenied", "{what} {headers:?}");
        }
    }
    let own = [HOST, ("origin", "http://127.0.0.1:7421"), ("sec-fetch-site", "same-origin")];
    let programs = [HOST, ("user-agent", "curl"), ("content-type", "text/plain")];
    let named = [("host", "kv.example.org"), ("origin", "http://kv.example.org"), own[2]];
    for headers in [own, programs, named] {
        assert_eq!(running.ask_with("GET /v1/keys/k", &headers, "").await.expect(200).body, "v");
        running.ask_with("PUT /v1/keys/k", &headers, "v").await.expect(200);
    }
    let form = [HOST, ("content-type", "multipart/form-data; boundary=x")];
    running.ask_with("PUT /v1/keys/k", &form, "").await.expect(415);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_request_is_told_what_is_wrong() {
    let running = Running::start().await;
    let long = vec![b'x'; (10 << 20) + 1];
    let refused = running.ask("PUT /v1/keys/k", long).await.expect(413).json();
    assert!(refused["detail"].as_str().unwrap().contains("10485760"), "{refused}");
    let misspelt = running.ask("PUT /v1/keys/k?tll=5m", "v").await.expect(400).json();
    assert!(misspelt["detail"].as_str().unwrap().contains("\"tll\""), "{misspelt}");
    running.ask("GET /v1/keys/k", "").await.expect(404);
    let unknown = running.ask("GET /v1/keys/k?keyspace=nothing", "").await.expect(404).json();
    assert_eq!(unknown["code"], "UnknownKeyspace");
    running.ask("GET /v1/nothing", "").await.expect(404);
    let wrong = running.ask("PATCH /v1/keys/k", "").await.expect(405);
    assert_eq!(wrong.header("allow"), "GET, HEAD, PUT, DELETE");
    running.put("text", "v").await;
    let no_number = running.ask("POST /v1/increment/text", "").await.expect(409).json();
    assert_eq!((&no_number["code"], &no_number["retry"]), (&"NotANumber".into(), &"never".into()));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_request_takes_no_room_from_others_while_its_answer_is_delayed() {
    // The longest value takes more than half of this.
    let sets = ["admission.range_bytes_max=17825792", "admission.node_bytes_max=17825792"];
    let running = Running::start_with(&sets).await;
    running.close().await;
    // The delay takes a millisecond or two, so a busy machine may let it pass during one poll.
    let mut was_delayed = false;
    for _ in 0..20 {
        let mut refused = Box::pin(running.open("PUT /v1/keys/k", &[], vec![b'x'; 10 << 20]));
        was_delayed = poll!(&mut refused).is_pending();
        if was_delayed {
            assert!(!running.gateway().arrivals().is_scarce());
            assert_eq!(refused.await.status(), 401);
            break;
        }
    }
    assert!(was_delayed);
    running.stop().await;
}

#[tokio::test]
async fn a_node_that_starts_says_so() {
    let request = Request::get("/v1/keys/k").body(Body::empty()).unwrap();
    let response = Api::new(1).router().oneshot(request).await.unwrap();
    assert_eq!(response.status(), 503);
    assert!(response.headers().contains_key("retry-after"));
    let body = axum::body::to_bytes(response.into_body(), 10_000).await.unwrap();
    let problem: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!((&problem["retry"], &problem["code"]), (&"safe".into(), &"Unavailable".into()));
}

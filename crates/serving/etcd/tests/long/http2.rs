//! HTTP/2 on a client port: its pages, for which curl negotiates it with TLS, and flow control.

use std::future::poll_fn;

use axum::body::{Body, to_bytes};
use axum::http::{Request, Version};
use serde_json::Value;
use tower_service::Service;

use super::cluster_users::enable_users;
use super::harness::{Running, soon};

/// Sends `METHOD PATH`; returns the status and the JSON of the response, null if it has none.
async fn ask(running: &Running, what: &str, headers: &[(&str, &str)], body: Body) -> (u16, Value) {
    let (method, path) = what.split_once(' ').unwrap();
    let request = Request::builder().version(Version::HTTP_2).method(method).uri(path);
    let request = headers.iter().fold(request, |all, (name, value)| all.header(*name, *value));
    let request = request.body(tonic::body::Body::new(body)).unwrap();
    let mut channel = running.channel().await;
    poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let (head, body) = soon(channel.call(request)).await.unwrap().into_parts();
    let body = soon(to_bytes(Body::new(body), 1 << 20)).await.unwrap_or_default();
    (head.status.as_u16(), serde_json::from_slice(&body).unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_are_not_grpc_reach_the_pages_over_http2() {
    let running = Running::start().await;
    let put = || Body::from(r#"{"key": "aw==", "value": "dg=="}"#);
    let (status, health) = ask(&running, "GET /health", &[], Body::empty()).await;
    assert_eq!((status, &health["health"]), (200, &"true".into()));
    assert_eq!(ask(&running, "GET /nothing", &[], Body::empty()).await.0, 404);
    assert_eq!(ask(&running, "POST /v3/kv/put", &[], put()).await.1["header"]["revision"], "2");
    let text = [("content-type", "text/plain")];
    assert_eq!(ask(&running, "POST /etcdserverpb.KV/Put", &text, put()).await.0, 404);
    let [root, ..] = enable_users(&running).await;
    assert_eq!(ask(&running, "POST /v3/kv/put", &[], put()).await.0, 401);
    let (_, stored) = ask(&running, "POST /v3/kv/put", &[("authorization", &root)], put()).await;
    assert_eq!(stored["header"]["revision"], "3");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_probes_the_health_service_without_a_content_type() {
    let running = Running::start().await;
    for (what, status) in [
        ("GET /grpc.health.v1.Health/Check", 200),
        ("HEAD /grpc.health.v1.Health/Check", 200),
        ("POST /grpc.health.v1.Health/Check", 404),
    ] {
        assert_eq!(ask(&running, what, &[], Body::empty()).await.0, status, "{what}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_of_renewals_with_one_frame_each_keeps_its_connection() {
    const RENEWALS: usize = 40_000;
    const OF_LEASE_7: &[u8] = &[0, 0, 0, 0, 2, 8, 7];
    let running = Running::start().await;
    let frames = std::iter::repeat_n(OF_LEASE_7, RENEWALS).map(std::io::Result::Ok);
    let body = tonic::body::Body::new(Body::from_stream(tokio_stream::iter(frames)));
    let request = Request::post("/etcdserverpb.Lease/LeaseKeepAlive").version(Version::HTTP_2);
    let request = request.header("content-type", "application/grpc").body(body).unwrap();
    let mut channel = running.channel().await;
    poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let body = soon(channel.call(request)).await.unwrap().into_body();
    let responses = to_bytes(Body::new(body), usize::MAX).await.unwrap();
    assert_eq!(responses.len(), RENEWALS * (5 + usize::from(responses[4])));
    running.stop().await;
}

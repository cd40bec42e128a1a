//! The files of the console, and its data while the node is starting.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, Request, StatusCode};
use holdfast_console::Console;
use holdfast_runtime::net::RealNet;
use tower::ServiceExt;

fn router(may_write: bool) -> Router {
    Console::new(may_write, Arc::new(RealNet)).router()
}

async fn ask(request: Request<Body>) -> (StatusCode, HeaderMap, String) {
    ask_at(router(true), request).await
}

async fn ask_at(router: Router, request: Request<Body>) -> (StatusCode, HeaderMap, String) {
    let response = router.oneshot(request).await.unwrap();
    let (head, body) = response.into_parts();
    let body = to_bytes(body, 1 << 20).await.unwrap();
    (head.status, head.headers, String::from_utf8(body.to_vec()).unwrap())
}

async fn get(path: &str) -> (StatusCode, HeaderMap, String) {
    ask(Request::get(path).body(Body::empty()).unwrap()).await
}

#[tokio::test]
async fn the_page_and_its_scripts_run_nothing_from_elsewhere() {
    for (path, kind, begin) in [
        ("/", "text/html", "<!doctype html>"),
        ("/console/app.js", "text/javascript", "//"),
        ("/console/console.css", "text/css", ":root"),
        ("/console/icon.svg", "image/svg+xml", "<svg"),
    ] {
        let (status, headers, body) = get(path).await;
        assert_eq!(status, StatusCode::OK, "{path}");
        assert!(headers["content-type"].to_str().unwrap().starts_with(kind), "{path}");
        assert!(body.starts_with(begin), "{path}");
        let policy = headers["content-security-policy"].to_str().unwrap();
        assert!(policy.starts_with("default-src 'none'; script-src 'self' 'sha256-"), "{policy}");
        assert!(!policy.contains("unsafe") && !policy.contains("  "), "{policy}");
        assert_eq!(headers["x-content-type-options"], "nosniff");
    }
    for path in ["/console/", "/console/nothing.js", "/console/..", "/console/api/nothing"] {
        assert_eq!(get(path).await.0, StatusCode::NOT_FOUND, "{path}");
    }
}

#[tokio::test]
async fn a_browser_that_has_a_file_does_not_get_it_again() {
    let (_, headers, _) = get("/").await;
    let tag = headers["etag"].to_str().unwrap();
    for tag in [tag, &format!("W/{tag}")] {
        let known = Request::get("/").header("if-none-match", tag);
        let (status, headers, body) = ask(known.body(Body::empty()).unwrap()).await;
        assert_eq!((status, body.as_str()), (StatusCode::NOT_MODIFIED, ""));
        assert!(headers.contains_key("content-security-policy"));
    }
}

#[tokio::test]
async fn a_node_on_its_way_says_so_instead_of_data() {
    for path in ["overview", "ranges", "hot-keys"] {
        let (status, headers, body) = get(&format!("/console/api/{path}")).await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{path}");
        assert_eq!(headers["content-type"], "application/problem+json");
        assert!(body.contains("the node is starting"), "{body}");
    }
}

#[tokio::test]
async fn a_console_that_is_read_only_hands_nothing_over() {
    for (may_write, expected) in
        [(false, StatusCode::FORBIDDEN), (true, StatusCode::SERVICE_UNAVAILABLE)]
    {
        let wish = Request::post("/console/api/leader").header("content-type", "application/json");
        let wish = wish.body(Body::from(r#"{"range":1,"node":2}"#)).unwrap();
        let (status, _, body) = ask_at(router(may_write), wish).await;
        assert_eq!(status, expected, "{body}");
        assert_eq!(body.contains("console.write"), !may_write, "{body}");
    }
}

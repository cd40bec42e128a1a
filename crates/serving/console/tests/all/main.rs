//! The pages of the HTTP port, requested without a socket.
#![allow(clippy::unwrap_used)]

mod pages;

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use holdfast_console::{Arrival, Audience, Check, Source, router};
use holdfast_runtime::net::BoxFuture;
use tower::ServiceExt;

struct Fixed {
    metrics: Result<&'static str, &'static str>,
    readiness: Result<(), &'static str>,
    problem: Option<&'static str>,
    liveness: Result<(), &'static str>,
}

impl Source for Fixed {
    fn metrics(&self, _: Audience) -> Result<String, String> {
        self.metrics.map(str::to_owned).map_err(str::to_owned)
    }

    fn checks(&self) -> Vec<Check> {
        vec![("map", Ok(())), ("leaders", self.readiness.map_err(str::to_owned))]
    }

    fn problems(&self) -> Vec<String> {
        self.problem.into_iter().map(str::to_owned).collect()
    }

    fn liveness(&self) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(std::future::ready(self.liveness.map_err(str::to_owned)))
    }
}

const FINE: Fixed = Fixed {
    metrics: Ok("# TYPE holdfast_x counter\nholdfast_x_total 1\n# EOF\n"),
    readiness: Ok(()),
    problem: None,
    liveness: Ok(()),
};

async fn get(source: Fixed, path: &str) -> (StatusCode, String, String) {
    get_from(Arc::new(source), path).await
}

async fn get_from(source: Arc<dyn Source>, path: &str) -> (StatusCode, String, String) {
    ask(source, Request::get(path).body(Body::empty()).unwrap()).await
}

async fn ask(source: Arc<dyn Source>, request: Request<Body>) -> (StatusCode, String, String) {
    let response = router(source).oneshot(request).await.unwrap();
    let status = response.status();
    let kind = response.headers().get("content-type").map(|v| v.to_str().unwrap().to_owned());
    let body = to_bytes(response.into_body(), 1 << 20).await.unwrap();
    (status, kind.unwrap_or_default(), String::from_utf8(body.to_vec()).unwrap())
}

#[tokio::test]
async fn figures_are_text_unless_openmetrics_is_asked_for() {
    let (status, kind, body) = get(FINE, "/metrics").await;
    let text = "# TYPE holdfast_x_total counter\nholdfast_x_total 1\n";
    assert_eq!((status, body.as_str()), (StatusCode::OK, text));
    assert!(kind.starts_with("text/plain; version=0.0.4"), "{kind}");
    let accepts = Request::get("/metrics").header("accept", "application/openmetrics-text");
    let (status, kind, body) = ask(Arc::new(FINE), accepts.body(Body::empty()).unwrap()).await;
    assert_eq!((status, body.as_str()), (StatusCode::OK, FINE.metrics.unwrap()));
    assert!(kind.starts_with("application/openmetrics-text; version=1.0.0"), "{kind}");
    let broken = Fixed { metrics: Err("no"), ..FINE };
    assert_eq!(get(broken, "/metrics").await.0, StatusCode::INTERNAL_SERVER_ERROR);
}

/// A source that panics.
struct Broken;

impl Source for Broken {
    fn metrics(&self, _: Audience) -> Result<String, String> {
        panic!("figures")
    }

    fn checks(&self) -> Vec<Check> {
        panic!("readiness")
    }

    fn problems(&self) -> Vec<String> {
        Vec::new()
    }

    fn liveness(&self) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { panic!("liveness") })
    }
}

#[tokio::test]
async fn a_panic_is_answered_and_names_its_request() {
    for path in ["/metrics", "/livez", "/readyz"] {
        let (status, _, body) = get_from(Arc::new(Broken), path).await;
        assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR, "{path}");
        assert!(body.starts_with("request "), "{path}: {body}");
    }
}

#[tokio::test]
async fn a_node_that_is_not_ready_is_alive_and_says_what_is_missing() {
    let starting = || Fixed { readiness: Err("g3 has no known leader"), ..FINE };
    let (status, _, body) = get(starting(), "/readyz").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(body, "g3 has no known leader\n");
    assert_eq!(get(starting(), "/livez").await.0, StatusCode::OK);
    assert_eq!(get(FINE, "/readyz").await.0, StatusCode::OK);
    assert_eq!(get(FINE, "/elsewhere").await.0, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn every_check_has_a_line_where_that_is_asked_for() {
    let silent = Fixed { readiness: Err("g3 has no known leader"), ..FINE };
    let (status, _, body) = get(silent, "/readyz?verbose").await;
    let lines = "[+]map ok\n[-]leaders failed: g3 has no known leader\nreadyz check failed\n";
    assert_eq!((status, body.as_str()), (StatusCode::SERVICE_UNAVAILABLE, lines));
    let full = Fixed { problem: Some("disk full"), ..FINE };
    let (status, _, body) = get(full, "/readyz?a&verbose=1").await;
    let lines = "[+]map ok\n[+]leaders ok\nreadyz check passed\nwarning: disk full\n";
    assert_eq!((status, body.as_str()), (StatusCode::OK, lines));
    let (status, _, body) = get(FINE, "/livez?verbose").await;
    assert_eq!((status, body.as_str()), (StatusCode::OK, "[+]reactors ok\nlivez check passed\n"));
}

#[tokio::test]
async fn a_node_with_a_problem_is_ready_and_says_it() {
    let full = Fixed { problem: Some("disk full (20 MB free)"), ..FINE };
    let (status, _, body) = get(full, "/readyz").await;
    assert_eq!((status, body.as_str()), (StatusCode::OK, "ok\nwarning: disk full (20 MB free)\n"));
}

#[tokio::test]
async fn a_node_whose_threads_stand_still_is_not_alive() {
    let stuck = Fixed { liveness: Err("reactor 1 does not answer"), ..FINE };
    let (status, _, body) = get(stuck, "/livez").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(body, "reactor 1 does not answer\n");
}

#[tokio::test]
async fn a_node_on_its_way_is_alive_without_figures_and_not_ready() {
    let arrival = Arc::new(Arrival::default());
    assert_eq!(get_from(arrival.clone(), "/livez").await.0, StatusCode::OK);
    let (status, _, body) = get_from(arrival.clone(), "/readyz").await;
    assert_eq!(
        (status, body.as_str()),
        (StatusCode::SERVICE_UNAVAILABLE, "the node is starting\n")
    );
    let (status, kind, body) = get_from(arrival.clone(), "/metrics").await;
    assert_eq!((status, body.as_str()), (StatusCode::OK, ""));
    assert!(kind.starts_with("text/plain"), "{kind}");
    arrival.arrived(Arc::new(FINE));
    assert_eq!(get_from(arrival.clone(), "/readyz").await.0, StatusCode::OK);
    assert!(get_from(arrival, "/metrics").await.2.ends_with("\nholdfast_x_total 1\n"));
}

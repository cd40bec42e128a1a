//! The HTTP port of a node: metrics, health, and the console for people ([`Console`]).
//!
//! Owns: `/metrics` (text, or OpenMetrics on request), `/livez` (the threads that do the work
//! respond), `/readyz` (the node can be used: it belongs to a cluster, knows the map, and is in
//! contact with leaders that can commit); `?verbose` lists every check of the two. `/` is the
//! console, with its files and the state of the cluster below `/console`.
//! Must never know: Raft, storage.
//! Invariants:
//! * Metrics and health change nothing; the console changes something only if that is allowed.
//! * It answers from before the node opens its data until after it has drained ([`Arrival`]).
//! * Callers without credentials get neither the series nor the names of tenants ([`Audience`]).
//! * A slow or idle reader delays no other one, and is disconnected.
//! * A panic ends only the request that caused it, with status 500.

mod api;
mod figures;
mod options;
mod pages;
mod port;
mod view;

use std::fmt::Write;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::{RawQuery, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use holdfast_node::Node;
use holdfast_runtime::Tasks;
use holdfast_runtime::net::{BoxFuture, ConnectionInfo, Net};
use holdfast_runtime::request::contain;

pub use api::Console;
pub use axum::http::request::Parts;
pub use figures::to_text;
pub use options::Options;

use port::Pages;

/// The page without metrics.
const NO_FIGURES: &str = "# EOF\n";
/// The response to a path that has no route.
const UNKNOWN_PATH: &str = "unknown path; the console is at / and the REST API at /v1/, so a \
                            reverse proxy must remove its own path prefix\n";
/// The checks whose reasons never mention a keyspace or a range.
const PUBLIC_CHECKS: [&str; 5] = ["start", "state", "map", "logs", "certificates"];
/// Replaces the reasons that a caller may not see.
const WITHHELD: &str = "present credentials for details, or run `holdfast cluster status`";
/// Maximum number of connections to a port of [`serve_only`].
const MONITORING_CONNECTIONS_MAX: usize = 16;

/// The part of the metrics and problems that a caller may see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// All: it is a user of the cluster, or the cluster has no tenants.
    Operator,
    /// Only the part that cannot concern a tenant.
    Public,
}

/// The name of a check, and the problem if it failed.
pub type Check = (&'static str, Result<(), String>);

/// The data behind the pages; implemented by [`Node`].
pub trait Source: Send + Sync + 'static {
    /// Returns the audience to which the sender of a request belongs.
    fn audience(&self, _head: &Parts) -> Audience {
        Audience::Operator
    }

    /// Returns the metrics, in OpenMetrics.
    ///
    /// # Errors
    /// Fails if they cannot be rendered.
    fn metrics(&self, audience: Audience) -> Result<String, String>;

    /// Returns the checks that a usable node passes, the most important first.
    fn checks(&self) -> Vec<Check>;

    /// Returns the problems that keep a usable node from doing all of its work, a sentence each.
    fn problems(&self) -> Vec<String>;

    /// Checks that the threads that do the node's work respond.
    ///
    /// # Errors
    /// Names the one that does not.
    fn liveness(&self) -> BoxFuture<'static, Result<(), String>>;
}

impl Source for Node {
    fn audience(&self, head: &Parts) -> Audience {
        let shown = head.headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
        let caller = self.gateway().caller(head.extensions.get::<ConnectionInfo>(), shown);
        if self.gateway().may_monitor_all(&caller) { Audience::Operator } else { Audience::Public }
    }

    fn metrics(&self, audience: Audience) -> Result<String, String> {
        let metrics = Node::metrics(self);
        let page = match audience {
            Audience::Operator => metrics.render(),
            Audience::Public => {
                metrics.render_public(|one| self.gateway().has_private_metrics(one))
            }
        };
        page.map_err(|error| error.to_string())
    }

    fn checks(&self) -> Vec<Check> {
        Node::checks(self)
    }

    fn problems(&self) -> Vec<String> {
        Node::remarks(self)
    }

    fn liveness(&self) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(Node::liveness(self))
    }
}

/// A node that is starting: recovery may take minutes, and the supervisor of the process has to see
/// that it is alive and not ready.
///
/// Until [`Arrival::arrived`] it has no metrics and reports "the node is starting"; from then on it
/// returns the answers of the node.
#[derive(Default)]
pub struct Arrival(OnceLock<Arc<dyn Source>>);

impl Arrival {
    /// Reports that the node is running.
    ///
    /// # Panics
    /// On a second call.
    pub fn arrived(&self, source: Arc<dyn Source>) {
        assert!(self.0.set(source).is_ok(), "a node arrives once");
    }
}

impl Source for Arrival {
    fn audience(&self, head: &Parts) -> Audience {
        // The node may arrive before the page is rendered.
        self.0.get().map_or(Audience::Public, |source| source.audience(head))
    }

    fn metrics(&self, audience: Audience) -> Result<String, String> {
        self.0.get().map_or_else(|| Ok(NO_FIGURES.to_owned()), |source| source.metrics(audience))
    }

    fn checks(&self) -> Vec<Check> {
        let starting = || vec![("start", Err("the node is starting".to_owned()))];
        self.0.get().map_or_else(starting, |source| source.checks())
    }

    fn problems(&self) -> Vec<String> {
        self.0.get().map(|source| source.problems()).unwrap_or_default()
    }

    fn liveness(&self) -> BoxFuture<'static, Result<(), String>> {
        let alive = || Box::pin(async { Ok(()) }) as BoxFuture<'static, _>;
        self.0.get().map_or_else(alive, |source| source.liveness())
    }
}

/// Requests that are answered without the router, because nearly all are of this kind: it copies
/// its services and boxes their futures for each.
#[derive(Clone)]
pub struct Direct {
    /// The beginning of their paths.
    pub path: &'static str,
    /// Answers one of them as the router would. HEAD is left to the router.
    pub answer: Arc<dyn Fn(Request) -> BoxFuture<'static, Response> + Send + Sync>,
}

/// Returns the pages of a node.
pub fn router(source: Arc<dyn Source>) -> Router {
    let pages = Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz));
    surviving(pages.with_state(source))
}

/// Makes every request of `router` survive a panic.
fn surviving(router: Router) -> Router {
    router.layer(from_fn(async |request: Request, next: Next| {
        survived(Box::pin(next.run(request))).await
    }))
}

/// Waits for an answer, and returns one that names the request if a panic ends it.
async fn survived(answer: BoxFuture<'static, Response>) -> Response {
    contain(answer).await.unwrap_or_else(|panicked| {
        (StatusCode::INTERNAL_SERVER_ERROR, format!("{panicked}\n")).into_response()
    })
}

async fn metrics(State(source): State<Arc<dyn Source>>, head: Parts) -> Response {
    let page = match source.metrics(source.audience(&head)) {
        Ok(page) => page,
        Err(problem) => return (StatusCode::INTERNAL_SERVER_ERROR, problem).into_response(),
    };
    let accepted =
        head.headers.get_all(header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let accepted = accepted.collect::<Vec<_>>().join(",");
    let (kind, page) = match figures::prefers_open_metrics(&accepted) {
        true => (figures::OPEN_METRICS, page),
        false => (figures::TEXT, figures::to_text(&page)),
    };
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(header::VARY, HeaderValue::from_static("accept"));
    (headers, page).into_response()
}

async fn livez(State(source): State<Arc<dyn Source>>, RawQuery(query): RawQuery) -> Response {
    let checks = [("reactors", source.liveness().await)];
    answer("livez", &checks, &[], is_verbose(query)).into_response()
}

async fn readyz(
    State(source): State<Arc<dyn Source>>,
    RawQuery(query): RawQuery,
    head: Parts,
) -> Response {
    ready(&*source, source.audience(&head), is_verbose(query)).into_response()
}

/// Returns the text of `/readyz`: `ok` and a line for each warning, or why the node is not ready.
pub fn readiness(source: &dyn Source) -> String {
    ready(source, Audience::Operator, false).1
}

/// A usable node with a problem is ready: if a full disk took nodes out of service, clients of a
/// full cluster could not even delete.
fn ready(source: &dyn Source, audience: Audience, is_verbose: bool) -> (StatusCode, String) {
    let mut checks = source.checks();
    let is_ready = checks.iter().all(|(_, found)| found.is_ok());
    let mut problems = if is_ready { source.problems() } else { Vec::new() };
    if audience == Audience::Public {
        for (name, found) in &mut checks {
            if found.is_err() && !PUBLIC_CHECKS.contains(name) {
                *found = Err(format!("the check `{name}` fails; {WITHHELD}"));
            }
        }
        if !problems.is_empty() {
            problems = vec![format!("the node has problems; {WITHHELD}")];
        }
    }
    answer("readyz", &checks, &problems, is_verbose)
}

/// Whether the query has the parameter `verbose`, with a value or without one.
fn is_verbose(query: Option<String>) -> bool {
    let query = query.unwrap_or_default();
    query.split('&').any(|pair| pair.split('=').next() == Some("verbose"))
}

/// Returns the result of `checks`. The short form is `ok`, or the first problem; the verbose one
/// has a line for each check, in the format of Kubernetes' components.
fn answer(
    page: &str,
    checks: &[Check],
    problems: &[String],
    is_verbose: bool,
) -> (StatusCode, String) {
    let mut text = String::new();
    let wrong = checks.iter().find_map(|(_, found)| found.as_ref().err());
    for (name, found) in checks.iter().filter(|_| is_verbose) {
        let _ = match found {
            Ok(()) => writeln!(text, "[+]{name} ok"),
            Err(problem) => writeln!(text, "[-]{name} failed: {problem}"),
        };
    }
    let _ = match (is_verbose, wrong) {
        (true, None) => writeln!(text, "{page} check passed"),
        (true, Some(_)) => writeln!(text, "{page} check failed"),
        (false, None) => writeln!(text, "ok"),
        (false, Some(problem)) => writeln!(text, "{problem}"),
    };
    for problem in problems {
        let _ = writeln!(text, "warning: {problem}");
    }
    let status = if wrong.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, text)
}

/// The limits on clients that connect to the HTTP port.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of connections at once.
    pub connections_max: usize,
    /// Whether clients need a certificate for other pages than those of metrics and health.
    pub demand_certificates: bool,
}

/// Serves the pages, and `more` and `direct` beside them, on `address` until `tasks` stop; returns
/// the bound address.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn serve(
    source: Arc<dyn Source>,
    (more, direct): (Router, Direct),
    net: &dyn Net,
    (address, limits): (SocketAddr, Limits),
    tasks: &Tasks,
) -> io::Result<SocketAddr> {
    let listener = net.bind(address).await?;
    let bound = listener.local_address();
    let Limits { connections_max, demand_certificates } = limits;
    let unknown = async || (StatusCode::NOT_FOUND, UNKNOWN_PATH);
    let router = router(source).merge(surviving(more)).fallback(unknown);
    let pages = Pages { router, direct: Some(direct), demand_certificates };
    tasks.spawn(port::serve(listener, pages, connections_max, tasks.clone()));
    Ok(bound)
}

/// Serves only `router` on `address`, to a few monitoring systems, until `tasks` stop.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn serve_only(
    router: Router,
    net: &dyn Net,
    address: SocketAddr,
    tasks: &Tasks,
) -> io::Result<()> {
    let listener = net.bind(address).await?;
    let pages = Pages { router: surviving(router), direct: None, demand_certificates: false };
    tasks.spawn(port::serve(listener, pages, MONITORING_CONNECTIONS_MAX, tasks.clone()));
    Ok(())
}

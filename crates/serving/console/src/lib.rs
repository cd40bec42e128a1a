//! The HTTP port of a node: metrics, health checks, and the web console ([`Console`]).
//!
//! Owns: the following paths.
//! * `/metrics`: Prometheus text, or OpenMetrics on request.
//! * `/livez`: the threads that do the node's work respond.
//! * `/readyz`: the node belongs to a cluster, knows the cluster map, and is in contact with
//!   leaders that can commit. For both checks, `?verbose` lists the details.
//! * `/`: the console, with its files and its API below `/console`.
//!
//! Must never know: Raft, storage.
//! Invariants:
//! * Metrics and health change nothing; the console changes something only if that is allowed.
//! * The port responds from before the node opens its data until after it has drained
//!   ([`Arrival`]).
//! * Callers without credentials get neither the series nor the names of tenants, which are
//!   keyspaces with their own CA ([`Audience`]).
//! * A slow or idle client delays no other one, and is disconnected.
//! * A panic fails only the request that caused it, with status 500.

mod api;
mod options;
mod pages;
mod port;
mod text_format;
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
pub use options::Options;
pub use text_format::to_text;

use port::Pages;

/// The page without metrics.
const NO_METRICS: &str = "# EOF\n";
/// The response to a path that has no route.
const UNKNOWN_PATH: &str = "unknown path; the console is at / and the REST API at /v1/, so a \
                            reverse proxy must remove its own path prefix\n";
/// The checks whose reasons never mention a keyspace or one of its shards, and so reveal no tenant.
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
        let authorization = head.headers.get(header::AUTHORIZATION).map(HeaderValue::as_bytes);
        let caller = self.gateway().caller(head.extensions.get::<ConnectionInfo>(), authorization);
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

/// A placeholder for a node that may still be starting. Recovery may take minutes, and the
/// supervisor of the process has to see that the node is alive and not ready.
///
/// Until [`Arrival::arrived`], it has no metrics and reports "the node is starting". From then on,
/// it delegates to the node.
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
        // The node may finish starting before the page is rendered.
        self.0.get().map_or(Audience::Public, |source| source.audience(head))
    }

    fn metrics(&self, audience: Audience) -> Result<String, String> {
        self.0.get().map_or_else(|| Ok(NO_METRICS.to_owned()), |source| source.metrics(audience))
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

/// A fast path for the most frequent requests. It bypasses the router, which clones its services
/// and boxes their futures for each request.
#[derive(Clone)]
pub struct FastPath {
    /// The prefix of their paths.
    pub path: &'static str,
    /// Serves one of them as the router would. HEAD is left to the router.
    pub answer: Arc<dyn Fn(Request) -> BoxFuture<'static, Response> + Send + Sync>,
}

/// Returns the pages of a node.
pub fn router(source: Arc<dyn Source>) -> Router {
    let pages = Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz));
    with_panic_handler(pages.with_state(source))
}

/// Makes every request of `router` survive a panic.
fn with_panic_handler(router: Router) -> Router {
    router.layer(from_fn(async |request: Request, next: Next| {
        catch_panic(Box::pin(next.run(request))).await
    }))
}

/// Waits for a response. After a panic, returns a status 500 that names the request.
async fn catch_panic(response: BoxFuture<'static, Response>) -> Response {
    contain(response).await.unwrap_or_else(|panicked| {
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
    let (kind, page) = if text_format::prefers_open_metrics(&accepted) {
        (text_format::OPEN_METRICS, page)
    } else {
        (text_format::TEXT, text_format::to_text(&page))
    };
    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(header::VARY, HeaderValue::from_static("accept"));
    (headers, page).into_response()
}

async fn livez(State(source): State<Arc<dyn Source>>, RawQuery(query): RawQuery) -> Response {
    let checks = [("reactors", source.liveness().await)];
    render_checks("livez", &checks, &[], is_verbose(query)).into_response()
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
    let is_ready = checks.iter().all(|(_, result)| result.is_ok());
    let mut problems = if is_ready { source.problems() } else { Vec::new() };
    if audience == Audience::Public {
        for (name, result) in &mut checks {
            if result.is_err() && !PUBLIC_CHECKS.contains(name) {
                *result = Err(format!("the check `{name}` fails; {WITHHELD}"));
            }
        }
        if !problems.is_empty() {
            problems = vec![format!("the node has problems; {WITHHELD}")];
        }
    }
    render_checks("readyz", &checks, &problems, is_verbose)
}

/// Whether the query has the parameter `verbose`, with a value or without one.
fn is_verbose(query: Option<String>) -> bool {
    let query = query.unwrap_or_default();
    query.split('&').any(|pair| pair.split('=').next() == Some("verbose"))
}

/// Returns the result of `checks`. The short form is `ok`, or the first problem; the verbose one
/// has a line for each check, in the format of Kubernetes' components.
fn render_checks(
    page: &str,
    checks: &[Check],
    problems: &[String],
    is_verbose: bool,
) -> (StatusCode, String) {
    let mut text = String::new();
    let first_failure = checks.iter().find_map(|(_, result)| result.as_ref().err());
    for (name, result) in checks.iter().filter(|_| is_verbose) {
        let _ = match result {
            Ok(()) => writeln!(text, "[+]{name} ok"),
            Err(problem) => writeln!(text, "[-]{name} failed: {problem}"),
        };
    }
    let _ = match (is_verbose, first_failure) {
        (true, None) => writeln!(text, "{page} check passed"),
        (true, Some(_)) => writeln!(text, "{page} check failed"),
        (false, None) => writeln!(text, "ok"),
        (false, Some(problem)) => writeln!(text, "{problem}"),
    };
    for problem in problems {
        let _ = writeln!(text, "warning: {problem}");
    }
    let status =
        if first_failure.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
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

/// Serves the pages, and `more` and `fast_path` beside them, on `address` until `tasks` stop.
/// Returns the bound address.
///
/// # Errors
/// Fails if the address cannot be bound.
pub async fn serve(
    source: Arc<dyn Source>,
    (more, fast_path): (Router, FastPath),
    net: &dyn Net,
    (address, limits): (SocketAddr, Limits),
    tasks: &Tasks,
) -> io::Result<SocketAddr> {
    let listener = net.bind(address).await?;
    let bound = listener.local_address();
    let Limits { connections_max, demand_certificates } = limits;
    let unknown = async || (StatusCode::NOT_FOUND, UNKNOWN_PATH);
    let router = router(source).merge(with_panic_handler(more)).fallback(unknown);
    let pages = Pages { router, fast_path: Some(fast_path), demand_certificates };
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
    let pages =
        Pages { router: with_panic_handler(router), fast_path: None, demand_certificates: false };
    tasks.spawn(port::serve(listener, pages, MONITORING_CONNECTIONS_MAX, tasks.clone()));
    Ok(())
}

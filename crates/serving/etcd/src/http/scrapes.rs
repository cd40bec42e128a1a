//! The HTTP handlers for Prometheus metrics under etcd's names, for one keyspace or for all.
//!
//! The metrics of a tenant (a keyspace with its own CA) are private, unless the operator has
//! published them on a metrics port.
//!
//! A [`ProbeTarget`] is the keyspace and the
//! caller of one scrape.
//!
//! The *gateway* is the part of a node that authorizes and routes requests.

use std::sync::Arc;

use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use holdfast_gateway::api::Gateway;
use holdfast_model::KeyspaceKind;
use holdfast_runtime::request::contain;
use holdfast_runtime::spawn_on;

use super::{AbortOnDrop, HttpEndpoints, ProbeTarget};
use crate::metrics::{self, Scope};

const FORBIDDEN: &str = "the metrics of a tenant require its client certificate, a token or an API \
                         key; a port of etcd.listen_metrics must name the tenant";
const UNKNOWN: &str =
    "this node knows no etcd keyspace for this port; see `holdfast keyspace list`";

type Scrape = Result<Response, (StatusCode, &'static str)>;

/// Serves the metrics of the connection's keyspace.
pub(super) async fn of_one(State(pages): State<Arc<HttpEndpoints>>, head: Parts) -> Scrape {
    // `is_published`: the operator has opened these metrics to everyone on this port. `call` has
    // the caller's identity and the deadline.
    let ProbeTarget { gateway, keyspace, is_published, call } =
        pages.target(&head).map_err(unavailable)?;
    let keyspace = gateway.known_map().keyspace(keyspace).ok().cloned();
    let keyspace = keyspace.filter(|keyspace| keyspace.kind == KeyspaceKind::Etcd);
    let keyspace = keyspace.ok_or(unavailable(UNKNOWN))?;
    if !is_published && !gateway.may_monitor(&call, &keyspace).await {
        return Err((StatusCode::FORBIDDEN, FORBIDDEN));
    }
    render(&pages, gateway.clone(), Scope::One(keyspace)).await
}

/// Serves the metrics of all etcd keyspaces that the caller may see.
pub(super) async fn of_all(State(pages): State<Arc<HttpEndpoints>>, head: Parts) -> Scrape {
    let ProbeTarget { gateway, call, .. } = pages.target(&head).map_err(unavailable)?;
    // `Public` leaves out the tenants.
    let scope = if gateway.may_monitor_all(&call.identity) { Scope::All } else { Scope::Public };
    render(&pages, gateway.clone(), scope).await
}

/// Renders the page on the metrics thread. A panic fails only this scrape.
async fn render(pages: &HttpEndpoints, gateway: Gateway, scope: Scope) -> Scrape {
    let options = pages.options.clone();
    let page = async move {
        let kind = [(header::CONTENT_TYPE, metrics::CONTENT_TYPE)];
        (kind, metrics::render(&gateway, &options, &scope)).into_response()
    };
    let thread = pages.threads.metrics().next_handle();
    // `contain` turns a panic into an error. `AbortOnDrop` cancels the task if the scrape is
    // dropped.
    let mut serving = AbortOnDrop(spawn_on(thread, contain(Box::pin(page))));
    let served = (&mut serving.0).await.map_err(|_| unavailable("the node is stopping"))?;
    Ok(served.unwrap_or_else(|panicked| {
        (StatusCode::INTERNAL_SERVER_ERROR, panicked.to_string()).into_response()
    }))
}

fn unavailable(reason: &'static str) -> (StatusCode, &'static str) {
    (StatusCode::SERVICE_UNAVAILABLE, reason)
}

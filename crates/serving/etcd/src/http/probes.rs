//! etcd's health probes for one keyspace: `/health`, and `/livez` and `/readyz` with their checks.
//!
//! They need no credentials. A detailed reason may name any keyspace or range, so only callers who
//! may monitor all keyspaces get one.
//!
//! A [`ProbeTarget`] is the keyspace and the
//! caller of one probe.
//!
//! The `gateway` routes requests to ranges (shards), and knows the state of this node. A
//! *suspended* keyspace rejects all clients, as during a restore.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use holdfast_gateway::api::{CallContext, Get};
use holdfast_gateway::auth::Identity;
use holdfast_kv::command::EtcdAlarmKind;
use holdfast_wire::v1::Availability;
use serde::Serialize;

use super::{HttpEndpoints, HttpThreads, ProbeTarget};
use crate::call::read_options;
use crate::maintenance::alarm_name;

/// The key that is read to check that keys can be read; it need not exist.
const HEALTH_KEY: &[u8] = b"health";
const NO_LEADER: &str = "RAFT NO LEADER";

/// The route and the name of each check.
const CHECKS: [(&str, &str, Check); 5] = [
    ("livez", "serializable_read", Check::Threads),
    ("readyz", "data_corruption", Check::Intact),
    ("readyz", "serializable_read", Check::SerializableRead),
    ("readyz", "linearizable_read", Check::LinearizableRead),
    ("readyz", "non_learner", Check::NonLearner),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    /// The threads that serve reads respond. A real read would fail if this keyspace is suspended
    /// or has its replicas elsewhere, and a supervisor would then restart a node that serves other
    /// keyspaces.
    Threads,
    /// No corruption alarm is raised, and this node's replica has not failed.
    Intact,
    SerializableRead,
    LinearizableRead,
    /// This node's replica is not a Raft learner.
    NonLearner,
}

/// The parameters of a probe, as pairs, since `exclude` may occur more than once.
type Parameters = Vec<(String, String)>;

#[derive(Debug, Serialize)]
struct Health {
    health: &'static str,
    reason: String,
}

fn has(parameters: &Parameters, name: &str, value: &str) -> bool {
    parameters.iter().any(|pair| pair.0 == name && pair.1 == value)
}

/// Serves `/health`.
pub(super) async fn health(
    State(pages): State<Arc<HttpEndpoints>>,
    Query(parameters): Query<Parameters>,
    head: Parts,
) -> Response {
    let checked = async { pages.target(&head)?.health(&parameters, &pages.threads).await };
    match checked.await {
        Ok(()) => Json(Health { health: "true", reason: String::new() }).into_response(),
        Err(reason) => {
            let unhealthy = Json(Health { health: "false", reason });
            (StatusCode::SERVICE_UNAVAILABLE, unhealthy).into_response()
        }
    }
}

/// Serves `/livez` and `/readyz`, and each of their checks below them.
pub(super) async fn checks(
    State(pages): State<Arc<HttpEndpoints>>,
    Query(parameters): Query<Parameters>,
    head: Parts,
) -> (StatusCode, String) {
    let mut path = head.uri.path().split('/').skip(1);
    let (route, only) = (path.next(), path.next());
    let mut checks = CHECKS.to_vec();
    checks.retain(|(of, name, _)| Some(*of) == route && only.is_none_or(|only| only == *name));
    if checks.is_empty() {
        return (StatusCode::NOT_FOUND, "unknown check\n".to_owned());
    }
    checks.retain(|(_, name, _)| !has(&parameters, "exclude", name));
    let target = pages.target(&head);
    let mut lines = String::new();
    let mut has_failed = false;
    for (_, name, check) in checks {
        let result = match &target {
            Ok(target) => target.check(check).await,
            // The node is still starting, and a restart would only prolong that.
            Err(_) if check == Check::Threads => Ok(()),
            Err(starting) => Err((*starting).to_owned()),
        };
        has_failed |= result.is_err();
        let _ = match result {
            Ok(()) => writeln!(lines, "[+]{name} ok"),
            Err(reason) => writeln!(lines, "[-]{name} failed: {reason}"),
        };
    }
    match (has_failed, parameters.iter().any(|(name, _)| name == "verbose")) {
        (true, _) => (StatusCode::SERVICE_UNAVAILABLE, lines),
        (false, true) => (StatusCode::OK, lines + "ok\n"),
        (false, false) => (StatusCode::OK, "ok\n".to_owned()),
    }
}

impl ProbeTarget<'_> {
    async fn check(&self, check: Check) -> Result<(), String> {
        let Self { gateway, keyspace, .. } = self;
        let fails_if = |is_so, reason: &str| if is_so { Err(reason.to_owned()) } else { Ok(()) };
        match check {
            Check::Threads => gateway.liveness().await,
            Check::Intact => {
                let alarms = gateway.keyspace_status(keyspace).alarms;
                let is_raised = alarms.iter().any(|alarm| alarm.kind == EtcdAlarmKind::Corrupt);
                fails_if(is_raised || gateway.has_failed_replica(keyspace), "ALARM CORRUPT")
            }
            Check::SerializableRead => self.read(true).await,
            Check::LinearizableRead => {
                fails_if(!gateway.keyspace_status(keyspace).has_leader, NO_LEADER)?;
                self.read(false).await
            }
            Check::NonLearner => {
                let is_learner = gateway.member_figures(keyspace).is_some_and(|own| own.is_learner);
                fails_if(is_learner, "the replica on this node is a learner")
            }
        }
    }

    /// Checks that no alarm is raised, apart from excluded ones, that the node is ready, and that
    /// keys can be read.
    async fn health(&self, parameters: &Parameters, threads: &HttpThreads) -> Result<(), String> {
        let serializable = has(parameters, "serializable", "true");
        let status = self.gateway.keyspace_status(self.keyspace);
        let availability = self.gateway.keyspace_availability(self.keyspace);
        let is_full = self.gateway.disk_figures().is_full
            || availability == Availability::DiskFull
            || status.usage.is_some_and(|usage| usage.is_used_up());
        let own = is_full.then_some(EtcdAlarmKind::NoSpace);
        let alarms = own.into_iter().chain(status.alarms.iter().map(|alarm| alarm.kind));
        let names = alarms.map(alarm_name).collect::<BTreeSet<_>>();
        if let Some(alarm) = names.into_iter().find(|name| !has(parameters, "exclude", name)) {
            return Err(format!("ALARM {alarm}"));
        }
        if !serializable && !status.has_leader {
            return Err(NO_LEADER.to_owned());
        }
        if !serializable && availability == Availability::Stalled {
            return Err("RAFT STALLED".to_owned());
        }
        if !serializable {
            let problem = threads.readiness.problem(self.gateway, threads.metrics()).await;
            if !problem.is_empty() {
                return Err(format!("NOT READY: {}", self.reason(&problem, "try another node")));
            }
        }
        self.read(serializable).await.map_err(|reason| format!("RANGE ERROR:{reason}"))
    }

    /// Reads a key as the node itself, because callers without credentials may probe too.
    async fn read(&self, serializable: bool) -> Result<(), String> {
        let call = CallContext { identity: Identity::system(), ..self.call };
        let keyspace = self.keyspace.to_owned();
        let read = read_options(serializable);
        let get = Get { keyspace, key: HEALTH_KEY.into(), read, ..Get::default() };
        self.gateway.get(&call, get).await.map(drop).map_err(|error| {
            let status = crate::error_of(&error);
            self.reason(status.message(), status.code().description()).to_owned()
        })
    }

    fn reason<'a>(&self, detailed: &'a str, general: &'a str) -> &'a str {
        if self.gateway.may_monitor_all(&self.call.identity) { detailed } else { general }
    }
}

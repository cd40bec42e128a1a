//! The readiness of the node, for `/health`.
//!
//! The check visits every range, and every keyspace may be probed. So it runs on a separate thread,
//! not on those that serve requests, and its result is cached for a time that grows with its cost.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_gateway::api::Gateway;
use holdfast_runtime::request::contain;
use holdfast_runtime::{Reactors, spawn_on};

/// A result is reused for this many times as long as it took, but at most for [`REUSE_MAX`].
const REUSE_FACTOR: u32 = 20;
const REUSE_MAX: Duration = Duration::from_secs(1);

/// The last result, and the time until which it is reused. Locked, because clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct Readiness(Arc<Mutex<(String, Duration)>>);

impl Readiness {
    /// Returns why the node is not ready; empty if it is.
    pub(super) async fn problem(&self, gateway: &Gateway, threads: &Reactors) -> String {
        let (this, gateway) = (self.clone(), gateway.clone());
        let check = Box::pin(async move { this.check(&gateway) });
        // `contain` catches a panic, and `AbortOnDrop` cancels the task when it is dropped.
        let mut serving = super::AbortOnDrop(spawn_on(threads.next_handle(), contain(check)));
        match (&mut serving.0).await {
            Ok(checked) => checked.unwrap_or_else(|panicked| panicked.to_string()),
            Err(_) => "the node is stopping".to_owned(),
        }
    }

    fn check(&self, gateway: &Gateway) -> String {
        let started = gateway.now();
        let (problem, reused_until) = self.0.lock().clone();
        if started < reused_until {
            return problem;
        }
        let problem = gateway.known_status().unready;
        let now = gateway.now();
        let reuse = (now.saturating_sub(started) * REUSE_FACTOR).min(REUSE_MAX);
        *self.0.lock() = (problem.clone(), now + reuse);
        problem
    }
}

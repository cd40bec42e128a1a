//! Per-keyspace metrics: attributes requests to their keyspaces, and measures reads and writes.
//!
//! A *keyspace* is a named set of keys, and its *activity* is its counters on this node.

use std::borrow::Borrow;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_runtime::account::Accounts;
use holdfast_wire::v1::{KeyspaceActivity, KeyspaceUsage, NodeUsage};
use tonic::Code;

use crate::auth::Identity;
use crate::monitoring::{self, Activities, Attribution};
use crate::parts::GatewayParts;
use crate::permissions::Authorizer;
use crate::types::{ApiError, CallContext};
use crate::{MapCache, WatchBudget};

/// Finds the counters for requests.
pub(crate) struct Meter {
    /// The counters of all keyspaces.
    pub activities: Arc<Activities>,
    authorizer: Arc<Authorizer>,
    /// The node's cached list of keyspaces, which maps their names to IDs.
    map: Arc<MapCache>,
    /// Knows the number of open watches of each keyspace.
    watches: WatchBudget,
    accounts: Accounts,
    clock: Arc<dyn Clock>,
}

/// A request in flight. It is counted when this is dropped.
pub(crate) struct Measurement<'a> {
    /// The keyspace's counters, and whether the caller is known to have access to it.
    attribution: Attribution,
    clock: &'a dyn Clock,
    started: Duration,
    is_write: bool,
    outcome: Outcome,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Succeeded,
    /// It failed because of its content, its caller or a limit.
    Refused,
    /// The cluster did not complete it in time.
    Unavailable,
    Canceled,
}

impl Meter {
    pub(crate) fn new(parts: &GatewayParts, authorizer: Arc<Authorizer>) -> Self {
        Self {
            activities: parts.observer.activities(),
            authorizer,
            map: parts.map.clone(),
            watches: parts.watch_budget.clone(),
            accounts: parts.accounts.clone(),
            clock: parts.clock.clone(),
        }
    }

    /// Returns the counters of `keyspace`, and whether the caller has access to it. `None` if the
    /// keyspace is unknown.
    pub(crate) fn attribute<I: Borrow<Identity>>(
        &self,
        keyspace: &str,
        caller: impl FnOnce() -> I,
    ) -> Option<Attribution> {
        let Self { activities, authorizer, map, .. } = self;
        // `has_user`: the caller is one of an etcd keyspace's own users.
        let has_access = |who: &Identity| {
            authorizer.may_see_keyspace(who, keyspace) || authorizer.has_user(who, keyspace)
        };
        let is_authorized = authorizer.allows_everyone() || has_access(caller().borrow());
        let id = map.peek().keyspace(keyspace).ok()?.id;
        let activity = activities.get(id).or_else(|| activities.add(id, map))?;
        Some(Attribution { activity, is_authorized })
    }

    /// Begins to measure a read, unless the cluster itself makes it.
    pub(crate) fn read(&self, call: &CallContext, keyspace: &str) -> Option<Measurement<'_>> {
        self.begin(call, keyspace, false)
    }

    /// Does the same for a write.
    pub(crate) fn write(&self, call: &CallContext, keyspace: &str) -> Option<Measurement<'_>> {
        self.begin(call, keyspace, true)
    }

    fn begin(&self, call: &CallContext, keyspace: &str, is_write: bool) -> Option<Measurement<'_>> {
        if call.identity.is_system() {
            return None;
        }
        let attribution = self.attribute(keyspace, || &call.identity)?;
        if is_write && attribution.is_authorized {
            attribution.activity.pending_writes.fetch_add(1, Relaxed);
        }
        let clock = &*self.clock;
        let started = clock.monotonic();
        Some(Measurement { attribution, clock, started, is_write, outcome: Outcome::Canceled })
    }

    /// Returns the keyspaces with requests or watches.
    pub(crate) fn report(&self) -> Vec<KeyspaceActivity> {
        let watches = self.watches.open_watches();
        let map = self.map.load();
        let used = map.keyspaces.values().filter_map(|keyspace| {
            let watches = watches.get(&keyspace.id).copied();
            let activity = self.activities.get(keyspace.id);
            let activity = activity.or_else(|| watches.map(|_| Arc::default()))?;
            Some(KeyspaceActivity {
                keyspace: keyspace.name.clone(),
                reads: activity.reads.latency.load().counts,
                writes: activity.writes.latency.load().counts,
                watches: watches.unwrap_or(0),
            })
        });
        used.collect()
    }

    /// Returns a sample of the resources that the keyspaces use.
    pub(crate) fn usage(&self) -> NodeUsage {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let all = monitoring::usage(&self.accounts, &self.map.load());
        let keyspaces = all.into_iter().map(|(keyspace, usage)| KeyspaceUsage {
            keyspace,
            cpu_us: micros(usage.cpu),
            memory_bytes: usage.memory_bytes,
            retained_bytes: usage.retained_bytes,
            cpu_wait_us: micros(usage.cpu_wait),
            memory_wait_us: micros(usage.memory_wait),
            rate_wait_us: micros(usage.rate_wait),
        });
        NodeUsage { monotonic_us: micros(self.clock.monotonic()), keyspaces: keyspaces.collect() }
    }
}

impl Measurement<'_> {
    /// Counts the request with its error, if it has one.
    pub(crate) fn finish(mut self, error: Option<&ApiError>) {
        let is_unavailable = |error: &ApiError| {
            error.is_unknown()
                || matches!(error.grpc_code(), Code::Unavailable | Code::DeadlineExceeded)
        };
        self.outcome = match error {
            None => Outcome::Succeeded,
            Some(error) if is_unavailable(error) => Outcome::Unavailable,
            Some(_) => Outcome::Refused,
        };
    }
}

impl Drop for Measurement<'_> {
    fn drop(&mut self) {
        let Attribution { activity, is_authorized } = &self.attribution;
        if self.is_write && *is_authorized {
            activity.pending_writes.fetch_sub(1, Relaxed);
        }
        // Callers without access must not be able to change a keyspace's metrics.
        if !is_authorized && self.outcome != Outcome::Succeeded {
            return;
        }
        let counts = if self.is_write { &activity.writes } else { &activity.reads };
        counts.latency.count(self.clock.monotonic().saturating_sub(self.started));
        if matches!(self.outcome, Outcome::Refused | Outcome::Unavailable) {
            counts.errors.fetch_add(1, Relaxed);
        }
        if self.is_write && matches!(self.outcome, Outcome::Unavailable | Outcome::Canceled) {
            activity.unfinished_writes.fetch_add(1, Relaxed);
        }
    }
}

/// A request that can be measured, as a future.
pub(crate) trait WithMetrics: Future + Sized {
    /// Finishes `measurement` with the result.
    fn with_metrics(self, measurement: Option<Measurement<'_>>) -> Measuring<'_, Self> {
        Measuring { request: self, measurement }
    }
}

impl<F: Future> WithMetrics for F {}

pin_project_lite::pin_project! {
    /// The future of [`WithMetrics::with_metrics`]. An async block would store the request twice.
    pub(crate) struct Measuring<'a, F> {
        #[pin]
        request: F,
        measurement: Option<Measurement<'a>>,
    }
}

impl<T, F: Future<Output = Result<T, ApiError>>> Future for Measuring<'_, F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let result = ready!(this.request.poll(context));
        if let Some(measurement) = this.measurement.take() {
            measurement.finish(result.as_ref().err());
        }
        Poll::Ready(result)
    }
}

//! The Prometheus metrics of a node. Requests are counted as they finish, and everything else is
//! read at each scrape.
//!
//! Each node has its own metrics registry, so that tests can run many nodes in one process. Names
//! begin with `holdfast_`, and include the unit.

mod backups;
mod collect;
mod health;
mod keyspaces;
mod limited;
mod splits;
mod tenants;
mod transactions;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_cluster::VERSION;
use holdfast_cluster::versions::NEWEST;
use holdfast_gateway::api::{Observer, Operation, ReadLevel, TxnEvent};
use holdfast_gateway::monitoring::{self, Activities, Distribution, HostFigures, REQUEST_BOUNDS};
use holdfast_journal::{SYNC_TIMES, SyncTimes};
use holdfast_model::KeyspaceDescriptor;
use holdfast_wire::v1;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use tonic::Code;

use limited::LimitCounters;
use transactions::TransactionMetrics;

pub use collect::MetricSources;

/// Upper bound of the first bucket of request latencies.
const BUCKET_SECONDS_MIN: f64 = 0.000_05;
/// Each bucket is this much wider than the previous one: quantiles are exact to a quarter.
const BUCKET_FACTOR: f64 = 1.5;
/// The last bucket ends at about half a minute.
const BUCKETS: u16 = 33;
/// The highest gRPC code.
const CODE_MAX: i32 = Code::Unauthenticated as i32;
/// Number of values of the label `level`: three consistency levels of reads, and one for other
/// operations.
const LEVELS: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    operation: &'static str,
    level: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ErrorLabels {
    operation: &'static str,
    code: String,
}

/// Counts requests and renders all metrics.
pub struct Metrics {
    registry: Registry,
    /// By operation and level, so that counting needs no lookup by label.
    durations: Vec<Histogram>,
    errors: Family<ErrorLabels, Counter>,
    watches: Gauge,
    /// Counters of the keyspaces that have a quota or a rate limit.
    limited: LimitCounters,
    transactions: TransactionMetrics,
    /// The components that are read at each scrape.
    sources: MetricSources,
    /// The latencies of all reads, and of all writes, for the node's status.
    reads: monitoring::Histogram,
    writes: monitoring::Histogram,
    /// Renders the metrics of the process, such as its CPU time.
    process: OnceLock<Box<dyn Fn() -> String + Send + Sync>>,
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

fn level_index(level: Option<ReadLevel>) -> usize {
    match level {
        None => 0,
        Some(ReadLevel::Linearizable) => 1,
        Some(ReadLevel::Lease) => 2,
        Some(ReadLevel::Follower) => 3,
    }
}

fn level_name(index: usize) -> &'static str {
    match index {
        1 => "linearizable",
        2 => "lease",
        3 => "follower",
        _ => "",
    }
}

fn histogram() -> Histogram {
    Histogram::new(exponential_buckets(BUCKET_SECONDS_MIN, BUCKET_FACTOR, BUCKETS))
}

/// Creates a series for every possible error. `rate` sees a counter only from its second value on,
/// so a series that began with the first error would hide that error.
fn errors_from_zero() -> Family<ErrorLabels, Counter> {
    let errors = Family::<ErrorLabels, Counter>::default();
    for operation in Operation::ALL.map(Operation::name) {
        for code in (0..=CODE_MAX).map(Code::from_i32).filter(|code| *code != Code::Ok) {
            drop(errors.get_or_create(&ErrorLabels { operation, code: format!("{code:?}") }));
        }
    }
    errors
}

impl Metrics {
    /// Creates a registry that reads `sources` for each scrape.
    pub fn new(sources: MetricSources) -> Arc<Self> {
        let mut registry = Registry::with_prefix("holdfast");
        let family =
            Family::<RequestLabels, Histogram, fn() -> Histogram>::new_with_constructor(histogram);
        let mut durations = Vec::new();
        for operation in Operation::ALL {
            for level in 0..LEVELS {
                let is_read =
                    matches!(operation, Operation::Get | Operation::BatchGet | Operation::Scan);
                // Combinations that cannot occur are counted outside the registry.
                if is_read != (level > 0) {
                    durations.push(histogram());
                    continue;
                }
                let labels =
                    RequestLabels { operation: operation.name(), level: level_name(level) };
                durations.push(family.get_or_create(&labels).clone());
            }
        }
        registry.register(
            "request_duration_seconds",
            "Request latency, from arrival to response",
            family,
        );
        let errors = errors_from_zero();
        registry.register("request_errors", "Requests that failed with an error", errors.clone());
        let watches = Gauge::default();
        registry.register("open_watches", "Open client watches", watches.clone());
        let limited = LimitCounters::default();
        registry.register_collector(Box::new(limited.clone()));
        let transactions = TransactionMetrics::register(&mut registry);
        let build = vec![("version", VERSION.to_owned()), ("format_version", NEWEST.to_string())];
        registry.register("build", "Version of the running binary", Info::new(build));
        registry.register_collector(Box::new(sources.clone()));
        Arc::new(Self {
            registry,
            durations,
            errors,
            watches,
            limited,
            transactions,
            sources,
            reads: monitoring::Histogram::new(&REQUEST_BOUNDS),
            writes: monitoring::Histogram::new(&REQUEST_BOUNDS),
            process: OnceLock::new(),
        })
    }

    /// Sets the source of [`HostFigures::process`]. Only the first call has an effect.
    pub fn attach_process(&self, render: impl Fn() -> String + Send + Sync + 'static) {
        let _ = self.process.set(Box::new(render));
    }

    /// Returns the latency histogram of reads or of writes. Returns `None` for operations such as
    /// locks, whose duration the client chooses.
    fn times(&self, operation: Operation) -> Option<&monitoring::Histogram> {
        match operation {
            Operation::Get | Operation::BatchGet | Operation::Scan => Some(&self.reads),
            Operation::Put
            | Operation::Delete
            | Operation::Increment
            | Operation::Txn
            | Operation::BatchWrite => Some(&self.writes),
            Operation::Watch
            | Operation::Session
            | Operation::Lease
            | Operation::Lock
            | Operation::Cluster => None,
        }
    }

    /// Renders all metrics in the OpenMetrics text format.
    ///
    /// # Errors
    /// A value could not be formatted; no page is returned.
    pub fn render(&self) -> Result<String, fmt::Error> {
        self.limited.retain(&self.sources.map.load());
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry)?;
        Ok(text)
    }

    /// Like [`Metrics::render`], but omits the series of private keyspaces and of their ranges.
    ///
    /// # Errors
    /// As [`Metrics::render`].
    pub fn render_public(
        &self,
        is_private: impl Fn(&KeyspaceDescriptor) -> bool,
    ) -> Result<String, fmt::Error> {
        Ok(tenants::hide_tenants(&self.render()?, &self.sources.map.load(), &is_private))
    }
}

impl Observer for Metrics {
    fn finished(
        &self,
        operation: Operation,
        level: Option<ReadLevel>,
        code: Code,
        elapsed: Duration,
    ) {
        let index = operation as usize * LEVELS + level_index(level);
        let micros = elapsed.as_micros();
        tracing::debug!(operation = operation.name(), ?level, ?code, micros, "request");
        if let Some(histogram) = self.durations.get(index) {
            histogram.observe(elapsed.as_secs_f64());
        }
        if let Some(times) = self.times(operation) {
            times.count(elapsed);
        }
        if code != Code::Ok {
            let labels = ErrorLabels { operation: operation.name(), code: format!("{code:?}") };
            self.errors.get_or_create(&labels).inc();
        }
    }

    fn watch_opened(&self) {
        self.watches.inc();
    }

    fn watch_closed(&self) {
        self.watches.dec();
    }

    fn served(&self, keyspace: &str, operations: u64, bytes: u64) {
        self.limited.serve(keyspace, operations, bytes);
    }

    fn limited(&self, keyspace: &str, limit: &'static str) {
        self.limited.refuse(keyspace, limit);
    }

    fn transaction(&self, event: TxnEvent) {
        self.transactions.count(event);
    }

    fn activities(&self) -> Arc<Activities> {
        self.sources.activities.clone()
    }

    fn host_figures(&self) -> HostFigures {
        let SyncTimes { counts, total } = self.sources.registry.journal().stats().sync_times;
        HostFigures {
            syncs: Distribution { bounds: &SYNC_TIMES, counts: counts.to_vec(), total },
            links: self.sources.transport.links(),
            process: self.process.get().map(|render| render()).unwrap_or_default(),
        }
    }

    fn figures(&self) -> Option<v1::NodeFigures> {
        let reads = self.reads.load().counts;
        let writes = self.writes.load().counts;
        Some(v1::NodeFigures { reads, writes, ..self.sources.figures() })
    }
}

//! The metrics of transactions and snapshot reads that span several ranges (shards).
//!
//! A *claim* is a transaction's lock on a key. An *attempt* is one try to commit a transaction. A
//! snapshot read is repeated if the data changes meanwhile. If that keeps happening, it falls back
//! on a *cut*, which briefly holds back writes to find a consistent revision of each range.

use holdfast_gateway::api::TxnEvent;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

/// The counts of [`TxnEvent`]s.
pub(super) struct TransactionMetrics {
    committed: Counter,
    conflicts: Counter,
    aborted: Counter,
    rereads: Counter,
    cuts: Counter,
    waits: Histogram,
}

impl TransactionMetrics {
    /// Adds the metrics to `registry`, with every series at zero.
    pub fn register(registry: &mut Registry) -> Self {
        let attempts = Family::<_, Counter>::default();
        let [committed, conflicts, aborted] = ["committed", "conflict", "aborted"]
            .map(|result| attempts.get_or_create(&[("result", result)]).clone());
        let help = "Attempts of transactions across ranges that this node has coordinated";
        registry.register("transaction_attempts", help, attempts);
        let retries = Family::<_, Counter>::default();
        let [rereads, cuts] =
            ["change", "cut"].map(|event| retries.get_or_create(&[("event", event)]).clone());
        let help = "Snapshot scans and atomic reads that found a change, or needed a cut";
        registry.register("snapshot_read_retries", help, retries);
        let waits = super::histogram();
        let help = "Time that requests have waited for keys that a transaction had claimed";
        registry.register("claim_wait_seconds", help, waits.clone());
        Self { committed, conflicts, aborted, rereads, cuts, waits }
    }

    pub fn count(&self, event: TxnEvent) {
        let counter = match event {
            TxnEvent::Committed => &self.committed,
            TxnEvent::Conflict => &self.conflicts,
            TxnEvent::Aborted => &self.aborted,
            TxnEvent::SnapshotRetried => &self.rereads,
            TxnEvent::SnapshotCut => &self.cuts,
            TxnEvent::Waited(time) => return self.waits.observe(time.as_secs_f64()),
        };
        counter.inc();
    }
}

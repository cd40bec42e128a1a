//! The metrics of each keyspace: its requests, size, watches and resource usage. A keyspace has at
//! most 38 time series, and 8 if it is unused.
//!
//! [`MetricSources`] has the node's components.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_gateway::monitoring::{self, Distribution};
use holdfast_model::ClusterMap;
use prometheus_client::encoding::NoLabelSet;
use prometheus_client::metrics::MetricType;

use super::collect::{EncodeResult, MetricSources, MetricsWriter};

/// The number of neighboring buckets that are reported as one, to limit the number of series.
const BUCKETS_JOINED: usize = 3;

pub(super) fn encode(sources: &MetricSources, page: &mut MetricsWriter<'_>) -> EncodeResult {
    let map = sources.map.load();
    requests(sources, &map, page)?;
    usage(sources, &map, page)?;
    let labeled = || map.keyspaces.values().map(|one| ([("keyspace", one.name.as_str())], one.id));
    let watches = sources.watch_budget.open_watches();
    let watches = labeled().map(|(label, id)| (label, watches.get(&id).copied().unwrap_or(0)));
    page.gauges("keyspace_open_watches", "Open client watches in the keyspace", watches)?;
    let mut sizes = BTreeMap::new();
    for hosted in sources.registry.hosted().values() {
        *sizes.entry(hosted.range.keyspace).or_insert(0) += hosted.data_bytes();
    }
    let sizes = labeled().filter_map(|(label, id)| Some((label, *sizes.get(&id)?)));
    page.gauges("keyspace_stored_bytes", "Size of the keyspace's replicas on this node", sizes)
}

fn requests(
    sources: &MetricSources,
    map: &ClusterMap,
    page: &mut MetricsWriter<'_>,
) -> EncodeResult {
    let mut used = Vec::new();
    for keyspace in map.keyspaces.values() {
        let Some(activity) = sources.activities.get(keyspace.id) else { continue };
        for (kind, counts) in [("read", &activity.reads), ("write", &activity.writes)] {
            let labels = [("keyspace", keyspace.name.as_str()), ("kind", kind)];
            used.push((labels, counts.latency.load(), counts.errors.load(Ordering::Relaxed)));
        }
    }
    used.retain(|(_, latency, _)| latency.counts.iter().any(|count| *count > 0));
    let errors = used.iter().map(|(labels, _, errors)| (*labels, *errors));
    page.counters("keyspace_request_errors", "Failed requests on keys of the keyspace", errors)?;
    let name = "keyspace_request_duration_seconds";
    let help = "Latency of requests on keys of the keyspace";
    let mut encoder = page.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
    for (labels, latency, _) in &used {
        let (sum, count) = (latency.total.as_secs_f64(), latency.counts.iter().sum());
        let mut series = encoder.encode_family(labels)?;
        series.encode_histogram::<NoLabelSet>(sum, count, &joined(latency), None)?;
    }
    Ok(())
}

fn usage(sources: &MetricSources, map: &ClusterMap, page: &mut MetricsWriter<'_>) -> EncodeResult {
    let all = monitoring::usage(&sources.accounts, map);
    let all: Vec<_> = all.iter().map(|(name, usage)| (("keyspace", &**name), usage)).collect();
    let cpu = all.iter().map(|(label, usage)| ([*label], usage.cpu.as_secs_f64()));
    page.counters("keyspace_cpu_seconds", "CPU time of the keyspace on the reactors", cpu)?;
    let memory = all.iter().map(|(label, usage)| ([*label], usage.memory_bytes));
    let help = "Memory held by the keyspace's requests, responses and events";
    page.gauges("keyspace_memory_bytes", help, memory)?;
    let retained = all.iter().map(|(label, usage)| ([*label], usage.retained_bytes));
    let help = "Data and history that the keyspace's replicas on this node retain";
    page.gauges("keyspace_retained_bytes", help, retained)?;
    let waits = all.iter().flat_map(|(label, usage)| {
        [("cpu", usage.cpu_wait), ("memory", usage.memory_wait), ("rate", usage.rate_wait)]
            .map(|(resource, time)| ([*label, ("resource", resource)], time.as_secs_f64()))
    });
    let help = "Time during which work of the keyspace waited for the resource";
    page.counters("keyspace_wait_seconds", help, waits)
}

/// Returns the upper bound and the count of each reported bucket.
fn joined(latency: &Distribution) -> Vec<(f64, u64)> {
    let bounds = latency.bounds.iter().skip(BUCKETS_JOINED - 1).step_by(BUCKETS_JOINED);
    let bounds = bounds.map(Duration::as_secs_f64).chain([f64::INFINITY]);
    bounds.zip(latency.counts.chunks(BUCKETS_JOINED).map(|counts| counts.iter().sum())).collect()
}

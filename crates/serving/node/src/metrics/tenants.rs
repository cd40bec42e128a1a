//! The metrics of tenants, and the filter that hides tenants from scrapes without credentials.
//!
//! A *tenant* is an etcd keyspace with its own CA.

use holdfast_model::{ClusterMap, KeyspaceDescriptor, RangeId};

use super::collect::{EncodeResult, MetricSources, MetricsWriter};

/// The line that says that a page is complete, and its replacement if series were withheld.
const COMPLETE: &str = "holdfast_tenants_hidden 0";
const INCOMPLETE: &str = "holdfast_tenants_hidden 1";

pub(super) fn encode(sources: &MetricSources, page: &mut MetricsWriter<'_>) -> EncodeResult {
    page.gauge("tenants_hidden", "1 if this scrape lacks the credentials to see tenants", 0)?;
    let usage = sources.system.users.roles().tenants().usage();
    let tenants = || usage.iter().map(|tenant| ([("keyspace", &*tenant.name)], tenant));
    let open = tenants().map(|(label, tenant)| (label, tenant.connections as u64));
    page.gauges("tenant_connections", "Open connections of the tenant", open)?;
    let limits = tenants().map(|(label, tenant)| (label, tenant.connections_max as u64));
    page.gauges("tenant_connections_limit", "Limit on the tenant's connections per node", limits)?;
    let refused = tenants().map(|(label, tenant)| (label, tenant.refused));
    page.counters("tenant_refused_connections", "Connections refused at that limit", refused)?;
    let now_s = sources.clock.wall().as_secs();
    let left = tenants().map(|(label, tenant)| (label, tenant.expires_at_s.saturating_sub(now_s)));
    let help = "Time until the tenant's CA or server certificate expires";
    page.gauges("tenant_certificate_left_seconds", help, left)
}

/// Returns `page` without the series of private keyspaces and their ranges. It filters by label, so
/// that no metric can be overlooked. A keyspace or range that `map` lacks counts as private.
pub(super) fn hide_tenants(
    page: &str,
    map: &ClusterMap,
    is_private: &dyn Fn(&KeyspaceDescriptor) -> bool,
) -> String {
    let is_public = |line: &&str| {
        let keyspace = match (label(line, "range"), label(line, "keyspace")) {
            // Range 0 has the cluster's own metadata, and belongs to no tenant.
            (Some("0"), _) | (None, None) => return true,
            (Some(id), _) => id.parse().ok().and_then(|id| map.keyspace_of_range(RangeId(id))),
            (None, Some(name)) => map.keyspaces.get(name),
        };
        keyspace.is_some_and(|keyspace| !is_private(keyspace))
    };
    let lines = page.lines().filter(is_public);
    lines.flat_map(|line| [if line == COMPLETE { INCOMPLETE } else { line }, "\n"]).collect()
}

/// Returns the value of a label in a sample. No value contains a comma or a quote.
fn label<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    let mut labels = line.split_once('{')?.1.split(',');
    labels.find_map(|pair| pair.strip_prefix(name)?.strip_prefix("=\"")?.split('"').next())
}

//! The metrics that are read from the node's components at each scrape, and so cost nothing between
//! scrapes.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use holdfast_cluster::{LimitedKeyspace as Limited, System};
use holdfast_env::{Clock, Disk};
use holdfast_gateway::audit::Audit;
use holdfast_gateway::monitoring::Activities;
use holdfast_gateway::{DiskReader, MapCache, WatchBudget};
use holdfast_grpc::ConnectionLimit;
use holdfast_journal::{SYNC_TIMES, SyncTimes};
use holdfast_replica::{Role, role_name};
use holdfast_runtime::Pool;
use holdfast_runtime::account::Accounts;
use holdfast_wire::v1;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, EncodeLabelSet, NoLabelSet,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

use crate::encryption::Encryption;
use crate::peers::Transport;
use crate::registry::{EngineTotals, Registry};

/// The components from which metrics are read.
#[derive(Clone)]
pub struct MetricSources {
    pub map: Arc<MapCache>,
    /// The request statistics of each keyspace.
    pub activities: Arc<Activities>,
    /// The resources that each keyspace uses.
    pub accounts: Accounts,
    /// The local replicas, with the journal and the storage engines.
    pub registry: Registry,
    pub transport: Transport,
    /// The cluster's control loops: health, moves, splits, backups and quotas.
    pub system: Arc<System>,
    pub disk: Arc<dyn Disk>,
    /// Free space is measured on the file system of this directory.
    pub data_dir: PathBuf,
    pub clock: Arc<dyn Clock>,
    /// Start of the node, on the monotonic clock.
    pub started: Duration,
    /// The threads for blocking work.
    pub pool: Pool,
    /// The threads for the disk reads of requests.
    pub disk_reader: Arc<DiskReader>,
    pub encryption: Encryption,
    /// The client connections of all ports.
    pub connections: Arc<ConnectionLimit>,
    /// The memory for open watches.
    pub watch_budget: WatchBudget,
    /// The queue of audit records; `None` if auditing is off.
    pub audit: Option<Arc<Audit>>,
}

impl fmt::Debug for MetricSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sources").finish_non_exhaustive()
    }
}

pub(super) type EncodeResult = Result<(), fmt::Error>;

/// The response to one scrape, to which metrics are appended.
pub(super) struct MetricsWriter<'a>(pub DescriptorEncoder<'a>);

impl MetricsWriter<'_> {
    fn counter(&mut self, name: &str, help: &str, value: u64) -> EncodeResult {
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        encoder.encode_counter::<NoLabelSet, _, u64>(&value, None)
    }

    fn times(&mut self, name: &str, help: &str, times: &SyncTimes) -> EncodeResult {
        let bounds = SYNC_TIMES.iter().map(Duration::as_secs_f64).chain([f64::INFINITY]);
        let buckets: Vec<_> = bounds.zip(times.counts).collect();
        let count = times.counts.iter().sum();
        let sum = times.total.as_secs_f64();
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
        encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
    }

    pub fn gauge(&mut self, name: &str, help: &str, value: u64) -> EncodeResult {
        self.gauge_of(name, help, None, &value)
    }

    fn gauge_of(
        &mut self,
        name: &str,
        help: &str,
        unit: Option<&Unit>,
        value: &impl EncodeGaugeValue,
    ) -> EncodeResult {
        let mut encoder = self.0.encode_descriptor(name, help, unit, MetricType::Gauge)?;
        encoder.encode_gauge(value)
    }

    pub fn counters<L: EncodeLabelSet, V: EncodeCounterValue>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (L, V)>,
    ) -> EncodeResult {
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (labels, value) in values {
            encoder.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&value, None)?;
        }
        Ok(())
    }

    pub fn gauges<L: EncodeLabelSet>(
        &mut self,
        name: &str,
        help: &str,
        values: impl IntoIterator<Item = (L, u64)>,
    ) -> EncodeResult {
        let mut encoder = self.0.encode_descriptor(name, help, None, MetricType::Gauge)?;
        for (labels, value) in values {
            encoder.encode_family(&labels)?.encode_gauge(&value)?;
        }
        Ok(())
    }
}

impl Collector for MetricSources {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> EncodeResult {
        let mut page = MetricsWriter(encoder);
        self.node(&mut page)?;
        self.clock_offset(&mut page)?;
        self.certificates(&mut page)?;
        self.ranges(&mut page)?;
        super::health::encode(&self.system.health, self.system.own.id(), &mut page)?;
        self.moves(&mut page)?;
        self.splits(&mut page)?;
        super::backups::encode(&self.system.backups.known(), &mut page)?;
        self.limits(&mut page)?;
        super::keyspaces::encode(self, &mut page)?;
        super::tenants::encode(self, &mut page)?;
        self.audit(&mut page)?;
        self.journal(&mut page)?;
        self.engines(&mut page)
    }
}

impl MetricSources {
    /// Returns the sizes in the node's status. Cost: visits every replica, but never waits for a
    /// disk.
    pub(super) fn figures(&self) -> v1::NodeFigures {
        let EngineTotals { stats: total, table_bytes, .. } = self.registry.engine_totals();
        v1::NodeFigures {
            free_bytes: self.registry.available_bytes(),
            used_bytes: table_bytes + self.registry.journal().file_bytes(),
            compaction_debt_bytes: total.debt_bytes,
            lag_bytes: self.lag_bytes(),
            ..v1::NodeFigures::default()
        }
    }

    /// Returns the largest replication lag, in bytes of log, among the ranges that this node leads.
    fn lag_bytes(&self) -> u64 {
        let hosted = self.registry.hosted();
        let lags = hosted.values().filter_map(|hosted| {
            let status = hosted.replica.status();
            let behind = status.followers.values().map(|matched| {
                let matched = matched.map_or(0, |index| index.0);
                hosted.journal.bytes_after(hosted.group, matched)
            });
            behind.max()
        });
        lags.max().unwrap_or(0)
    }

    fn audit(&self, page: &mut MetricsWriter<'_>) -> EncodeResult {
        let counts = self.audit.as_ref().map(|audit| audit.counts()).unwrap_or_default();
        page.counter("audit_records", "Records added to the audit log", counts.made)?;
        page.counter(
            "audit_lost_records",
            "Audit records lost because they could not be written in time",
            counts.lost,
        )
    }

    fn node(&self, page: &mut MetricsWriter<'_>) -> EncodeResult {
        let uptime = self.clock.monotonic().saturating_sub(self.started);
        page.gauge("uptime_seconds", "Time since the node started", uptime.as_secs())?;
        let versions = self.transport.versions();
        let current = versions.current().into();
        let newest = versions.newest().into();
        page.gauge("cluster_version", "Cluster version as known to this node", current)?;
        page.gauge("newest_version", "Newest cluster version that this binary supports", newest)?;
        let connected = self.transport.connected().len() as u64;
        page.gauge("connected_nodes", "Other nodes that are currently reachable", connected)?;
        let connections = self.connections.open_count() as u64;
        page.gauge("client_connections", "Open client connections", connections)?;
        let queued = (self.pool.queued() + self.disk_reader.queued()) as u64;
        page.gauge("blocking_queue", "Blocking jobs waiting for a thread", queued)?;
        let usage = self.registry.usage();
        page.gauge("in_flight_bytes", "Size of in-flight proposals", usage.in_flight_bytes)?;
        let watch_bytes = self.watch_budget.used_bytes() as u64;
        page.gauge("watch_bytes", "Memory reserved for open watches", watch_bytes)?;
        let panics = holdfast_runtime::request::panics();
        page.counter("request_panics", "Requests that failed because of a bug", panics)?;
        let full = u64::from(usage.is_disk_full);
        page.gauge("disk_full", "1 while the disk is full and only deletes are accepted", full)?;
        if let Ok(space) = self.disk.space(&self.data_dir) {
            page.gauge(
                "disk_total_bytes",
                "Size of the file system that holds the data directory",
                space.total_bytes,
            )?;
            page.gauge(
                "disk_available_bytes",
                "Disk space available to this process",
                space.available_bytes,
            )?;
            if let Some(inodes) = space.inodes {
                page.gauge("disk_total_inodes", "Inodes of the data file system", inodes.total)?;
                let help = "Inodes available to this process";
                page.gauge("disk_available_inodes", help, inodes.available)?;
            }
        }
        Ok(())
    }

    fn clock_offset(&self, page: &mut MetricsWriter<'_>) -> EncodeResult {
        let offset_ms = self.transport.clock().skew().map_or(0, |skew| skew.offset_ms);
        let help = "Offset of the wall clock from those of the other nodes; positive if ahead";
        page.gauge_of("clock_offset_seconds", help, None, &(offset_ms as f64 / 1_000.0))
    }

    fn certificates(&self, page: &mut MetricsWriter<'_>) -> EncodeResult {
        let keyrings = self.encryption.keyrings();
        let now = self.clock.wall().as_secs();
        let left = self.encryption.expiries().into_iter();
        let left = left.map(|(section, end)| ([("section", section)], end.saturating_sub(now)));
        page.gauges("certificate_left_seconds", "Time until the certificate expires", left)?;
        let bad_files: u64 = keyrings.iter().map(|(_, keyring)| keyring.bad_files()).sum();
        let help = "Failed attempts to reload changed certificates";
        page.counter("certificate_reload_failures", help, bad_files)?;
        let refused: u64 = keyrings.iter().map(|(_, keyring)| keyring.refused()).sum();
        page.counter(
            "refused_handshakes",
            "Connections rejected before their first request",
            refused,
        )
    }

    fn ranges(&self, page: &mut MetricsWriter<'_>) -> EncodeResult {
        let hosted = self.registry.hosted();
        let mut roles: BTreeMap<&'static str, u64> =
            [Role::Leader, Role::Follower, Role::Candidate, Role::Learner, Role::Stopped]
                .into_iter()
                .map(|role| (role_name(role), 0))
                .collect();
        let (mut lags, mut lag_bytes, mut purged) = (Vec::new(), Vec::new(), Vec::new());
        let (mut applied, mut revisions) = (Vec::new(), Vec::new());
        let (mut leaderless, mut without_space) = (0, 0);
        for hosted in hosted.values() {
            let status = hosted.replica.status();
            *roles.entry(role_name(status.role)).or_insert(0) += 1;
            leaderless += u64::from(!hosted.replica.is_led());
            let is_leader = status.role == Role::Leader;
            without_space += u64::from(is_leader && hosted.replica.rejects_new_data());
            let range = hosted.group.range.0;
            let last = status.last_log.map_or(0, |index| index.0);
            for (replica, matched) in &status.followers {
                let matched = matched.map_or(0, |index| index.0);
                let bytes = hosted.journal.bytes_after(hosted.group, matched);
                let labels = [("range", range), ("replica", replica.0)];
                lags.push((labels, last.saturating_sub(matched)));
                lag_bytes.push((labels, bytes));
            }
            purged.push(([("range", range)], status.purged.map_or(0, |index| index.0)));
            applied.push(([("range", range)], status.point.index.0));
            revisions.push(([("range", range)], status.point.revision.0));
        }
        let mut stopped = self.registry.not_running();
        *roles.entry(role_name(Role::Stopped)).or_insert(0) += stopped.len() as u64;
        stopped.extend(self.registry.forked());
        let failed = stopped.keys().map(|g| ([("range", g.range.0), ("replica", g.replica.0)], 1));
        let roles = roles.into_iter().map(|(role, count)| ([("role", role)], count));
        page.gauges("replicas", "Replicas on this node by role", roles)?;
        page.gauges("replica_failed", "1 for a replica that is corrupt or cannot run", failed)?;
        let unreadable = self.registry.unreadable().len() as u64;
        page.gauge("unreadable_replicas", "Replicas on this node with a bad sector", unreadable)?;
        page.gauge(
            "ranges_without_leader",
            "Replicas on this node with no known leader",
            leaderless,
        )?;
        page.gauges(
            "replication_lag_entries",
            "Log entries that a replica has not yet received from its leader",
            lags,
        )?;
        page.gauges(
            "replication_lag_bytes",
            "Log bytes that a replica has not yet received from its leader",
            lag_bytes,
        )?;
        let help =
            "Ranges led by this node that accept only deletes for lack of disk space or quota";
        page.gauge("ranges_without_room", help, without_space)?;
        page.gauges("range_purged_index", "Last log index purged on this node", purged)?;
        page.gauges("range_applied_index", "Last log index applied on this node", applied)?;
        page.gauges("range_revision", "Revision of the range on this node", revisions)
    }

    fn moves(&self, page: &mut MetricsWriter<'_>) -> EncodeResult {
        let figures = self.system.moves.move_stats();
        let states = [("moving", figures.moving), ("waiting", figures.waiting)];
        let states = states.map(|(state, count)| ([("state", state)], count));
        page.gauges("moves", "Ranges led by this node with a planned replica move", states)?;
        let help = "Age of the oldest joint consensus among the ranges led by this node";
        page.gauge("joint_membership_seconds", help, figures.joint_for.as_secs())?;
        let divergent = self.system.verdicts.divergent_ranges().len() as u64;
        page.gauge(
            "divergent_ranges",
            "Ranges led by this node whose replicas have diverged",
            divergent,
        )?;
        let help = "Replicas on this node that are unknown to the cluster or were removed";
        page.gauge("unrecorded_replicas", help, figures.unrecorded)
    }

    fn splits(&self, page: &mut MetricsWriter<'_>) -> EncodeResult {
        let hosted = self.registry.hosted();
        let foreign_bytes = hosted.values().map(|hosted| hosted.foreign_bytes()).sum();
        super::splits::encode(self.system.splits.figures(), foreign_bytes, page)
    }

    /// Writes the limits of keyspaces, and how much of their quotas is used.
    fn limits(&self, page: &mut MetricsWriter<'_>) -> EncodeResult {
        let limited = self.system.quotas.limited_keyspaces();
        let mut gauges = |name: &str, help: &str, of: fn(&Limited) -> [u64; 2]| {
            let limited = limited.iter().map(|one| (one, of(one)));
            let given = limited.filter(|(_, [limit, _])| *limit > 0);
            let values = given.map(|(one, [_, value])| ([("keyspace", one.name.clone())], value));
            page.gauges(name, help, values)
        };
        let help = "Size of the newest versions of all keys in a keyspace with a byte quota";
        gauges("keyspace_live_bytes", help, |one| [one.usage.quota_bytes, one.usage.used_bytes])?;
        let help = "Byte quota of the keyspace";
        gauges("keyspace_quota_bytes", help, |one| [one.usage.quota_bytes; 2])?;
        let help = "Number of keys in a keyspace with a key quota";
        gauges("keyspace_live_keys", help, |one| [one.usage.quota_keys, one.usage.used_keys])?;
        gauges("keyspace_quota_keys", "Key quota of the keyspace", |one| {
            [one.usage.quota_keys; 2]
        })?;
        let help = "Quota of the keyspace on its live data, history and leases";
        gauges("keyspace_quota_retained_bytes", help, |one| [one.usage.quota_retained_bytes; 2])?;
        let help = "Used part of that quota, without a history that is shortened automatically";
        gauges("keyspace_quota_retained_used_bytes", help, |one| {
            [one.usage.quota_retained_bytes, one.usage.fixed_bytes()]
        })?;
        let help = "Cluster-wide rate limit of the keyspace in operations per second";
        gauges("keyspace_rate_operations", help, |one| [one.limits.operations_per_second; 2])?;
        let help = "Cluster-wide rate limit of the keyspace in key and value bytes per second";
        gauges("keyspace_rate_bytes", help, |one| [one.limits.bytes_per_second; 2])
    }

    fn journal(&self, page: &mut MetricsWriter<'_>) -> EncodeResult {
        let journal = self.registry.journal();
        let stats = journal.stats();
        page.gauge("journal_usage_bytes", "Size of the journal segments in use", journal.usage())?;
        page.gauge(
            "journal_limit_bytes",
            "Maximum total size of the journal segments",
            journal.limit(),
        )?;
        page.gauge("journal_segments", "Journal segment files in use", stats.segments_used)?;
        page.gauge(
            "journal_spare_segments",
            "Journal segment files prepared for reuse",
            stats.segments_spare,
        )?;
        page.gauge("journal_groups", "Replicas with a log in the journal", stats.groups)?;
        page.gauge(
            "journal_live_bytes",
            "Size of the journal records that are still needed",
            stats.live_bytes,
        )?;
        page.gauge(
            "journal_queued_bytes",
            "Size of the journal records waiting to be written",
            stats.queued_bytes,
        )?;
        page.gauge(
            "journal_cached_bytes",
            "Size of the journal payloads cached in memory",
            stats.cached_bytes,
        )?;
        page.counter("journal_records", "Records written to the journal", stats.records_written)?;
        page.counter("journal_batches", "Batches written to the journal", stats.batches_written)?;
        page.counter("journal_written_bytes", "Bytes written to the journal", stats.bytes_written)?;
        page.counter("journal_syncs", "Journal syncs (fdatasync calls)", stats.syncs)?;
        page.times("journal_sync_duration_seconds", "Latency of journal syncs", &stats.sync_times)?;
        page.counter(
            "journal_marks",
            "Marks written to the journal after bursts of writes",
            stats.marks_written,
        )?;
        page.counter(
            "journal_freed_segments",
            "Journal segments freed for reuse",
            stats.segments_freed,
        )?;
        page.counter(
            "journal_rewritten_records",
            "Live records moved out of the oldest journal segment",
            stats.rewritten_records,
        )?;
        page.counter(
            "journal_rewritten_bytes",
            "Bytes of live records moved out of the oldest journal segment",
            stats.rewritten_bytes,
        )
    }

    fn engines(&self, page: &mut MetricsWriter<'_>) -> EncodeResult {
        let memory = self.registry.memory().stats();
        page.gauge("memtable_bytes", "Memory used by all memtables", memory.memtable_bytes)?;
        page.gauge(
            "block_cache_bytes",
            "Memory used by cached blocks and rows",
            memory.cache_bytes,
        )?;
        page.gauge("open_table_files", "Open table files", memory.open_files)?;
        page.counter(
            "blocks_read",
            "Blocks read from disk because they were not cached",
            memory.blocks_read,
        )?;
        let EngineTotals { stats: total, table_bytes, tiered } = self.registry.engine_totals();
        page.gauge("table_bytes", "Size of all tables and their blob files", table_bytes)?;
        page.gauge("tiered_replicas", "Replicas that use tiered compaction", tiered)?;
        page.gauge("table_records", "Records in all tables", total.records)?;
        page.gauge(
            "table_garbage_records",
            "Tombstones and superseded records in all tables",
            total.garbage_records,
        )?;
        page.gauge("range_tombstones", "Range tombstones in all tables", total.range_tombstones)?;
        page.gauge("flush_queue", "Memtables waiting to be flushed", total.sealed_memtables)?;
        page.gauge(
            "compaction_debt_bytes",
            "Compaction debt: bytes to compact until every level has its target size",
            total.debt_bytes,
        )?;
        page.gauge(
            "filter_bytes",
            "Memory used by Bloom filters outside the block cache",
            total.filter_bytes,
        )?;
        page.gauge(
            "index_bytes",
            "Memory used by block indexes outside the block cache",
            total.index_bytes,
        )?;
        page.counter("filter_checks", "Bloom filter lookups", total.filter_checks)?;
        page.counter(
            "filter_useful",
            "Bloom filter lookups that avoided a table search",
            total.filter_useful,
        )?;
        page.counter("flushes", "Memtables flushed", total.flushes)?;
        page.counter("flushed_bytes", "Bytes written by flushes", total.flushed_bytes)?;
        page.counter("compactions", "Completed LSM compactions", total.compactions)?;
        page.counter(
            "compaction_parts",
            "Jobs that compactions were split into",
            total.compaction_parts,
        )?;
        page.counter("compacted_in_bytes", "Bytes read by compactions", total.compacted_bytes_in)?;
        page.counter(
            "compacted_out_bytes",
            "Bytes written by compactions",
            total.compacted_bytes_out,
        )?;
        page.counter(
            "dropped_records",
            "Records dropped by flushes and compactions",
            total.dropped_records,
        )
    }
}

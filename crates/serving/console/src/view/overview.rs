//! The JSON document of the console's overview page: the health and traffic of the cluster, its
//! nodes, keyspaces, tenants and backups. Field names are those that the page's script reads.
//!
//! A *range* is a shard of a keyspace. [`Snapshot`] has the latest reports of all nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_health::Loads;
use holdfast_model::limits::RANGE_BYTES_DEFAULT;
use holdfast_model::{History, KeyspaceDescriptor, KeyspaceKind, NodeDescriptor};
use holdfast_runtime::tls::TenantUsage;
use holdfast_wire::v1::{BackupSchedule, NodeFigures, StatusResponse};
use serde::Serialize;

use super::Snapshot;
use super::health::Health;
use super::latencies::Latencies;
use super::traffic::{KeyspaceTraffic, Traffic};

/// The whole document.
#[derive(Debug, Serialize)]
pub(crate) struct Overview<'a> {
    /// The node that serves the page.
    node: u64,
    cluster: String,
    /// Whether the page may offer changes.
    write: bool,
    health: Health<'a>,
    /// Absent until two samples were taken.
    traffic: Option<&'a Traffic>,
    /// The resources that the keyspaces use; absent until two samples were taken.
    loads: Option<&'a Loads>,
    /// Ranges that are to get or lose replicas.
    moves: usize,
    /// Splits that are requested or in progress.
    splits: usize,
    nodes: Vec<Node<'a>>,
    latencies: Latencies<'a>,
    keyspaces: Vec<Keyspace<'a>>,
    tenants: Vec<Tenant<'a>>,
    backups: Vec<Schedule<'a>>,
}

#[derive(Debug, Serialize)]
struct Node<'a> {
    id: u64,
    zone: &'a str,
    client: &'a str,
    http: &'a str,
    /// joining, draining or removed; empty = none of them.
    standing: &'a str,
    requests_per_s: Option<u64>,
    /// The reason why it does not respond.
    silence: Option<&'a str>,
    /// Absent if it does not respond.
    status: Option<Status<'a>>,
}

/// The state of a node, as it reports it.
#[derive(Debug, Serialize)]
struct Status<'a> {
    version: &'a str,
    state: &'a str,
    uptime_ms: u64,
    /// The number of ranges that it leads.
    leads: usize,
    replicas: usize,
    /// Absent if it runs an earlier release.
    sizes: Option<Sizes>,
}

/// Sizes of a node, bytes.
#[derive(Debug, Serialize)]
struct Sizes {
    free: u64,
    used: u64,
    /// Compaction debt.
    debt: u64,
    /// The largest replication lag among the ranges that it leads.
    lag: u64,
}

#[derive(Debug, Serialize)]
struct Keyspace<'a> {
    name: &'a str,
    kind: &'static str,
    ranges: u32,
    /// The number of ranges into which it is being split; absent once that is reached.
    ranges_requested: Option<u32>,
    /// never, manual or auto.
    splits: &'static str,
    /// The size above which a range splits automatically.
    range_bytes: u64,
    replicas: u32,
    history: String,
    quota_bytes: u64,
    /// Whether it rejects all clients, for example during a restore.
    suspended: bool,
    /// The size of one copy, with its history; absent if that of a range is unknown.
    stored_bytes: Option<u64>,
    /// Absent until two samples were taken.
    traffic: Option<KeyspaceTraffic>,
}

/// A tenant (a keyspace with its own CA), with its connections to the node that serves the page.
#[derive(Debug, Serialize)]
struct Tenant<'a> {
    name: &'a str,
    connections: usize,
    connections_max: usize,
    refused: u64,
    expires_at_s: u64,
}

/// A backup schedule.
#[derive(Debug, Serialize)]
struct Schedule<'a> {
    name: &'a str,
    /// 0 if no backup is expected.
    interval_ms: u64,
    late: bool,
    /// The process that runs it; empty if there is none.
    runner: &'a str,
    /// Absent before the first success.
    last: Option<Backup<'a>>,
}

#[derive(Debug, Serialize)]
struct Backup<'a> {
    name: &'a str,
    age_ms: u64,
    bytes: u64,
    full: bool,
}

impl<'a> Overview<'a> {
    pub fn of(snapshot: &'a Snapshot, may_write: bool) -> Self {
        let map = &snapshot.map;
        let moves = snapshot.moves();
        let standings = moves.iter().flat_map(|moves| &moves.nodes);
        let standings = standings.filter(|one| one.state != "active");
        let standings: BTreeMap<u64, &str> =
            standings.map(|one| (one.node_id, one.state.as_str())).collect();
        let node = |node: &'a NodeDescriptor| {
            Node::of(snapshot, node, standings.get(&node.id.0).copied().unwrap_or_default())
        };
        let sizes = range_sizes(snapshot);
        let keyspace = |keyspace| Keyspace::of(snapshot, keyspace, &sizes);
        Self {
            node: snapshot.own.0,
            cluster: map.cluster.to_string(),
            write: may_write,
            health: Health::of(&snapshot.assessment),
            traffic: snapshot.traffic.as_ref(),
            loads: snapshot.traffic.as_ref().map(|traffic| &traffic.loads),
            moves: moves.map_or(0, |moves| moves.moves.len()),
            splits: moves.map_or(0, |moves| moves.splits.len()),
            nodes: map.nodes.values().map(node).collect(),
            latencies: Latencies::of(&snapshot.reports),
            keyspaces: map.keyspaces.values().map(keyspace).collect(),
            tenants: snapshot.tenants.iter().map(Tenant::of).collect(),
            backups: snapshot.assessment.backups.iter().map(Schedule::of).collect(),
        }
    }
}

impl<'a> Node<'a> {
    fn of(snapshot: &'a Snapshot, node: &'a NodeDescriptor, standing: &'a str) -> Self {
        let report = snapshot.reports.get(&node.id).map(|report| report.status.as_ref());
        let traffic = snapshot.traffic.as_ref();
        let leads = snapshot.assessment.led_by(node.id);
        Self {
            id: node.id.0,
            zone: &node.zone,
            client: &node.client_address,
            http: &node.http_address,
            standing,
            requests_per_s: traffic.and_then(|traffic| traffic.nodes.get(&node.id).copied()),
            silence: report.and_then(Result::err).map(String::as_str),
            status: report.and_then(Result::ok).map(|status| Status::of(status, leads)),
        }
    }
}

impl<'a> Status<'a> {
    fn of(status: &'a StatusResponse, leads: usize) -> Self {
        let is_unready = status.state == "serving" && !holdfast_health::is_ready(status);
        Self {
            version: &status.version,
            state: if is_unready { "unready" } else { &status.state },
            uptime_ms: status.uptime_ms,
            leads,
            replicas: status.replicas.len(),
            sizes: status.figures.as_ref().map(Sizes::of),
        }
    }
}

impl Sizes {
    fn of(figures: &NodeFigures) -> Self {
        Self {
            free: figures.free_bytes,
            used: figures.used_bytes,
            debt: figures.compaction_debt_bytes,
            lag: figures.lag_bytes,
        }
    }
}

impl<'a> Keyspace<'a> {
    fn of(
        snapshot: &Snapshot,
        keyspace: &'a KeyspaceDescriptor,
        sizes: &BTreeMap<u64, u64>,
    ) -> Self {
        let ranges = snapshot.map.ranges_of(&keyspace.name).unwrap_or_default();
        let traffic = snapshot.traffic.as_ref().map(|all| all.keyspaces.get(&keyspace.name));
        Self {
            name: &keyspace.name,
            kind: match keyspace.kind {
                KeyspaceKind::Native => "native",
                KeyspaceKind::Etcd => "etcd",
            },
            ranges: keyspace.ranges,
            ranges_requested: Some(keyspace.ranges_requested)
                .filter(|requested| keyspace.splits.may_split() && *requested > keyspace.ranges),
            splits: keyspace.splits.name(),
            range_bytes: match keyspace.range_bytes {
                0 => RANGE_BYTES_DEFAULT,
                bytes => bytes,
            },
            replicas: keyspace.replication_factor,
            history: match keyspace.history {
                History::Latest => "latest".to_owned(),
                History::Duration(time) => span(time),
                History::Revisions(count) => format!("{count} revisions"),
                History::Manual => "manual".to_owned(),
            },
            quota_bytes: keyspace.quota_bytes,
            suspended: keyspace.suspended,
            stored_bytes: ranges.iter().map(|range| sizes.get(&range.id.0)).sum(),
            traffic: traffic.map(|own| own.copied().unwrap_or_default()),
        }
    }
}

impl<'a> Tenant<'a> {
    fn of(usage: &'a TenantUsage) -> Self {
        let TenantUsage { connections, connections_max, refused, expires_at_s, .. } = *usage;
        Self { name: &usage.name, connections, connections_max, refused, expires_at_s }
    }
}

impl<'a> Schedule<'a> {
    fn of(schedule: &'a BackupSchedule) -> Self {
        Self {
            name: &schedule.name,
            interval_ms: schedule.interval_ms,
            late: schedule.late,
            runner: &schedule.runner,
            last: schedule.last.as_ref().map(|last| Backup {
                name: &last.backup,
                age_ms: schedule.age_ms,
                bytes: last.bytes,
                full: last.full,
            }),
        }
    }
}

/// Returns the size of the largest replica of each range.
fn range_sizes(snapshot: &Snapshot) -> BTreeMap<u64, u64> {
    let statuses = snapshot.reports.values().flat_map(|report| &report.status);
    let mut sizes = BTreeMap::new();
    for replica in statuses.flat_map(|status| &status.replicas) {
        let size = sizes.entry(replica.range_id).or_insert(0);
        *size = replica.data_bytes.max(*size);
    }
    sizes
}

/// Describes a time in the largest unit of which it is a multiple.
fn span(time: Duration) -> String {
    match time.as_secs() {
        seconds if seconds >= 3_600 && seconds % 3_600 == 0 => format!("{} h", seconds / 3_600),
        seconds if seconds >= 60 && seconds % 60 == 0 => format!("{} min", seconds / 60),
        0 => format!("{} ms", time.as_millis()),
        seconds => format!("{seconds} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_told_in_their_largest_whole_unit() {
        let told = |ms| span(Duration::from_millis(ms));
        let cases = [(600_000, "10 min"), (7_200_000, "2 h"), (90_000, "90 s"), (500, "500 ms")];
        for (ms, text) in cases {
            assert_eq!(told(ms), text);
        }
    }
}

//! The JSON document of the console's hash ring and list of ranges: the replicas, leader and
//! request rates of each range, and the moves and splits in progress. Field names are those that
//! the page's script reads.
//!
//! A *range* is a shard that owns one arc of the ring of key hashes. [`Snapshot`] has the latest
//! reports of all nodes.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_health::RangeHealth;
use holdfast_model::{ClusterMap, NodeId, RangeDescriptor, RangeId, ReplicaRole, SYSTEM_KEYSPACE};
use holdfast_wire::v1::{Move, ReplicaStatus, Split};
use serde::Serialize;

use super::Snapshot;
use super::heat::{Heat, Row};

/// The whole document.
#[derive(Debug, Serialize)]
pub(crate) struct Ranges<'a> {
    /// Whether the page may offer changes.
    write: bool,
    nodes: Vec<Node<'a>>,
    /// By keyspace and position on the ring.
    ranges: Vec<Range<'a>>,
    moves: Vec<Moving<'a>>,
    splits: Vec<Splitting<'a>>,
    /// The request rates of the last hour by range, if the page has requested them.
    #[serde(skip_serializing_if = "Option::is_none")]
    heat: Option<BTreeMap<u64, Row>>,
}

#[derive(Debug, Serialize)]
struct Node<'a> {
    id: u64,
    zone: &'a str,
    /// Whether the node responds.
    answers: bool,
}

#[derive(Debug, Serialize)]
struct Range<'a> {
    id: u64,
    keyspace: &'a str,
    /// First position on the ring, 16 hexadecimal digits.
    start: String,
    /// First position after it; zeros = the top of the ring.
    end: String,
    /// Absent if no responding node leads it.
    leader: Option<u64>,
    replicas: Vec<Replica>,
    /// Size of one replica.
    bytes: u64,
    reads_per_s: u64,
    writes_per_s: u64,
    /// Size of the files that its leader has yet to rewrite after a split.
    foreign_bytes: u64,
    /// The reason why it waits to move or split.
    waits: Option<String>,
}

#[derive(Debug, Serialize)]
struct Replica {
    node: u64,
    voter: bool,
    /// Whether it lacks log entries, or is a voter that does not acknowledge writes.
    behind: bool,
}

/// A change of the replicas of a range that is in progress.
#[derive(Debug, Serialize)]
struct Moving<'a> {
    range: u64,
    add: Vec<u64>,
    remove: Vec<u64>,
    cause: &'a str,
    since_ms: u64,
    sent_bytes: u64,
    total_bytes: u64,
}

/// A split that is requested or in progress.
#[derive(Debug, Serialize)]
struct Splitting<'a> {
    range: u64,
    /// The range that takes the upper half; absent until the split has begun.
    child: Option<u64>,
    cause: &'a str,
    since_ms: u64,
}

/// The reports of the nodes about ranges, by range.
struct Reports<'a> {
    health: &'a BTreeMap<RangeId, RangeHealth>,
    /// The report of each leader.
    led: BTreeMap<RangeId, &'a ReplicaStatus>,
    /// Reads and writes per second.
    calls: BTreeMap<u64, (u64, u64)>,
    /// The reason why each range waits to move or split.
    waits: BTreeMap<u64, String>,
}

impl<'a> Ranges<'a> {
    /// Describes `snapshot`, with the request rates of the last hour if `heat` is given.
    pub fn of(snapshot: &'a Snapshot, may_write: bool, heat: Option<&Heat>) -> Self {
        let map = &snapshot.map;
        let reports = Reports::of(snapshot);
        let names: BTreeMap<_, _> =
            map.keyspaces.values().map(|keyspace| (keyspace.id, keyspace.name.as_str())).collect();
        let mut ranges: Vec<&RangeDescriptor> = map.ranges.values().collect();
        ranges.sort_by_key(|range| (range.keyspace, range.span.start));
        let name = |range: &RangeDescriptor| {
            names.get(&range.keyspace).copied().unwrap_or(SYSTEM_KEYSPACE)
        };
        let node = |id: &NodeId| {
            let report = snapshot.reports.get(id);
            report.is_some_and(|report| report.status.is_ok())
        };
        let nodes = map.nodes.values();
        let nodes = nodes.map(|n| Node { id: n.id.0, zone: &n.zone, answers: node(&n.id) });
        Self {
            write: may_write,
            nodes: nodes.collect(),
            ranges: ranges.into_iter().map(|range| reports.range(range, name(range))).collect(),
            moves: moves(snapshot, map),
            splits: splits(snapshot, map),
            heat: heat.map(|heat| heat.rows(snapshot.taken_at)),
        }
    }
}

impl<'a> Reports<'a> {
    fn of(snapshot: &'a Snapshot) -> Self {
        let health = &snapshot.assessment.ranges;
        let mut led = BTreeMap::new();
        let mut calls: BTreeMap<u64, (u64, u64)> = BTreeMap::new();
        for (id, report) in &snapshot.reports {
            for replica in report.status.iter().flat_map(|status| &status.replicas) {
                let range = RangeId(replica.range_id);
                if health.get(&range).is_some_and(|one| one.leader == Some(*id)) {
                    led.insert(range, replica);
                }
            }
            for range in report.calls.iter().flat_map(|calls| &calls.ranges) {
                let (reads, writes) = calls.entry(range.range_id).or_default();
                *reads += range.calls_per_s.saturating_sub(range.writes_per_s);
                *writes += range.writes_per_s;
            }
        }
        let waits = holdfast_health::waits(snapshot.reports.values().flat_map(|one| &one.status));
        Self { health, led, calls, waits }
    }

    fn range(&self, range: &RangeDescriptor, keyspace: &'a str) -> Range<'a> {
        let leader = self.led.get(&range.id);
        let behind = leader.iter().flat_map(|leader| &leader.behind_node_ids);
        let margin = self.health.get(&range.id).and_then(|health| health.margin.as_ref());
        let absent = margin.into_iter().flat_map(|margin| &margin.absent).map(|node| node.0);
        let behind: BTreeSet<u64> = behind.copied().chain(absent).collect();
        let replicas = range.replicas.iter().map(|replica| Replica {
            node: replica.node.0,
            voter: replica.role == ReplicaRole::Voter,
            behind: behind.contains(&replica.node.0),
        });
        let (reads_per_s, writes_per_s) = self.calls.get(&range.id.0).copied().unwrap_or_default();
        Range {
            id: range.id.0,
            keyspace,
            start: format!("{:016x}", range.span.start),
            end: format!("{:016x}", range.span.end),
            leader: self.health.get(&range.id).and_then(|one| one.leader).map(|node| node.0),
            replicas: replicas.collect(),
            bytes: leader.map_or(0, |leader| leader.data_bytes),
            reads_per_s,
            writes_per_s,
            foreign_bytes: leader.map_or(0, |leader| leader.foreign_bytes),
            waits: self.waits.get(&range.id.0).cloned(),
        }
    }
}

/// Returns the moves that this node knows, with the progress that the leaders of their ranges
/// report.
fn moves<'a>(snapshot: &'a Snapshot, map: &ClusterMap) -> Vec<Moving<'a>> {
    let known = snapshot.reports.values().flat_map(|report| &report.moves);
    let progress = known.flat_map(|moves| &moves.moves);
    let progress: BTreeMap<u64, _> =
        progress.filter_map(|one| Some((one.range_id, one.snapshot.as_ref()?))).collect();
    let moving = |one: &'a Move| {
        let sent = progress.get(&one.range_id);
        Moving {
            range: one.range_id,
            add: one.add.iter().map(|replica| replica.node_id).collect(),
            remove: one.remove.iter().map(|replica| replica.node_id).collect(),
            cause: &one.cause,
            since_ms: one.since_ms,
            sent_bytes: sent.map_or(0, |sent| sent.sent_bytes),
            total_bytes: sent.map_or(0, |sent| sent.total_bytes),
        }
    };
    let own = snapshot.moves().into_iter().flat_map(|moves| &moves.moves);
    own.filter(|one| map.ranges.contains_key(&RangeId(one.range_id))).map(moving).collect()
}

/// Returns the splits that this node knows, unless `map` already shows their result.
fn splits<'a>(snapshot: &'a Snapshot, map: &ClusterMap) -> Vec<Splitting<'a>> {
    let is_open = |one: &&Split| {
        map.ranges.get(&RangeId(one.range_id)).is_some_and(|range| range.epoch.0 <= one.epoch)
    };
    let splitting = |one: &'a Split| Splitting {
        range: one.range_id,
        child: Some(one.child_range_id).filter(|child| *child != 0),
        cause: &one.cause,
        since_ms: one.since_ms,
    };
    let own = snapshot.moves().into_iter().flat_map(|moves| &moves.splits);
    own.filter(is_open).map(splitting).collect()
}

//! Plans the initial ranges of a new cluster or keyspace, and the nodes that they start on.
//!
//! The plan also chooses the *first leader* of each range, which bootstraps its Raft group.
//!
//! A keyspace is a named collection of keys. It is divided into ranges (shards), each of which owns
//! a *span* of key hashes. Range 0 stores the cluster's metadata. A `Placement` lists the nodes of
//! each range, the preferred leader first. `Ring` computes one by consistent hashing. The *homes*
//! of a new range are the nodes chosen for its replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::buggify::{self, Variant};
use holdfast_gateway::api::ApiError;
use holdfast_model::limits::RANGES_PER_KEYSPACE_DEFAULT;
use holdfast_model::{
    DEFAULT_KEYSPACE, ETCD_KEYSPACE, History, KeyspaceId, NodeId, RangeId, ReplicaId, Span, Splits,
};
use holdfast_placement::{ClusterView, Node, NodeState, initial_nodes};
use holdfast_ring::{Keyspaces, Placement, Ring, RingNode, leaders_by_keyspace};
use holdfast_wire::system::v1::ReplicaDescriptor;
use holdfast_wire::v1;

use crate::system_range::layout::{REPLICA_ID_MIN, system_keyspace};

/// Replication factor if none is given.
pub(crate) const REPLICATION_FACTOR_DEFAULT: u32 = 3;
/// Replicas of range 0 in a cluster of five nodes and more, if its zones allow them.
const SYSTEM_REPLICAS_MAX: u32 = 5;
/// Time for which a node must be unreachable to count as dead. A restart takes less.
const DEAD_AFTER: Duration = Duration::from_secs(300);

/// The initial keyspaces and ranges of a cluster.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct InitialRanges {
    pub(crate) keyspaces: Vec<v1::Keyspace>,
    /// `leader_node_id` is the first leader.
    pub(crate) ranges: Vec<v1::Range>,
}

/// The next ids to allocate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NextIds {
    pub(crate) range: u64,
    pub(crate) replica: u64,
}

fn ring(nodes: &[v1::Node]) -> Ring {
    let node = |n: &v1::Node| RingNode {
        id: NodeId(n.id),
        zone: n.zone.clone(),
        weight_milli: n.weight_milli,
    };
    Ring::new(&nodes.iter().map(node).collect::<Vec<_>>())
}

/// Returns those of `nodes` that new ranges with `replicas` replicas are placed on. It includes
/// dead nodes only if the others cannot hold all replicas, and then those that responded last.
/// `downtime` returns for how long a node has been unreachable.
///
/// # Errors
/// [`ApiError::FailedPrecondition`]: no node takes replicas.
pub(crate) fn hosts(
    nodes: Vec<v1::Node>,
    replicas: u32,
    downtime: impl Fn(NodeId) -> Duration,
) -> Result<Vec<v1::Node>, ApiError> {
    let downtime = |node: &v1::Node| downtime(NodeId(node.id));
    let with_weight = nodes.into_iter().filter(|node| node.weight_milli > 0);
    let (mut hosts, mut dead): (Vec<_>, Vec<_>) =
        with_weight.partition(|node| downtime(node) < DEAD_AFTER);
    dead.sort_by_key(downtime);
    let missing = (replicas as usize).saturating_sub(hosts.len());
    hosts.extend(dead.into_iter().take(missing));
    if hosts.is_empty() {
        let text = "no node can accept replicas: node.weight is 0 on every node";
        return Err(ApiError::FailedPrecondition(text.into()));
    }
    Ok(hosts)
}

/// Plans the ranges of `keyspace`: places them on `nodes` beside `existing` and takes ids from
/// `next`. Leaders are chosen among `healthy`, so that all nodes together lead evenly.
pub(crate) fn ranges(
    keyspace: &v1::Keyspace,
    nodes: &[v1::Node],
    existing: &Placement,
    healthy: &BTreeSet<NodeId>,
    next: &mut NextIds,
) -> Vec<v1::Range> {
    // Ranges are placed in the order of their ids, so the placement of older ones does not change.
    let mut wanted: Vec<(RangeId, u32)> = existing
        .iter()
        .map(|(id, nodes)| (*id, u32::try_from(nodes.len()).unwrap_or(u32::MAX)))
        .collect();
    let new = next_ranges(keyspace, *next).into_iter();
    wanted.extend(new.map(|id| (id, keyspace.replication_factor)));
    let initial_nodes = ring(nodes).place(&wanted).split_off(&RangeId(next.range));
    ranges_at(keyspace, &initial_nodes, existing, &Keyspaces::new(), healthy, next)
}

/// Returns the ids that the ranges of a new keyspace will take.
pub(crate) fn next_ranges(keyspace: &v1::Keyspace, next: NextIds) -> Vec<RangeId> {
    (next.range..).take(keyspace.ranges as usize).map(RangeId).collect()
}

/// Plans the ranges of `keyspace` as [`ranges`] does, with their nodes given in `initial_nodes`.
/// Leaders are also balanced within each keyspace; `keyspaces` maps each range to its keyspace.
pub(crate) fn ranges_at(
    keyspace: &v1::Keyspace,
    initial_nodes: &Placement,
    existing: &Placement,
    keyspaces: &Keyspaces,
    healthy: &BTreeSet<NodeId>,
    next: &mut NextIds,
) -> Vec<v1::Range> {
    let mut all = existing.clone();
    all.extend(initial_nodes.iter().map(|(id, nodes)| (*id, nodes.clone())));
    let leaders = leaders_by_keyspace(&all, keyspaces, healthy);
    let ids = next_ranges(keyspace, *next);
    next.range += ids.len() as u64;
    let mut ranges = Vec::new();
    for (id, span) in ids.into_iter().zip(Span::split_ring(keyspace.ranges)) {
        let nodes = initial_nodes.get(&id).map(Vec::as_slice).unwrap_or_default();
        let first_leader = leaders.get(&id).or(nodes.first()).copied().unwrap_or_default();
        ranges.push(range(keyspace, id, span, nodes, first_leader, next));
    }
    ranges
}

fn range(
    keyspace: &v1::Keyspace,
    id: RangeId,
    span: Span,
    nodes: &[NodeId],
    first_leader: NodeId,
    next: &mut NextIds,
) -> v1::Range {
    // `nodes` has the preferred leader first. Ascending replica ids preserve that order in sets
    // that are sorted by id, where leader balancing reads it.
    let replicas = (next.replica..)
        .zip(nodes)
        .map(|(id, node)| v1::Replica { id, node_id: node.0, voter: true })
        .collect::<Vec<_>>();
    next.replica += replicas.len() as u64;
    v1::Range {
        id: id.0,
        keyspace_id: keyspace.id,
        start: span.start,
        end: span.end,
        epoch: 1,
        membership_term: 0,
        membership_index: 0,
        replicas,
        leader_node_id: first_leader.0,
        child: None,
    }
}

/// Plans the initial keyspaces and ranges of a cluster of `nodes`, which have their ids already.
/// `splits` is the setting of the default keyspace.
pub(crate) fn initial_ranges(
    nodes: &[v1::Node],
    replication_factor: u32,
    splits: Splits,
) -> (InitialRanges, NextIds) {
    let count = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
    let keyspace = |id: u64, name: &str, ranges: u32, history: History| v1::Keyspace {
        id: KeyspaceId(id).0,
        name: name.into(),
        ranges,
        replication_factor: replication_factor.min(count),
        history: Some(history.into()),
        compaction: v1::Compaction::Leveled.into(),
        kind: v1::KeyspaceKind::Native.into(),
        ..v1::Keyspace::default()
    };
    let system_replicas = if count >= SYSTEM_REPLICAS_MAX && empty(nodes).may_grow(3, 5) {
        SYSTEM_REPLICAS_MAX
    } else {
        REPLICATION_FACTOR_DEFAULT.min(count)
    };
    let is_small = splits.may_split() || buggify::is_chosen(Variant::SmallDefaultKeyspace);
    let default_ranges = if is_small { 1 } else { RANGES_PER_KEYSPACE_DEFAULT };
    let keyspaces = vec![
        system_keyspace(system_replicas),
        v1::Keyspace {
            splits: if splits.may_split() { v1::Splits::from(splits).into() } else { 0 },
            ..keyspace(1, DEFAULT_KEYSPACE, default_ranges, History::default())
        },
        v1::Keyspace {
            kind: v1::KeyspaceKind::Etcd.into(),
            ..keyspace(2, ETCD_KEYSPACE, 1, History::Manual)
        },
    ];
    let healthy = nodes.iter().map(|n| NodeId(n.id)).collect();
    let mut next = NextIds { range: 0, replica: REPLICA_ID_MIN };
    let replicas =
        |k: &v1::Keyspace| vec![k.replication_factor as usize; k.ranges as usize].into_iter();
    let wanted = (0..).map(RangeId).zip(keyspaces.iter().flat_map(replicas));
    let initial_nodes = initial_nodes(&empty(nodes), &wanted.collect::<Vec<_>>());
    let ids = keyspaces.iter().flat_map(|k| vec![KeyspaceId(k.id); k.ranges as usize]);
    let ids = (0..).map(RangeId).zip(ids).collect();
    let mut all = Vec::new();
    for keyspace in &keyspaces {
        all.extend(ranges_at(
            keyspace,
            &initial_nodes,
            &Placement::new(),
            &ids,
            &healthy,
            &mut next,
        ));
    }
    (InitialRanges { keyspaces, ranges: all }, next)
}

/// Returns the view of a cluster of `nodes`, all reachable, without ranges.
fn empty(nodes: &[v1::Node]) -> ClusterView {
    let node = |node: &v1::Node| Node {
        state: NodeState::Active,
        has_joined: false,
        zone: node.zone.clone(),
        weight_milli: node.weight_milli,
        weight_changed_at: None,
        maintained_until: None,
        unreachable_for: Duration::ZERO,
        is_heard_by_others: true,
        stalled_for: Duration::ZERO,
        predecessor: None,
        room_bytes: u64::MAX,
    };
    ClusterView {
        nodes: nodes.iter().map(|described| (NodeId(described.id), node(described))).collect(),
        ranges: BTreeMap::new(),
        unbootstrapped: Vec::new(),
        next_replica: ReplicaId(REPLICA_ID_MIN),
        dead_after: DEAD_AFTER,
        now: Duration::ZERO,
    }
}

/// Groups the replicas of `ranges` by the node that will host them.
pub(crate) fn by_node(ranges: &[v1::Range]) -> BTreeMap<NodeId, Vec<(&v1::Range, u64)>> {
    let mut nodes: BTreeMap<NodeId, Vec<(&v1::Range, u64)>> = BTreeMap::new();
    for range in ranges {
        for replica in &range.replicas {
            nodes.entry(NodeId(replica.node_id)).or_default().push((range, replica.id));
        }
    }
    nodes
}

/// Returns the descriptors of `node`'s replicas of `ranges`, whose leader hints name the first
/// leaders.
pub(crate) fn descriptors(
    cluster: &Bytes,
    keyspaces: &[v1::Keyspace],
    ranges: &[v1::Range],
    node: NodeId,
) -> Vec<ReplicaDescriptor> {
    let mine = by_node(ranges).remove(&node).unwrap_or_default();
    mine.into_iter()
        .map(|(range, replica)| {
            let keyspace = keyspaces.iter().find(|k| k.id == range.keyspace_id);
            ReplicaDescriptor {
                cluster_id: cluster.clone(),
                range: Some(range.clone()),
                replica_id: replica,
                node_id: node.0,
                history: keyspace.and_then(|k| k.history),
                compaction: keyspace.map_or(0, |k| k.compaction),
                keyspace: keyspace.map(|k| k.name.clone()).unwrap_or_default(),
                founder: range.leader_node_id == node.0,
                parent_range_id: 0,
                parent_replica_id: 0,
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(count: u64) -> Vec<v1::Node> {
        (1..=count).map(|id| v1::Node { id, weight_milli: 1000, ..v1::Node::default() }).collect()
    }

    /// Returns a range's nodes, most preferred first.
    fn placement_of(range: &v1::Range) -> (RangeId, Vec<NodeId>) {
        let mut replicas: Vec<_> =
            range.replicas.iter().map(|r| (r.id, NodeId(r.node_id))).collect();
        replicas.sort_unstable();
        (RangeId(range.id), replicas.into_iter().map(|(_, node)| node).collect())
    }

    fn led_by(ranges: &[v1::Range]) -> BTreeMap<u64, usize> {
        let mut led = BTreeMap::new();
        for range in ranges {
            *led.entry(range.leader_node_id).or_insert(0) += 1;
        }
        led
    }

    #[test]
    fn default_keyspace_that_may_split_starts_with_one_range() {
        let (initial, _) = initial_ranges(&nodes(3), 3, Splits::Auto);
        let settings = initial.keyspaces.iter().map(|one| (one.ranges, one.splits().into()));
        let expected = [(1, Splits::Never), (1, Splits::Auto), (1, Splits::Never)];
        assert_eq!(settings.collect::<Vec<(u32, Splits)>>(), expected);
        assert_eq!(initial.ranges.len(), 3);
    }

    #[test]
    fn a_cluster_begins_with_range_0_eight_default_ranges_and_one_for_etcd() {
        let (initial, next) = initial_ranges(&nodes(3), 3, Splits::Never);
        let ids: Vec<_> = initial.ranges.iter().map(|r| (r.id, r.keyspace_id)).collect();
        assert_eq!(ids.len(), 10);
        assert_eq!((ids[0], ids[1], ids[8], ids[9]), ((0, 0), (1, 1), (8, 1), (9, 2)));
        assert_eq!(next, NextIds { range: 10, replica: 1030 });
        assert!(initial.ranges.iter().all(|r| r.replicas.len() == 3));
        let led = led_by(&initial.ranges);
        assert!(led.values().all(|n| (3..=4).contains(n)), "{led:?}");
    }

    #[test]
    fn replica_ids_are_unique_and_start_at_1000() {
        let (initial, _) = initial_ranges(&nodes(7), 3, Splits::Never);
        let ids: Vec<_> =
            initial.ranges.iter().flat_map(|r| r.replicas.iter().map(|r| r.id)).collect();
        assert_eq!(ids.iter().min(), Some(&1000));
        assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), ids.len());
        assert_eq!(initial.ranges[0].replicas.len(), 5, "range 0 has five replicas on 7 nodes");
    }

    #[test]
    fn dead_nodes_get_new_replicas_only_if_the_others_are_too_few() {
        let downtime =
            |node: NodeId| Duration::from_secs([0, 299, 900, 600, 0][node.0 as usize - 1]);
        let chosen = |replicas| {
            let hosts = hosts(nodes(5), replicas, downtime).unwrap().into_iter();
            hosts.map(|node| node.id).collect::<Vec<_>>()
        };
        assert_eq!(chosen(3), [1, 2, 5]);
        assert_eq!(chosen(4), [1, 2, 5, 4]);
        assert_eq!(chosen(9), [1, 2, 5, 4, 3]);
    }

    #[test]
    fn ranges_are_refused_if_every_node_has_weight_0() {
        let with_weights = |weights: [u32; 2]| {
            let nodes = nodes(2).into_iter().zip(weights);
            let nodes = nodes.map(|(node, weight_milli)| v1::Node { weight_milli, ..node });
            hosts(nodes.collect(), 2, |_| Duration::ZERO)
        };
        assert_eq!(with_weights([0, 500]).map(|hosts| hosts.len()), Ok(1));
        let refused = with_weights([0, 0]).unwrap_err().to_string();
        assert!(refused.contains("node.weight"), "{refused}");
    }

    #[test]
    fn a_cluster_begins_with_even_loads() {
        for count in [2, 4, 5, 7] {
            let (initial, _) = initial_ranges(&nodes(count), 3, Splits::Never);
            let held = by_node(&initial.ranges).into_values().map(|replicas| replicas.len());
            let held: Vec<_> = held.collect();
            let (least, most) = (held.iter().min().unwrap(), held.iter().max().unwrap());
            assert!(held.len() as u64 == count && most - least <= 1, "{held:?}");
            let voters = count.min(3) as usize;
            assert!(initial.ranges.iter().all(|range| range.replicas.len() >= voters));
        }
    }

    #[test]
    fn one_node_alone_has_one_replica_of_everything() {
        let (initial, _) = initial_ranges(&nodes(1), 3, Splits::Never);
        assert!(initial.ranges.iter().all(|r| r.replicas.len() == 1));
        assert!(initial.keyspaces.iter().all(|k| k.replication_factor == 1));
    }

    #[test]
    fn ranges_of_a_keyspace_partition_the_ring_and_are_led_by_healthy_nodes_only() {
        let (start, mut next) = initial_ranges(&nodes(3), 3, Splits::Never);
        let existing: Placement = start.ranges.iter().map(placement_of).collect();
        let keyspace = v1::Keyspace { id: 3, ranges: 64, ..system_keyspace(3) };
        let healthy = BTreeSet::from([NodeId(1), NodeId(3)]);
        let new = ranges(&keyspace, &nodes(3), &existing, &healthy, &mut next);
        assert_eq!(new.len(), 64);
        assert_eq!((new[0].start, new[63].end, new[0].id), (0, 0, 10));
        for pair in new.windows(2) {
            assert_eq!(pair[0].end, pair[1].start);
        }
        assert_eq!(led_by(&new).keys().copied().collect::<Vec<_>>(), [1, 3]);
        assert_eq!(by_node(&new).len(), 3);
    }
}

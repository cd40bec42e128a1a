//! Conversions between the records of the system range (range 0) and the types of `placement`.
//!
//! An absent field means what was true before the field existed: a node is active, a replica was
//! there when its range began, and one that is marked as removed belonged to a dropped keyspace.
//!
//! A replica's `planned_on` and `removed_at` are log indexes of Raft memberships of its range. The
//! replica may be added only while the membership `planned_on` is current. `removed_at` is a
//! membership without it, which proves that it has left.
//!
//! A *range* is a shard, and range 0 stores the cluster's metadata. `placement` is the crate that
//! decides where replicas live. A *move* adds and removes replicas of one range, and `RangeRecords`
//! is a range's planned move with the records of its replicas. The `Cause` of a move is a damaged
//! replica, a lost or draining node, too few (`Missing`) or too many (`Surplus`) replicas, an
//! uneven spread over zones, or load (`Balance`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId, millis};
use holdfast_placement::{
    Cause, Membership, NodeState, PlannedMove, RangeRecords, ReplicaRecord, Traffic,
};
use holdfast_wire::system::v1 as system;
use holdfast_wire::system::v1::{move_record, node_record, replica_record, traffic_record};
use holdfast_wire::v1;

use super::layout;

/// The removal index of the replicas of a dropped keyspace, which is after every membership.
const REMOVED_BY_DROP: LogIndex = LogIndex(u64::MAX);

pub(crate) fn node_state(record: &system::NodeRecord) -> NodeState {
    match record.state() {
        node_record::State::Unspecified | node_record::State::Active => NodeState::Active,
        node_record::State::Joining => NodeState::Joining,
        node_record::State::Draining => NodeState::Draining,
        node_record::State::Removed => NodeState::Removed,
    }
}

pub(crate) fn replica(record: &system::ReplicaRecord) -> ReplicaRecord {
    let removed_at = record.removed_at.map_or(REMOVED_BY_DROP, LogIndex);
    ReplicaRecord {
        range: RangeId(record.range_id),
        node: NodeId(record.node_id),
        planned_on: record.planned_on.map(LogIndex),
        removed_at: layout::is_removed(record).then_some(removed_at),
    }
}

pub(crate) fn replica_record(replica: &ReplicaRecord) -> system::ReplicaRecord {
    let state = match replica.removed_at {
        Some(_) => replica_record::State::Removed,
        None => replica_record::State::Active,
    };
    system::ReplicaRecord {
        range_id: replica.range.0,
        node_id: replica.node.0,
        state: state.into(),
        planned_on: replica.planned_on.map(|index| index.0),
        removed_at: replica
            .removed_at
            .filter(|index| *index != REMOVED_BY_DROP)
            .map(|index| index.0),
        // The caller sets this if an operator has requested the move that adds the replica.
        is_pinned: false,
    }
}

/// Returns the request rates of the ranges, summed over `parts`, with each node's number of
/// reactors (the threads that run replicas).
pub(crate) fn traffic(parts: &[&system::TrafficRecord]) -> Traffic {
    let mut traffic = Traffic::default();
    for part in parts {
        traffic.reactors.extend(part.nodes.iter().map(|node| (NodeId(node.id), node.reactors)));
        for range in &part.ranges {
            let rate = traffic.rates.entry(RangeId(range.id)).or_default();
            *rate = rate.saturating_add(range.requests_per_s);
        }
    }
    traffic
}

pub(crate) fn traffic_record(traffic: &Traffic) -> system::TrafficRecord {
    use traffic_record::{Node, Range};
    let ranges = traffic.rates.iter().map(|(id, rate)| Range { id: id.0, requests_per_s: *rate });
    let nodes = traffic.reactors.iter().map(|(id, count)| Node { id: id.0, reactors: *count });
    system::TrafficRecord { ranges: ranges.collect(), nodes: nodes.collect() }
}

pub(crate) fn planned_move(record: &system::MoveRecord) -> PlannedMove {
    use move_record::Cause as Recorded;
    PlannedMove {
        add: record.add.iter().map(|r| (ReplicaId(r.id), NodeId(r.node_id))).collect(),
        remove: record.remove_replica_ids.iter().copied().map(ReplicaId).collect(),
        planned_on: LogIndex(record.planned_on),
        cause: match record.cause() {
            Recorded::Damaged => Cause::Damaged,
            Recorded::Lost => Cause::Lost,
            Recorded::Drain => Cause::Drain,
            Recorded::Missing => Cause::Missing,
            Recorded::Zones => Cause::Zones,
            Recorded::Surplus => Cause::Surplus,
            Recorded::Unspecified | Recorded::Balance => Cause::Balance,
        },
        since: Duration::from_millis(record.since_ms),
    }
}

pub(crate) fn move_record(planned_move: &PlannedMove) -> system::MoveRecord {
    use move_record::Cause as Recorded;
    let replica =
        |(id, node): (&ReplicaId, &NodeId)| v1::Replica { id: id.0, node_id: node.0, voter: false };
    let cause = match planned_move.cause {
        Cause::Damaged => Recorded::Damaged,
        Cause::Lost => Recorded::Lost,
        Cause::Drain => Recorded::Drain,
        Cause::Missing => Recorded::Missing,
        Cause::Zones => Recorded::Zones,
        Cause::Surplus => Recorded::Surplus,
        Cause::Balance => Recorded::Balance,
    };
    system::MoveRecord {
        add: planned_move.add.iter().map(replica).collect(),
        remove_replica_ids: planned_move.remove.iter().map(|id| id.0).collect(),
        planned_on: planned_move.planned_on.0,
        cause: cause.into(),
        since_ms: millis(planned_move.since),
    }
}

/// Returns the members of a range as its leader published them.
pub(crate) fn membership(range: &v1::Range) -> Membership {
    let voters: BTreeSet<_> =
        range.replicas.iter().filter(|r| r.voter).map(|r| ReplicaId(r.id)).collect();
    Membership {
        position: LogIndex(range.membership_index),
        voters: vec![voters],
        members: range.replicas.iter().map(|r| (ReplicaId(r.id), NodeId(r.node_id))).collect(),
    }
}

impl layout::Records {
    /// Returns the records of one range. Cost: a pass over the records of all replicas.
    pub(crate) fn of_range(&self, range: RangeId) -> RangeRecords {
        let replicas = self.replicas.iter().map(|(id, record)| (*id, replica(&record.value)));
        RangeRecords {
            planned_move: self.moves.get(&range).map(|record| planned_move(&record.value)),
            replicas: replicas.filter(|(_, record)| record.range == range).collect(),
        }
    }

    /// Returns the records of all ranges that have any.
    pub(crate) fn by_range(&self) -> BTreeMap<RangeId, RangeRecords> {
        let mut ranges: BTreeMap<RangeId, RangeRecords> = BTreeMap::new();
        for (id, record) in &self.replicas {
            let record = replica(&record.value);
            ranges.entry(record.range).or_default().replicas.insert(*id, record);
        }
        for (range, record) in &self.moves {
            ranges.entry(*range).or_default().planned_move = Some(planned_move(&record.value));
        }
        ranges
    }

    /// Returns the number of replicas that each range of a keyspace should have.
    ///
    /// Earlier releases recorded only the number that was possible at the creation. If that was one
    /// replica on every node, the creator may have wanted the cluster's default. If it was fewer,
    /// that was on purpose.
    pub(crate) fn replicas_wanted(&self, record: &system::KeyspaceRecord) -> u32 {
        if record.replicas_wanted > 0 {
            return record.replicas_wanted;
        }
        let given = record.keyspace.as_ref().map_or(0, |keyspace| keyspace.replication_factor);
        let founders = self.nodes.values().filter(|node| node.value.joined_at_ms == 0).count();
        let usual = self.cluster.as_ref().map_or(0, |cluster| cluster.value.replication_factor);
        if given as usize >= founders { given.max(usual) } else { given }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::system_range::layout::Versioned;

    #[test]
    fn records_without_the_new_fields_mean_what_was_true_before() {
        assert_eq!(node_state(&system::NodeRecord::default()), NodeState::Active);
        let mut record = system::ReplicaRecord { range_id: 7, node_id: 2, ..Default::default() };
        let founder = ReplicaRecord {
            range: RangeId(7),
            node: NodeId(2),
            planned_on: None,
            removed_at: None,
        };
        for state in [replica_record::State::Unspecified, replica_record::State::Active] {
            record.state = state.into();
            assert_eq!(replica(&record), founder);
        }
        record.state = replica_record::State::Removed.into();
        assert_eq!(
            replica(&record),
            ReplicaRecord { removed_at: Some(REMOVED_BY_DROP), ..founder }
        );
    }

    #[test]
    fn records_survive_the_way_to_range_0_and_back() {
        for (planned_on, removed_at) in
            [(None, None), (Some(0), None), (Some(7), Some(9)), (None, Some(u64::MAX))]
        {
            let record = ReplicaRecord {
                range: RangeId(3),
                node: NodeId(4),
                planned_on: planned_on.map(LogIndex),
                removed_at: removed_at.map(LogIndex),
            };
            assert_eq!(replica(&replica_record(&record)), record);
        }
        let causes = [Cause::Damaged, Cause::Lost, Cause::Drain, Cause::Missing];
        for cause in causes.into_iter().chain([Cause::Zones, Cause::Surplus, Cause::Balance]) {
            let sent = PlannedMove {
                add: [(ReplicaId(1_007), NodeId(4))].into(),
                remove: [ReplicaId(1_001)].into(),
                planned_on: LogIndex(12),
                cause,
                since: Duration::from_millis(1_700_000_000_123),
            };
            assert_eq!(planned_move(&move_record(&sent)), sent);
        }
    }

    #[test]
    fn a_keyspace_that_had_all_nodes_grows_and_one_that_had_fewer_does_not() {
        let mut records = layout::Records::default();
        let cluster = system::Cluster { replication_factor: 3, ..Default::default() };
        records.cluster = Some(Versioned { value: cluster, revision: 1 });
        let wanted = |records: &layout::Records, replication_factor, replicas_wanted| {
            let keyspace = Some(v1::Keyspace { replication_factor, ..Default::default() });
            let record = system::KeyspaceRecord { keyspace, replicas_wanted, ..Default::default() };
            records.replicas_wanted(&record)
        };
        let add = |records: &mut layout::Records, id, joined_at_ms| {
            let value = system::NodeRecord { joined_at_ms, ..Default::default() };
            records.nodes.insert(id, Versioned { value, revision: 1 });
        };
        add(&mut records, 1, 0);
        add(&mut records, 4, 1);
        assert_eq!(wanted(&records, 1, 0), 3);
        assert_eq!(wanted(&records, 1, 1), 1);
        add(&mut records, 2, 0);
        add(&mut records, 3, 0);
        assert_eq!([1, 2, 3, 5].map(|given| wanted(&records, given, 0)), [1, 2, 3, 5]);
    }
}

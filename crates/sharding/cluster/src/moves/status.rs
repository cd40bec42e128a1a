//! Lists replica moves and the states of nodes, from this node's copy of the cluster's metadata,
//! which range 0 stores.
//!
//! A *move* adds and removes replicas of one range (shard). The *published* replicas of a range are
//! those that its leader has written to range 0. They make up the *cluster map*. A replica also has
//! its own *record* there, which is marked as removed until its node has destroyed it.
//!
//! `Records` is that copy. `MoveWaitReasons` includes the recently cancelled moves. `Context` gives
//! access to the copy and to the local replicas (`hosted`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_model::{NodeId, RangeId, ReplicaId, millis};
use holdfast_placement::{Cause, NodeState, PlannedMove};
use holdfast_replica::SnapshotProgress;
use holdfast_wire::system::v1::{NodeRecord, ReplicaRecord};
use holdfast_wire::v1;

use super::waits::MoveWaitReasons;
use crate::shared::Context;
use crate::system_range::convert;
use crate::system_range::layout::{Records, Versioned, is_removed};

/// The moves in progress, and the reasons why ranges wait.
pub struct MoveStatus {
    pub(super) context: Arc<Context>,
    pub(super) waits: Arc<MoveWaitReasons>,
}

impl MoveStatus {
    pub(crate) fn new(context: &Arc<Context>, waits: &Arc<MoveWaitReasons>) -> Self {
        Self { context: context.clone(), waits: waits.clone() }
    }

    /// Returns the planned and the cancelled moves, and the state of all nodes.
    pub(crate) fn list(&self) -> v1::MovesResponse {
        let records = self.context.system_range.load();
        let mut response = moves(&records);
        let now = self.context.clock.monotonic();
        response.cancelled = self.waits.cancelled.lock().list(&records, now);
        let hosted = self.context.registry.hosted();
        for moved in &mut response.moves {
            if let Some(hosted) = hosted.get(&RangeId(moved.range_id)) {
                moved.snapshot = snapshot_progress(&moved.add, &hosted.replica.snapshots_sent());
            }
        }
        response
    }

    /// Returns the ranges that have to wait, each with its reason.
    pub(crate) fn waiting(&self) -> Vec<v1::RangeWait> {
        self.waits.report(self.context.system_range.peek().nodes.len())
    }
}

/// Adds up the snapshots that are being sent to `newcomers`, the replicas that a move adds; `None`
/// if there are none.
fn snapshot_progress(
    newcomers: &[v1::Replica],
    sent: &BTreeMap<ReplicaId, SnapshotProgress>,
) -> Option<v1::SnapshotProgress> {
    let sent = newcomers.iter().filter_map(|replica| sent.get(&ReplicaId(replica.id)));
    let progress = sent.map(|one| v1::SnapshotProgress {
        sent_bytes: one.sent_bytes,
        total_bytes: one.total_bytes,
        bytes_per_second: one.bytes_per_second,
    });
    progress.reduce(|sum, one| v1::SnapshotProgress {
        sent_bytes: sum.sent_bytes + one.sent_bytes,
        total_bytes: sum.total_bytes + one.total_bytes,
        bytes_per_second: sum.bytes_per_second + one.bytes_per_second,
    })
}

fn moves(records: &Records) -> v1::MovesResponse {
    let planned =
        records.moves.iter().map(|(range, record)| (*range, convert::planned_move(&record.value)));
    let standing = |(id, record): (&u64, &Versioned<NodeRecord>)| v1::NodeStanding {
        node_id: *id,
        state: state_name(convert::node_state(&record.value)).into(),
        // In maintenance mode, the replicas of an unreachable node are not replaced.
        maintained_until_ms: record.value.maintained_until_ms,
        replicas: replicas_of(records, NodeId(*id)),
    };
    v1::MovesResponse {
        moves: planned
            .map(|(range, planned_move)| describe_move(records, range, &planned_move))
            .collect(),
        nodes: records.nodes.iter().map(standing).collect(),
        ..v1::MovesResponse::default()
    }
}

/// Counts the replicas that keep a node from being removed, including those that are only planned,
/// and those that the cluster map still lists. Removed replicas that the node only has to destroy
/// do not count, because their records would stay forever if it never returns.
fn replicas_of(records: &Records, node: NodeId) -> u32 {
    let holds = |(_, record): &(&ReplicaId, &Versioned<ReplicaRecord>)| {
        record.value.node_id == node.0 && !is_removed(&record.value)
    };
    let active = records.replicas.iter().filter(holds).map(|(id, _)| id.0);
    let copies = records.ranges.values().filter_map(|record| record.value.range.as_ref());
    // A range without a leader ID is only planned: its first leader has not published it yet.
    let published = copies.filter(|range| range.leader_node_id != 0).flat_map(|r| &r.replicas);
    let published = published.filter(|replica| replica.node_id == node.0).map(|replica| replica.id);
    let held: BTreeSet<u64> = active.chain(published).collect();
    u32::try_from(held.len() + unwritten(records, node)).unwrap_or(u32::MAX)
}

/// Counts the replicas that new keyspaces plan on a node, in ranges that have no record in range 0
/// yet.
pub(super) fn unwritten(records: &Records, node: NodeId) -> usize {
    let planned = records.keyspaces.values().flat_map(|record| &record.value.planned);
    let unwritten = planned.filter(|range| !records.ranges.contains_key(&RangeId(range.id)));
    let replicas = unwritten.flat_map(|range| &range.replicas);
    replicas.filter(|replica| replica.node_id == node.0).count()
}

/// Returns the planned move of `range` for clients.
pub(super) fn describe_move(
    records: &Records,
    range: RangeId,
    planned_move: &PlannedMove,
) -> v1::Move {
    let published = records.ranges.get(&range).and_then(|record| record.value.range.as_ref());
    let owner = published.map(|range| range.keyspace_id);
    let mut keyspaces = records.keyspaces.values().filter_map(|r| r.value.keyspace.as_ref());
    let keyspace = keyspaces.find(|keyspace| Some(keyspace.id) == owner);
    let host = |id: &ReplicaId| records.replicas.get(id).map_or(0, |record| record.value.node_id);
    let replica = |id: ReplicaId, node_id, voter| v1::Replica { id: id.0, node_id, voter };
    v1::Move {
        range_id: range.0,
        keyspace: keyspace.map(|keyspace| keyspace.name.clone()).unwrap_or_default(),
        add: planned_move.add.iter().map(|(id, node)| replica(*id, node.0, false)).collect(),
        remove: planned_move.remove.iter().map(|id| replica(*id, host(id), true)).collect(),
        cause: cause_name(planned_move.cause).into(),
        since_ms: millis(planned_move.since),
        snapshot: None,
    }
}

fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Joining => "joining",
        NodeState::Active => "active",
        NodeState::Draining => "draining",
        NodeState::Removed => "removed",
    }
}

fn cause_name(cause: Cause) -> &'static str {
    match cause {
        Cause::Damaged => "damaged",
        Cause::Lost => "lost",
        Cause::Drain => "drain",
        Cause::Missing => "missing",
        Cause::Zones => "zones",
        Cause::Surplus => "surplus",
        Cause::Balance => "balance",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use holdfast_model::LogIndex;
    use holdfast_wire::system::v1::{KeyspaceRecord, RangeRecord, node_record};

    use super::*;

    fn versioned<T>(value: T) -> Versioned<T> {
        Versioned { value, revision: 1 }
    }

    #[test]
    fn a_drain_lasts_until_no_replica_is_planned_on_the_node() {
        let mut records = Records::default();
        let replica = v1::Replica { id: 1_000, node_id: 2, voter: true };
        let range = v1::Range { id: 9, replicas: vec![replica], ..<_>::default() };
        let created = KeyspaceRecord { planned: vec![range.clone()], ..<_>::default() };
        records.keyspaces.insert("new".into(), versioned(created));
        assert_eq!([1, 2].map(|node| replicas_of(&records, NodeId(node))), [0, 1]);
        let written = ReplicaRecord { state: 1, node_id: 2, range_id: 9, ..<_>::default() };
        records.replicas.insert(ReplicaId(1_000), versioned(written));
        records.ranges.insert(RangeId(9), versioned(RangeRecord { range: Some(range) }));
        assert_eq!(replicas_of(&records, NodeId(2)), 1, "counted once");
    }

    #[test]
    fn a_drain_lasts_until_no_published_copy_names_the_node() {
        let mut records = Records::default();
        let replicas = vec![v1::Replica { id: 1_000, node_id: 2, voter: true }];
        let range = Some(v1::Range { id: 9, leader_node_id: 1, replicas, ..<_>::default() });
        records.ranges.insert(RangeId(9), versioned(RangeRecord { range }));
        // The leader writes the evidence against a replica before it publishes the new members.
        for state in [1, 2] {
            let record = ReplicaRecord { state, node_id: 2, range_id: 9, ..<_>::default() };
            records.replicas.insert(ReplicaId(1_000), versioned(record));
            assert_eq!(replicas_of(&records, NodeId(2)), 1, "state {state}");
        }
    }

    #[test]
    fn the_snapshots_of_a_move_are_those_to_its_newcomers() {
        let newcomer = |id| v1::Replica { id, ..v1::Replica::default() };
        let progress = SnapshotProgress { sent_bytes: 10, total_bytes: 100, bytes_per_second: 5 };
        let sent = BTreeMap::from([7, 8, 9].map(|id| (ReplicaId(id), progress)));
        assert_eq!(snapshot_progress(&[newcomer(6)], &sent), None);
        let both = snapshot_progress(&[newcomer(7), newcomer(8)], &sent).unwrap();
        assert_eq!((both.sent_bytes, both.total_bytes, both.bytes_per_second), (20, 200, 10));
    }

    #[test]
    fn a_move_names_its_keyspace_and_nodes_and_destroyed_replicas_do_not_count() {
        let mut records = Records::default();
        let keyspace = Some(v1::Keyspace { id: 1, name: "orders".into(), ..<_>::default() });
        let keyspace = KeyspaceRecord { keyspace, ..<_>::default() };
        records.keyspaces.insert("orders".into(), versioned(keyspace));
        let range = Some(v1::Range { id: 4, keyspace_id: 1, ..<_>::default() });
        records.ranges.insert(RangeId(4), versioned(RangeRecord { range }));
        let removed = ReplicaRecord { state: 2, node_id: 2, ..<_>::default() };
        assert!(is_removed(&removed));
        records.replicas.insert(ReplicaId(1_000), versioned(removed));
        let active = ReplicaRecord { state: 1, ..removed };
        records.replicas.insert(ReplicaId(1_001), versioned(active));
        let draining = NodeRecord { state: node_record::State::Draining.into(), ..<_>::default() };
        records.nodes.insert(2, versioned(draining));
        let planned_move = PlannedMove {
            add: [(ReplicaId(1_002), NodeId(3))].into(),
            remove: [ReplicaId(1_001)].into(),
            planned_on: LogIndex(7),
            cause: Cause::Drain,
            since: Duration::from_millis(5),
        };
        records.moves.insert(RangeId(4), versioned(convert::move_record(&planned_move)));
        let v1::MovesResponse { moves, nodes, .. } = moves(&records);
        let [moved] = &moves[..] else { panic!("{moves:?}") };
        assert_eq!((moved.keyspace.as_str(), moved.cause.as_str()), ("orders", "drain"));
        assert_eq!((moved.add[0].node_id, moved.remove[0].node_id, moved.since_ms), (3, 2, 5));
        assert_eq!((nodes[0].state.as_str(), nodes[0].replicas), ("draining", 1));
    }
}

//! Removes *superseded* nodes: those at whose peer address a new node has joined, usually because
//! the machine lost its data directory.
//!
//! Such a node is removed on the same condition as a drained one, whose replicas were moved away:
//! no record of the system range (range 0) refers to it any more. A *range* is a shard, and range 0
//! stores the cluster's metadata. A node thus stays a member while it may hold the last copy of a
//! range, or a vote that a range needs.

use std::time::Duration;

use holdfast_model::NodeId;
use holdfast_placement::{NodeState, can_remove};
use holdfast_wire::system::v1::{NodeRecord, node_record};
use holdfast_wire::v1;

use super::commands::{is_referenced, last_record};
use crate::shared::cluster_view::{NodeReports, cluster_view};
use crate::system_range::layout::Records;

/// Returns a superseded node that can be removed now, with the record that marks it as removed.
/// `records` is a copy of range 0, and `node_reports` is what this node currently knows of the
/// others, including which are superseded.
pub(super) fn next_removal(
    records: &Records,
    node_reports: &NodeReports,
) -> Option<(NodeId, NodeRecord)> {
    node_reports.superseded.iter().find_map(|id| {
        let known = &records.nodes.get(&id.0)?.value;
        // An operator has announced maintenance, during which the node must not be replaced.
        let is_maintained = node_reports.now < Duration::from_millis(known.maintained_until_ms);
        if known.state() == node_record::State::Removed
            || is_maintained
            || is_referenced(records, *id)
        {
            return None;
        }
        // The nodes and ranges in the form that the placement logic reads.
        let mut view = cluster_view(records, node_reports)?;
        // `can_remove` accepts only draining nodes. A lost node gets no new replicas either, so it
        // can be treated as one.
        view.nodes.get_mut(id)?.state = NodeState::Draining;
        let peer_address = known.node.as_ref()?.peer_address.clone();
        let node = v1::Node { id: id.0, peer_address, ..v1::Node::default() };
        can_remove(&view, *id).then(|| (*id, last_record(known, node)))
    })
}

/// Whether the node was removed by [`next_removal`]. No other removal keeps the peer address.
pub(super) fn was_removed(record: &NodeRecord) -> bool {
    let has_address = record.node.as_ref().is_some_and(|node| !node.peer_address.is_empty());
    record.state() == node_record::State::Removed && has_address
}

#[cfg(test)]
mod tests {
    use holdfast_model::ReplicaId;
    use holdfast_wire::system::v1::ReplicaRecord;

    use super::*;
    use crate::shared::succession::tests::{OLD, replaced};
    use crate::system_range::convert;
    use crate::system_range::layout::Versioned;

    #[test]
    fn a_superseded_node_is_removed_once_it_has_no_replica() {
        let (mut records, node_reports) = replaced(5);
        let value = ReplicaRecord { range_id: 7, node_id: OLD.0, ..ReplicaRecord::default() };
        assert!(convert::replica(&value).is_active());
        records.replicas.insert(ReplicaId(1_000), Versioned { value, revision: 1 });
        assert_eq!(next_removal(&records, &node_reports), None);
        records.replicas.clear();
        let (id, last) = next_removal(&records, &node_reports).unwrap();
        assert!(id == OLD && was_removed(&last), "{last:?}");
        records.nodes.get_mut(&OLD.0).unwrap().value = last;
        assert_eq!(next_removal(&records, &node_reports), None);
    }

    #[test]
    fn a_node_under_maintenance_is_not_removed() {
        let (mut records, node_reports) = replaced(5);
        records.nodes.get_mut(&OLD.0).unwrap().value.maintained_until_ms = u64::MAX;
        assert_eq!(next_removal(&records, &node_reports), None);
    }
}

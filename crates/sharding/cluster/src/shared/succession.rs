//! Detects that a new node has replaced an old one at the same address, so that the old node's
//! replicas are repaired without the usual wait.
//!
//! For example, the machine of node 3 loses its data directory, restarts, and joins as node 4 with
//! the same peer address. Node 4 is then recorded as the *successor* of node 3. Once node 4
//! responds and no node reaches node 3, node 3 is *superseded*: it counts as lost at once.
//!
//! `Records` is a copy of the cluster's metadata, and a `Transaction` changes it. The *admission*
//! is the transaction that makes a new node a member. A succession *counts* (is valid) while both
//! nodes are members with the same peer address.
//!
//! Invariants:
//! * A succession is recorded only with the admission of the new node, which has just responded at
//!   the address. An existing member that moves to another's address is never a successor.
//! * A succession that no longer counts is deleted. So if node 3 returns at another address, it is
//!   an ordinary member again.
//! * It only shortens the wait for an unreachable node. All other rules for lost nodes still apply.
//! * While it counts, the placement of replicas does not rely on the successor, and moves no
//!   healthy replica to it.
//! * Older releases ignore the record, so it may be written before all nodes are upgraded.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::NodeId;
use holdfast_wire::system::v1::{NodeRecord, node_record};

use super::cluster_view::NodeReports;
use crate::system_range::layout::{Records, successor_key};
use crate::system_range::transaction::{Transaction, revision_of};

/// Maximum number of nodes that one new node succeeds. Their records must fit into the transaction
/// that admits it.
const PREDECESSORS_MAX: usize = 16;

/// Adds to the admission of node `id` that it succeeds the members that have its peer address.
pub(crate) fn record(admission: &mut Transaction, records: &Records, id: u64, new: &NodeRecord) {
    let replaced = records.nodes.iter().rev().filter(|(_, old)| share_address(&old.value, new));
    for (old, _) in replaced.take(PREDECESSORS_MAX) {
        admission.put(successor_key(*old), revision_of(records.successors.get(old)), &id);
    }
}

/// Returns the deletion of one succession that no longer counts, if there is any.
pub(crate) fn next_deletion(records: &Records) -> Option<Transaction> {
    let (old, new) =
        records.successors.iter().find(|(old, new)| !counts(records, **old, new.value))?;
    let mut transaction = Transaction::new(records);
    transaction.delete(successor_key(*old), new.revision);
    Some(transaction)
}

/// Returns the nodes that no node can reach, and whose successor responds. A node that this one
/// cannot reach is left out while a reachable node is still connected to it.
pub(crate) fn superseded(records: &Records, node_reports: &NodeReports) -> BTreeSet<NodeId> {
    let responds =
        |id| node_reports.reports.contains_key(&id) && !node_reports.downtimes.contains_key(&id);
    let has_successor = |old: &NodeId| {
        let new = records.successors.get(&old.0);
        new.is_some_and(|new| counts(records, old.0, new.value) && responds(NodeId(new.value)))
    };
    let silent =
        node_reports.downtimes.keys().copied().filter(|id| !node_reports.is_heard_by_others(*id));
    silent.filter(has_successor).collect()
}

/// Returns each successor with one of the members that it succeeds.
pub(super) fn predecessors(records: &Records) -> BTreeMap<NodeId, NodeId> {
    let valid = records.successors.iter().filter(|(old, new)| counts(records, **old, new.value));
    valid.map(|(old, new)| (NodeId(new.value), NodeId(*old))).collect()
}

/// Whether the recorded succession of `old` by `new` still counts.
fn counts(records: &Records, old: u64, new: u64) -> bool {
    let both = records.nodes.get(&old).zip(records.nodes.get(&new));
    both.is_some_and(|(old, new)| share_address(&old.value, &new.value))
}

fn share_address(a: &NodeRecord, b: &NodeRecord) -> bool {
    address_of(a).zip(address_of(b)).is_some_and(|(a, b)| a.eq_ignore_ascii_case(b))
}

/// Returns the peer address of a node that was not removed.
fn address_of(record: &NodeRecord) -> Option<&str> {
    let address = record.node.as_ref()?.peer_address.as_str();
    (record.state() != node_record::State::Removed && !address.is_empty()).then_some(address)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use holdfast_wire::peer::v1::NodeReport;
    use holdfast_wire::system::v1::Cluster;
    use holdfast_wire::v1;

    use super::*;
    use crate::shared::cluster_view::cluster_view;
    use crate::system_range::layout::Versioned;
    use crate::system_range::transaction::tests::apply;

    const NOW: Duration = Duration::from_secs(1_700_000_000);
    pub(crate) const OLD: NodeId = NodeId(3);

    /// Node 3 has been unreachable for 20 s. Node 4 has its address, and joined `age_s` seconds
    /// ago.
    pub(crate) fn replaced(age_s: u64) -> (Records, NodeReports) {
        let cluster = Some(Versioned { value: Cluster::default(), revision: 1 });
        let mut records = Records { cluster, ..Records::default() };
        for (id, address) in (1..).zip(["a:1", "b:1", "c:1", "c:1"]) {
            let node = Some(v1::Node { id, peer_address: address.into(), ..<_>::default() });
            let joined_at_ms = if id == 4 { (NOW.as_secs() - age_s) * 1_000 } else { 0 };
            let value = NodeRecord { node, joined_at_ms, ..NodeRecord::default() };
            let mut admission = Transaction::new(&records);
            admission.put_node(&records, id, &value);
            record(&mut admission, &records, id, &value);
            apply(&mut records, &admission);
        }
        let mut node_reports = NodeReports {
            reports: [1, 2, 4].map(|id| (NodeId(id), NodeReport::default())).into(),
            downtimes: [(OLD, Duration::from_secs(20))].into(),
            now: NOW,
            ..NodeReports::default()
        };
        node_reports.superseded = superseded(&records, &node_reports);
        (records, node_reports)
    }

    #[test]
    fn a_node_is_lost_as_soon_as_a_new_one_responds_at_its_address() {
        let (records, node_reports) = replaced(5);
        assert_eq!(node_reports.superseded, [OLD].into());
        let view = cluster_view(&records, &node_reports).unwrap();
        assert_eq!(view.nodes[&OLD].unreachable_for, view.dead_after);
    }

    #[test]
    fn a_planner_that_starts_long_after_the_admission_does_not_wait() {
        assert_eq!(replaced(3_600).1.superseded, [OLD].into());
    }

    #[test]
    fn a_member_that_takes_over_an_address_is_never_a_successor() {
        let (mut records, mut node_reports) = replaced(5);
        records.successors.clear();
        node_reports.downtimes.insert(OLD, node_reports.dead_after);
        assert!(superseded(&records, &node_reports).is_empty());
    }

    #[test]
    fn a_succession_ends_when_the_old_node_is_removed_or_returns_elsewhere() {
        let changes: [fn(&mut NodeRecord); 2] = [
            |old| old.state = node_record::State::Removed.into(),
            |old| old.node.as_mut().unwrap().peer_address = "d:1".into(),
        ];
        for change in changes {
            let (mut records, node_reports) = replaced(5);
            assert!(next_deletion(&records).is_none());
            change(&mut records.nodes.get_mut(&OLD.0).unwrap().value);
            assert!(superseded(&records, &node_reports).is_empty());
            let deletion = next_deletion(&records).unwrap();
            apply(&mut records, &deletion);
            assert!(records.successors.is_empty());
        }
    }

    #[test]
    fn the_old_node_must_be_silent_for_all_and_the_new_one_must_respond() {
        let changes: [fn(&mut NodeReports); 4] = [
            |node_reports| node_reports.downtimes.clear(),
            |node_reports| {
                node_reports.reports.get_mut(&NodeId(2)).unwrap().connected_node_ids.push(OLD.0)
            },
            |node_reports| node_reports.reports.retain(|id, _| id.0 != 4),
            |node_reports| node_reports.downtimes.extend([(NodeId(4), Duration::from_secs(1))]),
        ];
        for change in changes {
            let (records, mut node_reports) = replaced(5);
            change(&mut node_reports);
            assert!(superseded(&records, &node_reports).is_empty(), "{node_reports:?}");
        }
    }
}

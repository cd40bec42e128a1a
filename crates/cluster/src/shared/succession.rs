//! Nodes whose place a new node has taken, as happens when a machine loses its data directory.
//!
//! Invariants:
//! * This follows from the records and from who responds now. Nothing is stored, so a node that
//!   returns at another address is an ordinary member again.
//! * It only shortens the wait for a silent node. All other rules for lost nodes still apply.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_model::NodeId;
use holdfast_wire::system::v1::{NodeRecord, node_record};

use super::cluster_view::NodeReports;
use crate::system_range::layout::Records;

/// A successor may seem to have joined this long before the silence began: clocks differ, and the
/// successor itself measures the silence only once it has joined.
const JOINED_EARLIER_MAX: Duration = Duration::from_secs(10);

/// Returns the silent nodes at whose peer address a new node responds.
///
/// A node is new if it joined during the silence. Members that exchange their addresses in a
/// restart are not. A node that has restarted since cannot tell when the silence began; for it, any
/// node that joined later counts once the silent one is lost anyway.
pub(crate) fn superseded(records: &Records, heard: &NodeReports) -> BTreeSet<NodeId> {
    let has_successor = |old: NodeId, silence: Duration| {
        let Some(address) = records.nodes.get(&old.0).and_then(|r| address_of(&r.value)) else {
            return false;
        };
        records.nodes.iter().filter(|(id, _)| **id > old.0).any(|(id, record)| {
            let (id, record) = (NodeId(*id), &record.value);
            let age = heard.now.saturating_sub(Duration::from_millis(record.joined_at_ms));
            let is_new = age <= silence + JOINED_EARLIER_MAX || silence >= heard.dead_after;
            let responds = heard.reports.contains_key(&id) && !heard.silences.contains_key(&id);
            let is_there = address_of(record).is_some_and(|a| a.eq_ignore_ascii_case(address));
            record.joined_at_ms != 0 && is_new && responds && is_there
        })
    };
    let silent = heard.silences.iter().filter(|(id, _)| !heard.is_heard_by_others(**id));
    silent.filter(|(id, silence)| has_successor(**id, **silence)).map(|(id, _)| *id).collect()
}

/// Returns the peer address of a node that was not removed.
fn address_of(record: &NodeRecord) -> Option<&str> {
    let address = record.node.as_ref()?.peer_address.as_str();
    (record.state() != node_record::State::Removed && !address.is_empty()).then_some(address)
}

#[cfg(test)]
pub(crate) mod tests {
    use holdfast_wire::peer::v1::NodeReport;
    use holdfast_wire::system::v1::Cluster;
    use holdfast_wire::v1;

    use super::*;
    use crate::shared::cluster_view::cluster_view;
    use crate::system_range::layout::Versioned;

    const NOW: Duration = Duration::from_secs(1_700_000_000);
    pub(crate) const OLD: NodeId = NodeId(3);

    /// Node 3 has been silent for 20 s. Node 4 has its address, and joined `age_s` seconds ago.
    pub(crate) fn replaced(age_s: u64) -> (Records, NodeReports) {
        let cluster = Some(Versioned { value: Cluster::default(), revision: 1 });
        let mut records = Records { cluster, ..Records::default() };
        for (id, address) in (1..).zip(["a:1", "b:1", "c:1", "c:1"]) {
            let node = Some(v1::Node { id, peer_address: address.into(), ..<_>::default() });
            let joined_at_ms = if id == 4 { (NOW.as_secs() - age_s) * 1_000 } else { 0 };
            let value = NodeRecord { node, joined_at_ms, ..NodeRecord::default() };
            records.nodes.insert(id, Versioned { value, revision: 1 });
        }
        let mut heard = NodeReports {
            reports: [1, 2, 4].map(|id| (NodeId(id), NodeReport::default())).into(),
            silences: [(OLD, Duration::from_secs(20))].into(),
            now: NOW,
            ..NodeReports::default()
        };
        heard.superseded = superseded(&records, &heard);
        (records, heard)
    }

    #[test]
    fn a_node_is_lost_as_soon_as_a_new_one_responds_at_its_address() {
        let (records, heard) = replaced(5);
        assert_eq!(heard.superseded, [OLD].into());
        let view = cluster_view(&records, &heard).unwrap();
        assert_eq!(view.nodes[&OLD].silent_for, view.dead_after);
    }

    #[test]
    fn a_member_that_takes_over_an_address_does_not_shorten_the_wait() {
        let (mut records, mut heard) = replaced(3_600);
        assert!(heard.superseded.is_empty());
        heard.silences.insert(OLD, heard.dead_after);
        assert_eq!(superseded(&records, &heard), [OLD].into());
        records.nodes.get_mut(&4).unwrap().value.joined_at_ms = 0;
        assert!(superseded(&records, &heard).is_empty(), "a founder is never new");
    }

    #[test]
    fn the_old_node_must_be_silent_for_all_and_the_new_one_must_respond() {
        let changes: [fn(&mut NodeReports); 4] = [
            |heard| heard.silences.clear(),
            |heard| heard.reports.get_mut(&NodeId(2)).unwrap().connected_node_ids.push(OLD.0),
            |heard| heard.reports.retain(|id, _| id.0 != 4),
            |heard| heard.silences.extend([(NodeId(4), Duration::from_secs(1))]),
        ];
        for change in changes {
            let (records, mut heard) = replaced(5);
            change(&mut heard);
            assert!(superseded(&records, &heard).is_empty(), "{heard:?}");
        }
    }
}

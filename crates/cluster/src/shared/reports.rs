//! The reports of nodes to each other, on which decisions about replicas rest.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_env::Clock;
use holdfast_model::{NodeId, ReplicaId};
use holdfast_replica::Hosted;
use holdfast_wire::peer::v1::{LedRange, NodeReport, ReportRequest};

use super::cluster_view::{NodeReports, ROOM_UNKNOWN};
use super::own_node::OwnNode;
use super::succession::superseded;
use crate::deps::{LocalReplicas, OtherNodes, Slots, SystemDeps};
use crate::system_range::layout::Records;

/// Longest wait for the report of a node.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// Makes this node's report, and gathers those of the others.
pub(crate) struct Reporter {
    clock: Arc<dyn Clock>,
    transport: Arc<dyn OtherNodes>,
    registry: Arc<dyn LocalReplicas>,
    dead_after: Duration,
    own: Arc<OwnNode>,
}

impl Reporter {
    pub(crate) fn new(deps: &SystemDeps, own: &Arc<OwnNode>) -> Self {
        Self {
            clock: deps.clock.clone(),
            transport: deps.transport.clone(),
            registry: deps.registry.clone(),
            dead_after: deps.dead_after,
            own: own.clone(),
        }
    }

    /// Returns what this node knows of itself and of the ranges that it leads. Cost: a look at the
    /// replicas that it hosts.
    pub(crate) fn own_report(&self) -> NodeReport {
        let connected: BTreeSet<NodeId> = self.transport.connected().into_iter().collect();
        let hosted = self.registry.hosted();
        let leading = hosted.values().filter(|hosted| hosted.leads());
        let Slots { incoming, outgoing } = self.transport.free_slots();
        let space = self.registry.space();
        // One that needed its bad sector to apply an entry has stopped, and no longer votes.
        let (stopped, unreadable): (Vec<_>, Vec<_>) =
            self.registry.unreadable().into_keys().partition(|group| {
                hosted.get(&group.range).is_some_and(|hosted| hosted.replica.failure().is_some())
            });
        let damaged = self.registry.retired().into_iter().chain(stopped);
        NodeReport {
            room_bytes: reported_room(space.room_bytes),
            stalled_ms: u64::try_from(space.logs_stand_still_for.as_millis()).unwrap_or(u64::MAX),
            damaged_replica_ids: damaged.map(|group| group.replica.0).collect(),
            unreadable_replica_ids: unreadable.iter().map(|group| group.replica.0).collect(),
            led: leading.map(|hosted| led_range(hosted, &connected)).collect(),
            connected_node_ids: connected.into_iter().map(|node| node.0).collect(),
            free_incoming: incoming,
            free_outgoing: outgoing,
        }
    }

    /// Asks `node` for its report; `None` if it does not answer now.
    pub(crate) async fn report_of(&self, node: NodeId) -> Option<NodeReport> {
        if node == self.own.id() {
            return Some(self.own_report());
        }
        if !self.transport.is_connected(node) {
            return None;
        }
        let request = ReportRequest { cluster_id: self.own.cluster().to_bytes().to_vec().into() };
        let report = self.transport.report(node, request).ok()?;
        holdfast_runtime::timeout(ANSWER_MAX, report).await.ok()?.ok()
    }

    /// Asks all nodes of `records` for their reports, and notes which are silent. A node's old
    /// report stays if no new one arrives.
    pub(crate) async fn gather(&self, records: &Records, heard: &mut NodeReports) {
        let nodes: Vec<NodeId> = records.nodes.keys().copied().map(NodeId).collect();
        let asked = nodes.iter().copied();
        let asked = asked.map(|node| async move { Some((node, self.report_of(node).await?)) });
        let reports = join_all(asked).await;
        heard.reports.extend(reports.into_iter().flatten());
        heard.forget_removed(records);
        let silence = |node: &NodeId| Some((*node, self.transport.silence(*node)?));
        heard.silences = nodes.iter().filter_map(silence).collect();
        heard.now = self.clock.wall();
        heard.dead_after = self.dead_after;
        heard.superseded = superseded(records, heard);
    }
}

/// Returns the room that a node reports. One that has just started does not know it yet: if it
/// passed for full, it would lose the replicas that were on their way to it.
fn reported_room(room_bytes: Option<u64>) -> u64 {
    room_bytes.unwrap_or(ROOM_UNKNOWN)
}

fn led_range(hosted: &Hosted, connected: &BTreeSet<NodeId>) -> LedRange {
    let status = hosted.status(connected);
    let membership = hosted.replica.membership();
    let votes = |id: &ReplicaId| membership.voters.iter().any(|voters| voters.contains(id));
    let learners = membership.members.iter().filter(|(id, _)| !votes(id));
    let caught_up = learners.filter(|(_, node)| !status.behind_node_ids.contains(&node.0));
    LedRange {
        range_id: status.range_id,
        term: status.term,
        bytes: status.data_bytes,
        caught_up_replica_ids: caught_up.map(|(id, _)| id.0).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_has_not_looked_at_its_disk_yet_does_not_pass_for_a_full_one() {
        assert!(reported_room(None) > u64::from(u32::MAX));
        assert_eq!([reported_room(Some(0)), reported_room(Some(5))], [0, 5]);
    }
}

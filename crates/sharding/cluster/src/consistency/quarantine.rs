//! Isolates a replica whose data has diverged, until it is replaced.
//!
//! A consistency check compares the replicas of a range (shard). It records such a replica as
//! *distrusted* in the cluster's metadata, of which `Records` is a copy. The replica's own node
//! reads that record and enforces it. `hosted` is a replica on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_model::{NodeId, ReplicaId};

use crate::leaders::LeaderTransfers;
use crate::shared::Context;
use crate::system_range::layout::Records;

/// Keeps divergent replicas of this node from serving their data.
pub(crate) struct Quarantine {
    context: Arc<Context>,
    transfers: Arc<LeaderTransfers>,
}

impl Quarantine {
    pub(crate) fn new(context: &Arc<Context>, transfers: &Arc<LeaderTransfers>) -> Self {
        Self { context: context.clone(), transfers: transfers.clone() }
    }

    /// Keeps this node's distrusted replicas from leading, from serving reads and from sending
    /// snapshots. They continue to vote.
    pub(crate) async fn enforce(&self, records: &Records) {
        for (range, hosted) in &*self.context.registry.hosted() {
            let is_distrusted = records.distrusted(*range) == Some(hosted.group.replica);
            hosted.replica.distrust(is_distrusted);
            if !is_distrusted || !hosted.leads() {
                continue;
            }
            // Have the control loop call this again, until the leadership has moved.
            self.context.rounds.request_more();
            // A replica that is blocked on a hanging disk cannot transfer its leadership.
            if hosted.replica.waits_for_disk() {
                continue;
            }
            // All replicas that the check has found to differ.
            let differing = records.divergences.get(range).map(|record| &record.value.replica_ids);
            let differing = differing.map(Vec::as_slice).unwrap_or_default();
            let members = hosted.replica.membership().members;
            let is_short = |node: &NodeId| self.context.fitness.has_less_disk_space(*node);
            let short = members.values().copied().filter(is_short).collect();
            for to in
                successors(&members, differing, &self.transfers.staying_voters(hosted), &short)
            {
                match self.transfers.transfer_to(*range, to).await {
                    Ok(_) => break,
                    Err(error) => tracing::debug!(%range, %error, "a replica that differs leads"),
                }
            }
        }
    }
}

/// Returns the candidates, in order, to lead instead of a replica that differs: the nodes whose
/// replicas agree, and finally any other node (0). A replica that is about to be removed would
/// transfer the leadership back, so those that are `staying` come first. Nodes that are `short` of
/// disk space come after all others that agree: a leader that rejects writes that add data does
/// less harm than one with wrong data.
fn successors(
    members: &BTreeMap<ReplicaId, NodeId>,
    differing: &[u64],
    staying: &BTreeSet<NodeId>,
    short: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    let agreeing = members.iter().filter(|(id, _)| !differing.contains(&id.0));
    let mut successors: Vec<NodeId> = agreeing.map(|(_, node)| *node).collect();
    successors.sort_by_key(|node| (short.contains(node), !staying.contains(node)));
    successors.push(NodeId(0));
    successors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_differs_hands_over_to_one_that_agrees_and_stays_if_need_be_without_room() {
        let members = (1..=4).map(|id| (ReplicaId(id), NodeId(10 + id))).collect();
        let asked = |short: &[u64]| {
            let short = short.iter().copied().map(NodeId).collect();
            successors(&members, &[3], &[12, 14].map(NodeId).into(), &short)
        };
        assert_eq!(asked(&[]), [12, 14, 11, 0].map(NodeId));
        assert_eq!(asked(&[12, 13]), [14, 11, 12, 0].map(NodeId));
    }
}

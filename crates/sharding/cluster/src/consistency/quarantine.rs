//! Isolates a replica that has diverged, until it is replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use holdfast_model::{NodeId, ReplicaId};

use crate::leaders::Transfers;
use crate::shared::Context;
use crate::system_range::layout::Records;

/// Keeps divergent replicas of this node from serving their data.
pub(crate) struct Quarantine {
    context: Arc<Context>,
    transfers: Arc<Transfers>,
}

impl Quarantine {
    pub(crate) fn new(context: &Arc<Context>, transfers: &Arc<Transfers>) -> Self {
        Self { context: context.clone(), transfers: transfers.clone() }
    }

    /// Keeps the replicas here that are replaced because they differ from leading, from answering
    /// reads and from sending snapshots. They go on voting.
    pub(crate) async fn enforce(&self, records: &Records) {
        for (range, hosted) in &*self.context.registry.hosted() {
            let is_distrusted = records.distrusted(*range) == Some(hosted.group.replica);
            hosted.replica.distrust(is_distrusted);
            if !is_distrusted || !hosted.leads() {
                continue;
            }
            self.context.rounds.go_on();
            // One that waits for a disk that hangs cannot hand over.
            if hosted.replica.waits_for_disk() {
                continue;
            }
            let differing = records.divergences.get(range).map(|record| &record.value.replica_ids);
            let differing = differing.map(Vec::as_slice).unwrap_or_default();
            let members = hosted.replica.membership().members;
            let is_short = |node: &NodeId| self.context.fitness.has_less_room(*node);
            let short = members.values().copied().filter(is_short).collect();
            for to in
                successors(&members, differing, &self.transfers.staying_voters(hosted), &short)
            {
                match self.transfers.give_away(*range, to).await {
                    Ok(_) => break,
                    Err(error) => tracing::debug!(%range, %error, "a replica that differs leads"),
                }
            }
        }
    }
}

/// Returns the nodes that are asked, in order, to lead instead of a replica that differs: those
/// whose replicas agree, last any other (0). One that is about to go would hand the range back, so
/// those that are `staying` come first. Those `short` of room come after all others that agree: a
/// leader that refuses growth does less harm than one with wrong data.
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

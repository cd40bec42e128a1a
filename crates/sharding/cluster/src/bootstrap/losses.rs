//! Finishes a bootstrap during which initial nodes have lost their data.
//!
//! `cluster.founders` lists the initial nodes. The bootstrap plan assigns each of them a node id,
//! and each range a first leader, which initializes the range's Raft group. An initial node is
//! *lost* if it has restarted with an empty data directory since the plan was made.
//!
//! Invariants:
//! * A lost initial node never gets its id again, and the stored plan never changes.
//! * If a range's first leader is lost, all its remaining replicas initialize the range. One would
//!   not be enough, because a replica refuses if it has already voted for the lost initial node.
//!   Several are safe: they begin with the same members, and nothing is committed before a majority
//!   has elected one.
//! * A bootstrap in which a range has lost its majority is not finished, so no client can have
//!   written to its cluster.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use holdfast_gateway::api::ApiError;
use holdfast_wire::system::v1::FoundingPlan as BootstrapPlan;

use super::{Bootstrap, PlanError, refused};

/// The remedy for a bootstrap that cannot be finished.
pub(super) const START_OVER: &str = "if the cluster has never been used, stop all nodes, empty \
                                     their data directories, and start them again";

impl Bootstrap {
    /// Returns the ids of the initial nodes that have lost their data; none without
    /// `cluster.founders`.
    ///
    /// # Errors
    /// An initial node does not respond, or a range has lost its majority.
    pub(super) async fn lost_initial_nodes(
        &self,
        plan: &BootstrapPlan,
    ) -> Result<BTreeSet<u64>, PlanError> {
        let mut lost = BTreeSet::new();
        if self.context.founders.is_empty() {
            return Ok(lost);
        }
        // A store id is the random ID of a data directory, so it changes if the data is lost.
        let own_store = self.context.files.store().to_bytes();
        let mut others = Vec::new();
        for ((node, store), address) in
            plan.nodes.iter().zip(&plan.store_ids).zip(&plan.peer_addresses)
        {
            if *store != own_store.as_slice() {
                others.push((node.id, address.as_str()));
            }
        }
        let mut probes = Vec::new();
        for (node, address) in &others {
            probes.push(self.has_lost_its_data(plan, *node, address));
        }
        let verdicts = try_join_all(probes).await?;
        let mut addresses = Vec::new();
        for ((node, address), is_lost) in others.into_iter().zip(verdicts) {
            if is_lost {
                lost.insert(node);
                addresses.push(address);
            }
        }
        let addresses = addresses.join(", ");
        if let Some(range) = without_majority(plan, &lost) {
            let error = refused(format!(
                "range {range} has no majority, because the data of {addresses} was lost during \
                 the bootstrap; {START_OVER}"
            ));
            return Err(PlanError { error, is_stuck: true });
        }
        if !lost.is_empty() {
            tracing::warn!(addresses, "founders have lost their data; they will join as new nodes");
        }
        Ok(lost)
    }

    /// Whether the initial node `node` of `plan` has lost its data directory since the plan was
    /// made. It may have voted under that id, so it must not get it again. It joins as a new node
    /// instead.
    async fn has_lost_its_data(
        &self,
        plan: &BootstrapPlan,
        node: u64,
        address: &str,
    ) -> Result<bool, ApiError> {
        let found = self.context.transport.probe(address).await.map_err(ApiError::NotReady)?;
        let mut planned = plan.nodes.iter().zip(&plan.store_ids);
        let Some((planned, store)) = planned.find(|(planned, _)| planned.id == node) else {
            return Ok(false);
        };
        if found.store_id == *store {
            return Ok(false);
        }
        let has_same_address = found.node.is_some_and(|n| n.peer_address == planned.peer_address);
        if has_same_address && !plan.store_ids.contains(&found.store_id) {
            return Ok(true);
        }
        // A name may still resolve to an IP address that another node has taken over.
        Err(ApiError::NotReady(format!("a different node responds at {address}")))
    }
}

/// Returns a range of `plan` that has no majority without the `lost` nodes.
fn without_majority(plan: &BootstrapPlan, lost: &BTreeSet<u64>) -> Option<u64> {
    plan.ranges.iter().find_map(|range| {
        let left = range.replicas.iter().filter(|replica| !lost.contains(&replica.node_id));
        (2 * left.count() <= range.replicas.len()).then_some(range.id)
    })
}

/// Returns the copy of `plan` for `node`, in which it is the first leader of those of its ranges
/// that a `lost` node was to lead.
pub(super) fn plan_for(plan: &BootstrapPlan, lost: &BTreeSet<u64>, node: u64) -> BootstrapPlan {
    assert!(!lost.contains(&node), "a lost founder never gets its id again");
    let mut plan = plan.clone();
    for range in &mut plan.ranges {
        let is_hosted = range.replicas.iter().any(|replica| replica.node_id == node);
        if is_hosted && lost.contains(&range.leader_node_id) {
            range.leader_node_id = node;
        }
    }
    plan
}

#[cfg(test)]
mod tests {
    use holdfast_wire::v1;

    use super::*;

    /// Range 0 is on nodes 1 to 3, and range 1 on nodes 3 to 5. The first of each is to lead it.
    fn plan() -> BootstrapPlan {
        let range = |id, first: u64| {
            let replica = |node_id| v1::Replica { node_id, ..v1::Replica::default() };
            let replicas = (first..first + 3).map(replica).collect();
            v1::Range { id, replicas, leader_node_id: first, ..v1::Range::default() }
        };
        BootstrapPlan { ranges: vec![range(0, 1), range(1, 3)], ..BootstrapPlan::default() }
    }

    #[test]
    fn all_remaining_replicas_initialize_the_ranges_of_a_lost_founder() {
        for (node, expected) in [(2, [1, 3]), (4, [1, 4]), (5, [1, 5])] {
            let ranges = plan_for(&plan(), &[3].into(), node).ranges;
            assert!(ranges.iter().map(|range| range.leader_node_id).eq(expected), "{ranges:?}");
        }
    }

    #[test]
    fn a_range_that_has_lost_its_majority_is_found() {
        assert_eq!(without_majority(&plan(), &[2, 4].into()), None);
        assert_eq!(without_majority(&plan(), &[3, 4].into()), Some(1));
    }
}

//! Operator commands that move a replica, and that drain, remove or maintain a node.
//!
//! Any node can serve them. Each command is one *decision*: a transaction on the system range
//! (range 0) that fails if another decision was made since the records were read. `Records` is a
//! copy of the cluster's metadata in range 0, and a `ClusterView` is the form in which the
//! `placement` crate plans on it. The *planner* is the loop that moves replicas automatically. A
//! *range* is a shard. To *drain* a node is to move all replicas off it, and to *maintain* it is to
//! announce an outage during which its replicas are not replaced.

use std::sync::Arc;
use std::time::Duration;

use holdfast_gateway::api::ApiError;
use holdfast_model::{NodeId, RangeId, millis};
use holdfast_placement as placement;
use holdfast_placement::{ClusterView, Decision, NodeState, can_drain, can_remove};
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::{NodeRecord, node_record};
use holdfast_wire::v1;

use super::{status, superseded};
use crate::shared::Context;
use crate::shared::cluster_view::{NodeReports, cluster_view};
use crate::system_range::layout::Records;
use crate::system_range::transaction::{Transaction, pinning_transaction_for};
use crate::system_range::{ATTEMPTS_MAX, TOO_MANY_CONFLICTS, convert};
use crate::versions::OLD_VERSION;

/// Longest maintenance of a node. Until its end, the replicas of the node are not replaced.
const MAINTENANCE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

fn refused(text: impl ToString) -> ApiError {
    ApiError::FailedPrecondition(text.to_string())
}

/// Serves the commands that move a replica, and that drain, remove or maintain a node.
pub(crate) struct MoveCommands {
    context: Arc<Context>,
}

impl MoveCommands {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone() }
    }

    /// Plans the move of a replica to another node.
    ///
    /// # Errors
    /// [`ApiError::FailedPrecondition`]: why it cannot, with the remedy.
    pub(crate) async fn move_replica(
        &self,
        request: v1::MoveReplicaRequest,
        deadline: Deadline,
    ) -> Result<v1::Move, ApiError> {
        let range = RangeId(request.range_id);
        let from = NodeId(request.from_node_id);
        let to = (request.to_node_id != 0).then_some(NodeId(request.to_node_id));
        self.decide_on(deadline, |records, view| {
            let decision = placement::manual_move(view, range, from, to).map_err(refused)?;
            let response = match &decision {
                Decision::Move { planned_move, .. } => {
                    status::describe_move(records, range, planned_move)
                }
                // These only delete a planned move or a replica's record.
                Decision::Withdraw { .. } | Decision::Forget(_) => v1::Move::default(),
            };
            // The new replica is *pinned*: the planner will not move it to balance keyspaces or
            // request load across the nodes.
            Ok((pinning_transaction_for(records, &decision), response))
        })
        .await
    }

    /// Starts draining a node, which moves all its replicas elsewhere, or cancels the drain.
    ///
    /// # Errors
    /// [`ApiError::FailedPrecondition`]: some range has no other node to move to, with the remedy.
    pub(crate) async fn drain(
        &self,
        request: v1::DrainNodeRequest,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let node = NodeId(request.node_id);
        self.decide_on(deadline, |records, view| {
            let next = if request.cancel {
                cancel_drain(records, node)?
            } else {
                start_drain(records, view, node)?
            };
            Ok((with_node(records, node, next), ()))
        })
        .await
    }

    /// Permanently removes a drained node.
    ///
    /// # Errors
    /// [`ApiError::FailedPrecondition`]: it is not drained, or a record of range 0 still refers to
    /// it.
    pub(crate) async fn remove(
        &self,
        request: v1::RemoveNodeRequest,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let node = NodeId(request.node_id);
        self.decide_on(deadline, |records, view| {
            Ok((with_node(records, node, removed_record(records, view, node)?), ()))
        })
        .await
    }

    /// Sets or ends a maintenance period, in which the replicas of an unreachable node are not
    /// replaced.
    ///
    /// # Errors
    /// [`ApiError::FailedPrecondition`]: the cluster has no such node.
    pub(crate) async fn maintain(
        &self,
        request: v1::MaintainNodeRequest,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let node = NodeId(request.node_id);
        let duration = Duration::from_millis(request.duration_ms);
        if duration > MAINTENANCE_MAX {
            let days = MAINTENANCE_MAX.as_secs() / (24 * 3600);
            return Err(ApiError::Invalid(format!(
                "the maintenance period must not exceed {days} days"
            )));
        }
        let until =
            if duration.is_zero() { duration } else { self.context.clock.wall() + duration };
        let maintained_until_ms = millis(until);
        self.decide_on(deadline, |records, _| {
            let known = member(records, node)?;
            let next = NodeRecord { maintained_until_ms, ..known.clone() };
            Ok((with_node(records, node, Some(next)), ()))
        })
        .await
    }

    /// Commits the transaction that `plan` returns for the current records and the view of them,
    /// and returns its response. An empty transaction is not committed.
    ///
    /// # Errors
    /// Those of `plan`, and those of range 0. If the outcome is unknown, the command can be
    /// repeated.
    async fn decide_on<T>(
        &self,
        deadline: Deadline,
        plan: impl Fn(&Records, &ClusterView) -> Result<(Transaction, T), ApiError>,
    ) -> Result<T, ApiError> {
        // `false`: this node's cached `Records` suffice if they include the latest decision, even
        // if they lack other writes.
        let known = self.context.system_range.current_records(false, deadline).await?;
        // Moves need a cluster version at which every node supports them.
        if !known.allows_moves() {
            return Err(refused(format!(
                "the cluster's nodes cannot be changed yet: {OLD_VERSION}"
            )));
        }
        // The nodes' reports on their disks, connections and ranges complete the view.
        let mut reports = NodeReports::default();
        self.context.reporter.gather(&known, &mut reports).await;
        for _ in 0..ATTEMPTS_MAX {
            // Read all of range 0: a move that is planned on outdated members is cancelled at once.
            let records = self.context.system_range.current_records(true, deadline).await?;
            let too_early = || ApiError::NotReady("the cluster is still bootstrapping".into());
            let view = cluster_view(&records, &reports).ok_or_else(too_early)?;
            let (transaction, response) = plan(&records, &view)?;
            if transaction.is_empty()
                || self.context.system_range.commit(&records, transaction, deadline).await?
            {
                return Ok(response);
            }
        }
        Err(refused(TOO_MANY_CONFLICTS))
    }
}

/// Returns the record of a node that was not removed.
fn member(records: &Records, node: NodeId) -> Result<&NodeRecord, ApiError> {
    let known = records.nodes.get(&node.0).map(|known| &known.value);
    let known = known.ok_or_else(|| refused(format!("the cluster has no node {}", node.0)))?;
    match convert::node_state(known) {
        NodeState::Removed => Err(refused(format!("node {} was permanently removed", node.0))),
        _ => Ok(known),
    }
}

/// Returns the transaction that gives a node its `next` record; an empty one if there is none.
fn with_node(records: &Records, node: NodeId, next: Option<NodeRecord>) -> Transaction {
    let mut transaction = Transaction::new(records);
    if let Some(next) = next {
        transaction.put_node(records, node.0, &next);
    }
    transaction
}

/// Returns the next record of a node to drain; `None` if it is being drained, or was removed
/// automatically.
fn start_drain(
    records: &Records,
    view: &ClusterView,
    node: NodeId,
) -> Result<Option<NodeRecord>, ApiError> {
    // A script that replaces a disk drains the old node, and may come too late.
    if records.nodes.get(&node.0).is_some_and(|known| superseded::was_removed(&known.value)) {
        return Ok(None);
    }
    let known = member(records, node)?;
    if convert::node_state(known) == NodeState::Draining {
        return Ok(None);
    }
    can_drain(view, node).map_err(refused)?;
    Ok(Some(NodeRecord { state: node_record::State::Draining.into(), ..known.clone() }))
}

/// Returns the next record of a node that is not to be drained any more; `None` if it is not.
fn cancel_drain(records: &Records, node: NodeId) -> Result<Option<NodeRecord>, ApiError> {
    let known = member(records, node)?;
    let is_draining = convert::node_state(known) == NodeState::Draining;
    let state = node_record::State::Active.into();
    Ok(is_draining.then(|| NodeRecord { state, ..known.clone() }))
}

/// Returns the final record of a removed node, with only what is needed to reject it permanently.
/// Returns `None` if the node is already removed.
fn removed_record(
    records: &Records,
    view: &ClusterView,
    node: NodeId,
) -> Result<Option<NodeRecord>, ApiError> {
    let state = records.nodes.get(&node.0).map(|known| convert::node_state(&known.value));
    if state == Some(NodeState::Removed) {
        return Ok(None);
    }
    let known = member(records, node)?;
    if state != Some(NodeState::Draining) {
        let remedy = format!("run `holdfast cluster drain {}` first", node.0);
        return Err(refused(format!("node {} has not been drained; {remedy}", node.0)));
    }
    if !can_remove(view, node) || is_referenced(records, node) {
        let text = "still has replicas; wait until it is fully drained, or if its ranges have \
                    permanently lost their majority, see `holdfast cluster recover`";
        return Err(refused(format!("node {} {text}", node.0)));
    }
    Ok(Some(last_record(known, v1::Node { id: node.0, ..v1::Node::default() })))
}

/// Returns the record that a removed node keeps, in which it is described by `node`.
pub(super) fn last_record(known: &NodeRecord, node: v1::Node) -> NodeRecord {
    NodeRecord {
        node: Some(node),
        state: node_record::State::Removed.into(),
        newest_version: 0,
        maintained_until_ms: 0,
        weight_changed_at_ms: 0,
        ..known.clone()
    }
}

/// Whether an active record refers to the node, even for ranges that are not in the view: those
/// that are being created or dropped.
pub(super) fn is_referenced(records: &Records, node: NodeId) -> bool {
    let mut replicas = records.replicas.values().map(|record| convert::replica(&record.value));
    replicas.any(|replica| replica.is_active() && replica.node == node)
        || status::unwritten(records, node) > 0
}

#[cfg(test)]
mod tests {
    use holdfast_model::ReplicaId;
    use holdfast_placement::ReplicaRecord;
    use holdfast_wire::system::v1::{Cluster, KeyspaceRecord};
    use prost::Message;

    use super::*;
    use crate::system_range::layout::{self, Versioned};
    use crate::system_range::transaction::tests::apply;

    const LAST: NodeId = NodeId(4);

    /// A cluster of `count` nodes without ranges.
    fn records(count: u64) -> Records {
        let cluster = Some(Versioned { value: Cluster::default(), revision: 1 });
        let mut records = Records { cluster, ..Records::default() };
        for id in 1..=count {
            let node = Some(v1::Node { id, weight_milli: 1_000, ..v1::Node::default() });
            let value = NodeRecord { node, store_id: vec![id as u8; 16].into(), ..<_>::default() };
            records.nodes.insert(id, Versioned { value, revision: 1 });
        }
        records
    }

    fn seen(records: &Records) -> ClusterView {
        cluster_view(records, &NodeReports::default()).unwrap()
    }

    fn write(records: &mut Records, next: Option<NodeRecord>) {
        let transaction = with_node(records, LAST, next);
        apply(records, &transaction);
    }

    #[test]
    fn a_node_is_drained_then_removed_and_each_command_can_be_repeated() {
        let mut records = records(4);
        let early = removed_record(&records, &seen(&records), LAST).unwrap_err().to_string();
        assert!(
            early.contains("node 4 has not been drained; run `holdfast cluster drain 4`"),
            "{early}"
        );
        let missing = start_drain(&records, &seen(&records), NodeId(99)).unwrap_err().to_string();
        assert!(missing.contains("the cluster has no node 99"), "{missing}");
        let next = start_drain(&records, &seen(&records), LAST).unwrap();
        write(&mut records, next);
        assert_eq!(start_drain(&records, &seen(&records), LAST), Ok(None));
        records.nodes.get_mut(&4).unwrap().value.weight_changed_at_ms = 7;
        let next = removed_record(&records, &seen(&records), LAST).unwrap();
        assert_eq!(next.as_ref().unwrap().weight_changed_at_ms, 0, "balance would wait for it");
        write(&mut records, next);
        assert_eq!(removed_record(&records, &seen(&records), LAST), Ok(None));
        let last = &records.nodes[&4].value;
        assert_eq!((last.state(), last.store_id.len()), (node_record::State::Removed, 16));
        assert!(start_drain(&records, &seen(&records), LAST).is_err());
        assert!(cancel_drain(&records, LAST).is_err(), "removed is final");
    }

    #[test]
    fn a_drain_can_be_taken_back_and_the_last_node_cannot_leave() {
        let mut records = records(4);
        assert_eq!(cancel_drain(&records, LAST), Ok(None));
        let next = start_drain(&records, &seen(&records), LAST).unwrap();
        write(&mut records, next);
        let next = cancel_drain(&records, LAST).unwrap();
        write(&mut records, next);
        assert_eq!(records.nodes[&4].value.state(), node_record::State::Active);
        records.nodes.retain(|id, _| *id == 4);
        assert!(start_drain(&records, &seen(&records), LAST).is_err());
    }

    #[test]
    fn a_node_stays_while_anything_names_it_even_a_range_that_does_not_serve_yet() {
        let mut records = records(4);
        let next = start_drain(&records, &seen(&records), LAST).unwrap();
        write(&mut records, next);
        let replica = v1::Replica { id: 1_000, node_id: 4, voter: true };
        let range = v1::Range { id: 9, replicas: vec![replica], ..v1::Range::default() };
        let value = KeyspaceRecord { planned: vec![range], ..KeyspaceRecord::default() };
        records.keyspaces.insert("a".into(), Versioned { value, revision: 1 });
        assert!(removed_record(&records, &seen(&records), LAST).is_err(), "planned");
        records.keyspaces.clear();
        for (removed_at, may_go) in [(None, false), (Some(9), true)] {
            let removed_at = removed_at.map(holdfast_model::LogIndex);
            let record =
                ReplicaRecord { range: RangeId(9), node: LAST, planned_on: None, removed_at };
            let value = convert::replica_record(&record).encode_to_vec();
            records.set(&layout::replica_key(ReplicaId(1_000)), Some(&value), 2).unwrap();
            assert_eq!(removed_record(&records, &seen(&records), LAST).is_ok(), may_go);
        }
    }
}

//! Checks whether a node can leave the cluster.
//!
//! To *drain* a node is to move all its replicas to other nodes. A drain that could never finish is
//! refused at once, so the check plans a new node for each of its replicas. A move must not lower
//! the *margin* of a range (shard): the voters and zones that it can lose without losing its
//! quorum.
//!
//! A range's `records` in the cluster's metadata are its planned move and its replicas. A replica's
//! record is *active* until it is marked as removed.

use std::fmt;

use holdfast_env::defect;
use holdfast_model::{NodeId, RangeId, ReplicaId};

use crate::choice::{any_node, candidates, least_loaded};
use crate::loads::NodeLoad;
use crate::need::surplus;
use crate::plan::Planner;
use crate::shortage::{joining, refine_reason};
use crate::{ClusterView, NodeState, Range, Reason};

/// The reason why a node cannot leave. Its text names the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CannotLeave {
    /// The cluster has no such node.
    Unknown(NodeId),
    /// No other node takes replicas.
    LastNode,
    /// No node can take the replicas until this one has joined.
    Joining(NodeId),
    /// A range could not go anywhere else.
    Range {
        /// The first such range.
        range: RangeId,
        /// The obstacle.
        reason: Reason,
    },
}

impl fmt::Display for CannotLeave {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown(NodeId(node)) => write!(f, "the cluster has no node {node}"),
            Self::LastNode => {
                f.write_str("no other node can take over this node's replicas; add a node first")
            }
            Self::Joining(NodeId(node)) => {
                write!(f, "node {node} has not finished joining; try again once it has")
            }
            Self::Range { range: RangeId(range), reason } => {
                write!(f, "range {range} cannot be moved off the node: {reason}")
            }
        }
    }
}

/// Checks whether every replica of `node` can move to a node with disk space, without lowering its
/// range's margin. Nodes that are already leaving are no targets.
///
/// # Errors
/// [`CannotLeave`], with what has to change before the node can be drained.
pub fn can_drain(view: &ClusterView, node: NodeId) -> Result<(), CannotLeave> {
    let mut after = view.clone();
    let Some(leaving) = after.nodes.get_mut(&node) else {
        return Err(CannotLeave::Unknown(node));
    };
    leaving.state = NodeState::Draining;
    let mut planner = Planner::new(&after);
    if !planner.loads.nodes.iter().any(|load| load.takes_replicas) {
        return Err(joining(&after).map_or(CannotLeave::LastNode, CannotLeave::Joining));
    }
    for (id, range) in &after.ranges {
        let Some(replica) =
            range.voters().iter().find(|r| range.membership.members.get(r) == Some(&node))
        else {
            continue;
        };
        // The range has too many voters anyway, so this one needs no replacement.
        if surplus(range.voters().len(), after.voters_wanted(*id, range)) > 0 {
            continue;
        }
        if let Err(reason) = find_target(&mut planner, *id, range, *replica) {
            // If the remedy is another node, `refine_reason` names one that is joining or has
            // failed.
            return Err(match refine_reason(&after, range, reason) {
                Reason::NodeIsJoining(node) => CannotLeave::Joining(node),
                reason => CannotLeave::Range { range: *id, reason },
            });
        }
    }
    Ok(())
}

/// Finds another node for a voter of `range`, and counts the range there.
fn find_target(
    planner: &mut Planner<'_>,
    id: RangeId,
    range: &Range,
    replica: ReplicaId,
) -> Result<(), Reason> {
    // A move in progress will change which nodes hold the range. So only check that enough nodes
    // accept replicas for all its voters.
    let recipients = planner.loads.nodes.iter().filter(|load| load.takes_replicas).count();
    if range.records.planned_move.is_some() && range.voters().len() <= recipients {
        return Ok(());
    }
    let staying = range.nodes_without(&[replica]);
    let target = |may_take: fn(&NodeLoad) -> bool| -> Result<NodeId, Reason> {
        let found = candidates(&planner.loads, range, &staying, may_take)?.into_iter();
        let found = found.filter(|load| planner.keeps_margin(id, range, &[replica], &[load.id]));
        least_loaded(&planner.loads, id, range, found)
            .ok_or_else(|| planner.margin_obstacle(range, &staying))
    };
    // Prefer nodes that have not just taken over another member's address with an empty disk.
    match target(NodeLoad::has_no_predecessor).or_else(|_| target(any_node)) {
        Ok(to) => planner.loads.add(to, range),
        // The remains of an earlier move are being removed, which is only a temporary obstacle.
        Err(Reason::CleaningUp) => {}
        Err(reason) => return Err(reason),
    }
    Ok(())
}

/// Whether `node`, which is being drained, can be removed permanently. In the cluster's metadata,
/// neither an active replica record nor a range's published membership may list it. The memberships
/// alone would not do, since one may be outdated and lack a replica that votes.
pub fn can_remove(view: &ClusterView, node: NodeId) -> bool {
    let is_draining = view.nodes.get(&node).is_some_and(|node| node.state == NodeState::Draining);
    // `defect!` is a seeded bug that only tests enable: the records are ignored.
    let holds_something = view.ranges.values().any(|range| {
        let mut records = range.records.replicas.values();
        range.membership.members.values().any(|host| *host == node)
            || records.any(|record| record.is_active() && record.node == node)
                && !defect!(REMOVED_BY_COPIES)
    });
    is_draining && !holds_something
}

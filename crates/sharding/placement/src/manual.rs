//! Validates and plans a replica move that an operator requests: a range (shard), the source node,
//! and optionally the target node.
//!
//! For example, range 7 has voters on the nodes 1, 2 and 3, in the zones a, b and c. A move from
//! node 3 to node 4 in zone c yields a plan that adds a replica on 4 and removes the one on 3. It
//! is refused if node 4 is in zone a, which would then have two of the three voters. Without a
//! target, the least loaded eligible node is chosen.
//!
//! The input is a `ClusterView` of all nodes and ranges. A range's `records` are its planned move
//! and its replicas, as listed in the cluster's metadata. A node's *predecessor* is a member whose
//! address it has taken over, as after the loss of a disk, and that is not removed yet.

use std::fmt;

use holdfast_model::{NodeId, RangeId, ReplicaId};

use crate::choice::{candidates, least_loaded};
use crate::loads::NodeLoad;
use crate::plan::{Decision, Planner, decision};
use crate::shortage::refine_reason;
use crate::{Cause, ClusterView, PlannedMove, Range, Reason};

/// The reason why a replica cannot be moved as requested. Its text names the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CannotMove {
    /// No such range, or it has not begun to serve, or is being dropped.
    NoRange(RangeId),
    /// The range already gets or loses replicas.
    AlreadyMoving(RangeId),
    /// The range has no voter on the node.
    NoReplica(RangeId, NodeId),
    /// The node has a replica of the range, or has to destroy one first.
    Occupied(RangeId, NodeId),
    /// The node accepts no replicas: it is not active, is leaving, or was unreachable for too long.
    AcceptsNoReplicas(NodeId),
    /// The voters of the range would be spread less evenly over the zones.
    FewerZones(RangeId, NodeId),
    /// Something else prevents the move.
    Range(RangeId, Reason),
}

impl fmt::Display for CannotMove {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoRange(RangeId(range)) => {
                write!(f, "range {range} does not exist or cannot be moved")
            }
            Self::AlreadyMoving(RangeId(range)) => {
                write!(f, "range {range} is already being moved; wait until that move has finished")
            }
            Self::NoReplica(RangeId(range), NodeId(node)) => {
                write!(f, "range {range} has no voter on node {node}")
            }
            Self::Occupied(RangeId(range), NodeId(node)) => {
                write!(f, "node {node} already has a replica of range {range}; choose another node")
            }
            Self::AcceptsNoReplicas(NodeId(node)) => {
                write!(
                    f,
                    "node {node} cannot accept replicas now; choose an active, reachable node"
                )
            }
            Self::FewerZones(RangeId(range), NodeId(node)) => {
                write!(
                    f,
                    "moving range {range} to node {node} would spread it less evenly over the \
                     zones; choose another node"
                )
            }
            Self::Range(RangeId(range), reason) => {
                write!(f, "range {range} cannot be moved: {reason}")
            }
        }
    }
}

/// Returns the decision that `range` moves from the node `from` to the node `to`, or to the best
/// node. The nodes may be at their limit of concurrent snapshot transfers, because the range's
/// leader waits until they are not.
///
/// # Errors
/// [`CannotMove`], with what has to change first.
pub fn manual_move(
    view: &ClusterView,
    id: RangeId,
    from: NodeId,
    to: Option<NodeId>,
) -> Result<Decision, CannotMove> {
    let range = view.ranges.get(&id).ok_or(CannotMove::NoRange(id))?;
    if range.records.planned_move.is_some() {
        return Err(CannotMove::AlreadyMoving(id));
    }
    if range.is_splitting {
        return Err(CannotMove::Range(id, Reason::Splitting));
    }
    // Remains of an earlier move must be removed first.
    if !range.is_clean() {
        return Err(CannotMove::Range(id, Reason::CleaningUp));
    }
    let is_there = |replica: &&ReplicaId| range.membership.members.get(replica) == Some(&from);
    let replica = range.voters().iter().find(is_there).copied();
    let replica = replica.ok_or(CannotMove::NoReplica(id, from))?;
    let planner = Planner::new(view);
    let to = match to {
        Some(to) => check(&planner, id, range, replica, to)?,
        None => best(&planner, id, range, replica)
            .map_err(|reason| CannotMove::Range(id, refine_reason(view, range, reason)))?,
    };
    let planned_move = PlannedMove {
        add: [(view.next_replica, to)].into(),
        remove: [replica].into(),
        // The log position of the membership on which this plan is based.
        planned_on: range.membership.position,
        cause: Cause::Balance,
        since: view.now,
    };
    Ok(decision(id, range, planned_move))
}

/// Returns the best node to replace `replica`.
fn best(
    planner: &Planner<'_>,
    id: RangeId,
    range: &Range,
    replica: ReplicaId,
) -> Result<NodeId, Reason> {
    let staying = range.nodes_without(&[replica]);
    // The eligible nodes in the zones with the fewest replicas of the range.
    let found = candidates(&planner.loads, range, &staying, NodeLoad::has_no_predecessor)?;
    let may_take =
        |load: &&NodeLoad| load.is_replicating && planner.may_replace(id, range, replica, load.id);
    let best = least_loaded(&planner.loads, id, range, found.into_iter().filter(may_take));
    best.ok_or(Reason::NoOtherNode)
}

/// Returns `to` if it can replace `replica`.
fn check(
    planner: &Planner<'_>,
    id: RangeId,
    range: &Range,
    replica: ReplicaId,
    to: NodeId,
) -> Result<NodeId, CannotMove> {
    let recipient = planner.loads.get(to).filter(|load| load.takes_replicas && load.is_replicating);
    let recipient = recipient.ok_or(CannotMove::AcceptsNoReplicas(to))?;
    if range.occupies(to) {
        return Err(CannotMove::Occupied(id, to));
    }
    if !recipient.has_disk_space(range) {
        return Err(CannotMove::Range(id, Reason::NoSpace(to)));
    }
    if !planner.loads.keeps_spread(range, replica, to) {
        return Err(CannotMove::FewerZones(id, to));
    }
    if !planner.keeps_margin(id, range, &[replica], &[to]) {
        // A node that took over a member's address with an empty disk adds no margin yet.
        let succeeds = |predecessor| Reason::ReplacesNode { node: to, predecessor };
        return Err(CannotMove::Range(
            id,
            recipient.predecessor.map_or(Reason::LowersMargin, succeeds),
        ));
    }
    Ok(to)
}

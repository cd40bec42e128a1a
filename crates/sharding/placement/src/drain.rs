//! The nodes that can leave: a drain that could never end is refused at once.

use std::fmt;

use holdfast_env::defect;
use holdfast_model::{NodeId, RangeId, ReplicaId};

use crate::choice::{candidates, least_loaded};
use crate::loads::Loads;
use crate::need::surplus;
use crate::shortage::{explained, joining};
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

/// Checks whether every range of `node` has another place to go, room included. Nodes that are
/// leaving already are none.
///
/// # Errors
/// [`CannotLeave`], with what has to change before the node can be drained.
pub fn can_drain(view: &ClusterView, node: NodeId) -> Result<(), CannotLeave> {
    let mut after = view.clone();
    let Some(leaving) = after.nodes.get_mut(&node) else {
        return Err(CannotLeave::Unknown(node));
    };
    leaving.state = NodeState::Draining;
    let mut loads = Loads::new(&after);
    if !loads.nodes.iter().any(|load| load.takes_replicas) {
        return Err(joining(&after).map_or(CannotLeave::LastNode, CannotLeave::Joining));
    }
    for (id, range) in &after.ranges {
        let Some(replica) =
            range.voters().iter().find(|r| range.copy.members.get(r) == Some(&node))
        else {
            continue;
        };
        if surplus(range.voters().len(), after.voters_wanted(*id, range)) > 0 {
            continue;
        }
        if let Err(reason) = find_place(&mut loads, *id, range, *replica) {
            return Err(match explained(&after, range, reason) {
                Reason::NodeIsJoining(node) => CannotLeave::Joining(node),
                reason => CannotLeave::Range { range: *id, reason },
            });
        }
    }
    Ok(())
}

/// Finds another node for a voter of `range`, and counts the range there.
fn find_place(
    loads: &mut Loads,
    id: RangeId,
    range: &Range,
    replica: ReplicaId,
) -> Result<(), Reason> {
    // Which nodes will be free after a move is not known yet, only how many it takes.
    let takers = loads.nodes.iter().filter(|load| load.takes_replicas).count();
    if range.records.planned_move.is_some() && range.voters().len() <= takers {
        return Ok(());
    }
    match candidates(loads, range, &range.nodes_without(&[replica])) {
        Ok(found) => {
            let to = least_loaded(loads, id, range, found.into_iter());
            to.into_iter().for_each(|to| loads.add(to, range));
            Ok(())
        }
        Err(Reason::CleaningUp) => Ok(()),
        Err(reason) => Err(reason),
    }
}

/// Whether `node`, which is being drained, can be removed for good: no active record and no
/// published copy names it. A copy alone would not do, since it may lack a replica that votes.
pub fn can_remove(view: &ClusterView, node: NodeId) -> bool {
    let is_draining = view.nodes.get(&node).is_some_and(|node| node.state == NodeState::Draining);
    let holds_something = view.ranges.values().any(|range| {
        let mut records = range.records.replicas.values();
        range.copy.members.values().any(|host| *host == node)
            || records.any(|record| record.is_active() && record.node == node)
                && !defect!(REMOVED_BY_COPIES)
    });
    is_draining && !holds_something
}

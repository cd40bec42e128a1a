//! The remedy for a range that has no node for another replica.
//!
//! Adding a node is the whole truth only if none is on its way and none is down. Fewer replicas are
//! never the remedy: the operator would give up copies just when some are missing.

use holdfast_model::NodeId;

use crate::{ClusterView, Node, NodeState, Range, Reason};

/// Returns a node that takes replicas as soon as it has finished joining.
pub(crate) fn joining(view: &ClusterView) -> Option<NodeId> {
    let arrives = |node: &Node| {
        node.state == NodeState::Joining && !node.is_leaving() && !node.is_dead(view.dead_after)
    };
    view.nodes.iter().find(|(_, node)| arrives(node)).map(|(id, _)| *id)
}

/// Returns a node that would take replicas if it were not down, preferably one of `range`.
fn down(view: &ClusterView, range: &Range) -> Option<NodeId> {
    let is_down = |node: &Node| node.stays() && node.is_dead(view.dead_after);
    let down = view.nodes.iter().filter(|(_, node)| is_down(node)).map(|(id, _)| *id);
    down.min_by_key(|id| !range.occupies(*id))
}

/// Replaces a `reason` that asks for another node by one that names the node that is missing.
pub(crate) fn explained(view: &ClusterView, range: &Range, reason: Reason) -> Reason {
    if !reason.asks_for_a_node() {
        return reason;
    }
    if let Some(node) = joining(view) {
        return Reason::NodeIsJoining(node);
    }
    match reason {
        Reason::TooFewNodes { .. } | Reason::NoOtherNode | Reason::ThirdNodeIsMissing => {
            down(view, range).map_or(reason, Reason::NodeIsDown)
        }
        _ => reason,
    }
}

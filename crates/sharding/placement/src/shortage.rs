//! Chooses the advice for an operator when a range (one shard) has no node for another replica.
//!
//! "Add a node" is the right advice only if no node is joining and none is down. Fewer replicas are
//! never the advice, because the operator would give up copies just when some are missing.
//!
//! A `Reason` tells the operator why the range is waiting, and a `ClusterView` has the state of all
//! nodes and ranges. A node is *dead* once it has been unreachable from all nodes for `dead_after`.
//! It is *leaving* if its replicas are to be moved away, and it *stays* if it is active and not
//! leaving.

use holdfast_model::NodeId;

use crate::{ClusterView, Node, NodeState, Range, Reason};

/// Returns a node that takes replicas as soon as it has finished joining.
pub(crate) fn joining(view: &ClusterView) -> Option<NodeId> {
    let arrives = |node: &Node| {
        node.state == NodeState::Joining && !node.is_leaving() && !node.is_dead(view.dead_after)
    };
    view.nodes.iter().find(|(_, node)| arrives(node)).map(|(id, _)| *id)
}

/// Returns a node that would take replicas if it were not down, preferably one that `range`
/// *occupies*: it has a replica of the range, is about to get one, or has to destroy one.
fn down(view: &ClusterView, range: &Range) -> Option<NodeId> {
    let is_down = |node: &Node| node.stays() && node.is_dead(view.dead_after);
    let down = view.nodes.iter().filter(|(_, node)| is_down(node)).map(|(id, _)| *id);
    down.min_by_key(|id| !range.occupies(*id))
}

/// Replaces a `reason` whose remedy is another node by one that identifies the joining or failed
/// node.
pub(crate) fn refine_reason(view: &ClusterView, range: &Range, reason: Reason) -> Reason {
    if !reason.asks_for_a_node() {
        return reason;
    }
    if let Some(node) = joining(view) {
        return Reason::NodeIsJoining(node);
    }
    match reason {
        // There are fewer nodes than replicas, only the node of the replica to replace could take a
        // new one, or the range has a voter and a learner but no third node.
        Reason::TooFewNodes { .. } | Reason::NoOtherNode | Reason::ThirdNodeIsMissing => {
            down(view, range).map_or(reason, Reason::NodeIsDown)
        }
        _ => reason,
    }
}

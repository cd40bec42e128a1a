//! Decides which unreachable nodes have their replicas replaced now, and why the others have to
//! wait.
//!
//! A node is *dead* once no node has reached it for `dead_after` (5 minutes by default), or it was
//! removed. A dead node is *lost*, and due for replacement, unless an operator has announced its
//! outage as *maintenance*. Only one lost node, or the lost nodes of one zone, are replaced at a
//! time. For example, node 1 in zone A has been unreachable for 10 minutes, and nodes 4 and 5 in
//! zone B for 6. The replicas of node 1 are replaced first, and then those of 4 and 5 together.
//!
//! Nothing is replaced unless the planner reaches most nodes, because the fault may otherwise be on
//! its own side. A node that responds, but whose logs have not advanced for `dead_after`, is
//! *stalled*. Outside maintenance it is *stuck*, and its replicas are replaced too.
//!
//! The *planner* decides replica moves from a `ClusterView`, its snapshot of the nodes and ranges
//! (shards). A `Reason` tells the operator why a replacement waits.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_model::NodeId;

use crate::choice::{any_node, candidates};
use crate::loads::NodeLoads;
use crate::{ClusterView, Node, NodeState, Reason};

/// Returns the unreachable nodes whose replicas are replaced now: one node, or the nodes of one
/// zone. There are none unless [`most_reachable`].
pub(crate) fn replaced(
    view: &ClusterView,
    loads: &NodeLoads,
    most_reachable: bool,
) -> BTreeSet<NodeId> {
    if !most_reachable {
        return BTreeSet::new();
    }
    let mut groups: BTreeMap<(&str, Option<NodeId>), BTreeSet<NodeId>> = BTreeMap::new();
    for (id, node) in &view.nodes {
        if is_lost(view, node) && node.state != NodeState::Removed {
            // Nodes without a zone have nothing in common.
            let alone = node.zone.is_empty().then_some(*id);
            groups.entry((&node.zone, alone)).or_default().insert(*id);
        }
    }
    let downtime = |nodes: &BTreeSet<NodeId>| -> Duration {
        let of_node = |id| view.nodes.get(id).map_or(Duration::ZERO, |node| node.unreachable_for);
        nodes.iter().map(of_node).max().unwrap_or_default()
    };
    let mut groups: Vec<BTreeSet<NodeId>> = groups.into_values().collect();
    groups.sort_by_key(|nodes| Reverse(downtime(nodes)));
    // A group that cannot be replaced does not block the others.
    // Prefer a group with a replica that can move. Otherwise take one that has any replica.
    let helped = groups.iter().find(|nodes| holds_ranges(view, loads, nodes, true));
    let stuck = || groups.iter().find(|nodes| holds_ranges(view, loads, nodes, false));
    helped.or_else(stuck).cloned().unwrap_or_default()
}

/// Whether some range (shard) has a voter on `nodes`. With `replaceable`, only voters count that
/// another node could replace, or that are being replaced. That excludes ranges without a majority.
fn holds_ranges(
    view: &ClusterView,
    loads: &NodeLoads,
    nodes: &BTreeSet<NodeId>,
    replaceable: bool,
) -> bool {
    view.ranges.values().any(|range| {
        // The nodes of all its voters.
        let hosts = range.nodes_without(&[]);
        let staying: Vec<_> = hosts.iter().copied().filter(|node| !nodes.contains(node)).collect();
        let is_moving = range.records.planned_move.is_some();
        let has_target = || is_moving || candidates(loads, range, &staying, any_node).is_ok();
        let can_move = || view.has_majority(range) && has_target();
        staying.len() < hosts.len() && (!replaceable || can_move())
    })
}

/// Whether the planner reaches a majority of the active and draining nodes. Unreachable nodes
/// without replicas do not count, because a node leaves one behind each time it is wiped. Cost: a
/// scan of all ranges for each unreachable node, so a plan calls it once.
pub(crate) fn most_reachable(view: &ClusterView) -> bool {
    let works = |node: &Node| matches!(node.state, NodeState::Active | NodeState::Draining);
    let has_replicas = |id: &NodeId| {
        let mut ranges = view.ranges.values();
        ranges.any(|range| range.membership.members.values().any(|host| host == id))
    };
    let (mut reachable, mut unreachable) = (0, 0);
    for (id, node) in view.nodes.iter().filter(|(_, node)| works(node)) {
        if node.unreachable_for.is_zero() {
            reachable += 1;
        } else if has_replicas(id) {
            unreachable += 1;
        }
    }
    reachable > unreachable
}

/// Whether `node` is dead, and not only under maintenance.
pub(crate) fn is_lost(view: &ClusterView, node: &Node) -> bool {
    let may_return = is_maintained(node, view.now) && node.state != NodeState::Removed;
    node.is_dead(view.dead_after) && !may_return
}

/// Whether the replicas of `node` are replaced because its logs have stopped advancing.
pub(crate) fn is_stuck(view: &ClusterView, node: &Node) -> bool {
    node.is_stalled(view.dead_after) && !is_maintained(node, view.now)
}

fn is_maintained(node: &Node, now: Duration) -> bool {
    node.maintained_until.is_some_and(|until| now < until)
}

/// Returns why node `id` is not replaced now; `None` unless it has been unreachable for
/// `dead_after`.
pub(crate) fn reason_to_wait(
    view: &ClusterView,
    id: NodeId,
    most_reachable: bool,
) -> Option<Reason> {
    let node = view.nodes.get(&id)?;
    if node.unreachable_for.is_zero() || node.unreachable_for < view.dead_after {
        return None;
    }
    Some(if node.is_heard_by_others {
        Reason::ReachableFromOthers(id)
    } else if is_maintained(node, view.now) {
        Reason::Maintained(id)
    } else if !most_reachable {
        Reason::MostNodesAreUnreachable
    } else {
        Reason::AnotherIsReplacedFirst
    })
}

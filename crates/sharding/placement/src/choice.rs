//! Chooses the node for a new replica of a range (one shard).
//!
//! Failure zones come first: only nodes in the zones with the fewest replicas of the range are
//! candidates. Among those, the node whose load suffers least is chosen.
//!
//! A `NodeLoad` describes one node: its zone, free disk space and share of the replicas. The node
//! `takes_replicas` if it may hold more, now or soon, and `is_ready` if it can receive a snapshot
//! now. A range `occupies` a node that has a replica of it, is about to, or has yet to destroy one.

use holdfast_model::{NodeId, RangeId};

use crate::loads::{NodeLoad, NodeLoads};
use crate::{Range, Reason};

/// Returns the nodes that could accept a new replica of `range` sooner or later, if its other
/// replicas are on `staying`. Of those that `may_take` it, returns the ones in the zones with the
/// fewest replicas.
///
/// # Errors
/// The reason why there is none: too few nodes, or no disk space. Waiting helps only with
/// [`Reason::CleaningUp`], where a node has yet to destroy an old replica of the range.
pub(crate) fn candidates<'a>(
    loads: &'a NodeLoads,
    range: &Range,
    staying: &[NodeId],
    may_take: fn(&NodeLoad) -> bool,
) -> Result<Vec<&'a NodeLoad>, Reason> {
    let recipients = loads.nodes.iter().filter(|load| load.takes_replicas && may_take(load));
    let is_free = |load: &&NodeLoad| !staying.contains(&load.id) && !range.occupies(load.id);
    let mut found: Vec<&NodeLoad> = recipients.filter(is_free).collect();
    if found.is_empty() {
        return Err(shortage(loads, range, staying));
    }
    found.retain(|load| load.has_disk_space(range));
    if found.is_empty() {
        return Err(Reason::NoSpaceAnywhere);
    }
    Ok(loads.least_crowded(found, staying))
}

/// The filter of [`candidates`] that accepts every node.
pub(crate) fn any_node(_: &NodeLoad) -> bool {
    true
}

/// Returns why no node is free for one more replica of `range`.
fn shortage(loads: &NodeLoads, range: &Range, staying: &[NodeId]) -> Reason {
    let recipients = || loads.nodes.iter().filter(|load| load.takes_replicas);
    let mut others = recipients().filter(|load| !staying.contains(&load.id)).peekable();
    if others.peek().is_none() {
        let replicas = range.replicas_wanted.max(staying.len() + 1);
        return Reason::TooFewNodes { replicas, nodes: recipients().count() };
    }
    // A node that has no member of the range still has to destroy an old replica of it.
    let has_member =
        |load: &NodeLoad| range.membership.members.values().any(|node| *node == load.id);
    if others.all(has_member) { Reason::NoOtherNode } else { Reason::CleaningUp }
}

/// Returns the node that takes one more replica of `range` now, if the others are on `staying`.
///
/// # Errors
/// As [`candidates`]. [`Reason::Queued`] if the best candidates are busy, and
/// [`Reason::TargetIsUnreachable`] if they are unreachable.
pub(crate) fn choose(
    loads: &NodeLoads,
    id: RangeId,
    range: &Range,
    staying: &[NodeId],
    may_take: fn(&NodeLoad) -> bool,
) -> Result<NodeId, Reason> {
    let candidates = candidates(loads, range, staying, may_take)?;
    let is_any_reachable = candidates.iter().any(|load| load.is_replicating);
    let unreachable = candidates.first().filter(|_| !is_any_reachable);
    let obstacle = unreachable.map_or(Reason::Queued, |load| Reason::TargetIsUnreachable(load.id));
    let ready = candidates.into_iter().filter(|load| load.is_ready());
    least_loaded(loads, id, range, ready).ok_or(obstacle)
}

/// Returns the node whose load suffers least from a replica of `range`.
///
/// Ties are broken differently for each range. The ranges of a node thus have their other replicas
/// all over the cluster, and many nodes help to replace it.
pub(crate) fn least_loaded<'a>(
    loads: &NodeLoads,
    id: RangeId,
    range: &Range,
    nodes: impl Iterator<Item = &'a NodeLoad>,
) -> Option<NodeId> {
    // `change` is the effect on the cluster's imbalance if the node gains (1.0) the replica.
    let key = |load: &NodeLoad| (loads.change(load, range, 1.0), preference(id, load.id));
    let keyed = nodes.map(|load| (key(load), load.id));
    let least = keyed.min_by(|((a, x), _), ((b, y), _)| a.total_cmp(b).then(x.cmp(y)));
    least.map(|(_, node)| node)
}

/// Mixes both ids, as SplitMix64 does.
fn preference(range: RangeId, node: NodeId) -> u64 {
    let mix = |value: u64| {
        let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb)
    };
    let first = mix(range.0.wrapping_add(0x9e37_79b9_7f4a_7c15));
    mix(first ^ (first >> 31) ^ node.0)
}

//! The health of ranges that are being split.
//!
//! A split gives the upper half of a range's span to a new range, the *child*. The *parent* *seeds*
//! the child with its data, and the child is later *published* in the cluster map.
//!
//! Until then, the child does not count as a range of the cluster: it may be empty, restart to be
//! seeded, or have no leader, and none of that is a problem. But once its parent has split, only
//! the child can serve the upper half, which the map still shows as the parent's. So a child that
//! stays without a leader makes its parent unavailable.
//!
//! A parent that cannot seed its child is a problem of its node, whether or not it leads.
//!
//! A *range* is a shard, and its *span* is the interval of key hashes that it owns. `HostedReplica`
//! is a replica that runs on this node, and the `registry` lists them.

use std::time::Duration;

use holdfast_model::RangeId;
use holdfast_replica::HostedReplica;

use super::Health;

/// Time after the parent has split on this node within which the child should have a leader.
const ELECTED_WITHIN: Duration = Duration::from_secs(3);

impl Health {
    /// Whether a replica was created for a split, and the map does not have its range.
    pub(super) fn is_unpublished(&self, hosted: &HostedReplica) -> bool {
        hosted.descriptor.parent_range_id != 0
            && !self.context.map.peek().ranges.contains_key(&hosted.group.range)
    }

    /// Returns the unpublished child of `parent`, if it is overdue for a leader. A child that does
    /// not run here counts as having none.
    pub(super) fn leaderless_child(&self, parent: &HostedReplica) -> Option<RangeId> {
        let (child, age) = self.splits.unpublished_child(parent)?;
        let is_led =
            self.context.registry.hosted().get(&child).is_some_and(|child| child.replica.is_led());
        (age >= ELECTED_WITHIN && !is_led).then_some(child)
    }

    /// Describes the first range whose split is stuck on this node.
    pub(super) fn unfinished_split(&self) -> Option<String> {
        self.stalled_seed().or_else(|| self.missing_election())
    }

    /// Describes the first parent on this node that cannot seed its child.
    fn stalled_seed(&self) -> Option<String> {
        self.context.registry.hosted().iter().find_map(|(RangeId(range), hosted)| {
            let reason = hosted.replica.stalled_seed()?;
            Some(format!(
                "range {range} cannot finish its split here, and applies no writes: {reason}; \
                 check the node's disk and its free space"
            ))
        })
    }

    /// Describes the first parent on this node whose child is overdue for a leader.
    fn missing_election(&self) -> Option<String> {
        let hosted = self.context.registry.hosted();
        let found =
            hosted.iter().find_map(|(id, hosted)| Some((*id, self.leaderless_child(hosted)?)));
        let (RangeId(parent), RangeId(child)) = found?;
        Some(format!(
            "range {parent} has split, but its upper half (range {child}) has no known leader"
        ))
    }
}

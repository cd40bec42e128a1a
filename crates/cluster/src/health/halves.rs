//! The health of ranges that are being split.
//!
//! A child is no range of the cluster until it is published: it may be empty, restart to be seeded,
//! or have no leader, and none of that is a problem. But once its parent has split, the child alone
//! can serve the upper half of the span that the map still shows as the parent's. So a child that
//! stays without a leader makes its parent unavailable.

use std::sync::Arc;
use std::time::Duration;

use holdfast_model::RangeId;
use holdfast_replica::{GroupId, Hosted};

use super::Health;

/// Time from the plan of a split within which a child without a leader counts as being elected.
const ELECTED_WITHIN: Duration = Duration::from_secs(3);

impl Health {
    /// Whether a replica was created for a split, and the map does not have its range.
    pub(super) fn is_unpublished(&self, hosted: &Hosted) -> bool {
        hosted.descriptor.parent_range_id != 0
            && !self.map.peek().ranges.contains_key(&hosted.group.range)
    }

    /// Returns the replicas that do not run, each with the reason. The intact children of planned
    /// splits are left out, since they stop to be seeded.
    pub(super) fn stopped(&self) -> Vec<(GroupId, String)> {
        let records = self.system_range.peek();
        let is_seeded = |group: &GroupId| {
            records.parent_of(group.range).is_some() && !self.registry.retired().contains(group)
        };
        self.registry.not_running().into_iter().filter(|(group, _)| !is_seeded(group)).collect()
    }

    /// Returns the replica of the unpublished upper half of `parent`, if that is overdue for a
    /// leader.
    pub(super) fn leaderless_half(&self, parent: &Hosted) -> Option<Arc<Hosted>> {
        let id = parent.group.range;
        let planned = self.map.peek().ranges.get(&id)?.child.as_ref().map(|c| (c.id, c.epoch));
        let (child, epoch) = planned?;
        if parent.range_config()?.epoch < epoch {
            return None;
        }
        let since_ms = self.system_range.peek().splits.get(&id).map_or(0, |r| r.value.since_ms);
        let is_recent =
            self.clock.wall().abs_diff(Duration::from_millis(since_ms)) < ELECTED_WITHIN;
        let child = self.registry.hosted().get(&child).cloned()?;
        (!is_recent && !child.replica.is_led()).then_some(child)
    }

    /// Describes the first range whose upper half has no leader.
    pub(super) fn unfinished_split(&self) -> Option<String> {
        let hosted = self.registry.hosted();
        let found =
            hosted.iter().find_map(|(id, hosted)| Some((*id, self.leaderless_half(hosted)?)));
        let (RangeId(parent), child) = found?;
        let child = child.group.range.0;
        Some(format!(
            "range {parent} has split, but its upper half (range {child}) has no known leader"
        ))
    }
}

//! Checks that a replica move does not reduce the fault tolerance of its range (shard).
//!
//! The `Margin` of a range is the number of voters, and the zones, that it can lose without losing
//! its quorum. For example, voters in zones a, b and c survive the loss of any zone. Moving the
//! third to zone a would make the range depend on a. Such a move may lower the margin only down to
//! the one that the keyspace requires. A repair always passes, since a failed voter does not count.
//!
//! A voter counts only if its node meets two conditions:
//! * It responds and appends to its log.
//! * It has no *predecessor*: it has not just taken the address of another member with an empty
//!   data directory. That machine may only have booted without its volume, and the new node then
//!   disappears when the operator mounts the volume.
//!
//! The *crowding* of some voters is the number of pairs that share a zone: 2 for a, a, b, b, c, and
//! 3 for a, a, a, b, c. The least crowded voters also have the fewest in their fullest zone, and so
//! the largest margin.
//!
//! A node `stays` if it is meant to hold replicas. A range `occupies` a node that has a replica of
//! it, is about to get one, or has yet to destroy one.

use holdfast_env::defect;
use holdfast_model::{Margin, NodeId, RangeId, ReplicaId};

use crate::loads::{NodeLoad, NodeLoads};
use crate::plan::Planner;
use crate::{Range, Reason};

impl Planner<'_> {
    /// Whether `range` has as much margin as now, or as it should have, once it has lost the voters
    /// `remove` and has new ones on `add`. These count as syncing, since the move waits for that.
    pub fn keeps_margin(
        &self,
        id: RangeId,
        range: &Range,
        remove: &[ReplicaId],
        add: &[NodeId],
    ) -> bool {
        let before = self.margin(range, &[], &[]);
        let after = self.margin(range, remove, add);
        if after.covers(&before) {
            return true;
        }
        let wanted = self.view.margin_wanted(self.view.voters_wanted(id, range));
        let needs_zones = before.survives_any_zone() && wanted.survives_any_zone();
        after.spare_voters >= before.spare_voters.min(wanted.spare_voters)
            && (after.survives_any_zone() || !needs_zones)
    }

    /// Whether a replica on `node` can replace `replica` without crowding the range or lowering its
    /// margin.
    pub fn may_replace(
        &self,
        id: RangeId,
        range: &Range,
        replica: ReplicaId,
        node: NodeId,
    ) -> bool {
        self.loads.keeps_spread(range, replica, node)
            && self.keeps_margin(id, range, &[replica], &[node])
    }

    /// Whether the margin of `range` counts its voter `replica`.
    pub fn counts_toward_margin(&self, range: &Range, replica: ReplicaId) -> bool {
        let load = range.membership.members.get(&replica).and_then(|node| self.loads.get(*node));
        load.is_some_and(|load| load.is_replicating && load.has_no_predecessor())
            // Retired replicas are damaged ones.
            && !range.retired.contains(&replica)
    }

    /// Returns why no node that would keep the margin of `range` can get a replica in addition to
    /// those on `staying`. These are the nodes of the zones with the fewest replicas.
    pub fn margin_obstacle(&self, range: &Range, staying: &[NodeId]) -> Reason {
        let hosts = range.nodes_without(&[]);
        let is_outside = |load: &&NodeLoad| load.stays && !hosts.contains(&load.id);
        let outside = self.loads.nodes.iter().filter(is_outside).collect();
        let obstacle = |load: &NodeLoad| match load.predecessor {
            Some(predecessor) => Reason::ReplacesNode { node: load.id, predecessor },
            None if !load.takes_replicas => Reason::ZoneIsDown(load.id),
            None if !load.has_disk_space(range) => Reason::NoSpace(load.id),
            None if range.occupies(load.id) => Reason::CleaningUp,
            None => Reason::LowersMargin,
        };
        let obstacles = self.loads.least_crowded(outside, staying).into_iter().map(obstacle);
        // Prefer to report `CleaningUp`, the removal of what an earlier move has left: it passes by
        // itself.
        let passing = obstacles.min_by_key(|reason| *reason != Reason::CleaningUp);
        passing.unwrap_or(Reason::LowersMargin)
    }

    fn margin(&self, range: &Range, remove: &[ReplicaId], add: &[NodeId]) -> Margin<Option<usize>> {
        let zone = |node: &NodeId| self.loads.zone(*node);
        let staying = range.voters().iter().filter(|id| !remove.contains(id));
        let staying = staying.map(|id| {
            (range.membership.members.get(id).and_then(zone), self.counts_toward_margin(range, *id))
        });
        let has_no_predecessor =
            |node: &NodeId| self.loads.get(*node).is_some_and(NodeLoad::has_no_predecessor);
        Margin::of(staying.chain(add.iter().map(|node| (zone(node), has_no_predecessor(node)))))
    }
}

impl NodeLoads {
    /// Returns the number of pairs of `nodes` that share a zone.
    pub fn crowding(&self, nodes: &[NodeId]) -> usize {
        let with_earlier =
            |(index, node): (usize, &NodeId)| self.neighbours(*node, &nodes[..index]);
        nodes.iter().enumerate().map(with_earlier).sum()
    }

    /// Returns the crowding of `voters` voters that are spread evenly over all zones.
    pub fn crowding_min(&self, voters: usize) -> usize {
        (0..voters).map(|earlier| earlier / self.zones.max(1)).sum()
    }

    /// Returns how many of `others` are in the zone of `node`.
    pub fn neighbours(&self, node: NodeId, others: &[NodeId]) -> usize {
        let zone = self.zone(node);
        let count = others.iter().filter(|other| self.zone(**other) == zone).count();
        // `defect!` is a seeded bug that only tests enable: a zone counts only once.
        if defect!(ZONE_HOLDS_MAJORITY) { count.min(1) } else { count }
    }

    /// Keeps those of `nodes` whose zones have the fewest of `staying`.
    pub fn least_crowded<'a>(
        &self,
        mut nodes: Vec<&'a NodeLoad>,
        staying: &[NodeId],
    ) -> Vec<&'a NodeLoad> {
        let zones: Vec<_> = nodes.iter().map(|load| self.neighbours(load.id, staying)).collect();
        let fewest = zones.iter().min();
        let mut zones = zones.iter();
        nodes.retain(|_| zones.next() == fewest);
        nodes
    }

    /// Whether `range` is no more crowded if `node` replaces `replica`.
    pub fn keeps_spread(&self, range: &Range, replica: ReplicaId, node: NodeId) -> bool {
        let staying = range.nodes_without(&[replica]);
        let from = range.membership.members.get(&replica);
        from.is_none_or(|from| self.neighbours(node, &staying) <= self.neighbours(*from, &staying))
    }

    fn zone(&self, node: NodeId) -> Option<usize> {
        self.get(node).map(|load| load.zone)
    }
}

//! Computes the fault tolerance of the ranges (shards) that this node leads, and the tolerance that
//! the cluster's machines would allow. A range should be reported as lacking voters only if more
//! voters are possible and would help.
//!
//! The *margin* of a range is how many voters, and which *zones* (failure domains, such as racks),
//! it can lose without losing its quorum. It has *zone tolerance* if it survives the loss of any
//! one zone. A *machine* is a peer address, so a node and its replacement at that address count
//! once.
//!
//! For example, a keyspace requests five voters, and there are four machines, in the zones a, a, b
//! and c. A range with voters in a, b and c has zone tolerance. A fourth voter would put half of
//! the voters in a, whose loss would then stop the range. So the range counts as lacking no voter.
//!
//! `fitness` is this node's knowledge of all nodes' disks and connections. A range that a split has
//! created is left out while it is *unpublished*: the cluster map does not list it yet.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_health::RangeMargin;
use holdfast_model::{KeyspaceId, Margin, NodeId};
use holdfast_placement::{NodeState, margin_wanted};
use holdfast_replica::HostedReplica;
use holdfast_wire::peer::v1::Room;
use holdfast_wire::v1::{ReplicaStatus, VoterSet};

use super::Health;
use crate::system_range::convert;
use crate::system_range::layout::Records;
use crate::versions;

/// The numbers of voters that keyspaces request, and the machines that can hold them.
pub(super) struct ReplicationTargets {
    /// The zones of the machines that take replicas or are about to, by peer address. It does not
    /// matter whether they respond now.
    pub(super) zones: BTreeMap<String, String>,
    /// The nodes that were removed. After a disaster recovery, they may still be listed as voters.
    removed: BTreeSet<u64>,
    /// The replication factors, by keyspace.
    factors: BTreeMap<u64, usize>,
    /// Whether placement gives ranges the zone tolerance that the machines allow.
    are_zones_kept: bool,
}

impl ReplicationTargets {
    /// Derives the targets from `records`, a copy of the cluster's metadata.
    pub(super) fn of(records: &Records) -> Self {
        let nodes = records.nodes.values().map(|record| &record.value).filter(|record| {
            matches!(convert::node_state(record), NodeState::Joining | NodeState::Active)
        });
        let hosts = nodes.filter_map(|record| record.node.as_ref());
        // A node of weight 0 takes no replicas, nor does any in a cluster version without moves.
        let hosts = hosts.filter(|node| node.weight_milli > 0 && records.allows_moves());
        let zones = hosts.map(|node| (node.peer_address.to_lowercase(), node.zone.clone()));
        let factors = records.keyspaces.values().filter_map(|record| {
            Some((
                record.value.keyspace.as_ref()?.id,
                records.replicas_wanted(&record.value) as usize,
            ))
        });
        let are_zones_kept = records.cluster_version() >= versions::ZONE_TOLERANCE;
        let is_removed =
            |id: &u64| convert::node_state(&records.nodes[id].value) == NodeState::Removed;
        let removed = records.nodes.keys().copied().filter(is_removed).collect();
        let mut targets =
            Self { zones: zones.collect(), removed, factors: factors.collect(), are_zones_kept };
        // Keyspace 0 is the metadata range. It gets five voters if the machines and zones allow.
        let has_five = targets.zones.len() >= 5 && targets.may_grow(3, 5);
        targets.factors.insert(0, if has_five { 5 } else { 3 });
        targets
    }

    /// Returns the number of voters that the ranges of `keyspace` should have and can have.
    pub(super) fn voters(&self, keyspace: KeyspaceId) -> usize {
        self.factors.get(&keyspace.0).map_or(0, |factor| self.zones.len().min(*factor))
    }

    /// Returns the target for a range that has `present` voters. It is that of `voters`, unless the
    /// range is one short and the additional voter would do harm. A second voter does, because the
    /// loss of either would stop the range. So does one that gives a zone half of the voters.
    fn voters_after(&self, keyspace: KeyspaceId, present: usize) -> usize {
        let wanted = self.voters(keyspace);
        let lacks_node = self.factors.get(&keyspace.0).is_some_and(|factor| *factor > wanted);
        let is_worse = present == 1 || lacks_node && !self.may_grow(present, wanted);
        if wanted == present + 1 && is_worse { present } else { wanted }
    }

    /// Whether the best margin of `to` voters is at least that of `from` voters.
    fn may_grow(&self, from: usize, to: usize) -> bool {
        self.margin(to).covers(&self.margin(from))
    }

    /// Returns the status of a replica. That of a leader has what [`RangeMargin::of`] needs.
    pub(super) fn report(
        &self,
        hosted: &HostedReplica,
        connected: &BTreeSet<NodeId>,
    ) -> ReplicaStatus {
        let mut status = hosted.status(connected);
        if status.role != "leader" {
            return status;
        }
        // A range depends on its previous voters until the new ones alone are committed.
        for known in [hosted.replica.committed_membership(), hosted.replica.membership()] {
            status.voter_sets.extend(known.voters.iter().map(|set| VoterSet {
                node_ids: set.iter().filter_map(|id| Some(known.members.get(id)?.0)).collect(),
            }));
        }
        status.voter_sets.dedup();
        let members =
            |set: &VoterSet| set.node_ids.iter().filter(|id| !self.removed.contains(*id)).count();
        let present = status.voter_sets.iter().map(members).min().unwrap_or(0);
        let wanted = self.voters_after(hosted.range.keyspace, present);
        status.missing_voters = wanted.saturating_sub(present) as u32;
        status.wants_zone_tolerance =
            self.are_zones_kept && self.margin(wanted).survives_any_zone();
        status
    }

    fn margin(&self, voters: usize) -> Margin<&str> {
        margin_wanted(voters, self.zones.values().map(String::as_str))
    }
}

impl Health {
    /// Returns the margins of the ranges that this node leads, by keyspace. Cost: a pass over them.
    pub fn margins(&self) -> BTreeMap<String, Vec<RangeMargin>> {
        let (map, view, hosted) =
            (self.context.map.load(), self.context.fitness.view(), self.context.registry.hosted());
        let connected = self.context.transport.connected().into_iter().collect();
        let targets = ReplicationTargets::of(&self.context.system_range.load());
        let mut margins = BTreeMap::<_, Vec<_>>::new();
        // A leader whose disk hangs does not learn that it was deposed. So it counts only if a
        // quorum has acknowledged it lately (`is_led`).
        let is_stalled = view.stalled.contains(&view.own);
        let leads = |one: &HostedReplica| one.leads() && (!is_stalled || one.replica.is_led());
        for (range, hosted) in
            hosted.iter().filter(|(_, one)| leads(one) && !self.is_unpublished(one))
        {
            let Some(keyspace) = map.keyspace_of_range(*range) else { continue };
            let report = targets.report(hosted, &connected);
            // `Room::None` is a full disk. The metadata range 0 accepts writes even then.
            let has_disk_space =
                |node| range.0 == 0 || self.context.fitness.space_level(node) != Room::None;
            let margin = RangeMargin::of(&map, &view, (view.own, &report), has_disk_space);
            margins.entry(keyspace.name.clone()).or_default().push(margin);
        }
        margins
    }
}

//! The availability of ranges, as this node sees it: whether each can commit, and accepts writes.
//!
//! A range with a voter on this node is judged by that replica. Any other range is judged by the
//! cluster map and by what its nodes report about their connections and disks.
//!
//! A range is a shard, and range 0 stores the cluster's metadata. `HostedReplica` is a replica on
//! this node. `fitness` tracks the connections and disks of all nodes, and a `View` is their state
//! at one moment. `Room` is the level of a node's free disk space.

use std::collections::BTreeSet;

use holdfast_health::{Availability, View, can_commit, count, voters};
use holdfast_model::{NodeId, RangeDescriptor, RangeId};
use holdfast_replica::HostedReplica;
use holdfast_wire::peer::v1::Room;

use super::Health;
use crate::shared::voters::{voter_nodes, votes};

/// The state of a range, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeStatus {
    pub range: RangeId,
    /// The name of its keyspace.
    pub keyspace: String,
    /// The requests that it can serve.
    pub availability: Availability,
    /// Its leader; `None` if none is known, or this node has no voter of the range.
    pub leader: Option<NodeId>,
    /// Whether this node has a voter of the range.
    pub is_hosted: bool,
}

impl Health {
    /// Returns the state of every range in the map. Cost: a pass over all ranges.
    pub fn ranges(&self) -> Vec<RangeStatus> {
        self.ranges_in(&self.context.fitness.view())
    }

    /// Returns the requests that one range can serve; unspecified if it is not in the map.
    pub fn availability_of(&self, range: RangeId) -> Availability {
        let (view, map) = (self.context.fitness.view(), self.context.map.load());
        match self.context.registry.hosted().get(&range).filter(|hosted| votes(hosted)) {
            Some(hosted) => self.availability(&view, hosted),
            None => {
                map.ranges.get(&range).map(|one| self.elsewhere(&view, one)).unwrap_or_default()
            }
        }
    }

    /// Returns the other nodes that this one cannot reach.
    pub fn unreachable(&self) -> BTreeSet<NodeId> {
        self.context.transport.reach().unreachable
    }

    fn ranges_in(&self, view: &View) -> Vec<RangeStatus> {
        let map = self.context.map.load();
        let hosted = self.context.registry.hosted();
        let judged = map.ranges.values().map(|range| {
            let voter = hosted.get(&range.id).filter(|hosted| votes(hosted));
            let keyspace = map.keyspace_with_id(range.keyspace);
            RangeStatus {
                range: range.id,
                keyspace: keyspace.map(|keyspace| keyspace.name.clone()).unwrap_or_default(),
                availability: match voter {
                    Some(hosted) => self.availability(view, hosted),
                    None => self.elsewhere(view, range),
                },
                leader: voter.and_then(|hosted| leader(hosted)),
                is_hosted: voter.is_some(),
            }
        });
        judged.collect()
    }

    /// Returns the requests that the range of a replica can serve.
    pub(super) fn availability(&self, view: &View, hosted: &HostedReplica) -> Availability {
        let replica = &hosted.replica;
        // `is_led` counts only a leader that has been in contact lately.
        let Some(leader) = leader(hosted).filter(|_| replica.is_led()) else {
            return Availability::NoQuorum;
        };
        if self.leaderless_child(hosted).is_some() {
            // The range has split, and its new half has no leader.
            return Availability::NoQuorum;
        }
        // `led_by` checks that the leader reaches a majority of voters that can append.
        match view.led_by(leader, &voter_nodes(hosted)) {
            // This replica leads, but has applied none of its pending entries for seconds.
            Availability::Writable if replica.is_commit_stalled() => Availability::Stalled,
            // The system range accepts writes in any case, since they may be needed to free space.
            Availability::Writable if hosted.group.range != RangeId(0) => {
                self.admission(hosted, leader)
            }
            availability => availability,
        }
    }

    /// Returns the requests that a range without a voter here can serve.
    fn elsewhere(&self, view: &View, range: &RangeDescriptor) -> Availability {
        let availability = view.elsewhere(voters(range).collect());
        if availability != Availability::Writable || range.id == RangeId(0) {
            availability
        } else if !self.context.fitness.has_disk_space_on(voters(range)) {
            Availability::DiskFull
        } else if self.quotas.usage(range.keyspace).is_some_and(|usage| usage.is_used_up()) {
            Availability::QuotaReached
        } else {
            Availability::Writable
        }
    }

    /// Returns whether a range that can commit accepts writes that add data, or why it does not.
    /// `rejects_new_data` means that the disk or the journal (the write-ahead log) has no space for
    /// them.
    fn admission(&self, hosted: &HostedReplica, leader: NodeId) -> Availability {
        let usage = self.quotas.usage(hosted.range.keyspace);
        if !self.context.fitness.has_disk_space_for(hosted)
            || self.context.fitness.space_level(leader) == Room::None
        {
            Availability::DiskFull
        } else if usage.is_some_and(|usage| usage.is_used_up()) {
            Availability::QuotaReached
        } else if hosted.leads()
            && (hosted.replica.rejects_new_data()
                || self.context.registry.disk_status().is_journal_full)
        {
            Availability::DiskFull
        } else if !hosted.replica.reader().alarms().is_empty() {
            // An alarm, as in etcd, is raised on the keyspace.
            Availability::Alarm
        } else {
            Availability::Writable
        }
    }

    /// Returns the ranges that clients can use through this node, and the total number of ranges.
    /// Neither includes range 0.
    fn served(&self, view: &View) -> (Vec<RangeStatus>, usize) {
        let mut ranges = self.ranges_in(view);
        ranges.retain(|range| range.range != RangeId(0));
        let all = ranges.len();
        ranges.retain(|range| {
            can_commit(range.availability) && range.leader.is_none_or(|node| view.reaches(node))
        });
        (ranges, all)
    }

    /// Returns why clients should use other nodes, if this one is cut off from the cluster.
    pub(super) fn isolation(&self) -> Option<String> {
        let mut view = self.context.fitness.view();
        // A load balancer should not drop a node because of a transient failure, so only nodes that
        // have been unreachable for longer (`is_away`) count.
        if let Some(unreachable) = view.unreachable.get_mut(&view.own) {
            unreachable.retain(|node| self.context.transport.is_away(*node));
        }
        let (served, all) = self.served(&view);
        let nodes: Vec<NodeId> = self.context.map.load().nodes.keys().copied().collect();
        view.isolation(&nodes, served.len(), all)
    }

    /// Describes the ranges that clients cannot write through this node, without their keyspaces.
    pub(super) fn limitations(&self) -> Vec<String> {
        let (served, all) = self.served(&self.context.fitness.view());
        let share = |ranges: usize, state: &str| {
            (ranges > 0).then(|| format!("{ranges} of {} {state}", count(all, "range")))
        };
        let full = served.iter().filter(|range| range.availability != Availability::Writable);
        let shares = [
            share(all - served.len(), "unavailable through this node"),
            share(full.count(), "rejecting writes"),
        ];
        shares.into_iter().flatten().collect()
    }
}

fn leader(hosted: &HostedReplica) -> Option<NodeId> {
    hosted.replica.leader().leader.map(|(_, node)| node)
}

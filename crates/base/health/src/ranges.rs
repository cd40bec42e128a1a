//! Judges the availability of each range (shard) from the statuses of its replicas.
//!
//! The report of the leader counts, if it has a quorum. If the leader's node runs but could not be
//! observed, a follower's report is used. A *suspended* range rejects all clients, for example
//! during a restore. Its *margin* is the number of voters, and the zones, that it can still lose.
//!
//! `Observations` has the status of each node that responded. A node is `Unobserved` if it runs but
//! its status could not be fetched, and *stalled* if it cannot append to its Raft logs. A `View` is
//! the state of the connections and disks of all nodes.

use std::collections::BTreeMap;

use holdfast_model::{ClusterMap, KeyspaceKind, NodeId, RangeDescriptor, RangeId, ReplicaRole};
use holdfast_wire::v1::{Availability, ReplicaStatus, StatusResponse, SuspensionCause};

use crate::assessment::{NodeHealth, Observations, Presence};
use crate::margins::RangeMargin;
use crate::view::View;

/// The health of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeHealth {
    /// The requests that it can serve; unspecified if that could not be observed.
    pub availability: Availability,
    /// The node of its leader, if that has a quorum.
    pub leader: Option<NodeId>,
    /// Its margin, if a leader that has a quorum has responded.
    pub margin: Option<RangeMargin>,
    /// Whether half of its voters or more are down or have failed.
    pub is_majority_lost: bool,
    /// The reason why it is suspended although its keyspace is not, with the remedy.
    pub suspension: Option<String>,
    /// Whether it is suspended because its keyspace was exported to an etcd snapshot, to move back
    /// to etcd. That is intended, and can last.
    pub is_exported: bool,
}

impl RangeHealth {
    /// Whether it is suspended until some command finishes its work.
    pub(crate) fn is_blocked(&self) -> bool {
        self.suspension.is_some() && !self.is_exported
    }
}

/// The reason for a suspension on a node of version 0.2.0, which gives none.
const UNEXPLAINED: &str = "finish the recovery, replacement or export that has suspended it";

/// Whether a range commits log entries, even if it rejects some kinds of writes.
pub fn can_commit(availability: Availability) -> bool {
    use Availability::{Alarm, DiskFull, QuotaReached, Writable};
    matches!(availability, Writable | QuotaReached | Alarm | DiskFull)
}

/// Returns the nodes whose replicas of a range vote. Learners do not affect its availability.
pub fn voters(range: &RangeDescriptor) -> impl Iterator<Item = NodeId> {
    let voters = range.replicas.iter().filter(|replica| replica.role == ReplicaRole::Voter);
    voters.map(|replica| replica.node)
}

/// The status of a replica, with that of its node.
#[derive(Clone, Copy)]
struct Report<'a> {
    node: NodeId,
    status: &'a StatusResponse,
    replica: &'a ReplicaStatus,
}

impl Report<'_> {
    fn has_failed(&self) -> bool {
        self.replica.role == "stopped"
    }

    /// Whether the replica runs and has disk space. Range 0, which stores the cluster's metadata,
    /// accepts writes even on a full disk.
    fn accepts_writes(&self) -> bool {
        let has_space = !self.status.disk_full || self.replica.range_id == 0;
        self.status.state == "serving" && !self.has_failed() && has_space
    }

    fn reaches(&self, node: NodeId) -> bool {
        node == self.node || self.status.connected_node_ids.contains(&node.0)
    }

    /// Returns the availability that the replica reports. Version 0.1.0 reports none, so it is
    /// inferred from the node's connections.
    fn availability(&self, range: &RangeDescriptor) -> Availability {
        let reported = self.replica.availability();
        if reported != Availability::Unspecified {
            return reported;
        }
        let reached = voters(range).filter(|node| self.reaches(*node)).count();
        if 2 * reached <= voters(range).count() {
            Availability::NoQuorum
        } else if self.status.disk_full && self.replica.role == "leader" && range.id != RangeId(0) {
            Availability::DiskFull
        } else {
            Availability::Writable
        }
    }
}

/// Judges every range of `map`.
pub(crate) fn judge(
    map: &ClusterMap,
    observations: &Observations<'_>,
    nodes: &BTreeMap<NodeId, NodeHealth>,
) -> BTreeMap<RangeId, RangeHealth> {
    let mut reports: BTreeMap<u64, Vec<Report<'_>>> = BTreeMap::new();
    for (node, observation) in observations {
        let Some(status) = observation.status else { continue };
        for replica in &status.replicas {
            let report = Report { node: *node, status, replica };
            reports.entry(replica.range_id).or_default().push(report);
        }
    }
    let stalled =
        observations.iter().filter(|(_, one)| one.status.is_some_and(StatusResponse::has_stalled));
    let view = View {
        unreachable: nodes.iter().map(|(id, node)| (*id, node.unreachable.clone())).collect(),
        stalled: stalled.map(|(id, _)| *id).collect(),
        ..View::default()
    };
    let is =
        |presence, node| nodes.get(&node).map_or(Presence::Down, |one| one.presence) == presence;
    let judged = map.ranges.values().map(|range| {
        let reports = reports.get(&range.id.0).map_or(&[][..], Vec::as_slice);
        let found = by_leader(map, &view, range, reports).unwrap_or_else(|| {
            by_followers(range, reports, &|node| is(Presence::Unobserved, node))
        });
        let is_led = found.leader.is_some();
        assert!(is_led || !can_commit(found.availability), "an available range has a leader");
        let has_failed = |node| reports.iter().any(|one| one.node == node && one.has_failed());
        let lost = voters(range).filter(|node| is(Presence::Down, *node) || has_failed(*node));
        let is_majority_lost = 2 * lost.count() >= voters(range).count();
        let keyspace = map.keyspace_with_id(range.keyspace).filter(|one| !one.suspended);
        let suspended = suspended_replica(reports).filter(|_| keyspace.is_some());
        let is_exported = keyspace.is_some_and(|one| one.kind == KeyspaceKind::Etcd)
            && suspended.is_some_and(|replica| {
                use SuspensionCause::{Export, Unspecified};
                matches!(replica.cause_of_suspension(), Export | Unspecified)
            });
        let suspension = suspended.map(|replica| match replica.suspension.as_str() {
            "" => UNEXPLAINED.to_owned(),
            reason => reason.to_owned(),
        });
        (range.id, RangeHealth { is_majority_lost, suspension, is_exported, ..found })
    });
    judged.collect()
}

/// Returns the most advanced replica of a range, if that is suspended.
fn suspended_replica<'a>(reports: &[Report<'a>]) -> Option<&'a ReplicaStatus> {
    let replicas = reports.iter().map(|report| report.replica);
    let newest = replicas.max_by_key(|one| (one.applied_index, !one.suspension.is_empty()))?;
    newest.suspended.then_some(newest)
}

/// Judges a range by the leader that has a quorum, if one has responded.
fn by_leader(
    map: &ClusterMap,
    view: &View,
    range: &RangeDescriptor,
    reports: &[Report<'_>],
) -> Option<RangeHealth> {
    let leaders = reports.iter().filter(|report| report.replica.role == "leader");
    let leaders = leaders.filter(|report| report.availability(range) != Availability::NoQuorum);
    let leader = leaders.max_by_key(|report| report.replica.term)?;
    let replica = leader.replica;
    let mut availability = leader.availability(range);
    if replica.availability() == Availability::Unspecified {
        // Followers of a newer version know of quotas, alarms and the disks of other nodes.
        let followers = reports.iter().map(|report| report.replica);
        let followers = followers.filter(|other| other.leader_node_id == leader.node.0);
        let seen = followers.map(ReplicaStatus::availability).filter(|seen| can_commit(*seen));
        availability = seen.fold(availability, Ord::max);
    }
    let runs = |node| reports.iter().any(|one| one.node == node && one.accepts_writes());
    let margin = Some(RangeMargin::of(map, view, (leader.node, replica), runs));
    Some(RangeHealth { availability, leader: Some(leader.node), margin, ..<_>::default() })
}

/// Judges a range whose leader has not responded: it may be on a node that is running, but that
/// the observer cannot reach.
fn by_followers(
    range: &RangeDescriptor,
    reports: &[Report<'_>],
    is_unobserved: &dyn Fn(NodeId) -> bool,
) -> RangeHealth {
    let leader_of = |report: &Report<'_>| NodeId(report.replica.leader_node_id);
    let followers = reports.iter().filter(|report| report.replica.role == "follower");
    let witness = followers
        .filter(|report| is_unobserved(leader_of(report)))
        .filter(|report| report.availability(range) != Availability::NoQuorum)
        .max_by_key(|report| report.replica.term);
    if let Some(witness) = witness {
        let availability = witness.availability(range);
        return RangeHealth { availability, leader: Some(leader_of(witness)), ..<_>::default() };
    }
    let unobserved = voters(range).filter(|node| is_unobserved(*node)).count();
    let is_unknown = 2 * unobserved > voters(range).count();
    let availability = if is_unknown { Availability::Unspecified } else { Availability::NoQuorum };
    RangeHealth { availability, ..RangeHealth::default() }
}

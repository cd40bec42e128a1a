//! The health of a cluster, from the statuses of its nodes.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::{ClusterMap, NodeId, RangeId};
use holdfast_wire::v1::{Availability, BackupSchedule, StatusResponse};

use crate::backups;
use crate::findings::{self, Finding, Kind};
use crate::ranges::{self, RangeHealth, can_commit};
use crate::words::count;

/// The result of asking one node for its status.
#[derive(Clone, Debug, Default)]
pub struct Observation<'a> {
    /// Its status, whether it came directly or through another node.
    pub status: Option<&'a StatusResponse>,
    /// The reason why the observer could not get the status from the node's client port.
    pub error: Option<String>,
}

/// Observations by node.
pub type Observations<'a> = BTreeMap<NodeId, Observation<'a>>;

/// Returns why `status`, from the address of `node`, is not that of `node`: the node has lost its
/// data, and another one runs in its place.
pub fn impostor(node: NodeId, status: &StatusResponse) -> Option<String> {
    match status.node_id {
        id if id == node.0 => None,
        0 => Some("its address is now used by a node without data".to_owned()),
        id => Some(format!("its address is now used by node {id}")),
    }
}

/// Whether a node is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// Its status is known.
    Responding,
    /// Its status is not known, but other nodes are connected to it.
    Unobserved,
    /// Neither the observer nor any node that responded can reach it.
    Down,
}

/// The health of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeHealth {
    /// Whether it is running.
    pub presence: Presence,
    /// The nodes that it reports it cannot reach.
    pub unreachable: BTreeSet<NodeId>,
}

/// The severity of the worst finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// There is no finding.
    Good,
    /// All ranges accept writes, but something needs attention.
    Warn,
    /// Some ranges reject writes, or their state is unknown.
    Bad,
}

/// The health of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Assessment {
    /// The health of every node in the map.
    pub nodes: BTreeMap<NodeId, NodeHealth>,
    /// The health of every range in the map.
    pub ranges: BTreeMap<RangeId, RangeHealth>,
    /// The backup schedules, by name.
    pub backups: Vec<BackupSchedule>,
    /// Everything that is wrong, the most severe first.
    pub findings: Vec<Finding>,
}

impl Assessment {
    /// Assesses the cluster that `map` describes.
    pub fn of(map: &ClusterMap, observations: &Observations<'_>) -> Self {
        let nodes = nodes(observations);
        let ranges = ranges::judge(map, observations, &nodes);
        let backups = backups::newest(observations);
        let mut assessment = Self { nodes, ranges, backups, findings: Vec::new() };
        assessment.findings = findings::of(map, observations, &assessment);
        assessment
    }

    /// Returns the IDs of the ranges for which `is_so` holds.
    pub fn ranges_where(&self, is_so: impl Fn(&RangeHealth) -> bool) -> Vec<u64> {
        self.ranges.iter().filter(|(_, range)| is_so(range)).map(|(id, _)| id.0).collect()
    }

    /// Returns the IDs of the ranges that are not known to accept all writes.
    pub fn unwritable(&self) -> Vec<u64> {
        self.ranges_where(|range| {
            range.availability != Availability::Writable || range.is_blocked()
        })
    }

    /// Returns the number of ranges that `node` leads with a quorum.
    pub fn led_by(&self, node: NodeId) -> usize {
        self.ranges.values().filter(|range| range.leader == Some(node)).count()
    }

    /// Returns the severity of the worst finding.
    pub fn level(&self) -> Level {
        if self.ranges.is_empty() || !self.unwritable().is_empty() {
            Level::Bad
        } else if self.findings.is_empty() {
            Level::Good
        } else {
            Level::Warn
        }
    }

    /// Describes how many ranges do not accept writes; `None` if all do.
    pub fn outage(&self) -> Option<String> {
        let all = count(self.ranges.len(), "range");
        let for_clients = |range: &RangeHealth| match range.is_blocked() {
            true => Availability::Stalled,
            false => range.availability,
        };
        let share = |state: &str, is_so: fn(Availability) -> bool| {
            let found = self.ranges_where(|range| is_so(for_clients(range))).len();
            (found > 0).then(|| format!("{found} of {all} {state}"))
        };
        let shares = [
            share("unavailable", |found| !can_commit(found) && found != Availability::Unspecified),
            share("rejecting writes", |found| can_commit(found) && found != Availability::Writable),
            share("in an unknown state", |found| found == Availability::Unspecified),
        ];
        let shares: Vec<String> = shares.into_iter().flatten().collect();
        (!shares.is_empty()).then(|| shares.join(", "))
    }

    /// Returns the state of the cluster in one sentence.
    pub fn summary(&self) -> String {
        let is_down = |(_, node): &(&NodeId, &NodeHealth)| node.presence == Presence::Down;
        let down: Vec<u64> = self.nodes.iter().filter(is_down).map(|(id, _)| id.0).collect();
        let down = match down.as_slice() {
            [] => None,
            [one] => Some(format!("node {one} is unreachable")),
            all => Some(format!("{} of {} nodes are unreachable", all.len(), self.nodes.len())),
        };
        let link = self.findings.iter().find(|finding| finding.kind == Kind::Link);
        let cause = down.or_else(|| link.map(|link| link.text.clone()));
        let first = self.findings.first().map(|first| first.text.trim_end_matches('.'));
        match (self.outage(), cause, first) {
            (Some(outage), Some(cause), _) => format!("Critical: {outage}; {cause}."),
            (Some(outage), None, _) => format!("Critical: {outage}."),
            (None, _, Some(first)) if self.ranges.is_empty() => format!("Critical: {first}."),
            (None, Some(cause), _) => format!("Degraded: {cause}. All ranges are available."),
            (None, None, Some(first)) => format!("Warning: {first}. All ranges are available."),
            (None, None, None) => {
                format!("Healthy: {}, all ranges available.", count(self.nodes.len(), "node"))
            }
        }
    }
}

fn nodes(observations: &Observations<'_>) -> BTreeMap<NodeId, NodeHealth> {
    let statuses = observations.values().filter_map(|observation| observation.status);
    let reached: BTreeSet<&u64> = statuses.flat_map(|status| &status.connected_node_ids).collect();
    let judged = observations.iter().map(|(id, observation)| {
        let presence = match observation.status {
            Some(_) => Presence::Responding,
            None if reached.contains(&id.0) => Presence::Unobserved,
            None => Presence::Down,
        };
        // A node that is starting or stopping has no connections, and its state says so.
        let serving = observation.status.filter(|status| status.state == "serving");
        let is_unreachable = |other: &NodeId| {
            let is_serving = |status: &StatusResponse| status.state == "serving";
            other != id
                && observations.get(other).and_then(|other| other.status).is_none_or(is_serving)
                && serving.is_some_and(|status| !status.connected_node_ids.contains(&other.0))
        };
        let unreachable = observations.keys().copied().filter(is_unreachable).collect();
        (*id, NodeHealth { presence, unreachable })
    });
    judged.collect()
}

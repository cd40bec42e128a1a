//! Combines the statuses of all nodes into an [`Assessment`] of the cluster's health.
//!
//! The *observer* (the CLI or the console) collects one [`Observation`] per node. The assessment
//! has the health of each node and range (shard), a list of findings, and a one-line verdict. The
//! *margin* of a range is the number of voters, and the zones, that it can still lose. A *zone* is
//! a group of nodes that can fail together. The *map* is the cluster's list of nodes, keyspaces and
//! ranges, and a *finding* is one problem to report.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::{ClusterMap, Margin, NodeId, RangeId};
use holdfast_wire::v1::{Availability, BackupSchedule, StatusResponse};

use crate::backups;
use crate::findings::{self, Finding, Kind};
use crate::margins;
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
    /// The failures that the cluster survives, such as `survives the loss of any one node`.
    pub survival: String,
    /// Everything that is wrong, the most severe first.
    pub findings: Vec<Finding>,
}

impl Assessment {
    /// Assesses the cluster that `map` describes.
    pub fn of(map: &ClusterMap, observations: &Observations<'_>) -> Self {
        let nodes = nodes(observations);
        let ranges = ranges::judge(map, observations, &nodes);
        let backups = backups::newest(observations);
        // A partial map lacks the keyspaces that the observer may not use.
        let scope = if map.is_partial { " (judged by the visible ranges)" } else { "" };
        let survival = margins::describe(map, &ranges) + scope;
        let mut assessment = Self { nodes, ranges, backups, survival, findings: Vec::new() };
        assessment.findings = findings::of(map, observations, &assessment);
        let is_unknown = |range: &RangeHealth| range.availability == Availability::Unspecified;
        let has_outage = assessment.findings.iter().any(|finding| finding.kind == Kind::Outage);
        let has_unknown = assessment.ranges.values().any(is_unknown);
        assert!(has_outage || !has_unknown, "a range in an unknown state is an outage");
        assessment
    }

    /// Returns the IDs of the ranges for which `predicate` holds.
    pub fn ranges_where(&self, predicate: impl Fn(&RangeHealth) -> bool) -> Vec<u64> {
        self.ranges.iter().filter(|(_, range)| predicate(range)).map(|(id, _)| id.0).collect()
    }

    /// Returns the IDs of the ranges that are not known to accept all writes.
    pub fn unwritable(&self) -> Vec<u64> {
        self.ranges_where(|range| {
            // `is_blocked`: it rejects clients until a command such as a restore has finished.
            range.availability != Availability::Writable || range.is_blocked()
        })
    }

    /// Returns the number of ranges that `node` leads with a quorum.
    pub fn led_by(&self, node: NodeId) -> usize {
        self.ranges.values().filter(|range| range.leader == Some(node)).count()
    }

    /// Returns the failures that every range survives; `None` if some range has no known margin.
    pub fn margin(&self) -> Option<Margin<String>> {
        margins::joint(self.ranges.values())
    }

    /// Whether every range is known to keep a majority if all of `lost` fail.
    pub fn survives(&self, lost: &BTreeSet<NodeId>) -> bool {
        let survives =
            |range: &RangeHealth| range.margin.as_ref().is_some_and(|one| one.survives(lost));
        !self.ranges.is_empty() && self.ranges.values().all(survives)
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
        let for_clients = |range: &RangeHealth| {
            if range.is_blocked() { Availability::Stalled } else { range.availability }
        };
        let share = |state: &str, predicate: fn(Availability) -> bool| {
            let found = self.ranges_where(|range| predicate(for_clients(range))).len();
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

    /// Returns the state of the cluster in one line that begins with `healthy`, `degraded` or
    /// `critical`. The cluster is healthy if all findings are warnings.
    pub fn verdict(&self) -> String {
        let down = self.nodes.iter().filter(|(_, node)| node.presence == Presence::Down);
        let down = match down.map(|(id, _)| id.0).collect::<Vec<_>>().as_slice() {
            [] => None,
            [one] => Some(format!("node {one} is unreachable")),
            all => Some(format!("{} of {} nodes are unreachable", all.len(), self.nodes.len())),
        };
        let first = |is_wanted: fn(Kind) -> bool| {
            self.findings.iter().find(|one| is_wanted(one.kind)).map(|one| one.text.clone())
        };
        let cause = down.or_else(|| first(|kind| kind == Kind::Link));
        match (self.outage(), cause.clone().or_else(|| first(|kind| kind != Kind::Warning))) {
            (Some(outage), _) => {
                format!(
                    "critical: {outage}{}",
                    cause.map(|text| format!("; {text}")).unwrap_or_default()
                )
            }
            (None, Some(problem)) if self.ranges.is_empty() => format!("critical: {problem}"),
            (None, Some(problem)) => format!("degraded: {problem}; {}", self.survival),
            (None, None) => format!("healthy: {}", self.survival),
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

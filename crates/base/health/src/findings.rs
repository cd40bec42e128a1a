//! Derives the findings of an [`Assessment`]: one sentence for each thing that is wrong with the
//! cluster, with its remedy, sorted by severity.
//!
//! A *range* is a shard, replicated by one Raft group. Its *margin* is the number of voters, and
//! the zones, that it can still lose. A voter *syncs* if it keeps up with its leader's log.
//! [`Observations`] has the status of each node, or the error of asking for it.
//!
//! An `Assessment` is the health of each node and range, as judged from these statuses. A
//! *suspended* range rejects all clients, for example during a restore or after an *export* of its
//! keyspace to etcd. The *journal* is a node's write-ahead log.

use std::collections::BTreeMap;

use holdfast_model::{ClusterMap, NodeId};
use holdfast_wire::v1::{Availability, StatusResponse};

use crate::assessment::{Assessment, Observation, Observations, Presence};
use crate::backups;
use crate::links;
use crate::margins::RangeMargin;
use crate::ranges::voters;
use crate::suspensions::{suspended_ranges, unfinished_keyspaces};
use crate::words::{self, count, of_ranges};

/// The singular and the plural of a predicate.
const UNAVAILABLE: [&str; 2] = ["is unavailable", "are unavailable"];
/// The remedy for a range that has lost its majority. A recovery can lose writes, so it is never
/// suggested for voters that are only slow or cut off.
const RECOVERY: &str = "; bring the voters back, or if they are permanently lost, see `holdfast \
                        cluster recover` and `holdfast backup create --salvage`";

/// The kinds of findings, the most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Ranges do not commit, reject writes for lack of disk space, or could not be observed.
    Outage,
    /// Ranges of a keyspace in service reject clients. The nodes are not at fault.
    Suspended,
    /// A keyspace rejects writes because of its quota or an alarm. The nodes are not at fault.
    Quota,
    /// A node is down, or reports a problem.
    Node,
    /// Running nodes cannot reach each other.
    Link,
    /// Voters on running nodes do not sync.
    Behind,
    /// Ranges need more voters, or voters in other zones, for the margin that they could have.
    Growth,
    /// Something needs attention, but the cluster is healthy.
    Warning,
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub kind: Kind,
    /// One sentence, in lower case and without a period.
    pub text: String,
}

/// Returns the findings on the nodes and ranges of `assessment`, the most severe first.
pub(crate) fn of(
    map: &ClusterMap,
    observations: &Observations<'_>,
    assessment: &Assessment,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |kind, texts: Vec<String>| {
        findings.extend(texts.into_iter().map(|text| Finding { kind, text }));
    };
    add(Kind::Outage, outages(observations, assessment));
    add(Kind::Suspended, suspended_ranges(map, assessment, false));
    // Ranges that an export has suspended on purpose are only a warning.
    add(Kind::Warning, suspended_ranges(map, assessment, true));
    add(Kind::Quota, quotas(map, assessment));
    for (id, observation) in observations {
        add(Kind::Node, of_node(map, assessment, *id, observation));
        let Some(status) = observation.status else { continue };
        for text in &status.warnings {
            let kind = if status.is_growth_warning(text) { Kind::Growth } else { Kind::Warning };
            add(kind, vec![format!("node {}: {text}", id.0)]);
        }
    }
    add(Kind::Link, links::describe(&assessment.nodes));
    add(Kind::Behind, behind(observations, assessment));
    add(Kind::Growth, growth(assessment));
    add(Kind::Warning, assessment.backups.iter().flat_map(backups::warnings).collect());
    add(Kind::Warning, unfinished_keyspaces(map));
    // The nodes whose status could be obtained only through another node.
    add(Kind::Warning, relayed(observations).into_iter().collect());
    findings.sort_by_key(|finding| finding.kind);
    findings
}

fn outages(observations: &Observations<'_>, assessment: &Assessment) -> Vec<String> {
    let sentence = |availability, predicate, reason: &str| {
        let ids = assessment.ranges_where(|range| range.availability == availability);
        of_ranges(&ids, predicate).map(|text| format!("{text}: {reason}"))
    };
    let is_full = |(_, one): &(&NodeId, &Observation<'_>)| one.status.is_some_and(|s| s.disk_full);
    let full: Vec<u64> = observations.iter().filter(is_full).map(|(id, _)| id.0).collect();
    let space = if full.is_empty() {
        "a disk or a journal is full".to_owned()
    } else {
        format!("free disk space on {}", words::nodes(&full))
    };
    let leaderless = |is_lost, reason: &str| {
        let ids = assessment.ranges_where(|range| {
            range.availability == Availability::NoQuorum && range.is_majority_lost == is_lost
        });
        of_ranges(&ids, UNAVAILABLE).map(|text| format!("{text}: no leader has a quorum{reason}"))
    };
    let unknown = ["is in an unknown state", "are in an unknown state"];
    let sentences = [
        assessment.ranges.is_empty().then(|| "the cluster has no ranges yet".to_owned()),
        leaderless(true, RECOVERY),
        leaderless(false, ", although most voters are running; check their disks and the network"),
        sentence(Availability::Stalled, UNAVAILABLE, "replication is stalled"),
        sentence(Availability::DiskFull, ["rejects writes", "reject writes"], &space),
        sentence(Availability::Unspecified, unknown, "most replicas did not respond"),
    ];
    sentences.into_iter().flatten().collect()
}

/// Returns a sentence for each keyspace that rejects writes because of its quota or an alarm.
fn quotas(map: &ClusterMap, assessment: &Assessment) -> Vec<String> {
    let mut keyspaces = BTreeMap::new();
    for (id, range) in &assessment.ranges {
        let reason = match range.availability {
            Availability::QuotaReached => {
                "its quota is reached; delete data, compact its history, or raise the quota with \
                 `holdfast keyspace alter` (--quota, --quota-keys or --quota-retained)"
            }
            Availability::Alarm => "an alarm is raised; see `etcdctl alarm list`",
            _ => continue,
        };
        keyspaces.insert(map.keyspace_of_range(*id).map_or("", |found| &found.name), reason);
    }
    let sentence = |(name, reason)| format!("keyspace {name:?} rejects writes: {reason}");
    keyspaces.into_iter().map(sentence).collect()
}

fn of_node(
    map: &ClusterMap,
    assessment: &Assessment,
    node: NodeId,
    observation: &Observation<'_>,
) -> Vec<String> {
    let id = node.0;
    if let Some(status) = observation.status {
        return reported(status).into_iter().map(|text| format!("node {id}: {text}")).collect();
    }
    let error = observation.error.as_deref().unwrap_or("no response");
    if assessment.nodes.get(&node).is_some_and(|node| node.presence == Presence::Unobserved) {
        return vec![format!(
            "node {id} is running, but its status is not available from here ({error})"
        )];
    }
    let hosted = map.ranges.values().filter(|range| range.replica_on(node).is_some());
    let voting = hosted.clone().filter(|range| voters(range).any(|voter| voter == node)).count();
    let all = if map.is_partial { "all visible ranges" } else { "all ranges" };
    let served = assessment.outage().unwrap_or_else(|| format!("{all} available"));
    let effect = match voting {
        0 => served,
        ranges => format!("{} under-replicated, {served}", count(ranges, "range")),
    };
    let down = format!("node {id} is down or cut off: {effect} ({error})");
    let unneeded = (hosted.count() == 0).then(|| {
        format!(
            "node {id} has no replicas: if it will not return, run `holdfast cluster drain {id} \
             --wait` and `holdfast cluster remove {id}`"
        )
    });
    // A partial map hides the replicas of other keyspaces.
    [down].into_iter().chain(unneeded.filter(|_| !map.is_partial)).collect()
}

/// Returns the problems that a node reports about itself.
fn reported(status: &StatusResponse) -> Vec<String> {
    let mut problems = Vec::new();
    if status.state != "serving" {
        problems.push(status.state.clone());
    } else if !status.unready.is_empty() {
        problems.push(format!("not ready: {}", status.unready));
    }
    problems.extend(status.problems.iter().filter(|text| **text != status.unready).cloned());
    if status.problems.is_empty() {
        // Older versions describe neither of these.
        problems.extend(status.disk_full.then(|| "disk full".to_owned()));
        let failed = status.replicas.iter().filter(|replica| !replica.failure.is_empty());
        problems.extend(failed.map(|r| format!("replica of range {} {}", r.range_id, r.failure)));
    }
    problems
}

/// Describes the voters that do not sync, unless the state of their node explains that.
fn behind(observations: &Observations<'_>, assessment: &Assessment) -> Vec<String> {
    let ready = observations.iter().filter(|(_, one)| {
        one.status.is_some_and(|status| status.unready.is_empty() && !status.disk_full)
    });
    let sentences = ready.filter_map(|(node, _)| {
        let ranges = where_margin(assessment, |margin| margin.absent.contains(node)).len();
        (ranges > 0)
            .then(|| format!("node {} is behind or cut off in {}", node.0, count(ranges, "range")))
    });
    sentences.collect()
}

fn growth(assessment: &Assessment) -> Vec<String> {
    let lacking = |is_single| {
        where_margin(assessment, |one| {
            one.missing_voters > 0 && (one.syncing.len() == 1) == is_single
        })
    };
    let crowded = where_margin(assessment, |one| {
        one.depends_on_a_zone() && one.missing_voters == 0 && one.absent.is_empty()
    });
    let sentences = [
        of_ranges(&lacking(true), ["still depends on one node", "still depend on one node"]),
        of_ranges(&lacking(false), ["is not fully replicated yet", "are not fully replicated yet"]),
        of_ranges(
            &crowded,
            ["has too many voters in one zone", "have too many voters in one zone"],
        ),
    ];
    sentences.into_iter().flatten().collect()
}

fn where_margin(assessment: &Assessment, predicate: impl Fn(&RangeMargin) -> bool) -> Vec<u64> {
    assessment.ranges_where(|range| range.margin.as_ref().is_some_and(&predicate))
}

/// Describes the nodes whose status came through another node.
fn relayed(observations: &Observations<'_>) -> Option<String> {
    let relayed = observations.iter().filter(|(_, one)| one.status.is_some());
    let relayed = relayed.filter_map(|(id, one)| Some((id.0, one.error.as_deref()?)));
    let (ids, errors): (Vec<u64>, Vec<&str>) = relayed.unzip();
    let error = errors.first()?;
    Some(format!(
        "the client port of {} is unreachable from here, although other nodes are connected to \
         {} ({error})",
        words::nodes(&ids),
        if ids.len() == 1 { "it" } else { "them" }
    ))
}

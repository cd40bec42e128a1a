//! Everything that is wrong with a cluster, in sentences for its operators.

use std::collections::BTreeMap;

use holdfast_model::{ClusterMap, NodeId, RangeId};
use holdfast_wire::v1::{Availability, StatusResponse};

use crate::assessment::{Assessment, Observation, Observations, Presence};
use crate::backups;
use crate::links;
use crate::ranges::voters;
use crate::readiness::is_growth_warning;
use crate::suspensions::{suspended_ranges, unfinished_keyspaces};
use crate::words::{self, count, of_ranges};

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
    /// Replicas are behind their leader.
    Behind,
    /// Ranges have fewer voters than they should, and than the nodes allow.
    Growth,
    /// Something needs attention, but the cluster is healthy.
    Warning,
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Its kind.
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
    add(Kind::Warning, suspended_ranges(map, assessment, true));
    add(Kind::Quota, quotas(map, assessment));
    for (id, observation) in observations {
        add(Kind::Node, of_node(map, assessment, *id, observation));
        for text in observation.status.iter().flat_map(|status| &status.warnings) {
            let kind = if is_growth_warning(text) { Kind::Growth } else { Kind::Warning };
            add(kind, vec![format!("node {}: {text}", id.0)]);
        }
    }
    add(Kind::Link, links::describe(&assessment.nodes));
    add(Kind::Behind, behind(assessment));
    add(Kind::Growth, growth(assessment));
    add(Kind::Warning, assessment.backups.iter().flat_map(backups::warnings).collect());
    add(Kind::Warning, unfinished_keyspaces(map));
    add(Kind::Warning, without_third_node(map, assessment).into_iter().collect());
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
    let space = match full.is_empty() {
        true => "a disk or a journal is full".to_owned(),
        false => format!("free disk space on {}", words::nodes(&full)),
    };
    let remedy = match assessment.nodes.values().any(|node| node.presence == Presence::Down) {
        true => {
            "; bring the nodes back, or if they are permanently lost, see `holdfast cluster \
             recover` and `holdfast backup create --salvage`"
        }
        false => "",
    };
    let unavailable = ["is unavailable", "are unavailable"];
    let unknown = ["is in an unknown state", "are in an unknown state"];
    let sentences = [
        assessment.ranges.is_empty().then(|| "the cluster has no ranges yet".to_owned()),
        sentence(Availability::NoQuorum, unavailable, &format!("no leader has a quorum{remedy}")),
        sentence(Availability::Stalled, unavailable, "replication is stalled"),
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
                "its quota is reached; delete data, or raise it with `holdfast keyspace alter`"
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
    if presence(assessment, node) == Presence::Unobserved {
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

fn presence(assessment: &Assessment, node: NodeId) -> Presence {
    assessment.nodes.get(&node).map_or(Presence::Down, |node| node.presence)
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

fn behind(assessment: &Assessment) -> Vec<String> {
    let mut nodes: BTreeMap<NodeId, usize> = BTreeMap::new();
    for node in assessment.ranges.values().flat_map(|range| &range.behind) {
        *nodes.entry(*node).or_default() += 1;
    }
    nodes.retain(|node, _| presence(assessment, *node) != Presence::Down);
    let sentence = |(node, ranges): (NodeId, usize)| {
        format!("node {} is behind in {}", node.0, count(ranges, "range"))
    };
    let somewhere = assessment.ranges_where(|range| range.is_behind_somewhere).len();
    let somewhere =
        (somewhere > 0).then(|| format!("replicas are behind in {}", count(somewhere, "range")));
    nodes.into_iter().map(sentence).chain(somewhere).collect()
}

fn growth(assessment: &Assessment) -> Vec<String> {
    let single = assessment.ranges_where(|range| range.missing_voters > 0 && range.voters <= 1);
    let others = assessment.ranges_where(|range| range.missing_voters > 0 && range.voters > 1);
    let sentences = [
        of_ranges(&single, ["still depends on one node", "still depend on one node"]),
        of_ranges(&others, ["is not fully replicated yet", "are not fully replicated yet"]),
    ];
    sentences.into_iter().flatten().collect()
}

/// Describes ranges that should have several voters, and keep one for lack of a third node.
fn without_third_node(map: &ClusterMap, assessment: &Assessment) -> Option<String> {
    let wants_more = |id: &RangeId| {
        map.keyspace_of_range(*id).is_some_and(|keyspace| keyspace.replication_factor > 1)
    };
    // The map shows a promotion later than the leader does. If a range has replicas on three
    // running nodes and its leader misses no voter, its learners have been promoted.
    let lacks_node = |id: &RangeId| {
        let replicas = map.ranges.get(id).into_iter().flat_map(|range| range.replicas.iter());
        replicas.filter(|replica| presence(assessment, replica.node) != Presence::Down).count() < 3
    };
    let single = assessment.ranges.iter().filter(|(id, range)| {
        range.leader.is_some() && range.voters == 1 && range.missing_voters == 0 && wants_more(id)
    });
    let ids: Vec<u64> = single.filter(|(id, _)| lacks_node(id)).map(|(id, _)| id.0).collect();
    of_ranges(&ids, ["depends on one node", "depend on one node"])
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

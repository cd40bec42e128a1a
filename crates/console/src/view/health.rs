//! The state of the cluster in one sentence, and what is wrong with it in a few more.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_model::{ClusterMap, NodeId, RangeId, ReplicaRole};
use serde::Serialize;

use super::nodes::Answers;

/// Maximum number of nodes or ranges that a sentence names.
const NAMED_MAX: usize = 8;

/// The gravity of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    /// Nothing has to be done.
    Good,
    /// Everything is served, but something needs attention.
    Warn,
    /// Some keys cannot be written.
    Bad,
}

/// The state of the cluster, for people.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct Health {
    pub level: Level,
    /// One sentence.
    pub text: String,
    /// Everything that is wrong, a sentence each; the first ones matter most.
    pub problems: Vec<String>,
}

impl Health {
    /// Compares the answers of the nodes with the map.
    pub fn of(map: &ClusterMap, answers: &Answers) -> Self {
        let leaders = leaders(answers);
        let unled: Vec<u64> =
            map.ranges.keys().filter(|id| !leaders.contains_key(*id)).map(|id| id.0).collect();
        let silent = answers.iter().filter(|(_, answer)| answer.status.is_err());
        let silent: Vec<u64> = silent.map(|(id, _)| id.0).collect();
        let problems = problems(map, answers, &unled);
        let down = (!silent.is_empty()).then(|| match silent.as_slice() {
            [one] => format!("node {one} is unreachable"),
            all => format!("{} of {} nodes are unreachable", all.len(), answers.len()),
        });
        let (level, text) = match (unled.len(), down, problems.first()) {
            (0, None, None) => {
                let nodes = count(answers.len(), "node");
                (Level::Good, format!("Healthy: {nodes}, all ranges available."))
            }
            (0, Some(down), _) => {
                (Level::Warn, format!("Degraded: {down}. All ranges are available."))
            }
            (0, None, Some(first)) => (
                Level::Warn,
                format!("Warning: {}. All ranges are available.", first.trim_end_matches('.')),
            ),
            (unled, down, _) => {
                let all = map.ranges.len();
                let why = down.unwrap_or_else(|| "no leader is elected".to_owned());
                (
                    Level::Bad,
                    format!("Critical: {unled} of {} unavailable; {why}.", count(all, "range")),
                )
            }
        };
        Self { level, text, problems }
    }
}

/// Returns the node that leads each range, as the nodes that answer say. Of two that believe it,
/// the one of the later term is right.
pub(crate) fn leaders(answers: &Answers) -> BTreeMap<RangeId, NodeId> {
    let mut leaders: BTreeMap<RangeId, (u64, NodeId)> = BTreeMap::new();
    for (id, answer) in answers {
        let replicas = answer.status.iter().flat_map(|status| &status.replicas);
        for replica in replicas.filter(|replica| replica.role == "leader") {
            let found = leaders.entry(RangeId(replica.range_id)).or_insert((replica.term, *id));
            *found = (*found).max((replica.term, *id));
        }
    }
    leaders.into_iter().map(|(range, (_, node))| (range, node)).collect()
}

fn problems(map: &ClusterMap, answers: &Answers, unled: &[u64]) -> Vec<String> {
    let mut problems = Vec::new();
    match unled {
        [] => {}
        [one] => problems.push(format!("range {one} has no leader")),
        all => problems.push(format!("{} ranges have no leader ({})", all.len(), named(all))),
    }
    for (id, answer) in answers {
        match &answer.status {
            Err(reason) => problems.push(format!("node {} is unreachable: {reason}", id.0)),
            Ok(status) => {
                if status.state != "serving" {
                    problems.push(format!("node {} is {}", id.0, status.state));
                }
                let own = status.problems.iter();
                problems.extend(own.map(|problem| format!("node {}: {problem}", id.0)));
            }
        }
    }
    for (node, ranges) in behind(map, answers) {
        let ranges = count(ranges, "range");
        problems.push(format!("node {}: replicas of {ranges} are catching up", node.0));
    }
    problems
}

/// Returns the number of ranges whose replica is behind, by node. Nodes that do not answer are left
/// out, and so are replicas that do not vote yet.
fn behind(map: &ClusterMap, answers: &Answers) -> BTreeMap<NodeId, usize> {
    let answering = |id: &NodeId| answers.get(id).is_some_and(|answer| answer.status.is_ok());
    let mut behind = BTreeMap::new();
    let replicas = answers.values().flat_map(|answer| answer.status.iter());
    let leaders = replicas.flat_map(|status| &status.replicas).filter(|r| r.role == "leader");
    for leader in leaders {
        let Some(range) = map.ranges.get(&RangeId(leader.range_id)) else { continue };
        let voters = range.replicas.iter().filter(|r| r.role == ReplicaRole::Voter);
        let voters: BTreeSet<NodeId> = voters.map(|replica| replica.node).collect();
        let late = leader.behind_node_ids.iter().copied().map(NodeId);
        for node in late.filter(|node| voters.contains(node) && answering(node)) {
            *behind.entry(node).or_insert(0) += 1;
        }
    }
    behind
}

/// Returns the first ones of `ids` as a list.
fn named(ids: &[u64]) -> String {
    let mut names: Vec<String> = ids.iter().take(NAMED_MAX).map(u64::to_string).collect();
    if ids.len() > NAMED_MAX {
        names.push("…".to_owned());
    }
    names.join(", ")
}

fn count(count: usize, what: &str) -> String {
    if count == 1 { format!("1 {what}") } else { format!("{count} {what}s") }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{ClusterId, RangeDescriptor, Revision};
    use holdfast_wire::v1::{Range, Replica, ReplicaStatus, StatusResponse};

    use super::super::nodes::Answer;
    use super::*;

    fn map(ranges: u64) -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId(1), Revision(1));
        let replica = |node_id| Replica { id: node_id, node_id, voter: node_id < 4 };
        for id in 0..ranges {
            let replicas = (1..=4).map(replica).collect();
            let range = Range { id, epoch: 1, replicas, ..Range::default() };
            map.put_range(RangeDescriptor { id: RangeId(id), ..range.try_into().unwrap() });
        }
        map
    }

    fn leading(ranges: &[u64], behind: &[u64]) -> Answer {
        let leader = |range_id: &u64| ReplicaStatus {
            range_id: *range_id,
            role: "leader".into(),
            behind_node_ids: behind.to_vec(),
            ..ReplicaStatus::default()
        };
        let replicas = ranges.iter().map(leader).collect();
        let status = StatusResponse { state: "serving".into(), replicas, ..<_>::default() };
        Answer { status: Ok(status), calls: None, moves: None }
    }

    fn down() -> Answer {
        Answer { status: Err("refused".into()), calls: None, moves: None }
    }

    fn health(ranges: u64, answers: [Answer; 3]) -> Health {
        Health::of(&map(ranges), &(1..).map(NodeId).zip(answers).collect())
    }

    #[test]
    fn a_cluster_without_problems_says_so() {
        let found = health(3, [leading(&[0], &[4]), leading(&[1, 2], &[]), leading(&[], &[])]);
        assert_eq!((found.level, found.problems), (Level::Good, Vec::new()));
        assert_eq!(found.text, "Healthy: 3 nodes, all ranges available.");
    }

    #[test]
    fn a_node_that_is_down_does_not_mean_that_something_is_not_served() {
        let found = health(2, [leading(&[0, 1], &[2]), down(), leading(&[], &[])]);
        assert_eq!((found.level, found.problems.len()), (Level::Warn, 1));
        assert_eq!(found.text, "Degraded: node 2 is unreachable. All ranges are available.");
        let found = health(4, [leading(&[0, 1], &[]), down(), down()]);
        assert_eq!(found.level, Level::Bad);
        assert_eq!(
            found.text,
            "Critical: 2 of 4 ranges unavailable; 2 of 3 nodes are unreachable."
        );
        assert_eq!(found.problems[0], "2 ranges have no leader (2, 3)");
    }

    #[test]
    fn replicas_that_catch_up_are_told_once_per_node() {
        let found = health(2, [leading(&[0, 1], &[3]), leading(&[], &[]), leading(&[], &[])]);
        assert_eq!(found.problems, ["node 3: replicas of 2 ranges are catching up"]);
        assert_eq!(found.level, Level::Warn);
    }

    #[test]
    fn the_leader_of_the_later_term_is_right() {
        let mut old = leading(&[7], &[]);
        let mut new = leading(&[7], &[]);
        old.status.as_mut().unwrap().replicas[0].term = 2;
        new.status.as_mut().unwrap().replicas[0].term = 3;
        let answers = Answers::from([(NodeId(1), new), (NodeId(2), old)]);
        assert_eq!(leaders(&answers), BTreeMap::from([(RangeId(7), NodeId(1))]));
    }
}
